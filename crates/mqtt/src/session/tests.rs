//! Tests of the orderings that keep QoS 2 exactly once. `tests/processes/protocols/mqtt` covers the rest over real connections.

use mqtt_proto::{Pid, QoS, QosPid};
use restante_proto::messaging::consumer::{Attached, ConsumerLink};
use restante_proto::messaging::session::SessionSubscription;
use restante_proto::messaging::sharing::WhenFull;
use restante_proto::queue::{History, Settlement, Tags};
use restante_proto::request::command::{Command, encode_content};
use restante_proto::wire::client::{Delivery, OutcomeRun};
use restante_proto::{Epoch, Id, NamespaceId, Offset, SendAck, SendOutcome, Sequence, Tag, Timestamp};

use super::*;

const GROUP: &str = "$share/g/t";

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// A session that subscribes to everything at QoS 2.
fn session() -> MqttSession {
    session_with(&v5::ConnectProperties::default())
}

fn session_with(properties: &v5::ConnectProperties) -> MqttSession {
    let terms = Terms {
        client: name("c"),
        server: name("a"),
        window: 8,
        expiry_ms: None,
        denied_filters: Vec::new(),
        is_bridge: false,
        max_lease: Duration::MAX,
        max_payload: 1 << 20,
        request_id: 0,
    };
    let subscription =
        SessionSubscription { includes_parent: true, when_full: WhenFull::Skip, is_at_most_once: false, options: 2 };
    let state = SessionState {
        is_resumed: true,
        registration: Id(1),
        epoch: Epoch(1),
        acked: Offset(0),
        producer: Id(2),
        subscriptions: vec![(Source::Topics(name(">")), subscription)],
        received: Vec::new(),
        releasing: Vec::new(),
        copies: Vec::new(),
        superseded: Vec::new(),
        replays: Vec::new(),
    };
    MqttSession::new(terms, &state, Encoder::new(Protocol::V500, properties), restante_runtime::now())
}

impl MqttSession {
    fn receive(&mut self, packet: impl Into<Packet>) {
        let mut input = packet.into().encode().unwrap().as_ref().into();
        self.on_input(&mut input, usize::MAX, Some(&Grants::unrestricted(NamespaceId::DEFAULT)));
    }

    fn reply(&mut self, reply: Reply) {
        self.on_event(SessionEvent { reply, contents: Vec::new() }, restante_runtime::now());
    }

    fn deliver(&mut self, offset: u64, qos: &str) {
        self.deliver_from(None, "t", offset, qos);
    }

    /// Delivers a message from the inbox, or leases it to `consumer` with its offset as the tag.
    fn deliver_from(&mut self, consumer: Option<Id>, topic: &str, offset: u64, qos: &str) {
        self.deliver_with_gap(consumer, topic, offset, qos, 0);
    }

    fn deliver_with_gap(&mut self, consumer: Option<Id>, topic: &str, offset: u64, qos: &str, missed: u64) {
        let content = encode_content(&vec![("mqtt-qos".to_owned(), qos.to_owned())], b"x");
        let delivery = Delivery {
            offset: Offset(offset),
            message: Id(offset),
            from: name("other"),
            producer: Id(3),
            sequence: Sequence(offset),
            timestamp: Timestamp(0),
            redelivered: false,
            content_bytes: content.len() as u32,
            topic: Some(name(topic)),
            receipt: None,
            ttl_ms: None,
            priority: 0,
            history: (missed > 0).then(|| Box::new(History { missed, ..History::default() })),
        };
        let reply = match consumer {
            Some(consumer) => {
                let deliveries = vec![(Tag(offset), delivery.into())];
                Reply::Leased { consumer, lease_ms: limits::LEASE_MS_MAX, deliveries, starts_once: false }
            }
            None => Reply::Deliver { registration: Id(1), epoch: Epoch(1), deliveries: vec![delivery.into()] },
        };
        self.on_event(SessionEvent { reply, contents: vec![content] }, restante_runtime::now());
    }

    fn sent(&mut self) -> Vec<Packet> {
        self.advance(restante_runtime::now());
        std::iter::from_fn(|| codec::decode(Protocol::V500, self.output(), usize::MAX).unwrap()).collect()
    }

    fn sent_id(&mut self) -> Pid {
        let [Packet::Publish(publish)] = &self.sent()[..] else { panic!("expected one PUBLISH") };
        publish.qos_pid.pid().unwrap()
    }

    /// Confirms the only command among the acks.
    fn confirm_progress(&mut self) {
        let [command] = &self.take_acks()[..] else { panic!("expected one command") };
        let request_id = Command::decode(command).unwrap().0.request_id().unwrap();
        self.reply(Reply::SessionUpdated { request_id, copied: Box::default() });
    }
}

#[test]
fn pubrel_and_cumulative_ack_wait_until_the_pubrec_is_recorded() {
    let mut session = session();
    let [exactly_once, at_least_once] = [(1, "2"), (2, "1")].map(|(offset, qos)| {
        session.deliver(offset, qos);
        session.sent_id()
    });
    session.receive(v5::Pubrec::new_success(exactly_once));
    session.receive(v5::Puback::new_success(at_least_once));
    let [ack, progress] = &session.take_acks()[..] else { panic!("expected two commands") };
    let expected = Command::Ack {
        registration: Id(1),
        epoch: Epoch(1),
        up_to: Offset(0),
        ranges: vec![(Offset(2), Offset(2))],
        request_id: None,
        name: None,
    };
    assert_eq!((Command::decode(ack).unwrap().0, session.sent()), (expected, Vec::new()));
    let request_id = Command::decode(progress).unwrap().0.request_id().unwrap();
    session.reply(Reply::SessionUpdated { request_id, copied: Box::default() });
    assert_eq!(session.sent(), [v5::Pubrel::new_success(exactly_once).into()]);
}

#[test]
fn packet_id_is_not_reused_until_its_completion_is_recorded() {
    let mut session = session();
    session.deliver(1, "2");
    let id = session.sent_id();
    session.receive(v5::Pubrec::new_success(id));
    session.confirm_progress();
    session.receive(v5::Pubcomp::new_success(id));
    session.deliver(1 + 49_152, "2");
    assert_eq!(session.sent(), [v5::Pubrel::new_success(id).into()]);
    session.confirm_progress();
    assert_eq!(session.sent_id(), id);
}

#[test]
fn failed_send_is_resent_under_its_sequence_and_a_duplicate_is_not() {
    let mut session = session();
    let id = Pid::default();
    let publish = v5::Publish::new(QosPid::Level2(id), "t".try_into().unwrap(), Bytes::new());
    session.receive(publish.clone());
    let first = session.take_commands();
    session.reply(Reply::SendFailed {
        producer: Id(2),
        sequence: Sequence(1),
        reason: SendFailure::Unavailable(ErrorCode::DiskFull),
    });
    session.receive(publish);
    assert_eq!((session.take_commands(), session.sent()), (Vec::new(), Vec::new()));
    session.advance(session.deadline().unwrap());
    assert_eq!((first.len(), session.take_commands()), (1, first));
    assert!(session.has_deferred_publishes());

    let outcomes = vec![OutcomeRun::from(SendAck::new(SendOutcome::Reached { inboxes: 1, full: 0 }, Id(9)))];
    session.reply(Reply::PublishAcks { producer: Id(2), first: Sequence(1), outcomes });
    assert_eq!(session.sent(), [v5::Pubrec::new_success(id).into()]);
    assert!(!session.has_deferred_publishes());
    session.receive(v5::Pubrel::new_success(id));
    assert_eq!(session.sent(), [], "after an early PUBCOMP, a failover would drop the next message with this id");
    session.confirm_progress();
    assert_eq!(session.sent(), [v5::Pubcomp::new_success(id).into()]);
}

/// Subscribes to a group, and returns the request id of its consumer's attach.
fn join_group(session: &mut MqttSession) -> RequestId {
    let request_id = |session: &mut MqttSession| {
        let [command] = &std::mem::take(&mut session.commands)[..] else { panic!("expected one command") };
        Command::decode(command).unwrap().0.request_id().unwrap()
    };
    let topics = vec![(GROUP.try_into().unwrap(), v5::SubscriptionOptions::new(QoS::Level2))];
    session.receive(v5::Subscribe::new(Pid::default(), topics));
    let subscribe = request_id(session);
    session.reply(Reply::SessionUpdated { request_id: subscribe, copied: Box::default() });
    request_id(session)
}

#[test]
fn unsubscribe_that_deletes_the_queue_of_a_starting_consumer_keeps_the_connection() {
    let mut session = session();
    let attached = Attached::queue(Id(9), 0, 1000);
    let request_id = join_group(&mut session);
    let link = attached.link;
    session.receive(v5::Unsubscribe::new(Pid::default(), vec![GROUP.try_into().unwrap()]));
    session.reply(Reply::Attached { request_id, attached });
    session.reply(Reply::ConsumerDetached(link));
    assert_eq!(session.ending, None);
}

#[test]
fn session_that_loses_its_server_is_not_told_that_its_queue_was_deleted() {
    let mut session = session();
    let attached = Attached::queue(Id(9), 0, 1000);
    let request_id = join_group(&mut session);
    let link = attached.link;
    session.reply(Reply::Attached { request_id, attached });
    session.reply(Reply::ConsumerDetached(link));
    session.reply(Reply::ConsumerDetached(ConsumerLink { consumer: Id(1), epoch: Epoch(1), connection: 0 }));
    assert_eq!(session.ending, Some(Ending::Failed(session_lost())));
}

#[test]
fn connection_uses_the_relay_and_the_log_in_turn() {
    let mut session = session();
    let publish = |qos_pid| v5::Publish::new(qos_pid, "t".try_into().unwrap(), Bytes::new());
    session.receive(publish(QosPid::Level0));
    assert!(session.take_offer().is_some());
    session.receive(publish(QosPid::Level1(Pid::default())));
    session.receive(publish(QosPid::Level0));
    assert!(session.take_offer().is_none() && session.take_commands().is_empty());
    session.on_offer_ended(1);
    assert!(session.take_offer().is_none(), "the stored publish has no outcome");
    assert_eq!(session.take_commands().len(), 1);

    let outcomes = vec![OutcomeRun::from(SendAck::new(SendOutcome::Reached { inboxes: 1, full: 0 }, Id(9)))];
    session.reply(Reply::PublishAcks { producer: Id(2), first: Sequence(1), outcomes });
    assert!(session.take_offer().is_some());
    session.on_offer_ended(0);
    assert_eq!(session.take_commands().len(), 1, "a declined publish is logged");
}

/// The settlements in `command`, which must stop the consumer 9 from getting more.
fn last_settlements(command: &Bytes) -> Vec<(u64, Settlement)> {
    let Command::Settle { consumer, settlements, prefetch, .. } = Command::decode(command).unwrap().0 else {
        panic!("expected settlements")
    };
    assert_eq!((consumer, prefetch.map(|it| it.prefetch)), (Id(9), Some(0)));
    settlements.into_iter().map(|(tags, settlement)| (tags.first.0, settlement)).collect()
}

/// A session that has left a group, with the packet id of the one message that it still holds.
fn former_member() -> (MqttSession, Pid) {
    let mut session = session();
    let request_id = join_group(&mut session);
    session.reply(Reply::Attached { request_id, attached: Attached::queue(Id(9), 0, 1000) });
    session.output().clear();
    session.outbound.window = 1;
    for (tag, qos) in [(1, "1"), (2, "2"), (3, "1")] {
        session.deliver_from(Some(Id(9)), "t", tag, qos);
    }
    let id = session.sent_id();
    session.receive(v5::Unsubscribe::new(Pid::default(), vec![GROUP.try_into().unwrap()]));
    session.deliver_from(Some(Id(9)), "t", 4, "1");
    assert_eq!(last_settlements(&session.take_acks()[0]), [2, 3, 4].map(|tag| (tag, Settlement::Return)));
    let [unsubscribe] = &session.take_commands()[..] else { panic!("the consumer must stay") };
    let request_id = Command::decode(unsubscribe).unwrap().0.request_id().unwrap();
    session.reply(Reply::SessionUpdated { request_id, copied: Box::default() });
    assert!(matches!(session.sent()[..], [Packet::Unsuback(_)]));
    (session, id)
}

#[test]
fn ack_counts_after_unsubscribing_and_subscribing_again() {
    let (mut session, id) = former_member();
    let request_id = join_group(&mut session);
    session.reply(Reply::Attached { request_id, attached: Attached::queue(Id(10), 0, 1000) });
    session.receive(v5::Puback::new_success(id));
    assert_eq!(last_settlements(&session.take_acks()[0]), [(1, Settlement::Ack)]);
    let [detach] = &session.take_commands()[..] else { panic!("expected one command") };
    assert!(matches!(Command::decode(detach).unwrap().0, Command::Detach { consumer: Id(9), .. }));
}

#[test]
fn ack_of_a_former_member_precedes_the_end_of_its_connection() {
    for ending in [Ending::Lost, Ending::Disconnected { publishes_will: false }] {
        let (mut session, id) = former_member();
        session.receive(v5::Puback::new_success(id));
        session.end(ending);
        assert_eq!(last_settlements(&session.close(restante_proto::Time(0), None)[0]), [(1, Settlement::Ack)]);
    }
}

#[test]
fn stopped_lease_is_returned_if_a_later_message_has_overtaken_its_claim() {
    // Before a QoS 2 job is sent, a claim command moves it from its queue into the session's inbox. The test covers a claim
    // that still waits because only one message may be in flight, and one that was submitted but has no reply yet.
    for (window, claims) in [(1, 0), (8, 1)] {
        let mut session = session();
        let request_id = join_group(&mut session);
        session.reply(Reply::Attached { request_id, attached: Attached::queue(Id(9), 0, 1000) });
        session.output().clear();
        session.outbound.window = window;
        session.deliver_from(Some(Id(9)), "t", 1, "2");
        session.deliver_from(Some(Id(9)), "t", 2, "1");
        session.sent_id();
        assert_eq!(session.take_commands().len(), claims);
        let tags = Tags { first: Tag(1), last: Tag(2) };
        session.reply(Reply::LeasesExpired { consumer: Id(9), tags, cancelled: true });
        let [command] = &session.take_acks()[..] else { panic!("expected one command") };
        let Command::Settle { settlements, .. } = Command::decode(command).unwrap().0 else {
            panic!("expected settlements")
        };
        assert_eq!(settlements, [(Tag(1).into(), Settlement::Return)], "the client's ack ends the lease that was sent");
    }
}

#[test]
fn last_member_keeps_its_connection_when_the_queue_is_deleted() {
    let (mut session, id) = former_member();
    session.reply(Reply::ConsumerDetached(Attached::queue(Id(9), 0, 1000).link));
    session.receive(v5::Puback::new_success(id));
    assert!(session.ending.is_none() && session.take_acks().is_empty());
}

#[test]
fn stored_message_under_sys_is_sent_only_if_it_is_the_state_of_a_bridge() {
    let mut session = session();
    let subscription =
        SessionSubscription { includes_parent: true, when_full: WhenFull::Skip, is_at_most_once: false, options: 1 };
    session.subscriptions.insert(Source::Topics(name("$SYS.>")), subscription);
    session.deliver_from(None, "$SYS.broker.version", 1, "1");
    assert!(session.sent().is_empty());
    session.deliver_from(None, "$SYS.broker.connection.edge.state", 2, "1");
    assert_eq!(session.sent().len(), 1);
}

/// Advances the session, and returns the request id of its only command.
fn only_request(session: &mut MqttSession) -> RequestId {
    session.advance(restante_runtime::now());
    let [command] = &session.take_commands()[..] else { panic!("expected one command") };
    Command::decode(command).unwrap().0.request_id().unwrap()
}

#[test]
fn replay_does_not_continue_behind_the_subscribe_that_restarts_it() {
    let mut session = session();
    session.replays.set(&name(">"), Some(name("t")));
    let topics = vec![("#".try_into().unwrap(), v5::SubscriptionOptions::new(QoS::Level2))];
    session.receive(v5::Subscribe::new(Pid::default(), topics));
    let request_id = only_request(&mut session);
    session.reply(Reply::SessionUpdated { request_id, copied: Box::default() });
    assert!(matches!(session.sent()[..], [Packet::Suback(_)]) && session.take_commands().is_empty());
}

#[test]
fn replay_with_too_many_unacked_steps_keeps_the_connection_and_is_retried() {
    let mut session = session();
    session.replays.set(&name(">"), Some(name("t")));
    let request_id = Some(only_request(&mut session));
    session.reply(Reply::Rejected { request_id, error_code: ErrorCode::TooManySubscriptions { limit: 1 } });
    assert_eq!(session.ending, None);
    only_request(&mut session);
}

fn user_property(name: &str, value: &str) -> Vec<v5::UserProperty> {
    vec![v5::UserProperty { name: name.into(), value: value.into() }]
}

#[test]
fn gap_is_reported_unless_its_message_only_fits_without_that() {
    for (max_packet_size, expected) in [(None, user_property("restante-missed", "7")), (Some(16), Vec::new())] {
        let mut session = session_with(&v5::ConnectProperties { max_packet_size, ..Default::default() });
        session.deliver_with_gap(None, "t", 1, "1", 7);
        let [Packet::Publish(publish)] = &session.sent()[..] else { panic!("expected one PUBLISH") };
        assert_eq!((&publish.properties.user_properties, publish.dup), (&expected, false));
    }
}

#[test]
fn publish_ack_counts_the_skipped_subscribers_if_the_client_allows_that() {
    let silent = v5::ConnectProperties { request_problem_info: Some(false), ..Default::default() };
    let small = v5::ConnectProperties { max_packet_size: Some(16), ..Default::default() };
    let count = user_property("restante-skipped", "2");
    for (properties, expected) in [(Default::default(), count), (silent, Vec::new()), (small, Vec::new())] {
        for qos_pid in [QosPid::Level1(Pid::default()), QosPid::Level2(Pid::default())] {
            let mut session = session_with(&properties);
            session.receive(v5::Publish::new(qos_pid, "t".try_into().unwrap(), Bytes::new()));
            assert_eq!(session.take_commands().len(), 1);
            let outcomes = vec![OutcomeRun::from(SendAck::new(SendOutcome::Reached { inboxes: 1, full: 2 }, Id(9)))];
            session.reply(Reply::PublishAcks { producer: Id(2), first: Sequence(1), outcomes });
            let found = match &session.sent()[..] {
                [Packet::Puback(ack)] => (ack.reason_code as u8, ack.properties.user_properties.clone()),
                [Packet::Pubrec(ack)] => (ack.reason_code as u8, ack.properties.user_properties.clone()),
                other => panic!("expected one ack, but got {other:?}"),
            };
            assert_eq!(found, (0, expected.clone()));
        }
    }
}
