//! Corrupts checkpoint records above the checksum layer. Loading must either fail with an error or yield a state that
//! can apply entries and be stored again.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use arbitrary::{Arbitrary, Unstructured};
use bytes::{Bytes, BytesMut};
use restante_proto::batch::{Batch, BatchHeader, encode_entry};
use restante_proto::command::Command;
use restante_proto::sharing::{ClientUpdate, InboxSettings, Overflow, SendOptions, Target};
use restante_proto::{Epoch, Id, Offset, Origin, Sequence, Time};
use restante_state::{PresenceUpdate, StateMachine};

type Records = BTreeMap<Vec<u8>, Bytes>;

#[derive(Debug, Arbitrary)]
enum Edit {
    Byte {
        record: u8,
        at: u8,
        value: u8,
    },
    Insert {
        record: u8,
        at: u8,
        bytes: Vec<u8>,
    },
    Cut {
        record: u8,
        at: u8,
    },
    Remove {
        record: u8,
    },
    /// Stores one record's value under another record's key.
    Copy {
        from: u8,
        to: u8,
    },
    /// Changes one byte of a key.
    Rename {
        record: u8,
        at: u8,
        value: u8,
    },
    New {
        kind: u8,
        ids: [u8; 2],
        value: Vec<u8>,
    },
    Raw {
        key: Vec<u8>,
        value: Vec<u8>,
    },
}

/// Interprets `data` as edits to the records of a valid state.
pub fn records(data: &[u8]) {
    let mut input = Unstructured::new(data);
    let mut records = written().clone();
    while !input.is_empty() {
        let Ok(edit) = input.arbitrary::<Edit>() else { break };
        apply(&mut records, edit);
    }
    let Ok(mut office) = load(&records) else { return };
    assert_eq!(
        office.digest(),
        load(&records).expect("the first load succeeded").digest(),
        "loading is not deterministic"
    );
    // Real log indexes and times never come close to overflowing.
    if office.applied() > 1 << 40 || office.time().0 > 1 << 40 {
        return;
    }
    let index = office.applied() + 1;
    let time = office.time().0 + 1;
    let mut told = 0;
    let entry = entry(time, office.last_sequence(ORIGIN).wrapping_add(1), &commands(index));
    office.apply_entry(index, &entry, &mut |_| told += 1).expect("a valid entry");
    assert!(told > 0);
    store(&mut records, office.take_changes());
    office.changes_durable();
    let again = load(&records).expect("a stored state loads");
    assert_eq!(again.digest(), office.digest(), "the state changed in a store and load");
}

const ORIGIN: Origin = Origin { incarnation: 1, boot: 1 };

fn load(records: &Records) -> Result<StateMachine, impl std::fmt::Debug> {
    StateMachine::load(records.iter().map(|(key, value)| (key.clone(), value.clone())))
}

fn apply(records: &mut Records, edit: Edit) {
    let key = |records: &Records, n: u8| records.keys().nth(usize::from(n) % records.len().max(1)).cloned();
    let mut change = |n: u8, work: &dyn Fn(&mut Vec<u8>)| {
        let Some(key) = key(records, n) else { return };
        let mut value = records[&key].to_vec();
        work(&mut value);
        records.insert(key, value.into());
    };
    match edit {
        Edit::Byte { record, at, value } => change(record, &|bytes| {
            if let Some(byte) = bytes.get_mut(usize::from(at)) {
                *byte = value;
            }
        }),
        Edit::Insert { record, at, bytes: more } => change(record, &|bytes| {
            let at = usize::from(at).min(bytes.len());
            bytes.splice(at..at, more.iter().copied());
        }),
        Edit::Cut { record, at } => change(record, &|bytes| bytes.truncate(at.into())),
        Edit::Remove { record } => {
            if let Some(key) = key(records, record) {
                records.remove(&key);
            }
        }
        Edit::Copy { from, to } => {
            if let (Some(from), Some(to)) = (key(records, from), key(records, to)) {
                let value = records[&from].clone();
                records.insert(to, value);
            }
        }
        Edit::Rename { record, at, value } => {
            let Some(mut key) = key(records, record) else { return };
            let content = records.remove(&key).unwrap_or_default();
            let at = usize::from(at) % key.len().max(1);
            if let Some(byte) = key.get_mut(at) {
                *byte = value;
            }
            records.insert(key, content);
        }
        Edit::New { kind, ids, value } => {
            let mut key = vec![0, 0, kind % 17];
            ids.iter().for_each(|id| key.extend_from_slice(&u64::from(*id).to_be_bytes()));
            records.insert(key, value.into());
        }
        Edit::Raw { key, value } => drop(records.insert(key, value.into())),
    }
}

fn store(records: &mut Records, changes: Vec<PresenceUpdate>) {
    for change in changes {
        match change {
            PresenceUpdate::Put { key, head, content } => {
                records.insert(key, [&head[..], &content].concat().into());
            }
            PresenceUpdate::Remove { key } => drop(records.remove(&key)),
            PresenceUpdate::RemoveRange { from, to } => records.retain(|key, _| *key < from || *key >= to),
        }
    }
}

fn entry(time: u64, sequence: u64, commands: &[(Command<'_>, &[u8])]) -> Bytes {
    let mut frames = BytesMut::new();
    commands.iter().for_each(|(command, content)| command.put(&mut frames, content));
    let (bytes, commands) = (frames.len() as u32, commands.len() as u32);
    let header = BatchHeader { origin: ORIGIN, sequence, bytes, commands };
    encode_entry(Time(time), &[Batch { header, frames: frames.freeze() }])
}

/// Returns commands that create every kind of record. `index` is the entry's index, from which ids are derived.
fn commands(index: u64) -> Vec<(Command<'static>, &'static [u8])> {
    let nonce = u128::from(index) << 8;
    let stream = Id::at(index, 2);
    let send =
        |number: u64, to| Command::Send { stream, number: Sequence(number), confirmed: Sequence(number / 3), to };
    let post = |number: u64, to, receipt| Command::SendWithOptions {
        stream,
        number: Sequence(number),
        confirmed: Sequence(number / 3),
        to,
        terms: SendOptions { receipt, expires_ms: number % 2 * 50, delay_ms: number / 10 * 1000 },
    };
    let enlist =
        |name, registration: Id, nonce, change| Command::UpdateClient { nonce, name, expected: registration.0, change };
    let (registration, epoch) = (Id::at(index, 1), Epoch(1));
    let attach = Command::Attach { nonce, name: "b", home: "s", expected: Epoch(0), resumes: None, window: 3 };
    let acknowledge = Command::Ack { registration, epoch, up_to: Offset(1), ranges: vec![(Offset(3), Offset(3))] };
    let keeping = InboxSettings { overflow: Overflow::DropOldest, keep_messages: 2, keep_ms: 5000 };
    vec![
        (Command::Register { nonce, name: "a", home: "s" }, b""),
        (Command::Register { nonce, name: "b", home: "s" }, b""),
        (Command::OpenProducer { nonce, name: "a" }, b""),
        (attach, b""),
        (send(1, "b"), b"one"),
        (send(2, "b"), b"two"),
        (send(3, "b"), b"three"),
        (send(4, "absent"), b""),
        (send(5, "a"), b"four"),
        (acknowledge, b""),
        (Command::AddServer { nonce, server: "s", address: "x:1" }, b""),
        (Command::AddServer { nonce, server: "t", address: "x:2" }, b""),
        (Command::Join { server: "s", address: "x:1", disk: 7 }, b""),
        (Command::Join { server: "t", address: "x:2", disk: nonce + 8 }, b""),
        (Command::SetDrained { nonce: nonce + 2, server: "s", drained: true }, b""),
        (Command::RemoveServer { nonce: nonce + 1, server: "t" }, b""),
        (Command::ConsumerLost { registration, epoch, home: "s" }, b""),
        (Command::Tick, b""),
        (Command::CreateTopic { nonce, channel: "x.y" }, b""),
        (enlist("a", Id::at(index, 0), nonce + 1, ClientUpdate::Join("x.y")), b""),
        (enlist("b", Id::at(index, 1), nonce + 1, ClientUpdate::SubscribeFilter("x.*")), b""),
        (enlist("b", Id(Id::at(index, 1).0 + 1), nonce + 2, ClientUpdate::SetInbox(keeping)), b""),
        (post(6, Target::Topic("x.y"), false), b"to many"),
        (post(7, Target::Client("b"), true), b"with a receipt"),
        (post(8, Target::Clients(vec!["a", "absent"]), false), b"to none"),
        (post(9, Target::Client("b"), true), b"with another receipt"),
        (post(10, Target::Topic("x.y"), true), b"delayed 1"),
        (post(11, Target::Clients(vec!["a", "b"]), false), b"delayed message 2"),
        (Command::Ack { registration, epoch, up_to: Offset(4), ranges: vec![] }, b""),
        (Command::Ack { registration, epoch, up_to: Offset(5), ranges: vec![] }, b""),
    ]
}

/// Returns the records of a small state that contains every record kind.
fn written() -> &'static Records {
    static WRITTEN: OnceLock<Records> = OnceLock::new();
    WRITTEN.get_or_init(|| {
        let mut office = StateMachine::new();
        office.apply_entry(1, &entry(1000, 1, &commands(1)), &mut |_| {}).expect("a valid entry");
        let mut records = Records::new();
        store(&mut records, office.take_changes());
        records
    })
}
