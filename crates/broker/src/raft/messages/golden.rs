//! Golden tests of Raft messages and log entry heads.

#[path = "../../../../proto/tests/wire_golden/golden.rs"]
mod file;

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use openraft::raft::{TransferLeaderError, TransferLeaderRequest, VoteResponse};
use openraft::vote::RaftLeaderId;
use proptest::prelude::*;

use self::file::Golden;
use super::super::types::{LeaderId, Member, StoredMembership};
use super::super::{CheckpointMeta, TypeConfig};
use super::*;
use restante_proto::{Name, Time, Timestamp};

type Config = TypeConfig;

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId::new(term, 3).to_committed(), index)
}

fn membership() -> Membership {
    let member = |name, port, settings| {
        let name = Name::new(name).unwrap();
        let address = format!("127.0.0.1:{port}");
        Member { name, address, settings }
    };
    let quotas = restante_proto::Quotas { offline_session_bytes: 64 << 20, ..Default::default() };
    let settings = restante_proto::wire::peer::InitialSettings { quotas, ..Default::default() };
    let initial_member = |name, port| member(name, port, Some(Box::new(settings)));
    let nodes = BTreeMap::from([
        (1, initial_member("a", 8080)),
        (2, initial_member("b", 8081)),
        (1 << 20, member("c", 8082, None)),
    ]);
    let configs = vec![BTreeSet::from([1, 2]), BTreeSet::from([1, 2, 1 << 20])];
    Membership::new(configs, nodes).unwrap()
}

fn entries() -> Vec<Entry> {
    vec![
        Entry { log_id: log_id(1, 1), payload: EntryPayload::Membership(membership()) },
        Entry { log_id: log_id(2, 300), payload: EntryPayload::Blank },
        Entry { log_id: log_id(2, 301), payload: EntryPayload::Normal(EntryBody(Bytes::from_static(b"body"))) },
    ]
}

/// Checks the encoding and decoding of `value`. Compares `Debug` output because some types lack `PartialEq`.
fn check_round_trip<T: Serialize + serde::de::DeserializeOwned + std::fmt::Debug>(
    golden: &mut Golden,
    name: &str,
    value: &T,
) {
    let bytes = golden.check(name, &frame::encode(value));
    match frame::take::<T>(&bytes) {
        Ok((decoded, [])) if format!("{decoded:?}") == format!("{value:?}") => {}
        other => golden.problem(format!("{name}: decodes as {other:?}")),
    }
}

#[test]
fn log_heads_and_values() {
    let mut golden = Golden::open("raft-log.hex");
    for entry in entries() {
        // No wildcard arm: every new kind needs a golden example.
        let name = match head_of(&entry).0.kind {
            EntryKind::Blank => "entry.blank",
            EntryKind::Normal => "entry.normal",
            EntryKind::Membership(_) => "entry.membership",
        };
        let WalEntry { index, head, body } = to_log(&entry);
        let head = golden.check(name, &head);
        assert_eq!(from_log(WalEntry { index, head, body }).unwrap(), entry, "{name}");
    }
    check_round_trip(&mut golden, "vote", &Encoded(Vote::new(5, 3)));
    check_round_trip(&mut golden, "vote.committed", &Encoded(Vote::new_committed(300, 1 << 20)));
    check_round_trip(&mut golden, "log-id", &Encoded(log_id(5, 300)));
    check_round_trip(&mut golden, "checkpoint.empty", &CheckpointMeta::default());
    let stored = StoredMembership::new(Some(log_id(1, 1)), membership());
    check_round_trip(&mut golden, "checkpoint", &CheckpointMeta { applied: Some(log_id(2, 301)), membership: stored });
    golden.finish();
}

#[test]
fn messages_between_servers() {
    let mut golden = Golden::open("raft-messages.hex");
    let vote = Vote::new_committed(2, 1);
    let last = Some(log_id(2, 301));
    for (name, entries, previous) in [("append", entries(), Some(log_id(1, 0))), ("append.heartbeat", vec![], None)] {
        let request: AppendEntriesRequest<Config> =
            AppendEntriesRequest { vote, prev_log_id: previous, entries, leader_commit: last };
        let mut buffer = BytesMut::new();
        let bodies = put_append(&mut buffer, peer::APPEND, &request);
        bodies.iter().for_each(|body| buffer.extend_from_slice(body));
        let mut bytes = golden.check(name, &buffer);
        let frame = frame::split_bytes(&mut bytes).unwrap().unwrap();
        assert_eq!(frame.kind, peer::APPEND);
        let taken = take_append(&frame.payload).unwrap();
        assert_eq!(format!("{taken:?}"), format!("{request:?}"), "{name}");
    }
    for reply in [AppendReply::Appended(last), AppendReply::Conflict(log_id(2, 9)), AppendReply::HigherVote(vote)] {
        let name = match &reply {
            AppendReply::Appended(_) => "append-reply.appended",
            AppendReply::Conflict(_) => "append-reply.conflict",
            AppendReply::HigherVote(_) => "append-reply.higher-vote",
        };
        check_round_trip(&mut golden, name, &reply);
    }
    let clock = ClockReading { boot: 1, uptime_ms: 2, wall: Timestamp(3), applied: Time(4), applied_at_ms: 5 };
    check_round_trip(&mut golden, "append-reply.clock", &clock);
    let hint = ConflictHint::new(vec![log_id(1, 4), log_id(2, 7)]);
    for (name, hint) in [("append-reply.without-hint", None), ("append-reply.with-hint", Some(hint))] {
        let conflict = Err(AppendError::Conflict { log_id: log_id(2, 9), hint });
        let mut buffer = BytesMut::new();
        put_append_reply(&mut buffer, &conflict, clock);
        let payload = golden.check(name, &buffer).slice(frame::HEADER_BYTES..);
        assert_eq!(take_append_reply(&payload).unwrap().0, conflict, "{name}");
    }
    for (name, is_transfer) in [("vote-request", false), ("vote-request.transfer", true)] {
        check_round_trip(&mut golden, name, &VoteRequest { vote: Vote::new(6, 2), last, is_transfer });
    }
    check_round_trip(&mut golden, "vote-reply", &Encoded(VoteResponse::<Config>::new(Vote::new(6, 2), last, true)));
    check_round_trip(&mut golden, "transfer", &Encoded(TransferLeaderRequest::<Config>::new(vote, 2, last)));
    let vote_changed = TransferLeaderError::<Config>::VoteChanged { expected: vote, actual: Vote::new(6, 2) };
    let not_flushed = TransferLeaderError::<Config>::LogNotFlushed { expected: last, actual: None };
    check_round_trip(&mut golden, "transfer-reply", &Encoded(Ok::<_, TransferLeaderError<Config>>(())));
    check_round_trip(&mut golden, "transfer-reply.vote-changed", &Encoded(Err(vote_changed)));
    check_round_trip(&mut golden, "transfer-reply.not-flushed", &Encoded(Err(not_flushed)));
    let meta = SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(last, membership()) };
    check_round_trip(&mut golden, "snapshot-begin", &SnapshotBegin::new(vote, meta));
    golden.finish();
}

proptest! {
    /// Decoding peer input must return a message or an error, never panic.
    #[test]
    fn arbitrary_bytes_do_not_panic(
        bytes in prop_oneof![
            proptest::collection::vec(any::<u8>(), 0..500),
            proptest::collection::vec(0u8..8, 0..500),
        ],
        cut in any::<prop::sample::Index>(),
    ) {
        let head = Bytes::from(bytes);
        let _ = take_append(&head);
        let _ = take_append_reply(&head);
        let _ = from_log(WalEntry { index: 1, head: head.clone(), body: Bytes::new() });
        let _ = CheckpointMeta::decode(&head);
        let _ = frame::take::<SnapshotBegin>(&head).map(|(begin, _)| begin.verify());
        let request: AppendEntriesRequest<Config> = AppendEntriesRequest {
            vote: Vote::new(1, 1), prev_log_id: None, entries: entries(), leader_commit: None,
        };
        let mut buffer = BytesMut::new();
        let bodies = put_append(&mut buffer, peer::APPEND, &request);
        bodies.iter().for_each(|body| buffer.extend_from_slice(body));
        let payload = buffer.freeze().slice(frame::HEADER_BYTES..);
        let cut = cut.index(payload.len());
        prop_assert!(take_append(&payload.slice(..cut)).is_err(), "cut at {cut}");
    }
}

#[test]
fn snapshot_begin_detects_every_bit_flip() {
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(3, 17)),
        last_membership: StoredMembership::new(Some(log_id(1, 4)), membership()),
    };
    let mut bytes = BytesMut::new();
    frame::put_postcard(&mut bytes, &SnapshotBegin::new(Vote::new_committed(3, 2), meta.clone()));
    assert_eq!(frame::take::<SnapshotBegin>(&bytes).unwrap().0.verify().unwrap().1, meta);
    for bit in 0..bytes.len() * 8 {
        let mut bytes = bytes.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        let read = frame::take::<SnapshotBegin>(&bytes).ok().and_then(|(begin, _)| begin.verify().ok());
        assert!(read.is_none(), "bit {bit}: {read:?}");
    }
}
