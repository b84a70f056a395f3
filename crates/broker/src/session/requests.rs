//! Native requests that are answered without a log entry of their own.

use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::NativeConnection;
use crate::node::READ_BARRIER_TIMEOUT;
use crate::{operator, peek, presence, status};
use restante_proto::client::{Delivery, Reply, Request};
use restante_proto::limits;
use restante_proto::{ErrorCode, Name, Offset, RegistrationId, RequestId};
use restante_runtime as runtime;
use restante_state::StateMachine;

impl NativeConnection {
    pub(super) async fn handle(&self, request: Request) {
        // These requests can have large replies, so reserve memory first.
        let large = match &request {
            Request::ListClients { request_id, .. }
            | Request::ListTopics { request_id, .. }
            | Request::ListSubscribers { request_id, .. }
            | Request::ListRetained { request_id, .. } => Some(*request_id),
            _ => None,
        };
        let mut permit = None;
        if let Some(request_id) = large {
            let Ok(found) = runtime::timeout(READ_BARRIER_TIMEOUT, self.node.registry.reserve_reply()).await else {
                // Do not wait longer: the client's later frames, including acks, are not read until this is answered.
                let reply = Reply::Rejected { request_id: Some(request_id), error_code: ErrorCode::Busy };
                return self.node.registry.reply(self.id, &reply, &[]);
            };
            permit = found;
        }
        let reply = match request {
            Request::Status { request_id, detail } => {
                let mut status = Box::new(status::of_node(&self.node, detail).await);
                // Exclude the requesting session.
                status.sessions = status.sessions.saturating_sub(1);
                Reply::Status { request_id, status }
            }
            Request::ListClients { request_id, after, limit } => {
                self.read(request_id, |state| {
                    let (clients, more) = state.list_clients(after.as_ref(), self.page_size(limit));
                    Ok(Reply::Clients { request_id, clients, more })
                })
                .await
            }
            Request::AddServer { request_id, .. }
            | Request::RemoveServer { request_id, .. }
            | Request::SetDrained { request_id, .. }
            | Request::TransferLeadership { request_id, .. } => match operator::execute(&self.node, request).await {
                Ok(()) => Reply::Done { request_id },
                Err(code) => Reply::Rejected { request_id: Some(request_id), error_code: code },
            },
            Request::ListTopics { request_id, after, limit } => {
                self.read(request_id, |state| {
                    let (topics, more) = state.list_topics(after.as_ref(), self.page_size(limit));
                    Ok(Reply::Topics { request_id, topics, more })
                })
                .await
            }
            Request::ListSubscribers { request_id, topic, after, limit } => {
                self.read(request_id, |state| {
                    let found = state.list_subscribers(&topic, after, self.page_size(limit));
                    let (subscribers, more) = found.ok_or(ErrorCode::NoSuchTopic)?;
                    Ok(Reply::Subscribers { request_id, subscribers, more })
                })
                .await
            }
            Request::ListRetained { request_id, client, from, limit } => {
                return self.reply_retained(permit, request_id, &client, from, limit).await;
            }
            Request::Inbox { request_id, client } => {
                self.read(request_id, |state| {
                    let held = state.registration(&client).zip(state.inbox_settings_of(&client));
                    let (view, (settings, retained)) = held.ok_or(ErrorCode::NotRegistered)?;
                    Ok(Reply::Inbox { request_id, registration: view.registration, settings, retained })
                })
                .await
            }
            // These run in the background, so that they do not block the client's other requests.
            Request::Presence { request_id, since, wait_ms } => {
                let wait = Duration::from_millis(wait_ms.into());
                return presence::answer(&self.node, self.id, &self.presence_polls, request_id, since, wait);
            }
            Request::Backup { .. } | Request::ReadBackup { .. } => {
                return self.backups.submit(&self.node, self.id, request);
            }
            Request::Hello { .. } | Request::Ping(_) | Request::Flush | Request::Goodbye => return,
        };
        self.node.registry.reply_reserved(permit, self.id, &reply, &[]);
    }

    /// Builds a reply from a linearizable read of the state.
    async fn read(&self, request_id: RequestId, read: impl FnOnce(&StateMachine) -> Result<Reply, ErrorCode>) -> Reply {
        let reply = match self.read_barrier().await {
            Some(()) => read(&self.node.store.state_machine.lock()),
            None => Err(ErrorCode::NoLeader),
        };
        reply.unwrap_or_else(|code| Reply::Rejected { request_id: Some(request_id), error_code: code })
    }

    /// Caps a requested page size.
    fn page_size(&self, requested: u32) -> usize {
        self.node.settings.batch_limits.response_rows.min(requested as usize)
    }

    /// Replies with a page of an inbox's retained messages.
    async fn reply_retained(
        &self,
        permit: peek::Permit,
        request_id: RequestId,
        client: &Name,
        from: Offset,
        limit: u32,
    ) {
        let mut contents = BytesMut::new();
        let reply = match self.read_retained(client, from, limit).await {
            Err(code) => Reply::Rejected { request_id: Some(request_id), error_code: code },
            Ok((registration, found, more)) => {
                found.iter().for_each(|(_, content)| contents.extend_from_slice(content));
                let messages = found.into_iter().map(|(message, _)| message).collect();
                Reply::Retained { request_id, registration, messages, more }
            }
        };
        self.node.registry.reply_reserved(permit, self.id, &reply, &contents);
    }

    async fn read_retained(
        &self,
        client: &Name,
        from: Offset,
        limit: u32,
    ) -> Result<(RegistrationId, Vec<(Delivery, Bytes)>, bool), ErrorCode> {
        let deadline = runtime::now() + READ_BARRIER_TIMEOUT;
        self.read_barrier().await.ok_or(ErrorCode::NoLeader)?;
        let max = (limit.max(1) as usize).min(limits::HTTP_INBOX_MESSAGES_MAX);
        let bytes = self.node.settings.batch_limits.response_bytes;
        loop {
            let retained = self.node.store.state_machine.lock().retained(client, from, max, bytes);
            let (registration, retained, more) = retained.ok_or(ErrorCode::NotRegistered)?;
            let is_empty = retained.is_empty();
            let found = peek::load_contents(&self.node, retained).await.ok_or(ErrorCode::Stopping)?;
            // Retry if the whole page expired while loading, because an empty page would look like the end.
            if is_empty || !found.is_empty() {
                return Ok((registration, found, more));
            }
            if runtime::now() >= deadline {
                return Err(ErrorCode::Busy);
            }
        }
    }

    /// Waits until every operation acked before now is applied here.
    async fn read_barrier(&self) -> Option<()> {
        runtime::timeout(READ_BARRIER_TIMEOUT, self.node.read_barrier()).await.ok()?.ok()
    }
}
