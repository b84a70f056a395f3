//! Looking into an inbox without a session. A look takes nothing and marks nothing.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::desk::{Failure, Visit};
use super::follow;
use super::node::Node;
use crate::metrics::limits::Limit;
use restante_proto::client::Delivery;
use restante_proto::limits;
use restante_proto::{Epoch, Name, Position, Refusal, RegistrationId};
use restante_runtime as runtime;
use restante_state::{Content, Reading, Waiting, content_key, content_of};
use restante_storage::Checkpoint;

/// The room that messages take while they are shown; a few small ones take none.
pub type Room = Option<OwnedSemaphorePermit>;

/// What somebody wants to see.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Look {
    /// Only what is behind this position.
    pub after: Position,
    /// At most so many messages; 0 for as many as may be.
    pub limit: usize,
    /// So long until there is one.
    pub wait: Duration,
    /// As the reader of this registration and epoch, whom it refuses if another one has attached.
    pub reader: Option<(RegistrationId, Epoch)>,
    /// Only while this registration is the name's: what was seen of it says nothing about another one's inbox.
    pub registration: Option<RegistrationId>,
}

/// What there is to see.
#[derive(Debug)]
pub struct Seen {
    pub registration: RegistrationId,
    pub epoch: Epoch,
    pub reading: Reading,
    /// Everything up to here is acknowledged.
    pub acknowledged: Position,
    /// Messages that wait behind the position that was named.
    pub waiting: u64,
    /// Whether others wait before it.
    pub skipped: bool,
    /// With their contents, positions ascending.
    pub messages: Vec<(Delivery, Bytes)>,
    /// It is to be kept as long as they are, in whatever form.
    pub room: Room,
}

/// Watches an inbox, or the delivered receipts of a stream, as long as it lives.
pub(super) struct Watch<'a> {
    pub visit: &'a Visit,
    pub registration: RegistrationId,
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        self.visit.node.hub.lock().apart.unwatch(self.registration);
    }
}

impl Visit {
    /// Looks into an inbox. What it sees was so at some moment after the question.
    pub async fn look(&self, name: &Name, look: Look) -> Result<Seen, Failure> {
        let until = runtime::now() + look.wait.min(limits::HTTP_WAIT_MAX);
        self.barrier().await?;
        let known = self.node.office.post_office.lock().registration(name).map(|view| view.registration);
        let registration = match (known, look.registration) {
            (Some(known), None) => known,
            (Some(known), Some(seen)) if known == seen => known,
            (_, Some(_)) => return Err(Failure::Refused(Refusal::RegistrationEnded)),
            (None, None) => return Err(Failure::Refused(Refusal::NotRegistered)),
        };
        let wake = self.node.hub.lock().apart.watch(registration);
        let _watch = Watch { visit: self, registration };
        loop {
            // Before it looks, so that nothing that comes is missed.
            let changed = wake.notified();
            let mut changed = std::pin::pin!(changed);
            changed.as_mut().enable();
            let (seen, waiting) = self.see(registration, look)?;
            let left = until.saturating_duration_since(runtime::now());
            let over = left.is_zero() || self.node.hub.lock().closed_for.is_some();
            if waiting.is_empty() && !over {
                let _ = runtime::timeout(left, changed).await;
                continue;
            }
            let room = self.room_for(&waiting).await?;
            follow::handed(registration, &waiting);
            let failure = Failure::Unavailable(Refusal::Stopping);
            let messages = contents(&self.node, waiting).await.ok_or(failure)?;
            // What was there and is acknowledged by now is not there any more.
            if messages.is_empty() && seen.waiting > 0 && !over {
                continue;
            }
            if look.reader.is_some() {
                self.node.metrics.delivered.inc_by(messages.len() as u64);
            }
            return Ok(Seen { messages, room, ..seen });
        }
    }

    /// Room for messages that are to be shown, before any of them is read.
    pub(super) async fn room_for(&self, waiting: &[Waiting]) -> Result<Room, Failure> {
        let shown = |message: &Waiting| message.delivery.content_bytes as usize + limits::DELIVERY_BYTES_MAX;
        let bytes = waiting.iter().map(shown).sum::<usize>().saturating_sub(limits::HTTP_SMALL_BYTES);
        if bytes == 0 {
            return Ok(None);
        }
        let acquired = self.server.answers.clone().acquire_many_owned(bytes as u32);
        match runtime::timeout(limits::HTTP_ROOM_TIMEOUT, acquired).await {
            Ok(Ok(room)) => Ok(Some(room)),
            Ok(Err(_)) | Err(_) => {
                self.node.metrics.hit(Limit::HttpBodies);
                Err(Failure::Busy)
            }
        }
    }

    fn see(&self, registration: RegistrationId, look: Look) -> Result<(Seen, Vec<Waiting>), Failure> {
        let office = self.node.office.post_office.lock();
        let ended = Failure::Refused(Refusal::RegistrationEnded);
        let state = office.reader(registration).ok_or(ended.clone())?;
        let mut most = limits::HTTP_INBOX_MESSAGES_MAX;
        if let Some((expected, epoch)) = look.reader {
            if expected != registration {
                return Err(ended);
            }
            if epoch != state.epoch {
                return Err(Failure::Refused(Refusal::EpochMoved { current: state.epoch }));
            }
            if state.reading == Reading::Session {
                return Err(Failure::Refused(Refusal::ReadBySession));
            }
            if state.reading == Reading::Apart {
                // No more than its window, so that the marks of the next reader tell what this one may have seen.
                let before = office.unacknowledged(registration, Position(1), look.after);
                most = most.min(u64::from(state.window).saturating_sub(before) as usize);
            }
        }
        if look.limit > 0 {
            most = most.min(look.limit);
        }
        let from = Position(look.after.0.saturating_add(1));
        let mut waiting = match most {
            0 => Vec::new(),
            most => office.waiting(registration, from, most, self.node.settings.portions.answer_bytes),
        };
        // The last reader may have seen them. The next one finds them marked, and whoever only looks may take them,
        // too.
        if state.reading == Reading::Nobody {
            let exposed = waiting.iter_mut().filter(|message| message.delivery.position <= state.exposed);
            exposed.for_each(|message| message.delivery.redelivered = true);
        }
        let seen = Seen {
            registration,
            epoch: state.epoch,
            reading: state.reading,
            acknowledged: state.acknowledged,
            waiting: office.unacknowledged(registration, from, state.end),
            skipped: office.unacknowledged(registration, Position(1), look.after) > 0,
            messages: Vec::new(),
            room: None,
        };
        Ok((seen, waiting))
    }
}

/// The contents of messages, in their order, out of memory and the checkpoint. `None` stands for one that is gone
/// meanwhile.
pub(super) fn read_back(checkpoint: &Checkpoint, waiting: &[Waiting]) -> io::Result<Vec<Option<Bytes>>> {
    let keys = waiting.iter().filter_map(|message| match &message.content {
        Content::Memory(_) => None,
        Content::Stored(id) => Some(content_key(*id)),
    });
    let mut values = checkpoint.get_all(&keys.collect::<Vec<_>>())?.into_iter();
    let content = |message: &Waiting| match &message.content {
        Content::Memory(bytes) => Ok(Some(bytes.clone())),
        Content::Stored(_) => values.next().flatten().map(|value| content_of(&value)).transpose(),
    };
    let contents: Result<Vec<_>, _> = waiting.iter().map(content).collect();
    contents.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// The contents of messages; those that are gone meanwhile are left out. `None` if they cannot be read, which another
/// server has to do.
pub(super) async fn contents(node: &Node, waiting: Vec<Waiting>) -> Option<Vec<(Delivery, Bytes)>> {
    let stored = waiting.iter().any(|message| matches!(message.content, Content::Stored(_)));
    let checkpoint = node.office.checkpoint.clone();
    let read = move || {
        let contents = read_back(&checkpoint, &waiting)?;
        let found = waiting.into_iter().zip(contents).filter_map(|(message, content)| {
            let content = match message.content {
                // It is a piece of its log entry, of which all would stay as long as somebody reads this slowly.
                Content::Memory(bytes) => Bytes::copy_from_slice(&bytes),
                Content::Stored(_) => content?,
            };
            Some((message.delivery, content))
        });
        io::Result::Ok(found.collect::<Vec<_>>())
    };
    let found = if stored { runtime::blocking(read).await } else { read() };
    let failed = |error: &io::Error| {
        tracing::error!(%error, "a message cannot be read back");
        node.office.trouble.meet(error);
    };
    found.inspect_err(failed).ok()
}
