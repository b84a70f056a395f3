//! Goldens of operations and queries, their results, and what they contain.

use restante_proto::bridge::BridgeChange;
use restante_proto::job::declaration::{Announced, Announcement, ReleaseChange, ReleaseInfo, ReleaseName};
use restante_proto::job::schedule::{MissedPolicy, OverlapPolicy, Schedule, ScheduleInfo, ScheduleStatus, Timing};
use restante_proto::job::{JobInfo, JobState};
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::limits::usage::{AccountUser, ObjectKey, Resource, ResourceUsage, Usage, UsageAnswer, UsageQuery};
use restante_proto::messaging::consumer::ConsumerLabel;
use restante_proto::messaging::retention::{Bookmark, OpenCursor, Retention, Start};
use restante_proto::messaging::sharing::{Address, InboxSettings, Overflow, WhenFull};
use restante_proto::monitoring::cluster::{Health, NamespaceStatus};
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::monitoring::history::{Counts, History, Latency, Point, Subject};
use restante_proto::monitoring::overview::{
    self, ClientDetails, DeadLetters, Details, Item, Listing, Overview, OverviewQuery, QueueDetails, Sort,
};
use restante_proto::queue::controls::{PauseTarget, QueueProblem};
use restante_proto::queue::{LeaseStatus, Nack, QueueSetting, QueueSettings, RateLimit, RetryPolicy, RetrySetting};
use restante_proto::request::operation::{MembershipChange, Operation, Outcome};
use restante_proto::request::query::{
    Answer, ConsumerInfo, Counters, CursorInfo, InboxInfo, MessageState, Page, Poller, PresenceChanges, Query,
    QueueInfo, QueueLimit, Rates, Scheduled, Stats, Subscription, TopicDetails, TopicLog,
};
use restante_proto::routing::{RoutingAnswer, RoutingChange, RoutingOutcome, RoutingQuery};
use restante_proto::security::access::{AccessAnswer, AccessChange, AccessQuery};
use restante_proto::wire::client::{ClientInfo, PresenceChange, PresenceEvent, Subscriber, TopicInfo};
use restante_proto::{Epoch, Offset, Time, Timestamp};

use crate::{Golden, ID, bridges, controls, jobs, name, variants};

const BOOKMARK: Bookmark = Bookmark { log: ID, after: Offset(300) };
const INSTANT: Timestamp = Timestamp(1_700_000_000_000);
pub const COUNTS: Counts = Counts { sent: 1, received: 2, acked: 3, dead_lettered: 4, expired: 5, dropped: 6 };
const RETENTION: Retention =
    Retention { max_age_ms: Some(300), max_messages: Some(2), max_bytes: Some(1 << 40), last_per_key: true };

pub fn cursor() -> OpenCursor {
    OpenCursor { topic: name("events"), name: name("audit"), epoch: Epoch(300) }
}

pub fn label() -> ConsumerLabel {
    ConsumerLabel { name: Some("mailer".into()), host: Some("web-1".into()), pid: Some(300) }
}

fn release() -> ReleaseName {
    ReleaseName { application: Some(name("shop")), release: name("1.4") }
}

fn schedule() -> Schedule {
    Schedule {
        timing: Timing::Cron { expression: "30 2 * * *".into(), zone: "Europe/Paris".into() },
        to: Address::Queue(name("jobs")),
        headers: vec![("kind".into(), "report".into())],
        payload: "payload".into(),
        priority: 3,
        ttl_ms: Some(300),
        missed: MissedPolicy::All,
        missed_after_ms: 3000,
        overlap: OverlapPolicy::Skip,
    }
}

/// Defines a test that checks examples of every variant of an enum. Later examples of a variant are numbered.
macro_rules! goldens {
    ($test:ident, $file:literal, $enum:ident: $($variant:ident),+; $examples:expr) => {
        #[test]
        fn $test() {
            variants!($enum: $($variant),+);
            let mut golden = Golden::open($file);
            let examples = $examples;
            for (index, value) in examples.iter().enumerate() {
                match examples[..index].iter().filter(|earlier| variant(earlier) == variant(value)).count() {
                    0 => golden.value(variant(value), value),
                    earlier => golden.value(&format!("{}.{}", variant(value), earlier + 1), value),
                }
            }
            golden.complete(VARIANTS);
            golden.finish();
        }
    };
}
pub(crate) use goldens;

goldens!(operations, "operations.hex", Operation:
    CreateQueue, UpdateQueue, DeleteQueue, Purge, DeleteMessage, Redrive, Subscribe, Unsubscribe,
    UpdateInboxRetry, NackInbox, SetRetention, MoveCursor, CommitCursor, DeleteCursor, CancelScheduled,
    UpdateQuotas, Access, Register, Deregister, AssignServer, SetInbox, OpenProducer, CloseProducer, CreateTopic,
    DeleteTopic, ReadClock, TakeDigest, Membership, DeleteObjects, EndSession, DeleteLastValues, CancelJob, RunNow, PutSchedule,
    PauseSchedule, RunSchedule, DeleteSchedule, Resume, AnnounceRelease, ChangeRelease, ChangeJobs, PauseQueue, Routing,
    PauseJobs, MuteProblem, DisconnectConsumer, Bridge, SetSubscription;
    operation_examples());

fn operation_examples() -> Vec<Operation> {
    let queue = || name("jobs");
    let topic = || name("events");
    let change = |change| Operation::ChangeRelease { release: ID, change: Box::new(change) };
    let nack = |nack| Operation::NackInbox {
        client: name("bob"),
        registration: ID,
        epoch: Epoch(2),
        offset: Offset(300),
        nack,
    };
    vec![
        Operation::ChangeJobs(jobs::change()),
        Operation::PauseQueue { queue: queue(), duration_ms: 300 },
        Operation::CreateQueue { queue: queue(), settings: vec![QueueSetting::LeaseMs(300)] },
        Operation::UpdateQueue {
            queue: queue(),
            settings: vec![QueueSetting::Paused(true), QueueSetting::TtlMs(None)],
        },
        Operation::DeleteQueue { queue: queue() },
        Operation::Purge(Address::Inbox(name("bob"))),
        Operation::Purge(Address::Queue(queue())),
        Operation::Purge(Address::Topic(topic())),
        Operation::DeleteMessage { queue: queue(), id: Some(ID), offset: Offset(300) },
        Operation::Redrive { queue: name("jobs.dlq"), to: Some(queue()), from: Offset(2), up_to: Some(Offset(300)) },
        Operation::Subscribe {
            subscriber: Address::Queue(queue()),
            filter: name("orders.>"),
            when_full: WhenFull::Reject,
        },
        Operation::Unsubscribe { subscriber: Address::Queue(queue()), filter: name("orders.>") },
        Operation::UpdateInboxRetry { client: name("bob"), settings: vec![RetrySetting::MaxAttempts(Some(3))] },
        nack(Nack::Release),
        nack(Nack::Retry { delay_ms: Some(300), error: Some("failed".into()) }),
        nack(Nack::DeadLetter { reason: "poison".into() }),
        Operation::SetRetention { topic: topic(), retention: Some(RETENTION) },
        Operation::SetRetention { topic: topic(), retention: None },
        Operation::MoveCursor { topic: topic(), name: name("audit"), to: Start::Latest },
        Operation::CommitCursor { cursor: cursor(), up_to: Offset(7), close: true },
        Operation::DeleteCursor { topic: topic(), name: name("audit") },
        Operation::CancelScheduled { to: Address::Broadcast, id: Some(ID) },
        Operation::UpdateQuotas(vec![ClusterQuota::IdempotencyWindowMs(300)]),
        Operation::Access(AccessChange::DeleteUser { user: name("alice"), also: Default::default() }),
        Operation::Register { name: name("Zoë / 東京"), server: name("a") },
        Operation::Deregister { name: name("alice"), registration: Some(ID) },
        Operation::AssignServer { name: name("alice"), server: name("b"), instead_of: Some(name("a")) },
        Operation::SetInbox { client: name("alice"), settings: Default::default() },
        Operation::OpenProducer { name: name("alice") },
        Operation::CloseProducer { producer: ID },
        Operation::CreateTopic { topic: topic() },
        Operation::DeleteTopic { topic: topic() },
        Operation::ReadClock,
        Operation::TakeDigest,
        Operation::Resume,
        Operation::DeleteObjects {
            user: Some(AccountUser { name: name("alice"), id: Some(300), is_foreign: false }),
            resource: Resource::Cursors,
            key: Some(ObjectKey(301, Some(name("audit")))),
            as_of: None,
        },
        Operation::Membership(MembershipChange::AddServer { server: name("d"), address: "127.0.0.1:8083".into() }),
        Operation::Membership(MembershipChange::RemoveServer { server: name("a"), force: true }),
        Operation::Membership(MembershipChange::SetDrained { server: name("b"), drained: true }),
        Operation::Membership(MembershipChange::SetVoters(restante_proto::monitoring::cluster::VoterCount::Three)),
        Operation::EndSession { client: name("bob") },
        Operation::DeleteLastValues { filter: name("events.>") },
        Operation::CancelJob { queue: queue(), job: ID },
        Operation::RunNow { queue: queue(), job: Some(ID) },
        Operation::PutSchedule { name: name("nightly"), schedule: Box::new(schedule()) },
        Operation::PutSchedule {
            name: name("often"),
            schedule: Box::new(Schedule::new(Timing::Interval { every_ms: 3000 }, Address::Topic(topic()), "")),
        },
        Operation::PauseSchedule { name: name("nightly"), paused: true },
        Operation::RunSchedule { name: name("nightly") },
        Operation::DeleteSchedule { name: name("nightly") },
        Operation::AnnounceRelease(Box::new(Announcement { name: release(), queues: vec![queue()] })),
        change(ReleaseChange::Queue {
            queue: queue(),
            settings: vec![QueueSetting::LeaseMs(300)],
            defaults: Some(Vec::new()),
        }),
        change(ReleaseChange::Schedule { name: name("nightly"), schedule: Box::new(schedule()) }),
        change(ReleaseChange::Finish { is_complete: true }),
        change(ReleaseChange::Activate),
        change(ReleaseChange::Delete),
        Operation::Routing { connection: Some(ID), change: Box::new(RoutingChange::TouchQueue(queue())) },
        Operation::PauseJobs { queue: queue(), target: PauseTarget::Task(name("resize")), paused: true },
        Operation::PauseJobs { queue: queue(), target: PauseTarget::Group("acme".into()), paused: false },
        Operation::MuteProblem {
            queue: queue(),
            problem: Some(QueueProblem::JobStuck),
            muted: true,
            duration_ms: Some(300),
        },
        Operation::DisconnectConsumer { queue: queue(), consumer: ID },
        Operation::Bridge { name: name("up"), change: Box::new(BridgeChange::StopFeed) },
        Operation::SetSubscription { subscriber: Address::Queue(queue()), filter: topic(), when_full: None },
        Operation::SetSubscription {
            subscriber: Address::Queue(queue()),
            filter: topic(),
            when_full: Some(WhenFull::Skip),
        },
    ]
}

goldens!(outcomes, "operation-outcomes.hex", Outcome: Done, Created, Removed, Redriven, Nacked, Cursor, Registered,
    ProducerOpened, Clock, TokenCreated, Readied, Sent, DigestTaken, Announced, Superseded, Changed, Routing; [
    Outcome::Routing(RoutingOutcome::Opened(ID)),
    Outcome::Changed { changed: 300, skipped: 1 },
    Outcome::Announced(Announced { id: ID, superseded: true, pending: false }),
    Outcome::Superseded,
    Outcome::Readied { jobs: 300 },
    Outcome::Sent(ID),
    Outcome::Registered { registration: ID },
    Outcome::ProducerOpened { producer: ID, registration: restante_proto::Id(7) },
    Outcome::Clock(restante_proto::Time(300)),
    Outcome::DigestTaken { index: 300 },
    Outcome::TokenCreated(restante_proto::security::auth::TokenId(300)),
    Outcome::Done,
    Outcome::Created,
    Outcome::Removed { messages: 300, more: true, as_of: None },
    Outcome::Redriven { moved: 300, skipped: 1, next: Some((Offset(2), Offset(3))) },
    Outcome::Nacked(LeaseStatus::Retrying),
    Outcome::Cursor { epoch: Epoch(2), bookmark: BOOKMARK },
]);

goldens!(settings, "queue-settings.hex", QueueSetting:
    LeaseMs, GraceMs, Retry, TtlMs, MaxMessages, MaxBytes, Overflow, Paused, RateLimit, ConcurrencyLimit, ResultTtlMs,
    MaxResultBytes, DeclineTimeoutMs, GroupConcurrencyLimit, PrivateJobs, DefaultTask, UniquePerUser,
    DropOldestResults, JobTimeoutMs, CancelledTtlMs; [
    QueueSetting::LeaseMs(300),
    QueueSetting::GraceMs(300),
    QueueSetting::Retry(RetrySetting::MaxAttempts(Some(300))),
    QueueSetting::Retry(RetrySetting::BackoffMs(300)),
    QueueSetting::Retry(RetrySetting::MaxBackoffMs(300)),
    QueueSetting::Retry(RetrySetting::DeadLetterQueue(Some(name("failed")))),
    QueueSetting::TtlMs(Some(300)),
    QueueSetting::MaxMessages(Some(300)),
    QueueSetting::MaxBytes(Some(300)),
    QueueSetting::Overflow(Overflow::DropOldest),
    QueueSetting::Paused(true),
    QueueSetting::Retry(RetrySetting::JitterPercent(30)),
    QueueSetting::RateLimit(Some(RateLimit { count: 1, per_ms: 300, burst: 2 })),
    QueueSetting::ConcurrencyLimit(Some(300)),
    QueueSetting::ResultTtlMs(Some(300)),
    QueueSetting::MaxResultBytes(Some(300)),
    QueueSetting::DeclineTimeoutMs(Some(300)),
    QueueSetting::GroupConcurrencyLimit(Some(300)),
    QueueSetting::PrivateJobs(true),
    QueueSetting::DefaultTask(Some(name("store"))),
    QueueSetting::UniquePerUser(true),
    QueueSetting::DropOldestResults(true),
    QueueSetting::JobTimeoutMs(Some(300)),
    QueueSetting::CancelledTtlMs(Some(300)),
]);

goldens!(job_states, "job-states.hex", JobState:
    Delayed, Ready, Blocked, InFlight, Retrying, Acked, DeadLettered, Cancelled, Expired, Forgotten, Waiting, Forwarded; {
    use JobState::{Acked, Blocked, Cancelled, DeadLettered, Delayed, Expired, Forgotten, InFlight, Ready, Retrying};
    [Delayed, Ready, Blocked, InFlight, Retrying, Acked, DeadLettered, Cancelled, Expired, Forgotten, JobState::Waiting,
        JobState::Forwarded]
});

goldens!(lease_statuses, "lease-statuses.hex", LeaseStatus:
    Leased, Acked, Released, Retrying, DeadLettered, Expired, NotGranted, Forgotten, Cancelled, Backpressure; {
    use LeaseStatus::{Acked, Backpressure, Cancelled, DeadLettered, Expired, Forgotten, Leased, NotGranted, Released, Retrying};
    [Leased, Acked, Released, Retrying, DeadLettered, Expired, NotGranted, Forgotten, Cancelled, Backpressure]
});

goldens!(starts, "starts.hex", Start: Earliest, Latest, Offset, Time, Bookmark;
    [Start::Earliest, Start::Latest, Start::Offset(Offset(300)), Start::Time(INSTANT), Start::Bookmark(BOOKMARK)]);

goldens!(cluster_quotas, "cluster-quotas.hex", ClusterQuota:
    InboxBytes, InboxMessages, Clients, ProducersPerClient, ProducerMaxInFlight, ProducerIdleMs, IdempotencyWindowMs,
    StorageBytes, OfflineSessionBytes, OfflineBytes, OfflineWhenFull, OfflineQos0; [
    ClusterQuota::InboxBytes(300),
    ClusterQuota::InboxMessages(Some(300)),
    ClusterQuota::Clients(300),
    ClusterQuota::ProducersPerClient(300),
    ClusterQuota::ProducerMaxInFlight(300),
    ClusterQuota::ProducerIdleMs(300),
    ClusterQuota::IdempotencyWindowMs(300),
    ClusterQuota::StorageBytes(Some(300)),
    ClusterQuota::OfflineSessionBytes(300),
    ClusterQuota::OfflineBytes(300),
    ClusterQuota::OfflineWhenFull(WhenFull::Skip),
    ClusterQuota::OfflineQos0(true),
]);

goldens!(queries, "queries.hex", Query:
    Queues, Queue, Consumers, Peek, Inbox, Topic, Subscriptions, Read, Cursors, Cursor, Scheduled, Totals, Access,
    Overview, History, Quotas, Clients, Topics, Subscribers, Backlog, Retained, Presence, Usage, NamespaceStatus,
    Sessions, LastValues, LastValue, Job, LastWithKey, Schedules, Schedule, Releases, Jobs, JobDetails, JobQueues,
    Dependencies, Tasks, Routing, Why, Workers, Bridges, Bridge, Remotes; [
    Query::Queues { after: Some(name("jobs")), limit: 300 },
    Query::Queue(name("jobs")),
    Query::Consumers { queue: name("jobs"), after: Some(ID), limit: 300 },
    Query::Peek { queue: name("jobs"), after: Offset(2), limit: 300 },
    Query::Inbox(name("bob")),
    Query::Topic(name("events")),
    Query::Subscriptions { of: Address::Topic(name("events")), after: Some((ID, name("*"))), limit: 300 },
    Query::Read { topic: name("events"), start: Start::Bookmark(BOOKMARK), cursor: Some(cursor()), limit: 300 },
    Query::Cursors { topic: name("events"), after: Some(name("audit")), limit: 300 },
    Query::Cursor { topic: name("events"), name: name("audit") },
    Query::Scheduled { to: Some(Address::Queue(name("jobs"))), after: Some((1, 2)), limit: 300 },
    Query::Totals,
    Query::Quotas,
    Query::Usage(UsageQuery::Accounts { after: Some(None), limit: 300 }),
    Query::NamespaceStatus,
    Query::Clients { after: Some(name("alice")), limit: 300 },
    Query::Topics { after: Some(name("orders")), limit: 300 },
    Query::Subscribers { topic: name("orders"), after: Some(ID), limit: 300 },
    Query::Backlog { client: name("bob"), after: Offset(2), limit: 300 },
    Query::Retained { client: name("bob"), after: Offset(2), limit: 300 },
    Query::Presence { since: Some(300) },
    Query::Access(AccessQuery::Identity),
    Query::Overview(OverviewQuery {
        listing: Listing::Clients,
        name: Some(name("bob")),
        search: "o".to_owned(),
        has_backlog: true,
        is_dead_letter_queue: Some(false),
        sort: Sort::Lag,
        descending: false,
        offset: 2,
        limit: 300,
    }),
    Query::History { subject: Subject::Client(name("bob")), points: 300 },
    Query::Sessions { after: Some(name("bob")), limit: 300 },
    Query::LastValues { branch: name("events.>"), recursive: true, after: Some(name("events.a")), limit: 300 },
    Query::LastValue(name("events")),
    Query::Job { queue: name("jobs"), id: ID },
    Query::LastWithKey { topic: name("events"), key: "order-7".into() },
    Query::Schedules { after: Some(name("nightly")), limit: 300 },
    Query::Schedule(name("nightly")),
    Query::Releases { after: Some(ID), limit: 300 },
    Query::Jobs(jobs::search()),
    Query::JobDetails(jobs::job()),
    Query::JobQueues(ID),
    Query::Dependencies { job: jobs::job(), from: 2, limit: 300, with_results: true },
    Query::Tasks(name("jobs")),
    Query::Routing(Box::new(RoutingQuery::Queue(name("jobs")))),
    Query::Why(WhySubject::Queue(name("jobs"))),
    Query::Why(WhySubject::Job(jobs::job())),
    Query::Why(WhySubject::Inbox(name("bob"))),
    Query::Workers { after: Some((name("jobs"), ID)), limit: 300 },
    Query::Why(WhySubject::Bridge(name("up"))),
    Query::Bridges { after: Some(name("up")), limit: 300 },
    Query::Bridge(name("up")),
    Query::Remotes,
]);

goldens!(answers, "answers.hex", Answer:
    Queues, Queue, Consumers, Peek, Inbox, Topic, Subscriptions, Read, Cursors, Cursor, Scheduled, Totals, Access,
    Overview, History, Quotas, Clients, Topics, Subscribers, Backlog, Retained, Presence, Usage, NamespaceStatus,
    Sessions, LastValues, LastValue, Job, LastWithKey, Schedules, Schedule, Releases, Jobs, JobDetails, JobQueues,
    Dependencies, Tasks, Routing, Why, Workers, Bridges, Bridge, Remotes;
    [answer_examples(), jobs::answers(), controls::answers(), bridges::answers(),
        vec![Answer::Routing(Box::new(RoutingAnswer::IsBound(true)))]].concat());

fn client() -> ClientInfo {
    ClientInfo {
        name: name("bob"),
        registration: ID,
        server: name("b"),
        online: true,
        last_seen: Time(1_700_000_000_000),
        backlog: 3,
        backlog_bytes: 300,
        producers: 2,
    }
}

fn page<T>(item: T) -> Page<T> {
    Page { items: vec![item], more: true }
}

/// Neighbouring fields have different values, so that their order is pinned.
pub fn answer_examples() -> Vec<Answer> {
    let counters = Counters {
        received: 300,
        acked: 1,
        expired: 2,
        dropped: 3,
        dead_lettered: 4,
        redriven: 5,
        purged: 6,
        skipped: 7,
        cancelled: 8,
        replaced: 9,
        ..Counters::default()
    };
    let rates = Rates { received_per_minute: 10, acked_per_minute: 11 };
    let stats = Stats {
        ready: 12,
        in_flight: 13,
        blocked: 14,
        retrying: 15,
        delayed: 16,
        bytes: 17,
        oldest_age_ms: Some(18),
        consumers: 19,
        counters,
        rates,
        pollers: 35,
        suspended: 0,
    };
    let retry = RetryPolicy {
        max_attempts: Some(20),
        backoff_ms: 21,
        max_backoff_ms: 22,
        jitter_percent: 28,
        dead_letter_queue: Some(name("failed")),
    };
    let settings = QueueSettings {
        lease_ms: 23,
        grace_ms: 24,
        retry: retry.clone(),
        ttl_ms: Some(25),
        max_messages: Some(26),
        max_bytes: Some(27),
        overflow: Overflow::DropOldest,
        paused: false,
        rate_limit: Some(RateLimit { count: 29, per_ms: 30, burst: 31 }),
        concurrency_limit: Some(32),
        result_ttl_ms: Some(33),
        max_result_bytes: Some(34),
        decline_timeout_ms: None,
        group_concurrency_limit: None,
        private_jobs: false,
        default_task: None,
        unique_per_user: false,
        drop_oldest_results: false,
        job_timeout_ms: None,
        cancelled_ttl_ms: None,
    };
    let schedule = ScheduleInfo {
        name: name("nightly"),
        schedule: schedule(),
        owners: Vec::new(),
        status: ScheduleStatus {
            paused: true,
            handled_up_to: Timestamp(2),
            last: Some((Timestamp(3), ID)),
            sent: 4,
            missed: 5,
            overlapped: 6,
            blocked: Some(restante_proto::SendRejection::QueueFull),
            ..ScheduleStatus::default()
        },
        next: vec![INSTANT],
    };
    let queue = QueueInfo {
        name: name("jobs"),
        id: ID,
        settings,
        dead_letter_queue: name("failed"),
        stats,
        dead_letters: 1,
        suspects: 2,
        results: 3,
        result_bytes: 4,
        limited_by: Some(QueueLimit::Results),
        pollers: vec![Poller { label: label(), servers: vec![name("a")], polls: 5, in_flight: 6 }],
        declined: 0,
        declined_by_all: 0,
        dead_letter_percent: 0,
        waiting: 0,
        paused_for_ms: None,
        pauses: Vec::new(),
        paused_jobs: 0,
        mutes: Vec::new(),
        cancelled_jobs: 0,
    };
    let consumer = ConsumerInfo {
        id: ID,
        label: label(),
        server: Some(name("a")),
        prefetch: 1,
        in_flight: 2,
        delivered: 3,
        stalled_ms: 4,
    };
    let states = vec![
        MessageState::Ready,
        MessageState::InFlight,
        MessageState::Blocked,
        MessageState::Retrying { at: INSTANT },
    ];
    let log = Some(TopicLog {
        id: ID,
        retention: RETENTION,
        first: Offset(1),
        end: Offset(300),
        stats,
        tiered_messages: 2,
        tiered_bytes: 300,
    });
    let subscriber = Address::Queue(name("jobs"));
    let when_full = WhenFull::Skip;
    let cursor = CursorInfo { name: name("audit"), bookmark: BOOKMARK, missed: 1, idle_ms: 2, stats };
    let dead_letters = DeadLetters { queue: name("failed"), messages: 1 };
    let details = [
        Details::Queue(QueueDetails {
            paused: true,
            is_dead_letter_queue: false,
            dead_letters: dead_letters.clone(),
            stalled_consumer: None,
            max_messages: 2,
            max_bytes: 3,
            fullness_ppm: 4,
            suspects: 5,
            declined: 0,
            declined_by_all: 0,
            dead_letter_percent: 0,
            results: 6,
            result_bytes: 7,
            limited_by: Some(QueueLimit::Rate),
            waiting: 0,
        }),
        Details::Topic(overview::TopicDetails { subscriptions: 2, retained: true, cursors: 3, slowest_cursor: None }),
        Details::Client(ClientDetails {
            server: name("a"),
            online: true,
            last_seen: Time(2),
            idle_ms: 3,
            sent_per_minute: 4,
            producers: 5,
            dead_letters,
        }),
    ];
    let items = details.map(|details| Item { name: name("jobs"), id: ID, stats, details }).into();
    let settings = InboxSettings {
        overflow: Overflow::DropOldest,
        retain_messages: 300,
        retain_ms: 5000,
        max_bytes: Some(1 << 40),
    };
    let changes = [
        PresenceChange::Registered,
        PresenceChange::Online,
        PresenceChange::Offline,
        PresenceChange::Moved { from: name("a") },
        PresenceChange::Deregistered,
    ];
    let events = Some(changes.map(|change| PresenceEvent { index: 300, change, client: client() }).into());
    let point = Point { counts: Some(COUNTS), backlog: Some(7), latency: Some(Latency { p50_us: 8, p99_us: 9 }) };
    vec![
        Answer::Queues(page(queue.clone())),
        Answer::Queue(Box::new(queue)),
        Answer::Consumers(page(consumer)),
        Answer::Peek { id: ID, states: Page { items: states, more: false } },
        Answer::Inbox(Box::new(InboxInfo {
            registration: ID,
            settings,
            retained: 300,
            retry,
            dead_letter_queue: name("failed"),
            stats,
        })),
        Answer::Topic(Box::new(TopicDetails { name: name("events"), log })),
        Answer::Subscriptions(page(Subscription {
            subscriber,
            subscriber_id: ID,
            filter: name("*"),
            when_full,
            suspended: true,
            owners: Vec::new(),
            is_stated: false,
        })),
        Answer::Read { next: BOOKMARK, missed: 1, end: Offset(2) },
        Answer::Cursors(page(cursor.clone())),
        Answer::Cursor(cursor),
        Answer::Scheduled {
            items: vec![Scheduled { id: ID, to: Address::Broadcast, due: INSTANT }],
            next: Some((1, 2)),
        },
        Answer::Totals { counters, idempotency_keys: 300, idempotency_window_ms: 2 },
        Answer::Access(AccessAnswer::Check(true)),
        Answer::Overview(Overview { total: 300, depth: 2, rates, is_approximate: true, items }),
        Answer::History(History { interval_ms: 300, end: INSTANT, points: vec![point] }),
        Answer::Clients(page(client())),
        Answer::Topics(page(TopicInfo { name: name("orders"), subscribers: 300, retained: Some(2) })),
        Answer::Subscribers(page(Subscriber { name: name("bob"), registration: ID })),
        Answer::Backlog { registration: ID, remaining: 300 },
        Answer::Retained { registration: ID, more: true },
        Answer::Presence(PresenceChanges { up_to: 301, events }),
        Answer::Usage(UsageAnswer::Namespace(Usage {
            stored_bytes: 1,
            storage_limit: Some(2),
            kinds: vec![ResourceUsage { kind: Resource::Queues, count: 3, bytes: 4, limit: Some(5) }],
        })),
        Answer::NamespaceStatus(NamespaceStatus {
            namespace: name("acme"),
            health: Health::Degraded,
            headline: "full".to_owned(),
            problems: Vec::new(),
            stored_bytes: 300,
        }),
        Answer::Quotas(restante_proto::Quotas {
            storage_bytes: Some(8),
            inbox_messages: 1,
            inbox_bytes: 2,
            producers_per_client: 3,
            producer_max_in_flight: 4,
            clients: 5,
            producer_idle_ms: 6,
            idempotency_window_ms: 7,
            offline_session_bytes: 9,
            offline_bytes: 10,
            offline_when_full: WhenFull::Skip,
            offline_qos0: false,
        }),
        Answer::Sessions(page(restante_proto::request::query::SessionInfo {
            client: name("bob"),
            server: Some(name("a")),
            expiry_ms: Some(1),
            expires_in_ms: Some(2),
            subscriptions: 3,
            messages: 4,
            bytes: 5,
            skipped: 300,
        })),
        Answer::LastValues(page(restante_proto::request::query::LastValueInfo {
            name: name("events"),
            bytes: Some(300),
        })),
        Answer::LastValue,
        Answer::Job(Box::new(JobInfo {
            id: ID,
            state: JobState::Retrying,
            attempts: 2,
            error: Some("failed".into()),
            progress: Some("half".into()),
            due: Some(INSTANT),
            consumer: Some(restante_proto::Id(3)),
            ended_at: Some(Timestamp(300)),
            result: Some("done".into()),
        })),
        Answer::LastWithKey,
        Answer::Schedules(page(schedule.clone())),
        Answer::Schedule(Box::new(schedule)),
        Answer::Releases(page(ReleaseInfo {
            id: ID,
            name: release(),
            created_at: INSTANT,
            superseded_by: Some(name("1.5")),
            pending: false,
            contested: true,
        })),
    ]
}

#[test]
fn later_steps_of_a_deletion() {
    let mut golden = Golden::open("deletion-steps.hex");
    let as_of = Some(301);
    let operation = Operation::DeleteObjects { user: None, resource: Resource::Consumers, key: None, as_of };
    golden.frame("DeleteObjects", 1, &operation, b"");
    golden.frame("Removed", 1, &Outcome::Removed { messages: 300, more: true, as_of }, b"");
    golden.finish();
}
