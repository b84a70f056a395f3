//! Goldens of peer frames, magic numbers, versions and frame kinds.

use restante_proto::request::command;
use restante_proto::wire::client;
use restante_proto::wire::peer::{
    self, Bootstrap, BootstrapMember, BootstrapRecord, BootstrapReply, Hello, HelloReply, LeaderRequest, PeerRejection,
    Purpose,
};
use restante_proto::{CLIENT_MAGIC, CLIENT_VERSIONS, ClusterId, FeatureLevel, PEER_MAGIC, PEER_VERSIONS};

use crate::{Golden, REQUEST_ID, VERSIONS, name, server, variants};

mod bootstrap {
    use super::*;
    variants!(Bootstrap: Probe, Join);

    #[test]
    fn bootstrap() {
        let mut golden = Golden::open("peer-bootstrap.hex");
        for value in [
            Bootstrap::Probe {
                disk: REQUEST_ID,
                servers: vec![server("a", 8080), server("b", 8081)],
                is_secured: true,
            },
            Bootstrap::Join { disk: 1, address: "127.0.0.1:8082".to_owned() },
        ] {
            golden.frame(variant(&value), peer::BOOTSTRAP, &value, b"");
        }
        golden.complete(VARIANTS);
        golden.finish();
    }
}

mod status {
    use restante_proto::monitoring::health::Impairment::{self, *};
    use restante_proto::monitoring::health::{
        Condition, HashExchange, HistoryAnswer, HistoryExchange, HistoryPoint, LogPosition, PeerStatus, Reach,
        StatusFrame, Suspicion,
    };

    use super::*;
    variants!(Impairment: Drained, Removed, Damaged, DiskFull, Deposed, PoorLinkToLeader, PoorLinks, OutOfSpace,
        DiskSlow, NoQuorum, Behind, NoLeader, DiskStalled, Halted, Stopping, Learner, Unreachable);

    #[test]
    fn statuses() {
        let mut golden = Golden::open("peer-status.hex");
        let mild = [Drained, Removed, Damaged, DiskFull, Deposed, PoorLinkToLeader, PoorLinks, OutOfSpace];
        let severe = [DiskSlow, NoQuorum, Behind, NoLeader, DiskStalled, Halted, Stopping, Learner, Unreachable];
        for impairment in mild.into_iter().chain(severe) {
            let condition = Condition {
                term: 3,
                impairments: [impairment].into(),
                suspicion: Some(Suspicion::NotAnswering),
                serves: false,
                is_waiting: true,
                reaches: [(2, Reach::Small), (3, Reach::Full)].into(),
            };
            let last_log = LogPosition { term: 2, index: 300 };
            let status = PeerStatus { condition, last_log, committed: 299, applied: 298, progress: 5, sync_ms: None };
            let referral = Some(server("c", 8082));
            let server = server("a", 8080);
            let hashes = Default::default();
            let history = Default::default();
            let frame = StatusFrame {
                server,
                replica_id: 1,
                boot: 4,
                sequence: 9,
                status,
                backed_up: 297,
                referral,
                hashes,
                history,
            };
            golden.frame(variant(&impairment), peer::STATUS, &frame, b"");
            if impairment == Drained {
                let hashes = HashExchange { question: Some(298), answer: Some((296, u64::MAX)) };
                golden.frame("hashes", peer::STATUS, &StatusFrame { hashes, ..frame.clone() }, b"");
                let applied = Some(HistoryPoint { index: 298, term: 2, fingerprint: Some(u32::MAX) });
                let asked = HistoryPoint { index: 310, term: 2, fingerprint: None };
                for (name, answer) in [
                    ("history.unknown", HistoryAnswer::Unknown),
                    ("history.same", HistoryAnswer::Same),
                    ("history.differs", HistoryAnswer::Differs),
                    ("history.beyond_leader", HistoryAnswer::BeyondLeader { term: 3 }),
                ] {
                    let history = HistoryExchange { applied, answer: Some((asked, answer)) };
                    golden.frame(name, peer::STATUS, &StatusFrame { history, ..frame.clone() }, b"");
                }
                let status = PeerStatus { sync_ms: Some(1200), ..frame.status };
                golden.frame("sync_ms", peer::STATUS, &StatusFrame { status, ..frame }, b"");
            }
        }
        golden.complete(VARIANTS);
        golden.finish();
    }
}

mod bootstrap_reply {
    use super::*;
    variants!(BootstrapReply: Empty, Quarantined, Member, Joined, Rejected, Retired, Restored, AuthenticationRequired);

    #[test]
    fn bootstrap_replies() {
        let mut golden = Golden::open("peer-bootstrap-reply.hex");
        let member = BootstrapMember { server: server("a", 8080), replica_id: 1, disk: REQUEST_ID };
        for value in [
            BootstrapReply::Empty { disk: REQUEST_ID, servers: vec![server("a", 8080)], supported: FeatureLevel(2) },
            BootstrapReply::Quarantined,
            BootstrapReply::Member {
                cluster: ClusterId(REQUEST_ID),
                bootstrap: Some(BootstrapRecord {
                    members: vec![member],
                    settings: restante_proto::wire::peer::InitialSettings {
                        quotas: restante_proto::Quotas { offline_session_bytes: 64 << 20, ..Default::default() },
                        ..Default::default()
                    },
                    created_at: Default::default(),
                }),
            },
            BootstrapReply::Joined { cluster: ClusterId(2), replica_id: 1 << 20 },
            BootstrapReply::Rejected("not now".to_owned()),
            BootstrapReply::Retired,
            BootstrapReply::Restored { disk: REQUEST_ID, servers: vec![server("a", 8080)], backup: 1 << 100 },
            BootstrapReply::AuthenticationRequired,
        ] {
            golden.frame(variant(&value), peer::BOOTSTRAP_REPLY, &value, b"");
        }
        golden.complete(VARIANTS);
        golden.finish();
    }
}

mod hello {
    use super::*;
    variants!(Purpose: Raft, Snapshot, Forward, Bootstrap, LeaderRequest, ReadIndex, Status, FinishInput, Relay);

    #[test]
    fn hellos() {
        let mut golden = Golden::open("peer-hello.hex");
        for purpose in [
            Purpose::Raft,
            Purpose::Snapshot,
            Purpose::Forward,
            Purpose::ReadIndex,
            Purpose::Status,
            Purpose::FinishInput,
            Purpose::Relay,
        ] {
            let cluster = Some(ClusterId(REQUEST_ID));
            let from = Some(3);
            let to = Some(1 << 20);
            let hello = Hello { versions: VERSIONS, shard: 7, purpose, cluster, name: name("a"), from, to };
            golden.frame(variant(&purpose), peer::HELLO, &hello, b"");
        }
        let purpose = Purpose::Bootstrap;
        let hello =
            Hello { versions: VERSIONS, shard: 7, purpose, cluster: None, name: name("a"), from: None, to: None };
        golden.frame(variant(&purpose), peer::HELLO, &hello, b"");
        let purpose = Purpose::LeaderRequest;
        let cluster = Some(ClusterId(REQUEST_ID));
        let from = Some(3);
        let to = Some(1 << 20);
        let hello = Hello { versions: VERSIONS, shard: 7, purpose, cluster, name: name("a"), from, to };
        golden.frame(variant(&purpose), peer::HELLO, &hello, b"");
        golden.complete(VARIANTS);
        golden.finish();
    }
}

#[test]
fn relayed_run() {
    use restante_proto::{Epoch, Id, Offset, Sequence};
    let mut golden = Golden::open("peer-relay.hex");
    let messages = vec![(4, bytes::Bytes::from_static(b"\0x"))];
    let run =
        peer::RelayRun { index: 1, producer: Id(2), after: Sequence(3), from: name("a"), topic: name("t"), messages };
    let recipients = vec![peer::RelayRecipient { inbox: Id(5), epoch: Epoch(6), after: Offset(7) }];
    golden.frame("run", peer::RELAY, &(run, recipients), b"");
    golden.finish();
}

mod hello_reply {
    use super::*;

    mod reply {
        use super::*;
        variants!(HelloReply: Welcome, Rejected);
        pub fn name(value: &HelloReply) -> &'static str {
            variant(value)
        }
        pub const ALL: &[&str] = VARIANTS;
    }
    variants!(PeerRejection: Version, WrongCluster, WrongReplicaId, Retired, NotReady, Removed, NoSuchShard, RemovedCertificate);

    #[test]
    fn hello_replies() {
        let mut golden = Golden::open("peer-hello-reply.hex");
        golden.frame(
            reply::name(&HelloReply::Welcome { versions: VERSIONS }),
            peer::HELLO_REPLY,
            &HelloReply::Welcome { versions: VERSIONS },
            b"",
        );
        let mut error_codes = Vec::new();
        for error_code in [
            PeerRejection::Version { supported: VERSIONS, requested: restante_proto::VersionRange { min: 1, max: 2 } },
            PeerRejection::WrongCluster { actual: ClusterId(REQUEST_ID) },
            PeerRejection::WrongReplicaId { actual: 300 },
            PeerRejection::Retired { replica_id: 1, by: 1 << 20 },
            PeerRejection::NotReady,
            PeerRejection::Removed { replica_id: 1 << 20 },
            PeerRejection::NoSuchShard { shard: 300 },
            PeerRejection::RemovedCertificate { server: name("c") },
        ] {
            error_codes.push(variant(&error_code));
            let label = format!("Rejected.{}", variant(&error_code));
            golden.frame(&label, peer::HELLO_REPLY, &HelloReply::Rejected(error_code), b"");
        }
        assert_eq!(error_codes, VARIANTS);
        golden.complete(reply::ALL);
        golden.finish();
    }
}

mod leader_request {
    use super::*;
    use restante_proto::ErrorCode;
    variants!(LeaderRequest: CanRemove, TransferLeadership, IsDown, CanDrain, CanQuarantine);

    #[test]
    fn leader_requests_and_replies() {
        let mut golden = Golden::open("peer-leader-request.hex");
        for value in [
            LeaderRequest::CanRemove { server: name("a") },
            LeaderRequest::TransferLeadership { server: name("b") },
            LeaderRequest::IsDown { server: name("c") },
            LeaderRequest::CanDrain { server: name("c") },
            LeaderRequest::CanQuarantine { server: name("d") },
        ] {
            golden.frame(variant(&value), peer::LEADER_REQUEST, &value, b"");
        }
        golden.complete(VARIANTS);
        let answers: [(&str, peer::LeaderReply); 2] = [
            ("leader-reply.ok", Ok(())),
            ("leader-reply.error", Err(ErrorCode::WouldLoseQuorum { voters: 4, reachable: 2 })),
        ];
        for (label, answer) in answers {
            golden.frame(label, peer::LEADER_REPLY, &answer, b"");
        }
        golden.finish();
    }
}

#[test]
fn history_requests_and_replies() {
    use restante_proto::Origin;
    use restante_proto::monitoring::history::{HistoryReply, HistoryRequest, Interval, LatencyRecord, Sample, Samples};

    let mut golden = Golden::open("peer-history.hex");
    let request = HistoryRequest { applied: 300, missing: vec![1, 2], latencies_from: 3 };
    golden.frame("request", peer::HISTORY, &request, b"");
    let sample = Sample { counts: crate::queues::COUNTS, backlog_before: 7, backlog: 8 };
    let [namespaces, queues, topics, clients] =
        [1, 2, 3, 4].map(|id| Samples { by_id: vec![(id, sample)], is_truncated: true });
    let intervals = vec![(300, Interval { cluster: Some(sample), namespaces, queues, topics, clients })];
    let record = LatencyRecord { interval: 1, origin: Origin { replica_id: 2, boot: 3 }, buckets: vec![(4, 300)] };
    golden.frame("reply", peer::HISTORY_REPLY, &HistoryReply { intervals, more: true, latencies: vec![record] }, b"");
    golden.finish();
}

/// Other builds would misread a frame whose kind was renumbered.
#[test]
fn magics_versions_and_kinds() {
    let mut golden = Golden::open("kinds.hex");
    golden.check("magic.client", &CLIENT_MAGIC);
    golden.check("magic.peer", &PEER_MAGIC);
    golden.check("version.client", &[CLIENT_VERSIONS.min, CLIENT_VERSIONS.max].map(u16::to_be_bytes).concat());
    golden.check("version.peer", &[PEER_VERSIONS.min, PEER_VERSIONS.max].map(u16::to_be_bytes).concat());
    for (label, kind) in [
        ("command", command::KIND),
        ("request", client::REQUEST_KIND),
        ("reply", client::REPLY_KIND),
        ("hello", peer::HELLO),
        ("hello-reply", peer::HELLO_REPLY),
        ("bootstrap", peer::BOOTSTRAP),
        ("bootstrap-reply", peer::BOOTSTRAP_REPLY),
        ("append", peer::APPEND),
        ("append-reply", peer::APPEND_REPLY),
        ("vote", peer::VOTE),
        ("pre-vote", peer::PRE_VOTE),
        ("vote-reply", peer::VOTE_REPLY),
        ("transfer", peer::TRANSFER),
        ("transfer-reply", peer::TRANSFER_REPLY),
        ("snapshot-begin", peer::SNAPSHOT_BEGIN),
        ("snapshot-chunk", peer::SNAPSHOT_CHUNK),
        ("snapshot-end", peer::SNAPSHOT_END),
        ("snapshot-reply", peer::SNAPSHOT_REPLY),
        ("forward", peer::FORWARD),
        ("ping", peer::PING),
        ("forward-rejected", peer::FORWARD_REJECTED),
        ("unavailable", peer::UNAVAILABLE),
        ("leader-request", peer::LEADER_REQUEST),
        ("leader-reply", peer::LEADER_REPLY),
        ("snapshot-keepalive", peer::SNAPSHOT_KEEPALIVE),
        ("committed", peer::COMMITTED),
        ("read-index", peer::READ_INDEX),
        ("read-index-reply", peer::READ_INDEX_REPLY),
        ("status", peer::STATUS),
        ("probe", peer::PROBE),
        ("pollers", peer::POLLERS),
        ("relay", peer::RELAY),
        ("finish_input", peer::FINISH_INPUT),
        ("finish_input_reply", peer::FINISH_INPUT_REPLY),
    ] {
        golden.check(&format!("kind.{label}"), &[kind]);
    }
    golden.finish();
}
