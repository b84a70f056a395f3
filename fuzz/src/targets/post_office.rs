//! Applies arbitrary log entries to three state machines, one of which is periodically reloaded from its checkpoint.
//! None may panic, and all must produce the same effects and state.

use std::collections::BTreeMap;

use arbitrary::{Arbitrary, Unstructured};
use bytes::{Bytes, BytesMut};
use restante_proto::batch::{Batch, BatchHeader, encode_entry};
use restante_proto::command::Command;
use restante_proto::sharing::{ClientUpdate, InboxSettings, Overflow, SendOptions, Target};
use restante_proto::{Epoch, Id, Offset, Origin, Quotas, Sequence, Time};
use restante_state::{PresenceUpdate, StateMachine};

/// One input step. Names, ids and sequences come from small ranges so that commands interact.
#[derive(Debug, Arbitrary)]
enum Step {
    Send {
        stream: SmallId,
        number: u8,
        confirmed: u8,
        to: u8,
        content: Vec<u8>,
    },
    Ack {
        registration: SmallId,
        epoch: u8,
        up_to: u8,
        ranges: Vec<(u8, u8)>,
    },
    Confirm {
        stream: SmallId,
        confirmed: u64,
    },
    Register {
        nonce: u8,
        name: u8,
        home: u8,
    },
    Deregister {
        nonce: u8,
        name: u8,
        registration: Option<SmallId>,
    },
    OpenProducer {
        nonce: u8,
        name: u8,
    },
    CloseProducer {
        nonce: u8,
        stream: SmallId,
    },
    Attach {
        nonce: u8,
        name: u8,
        home: u8,
        expected: u8,
        resumes: Option<SmallId>,
        window: u32,
    },
    Detach {
        nonce: u8,
        registration: SmallId,
        epoch: u8,
        delivered: Option<u64>,
    },
    Join {
        server: u8,
        address: String,
        disk: u8,
    },
    SetQuotas {
        messages: u8,
        bytes: u16,
        streams: u8,
        window: u8,
        clients: u8,
        idle: u16,
    },
    Tick,
    ConsumerLost {
        registration: SmallId,
        epoch: u8,
        home: u8,
    },
    AddServer {
        nonce: u8,
        server: u8,
        address: u8,
    },
    RemoveServer {
        nonce: u8,
        server: u8,
    },
    SetDrained {
        nonce: u8,
        server: u8,
        drained: bool,
    },
    SendWithOptions {
        stream: SmallId,
        number: u8,
        confirmed: u8,
        to: Vec<u8>,
        whom: u8,
        receipt: bool,
        expires: u8,
        content: Vec<u8>,
    },
    CollectReceipts {
        stream: SmallId,
        up_to: u64,
    },
    CreateTopic {
        nonce: u8,
        channel: u8,
    },
    DeleteTopic {
        channel: u8,
    },
    UpdateClient {
        nonce: u8,
        name: u8,
        registration: Option<SmallId>,
        changes: u8,
        change: u8,
        what: u8,
    },
    /// Appends raw bytes to the current batch.
    Bytes(Vec<u8>),
    /// Ends the current batch.
    NextBatch {
        origin: u8,
        sequence: u8,
        commands: Option<u32>,
    },
    /// Ends the current entry.
    NextEntry {
        later: u32,
    },
    /// Ends the current entry, then applies these bytes as an entry.
    RawEntry(Vec<u8>),
    /// Reloads the third state machine from its checkpoint.
    Recovery {
        flush_is_lost: bool,
    },
}

const TOPICS: [&str; 4] = ["x", "x.y", "z.y", "x."];
const FILTERS: [&str; 5] = ["x.*", ">", "*.y", "x", "x.>.y"];

/// An id that one of the first entries may have allocated.
#[derive(Debug, Clone, Copy, Arbitrary)]
struct SmallId {
    index: u8,
    ordinal: u8,
}

impl SmallId {
    fn id(self) -> Id {
        Id::at(u64::from(self.index % 32), u16::from(self.ordinal % 8))
    }
}

/// Decodes `data` as a history and applies it.
pub fn post_office(data: &[u8]) {
    let mut input = Unstructured::new(data);
    let mut run = ReadRun::default();
    while !input.is_empty() {
        let Ok(step) = input.arbitrary::<Step>() else { break };
        run.step(step);
    }
    run.end_entry(0);
    run.restart(false);
    run.compare();
}

struct ReadRun {
    plain: [StateMachine; 2],
    restarting: StateMachine,
    disk: BTreeMap<Vec<u8>, Bytes>,
    time: u64,
    frames: BytesMut,
    commands: u32,
    batches: Vec<Batch>,
    sequences: BTreeMap<u8, u64>,
}

impl Default for ReadRun {
    fn default() -> Self {
        Self {
            plain: [StateMachine::new(), StateMachine::new()],
            restarting: StateMachine::new(),
            disk: BTreeMap::new(),
            time: 0,
            frames: BytesMut::new(),
            commands: 0,
            batches: Vec::new(),
            sequences: BTreeMap::new(),
        }
    }
}

impl ReadRun {
    fn step(&mut self, step: Step) {
        let names: Vec<String> =
            (0..8).map(|n| format!("name{n}")).chain(["no name".to_owned(), String::new()]).collect();
        let name = |n: u8| names[usize::from(n) % names.len()].as_str();
        let mut put = |command: Command<'_>, content: &[u8]| {
            command.put(&mut self.frames, content);
            self.commands += 1;
        };
        match step {
            Step::Send { stream, number, confirmed, to, content } => {
                let (number, confirmed) = (Sequence(number.into()), Sequence(confirmed.into()));
                put(Command::Send { stream: stream.id(), number, confirmed, to: name(to) }, &content);
            }
            Step::Ack { registration, epoch, up_to, ranges } => {
                let ranges = ranges.into_iter().map(|(a, b)| (Offset(a.into()), Offset(b.into()))).collect();
                let (epoch, up_to) = (Epoch(epoch.into()), Offset(up_to.into()));
                put(Command::Ack { registration: registration.id(), epoch, up_to, ranges }, b"");
            }
            Step::Confirm { stream, confirmed } => {
                put(Command::Confirm { stream: stream.id(), confirmed: Sequence(confirmed) }, b"");
            }
            Step::Register { nonce, name: n, home } => {
                put(Command::Register { nonce: nonce.into(), name: name(n), home: name(home) }, b"");
            }
            Step::Deregister { nonce, name: n, registration } => {
                let registration = registration.map(SmallId::id);
                put(Command::Deregister { nonce: nonce.into(), name: name(n), registration }, b"");
            }
            Step::OpenProducer { nonce, name: n } => {
                put(Command::OpenProducer { nonce: nonce.into(), name: name(n) }, b"")
            }
            Step::CloseProducer { nonce, stream } => {
                put(Command::CloseProducer { nonce: nonce.into(), stream: stream.id() }, b"");
            }
            Step::Attach { nonce, name: n, home, expected, resumes, window } => {
                let (nonce, expected, resumes) = (nonce.into(), Epoch(expected.into()), resumes.map(SmallId::id));
                put(Command::Attach { nonce, name: name(n), home: name(home), expected, resumes, window }, b"");
            }
            Step::Detach { nonce, registration, epoch, delivered } => {
                let (epoch, delivered) = (Epoch(epoch.into()), delivered.map(Offset));
                put(Command::Detach { nonce: nonce.into(), registration: registration.id(), epoch, delivered }, b"");
            }
            Step::Join { server, address, disk } => {
                put(Command::Join { server: name(server), address: &address, disk: disk.into() }, b"");
            }
            Step::SetQuotas { messages, bytes, streams, window, clients, idle } => put(
                Command::SetQuotas(Quotas {
                    inbox_messages: messages.into(),
                    inbox_bytes: bytes.into(),
                    streams_per_client: streams.into(),
                    stream_window: window.into(),
                    clients: clients.into(),
                    stream_idle_ms: idle.into(),
                }),
                b"",
            ),
            Step::SendWithOptions { stream, number, confirmed, to, whom, receipt, expires, content } => {
                let (number, confirmed) = (Sequence(number.into()), Sequence(confirmed.into()));
                let first = to.first().copied().unwrap_or_default();
                let to = match whom % 4 {
                    0 => Target::Client(name(first)),
                    1 => Target::Clients(to.iter().map(|n| name(*n)).collect()),
                    2 => Target::Topic(TOPICS[usize::from(first) % TOPICS.len()]),
                    _ => Target::ListClientsFuture,
                };
                put(
                    Command::SendWithOptions {
                        stream: stream.id(),
                        number,
                        confirmed,
                        to,
                        terms: SendOptions { receipt, expires_ms: expires.into(), delay_ms: u64::from(whom / 4) },
                    },
                    &content,
                );
            }
            Step::CollectReceipts { stream, up_to } => {
                put(Command::CollectReceipts { stream: stream.id(), up_to }, b"");
            }
            Step::CreateTopic { nonce, channel } => {
                let channel = TOPICS[usize::from(channel) % TOPICS.len()];
                put(Command::CreateTopic { nonce: nonce.into(), channel }, b"");
            }
            Step::DeleteTopic { channel } => {
                let channel = TOPICS[usize::from(channel) % TOPICS.len()];
                put(Command::DeleteTopic { nonce: 1, channel }, b"");
            }
            Step::UpdateClient { nonce, name: n, registration, changes, change, what } => {
                let expected = registration.map_or(0, |id| id.id().0) + u64::from(changes);
                let channel = TOPICS[usize::from(what) % TOPICS.len()];
                let pattern = FILTERS[usize::from(what) % FILTERS.len()];
                let settings = InboxSettings {
                    overflow: if what % 2 == 0 { Overflow::DropOldest } else { Overflow::Reject },
                    keep_messages: u32::from(what / 2 % 8),
                    keep_ms: u64::from(what / 16),
                };
                let change = match change % 5 {
                    0 => ClientUpdate::Join(channel),
                    1 => ClientUpdate::Redirected(channel),
                    2 => ClientUpdate::SubscribeFilter(pattern),
                    3 => ClientUpdate::UnsubscribeFilter(pattern),
                    _ => ClientUpdate::SetInbox(settings),
                };
                put(Command::UpdateClient { nonce: nonce.into(), name: name(n), expected, change }, b"");
            }
            Step::Tick => put(Command::Tick, b""),
            Step::ConsumerLost { registration, epoch, home } => {
                let (registration, epoch) = (registration.id(), Epoch(epoch.into()));
                put(Command::ConsumerLost { registration, epoch, home: name(home) }, b"");
            }
            Step::AddServer { nonce, server, address } => {
                let address = format!("host{}:1", address % 3);
                put(Command::AddServer { nonce: nonce.into(), server: name(server), address: &address }, b"");
            }
            Step::RemoveServer { nonce, server } => {
                put(Command::RemoveServer { nonce: nonce.into(), server: name(server) }, b"");
            }
            Step::SetDrained { nonce, server, drained } => {
                put(Command::SetDrained { nonce: nonce.into(), server: name(server), drained }, b"");
            }
            Step::Bytes(bytes) => self.frames.extend_from_slice(&bytes),
            Step::NextBatch { origin, sequence, commands } => self.end_batch(origin % 4, sequence, commands),
            Step::NextEntry { later } => self.end_entry(later),
            Step::RawEntry(bytes) => {
                self.end_entry(0);
                self.apply(&bytes.into());
            }
            Step::Recovery { flush_is_lost } => self.restart(flush_is_lost),
        }
    }

    /// Ends the batch, usually with its origin's next sequence.
    fn end_batch(&mut self, origin: u8, odd: u8, commands: Option<u32>) {
        let next = self.sequences.entry(origin).or_default();
        let sequence = if odd < 200 { *next + 1 } else { u64::from(odd - 200) };
        *next = (*next).max(sequence);
        let frames = self.frames.split().freeze();
        let commands = commands.unwrap_or(self.commands);
        self.commands = 0;
        let origin = Origin { incarnation: u64::from(origin / 2) + 1, boot: u64::from(origin % 2) + 1 };
        let header = BatchHeader { origin, sequence, bytes: frames.len() as u32, commands };
        self.batches.push(Batch { header, frames });
    }

    fn end_entry(&mut self, later: u32) {
        if !self.frames.is_empty() {
            self.end_batch(0, 0, None);
        }
        self.time += u64::from(later);
        let entry = encode_entry(Time(self.time), &std::mem::take(&mut self.batches));
        self.apply(&entry);
    }

    fn apply(&mut self, entry: &Bytes) {
        let index = self.plain[0].applied() + 1;
        let mut told: Vec<String> = Vec::new();
        for office in self.plain.iter_mut().chain([&mut self.restarting]) {
            let mut effects = String::new();
            let applied = office.apply_entry(index, entry, &mut |effect| effects.push_str(&format!("{effect:?}\n")));
            told.push(format!("{effects}{applied:?}"));
            if applied.is_err() {
                // A malformed entry must not advance the applied index.
                assert_eq!(office.applied(), index - 1);
            }
        }
        assert_eq!(told[0], told[1], "two replicas produced different effects");
        assert_eq!(told[0], told[2], "the reloaded replica produced different effects");
    }

    fn restart(&mut self, flush_is_lost: bool) {
        let changes = self.restarting.take_changes();
        if flush_is_lost {
            return self.restarting.changes_lost();
        }
        for change in changes {
            match change {
                PresenceUpdate::Put { key, head, content } => {
                    self.disk.insert(key, [&head[..], &content].concat().into());
                }
                PresenceUpdate::Remove { key } => drop(self.disk.remove(&key)),
                PresenceUpdate::RemoveRange { from, to } => self.disk.retain(|key, _| *key < from || *key >= to),
            }
        }
        self.restarting.changes_durable();
        let records = self.disk.iter().map(|(key, value)| (key.clone(), value.clone()));
        self.restarting = StateMachine::load(records).expect("a stored state loads");
        self.compare();
    }

    fn compare(&self) {
        assert_eq!(self.plain[0].digest(), self.plain[1].digest(), "two replicas have different digests");
        assert_eq!(self.plain[0].digest(), self.restarting.digest(), "the reloaded replica has a different digest");
    }
}
