//! Sends one request for a status to one address.

use std::time::Duration;

use restante_client::{Admin, Client, Error};
use restante_proto::wire::client::{Status, StatusDetail};
use restante_proto::{ErrorCode, Name};
use restante_runtime as runtime;

use crate::common::connection::{self, Security};
use crate::common::failure::{Exit, Failure};

/// Why a query failed.
#[derive(Debug, Clone)]
pub struct QueryError {
    pub reason: String,
    /// The failure, if it is due to the client's credentials, permissions or settings and not to the server.
    pub denial: Option<Failure>,
    /// Whether the server completed the handshake.
    pub was_connected: bool,
}

/// Connects to `address` and runs `request`. `is_slow` allows the server to be silent while it computes a digest.
pub async fn query<T, F: Future<Output = Result<T, Error>>>(
    security: &Security,
    address: &str,
    timeout: Duration,
    is_slow: bool,
    request: impl FnOnce(Admin) -> F,
) -> Result<T, QueryError> {
    let mut settings = security.secure(connection::settings(vec![address.to_owned()], None, timeout));
    // There is no other server to try, so give the connection attempt more of the timeout.
    settings.connect_timeout = settings.connect_timeout.max(timeout / 2);
    if is_slow {
        settings.heartbeat_timeout = timeout;
    }
    let mut was_connected = false;
    let exchange = async {
        let client = Client::connect_with(settings).await?;
        was_connected = true;
        let answer = request(client.admin()).await;
        client.close().await;
        answer
    };
    let (reason, denial) = match runtime::timeout(timeout + timeout / 4, exchange).await {
        Ok(Ok(answer)) => return Ok(answer),
        Ok(Err(Error::Unreachable { cause, .. })) => {
            // Strip the address from the cause, since only one was tried.
            (cause.strip_prefix(&format!("{address}: ")).unwrap_or(&cause).to_owned(), None)
        }
        Ok(Err(error)) => {
            let failure = Failure::from(error.clone());
            let is_denial =
                matches!(failure.exit, Exit::Unauthenticated | Exit::PermissionDenied | Exit::Tls | Exit::Usage)
                    || matches!(error, Error::Rejected(ErrorCode::NotFound { .. }));
            (error.to_string(), is_denial.then_some(failure))
        }
        Err(_) => (format!("no response within {timeout:?}"), None),
    };
    Err(QueryError { reason, denial, was_connected })
}

/// Returns the status of the server `name`, or `None` if it did not respond itself.
pub async fn query_own_status(
    security: &Security,
    name: &Name,
    address: &str,
    timeout: Duration,
    detail: StatusDetail,
) -> Option<Status> {
    let request = move |admin: Admin| async move { admin.status_with(detail).await };
    let status = query(security, address, timeout, detail.digest, request).await.ok()?;
    // After a redirect, the status comes from a different server.
    (status.server == *name).then_some(status)
}

/// Status fixtures for tests.
#[cfg(test)]
pub mod fixtures {
    use restante_broker::Survey;
    use restante_proto::monitoring::cluster::{ClusterView, Report, ServerState};
    use restante_proto::wire::client::{ServerInfo, Status};
    use restante_proto::{ClusterId, Name, ServerAddress, Time};

    pub fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    /// Returns the address of server `a`, `b` or `c`.
    pub fn address(server: &str) -> String {
        format!("127.0.0.1:{}", 8080 + u16::from(server.as_bytes()[0] - b'a'))
    }

    /// Builds the view of the cluster `a`, `b`, `c`, in which the servers `running` are up and the first of them leads.
    pub fn view(running: &[&str]) -> ClusterView {
        let report =
            |server, role| Report::new(status(server, role, Some(running[0]), running), "1.0", ServerState::Serving);
        let others = running[1..].iter().map(|server| report(server, "follower")).collect();
        Survey { own: report(running[0], "leader"), others, failures: Default::default(), now: Default::default() }
            .assemble()
    }

    /// Builds the status of `server` in the cluster `a`, `b`, `c`, where it can reach only `reaches`.
    pub fn status(server: &str, role: &str, leader: Option<&str>, reaches: &[&str]) -> Status {
        let row = |other: &str| ServerInfo {
            clock_skew_ms: None,
            impairments: Default::default(),
            server: ServerAddress { name: name(other), address: address(other) },
            replica_id: Some(u64::from(other.as_bytes()[0] - b'a' + 1)),
            voter: true,
            zone: None,
            reachable: reaches.contains(&other),
            lag: (role == "leader").then_some(0),
            problem: (!reaches.contains(&other)).then(|| "connection refused".to_owned()),
            drained: false,
        };
        Status {
            feature_level: Some(Default::default()),
            supported_feature_level: Default::default(),
            inbox_quota: None,
            memory: None,
            server: name(server),
            cluster: Some(ClusterId(7)),
            replica_id: Some(u64::from(server.as_bytes()[0] - b'a' + 1)),
            role: role.to_owned(),
            leader: leader.map(name),
            term: 3,
            last_index: 12,
            committed_index: 11,
            applied_index: 11,
            digest: Some(0xabc),
            time: Time(1000),
            clients: 6,
            backlog: 2,
            checkpoint_index: 5,
            log_bytes: 4096,
            servers: ["a", "b", "c"].map(row).into(),
            max_voters: Some(Default::default()),
            problems: Vec::new(),
            sessions: 0,
            ready: true,
            disk: None,
        }
    }
}
