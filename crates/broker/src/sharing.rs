//! Channels, and delivered receipts, for clients that have no session.

use std::time::Duration;

use bytes::Bytes;

use super::desk::{Failure, Visit, draw};
use super::peek::{self, Room, Watch};
use super::presence::{self, Changed};
use restante_proto::client::{ChannelRow, Delivery, Member, SendFailure};
use restante_proto::command::Command;
use restante_proto::limits;
use restante_proto::sharing::{Enlistment, Fate, InboxSettings};
use restante_proto::{Name, Number, Position, Refusal, RegistrationId, StreamId};
use restante_runtime as runtime;

/// A delivered receipt: its place among all of the stream's, the number of the send, and what became of it.
pub type DeliveredReceipt = (u64, Number, Fate);

impl Visit {
    /// Makes a channel. Says whether it was new.
    pub async fn create_channel(&self, channel: &Name) -> Result<bool, Failure> {
        let nonce = draw();
        match self.ask(nonce, &Command::CreateChannel { nonce, channel }).await {
            Ok(_) => Ok(true),
            Err(Failure::Refused(Refusal::ChannelExists)) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Ends a channel.
    pub async fn delete_channel(&self, channel: &Name) -> Result<(), Failure> {
        let nonce = draw();
        self.ask(nonce, &Command::DeleteChannel { nonce, channel }).await.map(drop)
    }

    /// Channels after a name, names ascending, and whether there are more.
    pub async fn channels(&self, after: Option<&Name>, limit: usize) -> Result<(Vec<ChannelRow>, bool), Failure> {
        self.barrier().await?;
        Ok(self.node.office.post_office.lock().channels(after, limit))
    }

    /// Members of a channel after a registration, ascending, and whether there are more.
    pub async fn members(
        &self,
        channel: &Name,
        after: Option<RegistrationId>,
        limit: usize,
    ) -> Result<(Vec<Member>, bool), Failure> {
        self.barrier().await?;
        let members = self.node.office.post_office.lock().members(channel, after, limit);
        members.ok_or(Failure::Refused(Refusal::NoSuchChannel))
    }

    /// What a client has joined, and the patterns that it has subscribed to.
    pub async fn enlisted(&self, name: &Name) -> Result<(Vec<Name>, Vec<String>), Failure> {
        self.barrier().await?;
        let enlisted = self.node.office.post_office.lock().enlisted(name);
        enlisted.map(|(_, channels, patterns)| (channels, patterns)).ok_or(Failure::Refused(Refusal::NotRegistered))
    }

    /// Changes what a client has joined or subscribed to. What is so already stays so.
    pub async fn change_enlistment(&self, name: &Name, change: Enlistment<'_>) -> Result<(), Failure> {
        let known = self.node.office.post_office.lock().enlisted(name);
        // This server may be behind; it is told the right number then.
        let mut expected = known.map_or(0, |(changes, ..)| changes);
        // Others that come at the same time may get in the way, however often: each time one of them is done.
        while !self.is_over() {
            let nonce = draw();
            match self.ask(nonce, &Command::Enlist { nonce, name, expected, change }).await {
                Ok(_) => return Ok(()),
                Err(Failure::Refused(Refusal::EnlistmentsMoved { current })) => expected = current,
                Err(failure) => return Err(failure),
            }
        }
        Err(Failure::Busy)
    }

    /// What is set for an inbox, and how many acknowledged messages it keeps.
    pub async fn inbox_settings(&self, name: &Name) -> Result<(InboxSettings, u64), Failure> {
        self.barrier().await?;
        let known = self.node.office.post_office.lock().inbox_settings_of(name);
        known.ok_or(Failure::Refused(Refusal::NotRegistered))
    }

    /// What an inbox has kept from a position on, with its registration, whether there is more, and the room that it takes.
    pub async fn history(
        &self,
        name: &Name,
        from: Position,
        limit: usize,
    ) -> Result<(RegistrationId, Vec<(Delivery, Bytes)>, bool, Room), Failure> {
        self.barrier().await?;
        let most = limit.min(limits::HTTP_INBOX_MESSAGES_MAX);
        let bytes = self.node.settings.portions.answer_bytes;
        loop {
            let kept = self.node.office.post_office.lock().history(name, from, most, bytes);
            let (registration, kept, more) = kept.ok_or(Failure::Refused(Refusal::NotRegistered))?;
            let room = self.room_for(&kept).await?;
            let is_empty = kept.is_empty();
            let failure = Failure::Unavailable(Refusal::Stopping);
            let found = peek::contents(&self.node, kept).await.ok_or(failure)?;
            // All of it may be forgotten before it is read. Then others are kept, and an empty page would be taken for the last one.
            if is_empty || !found.is_empty() {
                return Ok((registration, found, more, room));
            }
            if self.is_over() {
                return Err(Failure::Busy);
            }
        }
    }

    /// What changed of who is there behind a log index, as soon as something did.
    pub async fn presence(&self, since: Option<u64>, wait: Duration) -> Changed {
        presence::changed(&self.node, since, wait).await
    }

    /// The delivered receipts of a stream, after those up to `collected`, which are forgotten. Waits for the first one.
    pub async fn collect_receipts(
        &self,
        stream: StreamId,
        collected: u64,
        wait: Duration,
    ) -> Result<Vec<DeliveredReceipt>, Failure> {
        let until = runtime::now() + wait.min(limits::HTTP_WAIT_MAX);
        self.barrier().await?;
        if collected > 0 {
            // Lost, it is said with the next question.
            self.node.hub.tell(&Command::CollectReceipts { stream, up_to: collected });
        }
        let wake = self.node.hub.lock().apart.watch(stream);
        let _watch = Watch { visit: self, registration: stream };
        loop {
            // Before it looks, so that nothing that comes is missed.
            let changed = wake.notified();
            let mut changed = std::pin::pin!(changed);
            changed.as_mut().enable();
            let most = limits::HTTP_INBOX_MESSAGES_MAX;
            let receipts = self.node.office.post_office.lock().delivered_receipts(stream, collected, most);
            let receipts = receipts.ok_or(Failure::Stream(SendFailure::StreamClosed))?;
            let left = until.saturating_duration_since(runtime::now());
            if !receipts.is_empty() || left.is_zero() || self.node.hub.lock().closed_for.is_some() {
                return Ok(receipts);
            }
            let _ = runtime::timeout(left, changed).await;
        }
    }
}
