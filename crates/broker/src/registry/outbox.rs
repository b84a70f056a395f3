//! The queue of events waiting for each session.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use restante_proto::job::JobInfo;
use restante_proto::messaging::topic::excess_bytes;
use restante_proto::request::query::Answer;
use restante_proto::routing::{ConnectionId, RoutingAnswer};
use restante_proto::security::access::AccessAnswer;
use restante_proto::small_map::SmallMap;
use restante_proto::wire::client::{DeliveryRun, OutcomeRun, Reply};
use restante_proto::{Id, ProducerId, Sequence, limits};
use tokio::sync::Notify;

use crate::pool::{Holder, PoolPermit};
use crate::registry::author::Author;
use crate::registry::pace::Pace;
use crate::registry::rate_credit::RateCredit;
use crate::registry::relayed::{HeldRuns, Relayed};
use crate::registry::send_window::SessionPending;
use crate::registry::{RegistryState, SessionId, SessionRegistry};

/// Reads from a session pause when its outbox holds this many bytes. The limit is lower when there are many sessions.
pub(crate) const OUTBOX_PAUSE_BYTES: usize = 4 << 20;

/// An event with this many publish acks takes no more.
const ACKS_PER_EVENT: u64 = 1024;
/// Allowance for the names that a listed row owns on the heap.
const ROW_HEAP_BYTES: usize = 32;

/// A memory reservation for a response or delivery. `None` if it is small enough not to need one.
pub type Permit = Option<PoolPermit>;

/// Something that a client must be told. The protocol adapter encodes it.
#[derive(Debug)]
pub struct SessionEvent {
    /// What happened.
    pub reply: Reply,
    /// The contents of the messages, or the backup part, that `reply` describes.
    pub contents: Vec<Bytes>,
}

impl SessionEvent {
    /// Estimates the memory that this event occupies.
    fn bytes(&self) -> usize {
        fn rows<T>(rows: &[T]) -> usize {
            size_of_val(rows) + rows.len() * ROW_HEAP_BYTES
        }
        fn run_bytes(run: &DeliveryRun) -> usize {
            let topic = run.first.topic.as_ref().map_or(0, |topic| excess_bytes(topic) as usize);
            size_of_val(run)
                + size_of_val(&run.rest[..])
                + topic
                + run.first.history.as_ref().map_or(0, |past| past.bytes())
        }
        let listed = match &self.reply {
            Reply::Deliver { deliveries, .. } => deliveries.iter().map(run_bytes).sum(),
            Reply::Leased { deliveries, .. } => deliveries.iter().map(|(_, run)| run_bytes(run)).sum(),
            Reply::Settled { statuses, .. } => size_of_val(&statuses[..]),
            Reply::Answer { answer, messages, .. } => {
                let listed = match &**answer {
                    Answer::Clients(page) => rows(&page.items),
                    Answer::Topics(page) => rows(&page.items),
                    Answer::Subscribers(page) => rows(&page.items),
                    Answer::Presence(changes) => changes.events.as_deref().map_or(0, rows),
                    Answer::Queues(page) => rows(&page.items),
                    Answer::Queue(queue) => rows(&queue.pollers),
                    Answer::Consumers(page) => rows(&page.items),
                    Answer::Releases(page) => rows(&page.items),
                    Answer::Schedules(page) => rows(&page.items),
                    Answer::Schedule(info) => info.schedule.content_bytes(),
                    Answer::Peek { states, .. } => rows(&states.items),
                    Answer::Subscriptions(page) => rows(&page.items),
                    Answer::Cursors(page) => rows(&page.items),
                    Answer::Sessions(page) => rows(&page.items),
                    Answer::LastValues(page) => rows(&page.items),
                    Answer::Scheduled { items, .. } => rows(items),
                    Answer::Access(AccessAnswer::Users(page)) => {
                        page.items.iter().map(|user| rows(&user.roles)).sum::<usize>() + rows(&page.items)
                    }
                    Answer::Access(AccessAnswer::Roles(page)) => {
                        page.items.iter().map(|role| rows(&role.permissions)).sum::<usize>() + rows(&page.items)
                    }
                    Answer::Access(AccessAnswer::Role(role)) => rows(&role.permissions),
                    Answer::Access(AccessAnswer::Tokens(page)) => rows(&page.items),
                    Answer::Access(AccessAnswer::Namespaces(page)) => rows(&page.items),
                    Answer::Access(AccessAnswer::Identity(identity)) => rows(&identity.permissions),
                    Answer::JobQueues(page) => rows(&page.items),
                    Answer::Routing(answer) => match &**answer {
                        RoutingAnswer::Exchanges(page, _) => rows(page),
                        RoutingAnswer::Bindings(page, _) => rows(page),
                        RoutingAnswer::Connections(page, _) => rows(page),
                        _ => 0,
                    },
                    other => job_answer_bytes(other).unwrap_or(0),
                };
                size_of::<Answer>() + listed + messages.iter().map(run_bytes).sum::<usize>()
            }
            Reply::PublishAcks { outcomes, .. } => size_of_val(&outcomes[..]),
            Reply::Welcome { servers, .. } | Reply::Servers { servers } => rows(servers),
            Reply::Cluster { view, .. } => size_of_val(&**view) + rows(&view.servers) + rows(&view.events),
            Reply::Status { status, .. } => size_of_val(&**status) + rows(&status.servers),
            _ => 0,
        };
        size_of::<Self>() + listed + self.contents.iter().map(Bytes::len).sum::<usize>()
    }
}

/// The estimated memory of an answer that describes jobs or tasks, in bytes. `None` for any other answer.
pub(crate) fn job_answer_bytes(answer: &Answer) -> Option<usize> {
    /// A row with a name and a short error, or with the histograms of a task.
    const ROW_BYTES: usize = 512;
    let result = |result: &Option<Bytes>| result.as_ref().map_or(0, Bytes::len);
    let outcome = |job: &JobInfo| result(&job.result) + job.error.as_ref().map_or(0, String::len);
    Some(match answer {
        Answer::Job(job) => outcome(job),
        Answer::JobDetails(job) => outcome(&job.info) + job.listed_bytes() + job.dependents.len() * ROW_BYTES,
        Answer::Jobs(page) => {
            page.jobs.iter().map(|job| job.listed_bytes()).sum::<usize>() + page.counts.len() * ROW_BYTES
        }
        Answer::Dependencies(page) => page.items.iter().map(|job| ROW_BYTES + result(&job.result)).sum(),
        Answer::Tasks(tasks) => tasks.len() * ROW_BYTES,
        _ => return None,
    })
}

/// The outgoing side of one session.
#[derive(Default)]
pub(crate) struct Outbox {
    events: Vec<SessionEvent>,
    /// The relayed runs that are not released yet.
    pub held: HeldRuns,
    /// The released ones, each with the number of `events` before it.
    relayed: Vec<(usize, Arc<Relayed>)>,
    /// Estimated memory of `events`.
    bytes: usize,
    /// Limits the deliveries in `events` to what the connection can write soon.
    pub pace: Pace,
    /// The sequence after the last publish ack that was queued.
    next_ack: u64,
    pub wake: Arc<Notify>,
    /// On whose behalf the session's commands are batched.
    pub author: Author,
    /// The session's connection.
    pub holder: Holder,
    /// The replicated connection that the session has opened.
    pub connection: Option<ConnectionId>,
    /// The session's commands that are not yet applied.
    pub pending: SessionPending,
    /// Whether the acks of its queue consumers may linger.
    pub lingers_acks: bool,
    /// Number of fetches in progress for the session's consumers.
    pub fetches: usize,
    /// Producers whose delivery receipts are routed here. One connection may send for many clients.
    pub producers: SmallMap<ProducerId, ()>,
    /// The keys of this session's consumers.
    pub consumers: SmallMap<Id, ()>,
    /// Consumers that may have messages to pull, served round-robin.
    pub ready: VecDeque<Id>,
    /// Whether reads are paused until the events are written.
    pub reads_paused: bool,
    /// Permits for the large events.
    pub permits: Vec<PoolPermit>,
    /// Whether the session ends once the events are written.
    pub ending: bool,
    /// Whether the client has closed or reset the connection of its own accord.
    pub closed_by_client: bool,
    /// `None` until the session has sent under a rate quota.
    pub rate_credit: Option<Box<RateCredit>>,
    /// Whether a send that exceeds the rate quota fails instead of waiting.
    pub defers_throttled_sends: bool,
    /// The requests to finish the input that its connection has not taken yet.
    pub finish_requests: Vec<FinishRequest>,
}

/// Asks a connection to submit what its client has sent so far, because another is about to take over its session. Drop it
/// once those commands are submitted.
pub struct FinishRequest {
    pub(super) done: tokio::sync::oneshot::Sender<()>,
}

impl FinishRequest {
    /// Whether the takeover has not timed out yet.
    pub fn is_awaited(&self) -> bool {
        !self.done.is_closed()
    }
}

/// Everything that was in an outbox.
#[derive(Default)]
pub(crate) struct Drained {
    pub events: Vec<SessionEvent>,
    pub relayed: Vec<(usize, Arc<Relayed>)>,
    pub ending: bool,
    /// Reads were paused until these events are written.
    pub reads_paused: bool,
    /// Hold these until the events are written.
    pub permits: Vec<PoolPermit>,
    pub finish_requests: Vec<FinishRequest>,
}

impl Outbox {
    pub fn new(wake: Arc<Notify>, author: Author) -> Self {
        Self { wake, author, ..Self::default() }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues an event and returns its estimated size.
    pub fn push(&mut self, reply: Reply, contents: Vec<Bytes>) -> usize {
        let event = SessionEvent { reply, contents };
        let bytes = event.bytes();
        self.bytes += bytes;
        self.events.push(event);
        bytes
    }

    /// Queues a relayed run behind the events so far.
    pub fn push_relayed(&mut self, relayed: Arc<Relayed>) {
        self.relayed.push((self.events.len(), relayed));
    }

    /// Queues the publish acks from `sequence` on. Acks for consecutive sequences share an event.
    pub fn publish_acks(&mut self, producer: ProducerId, sequence: Sequence, runs: &[OutcomeRun]) {
        if let Some(SessionEvent { reply: Reply::PublishAcks { producer: last, first, outcomes }, .. }) =
            self.events.last_mut()
            && *last == producer
            && self.next_ack == sequence.0
            && sequence.0 - first.0 < ACKS_PER_EVENT
        {
            let before = outcomes.len();
            runs.iter().for_each(|run| run.append_to(outcomes));
            self.bytes += (outcomes.len() - before) * size_of::<OutcomeRun>();
        } else {
            self.push(Reply::PublishAcks { producer, first: sequence, outcomes: runs.to_vec() }, Vec::new());
        }
        self.next_ack = sequence.0.saturating_add(runs.iter().map(|run| u64::from(run.count)).sum());
    }

    /// Queued bytes that are covered by permits, capped at the size of one message.
    pub fn reserved_bytes(&self) -> usize {
        let bytes: usize = self.permits.iter().map(PoolPermit::units).sum();
        bytes.min(limits::CONTENT_BYTES_MAX)
    }
}

impl SessionRegistry {
    /// Reserves `bytes` of memory for a large reply. The permit is pinned, because until the reply is queued it waits for the
    /// cluster.
    pub async fn reserve_reply(&self, holder: &Holder, bytes: usize) -> PoolPermit {
        let pool = self.lock().outbox_pool.clone();
        let permit = pool.acquire(holder, bytes).await;
        permit.pin();
        permit
    }
}

impl RegistryState {
    pub fn session(&mut self, id: SessionId) -> Option<&mut Outbox> {
        self.sessions.get_mut(&id).map(Box::as_mut)
    }

    /// Queues a reply without contents.
    pub fn reply(&mut self, id: SessionId, reply: Reply) {
        self.push(id, reply, Vec::new(), None);
    }

    /// Queues an event, keeping as much of `permit` as the event uses until it is written.
    pub fn push(&mut self, id: SessionId, reply: Reply, contents: Vec<Bytes>, permit: Permit) {
        let Some(outbox) = self.sessions.get_mut(&id) else { return };
        let bytes = outbox.push(reply, contents);
        if let Some(permit) = permit {
            permit.shrink_to(bytes);
            permit.unpin();
            outbox.permits.push(permit);
        }
        self.mark_dirty(id);
    }

    /// Empties a session's outbox. A closed session counts as ending.
    pub fn drain(&mut self, id: SessionId) -> Drained {
        let Some(outbox) = self.sessions.get_mut(&id) else { return Drained { ending: true, ..Drained::default() } };
        outbox.pace.on_taken(std::mem::take(&mut outbox.bytes));
        Drained {
            events: std::mem::take(&mut outbox.events),
            relayed: std::mem::take(&mut outbox.relayed),
            ending: outbox.ending,
            reads_paused: std::mem::take(&mut outbox.reads_paused),
            permits: std::mem::take(&mut outbox.permits),
            finish_requests: std::mem::take(&mut outbox.finish_requests),
        }
    }

    /// Marks a session as having new output.
    pub fn mark_dirty(&mut self, id: SessionId) {
        if self.dirty.last() != Some(&id) {
            self.dirty.push(id);
        }
    }

    /// Wakes the writers of all sessions with new output.
    pub fn wake(&mut self) {
        let mut dirty = std::mem::take(&mut self.dirty);
        dirty.sort_unstable();
        dirty.dedup();
        for id in dirty.drain(..) {
            if let Some(session) = self.sessions.get_mut(&id) {
                session.wake.notify_one();
            }
        }
        self.dirty = dirty;
    }
}
