//! A rolling restart: each server in turn is drained, stopped, started and undrained, the leader last.

use std::sync::Arc;
use std::time::Duration;

use restante_client::cluster::{ClusterView, ServerState};
use restante_client::{Client, Error};
use restante_proto::{ErrorCode, Name};
use restante_runtime as runtime;
use tokio::sync::mpsc::UnboundedSender;

use super::supervisor::Supervisor;
use crate::commands::server::{CAUGHT_UP_MAX_LAG, drain_progress, other_voters};
use crate::commands::status::fetch_view;
use crate::common::connection::{Connection, Security};
use crate::common::failure::{Context as _, Exit, Failure};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for a drained server's clients to move.
const CLIENT_MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a restarted server has to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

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
    let connection = Connection {
        extends_timeout: false,
        servers: supervisor.servers.iter().map(crate::local::process::Server::address).collect(),
        security: Security::default(),
        timeout: REQUEST_TIMEOUT,
        connect_timeout: CONNECT_TIMEOUT,
    };
    let client = Client::connect_with(connection.settings(None)).await?;
    let status = fetch_view(&connection, false).await?;
    // Stopped servers go first, since the quorum may need them before another can stop. The leader goes last, to avoid
    // a second leadership transfer.
    let mut order: Vec<usize> = (0..supervisor.servers.len()).collect();
    order.sort_by_cached_key(|index| {
        (supervisor.is_running(*index), status.leader.as_ref() == Some(&supervisor.servers[*index].name))
    });
    for index in order {
        let name = &supervisor.servers[index].name;
        let Some(row) = status.server(name) else {
            report(format!("skipping {name}, which is not a cluster member"));
            continue;
        };
        let was_drained = row.drained;
        check_majority(&fetch_view(&connection, false).await?, name, &report)?;
        let drained = drain(&client, name, status.servers.len() == 1).await?;
        if drained {
            // Ignore a timeout: remaining clients fail over when the server stops.
            wait_for(&connection, CLIENT_MOVE_TIMEOUT, |view| drain_progress(view, name).is_none()).await;
            report(format!("{name} is drained"));
        }
        supervisor.stop(index).await;
        report(format!("{name} has stopped; starting it"));
        let drain_note = if drained {
            format!(" It is still drained; run `restante server undrain {name}`.")
        } else {
            String::new()
        };
        let started = supervisor.start(index);
        started.map_err(|failure| Failure { text: format!("{}.{drain_note}", failure.text), ..failure })?;
        if !wait_for(&connection, CATCH_UP_TIMEOUT, |view| has_caught_up(view, name)).await {
            let text = format!(
                "{name} did not catch up within {CATCH_UP_TIMEOUT:?}; the remaining servers were not \
                 restarted.{drain_note}"
            );
            return Err(Failure::new(Exit::Failed, text));
        }
        if drained && !was_drained {
            let drain_note = format!("{name} is still drained (run `restante server undrain {name}`)");
            client.admin().undrain_server(name).await.context(drain_note)?;
            // Wait until this server accepts clients, so the next server's clients can move to it.
            let is_serving =
                |view: &ClusterView| view.server(name).is_some_and(|row| row.state == ServerState::Serving);
            wait_for(&connection, CLIENT_MOVE_TIMEOUT, is_serving).await;
        }
        report(format!("{name} is back{}", if was_drained { ", and remains drained" } else { "" }));
    }
    client.close().await;
    Ok(())
}

/// Checks that a quorum remains without the server `name`. With one or two voters that is impossible, so it only warns.
fn check_majority(view: &ClusterView, name: &Name, report: &impl Fn(String)) -> Result<(), Failure> {
    let all = view.voters;
    let others = other_voters(view, name);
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

/// Drains the server `name`. Returns `false` if it is the only server and cannot be drained.
async fn drain(client: &Client, name: &Name, alone: bool) -> Result<bool, Failure> {
    match client.admin().drain_server(name).await {
        Ok(()) => Ok(true),
        Err(Error::Rejected(ErrorCode::NoOtherServer { .. })) if alone => Ok(false),
        Err(error) => {
            let drain_note = if matches!(error, Error::Rejected(_)) {
                String::new()
            } else {
                // Without a response, the drain may or may not have been applied.
                format!(" (the drain may still take effect; undo it with `restante server undrain {name}`)")
            };
            Err(Failure::from(error).context(format_args!("cannot drain {name}{drain_note}")))
        }
    }
}

/// Whether the server `name` has caught up, knows the leader, and has a vote if one is due.
fn has_caught_up(view: &ClusterView, name: &Name) -> bool {
    view.server(name).is_some_and(|row| {
        !view.awaits_vote(row)
            && row.state != ServerState::CatchingUp
            && row.lag.is_some_and(|lag| lag <= CAUGHT_UP_MAX_LAG)
            && row.details.as_ref().is_some_and(|own| own.leader.is_some())
    })
}

/// Polls the view of the cluster, and returns whether `condition` held within `timeout`.
async fn wait_for(connection: &Connection, timeout: Duration, condition: impl Fn(&ClusterView) -> bool) -> bool {
    let polling = async {
        while !fetch_view(connection, false).await.is_ok_and(|view| condition(&view)) {
            runtime::sleep(POLL_INTERVAL).await;
        }
    };
    runtime::timeout(timeout, polling).await.is_ok()
}
