//! What a client asks of its server, and of no log.

use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::Session;
use crate::node::BARRIER;
use crate::{operator, peek, presence, status};
use restante_proto::client::{Delivery, Reply, Request};
use restante_proto::limits;
use restante_proto::{Name, Nonce, Position, Refusal, RegistrationId};
use restante_runtime as runtime;
use restante_state::PostOffice;

impl Session {
    pub(super) async fn answer(&self, request: Request) {
        // A small question of these may have a large answer.
        let large = match &request {
            Request::Who { nonce, .. }
            | Request::Channels { nonce, .. }
            | Request::Members { nonce, .. }
            | Request::History { nonce, .. } => Some(*nonce),
            _ => None,
        };
        let mut room = None;
        if let Some(nonce) = large {
            let Ok(found) = runtime::timeout(BARRIER, self.node.hub.room_to_answer()).await else {
                // What its client says next, its acknowledgements too, is not read before this is answered.
                let reply = Reply::Refused { nonce: Some(nonce), refusal: Refusal::Busy };
                return self.node.hub.reply(self.id, &reply, &[]);
            };
            room = found;
        }
        let reply = match request {
            Request::Status { nonce, detail } => {
                let mut status = Box::new(status::of_node(&self.node, detail).await);
                // Who asks is not told of itself.
                status.sessions = status.sessions.saturating_sub(1);
                Reply::Status { nonce, status }
            }
            Request::Who { nonce, after, limit } => {
                self.read(nonce, |office| {
                    let (clients, more) = office.who(after.as_ref(), self.rows(limit));
                    Ok(Reply::Who { nonce, clients, more })
                })
                .await
            }
            Request::AddServer { nonce, .. }
            | Request::RemoveServer { nonce, .. }
            | Request::SetDrained { nonce, .. }
            | Request::TransferLeadership { nonce, .. } => match operator::carry_out(&self.node, request).await {
                Ok(()) => Reply::Done { nonce },
                Err(refusal) => Reply::Refused { nonce: Some(nonce), refusal },
            },
            Request::Channels { nonce, after, limit } => {
                self.read(nonce, |office| {
                    let (channels, more) = office.channels(after.as_ref(), self.rows(limit));
                    Ok(Reply::Channels { nonce, channels, more })
                })
                .await
            }
            Request::Members { nonce, channel, after, limit } => {
                self.read(nonce, |office| {
                    let found = office.members(&channel, after, self.rows(limit));
                    let (members, more) = found.ok_or(Refusal::NoSuchChannel)?;
                    Ok(Reply::Members { nonce, members, more })
                })
                .await
            }
            Request::History { nonce, client, from, limit } => {
                return self.history(room, nonce, &client, from, limit).await;
            }
            Request::Inbox { nonce, client } => {
                self.read(nonce, |office| {
                    let held = office.registration(&client).zip(office.inbox_settings_of(&client));
                    let (view, (settings, kept)) = held.ok_or(Refusal::NotRegistered)?;
                    Ok(Reply::Inbox { nonce, registration: view.registration, settings, kept })
                })
                .await
            }
            // These take long, and the client's other requests are not to wait for it.
            Request::Presence { nonce, since, wait_ms } => {
                let wait = Duration::from_millis(wait_ms.into());
                return presence::answer(&self.node, self.id, &self.watching, nonce, since, wait);
            }
            Request::Backup { .. } | Request::ReadBackup { .. } => {
                return self.backups.ask(&self.node, self.id, request);
            }
            Request::Hello { .. } | Request::Ping(_) | Request::Hurry | Request::Goodbye => return,
        };
        self.node.hub.reply_within(room, self.id, &reply, &[]);
    }

    /// A reply out of the state as of now: what was so before the question is in it.
    async fn read(&self, nonce: Nonce, read: impl FnOnce(&PostOffice) -> Result<Reply, Refusal>) -> Reply {
        let reply = match self.barrier().await {
            Some(()) => read(&self.node.office.post_office.lock()),
            None => Err(Refusal::NoLeader),
        };
        reply.unwrap_or_else(|refusal| Reply::Refused { nonce: Some(nonce), refusal })
    }

    /// How many rows one answer lists.
    fn rows(&self, asked: u32) -> usize {
        self.node.settings.portions.answer_rows.min(asked as usize)
    }

    /// What an inbox has kept.
    async fn history(&self, room: peek::Room, nonce: Nonce, client: &Name, from: Position, limit: u32) {
        let mut contents = BytesMut::new();
        let reply = match self.kept(client, from, limit).await {
            Err(refusal) => Reply::Refused { nonce: Some(nonce), refusal },
            Ok((registration, found, more)) => {
                found.iter().for_each(|(_, content)| contents.extend_from_slice(content));
                let messages = found.into_iter().map(|(message, _)| message).collect();
                Reply::History { nonce, registration, messages, more }
            }
        };
        self.node.hub.reply_within(room, self.id, &reply, &contents);
    }

    async fn kept(
        &self,
        client: &Name,
        from: Position,
        limit: u32,
    ) -> Result<(RegistrationId, Vec<(Delivery, Bytes)>, bool), Refusal> {
        let until = runtime::now() + BARRIER;
        self.barrier().await.ok_or(Refusal::NoLeader)?;
        let most = (limit.max(1) as usize).min(limits::HTTP_INBOX_MESSAGES_MAX);
        let bytes = self.node.settings.portions.answer_bytes;
        loop {
            let kept = self.node.office.post_office.lock().history(client, from, most, bytes);
            let (registration, kept, more) = kept.ok_or(Refusal::NotRegistered)?;
            let is_empty = kept.is_empty();
            let found = peek::contents(&self.node, kept).await.ok_or(Refusal::Stopping)?;
            // All of it may be forgotten before it is read. Then others are kept, and an empty page would be taken for the last one.
            if is_empty || !found.is_empty() {
                return Ok((registration, found, more));
            }
            if runtime::now() >= until {
                return Err(Refusal::Busy);
            }
        }
    }

    /// Everything that anybody was told before now is applied here.
    async fn barrier(&self) -> Option<()> {
        runtime::timeout(BARRIER, self.node.catch_up()).await.ok()?.ok()
    }
}
