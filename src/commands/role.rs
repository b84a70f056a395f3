//! `restante role`: manages the roles of a namespace.

use clap::{Args, Subcommand};
use restante_client::{Access, Permission, RoleInfo};
use restante_http::json;
use restante_proto::Name;
use restante_proto::messaging::mqtt_topic::respell;
use restante_proto::messaging::topic::Spelling;
use serde_json::json;

use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Failure};
use crate::common::output::{Output, counted, joined, print_stderr};
use crate::common::table::{Align, render};
use crate::common::values::strs;

/// Manage roles: named sets of permissions.
///
/// Nothing is allowed unless a role of the user permits it. The roles admin, app and monitor are built in.
#[derive(Debug, Args)]
#[command(after_long_help = "\
A permission is `ACTION KIND:PATTERN`, `monitor cluster` or `admin`:
  send        client, queue          send to an inbox or a queue
  consume     client, queue          receive, peek and ack
  publish     topic, exchange
  subscribe   topic, exchange        subscribe, and read a retained topic; bind from an exchange
  manage      all four               create, change, purge and delete; for a client, also send under its name
  monitor     all four               see in listings; included in consume, subscribe and manage
A topic pattern is a filter with * and >. Any other is a name, or a prefix followed by *.
A queue or exchange pattern may also be * followed by a suffix.
${user} stands for the user's name. It must be a whole level of a topic, or be delimited by / in other names.
For publish and subscribe, mqtt:FILTER names topics as MQTT does, and ${client_id} stands for an MQTT client's id.
Before those two, `deny` overrides the grants of all roles, and `fallback` applies where no other permission does.
`keep sessions` allows persistent MQTT sessions with any id. `silence denials` drops forbidden MQTT publishes.
Quote permissions, so that the shell leaves them alone.

Examples:
  restante role create worker 'consume queue:jobs' 'send queue:results'
  restante role create device 'publish topic:devices.${user}.>' 'consume client:${user}'
  restante role grant worker 'publish topic:progress.>'
  restante role grant device 'deny publish mqtt:devices/+/config/#'
  restante role revoke worker 'send queue:results'")]
pub struct Role {
    #[command(subcommand)]
    command: Command,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a role
    Create {
        /// Role name
        name: Name,
        /// Its permissions, each as one argument
        #[arg(value_name = "PERMISSION")]
        permissions: Vec<Permission>,
    },
    /// List the roles with their permissions
    List,
    /// Show a role
    Show {
        /// Role name
        name: Name,
    },
    /// Add permissions to a role
    Grant(Change),
    /// Remove permissions from a role. This affects open connections too
    Revoke(Change),
    /// Replace all permissions of a role
    Set(Change),
    /// Delete a role that no user has
    Delete {
        /// Role name
        name: Name,
    },
}

#[derive(Debug, Args)]
struct Change {
    /// Role name
    name: Name,
    /// Permissions, each as one argument
    #[arg(value_name = "PERMISSION", required = true)]
    permissions: Vec<Permission>,
}

impl Role {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        if let Command::Create { permissions, .. }
        | Command::Grant(Change { permissions, .. })
        | Command::Set(Change { permissions, .. }) = &self.command
        {
            permissions.iter().for_each(warn_of_spelling);
        }
        connection.with_client(async |client| self.execute(&client.access()).await).await
    }

    async fn execute(&self, access: &Access) -> Result<(), Failure> {
        let output = Output { json: self.json };
        let cannot = |verb: &str, name: &Name| format!("cannot {verb} role {name}");
        let texts = |permissions: &[Permission]| permissions.iter().map(Permission::to_string).collect::<Vec<_>>();
        let (action, name, text) = match &self.command {
            Command::List => {
                let roles = access.roles().await.context("cannot list the roles")?;
                return output.print(&json::Roles { roles, more: false }, |all| list(&all.roles));
            }
            Command::Show { name } => {
                return output.print(&access.role(name).await.context(cannot("read", name))?, show);
            }
            Command::Create { name, permissions } => {
                access.create_role(name, &strs(&texts(permissions))).await.context(cannot("create", name))?;
                let role = access.role(name).await.context(cannot("read", name))?;
                let count = counted(permissions.len() as u64, "permission");
                return output.print(&role, |_| format!("created role {name} with {count}"));
            }
            Command::Grant(Change { name, permissions }) => {
                access.grant(name, &strs(&texts(permissions))).await.context(cannot("change", name))?;
                ("granted", name, format!("granted {} to role {name}", joined(permissions)))
            }
            Command::Revoke(Change { name, permissions }) => {
                access.revoke(name, &strs(&texts(permissions))).await.context(cannot("change", name))?;
                ("revoked", name, format!("revoked {} from role {name}", joined(permissions)))
            }
            Command::Set(Change { name, permissions }) => {
                access.set_permissions(name, &strs(&texts(permissions))).await.context(cannot("change", name))?;
                ("set", name, format!("role {name} now has {}", joined(permissions)))
            }
            Command::Delete { name } => {
                access.delete_role(name).await.context(cannot("delete", name))?;
                ("deleted", name, format!("deleted role {name}"))
            }
        };
        output.print(&json!({ "action": action, "role": name }), |_| text)
    }
}

/// Warns of a pattern that mixes the native spelling, MQTT's and Mosquitto's. It is valid, but matches other topics.
pub fn warn_of_spelling(permission: &Permission) {
    if let Some((reason, meant)) = misspelling(&permission.to_string()) {
        print_stderr(&format!("warning: in `{permission}`, {reason}; did you mean '{meant}'?"));
    }
}

/// What a permission takes literally, and the permission that was probably meant.
fn misspelling(text: &str) -> Option<(&'static str, String)> {
    let (head, written) = text.split_once(':')?;
    let (action, kind) = head.rsplit_once(' ')?;
    let pattern = written.replace("%c", "${client_id}").replace("%u", "${user}");
    let levels = Vec::from_iter(pattern.split(if pattern.contains('/') { '/' } else { '.' }));
    let has = |wildcards: [&str; 2]| levels.iter().any(|level| wildcards.contains(level));
    let reason = match kind {
        "topic" if pattern.contains('/') || has(["+", "#"]) => "/, + and # are ordinary characters",
        "mqtt" if has(["*", ">"]) => "dots, * and > are ordinary characters",
        "topic" | "mqtt" if pattern != written => {
            return Some(("%c and %u are not placeholders", format!("{head}:{pattern}")));
        }
        _ => return None,
    };
    let filter = Vec::from_iter(levels.iter().map(|level| match *level {
        "*" => "+",
        ">" => "#",
        other => other,
    }))
    .join("/");
    let meant = match action {
        "manage" | "monitor" => format!("{action} topic:{}", respell(&filter, Spelling::Mqtt).ok()?),
        _ => format!("{action} mqtt:{filter}"),
    };
    Some((reason, meant))
}

fn title(role: &RoleInfo) -> String {
    format!("{}{}", role.name, if role.built_in { " (built in)" } else { "" })
}

fn show(role: &RoleInfo) -> String {
    role.permissions
        .iter()
        .fold(format!("role {}\n", title(role)), |text, permission| format!("{text}  {permission}\n"))
}

/// One row per permission, with the role's name in the first.
fn list(roles: &[RoleInfo]) -> String {
    let mut rows = Vec::new();
    for role in roles {
        let mut permissions = role.permissions.iter().map(Permission::to_string);
        rows.push([title(role), permissions.next().unwrap_or_else(|| "none".to_owned())]);
        rows.extend(permissions.map(|permission| [String::new(), permission]));
    }
    render([("ROLE", Align::Left), ("PERMISSIONS", Align::Left)], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mixed_spellings_are_corrected() {
        for (given, expected) in [
            ("deny publish topic:secret/a", Some("deny publish mqtt:secret/a")),
            ("publish mqtt:secret/*", Some("publish mqtt:secret/+")),
            ("publish mqtt:secret.>", Some("publish mqtt:secret/#")),
            ("publish mqtt:a/%c/#", Some("publish mqtt:a/${client_id}/#")),
            ("manage topic:a/#", Some("manage topic:a.>")),
            ("publish mqtt:v1.2/+", None),
            ("publish topic:a.>", None),
            ("consume queue:a/*", None),
        ] {
            let text = given.parse::<Permission>().unwrap().to_string();
            assert_eq!(misspelling(&text).map(|it| it.1).as_deref(), expected, "{given}");
        }
    }
}
