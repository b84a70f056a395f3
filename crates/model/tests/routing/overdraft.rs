//! Publishes that precede a waiting ack may exceed a limit by a margin, and then by what the acks will free.

use restante_model::Response;
use restante_proto::limits::ACK_MARGIN_MESSAGES_MIN;
use restante_proto::messaging::consumer::{Attach, ConsumerSource, Transport};
use restante_proto::queue::{QueueSetting, Tags};
use restante_proto::routing::{ConnectionId, RoutingChange};
use restante_proto::{ConsumerId, Epoch, Sequence, Tag};

use crate::fixture::Log;

const LIMIT: u64 = 4;

/// Publishes until the queue blocks, and returns how many it took.
fn fill(log: &mut Log, connection: ConnectionId, queue: &str) -> u64 {
    (0..100).take_while(|_| log.publish(connection, "", queue, "m").is_ok()).count() as u64
}

/// The full queues `in` and `out`, and a consumer that has leased all of `in`.
fn start() -> (Log, ConnectionId, ConsumerId) {
    let mut log = Log::new();
    let connection = log.connect();
    for queue in ["in", "out"] {
        log.declare_queue(queue, &[]);
        log.set(queue, QueueSetting::MaxMessages(Some(LIMIT)));
        assert_eq!(fill(&mut log, connection, queue), LIMIT);
    }
    let source = ConsumerSource::Bound { connection, is_exclusive: false, priority: 0, label: Default::default() };
    let attach = Attach::new(log.request_id(), "in", source, Transport::Push("a"), LIMIT as u32);
    let Ok(Response::Attached(attached)) = log.request(&attach.at(Epoch(0))) else { panic!("not attached") };
    (log, connection, attached.link.consumer)
}

/// Announces acks of three leases, which wait for the next `publishes` of the connection.
fn announce(log: &mut Log, connection: ConnectionId, consumer: ConsumerId, publishes: u64) {
    let up_to = Sequence(log.model.producers[&connection].last.0 + publishes);
    let acks = vec![(consumer, Tags { first: Tag(1), last: Tag(3) })];
    log.change(Some(connection), RoutingChange::AnnounceAcks { up_to, acks }).unwrap();
    log.restart();
}

#[test]
fn only_the_publishes_before_the_acks_pass() {
    let (mut log, connection, consumer) = start();
    announce(&mut log, connection, consumer, 2);
    let other = log.connect();
    assert_eq!((fill(&mut log, other, "out"), fill(&mut log, connection, "out")), (0, 2));
}

#[test]
fn another_queue_gives_its_margin_once() {
    let (mut log, connection, consumer) = start();
    for expected in [ACK_MARGIN_MESSAGES_MIN, 0] {
        announce(&mut log, connection, consumer, 100);
        assert_eq!(fill(&mut log, connection, "out"), expected);
    }
}

#[test]
fn the_acked_queue_also_takes_what_the_acks_will_free() {
    let (mut log, connection, consumer) = start();
    announce(&mut log, connection, consumer, 100);
    assert_eq!(fill(&mut log, connection, "in"), ACK_MARGIN_MESSAGES_MIN + 3);
}
