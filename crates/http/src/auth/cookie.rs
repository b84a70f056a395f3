//! The cookie that holds a browser's session.

use restante_proto::security::auth::Secret;

/// Browsers accept a cookie with the prefix `__Secure-` only over TLS. One with `__Host-` must also come from this very
/// host, and cannot be limited to a path.
fn name(is_secure: bool, base_path: &str) -> &'static str {
    match (is_secure, base_path) {
        (false, _) => "restante-session",
        (true, "") => "__Host-restante-session",
        (true, _) => "__Secure-restante-session",
    }
}

/// Returns the session in the value of a `Cookie` header. `is_secure` says whether the browser connects over TLS, and
/// `base_path` is the one that it uses, or empty.
///
/// Other programs on the same host may set cookies too, so everything else is ignored, even if it is malformed.
pub fn parse_session_cookie(header: &[u8], is_secure: bool, base_path: &str) -> Option<Secret> {
    let name = name(is_secure, base_path).as_bytes();
    let mut cookies = header.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
    let value = cookies.find_map(|cookie| cookie.strip_prefix(name)?.strip_prefix(b"="))?;
    std::str::from_utf8(value).ok().filter(|value| !value.is_empty()).map(Secret::new)
}

/// Returns a `Set-Cookie` value that stores `session` until the browser closes, or with `None` removes it.
pub(crate) fn set_cookie(session: Option<&Secret>, is_secure: bool, base_path: &str) -> String {
    let (value, expiry) = session.map_or(("", "; Max-Age=0"), |session| (session.expose(), ""));
    let secure = if is_secure { "; Secure" } else { "" };
    format!("{}={value}; Path={base_path}/; HttpOnly; SameSite=Strict{secure}{expiry}", name(is_secure, base_path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secure_connection_ignores_the_cookie_that_a_plain_one_can_set() {
        let header = b"junk; x=\xff; restante-session2=no; restante-session=plain;__Host-restante-session=secure";
        assert_eq!(parse_session_cookie(header, false, ""), Some(Secret::new("plain")));
        assert_eq!(parse_session_cookie(header, true, ""), Some(Secret::new("secure")));
        assert_eq!(parse_session_cookie(b"restante-session=plain", true, ""), None);
        assert_eq!(parse_session_cookie(b"restante-session=", false, ""), None);
    }

    #[test]
    fn cookie_is_hidden_from_scripts_and_other_sites() {
        let set = set_cookie(Some(&Secret::new("s")), true, "");
        assert_eq!(set, "__Host-restante-session=s; Path=/; HttpOnly; SameSite=Strict; Secure");
        assert_eq!(set_cookie(None, false, ""), "restante-session=; Path=/; HttpOnly; SameSite=Strict; Max-Age=0");
    }

    #[test]
    fn cookie_is_limited_to_the_base_path() {
        let set = set_cookie(Some(&Secret::new("s")), true, "/mq");
        assert_eq!(set, "__Secure-restante-session=s; Path=/mq/; HttpOnly; SameSite=Strict; Secure");
        assert_eq!(parse_session_cookie(set.as_bytes(), true, "/mq"), Some(Secret::new("s")));
        assert_eq!(parse_session_cookie(set.as_bytes(), true, ""), None);
    }
}
