//! `restante bridge`: manages the bridges to other clusters and MQTT brokers.

mod definition;
mod view;

use std::time::Duration;

use clap::{Args, Subcommand};
use restante_client::{BridgeHandle, Client, Error, ErrorCode};
use restante_http::json;
use restante_proto::bridge::{self, BridgeInfo, BridgePause, BridgeWaitReason, Direction, RemoteKind, end_name};
use restante_runtime as runtime;
use serde_json::json;

use self::definition::{DefinitionArgs, endpoints, is_same};
pub use self::view::{losses, show};
use crate::common::confirm::{Confirm, Loss};
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{Output, counted, print_stderr};

/// How long a command waits for a bridge to start. The first dial of an unreachable remote takes 10 seconds to fail.
const START_TIMEOUT: Duration = Duration::from_secs(12);
/// How long `delete` waits for a bridge to disappear.
const DELETE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Carry messages to or from another cluster or an MQTT broker.
///
/// The servers run a bridge, and dial its remote for either direction. Between Restante clusters, each message crosses exactly
/// once and in order, through any outage that the buffer holds. With an MQTT broker, it crosses at least once. The operator
/// names the remotes with `restante serve --remote`.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante bridge remotes                        the remotes that you may use
  restante bridge create up --from 'topic:sensors.>' --to cloud --prefix site1 --max-bytes 10GiB
  restante bridge create down --from 'cloud/topic:commands.>'
  restante bridge create log --from retained:events --to cloud/topic:events
  restante bridge create jobs --from cloud/queue:site1 --to queue:jobs
  restante bridge list                           with the age of the oldest unsent message
  restante bridge set up --when-full drop-oldest
  restante bridge delete up                      after it has forwarded its buffer")]
pub struct Bridge {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a bridge, and say whether it runs. Safe to repeat with the same definition
    ///
    /// Topic filters feed a buffer, from now on. A retained topic is copied from its oldest message. A queue's messages are
    /// moved, unless its own consumers take them. The bridge acts with your current permissions here, and with those of the
    /// remote's login there.
    #[command(mut_arg("from", |from| from.required(true)))]
    Create(Box<Define>),
    /// Change a bridge's filters, target, prefixes or buffer. Its backlog stays
    ///
    /// What no flag names stays as it is. --from replaces all filters. A prefix makes the messages keep their topics, in place
    /// of a single target.
    Set(Box<Define>),
    /// List bridges with their health, and the ends that other clusters' bridges have here
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Show a bridge's health, gaps, incidents and definition
    Show(Target),
    /// Stop forwarding. The buffer keeps filling
    Pause(Target),
    /// Continue a bridge after a pause, or after the cluster was restored
    Resume(Target),
    /// Delete a bridge, once it has forwarded its buffer and removed its end at the remote
    Delete {
        #[command(flatten)]
        target: Target,
        /// Delete this end at once, and drop the messages in its buffer. The end at the remote stays
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// List the remotes that you may use
    Remotes {
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, Args)]
struct Target {
    /// Bridge name
    #[arg(value_parser = |name: &str| end_name(name).map(|_| name.to_owned()).map_err(|error| error.to_string()))]
    name: String,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
struct Define {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    definition: DefinitionArgs,
}

impl Bridge {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        if let Command::Create(create) = &self.command {
            let bridge = create.definition.create()?;
            return connection.with_client(async |client| create.target.create(client, bridge).await).await;
        }
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Self::Create(_) => unreachable!("a definition is checked before connecting"),
            Self::Set(set) => set.target.set(client, &set.definition).await,
            Self::List { output } => {
                let all = client.bridges().await.context("cannot list the bridges")?;
                let bridges = all.iter().map(json::Bridge::from).collect();
                output.print(&json::Bridges { bridges, more: false }, |_| view::list(&all))
            }
            Self::Show(target) => target.print(&target.info(client, "read").await?, show),
            Self::Pause(target) => {
                target.of(client).pause().await.context(target.cannot("pause"))?;
                target.print(&target.info(client, "read").await?, |info| {
                    format!("paused bridge {}; its messages wait until it is resumed", info.name)
                })
            }
            Self::Resume(target) => target.resume(client).await,
            Self::Delete { target, force: false, .. } => target.delete(client).await,
            Self::Delete { target, force: true, confirm } => target.force_delete(client, *confirm).await,
            Self::Remotes { output } => {
                let remotes = client.remotes().await.context("cannot list the remotes")?;
                output.print(&json::Remotes { remotes }, |all| view::remotes(&all.remotes))
            }
        }
    }
}

impl Target {
    fn of(&self, client: &Client) -> BridgeHandle {
        client.bridge(&self.name)
    }

    fn cannot(&self, verb: &str) -> String {
        format!("cannot {verb} bridge {}", self.name)
    }

    async fn info(&self, client: &Client, verb: &str) -> Result<BridgeInfo, Failure> {
        self.of(client).info().await.context(self.cannot(verb))
    }

    /// Reads the bridge, or returns `None` if it does not exist.
    async fn find(&self, client: &Client) -> Result<Option<BridgeInfo>, Error> {
        match self.of(client).info().await {
            Err(Error::Rejected(ErrorCode::NoSuchBridge)) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Reads the bridge until it is gone or `is_settled`, for at most `timeout`. Returns the last reading.
    async fn settle(
        &self,
        client: &Client,
        timeout: Duration,
        is_settled: fn(&BridgeInfo) -> bool,
    ) -> Result<Option<BridgeInfo>, Failure> {
        let deadline = runtime::now() + timeout;
        loop {
            let info =
                self.find(client).await.context(format!("bridge {} was changed, but cannot be read", self.name))?;
            if info.as_ref().is_none_or(is_settled) || runtime::now() >= deadline {
                return Ok(info);
            }
            runtime::sleep(POLL_INTERVAL).await;
        }
    }

    fn print(&self, info: &BridgeInfo, text: impl FnOnce(&BridgeInfo) -> String) -> Result<(), Failure> {
        self.output.print(&json::Bridge::from(info), |_| text(info))
    }

    fn print_action(&self, action: &str, text: String) -> Result<(), Failure> {
        self.output.print(&json!({ "action": action, "bridge": self.name }), |_| text)
    }

    /// Waits for the bridge to start, and prints `done` with whether it runs.
    async fn print_started(&self, client: &Client, done: String) -> Result<(), Failure> {
        let has_started =
            |info: &BridgeInfo| info.wait.as_ref().is_none_or(|it| it.reason != BridgeWaitReason::Starting);
        let Some(info) = self.settle(client, START_TIMEOUT, has_started).await? else {
            return self.print_action("deleted", format!("{done}; it has forwarded its buffer, and is deleted"));
        };
        let name = &self.name;
        self.print(&info, |info| match view::waiting(info) {
            Some(waiting) => {
                format!("{done}; it is {waiting}\nIt keeps trying. Follow it with `restante bridge show {name}`.")
            }
            None => format!("{done}; it is {}", info.state().name()),
        })
    }

    async fn create(&self, client: &Client, bridge: bridge::Bridge) -> Result<(), Failure> {
        let name = &self.name;
        let existing = self.find(client).await.context(self.cannot("create"))?.and_then(|info| info.definition);
        if let Some(existing) = existing.as_ref().filter(|existing| !is_same(existing, &bridge)) {
            let (from, to) = endpoints(existing);
            return Err(Failure::new(Exit::Rejected, format!("bridge {name} exists with another definition")).hint(
                format!(
                    "It goes from {from} to {to}; `restante bridge show {name}` has the rest.\n\
                 `restante bridge set {name}` changes it and keeps its backlog."
                ),
            ));
        }
        let is_new = self.of(client).put(existing.unwrap_or(bridge)).await.context(self.cannot("create"))?;
        let done = if is_new { format!("created bridge {name}") } else { format!("bridge {name} already exists") };
        self.print_started(client, done).await
    }

    async fn set(&self, client: &Client, flags: &DefinitionArgs) -> Result<(), Failure> {
        let old = self.info(client, "change").await?.definition.ok_or_else(|| self.runs_elsewhere("change"))?;
        let new = flags.change(&old).context(self.cannot("change"))?;
        let name = &self.name;
        let done = if new == old { format!("bridge {name} is unchanged") } else { format!("changed bridge {name}") };
        self.of(client).put(new).await.context(self.cannot("change"))?;
        self.print_started(client, done).await
    }

    fn runs_elsewhere(&self, verb: &str) -> Failure {
        Failure::new(Exit::Rejected, "another cluster runs it, and this is only its end").context(self.cannot(verb)).hint(format!(
            "Run this command there. If that cluster is gone, remove the end with `restante bridge delete {} --force`.",
            self.name
        ))
    }

    async fn resume(&self, client: &Client) -> Result<(), Failure> {
        let name = &self.name;
        let info = self.info(client, "resume").await?;
        let bridge = info.definition.as_ref().ok_or_else(|| self.runs_elsewhere("resume"))?;
        if info.pause == Some(BridgePause::Restored) {
            print_stderr(&format!(
                "warning: this cluster was restored from a backup, and bridge {name} will now {}. If the original cluster \
                 still runs, stop this copy's bridge with `restante bridge pause {name}`",
                view::effect_at_remote(bridge)
            ));
        }
        self.of(client).resume().await.context(self.cannot("resume"))?;
        self.print_started(client, format!("resumed bridge {name}")).await
    }

    async fn delete(&self, client: &Client) -> Result<(), Failure> {
        let name = &self.name;
        self.info(client, "delete").await?.definition.ok_or_else(|| self.runs_elsewhere("delete"))?;
        self.of(client).delete().await.context(self.cannot("delete"))?;
        let Some(info) = self.settle(client, DELETE_TIMEOUT, |info| info.pause.is_some()).await? else {
            return self.print_action("deleted", format!("deleted bridge {name}"));
        };
        let work = match info.source.map_or(0, |source| source.unsent) {
            0 => "removed its end at the remote".to_owned(),
            unsent => format!("forwarded {}", counted(unsent, "message")),
        };
        let state = match view::waiting(&info) {
            _ if info.pause.is_some() => format!("It is paused; continue with `restante bridge resume {name}`."),
            Some(waiting) => format!("It is {waiting}"),
            None => "It is still forwarding.".to_owned(),
        };
        let text = format!(
            "deleting bridge {name}; it disappears once it has {work}\n{state}\n\
             `restante bridge delete {name} --force` deletes it at once, and drops its buffer."
        );
        self.print_action("deleting", text)
    }

    async fn force_delete(&self, client: &Client, confirm: Confirm) -> Result<(), Failure> {
        let name = &self.name;
        // The buffer of an inbound bridge is at the remote, and stays there.
        let buffered = async |info: &BridgeInfo| {
            let Some(source) = info.source.filter(|_| info.feed.is_some()) else { return 0 };
            // Held copies wait outside the buffer, and are dropped with it.
            let inbox = client.inbox_info(&format!("{}{name}", bridge::END_PREFIX)).await;
            source.buffered + inbox.map_or(0, |inbox| inbox.stats.suspended)
        };
        let loss = async { Ok(Loss::exactly(buffered(&self.info(client, "delete").await?).await)) };
        confirm.dropping(format!("deleting bridge {name}"), loss).await?;
        // The buffer may have changed while the question was open.
        let info = self.info(client, "delete").await?;
        let remotes = client.remotes().await.context(self.cannot("delete"))?;
        let dropped = buffered(&info).await;
        self.of(client).force_delete().await.context(self.cannot("delete"))?;
        let mut lines = vec![format!("deleted bridge {name}, and dropped {}", counted(dropped, "message"))];
        let mut remote_end = None;
        match &info.definition {
            None => lines.push("If the other cluster still runs the bridge, it creates this end again.".to_owned()),
            Some(bridge) if remotes.iter().any(|it| it.name == bridge.remote && it.kind == RemoteKind::Mqtt) => {
                if bridge.direction == Direction::Inbound {
                    lines
                        .push(format!("Its session at {} stays until it expires, or you end it there.", bridge.remote));
                }
            }
            Some(bridge) => {
                remote_end = info.remote_end.as_ref();
                let effect = if bridge.direction == Direction::Inbound { ", and keeps taking messages" } else { "" };
                lines.extend(remote_end.map(|end| {
                    format!(
                        "Its end at {} stays{effect}. Remove it there with `restante bridge delete {end} --force`.",
                        bridge.remote
                    )
                }));
            }
        }
        let result = json!({ "action": "deleted", "bridge": name, "dropped": dropped, "remote_end": remote_end });
        self.output.print(&result, |_| lines.join("\n"))
    }
}
