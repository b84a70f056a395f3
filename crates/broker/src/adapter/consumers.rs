//! The consumers of one connection whose leases need no renewal, from their attach to their detach.

use bytes::Bytes;
use restante_proto::messaging::consumer::{Attach, ConsumerSource, Transport};
use restante_proto::queue::{Nack, Settlement, Tags};
use restante_proto::request::command::Command;
use restante_proto::wire::client::{DeliveryRun, Reply};
use restante_proto::wire::frame;
use restante_proto::{ConsumerId, ErrorCode, Name, RequestId, Tag};
use rustc_hash::FxHashMap;

use crate::adapter::consumer::AdapterConsumer;
use crate::registry::outbox::SessionEvent;

/// What an event of the pipeline means for the adapter.
#[derive(Debug, PartialEq, Eq)]
pub enum ConsumerEvent {
    /// The result of [`Consumers::attach`].
    Attached {
        /// What that call has returned.
        request_id: RequestId,
        /// The new consumer, or why there is none.
        result: Result<ConsumerId, ErrorCode>,
    },
    /// Messages for a consumer.
    Leased {
        /// The consumer.
        consumer: ConsumerId,
        /// Each run with its first tag.
        runs: Vec<(Tag, DeliveryRun)>,
        /// The contents of each run. Encode or copy them at once, because they may keep whole log entries in memory.
        contents: Vec<Bytes>,
    },
    /// The consumer's queue was deleted.
    Ended(ConsumerId),
    /// A [`Consumers::detach`] is committed, and so are the consumer's settlements.
    Detached(ConsumerId),
    /// A settlement or a detach was rejected permanently, so the connection must be closed.
    Failed(ErrorCode),
    /// A reply that does not concern these consumers.
    Other(Reply),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Attached,
    /// It receives nothing, because it belongs to a get or has ended. It is forgotten once its commands are answered.
    Settling,
    /// Its detach waits for the replies to its settlements, because those may have to be repeated.
    Detaching,
    DetachSubmitted,
}

#[derive(Debug)]
struct Entry {
    consumer: AdapterConsumer,
    phase: Phase,
    /// Number of its commands that await their replies.
    unanswered: usize,
    /// Whether it is in [`Consumers::changed`].
    is_listed: bool,
    /// The last tag that was dead-lettered and is in no command yet, or 0.
    last_dead_letter: Tag,
}

/// The commands that await their replies.
#[derive(Debug)]
struct Requests {
    last_id: RequestId,
    /// Each command with its consumer. An attach has none yet.
    unanswered: FxHashMap<RequestId, (Option<ConsumerId>, Bytes)>,
    unsubmitted: Vec<Bytes>,
}

impl Requests {
    fn push(&mut self, consumer: Option<ConsumerId>, encode: impl FnOnce(RequestId) -> Bytes) -> RequestId {
        self.last_id = self.last_id.wrapping_add(1);
        let command = encode(self.last_id);
        self.unanswered.insert(self.last_id, (consumer, command.clone()));
        self.unsubmitted.push(command);
        self.last_id
    }
}

/// Attaches consumers, joins their settlements into ranges, and repeats each command until it has taken effect.
#[derive(Debug)]
pub struct Consumers {
    server: Name,
    entries: FxHashMap<ConsumerId, Entry>,
    /// The consumers that may need a command.
    changed: Vec<ConsumerId>,
    requests: Requests,
}

impl Consumers {
    /// `server` is this server's name. Request ids count up from `request_id`, which must be random.
    pub fn new(server: Name, request_id: RequestId) -> Self {
        let requests = Requests { last_id: request_id, unanswered: FxHashMap::default(), unsubmitted: Vec::new() };
        Self { server, entries: FxHashMap::default(), changed: Vec::new(), requests }
    }

    /// Adds a consumer to `queue`. Returns the id that its [`ConsumerEvent::Attached`] will have.
    pub fn attach(&mut self, queue: &str, source: ConsumerSource, prefetch: u32) -> RequestId {
        let transport = Transport::Push(&self.server);
        self.requests
            .push(None, |id| frame::encode(&Command::Attach(Attach::new(id, queue, source, transport, prefetch))))
    }

    /// The entry of a consumer, which the next [`Self::take_commands`] looks at.
    fn change(&mut self, id: ConsumerId) -> &mut Entry {
        let entry = self.entries.entry(id).or_insert_with(|| Entry {
            consumer: AdapterConsumer::new(id),
            phase: Phase::Settling,
            unanswered: 0,
            is_listed: false,
            last_dead_letter: Tag(0),
        });
        if !std::mem::replace(&mut entry.is_listed, true) {
            self.changed.push(id);
        }
        entry
    }

    /// Ends leases of an attached consumer, or of the consumer of a get. Each tag may be settled once.
    pub fn settle(&mut self, consumer: ConsumerId, tags: impl Into<Tags>, settlement: Settlement) {
        let tags = tags.into();
        if matches!(settlement, Settlement::Nack(Nack::DeadLetter { .. })) {
            // One command is applied in the order of its tags, but dead letters keep the order of their rejection.
            if self.change(consumer).last_dead_letter > tags.first {
                self.encode_changes();
            }
            self.change(consumer).last_dead_letter = tags.last;
        }
        self.change(consumer).consumer.settle(tags, settlement);
    }

    /// Changes a consumer's limit of leases. With 0, its queue leases no more.
    pub fn set_prefetch(&mut self, consumer: ConsumerId, prefetch: u32) {
        if self.is_attached(consumer) {
            self.change(consumer).consumer.set_prefetch(prefetch);
        }
    }

    /// Ends a consumer after its settlements, which returns its other messages. Those after `delivered` count as unseen.
    pub fn detach(&mut self, consumer: ConsumerId, delivered: Tag) {
        if !self.is_settled(consumer) {
            // The queue would replace each settled lease with one that is never sent.
            self.set_prefetch(consumer, 0);
        }
        let entry = self.change(consumer);
        if entry.phase != Phase::DetachSubmitted {
            entry.phase = Phase::Detaching;
            entry.consumer.started = delivered;
        }
    }

    fn is_attached(&self, consumer: ConsumerId) -> bool {
        self.entries.get(&consumer).is_some_and(|entry| entry.phase == Phase::Attached)
    }

    /// Whether all that was asked of `consumer` is committed.
    pub fn is_settled(&self, consumer: ConsumerId) -> bool {
        let entry = self.entries.get(&consumer);
        entry.is_none_or(|it| it.unanswered == 0 && !it.consumer.has_changes() && it.phase != Phase::Detaching)
    }

    /// Whether all that was asked of any consumer is committed.
    pub fn is_idle(&self) -> bool {
        self.requests.unanswered.is_empty() && self.changed.iter().all(|id| self.is_settled(*id))
    }

    /// Handles an event of the pipeline. Call [`Self::take_commands`] afterwards.
    pub fn on_event(&mut self, SessionEvent { reply, contents }: SessionEvent) -> Option<ConsumerEvent> {
        let request_id = match reply {
            Reply::Leased { consumer, deliveries: runs, .. } => {
                return self.is_attached(consumer).then_some(ConsumerEvent::Leased { consumer, runs, contents });
            }
            Reply::ConsumerDetached(link) if self.is_attached(link.consumer) => {
                self.change(link.consumer).phase = Phase::Settling;
                return Some(ConsumerEvent::Ended(link.consumer));
            }
            Reply::ConsumerDetached(_) => return None,
            Reply::Attached { request_id, .. }
            | Reply::Settled { request_id, .. }
            | Reply::Detached { request_id }
            | Reply::Rejected { request_id: Some(request_id), .. }
                if self.requests.unanswered.contains_key(&request_id) =>
            {
                request_id
            }
            other => return Some(ConsumerEvent::Other(other)),
        };
        // Its entry had no budget left, or it waited through an outage. Each attempt takes a commit, so it needs no delay.
        if let Reply::Rejected { error_code: ErrorCode::Busy | ErrorCode::NoLeader, .. } = reply {
            let (_, command) = self.requests.unanswered.get(&request_id)?;
            self.requests.unsubmitted.push(command.clone());
            return None;
        }
        let (consumer, _) = self.requests.unanswered.remove(&request_id)?;
        consumer.into_iter().for_each(|id| self.change(id).unanswered -= 1);
        match (reply, consumer) {
            (Reply::Attached { attached, .. }, _) => {
                self.change(attached.link.consumer).phase = Phase::Attached;
                Some(ConsumerEvent::Attached { request_id, result: Ok(attached.link.consumer) })
            }
            (Reply::Rejected { error_code, .. }, None) => {
                Some(ConsumerEvent::Attached { request_id, result: Err(error_code) })
            }
            (Reply::Rejected { error_code, .. }, Some(_)) => Some(ConsumerEvent::Failed(error_code)),
            (Reply::Detached { .. }, Some(id)) => {
                self.change(id).phase = Phase::Settling;
                Some(ConsumerEvent::Detached(id))
            }
            _ => None,
        }
    }

    fn encode_changes(&mut self) {
        for id in self.changed.drain(..) {
            let Some(entry) = self.entries.get_mut(&id) else { continue };
            entry.is_listed = false;
            entry.last_dead_letter = Tag(0);
            while entry.consumer.has_changes() {
                self.requests.push(Some(id), |request_id| entry.consumer.take_command(request_id));
                entry.unanswered += 1;
            }
            match (entry.phase, entry.unanswered) {
                (Phase::Detaching, 0) => {
                    self.requests.push(Some(id), |request_id| entry.consumer.detach(request_id));
                    entry.phase = Phase::DetachSubmitted;
                    entry.unanswered = 1;
                }
                (Phase::Settling, 0) => _ = self.entries.remove(&id),
                _ => {}
            }
        }
    }

    /// Takes the commands to submit. They may overtake sends, and each other.
    pub fn take_commands(&mut self) -> Vec<Bytes> {
        self.encode_changes();
        std::mem::take(&mut self.requests.unsubmitted)
    }

    /// Frees the memory of a past burst.
    pub fn shrink(&mut self) {
        self.entries.shrink_to_fit();
        self.changed.shrink_to_fit();
        self.requests.unanswered.shrink_to_fit();
    }
}
