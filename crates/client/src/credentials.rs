//! What a client authenticates with.

use std::fmt::{self, Display};
use std::sync::Arc;

use restante_proto::security::auth::{self, Secret};
use restante_runtime::BoxFuture;

/// What a client presents on each connection. Its `Debug` output hides the secret.
///
/// A client certificate needs no `Credentials`, because it is part of the TLS settings.
///
/// ```no_run
/// # use restante_client::{Client, ClientSettings, Credentials};
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let mut settings = ClientSettings::new(["127.0.0.1:8080"]);
/// settings.credentials = Some(Credentials::token(std::env::var("RESTANTE_TOKEN")?));
/// let client = Client::connect_with(settings).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Credentials(pub(crate) Source);

#[derive(Clone)]
pub(crate) enum Source {
    Fixed(auth::Credentials),
    Fetched(TokenSource),
}

pub(crate) type TokenSource = Arc<dyn Fn() -> BoxFuture<'static, Result<Secret, String>> + Send + Sync>;

impl Credentials {
    /// An API token or a JWT. The client shuts down when it expires or is revoked.
    pub fn token(token: impl Into<String>) -> Self {
        auth::Credentials::Token(Secret::new(token)).into()
    }

    /// A user's password. `user` is `NAMESPACE/USER`, or `USER` in the default namespace.
    ///
    /// Servers check passwords slowly on purpose, so programs that reconnect often should use a token.
    pub fn password(user: impl Into<String>, password: impl Into<String>) -> Self {
        auth::Credentials::Password { user: user.into(), password: Secret::new(password) }.into()
    }

    /// A token that `fetch` supplies for each connection, such as a short-lived JWT. When it expires, the client
    /// reconnects with a new one, and its producers and consumers continue. All tokens must be of the same user.
    ///
    /// A call that fails, or takes longer than [`ClientSettings::timeout`](crate::ClientSettings::timeout), is repeated
    /// after a second. Its error is quoted in timeouts, so it must not contain a secret. An empty token is a failure.
    ///
    /// ```
    /// let credentials = restante_client::Credentials::token_source(|| async {
    ///     std::fs::read_to_string("/var/run/secrets/tokens/restante")
    /// });
    /// ```
    pub fn token_source<F, E>(fetch: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: Display,
    {
        Self(Source::Fetched(Arc::new(move || {
            let token = fetch();
            Box::pin(async move {
                let token = token.await.map_err(|error| error.to_string())?;
                match token.trim() {
                    "" => Err("the token is empty".to_owned()),
                    token => Ok(Secret::new(token)),
                }
            })
        })))
    }
}

impl From<auth::Credentials> for Credentials {
    fn from(credentials: auth::Credentials) -> Self {
        Self(Source::Fixed(credentials))
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Source::Fixed(credentials) => credentials.fmt(f),
            Source::Fetched(_) => f.write_str("TokenSource"),
        }
    }
}
