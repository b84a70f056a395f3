//! Corrupts checkpoint records above the checksum layer. A start reads only the catalog, so queries and entries meet
//! corrupt rows later: they may fail, but must not panic. A state that still verifies must survive a store and load.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use arbitrary::{Arbitrary, Unstructured};
use bytes::{Bytes, BytesMut};
use restante_proto::job::dependencies::{JobRef, JobTarget, Unique, UniqueMode, Wait};
use restante_proto::job::schedule::{Schedule, Timing};
use restante_proto::job::search::JobSearch;
use restante_proto::limits::STANDSTILL_MS;
use restante_proto::messaging::consumer::{Attach, ConsumerLink};
use restante_proto::messaging::retention::{Retention, Start};
use restante_proto::messaging::sharing::{Address, InboxSettings, Overflow, SendOptions, Target, WhenFull};
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::queue::controls::PauseTarget;
use restante_proto::queue::{Nack, QueueSetting, RateLimit, Settlement};
use restante_proto::request::command::Command;
use restante_proto::request::operation::{MembershipChange, Operation};
use restante_proto::request::query::{Answer, Query};
use restante_proto::request::samples;
use restante_proto::security::permission::Grants;
use restante_proto::storage::batch::{Batch, BatchHeader, encode_entry};
use restante_proto::wire::peer::InitialSettings;
use restante_proto::{Epoch, FeatureLevel, Id, Name, NamespaceId, Offset, Origin, Sequence, Tag, Time};
use restante_state::{ApplyError, MemoryStore, Scan, StateMachine};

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
    Truncate {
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
    let mut records = sample_records().clone();
    while !input.is_empty() {
        let Ok(edit) = input.arbitrary::<Edit>() else { break };
        apply(&mut records, edit);
    }
    let verified = StateMachine::verify(records.clone().into_iter());
    let store = Arc::new(MemoryStore::from_iter(records));
    let mut state = match (StateMachine::load(store.clone()), &verified) {
        (Ok(state), _) => state,
        (Err(_), Err(_)) => return,
        (Err(error), Ok(_)) => panic!("verified records do not load: {error}"),
    };
    if let Ok(verified) = &verified {
        assert_eq!(state.digest(), verified.digest(), "loading and verifying yield different states");
    }
    for client in state.list_clients(&Grants::unrestricted(NamespaceId::DEFAULT), None, usize::MAX).0 {
        let _ = state.backlog(client.registration, Offset(1), 100, 1 << 20);
        let _ = state.unacked(client.registration, Offset(2), Offset(9));
        let _ = state.retained(NamespaceId::DEFAULT, &client.name, Offset(1), 100, 1 << 20);
    }
    // Real log indexes and times never come close to overflowing.
    if state.applied() > 1 << 40 || state.time().0 > 1 << 40 {
        return;
    }
    read_jobs(&state, Name::new("r").expect("a name"));
    // The first entry uses the stored messages, and the second is late enough for all their timers.
    for (delay_ms, commands) in [(1, commands_on_sample()), (20_000, commands(state.applied() + 2))] {
        let entry = entry(state.time().0 + delay_ms, state.last_sequence(ORIGIN).wrapping_add(1), &commands);
        match state.apply_entry(state.applied() + 1, &entry, &mut |_| {}) {
            Ok(()) => {}
            // A corrupt feature level makes commands unsupported.
            Err(ApplyError::Read(_) | ApplyError::Unsupported(_)) => {
                return assert!(state.has_failed() && state.take_changes().is_err());
            }
            Err(error) => panic!("a valid entry was rejected: {error}"),
        }
    }
    store.apply(&state.take_changes().expect("the state has not failed"));
    state.changes_durable();
    if verified.is_ok() {
        let reloaded = StateMachine::load(store).expect("a stored state loads");
        assert_eq!(reloaded.digest(), state.digest(), "the state changed in a store and load");
    }
}

const ORIGIN: Origin = Origin { replica_id: 1, boot: 1 };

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
        Edit::Truncate { record, at } => change(record, &|bytes| bytes.truncate(at.into())),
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
            let mut key = vec![0, 0, kind % 65];
            ids.iter().for_each(|id| key.extend_from_slice(&u64::from(*id).to_be_bytes()));
            records.insert(key, value.into());
        }
        Edit::Raw { key, value } => drop(records.insert(key, value.into())),
    }
}

fn entry(time: u64, sequence: u64, commands: &[(Command<'_>, &[u8])]) -> Bytes {
    let mut frames = BytesMut::new();
    commands.iter().for_each(|(command, content)| command.put(&mut frames, content));
    let bytes = frames.len() as u32;
    let commands = commands.iter().map(|(command, _)| command.id_count()).sum();
    let header = BatchHeader {
        scope: Default::default(),
        origin: ORIGIN,
        sequence,
        bytes,
        commands,
        formed_at: Some(Time(u64::MAX)),
    };
    encode_entry(Time(time), &[Batch { header, frames: frames.freeze() }])
}

/// Returns commands that create every kind of record. `index` is the entry's index, from which ids are derived.
fn commands(index: u64) -> Vec<(Command<'static>, &'static [u8])> {
    let request_id = u128::from(index) << 8;
    let producer = Id::at(index, 2);
    let send = |sequence: u64, to| Command::Send {
        producer,
        sequence: Sequence(sequence),
        confirmed: Sequence(sequence / 3),
        to,
    };
    let send_with_options = |sequence: u64, to, receipt| Command::SendWithOptions {
        producer,
        sequence: Sequence(sequence),
        confirmed: Sequence(sequence / 3),
        to,
        options: SendOptions {
            receipt,
            ttl_ms: sequence % 2 * 50,
            delay_ms: sequence / 10 * 1000,
            ..SendOptions::default()
        },
    };
    let registration = Id::at(index, 1);
    let epoch = Epoch(1);
    let attach = Attach::inbox(request_id, "b", "s", 3).at(Epoch(0));
    let ack = Command::Ack {
        registration,
        epoch,
        up_to: Offset(1),
        ranges: vec![(Offset(3), Offset(3))],
        request_id: None,
        name: None,
    };
    let retention =
        InboxSettings { overflow: Overflow::DropOldest, retain_messages: 2, retain_ms: 5000, max_bytes: Some(1 << 20) };
    let sizes = vec![3, 3, 5];
    let run = Command::plain_run(producer, Sequence(12), Sequence(4), Target::Client("b"), sizes);
    let of_inboxes: Vec<(Command<'static>, &'static [u8])> = vec![
        (samples::register(request_id << 8 | 100, "a", "s"), b""),
        (samples::register(request_id << 8 | 101, "b", "s"), b""),
        (samples::open_producer(request_id << 8 | 102, "a"), b""),
        (attach, b""),
        (send(1, "b"), b"one"),
        (send(2, "b"), b"two"),
        (send(3, "b"), b"three"),
        (send(4, "absent"), b""),
        (send(5, "a"), b"four"),
        (ack, b""),
        (
            Operation::Membership(MembershipChange::AddServer {
                server: "s".parse().expect("a name"),
                address: "x:1".into(),
            })
            .command(request_id << 8 | 103),
            b"",
        ),
        (
            Operation::Membership(MembershipChange::AddServer {
                server: "t".parse().expect("a name"),
                address: "x:2".into(),
            })
            .command(request_id << 8 | 104),
            b"",
        ),
        (Command::Join { server: "s", address: "x:1", disk: 7 }, b""),
        (Command::Join { server: "t", address: "x:2", disk: request_id + 8 }, b""),
        (
            Operation::Membership(MembershipChange::SetDrained { server: "s".parse().expect("a name"), drained: true })
                .command(request_id << 8 | 105),
            b"",
        ),
        (
            Operation::Membership(MembershipChange::RemoveServer {
                server: "t".parse().expect("a name"),
                force: false,
            })
            .command(request_id << 8 | 106),
            b"",
        ),
        (
            Command::ConsumerLost {
                link: ConsumerLink { consumer: registration, epoch, connection: 0 },
                server: "s",
                closed_by_client: false,
            },
            b"",
        ),
        (Command::Tick, b""),
        (samples::create_topic(request_id << 8 | 107, "x.y"), b""),
        (samples::subscribe(request_id << 8 | 108, "a", "x.y", WhenFull::Skip), b""),
        (samples::subscribe(request_id << 8 | 109, "b", "x.*", WhenFull::Reject), b""),
        (samples::set_inbox(request_id << 8 | 110, "b", retention), b""),
        (send_with_options(6, Target::Topic("x.y"), false), b"to many"),
        (send_with_options(7, Target::Client("b"), true), b"with a receipt"),
        (send_with_options(8, Target::Clients(vec!["a", "absent"]), false), b"to none"),
        (send_with_options(9, Target::Client("b"), true), b"with another receipt"),
        (send_with_options(10, Target::Topic("x.y"), true), b"delayed 1"),
        (send_with_options(11, Target::Clients(vec!["a", "b"]), false), b"delayed message 2"),
        (run, b"onetwothree"),
        (Command::Ack { registration, epoch, up_to: Offset(4), ranges: vec![], request_id: None, name: None }, b""),
        (Command::Ack { registration, epoch, up_to: Offset(5), ranges: vec![], request_id: None, name: None }, b""),
    ];
    let consumer = Id::at(index, of_inboxes.iter().map(|(command, _)| command.id_count() as u16).sum::<u16>() + 6);
    let earlier = [of_inboxes, queue_commands(request_id + 16, producer, consumer)].concat();
    let next = Id::at(index, earlier.iter().map(|(command, _)| command.id_count() as u16).sum());
    [earlier, job_commands(request_id + 32, producer, next)].concat()
}

/// Returns commands that create the records of tasks, relations, limited groups and cancelled jobs. The first one has the id `first`.
fn job_commands(request_id: u128, producer: Id, first: Id) -> Vec<(Command<'static>, &'static [u8])> {
    const CONTENT: &[u8] = b"\x02\x04task\x01t\x0dmessage-group\x01garguments";
    let queue = Name::new("r").expect("a name");
    let id = |ordinal: u64| Id(first.0 + ordinal);
    let send = |sequence: u64, unique, wait, awaited_by: Option<Id>| {
        let awaited_by = awaited_by.map(|id| JobRef { queue: queue.clone(), id });
        let to = Target::Job(Arc::new(JobTarget { queue: queue.clone(), unique, wait, awaited_by }));
        let sequence = Sequence(sequence);
        let confirmed = Sequence(4);
        let options = SendOptions::default();
        (Command::SendWithOptions { producer, sequence, confirmed, to, options }, CONTENT)
    };
    let settings = vec![QueueSetting::ResultTtlMs(Some(5000)), QueueSetting::GroupConcurrencyLimit(Some(2))];
    let pause = Operation::PauseJobs { queue: queue.clone(), target: PauseTarget::Group("h".into()), paused: true };
    let max_messages = 2;
    let max_bytes = 999;
    let lease_ms = None;
    let label = Default::default();
    let settlements = vec![
        (Tag(1).into(), Settlement::Complete("result".into())),
        (Tag(2).into(), Settlement::Nack(Nack::DeadLetter { reason: "failed".into() })),
    ];
    vec![
        (Operation::CreateQueue { queue: queue.clone(), settings }.command(request_id), &b""[..]),
        send(22, None, Some(Wait { expects: 5, timeout_ms: 1000, ..Wait::default() }), None),
        send(23, None, None, Some(id(1))),
        send(24, None, None, Some(id(1))),
        (
            Command::Receive {
                request_id: request_id + 1,
                queue: "r",
                max_messages,
                max_bytes,
                lease_ms,
                label,
                connection: None,
            },
            b"",
        ),
        (Command::Settle { request_id, consumer: id(4), started: Tag(2), settlements, prefetch: None }, b""),
        send(25, None, None, Some(id(1))),
        send(26, None, None, Some(id(1))),
        send(27, Some(Unique { key: 1, mode: UniqueMode::UntilEnded }), None, None),
        send(28, None, None, None),
        (Operation::CancelJob { queue: queue.clone(), job: id(9) }.command(request_id + 2), b""),
        (pause.command(request_id + 3), b""),
    ]
}

/// Searches and explains a queue, and describes each job that is found.
fn read_jobs(state: &StateMachine, queue: Name) {
    let ask = |query| state.answer(&Grants::unrestricted(NamespaceId::DEFAULT), &query, state.time(), 1 << 20).ok();
    ask(Query::Tasks(queue.clone()));
    ask(Query::Why(WhySubject::Queue(queue.clone())));
    ask(Query::Workers { after: None, limit: 20 });
    let later = Time(state.time().0 + 2 * STANDSTILL_MS);
    let _ = state.finish(Scan::standstills(&Grants::unrestricted(NamespaceId::DEFAULT), later, drop));
    let search = JobSearch { queue: queue.clone(), filter: Default::default(), from: None, limit: 20 };
    let Some((Answer::Jobs(page), _)) = ask(Query::Jobs(Box::new(search))) else { return };
    for job in page.jobs.iter().map(|job| JobRef { queue: queue.clone(), id: job.info.id }) {
        ask(Query::JobDetails(job.clone()));
        ask(Query::Why(WhySubject::Job(job.clone())));
        ask(Query::Dependencies { job, from: 0, limit: 20, with_results: true });
    }
}

/// Returns commands that create the records of queues and retained topics. The seventh one creates `consumer`.
fn queue_commands(request_id: u128, producer: Id, consumer: Id) -> Vec<(Command<'static>, &'static [u8])> {
    const KEYED: &[u8] = b"\x01\x0bmessage-key\x01k";
    let name = |text| Name::new(text).expect("a name");
    let operate = |n: u128, operation| (Command::Operate { request_id: request_id + n, operation }, &b""[..]);
    let send = |sequence: u64, to| {
        let options =
            SendOptions { idempotency_key: Some(request_id + u128::from(sequence)), ..SendOptions::default() };
        Command::SendWithOptions { producer, sequence: Sequence(sequence), confirmed: Sequence(4), to, options }
    };
    let retry = vec![
        (Tag(1).into(), Settlement::Nack(Nack::Retry { delay_ms: None, error: None })),
        (Tag(2).into(), Settlement::Nack(Nack::DeadLetter { reason: "failed".into() })),
    ];
    let limit = QueueSetting::RateLimit(Some(RateLimit { count: 1, per_ms: 10, burst: 9 }));
    let schedule = Box::new(Schedule::new(Timing::Interval { every_ms: 1000 }, Address::Queue(name("q")), "tick"));
    vec![
        operate(
            0,
            Operation::CreateQueue { queue: name("q"), settings: vec![QueueSetting::ResultTtlMs(Some(5000)), limit] },
        ),
        (send(15, Target::Queue("q")), b"\x00"),
        (send(16, Target::Queue("q")), KEYED),
        (send(17, Target::Queue("q")), b"\x00"),
        (send(18, Target::Queue("q")), KEYED),
        (send(19, Target::Queue("q")), b"\x00"),
        (
            Command::Receive {
                request_id,
                queue: "q",
                max_messages: 2,
                max_bytes: 99,
                lease_ms: None,
                label: Default::default(),
                connection: None,
            },
            b"",
        ),
        (Command::Settle { request_id, consumer, started: Tag(1), settlements: retry, prefetch: None }, b""),
        operate(1, Operation::SetRetention { topic: name("kept"), retention: Some(Retention::default()) }),
        (send(20, Target::Topic("kept")), KEYED),
        (Attach::cursor(2, "kept", name("c"), Start::Earliest).at(Epoch(0)), b""),
        operate(2, Operation::Redrive { queue: name("q.dlq"), to: None, from: Offset(0), up_to: None }),
        operate(3, Operation::PutSchedule { name: name("s"), schedule }),
        (send(21, Target::Queue("q")), b"\x01\x0dmessage-group\x01g"),
    ]
}

/// Returns commands that read and change the rows of [`sample_records`].
fn commands_on_sample() -> Vec<(Command<'static>, &'static [u8])> {
    let registration = Id::at(1, 1);
    let epoch = Epoch(1);
    vec![
        (
            Command::Ack {
                registration,
                epoch,
                up_to: Offset(6),
                ranges: vec![(Offset(8), Offset(8))],
                request_id: None,
                name: None,
            },
            b"",
        ),
        (
            Command::Receive {
                request_id: 1,
                queue: "q",
                max_messages: 9,
                max_bytes: 99,
                lease_ms: Some(10),
                label: Default::default(),
                connection: None,
            },
            b"",
        ),
        (samples::delete_topic(111, "kept"), b""),
        (samples::deregister(112, "a", None), b""),
    ]
}

/// Returns the records of a small state that contains every record kind.
fn sample_records() -> &'static Records {
    static WRITTEN: OnceLock<Records> = OnceLock::new();
    WRITTEN.get_or_init(|| {
        let mut state = StateMachine::new();
        let settings = InitialSettings { feature_level: FeatureLevel::SUPPORTED, ..InitialSettings::default() };
        state.bootstrap(std::iter::empty(), Some(settings));
        state.apply_entry(1, &entry(1000, 1, &commands(1)), &mut |_| {}).expect("a valid entry");
        let store = MemoryStore::default();
        store.apply(&state.take_changes().expect("the state has not failed"));
        store.records()
    })
}
