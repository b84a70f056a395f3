//! The native protocol.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use restante_proto::bridge::{Advance, Bridge, BridgeChange, BridgeSource, BridgeTarget, Direction, Position};
use restante_proto::job::declaration::{Announcement, ReleaseChange, ReleaseName};
use restante_proto::job::dependencies::{JobRef, JobTarget, Wait};
use restante_proto::job::schedule::{Schedule, ScheduleStep, Timing};
use restante_proto::job::search::{JobAction, JobChange, JobFilter, JobSearch};
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::limits::usage::{Resource, UsageQuery};
use restante_proto::messaging::consumer::{Attach, ConsumerLabel, ConsumerLink, ConsumerSource, Transport};
use restante_proto::messaging::retention::{Bookmark, OpenCursor, Start};
use restante_proto::messaging::session::{Replay, SessionChange, SessionSubscription, Source};
use restante_proto::messaging::sharing::{
    AckAndSend, Address, Delivered, InboxSettings, ResultHeader, SendOptions, Target, WhenFull,
};
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::monitoring::history::Subject;
use restante_proto::monitoring::overview::{Listing, OverviewQuery, Sort};
use restante_proto::queue::controls::PauseTarget;
use restante_proto::queue::{Nack, QueueSetting, RetrySetting, Settlement};
use restante_proto::request::command::{Command, REPLY_TO, encode_content};
use restante_proto::request::operation::{MembershipChange, Operation};
use restante_proto::request::query::Query;
use restante_proto::request::samples;
use restante_proto::routing::{ConnectionLabel, RoutingChange, RoutingQuery, headers};
use restante_proto::security::access::{AccessChange, AccessQuery, AlsoDeleted, ListChange, NamespaceQuota, TokenKind};
use restante_proto::security::auth::{Actor, AuthFailure, Credentials, Secret, TokenHash};
use restante_proto::security::permission::Permission;
use restante_proto::wire::client::{Reply, Request, StatusDetail};
use restante_proto::{
    CLIENT_MAGIC, CLIENT_VERSIONS, Epoch, ErrorCode, FeatureLevel, Id, Name, Offset, RequestId, SendOutcome, Sequence,
    Tag, Time, Timestamp,
};
use serde::Deserialize;

use super::fixture::{Fixture, SECRET, Server};
use super::{CLUSTER_ADMIN, Outcome, Rule, Who, needs, violations};
use crate::support::raw::Raw;

/// The request id of the command that follows one without a reply of its own.
const FENCE: RequestId = 1;

#[derive(Debug)]
enum Input<'a> {
    Command(Command<'a>, Vec<u8>),
    Request(Request),
}

/// The names and ids of a fixture, in the protocol's types.
struct Names {
    client: Name,
    device: Name,
    queue: Name,
    target: Name,
    topic: Name,
    cursor: Name,
    schedule: Name,
    bridge: Name,
    exchange: Name,
    user: Name,
    role: Name,
    namespace: Name,
    new: Name,
    nowhere: Name,
    /// A presence cursor from before the fixture was created.
    presence: u64,
    /// Differs between attempts, because a repeated request id gets the first result.
    request_id: RequestId,
}

impl Names {
    fn of(fixture: &Fixture, presence: u64) -> Self {
        let name = |placeholder| Name::new(&fixture.fill(placeholder)).expect("a name");
        Self {
            client: name("{name}"),
            device: name("{device}"),
            queue: name("{queue}"),
            target: name("{target}"),
            topic: name("{topic}"),
            cursor: name("{cursor}"),
            schedule: name("{schedule}"),
            bridge: name("{bridge}"),
            exchange: name("{exchange}"),
            user: name("{user}"),
            role: name("{role}"),
            namespace: name("{namespace}"),
            new: name("{new}"),
            nowhere: name("{server}"),
            presence,
            request_id: rand::random::<u64>().max(2).into(),
        }
    }

    fn job(&self, fixture: &Fixture) -> JobRef {
        JobRef { queue: self.queue.clone(), id: Id(fixture.job) }
    }

    fn open_cursor(&self, fixture: &Fixture) -> OpenCursor {
        OpenCursor { topic: self.topic.clone(), name: self.cursor.clone(), epoch: Epoch(fixture.cursor_epoch) }
    }
}

fn internal() -> Rule {
    Rule { is_internal: true, ..Rule::default() }
}

fn consumer_of(fixture: &Fixture) -> Id {
    Id(fixture.consumer())
}

#[rustfmt::skip]
fn commands<'a>(fixture: &'a Fixture, names: &'a Names) -> Vec<(Input<'a>, Rule)> {
    let name = &*names.client;
    let queue = &*names.queue;
    let topic = &*names.topic;
    let server = &*fixture.server;
    let request_id = names.request_id;
    let producer = Id(fixture.producer);
    let registration = Id(fixture.registration);
    let epoch = Epoch(fixture.epoch);
    let consumer = consumer_of(fixture);
    let sequence = Sequence(1);
    let confirmed = Sequence(0);
    let started = Tag(0);
    let send = |to| Command::SendWithOptions { producer, sequence, confirmed, to, options: SendOptions::default() };
    let ack_and_send = |ack| {
        let result = ResultHeader { to: Address::Queue(names.target.clone()), options: SendOptions::default(), content_bytes: 1 };
        send(Target::AckAndSend(Arc::new(AckAndSend { ack, results: vec![result] })))
    };
    let sends = [
        (Command::Send { producer, sequence, confirmed, to: name }, "manage client:{name}, send client:{name}"),
        (Command::plain_run(producer, sequence, confirmed, Target::Queue(queue), vec![1]), "manage client:{name}, send queue:{queue}"),
        (send(Target::Client(name)), "manage client:{name}, send client:{name}"),
        (send(Target::Clients(vec![name])), "manage client:{name}, send client:{name}"),
        (send(Target::Queue(queue)), "manage client:{name}, send queue:{queue}"),
        (send(Target::Topic(topic)), "manage client:{name}, publish topic:{topic}"),
        (send(Target::Exchange(&names.exchange)), "manage client:{name}, publish exchange:{exchange}"),
        (send(Target::Broadcast), "send client:*, manage client:{name}"),
        (ack_and_send(Delivered::Lease { consumer, tag: Tag(1) }), "manage client:{name}, consume queue:{queue}, send queue:{target}"),
        (ack_and_send(Delivered::Inbox { client: names.client.clone(), registration, epoch, offset: Offset(1) }), "manage client:{name}, consume client:{name}, send queue:{target}"),
        (ack_and_send(Delivered::Cursor { cursor: names.open_cursor(fixture), offset: Offset(1) }), "manage client:{name}, subscribe topic:{topic}, send queue:{target}"),
    ];
    let with_reply_to = encode_content(&vec![(REPLY_TO.to_owned(), "elsewhere".to_owned())], b"").to_vec();
    let keys = encode_content(&vec![(headers::ROUTING_KEY.into(), queue.into()), (headers::COPY_KEY.into(), names.target.to_string())], b"").to_vec();
    let by_keys = Command::plain_run(producer, sequence, confirmed, Target::Exchange(""), vec![keys.len() as u32]);
    let by_keys = (Input::Command(by_keys, keys), needs("manage client:{name}, send queue:{queue}, send queue:{target}"));
    let wait = Some(Wait { depends_on: vec![names.job(fixture)], ..Wait::default() });
    let dependent = send(Target::Job(Arc::new(JobTarget { wait, ..JobTarget::new(names.target.clone()) })));
    let dependent = (Input::Command(dependent, vec![0]), needs("manage client:{name}, send queue:{target}, send queue:{queue}").unless("consume queue:{queue}"));
    let bookmark = Bookmark { log: Id(1), after: Offset(0) };
    let advance = Advance { from: None, to: Position { bookmark, newest: Timestamp(0), repeats_until: Timestamp(0) } };
    // Only the end of a bridge has a position.
    let advance = (Input::Command(send(Target::Position(advance.into())), encode_content(&Vec::new(), b"").to_vec()), needs("manage client:{name}").may_fail());
    let reply_to = (Input::Command(send(Target::Queue(queue)), with_reply_to), needs("manage client:{name}, send queue:{queue}, send client:elsewhere"));
    let manage = || needs("manage client:{name}");
    let subscribe = || needs("manage client:{name}, subscribe topic:{topic}");
    let subscription = SessionSubscription { includes_parent: false, when_full: WhenFull::Skip, is_at_most_once: false, options: 0 };
    let subscribe_session = |source| Command::UpdateSession { request_id, producer, change: SessionChange::Subscribe { source, subscription, replay: Replay::Never } };
    let others = [
        (samples::register(request_id, &names.new, server), needs("manage client:{new}")),
        (samples::deregister(request_id, name, Some(registration)), manage()),
        (samples::open_producer(request_id, name), manage()),
        (Operation::CloseProducer { producer }.command(request_id), needs("").owned()),
        (Command::Confirm { producer, confirmed }, needs("").owned()),
        (Command::CollectReceipts { producer, up_to: 0 }, needs("").owned()),
        (Attach::inbox(request_id, name, server, 1).at(epoch), needs("consume client:{name}")),
        (Command::Ack { registration, epoch, up_to: Offset(1), ranges: Vec::new(), request_id: None, name: None }, needs("consume client:{name}").owned().silent()),
        (Command::Detach { request_id, consumer: registration, epoch, delivered: None }, needs("").owned()),
        (samples::subscribe(request_id, name, topic, WhenFull::Skip), subscribe()),
        (samples::unsubscribe(request_id, name, topic), manage()),
        (samples::set_inbox(request_id, name, InboxSettings { retain_messages: 1, ..InboxSettings::default() }), manage()),
        (samples::create_topic(request_id, &names.new), needs("manage topic:{new}")),
        (samples::delete_topic(request_id, topic), needs("manage topic:{topic}")),
        (Operation::ReadClock.command(request_id), needs("")),
        (Command::Attach(Attach::new(request_id, queue, ConsumerSource::Queue { lease_ms: None, reports_starts: false, shares_process: false, confirms_stops: false, label: ConsumerLabel::default() }, Transport::Push(server), 1)), needs("consume queue:{queue}")),
        (Command::Settle { request_id, consumer, started, settlements: vec![(Tag(1).into(), Settlement::Ack)], prefetch: None }, needs("consume queue:{queue}").owned()),
        (Command::Detach { request_id, consumer, epoch: Epoch(0), delivered: Some(started.0) }, needs("").owned()),
        (Attach::new(request_id, &names.new, ConsumerSource::Session { is_clean: true, expiry_ms: None, will: None }, Transport::Push(server), 1).at(Epoch(0)), needs("manage client:{new}, consume client:{new}")),
        (Attach::cursor(request_id, topic, names.cursor.clone(), Start::Earliest).at(Epoch(fixture.cursor_epoch)), needs("subscribe topic:{topic}").owned()),
        // The fixture's producer belongs to no session. `mqtt::users_have_the_same_permissions_as_elsewhere` has one.
        (subscribe_session(Source::Topics(names.topic.clone())), needs("subscribe topic:{topic}").may_fail()),
        (subscribe_session(Source::Queue(names.queue.clone())), needs("consume queue:{queue}").may_fail()),
    ];
    let servers_only = [
        Command::Join { server, address: "a:1", disk: request_id },
        Command::Tick,
        Command::ConsumerLost { link: ConsumerLink { consumer: registration, epoch, connection: 0 }, server, closed_by_client: false },
        Operation::Membership(MembershipChange::AddServer { server: server.parse().expect("a name"), address: "a:1".into() }).command(request_id),
        Operation::Membership(MembershipChange::RemoveServer { server: server.parse().expect("a name"), force: false }).command(request_id),
        Operation::AssignServer { name: name.parse().expect("a name"), server: server.parse().expect("a name"), instead_of: None }.command(request_id),
        Command::ReassignClients { from: server, to: Vec::new(), until: Time(0) },
        Attach::new(request_id, name, ConsumerSource::Inbox { registration: None }, Transport::Poll, 1).at(epoch),
        Command::Ack { registration, epoch, up_to: Offset(1), ranges: Vec::new(), request_id: Some(request_id), name: Some(name) },
        Operation::Membership(MembershipChange::SetDrained { server: server.parse().expect("a name"), drained: true }).command(request_id),
        Command::DeclareFeatureLevel { supported: FeatureLevel::INITIAL },
        Command::DeclareZone { zone: None },
        Command::DeclareKey([0; 32]),
        Command::RaiseFeatureLevel { level: FeatureLevel::INITIAL },
        Command::Receive { request_id, queue, max_messages: 1, max_bytes: 1, lease_ms: None, label: ConsumerLabel::default(), connection: None },
        Command::TierMessages { log: Id(1), object: restante_proto::messaging::retention::TieredObject { first: Offset(1), last: Offset(1), nonce: 0 } },
        Command::AdvanceSchedule(ScheduleStep { schedule: Id(1), revision: 0, missed: None, occurrences: Vec::new(), next: None }),
        Command::ActAs(Actor::default()),
        Command::DenySends { producer, sequence, confirmed, count: 1, rejection: restante_proto::SendRejection::PermissionDenied },
    ];
    let sends = sends.map(|(command, permissions)| (Input::Command(command, vec![0]), needs(permissions).owned()));
    let others = others.into_iter().chain(servers_only.map(|command| (command, internal())));
    sends.into_iter().chain([reply_to, dependent, by_keys, advance]).chain(others.map(|(command, rule)| (Input::Command(command, Vec::new()), rule))).collect()
}

#[rustfmt::skip]
fn operations<'a>(fixture: &'a Fixture, names: &'a Names) -> Vec<(Input<'a>, Rule)> {
    let client = || names.client.clone();
    let queue = || names.queue.clone();
    let topic = || names.topic.clone();
    let cursor = || names.cursor.clone();
    let user = || names.user.clone();
    let role = || names.role.clone();
    let namespace = || names.namespace.clone();
    let new = || names.new.clone();
    let manage = || needs("manage queue:{queue}");
    let manage_topic = || needs("manage topic:{topic}");
    let subscribe = || needs("subscribe topic:{topic}");
    let admin = || needs("admin");
    let cluster_admin = || needs(CLUSTER_ADMIN);
    let to_target = || RetrySetting::DeadLetterQueue(Some(names.target.clone()));
    let move_to_target = || needs("manage queue:{queue}, consume queue:{queue}, send queue:{target}");
    let registration = Id(fixture.registration);
    let epoch = Epoch(fixture.epoch);
    let hash = TokenHash([9; 32]);
    let schedule = || names.schedule.clone();
    let on_bridge = |name: Name, change| Operation::Bridge { name, change: Box::new(change) };
    let outbound = Bridge::new(Name::new("hub").expect("a name"), Direction::Outbound, BridgeSource::Queue(queue()), BridgeTarget::Queue(queue()));
    let end = Name::new(&format!("{}@1", names.new)).expect("a name");
    let rarely = |to| Box::new(Schedule::new(Timing::Interval { every_ms: 300_000_000_000 }, to, ""));
    let operations = [
        (Operation::CreateQueue { queue: new(), settings: Vec::new() }, needs("manage queue:{new}")),
        (Operation::CreateQueue { queue: new(), settings: vec![QueueSetting::Retry(to_target())] }, needs("manage queue:{new}, consume queue:{new}, send queue:{target}")),
        (Operation::UpdateQueue { queue: queue(), settings: vec![QueueSetting::Paused(true)] }, manage()),
        (Operation::UpdateQueue { queue: queue(), settings: vec![QueueSetting::Retry(to_target())] }, move_to_target()),
        (Operation::DeleteQueue { queue: queue() }, manage()),
        (Operation::Routing { connection: None, change: Box::new(RoutingChange::PurgeQueue(queue())) }, manage()),
        (Operation::Routing { connection: None, change: Box::new(RoutingChange::OpenConnection { server: names.nowhere.clone(), label: ConnectionLabel::default() }) }, internal()),
        (Operation::Purge(Address::Queue(queue())), manage()),
        (Operation::Purge(Address::Inbox(client())), needs("manage client:{name}")),
        (Operation::Purge(Address::Topic(topic())), manage_topic()),
        (Operation::DeleteMessage { queue: queue(), id: None, offset: Offset(2) }, manage()),
        (Operation::Redrive { queue: queue(), to: None, from: Offset(0), up_to: None }, manage()),
        (Operation::Redrive { queue: queue(), to: Some(names.target.clone()), from: Offset(0), up_to: None }, move_to_target()),
        (Operation::Subscribe { subscriber: Address::Queue(queue()), filter: topic(), when_full: WhenFull::Reject }, needs("manage queue:{queue}, subscribe topic:{topic}, manage topic:{topic}")),
        (Operation::SetSubscription { subscriber: Address::Queue(queue()), filter: topic(), when_full: Some(WhenFull::Reject) }, needs("manage queue:{queue}, subscribe topic:{topic}, manage topic:{topic}")),
        (Operation::SetSubscription { subscriber: Address::Queue(queue()), filter: topic(), when_full: None }, needs("manage queue:{queue}, subscribe topic:{topic}")),
        (Operation::Unsubscribe { subscriber: Address::Queue(queue()), filter: topic() }, manage()),
        (Operation::UpdateInboxRetry { client: client(), settings: vec![to_target()] }, needs("manage client:{name}, consume client:{name}, send queue:{target}")),
        (Operation::NackInbox { client: client(), registration, epoch, offset: Offset(1), nack: Nack::Release }, needs("consume client:{name}")),
        (Operation::EndSession { client: names.device.clone() }, needs("manage client:{device}")),
        (Operation::DeleteLastValues { filter: topic() }, manage_topic()),
        (Operation::SetRetention { topic: topic(), retention: None }, manage_topic()),
        (Operation::MoveCursor { topic: topic(), name: cursor(), to: Start::Latest }, subscribe().unless("manage topic:{topic}")),
        (Operation::CommitCursor { cursor: names.open_cursor(fixture), up_to: Offset(1), close: false }, subscribe().owned()),
        (Operation::DeleteCursor { topic: topic(), name: cursor() }, subscribe().unless("manage topic:{topic}")),
        (Operation::CancelScheduled { to: Address::Queue(queue()), id: None }, manage()),
        (Operation::CancelScheduled { to: Address::Broadcast, id: None }, needs("manage client:*")),
        (Operation::CancelJob { queue: queue(), job: Id(fixture.job) }, manage().unless("send queue:{queue}")),
        (Operation::ChangeJobs(Box::new(JobChange { queue: queue(), action: JobAction::Delete, jobs: vec![Id(fixture.job)], states: vec![], as_of: None })), manage()),
        (Operation::ChangeJobs(Box::new(JobChange { queue: queue(), action: JobAction::Requeue, jobs: vec![Id(fixture.job)], states: vec![], as_of: None })), manage()),
        (Operation::PauseJobs { queue: queue(), target: PauseTarget::Group("acme".to_owned()), paused: true }, manage()),
        (Operation::MuteProblem { queue: queue(), problem: None, muted: true, duration_ms: None }, manage()),
        (Operation::DisconnectConsumer { queue: queue(), consumer: consumer_of(fixture) }, manage()),
        (Operation::PauseQueue { queue: queue(), duration_ms: 3_600_000 }, needs("consume queue:{queue}")),
        (Operation::RunNow { queue: queue(), job: Some(Id(fixture.job)) }, manage()),
        (Operation::RunNow { queue: queue(), job: None }, manage()),
        (Operation::PutSchedule { name: new(), schedule: rarely(Address::Queue(queue())) }, needs("send queue:{queue}")),
        (Operation::PutSchedule { name: new(), schedule: rarely(Address::Topic(topic())) }, needs("publish topic:{topic}")),
        (Operation::PutSchedule { name: schedule(), schedule: rarely(Address::Queue(names.target.clone())) }, needs("send queue:{target}, manage queue:{queue}").checked_late()),
        (on_bridge(end, BridgeChange::OpenEnd(Some(outbound.feed()))), needs("manage client:$bridge/{new}@1, consume queue:{queue}")),
        (on_bridge(new(), BridgeChange::Put(outbound)), needs("manage client:$bridge/{new}, consume queue:{queue}")),
        (on_bridge(names.bridge.clone(), BridgeChange::Delete { force: true }), needs("manage client:$bridge/{bridge}").owned()),
        (Operation::PauseSchedule { name: schedule(), paused: true }, manage().checked_late()),
        (Operation::RunSchedule { name: schedule() }, manage().checked_late()),
        (Operation::DeleteSchedule { name: schedule() }, manage().checked_late()),
        (Operation::AnnounceRelease(Announcement { name: ReleaseName { application: None, release: new() }, queues: vec![queue()] }.into()), needs("send queue:{queue}").unless("consume queue:{queue}")),
        (Operation::ChangeRelease { release: Id(fixture.release), change: ReleaseChange::Queue { queue: queue(), settings: Vec::new(), defaults: Some(vec![QueueSetting::Retry(to_target())]) }.into() }, needs("manage queue:{queue}, consume queue:{queue}, send queue:{target}").owned()),
        (Operation::ChangeRelease { release: Id(fixture.release), change: ReleaseChange::Schedule { name: new(), schedule: rarely(Address::Queue(queue())) }.into() }, needs("send queue:{queue}").owned()),
        (Operation::ChangeRelease { release: Id(fixture.release), change: ReleaseChange::Delete.into() }, needs("").owned()),
        (Operation::TakeDigest, cluster_admin()),
(Operation::Resume, cluster_admin()),
        (Operation::UpdateQuotas(vec![ClusterQuota::IdempotencyWindowMs(60_000)]), cluster_admin()),
        (Operation::DeleteObjects { user: None, resource: Resource::Queues, key: None, as_of: None }, admin()),
    ];
    let imported = || restante_proto::request::samples::PASSWORD_HASHES[0].1.to_owned();
    let changes = [
        (AccessChange::ImportUser { user: new(), roles: Vec::new(), hash: imported() }, admin()),
        (AccessChange::ImportPassword { user: user(), hash: imported() }, admin()),
        (AccessChange::CreateUser { user: new(), roles: Vec::new() }, admin()),
        (AccessChange::UpdateUser { user: user(), roles: None, disabled: Some(true) }, admin()),
        (AccessChange::DeleteUser { user: user(), also: AlsoDeleted::default() }, admin()),
        (AccessChange::CreateRole { role: new(), permissions: Vec::new() }, admin()),
        (AccessChange::UpdateRole { role: role(), permissions: ListChange::Add(vec![Permission::Admin]) }, admin()),
        (AccessChange::DeleteRole { role: role() }, admin()),
        (AccessChange::HandOver { from: user(), to: "stranger".parse().expect("a name"), objects: Vec::new() }, admin()),
        (AccessChange::SetTopicCrossing { namespace: names.namespace.clone(), enabled: false }, cluster_admin()),
        (AccessChange::RevokeToken { token: fixture.token_id.parse().expect("an id") }, admin()),
        (AccessChange::CreateNamespace { namespace: new(), quotas: Vec::new() }, cluster_admin()),
        (AccessChange::UpdateNamespace { namespace: namespace(), quotas: vec![NamespaceQuota::Connections(Some(1))] }, cluster_admin()),
        (AccessChange::DeleteNamespace { namespace: namespace(), with_contents: true }, cluster_admin()),
        (AccessChange::SetPasswordHash { user: user(), hash: Some("x".to_owned()) }, internal()),
        (AccessChange::AddToken { hash, kind: TokenKind::Api { user: user(), description: String::new() }, expires_at: None }, internal()),
        (AccessChange::InstallAdminToken { hash }, internal()),
    ];
    let all = operations.into_iter().chain(changes.map(|(change, rule)| (Operation::Access(change), rule)));
    all.map(|(operation, rule)| (Input::Command(Command::Operate { request_id: names.request_id, operation }, Vec::new()), rule)).collect()
}

#[rustfmt::skip]
fn requests<'a>(fixture: &'a Fixture, names: &'a Names) -> Vec<(Input<'a>, Rule)> {
    let client = || names.client.clone();
    let queue = || names.queue.clone();
    let topic = || names.topic.clone();
    let user = || names.user.clone();
    let monitor_client = || needs("monitor client:{name}");
    let monitor_queue = || needs("monitor queue:{queue}");
    let monitor_topic = || needs("monitor topic:{topic}");
    let admin = || needs("admin");
    let cluster_admin = || needs(CLUSTER_ADMIN);
    let monitor = || needs("monitor cluster");
    let request_id = names.request_id;
    let limit = 500;
    let server = || names.nowhere.clone();
    let requests = [
        (Request::Ping(7), needs("")),
        (Request::Flush, needs("")),
        (Request::Status { request_id, detail: StatusDetail::default() }, monitor()),
        (Request::Cluster { request_id, digest: false }, monitor()),
        (Request::ChangeMembership { request_id, change: MembershipChange::AddServer { server: server(), address: "not an address".to_owned() } }, cluster_admin().may_fail()),
        (Request::ChangeMembership { request_id, change: MembershipChange::RemoveServer { server: server(), force: false } }, cluster_admin().may_fail()),
        (Request::ChangeMembership { request_id, change: MembershipChange::SetDrained { server: server(), drained: true } }, cluster_admin().may_fail()),
        (Request::TransferLeadership { request_id, server: server() }, cluster_admin().may_fail()),
        (Request::Backup { request_id }, cluster_admin()),
        // Only the connection that has started a backup can read it.
        (Request::ReadBackup { request_id, backup: request_id, offset: 0 }, needs("").may_fail()),
        (Request::SetPassword { request_id, user: user(), password: Some(Secret::new("correct horse")) }, admin()),
        (Request::CreateToken { request_id, user: user(), token: Secret::token(rand::random()), description: String::new(), expires_at: None }, admin()),
    ];
    let queries = [
        (Query::Clients { after: None, limit }, monitor_client().lists("{name}")),
        (Query::Presence { since: Some(names.presence) }, monitor_client().lists("{name}")),
        (Query::Backlog { client: client(), after: Offset(0), limit }, needs("consume client:{name}")),
        (Query::Retained { client: client(), after: Offset(0), limit }, needs("consume client:{name}")),
        (Query::Sessions { after: None, limit }, needs("monitor client:{device}").lists("{device}")),
        (Query::LastValues { branch: Name::filter(">").expect("a filter"), recursive: false, after: None, limit }, monitor_topic().lists("{topic}")),
        (Query::LastValue(topic()), needs("subscribe topic:{topic}")),
        (Query::Topics { after: None, limit }, monitor_topic().lists("{topic}")),
        (Query::Subscribers { topic: topic(), after: None, limit }, monitor_topic()),
        (Query::Queues { after: None, limit }, monitor_queue().lists("{queue}")),
        (Query::Overview(OverviewQuery { name: Some(queue()), ..OverviewQuery::new(Listing::Queues, Sort::Age) }), monitor_queue().lists("{queue}")),
        (Query::History { subject: Subject::Queue(queue()), points: 1 }, monitor_queue()),
        (Query::History { subject: Subject::Cluster, points: 1 }, monitor()),
        (Query::Queue(queue()), monitor_queue()),
        (Query::Consumers { queue: queue(), after: None, limit }, monitor_queue()),
        (Query::Peek { queue: queue(), after: Offset(0), limit }, needs("consume queue:{queue}")),
        (Query::Inbox(client()), monitor_client()),
        (Query::Topic(topic()), monitor_topic()),
        (Query::Subscriptions { of: Address::Queue(queue()), after: None, limit }, monitor_queue()),
        (Query::Subscriptions { of: Address::Topic(topic()), after: None, limit }, monitor_topic()),
        (Query::Read { topic: topic(), start: Start::Earliest, cursor: None, limit }, needs("subscribe topic:{topic}")),
        (Query::Read { topic: topic(), start: Start::Earliest, cursor: Some(names.open_cursor(fixture)), limit }, needs("subscribe topic:{topic}").owned()),
        (Query::Cursors { topic: topic(), after: None, limit }, monitor_topic()),
        (Query::Cursor { topic: topic(), name: names.cursor.clone() }, monitor_topic()),
        (Query::Scheduled { to: None, after: None, limit }, needs("consume queue:{queue}").lists("{queue}")),
        (Query::Scheduled { to: Some(Address::Queue(queue())), after: None, limit }, needs("consume queue:{queue}")),
        (Query::Job { queue: queue(), id: Id(fixture.job) }, needs("send queue:{queue}").unless("consume queue:{queue}")),
        (Query::JobDetails(names.job(fixture)), needs("send queue:{queue}").unless("consume queue:{queue}")),
        (Query::JobQueues(Id(fixture.job)), needs("send queue:{queue}").unless("consume queue:{queue}").lists("{queue}")),
        (Query::Dependencies { job: names.job(fixture), from: 0, limit, with_results: true }, needs("send queue:{queue}").unless("consume queue:{queue}")),
        (Query::Jobs(Box::new(JobSearch { queue: queue(), filter: JobFilter::default(), from: None, limit })), needs("consume queue:{queue}")),
        (Query::Why(WhySubject::Queue(queue())), monitor_queue()),
        (Query::Why(WhySubject::Inbox(client())), monitor_client()),
        (Query::Why(WhySubject::Job(names.job(fixture))), needs("send queue:{queue}").unless("consume queue:{queue}")),
        (Query::Workers { after: Some((queue(), Id(0))), limit: 1 }, monitor_queue().lists("{queue}")),
        (Query::Tasks(queue()), monitor_queue()),
        (Query::LastWithKey { topic: topic(), key: "key".to_owned() }, needs("subscribe topic:{topic}")),
        (Query::Releases { after: None, limit }, needs("").owned()),
        (Query::Bridges { after: None, limit }, needs("monitor client:$bridge/{bridge}").lists("{bridge}")),
        (Query::Bridge(names.bridge.clone()), needs("monitor client:$bridge/{bridge}")),
        (Query::Why(WhySubject::Bridge(names.bridge.clone())), needs("monitor client:$bridge/{bridge}")),
        (Query::Remotes, needs("")),
        (Query::Schedules { after: None, limit }, monitor_queue().lists("{schedule}")),
        (Query::Schedule(names.schedule.clone()), monitor_queue().checked_late()),
        (Query::Schedule(names.schedule.clone()), needs("manage queue:{queue}").lists(SECRET)),
        (Query::Routing(Box::new(RoutingQuery::Exchanges { after: None, limit })), needs("monitor exchange:{exchange}").lists("{exchange}")),
        (Query::Totals, monitor()),
        (Query::Quotas, monitor()),
        (Query::NamespaceStatus, needs("")),
        (Query::Usage(UsageQuery::Namespace), needs("")),
        (Query::Usage(UsageQuery::Accounts { after: None, limit }), needs("")),
        (Query::Usage(UsageQuery::Objects { user: None, resource: Resource::Roles, after: None, limit }), admin().lists("{role}")),
    ];
    let access = [
        (AccessQuery::Users { after: None, limit }, admin()),
        (AccessQuery::User(user()), admin()),
        (AccessQuery::Roles { after: None, limit }, admin()),
        (AccessQuery::Role(names.role.clone()), admin()),
        (AccessQuery::Tokens { user: None, after: None, limit }, admin().lists("{user}")),
        (AccessQuery::Tokens { user: Some(user()), after: None, limit }, admin()),
        (AccessQuery::Namespaces { after: None, limit }, monitor().lists("{namespace}")),
        (AccessQuery::Namespace(names.namespace.clone()), monitor().lists("stored_bytes")),
        (AccessQuery::HasPasswordHash { user: user(), hash: String::new() }, admin()),
        (AccessQuery::Objects { user: Some(user()), after: None, limit: 10 }, admin()),
        (AccessQuery::Identity, needs("")),
        (AccessQuery::Check { user: None, permission: Permission::Admin }, needs("")),
        (AccessQuery::Check { user: Some(user()), permission: Permission::Admin }, admin()),
    ];
    let queries = queries.into_iter().chain(access.map(|(query, rule)| (Query::Access(query), rule)));
    let queries = queries.map(|(query, rule)| (Request::Query { request_id, query, wait_ms: 0 }, rule));
    requests.into_iter().chain(queries).map(|(request, rule)| (Input::Request(request), rule)).collect()
}

fn outcome_of(error_code: ErrorCode) -> Outcome {
    match error_code {
        ErrorCode::Unauthenticated(AuthFailure::OtherNamespace) => Outcome::OtherNamespace,
        ErrorCode::Unauthenticated(_) => Outcome::Unauthenticated,
        ErrorCode::PermissionDenied { permission, .. } => Outcome::Denied(permission),
        ErrorCode::Malformed(reason) if reason.contains("clients may not send") => Outcome::NotForClients,
        other => Outcome::Failed(other.to_string()),
    }
}

fn attempt(server: &Server, who: Who<'_>, input: Input<'_>, on_open: &dyn Fn()) -> Outcome {
    let mut raw = Raw::silent(&server.address());
    raw.write(&CLIENT_MAGIC);
    raw.request(&Request::Hello {
        versions: CLIENT_VERSIONS,
        cluster: None,
        agent: "permissions".to_owned(),
        credentials: who.token.map(|token| Credentials::Token(Secret::new(token))),
        namespace: who.namespace.map(|name| Name::new(name).expect("a name")),
    });
    match raw.reply().expect("a reply").0 {
        Reply::Welcome { .. } => on_open(),
        Reply::Rejected { error_code, .. } => return outcome_of(error_code),
        other => panic!("{other:?}"),
    }
    // A revoked connection can still get an answer to this until it is closed, so a command goes first.
    if matches!(input, Input::Request(Request::ReadBackup { .. })) {
        raw.command(&Operation::ReadClock.command(FENCE), &[]);
        loop {
            match raw.reply().expect("a reply").0 {
                Reply::Operated { .. } => break,
                Reply::Rejected { error_code, .. } => return outcome_of(error_code),
                _ => {}
            }
        }
    }
    match &input {
        Input::Command(command, content) => raw.command(command, content),
        Input::Request(request) => raw.request(request),
    }
    // These either have no reply, or one that the server gives without passing the gate.
    let needs_fence = match &input {
        Input::Command(command, content) => command.request_id().is_none() && content.is_empty(),
        Input::Request(request) => matches!(request, Request::Flush | Request::Ping(_)),
    };
    if needs_fence {
        raw.command(&Operation::ReadClock.command(FENCE), &[]);
    }
    let mut denial = None;
    loop {
        let (reply, contents) = raw.reply().expect("a reply");
        return match reply {
            Reply::Pong(_) | Reply::Servers { .. } => continue,
            Reply::SendDenied { permission, .. } => {
                denial = Some(permission);
                continue;
            }
            Reply::AckDenied { .. } => Outcome::AckDenied,
            Reply::Rejected { error_code, .. } => outcome_of(error_code),
            Reply::SendFailed { reason, .. } => Outcome::Failed(reason.to_string()),
            Reply::PublishAcks { outcomes, .. } => match (outcomes[0].first.outcome, denial) {
                (SendOutcome::Rejected(_), Some(permission)) => Outcome::Denied(permission),
                (SendOutcome::Rejected(reason), None) => Outcome::Failed(reason.to_string()),
                (accepted, _) => Outcome::Done(format!("{accepted:?}")),
            },
            reply => Outcome::Done(format!("{reply:?} {contents:?}")),
        };
    }
}

type Cases = for<'a> fn(&'a Fixture, &'a Names) -> Vec<(Input<'a>, Rule)>;

fn check_all(cases: Cases) {
    let server = Server::start();
    let placeholder = Fixture::placeholder();
    let mut found = Vec::new();
    for (number, (input, rule)) in cases(&placeholder, &Names::of(&placeholder, 0)).into_iter().enumerate() {
        let presence =
            server.admin("GET", "/v1/presence", serde_json::Value::Null)["up_to"].as_u64().expect("a cursor");
        let fixture = Fixture::create(&server, number, true);
        let attempt = |who: Who<'_>, on_open: &dyn Fn()| {
            // A denied send uses up its sequence, so each attempt takes the producer's next one.
            let producer =
                server.call(&fixture.token, "GET", &fixture.fill("/v1/producers/{producer}"), serde_json::Value::Null);
            let names = Names::of(&fixture, presence);
            let mut input = cases(&fixture, &names).swap_remove(number).0;
            if let Input::Command(
                Command::Send { sequence, .. }
                | Command::SendBatch { sequence, .. }
                | Command::SendWithOptions { sequence, .. },
                _,
            ) = &mut input
            {
                *sequence = Sequence(producer["next"].as_u64().expect("a sequence"));
            }
            attempt(&server, who, input, on_open)
        };
        let broken = violations(&server, &fixture, &rule, &attempt);
        found.extend(broken.into_iter().map(|violation| format!("{input:?}: {violation}")));
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn native_commands() {
    check_all(commands);
}

#[test]
fn native_operations() {
    check_all(operations);
}

#[test]
fn native_requests() {
    check_all(requests);
}

/// The variants of the enum `T` that none of `values` has.
fn missing_variants<'a, T: Deserialize<'a> + Debug + 'a>(values: impl Iterator<Item = &'a T>) -> Vec<String> {
    let variant_of = |value: &T| format!("{value:?}").chars().take_while(char::is_ascii_alphanumeric).collect();
    let present: BTreeSet<String> = values.map(variant_of).collect();
    // serde's error for an unknown variant quotes that one, and then all that it knows.
    let error = serde_json::from_str::<T>("\"?\"").expect_err("no such variant").to_string();
    let known: Vec<_> = error.split('`').skip(3).step_by(2).map(str::to_owned).collect();
    assert!(known.len() >= present.len(), "{error}");
    known.into_iter().filter(|variant| !present.contains(variant)).collect()
}

#[test]
fn every_native_operation_has_a_case() {
    let fixture = Fixture::placeholder();
    let names = Names::of(&fixture, 0);
    let inputs: Vec<_> =
        [commands as Cases, operations, requests].into_iter().flat_map(|cases| cases(&fixture, &names)).collect();
    macro_rules! select {
        ($pattern:pat => $value:expr) => {
            missing_variants(
                inputs.iter().filter_map(|(input, _)| if let $pattern = input { Some($value) } else { None }),
            )
        };
    }
    let missing = [
        select!(Input::Command(command, _) => command),
        select!(Input::Command(Command::SendWithOptions { to, .. }, _) => to),
        select!(Input::Command(Command::Operate { operation, .. }, _) => operation),
        select!(Input::Command(Command::Operate { operation: Operation::Access(change), .. }, _) => change),
        select!(Input::Request(request) => request),
        select!(Input::Request(Request::Query { query, .. }) => query),
        select!(Input::Request(Request::Query { query: Query::Access(query), .. }) => query),
    ];
    // Every attempt begins with a hello, and a goodbye only closes the connection.
    assert_eq!(missing.concat(), ["Hello", "Goodbye"]);
}
