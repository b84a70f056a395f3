//! `restante mqtt`: lists and deletes MQTT sessions and MQTT retained messages, and imports Mosquitto's users.

use std::time::Duration;

use clap::{Args, Subcommand};
use restante_client::{Client, Error, ErrorCode, LastValueInfo, SessionInfo};
use restante_proto::Name;
use restante_proto::messaging::mqtt_topic::respell;
use restante_proto::messaging::topic::Spelling;

use crate::commands::consume;
use crate::commands::mqtt_import::Import;
use crate::common::confirm::Confirm;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Failure};
use crate::common::output::{self, Output, counted, grouped, human_duration, human_size};
use crate::common::table::{Align, render};

/// Manage MQTT sessions and retained messages, and import users.
///
/// Topics are written as in MQTT, with slashes. The --json output has their native spelling, with dots.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante mqtt import --password-file passwd --acl-file acl --dry-run
  restante mqtt sessions --offline
  restante mqtt end-session old-laptop
  restante mqtt retained list                       the first level of the topic tree
  restante mqtt retained list home --recursive
  restante mqtt retained get home/kitchen/lamp
  restante mqtt retained delete 'home/cellar/#'")]
pub struct Mqtt {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the sessions, with what waits for each and what it has skipped
    Sessions {
        /// Only those without a connection
        #[arg(long)]
        offline: bool,
        #[command(flatten)]
        output: Output,
    },
    /// End a session with its subscriptions and messages. A connected client is disconnected, and its will is published
    EndSession {
        /// The client id
        client: Name,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Browse and delete MQTT retained messages, which are the last values of topics. For a retained topic, see `restante topic`
    #[command(subcommand)]
    Retained(Retained),
    /// Create users, roles and bridges from the files of Mosquitto 2.0 or 2.1
    ///
    /// The hashes are kept, so clients keep their passwords. A line that cannot be carried over exactly is reported with its
    /// number, and never grants more than it did. The rest is imported, and the exit code is then 1.
    ///
    /// It is safe to interrupt the command and to run it again. It deletes nothing, and changes existing users, roles and bridges only
    /// with --overwrite.
    Import(Import),
}

#[derive(Debug, Subcommand)]
enum Retained {
    /// List one level of the topic tree. An entry that ends in /# is a branch with further topics
    List {
        /// The branch, such as home or 'home/#'
        #[arg(default_value = "#", value_parser = branch)]
        branch: Name,
        /// List all topics of the branch
        #[arg(long, short)]
        recursive: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Show the MQTT retained message of a topic
    Get {
        /// The topic
        #[arg(value_parser = topic)]
        topic: Name,
        #[command(flatten)]
        output: Output,
    },
    /// Delete MQTT retained messages. Subscribers are not told; to tell them, publish an empty retained message instead
    Delete {
        /// A topic, or a branch such as 'home/#', which does not include the topic home itself
        #[arg(value_parser = topic_or_branch)]
        filter: Name,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        output: Output,
    },
}

fn topic_or_branch(text: &str) -> Result<Name, &'static str> {
    let native = respell(text, Spelling::Mqtt).and_then(|native| Name::filter(&native));
    native
        .ok()
        .filter(|it| !it.contains('*'))
        .ok_or("expected an MQTT topic, or a branch such as home/#; + is not supported")
}

fn topic(text: &str) -> Result<Name, &'static str> {
    topic_or_branch(text).ok().filter(|it| !it.ends_with('>')).ok_or("expected an MQTT topic without wildcards")
}

fn branch(text: &str) -> Result<Name, &'static str> {
    if text.ends_with('#') { topic_or_branch(text) } else { topic_or_branch(&format!("{text}/#")) }
}

fn mqtt_spelling(name: &Name) -> String {
    respell(name, Spelling::Native).unwrap_or_else(|_| name.to_string())
}

impl Mqtt {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        match &self.command {
            Command::Import(import) => import.run(connection).await,
            command => connection.with_client(async |client| command.execute(client).await).await,
        }
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Self::Import(_) => unreachable!("an import opens its own connections"),
            Self::Sessions { offline, output } => {
                let mut sessions = client.mqtt_sessions().await.context("cannot list the sessions")?;
                sessions.retain(|session| !offline || session.server.is_none());
                output.print(&serde_json::json!({ "sessions": sessions }), |_| sessions_text(&sessions))
            }
            Self::EndSession { client: id, confirm } => {
                let cannot = format!("cannot end the session of {id}");
                let effect = async {
                    let sessions = client.mqtt_sessions().await.context(&cannot)?;
                    // The list of sessions leaves out held copies.
                    let held = client.inbox_info(id).await.map_or(0, |inbox| inbox.stats.suspended);
                    Ok(sessions.iter().find(|session| session.client == *id).map(|it| {
                        format!(
                            "drop {} and {}",
                            counted(it.subscriptions, "subscription"),
                            counted(it.messages + held, "message")
                        )
                    }))
                };
                confirm.ask(format!("ending the session of {id}"), effect).await?;
                client.end_mqtt_session(id).await.context(&cannot)?;
                output::print(&format!("ended the session of {id}\n"))
            }
            Self::Retained(command) => command.execute(client).await,
        }
    }
}

impl Retained {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Self::List { branch, recursive, output } => {
                let entries =
                    client.last_values(branch, *recursive).await.context("cannot list the retained messages")?;
                output.print(&serde_json::json!({ "entries": entries }), |_| entries_text(branch, &entries))
            }
            Self::Get { topic, output } => {
                let cannot = format!("cannot read the retained message of {}", mqtt_spelling(topic));
                let message = client.last_value(topic).await.context(cannot)?;
                let line =
                    if output.json { consume::line(&message, *output) } else { output::payload_text(&message.payload) };
                output::print(&format!("{line}\n"))
            }
            Self::Delete { filter, confirm, output } => {
                let name = mqtt_spelling(filter);
                let is_branch = filter.ends_with('>');
                let cannot = format!("cannot delete the retained messages of {name}");
                // Naming one topic is confirmation enough.
                if is_branch {
                    let effect = async {
                        let count = client.last_values(filter, true).await.context(&cannot)?.len() as u64;
                        Ok((count > 0).then(|| format!("drop {}", counted(count, "retained message"))))
                    };
                    confirm.ask(format!("deleting {name}"), effect).await?;
                }
                let deleted = client.delete_last_values(filter).await.and_then(|count| match count {
                    0 if !is_branch => Err(Error::Rejected(ErrorCode::NoLastValue)),
                    count => Ok(count),
                });
                output::print_removed(*output, deleted.context(&cannot)?, |messages| {
                    format!("deleted {messages} of {name}")
                })
            }
        }
    }
}

fn sessions_text(sessions: &[SessionInfo]) -> String {
    if sessions.is_empty() {
        return "no sessions".to_owned();
    }
    let row = |session: &SessionInfo| {
        let ends = match (session.expires_in_ms, session.expiry_ms) {
            (Some(left), _) => format!("in {}", human_duration(Duration::from_millis(left))),
            (None, None) => "never".to_owned(),
            (None, Some(0)) => "on disconnect".to_owned(),
            (None, Some(expiry)) => format!("{} after disconnect", human_duration(Duration::from_millis(expiry))),
        };
        let server = session.server.as_ref().map_or("offline".to_owned(), Name::to_string);
        let [subscriptions, messages, skipped] =
            [session.subscriptions, session.messages, session.skipped].map(grouped);
        [session.client.to_string(), server, subscriptions, messages, human_size(session.bytes), skipped, ends]
    };
    let columns = [
        ("CLIENT", Align::Left),
        ("SERVER", Align::Left),
        ("SUBSCRIPTIONS", Align::Right),
        ("MESSAGES", Align::Right),
        ("STORED", Align::Right),
        ("SKIPPED", Align::Right),
        ("ENDS", Align::Left),
    ];
    render(columns, &Vec::from_iter(sessions.iter().map(row)))
}

fn entries_text(branch: &Name, entries: &[LastValueInfo]) -> String {
    if entries.is_empty() {
        return format!("no retained messages in the branch {}", mqtt_spelling(branch));
    }
    let row = |entry: &LastValueInfo| [mqtt_spelling(&entry.name), entry.bytes.map_or("-".to_owned(), human_size)];
    render([("TOPIC", Align::Left), ("STORED", Align::Right)], &Vec::from_iter(entries.iter().map(row)))
}
