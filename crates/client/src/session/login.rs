//! The credentials for the next handshake, and the time that a server gets to check them.

use std::time::Duration;

use crate::credentials::Source;
use crate::settings::ClientSettings;
use restante_proto::security::auth::{Credentials, Secret};

/// A fetched token that no server has seen is used for this long, so that an outage does not flood the token source.
const TOKEN_AGE_MAX: Duration = Duration::from_secs(5);
/// Checking a password takes a slow hash, which may wait for others.
const PASSWORD_TIMEOUT_FACTOR: u32 = 4;
const TIMEOUT_FACTOR_MAX: u32 = 10;

#[derive(Debug)]
pub(super) struct Login {
    /// A fetched token is removed once it has been presented.
    credentials: Option<Credentials>,
    is_fetched: bool,
    /// A server asks the leader before it reports a namespace as unknown.
    names_namespace: bool,
    fetched_at: Duration,
    /// Handshakes that have timed out since the last welcome.
    timeouts: u32,
}

impl Login {
    pub(super) fn new(settings: &ClientSettings) -> Self {
        let (credentials, is_fetched) = match settings.credentials.as_ref().map(|credentials| &credentials.0) {
            Some(Source::Fixed(credentials)) => (Some(credentials.clone()), false),
            source => (None, source.is_some()),
        };
        Self {
            credentials,
            is_fetched,
            names_namespace: settings.namespace.is_some(),
            fetched_at: Duration::ZERO,
            timeouts: 0,
        }
    }

    /// Whether the token source must be called before connecting.
    pub(super) fn needs_token(&self, now: Duration) -> bool {
        self.is_fetched && (self.credentials.is_none() || now > self.fetched_at + TOKEN_AGE_MAX)
    }

    pub(super) fn supply(&mut self, now: Duration, token: Secret) {
        self.credentials = Some(Credentials::Token(token));
        self.fetched_at = now;
    }

    /// The credentials for a hello.
    pub(super) fn present(&mut self) -> Option<Credentials> {
        if self.is_fetched { self.credentials.take() } else { self.credentials.clone() }
    }

    /// The handshake's timeout, in connect timeouts. It grows, because each further login adds to the servers' work. Only a
    /// password costs so much that it grows before all `servers` have been tried.
    pub(super) fn timeout_factor(&self, servers: u32) -> u32 {
        let factor = match &self.credentials {
            Some(Credentials::Password { .. }) => self.timeouts.saturating_add(PASSWORD_TIMEOUT_FACTOR),
            None if !self.is_fetched && !self.names_namespace => 1,
            _ => (self.timeouts / servers).saturating_add(1),
        };
        factor.min(TIMEOUT_FACTOR_MAX)
    }

    pub(super) fn on_timeout(&mut self) {
        self.timeouts = self.timeouts.saturating_add(1);
    }

    pub(super) fn on_welcome(&mut self) {
        self.timeouts = 0;
    }
}
