//! `restante server`: cluster membership, draining and leadership transfer.

mod progress;
mod voters;

use std::time::Duration;

use clap::{Args, Subcommand};
use restante_client::cluster::{ClusterView, ServerState, ServerView, VoterCount};
use restante_client::{Client, Error};
use restante_http::json;
use restante_proto::monitoring::health::Impairment;
use restante_proto::{ErrorCode, Name, ServerAddress};
use restante_runtime as runtime;
use serde::Serialize;

use self::progress::Progress;
use crate::commands::status::{fetch_view, role, state};
use crate::common::confirm::Confirm;
use crate::common::connection::Connection;
use crate::common::failure::Failure;
use crate::common::interrupt::Interrupt;
use crate::common::output::{Output, counted, printable};
use crate::common::table::{Align, render};
use crate::common::values;

/// How often to poll the status while waiting for a change to complete.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A server that lags by at most this many log entries counts as caught up.
pub const CAUGHT_UP_MAX_LAG: u64 = 64;

/// List, add, remove and drain servers, transfer leadership, or set the number of voters.
///
/// Membership changes one step at a time, using Raft joint consensus. All subcommands are idempotent.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:

Rolling restart. Clients see only a short pause. For each server in turn:
  restante server drain b      move leadership and clients away
  (stop, upgrade and start the server)
  restante server undrain b

Replace server a with d:
  restante server add d=10.0.0.4:8080        then start d with the printed command
  restante server remove a")]
pub struct Server {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the servers with their role, voter status, zone and replication lag
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Add a server to the cluster and wait until it has caught up
    ///
    /// Start the new server on a directory from `restante prepare`, with a --cluster list containing itself and at least one
    /// member. Once it has caught up, it becomes a voter if the cluster has too few, and is a non-voter otherwise.
    #[command(after_long_help = "\
Example:
  restante server add d=127.0.0.1:8083
  restante serve --name d --cluster a=127.0.0.1:8080,d=127.0.0.1:8083 --data ./d     in another terminal")]
    Add {
        /// Name and address of the new server, as NAME=HOST:PORT
        #[arg(value_name = "NAME=ADDRESS", value_parser = values::server)]
        server: ServerAddress,
        /// Return without waiting for the server to catch up
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Remove a server from the cluster
    ///
    /// The server loses its vote and exits; its data directory is kept. The removal is rejected if the remaining
    /// reachable servers would not form a quorum.
    Remove {
        /// Server name
        #[arg(value_name = "NAME", value_parser = Name::server)]
        server: Name,
        /// Remove the server even if that loses the quorum. Run without --force to get the required phrase
        #[arg(long, value_name = "PHRASE")]
        force: Option<String>,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        output: Output,
    },
    /// Transfer leadership to a server
    Transfer {
        /// Server name
        #[arg(value_name = "NAME", value_parser = Name::server)]
        server: Name,
        #[command(flatten)]
        output: Output,
    },
    /// Set how many servers vote, and wait until they do
    ///
    /// The other servers are non-voters: they hold all data and serve clients, but no commit waits for them. Three
    /// voters tolerate the loss of one, and five the loss of two. In a smaller cluster, every server votes.
    Voters {
        /// 3 or 5
        #[arg(value_name = "N")]
        count: VoterCount,
        /// Return without waiting for servers to be promoted or demoted
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Move clients and leadership off a server, so it can be stopped safely
    ///
    /// A drained server keeps its vote. It stays drained across restarts, until `undrain`. The drain is rejected if no
    /// other server can take over.
    Drain {
        /// Server name
        #[arg(value_name = "NAME", value_parser = Name::server)]
        server: Name,
        /// Return without waiting for its clients to move
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Let a drained server accept clients and become leader again
    Undrain {
        /// Server name
        #[arg(value_name = "NAME", value_parser = Name::server)]
        server: Name,
        #[command(flatten)]
        output: Output,
    },
}

/// A completed change, as printed by `--json`.
#[derive(Serialize)]
struct Outcome<'a> {
    server: &'a str,
    /// `added`, `voter`, `non_voter`, `removed`, `leader`, `drained` or `serving`.
    state: &'static str,
}

impl Server {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        // The phrase of `--force` is a confirmation already.
        if let Command::Remove { server, force: None, confirm, .. } = &self.command {
            let effect = "leave one copy fewer of every message; it can return only with an empty data directory";
            confirm.ask(format!("removing server {server}"), async { Ok(Some(effect.to_owned())) }).await?;
        }
        let mut interrupt = Interrupt::new()?;
        tokio::select! {
            biased;
            _ = interrupt.next() => Err(Failure::interrupted().hint(self.interrupt_hint())),
            done = self.execute(connection) => done,
        }
    }

    /// Returns the hint to print after Ctrl-C, when the change may still take effect.
    fn interrupt_hint(&self) -> String {
        match &self.command {
            Command::List { .. } => String::new(),
            _ => "The change may still take effect. Check with `restante server list`; retrying is safe.".to_owned(),
        }
    }

    async fn execute(&self, connection: &Connection) -> Result<(), Failure> {
        match &self.command {
            Command::List { output } => list(connection, *output).await,
            Command::Add { server, no_wait, output } => add(connection, server, !no_wait, *output).await,
            Command::Remove { server, force, output, .. } => {
                remove(connection, server, force.as_deref(), *output).await
            }
            Command::Transfer { server, output } => {
                let done =
                    with_client(connection, async |client: &Client| client.admin().transfer_leadership(server).await)
                        .await;
                done.map_err(|error| failed(error, "transfer leadership to", server))?;
                output.print(&Outcome { server, state: "leader" }, |_| format!("{server} is the leader"))
            }
            Command::Voters { count, no_wait, output } => voters::set(connection, *count, !no_wait, *output).await,
            Command::Drain { server, no_wait, output } => drain(connection, server, !no_wait, *output).await,
            Command::Undrain { server, output } => {
                let done =
                    with_client(connection, async |client: &Client| client.admin().undrain_server(server).await).await;
                done.map_err(|error| failed(error, "undrain", server))?;
                output.print(&Outcome { server, state: "serving" }, |_| {
                    format!("{server} accepts clients and can become leader")
                })
            }
        }
    }
}

/// Connects, runs one request and disconnects.
async fn with_client(
    connection: &Connection,
    request: impl AsyncFnOnce(&Client) -> Result<(), Error>,
) -> Result<(), Error> {
    let client = Client::connect_with(connection.settings(None)).await?;
    let done = request(&client).await;
    client.close().await;
    done
}

fn failed(error: Error, what: &str, server: &Name) -> Failure {
    let hint = match &error {
        Error::Rejected(ErrorCode::NoSuchServer) => Some("Run `restante server list` to see the members.".to_owned()),
        Error::Rejected(ErrorCode::DrainedCannotLead) => Some(format!("Run `restante server undrain {server}` first.")),
        Error::Rejected(ErrorCode::AddressMismatch { .. }) => Some(format!(
            "If the server has moved, start it with its existing data and its new address in \
                 --cluster; it announces the change.\nTo replace it, first run: restante server remove \
                 {server}"
        )),
        _ => None,
    };
    let failure = Failure::from(error).context(format_args!("cannot {what} {server}"));
    match hint {
        Some(hint) => failure.hint(hint),
        None => failure,
    }
}

async fn list(connection: &Connection, output: Output) -> Result<(), Failure> {
    let view = fetch_view(connection, false).await?;
    let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());
    let row = |row: &ServerView| {
        [
            row.name.to_string(),
            printable(&row.address),
            role(row),
            if row.voter { "yes" } else { "no" }.to_owned(),
            row.zone.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
            state(row),
            number(row.details.as_ref().map(|own| own.sessions)),
            number(row.lag),
        ]
    };
    let columns = [
        ("SERVER", Align::Left),
        ("ADDRESS", Align::Left),
        ("ROLE", Align::Left),
        ("VOTER", Align::Left),
        ("ZONE", Align::Left),
        ("STATE", Align::Left),
        ("CONNECTIONS", Align::Right),
        ("LAG", Align::Right),
    ];
    output.print(&json::Cluster::from(&view), |_| render(columns, &view.servers.iter().map(row).collect::<Vec<_>>()))
}

async fn add(connection: &Connection, server: &ServerAddress, wait: bool, output: Output) -> Result<(), Failure> {
    let ServerAddress { name, address } = server;
    let done =
        with_client(connection, async |client: &Client| client.admin().add_server(name, address.as_str()).await).await;
    done.map_err(|error| failed(error, "add", name))?;
    if !wait {
        return output.print(&Outcome { server: name, state: "added" }, |_| {
            format!("{name} was added; start it on a directory from `restante prepare`, and it will catch up")
        });
    }
    let mut progress = Progress::new();
    let votes = loop {
        let view = fetch_view(connection, false).await;
        let message = match view.as_ref().map(|view| (view, view.server(name))) {
            Ok((_, Some(row))) if row.voter => break true,
            Ok((view, Some(row))) if !view.awaits_vote(row) && has_caught_up(row) => break false,
            Ok((view, row)) => join_progress(view, row, server),
            Err(failure) => failure.text.clone(),
        };
        progress.update(&message);
        runtime::sleep(POLL_INTERVAL).await;
    };
    progress.finish();
    let (state, kind) = if votes { ("voter", "voting") } else { ("non_voter", "non-voting") };
    output.print(&Outcome { server: name, state }, |_| format!("{name} is a {kind} member of the cluster"))
}

fn has_caught_up(row: &ServerView) -> bool {
    matches!(row.state, ServerState::Serving | ServerState::DiskFull | ServerState::Drained)
}

/// Describes how far a newly added server is from having joined.
fn join_progress(view: &ClusterView, row: Option<&ServerView>, server: &ServerAddress) -> String {
    let ServerAddress { name, address } = server;
    match row {
        None => format!("{name} was added; waiting for it to appear in the member list"),
        Some(_) if view.leader.is_none() => format!("{name} was added; waiting for a leader"),
        Some(row) if row.state == ServerState::Starting => format!("{name} is starting"),
        Some(row) if row.replica_id.is_none() => {
            let is_hidden = |member: &&ServerView| member.voter && values::is_loopback(&member.address);
            if let Some(member) = view.servers.iter().find(is_hidden).filter(|_| !values::is_loopback(address)) {
                return format!(
                    "{name} was added, but cannot reach {0} at {1} from another machine; first restart {0} with a \
                     reachable address in --listen or --advertise",
                    member.name, member.address
                );
            }
            // List every reachable voter, since any one may be down when the new server connects.
            let members = view.servers.iter().filter(|row| row.voter && row.state.is_reachable());
            let members = members.map(|m| format!("{}={},", m.name, m.address));
            let members = members.collect::<Vec<_>>().concat();
            let security = if values::is_loopback(address) { "" } else { ", and the others' security settings" };
            format!(
                "{name} was added; start it with: restante serve --name {name} --cluster \
                     {members}{name}={address} --data DIR{security}"
            )
        }
        Some(row) if !row.state.is_reachable() => format!("{name} has joined but is unreachable"),
        Some(row) => match row.lag {
            Some(lag) if lag > 0 => format!("{name} is catching up: {lag} entries behind"),
            _ if view.awaits_vote(row) => format!("{name} has caught up; promoting it to voter"),
            _ => format!("{name} has caught up; waiting for it to serve clients"),
        },
    }
}

async fn remove(connection: &Connection, server: &Name, force: Option<&str>, output: Output) -> Result<(), Failure> {
    let done = match with_client(connection, async |client: &Client| client.admin().remove_server(server).await).await {
        Err(Error::Rejected(error_code @ ErrorCode::WouldLoseQuorum { voters, reachable })) => {
            let phrase = confirmation_phrase(server, voters, reachable);
            match force {
                Some(given) if given.trim() == phrase => {
                    with_client(connection, async |client: &Client| client.admin().remove_server_by_force(server).await)
                        .await
                }
                given => {
                    let lead = match given {
                        Some(_) => "The --force phrase does not match the current risk. To accept the risk, run:",
                        None => "To accept the risk, run:",
                    };
                    let hint = format!("{lead}\n  restante server remove {server} --force \"{phrase}\"");
                    return Err(failed(Error::Rejected(error_code), "remove", server).hint(hint));
                }
            }
        }
        done => done,
    };
    done.map_err(|error| failed(error, "remove", server))?;
    output.print(&Outcome { server, state: "removed" }, |_| match force {
        None => format!("{server} was removed from the cluster; it will exit, and its data is kept"),
        Some(_) => format!(
            "{server} was removed from the cluster; it will lose its vote and exit once a quorum of \
                 the others is reachable"
        ),
    })
}

/// Returns the phrase that `--force` requires, which states the risk of the removal.
fn confirmation_phrase(server: &Name, voters: u64, reachable: u64) -> String {
    format!(
        "I accept that without {server} the cluster may be unavailable until more than {reachable} of \
             the {voters} remaining servers are reachable"
    )
}

async fn drain(connection: &Connection, server: &Name, wait: bool, output: Output) -> Result<(), Failure> {
    let done = with_client(connection, async |client: &Client| client.admin().drain_server(server).await).await;
    done.map_err(|error| failed(error, "drain", server))?;
    let mut down = false;
    let mut warning = None;
    if wait {
        let mut progress = Progress::new();
        loop {
            let message = match fetch_view(connection, false).await {
                Ok(view) => match drain_progress(&view, server) {
                    Some(message) => message,
                    None => {
                        down = view.server(server).is_some_and(|row| !row.state.is_reachable());
                        warning = quorum_warning(&view, server).or_else(|| space_warning(&view, server));
                        break;
                    }
                },
                Err(failure) => failure.text,
            };
            progress.update(&message);
            runtime::sleep(POLL_INTERVAL).await;
        }
        progress.finish();
    }
    output.print(&Outcome { server, state: "drained" }, |_| match (wait, down) {
        (true, false) => format!(
            "{server} is drained: it is not the leader and has no clients; {}, then run `restante \
                 server undrain {server}`",
            warning.unwrap_or_else(|| "it is safe to restart".to_owned())
        ),
        (true, true) => {
            format!("{server} is drained; it is unreachable now and will not accept clients when it returns")
        }
        (false, _) => format!("{server} is drained; leadership and clients are moving to other servers"),
    })
}

/// Describes what the drain of `server` is waiting for, or returns `None` if it is complete.
pub fn drain_progress(view: &ClusterView, server: &Name) -> Option<String> {
    let Some(row) = view.server(server) else { return Some(format!("{server} is not in the member list")) };
    let is_serving = matches!(row.state, ServerState::Serving | ServerState::DiskFull);
    if view.leader.as_ref() == Some(server) && row.state != ServerState::Drained {
        return Some(format!("{server} is drained, but keeps leading and serving until another server can take over"));
    }
    match &row.details {
        Some(own) if own.sessions > 0 => Some(format!("{server} still has {}", counted(own.sessions, "client"))),
        Some(_) if is_serving => Some(format!("waiting for {server} to stop accepting clients")),
        // A server that does not report cannot confirm it, but redirects its clients as soon as it applies the drain.
        None if row.state == ServerState::Up && row.lag.is_some_and(|lag| lag > CAUGHT_UP_MAX_LAG) => {
            Some(format!("waiting for {server} to learn that it is drained"))
        }
        _ => None,
    }
}

/// Counts the reachable voters other than `server`.
pub fn other_voters(view: &ClusterView, server: &Name) -> u64 {
    view.servers.iter().filter(|row| row.voter && row.state.is_reachable() && row.name != *server).count() as u64
}

/// Returns a warning if stopping the drained `server` would lose the quorum.
fn quorum_warning(view: &ClusterView, server: &Name) -> Option<String> {
    let all = view.voters;
    let others = other_voters(view, server);
    (others <= all / 2).then(|| {
        format!(
            "stopping it loses the quorum ({others} of {all} servers would remain), so keep the \
                 downtime short"
        )
    })
}

/// Warns if no majority with free disk space remains without `server`.
fn space_warning(view: &ClusterView, server: &Name) -> Option<String> {
    let is_full_voter =
        |row: &&ServerView| row.name != *server && row.voter && row.impairments.contains(&Impairment::DiskFull);
    let full = Vec::from_iter(view.servers.iter().filter(is_full_voter).map(|row| row.name.as_str()));
    (other_voters(view, server) as usize <= view.voters as usize / 2 + full.len()).then(|| {
        format!("sends are rejected while it is stopped, so free disk space on {} before the restart", full.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::status_query::fixtures::{name, view};

    #[test]
    fn drain_warns_if_the_remaining_majority_has_a_full_disk() {
        let mut view = view(&["a", "b", "c"]);
        view.servers[1].impairments.insert(Impairment::DiskFull);
        assert!(space_warning(&view, &name("c")).unwrap().contains("free disk space on b"));
        assert_eq!(space_warning(&view, &name("b")), None);
    }

    #[test]
    fn join_progress_describes_each_stage() {
        let mut view = view(&["a", "b"]);
        let server = ServerAddress { name: name("d"), address: "h:4".to_owned() };
        let added = ServerView { replica_id: None, ..view.servers[2].clone() };
        assert!(join_progress(&view, Some(&added), &server).contains("first restart a with a reachable address"));
        view.servers.iter_mut().for_each(|row| row.address = format!("{}:1", row.name));
        let with = |state, replica_id, lag| {
            let row = ServerView { state, replica_id, lag, voter: false, ..view.servers[2].clone() };
            join_progress(&view, Some(&row), &server)
        };
        let start = with(ServerState::NotStarted, None, None);
        assert!(start.contains("--cluster a=a:1,b=b:1,d=h:4"), "{start}");
        assert!(start.ends_with("security settings"), "{start}");
        assert!(with(ServerState::Unreachable, Some(7), None).contains("is unreachable"));
        assert!(with(ServerState::CatchingUp, Some(7), Some(12)).contains("12 entries behind"));
        assert!(with(ServerState::Serving, Some(7), Some(0)).contains("has caught up"));
    }

    #[test]
    fn drain_is_complete_when_the_server_neither_leads_nor_serves() {
        let mut view = view(&["a", "b"]);
        assert!(drain_progress(&view, &name("a")).is_some_and(|text| text.contains("keeps leading")));
        view.servers[1].state = ServerState::DiskFull;
        assert!(drain_progress(&view, &name("b")).is_some(), "a full server still serves consumers");
        view.servers[1].state = ServerState::Drained;
        assert_eq!((drain_progress(&view, &name("b")), drain_progress(&view, &name("c"))), (None, None));
    }

    #[test]
    fn drain_warns_when_vote_is_needed_for_quorum() {
        assert_eq!(quorum_warning(&view(&["a", "b", "c"]), &name("b")), None);
        assert!(quorum_warning(&view(&["a", "b"]), &name("b")).is_some_and(|why| why.contains("1 of 3")));
    }

    #[test]
    fn confirmation_phrase_states_the_risk() {
        let phrase = confirmation_phrase(&Name::new("b").unwrap(), 2, 1);
        assert!(phrase.contains("without b") && phrase.contains("more than 1 of the 2"), "{phrase}");
    }
}
