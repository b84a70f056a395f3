//! `restante login` and `restante logout`.

use clap::Args;
use restante_broker::hash_token;
use restante_client::{AuthFailure, Client, Credentials, Error, ErrorCode, Identity, Secret, Timestamp};
use restante_proto::security::access::TokenInfo;
use restante_proto::security::auth::LOGIN_TOKEN_DESCRIPTION;
use serde_json::json;

use crate::commands::context::no_context;
use crate::commands::token::ExpiryArg;
use crate::common::connection::{ConnectArgs, Connection, Token};
use crate::common::contexts::{Context, Contexts};
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{Output, counted, print_stderr};
use crate::common::secrets;

/// Log in with a password or a token, and store a token in a context.
///
/// The password is exchanged for a new API token, and is not stored. The token goes into the selected context. If
/// --context names one that does not exist, it is created with the servers and the CA of the current one, or from the
/// connection flags.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante login alice --servers db1:8080 --ca ca.pem    prompt for the password
  restante login acme/bob --context bob                  the user bob of the namespace acme, in a new context
  restante login alice --password-stdin < password.txt
  restante login --token-stdin < token.txt               an API token or a JWT")]
pub struct Login {
    /// The user, as NAMESPACE/USER, or USER in the default namespace
    #[arg(required_unless_present = "token_stdin")]
    user: Option<String>,
    /// Read the password from stdin instead of prompting
    #[arg(long)]
    password_stdin: bool,
    /// Read an API token or a JWT from stdin, check it and store it
    #[arg(long, conflicts_with_all = ["user", "password_stdin", "expires"])]
    token_stdin: bool,
    /// When the new token expires: a duration, a timestamp in RFC 3339, or `never`
    #[arg(long, value_name = "WHEN", default_value = "30d")]
    expires: ExpiryArg,
    #[command(flatten)]
    output: Output,
}

impl Login {
    pub async fn run(&self, flags: &ConnectArgs) -> Result<(), Failure> {
        let (name, stored) = target(flags, &Contexts::load()?);
        let previous = stored.token.clone().filter(Secret::is_token);
        if previous.is_some() && !stored.from_login {
            return Err(Failure::new(
                Exit::Usage,
                format!("context {name} holds a token that logging in would discard"),
            )
            .hint("Pass --context with a new name, or run `restante logout` first."));
        }
        let old = flags.connection(&stored).ok();
        let mut context = flags.apply_to(stored);
        context.forget_token();
        let mut connection = flags.connection(&context)?;
        let (identity, token, expires_at) = match &self.user {
            Some(user) => self.exchange_password(&connection, user).await,
            None => check_token(&mut connection).await,
        }
        .context("cannot log in")?;
        let is_unchanged = previous.as_ref() == Some(&token);
        context.token = Some(token);
        context.from_login = self.user.is_some() || is_unchanged;
        let is_current = Contexts::update(|contexts| {
            contexts.put(&name, context);
            Ok(contexts.current.as_ref() == Some(&name))
        })?;
        if let (Some(old), Some(previous)) = (old, previous)
            && !is_unchanged
            && let Err(failure) = revoke(old, &previous).await
        {
            print_stderr(&format!("warning: cannot revoke the context's previous token: {}", failure.text));
        }
        let user = identity.user.as_deref().unwrap_or_default();
        let namespace = &identity.namespace;
        let expires_at = expires_at.map(|at| at.to_string());
        let done = json!({ "user": user, "namespace": namespace, "context": name, "expires_at": expires_at });
        self.output.print(&done, |_| {
            let until = expires_at.as_ref().map_or(String::new(), |at| format!(" until {at}"));
            let switch =
                if is_current { String::new() } else { format!("; switch to it with `restante context use {name}`") };
            format!("logged in as {user} in namespace {namespace}{until}\nthe token is in context {name}{switch}")
        })
    }

    async fn exchange_password(&self, connection: &Connection, user: &str) -> Result<LoggedIn, Failure> {
        let password = secrets::password(self.password_stdin, &format!("Password for {user}"))?;
        let mut settings = connection.settings(None);
        // A token belongs to the user's own namespace, whichever the context acts in.
        settings.credentials = Some(Credentials::password(user, password));
        settings.namespace = None;
        let client = Client::connect_with(settings).await?;
        let created = async {
            let identity = identify(&client).await?;
            let expires_at = self.expires.instant();
            let user = identity.user.as_deref().unwrap_or_default();
            let token = client.access().create_token(user, LOGIN_TOKEN_DESCRIPTION, expires_at).await?;
            Ok((identity, token.secret, expires_at))
        };
        let created = created.await;
        client.close().await;
        created
    }
}

/// Who has logged in, the token to store, and its expiry if that is known.
type LoggedIn = (Identity, Secret, Option<Timestamp>);

async fn check_token(connection: &mut Connection) -> Result<LoggedIn, Failure> {
    let token = secrets::token_from_stdin()?;
    connection.security.token = Some(Token::Fixed(token.clone()));
    Ok((connection.with_client(async |client| identify(client).await).await?, token, None))
}

async fn identify(client: &Client) -> Result<Identity, Failure> {
    let identity = client.access().identity().await?;
    match identity.user {
        Some(_) => Ok(identity),
        None => Err(Failure::new(Exit::Rejected, "authentication is off on this cluster, so no login is needed")),
    }
}

/// The name of the context to log in to, and its settings so far.
fn target(flags: &ConnectArgs, contexts: &Contexts) -> (String, Context) {
    let first_server = flags.servers.as_ref().and_then(|servers| servers.0.first()).map(String::as_str);
    let name = flags.context_name(contexts).or(first_server).unwrap_or("default");
    let like_current = || {
        let flags = ConnectArgs { context: None, ..flags.clone() };
        let current = contexts.contexts.get(flags.context_name(contexts)?)?;
        let tls = current.uses_tls();
        let Context { servers, ca, allow_plaintext, .. } = current.clone();
        Some(Context { servers, tls, ca, allow_plaintext, ..Context::default() })
    };
    (name.to_owned(), contexts.contexts.get(name).cloned().or_else(like_current).unwrap_or_default())
}

/// Revokes `token` over a connection that uses it. Succeeds if it is gone already.
async fn revoke(mut connection: Connection, token: &Secret) -> Result<(), Failure> {
    connection.security.token = Some(Token::Fixed(token.clone()));
    connection.security.namespace = None;
    let revoked = async {
        let client = Client::connect_with(connection.settings(None)).await?;
        let revoked = client.access().revoke_token(hash_token(token).id()).await;
        client.close().await;
        revoked
    };
    match revoked.await {
        Err(error) if !is_gone(&error) => Err(error.into()),
        _ => Ok(()),
    }
}

/// A user's tokens, as listed before a change of its password.
pub struct TokensBefore {
    /// The token with which this command connects, if that is the user's and from a login.
    own_login: Option<TokenInfo>,
    other_logins: Vec<TokenInfo>,
    /// The number of the user's other tokens, which stay valid.
    kept: u64,
}

impl TokensBefore {
    pub async fn list(client: &Client, connection: &Connection, user: &str) -> Result<Self, Failure> {
        let own = connection.security.token.as_ref().map(Token::read).transpose()?.map(|token| hash_token(&token).id());
        let all = client.access().tokens(Some(user)).await?.into_iter();
        let (logins, kept): (Vec<_>, Vec<_>) = all.partition(|token| token.description == LOGIN_TOKEN_DESCRIPTION);
        let (own_login, other_logins): (Vec<_>, _) = logins.into_iter().partition(|token| Some(token.id) == own);
        let kept = kept.iter().filter(|token| Some(token.id) != own).count() as u64;
        Ok(Self { own_login: own_login.into_iter().next(), other_logins, kept })
    }

    /// Replaces this command's login token in the contexts, because a change that is made with the password revokes it too.
    /// `client` has logged in with the new password.
    pub async fn renew_own_login(&self, client: &Client) -> Result<(), Failure> {
        let Some(old) = &self.own_login else { return Ok(()) };
        let holds_it = |context: &Context| context.token.as_ref().is_some_and(|it| hash_token(it).id() == old.id);
        if Contexts::load()?.contexts.values().any(holds_it) {
            let new = client.access().create_token(&old.user, LOGIN_TOKEN_DESCRIPTION, old.expires_at).await?;
            Contexts::update(|contexts| {
                let holders = contexts.contexts.values_mut().filter(|context| holds_it(context));
                holders.for_each(|context| context.token = Some(new.secret.clone()));
                Ok(())
            })?;
        } else {
            print_stderr("note: the token of this command is revoked; get a new one with `restante login`");
        }
        revoke_listed(client, old).await
    }

    /// Reports on stderr what the change has done to the other tokens of `user`. Servers before 0.4 do not revoke those from logins,
    /// so this does.
    pub async fn end_other_logins(&self, client: &Client, connection: &Connection, user: &str) -> Result<(), Failure> {
        for token in &self.other_logins {
            revoke_listed(client, token).await?;
        }
        if let count @ 1.. = self.other_logins.len() as u64 {
            print_stderr(&format!("note: revoked {} from `restante login`", counted(count, "token")));
        }
        if self.kept > 0 {
            let kept = counted(self.kept, "other token");
            let namespace =
                connection.security.namespace.as_ref().map_or(String::new(), |it| format!(" --namespace {it}"));
            print_stderr(&format!("note: {user} keeps {kept}; see `restante token list {user}{namespace}`"));
        }
        Ok(())
    }
}

/// Succeeds if the token is gone already.
async fn revoke_listed(client: &Client, token: &TokenInfo) -> Result<(), Failure> {
    match client.access().revoke_token(token.id).await {
        Ok(()) | Err(Error::Rejected(ErrorCode::NotFound { .. })) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn is_gone(error: &Error) -> bool {
    match error {
        Error::Unauthenticated { failure, .. } => {
            matches!(failure, AuthFailure::UnknownToken | AuthFailure::Expired(_) | AuthFailure::Revoked)
        }
        // The revocation closes the connection, which may happen before its reply is sent.
        Error::Unknown { cause: Some(cause), .. } => is_gone(cause),
        error => matches!(error, Error::Rejected(ErrorCode::NotFound { .. })),
    }
}

/// Revoke the token that `login` created, and remove it from its context.
///
/// A token that was imported or read from stdin may be in use elsewhere. It is only removed from the context, unless
/// --revoke is given.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante logout
  restante logout --context staging --revoke
  restante context set staging --unset token     forget the token without contacting the cluster")]
pub struct Logout {
    /// Revoke the token even if `login` did not create it
    #[arg(long)]
    revoke: bool,
    #[command(flatten)]
    output: Output,
}

impl Logout {
    pub async fn run(&self, flags: &ConnectArgs) -> Result<(), Failure> {
        let contexts = Contexts::load()?;
        let name = flags.context_name(&contexts).ok_or_else(no_context)?;
        let context = contexts.get(name)?;
        let Some(token) = &context.token else {
            return Err(Failure::new(Exit::Usage, format!("context {name} holds no token")));
        };
        let revokes = self.revoke || context.from_login;
        if revokes && !token.is_token() {
            return Err(Failure::new(Exit::Usage, "a JWT cannot be revoked here").hint("Log out without --revoke."));
        }
        if revokes {
            let revoked = revoke(flags.connection(&flags.apply_to(context.clone()))?, token).await;
            revoked.context("cannot revoke the token").map_err(|failure| {
                failure.hint(format!("The token was kept. To forget it: restante context set {name} --unset token"))
            })?;
        }
        Contexts::update(|contexts| {
            let unchanged = contexts.contexts.get_mut(name).filter(|now| now.token == context.token);
            unchanged.into_iter().for_each(Context::forget_token);
            Ok(())
        })?;
        self.output.print(&json!({ "context": name, "revoked": revokes }), |_| match revokes {
            true => format!("logged out of context {name}; its token is revoked"),
            false => format!("logged out of context {name}; its token stays valid, because `login` did not create it"),
        })
    }
}
