//! Queries each server directly for its own view of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use restante_client::Client;
use restante_proto::client::{Status, StatusDetail};
use restante_proto::{ErrorCode, Name};
use restante_runtime as runtime;

use crate::common::connection::{self, Security};
use crate::common::failure::{Exit, Failure};

/// The result of querying one address.
#[derive(Debug, Clone)]
pub struct StatusResult {
    pub address: String,
    /// The server's status, or the reason why the query failed.
    pub status: Result<Status, String>,
    /// The failure, if it is due to the client's credentials, permissions or settings and not to the server.
    pub denial: Option<Failure>,
}

impl StatusResult {
    pub fn new(address: impl Into<String>, status: Result<Status, String>) -> Self {
        Self { address: address.into(), status, denial: None }
    }
}

/// Requests the status from the server at `address`.
pub async fn query(security: &Security, address: &str, timeout: Duration, detail: StatusDetail) -> StatusResult {
    let request = async {
        let mut settings = security.secure(connection::settings(vec![address.to_owned()], None, timeout));
        // There is no other server to try, so give the connection attempt more of the timeout.
        settings.connect_timeout = settings.connect_timeout.max(timeout / 2);
        if detail.digest {
            // A server sends nothing while it computes the digest of a large state.
            settings.heartbeat_timeout = timeout;
        }
        let client = Client::connect_with(settings).await?;
        let status = client.admin().status_with(detail).await;
        client.close().await;
        status
    };
    let mut denial = None;
    let answer = match runtime::timeout(timeout + timeout / 4, request).await {
        Ok(Ok(status)) => Ok(status),
        Ok(Err(restante_client::Error::Unreachable { cause, .. })) => {
            // Strip the address from the cause, since only one was tried.
            Err(cause.strip_prefix(&format!("{address}: ")).unwrap_or(&cause).to_owned())
        }
        Ok(Err(error)) => {
            let failure = Failure::from(error.clone());
            let is_denial =
                matches!(failure.exit, Exit::Unauthenticated | Exit::PermissionDenied | Exit::Tls | Exit::Usage)
                    || matches!(error, restante_client::Error::Rejected(ErrorCode::NotFound { .. }));
            denial = is_denial.then_some(failure);
            Err(error.to_string())
        }
        Err(_) => Err(format!("no response within {timeout:?}")),
    };
    StatusResult { address: address.to_owned(), status: answer, denial }
}

/// Returns the status of the server `name`, or `None` if it did not respond itself.
pub async fn query_own_status(
    security: &Security,
    name: &Name,
    address: &str,
    timeout: Duration,
    detail: StatusDetail,
) -> Option<Status> {
    let status = query(security, address, timeout, detail).await.status.ok()?;
    // After a redirect, the status comes from a different server.
    (status.server == *name).then_some(status)
}

/// Queries `addresses`, and then any other servers that those list as members.
pub async fn survey(
    security: &Security,
    addresses: &[String],
    timeout: Duration,
    detail: StatusDetail,
) -> Vec<StatusResult> {
    let mut results = join_all(addresses.iter().map(|address| query(security, address, timeout, detail))).await;
    let known: BTreeSet<String> = addresses.iter().cloned().collect();
    let mut others = BTreeSet::new();
    // A server can have several addresses, so track the responders by name.
    let responded: BTreeSet<_> = statuses(&results).map(|status| status.server.clone()).collect();
    for status in statuses(&results) {
        for row in &status.servers {
            if !known.contains(&row.server.address) && !responded.contains(&row.server.name) {
                others.insert(row.server.address.clone());
            }
        }
    }
    results.extend(join_all(others.iter().map(|address| query(security, address, timeout, detail))).await);
    one_result_per_server(results)
}

fn statuses(results: &[StatusResult]) -> impl Iterator<Item = &Status> {
    results.iter().filter_map(|results| results.status.as_ref().ok())
}

/// Keeps one result per server. A response that came from another server after a redirect is turned into an error for
/// the queried address.
fn one_result_per_server(results: Vec<StatusResult>) -> Vec<StatusResult> {
    let mut address_of = BTreeMap::new();
    for status in statuses(&results) {
        for row in &status.servers {
            address_of.insert(row.server.name.clone(), row.server.address.clone());
        }
    }
    let listed: BTreeSet<&String> = address_of.values().collect();
    let at_listed_address = |results: &StatusResult| {
        let status = results.status.as_ref().ok()?;
        (address_of.get(&status.server) == Some(&results.address)).then(|| status.server.clone())
    };
    let mut taken: BTreeSet<_> = results.iter().filter_map(at_listed_address).collect();
    let mut kept = Vec::new();
    for one in &results {
        let own = at_listed_address(one).is_some();
        match &one.status {
            Ok(_) if own => kept.push(one.clone()),
            Ok(status) if !listed.contains(&one.address) => {
                // The address is an alias for a member's listed address.
                if taken.insert(status.server.clone()) {
                    kept.push(one.clone());
                }
            }
            Ok(status) => {
                let answer = Err(format!("redirects clients to {}", status.server));
                kept.push(StatusResult::new(&one.address, answer));
            }
            Err(_) => kept.push(one.clone()),
        }
    }
    kept
}

/// Status fixtures for tests.
#[cfg(test)]
pub mod fixtures {
    use restante_proto::client::{ServerInfo, Status};
    use restante_proto::{ClusterId, Name, ServerAddress, Time};

    pub fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    /// Returns the address of server `a`, `b` or `c`.
    pub fn address(server: &str) -> String {
        format!("127.0.0.1:{}", 8080 + u16::from(server.as_bytes()[0] - b'a'))
    }

    /// Builds the status of `server` in the cluster `a`, `b`, `c`, where it can reach only `reaches`.
    pub fn status(server: &str, role: &str, leader: Option<&str>, reaches: &[&str]) -> Status {
        let row = |other: &str| ServerInfo {
            clock_skew_ms: None,
            server: ServerAddress { name: name(other), address: address(other) },
            replica_id: Some(u64::from(other.as_bytes()[0] - b'a' + 1)),
            voter: true,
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
            replica_id: Some(1),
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
            problems: Vec::new(),
            sessions: 0,
            ready: true,
            disk: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::fixtures::{address, status};
    use super::*;

    fn answer(at: &str, server: &str) -> StatusResult {
        StatusResult::new(at, Ok(status(server, "follower", Some("a"), &["a", "b", "c"])))
    }

    #[test]
    fn redirected_response_is_not_attributed_to_queried_server() {
        let kept = one_result_per_server(vec![answer(&address("a"), "a"), answer(&address("b"), "a")]);
        assert_eq!(kept.len(), 2);
        assert!(kept[0].status.is_ok());
        assert_eq!(kept[1].status.as_ref().unwrap_err(), "redirects clients to a");
    }

    #[test]
    fn address_aliases_count_as_one_server() {
        let kept = one_result_per_server(vec![answer("localhost:8080", "a"), answer(&address("a"), "a")]);
        assert_eq!(kept.len(), 1);
        assert_eq!(kept[0].address, address("a"));
        let kept = one_result_per_server(vec![answer("localhost:8080", "a"), answer("me:8080", "a")]);
        assert_eq!(kept.len(), 1);
    }
}
