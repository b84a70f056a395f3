//! `restante token`: manages API tokens.

use std::str::FromStr;

use clap::{Args, Subcommand};
use restante_client::{Access, Timestamp, TokenId};
use restante_http::json;
use restante_proto::Name;
use restante_runtime as runtime;
use serde_json::json;

use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{Output, print_stderr, printable};
use crate::common::settings;
use crate::common::table::{Align, render};

/// Manage API tokens.
///
/// A token has all permissions of its user. The cluster stores only its hash, so it is shown once. Administrators manage
/// the tokens of their namespace. Other users can list and revoke their own, and create them with `restante login`.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  (umask 077; restante token create resizer --expires 90d > resizer.token)
  restante --token-file resizer.token work images -- ./resize.sh
  restante token list resizer
  restante token revoke 5f0c2a9be1d47380")]
pub struct Token {
    #[command(subcommand)]
    command: Command,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a token. Only the token is printed to stdout
    Create {
        /// The user that the token authenticates
        user: Name,
        /// When it expires: a duration, a timestamp in RFC 3339, or `never`
        #[arg(long, value_name = "WHEN", default_value = "never")]
        expires: ExpiryArg,
        /// A note on what it is for
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        description: String,
    },
    /// List tokens, without their secrets
    List {
        /// Only those of this user
        user: Option<Name>,
    },
    /// Revoke a token, and close the connections that use it
    Revoke {
        /// The token's id, as shown by `token list`
        // Parsed later, because clap would repeat a token that is given here by mistake.
        id: String,
    },
}

/// When a token expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpiryArg {
    Never,
    AfterMs(u64),
    At(Timestamp),
}

impl FromStr for ExpiryArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text, text.parse(), settings::millis(text)) {
            ("never", ..) => Ok(Self::Never),
            (_, Ok(Timestamp(at)), _) if at <= runtime::unix_millis() => Err("that instant has passed"),
            (_, Ok(at), _) => Ok(Self::At(at)),
            (.., Ok(millis)) => Ok(Self::AfterMs(millis)),
            _ => Err("expected a duration such as 30d, a timestamp such as 2030-01-31T09:00:00Z, or never"),
        }
    }
}

impl ExpiryArg {
    pub fn instant(self) -> Option<Timestamp> {
        match self {
            Self::Never => None,
            Self::AfterMs(millis) => Some(Timestamp(runtime::unix_millis()).plus_ms(millis)),
            Self::At(at) => Some(at),
        }
    }
}

impl Token {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.execute(&client.access()).await).await
    }

    async fn execute(&self, access: &Access) -> Result<(), Failure> {
        let output = Output { json: self.json };
        match &self.command {
            Command::Create { user, expires, description } => {
                let expires_at = expires.instant();
                let created = access.create_token(user, description, expires_at).await;
                let created = created.context(format_args!("cannot create a token for {user}"))?;
                let id = created.id;
                let token = created.secret.expose();
                let expires_at = expires_at.map(|at| at.to_string());
                if !output.json {
                    let expiry =
                        expires_at.as_ref().map_or("never expires".to_owned(), |at| format!("expires at {at}"));
                    print_stderr(&format!("created token {id} for {user}; it {expiry}, and cannot be shown again"));
                }
                let view = json::CreatedToken {
                    token: token.to_owned(),
                    id: id.to_string(),
                    user: user.to_string(),
                    expires_at,
                };
                output.print(&view, |_| token.to_owned())
            }
            Command::List { user } => {
                let tokens = access.tokens(user.as_deref()).await.context("cannot list the tokens")?;
                let tokens = tokens.into_iter().map(json::Token::from).collect();
                output.print(&json::Tokens { tokens, next: None }, |all| list(&all.tokens))
            }
            Command::Revoke { id } => {
                let id: TokenId = id.parse().map_err(|error| {
                    Failure::new(Exit::Usage, format!("invalid token id: {error}"))
                        .hint("Give the id that `restante token list` shows, not the token itself.")
                })?;
                access.revoke_token(id).await.context(format_args!("cannot revoke token {id}"))?;
                output.print(&json!({ "action": "revoked", "id": id.to_string() }), |_| format!("revoked token {id}"))
            }
        }
    }
}

fn list(tokens: &[json::Token]) -> String {
    if tokens.is_empty() {
        return "no tokens; create one with `restante token create USER`".to_owned();
    }
    let row = |token: &json::Token| {
        let expires = token.expires_at.clone().unwrap_or_else(|| "never".to_owned());
        [token.id.clone(), token.user.clone(), token.created_at.clone(), expires, printable(&token.description)]
    };
    let columns = ["ID", "USER", "CREATED", "EXPIRES", "DESCRIPTION"].map(|title| (title, Align::Left));
    render(columns, &tokens.iter().map(row).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_a_duration_a_future_instant_or_never() {
        assert_eq!(["never", "2s"].map(str::parse), [Ok(ExpiryArg::Never), Ok(ExpiryArg::AfterMs(2000))]);
        assert!(matches!("2999-01-01T00:00:00Z".parse(), Ok(ExpiryArg::At(_))));
        assert!(["2001-01-01T00:00:00Z", "0s", "30"].iter().all(|text| text.parse::<ExpiryArg>().is_err()));
    }
}
