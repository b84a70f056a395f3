//! Tests of keys, claims and the key set cache. PyJWT made the keys and tokens in `tests/data/jwt.json`.

use std::io;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::future::join_all;
use restante_proto::ErrorCode;
use restante_runtime::{BoxFuture, Connection, Disk, Listener, Network};
use restante_storage::ProviderKeys;
use restante_storage::testing::{FaultDisk, TestRuntime};
use ring::hmac;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::jwks::{KEYS_AGE_MAX, REFRESH_INTERVAL};
use super::*;
use crate::config::jwt::JwksUrl;
use crate::config::jwt_keys::JwtKeyError;

const ISSUER: &str = "https://id.example.com";
const SECRET: &[u8] = b"a secret of at least thirty-two bytes";
const ALGORITHMS: [&str; 9] = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA"];

fn example(name: &str, part: &str) -> Value {
    serde_json::from_str::<Value>(include_str!("../../../tests/data/jwt.json")).unwrap()[name][part].take()
}

fn pem(name: &str) -> String {
    example(name, "pem").as_str().unwrap().to_owned()
}

fn token(name: &str) -> Secret {
    Secret::new(example(name, "token").as_str().unwrap())
}

fn jwks(names: &[&str]) -> String {
    json!({ "keys": names.iter().map(|name| example(name, "jwk")).collect::<Vec<_>>() }).to_string()
}

fn settings() -> JwtSettings {
    JwtSettings::new(JwtKeys::Fixed(JwtKeySet::from_secret(SECRET).unwrap()), ISSUER, "restante")
}

/// Signs valid claims with `changes` applied. A null removes a claim.
fn sign(secret: &[u8], changes: Value) -> Secret {
    let mut claims = json!({ "iss": ISSUER, "aud": "restante", "sub": "alice", "exp": 1000 });
    let fields = claims.as_object_mut().unwrap();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    let message = [json!({ "alg": "HS256" }), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), message.as_bytes());
    Secret::new(format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature)))
}

fn decode(settings: &JwtSettings, changes: Value) -> Result<JwtClaims, AuthFailure> {
    settings.decode(&JwtKeySet::from_secret(SECRET).unwrap(), &sign(SECRET, changes))
}

#[track_caller]
fn assert_invalid<T: std::fmt::Debug>(result: Result<T, AuthFailure>, expected: &str) {
    assert!(matches!(&result, Err(AuthFailure::InvalidJwt(reason)) if reason.contains(expected)), "{result:?}");
}

#[test]
fn every_algorithm_verifies_with_pem_and_jwks() {
    let all = JwtKeySet::from_public(jwks(&ALGORITHMS).as_bytes()).unwrap();
    for name in ALGORITHMS {
        for keys in [&JwtKeySet::from_public(pem(name).as_bytes()).unwrap(), &all] {
            assert_eq!(
                settings().decode(keys, &token(name)).map(|claims| claims.user),
                Ok(Name::new("alice").unwrap())
            );
            let valid = token(name);
            let other = sign(SECRET, json!({ "sub": "admin" }));
            let mut parts: Vec<_> = valid.expose().split('.').collect();
            parts[1] = other.expose().split('.').nth(1).unwrap();
            assert_invalid(settings().decode(keys, &Secret::new(parts.join("."))), "signature");
        }
    }
}

#[test]
fn every_hmac_verifies_with_its_secret_only() {
    for name in ["HS256", "HS384", "HS512"] {
        let decode = |secret: &[u8]| settings().decode(&JwtKeySet::from_secret(secret).unwrap(), &token(name));
        assert!(decode(SECRET).is_ok(), "{name}");
        assert_invalid(decode(&SECRET[1..]), "signature");
    }
}

#[test]
fn rsa_modulus_may_have_a_leading_zero() {
    let mut key = example("RS256", "jwk");
    let modulus = URL_SAFE_NO_PAD.decode(key["n"].as_str().unwrap()).unwrap();
    key["n"] = URL_SAFE_NO_PAD.encode([&[0], &modulus[..]].concat()).into();
    let keys = JwtKeySet::from_jwks(json!({ "keys": [key] }).to_string().as_bytes()).unwrap();
    assert!(settings().decode(&keys, &token("RS256")).is_ok());
}

#[test]
fn token_cannot_choose_another_algorithm_than_that_of_the_key() {
    let keys = JwtKeySet::from_public(pem("RS256").as_bytes()).unwrap();
    assert_invalid(settings().decode(&keys, &sign(pem("RS256").as_bytes(), json!({}))), "no key");
    // The header is `{"alg":"none"}`.
    let unsigned = format!("eyJhbGciOiJub25lIn0.{}.", token("RS256").expose().split('.').nth(1).unwrap());
    assert_invalid(settings().decode(&keys, &Secret::new(unsigned)), "unsupported `alg`");
    let same_key_for_rs256 = jwks(&["RS256"]).replace(r#""kid":"RS256""#, r#""kid":"PS512""#);
    let keys = JwtKeySet::from_jwks(same_key_for_rs256.as_bytes()).unwrap();
    assert_invalid(settings().decode(&keys, &token("PS512")), "no key");
}

#[test]
fn unusable_keys_are_rejected_or_skipped() {
    assert_eq!(JwtKeySet::from_public(pem("weak").as_bytes()), Err(JwtKeyError::NotAPublicKey));
    assert_eq!(JwtKeySet::from_public(SECRET), Err(JwtKeyError::NotAPublicKey));
    assert_eq!(JwtKeySet::from_secret(pem("ES256").as_bytes()), Err(JwtKeyError::SecretIsPem));
    assert_eq!(JwtKeySet::from_secret(b"short"), Err(JwtKeyError::ShortSecret));
    assert_eq!(JwtKeySet::from_secret(&[SECRET, b"\n"].concat()), JwtKeySet::from_secret(SECRET));
    assert_eq!(JwtKeySet::from_jwks(b"<html>"), Err(JwtKeyError::NotAKeySet));
    let mut for_encryption = example("RS256", "jwk");
    for_encryption["use"] = json!("enc");
    let mut keys = vec![
        for_encryption,
        example("weak", "jwk"),
        json!({ "kty": "oct", "k": "A".repeat(44) }),
        json!({ "kty": "OKP", "crv": "Ed25519", "x": "AAAA" }),
        json!(7),
    ];
    let parse = |keys: &[Value]| JwtKeySet::from_jwks(json!({ "keys": keys }).to_string().as_bytes());
    assert_eq!(parse(&keys), Err(JwtKeyError::NoUsableKey));
    keys.push(example("EdDSA", "jwk"));
    assert!(settings().decode(&parse(&keys).unwrap(), &token("EdDSA")).is_ok());
}

#[test]
fn issuer_audience_expiry_and_user_are_required() {
    assert_eq!(decode(&settings(), json!({ "exp": 1.5 })).map(|claims| claims.expires_at), Ok(Timestamp(1500)));
    for claim in ["iss", "aud", "exp", "sub"] {
        for value in [Value::Null, json!(""), json!(true)] {
            assert_invalid(decode(&settings(), json!({ claim: value })), &format!("`{claim}`"));
        }
    }
    assert_invalid(decode(&settings(), json!({ "aud": [] })), "`aud`");
    assert_invalid(decode(&settings(), json!({ "nbf": "soon" })), "`nbf`");
}

#[test]
fn roles_and_namespace_come_from_the_configured_claims() {
    let roles = |path: &str, claims| {
        let default_roles = vec![Name::new("base").unwrap()];
        let settings = JwtSettings { roles_claim: Some(path.to_owned()), default_roles, ..settings() };
        decode(&settings, claims).unwrap().roles.iter().map(Name::to_string).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(roles("realm.roles", json!({ "realm": { "roles": ["a", 1, ""] } })), "a base");
    assert_eq!(roles("https://a.example/roles", json!({ "https://a.example/roles": ["a"] })), "a base");
    assert_eq!(roles("access.my.app.roles", json!({ "access": { "my.app": { "roles": ["a"] } } })), "a base");
    assert_eq!(roles("scope", json!({ "scope": "c  a" })), "a base c");
    assert_eq!(roles("roles", json!({})), "base");
    assert!(decode(&settings(), json!({ "roles": ["admin"] })).unwrap().roles.is_empty());
    let prefixed = JwtSettings { roles_claim: Some("roles".to_owned()), roles_prefix: "mq-".to_owned(), ..settings() };
    let claims = decode(&prefixed, json!({ "roles": ["admin", "mq-", "mq-app"] })).unwrap();
    assert_eq!(Vec::from_iter(claims.roles), [Name::new("app").unwrap()]);
    let by_claim = JwtSettings { namespace_claim: Some("tenant".to_owned()), ..settings() };
    assert_eq!(decode(&by_claim, json!({ "tenant": "shop" })).unwrap().namespace.as_str(), "shop");
    assert_invalid(decode(&by_claim, json!({})), "`tenant`");
}

#[test]
fn login_follows_the_given_clock_and_keeps_the_roles_that_exist() {
    let state = StateMachine::new();
    let mut claims = decode(&settings(), json!({ "nbf": 500 })).unwrap();
    assert_invalid(claims.login(&state, Timestamp(439_999)), "not valid before");
    assert_eq!(claims.login(&state, Timestamp(1_000_000)), Err(AuthFailure::Expired(Timestamp(1_000_000))));
    let groups = (0..40).map(|number| format!("a{number}")).chain(["monitor".to_owned()]);
    claims.roles = groups.map(|role| Name::new(&role).unwrap()).collect();
    let login = claims.login(&state, Timestamp(440_000)).unwrap();
    assert_eq!(login.subject.claimed_roles().unwrap(), [Name::new("monitor").unwrap()]);
    claims.namespace = Name::new("shop").unwrap();
    assert_invalid(claims.login(&state, Timestamp(440_000)), "does not exist");
}

#[test]
fn plain_http_is_accepted_only_on_the_loopback() {
    for url in ["https://id.example.com/keys", "http://localhost:8080/keys", "http://[::1]/k", "http://127.0.0.1"] {
        assert!(url.parse::<JwksUrl>().is_ok(), "{url}");
    }
    for url in ["http://id.example.com", "http://localhost.example.com", "https://a:b@c/", "ftp://localhost", "/k", ""]
    {
        assert_eq!(url.parse::<JwksUrl>(), Err(JwtKeyError::BadUrl), "{url}");
    }
}

/// An identity provider that serves `body`, or never answers if there is none.
#[derive(Debug, Default)]
struct Provider {
    body: Mutex<Option<String>>,
    fetches: Mutex<u32>,
}

impl Network for Provider {
    fn listen<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        assert_eq!(address, "id.example.com:443");
        *self.fetches.lock() += 1;
        let (client, mut server) = tokio::io::duplex(1 << 20);
        let body = self.body.lock().clone();
        runtime::spawn(async move {
            let mut request = Vec::new();
            while server.read_buf(&mut request).await.is_ok_and(|bytes| bytes > 0) {
                if let Some(body) = body.as_ref().filter(|_| request.ends_with(b"\r\n\r\n")) {
                    assert!(request.starts_with(b"GET /keys HTTP/1.1\r\nhost: id.example.com\r\n"));
                    let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                    let _ = server.write_all(response.as_bytes()).await;
                }
            }
        });
        let (reader, writer) = tokio::io::split(client);
        let reader = Box::new(reader);
        let writer = Box::new(writer);
        let peer = address.to_owned();
        Box::pin(async { Ok(Connection { reader, writer, peer, tls: None }) })
    }
}

fn provider(names: &[&str]) -> (Arc<Provider>, Arc<JwksCache>) {
    let provider = Arc::new(Provider { body: Mutex::new(Some(jwks(names))), ..Provider::default() });
    (provider.clone(), new_cache("/keys", &provider, &data_directory()))
}

fn data_directory() -> Arc<dyn Disk> {
    TestRuntime::install(0);
    let disk = FaultDisk::new();
    disk.create_directory("checkpoint").unwrap();
    Arc::new(disk)
}

fn new_cache(path: &str, provider: &Arc<Provider>, disk: &Arc<dyn Disk>) -> Arc<JwksCache> {
    Arc::new(JwksCache::new(format!("{ISSUER}{path}").parse().unwrap(), provider.clone(), disk.clone()))
}

/// Whether the cache has a key for the example token, or `None` if it cannot tell.
async fn knows(cache: &Arc<JwksCache>, name: &str) -> Option<bool> {
    let header = decode_header(&token(name)).unwrap();
    match cache.keys_for(&header).await {
        Ok(keys) => Some(keys.candidates(&header).count() > 0),
        Err(RequestError::Unavailable(ErrorCode::Unauthenticated(_))) => None,
        Err(error) => panic!("{error:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn new_key_is_fetched_at_once_and_a_removed_one_ends_with_the_next_refresh() {
    let (provider, cache) = provider(&["ES256"]);
    assert_eq!((knows(&cache, "ES256").await, knows(&cache, "ES256").await), (Some(true), Some(true)));
    assert_eq!(*provider.fetches.lock(), 1);
    *provider.body.lock() = Some(jwks(&["ES256", "EdDSA"]));
    assert_eq!(knows(&cache, "EdDSA").await, Some(true));
    *provider.body.lock() = Some(jwks(&["EdDSA"]));
    assert_eq!(knows(&cache, "ES256").await, Some(true));
    runtime::sleep(REFRESH_INTERVAL).await;
    assert_eq!(knows(&cache, "ES256").await, Some(false));
    *provider.body.lock() = Some(jwks(&[]));
    runtime::sleep(REFRESH_INTERVAL).await;
    assert_eq!(knows(&cache, "EdDSA").await, Some(false), "the provider has withdrawn its last key");
}

#[tokio::test(start_paused = true)]
async fn unknown_key_ids_cause_one_fetch_per_second() {
    let (provider, cache) = provider(&["ES256"]);
    let start = runtime::now();
    for _ in 0..3 {
        assert!(join_all((0..20).map(|_| knows(&cache, "EdDSA"))).await.iter().all(|known| *known == Some(false)));
    }
    assert!(u64::from(*provider.fetches.lock()) <= (runtime::now() - start).as_secs() + 1);
    assert!(*provider.fetches.lock() <= 6);
}

#[tokio::test(start_paused = true)]
async fn known_keys_outlast_a_failing_provider_for_a_day() {
    for body in [None, Some("<html>".to_owned()), Some(jwks(&["EdDSA"]) + &" ".repeat(256 << 10))] {
        let (provider, cache) = provider(&["ES256"]);
        assert_eq!(knows(&cache, "ES256").await, Some(true));
        *provider.body.lock() = body;
        runtime::sleep(REFRESH_INTERVAL).await;
        assert_eq!((knows(&cache, "ES256").await, knows(&cache, "EdDSA").await), (Some(true), None));
        runtime::sleep(KEYS_AGE_MAX).await;
        assert_eq!(knows(&cache, "ES256").await, None);
        *provider.body.lock() = Some(jwks(&["ES256"]));
        runtime::sleep(Duration::from_secs(60)).await;
        assert_eq!(knows(&cache, "ES256").await, Some(true));
    }
}

#[tokio::test(start_paused = true)]
async fn last_keys_of_the_same_url_outlast_a_restart_until_they_are_too_old() {
    let (provider, _) = provider(&["ES256", "EdDSA"]);
    let disk = data_directory();
    let restart = |path| new_cache(path, &provider, &disk);
    assert_eq!(knows(&restart("/keys"), "EdDSA").await, Some(true));
    *provider.body.lock() = Some(jwks(&["ES256"]));
    assert_eq!(knows(&restart("/keys"), "EdDSA").await, Some(false), "the provider's answer beats the saved keys");

    *provider.body.lock() = None;
    assert_eq!(knows(&restart("/keys"), "ES256").await, Some(true));
    assert_eq!(knows(&restart("/keys"), "EdDSA").await, None);
    assert_eq!(knows(&restart("/other"), "ES256").await, None);

    let mut saved = ProviderKeys::read(&*disk).unwrap();
    saved.fetched_unix_ms = runtime::unix_millis() - KEYS_AGE_MAX.as_millis() as u64 - 1;
    saved.write(&*disk).unwrap();
    assert_eq!(knows(&restart("/keys"), "ES256").await, None);
}

#[tokio::test(start_paused = true)]
async fn verified_token_is_checked_again_when_the_keys_change() {
    let (provider, _) = provider(&["EdDSA"]);
    let keys = JwtKeys::Jwks { url: format!("{ISSUER}/keys").parse().unwrap(), network: provider.clone() };
    let verifier = JwtVerifier::new(JwtSettings { keys, ..settings() }, data_directory());
    let source = Source::of("h:1");
    let first = verifier.claims(&token("EdDSA"), source).await.unwrap();
    assert!(Arc::ptr_eq(&first, &verifier.claims(&token("EdDSA"), source).await.unwrap()));
    *provider.body.lock() = Some(jwks(&["ES256"]));
    runtime::sleep(REFRESH_INTERVAL).await;
    assert!(matches!(verifier.claims(&token("EdDSA"), source).await, Err(RequestError::Rejected(_))));
}
