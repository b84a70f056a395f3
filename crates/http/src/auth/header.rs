//! The `Authorization` header.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use restante_proto::security::auth::{Credentials, Secret};

use super::CredentialError;

/// Parses the value of an `Authorization` header: `Bearer` (RFC 6750) or `Basic` (RFC 7617).
///
/// # Errors
/// If the scheme is another one, or its value is malformed.
pub fn parse_authorization(value: &[u8]) -> Result<Credentials, CredentialError> {
    let text = std::str::from_utf8(value).map_err(|_| CredentialError::Scheme)?;
    let (scheme, value) = text.trim_ascii().split_once(' ').ok_or(CredentialError::Scheme)?;
    let value = value.trim_ascii_start();
    if scheme.eq_ignore_ascii_case("bearer") {
        return Ok(Credentials::Token(Secret::new(value)));
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return Err(CredentialError::Scheme);
    }
    let decoded = STANDARD.decode(value).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let (user, password) = decoded.as_deref().and_then(|text| text.split_once(':')).ok_or(CredentialError::Basic)?;
    Ok(Credentials::Password { user: user.to_owned(), password: Secret::new(password) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bearer_and_basic_are_parsed() {
        assert_eq!(parse_authorization(b"bEARER  a.b.c "), Ok(Credentials::Token(Secret::new("a.b.c"))));
        let basic = format!("Basic {}", STANDARD.encode("shop/josé:a:b "));
        let expected = Credentials::Password { user: "shop/josé".into(), password: Secret::new("a:b ") };
        assert_eq!(parse_authorization(basic.as_bytes()), Ok(expected));
        for invalid in [&b""[..], b"Bearer", b"Bearer ", b"rst_00", b"Digest x", b"Bearer \xff"] {
            assert_eq!(parse_authorization(invalid), Err(CredentialError::Scheme), "{invalid:?}");
        }
        for invalid in ["Basic a:b", "Basic YWI=", "Basic /zph"] {
            assert_eq!(parse_authorization(invalid.as_bytes()), Err(CredentialError::Basic), "{invalid}");
        }
    }
}
