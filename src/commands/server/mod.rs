//! `restante server`: cluster membership, draining and leadership transfer.

mod progress;

use std::time::Duration;

use clap::{Args, Subcommand};
use restante_client::{Client, Error, StatusDetail};
use restante_proto::{ErrorCode, Name, ServerAddress};
use restante_runtime as runtime;
use serde::Serialize;

use self::progress::Progress;
use crate::commands::status::{self, Server as Row, View, role, serving};
use crate::common::confirm::Confirm;
use crate::common::connection::Connection;
use crate::common::failure::Failure;
use crate::common::interrupt::Interrupt;
use crate::common::output::{Output, counted, printable};
use crate::common::table::{Align, render};
use crate::common::values;

/// How often to poll the status while waiting for a change to complete.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// List, add, remove and drain servers, or transfer leadership.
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
    /// List the servers with their role, voter status and replication lag
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Add a server to the cluster and wait until it is a voter
    ///
    /// Start the new server with an empty data directory and a --cluster list containing itself and at least one
    /// member. It joins as a learner and becomes a voter once it has caught up.
    #[command(after_long_help = "\
Example:
  restante server add d=127.0.0.1:8083
  restante serve --name d --cluster a=127.0.0.1:8080,d=127.0.0.1:8083 --data ./d     in another terminal")]
    Add {
        /// Name and address of the new server, as NAME=HOST:PORT
        #[arg(value_name = "NAME=ADDRESS", value_parser = values::server)]
        server: ServerAddress,
        /// Return without waiting for the server to become a voter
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
    /// Move clients and leadership off a server, so it can be stopped safely
    ///
    /// A drained server remains a voter. It stays drained across restarts, until `undrain`. The drain is rejected if no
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
    /// `added`, `voter`, `removed`, `leader`, `drained` or `serving`.
    state: &'static str,
}

#[derive(Serialize)]
struct Servers<'a> {
    leader: Option<&'a str>,
    servers: Vec<ListRow<'a>>,
}

#[derive(Serialize)]
struct ListRow<'a> {
    name: Option<&'a str>,
    address: &'a str,
    role: String,
    voter: bool,
    drained: bool,
    ready: Option<bool>,
    sessions: Option<u64>,
    lag: Option<u64>,
    replica_id: Option<u64>,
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
    let mut view = status::fetch_view(connection, StatusDetail::default()).await?;
    // Omit addresses from `--servers` that are unreachable and not known to be members.
    view.servers.retain(|row| row.name.is_some());
    let row = |row: &'_ Row| {
        let voter = row.voter == Some(true);
        [
            row.name.clone().unwrap_or_else(|| "?".to_owned()),
            printable(&row.address),
            role(row),
            if voter { "yes" } else { "no" }.to_owned(),
            serving(row),
            row.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
        ]
    };
    let columns = [
        ("SERVER", Align::Left),
        ("ADDRESS", Align::Left),
        ("ROLE", Align::Left),
        ("VOTER", Align::Left),
        ("SERVING", Align::Left),
        ("LAG", Align::Right),
    ];
    let listed = view.servers.iter().map(|row| ListRow {
        name: row.name.as_deref(),
        address: &row.address,
        role: role(row),
        voter: row.voter == Some(true),
        drained: row.drained,
        ready: row.ready,
        sessions: row.sessions,
        lag: row.lag,
        replica_id: row.replica_id,
    });
    let servers = Servers { leader: view.leader.as_deref(), servers: listed.collect() };
    output.print(&servers, |_| render(columns, &view.servers.iter().map(row).collect::<Vec<_>>()))
}

async fn add(connection: &Connection, server: &ServerAddress, wait: bool, output: Output) -> Result<(), Failure> {
    let ServerAddress { name, address } = server;
    let done =
        with_client(connection, async |client: &Client| client.admin().add_server(name, address.as_str()).await).await;
    done.map_err(|error| failed(error, "add", name))?;
    if !wait {
        return output.print(&Outcome { server: name, state: "added" }, |_| {
            format!(
                "{name} was added; start it with an empty data directory, and it will catch up and become \
                 a voter"
            )
        });
    }
    let mut progress = Progress::new();
    loop {
        let view = status::fetch_view(connection, StatusDetail::default()).await;
        let message = match view.as_ref().map(|view| (view, view.server(name))) {
            Ok((_, Some(row))) if row.voter == Some(true) => break,
            Ok((view, row)) => join_progress(view, row, server),
            Err(failure) => failure.text.clone(),
        };
        progress.update(&message);
        runtime::sleep(POLL_INTERVAL).await;
    }
    progress.finish();
    output.print(&Outcome { server: name, state: "voter" }, |_| format!("{name} is a voting member of the cluster"))
}

/// Describes how far a newly added server is from becoming a voter.
fn join_progress(view: &View, row: Option<&Row>, server: &ServerAddress) -> String {
    let ServerAddress { name, address } = server;
    match row {
        None => format!("{name} was added; waiting for it to appear in the member list"),
        Some(_) if view.leader.is_none() => format!("{name} was added; waiting for a leader"),
        Some(row) if row.replica_id.is_none() => {
            // List every reachable voter, since any one may be down when the new server connects.
            let members = view.servers.iter().filter(|row| row.voter == Some(true) && row.reachable);
            let members = members.map(|m| format!("{}={},", m.name.as_deref().unwrap_or("?"), m.address));
            let members = members.collect::<Vec<_>>().concat();
            let security = if values::is_loopback(address) { "" } else { ", and the others' security settings" };
            format!(
                "{name} was added; start it with: restante serve --name {name} --cluster \
                     {members}{name}={address} --data DIR{security}"
            )
        }
        Some(row) if !row.reachable => format!("{name} has joined but is unreachable"),
        Some(row) => match row.lag {
            Some(lag) if lag > 0 => format!("{name} is catching up: {lag} entries behind"),
            _ => format!("{name} has caught up; promoting it to voter"),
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
    let (mut down, mut unreachable) = (false, false);
    let mut warning = None;
    if wait {
        let mut progress = Progress::new();
        loop {
            let view = status::fetch_view(connection, StatusDetail::default()).await;
            let row = view.as_ref().map(|view| view.server(server));
            let was_unreachable = std::mem::replace(&mut unreachable, matches!(row, Ok(Some(row)) if !row.reachable));
            let message = match row {
                // Require two failed polls in a row, because a draining server also redirects status queries.
                Ok(Some(row)) if !row.reachable && was_unreachable => {
                    down = true;
                    break;
                }
                Ok(Some(row)) if !row.reachable => format!("{server} is unreachable"),
                Ok(Some(row)) if row.ready == Some(false) && row.sessions == Some(0) => {
                    warning = view.as_ref().ok().and_then(|view| quorum_warning(view, server));
                    break;
                }
                Ok(Some(row)) if row.ready == Some(true) && row.role.as_deref() == Some("leader") => {
                    format!("{server} is drained, but keeps leading and serving until another server can take over")
                }
                Ok(Some(row)) => match row.sessions {
                    Some(sessions @ 1..) => format!("{server} still has {}", counted(sessions, "client")),
                    _ => format!("waiting for {server} to stop accepting clients"),
                },
                Ok(None) => format!("{server} is not in the member list"),
                Err(failure) => failure.text.clone(),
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

/// Returns a warning if stopping the drained `server` would lose the quorum.
fn quorum_warning(view: &View, server: &Name) -> Option<String> {
    let voters = view.servers.iter().filter(|row| row.voter == Some(true));
    let (all, others) = voters.fold((0, 0), |(all, others), row| {
        (all + 1, others + usize::from(row.reachable && row.name.as_deref() != Some(server)))
    });
    (others <= all / 2).then(|| {
        format!(
            "stopping it loses the quorum ({others} of {all} servers would remain), so keep the \
                 downtime short"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::Server as Row;

    #[test]
    fn join_progress_describes_each_stage() {
        let name = Name::new("d").unwrap();
        let server = ServerAddress { name, address: "h:4".to_owned() };
        let a = Row {
            name: Some("a".to_owned()),
            address: "h:1".to_owned(),
            reachable: true,
            voter: Some(true),
            ..Row::default()
        };
        let with = |row: Row| {
            let row = Row { name: Some("d".to_owned()), ..row };
            let view = View {
                feature_level: None,
                inbox_quota: None,
                cluster: None,
                leader: Some("a".to_owned()),
                term: 1,
                clients: 0,
                backlog: 0,
                queues: None,
                servers: vec![a.clone(), row],
                problems: vec![],
            };
            join_progress(&view, view.server("d"), &server)
        };
        let start = with(Row::default());
        assert!(start.contains("--cluster a=h:1,d=h:4") && start.ends_with("security settings"), "{start}");
        let joined = Row { replica_id: Some(7), reachable: true, ..Row::default() };
        assert!(with(Row { reachable: false, ..joined.clone() }).contains("is unreachable"));
        assert!(with(Row { lag: Some(12), ..joined.clone() }).contains("12 entries behind"));
        assert!(with(Row { lag: Some(0), ..joined }).contains("has caught up"));
    }

    #[test]
    fn drain_warns_when_vote_is_needed_for_quorum() {
        let row =
            |name: &str, reachable| Row { name: Some(name.to_owned()), reachable, voter: Some(true), ..Row::default() };
        let warning = |servers: Vec<Row>| {
            let view = View {
                feature_level: None,
                inbox_quota: None,
                cluster: None,
                leader: None,
                term: 1,
                clients: 0,
                backlog: 0,
                queues: None,
                servers,
                problems: vec![],
            };
            quorum_warning(&view, &Name::new("b").unwrap())
        };
        assert_eq!(warning(vec![row("a", true), row("b", true), row("c", true)]), None);
        assert!(
            warning(vec![row("a", true), row("b", true), row("c", false)]).is_some_and(|why| why.contains("1 of 3"))
        );
        assert!(warning(vec![row("a", true), row("b", true)]).is_some());
    }

    #[test]
    fn confirmation_phrase_states_the_risk() {
        let phrase = confirmation_phrase(&Name::new("b").unwrap(), 2, 1);
        assert!(phrase.contains("without b") && phrase.contains("more than 1 of the 2"), "{phrase}");
    }
}
