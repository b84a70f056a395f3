//! Tests of queue consumers, ack-and-sends and queries.

use restante_proto::messaging::consumer::{Attached, ConsumerLink};
use restante_proto::messaging::sharing::{Address, Delivered};
use restante_proto::queue::{History, LeaseStatus, Nack, Settlement, Tags};
use restante_proto::request::operation::Outcome;
use restante_proto::wire::client::{DeliveryRun, SendFailure};

use super::*;
use crate::{ConsumeOptions, Interruption};

const CONSUMER: ConsumerId = Id(9);
const LEASE_MS: u64 = 900;
/// The last tag of an automatic extension.
const LAST: u64 = u64::MAX - 1;
const EXTEND: Settlement = Settlement::Extend { lease_ms: None };
const RELEASE: Settlement = Settlement::Nack(Nack::Release);

type Ranges = Vec<(u64, u64, Settlement)>;

fn lease(tag: u64) -> LeaseId {
    LeaseId { consumer: CONSUMER, tag: Tag(tag) }
}

fn tags(first: u64, last: u64) -> Tags {
    Tags { first: Tag(first), last: Tag(last) }
}

fn redelivery(offset: u64) -> client::Delivery {
    let history = Some(Box::new(History { deliveries: 1, ..History::default() }));
    client::Delivery { redelivered: true, history, ..delivery(offset, 2) }
}

/// A session with one queue consumer, whose key is 0.
fn consuming(options: ConsumeOptions) -> Harness {
    let mut harness = Harness::up(ClientSettings { heartbeat_timeout: ms(600_000), ..settings() });
    harness.session.consume_queue(harness.now, &name("jobs"), &options, 0);
    let sent = harness.commands();
    let [Sent::Consume { request_id, connection: 1, resumes: None }] = sent[..] else { panic!("{sent:?}") };
    harness.reply(&Reply::Attached { request_id, attached: Attached::queue(CONSUMER, 0, LEASE_MS) });
    assert!(matches!(harness.responses()[..], [Ok(Response::ConsumerAttached(0))]));
    harness
}

/// A session whose application has taken the jobs `1..=count`, and has reported that.
fn working_on(count: u64) -> Harness {
    let mut harness = consuming(ConsumeOptions::default().prefetch(limits::PREFETCH_MAX));
    harness.lease(1..=count);
    assert_eq!(harness.jobs().len() as u64, count);
    assert_eq!(harness.answer_settles(LeaseStatus::Leased), [(count, vec![])]);
    harness
}

impl Harness {
    /// Leases messages whose offsets equal their tags.
    fn lease(&mut self, tags: impl IntoIterator<Item = u64>) {
        self.lease_as(tags.into_iter().map(|tag| delivery(tag, 2)));
    }

    fn lease_as(&mut self, messages: impl IntoIterator<Item = client::Delivery>) {
        let deliveries: Vec<_> = messages.into_iter().map(|first| (Tag(first.offset.0), first.into())).collect();
        let contents = b"\0x".repeat(deliveries.len());
        self.reply_with(
            &Reply::Leased { consumer: CONSUMER, lease_ms: LEASE_MS, deliveries, starts_once: false },
            &contents,
        );
    }

    /// Takes all available jobs and returns their tags.
    fn jobs(&mut self) -> Vec<u64> {
        let mut taken = Vec::new();
        while let NextJob::Job(lease, _) = self.session.next_job(self.now, 0) {
            taken.push(lease.tag.0);
        }
        taken
    }

    fn ack_job(&mut self, tag: u64) {
        self.session.settle_lease(lease(tag), None, Some(tag as usize));
    }

    /// Gives every tag in `sent` the same status. Returns the `started` and the ranges of each `Settle`.
    fn answer(&mut self, sent: Vec<Sent>, status: LeaseStatus) -> Vec<(u64, Ranges)> {
        let answer = |sent| {
            let Sent::Settle { request_id, started, ranges, .. } = sent else { panic!("{sent:?}") };
            let statuses = ranges.iter().map(|&(first, last, _)| (tags(first, last), status)).collect();
            self.reply(&Reply::Settled { request_id, lease_ms: LEASE_MS, statuses });
            (started, ranges)
        };
        sent.into_iter().map(answer).collect()
    }

    fn answer_settles(&mut self, status: LeaseStatus) -> Vec<(u64, Ranges)> {
        let sent = self.commands();
        self.answer(sent, status)
    }

    fn responses(&mut self) -> Vec<Result<Response, Error>> {
        let response = |output| if let Output::Response { result, .. } = output { Some(result) } else { None };
        self.take_outputs().into_iter().filter_map(response).collect()
    }

    fn errors(&mut self) -> Vec<Option<Error>> {
        self.responses().into_iter().map(Result::err).collect()
    }

    /// The outcomes of the watches that have ended.
    fn interruptions(&mut self) -> Vec<Option<Interruption>> {
        let ended =
            |response| if let Ok(Response::LeaseEnded(interruption)) = response { Some(interruption) } else { None };
        self.responses().into_iter().filter_map(ended).collect()
    }

    fn reject(&mut self, request_id: RequestId, error_code: ErrorCode) {
        self.reply(&Reply::Rejected { request_id: Some(request_id), error_code });
    }

    /// Fails over, and returns the commands on the new connection.
    fn fail_over(&mut self) -> Vec<Sent> {
        self.session.disconnected(self.now, "gone");
        self.connect();
        self.commands()
    }

    /// Queues an ack-and-send, and opens the producer that it asks for.
    fn ack_and_send(&mut self, tag: u64, is_reply: bool) {
        let ack = Delivered::Lease { consumer: CONSUMER, tag: Tag(tag) };
        let results = [(Address::Queue(name("out")), "x".into())];
        self.session.ack_and_send(&name("anonymous"), ack, &results, is_reply, 0);
        self.open_producer_as(5);
    }

    fn open_producer_as(&mut self, producer: u64) {
        let sent = self.commands();
        let [Sent::Other { request_id, what: "OpenProducer" }] = sent[..] else { panic!("{sent:?}") };
        // The sender's name is registered again each time, which must not matter to a call without a producer handle.
        self.reply(&Reply::Operated {
            request_id,
            outcome: Outcome::ProducerOpened { producer: Id(producer), registration: Id(producer) },
        });
        assert_eq!(self.commands(), [Sent::SendWithOptions { producer, sequence: 1, receipt: false }]);
    }

    fn reject_send(&mut self, producer: u64, rejection: SendRejection) {
        let outcomes = vec![SendAck::from(rejection).into()];
        self.reply(&Reply::PublishAcks { producer: Id(producer), first: Sequence(1), outcomes });
    }
}

#[test]
fn acks_are_collected_into_ranges_while_a_settle_is_in_flight() {
    let mut harness = working_on(6);
    harness.ack_job(1);
    let first = harness.commands();
    [5, 3, 2, 6].into_iter().for_each(|tag| harness.ack_job(tag));
    assert_eq!(harness.commands(), []);
    assert_eq!(harness.answer(first, LeaseStatus::Acked), [(6, vec![(1, 1, Settlement::Ack)])]);
    let ranges = vec![(2, 3, Settlement::Ack), (5, 6, Settlement::Ack)];
    assert_eq!(harness.answer_settles(LeaseStatus::Acked), [(6, ranges)]);
    assert_eq!(harness.errors(), vec![None; 5]);
}

#[test]
fn settles_keep_to_the_protocol_limits() {
    let mut harness = working_on(6000);
    (1..=5000).step_by(2).for_each(|tag| harness.ack_job(tag));
    for tag in 5001..=5500 {
        harness.session.settle_lease(lease(tag), Some(Nack::DeadLetter { reason: format!("{tag}€").repeat(99) }), None);
    }
    harness.session.extend_lease(harness.now, lease(6000), 5, 0);
    harness.ack_job(6000);
    harness.advance(ms(LEASE_MS / 3));
    // The harness checks each command as a server does.
    let ranges: Ranges =
        harness.answer_settles(LeaseStatus::Acked).into_iter().flat_map(|(_, ranges)| ranges).collect();
    assert_eq!(ranges.iter().filter(|range| range.2 != EXTEND).count(), 2500 + 500 + 2);
    assert_eq!(ranges.iter().filter(|range| range.2 == EXTEND).count(), 2500 + 2);
}

#[test]
fn stale_ack_fails_and_a_forgotten_one_is_unknown() {
    let mut harness = working_on(2);
    for (tag, status, error) in [
        (1, LeaseStatus::Expired, Error::LeaseEnded(LeaseStatus::Expired)),
        (2, LeaseStatus::Forgotten, Error::Forgotten),
    ] {
        harness.ack_job(tag);
        harness.answer_settles(status);
        assert_eq!(harness.errors(), [Some(error)]);
    }
}

#[test]
fn settle_is_repeated_after_a_transient_rejection() {
    for error_code in [ErrorCode::DiskFull, ErrorCode::Busy] {
        let mut harness = working_on(1);
        harness.ack_job(1);
        let [Sent::Settle { request_id, .. }] = harness.commands()[..] else { panic!("no Settle") };
        harness.reject(request_id, error_code);
        assert_eq!(harness.commands(), []);
        harness.advance(RETRY_DELAY);
        assert_eq!(harness.answer_settles(LeaseStatus::Acked), [(1, vec![(1, 1, Settlement::Ack)])]);
        assert_eq!(harness.errors(), [None]);
    }
}

#[test]
fn leases_are_extended_only_while_some_are_held() {
    let mut harness = consuming(ConsumeOptions::default());
    harness.advance(ms(LEASE_MS));
    assert_eq!(harness.commands(), []);
    harness.lease(1..=2);
    for _ in 0..5 {
        harness.advance(ms(LEASE_MS / 3));
        assert_eq!(harness.answer_settles(LeaseStatus::Leased), [(0, vec![(1, LAST, EXTEND)])]);
    }
    assert_eq!(harness.jobs(), [1, 2], "the extensions have kept the prefetched messages valid");
    (1..=2).for_each(|tag| harness.ack_job(tag));
    harness.answer_settles(LeaseStatus::Acked);
    harness.advance(ms(LEASE_MS));
    assert_eq!(harness.commands(), []);
}

#[test]
fn leases_are_extended_while_a_slow_link_holds_them_up() {
    let mut harness = consuming(ConsumeOptions::default().auto_extend(false));
    let transfer = |harness: &mut Harness| {
        harness.advance(ms(LEASE_MS / 3));
        harness.session.on_bytes_received(harness.now, 1000, true);
        harness.commands()
    };
    let sent: Vec<_> = (0..3).flat_map(|_| transfer(&mut harness)).collect();
    assert_eq!(harness.answer(sent, LeaseStatus::Leased), vec![(0, vec![(1, LAST, EXTEND)]); 3]);

    harness.lease(1..=2);
    assert!(matches!(harness.session.next_job(harness.now, 0), NextJob::Job(..)));
    harness.answer_settles(LeaseStatus::Leased);
    assert_eq!(transfer(&mut harness), [], "the second job waits for the application");
    assert_eq!(harness.jobs(), [2]);
    harness.answer_settles(LeaseStatus::Leased);
    let sent = transfer(&mut harness);
    assert_eq!(harness.answer(sent, LeaseStatus::Leased), [(2, vec![(3, LAST, EXTEND)])], "started jobs run out");
}

#[test]
fn automatic_extension_does_not_shorten_a_manual_one() {
    let mut harness = working_on(3);
    harness.session.extend_lease(harness.now, lease(2), 60_000, 0);
    harness.answer_settles(LeaseStatus::Leased);
    harness.advance(ms(LEASE_MS / 3));
    assert_eq!(harness.answer_settles(LeaseStatus::Leased), [(3, vec![(1, 1, EXTEND), (3, LAST, EXTEND)])]);
}

#[test]
fn expired_messages_are_never_handed_out() {
    let mut harness = consuming(ConsumeOptions::default().auto_extend(false));
    harness.lease([1]);
    harness.advance(ms(LEASE_MS));
    assert_eq!(harness.commands(), [], "nothing is extended");
    harness.lease_as([client::Delivery { ttl_ms: Some(0), ..delivery(2, 2) }, delivery(3, 2), delivery(4, 2)]);
    harness.reply(&Reply::LeasesExpired { consumer: CONSUMER, tags: tags(3, 3), cancelled: false });
    assert_eq!(harness.jobs(), [4]);
    assert_eq!(harness.answer_settles(LeaseStatus::Released), [(4, vec![(1, 2, RELEASE)])]);

    let mut harness = consuming(ConsumeOptions::default());
    harness.lease([1]);
    harness.advance(ms(LEASE_MS / 3));
    harness.answer_settles(LeaseStatus::Expired);
    assert!(harness.jobs().is_empty(), "the extension has found the lease expired");
}

#[test]
fn redelivered_message_waits_until_its_start_is_durable() {
    let mut harness = consuming(ConsumeOptions::default());
    harness.lease_as([redelivery(1), redelivery(2)]);
    assert_eq!(harness.commands(), [], "nothing starts before the application asks");
    assert!(harness.jobs().is_empty());
    harness.take_outputs();
    assert_eq!(harness.answer_settles(LeaseStatus::Leased), [(1, vec![])]);
    assert!(matches!(harness.take_outputs()[..], [Output::Arrived(0)]));
    assert_eq!(harness.jobs(), [1]);
    harness.session.detach(0, None);
    assert_eq!(harness.answer_settles(LeaseStatus::Released), [(2, vec![(2, 2, RELEASE)])], "it was never taken");
}

#[test]
fn failover_resumes_the_consumer_resends_acks_and_skips_duplicates() {
    let mut harness = working_on(2);
    harness.lease([3]);
    harness.ack_job(1);
    harness.commands();
    let mut sent = harness.fail_over();
    let Sent::Consume { request_id, connection: 2, resumes: Some(CONSUMER) } = sent.remove(0) else {
        panic!("{sent:?}")
    };
    assert!(harness.jobs().is_empty(), "the consumer may have ended");
    harness.reply(&Reply::Attached { request_id, attached: Attached::queue(CONSUMER, 0, LEASE_MS) });
    assert_eq!(harness.answer(sent.split_off(1), LeaseStatus::Leased), [(2, vec![(2, LAST, EXTEND)])]);
    assert_eq!(harness.answer(sent, LeaseStatus::Acked), [(2, vec![(1, 1, Settlement::Ack)])]);
    assert_eq!(harness.errors(), [None]);
    harness.lease(2..=4);
    assert_eq!(harness.jobs(), [3, 4]);
}

#[test]
fn ended_consumer_is_replaced_unless_its_queue_is_gone() {
    let mut harness = working_on(1);
    harness.lease([2]);
    harness.reply(&Reply::ConsumerDetached(ConsumerLink { consumer: CONSUMER, epoch: Epoch(0), connection: 0 }));
    assert_eq!(harness.commands(), [], "that was an older connection");
    harness.reply(&Reply::ConsumerDetached(ConsumerLink { consumer: CONSUMER, epoch: Epoch(0), connection: 1 }));
    let [Sent::Consume { request_id: old, resumes: Some(_), .. }] = harness.commands()[..] else { panic!("no resume") };
    harness.reject(old, ErrorCode::ConsumerEnded);
    let [Sent::Consume { request_id, connection, resumes: None }] = harness.commands()[..] else {
        panic!("no restart")
    };
    assert_ne!(request_id, old);
    harness.reply(&Reply::Attached { request_id, attached: Attached::queue(Id(10), 0, LEASE_MS) });
    assert!(harness.jobs().is_empty(), "the prefetched message is discarded");
    harness.ack_job(1);
    let sent = harness.commands();
    assert!(matches!(sent[..], [Sent::Settle { consumer: CONSUMER, .. }]));
    harness.answer(sent, LeaseStatus::Expired);
    assert_eq!(harness.errors(), [Some(Error::LeaseEnded(LeaseStatus::Expired))]);

    harness.reply(&Reply::ConsumerDetached(ConsumerLink { consumer: Id(10), epoch: Epoch(0), connection }));
    for error_code in [ErrorCode::ConsumerEnded, ErrorCode::NoSuchQueue] {
        let [Sent::Consume { request_id, .. }] = harness.commands()[..] else { panic!("no Consume") };
        harness.reject(request_id, error_code);
    }
    let mut next = || harness.session.next_job(ms(0), 0);
    assert!(matches!(next(), NextJob::Ended(Some(Error::Rejected(ErrorCode::NoSuchQueue)))));
    assert!(matches!(next(), NextJob::Ended(None)));
}

#[test]
fn consumer_that_starts_after_its_timeout_is_closed() {
    let mut harness = Harness::up(settings());
    harness.session.consume_queue(harness.now, &name("jobs"), &ConsumeOptions::default(), 0);
    let [Sent::Consume { request_id, .. }] = harness.commands()[..] else { panic!("no Consume") };
    harness.advance(settings().timeout);
    assert!(matches!(harness.errors()[..], [Some(Error::TimedOut { .. })]));
    harness.reply(&Reply::Attached { request_id, attached: Attached::queue(CONSUMER, 0, LEASE_MS) });
    assert!(matches!(harness.commands()[..], [Sent::Detach { delivered: Some(0), .. }]));
}

#[test]
fn close_follows_the_outcomes_of_acks_and_ack_and_sends() {
    let mut harness = working_on(2);
    harness.ack_and_send(2, false);
    harness.ack_job(1);
    harness.session.close(harness.now);
    harness.answer_settles(LeaseStatus::Acked);
    assert_eq!(harness.commands(), []);
    harness.publish_acks(5, 1..=1);
    let sent = harness.commands();
    let [Sent::Other { request_id: close, .. }, Sent::Detach { request_id, delivered: Some(2), .. }] = sent[..] else {
        panic!("{sent:?}")
    };
    harness.reply(&Reply::Detached { request_id });
    harness.reply(&Reply::Operated { request_id: close, outcome: Outcome::Done });
    assert_eq!(harness.commands(), [Sent::Goodbye]);
    assert_eq!(harness.errors(), [None, None]);
}

#[test]
fn lease_is_extended_during_an_ack_and_send_and_after_its_rejection() {
    let mut harness = working_on(1);
    harness.ack_and_send(1, false);
    harness.advance(ms(LEASE_MS / 3));
    assert_eq!(harness.answer_settles(LeaseStatus::Leased), [(1, vec![(1, LAST, EXTEND)])]);
    harness.reject_send(5, SendRejection::QueueFull);
    assert!(matches!(harness.responses()[..], [Ok(Response::NotAcked { lease: Some(_), error: Error::Send(_) })]));
    harness.advance(ms(LEASE_MS / 3));
    assert!(harness.commands().iter().any(|sent| matches!(sent, Sent::Settle { .. })));
}

#[test]
fn ack_and_send_moves_to_a_new_producer_even_if_it_was_resent() {
    for (status, error) in [
        (LeaseStatus::Acked, None),
        (LeaseStatus::Expired, Some(Error::LeaseEnded(LeaseStatus::Expired))),
        (LeaseStatus::Forgotten, Some(Error::Forgotten)),
    ] {
        let mut harness = working_on(1);
        harness.ack_and_send(1, false);
        harness.fail_over();
        harness.reply(&Reply::SendFailed {
            producer: Id(5),
            sequence: Sequence(1),
            reason: SendFailure::ProducerClosed,
        });
        harness.open_producer_as(6);
        harness.reject_send(6, SendRejection::DeliveryEnded(status));
        assert!(matches!(&harness.responses()[..], [result] if result.as_ref().err() == error.as_ref()));
    }
}

#[test]
fn repeated_ack_and_send_of_a_lease_that_was_not_held_is_unknown() {
    let mut harness = working_on(1);
    harness.ack_and_send(2, false);
    harness.fail_over();
    harness.reply(&Reply::SendFailed { producer: Id(5), sequence: Sequence(1), reason: SendFailure::ProducerClosed });
    harness.open_producer_as(6);
    harness.reject_send(6, SendRejection::DeliveryEnded(LeaseStatus::Acked));
    assert_eq!(harness.errors(), [Some(Error::Forgotten)]);
}

#[test]
fn repeated_ack_and_send_of_an_acked_offset_is_unknown() {
    let mut harness = working_on(1);
    let ack = Delivered::Inbox { client: name("bob"), registration: Id(1), epoch: Epoch(1), offset: Offset(1) };
    harness.session.ack_and_send(&name("bob"), ack, &[(Address::Queue(name("out")), "x".into())], false, 0);
    harness.open_producer_as(5);
    harness.fail_over();
    harness.reply(&Reply::SendFailed { producer: Id(5), sequence: Sequence(1), reason: SendFailure::ProducerClosed });
    harness.open_producer_as(6);
    harness.reject_send(6, SendRejection::DeliveryEnded(LeaseStatus::Acked));
    assert_eq!(harness.errors(), [Some(Error::Forgotten)]);
}

#[test]
fn reply_to_a_requester_that_is_gone_becomes_an_ack() {
    let mut harness = working_on(1);
    harness.ack_and_send(1, true);
    harness.reject_send(5, SendRejection::NoSuchClient);
    assert_eq!(harness.answer_settles(LeaseStatus::Acked), [(1, vec![(1, 1, Settlement::Ack)])]);
    assert_eq!(harness.errors(), [None]);
}

#[test]
fn ending_the_session_fails_every_settlement_once() {
    let mut harness = working_on(3);
    harness.ack_and_send(3, false);
    harness.ack_job(1);
    harness.commands();
    harness.session.detach(0, Some(7));
    harness.session.abandon();
    harness.ack_job(2);
    assert_eq!(harness.errors().iter().flatten().count(), 4);
}

#[test]
fn long_poll_outlasts_the_request_timeout_and_keeps_its_id() {
    let mut harness = Harness::up(settings());
    let read = query::Query::Read { topic: name("t"), start: retention::Start::Latest, cursor: None, limit: 9 };
    harness.session.query(harness.now, read, ms(30_000), 0);
    let [Sent::Query { request_id, wait_ms: 30_000 }] = harness.commands()[..] else { panic!("no Query") };
    harness.advance(ms(20_000));
    let sent = harness.fail_over();
    assert!(
        matches!(sent[..], [Sent::Query { request_id: id, wait_ms: 9000..=10_000 }] if id == request_id),
        "{sent:?}"
    );
    harness.reject(request_id, ErrorCode::Busy);
    harness.advance(RETRY_DELAY);
    assert!(matches!(harness.commands()[..], [Sent::Query { .. }]));
    let next = retention::Bookmark { log: Id(1), after: Offset(2) };
    let answer = Box::new(query::Answer::Read { next, missed: 0, end: Offset(2) });
    let messages = vec![DeliveryRun { first: delivery(1, 2), rest: vec![2] }];
    harness.reply_with(&Reply::Answer { request_id, answer, messages }, b"\0a\0b");
    assert!(matches!(&harness.responses()[..], [Ok(Response::Answer { messages, .. })] if messages[1].payload == "b"));
}

#[test]
fn busy_rejection_is_final_only_if_no_other_copy_of_the_operation_may_succeed() {
    for is_resent in [false, true] {
        let mut harness = Harness::up(settings());
        harness.session.operate(harness.now, Operation::RunSchedule { name: name("nightly") }, 0);
        let sent = harness.commands();
        let [Sent::Other { request_id, .. }] = sent[..] else { panic!("one command") };
        if is_resent {
            assert_eq!(harness.fail_over(), sent);
        }
        harness.reject(request_id, ErrorCode::Busy);
        assert_eq!(harness.errors().is_empty(), is_resent);
        harness.advance(RETRY_DELAY);
        assert_eq!(harness.commands() == sent, is_resent);
    }
}

fn complete(bytes: usize) -> Settlement {
    Settlement::Complete(vec![7; bytes].into())
}

#[test]
fn results_and_long_errors_name_one_lease_each_and_are_packed_by_size() {
    let mut harness = working_on(200);
    for tag in 1..=100 {
        let bytes = if tag % 10 == 0 { limits::JOB_RESULT_BYTES_MAX } else { 1 };
        harness.session.complete_lease(lease(tag), vec![7; bytes].into(), 0);
        harness.session.settle_lease(lease(100 + tag), Some(Nack::DeadLetter { reason: "€".repeat(5000) }), None);
    }
    // The harness checks each command as a server does.
    let commands = harness.answer_settles(LeaseStatus::Acked);
    let ranges = Vec::from_iter(commands.iter().flat_map(|(_, ranges)| ranges));
    assert!(ranges.len() == 200 && ranges.iter().all(|(first, last, _)| first == last));
    let kept = Settlement::Nack(Nack::DeadLetter { reason: "€".repeat(limits::ERROR_BYTES_MAX / 3) });
    assert_eq!(ranges.iter().filter(|range| range.2 == kept).count(), 100);
    assert_eq!(harness.errors(), vec![None; 100]);
}

#[test]
fn result_waits_for_room_and_keeps_its_lease() {
    for auto_extend in [true, false] {
        let mut harness = consuming(ConsumeOptions::default().auto_extend(auto_extend));
        harness.lease([1]);
        harness.jobs();
        harness.session.complete_lease(lease(1), vec![7].into(), 0);
        let mut sent = Vec::new();
        for _ in 0..10 {
            for command in harness.commands() {
                let is_result = matches!(&command, Sent::Settle { ranges, .. } if ranges[0].2 == complete(1));
                sent.push(is_result);
                harness.answer(vec![command], if is_result { LeaseStatus::Backpressure } else { LeaseStatus::Leased });
            }
            harness.advance(ms(LEASE_MS / 3));
        }
        assert_eq!(sent.iter().filter(|is_result| **is_result).count(), 10);
        assert!(sent.len() >= 19, "each round extends the lease: {sent:?}");
        assert_eq!(harness.errors(), []);
        harness.answer_settles(LeaseStatus::Acked);
        assert_eq!(harness.errors(), [None]);
    }
}

#[test]
fn full_disk_holds_up_only_large_results() {
    let mut harness = working_on(3);
    harness.session.complete_lease(lease(1), vec![7; 1000].into(), 1);
    harness.ack_job(2);
    let mut sent = harness.commands();
    let Some(Sent::Settle { request_id, ranges, .. }) = sent.pop() else { panic!("no Settle") };
    assert_eq!(ranges, [(1, 1, complete(1000))]);
    harness.reject(request_id, ErrorCode::DiskFull);
    assert_eq!(harness.answer(sent, LeaseStatus::Acked), [(3, vec![(2, 2, Settlement::Ack)])]);
    harness.ack_job(3);
    assert_eq!(harness.answer_settles(LeaseStatus::Acked), [(3, vec![(3, 3, Settlement::Ack)])]);
    harness.advance(RETRY_DELAY);
    assert_eq!(harness.answer_settles(LeaseStatus::Acked), [(3, vec![(1, 1, complete(1000))])]);
    assert_eq!(harness.errors(), [None, None, None]);
}

#[test]
fn closing_releases_a_job_whose_result_has_no_room() {
    let mut harness = working_on(1);
    harness.session.complete_lease(lease(1), vec![7].into(), 1);
    harness.answer_settles(LeaseStatus::Backpressure);
    harness.session.detach(0, None);
    assert_eq!(harness.answer_settles(LeaseStatus::Backpressure), [(1, vec![(1, 1, complete(1))])]);
    assert_eq!(harness.errors(), [Some(Error::LeaseEnded(LeaseStatus::Backpressure))]);
    assert_eq!(harness.answer_settles(LeaseStatus::Released), [(1, vec![(1, 1, RELEASE)])]);
    assert!(matches!(harness.commands()[..], [Sent::Detach { .. }]));
}

#[test]
fn only_the_last_unsent_progress_is_sent() {
    let mut harness = working_on(2);
    for (tag, progress) in [(1, "a"), (1, "b"), (2, "b")] {
        harness.session.report_progress(lease(tag), progress.repeat(300), 0);
    }
    let progress = Settlement::Progress("b".repeat(limits::PROGRESS_BYTES_MAX));
    assert_eq!(harness.answer_settles(LeaseStatus::Leased), [(2, vec![(1, 1, progress.clone()), (2, 2, progress)])]);
    assert_eq!(harness.errors(), [None, None, None]);
}

#[test]
fn watch_tells_how_a_lease_has_ended() {
    use Interruption::{Cancelled, LeaseLost};
    let mut harness = working_on(5);
    [1, 2, 4, 5].into_iter().for_each(|tag| harness.session.watch_lease(lease(tag), 0));
    assert_eq!(harness.interruptions(), []);
    harness.reply(&Reply::LeasesExpired { consumer: CONSUMER, tags: tags(1, 1), cancelled: false });
    harness.reply(&Reply::LeasesExpired { consumer: CONSUMER, tags: tags(2, 3), cancelled: true });
    harness.session.watch_lease(lease(3), 0);
    harness.ack_job(4);
    harness.session.abandon();
    assert_eq!(harness.interruptions(), [Some(LeaseLost), Some(Cancelled), Some(Cancelled), None, Some(LeaseLost)]);
}

#[test]
fn lease_that_ends_while_disconnected_is_noticed_on_reconnecting() {
    for (auto_extend, chosen_ms) in [(true, None), (false, None), (true, Some(60_000)), (false, Some(60_000))] {
        let mut harness = consuming(ConsumeOptions::default().auto_extend(auto_extend));
        harness.lease([1]);
        harness.jobs();
        chosen_ms.into_iter().for_each(|millis| harness.session.extend_lease(harness.now, lease(1), millis, 0));
        harness.answer_settles(LeaseStatus::Leased);
        harness.session.watch_lease(lease(1), 0);
        let settles = harness.fail_over().split_off(1);
        harness.answer(settles, LeaseStatus::Cancelled);
        assert_eq!(harness.interruptions(), [Some(Interruption::Cancelled)]);
    }
    let mut harness = working_on(1);
    harness.session.watch_lease(lease(1), 0);
    let Sent::Consume { request_id, .. } = harness.fail_over().remove(0) else { panic!("no resume") };
    harness.reject(request_id, ErrorCode::ConsumerEnded);
    assert_eq!(harness.interruptions(), [Some(Interruption::LeaseLost)]);
}

#[test]
fn long_outage_gives_up_neither_the_consumer_nor_a_lease() {
    let mut harness = working_on(1);
    harness.lease([2]);
    harness.session.watch_lease(lease(1), 0);
    harness.session.disconnected(harness.now, "gone");
    harness.advance(ms(3_600_000));
    harness.connect();
    let mut sent = harness.commands();
    let Sent::Consume { request_id, resumes: Some(CONSUMER), .. } = sent.remove(0) else { panic!("{sent:?}") };
    harness.reply(&Reply::Attached { request_id, attached: Attached::queue(CONSUMER, 0, LEASE_MS) });
    assert!(harness.jobs().is_empty(), "the lease may have ended");
    assert_eq!(harness.answer(sent, LeaseStatus::Leased), [(1, vec![(1, LAST, EXTEND)])]);
    assert_eq!((harness.jobs(), harness.interruptions()), (vec![2], vec![]));
}

#[test]
fn prefetch_change_is_repeated_until_it_is_answered() {
    let mut harness = consuming(ConsumeOptions::default());
    harness.lease(1..=2);
    harness.session.set_prefetch(0, 0);
    harness.session.return_prefetched(0);
    let is_return = |sent: &Sent| matches!(sent, Sent::Settle { ranges, prefetch: Some(0), .. } if ranges[..] == [(1, 2, Settlement::Return)]);
    assert!(matches!(&harness.commands()[..], [sent] if is_return(sent)));
    let settles = harness.fail_over().split_off(1);
    assert!(is_return(&settles[0]));
    harness.answer(settles, LeaseStatus::Released);
    harness.ack_job(1);
    assert!(matches!(harness.commands()[..], [Sent::Settle { prefetch: None, .. }]));
}
