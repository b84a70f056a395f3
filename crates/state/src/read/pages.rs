//! The [`Reader`] type, and pages of messages and of listings.

use std::io;

use bytes::Bytes;
use restante_proto::limits::{self, QUERY_RESULTS_MAX};
use restante_proto::messaging::topic::excess_bytes;
use restante_proto::queue::History;
use restante_proto::request::query::Page;
use restante_proto::routing::is_reply_queue;
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::wire::client::{Delivery, DeliveryRun};
use restante_proto::{ConsumerId, ErrorCode, Id, Name, NamespaceId, Offset, RegistrationId, Sequence, Tag, Time};

use super::views::{Content, PendingRun};
use crate::catalog::Catalog;
use crate::catalog::destination::{Destination, Role};
use crate::index::Index;
use crate::index::inline::{Inline, InlineRun};
use crate::index::log::{CopyKind, Located};

/// A page of an inbox starts with room for up to this many runs, because growing it would copy them.
const RESERVED_RUNS_MAX: usize = 64;

pub(super) fn capped(limit: u32) -> usize {
    (limit as usize).clamp(1, QUERY_RESULTS_MAX)
}

/// The error for a query that one read of the state cannot answer.
pub(super) fn needs_steps() -> ErrorCode {
    ErrorCode::Malformed("the state alone cannot answer this query in one step".to_owned())
}

/// Whether listings show a destination to the holder of `grants`.
pub(crate) fn is_visible(grants: &Grants, destination: &Destination) -> bool {
    let kind = match destination.role {
        Role::Client => Kind::Client,
        // Anyone who knows the name of a reply queue can send to it.
        Role::Queue if is_reply_queue(&destination.name) => return false,
        Role::Queue => Kind::Queue,
        Role::Topic => Kind::Topic,
        Role::ReplyInbox | Role::Anonymous => return false,
    };
    destination.namespace == grants.namespace() && grants.allows(Action::Monitor, kind, &destination.name)
}

pub(crate) fn page_of<T>(mut items: impl Iterator<Item = io::Result<T>>, limit: u32) -> io::Result<Page<T>> {
    let taken = items.by_ref().take(capped(limit)).collect::<io::Result<_>>()?;
    Ok(Page { items: taken, more: items.next().is_some() })
}

/// The messages that a query has collected, and its limits.
pub(crate) struct MessagePage {
    pub runs: Vec<PendingRun>,
    messages: usize,
    max_messages: usize,
    bytes_left: usize,
    /// Bytes that each message counts in addition to its content.
    overhead: usize,
    /// Whether the metadata of each run counts as well. Its history always does.
    counts_runs: bool,
}

impl MessagePage {
    fn new(max_messages: usize, max_bytes: usize, overhead: usize) -> Self {
        Self {
            runs: Vec::new(),
            messages: 0,
            max_messages: max_messages.max(1),
            bytes_left: max_bytes,
            overhead,
            counts_runs: false,
        }
    }

    /// A page whose encoding, and not only its contents, must fit `max_bytes`.
    pub fn answer(max_messages: usize, max_bytes: usize) -> Self {
        Self { counts_runs: true, ..Self::new(max_messages, max_bytes, size_of::<u32>()) }
    }

    /// Counts the metadata of a run if it fits. That of the first one always does.
    fn try_add_run(&mut self, from: &Name, topic: Option<&Name>, history: Option<&History>) -> bool {
        // The numbers in a delivery take at most this many bytes.
        let whole = 128 + from.len() + topic.map_or(0, |topic| topic.len());
        let excess = topic.map_or(0, |topic| excess_bytes(topic) as usize);
        let bytes = if self.counts_runs { whole } else { excess } + history.map_or(0, History::bytes);
        let fits = self.messages == 0 || bytes <= self.bytes_left;
        if fits {
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
        }
        fits
    }

    /// Counts a message of `size` bytes if it fits. The first one always does.
    fn try_add(&mut self, size: u32) -> bool {
        let bytes = size as usize + self.overhead;
        let fits = self.messages == 0 || (self.messages < self.max_messages && bytes <= self.bytes_left);
        if fits {
            // After an oversized first message, not even an empty one may follow.
            self.max_messages = if bytes > self.bytes_left { 1 } else { self.max_messages };
            self.messages += 1;
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
        }
        fits
    }
}

/// A read-only view of the state between two entries.
pub(crate) struct Reader<'a> {
    pub(super) catalog: &'a Catalog,
    pub(super) index: &'a Index,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(catalog: &'a Catalog, index: &'a Index) -> Self {
        Self { catalog, index }
    }

    /// See [`crate::StateMachine::leased`].
    pub(crate) fn leased(
        &self,
        consumer: ConsumerId,
        from: Tag,
        max_messages: usize,
        max_bytes: usize,
    ) -> io::Result<Vec<PendingRun>> {
        let Some(consumer) = self.catalog.consumers.get(self.catalog.id_base.strip(consumer)) else {
            return Ok(Vec::new());
        };
        let Some(key) = self.catalog.owner_of(consumer.queue) else { return Ok(Vec::new()) };
        let queue = self.catalog.destinations.get(key);
        let default_task =
            queue.queue().and_then(|it| it.settings.default_task.as_ref()).filter(|_| consumer.bound.is_none());
        let mut page = MessagePage::answer(max_messages, max_bytes);
        for (tags, lease) in
            consumer.leases_in(from.0.min(u64::MAX - 1)..u64::MAX).filter(|(_, lease)| !lease.is_cancelled)
        {
            let offsets = lease.offsets(&tags);
            let before = page.runs.len();
            let is_whole = self.add_range(&mut page, queue, offsets.start, offsets.end - 1)?;
            for run in &mut page.runs[before..] {
                run.tag = Tag(run.deliveries.first.offset.0.wrapping_sub(lease.shift));
                run.default_task = default_task.cloned();
            }
            if !is_whole {
                break;
            }
        }
        Ok(page.runs)
    }

    /// See [`crate::StateMachine::backlog`].
    pub(crate) fn backlog(
        &self,
        registration: RegistrationId,
        from: Offset,
        max_messages: usize,
        max_bytes: usize,
    ) -> io::Result<Vec<PendingRun>> {
        let Some(client) = self.catalog.destinations.find(registration) else { return Ok(Vec::new()) };
        let mut page = MessagePage::new(max_messages, max_bytes, 0);
        page.runs
            .reserve(max_messages.min(RESERVED_RUNS_MAX).min((client.inbox.end() + 1).saturating_sub(from.0) as usize));
        self.add_range(&mut page, client, from.0, u64::MAX)?;
        Ok(page.runs)
    }

    /// Adds as many of a log's messages within `from..=to` as fit, and returns whether that was all of them.
    pub(super) fn add_range(
        &self,
        page: &mut MessagePage,
        of: &Destination,
        mut from: u64,
        to: u64,
    ) -> io::Result<bool> {
        let marked = if of.role == Role::Topic { 0 } else { of.inbox.redelivered_up_to() };
        while let Some(mut found) = of.inbox.log.first(&self.index.spans, from, to)? {
            // A delivery run has one redelivery flag and one history, so it ends where either changes.
            let is_marked = found.first <= marked;
            let history = of.history(self.index, found.first)?;
            let mut last = if is_marked { found.last().min(marked) } else { found.last() };
            last = last.min(found.first + page.max_messages.min(limits::RUN_MESSAGES_MAX) as u64);
            for offset in found.first + 1..=last.min(of.details().annotated.last_history.saturating_add(1)) {
                if history.is_some() || of.history(self.index, offset)?.is_some() {
                    last = offset - 1;
                    break;
                }
            }
            found.span = found.span.slice(0, last + 1 - found.first);
            let redelivered = is_marked || history.as_ref().is_some_and(|history| history.deliveries > 0);
            if !self.add_to_page(page, &found, redelivered, history)? {
                return Ok(false);
            }
            from = last + 1;
        }
        Ok(true)
    }

    /// See [`crate::StateMachine::retained`].
    pub(crate) fn retained(
        &self,
        namespace: NamespaceId,
        name: &str,
        from: Offset,
        max_messages: usize,
        max_bytes: usize,
    ) -> io::Result<Option<(RegistrationId, Vec<PendingRun>, bool)>> {
        let Some(key) = self.catalog.destinations.client_key_of(namespace, name) else { return Ok(None) };
        let Destination { id, inbox, .. } = self.catalog.destinations.get(key);
        let mut page = MessagePage::new(max_messages, max_bytes, limits::DELIVERY_BYTES_MAX);
        let log = inbox.log.id().0;
        let mut from = from.0.max(inbox.retained.from);
        while let Some(([_, first], retained)) = self.index.retained.first([log, from], [log, inbox.end()])? {
            // Reading a retained message is not a delivery.
            if !self.add_to_page(&mut page, &Located::new(first, retained.span), false, None)? {
                return Ok(Some((*id, page.runs, true)));
            }
            from = first + 1;
        }
        Ok(Some((*id, page.runs, false)))
    }

    /// Adds as many of the messages in `found` as fit, and returns whether that was all of them.
    pub(super) fn add_to_page(
        &self,
        page: &mut MessagePage,
        found: &Located,
        redelivered: bool,
        history: Option<Box<History>>,
    ) -> io::Result<bool> {
        if page.messages >= page.max_messages {
            return Ok(false);
        }
        if let Some(inline) = &found.inline {
            return Ok(self.add_inline(page, found, inline, redelivered, history));
        }
        let run = self.index.runs.get(found.span.run)?;
        let indexes = run.indexes(found.span)?;
        let skip = indexes.start;
        if !page.try_add_run(&run.from, run.topic(), history.as_deref()) {
            return Ok(false);
        }
        let mut sizes = indexes.clone().map(|index| run.sizes.get(index)).take_while(|size| page.try_add(*size));
        let Some(content_bytes) = sizes.next() else { return Ok(false) };
        let first = Delivery {
            offset: Offset(found.first),
            message: Id(found.span.run.0.saturating_add(skip as u64)),
            from: run.from.clone(),
            producer: run.producer,
            sequence: Sequence(run.sequence.0.saturating_add(skip as u64)),
            timestamp: run.timestamp,
            redelivered,
            content_bytes,
            topic: run.topic().cloned(),
            receipt: run.receipt(),
            ttl_ms: None,
            priority: run.priority(),
            history,
        };
        let deliveries = DeliveryRun { first, rest: sizes.collect() };
        let is_whole = deliveries.count() == indexes.len();
        let start = run.sizes.sum(0..skip) as usize;
        let range = start..start + deliveries.content_bytes() as usize;
        let contents_id = run.contents_id(found.span.run);
        let content = match self.index.runs.contents(contents_id, range.clone()) {
            Some(bytes) => Content::Memory(bytes),
            None if range.is_empty() => Content::Memory(Bytes::new()),
            None => Content::Stored { run: contents_id, range },
        };
        page.runs.push(PendingRun {
            deliveries,
            content,
            wants_receipt: run.wants_receipt() && found.span.copy == CopyKind::Sent,
            tag: Tag(0),
            default_task: None,
            was_delayed: run.extra.as_ref().is_some_and(|extra| extra.due.is_some()),
            visible_since: run.visible_since(),
            expires_at: run.expiry_of(found.span).map(|deadline| deadline.to_elapsed(self.catalog.stamp())),
        });
        Ok(is_whole)
    }

    /// The part of [`Self::add_to_page`] for an inline message.
    fn add_inline(
        &self,
        page: &mut MessagePage,
        found: &Located,
        inline: &Inline,
        redelivered: bool,
        history: Option<Box<History>>,
    ) -> bool {
        let InlineRun { producer, timestamp, ref from, expires_at, priority, .. } = *inline.run;
        if !page.try_add_run(from, None, history.as_deref()) || !page.try_add(inline.len()) {
            return false;
        }
        let first = Delivery {
            offset: Offset(found.first),
            message: found.span.run,
            from: from.clone(),
            producer,
            sequence: inline.sequence(found.span.run),
            timestamp,
            redelivered,
            content_bytes: inline.len(),
            topic: None,
            receipt: None,
            ttl_ms: None,
            priority,
            history,
        };
        page.runs.push(PendingRun {
            deliveries: first.into(),
            content: Content::Memory(inline.shared_content()),
            wants_receipt: false,
            tag: Tag(0),
            default_task: None,
            was_delayed: false,
            visible_since: timestamp,
            expires_at: expires_at.map(|deadline| deadline.to_elapsed(self.catalog.stamp())),
        });
        true
    }

    /// The age in milliseconds of the first message after the offset `after`.
    pub(super) fn age_after(&self, destination: &Destination, after: u64, now: Time) -> io::Result<Option<u64>> {
        Ok(destination.first_after(self.index, after)?.map(|first| now.0.saturating_sub(first.entered_at.0)))
    }

    /// Number of messages in a queue, or 0 if it does not exist.
    pub(super) fn backlog_of_queue(&self, namespace: NamespaceId, name: &str) -> u64 {
        let destinations = &self.catalog.destinations;
        destinations.queue_key(namespace, name).map_or(0, |key| destinations.get(key).inbox.backlog())
    }
}
