//! Goldens of client requests, replies, send outcomes and error codes.

use restante_proto::limits::usage::{LimitScope, Resource, ShareExceeded};
use restante_proto::messaging::consumer::{Attached, ConsumerLink};
use restante_proto::messaging::retention::Bookmark;
use restante_proto::messaging::session::{Copied, Copies, SessionState, SessionSubscription, Source};
use restante_proto::messaging::sharing::{Address, DeliveryOutcome, DeliveryReceipt, Unreached, WhenFull};
use restante_proto::monitoring::cluster::{
    ClusterEvent, ClusterTotals, ClusterView, Health, PeerRecord, Problem, Report, ServerDetails, ServerState,
    ServerView, Severity,
};
use restante_proto::monitoring::health::Impairment;
use restante_proto::queue::{DeadLetter, History, LeaseStatus, Tags};
use restante_proto::request::operation::{MembershipChange, Outcome};
use restante_proto::request::query::{Answer, Query};
use restante_proto::security::auth::{AuthFailure, Credentials, Secret, TokenId};
use restante_proto::wire::client::{
    Delivery, DeliveryRun, DiskCondition, DiskStatus, MemoryStatus, OutcomeRun, QuarantineInfo, REPLY_KIND,
    REQUEST_KIND, RelatedClusters, Reply, Request, SendFailure, ServerInfo, Status, StatusDetail,
};
use restante_proto::wire::frame;
use restante_proto::{
    AccessKind, ClusterId, Epoch, ErrorCode, ExceededQuota, FeatureLevel, InboxQuota, Offset, SendAck, SendOutcome,
    SendRejection, Sequence, Tag, Time, Timestamp, VersionRange, limits,
};

use crate::{Golden, ID, REQUEST_ID, VERSIONS, name, server, variants};

const QUOTA: InboxQuota = InboxQuota { max_bytes: 1 << 40, max_messages: Some(300) };

mod requests {
    use super::*;
    variants!(Request:
    Hello, Ping, Status, Goodbye, ChangeMembership, TransferLeadership, Backup, ReadBackup, Flush, Query, SetPassword,
    CreateToken, Cluster,
    );

    #[test]
    fn requests() {
        let mut golden = Golden::open("requests.hex");
        for (note, value) in [
            (
                ".first",
                Request::Hello {
                    versions: VERSIONS,
                    cluster: None,
                    agent: "restante 0.1.0".to_owned(),
                    credentials: None,
                    namespace: None,
                },
            ),
            (
                ".again",
                Request::Hello {
                    versions: VERSIONS,
                    cluster: Some(ClusterId(REQUEST_ID)),
                    agent: String::new(),
                    credentials: Some(Credentials::Token(Secret::new("token"))),
                    namespace: Some(name("acme")),
                },
            ),
            ("", Request::Ping(u64::MAX)),
            (".plain", Request::Status { request_id: REQUEST_ID, detail: StatusDetail::default() }),
            (".detail", Request::Status { request_id: REQUEST_ID, detail: StatusDetail { disk: true, digest: true } }),
            ("", Request::Cluster { request_id: REQUEST_ID, digest: true }),
            ("", Request::Goodbye),
            (
                "",
                Request::SetPassword {
                    request_id: REQUEST_ID,
                    user: name("alice"),
                    password: Some(Secret::new("password")),
                },
            ),
            (
                "",
                Request::CreateToken {
                    request_id: REQUEST_ID,
                    user: name("alice"),
                    token: Secret::new("token"),
                    description: "ci".to_owned(),
                    expires_at: Some(Timestamp(300)),
                },
            ),
            ("", Request::Flush),
            (
                "",
                Request::ChangeMembership {
                    request_id: REQUEST_ID,
                    change: MembershipChange::RemoveServer { server: name("a"), force: false },
                },
            ),
            ("", Request::TransferLeadership { request_id: REQUEST_ID, server: name("b") }),
            ("", Request::Backup { request_id: REQUEST_ID }),
            ("", Request::ReadBackup { request_id: REQUEST_ID, backup: 1, offset: 300 }),
            ("", Request::Query { request_id: REQUEST_ID, query: Query::Queue(name("jobs")), wait_ms: 300 }),
        ] {
            golden.frame(&format!("{}{note}", variant(&value)), REQUEST_KIND, &value, b"");
        }
        golden.complete(VARIANTS);
        golden.finish();
    }
}

mod replies {
    use super::*;
    variants!(Reply:
        Welcome, Pong, PublishAcks, SendFailed, Attached, Detached,
        Deliver, Acked, Fenced, Rejected, Redirect, Status, Done, Servers,
        BackupStarted, BackupPart, DeliveryReceipt, Withdrawn,
        Operated, Answer, Leased, Settled, LeasesExpired,
        ConsumerDetached, SendDenied, AckDenied, Cluster, SessionUpdated,
    );

    fn session_state() -> SessionState {
        let source = Source::Topics(name("a.>"));
        let subscription = SessionSubscription {
            includes_parent: true,
            when_full: WhenFull::Skip,
            is_at_most_once: false,
            options: 300,
        };
        SessionState {
            is_resumed: true,
            registration: ID,
            epoch: Epoch(2),
            acked: Offset(3),
            producer: ID,
            subscriptions: vec![(source.clone(), subscription)],
            received: vec![300],
            releasing: vec![7],
            replays: Vec::new(),
            copies: vec![Copies { first: Offset(4), last: Offset(5), source: source.clone() }],
            superseded: vec![restante_proto::messaging::session::Superseded {
                last: Offset(6),
                source,
                subscription: Some(subscription),
            }],
        }
    }

    fn delivery(offset: u64, redelivered: bool, content_bytes: u32) -> Delivery {
        Delivery {
            offset: Offset(offset),
            message: ID,
            from: name("alice"),
            producer: ID,
            sequence: Sequence(offset + 100),
            timestamp: Timestamp(1_700_000_000_000),
            redelivered,
            content_bytes,
            topic: None,
            receipt: None,
            ttl_ms: None,
            priority: 0,
            history: None,
        }
    }

    fn history(origin: &str, error: &str, count: u32) -> Box<History> {
        let origin = Address::Queue(name(origin));
        let error = Some(error.to_owned());
        let at = Timestamp::MAX;
        let dead_letter = Some(DeadLetter { origin, attempts: count - 2, error: error.clone(), at });
        Box::new(History {
            deliveries: count,
            attempts: count - 1,
            last_error: error,
            dead_letter,
            is_suspect: true,
            rerouted: None,
            is_cleared: false,
            missed: 0,
        })
    }

    fn status() -> Status {
        let row = |letter, port, replica_id, lag| ServerInfo {
            server: server(letter, port),
            replica_id,
            voter: replica_id.is_some(),
            zone: replica_id.map(|_| name("west")),
            reachable: lag == Some(0),
            lag,
            problem: lag.is_none().then(|| "connection refused".to_owned()),
            drained: letter == "b",
            impairments: lag.is_none().then_some(Impairment::Unreachable).into_iter().collect(),
            clock_skew_ms: lag.map(|lag| -(lag as i64)),
        };
        Status {
            server: name("a"),
            cluster: Some(ClusterId(REQUEST_ID)),
            replica_id: Some(1),
            role: "leader".to_owned(),
            leader: Some(name("a")),
            term: 2,
            last_index: 3000,
            committed_index: 2999,
            applied_index: 2998,
            digest: Some(0x0123_4567_89ab_cdef),
            time: Time(1_700_000_000_000),
            clients: 6,
            backlog: 7,
            checkpoint_index: 8,
            log_bytes: 9,
            servers: vec![
                row("a", 8080, Some(1), Some(0)),
                row("b", 8081, Some(2), Some(5)),
                row("c", 8082, None, None),
            ],
            max_voters: Some(restante_proto::monitoring::cluster::VoterCount::Five),
            problems: vec!["c cannot be reached".to_owned()],
            sessions: 10,
            ready: true,
            disk: Some(disk()),
            feature_level: Some(FeatureLevel(1)),
            supported_feature_level: FeatureLevel(2),
            inbox_quota: Some(QUOTA),
            memory: Some(MemoryStatus { limit_bytes: 96 << 20, unflushed_bytes: 11, catalog_bytes: 12 }),
        }
    }

    fn cluster_view() -> ClusterView {
        let details = ServerDetails {
            version: "0.2.0".to_owned(),
            uptime_ms: 1,
            role: "leader".to_owned(),
            leader: Some(name("a")),
            term: 2,
            last_index: 3,
            committed_index: 4,
            applied_index: 5,
            checkpoint_index: 6,
            log_bytes: 7,
            digest: Some(8),
            ready: true,
            sessions: 9,
            memory: status().memory,
            disk: Some(disk()),
            verified_index: None,
        };
        let server = ServerView {
            name: name("a"),
            address: "a:1".to_owned(),
            state: ServerState::CatchingUp,
            replica_id: Some(10),
            voter: true,
            zone: Some(name("west")),
            drained: false,
            lag: Some(11),
            clock_skew_ms: Some(-12),
            impairments: [Impairment::Drained, Impairment::DiskFull].into(),
            last_seen: Some(Timestamp(13)),
            supported_feature_level: Some(FeatureLevel(14)),
            details: Some(details),
        };
        let code = "code".to_owned();
        let message = "what".to_owned();
        let action = "how".to_owned();
        let event = ClusterEvent {
            time: Timestamp(15),
            severity: Severity::Info,
            code: code.clone(),
            server: Some(name("b")),
            reported_by: name("c"),
            message: message.clone(),
        };
        ClusterView {
            health: Health::Degraded,
            headline: "why".to_owned(),
            problems: vec![Problem {
                server: Some(name("b")),
                ..Problem::new(Severity::Critical, &code, message, action)
            }],
            answered_by: name("c"),
            cluster: Some(ClusterId(16)),
            leader: Some(name("a")),
            term: 17,
            feature_level: Some(FeatureLevel(18)),
            voters: 19,
            voters_reachable: 20,
            max_voters: Some(restante_proto::monitoring::cluster::VoterCount::Three),
            clients: 21,
            backlog: 22,
            totals: Some(ClusterTotals { queues: 23, topics: 24, queue_backlog: 25, backlog_bytes: 26 }),
            inbox_quota: Some(QUOTA),
            object_store: Some(restante_proto::monitoring::cluster::ObjectStoreStatus {
                location: "s3://b/p".to_owned(),
                key_suffix: Some("k".to_owned()),
                tiered_bytes: 27,
                backup_lag_ms: Some(28),
            }),
            servers: vec![server],
            events: vec![event],
        }
    }

    #[test]
    fn reports() {
        use ServerState::*;
        let mut golden = Golden::open("peer-report.hex");
        let ClusterView { totals, object_store, problems, events, .. } = cluster_view();
        let peers = vec![PeerRecord { name: name("b"), silent_ms: Some(300), declared_level: Some(FeatureLevel(2)) }];
        let version = "0.2.0".to_owned();
        let uptime_ms = 1;
        let report = Report {
            status: status(),
            version,
            uptime_ms,
            state: Drained,
            totals,
            object_store,
            problems,
            peers,
            events,
            verified_index: None,
        };
        let request = restante_proto::wire::peer::ReportRequest { digest: true, taken_at: None };
        golden.frame("request", restante_proto::wire::peer::REPORT, &request, b"");
        golden.frame("reply", restante_proto::wire::peer::REPORT_REPLY, &report, b"");
        let request = restante_proto::wire::peer::ReportRequest { taken_at: Some(300), ..request };
        golden.frame("request.taken", restante_proto::wire::peer::REPORT, &request, b"");
        golden.frame(
            "reply.verified",
            restante_proto::wire::peer::REPORT_REPLY,
            &Report { verified_index: Some(300), ..report },
            b"",
        );
        golden.value(
            "states",
            &[Serving, DiskFull, Drained, CatchingUp, NotServing, Starting, Up, Unreachable, NotStarted],
        );
        golden.value("healths", &[Health::Healthy, Health::Degraded, Health::Unavailable]);
        golden.value("severities", &[Severity::Info, Severity::Warning, Severity::Critical]);
        golden.finish();
    }

    fn disk() -> DiskStatus {
        let reason = "a segment is damaged".to_owned();
        let quarantine =
            QuarantineInfo { directory: "1-1700000000000".to_owned(), unix_ms: Some(1_700_000_000_000), reason };
        DiskStatus {
            path: "/data/a".to_owned(),
            free_bytes: Some(1 << 40),
            checkpoint_bytes: 1 << 20,
            segment_bytes: 2000,
            segment_live_bytes: 1000,
            condition: DiskCondition::Damaged("a value is damaged".to_owned()),
            quarantine: vec![quarantine],
        }
    }

    fn examples() -> Vec<(&'static str, Reply, &'static [u8])> {
        let request_id = REQUEST_ID;
        let registration = ID;
        let producer = ID;
        let epoch = Epoch(2);
        let bare = Status {
            cluster: None,
            replica_id: None,
            leader: None,
            digest: None,
            servers: vec![],
            problems: vec![],
            disk: None,
            ..status()
        };
        let on_a_disk = |condition| {
            let disk = DiskStatus { free_bytes: None, condition, quarantine: vec![], ..disk() };
            Reply::Status { request_id, status: Box::new(Status { disk: Some(disk), servers: vec![], ..status() }) }
        };
        let outcomes = vec![
            OutcomeRun { first: SendAck::new(SendOutcome::Accepted(Offset(1)), ID), count: 300 },
            OutcomeRun { first: SendRejection::InboxFull.into(), count: 2 },
            SendAck { outcome: SendOutcome::Reached { inboxes: 300, full: 1 }, message: ID, duplicate: true }.into(),
        ];
        let dropped = DeliveryOutcome { dropped: 300, ..DeliveryOutcome::default() };
        let servers = vec![server("a", 8080), server("b", 8081)];
        let deliveries =
            vec![DeliveryRun { first: delivery(1, false, 2), rest: vec![1, 2] }, delivery(200, true, 3).into()];
        let outcome = DeliveryOutcome { acked: 300, ended: 1, expired: 2, dropped: 0, dead_lettered: 3 };
        let receipt = Some(DeliveryReceipt { producer, sequence: Sequence(40), outcome });
        let shared = vec![
            Delivery { topic: Some(name("orders.new.eu")), ttl_ms: Some(300), ..delivery(1, false, 2) }.into(),
            Delivery { receipt, ..delivery(2, false, 0) }.into(),
        ];
        let consumer = ID;
        let tags = Tags { first: Tag(2), last: Tag(300) };
        let leased = Delivery { priority: 2, history: Some(history("jobs", "failed", 300)), ..delivery(3, true, 2) };
        let answer =
            Box::new(Answer::Read { next: Bookmark { log: ID, after: Offset(3) }, missed: 1, end: Offset(300) });
        vec![
            (
                "",
                Reply::Welcome {
                    versions: VERSIONS,
                    cluster: Some(ClusterId(REQUEST_ID)),
                    server: name("a"),
                    servers,
                    related: Box::default(),
                },
                b"",
            ),
            (
                ".before-bootstrap",
                Reply::Welcome {
                    versions: VERSIONS,
                    cluster: None,
                    server: name("a"),
                    servers: vec![],
                    related: Box::default(),
                },
                b"",
            ),
            (
                ".related",
                Reply::Welcome {
                    versions: VERSIONS,
                    cluster: Some(ClusterId(REQUEST_ID)),
                    server: name("a"),
                    servers: vec![],
                    related: Box::new(RelatedClusters {
                        restored_from: Some(ClusterId(1)),
                        claimed_by: Some(ClusterId(2)),
                    }),
                },
                b"",
            ),
            (
                ".restored-cluster",
                Reply::Rejected {
                    request_id: None,
                    error_code: ErrorCode::WrongCluster {
                        actual: ClusterId(REQUEST_ID),
                        expected: ClusterId(1),
                        restored_from: Some(Box::new(ClusterId(1))),
                    },
                },
                b"",
            ),
            ("", Reply::Pong(300), b""),
            ("", Reply::Cluster { request_id, view: Box::new(cluster_view()) }, b""),
            ("", Reply::Operated { request_id: REQUEST_ID, outcome: Outcome::TokenCreated(TokenId(300)) }, b""),
            (
                "",
                Reply::SendDenied {
                    producer: ID,
                    first: Sequence(300),
                    count: 2,
                    user: "alice".to_owned(),
                    permission: "admin".to_owned(),
                },
                b"",
            ),
            ("", Reply::PublishAcks { producer, first: Sequence(40), outcomes }, b""),
            ("", Reply::SendFailed { producer, sequence: Sequence(3), reason: SendFailure::ProducerClosed }, b""),
            (
                "",
                Reply::Attached { request_id, attached: Attached::exclusive(registration, epoch, 0, Offset(77)) },
                b"",
            ),
            ("", Reply::Detached { request_id }, b""),
            ("", Reply::Deliver { registration, epoch, deliveries }, b"\x00x\x00\x00w\x00yz"),
            ("", Reply::Acked { registration, epoch, up_to: Offset(200) }, b""),
            (
                ".session",
                Reply::Attached {
                    request_id,
                    attached: Attached { session: Some(Box::new(session_state())), ..Attached::default() },
                },
                b"",
            ),
            (
                "",
                Reply::SessionUpdated {
                    request_id,
                    copied: Box::new(Copied {
                        copies: session_state().copies.pop(),
                        superseded: session_state().superseded.pop(),
                        next: Some(name("a.b")),
                    }),
                },
                b"",
            ),
            ("", Reply::AckDenied { registration, epoch, user: "alice".to_owned() }, b""),
            (".by-newer", Reply::Fenced { registration, epoch, by: Some(Epoch(3)) }, b""),
            (".by-end", Reply::Fenced { registration, epoch, by: None }, b""),
            (".request", Reply::Rejected { request_id: Some(request_id), error_code: ErrorCode::NotRegistered }, b""),
            (".connection", Reply::Rejected { request_id: None, error_code: ErrorCode::Stopping }, b""),
            ("", Reply::Redirect { reason: ErrorCode::NoLeader }, b""),
            ("", Reply::Status { request_id, status: Box::new(status()) }, b""),
            (".bare", Reply::Status { request_id, status: Box::new(bare) }, b""),
            (".healthy", on_a_disk(DiskCondition::Healthy), b""),
            (".full", on_a_disk(DiskCondition::Full), b""),
            (".stalled", on_a_disk(DiskCondition::Stalled), b""),
            ("", Reply::Done { request_id }, b""),
            ("", Reply::Servers { servers: vec![server("b", 8081), server("d", 8083)] }, b""),
            ("", Reply::BackupStarted { request_id }, b""),
            ("", Reply::BackupPart { request_id, offset: 300, last: true }, b"bytes"),
            (".not-yet", Reply::BackupPart { request_id, offset: 0, last: false }, b""),
            ("", Reply::DeliveryReceipt { producer, receipt_index: 300, sequence: Sequence(40), outcome }, b""),
            ("", Reply::Withdrawn { registration, epoch, offset: Offset(77) }, b""),
            (
                ".dropped",
                Reply::DeliveryReceipt { producer, receipt_index: 1, sequence: Sequence(1), outcome: dropped },
                b"",
            ),
            (".topic-and-receipt", Reply::Deliver { registration, epoch, deliveries: shared }, b"\x00x"),
            ("", Reply::Answer { request_id, answer, messages: vec![delivery(3, false, 2).into()] }, b"\x00x"),
            (".queue", Reply::Attached { request_id, attached: Attached::queue(consumer, 0, 300) }, b""),
            (
                "",
                Reply::Leased {
                    consumer,
                    lease_ms: 300,
                    deliveries: vec![(Tag(2), leased.into())],
                    starts_once: false,
                },
                b"\x00x",
            ),
            (".starts-once", Reply::Leased { consumer, lease_ms: 300, deliveries: Vec::new(), starts_once: true }, b""),
            ("", Reply::Settled { request_id, lease_ms: 5000, statuses: vec![(tags, LeaseStatus::Acked)] }, b""),
            ("", Reply::LeasesExpired { consumer, tags, cancelled: true }, b""),
            ("", Reply::ConsumerDetached(ConsumerLink { consumer, epoch: Epoch(0), connection: 300 }), b""),
        ]
    }

    #[test]
    fn largest_delivery_fits_its_limit() {
        let id = restante_proto::Id(u64::MAX);
        let longest = name(&"x".repeat(limits::NAME_BYTES_MAX));
        let outcome = DeliveryOutcome {
            acked: u32::MAX,
            ended: u32::MAX,
            expired: u32::MAX,
            dropped: u32::MAX,
            dead_lettered: u32::MAX,
        };
        let largest = Delivery {
            offset: Offset(u64::MAX),
            message: id,
            from: longest.clone(),
            producer: id,
            sequence: Sequence(u64::MAX),
            timestamp: Timestamp(u64::MAX),
            redelivered: true,
            content_bytes: u32::MAX,
            topic: Some(longest),
            receipt: Some(DeliveryReceipt { producer: id, sequence: Sequence(u64::MAX), outcome }),
            ttl_ms: Some(u64::MAX),
            priority: u8::MAX,
            history: None,
        };
        let bytes = frame::encode(&DeliveryRun::from(largest)).len();
        assert!(bytes <= limits::DELIVERY_BYTES_MAX, "{bytes}");
        let history = history(&"x".repeat(limits::NAME_BYTES_MAX), &"x".repeat(limits::ERROR_BYTES_MAX), u32::MAX);
        assert!(frame::encode(&history).len() <= history.bytes());
    }

    #[test]
    fn replies() {
        let mut golden = Golden::open("replies.hex");
        for (note, value, body) in examples() {
            golden.frame(&format!("{}{note}", variant(&value)), REPLY_KIND, &value, body);
        }
        golden.complete(VARIANTS);
        golden.finish();
    }
}

mod send_failures {
    use super::*;
    variants!(SendFailure: Gap, ProducerClosed, ContentMismatch, AlreadyConfirmed, TooManyInFlight, Unavailable, Blocked);

    #[test]
    fn send_failures() {
        let mut golden = Golden::open("send-failures.hex");
        for value in [
            SendFailure::Gap { expected: Sequence(300) },
            SendFailure::ProducerClosed,
            SendFailure::ContentMismatch,
            SendFailure::AlreadyConfirmed,
            SendFailure::TooManyInFlight { max_in_flight: 4096 },
            SendFailure::Unavailable(ErrorCode::DiskFull),
            SendFailure::Blocked(SendRejection::QueueFull),
        ] {
            golden.value(variant(&value), &value);
        }
        golden.complete(VARIANTS);
        golden.finish();
    }
}

mod outcomes {
    use super::*;
    variants!(SendOutcome: Accepted, Rejected, Reached, Scheduled, Retained, Merged, Replaced, Waiting);
    mod rejections {
        use super::*;
        variants!(SendRejection: NoSuchClient, InboxFull, Recipients, NoSubscribers, TooManyInboxes, NoCapacityForReceipt,
            TooManyScheduled, NoSuchQueue, QueueFull, SubscriberFull, KeyReused, TooManyKeys, DeliveryEnded,
            PermissionDenied, StorageQuota, TooManyLastValues, ShareExceeded, PayloadTooLarge, Relation,
            NoSuchExchange, InternalExchange, LengthLimit, LargerThanQueue, PositionMismatch);
        pub const ALL: &[&str] = VARIANTS;
        pub fn name(value: SendRejection) -> &'static str {
            variant(&value)
        }
    }

    #[test]
    fn outcomes() {
        let mut golden = Golden::open("outcomes.hex");
        let accepted = SendOutcome::Accepted(Offset(300));
        golden.value(variant(&accepted), &accepted);
        let reached = SendOutcome::Reached { inboxes: 300, full: 1 };
        golden.value(variant(&reached), &reached);
        let scheduled = SendOutcome::Scheduled(Timestamp(1_700_000_000_000));
        golden.value(variant(&scheduled), &scheduled);
        let retained = SendOutcome::Retained { offset: Offset(2), inboxes: 300, full: 1 };
        golden.value(variant(&retained), &retained);
        for value in [SendOutcome::Merged(ID), SendOutcome::Replaced(ID), SendOutcome::Waiting] {
            golden.value(variant(&value), &value);
        }
        let mut all = Vec::new();
        for error_code in [
            SendRejection::NoSuchClient,
            SendRejection::InboxFull,
            SendRejection::Recipients(Unreached { unknown: 1, full: 1 << 63 }),
            SendRejection::NoSubscribers,
            SendRejection::TooManyInboxes { inboxes: 20_000, limit: 16_384 },
            SendRejection::NoCapacityForReceipt,
            SendRejection::TooManyScheduled { limit: 16_384 },
            SendRejection::NoSuchQueue,
            SendRejection::QueueFull,
            SendRejection::SubscriberFull,
            SendRejection::KeyReused,
            SendRejection::TooManyKeys { limit: 300 },
            SendRejection::DeliveryEnded(LeaseStatus::Expired),
            SendRejection::PermissionDenied,
            SendRejection::StorageQuota { limit: 300 },
            SendRejection::TooManyLastValues { limit: 300 },
            ShareExceeded { resource: Some(Resource::Topics), scope: LimitScope::User, limit: 300 }.into(),
            SendRejection::PayloadTooLarge(restante_proto::PayloadTooLarge { limit: 300 }),
            SendRejection::Relation { job: ID, problem: restante_proto::job::dependencies::BadRelation::Cycle },
            SendRejection::NoSuchExchange,
            SendRejection::InternalExchange,
            SendRejection::LengthLimit,
            SendRejection::LargerThanQueue,
            SendRejection::PositionMismatch,
        ] {
            all.push(rejections::name(error_code));
            let value = SendOutcome::Rejected(error_code);
            golden.value(&format!("{}.{}", variant(&value), rejections::name(error_code)), &value);
        }
        assert_eq!(all, rejections::ALL);
        golden.complete(VARIANTS);
        golden.finish();
    }
}

mod error_codes {
    use super::*;
    variants!(ErrorCode:
        AlreadyRegistered, NotRegistered, RegistrationEnded, TooManyClients, TooManyProducers, EpochMismatch, Stopping,
        NoLeader, DiskFull, TooManyConnections, Version, WrongCluster, Malformed, NoSuchServer,
        AddressMismatch, AddressTaken, TooManyServers, LastServer, WouldLoseQuorum, CannotLead, DiskRetired,
        AttachedElsewhere, TooManyBackups, BackupAborted, ServerMismatch, AttachedBySession, ServerIsUp, Drained, NoOtherServer,
        DrainedCannotLead, NoSuchTopic, TopicExists, TooManyTopics, TopicFull, TooManySubscriptions,
        Busy, TooManyRequesters, ReservedName, FeatureLevel,
        NoSuchQueue, NoSuchJob, TooManyQueues, InvalidSetting, NoSuchDeadLetterQueue, DeadLetterCycle,
        TooManyConsumers, ConsumerEnded, NoSuchMessage, MessageLeased, NotRetained, LogReplaced, OffsetOutOfRange,
        NoSuchCursor, CursorTaken, CursorMoved, TooManyCursors, Unauthenticated, PermissionDenied, PermissionsChanged,
        NotOwner, NotFound, AlreadyExists, InUse, TooMany, QuotaExceeded, TlsRequired, ShareExceeded, Unrecognized,
        PayloadTooLarge, NoSuchSession, NoLastValue, WrongJobState, NoSuchSchedule, NotSent, NoSuchKey,
        StaleAttach, Tiered, ObjectStoreUnavailable, ObjectUnreadable, NoSuchRelease, Routing, NoSuchBridge,
    );

    #[test]
    fn error_codes() {
        let mut golden = Golden::open("error-codes.hex");
        for value in [
            ErrorCode::AlreadyRegistered { registration: ID },
            ErrorCode::NotRegistered,
            ErrorCode::RegistrationEnded,
            ErrorCode::TooManyClients { quota: 10_000_000 },
            ErrorCode::TooManyProducers { quota: 1024 },
            ErrorCode::EpochMismatch { current: Epoch(300) },
            ErrorCode::Stopping,
            ErrorCode::NoLeader,
            ErrorCode::DiskFull,
            ErrorCode::TooManyConnections { limit: 10_000 },
            ErrorCode::Version { supported: VERSIONS, requested: VersionRange { min: 1, max: 2 } },
            ErrorCode::WrongCluster { actual: ClusterId(REQUEST_ID), expected: ClusterId(1), restored_from: None },
            ErrorCode::Malformed("a frame of no bytes".to_owned()),
            ErrorCode::NoSuchServer,
            ErrorCode::AddressMismatch { address: "127.0.0.1:8083".to_owned() },
            ErrorCode::AddressTaken { server: name("b") },
            ErrorCode::TooManyServers { limit: 64 },
            ErrorCode::LastServer,
            ErrorCode::WouldLoseQuorum { voters: 4, reachable: 2 },
            ErrorCode::CannotLead(Impairment::Behind),
            ErrorCode::DiskRetired,
            ErrorCode::AttachedElsewhere,
            ErrorCode::TooManyBackups { limit: 2 },
            ErrorCode::BackupAborted { reason: "it is read too slowly".to_owned() },
            ErrorCode::ServerMismatch { server: name("b") },
            ErrorCode::AttachedBySession,
            ErrorCode::ServerIsUp,
            ErrorCode::Drained,
            ErrorCode::NoOtherServer { others: 4, drained: 2, ready: 0 },
            ErrorCode::DrainedCannotLead,
            ErrorCode::NoSuchTopic,
            ErrorCode::TopicExists,
            ErrorCode::TooManyTopics { limit: 65_536 },
            ErrorCode::TopicFull { limit: 16_384 },
            ErrorCode::TooManySubscriptions { limit: 1024 },
            ErrorCode::Busy,
            ErrorCode::TooManyRequesters { limit: 4096 },
            ErrorCode::ReservedName,
            ErrorCode::FeatureLevel { required: FeatureLevel(2), current: FeatureLevel(1) },
            ErrorCode::NoSuchQueue,
            ErrorCode::NoSuchJob { id: ID },
            ErrorCode::TooManyQueues { limit: 300 },
            ErrorCode::InvalidSetting("too long".to_owned()),
            ErrorCode::NoSuchDeadLetterQueue { queue: name("failed") },
            ErrorCode::DeadLetterCycle { through: name("failed") },
            ErrorCode::TooManyConsumers { limit: 300 },
            ErrorCode::ConsumerEnded,
            ErrorCode::NoSuchMessage,
            ErrorCode::MessageLeased,
            ErrorCode::NotRetained,
            ErrorCode::LogReplaced,
            ErrorCode::OffsetOutOfRange { end: Offset(300) },
            ErrorCode::NoSuchCursor,
            ErrorCode::CursorTaken,
            ErrorCode::CursorMoved,
            ErrorCode::TooManyCursors { limit: 300 },
            ErrorCode::Unauthenticated(AuthFailure::Disabled),
            ErrorCode::PermissionDenied { user: "alice".to_owned(), permission: "admin".to_owned() },
            ErrorCode::PermissionsChanged,
            ErrorCode::NotOwner,
            ErrorCode::NotFound { kind: AccessKind::User, name: "alice".to_owned() },
            ErrorCode::AlreadyExists { kind: AccessKind::Namespace, name: "acme".to_owned() },
            ErrorCode::InUse { kind: AccessKind::Role, reason: "built in".to_owned() },
            ErrorCode::TooMany { kind: AccessKind::Token, limit: 300 },
            ErrorCode::QuotaExceeded(ExceededQuota::MessagesPerSecond(300)),
            ErrorCode::TlsRequired,
            ShareExceeded { resource: Some(Resource::Topics), scope: LimitScope::User, limit: 300 }.into(),
            ErrorCode::Unrecognized { code: 300 },
            ErrorCode::PayloadTooLarge(restante_proto::PayloadTooLarge { limit: 300 }),
            ErrorCode::NoSuchSession,
            ErrorCode::NoLastValue,
            ErrorCode::WrongJobState { id: ID, state: restante_proto::job::JobState::Acked },
            ErrorCode::NoSuchSchedule { name: name("nightly") },
            ErrorCode::NotSent(SendRejection::QueueFull),
            ErrorCode::NoSuchKey,
            ErrorCode::StaleAttach { registration: ID, current: Epoch(300) },
            ErrorCode::Tiered,
            ErrorCode::ObjectStoreUnavailable { reason: "timeout".into() },
            ErrorCode::ObjectUnreadable { reason: "missing".into() },
            ErrorCode::NoSuchRelease,
            ErrorCode::NoSuchBridge,
            restante_proto::routing::RoutingError::InUse.into(),
        ] {
            golden.value(variant(&value), &value);
        }
        golden.complete(VARIANTS);
        golden.finish();
    }
}
