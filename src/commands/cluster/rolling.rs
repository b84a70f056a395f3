//! A rolling restart: each server in turn is drained, stopped, started and undrained, the leader last.

use std::sync::Arc;
use std::time::Duration;

use restante_client::{Client, Error, ServerInfo, Status, StatusDetail};
use restante_proto::{ErrorCode, ServerAddress};
use restante_runtime as runtime;
use tokio::sync::mpsc::UnboundedSender;

use super::supervisor::Supervisor;
use crate::common::connection;
use crate::common::connection::Security;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::status_query;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for one server's status response.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a drained server's clients to move.
const CLIENT_MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a restarted server has to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// A server that lags by at most this many log entries counts as caught up.
const CAUGHT_UP_MAX_LAG: u64 = 64;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Restarts the supervised servers that are cluster members, reporting to `progress`. Other members count towards the
/// quorum but are not restarted.
///
/// Fails if a restart is already in progress. If a server does not recover, the remaining servers are left running.
pub async fn restart(supervisor: &Arc<Supervisor>, progress: &UnboundedSender<String>) -> Result<(), Failure> {
    let Some(_restarting) = supervisor.begin_restart() else {
        return Err(Failure::new(Exit::Rejected, "a rolling restart is already in progress"));
    };
    let report = |text: String| {
        supervisor.printer.note(&format!("rolling restart: {text}"));
        // Continue even if the caller has disconnected.
        drop(progress.send(text));
    };
    let addresses: Vec<String> = supervisor.servers.iter().map(crate::local::process::Server::address).collect();
    let client = Client::connect_with(connection::settings(addresses, None, REQUEST_TIMEOUT)).await?;
    let status = client.admin().status().await?;
    // Stopped servers go first, since the quorum may need them before another can stop. The leader goes last, to avoid
    // a second leadership transfer.
    let mut order: Vec<usize> = (0..supervisor.servers.len()).collect();
    order.sort_by_cached_key(|index| {
        (supervisor.is_running(*index), status.leader.as_ref() == Some(&supervisor.servers[*index].name))
    });
    for index in order {
        let name = &supervisor.servers[index].name;
        let Some(row) = status.servers.iter().find(|row| row.server.name == *name) else {
            report(format!("skipping {name}, which is not a cluster member"));
            continue;
        };
        let (was_drained, server) = (row.drained, &row.server);
        check_majority(&client, server, &report).await?;
        let drained = drain(&client, server, status.servers.len() == 1, &report).await?;
        supervisor.stop(index).await;
        report(format!("{name} has stopped; starting it"));
        let drain_note = if drained {
            format!(" It is still drained; run `restante server undrain {name}`.")
        } else {
            String::new()
        };
        let started = supervisor.start(index);
        started.map_err(|failure| Failure { text: format!("{}.{drain_note}", failure.text), ..failure })?;
        if runtime::timeout(CATCH_UP_TIMEOUT, wait_until_caught_up(&client, server)).await.is_err() {
            let text = format!(
                "{name} did not catch up within {CATCH_UP_TIMEOUT:?}; the remaining servers were not \
                 restarted.{drain_note}"
            );
            return Err(Failure::new(Exit::Failed, text));
        }
        if drained && !was_drained {
            let drain_note = format!("{name} is still drained (run `restante server undrain {name}`)");
            client.admin().undrain_server(name).await.context(drain_note)?;
            let serving = async {
                while !own_status(server).await.is_some_and(|own| own.ready) {
                    runtime::sleep(POLL_INTERVAL).await;
                }
            };
            // Wait until this server accepts clients, so the next server's clients can move to it.
            let _ = runtime::timeout(CLIENT_MOVE_TIMEOUT, serving).await;
        }
        report(format!("{name} is back{}", if was_drained { ", and remains drained" } else { "" }));
    }
    client.close().await;
    Ok(())
}

/// Checks that a quorum remains without `server`. With one or two voters that is impossible, so it only warns.
async fn check_majority(client: &Client, server: &ServerAddress, report: &impl Fn(String)) -> Result<(), Failure> {
    let name = &server.name;
    let mut voters = client.admin().status().await?.servers;
    voters.retain(|row| row.voter);
    let all = voters.len();
    let others = own_statuses(voters.iter().filter(|row| row.server.name != *name)).await.len();
    if others > all / 2 {
        return Ok(());
    }
    if all <= 2 {
        report(format!("{all} servers cannot keep a quorum without {name}; clients will wait until it is back"));
        return Ok(());
    }
    let text = format!(
        "stopping {name} would lose the quorum: only {others} other servers of {all} are reachable. \
             Start the others first"
    );
    Err(Failure::new(Exit::Rejected, text))
}

/// Drains `server` and waits for its clients to move. Returns `false` if it is the only server and cannot be drained.
async fn drain(
    client: &Client,
    server: &ServerAddress,
    alone: bool,
    report: &impl Fn(String),
) -> Result<bool, Failure> {
    let name = &server.name;
    match client.admin().drain_server(name).await {
        Ok(()) => {}
        Err(Error::Rejected(ErrorCode::NoOtherServer { .. })) if alone => return Ok(false),
        Err(error) => {
            let drain_note = if matches!(error, Error::Rejected(_)) {
                String::new()
            } else {
                // Without a response, the drain may or may not have been applied.
                format!(" (the drain may still take effect; undo it with `restante server undrain {name}`)")
            };
            return Err(Failure::from(error).context(format_args!("cannot drain {name}{drain_note}")));
        }
    }
    let moved = async {
        while !own_status(server).await.is_none_or(|own| !own.ready && own.sessions == 0) {
            runtime::sleep(POLL_INTERVAL).await;
        }
    };
    // Ignore a timeout: remaining clients fail over when the server stops.
    let _ = runtime::timeout(CLIENT_MOVE_TIMEOUT, moved).await;
    report(format!("{name} is drained"));
    Ok(true)
}

/// Waits until the leader reports `server` as a caught-up voter, and `server` knows the leader.
async fn wait_until_caught_up(client: &Client, server: &ServerAddress) {
    loop {
        // The request can fail while this client is failing over; retry on the next poll.
        let listed = client.admin().status().await.map_or_else(|_| Vec::new(), |status| status.servers);
        let statuses = own_statuses(listed.iter()).await;
        let own = statuses.iter().find(|answer| answer.server == server.name);
        let leading = statuses.iter().find(|a| a.role == "leader" && a.leader.as_ref() == Some(&a.server));
        let row = leading.and_then(|a| a.servers.iter().find(|row| row.server.name == server.name));
        let caught_up = row.is_some_and(|row| row.voter && row.lag.is_some_and(|lag| lag <= CAUGHT_UP_MAX_LAG));
        if caught_up && own.is_some_and(|own| own.leader.is_some()) {
            return;
        }
        runtime::sleep(POLL_INTERVAL).await;
    }
}

/// Queries each server directly, omitting those that do not respond.
async fn own_statuses(rows: impl Iterator<Item = &ServerInfo>) -> Vec<Status> {
    futures::future::join_all(rows.map(|row| own_status(&row.server))).await.into_iter().flatten().collect()
}

/// Queries `server` directly. Returns `None` if it does not respond.
async fn own_status(server: &ServerAddress) -> Option<Status> {
    status_query::query_own_status(
        &Security::default(),
        &server.name,
        &server.address,
        STATUS_TIMEOUT,
        StatusDetail::default(),
    )
    .await
}
