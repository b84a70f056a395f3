//! Reads an inbox without consuming or marking its messages.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::desk::{RequestError, Session};
use super::follow;
use super::node::Node;
use crate::metrics::limits::Limit;
use restante_proto::client::Delivery;
use restante_proto::limits;
use restante_proto::{Epoch, ErrorCode, Name, Offset, RegistrationId};
use restante_runtime as runtime;
use restante_state::{ConsumerKind, Content, PendingMessage, content_key, content_of};
use restante_storage::Checkpoint;

/// A memory reservation for messages in a response. `None` if they are small enough not to need one.
pub type Permit = Option<OwnedSemaphorePermit>;

/// Parameters of [`Session::peek`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeekOptions {
    /// Return only messages after this offset.
    pub after: Offset,
    /// Maximum number of messages, or 0 for the server's limit.
    pub limit: usize,
    /// How long to wait if there is no message.
    pub wait: Duration,
    /// Read as the consumer with this registration and epoch. Fails if it has been fenced.
    pub consumer: Option<(RegistrationId, Epoch)>,
    /// Fail unless the name still has this registration. Offsets are meaningless across registrations.
    pub registration: Option<RegistrationId>,
}

/// A page of an inbox.
#[derive(Debug)]
pub struct InboxPage {
    pub registration: RegistrationId,
    pub epoch: Epoch,
    pub reading: ConsumerKind,
    /// The ack floor.
    pub acked: Offset,
    /// Number of unacked messages after the requested offset.
    pub backlog: u64,
    /// Whether there are unacked messages at or before the requested offset.
    pub skipped: bool,
    /// The messages and their contents, in offset order.
    pub messages: Vec<(Delivery, Bytes)>,
    /// Hold this while the messages are in memory, in any encoding.
    pub permit: Permit,
}

/// Unregisters an inbox or delivery receipt watcher on drop.
pub(super) struct Watch<'a> {
    pub session: &'a Session,
    pub registration: RegistrationId,
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        self.session.node.registry.lock().sessionless.unwatch(self.registration);
    }
}

impl Session {
    /// Reads a page of an inbox. The read is linearizable.
    pub async fn peek(&self, name: &Name, options: PeekOptions) -> Result<InboxPage, RequestError> {
        let deadline = runtime::now() + options.wait.min(limits::HTTP_WAIT_MAX);
        self.read_barrier().await?;
        let known = self.node.store.state_machine.lock().registration(name).map(|view| view.registration);
        let registration = match (known, options.registration) {
            (Some(known), None) => known,
            (Some(known), Some(page)) if known == page => known,
            (_, Some(_)) => return Err(RequestError::Rejected(ErrorCode::RegistrationEnded)),
            (None, None) => return Err(RequestError::Rejected(ErrorCode::NotRegistered)),
        };
        let wake = self.node.registry.lock().sessionless.watch(registration);
        let _watch = Watch { session: self, registration };
        loop {
            // Register for the notification before checking, so that no wakeup is lost.
            let changed = wake.notified();
            let mut changed = std::pin::pin!(changed);
            changed.as_mut().enable();
            let (page, pending) = self.read_page(registration, options)?;
            let remaining = deadline.saturating_duration_since(runtime::now());
            let timed_out = remaining.is_zero() || self.node.registry.lock().unavailable.is_some();
            if pending.is_empty() && !timed_out {
                let _ = runtime::timeout(remaining, changed).await;
                continue;
            }
            let permit = self.reserve_response(&pending).await?;
            follow::delivered(registration, &pending);
            let failure = RequestError::Unavailable(ErrorCode::Stopping);
            let messages = load_contents(&self.node, pending).await.ok_or(failure)?;
            // All of the messages were acked while they were being loaded.
            if messages.is_empty() && page.backlog > 0 && !timed_out {
                continue;
            }
            if options.consumer.is_some() {
                self.node.metrics.delivered.inc_by(messages.len() as u64);
            }
            return Ok(InboxPage { messages, permit, ..page });
        }
    }

    /// Reserves memory for messages before their payloads are loaded.
    pub(super) async fn reserve_response(&self, pending: &[PendingMessage]) -> Result<Permit, RequestError> {
        let shown = |message: &PendingMessage| message.delivery.content_bytes as usize + limits::DELIVERY_BYTES_MAX;
        let bytes = pending.iter().map(shown).sum::<usize>().saturating_sub(limits::HTTP_SMALL_BYTES);
        if bytes == 0 {
            return Ok(None);
        }
        let acquired = self.server.response_body_budget.clone().acquire_many_owned(bytes as u32);
        match runtime::timeout(limits::HTTP_PERMIT_TIMEOUT, acquired).await {
            Ok(Ok(permit)) => Ok(Some(permit)),
            Ok(Err(_)) | Err(_) => {
                self.node.metrics.hit(Limit::HttpBodies);
                Err(RequestError::Busy)
            }
        }
    }

    fn read_page(
        &self,
        registration: RegistrationId,
        options: PeekOptions,
    ) -> Result<(InboxPage, Vec<PendingMessage>), RequestError> {
        let state_machine = self.node.store.state_machine.lock();
        let ended = RequestError::Rejected(ErrorCode::RegistrationEnded);
        let state = state_machine.consumer(registration).ok_or(ended.clone())?;
        let mut max = limits::HTTP_INBOX_MESSAGES_MAX;
        if let Some((expected, epoch)) = options.consumer {
            if expected != registration {
                return Err(ended);
            }
            if epoch != state.epoch {
                return Err(RequestError::Rejected(ErrorCode::EpochMismatch { current: state.epoch }));
            }
            if state.kind == ConsumerKind::Session {
                return Err(RequestError::Rejected(ErrorCode::AttachedBySession));
            }
            if state.kind == ConsumerKind::Sessionless {
                // Respect the prefetch limit, so that the next consumer's redelivery marks cover everything this one
                // may have seen.
                let before = state_machine.unacked(registration, Offset(1), options.after);
                max = max.min(u64::from(state.prefetch).saturating_sub(before) as usize);
            }
        }
        if options.limit > 0 {
            max = max.min(options.limit);
        }
        let from = Offset(options.after.0.saturating_add(1));
        let mut pending = match max {
            0 => Vec::new(),
            max => state_machine.backlog(registration, from, max, self.node.settings.batch_limits.response_bytes),
        };
        // The last consumer may have seen these messages. Mark them as the next attach would, because a caller can ack
        // without attaching.
        if state.kind == ConsumerKind::None {
            let exposed = pending.iter_mut().filter(|message| message.delivery.offset <= state.possibly_seen_up_to);
            exposed.for_each(|message| message.delivery.redelivered = true);
        }
        let page = InboxPage {
            registration,
            epoch: state.epoch,
            reading: state.kind,
            acked: state.acked,
            backlog: state_machine.unacked(registration, from, state.end),
            skipped: state_machine.unacked(registration, Offset(1), options.after) > 0,
            messages: Vec::new(),
            permit: None,
        };
        Ok((page, pending))
    }
}

/// Reads the contents of messages from memory or the checkpoint. An element is `None` if its message was removed
/// meanwhile.
pub(super) fn read_contents(checkpoint: &Checkpoint, pending: &[PendingMessage]) -> io::Result<Vec<Option<Bytes>>> {
    let keys = pending.iter().filter_map(|message| match &message.content {
        Content::Memory(_) => None,
        Content::Stored(id) => Some(content_key(*id)),
    });
    let mut values = checkpoint.get_all(&keys.collect::<Vec<_>>())?.into_iter();
    let content = |message: &PendingMessage| match &message.content {
        Content::Memory(bytes) => Ok(Some(bytes.clone())),
        Content::Stored(_) => values.next().flatten().map(|value| content_of(&value)).transpose(),
    };
    let contents: Result<Vec<_>, _> = pending.iter().map(content).collect();
    contents.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Loads the contents of messages, omitting those removed meanwhile. Returns `None` on a read error.
pub(super) async fn load_contents(node: &Node, pending: Vec<PendingMessage>) -> Option<Vec<(Delivery, Bytes)>> {
    let stored = pending.iter().any(|message| matches!(message.content, Content::Stored(_)));
    let checkpoint = node.store.checkpoint.clone();
    let read = move || {
        let contents = read_contents(&checkpoint, &pending)?;
        let found = pending.into_iter().zip(contents).filter_map(|(message, content)| {
            let content = match message.content {
                // Copy the payload: a slice would keep its whole log entry in memory while a slow client reads.
                Content::Memory(bytes) => Bytes::copy_from_slice(&bytes),
                Content::Stored(_) => content?,
            };
            Some((message.delivery, content))
        });
        io::Result::Ok(found.collect::<Vec<_>>())
    };
    let found = if stored { runtime::blocking(read).await } else { read() };
    let failed = |error: &io::Error| {
        tracing::error!(%error, "cannot read a payload from the checkpoint");
        node.store.failure.record(error);
    };
    found.inspect_err(failed).ok()
}
