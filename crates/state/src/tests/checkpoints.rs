use std::collections::BTreeMap;

use super::super::records::{self, Kind};
use super::*;

type Records = BTreeMap<Vec<u8>, Bytes>;

fn store(records: &mut Records, changes: Vec<Change>) {
    assert!(changes.is_sorted_by(|a, b| a.key() < b.key()), "sorted, and no key twice");
    for change in changes {
        match change {
            Change::Put { key, head, content } => drop(records.insert(key, [head, content.to_vec()].concat().into())),
            Change::Remove { key } => drop(records.remove(&key)),
            Change::RemoveRange { from, to } => records.retain(|key, _| *key < from || *key >= to),
        }
    }
}

fn load(records: &Records) -> Result<StateMachine, LoadError> {
    StateMachine::load(records.iter().map(|(key, value)| (key.clone(), value.clone())))
}

fn of_kind(changes: &[Change], kind: Kind) -> usize {
    changes.iter().filter(|change| change.key()[2] == kind as u8).count()
}

fn with_three_messages() -> (Fixture, ProducerId, RegistrationId) {
    let mut fixture = Fixture::default();
    fixture.register("a");
    let b = fixture.register("b");
    let producer = fixture.open(5, "a");
    (1..=3).for_each(|sequence| drop(fixture.send(producer, sequence, "b", b"body")));
    fixture.request(attach(1, "b", 0, 9));
    (fixture, producer, b)
}

#[test]
fn checkpoint_round_trips() {
    let (mut fixture, producer, b) = with_three_messages();
    fixture.run(&[(ack(b, 1, 0, &[(2, 3)]), b"")]);
    fixture.request(Command::AddServer { request_id: 1 << 90, server: "s", address: "x:1" });
    fixture.request(Command::AddServer { request_id: 1 << 91, server: "t", address: "x:2" });
    fixture.request(Command::RemoveServer { request_id: 1 << 92, server: "t" });
    fixture.request(Command::Join { server: "s", address: "x:1", disk: 1 << 100 });
    fixture.request(Command::AddServer { request_id: 1 << 93, server: "u", address: "x:3" });
    assert_eq!(
        fixture.request(Command::SetDrained { request_id: 1 << 94, server: "s", drained: true }),
        Response::ServerDrained
    );
    let mut records = Records::new();
    store(&mut records, fixture.state.take_changes());
    let loaded = load(&records).expect("a good checkpoint");
    assert_eq!(loaded.digest(), fixture.state.digest());
    assert_eq!(loaded.applied(), fixture.state.applied());
    assert_eq!(loaded.consumer(b), fixture.state.consumer(b), "the end offset survives trailing gaps");
    let backlog = loaded.backlog(b, Offset(0), 9, 99);
    let message = backlog[0].delivery.message;
    assert_eq!(backlog[0].content, Content::Stored(message));
    let content = content_of(&records[&content_key(message)]).expect("a message");
    assert_eq!(content, &b"body"[..]);
    assert_eq!(loaded.producer(producer), fixture.state.producer(producer));
}

#[test]
fn incremental_digest_matches_and_restarts_on_change() {
    let (mut fixture, producer, b) = with_three_messages();
    fixture.run(&[(ack(b, 1, 0, &[(2, 2)]), b"")]);
    for slice in 1..8 {
        let mut progress = DigestProgress::default();
        let mut slices = 1;
        while fixture.state.digest_step(&mut progress, 7, slice).is_none() {
            slices += 1;
        }
        assert!(slice > 1 || slices > 5, "each step respects its budget");
        let again = fixture.state.digest_step(&mut progress, 7, slice);
        assert_eq!(again, Some(fixture.state.digest()), "in slices of {slice}");
    }
    let mut progress = DigestProgress::default();
    assert_eq!(fixture.state.digest_step(&mut progress, 7, 3), None);
    let old = fixture.state.digest();
    drop(fixture.send(producer, 4, "b", b"body"));
    let new = loop {
        if let Some(digest) = fixture.state.digest_step(&mut progress, 8, 3) {
            break digest;
        }
    };
    assert!(new == fixture.state.digest() && new != old);

    // Servers are hashed first, and a membership entry changes them without advancing `applied`.
    let mut progress = DigestProgress::default();
    assert_eq!(fixture.state.digest_step(&mut progress, 8, 1), None);
    fixture.state.bootstrap([(1, restante_proto::Name::new("a").unwrap(), "x:1".to_owned())].into_iter(), None);
    let digest = fixture.state.digest_step(&mut progress, 9, usize::MAX);
    assert!(digest == Some(fixture.state.digest()) && digest != Some(new));
}

#[test]
fn digest_step_is_bounded_over_vacant_slots() {
    let (mut fixture, producer, b) = with_three_messages();
    (4..=1000).for_each(|sequence| drop(fixture.send(producer, sequence, "b", b"body")));
    fixture.run(&[(ack(b, 1, 999, &[]), b"")]);
    let (mut progress, mut slices) = (DigestProgress::default(), 1);
    while fixture.state.digest_step(&mut progress, 7, 1).is_none() {
        slices += 1;
    }
    assert!((50..200).contains(&slices), "{slices}");
    let mut records = Records::new();
    store(&mut records, fixture.state.take_changes());
    assert_eq!(load(&records).expect("a good checkpoint").digest(), fixture.state.digest());
}

#[test]
fn different_states_have_different_digests() {
    let (mut fixture, _, b) = with_three_messages();
    let mut digests = vec![fixture.state.digest()];
    fixture.run(&[(ack(b, 1, 1, &[]), b"")]);
    digests.push(fixture.state.digest());
    let (mut other, producer, _) = with_three_messages();
    other.send(producer, 4, "b", b"bodY");
    digests.push(other.state.digest());
    let (mut other, producer, _) = with_three_messages();
    other.send(producer, 4, "b", b"body");
    digests.push(other.state.digest());
    digests.sort_unstable();
    digests.dedup();
    assert_eq!(digests.len(), 4);
}

#[test]
fn only_what_changed_is_taken() {
    let (mut fixture, producer, b) = with_three_messages();
    let changes = fixture.state.take_changes();
    assert_eq!((of_kind(&changes, Kind::Message), of_kind(&changes, Kind::Slot)), (3, 3));
    fixture.state.changes_durable();
    assert_eq!(fixture.state.take_changes(), []);
    fixture.state.changes_durable();
    fixture.send(producer, 4, "b", b"body");
    let changes = fixture.state.take_changes();
    assert_eq!((of_kind(&changes, Kind::Message), of_kind(&changes, Kind::Slot)), (1, 1));
    assert_eq!(of_kind(&changes, Kind::Registration), 0);
    fixture.state.changes_durable();
    fixture.run(&[(ack(b, 1, 2, &[]), b"")]);
    let changes = fixture.state.take_changes();
    assert_eq!((of_kind(&changes, Kind::Message), of_kind(&changes, Kind::Slot)), (2, 1));
    assert_eq!(of_kind(&changes, Kind::Producer), 0);
}

#[test]
fn short_lived_objects_are_never_written() {
    let (mut fixture, producer, b) = with_three_messages();
    let mut records = Records::new();
    store(&mut records, fixture.state.take_changes());
    fixture.state.changes_durable();
    let before = records.len();
    fixture.send(producer, 4, "b", b"body");
    let short = fixture.open(9, "a");
    fixture.send(short, 1, "b", b"body");
    fixture.run(&[(ack(b, 1, 0, &[(4, 5)]), b"")]);
    fixture.request(Command::CloseProducer { request_id: 1, producer: short });
    let gone = fixture.register("c");
    fixture.request(Command::Deregister { request_id: 1, name: "c", registration: Some(gone) });
    let changes = fixture.state.take_changes();
    for kind in [Kind::Message, Kind::Slot, Kind::Registration] {
        assert_eq!(of_kind(&changes, kind), 0, "{kind:?}");
    }
    assert_eq!(of_kind(&changes, Kind::Producer), 1);
    store(&mut records, changes);
    assert_eq!(records.len(), before);
    assert_eq!(load(&records).map(|state| state.digest()), Ok(fixture.state.digest()));
}

/// A failed flush may or may not have taken effect. The next one must be correct in both cases.
#[test]
fn failed_flush_is_repaired_by_the_next() {
    for took_effect in [false, true] {
        let (mut fixture, producer, b) = with_three_messages();
        let mut records = Records::new();
        store(&mut records, fixture.state.take_changes());
        fixture.state.changes_durable();
        fixture.run(&[(ack(b, 1, 1, &[(3, 3)]), b"")]);
        (4..=6).for_each(|sequence| drop(fixture.send(producer, sequence, "b", b"body")));
        let short = fixture.open(9, "a");
        fixture.register("c");
        let lost = fixture.state.take_changes();
        if took_effect {
            store(&mut records, lost);
        }
        fixture.state.changes_lost();
        fixture.run(&[(ack(b, 1, 2, &[(5, 5)]), b"")]);
        fixture.request(Command::CloseProducer { request_id: 1, producer: short });
        fixture.request(Command::Deregister { request_id: 1, name: "c", registration: None });
        store(&mut records, fixture.state.take_changes());
        let loaded = load(&records).expect("a good checkpoint");
        assert_eq!(loaded.digest(), fixture.state.digest(), "took effect: {took_effect}");
    }
}

#[test]
fn contents_leave_memory_once_they_are_durable() {
    let (mut fixture, producer, b) = with_three_messages();
    let digest = fixture.state.digest();
    fixture.state.take_changes();
    fixture.state.release_contents(0);
    assert!(fixture.state.totals().content_bytes_in_memory > 0, "the flush is still in progress");
    fixture.state.changes_lost();
    fixture.state.release_contents(0);
    assert!(fixture.state.totals().content_bytes_in_memory > 0, "the flush failed");
    fixture.state.take_changes();
    fixture.state.changes_durable();
    fixture.send(producer, 4, "b", b"new");
    fixture.state.release_contents(0);
    let stored: Vec<bool> = fixture
        .state
        .backlog(b, Offset(0), 9, 99)
        .iter()
        .map(|w| matches!(w.content, Content::Stored(id) if id == w.delivery.message))
        .collect();
    assert_eq!(stored, [true, true, true, false]);
    fixture.run(&[(ack(b, 1, 4, &[]), b"")]);
    assert_eq!(fixture.state.totals().content_bytes_in_memory, 0);

    let (mut retained, _, _) = with_three_messages();
    retained.state.take_changes();
    retained.state.changes_durable();
    retained.state.release_contents(0);
    assert_eq!(retained.state.digest(), digest, "eviction does not change the digest");
}

#[test]
fn empty_checkpoint_loads_as_new_state() {
    assert_eq!(load(&Records::new()).map(|state| state.digest()), Ok(StateMachine::new().digest()));
}

#[test]
fn a_damaged_checkpoint_is_rejected() {
    let (mut fixture, _, b) = with_three_messages();
    let mut good = Records::new();
    store(&mut good, fixture.state.take_changes());
    assert!(load(&good).is_ok());
    for key in good.keys().filter(|key| key[2] != Kind::Progress as u8 && key[2] != Kind::Producer as u8) {
        let mut bad = good.clone();
        bad.remove(key);
        // A missing slot between two others is indistinguishable from an acked one.
        if *key != records::key(Kind::Slot, &[b.0, 2]) && *key != records::key(Kind::Slot, &[b.0, 3]) {
            assert!(matches!(load(&bad), Err(LoadError::Inconsistent(_))), "without {key:?}: {:?}", load(&bad).err());
        } else {
            assert!(load(&bad).is_err(), "the slot's message is unreferenced");
        }
    }
    for (key, value) in &good {
        for value in [Bytes::new(), value.slice(..value.len() - 1), [&value[..], b"x"].concat().into()] {
            let mut bad = good.clone();
            bad.insert(key.clone(), value);
            assert!(matches!(load(&bad), Err(LoadError::Record { .. })), "{key:?}");
        }
        let mut newer = value.to_vec();
        newer[0] = 99;
        let mut bad = good.clone();
        bad.insert(key.clone(), newer.into());
        let rejected =
            matches!(load(&bad), Err(LoadError::Record { source: BadRecord::Version { found: 99, .. }, .. }));
        assert!(rejected, "{key:?}");
    }
    // An inbox with an impossible end offset.
    let inbox = records::key(Kind::Inbox, &[b.0]);
    let mut endless = records::decode_all::<records::InboxRecord<'_>>(&good[&inbox]).unwrap();
    endless.end = u64::MAX;
    let mut bad = good.clone();
    bad.insert(inbox, records::encode(&endless).into());
    assert!(matches!(load(&bad), Err(LoadError::Inconsistent(_))));
    // Ids beyond the applied index.
    let meta = records::key(Kind::Meta, &[]);
    let mut early = records::decode_all::<records::MetaRecord>(&good[&meta]).unwrap();
    early.applied = 1;
    let mut bad = good.clone();
    bad.insert(meta, records::encode(&early).into());
    assert!(matches!(load(&bad), Err(LoadError::Inconsistent(_))));
    let backwards = good.iter().rev().map(|(key, value)| (key.clone(), value.clone()));
    assert!(StateMachine::load(backwards).is_err());
}

#[test]
fn bootstrap_members_are_checkpointed_before_any_command() {
    let mut state = StateMachine::new();
    let name = restante_proto::Name::new("a").expect("a name");
    let quotas = Quotas { inbox_messages: 7, ..Quotas::default() };
    state.bootstrap([(1, name, "a:1".to_owned())].into_iter(), Some(quotas));
    let mut records = Records::new();
    store(&mut records, state.take_changes());
    state.changes_durable();
    assert_eq!(load(&records).expect("a good checkpoint").digest(), state.digest());
    assert_eq!(state.take_changes(), [], "nothing is left to flush");
}
