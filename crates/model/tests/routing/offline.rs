//! Offline sessions keep their copies up to a share, and end unasked only near a limit and after a long absence.

use restante_model::{Response, Role};
use restante_proto::limits::SESSION_EVICTION_MS;
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::messaging::consumer::{Attach, ConsumerSource, Transport};
use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::{Epoch, NamespaceId};

use crate::fixture::Log;

/// Leaves an offline session that has no expiry.
fn visit(log: &mut Log, client: &str) {
    let session = ConsumerSource::Session { is_clean: false, expiry_ms: None, will: None };
    let attach = Attach::new(log.request_id(), client, session, Transport::Push("a"), 5);
    let Ok(Response::Attached(attached)) = log.request(&attach.at(Epoch(0))) else { panic!("{client} was refused") };
    log.apply(&Command::ConsumerLost { link: attached.link, server: "a", closed_by_client: true }, &[]);
    log.wait(1000);
}

fn limit_clients(log: &mut Log, clients: u64) {
    log.operate(Operation::UpdateQuotas(vec![ClusterQuota::Clients(clients)])).unwrap();
    log.wait(0);
}

#[test]
fn session_that_was_away_longest_ends_only_near_a_limit_and_after_seven_days() {
    let clients = ["oldest", "older", "newest"];
    let left = |log: &Log| clients.map(|client| log.model.find(NamespaceId::DEFAULT, Role::Client, client).is_some());
    let mut log = Log::new();
    clients.into_iter().for_each(|client| visit(&mut log, client));
    limit_clients(&mut log, 3);
    log.wait(SESSION_EVICTION_MS / 2);
    assert_eq!(left(&log), [true; 3], "none has been away for long");

    limit_clients(&mut log, 100);
    log.wait(SESSION_EVICTION_MS * 10);
    log.restart();
    assert_eq!(left(&log), [true; 3], "there is room");

    limit_clients(&mut log, 3);
    assert_eq!(left(&log), [false, true, true]);
}
