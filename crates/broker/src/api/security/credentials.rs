//! Passwords, tokens, console sessions and tickets. Only their hashes enter the log.

use std::time::Duration;

use restante_proto::request::operation::Operation;
use restante_proto::security::access::{AccessChange, TokenKind};
use restante_proto::security::auth::{Actor, AuthFailure, Login, Proof, Secret, TokenId};
use restante_proto::{ErrorCode, Name, RequestId, Timestamp};
use restante_runtime as runtime;
use restante_state::TokenUse;

use crate::api::security::access::Request;
use crate::api::session::RequestSession;
use crate::audit_text;
use crate::auth::hash_token;
use crate::random::new_request_id;
use crate::registry::author::Author;
use crate::request_error::RequestError;

impl RequestSession {
    /// Sets a user's password, or removes it. That ends the logins that used the old one, and revokes the tokens from
    /// `restante login`, except the caller's own.
    ///
    /// It takes an administrator, or the user itself if it logged in with its password.
    pub async fn set_password(
        &self,
        request_id: RequestId,
        user: &Name,
        password: Option<Secret>,
    ) -> Result<(), RequestError> {
        self.authorize(Request::SetPassword(user)).await?;
        let hash = match &password {
            Some(password) => {
                let turn = self.broker().0.password_turns.take(self.author().account());
                let _turn = self.with_deadline(turn).await.map_err(|_| RequestError::Busy)?;
                Some(self.broker().0.authenticator.hash_password(password).await?)
            }
            None => None,
        };
        // The hash may have waited for its turn, during which the caller may have been revoked.
        let session = self.with_new_deadline();
        session.authorize(Request::SetPassword(user)).await?;
        let user = user.clone();
        // The change may close the caller's connection and so drop this future, which must not spare the tokens.
        let change = runtime::spawn(async move {
            let change = AccessChange::SetPasswordHash { user: user.clone(), hash };
            session.change_access(session.author(), request_id, change).await?;
            session.end_logins(&user).await
        });
        change.await.unwrap_or(Err(RequestError::Unknown))
    }

    /// Revokes the tokens that `restante login` has made for `user`, except the caller's own. A change of that user's password
    /// authorizes it, although the change may have ended the caller's login.
    ///
    /// # Errors
    /// [`RequestError::Unknown`] if some tokens may remain.
    pub(super) async fn end_logins(&self, user: &Name) -> Result<(), RequestError> {
        let own = self.caller.login().map(|login| login.proof);
        let tokens = self.node.replica.store.state_machine.lock().login_tokens(self.namespace(), user);
        for token in tokens.into_iter().filter(|token| own != Some(Proof::Token(*token))) {
            let session = self.with_new_deadline();
            match session.change_access(self.author(), new_request_id(), AccessChange::RevokeToken { token }).await {
                Ok(()) | Err(RequestError::Rejected(ErrorCode::NotFound { .. })) => {}
                Err(_) => return Err(RequestError::Unknown),
            }
        }
        Ok(())
    }

    /// Stores an API token for a user, and returns its id. `token` must come from [`Secret::token`].
    ///
    /// It takes an administrator, or the user itself if it logged in with a password or a certificate. Otherwise a stolen
    /// token could outlive its revocation.
    pub async fn create_token(
        &self,
        request_id: RequestId,
        user: &Name,
        token: &Secret,
        description: String,
        expires_at: Option<Timestamp>,
    ) -> Result<TokenId, RequestError> {
        self.authorize(Request::CreateToken(user)).await?;
        if !token.is_token() {
            let reason = "a token consists of rst_ and 64 random hexadecimal digits";
            return Err(RequestError::Rejected(ErrorCode::InvalidSetting(reason.to_owned())));
        }
        let hash = hash_token(token);
        let kind = TokenKind::Api { user: user.clone(), description };
        let added =
            self.change_access(self.author(), request_id, AccessChange::AddToken { hash, kind, expires_at }).await;
        added.map(|()| hash.id())
    }

    /// Starts a console session, and returns its token and its expiry. It also ends with the caller's login. It cannot
    /// be started from another session or from a ticket.
    pub async fn create_session(&self, lifetime: Duration) -> Result<(Secret, Timestamp), RequestError> {
        self.derive_login(self.caller.is_direct(), TokenKind::Session, lifetime).await
    }

    /// Creates a ticket for the caller's login, and returns it with its expiry. It cannot be created from another ticket.
    pub async fn create_ticket(&self, lifetime: Duration) -> Result<(Secret, Timestamp), RequestError> {
        self.derive_login(self.caller.token_use() != TokenUse::Ticket, TokenKind::Ticket, lifetime).await
    }

    /// Ends the console session that the caller authenticated with. Does nothing for any other credential.
    pub async fn end_session(&self) -> Result<(), RequestError> {
        self.authorize(Request::DeriveLogin).await?;
        let session = self.caller.login().filter(|_| self.caller.token_use() == TokenUse::Session);
        let Some(Login { subject, proof: Proof::Token(token), .. }) = session else { return Ok(()) };
        // The token is in the user's own namespace, even if the caller acts in another.
        let author = Author::new(&Actor { namespace: subject.namespace, subject: Some(subject.clone()) });
        match self.change_access(&author, new_request_id(), AccessChange::RevokeToken { token: *token }).await {
            Err(RequestError::Rejected(ErrorCode::NotFound { .. })) => Ok(()),
            ended => ended,
        }
    }

    async fn derive_login(
        &self,
        is_allowed: bool,
        kind: fn(Login) -> TokenKind,
        lifetime: Duration,
    ) -> Result<(Secret, Timestamp), RequestError> {
        self.authorize(Request::DeriveLogin).await?;
        let Some(login) = self.caller.login() else {
            let reason = "authentication is off, so no session or ticket is needed";
            return Err(RequestError::Rejected(ErrorCode::InvalidSetting(reason.to_owned())));
        };
        if !is_allowed {
            let reason = "a session or a ticket cannot renew itself; present a token or a password";
            return Err(RequestError::Rejected(ErrorCode::Unauthenticated(AuthFailure::Misplaced(reason.to_owned()))));
        }
        let end = Timestamp(self.node.replica.clock.utc().0.saturating_add(lifetime.as_millis() as u64));
        let expires_at = login.expires_at.map_or(end, |at| at.min(end));
        let token = Secret::token(rand::RngExt::random(&mut runtime::rng()));
        let add = AccessChange::AddToken {
            hash: hash_token(&token),
            kind: kind(login.clone()),
            expires_at: Some(expires_at),
        };
        self.change_access(self.author(), new_request_id(), add).await.map(|()| (token, expires_at))
    }

    /// Proposes a change that the server has made for a request that is already authorized.
    async fn change_access(
        &self,
        author: &Author,
        request_id: RequestId,
        change: AccessChange,
    ) -> Result<(), RequestError> {
        let operation = Operation::Access(change.clone());
        operation.validate().map_err(RequestError::Rejected)?;
        // A browser needs a ticket for every stream, and the login that uses it is recorded.
        let is_ticket = matches!(change, AccessChange::AddToken { kind: TokenKind::Ticket(_), .. });
        let record = (!is_ticket).then(|| self.caller.begin_administration(audit_text::describe(&change)));
        let result = self.propose_authorized(author, &operation.command(request_id)).await;
        record.into_iter().for_each(|record| record.finish_with(&result));
        result.map(drop)
    }
}
