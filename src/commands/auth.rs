//! `restante auth`: shows who the caller is and what it may do, and recovers access.

use clap::{Args, Subcommand};
use restante_client::{Access, Identity, Permission};
use restante_http::json;
use restante_proto::messaging::session::private_name;
use restante_proto::security::auth::{Subject, UserKind};
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::{Name, NamespaceId};

use crate::commands::disable_auth::DisableAuth;
use crate::commands::recover::Recover;
use crate::commands::role::warn_of_spelling;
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
  restante auth can-i subscribe 'topic:orders.>' --user billing
  restante auth can-i publish mqtt:plugs/p1/power --user plugs --client-id p1")]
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
    /// Ask about that user's MQTT client with this id, for roles with `${client_id}`; for administrators
    #[arg(long, value_name = "ID", requires = "user")]
    client_id: Option<Name>,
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
        warn_of_spelling(permission);
        let text = permission.to_string();
        if text.contains("${client_id}") {
            return Err(Failure::new(Exit::Usage, "write the id itself in the topic, and pass it with --client-id"));
        }
        let allowed = match (&self.user, &self.client_id, permission) {
            (Some(user), Some(id), Permission::Rule(_)) => client_can(access, user, id, permission).await,
            (Some(user), _, _) => access.user_can(user, &text).await,
            (None, _, _) => access.can(&text).await,
        };
        let allowed = allowed.context("cannot check the permission")?;
        self.output.print(&json::PermissionCheck { allowed }, |_| if allowed { "yes" } else { "no" }.to_owned())?;
        match allowed {
            true => Ok(()),
            false => Err(Failure::new(
                Exit::PermissionDenied,
                format!("no role of the user permits `{permission}`, or one denies it"),
            )),
        }
    }
}

/// Evaluates the roles of `user` as a server does for an MQTT session. The server's own check takes no client id.
async fn client_can(
    access: &Access,
    user: &Name,
    id: &Name,
    permission: &Permission,
) -> Result<bool, restante_client::Error> {
    let stored = access.user(user).await?;
    let mut permissions = Vec::new();
    for role in &stored.roles {
        permissions.extend(access.role(role).await?.permissions);
    }
    // A rule means the same in every namespace, and for every id of a user.
    let subject = Subject { namespace: NamespaceId::DEFAULT, name: stored.name, kind: UserKind::Stored(0) };
    let private = private_name(&subject, id);
    let grants = Grants::new(NamespaceId::DEFAULT, subject.into(), &permissions);
    let owns_id = [Action::Manage, Action::Consume].iter().all(|it| grants.allows(*it, Kind::Client, id));
    let session = if owns_id { id } else { &private };
    Ok(!stored.disabled && grants.in_session(Some(session.as_str())).includes(permission))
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
