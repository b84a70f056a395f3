//! The query parameters `ticket` and `namespace`.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;
use restante_proto::Name;
use restante_proto::security::auth::Secret;

use super::CredentialError;

/// The parameters of a query string that say who the caller is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthQuery {
    /// The value of `ticket`.
    pub ticket: Option<Secret>,
    /// The value of `namespace`.
    pub namespace: Option<Name>,
    /// The query string without them, or `None` if it has neither.
    pub rest: Option<String>,
}

/// Extracts `ticket` and `namespace` from a query string.
///
/// # Errors
/// If either is repeated, or the namespace is not a valid name.
pub fn parse_auth_query(query: &str) -> Result<AuthQuery, CredentialError> {
    let mut ticket = None;
    let mut namespace = None;
    let mut rest = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value = percent_decode_str(value);
        match &*Cow::<[u8]>::from(percent_decode_str(name)) {
            b"ticket" if ticket.is_some() => return Err(CredentialError::Ambiguous),
            b"ticket" => ticket = Some(Secret::new(value.decode_utf8_lossy())),
            b"namespace" if namespace.is_some() => return Err(CredentialError::Namespace),
            b"namespace" => namespace = Some(parse_namespace(&Cow::<[u8]>::from(value))?),
            _ => rest.push(pair),
        }
    }
    let rest = (ticket.is_some() || namespace.is_some()).then(|| rest.join("&"));
    Ok(AuthQuery { ticket, namespace, rest })
}

pub(super) fn parse_namespace(text: &[u8]) -> Result<Name, CredentialError> {
    std::str::from_utf8(text).ok().and_then(|text| Name::server(text).ok()).ok_or(CredentialError::Namespace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_parameters_are_kept_as_they_were_sent() {
        let parsed = parse_auth_query("to=a%26b&%74icket=rst%5F1&x&namespace=shop&key=ticket=2").unwrap();
        assert_eq!((parsed.ticket, parsed.namespace), (Some(Secret::new("rst_1")), Name::new("shop").ok()));
        assert_eq!(parsed.rest.as_deref(), Some("to=a%26b&x&key=ticket=2"));
        assert_eq!(parse_auth_query("tickets=1&&"), Ok(AuthQuery::default()));
        assert_eq!(parse_auth_query("ticket=1&ticket=1"), Err(CredentialError::Ambiguous));
        for invalid in ["namespace", "namespace=a/b", "namespace=%FF", "namespace=a&namespace=a"] {
            assert_eq!(parse_auth_query(invalid), Err(CredentialError::Namespace), "{invalid}");
        }
    }
}
