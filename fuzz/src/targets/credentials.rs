//! Fuzzes what a server parses to authenticate a client, except for JWTs.

use std::sync::Arc;

use bytes::BytesMut;
use restante_http::auth::{parse_auth_query, parse_authorization, parse_session_cookie};
use restante_proto::security::auth::{
    Credentials, Secret, Subject, TOKEN_PREFIX, TokenHash, TokenId, split_login_name,
};
use restante_proto::security::permission::{Grants, Permission};
use restante_proto::wire::client::Request;
use restante_proto::wire::frame;
use restante_proto::{Name, NamespaceId, limits};
use restante_runtime::tls::describe_certificate;

use super::wire::assert_round_trip;

/// Parses `data` as a hello, an HTTP header, a query string, a token, a permission and a certificate.
pub fn credentials(data: &[u8]) {
    hello(data);
    if let Ok(credentials) = parse_authorization(data) {
        presented(&credentials);
    }
    for session in [false, true].into_iter().filter_map(|is_secure| parse_session_cookie(data, is_secure, "")) {
        assert!(!session.expose().is_empty() && !session.expose().contains(';'));
    }
    login_name(&describe_certificate(data, false).common_name);
    let text = String::from_utf8_lossy(data);
    if let Some(rest) = parse_auth_query(&text).ok().and_then(|query| query.rest) {
        assert_eq!(parse_auth_query(&rest), Ok(Default::default()), "no ticket reaches a route or a log");
    }
    token(&Secret::new(&*text));
    permission(&text);
}

fn hello(data: &[u8]) {
    let Ok(Some(frame)) = frame::split(&mut BytesMut::from(data), limits::HELLO_BYTES_MAX) else { return };
    assert_round_trip::<Request>(&frame.payload);
    if let Ok((Request::Hello { credentials, namespace, .. }, _)) = frame::take(&frame.payload) {
        assert!(namespace.is_none_or(|name| Name::is_valid(&name)));
        credentials.iter().for_each(presented);
    }
}

fn presented(credentials: &Credentials) {
    match credentials {
        Credentials::Token(secret) => token(secret),
        Credentials::Password { user, .. } => login_name(user),
    }
}

fn login_name(login: &str) {
    let (namespace, user) = split_login_name(login);
    assert!(login == user || login == format!("{namespace}/{user}"));
}

fn token(secret: &Secret) {
    let digits = secret.expose().strip_prefix(TOKEN_PREFIX).unwrap_or(secret.expose());
    let printed =
        [digits.parse::<TokenHash>().map(|hash| hash.to_string()), digits.parse().map(|id: TokenId| id.to_string())];
    assert!(printed.iter().flatten().all(|text| text.eq_ignore_ascii_case(digits)));
    assert!(!secret.is_token() || printed[0].is_ok());
}

fn permission(text: &str) {
    let Ok(permission) = text.parse::<Permission>() else { return };
    assert_eq!(permission.to_string(), text);
    for user in ["alice", "*", "a.>"] {
        let namespace = NamespaceId::DEFAULT;
        let name = Name::new(user).expect("a name");
        let subject = Arc::new(Subject { namespace, name, kind: restante_proto::security::auth::UserKind::Stored(1) });
        assert!(!Grants::new(namespace, subject.clone(), []).includes(&permission));
        // The queue of a shared subscription also needs its topics.
        let topics: Permission = "subscribe topic:>".parse().expect("a permission");
        let needed = text.contains("queue:$share/").then_some(&topics).into_iter().chain([&permission]);
        let grants = Grants::new(namespace, subject, needed);
        let is_deny = text.trim_start_matches("fallback ").starts_with("deny ");
        assert_eq!(grants.includes(&permission), !is_deny && !text.contains("${client_id}"));
        assert!(grants.in_session(Some(user)).describe().len() <= 2);
    }
}
