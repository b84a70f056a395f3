//! Whom the credentials of a connection stand for, according to the model.

use std::cell::RefCell;
use std::collections::BTreeMap;

use argon2::{Argon2, PasswordVerifier};
use restante_broker::hash_token;
use restante_model::{Model, Need};
use restante_proto::request::samples::PASSWORD_HASHES;
use restante_proto::security::auth::{Actor, AuthFailure, Credentials, Secret, TokenHash};
use restante_proto::{AccessKind, ErrorCode, NamespaceId, Timestamp};

use crate::history::Connect;

/// Whether `hash` is that of `password`.
pub(in crate::checkers) fn is_hash_of(password: &Secret, hash: &str) -> bool {
    thread_local! {
        /// The checkers ask about the same few passwords in every state, and hashing is slow.
        static VERIFIED: RefCell<BTreeMap<(String, String), bool>> = const { RefCell::new(BTreeMap::new()) };
    }
    if let Some((imported, _)) = PASSWORD_HASHES.into_iter().find(|(_, known)| *known == hash) {
        return password.expose() == imported;
    }
    let verify = || Argon2::default().verify_password(password.expose().as_bytes(), hash).is_ok();
    VERIFIED.with_borrow_mut(|known| *known.entry((password.expose().into(), hash.into())).or_insert_with(verify))
}

/// What a server in `state` makes of a connection at the instant `now`.
pub(crate) fn log_in(connect: &Connect, state: &Model, now: Timestamp) -> Result<Actor, ErrorCode> {
    log_in_with(connect, None, state, now)
}

/// Like [`log_in`]. The client may present another `token` in place of its credentials, such as a session.
pub(super) fn log_in_with(
    connect: &Connect,
    token: Option<TokenHash>,
    state: &Model,
    now: Timestamp,
) -> Result<Actor, ErrorCode> {
    let login = match &connect.credentials {
        _ if let Some(hash) = token => state.login_with_token(hash, now).map(Some),
        None if state.installed_tokens.is_empty() => Ok(None),
        None => Err(AuthFailure::Missing),
        Some(Credentials::Token(token)) => state.login_with_token(hash_token(token), now).map(Some),
        Some(Credentials::Password { user, password }) => {
            state.login_with_password(user, |hash| is_hash_of(password, hash)).map(Some)
        }
    };
    let login = login.map_err(ErrorCode::Unauthenticated)?;
    let enter = |namespace| match &login {
        Some(login) => state.act_as(login, namespace, now).map_err(ErrorCode::Unauthenticated),
        None => Ok(Actor { namespace, subject: None }),
    };
    let at_home = enter(login.as_ref().map_or(NamespaceId::DEFAULT, |login| login.subject.namespace))?;
    let Some(name) = &connect.namespace else { return Ok(at_home) };
    match state.namespace_id(name) {
        Some(namespace) => enter(namespace),
        None if state.meets(&at_home, &Need::ClusterAdmin) => {
            Err(ErrorCode::NotFound { kind: AccessKind::Namespace, name: name.to_string() })
        }
        None => Err(ErrorCode::Unauthenticated(AuthFailure::OtherNamespace)),
    }
}
