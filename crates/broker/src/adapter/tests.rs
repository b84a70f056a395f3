//! Tests of the publisher and the consumers, with replies that are written by hand.

use std::time::Duration;

use bytes::Bytes;
use restante_proto::messaging::consumer::{Attached, ConsumerSource};
use restante_proto::queue::{Nack, Settlement, Tags};
use restante_proto::request::command::Command;
use restante_proto::wire::client::{OutcomeRun, Reply, SendFailure};
use restante_proto::wire::frame;
use restante_proto::{ErrorCode, Id, Name, Offset, SendAck, SendOutcome, SendRejection, Sequence, Tag, limits};
use restante_runtime::now;

use crate::message::send_count;
use crate::{AdapterConsumer, ConsumerEvent, Consumers, OutgoingMessage, Publisher, SessionEvent};

const ID: Id = Id(7);

fn decode(command: &[u8]) -> Command<'_> {
    frame::take(command).unwrap().0
}

/// A publisher whose tokens are the sequences of its `count` messages.
fn publisher(count: u64, in_flight_max: usize) -> Publisher<u64> {
    let mut publisher = Publisher::new(ID, in_flight_max);
    let message = OutgoingMessage::plain(&Name::new("bob").unwrap(), &Bytes::from_static(b"\0"));
    (1..=count).for_each(|token| publisher.push(message.clone(), token));
    publisher
}

/// The first sequence and the length of each run that is submitted now.
fn runs(publisher: &mut Publisher<u64>) -> Vec<(u64, u32)> {
    let mut commands = Vec::new();
    publisher.submit(&mut commands);
    commands.iter().map(|it| decode(it)).map(|it| (it.first_send().unwrap().1.0, send_count(&it))).collect()
}

/// Acks `count` sends from `first` on, and returns the tokens that get their outcomes.
fn ack(publisher: &mut Publisher<u64>, first: u64, count: u32) -> Vec<u64> {
    let run = OutcomeRun { first: SendAck::new(SendOutcome::Accepted(Offset(first)), Default::default()), count };
    publisher.on_reply(Reply::PublishAcks { producer: ID, first: Sequence(first), outcomes: vec![run] }, now());
    let published = std::iter::from_fn(|| publisher.next_outcome());
    published.inspect(|it| assert_eq!(it.outcome, SendOutcome::Accepted(Offset(it.token)))).map(|it| it.token).collect()
}

fn fail(publisher: &mut Publisher<u64>, sequence: u64, reason: SendFailure) -> Option<Reply> {
    publisher.on_reply(Reply::SendFailed { producer: ID, sequence: Sequence(sequence), reason }, now())
}

fn resend(publisher: &mut Publisher<u64>) -> Vec<(u64, u32)> {
    assert!(runs(publisher).is_empty(), "nothing is sent during the pause");
    publisher.advance(publisher.deadline().unwrap());
    if publisher.awaits_room().is_some() {
        assert!(runs(publisher).is_empty() && publisher.deadline().is_none(), "only room ends the wait");
        publisher.on_room();
    }
    runs(publisher)
}

#[test]
fn publisher_keeps_its_window_and_reports_each_outcome_once() {
    let publisher = &mut publisher(5, 3);
    assert_eq!(runs(publisher), [(1, 3)]);
    assert_eq!(ack(publisher, 1, 2), [1, 2]);
    assert_eq!(runs(publisher), [(4, 2)]);
    assert!(ack(publisher, 1, 2).is_empty());
    assert_eq!(ack(publisher, 2, 4), [3, 4, 5]);
    assert_eq!((publisher.bytes(), publisher.confirmed()), (0, 5));
}

#[test]
fn failed_send_is_repeated_with_the_later_ones_in_a_smaller_window() {
    let publisher = &mut publisher(100, 64);
    runs(publisher);
    ack(publisher, 1, 1);
    fail(publisher, 2, SendFailure::Unavailable(ErrorCode::NoLeader));
    fail(publisher, 3, SendFailure::Gap { expected: Sequence(2) });
    assert!(publisher.is_deferred() && publisher.blocked().is_none());
    assert_eq!(resend(publisher), [(2, 32)]);
    fail(publisher, 2, SendFailure::TooManyInFlight { max_in_flight: 4 });
    assert_eq!(resend(publisher), [(2, 4)]);
    assert!(fail(publisher, 2, SendFailure::ProducerClosed).is_some());
}

/// A message to a thousand queues takes much of an entry's budget for fan-out. Those beyond the budget are logged in vain.
#[test]
fn publisher_logs_little_more_than_the_budget_of_each_entry_admits() {
    const MESSAGES: u64 = 1000;
    for admitted in [4, 40] {
        let publisher = &mut publisher(MESSAGES, 100);
        let mut logged = 0;
        while !publisher.is_empty() {
            publisher.deadline().into_iter().for_each(|deadline| publisher.advance(deadline));
            let [(first, count)] = runs(publisher)[..] else { panic!("not one run") };
            logged += u64::from(count);
            ack(publisher, first, count.min(admitted));
            if count > admitted {
                fail(publisher, first + u64::from(admitted), SendFailure::Unavailable(ErrorCode::Busy));
            }
        }
        assert!(logged < MESSAGES * 9 / 8, "{logged} messages were logged, with {admitted} in an entry");
    }
}

/// Celery 5.7.0 publishes without confirms (recorded against RabbitMQ 4.2.5), so it would never learn of a rejection.
#[test]
fn quota_or_full_disk_blocks_until_the_failed_sends_are_stored() {
    let reasons =
        [(SendFailure::Blocked(SendRejection::QueueFull), 1), (SendFailure::Unavailable(ErrorCode::DiskFull), 3)];
    for (reason, resent) in reasons {
        let publisher = &mut publisher(3, 64);
        runs(publisher);
        fail(publisher, 1, reason.clone());
        fail(publisher, 3, SendFailure::Gap { expected: Sequence(1) });
        assert_eq!(resend(publisher), [(1, resent)]);
        ack(publisher, 1, 1);
        runs(publisher);
        assert_eq!((publisher.blocked(), publisher.has_unsubmitted()), (Some(&reason), false));
        assert_eq!(ack(publisher, 2, 2), [2, 3]);
        assert_eq!(publisher.blocked(), None);
    }
}

fn ranges(command: &Bytes) -> Vec<(u64, u64)> {
    let Command::Settle { settlements, .. } = decode(command) else { panic!("not a settlement") };
    settlements.iter().map(|(tags, _)| (tags.first.0, tags.last.0)).collect()
}

fn reply(consumers: &mut Consumers, reply: Reply) -> Option<ConsumerEvent> {
    consumers.on_event(SessionEvent { reply, contents: Vec::new() })
}

/// Consumers of which [`ID`] is attached. The next request id is 2.
fn attached() -> Consumers {
    let mut consumers = Consumers::new(Name::new("a").unwrap(), 0);
    let source =
        ConsumerSource::Bound { connection: Id(1), is_exclusive: false, priority: 0, label: Default::default() };
    let request_id = consumers.attach("jobs", source, 10);
    consumers.take_commands();
    let event = reply(&mut consumers, Reply::Attached { request_id, attached: Attached::queue(ID, 0, 0) });
    assert_eq!(event, Some(ConsumerEvent::Attached { request_id, result: Ok(ID) }));
    consumers
}

#[test]
fn settlements_form_ranges_that_fit_their_commands() {
    let mut consumers = attached();
    [1, 2, 6, 3].into_iter().for_each(|tag| consumers.settle(ID, Tag(tag), Settlement::Ack));
    consumers.settle(ID, Tags { first: Tag(4), last: Tag(5) }, Settlement::Nack(Nack::Release));
    assert_eq!(ranges(&consumers.take_commands()[0]), [(1, 3), (4, 5), (6, 6)]);
    (0..=limits::SETTLEMENTS_MAX as u64).for_each(|n| consumers.settle(ID, Tag(10 + 2 * n), Settlement::Ack));
    assert_eq!(
        Vec::from_iter(consumers.take_commands().iter().map(|it| ranges(it).len())),
        [limits::SETTLEMENTS_MAX, 1]
    );
}

#[test]
fn dead_letters_keep_the_order_of_their_rejection() {
    let mut consumers = attached();
    let reject = Settlement::Nack(Nack::DeadLetter { reason: String::new() });
    [2, 3, 1].into_iter().for_each(|tag| consumers.settle(ID, Tag(tag), reject.clone()));
    assert_eq!(Vec::from_iter(consumers.take_commands().iter().flat_map(ranges)), [(2, 3), (1, 1)]);
}

#[test]
fn detach_waits_for_an_ack_that_must_be_repeated() {
    let consumers = &mut attached();
    consumers.settle(ID, Tag(1), Settlement::Ack);
    consumers.detach(ID, Tag(2));
    let first = consumers.take_commands();
    assert_eq!(first.len(), 1);
    assert_eq!(reply(consumers, Reply::Rejected { request_id: Some(2), error_code: ErrorCode::Busy }), None);
    assert_eq!(consumers.take_commands(), first);
    reply(consumers, Reply::Settled { request_id: 2, lease_ms: 0, statuses: Vec::new() });
    assert!(!consumers.is_idle());
    assert!(matches!(decode(&consumers.take_commands()[0]), Command::Detach { delivered: Some(2), .. }));
    assert_eq!(reply(consumers, Reply::Detached { request_id: 3 }), Some(ConsumerEvent::Detached(ID)));
    assert!(consumers.is_idle() && consumers.take_commands().is_empty());
}

#[test]
fn lease_is_renewed_until_the_maximum_after_the_last_earlier_ack() {
    let consumer = &mut AdapterConsumer::renewing(ID, 3000);
    let start = now();
    (1..=3).for_each(|tag| consumer.on_leased(Tag(tag), 3000, start));
    let renewed_at = |consumer: &mut AdapterConsumer, seconds, withheld| {
        consumer.renew(Duration::from_secs(10), withheld, start + Duration::from_secs(seconds));
        Vec::from_iter(ranges(&consumer.take_command(1)).into_iter().map(|(tag, _)| tag))
    };
    assert!(renewed_at(consumer, 0, 0).is_empty());
    assert_eq!(renewed_at(consumer, 1, 2), [1, 2, 3, 4, 5]);
    consumer.stop_renewing(Tag(2));
    assert_eq!(renewed_at(consumer, 8, 0), [1, 3]);
    assert_eq!(renewed_at(consumer, 10, 0), [3], "the ack of a later message does not keep a stuck one");
    assert!(renewed_at(consumer, 18, 0).is_empty());
    consumer.on_expired(Tags { first: Tag(1), last: Tag(3) });
    assert!(renewed_at(consumer, 19, 0).is_empty() && renewed_at(consumer, 20, 1).is_empty());
    assert_eq!(renewed_at(consumer, 21, 1), [4], "a lease may wait in the broker while none is open");
    assert!(renewed_at(consumer, 30, 1).is_empty());
}
