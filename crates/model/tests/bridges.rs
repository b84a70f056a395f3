//! The ends of bridges, by example. Every entry is applied to both the state machine and the model.

#[expect(dead_code, reason = "only the tests of routing use all of it")]
#[path = "routing/fixture.rs"]
mod fixture;

use std::sync::Arc;

use restante_model::{Destination, Event, Response};
use restante_proto::bridge::{
    Advance, Bridge, BridgeChange, BridgeInfo, BridgeSource, BridgeTarget, Direction, Position,
};
use restante_proto::job::JobState;
use restante_proto::job::dependencies::{JobRef, JobTarget, OnFailure, Wait};
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::messaging::consumer::{Attach, ConsumerSource, Transport};
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::retention::Bookmark;
use restante_proto::messaging::sharing::{Address, LastValue, SendOptions, Target, WhenFull};
use restante_proto::queue::{LeaseStatus, Nack, QueueSetting, RetrySetting};
use restante_proto::request::command::{Command, decode_content, encode_content};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query};
use restante_proto::request::run::SendGroup;
use restante_proto::routing::{QueueDeclaration, RoutingChange};
use restante_proto::security::access::{AccessChange, AlsoDeleted, ListChange};
use restante_proto::security::auth::Actor;
use restante_proto::security::ownership::SharedObject;
use restante_proto::security::permission::Grants;
use restante_proto::{
    ErrorCode, Id, MessageId, NamespaceId, Offset, ProducerId, SendOutcome, SendRejection, Sequence, Time, Timestamp,
};

use self::fixture::{Log, name};

const END: &str = "$bridge/b";
const MISMATCH: SendOutcome = SendOutcome::Rejected(SendRejection::PositionMismatch);
const ADVANCED: SendOutcome = SendOutcome::Reached { inboxes: 0, full: 0 };

fn bookmark(after: u64) -> Bookmark {
    Bookmark { log: Id(7), after: Offset(after) }
}

fn topics() -> BridgeSource {
    BridgeSource::Topics(vec![name("a")])
}

fn jobs() -> BridgeSource {
    BridgeSource::Queue(name("jobs"))
}

impl Log {
    /// A cluster with the queue `jobs`.
    fn with_queue(settings: Vec<QueueSetting>) -> Self {
        let mut log = Self::new();
        log.operate(Operation::CreateQueue { queue: name("jobs"), settings }).unwrap();
        log
    }

    /// Creates the bridge `b`.
    fn put(&mut self, direction: Direction, source: BridgeSource) {
        let target = match &source {
            BridgeSource::Queue(queue) => BridgeTarget::Queue(queue.clone()),
            _ => BridgeTarget::Topics { strip: None, prefix: None },
        };
        let change = Box::new(BridgeChange::Put(Bridge::new(name("hub"), direction, source, target)));
        self.operate(Operation::Bridge { name: name("b"), change }).unwrap();
    }

    fn end(&self) -> &Destination {
        self.model.bridge_end(NamespaceId::DEFAULT, "b").unwrap()
    }

    fn buffered(&self) -> Vec<String> {
        let payloads = self.end().messages.values().map(|it| decode_content(&it.message.content).unwrap().1);
        payloads.map(|payload| String::from_utf8_lossy(&payload).into_owned()).collect()
    }

    fn attach(&mut self) {
        let source = ConsumerSource::Inbox { registration: None };
        let attach = Attach::new(self.request_id(), END, source, Transport::Push("a"), 10);
        assert!(matches!(self.request(&attach.at(self.end().inbox.epoch)), Ok(Response::Attached(_))));
    }

    fn ask(&self, query: &Query) -> Answer {
        self.state.answer(&Grants::unrestricted(NamespaceId::DEFAULT), query, Time(0), usize::MAX).unwrap().0
    }

    fn info(&self) -> BridgeInfo {
        let Answer::Bridge(info) = self.ask(&Query::Bridge(name("b"))) else { panic!("another answer") };
        *info
    }

    fn job_state(&self, id: MessageId) -> JobState {
        let Answer::Job(job) = self.ask(&Query::Job { queue: name("jobs"), id }) else { panic!("another answer") };
        job.state
    }

    fn producer(&mut self, sender: &str) -> ProducerId {
        match self.operate(Operation::OpenProducer { name: name(sender) }) {
            Ok(Outcome::ProducerOpened { producer, .. }) => producer,
            other => panic!("{other:?}"),
        }
    }

    /// Sends anonymously, and returns the message's id.
    fn submit(&mut self, to: Target<'_>, options: SendOptions, payload: &str) -> MessageId {
        let producer = self.producer(ANONYMOUS);
        let outcome = self.send(producer, to, options, &[], payload).unwrap();
        assert!(!matches!(outcome, SendOutcome::Rejected(_)), "{outcome:?}");
        Id::at(self.model.applied, 0)
    }

    fn add_job(&mut self, payload: &str) -> MessageId {
        self.submit(Target::Queue("jobs"), SendOptions::default(), payload)
    }

    fn add_dependent(&mut self, id: MessageId) -> MessageId {
        let depends_on = vec![JobRef { queue: name("jobs"), id }];
        let wait = Wait { depends_on, expects: 0, timeout_ms: 1000, on_failure: OnFailure::Fail, is_barrier: false };
        let job = JobTarget { wait: Some(wait), ..JobTarget::new(name("jobs")) };
        self.submit(Target::Job(Arc::new(job)), SendOptions::default(), "dependent")
    }

    fn advance(&mut self, producer: ProducerId, from: Option<u64>, to: u64) -> SendOutcome {
        let to = Position { bookmark: bookmark(to), newest: Timestamp(0), repeats_until: Timestamp(0) };
        self.send_plain(producer, Target::Position(Arc::new(Advance { from: from.map(bookmark), to })), "").unwrap()
    }

    /// Sends one run to `jobs`.
    fn send_run(&mut self, producer: ProducerId, payloads: &[&str]) -> Vec<SendOutcome> {
        let contents = Vec::from_iter(payloads.iter().map(|it| encode_content(&Vec::new(), it.as_bytes())));
        let sizes = contents.iter().map(|content| content.len() as u32).collect();
        let group = SendGroup { to: Target::Queue("jobs"), count: payloads.len() as u32, options: None, keys: vec![] };
        let confirmed = self.model.producers[&producer].last;
        let sequence = Sequence(confirmed.0 + 1);
        let send = Command::SendBatch { producer, sequence, confirmed, groups: vec![group], sizes };
        let events = self.apply(&send, &contents.concat()).into_iter();
        events.filter_map(|event| if let Event::Sent { result, .. } = event { result.ok() } else { None }).collect()
    }

    /// Applies a change as an administrator.
    fn change_access(&mut self, change: AccessChange) -> Result<Outcome, ErrorCode> {
        self.actor = Actor::default();
        self.operate(Operation::Access(change))
    }

    /// Creates a user with the role `app`, and acts as that from now on.
    fn log_in(&mut self, user: &str) {
        self.change_access(AccessChange::CreateUser { user: name(user), roles: vec![name("app")] }).unwrap();
        self.actor.subject = Some(self.model.stored_user(NamespaceId::DEFAULT, &name(user)));
    }
}

#[test]
fn nothing_passes_a_rejected_message() {
    let mut log = Log::with_queue(vec![QueueSetting::MaxBytes(Some(900))]);
    log.put(Direction::Inbound, jobs());
    let producer = log.producer(END);
    assert_eq!(log.send_run(producer, &["early"]), [MISMATCH]);
    assert_eq!(log.advance(producer, None, 0), ADVANCED);
    let full = SendOutcome::Rejected(SendRejection::QueueFull);
    assert_eq!(
        log.send_run(producer, &["1", &"2".repeat(500), "3"]),
        [SendOutcome::Accepted(Offset(1)), full, MISMATCH]
    );
    log.restart();
    assert_eq!(log.send_run(producer, &["4"]), [MISMATCH]);
    assert_eq!(log.info().position.unwrap().bookmark, bookmark(1));

    assert_eq!(log.advance(producer, Some(1), 1), ADVANCED);
    assert_eq!(log.send_run(producer, &[&"2".repeat(900)]), [SendOutcome::Rejected(SendRejection::LargerThanQueue)]);
    assert_eq!(log.advance(producer, Some(1), 2), ADVANCED);
    log.send_run(producer, &["3"]);
    assert_eq!(log.payloads("jobs"), ["1", "3"]);
    assert_eq!(log.info().position.unwrap().bookmark, bookmark(3));
}

#[test]
fn two_producers_never_store_one_offset_twice() {
    let mut log = Log::with_queue(vec![]);
    log.put(Direction::Inbound, jobs());
    let [old, new] = [(); 2].map(|()| log.producer(END));
    log.advance(old, None, 0);
    log.send_run(old, &["1"]);
    assert_eq!(log.advance(new, Some(0), 0), MISMATCH, "the position has moved since it was read");
    assert_eq!(log.send_run(old, &["2"]), [SendOutcome::Accepted(Offset(2))]);
    assert_eq!(log.advance(new, Some(2), 2), ADVANCED);
    assert_eq!(log.send_run(old, &["3"]), [MISMATCH]);
    log.send_run(new, &["3"]);
    assert_eq!(log.payloads("jobs"), ["1", "2", "3"]);
}

#[test]
fn forwarded_job_never_shows_as_succeeded() {
    let mut log = Log::with_queue(vec![QueueSetting::ResultTtlMs(Some(60_000))]);
    log.put(Direction::Outbound, jobs());
    let job = log.add_job("1");
    assert_eq!(log.job_state(job), JobState::Ready, "a bridge that is not connected takes nothing");
    log.attach();
    assert_eq!(log.buffered(), ["1"]);
    let Destination { id: registration, inbox, end: up_to, .. } = log.end().clone();
    let ack = Command::Ack { registration, epoch: inbox.epoch, up_to, ranges: vec![], request_id: None, name: None };
    log.apply(&ack, &[]);
    log.restart();
    assert_eq!(log.job_state(job), JobState::Forwarded);
    assert_eq!((log.queue("jobs").counters.forwarded, log.queue("jobs").counters.acked), (1, 0));
    let dependent = log.add_dependent(job);
    assert_eq!(log.job_state(dependent), JobState::DeadLettered);
}

#[test]
fn jobs_with_dependents_stay_and_hold_up_no_others() {
    let mut log = Log::with_queue(vec![]);
    log.put(Direction::Outbound, jobs());
    let awaited = log.add_job("awaited");
    let dependent = log.add_dependent(awaited);
    log.add_job("free");
    log.attach();
    assert_eq!(log.buffered(), ["free"]);
    log.wait(24 * 3_600_000);
    assert_eq!([awaited, dependent].map(|id| log.job_state(id)), [JobState::Ready, JobState::Waiting]);
}

#[test]
fn exclusive_queue_feeds_no_bridge() {
    let mut log = Log::new();
    log.put(Direction::Outbound, jobs());
    log.attach();
    let connection = Some(log.connect());
    let declaration = QueueDeclaration { exclusive: true, ..QueueDeclaration::default() };
    log.change(connection, RoutingChange::DeclareQueue { name: name("jobs"), declaration }).unwrap();
    log.add_job("private");
    assert_eq!(log.payloads("jobs"), ["private"]);
}

#[test]
fn queue_feeds_its_bridge_again_when_the_buffer_has_room_or_the_owner_its_permission() {
    let mut log = Log::with_queue(vec![]);
    log.log_in("alice");
    let target = BridgeTarget::Queue(name("jobs"));
    let bridge = Bridge { max_bytes: Some(1), ..Bridge::new(name("hub"), Direction::Outbound, jobs(), target) };
    log.operate(Operation::Bridge { name: name("b"), change: Box::new(BridgeChange::Put(bridge)) }).unwrap();
    log.attach();
    log.submit(Target::Queue("jobs"), SendOptions { ttl_ms: 10, ..SendOptions::default() }, "1");
    log.add_job("2");
    log.add_job("3");
    log.wait(10);
    assert_eq!(log.buffered(), ["2"]);
    let set_roles = |roles| AccessChange::UpdateUser {
        user: name("alice"),
        roles: Some(ListChange::Replace(roles)),
        disabled: None,
    };
    log.change_access(set_roles(vec![])).unwrap();
    log.operate(Operation::Purge(Address::Inbox(name(END)))).unwrap();
    log.wait(0);
    assert!(log.buffered().is_empty());
    log.change_access(set_roles(vec![name("app")])).unwrap();
    assert_eq!(log.buffered(), ["3"]);
}

#[test]
fn outages_spend_no_attempts() {
    let mut log = Log::new();
    log.put(Direction::Outbound, topics());
    let settings = vec![RetrySetting::MaxAttempts(Some(1))];
    log.operate(Operation::UpdateInboxRetry { client: name(END), settings }).unwrap();
    log.submit(Target::Topic("a"), SendOptions::default(), "1");
    (0..3).for_each(|_| log.attach());
    assert_eq!(log.buffered(), ["1"]);
}

#[test]
fn redriven_deletion_of_a_last_value_is_still_a_deletion() {
    let mut log = Log::new();
    log.submit(Target::Topic("a"), SendOptions { last_value: Some(LastValue::Set), ..SendOptions::default() }, "old");
    log.put(Direction::Outbound, topics());
    log.operate(Operation::DeleteLastValues { filter: name("a") }).unwrap();
    let Destination { id: registration, inbox, .. } = log.end().clone();
    let nack = Nack::DeadLetter { reason: "refused".into() };
    log.operate(Operation::NackInbox { client: name(END), registration, epoch: inbox.epoch, offset: Offset(1), nack })
        .unwrap();
    log.operate(Operation::Redrive { queue: name("$bridge/b.inbox.dlq"), to: None, from: Offset(0), up_to: None })
        .unwrap();
    let runs = log.state.backlog(registration, Offset(2), 1, usize::MAX).unwrap();
    assert!(runs[0].deliveries.iter().next().unwrap().history.unwrap().is_cleared);
}

#[test]
fn dead_letter_without_room_keeps_its_place_in_the_buffer() {
    let attempt = |quota| {
        let mut log = Log::new();
        log.put(Direction::Outbound, topics());
        log.submit(Target::Topic("a"), SendOptions::default(), "1");
        log.submit(Target::Topic("a"), SendOptions::default(), "2");
        log.operate(Operation::UpdateQuotas(vec![ClusterQuota::StorageBytes(Some(quota))])).unwrap();
        let Destination { id: registration, inbox, .. } = log.end().clone();
        let nack = Nack::DeadLetter { reason: "refused ".repeat(30) };
        let offset = Offset(1);
        match log.operate(Operation::NackInbox { client: name(END), registration, epoch: inbox.epoch, offset, nack }) {
            Err(ErrorCode::ShareExceeded(_)) => assert_eq!(log.buffered(), ["1", "2"]),
            result => assert_eq!(result, Ok(Outcome::Nacked(LeaseStatus::DeadLettered)), "with {quota} bytes"),
        }
        log.buffered().len()
    };
    // The steps are smaller than the reason, so at some quota only the reason does not fit.
    let left = Vec::from_iter((1000..10_000).step_by(200).map(attempt));
    assert!(left.contains(&1) && left.contains(&2), "the quotas must lie on both sides of the limit");
}

#[test]
fn only_the_feed_fills_a_buffer() {
    let mut log = Log::new();
    log.put(Direction::Outbound, topics());
    let producer = log.producer(ANONYMOUS);
    assert_eq!(
        log.send_plain(producer, Target::Client(END), "1"),
        Ok(SendOutcome::Rejected(SendRejection::NoSuchClient))
    );
    assert_eq!(log.send_plain(producer, Target::Broadcast, "2"), Ok(SendOutcome::Reached { inboxes: 0, full: 0 }));
    let subscribe =
        Operation::Subscribe { subscriber: Address::Inbox(name(END)), filter: name("b"), when_full: WhenFull::Skip };
    assert!(matches!(log.operate(subscribe), Err(ErrorCode::InvalidSetting(_))));
}

#[test]
fn names_of_ends_are_reserved() {
    let register = Operation::Register { name: name("$bridge/new"), server: name("a") };
    assert_eq!(Log::new().operate(register), Err(ErrorCode::ReservedName));
}

#[test]
fn bridge_of_a_deleted_user_keeps_its_backlog_and_can_be_handed_over() {
    let mut log = Log::new();
    log.log_in("alice");
    log.put(Direction::Outbound, topics());
    log.log_in("bob");
    assert_eq!(log.operate(Operation::Purge(Address::Inbox(name(END)))), Err(ErrorCode::NotOwner));
    log.submit(Target::Topic("a"), SendOptions::default(), "1");
    let also = AlsoDeleted { objects: true, delayed_messages: false };
    log.change_access(AccessChange::DeleteUser { user: name("alice"), also }).unwrap();
    let before = log.state.active_bridges();
    let objects = vec![SharedObject::Bridge(name("b"))];
    log.change_access(AccessChange::HandOver { from: name("alice"), to: name("bob"), objects }).unwrap();
    assert_ne!(log.state.active_bridges(), before, "the leader must run it for the new owner");
    log.restart();
    log.submit(Target::Topic("a"), SendOptions::default(), "2");
    assert_eq!(log.buffered(), ["1", "2"]);
    assert_eq!(log.info().owner, Some(name("bob")));
}

/// `differential.rs` checks many more.
#[test]
fn sampled_histories_with_bridges_match_the_model() {
    for mix in 0..4 {
        restante_model::differential::check_bridges(mix, &Vec::from_iter((mix * 1000..).take(100)));
    }
}
