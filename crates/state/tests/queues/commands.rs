//! The model's handling of commands and operations.

use bytes::Bytes;
use restante_proto::command::Command;
use restante_proto::consumer::{Attach, Attached, ConsumerSource, Link};
use restante_proto::limits::REQUEST_WINDOW_MS;
use restante_proto::operation::{Operation, Outcome};
use restante_proto::queue::{
    LeaseStatus, QueueSetting, QueueSettings, RetryPolicy, RetrySetting, Settlement, default_dead_letter_queue,
};
use restante_proto::retention::{Bookmark, OpenCursor, Start};
use restante_proto::sharing::{AckAndSend, Address, Delivered, Overflow, SendOptions, Target, WhenFull, is_topic};
use restante_proto::{Epoch, ErrorCode, Id, IdBase, Name, Offset, Quotas, SendOutcome, SendRejection};
use restante_state::Response;

use super::consumers::{Attachment, Consumer};
use super::model::{End, KeyedSend, Log, Model};

/// What the cluster answers to one message or request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    Sent { outcome: SendOutcome, duplicate: bool },
    Response(Response),
}

pub fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

fn address_of(target: &Target<'_>) -> Address {
    match target {
        Target::Client(client) => Address::Inbox(name(client)),
        Target::Queue(queue) => Address::Queue(name(queue)),
        Target::Topic(topic) => Address::Topic(name(topic)),
        _ => Address::Broadcast,
    }
}

impl Model {
    /// Applies a command that takes the id `id`. A response with statuses has one item for each tag.
    pub fn command(&mut self, id: Id, command: &Command<'_>, mut content: Bytes) -> Vec<Reply> {
        match *command {
            Command::SendBatch { ref to, ref sizes, .. } => {
                let contents = (id.0..).zip(sizes).map(|(id, size)| (Id(id), content.split_to(*size as usize)));
                contents.map(|(id, content)| self.send(id, 0, to, SendOptions::default(), content)).collect()
            }
            Command::SendWithOptions { sequence, ref to, options, .. } => {
                vec![self.send(id, sequence.0, to, options, content)]
            }
            Command::ConsumerLost { link: Link { consumer, connection, .. }, closed_by_client, .. } => {
                let index = self.consumer_index(consumer);
                if self.consumers[index].connection == connection {
                    self.lose_consumer(index, closed_by_client);
                }
                Vec::new()
            }
            Command::ReassignClients { .. } => {
                (0..self.consumers.len()).for_each(|index| self.lose_consumer(index, false));
                Vec::new()
            }
            _ => vec![Reply::Response(self.request(id, command).unwrap_or_else(Response::Rejected))],
        }
    }

    fn send(&mut self, id: Id, sequence: u64, to: &Target<'_>, options: SendOptions, content: Bytes) -> Reply {
        let description = format!("{to:?} {options:?} {content:?}");
        if let Some(first) = options.idempotency_key.and_then(|key| self.keys.get(&key)) {
            let duplicate = first.description == description;
            let outcome = if duplicate { first.outcome } else { SendOutcome::Rejected(SendRejection::KeyReused) };
            return Reply::Sent { outcome, duplicate };
        }
        let result = match (to, address_of(to)) {
            (Target::AckAndSend(operation), _) => self.ack_and_send(id, operation, content),
            (_, to) => {
                self.route(&to, options, content.len(), &[]).map(|route| self.store(id, &to, options, content, &route))
            }
        };
        if let Ok(outcome) = result {
            self.tracked.extend(options.receipt.then_some((id, (sequence, Default::default()))));
            self.keys.extend(
                options.idempotency_key.map(|key| (key, KeyedSend { description, outcome, stored: self.time })),
            );
        }
        Reply::Sent { outcome: result.unwrap_or_else(SendOutcome::Rejected), duplicate: false }
    }

    fn ack_and_send(
        &mut self,
        id: Id,
        operation: &AckAndSend,
        mut contents: Bytes,
    ) -> Result<SendOutcome, SendRejection> {
        let status = match &operation.ack {
            Delivered::Lease { consumer, tag } => self.consumers[self.consumer_index(*consumer)].status(tag.0),
            Delivered::Inbox { registration, epoch, offset, .. } => {
                match self.inbox(*registration).map(|it| &self.logs[&it]) {
                    Some(log) if log.epoch == epoch.0 && log.messages.contains_key(&offset.0) => LeaseStatus::Leased,
                    Some(log) if log.epoch == epoch.0 && offset.0 <= log.end => LeaseStatus::Forgotten,
                    Some(log) if log.epoch == epoch.0 => LeaseStatus::NotGranted,
                    _ => LeaseStatus::Expired,
                }
            }
            Delivered::Cursor { cursor, offset } => match self.check_cursor(cursor) {
                Ok((position, _)) if offset.0 <= position => LeaseStatus::Acked,
                Ok((_, end)) if offset.0 <= end => LeaseStatus::Leased,
                Ok(_) => LeaseStatus::NotGranted,
                Err(_) => LeaseStatus::Expired,
            },
        };
        if status != LeaseStatus::Leased {
            return Err(SendRejection::DeliveryEnded(status));
        }
        let mut routes = Vec::new();
        for result in &operation.results {
            let bytes = result.content_bytes as usize;
            routes.push((self.route(&result.to, result.options, bytes, &routes)?, bytes));
        }
        match &operation.ack {
            Delivered::Lease { consumer, tag } => {
                self.settle(self.consumer_index(*consumer), 0, &[((*tag).into(), Settlement::Ack)]);
            }
            Delivered::Inbox { registration, offset, .. } => {
                self.remove(&self.inbox(*registration).expect("a client"), offset.0, End::Acked);
            }
            Delivered::Cursor { cursor, offset } => _ = self.commit(cursor, *offset, false),
        }
        let (mut inboxes, mut full) = (0, 0);
        for ((id, result), (route, bytes)) in (id.0..).zip(&operation.results).zip(routes) {
            self.store(Id(id), &result.to, result.options, contents.split_to(bytes), &route);
            (inboxes, full) = (inboxes + route.reached.len() as u32, full + route.skipped.len() as u32);
        }
        Ok(SendOutcome::Reached { inboxes, full })
    }

    fn inbox(&self, registration: Id) -> Option<Address> {
        let is_it = |address: &&Address| {
            matches!(address, Address::Inbox(_)) && self.base.apply(self.logs[address].id) == registration
        };
        self.logs.keys().find(is_it).cloned()
    }

    /// An inbox, if it is at `epoch`.
    fn inbox_at(&self, registration: Id, epoch: Epoch) -> Result<Address, ErrorCode> {
        let inbox = self.inbox(registration).ok_or(ErrorCode::RegistrationEnded)?;
        let current = Epoch(self.logs[&inbox].epoch);
        if current == epoch { Ok(inbox) } else { Err(ErrorCode::EpochMismatch { current }) }
    }

    /// Checks that a log exists.
    fn existing(&self, address: Address) -> Result<Address, ErrorCode> {
        match address {
            _ if self.logs.contains_key(&address) => Ok(address),
            Address::Queue(_) => Err(ErrorCode::NoSuchQueue),
            Address::Topic(_) => Err(ErrorCode::NotRetained),
            _ => Err(ErrorCode::NotRegistered),
        }
    }

    fn queue(&self, queue: &str) -> Result<Address, ErrorCode> {
        self.existing(Address::Queue(name(queue)))
    }

    /// Ends an inbox's consumer, if it has one, which has seen the offsets up to `seen`.
    fn abandon(&mut self, inbox: &Address, seen: u64) {
        let log = self.log(inbox);
        let first = log.unleased().next().filter(|first| log.is_attached && *first <= seen);
        log.is_attached = false;
        first.and_then(|first| self.fail(inbox, first, Some("the consumer ended without an ack"), false));
    }

    fn subscribe(&mut self, subscriber: &Address, filter: Name, when_full: WhenFull) {
        self.topics.extend(is_topic(&filter).then(|| filter.clone()));
        self.log(subscriber).subscriptions.insert(filter, when_full);
    }

    fn request(&mut self, id: Id, command: &Command<'_>) -> Result<Response, ErrorCode> {
        let inbox_of = |client| Address::Inbox(name(client));
        Ok(match *command {
            Command::Attach(Attach {
                request_id,
                name: topic,
                source: ConsumerSource::Cursor { ref cursor, start },
                expected,
                ..
            }) => {
                let is_copy = self.requests.contains_key(&request_id);
                if expected == Epoch(0) && !is_copy {
                    self.requests.insert(request_id, (Ok(Outcome::Done), self.time + REQUEST_WINDOW_MS));
                }
                let address = self.existing(Address::Topic(name(topic)))?;
                let known = self.logs[&address].cursors.get(cursor);
                let current = Epoch(known.map_or(0, |it| self.base.apply(it.epoch).0));
                if known.is_none_or(|it| it.opened_by != Some(request_id)) {
                    if expected != current {
                        return Err(ErrorCode::EpochMismatch { current });
                    }
                    if is_copy && known.is_none() {
                        return Err(ErrorCode::NoSuchCursor);
                    }
                    self.place_cursor(id, name(topic), cursor.clone(), start, Some(request_id))?;
                }
                let (log, cursor) = (self.base.apply(self.logs[&address].id), &self.logs[&address].cursors[cursor]);
                let epoch = Epoch(self.base.apply(cursor.epoch).0);
                Response::Attached(Attached::exclusive(log, epoch, 0, Offset(cursor.position)))
            }
            Command::Attach(Attach { name, source: ConsumerSource::Inbox { .. }, .. }) => {
                let inbox = self.existing(inbox_of(name))?;
                self.abandon(&inbox, u64::MAX);
                let (base, log) = (self.base, self.log(&inbox));
                (log.epoch, log.is_attached) = (log.epoch + 1, true);
                Response::Attached(Attached::exclusive(base.apply(log.id), Epoch(log.epoch), 0, Offset(log.floor())))
            }
            Command::Detach { consumer, epoch: Epoch(0), delivered: Some(started), .. }
                if self.inbox(consumer).is_none() =>
            {
                if self.consumers.iter().any(|it| self.base.apply(it.id) == consumer) {
                    self.close_consumer(self.consumer_index(consumer), started);
                }
                Response::Detached
            }
            Command::Detach { consumer: registration, epoch, delivered, .. } => {
                let inbox = self.inbox_at(registration, epoch)?;
                if epoch.0 == 0 {
                    return Err(ErrorCode::EpochMismatch { current: epoch });
                }
                self.abandon(&inbox, delivered.expect("the consumer reports its progress"));
                Response::Detached
            }
            Command::Ack { registration, epoch, up_to, .. } => {
                let inbox = self.inbox_at(registration, epoch)?;
                for offset in Vec::from_iter(self.logs[&inbox].unleased().filter(|offset| *offset <= up_to.0)) {
                    self.remove(&inbox, offset, End::Acked);
                }
                Response::Acked { registration, epoch, up_to: Offset(self.logs[&inbox].floor()) }
            }
            Command::Attach(Attach {
                request_id,
                name: queue,
                source: ConsumerSource::Queue { lease_ms, reports_starts },
                connection,
                prefetch,
                ..
            }) => {
                let index = match self.consumers.iter().position(|consumer| consumer.request_id == request_id) {
                    Some(index) => self.resume(index, connection)?,
                    None => {
                        let consumer = self.new_consumer(id, request_id, queue, prefetch, lease_ms)?;
                        self.consumers.push(Consumer {
                            attachment: Attachment::Connected,
                            connection,
                            reports_starts,
                            ..consumer
                        });
                        self.consumers.len() - 1
                    }
                };
                self.consuming(index)
            }
            Command::Receive { request_id, queue, max_messages, max_bytes, lease_ms } => {
                if let Some(index) = self.consumers.iter().position(|consumer| consumer.request_id == request_id) {
                    return Ok(self.consuming(index));
                }
                let (consumer, index) =
                    (self.new_consumer(id, request_id, queue, max_messages, lease_ms)?, self.consumers.len());
                let (queue, mut bytes) = (consumer.queue.clone(), 0);
                self.consumers.push(consumer);
                for count in 0..max_messages {
                    let Some(next) = self.logs[&queue].next_to_lease() else { break };
                    bytes += self.message(&queue, next).content.len();
                    if count > 0 && bytes > max_bytes as usize {
                        break;
                    }
                    self.grant(index);
                }
                self.tidy(index);
                self.consuming(index)
            }
            Command::Settle { consumer, started, ref settlements, .. } => {
                let index = self.consumer_index(consumer);
                Response::Settled {
                    lease_ms: self.lease_ms(index),
                    statuses: self.settle(index, started.0, settlements),
                }
            }
            Command::Operate { request_id, ref operation } if !operation.is_remembered() => {
                assert!(!self.requests.contains_key(&request_id));
                Response::Operated(self.operate(id, operation.clone())?)
            }
            Command::Operate { request_id, ref operation } => {
                if !self.requests.contains_key(&request_id) {
                    let result = self.operate(id, operation.clone());
                    self.requests.insert(request_id, (result, self.time + REQUEST_WINDOW_MS));
                }
                Response::Operated(self.requests[&request_id].0.clone()?)
            }
            _ => unreachable!("no history has {command:?}"),
        })
    }

    fn new_consumer(
        &self,
        id: Id,
        request_id: u128,
        queue: &str,
        prefetch: u32,
        lease_ms: Option<u64>,
    ) -> Result<Consumer, ErrorCode> {
        Ok(Consumer {
            id,
            request_id,
            queue: self.queue(queue)?,
            attachment: Attachment::Sessionless,
            connection: 0,
            prefetch,
            lease_ms,
            reports_starts: false,
            started: 0,
            leases: Vec::new(),
            check_at: None,
        })
    }

    fn resume(&mut self, index: usize, connection: u32) -> Result<usize, ErrorCode> {
        let consumer = &mut self.consumers[index];
        match consumer.attachment {
            Attachment::Ended { .. } | Attachment::Sessionless => return Err(ErrorCode::ConsumerEnded),
            _ if connection < consumer.connection => return Err(ErrorCode::AttachedElsewhere),
            _ => (consumer.attachment, consumer.connection) = (Attachment::Connected, connection),
        }
        Ok(index)
    }

    fn consuming(&self, index: usize) -> Response {
        Response::Attached(Attached::queue(
            self.base.apply(self.consumers[index].id),
            self.consumers[index].connection,
            self.lease_ms(index),
        ))
    }

    fn check_retry_setting(&self, setting: &RetrySetting, own: Option<&Name>) -> Result<(), ErrorCode> {
        match setting {
            RetrySetting::DeadLetterQueue(Some(queue)) if Some(queue) != own && self.queue(queue).is_err() => {
                Err(ErrorCode::NoSuchDeadLetterQueue { queue: queue.clone() })
            }
            _ => Ok(()),
        }
    }

    fn changed_settings(&self, queue: &Name, changes: Vec<QueueSetting>) -> Result<QueueSettings, ErrorCode> {
        let settings_of = |queue: &Name| self.logs.get(&Address::Queue(queue.clone())).map(|log| log.settings.clone());
        let mut settings = settings_of(queue).unwrap_or_default();
        for change in changes {
            if let QueueSetting::Retry(setting) = &change {
                self.check_retry_setting(setting, Some(queue))?;
            }
            settings.set(change)?;
        }
        let (mut through, mut chosen) = (queue.clone(), settings.retry.dead_letter_queue.clone());
        for _ in 0..=2 * self.logs.len() + 2 {
            let next = chosen.unwrap_or_else(|| default_dead_letter_queue(&through, false));
            if next == *queue {
                return Err(ErrorCode::DeadLetterCycle { through });
            }
            (chosen, through) = (settings_of(&next).and_then(|settings| settings.retry.dead_letter_queue), next);
        }
        Ok(settings)
    }

    fn operate(&mut self, id: Id, operation: Operation) -> Result<Outcome, ErrorCode> {
        let removed = |messages| Ok(Outcome::Removed { messages, more: false });
        match operation {
            Operation::Access(_)
            | Operation::AssignServer { .. }
            | Operation::OpenProducer { .. }
            | Operation::CloseProducer { .. }
            | Operation::CreateTopic { .. }
            | Operation::ReadClock
            | Operation::Membership(_) => unreachable!("no history has {operation:?}"),
            Operation::CreateQueue { queue, settings } => {
                let settings = self.changed_settings(&queue, settings)?;
                match self.queue(&queue) {
                    Ok(queue) if self.logs[&queue].settings == settings => {}
                    Ok(_) => return Err(ErrorCode::QueueExists),
                    Err(_) => {
                        self.logs.insert(Address::Queue(queue), Log { id, settings, ..Log::default() });
                        return Ok(Outcome::Created);
                    }
                }
            }
            Operation::UpdateQueue { queue, settings } => {
                let address = self.queue(&queue)?;
                self.log(&address).settings = self.changed_settings(&queue, settings)?;
            }
            Operation::DeleteQueue { queue } => {
                let queue = self.queue(&queue)?;
                self.end_consumers(&queue);
                return removed(self.delete(&queue) + self.cancel(&queue, None, End::Deleted));
            }
            Operation::Purge(address) => {
                let address = self.existing(address)?;
                let offsets = Vec::from_iter(self.logs[&address].unleased());
                offsets.iter().for_each(|offset| self.trim(&address, *offset, End::Purged));
                return removed(offsets.len() as u64);
            }
            Operation::DeleteMessage { queue, offset, .. } => {
                let queue = self.queue(&queue)?;
                if self.logs[&queue].messages.get(&offset.0).ok_or(ErrorCode::NoSuchMessage)?.is_leased {
                    return Err(ErrorCode::MessageLeased);
                }
                self.remove(&queue, offset.0, End::Purged);
            }
            Operation::Redrive { queue, to, from, up_to } => {
                let (queue, to) = (self.queue(&queue)?, to.map(|to| self.queue(&to)).transpose()?);
                let (range, mut moved, mut skipped) = (from.0..=up_to.map_or(u64::MAX, |offset| offset.0), 0, 0);
                for offset in Vec::from_iter(self.logs[&queue].unleased().filter(|offset| range.contains(offset))) {
                    let message = &self.logs[&queue].messages[&offset];
                    let to = to.clone().or_else(|| Some(message.history.dead_letter.clone()?.origin));
                    match to.filter(|to| {
                        *to != queue && self.logs.contains_key(to) && !self.is_full(to, &[message.content.len()])
                    }) {
                        Some(to) => {
                            self.move_message(&queue, offset, &to, None);
                            moved += 1;
                        }
                        None => skipped += 1,
                    }
                }
                return Ok(Outcome::Redriven { moved, skipped, next: None });
            }
            Operation::Subscribe { subscriber, filter, when_full } => {
                self.subscribe(&self.existing(subscriber)?, filter, when_full)
            }
            Operation::Unsubscribe { subscriber, filter } => {
                _ = self.log(&self.existing(subscriber)?).subscriptions.remove(&filter)
            }
            Operation::UpdateInboxRetry { client, settings } => {
                let inbox = self.existing(Address::Inbox(client))?;
                let mut policy = self.logs[&inbox].settings.retry.clone();
                for setting in settings {
                    self.check_retry_setting(&setting, None)?;
                    policy.set(setting)?;
                }
                self.log(&inbox).settings.retry = policy;
            }
            Operation::NackInbox { registration, epoch, offset, nack, .. } => {
                let inbox = self.inbox_at(registration, epoch)?;
                self.logs[&inbox].messages.get(&offset.0).ok_or(ErrorCode::NoSuchMessage)?;
                return Ok(Outcome::Nacked(self.nack(&inbox, offset.0, &nack)));
            }
            Operation::SetRetention { topic, retention: None } => {
                self.topics.get(&topic).ok_or(ErrorCode::NoSuchTopic)?;
                self.delete(&Address::Topic(topic));
            }
            Operation::SetRetention { topic, retention: Some(retention) } => {
                self.topics.insert(topic.clone());
                let log =
                    self.logs.entry(Address::Topic(topic)).or_insert_with(|| Log::new(id, RetryPolicy::UNLIMITED));
                log.last_per_key = retention.last_per_key;
                log.settings = QueueSettings {
                    ttl_ms: retention.max_age_ms,
                    max_messages: retention.max_messages,
                    max_bytes: retention.max_bytes,
                    overflow: Overflow::DropOldest,
                    ..QueueSettings::default()
                };
            }
            Operation::MoveCursor { topic, name, to } => return self.place_cursor(id, topic, name, to, None),
            Operation::CommitCursor { cursor, up_to, close } => self.commit(&cursor, up_to, close)?,
            Operation::DeleteCursor { topic, name } => {
                self.log(&self.existing(Address::Topic(topic))?)
                    .cursors
                    .remove(&name)
                    .ok_or(ErrorCode::NoSuchCursor)?;
            }
            Operation::CancelScheduled { to, id } => {
                let to = if let Address::Inbox(_) | Address::Queue(_) = to { self.existing(to)? } else { to };
                return match self.cancel(&to, id.map(|id| self.base.strip(id)), End::Cancelled) {
                    0 if id.is_some() => Err(ErrorCode::NoSuchMessage),
                    cancelled => removed(cancelled),
                };
            }
            Operation::UpdateQuotas(changes) => {
                self.idempotency_window_ms = Some(Quotas::default().with(&changes).idempotency_window_ms)
            }
            Operation::Register { name, .. } => {
                let log = self.logs.entry(Address::Inbox(name)).or_insert_with(|| Log::new(id, RetryPolicy::UNLIMITED));
                let registration = self.base.apply(log.id);
                return if log.id == id {
                    Ok(Outcome::Registered { registration })
                } else {
                    Err(ErrorCode::AlreadyRegistered { registration })
                };
            }
            Operation::Deregister { name, .. } => {
                let inbox = self.existing(Address::Inbox(name))?;
                self.delete(&inbox);
                self.cancel(&inbox, None, End::Deleted);
            }
            Operation::SetInbox { client, settings: new } => {
                let settings = &mut self.log(&self.existing(Address::Inbox(client))?).settings;
                (settings.max_bytes, settings.overflow) = (new.max_bytes, new.overflow);
            }
            Operation::DeleteTopic { topic } => {
                let address = Address::Topic(topic.clone());
                if (self.cancel(&address, None, End::Deleted) == 0) & !self.topics.remove(&topic) {
                    return Err(ErrorCode::NoSuchTopic);
                }
                self.delete(&address);
                self.logs.values_mut().for_each(|log| _ = log.subscriptions.remove(&topic));
            }
        }
        Ok(Outcome::Done)
    }

    fn place_cursor(
        &mut self,
        id: Id,
        topic: Name,
        name: Name,
        start: Start,
        opened_by: Option<u128>,
    ) -> Result<Outcome, ErrorCode> {
        let (base, log) = (self.base, self.log(&self.existing(Address::Topic(topic))?));
        let position = match start {
            _ if opened_by.is_some() && log.cursors.contains_key(&name) => log.cursors[&name].position,
            Start::Earliest => log.floor(),
            Start::Latest => log.end,
            Start::Offset(offset) => offset.0.saturating_sub(1),
            Start::Time(instant) => {
                log.messages.iter().rfind(|(_, it)| it.published < instant.0).map_or(log.floor(), |(offset, _)| *offset)
            }
            Start::Bookmark(bookmark) if bookmark.log == base.apply(log.id) => bookmark.after.0,
            Start::Bookmark(_) => return Err(ErrorCode::LogReplaced),
        };
        if position > log.end {
            return Err(ErrorCode::OffsetOutOfRange { end: Offset(log.end) });
        }
        log.cursors.insert(name, super::model::Cursor { position, epoch: id, opened_by });
        let bookmark = Bookmark { log: base.apply(log.id), after: Offset(position) };
        Ok(Outcome::Cursor { epoch: Epoch(base.apply(id).0), bookmark })
    }

    /// The position of a cursor that is not fenced, and the end of its topic.
    fn check_cursor(&self, open: &OpenCursor) -> Result<(u64, u64), ErrorCode> {
        let log = &self.logs[&self.existing(Address::Topic(open.topic.clone()))?];
        match log.cursors.get(&open.name).ok_or(ErrorCode::NoSuchCursor)? {
            cursor if self.base.apply(cursor.epoch).0 == open.epoch.0 => Ok((cursor.position, log.end)),
            cursor if cursor.opened_by.is_some() => Err(ErrorCode::CursorTaken),
            _ => Err(ErrorCode::CursorMoved),
        }
    }

    fn commit(&mut self, open: &OpenCursor, up_to: Offset, close: bool) -> Result<(), ErrorCode> {
        let (position, end) = self.check_cursor(open)?;
        if up_to.0 > end {
            return Err(ErrorCode::OffsetOutOfRange { end: Offset(end) });
        }
        let cursor = self.log(&Address::Topic(open.topic.clone())).cursors.get_mut(&open.name).expect("it was checked");
        (cursor.position, cursor.opened_by) = (position.max(up_to.0), cursor.opened_by.filter(|_| !close));
        Ok(())
    }

    /// Follows a restore: every consumer is gone, and its messages return without a failed attempt.
    pub fn restore(&mut self, base: IdBase) {
        self.base = base;
        for consumer in self.consumers.iter_mut().filter(|consumer| !consumer.has_ended()) {
            (consumer.attachment, consumer.started) = (Attachment::Lost { until: 0 }, 0);
        }
        for log in self.logs.values_mut() {
            log.is_attached = false;
            log.cursors.values_mut().for_each(|cursor| cursor.opened_by = None);
        }
    }
}
