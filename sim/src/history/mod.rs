//! The history of client observations that the oracle checks.
//!
//! A client appends an entry as soon as it knows something: when it invokes a send, when the library returns a result,
//! when a message is delivered. All clients share one journal, so entries are in real-time order and survive client
//! crashes.

mod access;
mod backup;
mod call;
mod exchange;
mod fanout;
mod jobs;
mod mqtt;
mod send_key;
mod stage;
mod topics;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

pub use self::access::{AccessEvent, AccessOutcome, Attempt, Change, EVERYONE, Resource, VICTIM};
pub use self::backup::Backup;
pub use self::call::CallOutcome;
pub use self::exchange::Exchange;
pub use self::fanout::{ClientChange, FanoutRejection, Recipients};
pub use self::jobs::{JobAction, JobDelivery, JobEvent, JobMessage, JobOperation, JobSource, Place};
pub use self::mqtt::{MqttEvent, MqttRoute};
pub use self::send_key::SendKey;
pub use self::stage::Stage;
pub use self::topics::{ReadFrom, TopicEvent, TopicRequest};
use crate::env::context;
use crate::trace::Event;

/// One process of a client, from start to exit or crash.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process {
    /// The client's name.
    pub client: String,
    /// Counts the client's starts, from 1.
    pub generation: u32,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.client, self.generation)
    }
}

/// Why a send was definitively rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RejectReason {
    /// The recipient is not registered.
    NoSuchClient,
    /// The recipient's inbox is full.
    InboxFull,
    /// The producer was closed because the sender deregistered.
    ProducerClosed,
    /// The idempotency key belongs to another message, or the sender has too many keys.
    KeyUnusable,
    /// The send never left the client's process.
    NotSent,
    /// Any other error, with its message.
    Other(String),
}

/// Something that a client did or saw.
///
/// `session` identifies a consumer attachment and `request` pairs a call with its result; both are unique in a run. One
/// process can make the same call concurrently, and a retry keeps its `request`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    /// A registration was requested, and may take effect from now on.
    Registering {
        /// The client name.
        name: String,
        /// Identifies this request.
        request: u64,
    },
    /// A registration succeeded.
    Registered {
        /// The client name.
        name: String,
        /// The request that this answers.
        request: u64,
        /// The registration id that the cluster assigned.
        registration: u64,
    },
    /// A deregistration was requested, and may take effect from now on.
    Deregistering {
        /// The client name.
        name: String,
        /// The registration to end; `None` means the current one.
        registration: Option<u64>,
    },
    /// A deregistration succeeded.
    Deregistered {
        /// The client name.
        name: String,
        /// The registration named in the request.
        registration: Option<u64>,
    },
    /// The operator received an admin task.
    AdminRequested {
        /// Description of the task.
        what: String,
    },
    /// The operator finished or abandoned an admin task.
    AdminFinished {
        /// Description of the task.
        what: String,
        /// Description of the result.
        how: String,
    },
    /// A send was handed to the library, and may take effect from now on.
    Invoked {
        /// Identifies the send.
        send: SendKey,
        /// The recipient.
        to: String,
        /// Hash of the payload.
        digest: u64,
    },
    /// A send was repeated at another server, with the same sequence and payload.
    Resent {
        /// Identifies the send.
        send: SendKey,
    },
    /// A send received its publish ack.
    Accepted {
        /// Identifies the send.
        send: SendKey,
        /// The message's offset in the recipient's inbox.
        offset: u64,
    },
    /// A send was definitively rejected.
    Rejected {
        /// Identifies the send.
        send: SendKey,
        /// The reason for the rejection.
        reason: RejectReason,
    },
    /// A send's outcome is unknown, and the client will not retry.
    Unknown {
        /// Identifies the send.
        send: SendKey,
    },
    /// The client asked to attach as an inbox's consumer.
    Attaching {
        /// Identifies the attachment.
        session: u64,
        /// The inbox name.
        inbox: String,
        /// Maximum number of unacked deliveries.
        prefetch: u32,
    },
    /// The client is now the inbox's consumer.
    Attached {
        /// Identifies the attachment.
        session: u64,
        /// The inbox name.
        inbox: String,
        /// The inbox's registration id.
        registration: u64,
    },
    /// A message was delivered to the consumer.
    Delivered {
        /// Identifies the attachment.
        session: u64,
        /// The inbox name.
        inbox: String,
        /// The message's offset in the inbox.
        offset: u64,
        /// Whether the delivery was marked as a possible redelivery.
        redelivered: bool,
        /// The sender, according to the cluster.
        from: String,
        /// The producer sequence, according to the cluster.
        sequence: u64,
        /// The key decoded from the payload, if it has one.
        send: Option<SendKey>,
        /// Hash of the payload.
        digest: u64,
        /// The message id that the cluster assigned.
        message: u64,
        /// The topic that the message was published to, if any.
        topic: Option<String>,
        /// For a delivery receipt: how many recipients acked the original, and how many copies were dropped.
        receipt: Option<(u32, u32)>,
        /// The message's timestamp in Unix milliseconds, or 0 if the broker has none.
        time: u64,
    },
    /// The client requested a change to its subscriptions or inbox settings.
    Updating {
        /// The client name.
        name: String,
        /// Identifies this request.
        request: u64,
        /// The requested change.
        change: ClientChange,
    },
    /// A requested change was applied.
    Updated {
        /// The client name.
        name: String,
        /// The request that this answers.
        request: u64,
    },
    /// A fan-out send was handed to the library, and may take effect from now on.
    FanoutInvoked {
        /// Identifies the send.
        send: SendKey,
        /// The recipients.
        to: Recipients,
        /// Hash of the payload.
        digest: u64,
        /// Whether the sender requested a delivery receipt.
        receipt: bool,
        /// The TTL; 0 means none.
        ttl_ms: u64,
        /// Whether delivery is delayed.
        delayed: bool,
    },
    /// A delayed send received its publish ack.
    Scheduled {
        /// Identifies the send.
        send: SendKey,
        /// When it is due according to the cluster, in Unix milliseconds.
        due: u64,
        /// The requested delay, or the time from the send to the requested instant, in milliseconds.
        after: u64,
    },
    /// The client listed the acked messages that its inbox retains.
    RetainedListed {
        /// The inbox name.
        inbox: String,
        /// The inbox's registration id.
        registration: u64,
        /// The offset, decoded key and payload hash of each message.
        messages: Vec<(u64, Option<SendKey>, u64)>,
    },
    /// A fan-out send received its publish ack.
    FanoutAccepted {
        /// Identifies the send.
        send: SendKey,
        /// Number of inboxes that stored the message.
        inboxes: u32,
        /// Number of inboxes skipped because they were full.
        full: u32,
    },
    /// A fan-out send was definitively rejected.
    FanoutRejected {
        /// Identifies the send.
        send: SendKey,
        /// The reason for the rejection.
        reason: FanoutRejection,
    },
    /// A fan-out send's outcome is unknown, and the client will not retry.
    FanoutUnknown {
        /// Identifies the send.
        send: SendKey,
    },
    /// The sender received a delivery receipt.
    ReceiptReceived {
        /// The send that the receipt is about.
        send: SendKey,
        /// Number of copies that were acked.
        acked: u32,
        /// Number of copies that expired or whose recipient deregistered.
        ended: u32,
    },
    /// The consumer acked a range of offsets, which may never be delivered again from now on.
    Acked {
        /// Identifies the attachment.
        session: u64,
        /// The inbox name.
        inbox: String,
        /// The first offset; 1 for a cumulative ack.
        from: u64,
        /// The last offset, inclusive.
        to: u64,
    },
    /// All earlier acks of this attachment, selective or cumulative, are durable.
    Confirmed {
        /// Identifies the attachment.
        session: u64,
        /// The inbox name.
        inbox: String,
        /// The last offset acked when the confirmation was requested.
        to: u64,
    },
    /// The consumer asked only for messages after an offset.
    Skipped {
        /// Identifies the attachment.
        session: u64,
        /// The inbox name.
        inbox: String,
        /// The last offset to skip.
        to: u64,
    },
    /// The consumer detached cleanly, so the cluster knows which messages it received.
    Detached {
        /// Identifies the attachment.
        session: u64,
        /// The inbox name.
        inbox: String,
    },
    /// The client considers the attachment over.
    Ended {
        /// Identifies the attachment.
        session: u64,
        /// The inbox name.
        inbox: String,
    },
    /// The client started a library call that must eventually return.
    CallStarted {
        /// Identifies this call.
        request: u64,
        /// Description of the call.
        what: &'static str,
    },
    /// A library call returned, successfully or not.
    CallFinished {
        /// The call that returned.
        request: u64,
    },
    /// A step of a request/reply exchange.
    Exchange(Exchange),
    /// A step of the job pipeline.
    Job(JobEvent),
    /// A step of the retained-topic workload.
    Topic(TopicEvent),
    /// A step of the tenants workload.
    Access(AccessEvent),
    /// A step of the MQTT workload.
    Mqtt(MqttEvent),
    /// The client requested the list of clients.
    Listing {
        /// Identifies this request.
        request: u64,
    },
    /// The client received the list of clients.
    Listed {
        /// The request that this answers.
        request: u64,
        /// The listed clients.
        clients: Vec<ListedClient>,
    },
    /// A client list, requested after all faults had ended, showed these clients as offline.
    ListedOffline {
        /// The request that this answers.
        request: u64,
        /// The names of the offline clients.
        names: Vec<String>,
    },
    /// The consumer heard from its server over a WebSocket after all faults had ended.
    Streaming {
        /// Identifies the attachment.
        session: u64,
        /// The inbox name.
        inbox: String,
    },
    /// The client received a presence event.
    Presence {
        /// Identifies the presence subscription; unique in a run.
        watcher: u64,
        /// The client that the event is about.
        name: String,
        /// That client's registration id.
        registration: u64,
        /// What changed.
        how: PresenceChange,
    },
    /// A server reported its status.
    ServerStatus {
        /// The server's name.
        server: String,
        /// The server's Raft term.
        term: u64,
        /// Whether the server claims to be the leader.
        is_leader: bool,
        /// Index of the last applied log entry.
        applied: u64,
        /// Digest of the state at `applied`.
        digest: u64,
    },
    /// The client requested a backup.
    SavingBackup {
        /// Identifies this request.
        request: u64,
    },
    /// The client received a complete backup.
    SavedBackup {
        /// The request that this answers.
        request: u64,
        /// The backup file.
        backup: Backup,
    },
    /// The client will send nothing more in this stage.
    DoneSending {
        /// The stage that it has finished.
        stage: Stage,
    },
    /// The process was killed. The runner writes this entry.
    Died,
}

/// The kind of a presence event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PresenceChange {
    /// The client registered.
    Registered,
    /// A consumer attached to its inbox.
    Online,
    /// Its consumer detached or was lost.
    Offline,
    /// The client was assigned to another server.
    Reassigned,
    /// The client deregistered.
    Deregistered,
}

/// One row of a client listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedClient {
    /// The client name.
    pub name: String,
    /// The registration id.
    pub registration: u64,
    /// Number of unacked messages in the inbox.
    pub backlog: u64,
}

impl Observation {
    fn kind(&self) -> &'static str {
        match self {
            Self::Registering { .. } => "client.registering",
            Self::Deregistered { .. } => "client.deregistered",
            Self::Resent { .. } => "client.resent",
            Self::Exchange(exchange) => exchange.kind(),
            Self::Job(_) => "client.job",
            Self::Access(_) => "client.access",
            Self::Mqtt(_) => "client.mqtt",
            Self::Topic(_) => "client.topic",
            Self::CallStarted { .. } => "client.waiting",
            Self::CallFinished { .. } => "client.waited",
            Self::Listing { .. } => "client.asking",
            Self::Listed { .. } => "client.listed",
            Self::ListedOffline { .. } => "client.listed_offline",
            Self::Streaming { .. } => "client.streaming",
            Self::Presence { .. } => "client.came",
            Self::ServerStatus { .. } => "client.told",
            Self::SavingBackup { .. } => "client.saving",
            Self::SavedBackup { .. } => "client.saved",
            Self::Registered { .. } => "client.registered",
            Self::Deregistering { .. } => "client.deregistering",
            Self::AdminRequested { .. } => "operator.ordered",
            Self::AdminFinished { .. } => "operator.carried_out",
            Self::Invoked { .. } => "client.invoked",
            Self::Accepted { .. } => "client.accepted",
            Self::Rejected { .. } => "client.refused",
            Self::Unknown { .. } => "client.unknown",
            Self::Attaching { .. } => "client.attaching",
            Self::Attached { .. } => "client.attached",
            Self::Delivered { .. } => "client.delivered",
            Self::Acked { .. } => "client.acked",
            Self::Confirmed { .. } => "client.confirmed",
            Self::Skipped { .. } => "client.passed",
            Self::Detached { .. } => "client.detached",
            Self::Ended { .. } => "client.ended",
            Self::Updating { .. } => "client.updating",
            Self::Updated { .. } => "client.updated",
            Self::FanoutInvoked { .. } => "client.posted",
            Self::FanoutAccepted { .. } => "client.reached",
            Self::Scheduled { .. } => "client.scheduled",
            Self::RetainedListed { .. } => "client.kept",
            Self::FanoutRejected { .. } => "client.not_reached",
            Self::FanoutUnknown { .. } => "client.post_unknown",
            Self::ReceiptReceived { .. } => "client.receipted",
            Self::DoneSending { .. } => "client.rested",
            Self::Died => "client.died",
        }
    }
}

/// One journal entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The simulated time.
    pub at: Duration,
    /// The process that wrote the entry.
    pub process: Process,
    /// What the process did or saw.
    pub observation: Observation,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>10.3} s {} {:?}", self.at.as_secs_f64(), self.process, self.observation)
    }
}

/// The journal of a whole run, in real-time order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct History {
    /// The entries, oldest first.
    pub entries: Vec<Entry>,
    /// Whether all deliveries should have happened: the run finished, or waited for as long as its plan allows.
    pub complete: bool,
    /// The start time of each stage after the first.
    pub stages: Vec<(Duration, Stage)>,
}

impl History {
    /// Whether the run was in a service stage at the time `at`.
    pub fn is_in_service(&self, at: Duration) -> bool {
        self.stages.iter().rfind(|(started, _)| *started <= at).is_some_and(|(_, stage)| stage.is_service())
    }

    /// Inboxes whose owners requested drop-oldest, so that they may lose accepted messages.
    pub fn lossy_inboxes(&self) -> BTreeSet<&str> {
        let observations = self.entries.iter().map(|entry| &entry.observation);
        let drops = observations.filter_map(|observation| match observation {
            Observation::Updating { name, change: ClientChange::SetInbox { drop_oldest: true, .. }, .. } => {
                Some(name.as_str())
            }
            _ => None,
        });
        drops.collect()
    }

    /// Requests and sends with a TTL, which may leave an inbox without being acked.
    pub fn sends_with_ttl(&self) -> BTreeSet<&SendKey> {
        let observations = self.entries.iter().map(|entry| &entry.observation);
        let expire = observations.filter_map(|observation| match observation {
            Observation::FanoutInvoked { send, ttl_ms: 1.., .. }
            | Observation::Exchange(Exchange::Requested { send, .. }) => Some(send),
            _ => None,
        });
        expire.collect()
    }
}

/// A shared handle for appending to the run's history. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct Journal(Arc<Mutex<JournalState>>);

#[derive(Debug, Default)]
struct JournalState {
    entries: Vec<Entry>,
    sessions: u64,
    producers: u64,
    requests: u64,
    request_ids: BTreeMap<String, u64>,
    stages: Vec<(Duration, Stage)>,
}

impl Journal {
    /// Appends an entry to the history and to the trace.
    pub fn write(&self, process: &Process, observation: Observation) {
        let at = context::with(|run| {
            let text = format!("{observation:?}");
            run.trace(&Event {
                kind: observation.kind(),
                subject: "",
                fields: &[("life", u64::from(process.generation))],
                text: &text,
            });
            run.elapsed()
        });
        self.0.lock().entries.push(Entry { at: at.unwrap_or_default(), process: process.clone(), observation });
    }

    /// Allocates an id for a consumer attachment.
    pub fn next_session(&self) -> u64 {
        let mut state = self.0.lock();
        state.sessions += 1;
        state.sessions
    }

    /// Allocates an id for a producer.
    pub fn next_producer(&self) -> u64 {
        let mut state = self.0.lock();
        state.producers += 1;
        state.producers
    }

    /// Allocates the next protocol request id for `client`. The counter survives the client's restarts.
    pub fn next_request_id(&self, client: &str) -> u64 {
        let request_ids = &mut self.0.lock().request_ids;
        let request_id = request_ids.entry(client.to_owned()).or_default();
        *request_id += 1;
        *request_id
    }

    /// Allocates an id that pairs a call's journal entries.
    pub fn next_request(&self) -> u64 {
        let mut state = self.0.lock();
        state.requests += 1;
        state.requests
    }

    /// Records the start of a stage.
    pub(crate) fn record_stage(&self, at: Duration, stage: Stage) {
        self.0.lock().stages.push((at, stage));
    }

    /// Returns a copy of the history so far.
    pub fn history(&self, complete: bool) -> History {
        let state = self.0.lock();
        History { entries: state.entries.clone(), complete, stages: state.stages.clone() }
    }

    /// Calls `f` with all entries after the first `skip`.
    pub fn read_from<R>(&self, skip: usize, f: impl FnOnce(&[Entry]) -> R) -> R {
        let state = self.0.lock();
        f(state.entries.get(skip..).unwrap_or_default())
    }
}
