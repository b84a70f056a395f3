//! Fuzzes JWTs, their keys and the URL of a key set.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use restante_broker::{JwksUrl, JwtKeySet, JwtKeys, JwtSettings};
use restante_proto::Name;
use restante_proto::security::auth::Secret;
use ring::hmac;

/// Signs the tokens that reach the parser of claims.
const SECRET: [u8; 32] = [1; 32];

/// Takes the first line and the rest of `data` as a token and its keys, and as a header and claims to sign.
pub fn jwt(data: &[u8]) {
    let line = data.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let rest = data.get(line.len() + 1..).unwrap_or_default();
    let keys = JwtKeySet::from_secret(&SECRET).expect("a secret");
    let mut settings = JwtSettings::new(JwtKeys::Fixed(keys.clone()), "https://id.example.com", "restante");
    settings.roles_claim = Some("realm.roles".to_owned());

    let token = Secret::new(String::from_utf8_lossy(line));
    if let Ok(given) = JwtKeySet::from_public(rest) {
        let _ = settings.decode(&given, &token);
    }
    assert!(settings.decode(&keys, &token).is_err(), "a token without the secret's signature was accepted");
    if let Ok(url) = token.expose().parse::<JwksUrl>() {
        assert_eq!(url.to_string().parse::<JwksUrl>().map(|again| again.is_https()), Ok(url.is_https()));
    }

    settings.namespace_claim = Some("tenant".to_owned());
    let message = format!("{}.{}", URL_SAFE_NO_PAD.encode(line), URL_SAFE_NO_PAD.encode(rest));
    let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &SECRET), message.as_bytes()));
    if let Ok(claims) = settings.decode(&keys, &Secret::new(format!("{message}.{signature}"))) {
        assert!([&claims.user, &claims.namespace].into_iter().chain(&claims.roles).all(|name| Name::is_valid(name)));
        let _ = claims.expires_at.to_string();
    }
}
