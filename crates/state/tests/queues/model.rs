//! A naive model of inboxes, queues and retained topics. It keeps each copy of each message in full, and finds
//! everything by linear search. Ids are stored without the cluster's id base.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use restante_proto::command::message_key;
use restante_proto::limits::{IDEMPOTENCY_WINDOW_MS_DEFAULT, MESSAGE_OVERHEAD_BYTES};
use restante_proto::operation::Outcome;
use restante_proto::query::{Counters, MessageState};
use restante_proto::queue::{
    DeadLetter, History, LeaseStatus, Nack, QueueSettings, RetryPolicy, default_dead_letter_queue,
};
use restante_proto::sharing::{Address, DeliveryOutcome, Overflow, SendOptions, WhenFull, matches_filter};
use restante_proto::{ErrorCode, Id, IdBase, Name, Offset, RequestId, SendOutcome, SendRejection, Timestamp};

use super::consumers::Consumer;

/// One copy of a message.
#[derive(Debug, Clone, Default)]
pub struct Message {
    pub id: Id,
    pub content: Bytes,
    pub key: Option<Vec<u8>>,
    pub priority: u8,
    /// When it was sent, or was due if it was delayed.
    pub published: u64,
    /// When it entered its log.
    pub entered: u64,
    pub expires: Option<u64>,
    /// Whether it counts in a delivery receipt.
    pub is_tracked: bool,
    pub history: History,
    pub retry_at: Option<u64>,
    pub is_leased: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Cursor {
    pub position: u64,
    pub epoch: Id,
    /// The request id of its consumer.
    pub opened_by: Option<u128>,
}

/// An inbox, a queue or a retained topic.
#[derive(Debug, Default)]
pub struct Log {
    pub id: Id,
    pub messages: BTreeMap<u64, Message>,
    pub end: u64,
    pub counters: Counters,
    /// Inboxes and topics use the fields that they have in common with queues.
    pub settings: QueueSettings,
    pub subscriptions: BTreeMap<Name, WhenFull>,
    /// An inbox's epoch, and whether it has a consumer.
    pub epoch: u64,
    pub is_attached: bool,
    pub last_per_key: bool,
    /// The highest offset that a topic's limits or a purge have removed.
    pub trimmed: u64,
    pub cursors: BTreeMap<Name, Cursor>,
}

impl Log {
    pub fn new(id: Id, retry: RetryPolicy) -> Self {
        Self { id, settings: QueueSettings { retry, ..QueueSettings::default() }, ..Self::default() }
    }

    pub fn floor(&self) -> u64 {
        self.messages.keys().next().map_or(self.end, |first| first - 1)
    }

    pub fn unleased(&self) -> impl Iterator<Item = u64> {
        self.messages.iter().filter(|(_, message)| !message.is_leased).map(|(offset, _)| *offset)
    }

    /// The last earlier message with the same key.
    fn predecessor(&self, offset: u64) -> Option<u64> {
        let key = self.messages[&offset].key.as_ref()?;
        self.messages.range(..offset).rfind(|(_, other)| other.key.as_ref() == Some(key)).map(|(offset, _)| *offset)
    }

    /// The state of a message in a queue.
    pub fn state(&self, offset: u64) -> MessageState {
        match &self.messages[&offset] {
            Message { is_leased: true, .. } => MessageState::InFlight,
            Message { retry_at: Some(at), .. } => MessageState::Retrying { at: Timestamp(*at) },
            _ if self.predecessor(offset).is_some() => MessageState::Blocked,
            _ => MessageState::Ready,
        }
    }

    /// The message that a queue must lease next: the oldest ready one of the highest priority.
    pub fn next_to_lease(&self) -> Option<u64> {
        let ready =
            self.unleased().filter(|offset| !self.settings.paused && self.state(*offset) == MessageState::Ready);
        ready.min_by_key(|offset| (u8::MAX - self.messages[offset].priority, *offset))
    }
}

/// A message that is delayed, or that an inbox will retry.
#[derive(Debug, Clone)]
pub struct Delayed {
    pub due: u64,
    pub to: Address,
    pub message: Message,
}

impl Delayed {
    pub fn is_retry(&self) -> bool {
        self.message.history != History::default()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Acked,
    Expired,
    Dropped,
    DeadLettered,
    Redriven,
    Purged,
    Skipped,
    Cancelled,
    Replaced,
    Deleted,
}

/// The destinations that get a message, and those that are skipped.
#[derive(Debug, Default)]
pub struct Route {
    pub reached: Vec<Address>,
    pub skipped: Vec<Address>,
}

/// The accepted send that first used an idempotency key.
#[derive(Debug)]
pub struct KeyedSend {
    pub description: String,
    pub outcome: SendOutcome,
    pub stored: u64,
}

#[derive(Debug, Default)]
pub struct Model {
    pub base: IdBase,
    pub time: u64,
    pub logs: BTreeMap<Address, Log>,
    pub topics: BTreeSet<Name>,
    pub delayed: Vec<Delayed>,
    pub consumers: Vec<Consumer>,
    pub totals: Counters,
    /// The sequence and the outcomes so far of each message that awaits its receipt.
    pub tracked: BTreeMap<Id, (u64, DeliveryOutcome)>,
    /// The result of each operation, and when it is forgotten.
    pub requests: BTreeMap<RequestId, (Result<Outcome, ErrorCode>, u64)>,
    pub keys: BTreeMap<u128, KeyedSend>,
    pub idempotency_window_ms: Option<u64>,
    /// The leases that have expired since this was last cleared.
    pub expired_leases: BTreeSet<(Id, u64)>,
}

impl Model {
    pub fn log(&mut self, address: &Address) -> &mut Log {
        self.logs.get_mut(address).expect("the log exists")
    }

    pub fn message(&mut self, address: &Address, offset: u64) -> &mut Message {
        self.log(address).messages.get_mut(&offset).expect("the message exists")
    }

    /// Applies `change` to the counters of a log, and to the totals unless it is a topic's.
    fn count(&mut self, address: &Address, change: impl Fn(&mut Counters)) {
        self.logs.get_mut(address).into_iter().for_each(|log| change(&mut log.counters));
        if !matches!(address, Address::Topic(_)) {
            change(&mut self.totals);
        }
    }

    fn end(&mut self, address: &Address, message: &Message, end: End) {
        self.count(address, |counters| {
            *match end {
                End::Acked => &mut counters.acked,
                End::Expired => &mut counters.expired,
                End::Dropped => &mut counters.dropped,
                End::DeadLettered => &mut counters.dead_lettered,
                End::Redriven => &mut counters.redriven,
                End::Purged | End::Deleted => &mut counters.purged,
                End::Skipped => &mut counters.skipped,
                End::Cancelled => &mut counters.cancelled,
                End::Replaced => &mut counters.replaced,
            } += 1;
        });
        if let Some((_, outcome)) = self.tracked.get_mut(&message.id).filter(|_| message.is_tracked) {
            match end {
                End::Acked => outcome.acked += 1,
                End::Expired => outcome.expired += 1,
                End::DeadLettered => outcome.dead_lettered += 1,
                End::Deleted => outcome.ended += 1,
                End::Skipped => {}
                _ => outcome.dropped += 1,
            }
        }
    }

    pub fn remove(&mut self, address: &Address, offset: u64, end: End) -> Message {
        let message = self.log(address).messages.remove(&offset).expect("the message exists");
        self.end(address, &message, end);
        message
    }

    /// Removes a message by a limit or a purge.
    pub fn trim(&mut self, address: &Address, offset: u64, end: End) {
        self.remove(address, offset, end);
        self.log(address).trimmed = offset;
    }

    fn append(&mut self, address: &Address, mut message: Message) -> u64 {
        match address {
            // An inbox does not record keys, so its dead letters have none.
            Address::Inbox(_) => message.key = None,
            Address::Topic(_) => message.is_tracked = false,
            _ => {}
        }
        let log = self.log(address);
        log.end += 1;
        let offset = log.end;
        log.messages.insert(offset, message);
        if let Some(replaced) = log.predecessor(offset).filter(|_| log.last_per_key) {
            self.remove(address, replaced, End::Replaced);
        }
        offset
    }

    fn receive(&mut self, address: &Address, message: Message) -> u64 {
        self.count(address, |counters| counters.received += 1);
        self.append(address, Message { entered: self.time, ..message })
    }

    /// Removes and returns the delivery receipts of the messages that have no tracked copy left.
    pub fn take_receipts(&mut self) -> Vec<(u64, DeliveryOutcome)> {
        let stored = self.logs.values().flat_map(|log| log.messages.values());
        let copies = stored.chain(self.delayed.iter().map(|delayed| &delayed.message));
        let pending: BTreeSet<Id> = copies.filter(|copy| copy.is_tracked).map(|copy| copy.id).collect();
        self.tracked.extract_if(.., |id, _| !pending.contains(id)).map(|(_, receipt)| receipt).collect()
    }

    /// Whether a log exceeds its limits with its delayed messages, messages of the sizes in `more`, and possibly its
    /// stored ones.
    fn exceeds(&self, address: &Address, with_stored: bool, more: &[usize]) -> bool {
        let Log { messages, settings, .. } = &self.logs[address];
        let delayed =
            self.delayed.iter().filter(|delayed| delayed.to == *address && !matches!(address, Address::Topic(_)));
        let all = messages.values().filter(|_| with_stored).chain(delayed.map(|delayed| &delayed.message));
        let sizes: Vec<usize> = all.map(|message| message.content.len()).chain(more.iter().copied()).collect();
        let bytes = sizes.iter().map(|size| *size as u64 + MESSAGE_OVERHEAD_BYTES).sum::<u64>();
        settings.max_messages.is_some_and(|max| sizes.len() as u64 > max)
            || settings.max_bytes.is_some_and(|max| bytes > max)
    }

    pub fn is_full(&self, address: &Address, more: &[usize]) -> bool {
        self.exceeds(address, self.logs[address].settings.overflow == Overflow::Reject, more)
    }

    fn make_room(&mut self, address: &Address, bytes: usize) {
        while !self.is_full(address, &[bytes]) && self.exceeds(address, true, &[bytes]) {
            let Some(oldest) = self.logs[address].unleased().next() else { break };
            self.remove(address, oldest, End::Dropped);
        }
    }

    fn subscribers(&self, to: &Address) -> Vec<(Address, WhenFull)> {
        let policy = |address: &Address, log: &Log| match to {
            Address::Topic(topic) => {
                log.subscriptions.iter().filter(|(filter, _)| matches_filter(topic, filter)).map(|(_, it)| *it).min()
            }
            _ => matches!(address, Address::Inbox(_)).then_some(WhenFull::Skip),
        };
        self.logs.iter().filter_map(|(address, log)| Some((address.clone(), policy(address, log)?))).collect()
    }

    /// The route of a message. `earlier` has the routes and sizes of the earlier results of its ack-and-send.
    pub fn route(
        &self,
        to: &Address,
        options: SendOptions,
        bytes: usize,
        earlier: &[(Route, usize)],
    ) -> Result<Route, SendRejection> {
        let is_full = |address: &Address| {
            let claimed = earlier.iter().filter(|(route, _)| route.reached.contains(address)).map(|(_, bytes)| *bytes);
            self.is_full(address, &claimed.chain([bytes]).collect::<Vec<_>>())
        };
        let one = |missing, full| match self.logs.contains_key(to) {
            false => Err(missing),
            true if is_full(to) => Err(full),
            true => Ok(Route { reached: vec![to.clone()], skipped: Vec::new() }),
        };
        match to {
            Address::Inbox(_) => return one(SendRejection::NoSuchClient, SendRejection::InboxFull),
            Address::Queue(_) => return one(SendRejection::NoSuchQueue, SendRejection::QueueFull),
            _ => {}
        }
        let (subscribers, mut route) = (self.subscribers(to), Route::default());
        if options.mandatory && subscribers.is_empty() && !self.logs.contains_key(to) {
            return Err(SendRejection::NoSubscribers);
        }
        for (address, when_full) in subscribers {
            match (is_full(&address), when_full) {
                (false, _) => route.reached.push(address),
                (true, WhenFull::Skip) => route.skipped.push(address),
                (true, WhenFull::Reject) => return Err(SendRejection::SubscriberFull),
            }
        }
        Ok(if options.delay_ms > 0 { Route::default() } else { route })
    }

    /// Stores an accepted message.
    pub fn store(&mut self, id: Id, to: &Address, options: SendOptions, content: Bytes, route: &Route) -> SendOutcome {
        let due = self.time + options.delay_ms;
        let deadlines = [(options.ttl_ms > 0).then_some(due + options.ttl_ms), options.deadline.map(|time| time.0)];
        let message = Message {
            id,
            key: message_key(&content).map(<[u8]>::to_vec),
            content,
            priority: options.priority,
            published: due,
            expires: deadlines.into_iter().flatten().min(),
            is_tracked: options.receipt,
            ..Message::default()
        };
        route.reached.iter().for_each(|address| self.make_room(address, message.content.len()));
        if options.delay_ms == 0 {
            return self.distribute(to, &message, route);
        }
        self.delayed.push(Delayed { due, to: to.clone(), message });
        SendOutcome::Scheduled(Timestamp(due))
    }

    fn distribute(&mut self, to: &Address, message: &Message, route: &Route) -> SendOutcome {
        if let Address::Inbox(_) | Address::Queue(_) = to {
            return SendOutcome::Accepted(Offset(self.receive(to, message.clone())));
        }
        for address in &route.skipped {
            self.count(address, |counters| counters.received += 1);
            self.end(address, message, End::Skipped);
        }
        route.reached.iter().for_each(|address| _ = self.receive(address, message.clone()));
        let (inboxes, full) = (route.reached.len() as u32, route.skipped.len() as u32);
        match self.logs.contains_key(to) {
            true => SendOutcome::Retained { offset: Offset(self.receive(to, message.clone())), inboxes, full },
            false => SendOutcome::Reached { inboxes, full },
        }
    }

    /// Cancels the delayed messages for `to`, or the one with `id`. Returns how many there were.
    pub fn cancel(&mut self, to: &Address, id: Option<Id>, end: End) -> u64 {
        let is_chosen = |delayed: &mut Delayed| delayed.to == *to && id.is_none_or(|id| id == delayed.message.id);
        let cancelled: Vec<Delayed> = self.delayed.extract_if(.., is_chosen).collect();
        // A delayed publish counts in the totals alone, as a broadcast does.
        let counted = if let Address::Topic(_) = to { &Address::Broadcast } else { to };
        for delayed in &cancelled {
            self.count(counted, |counters| counters.received += u64::from(!delayed.is_retry()));
            self.end(counted, &delayed.message, end);
        }
        cancelled.len() as u64
    }

    /// Deletes a log, if it exists, and returns how many messages it had.
    pub fn delete(&mut self, address: &Address) -> u64 {
        let Some(log) = self.logs.remove(address) else { return 0 };
        log.messages.values().for_each(|message| self.end(address, message, End::Deleted));
        log.messages.len() as u64
    }

    /// Nacks a message in an inbox, or one in a queue whose lease has just ended.
    pub fn nack(&mut self, address: &Address, offset: u64, nack: &Nack) -> LeaseStatus {
        let (delay_ms, status) = match nack {
            Nack::Release => {
                self.message(address, offset).history.deliveries += 1;
                (0, LeaseStatus::Released)
            }
            Nack::Retry { delay_ms, error } => match self.fail(address, offset, error.as_deref(), false) {
                Some(backoff_ms) => (delay_ms.unwrap_or(backoff_ms), LeaseStatus::Retrying),
                None => return LeaseStatus::DeadLettered,
            },
            Nack::DeadLetter { reason } => {
                self.fail(address, offset, Some(reason), true);
                return LeaseStatus::DeadLettered;
            }
        };
        self.give_back(address, offset, delay_ms);
        status
    }

    /// Counts a failed attempt. Returns the backoff, or `None` if the message was dead-lettered.
    pub fn fail(&mut self, address: &Address, offset: u64, error: Option<&str>, is_final: bool) -> Option<u64> {
        let policy = self.logs[address].settings.retry.clone();
        let history = &mut self.message(address, offset).history;
        let (attempts, error) = (history.attempts + 1, error.map(str::to_owned));
        (history.deliveries, history.attempts) = (history.deliveries + 1, attempts);
        if !is_final && policy.max_attempts.is_none_or(|max| attempts < max) {
            history.last_error = error;
            return Some((policy.backoff_ms << (attempts - 1).min(32)).min(policy.max_backoff_ms));
        }
        let default =
            || default_dead_letter_queue(address.name().expect("a name"), matches!(address, Address::Inbox(_)));
        let to = Address::Queue(policy.dead_letter_queue.unwrap_or_else(default));
        self.logs.entry(to.clone()).or_insert_with(|| Log::new(Id(0), RetryPolicy::UNLIMITED));
        let dead_letter = DeadLetter { origin: address.clone(), attempts, error, at: Timestamp(self.time) };
        self.move_message(address, offset, &to, Some(dead_letter));
        None
    }

    /// Dead-letters a message, or redrives it for `None`.
    pub fn move_message(&mut self, from: &Address, offset: u64, to: &Address, dead_letter: Option<DeadLetter>) {
        let message = self.remove(from, offset, if dead_letter.is_some() { End::DeadLettered } else { End::Redriven });
        let history = History { deliveries: message.history.deliveries, dead_letter, ..History::default() };
        self.make_room(to, message.content.len());
        self.receive(to, Message { history, expires: None, is_tracked: false, retry_at: None, ..message });
    }

    /// Makes a message available again after `delay_ms`.
    pub fn give_back(&mut self, address: &Address, offset: u64, delay_ms: u64) {
        let now = self.time;
        if let Address::Inbox(_) = address {
            let message = self.log(address).messages.remove(&offset).expect("the message exists");
            match delay_ms {
                0 => _ = self.append(address, message),
                _ => self.delayed.push(Delayed { due: now + delay_ms, to: address.clone(), message }),
            }
        } else if self.message(address, offset).expires.is_some_and(|expires| expires <= now) {
            self.remove(address, offset, End::Expired);
        } else {
            self.message(address, offset).retry_at = (delay_ms > 0).then_some(now + delay_ms);
        }
    }

    pub fn idempotency_window_ms(&self) -> u64 {
        self.idempotency_window_ms.unwrap_or(IDEMPOTENCY_WINDOW_MS_DEFAULT)
    }

    /// Fires the timers, as the start of an entry does.
    pub fn start_entry(&mut self) {
        let now = self.time;
        let mut due: Vec<Delayed> = self.delayed.iter().filter(|delayed| delayed.due <= now).cloned().collect();
        due.sort_by_key(|delayed| (delayed.due, delayed.message.id, self.order_of(&delayed.to)));
        for delayed @ Delayed { to, message, .. } in &due {
            self.delayed.retain(|other| other.to != *to || other.message.id != message.id);
            let mut route = Route::default();
            if delayed.is_retry() {
                self.append(to, message.clone());
                continue;
            } else if let Address::Topic(_) | Address::Broadcast = to {
                for (address, when_full) in self.subscribers(to) {
                    let skips = when_full == WhenFull::Skip && self.is_full(&address, &[message.content.len()]);
                    if skips { &mut route.skipped } else { &mut route.reached }.push(address);
                }
                route.reached.iter().for_each(|address| self.make_room(address, message.content.len()));
            }
            self.distribute(to, message, &route);
        }
        self.expire();
        self.expire_leases();
        for message in self.logs.values_mut().flat_map(|log| log.messages.values_mut()) {
            message.retry_at.take_if(|at| *at <= now);
        }
        let window_ms = self.idempotency_window_ms();
        self.keys.retain(|_, send| send.stored + window_ms > now);
        self.requests.retain(|_, (_, until)| *until > now);
    }

    fn order_of(&self, address: &Address) -> Option<Id> {
        self.logs.get(address).map(|log| log.id)
    }

    fn expire(&mut self) {
        for address in Vec::from_iter(self.logs.keys().cloned()) {
            for offset in Vec::from_iter(self.logs[&address].unleased()) {
                if self.logs[&address].messages[&offset].expires.is_some_and(|expires| expires <= self.time) {
                    self.remove(&address, offset, End::Expired);
                }
            }
        }
    }

    /// Enforces the limits of queues and topics, as the end of an entry does before it leases messages.
    pub fn finish_entry(&mut self) {
        self.expire();
        for address in Vec::from_iter(self.logs.keys().filter(|it| !matches!(it, Address::Inbox(_))).cloned()) {
            let log = &self.logs[&address];
            let replaced = log.unleased().filter(|_| log.last_per_key).filter_map(|offset| log.predecessor(offset));
            for offset in Vec::from_iter(replaced) {
                self.remove(&address, offset, End::Replaced);
            }
            for offset in Vec::from_iter(self.logs[&address].unleased()) {
                let Log { settings, messages, .. } = &self.logs[&address];
                if settings.ttl_ms.is_some_and(|ttl_ms| messages[&offset].entered + ttl_ms <= self.time) {
                    self.trim(&address, offset, End::Expired);
                } else if settings.overflow == Overflow::DropOldest && self.exceeds(&address, true, &[]) {
                    self.trim(&address, offset, End::Dropped);
                }
            }
        }
    }

    /// The earliest time at which something happens without a command.
    pub fn next_due(&self) -> Option<u64> {
        let of_messages = self.logs.values().flat_map(|log| {
            let unleased = log.messages.values().filter(|message| !message.is_leased);
            unleased.flat_map(|it| [it.expires, it.retry_at, log.settings.ttl_ms.map(|ttl_ms| it.entered + ttl_ms)])
        });
        let others =
            self.delayed.iter().map(|delayed| delayed.due).chain(self.requests.values().map(|(_, until)| *until));
        let keys = self.keys.values().map(|send| send.stored + self.idempotency_window_ms());
        of_messages.chain(self.consumers.iter().map(Consumer::due)).flatten().chain(others).chain(keys).min()
    }
}
