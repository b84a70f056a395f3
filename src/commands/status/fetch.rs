//! Asks a server for its view of the cluster. Servers that are too old to take part are asked directly.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use restante_broker::Survey;
use restante_client::cluster::{ClusterView, ServerState};
use restante_client::{Admin, Error, ErrorCode, Status, StatusDetail, Timestamp};
use restante_runtime as runtime;

use crate::common::connection::Connection;
use crate::common::failure::{Exit, Failure};
use crate::common::status_query::{QueryError, query, query_own_status};

/// Connecting, the handshake and the request take one round trip each, and one more is spare.
const STATUS_ROUND_TRIPS: u32 = 4;
/// How long an address may take before the next is tried as well. Asking all at once would count this command among the
/// clients of every server.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// What one server can tell.
enum Answer {
    View(Box<ClusterView>),
    /// The server is too old to assemble a view.
    Status(Box<Status>),
}

impl Answer {
    /// Orders answers by how well informed their servers are.
    fn rank(&self) -> (bool, u64, usize) {
        match self {
            Self::View(view) => {
                let reports = view.servers.iter().filter(|server| server.details.is_some()).count();
                (view.leader.is_some(), view.voters_reachable, reports)
            }
            Self::Status(status) => (status.leader.is_some(), 1, 1),
        }
    }
}

/// Returns the view of the cluster, with each server's digest if `digest` is set.
///
/// # Errors
/// No server is reachable, or those that are deny access.
pub async fn fetch_view(connection: &Connection, digest: bool) -> Result<ClusterView, Failure> {
    let (address, mut answer) = best_answer(connection).await?;
    if digest {
        // A digest may take all of `--timeout`, so only a server that has just responded is asked.
        answer = ask(connection, address, true).await.map_err(|error| no_answer(vec![(address, error)]))?;
    }
    let view = match answer {
        Answer::View(view) => *view,
        Answer::Status(first) => {
            let others = first.servers.iter().filter(|row| row.server.name != first.server);
            let queries: Vec<_> = others.map(|row| ask(connection, &row.server.address, digest)).collect();
            let answers = join_all(queries).await;
            let mut statuses: Vec<Status> = Vec::new();
            for answer in answers.into_iter().flatten() {
                match answer {
                    Answer::View(view) => return Ok(with_outdated_servers(connection, *view, digest).await),
                    // A client that loses its connection moves on to another server.
                    Answer::Status(status) if statuses.iter().chain([&*first]).any(|s| s.server == status.server) => {}
                    Answer::Status(status) => statuses.push(*status),
                }
            }
            return Ok(assemble(*first, statuses));
        }
    };
    Ok(with_outdated_servers(connection, view, digest).await)
}

/// Returns the first answer that names a leader. Without one, a server may be cut off, so the best of all is returned.
async fn best_answer(connection: &Connection) -> Result<(&str, Answer), Failure> {
    let attempts = (0..).zip(&connection.servers).map(|(position, address)| async move {
        runtime::sleep(NEXT_ADDRESS_DELAY * position).await;
        (address.as_str(), ask(connection, address, false).await)
    });
    let mut attempts: FuturesUnordered<_> = attempts.collect();
    let (mut answers, mut errors) = (Vec::new(), Vec::new());
    while let Some((address, result)) = attempts.next().await {
        match result {
            Ok(answer) if answer.rank().0 => return Ok((address, answer)),
            Ok(answer) => answers.push((address, answer)),
            Err(error) => errors.push((address, error)),
        }
    }
    answers.into_iter().max_by_key(|(_, answer)| answer.rank()).ok_or_else(|| no_answer(errors))
}

async fn ask(connection: &Connection, address: &str, digest: bool) -> Result<Answer, QueryError> {
    let request = move |admin: Admin| async move {
        let view = if digest { admin.cluster_with_digests().await } else { admin.cluster().await };
        match view {
            Err(Error::Rejected(ErrorCode::Version { .. })) => {
                admin.status_with(StatusDetail { disk: true, digest }).await.map(Box::new).map(Answer::Status)
            }
            view => view.map(Box::new).map(Answer::View),
        }
    };
    if !digest {
        match query(&connection.security, address, connection.round_trips(STATUS_ROUND_TRIPS), false, request).await {
            // The server may be waiting for another that hangs.
            Err(QueryError { was_connected: true, denial: None, .. }) => {}
            answer => return answer,
        }
    }
    query(&connection.security, address, connection.timeout, digest, request).await
}

/// Fills in the servers that are running but have not reported, as far as this client can reach them.
async fn with_outdated_servers(connection: &Connection, mut view: ClusterView, digest: bool) -> ClusterView {
    let timeout = if digest { connection.timeout } else { connection.round_trips(STATUS_ROUND_TRIPS) };
    let detail = StatusDetail { disk: true, digest };
    let is_upgrading = view.problems.iter().any(|problem| problem.code == "mixed_versions");
    let silent = view.servers.iter().filter(|server| is_upgrading && server.state == ServerState::Up);
    let queries =
        silent.map(|server| query_own_status(&connection.security, &server.name, &server.address, timeout, detail));
    let mut statuses: Vec<Status> = join_all(queries).await.into_iter().flatten().collect();
    let Some(first) = statuses.pop() else { return view };
    for found in assemble(first, statuses).servers.into_iter().filter(|server| server.details.is_some()) {
        if let Some(server) = view.servers.iter_mut().find(|server| server.name == found.name) {
            (server.state, server.lag, server.details) = (found.state, server.lag.or(found.lag), found.details);
        }
    }
    view
}

fn assemble(first: Status, others: Vec<Status>) -> ClusterView {
    Survey::of_statuses(first, others, Timestamp(runtime::unix_millis())).assemble()
}

fn no_answer(errors: Vec<(&str, QueryError)>) -> Failure {
    let tried: Vec<String> = errors.iter().map(|(address, error)| format!("{address}: {}", error.reason)).collect();
    errors.into_iter().find_map(|(_, error)| error.denial).unwrap_or_else(|| {
        Failure::new(Exit::Unavailable, "no server is reachable").hint(format!(
            "{}\nCheck that the cluster is running, or choose other servers with --servers.",
            tried.join("\n")
        ))
    })
}
