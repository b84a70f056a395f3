use std::time::Duration;

use amq_protocol::protocol::{basic, channel, confirm, exchange, queue, tx};
use restante_proto::messaging::consumer::{Attached, ConsumerLink};
use restante_proto::request::command::Command;
use restante_proto::wire::client::{DeliveryRun, OutcomeRun, SendFailure};
use restante_proto::{Id, Offset, SendAck, SendOutcome, SendRejection, Sequence, Timestamp};

use super::*;

const STORED: SendOutcome = SendOutcome::Accepted(Offset(1));
const QUEUE_FULL: SendFailure = SendFailure::Blocked(SendRejection::QueueFull);
const NOTHING: [&str; 0] = [];

/// Builds a method whose other fields have their defaults.
macro_rules! method {
    ($class:ident $module:ident::$name:ident $(, $field:ident: $value:expr)*) => {{
        #[allow(clippy::needless_update, reason = "a caller may give every field")]
        let fields = $module::$name { $($field: $value,)* ..Default::default() };
        AMQPClass::$class($module::AMQPMethod::$name(fields))
    }};
}

/// A session with the open channels 1 and 2, for which the test plays the client and the broker.
struct Rig {
    session: AmqpSession,
    client: Encoder,
    outcomes: u64,
    consumers: u64,
}

impl Rig {
    fn new() -> Self {
        Self::with(Negotiated::default(), method!(Confirm confirm::Select, nowait: true))
    }

    /// Channel 1 is in transaction mode.
    fn transactional() -> Self {
        Self::with(Negotiated::default(), method!(Tx tx::Select))
    }

    /// `select` sets the mode of channel 1.
    fn with(negotiated: Negotiated, select: AMQPClass) -> Self {
        let server = Name::new("a").unwrap();
        let session =
            AmqpSession::new(Terms { negotiated, connection: Id(1), server, max_payload: 1 << 20, seed: [0; 32] });
        let mut rig = Self { session, client: Encoder::new(4096), outcomes: 0, consumers: 0 };
        (1..=2).for_each(|number| rig.send(number, method!(Channel channel::Open)));
        rig.expect(["1 Channel(OpenOk", "2 Channel(OpenOk"]);
        rig.send(1, select);
        rig.methods();
        rig
    }

    fn turn(&mut self) {
        self.session.on_input(&mut self.client.bytes, 1 << 20);
        self.session.advance(restante_runtime::now());
    }

    fn send(&mut self, channel: u16, method: AMQPClass) {
        self.client.method(channel, method);
        self.turn();
    }

    fn publish_with(&mut self, exchange: &str, properties: &[u8], body: &[u8]) {
        self.send(
            1,
            method!(Basic basic::Publish, exchange: exchange.into(), routing_key: "q".into(), mandatory: true),
        );
        self.client.content(1, properties, body);
        self.turn();
    }

    fn publish(&mut self, count: usize) {
        (0..count).for_each(|_| self.publish_with("", &[0, 0], b"body"));
    }

    fn ack(&mut self, tag: u64, multiple: bool) {
        self.client.ack(1, tag, multiple);
        self.turn();
    }

    fn reply(&mut self, reply: Reply, contents: Vec<Bytes>) {
        self.session.on_event(SessionEvent { reply, contents }, restante_runtime::now());
        self.turn();
    }

    fn outcomes(&mut self, outcomes: &[SendOutcome]) {
        self.session.take_commands();
        let first = Sequence(self.outcomes + 1);
        self.outcomes += outcomes.len() as u64;
        let outcomes = outcomes.iter().map(|it| OutcomeRun::from(SendAck::new(*it, Id(1)))).collect();
        self.reply(Reply::PublishAcks { producer: Id(1), first, outcomes }, Vec::new());
    }

    /// Fails the first publish that has no outcome.
    fn block(&mut self, reason: SendFailure) {
        self.session.take_commands();
        self.reply(Reply::SendFailed { producer: Id(1), sequence: Sequence(self.outcomes + 1), reason }, Vec::new());
    }

    /// Lets the announcement that is due succeed, and describes it.
    fn announce(&mut self) -> Option<String> {
        let RoutingChange::AnnounceAcks { up_to, acks } = self.session.take_announcement()? else { panic!() };
        self.session.on_announced(true, restante_runtime::now());
        self.turn();
        let ranges = acks.iter().map(|(id, tags)| format!(" {}:{}-{}", id.0, tags.first.0, tags.last.0));
        Some(format!("up to {}{}", up_to.0, String::from_iter(ranges)))
    }

    /// Answers the only call, and returns it.
    fn answer(&mut self, result: Result<Answer, ErrorCode>) -> Call {
        let [(channel, call)] = self.session.take_calls().try_into().unwrap();
        self.session.on_answer(channel, result);
        self.turn();
        call
    }

    /// Commits the commands of consumers, and describes them.
    fn commit(&mut self) -> Vec<String> {
        let commands = self.session.take_acks();
        let commit = |encoded: Bytes| {
            let (reply, text) = match Command::take(&encoded).unwrap().0 {
                Command::Attach(attach) => {
                    self.consumers += 1;
                    let attached = Attached::queue(Id(self.consumers), 0, 0);
                    (Reply::Attached { request_id: attach.request_id, attached }, format!("attach {}", attach.prefetch))
                }
                Command::Detach { request_id, delivered, .. } => {
                    (Reply::Detached { request_id }, format!("detach {delivered:?}"))
                }
                Command::Settle { request_id, consumer, settlements, prefetch, .. } => {
                    let ranges =
                        settlements.iter().map(|(it, how)| format!(" {how:?} {}-{}", it.first.0, it.last.0.min(99)));
                    let text = String::from_iter(ranges.chain(prefetch.map(|it| format!(" prefetch {}", it.prefetch))));
                    (Reply::Settled { request_id, lease_ms: 0, statuses: Vec::new() }, format!("{}{text}", consumer.0))
                }
                other => panic!("{other:?}"),
            };
            self.reply(reply, Vec::new());
            text
        };
        commands.into_iter().map(commit).collect()
    }

    fn consume(&mut self, queue: &str, no_ack: bool) -> String {
        self.send(1, method!(Basic basic::Consume, queue: queue.into(), consumer_tag: queue.into(), no_ack: no_ack));
        self.answer(Ok(Answer::Done));
        let attach = self.commit().concat();
        self.expect(["ConsumeOk"]);
        attach
    }

    /// Leases messages, and returns how many the client is sent.
    fn lease(&mut self, consumer: u64, first: u64, count: usize) -> usize {
        let deliveries = vec![(Tag(first), DeliveryRun { first: delivery(), rest: vec![1; count - 1] })];
        let leased = Reply::Leased { consumer: Id(consumer), lease_ms: 0, deliveries, starts_once: false };
        self.reply(leased, vec![vec![0; count].into()]);
        self.methods().iter().filter(|it| it.contains("Deliver")).count()
    }

    fn methods(&mut self) -> Vec<String> {
        let mut output = self.session.output().split();
        let mut methods = Vec::new();
        while let Some(Decoded { channel, frame, bytes }) = codec::decode(&output, codec::FRAME_BYTES_MAX).unwrap() {
            if let Frame::Method(method) = frame {
                methods.push(format!("{channel} {method:?}"));
            }
            output.advance(bytes);
        }
        methods
    }

    /// Checks that the client was sent one method for each of `parts`, whose description contains that.
    #[track_caller]
    fn expect<const N: usize>(&mut self, parts: [&str; N]) {
        let methods = self.methods();
        assert!(methods.len() == N && methods.iter().zip(parts).all(|(it, part)| it.contains(part)), "{methods:#?}");
    }

    fn code(&self) -> Option<Code> {
        if let Ending::Failed(failure) = self.session.ending()? { Some(failure.code) } else { None }
    }
}

fn delivery() -> Delivery {
    Delivery {
        offset: Offset(1),
        message: Id(1),
        from: restante_broker::anonymous(),
        producer: Id(1),
        sequence: Sequence(1),
        timestamp: Timestamp(0),
        redelivered: false,
        content_bytes: 1,
        topic: None,
        receipt: None,
        ttl_ms: None,
        priority: 0,
        history: None,
    }
}

/// The properties of a message that has only the short string with the flag `bit`.
fn property(bit: u8, text: &str) -> Vec<u8> {
    [&(1u16 << bit).to_be_bytes()[..], &[text.len() as u8], text.as_bytes()].concat()
}

/// aio-pika 10.2.1 and oslo.messaging 18.4.0 need a return before its confirm (recorded against RabbitMQ 4.2.5).
#[test]
fn publishes_share_a_command_and_are_confirmed_after_their_commit() {
    let mut rig = Rig::new();
    rig.publish(5);
    assert_eq!(rig.session.take_commands().len(), 1);
    rig.expect([]);
    let [missing, full] = [SendRejection::NoSuchQueue, SendRejection::LengthLimit].map(SendOutcome::Rejected);
    rig.outcomes(&[STORED, STORED, missing, full, STORED]);
    rig.expect([
        "tag: 2, multiple: true",
        "312",
        "Ack { delivery_tag: 3",
        "Nack { delivery_tag: 4",
        "5, multiple: false",
    ]);
}

#[test]
fn no_confirm_covers_a_rejected_publish() {
    let mut rig = Rig::new();
    rig.publish(4);
    rig.outcomes(&[STORED, SendOutcome::Rejected(SendRejection::PermissionDenied), STORED, STORED]);
    rig.expect(["delivery_tag: 1", "403"]);
}

#[test]
fn missing_exchange_discards_what_follows_until_the_channel_is_reopened() {
    let mut rig = Rig::new();
    rig.publish_with("x", &[0, 0], b"");
    rig.publish(1);
    rig.send(1, method!(Channel channel::Close));
    rig.answer(Err(RoutingError::NoSuchExchange(Name::new("x").unwrap()).into()));
    rig.expect(["NOT_FOUND - no exchange 'x' in vhost '/'\"), class_id: 60, method_id: 40", "CloseOk"]);
    rig.send(1, method!(Channel channel::CloseOk));
    assert_eq!((rig.session.waiting_bytes(), rig.session.channels()), (0, 1));
}

#[test]
fn method_waits_for_the_publishes_of_its_own_channel() {
    let mut rig = Rig::new();
    rig.publish(1);
    rig.send(1, method!(Queue queue::Purge, queue: "q".into()));
    rig.send(2, method!(Queue queue::Declare, nowait: true));
    rig.send(2, method!(Queue queue::Bind, exchange: "x".into()));
    let Call::Change(RoutingChange::DeclareQueue { name, .. }) = rig.answer(Ok(Answer::Done)) else { panic!() };
    assert!(matches!(rig.answer(Ok(Answer::Done)), Call::Change(RoutingChange::Bind(it)) if it.key == name.as_str()));
    rig.outcomes(&[STORED]);
    rig.answer(Ok(Answer::Counts { messages: 1, consumers: 0 }));
    rig.expect(["2 Queue(BindOk", "Ack", "PurgeOk { message_count: 1"]);
}

/// Go's amqp091 1.16.0 opens 81,000 channels in `integration_test.go`.
#[test]
fn channel_costs_no_command() {
    let mut rig = Rig::new();
    rig.send(2, method!(Channel channel::Close));
    rig.expect(["2 Channel(CloseOk"]);
    assert!(rig.commit().is_empty() && rig.session.take_calls().is_empty() && rig.session.channels() == 1);
}

/// Celery 5.7.0 raises its prefetch for each countdown, and FastStream 0.7.8 sets none (recorded against RabbitMQ 4.2.5).
#[test]
fn qos_applies_to_running_consumers_only_for_py_amqp() {
    for (changes_running_consumers, commands) in [(true, "1 prefetch 5"), (false, "")] {
        let negotiated = Negotiated { changes_running_consumers, ..Negotiated::default() };
        let mut rig = Rig::with(negotiated, method!(Confirm confirm::Select));
        assert_eq!(rig.consume("q", false), "attach 16384");
        rig.send(1, method!(Basic basic::Qos, prefetch_count: 5));
        assert_eq!(rig.commit().concat(), commands);
        rig.expect(["QosOk"]);
        assert_eq!(rig.consume("r", false), "attach 5");
    }
}

#[test]
fn commit_stores_its_publishes_before_its_acks_and_is_answered_after_both() {
    let mut rig = Rig::transactional();
    rig.consume("q", false);
    rig.lease(1, 1, 2);
    rig.commit();
    rig.ack(1, false);
    rig.publish(2);
    assert!(rig.session.take_commands().is_empty() && rig.commit().is_empty());
    rig.send(1, method!(Tx tx::Commit));
    assert_eq!(rig.session.take_commands().len(), 1);
    assert_eq!(rig.commit(), NOTHING);
    rig.outcomes(&[STORED, STORED]);
    rig.expect([]);
    assert_eq!(rig.commit(), ["1 Ack 1-1"]);
    rig.expect(["CommitOk"]);
}

#[test]
fn rollback_discards_publishes_and_leaves_deliveries_unacked() {
    let mut rig = Rig::transactional();
    rig.consume("q", false);
    rig.lease(1, 1, 2);
    rig.commit();
    rig.ack(2, true);
    rig.publish(1);
    rig.send(1, method!(Tx tx::Rollback));
    rig.expect(["RollbackOk"]);
    rig.ack(2, false);
    rig.send(1, method!(Tx tx::Commit));
    assert!(rig.session.take_commands().is_empty() && rig.session.unfinished_bytes() == 0);
    assert_eq!(rig.commit(), ["1 Ack 2-2"]);
}

#[test]
fn refused_publish_fails_its_commit_and_acks_nothing() {
    let mut rig = Rig::transactional();
    rig.consume("q", false);
    rig.lease(1, 1, 1);
    rig.ack(1, false);
    rig.publish(1);
    rig.send(1, method!(Tx tx::Commit));
    rig.outcomes(&[SendOutcome::Rejected(SendRejection::LengthLimit)]);
    assert!(![rig.commit(), rig.commit()].concat().concat().contains("Ack"));
    rig.expect(["partial tx completion"]);
}

#[test]
fn transaction_is_bounded() {
    let mut rig = Rig::transactional();
    for _ in 0..16 {
        rig.expect([]);
        rig.publish_with("", &[0, 0], &vec![0; 1 << 20]);
        while !rig.client.bytes.is_empty() {
            rig.turn();
        }
    }
    rig.expect(["commit more often"]);
    assert_eq!((rig.code(), rig.session.unfinished_bytes()), (None, 0));
}

/// Celery 5.6.2 can set the global flag (recorded against RabbitMQ 4.2.5).
#[test]
fn consumers_take_turns_within_the_limit_of_their_channel() {
    let mut rig = Rig::new();
    rig.send(1, method!(Basic basic::Qos, prefetch_count: 1, global: true));
    rig.expect(["QosOk"]);
    assert_eq!([rig.consume("a", false), rig.consume("b", false)], ["attach 1"; 2]);
    assert_eq!([rig.lease(1, 1, 1), rig.lease(2, 1, 1)], [1, 0]);
    assert_eq!(rig.commit(), ["2 Return 1-99 prefetch 0", "1 Return 2-99 prefetch 0"]);
    rig.ack(1, false);
    assert_eq!(rig.commit(), ["2 prefetch 1", "1 Ack 1-1 prefetch 0"]);
    assert_eq!(rig.lease(2, 2, 1), 1);
}

/// Bunny 3.4.0 matches `unknown delivery tag` (its source). Celery 5.7.0 requeues the task of a lost child (recorded).
#[test]
fn settlements_become_ranges_and_each_tag_is_valid_once() {
    let mut rig = Rig::new();
    rig.consume("q", false);
    rig.lease(1, 1, 6);
    rig.ack(1, false);
    rig.ack(3, true);
    rig.send(1, method!(Basic basic::Reject, delivery_tag: 5, requeue: true));
    assert_eq!(rig.commit(), ["1 Ack 1-3 Nack(Release) 5-5"]);
    rig.ack(5, true);
    assert_eq!(rig.commit(), ["detach Some(6)"]);
    rig.expect(["PRECONDITION_FAILED - unknown delivery tag 5\"), class_id: 60, method_id: 80"]);
}

#[test]
fn cancelled_consumer_keeps_what_it_was_sent() {
    let mut rig = Rig::new();
    rig.consume("q", false);
    rig.lease(1, 1, 1);
    rig.send(1, method!(Basic basic::Cancel, consumer_tag: "q".into()));
    assert_eq!(rig.answer(Ok(Answer::Done)), Call::Change(RoutingChange::CancelConsumer(Id(1))));
    assert_eq!((rig.lease(1, 2, 1), rig.commit().concat().as_str()), (0, "1 Return 2-99 prefetch 0"));
    rig.send(1, method!(Basic basic::Recover, requeue: true));
    rig.expect(["CancelOk", "RecoverOk"]);
    assert_eq!([rig.commit(), rig.commit()].concat(), ["1 Nack(Release) 1-1 prefetch 0", "detach Some(1)"]);
}

/// kombu 5.7.0 needs this order in `test_ack_from_another_thread`.
#[test]
fn deleted_queue_cancels_its_consumer() {
    let mut rig = Rig::new();
    rig.consume("q", false);
    rig.lease(1, 1, 1);
    rig.send(1, method!(Queue queue::Delete, queue: "q".into()));
    rig.reply(Reply::ConsumerDetached(ConsumerLink { consumer: Id(1), ..ConsumerLink::default() }), Vec::new());
    rig.ack(1, false);
    rig.answer(Ok(Answer::Done));
    rig.expect(["DeleteOk", "Basic(Cancel("]);
}

/// Symfony Messenger 7.4.21 polls with `basic.get`, and publishes without confirms (recorded against RabbitMQ 4.2.5).
#[test]
fn close_ok_means_that_everything_is_committed() {
    for is_committed in [true, false] {
        let mut rig = Rig::new();
        rig.send(2, method!(Basic basic::Get, queue: "q".into()));
        let message = (Tag(1), delivery(), Bytes::from_static(&[0]));
        rig.answer(Ok(Answer::Message(Box::new(Fetched { consumer: Id(7), message, remaining: 0, is_quorum: false }))));
        rig.send(1, method!(Queue queue::Declare, queue: "q".into(), nowait: true));
        rig.publish(1);
        rig.send(0, method!(Connection connection::Close));
        rig.answer(Ok(Answer::Done));
        assert_eq!(rig.commit(), ["7 Nack(Release) 1-1"]);
        rig.outcomes(&[STORED][..is_committed.into()]);
        rig.session.close();
        assert!(rig.methods().last().unwrap().contains(if is_committed { "0 Connection(CloseOk" } else { "320" }));
    }
}

#[test]
fn channel_whose_close_waits_during_a_forced_close_gets_no_close_ok() {
    for outcome in [STORED, SendOutcome::Rejected(SendRejection::NoSuchExchange)] {
        let mut rig = Rig::new();
        rig.consume("q", false);
        rig.publish(1);
        rig.send(1, method!(Channel channel::Close));
        rig.session.force_close(&ErrorCode::Busy);
        rig.outcomes(&[outcome]);
        rig.commit();
        rig.session.close();
        let methods = rig.methods();
        assert!(methods.iter().all(|method| !method.contains("CloseOk")), "{methods:?}");
    }
}

/// A worker that retries by publishing a copy must not lose the original first.
#[test]
fn ack_takes_effect_only_after_the_publishes_before_it() {
    let mut rig = Rig::new();
    rig.consume("q", false);
    rig.lease(1, 1, 3);
    for tag in 1..=3 {
        rig.publish(1);
        rig.ack(tag, false);
    }
    assert_eq!((rig.commit().len(), rig.session.take_counts().publishes), (0, 3));
    rig.outcomes(&[STORED]);
    assert_eq!(rig.commit(), ["1 Ack 1-1"]);
    rig.outcomes(&[STORED, SendOutcome::Rejected(SendRejection::PermissionDenied)]);
    assert_eq!([rig.commit(), rig.commit()].concat(), ["1 Ack 2-2 Nack(Release) 3-3 prefetch 0", "detach Some(3)"]);
}

#[test]
fn ack_gives_its_message_back_if_another_channel_without_confirms_loses_a_publish() {
    for exchange in ["", "missing"] {
        let mut rig = Rig::new();
        rig.consume("q", false);
        rig.lease(1, 1, 3);
        rig.send(2, method!(Basic basic::Publish, exchange: exchange.into()));
        rig.client.content(2, &[0, 0], b"");
        rig.ack(1, false);
        match exchange {
            "" => rig.outcomes(&[SendOutcome::Rejected(SendRejection::PermissionDenied)]),
            _ => _ = rig.answer(Err(RoutingError::NoSuchExchange(Name::new(exchange).unwrap()).into())),
        }
        rig.ack(2, false);
        rig.send(2, method!(Channel channel::CloseOk));
        rig.ack(3, false);
        assert_eq!(rig.commit(), ["1 Nack(Release) 1-2 Ack 3-3"], "{exchange:?}");
    }
}

#[test]
fn ack_waits_for_another_channel_without_confirms_and_outlasts_a_close() {
    let mut rig = Rig::new();
    rig.consume("q", false);
    rig.lease(1, 1, 1);
    rig.send(2, method!(Basic basic::Publish, exchange: "x".into()));
    rig.client.content(2, &[0, 0], b"");
    rig.ack(1, false);
    rig.send(0, method!(Connection connection::Close));
    rig.answer(Ok(Answer::Done));
    assert_eq!(rig.commit(), NOTHING);
    rig.outcomes(&[STORED]);
    assert_eq!([rig.commit(), rig.commit()].concat(), ["1 Ack 1-1 prefetch 0", "detach Some(1)"]);
    assert!(rig.session.is_drained());
}

/// A session whose consumer holds `deliveries` messages, and whose only publish is blocked for `reason`.
fn blocked(deliveries: usize, reason: SendFailure) -> Rig {
    let mut rig = Rig::new();
    rig.consume("q", false);
    rig.lease(1, 1, deliveries);
    rig.publish(1);
    rig.block(reason);
    rig
}

/// Celery 5.7.0 has no confirms, so a full queue must block it (recorded against RabbitMQ 4.2.5).
#[test]
fn ack_waits_for_a_blocked_publish_and_is_announced_once() {
    let mut rig = blocked(4, QUEUE_FULL);
    assert_eq!((rig.announce(), rig.session.take_commands().len()), (None, 0));
    rig.ack(2, true);
    assert_eq!(rig.announce().unwrap(), "up to 1 1:1-2");
    assert_eq!((rig.announce(), rig.session.take_commands().len()), (None, 1), "the publish is resumed");

    rig.publish(1);
    rig.send(1, method!(Basic basic::Reject, delivery_tag: 3, requeue: true));
    assert_eq!(rig.announce().unwrap(), "up to 2", "a requeue frees nothing");
    assert_eq!(rig.commit(), NOTHING);
    rig.outcomes(&[STORED]);
    assert_eq!(rig.commit(), ["1 Ack 1-2"]);

    rig.block(QUEUE_FULL);
    rig.ack(4, false);
    assert_eq!(rig.announce().unwrap(), "up to 2 1:4-4");
    rig.outcomes(&[STORED]);
    assert_eq!(rig.commit(), ["1 Nack(Release) 3-3 Ack 4-4"]);
    rig.expect(["(Blocked", "Unblocked", "Ack", "(Blocked", "Unblocked", "Ack"]);
    assert!(rig.session.waiting_acks.is_none());
}

#[test]
fn ack_passes_a_waiting_method_but_no_waiting_publish() {
    let mut rig = blocked(2, QUEUE_FULL);
    rig.send(1, method!(Queue queue::Declare, queue: "q".into(), nowait: true));
    rig.ack(1, false);
    rig.publish(1);
    rig.ack(2, false);
    assert_eq!(rig.announce().unwrap(), "up to 1 1:1-1");
    assert_eq!(rig.announce(), None);
    rig.outcomes(&[STORED]);
    assert_eq!(rig.commit(), ["1 Ack 1-1"]);
    rig.answer(Ok(Answer::Done));
    assert_eq!(rig.commit(), NOTHING);
    rig.outcomes(&[STORED]);
    assert_eq!(rig.commit(), ["1 Ack 2-2"]);
}

#[test]
fn ack_in_the_backlog_gets_the_margin_for_the_publishes_that_have_started() {
    let mut rig = blocked(1, QUEUE_FULL);
    rig.send(1, method!(Queue queue::Declare, queue: "q".into(), nowait: true));
    rig.publish(1);
    rig.ack(1, false);
    assert_eq!(rig.announce().unwrap(), "up to 1");
}

#[test]
fn many_acks_take_several_announcements() {
    let mut rig = blocked(5000, QUEUE_FULL);
    rig.ack(5000, true);
    let announcements = Vec::from_iter(std::iter::from_fn(|| rig.announce()));
    assert_eq!(announcements, ["up to 1 1:1-4096", "up to 1 1:4097-5000"]);
}

#[test]
fn failed_announcement_is_repeated_after_a_delay() {
    let mut rig = blocked(1, QUEUE_FULL);
    rig.ack(1, false);
    let announcement = rig.session.take_announcement().unwrap();
    let failed_at = restante_runtime::now();
    rig.session.on_announced(false, failed_at);
    rig.session.advance(failed_at);
    assert_eq!(rig.session.take_announcement(), None);
    rig.session.advance(failed_at + Duration::from_secs(1));
    assert_eq!(rig.session.take_announcement(), Some(announcement));
    assert_eq!((rig.commit().len(), rig.session.ending()), (0, None));
}

#[test]
fn ack_waits_on_a_full_disk_and_is_reported_each_second() {
    let disk_full = SendFailure::Unavailable(ErrorCode::DiskFull);
    let mut rig = blocked(1, disk_full.clone());
    rig.ack(1, false);
    let start = restante_runtime::now();
    for seconds in 1..=2 {
        assert_eq!(rig.session.take_reason_for_waiting_acks(), None);
        rig.session.advance(start + Duration::from_secs(seconds));
        assert_eq!(rig.session.take_reason_for_waiting_acks(), Some(&disk_full));
    }
    rig.session.force_close(&ErrorCode::DiskFull);
    rig.turn();
    assert_eq!((rig.announce(), rig.commit().len(), rig.session.is_drained()), (None, 0, false));
}

#[test]
fn blocked_connection_takes_only_settlements_beyond_its_budget() {
    let mut rig = Rig::new();
    rig.consume("q", false);
    rig.lease(1, 1, 3);
    rig.publish_with("", &[0, 0], &vec![0; 1 << 20]);
    rig.client.heartbeat();
    rig.ack(1, false);
    rig.send(1, method!(Basic basic::Nack, delivery_tag: 2, requeue: true));
    rig.send(1, method!(Basic basic::Reject, delivery_tag: 3, requeue: true));
    assert!(!rig.client.bytes.is_empty());
    rig.block(QUEUE_FULL);
    assert!(rig.client.bytes.is_empty());
    assert_eq!(rig.announce().unwrap(), "up to 1 1:1-1");
    rig.publish(1);
    assert_eq!(rig.session.take_counts().publishes, 1);
    assert!(!rig.session.wants_input(&rig.client.bytes, 1 << 20));
}

#[test]
fn blocked_commit_holds_and_announces_its_acks() {
    let mut rig = Rig::transactional();
    rig.consume("q", false);
    rig.lease(1, 1, 1);
    rig.commit();
    rig.publish(1);
    rig.ack(1, false);
    rig.send(1, method!(Tx tx::Commit));
    rig.block(QUEUE_FULL);
    assert_eq!(rig.announce().unwrap(), "up to 1 1:1-1");
    assert_eq!(rig.commit(), NOTHING);
    rig.outcomes(&[STORED]);
    assert_eq!(rig.commit(), ["1 Ack 1-1"]);
}

/// NestJS 12.6.3 and FastStream 0.7.8 use direct reply-to; the latter declares it first (recorded against RabbitMQ 4.2.5).
#[test]
fn direct_reply_to_needs_its_consumer() {
    let mut rig = Rig::new();
    rig.send(1, method!(Queue queue::Declare, queue: consuming::REPLY_TO.into(), passive: true));
    rig.expect(["consumer_count: 1"]);
    rig.consume(consuming::REPLY_TO, true);
    rig.publish_with("", &property(9, consuming::REPLY_TO), b"");
    assert!(String::from_utf8_lossy(&rig.session.take_commands()[0]).contains("amq.rabbitmq.reply-to."));
    assert_eq!((rig.lease(1, 1, 2), rig.commit().concat().as_str()), (2, "1 Ack 1-2"));

    let mut rig = Rig::new();
    rig.publish_with("", &property(9, consuming::REPLY_TO), b"");
    rig.expect(["fast reply consumer does not exist"]);
}

/// The sources of oslo.messaging 18.4.0, Spring AMQP (94df52195) and Bunny 3.4.0 match these texts and ids.
#[test]
fn errors_have_the_texts_that_clients_match() {
    let [argument, received, current] = ["durable", "'true'", "'false'"].map(String::from);
    for (error, text) in [
        (
            RoutingError::Inequivalent { argument, received, current },
            "PRECONDITION_FAILED - inequivalent arg 'durable'",
        ),
        (RoutingError::ExclusiveUse, "in exclusive use\"), class_id: 50, method_id: 10"),
    ] {
        let mut rig = Rig::new();
        rig.send(1, method!(Queue queue::Declare, queue: "q".into()));
        rig.answer(Err(error.into()));
        rig.expect([text]);
    }
    for (user, bytes, text) in [("guest", 2 << 20, "larger than configured max size"), ("eve", 1, "user_id property")] {
        let mut rig = Rig::new();
        rig.publish_with("", &property(4, user), &vec![0; bytes]);
        rig.expect([text]);
        assert_eq!((rig.code(), rig.session.unfinished_bytes()), (None, 0));
    }
}

#[test]
fn violations_and_unsupported_features_are_refused() {
    for (number, method, code) in [
        (1, method!(Channel channel::Flow), Code::NotImplemented),
        (1, method!(Basic basic::Recover), Code::NotImplemented),
        (1, method!(Channel channel::Open), Code::ChannelError),
        (3, method!(Basic basic::Qos), Code::ChannelError),
        (2048, method!(Channel channel::Open), Code::NotAllowed),
        (1, method!(Basic basic::QosOk), Code::CommandInvalid),
    ] {
        let mut rig = Rig::new();
        rig.send(number, method);
        assert_eq!((rig.code(), rig.session.is_drained()), (Some(code), true));
    }
    let mut rig = Rig::new();
    rig.send(1, method!(Exchange exchange::Declare, exchange: "x".into(), kind: "x-consistent-hash".into()));
    rig.expect(["unknown exchange type 'x-consistent-hash'"]);
    (0..2).for_each(|_| rig.send(2, method!(Basic basic::Publish)));
    assert_eq!(rig.code(), Some(Code::UnexpectedFrame));
}

#[test]
fn unfinished_messages_are_bounded() {
    let mut rig = Rig::new();
    for number in 3..20 {
        assert_eq!(rig.code(), None);
        rig.send(number, method!(Channel channel::Open));
        rig.send(number, method!(Basic basic::Publish));
        rig.client.content(number, &[0, 0], &vec![0; 1 << 20]);
        // Keep only the header frame.
        rig.client.bytes.truncate(22);
        rig.turn();
    }
    assert_eq!(rig.code(), Some(Code::ResourceError));
}
