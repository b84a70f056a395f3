//! `restante auth`: shows who the caller is and what it may do, and recovers access.

use clap::{Args, Subcommand};
use restante_client::{Access, Identity, Permission};
use restante_http::json;
use restante_proto::Name;

use crate::commands::disable_auth::DisableAuth;
use crate::commands::recover::Recover;
use crate::common::connection::ConnectArgs;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{Output, joined};
use crate::common::stats;

/// Show who you are, check permissions, or recover access to a cluster.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante auth whoami
  restante auth can-i send queue:jobs
  restante auth can-i subscribe 'topic:orders.>' --user billing")]
pub struct Auth {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show your user, namespace, roles and permissions
    Whoami(Output),
    /// Print yes or no. Exits with 12 if the answer is no
    CanI(CanI),
    Recover(Recover),
    Disable(DisableAuth),
}

#[derive(Debug, Args)]
struct CanI {
    /// A permission, as one argument or as two; see `restante role --help`
    #[arg(value_name = "PERMISSION", required = true, num_args = 1..=2)]
    words: Vec<String>,
    /// Ask about this user instead of yourself; for administrators
    #[arg(long, value_name = "USER")]
    user: Option<Name>,
    #[command(flatten)]
    output: Output,
}

impl Auth {
    pub async fn run(&self, flags: &ConnectArgs) -> Result<(), Failure> {
        match &self.command {
            Command::Whoami(output) => {
                let identity =
                    flags.resolve()?.with_client(async |client| Ok(client.access().identity().await?)).await?;
                output.print(&identity, whoami)
            }
            Command::Recover(recover) => recover.run().await,
            Command::Disable(disable) => disable.run(),
            Command::CanI(can_i) => {
                let permission = can_i.words.join(" ").parse().map_err(restante_client::Error::InvalidPermission)?;
                flags.resolve()?.with_client(async |client| can_i.check(&client.access(), &permission).await).await
            }
        }
    }
}

impl CanI {
    async fn check(&self, access: &Access, permission: &Permission) -> Result<(), Failure> {
        let permission = permission.to_string();
        let allowed = match &self.user {
            Some(user) => access.user_can(user, &permission).await,
            None => access.can(&permission).await,
        };
        let allowed = allowed.context("cannot check the permission")?;
        self.output.print(&json::PermissionCheck { allowed }, |_| if allowed { "yes" } else { "no" }.to_owned())?;
        match allowed {
            true => Ok(()),
            false => Err(Failure::new(Exit::PermissionDenied, format!("no role of the user permits `{permission}`"))),
        }
    }
}

fn whoami(Identity { user, namespace, roles, permissions, .. }: &Identity) -> String {
    let Some(user) = user else {
        return format!("authentication is off, so everything is allowed; namespace {namespace}");
    };
    let mut lines = vec![("namespace", namespace.to_string()), ("roles", joined(roles))];
    let mut permissions = permissions.iter().cloned();
    lines.push(("permissions", permissions.next().unwrap_or_else(|| "none".to_owned())));
    lines.extend(permissions.map(|permission| ("", permission)));
    stats::describe(&format!("user {user}"), &lines)
}
