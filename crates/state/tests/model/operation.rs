//! The operations of a generated history. They use few names and values near boundaries, so that commands collide.
//! References to existing objects are resolved against the model when the operation runs.

use restante_proto::command::Command;
use restante_proto::consumer::{Attach, ConsumerSource, Link, Transport};
use restante_proto::internal::{ANONYMOUS, internal_request_id};
use restante_proto::limits::MESSAGE_OVERHEAD_BYTES;
use restante_proto::operation::MembershipChange;
use restante_proto::sharing::{InboxSettings, Overflow, SendOptions, Target, WhenFull};
use restante_proto::{Epoch, Id, Name, Offset, Quotas, Sequence, Time, Timestamp, operation, samples};

use super::model::Model;

/// Names of clients and servers. The fourth is that of a reply inbox.
pub const NAMES: [&str; 6] = ["a", "b", "ab", "a.replies-0123456789abcdef", "not\ta name", ANONYMOUS];
pub const TOPICS: [&str; 4] = ["x", "x.y", "z.y", "x."];
const FILTERS: [&str; 5] = ["x.*", ">", "*.y", "x", "x.>.y"];
const SETTINGS: [InboxSettings; 5] = [
    InboxSettings { overflow: Overflow::DropOldest, retain_messages: 0, retain_ms: 0, max_bytes: None },
    InboxSettings {
        overflow: Overflow::Reject,
        retain_messages: 9,
        retain_ms: 0,
        max_bytes: Some(4 * MESSAGE_OVERHEAD_BYTES + 13),
    },
    InboxSettings {
        overflow: Overflow::DropOldest,
        retain_messages: 3,
        retain_ms: 50,
        max_bytes: Some(3 * MESSAGE_OVERHEAD_BYTES + 2),
    },
    InboxSettings { overflow: Overflow::Reject, retain_messages: 9, retain_ms: 200, max_bytes: None },
    InboxSettings { overflow: Overflow::Reject, retain_messages: u32::MAX, retain_ms: 9, max_bytes: None },
];
const CONTENTS: [&[u8]; 4] = [b"", b"x", b"bx", b"a longer one"];
/// Runs of `CONTENTS`, as sizes and concatenated contents. Some start like the end of others, so that resends overlap.
const RUNS: [(&[u32], &[u8]); 5] =
    [(&[1], b"x"), (&[1, 1, 1], b"xxx"), (&[1, 2], b"xbx"), (&[2, 0, 1, 1, 2], b"bxxxbx"), (&[0, 0], b"")];

#[derive(Debug, Clone)]
pub enum Step {
    Entry {
        elapsed_ms: u64,
        /// A correction of UTC.
        utc_step_ms: i64,
        batches: Vec<Batch>,
    },
    /// Starts a checkpoint flush.
    Take,
    /// Ends the flush. A failed flush may still have taken effect.
    Finish { durable: bool, effective: bool },
    /// Makes the checkpoint unreadable after this many reads. The state restarts if an entry then fails.
    FailReads { after: u32 },
    /// Restarts from the checkpoint and replays the log.
    Restart,
}

#[derive(Debug, Clone)]
pub struct Batch {
    pub replica_id: u64,
    pub boot_ahead: i64,
    pub sequence_ahead: i64,
    pub operations: Vec<Operation>,
}

#[derive(Debug, Clone, Copy)]
pub enum Delay {
    For(u64),
    Until(i64),
}

#[derive(Debug, Clone)]
pub enum Operation {
    Send {
        producer: usize,
        ahead: i64,
        confirmed: i64,
        to: usize,
        content: usize,
    },
    SendBatch {
        producer: usize,
        ahead: i64,
        confirmed: i64,
        to: usize,
        /// An index into `RUNS`.
        run: usize,
        /// Whether `to` stands for a topic instead of a client.
        publishes: bool,
    },
    SendWithOptions {
        producer: usize,
        ahead: i64,
        confirmed: i64,
        to: Destination,
        receipt: bool,
        expires: u64,
        /// A delay, or an instant relative to the current UTC.
        delay: Delay,
        /// An idempotency key, which replaces the receipt.
        key: Option<u8>,
        mandatory: bool,
        content: usize,
    },
    Collect {
        producer: usize,
        up_to: i64,
    },
    CreateTopic {
        request_id: u128,
        topic: usize,
    },
    DeleteTopic {
        topic: usize,
    },
    UpdateClient {
        request_id: u128,
        name: usize,
        change: usize,
        what: usize,
    },
    Confirm {
        producer: usize,
        confirmed: i64,
    },
    Ack {
        client: usize,
        epoch: i64,
        up_to: i64,
        ranges: Vec<(i64, i64)>,
    },
    Register {
        request_id: u128,
        name: usize,
        server: usize,
    },
    Deregister {
        name: usize,
        registration: Option<usize>,
    },
    Open {
        request_id: u128,
        name: usize,
    },
    Close {
        producer: usize,
    },
    Attach {
        request_id: u128,
        name: usize,
        server: usize,
        epoch: i64,
        resumes: Option<Option<usize>>,
        registration: Option<usize>,
        transport: usize,
        connection: u32,
        prefetch: u32,
    },
    Detach {
        client: usize,
        epoch: i64,
        delivered: Option<i64>,
    },
    ConsumerLost {
        client: usize,
        connection: i64,
        epoch: i64,
        server: usize,
    },
    AssignServer {
        name: usize,
        server: usize,
        instead_of: Option<usize>,
    },
    ReassignClients {
        from: usize,
        to: Vec<usize>,
        later: i64,
    },
    AckByName {
        client: usize,
        name: Option<usize>,
        epoch: i64,
        up_to: i64,
        ranges: Vec<(i64, i64)>,
    },
    Join {
        server: usize,
        address: usize,
        disk: u128,
    },
    AddServer {
        request_id: u128,
        server: usize,
        address: usize,
    },
    RemoveServer {
        request_id: u128,
        server: usize,
    },
    SetDrained {
        request_id: u128,
        server: usize,
        drained: bool,
    },
    SetQuotas(Quotas),
    SetInboxQuota {
        request_id: u128,
        max_messages: u64,
    },
    Tick,
    Garbage(Vec<u8>),
}

/// The recipients of a send with options.
#[derive(Debug, Clone)]
pub enum Destination {
    Client(usize),
    Clients(Vec<usize>),
    Topic(usize),
    Broadcast,
}

/// The first step of every history: it creates clients, producers, a topic and a consumer.
pub fn opening(quotas: Quotas) -> Step {
    let mut operations = vec![Operation::SetQuotas(Quotas { clients: 4, ..quotas })];
    operations.extend([0, 1, 2].map(|name| Operation::Register { request_id: 0, name, server: 3 }));
    operations.extend([0, 1].map(|name| Operation::Open { request_id: 0, name }));
    operations.push(Operation::CreateTopic { request_id: 0, topic: 1 });
    operations.extend([0, 1].map(|name| Operation::UpdateClient { request_id: 9, name, change: 0, what: 1 }));
    operations.push(Operation::Attach {
        request_id: 0,
        name: 1,
        server: 3,
        epoch: 0,
        resumes: None,
        registration: None,
        transport: 0,
        connection: 0,
        prefetch: 2,
    });
    let batch = Batch { replica_id: 1, boot_ahead: 0, sequence_ahead: 0, operations };
    Step::Entry { elapsed_ms: 0, utc_step_ms: 0, batches: vec![batch] }
}

/// All ids ever created, so that histories can also refer to deleted objects.
#[derive(Debug, Default)]
pub struct SeenIds {
    pub registrations: Vec<Id>,
    pub producers: Vec<Id>,
}

fn pick(ids: &[Id], choice: usize) -> Id {
    ids.iter().rev().nth(choice).copied().unwrap_or(Id::at(1 << 20, 0))
}

fn plus(sequence: u64, ahead: i64) -> u64 {
    sequence.saturating_add_signed(ahead)
}

fn ranges_above(up_to: u64, ranges: &[(i64, i64)]) -> Vec<(Offset, Offset)> {
    let mut below = up_to;
    let place = |(gap, length): &(i64, i64)| {
        let from = plus(below + 1, *gap);
        below = plus(from, *length);
        (Offset(from), Offset(below))
    };
    ranges.iter().map(place).collect()
}

/// Converts an operation to a command and its content. Returns `None` for garbage.
pub fn resolve(operation: &Operation, model: &Model, seen_ids: &SeenIds) -> Option<(Command<'static>, &'static [u8])> {
    let last = |producer: Id| model.producers.iter().find(|s| s.id == producer).map_or(0, |s| s.sends.len() as u64);
    let known = |registration: Id| model.clients.iter().find(|client| client.id == registration);
    let epoch_of = |registration: Id, ahead: i64| Epoch(plus(known(registration).map_or(0, |c| c.epoch), ahead));
    let ack_floor_of = |registration: Id| known(registration).map_or(0, |client| client.ack_floor());
    // Some operations repeat the request id of the previous one.
    let last_id = model.requests.keys().next_back().copied().unwrap_or(0);
    let id = |choice: u128| last_id + u128::from(choice != 1 || model.time % 3 != 1);
    // An operation cannot hold an invalid name, but it can hold one that no server may have.
    let text = |index: usize| Some(NAMES[index]).filter(|name| Name::is_valid(name)).unwrap_or("not a server");
    let named = |index| Name::new(text(index)).expect("it was checked");
    let membership = |choice, change| operation::Operation::Membership(change).command(id(choice));
    let command = match *operation {
        Operation::Send { producer, ahead, confirmed, to, content } => {
            let producer = pick(&seen_ids.producers, producer);
            let last = last(producer);
            let (sequence, confirmed) = (Sequence(plus(last + 1, ahead)), Sequence(plus(last, confirmed)));
            return Some((Command::Send { producer, sequence, confirmed, to: NAMES[to] }, CONTENTS[content]));
        }
        Operation::SendBatch { producer, ahead, confirmed, to, run, publishes } => {
            let producer = pick(&seen_ids.producers, producer);
            let last = last(producer);
            let (sequence, confirmed) = (Sequence(plus(last + 1, ahead)), Sequence(plus(last, confirmed)));
            let (sizes, contents) = RUNS[run % RUNS.len()];
            let sizes = sizes.to_vec();
            let to = if publishes { Target::Topic(TOPICS[to % TOPICS.len()]) } else { Target::Client(NAMES[to]) };
            return Some((Command::SendBatch { producer, sequence, confirmed, to, sizes }, contents));
        }
        Operation::SendWithOptions {
            producer,
            ahead,
            confirmed,
            ref to,
            receipt,
            expires,
            delay,
            key,
            mandatory,
            content,
        } => {
            let producer = pick(&seen_ids.producers, producer);
            let last = last(producer);
            let (sequence, confirmed) = (Sequence(plus(last + 1, ahead)), Sequence(plus(last, confirmed)));
            let to = match to {
                Destination::Client(name) => Target::Client(NAMES[*name]),
                Destination::Clients(names) => Target::Clients(names.iter().map(|name| NAMES[*name]).collect()),
                Destination::Topic(topic) => Target::Topic(TOPICS[*topic]),
                Destination::Broadcast => Target::Broadcast,
            };
            let (delay_ms, deliver_at) = match delay {
                Delay::For(millis) => (millis, None),
                Delay::Until(ahead) => (0, Some(Timestamp(plus(model.utc, ahead)))),
            };
            // Some messages with a TTL also have a deadline, which may come before or after it, or have passed.
            let deadline = (expires % 3 == 1).then(|| Time((model.time + 100).saturating_sub(expires)));
            let (receipt, idempotency_key) = (receipt && key.is_none(), key.map(u128::from));
            let options = SendOptions {
                receipt,
                ttl_ms: expires,
                delay_ms,
                deliver_at,
                deadline,
                priority: 0,
                idempotency_key,
                mandatory,
                ..SendOptions::default()
            };
            return Some((Command::SendWithOptions { producer, sequence, confirmed, to, options }, CONTENTS[content]));
        }
        Operation::Collect { producer, up_to } => {
            let producer = pick(&seen_ids.producers, producer);
            let known = model.producers.iter().find(|s| s.id == producer);
            let last = known.map_or(0, |s| s.receipts.len() as u64);
            Command::CollectReceipts { producer, up_to: plus(last, up_to) }
        }
        Operation::CreateTopic { request_id, topic } => samples::create_topic(id(request_id), TOPICS[topic]),
        Operation::DeleteTopic { topic } => samples::delete_topic(id(0), TOPICS[topic]),
        Operation::UpdateClient { request_id, name, change, what } => {
            let (request_id, name) = (id(request_id), text(name));
            let when_full = if change < 6 { WhenFull::Skip } else { WhenFull::Reject };
            match change {
                0 | 6 => samples::subscribe(request_id, name, TOPICS[what % TOPICS.len()], when_full),
                1 => samples::unsubscribe(request_id, name, TOPICS[what % TOPICS.len()]),
                2 | 7 => samples::subscribe(request_id, name, FILTERS[what % FILTERS.len()], when_full),
                3 => samples::unsubscribe(request_id, name, FILTERS[what % FILTERS.len()]),
                _ => samples::set_inbox(request_id, name, SETTINGS[what % SETTINGS.len()]),
            }
        }
        Operation::Confirm { producer, confirmed } => {
            let producer = pick(&seen_ids.producers, producer);
            Command::Confirm { producer, confirmed: Sequence(plus(last(producer), confirmed)) }
        }
        Operation::Ack { client, epoch, up_to, ref ranges } => {
            let registration = pick(&seen_ids.registrations, client);
            let up_to = plus(ack_floor_of(registration), up_to);
            let ranges = ranges_above(up_to, ranges);
            Command::Ack {
                registration,
                epoch: epoch_of(registration, epoch),
                up_to: Offset(up_to),
                ranges,
                request_id: (up_to % 2 == 1).then_some(7),
                name: None,
            }
        }
        Operation::Register { request_id, name, server } => samples::register(id(request_id), text(name), text(server)),
        Operation::Deregister { name, registration } => {
            let registration = registration.map(|choice| pick(&seen_ids.registrations, choice));
            samples::deregister(id(0), text(name), registration)
        }
        Operation::Open { request_id, name } => {
            let request_id = if request_id >= 2 { internal_request_id(request_id) } else { request_id };
            samples::open_producer(request_id, text(name))
        }
        Operation::Close { producer } => {
            operation::Operation::CloseProducer { producer: pick(&seen_ids.producers, producer) }.command(4)
        }
        Operation::Attach {
            request_id,
            name,
            server,
            epoch,
            resumes,
            registration,
            transport,
            connection,
            prefetch,
        } => {
            let (name, server) = (NAMES[name], NAMES[server]);
            let expected = Epoch(plus(model.named(name).map_or(0, |client| client.epoch), epoch));
            // Resume either the name's current registration or a different one.
            let holder = model.named(name).map_or(Id(0), |client| client.id);
            let resumes = resumes.map(|other| other.map_or(holder, |choice| pick(&seen_ids.registrations, choice)));
            let source =
                ConsumerSource::Inbox { registration: registration.map(|it| pick(&seen_ids.registrations, it)) };
            let transport = [Transport::Push(server), Transport::Poll, Transport::Stream(server)][transport % 3];
            Command::Attach(Attach { request_id, name, source, transport, prefetch, expected, resumes, connection })
        }
        Operation::Detach { client, epoch, delivered } => {
            let registration = pick(&seen_ids.registrations, client);
            let delivered = delivered.map(|ahead| plus(ack_floor_of(registration), ahead));
            Command::Detach { request_id: 5, consumer: registration, epoch: epoch_of(registration, epoch), delivered }
        }
        Operation::ConsumerLost { client, connection, epoch, server } => {
            let consumer = pick(&seen_ids.registrations, client);
            let connection = plus(known(consumer).map_or(0, |client| client.connection.into()), connection) as u32;
            let link = Link { consumer, epoch: epoch_of(consumer, epoch), connection };
            Command::ConsumerLost { link, server: NAMES[server], closed_by_client: false }
        }
        Operation::AssignServer { name, server, instead_of } => {
            let instead_of = instead_of.map(named);
            operation::Operation::AssignServer { name: named(name), server: named(server), instead_of }.command(id(0))
        }
        Operation::ReassignClients { from, ref to, later } => {
            let to = to.iter().map(|server| NAMES[*server]).collect();
            Command::ReassignClients { from: NAMES[from], to, until: Time(plus(model.time, later)) }
        }
        Operation::AckByName { client, name, epoch, up_to, ref ranges } => {
            let registration = pick(&seen_ids.registrations, client);
            let holder = known(registration).and_then(|c| NAMES.into_iter().find(|name| *name == c.name));
            let name = name.map(|name| NAMES[name]).or(holder).unwrap_or(NAMES[0]);
            let up_to = plus(ack_floor_of(registration), up_to);
            let ranges = ranges_above(up_to, ranges);
            let epoch = epoch_of(registration, epoch);
            Command::Ack { registration, epoch, up_to: Offset(up_to), ranges, request_id: Some(7), name: Some(name) }
        }
        Operation::Join { server, address, disk } => {
            Command::Join { server: NAMES[server], address: ["", "x:1", "x:2"][address], disk }
        }
        Operation::AddServer { request_id, server, address } => membership(
            request_id,
            MembershipChange::AddServer { server: named(server), address: ["", "x:1", "x:2"][address].into() },
        ),
        Operation::RemoveServer { request_id, server } => {
            membership(request_id, MembershipChange::RemoveServer { server: named(server), force: false })
        }
        Operation::SetDrained { request_id, server, drained } => {
            membership(request_id, MembershipChange::SetDrained { server: named(server), drained })
        }
        Operation::SetQuotas(quotas) => samples::set_quotas(id(0), quotas),
        Operation::SetInboxQuota { request_id, max_messages } => {
            samples::set_quotas(id(request_id), Quotas { inbox_messages: max_messages, ..model.quotas })
        }
        Operation::Tick => Command::Tick,
        Operation::Garbage(_) => return None,
    };
    Some((command, b""))
}
