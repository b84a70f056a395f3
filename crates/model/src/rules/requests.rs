//! Requests and the request table: an operation takes effect at most once per owner and request id.

use restante_proto::bridge::BridgeChange;
use restante_proto::messaging::internal::is_reply_name;
use restante_proto::messaging::sharing::Address;
use restante_proto::request::command::Command;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::routing::RoutingChange;
use restante_proto::security::access::AccessChange;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{AccessKind, ErrorCode, Name, RequestId, limits};

use crate::needs::{self, Need};
use crate::state::{Owner, ensure, invalid, later, malformed, not_found};
use crate::{Applied, Event, Model, RequestKey, Response, Work};

/// Whether a late copy of the operation could do harm, so that its result must be remembered.
fn is_remembered(operation: &Operation) -> bool {
    match operation {
        Operation::OpenProducer { .. } | Operation::CloseProducer { .. } => false,
        Operation::CommitCursor { .. } | Operation::ReadClock | Operation::TakeDigest | Operation::Resume => false,
        Operation::Access(AccessChange::InstallAdminToken { .. }) => false,
        Operation::Deregister { name, registration } => registration.is_none() && !is_reply_name(name),
        Operation::Routing { change, .. } => {
            use RoutingChange::*;
            !matches!(
                **change,
                OpenConnection { .. } | CloseConnection(_) | CancelConsumer(_) | TouchQueue(_) | AnnounceAcks { .. }
            )
        }
        Operation::Bridge { change, .. } => match &**change {
            BridgeChange::CopyLastValues | BridgeChange::Commit { .. } => false,
            BridgeChange::Report(report) => report.incident.is_some(),
            _ => true,
        },
        _ => true,
    }
}

/// Whether the command is rejected in a stale batch.
fn expires(command: &Command<'_>) -> bool {
    match command {
        Command::Operate { operation, .. } => is_remembered(operation),
        Command::Attach(attach) => attach.resumes.is_none(),
        _ => matches!(command, Command::Receive { .. } | Command::Join { .. }),
    }
}

impl Model {
    pub(super) fn respond(
        &mut self,
        call: &Applied,
        request_id: RequestId,
        apply: impl FnOnce(&mut Self) -> Result<Response, ErrorCode>,
    ) {
        let result = if call.is_stale && expires(&call.command().0) {
            Err(ErrorCode::NoLeader)
        } else if self.namespaces.contains_key(&call.namespace()) {
            apply(self)
        } else {
            Err(not_found(AccessKind::Namespace, call.namespace().0))
        };
        self.emit(Event::Responded { request_id, result });
    }

    /// A rejection is remembered too, because its caller was told that nothing was done. `Busy` is not: the server retries.
    pub(super) fn operate_once(
        &mut self,
        call: &Applied,
        id: RequestId,
        operation: Operation,
    ) -> Result<Outcome, ErrorCode> {
        if !is_remembered(&operation) {
            return self.operate(call, id, operation);
        }
        let key = RequestKey { owner: call.owner(), source: None, id };
        if self.requests.contains_key(&key) {
            self.emit(Event::Repeated);
        } else {
            let result = self.operate(call, id, operation);
            if result == Err(ErrorCode::Busy) {
                return result;
            }
            self.requests.put(key.clone(), (self.now.elapsed, result));
        }
        self.requests[&key].1.clone()
    }

    /// Forgets the results whose window has passed. The batches that could still repeat them become stale.
    pub(super) fn forget_results(&mut self) {
        if let Some(cutoff) = self.now.elapsed.0.checked_sub(limits::REQUEST_WINDOW_MS) {
            for key in self.requests.keys_where(|(at, _)| at.0 <= cutoff) {
                self.stale_before = self.stale_before.max(later(self.requests[&key].0, limits::REQUEST_RETRY_MS));
                self.requests.take(&key);
            }
        }
        if let Some(cutoff) = self.now.elapsed.0.checked_sub(self.quotas.idempotency_window_ms) {
            for key in self.keys.keys_where(|(at, _)| at.0 <= cutoff) {
                if self.reaches(Work::Keys, 0, (self.keys[&key].0.0.into(), 0, 0)) {
                    self.keys.take(&key);
                }
            }
        }
    }

    fn operate(&mut self, call: &Applied, request_id: RequestId, operation: Operation) -> Result<Outcome, ErrorCode> {
        use Operation::*;
        let namespace = call.namespace();
        if let Deregister { name, .. }
        | SetInbox { client: name, .. }
        | EndSession { client: name }
        | Purge(Address::Inbox(name))
        | Subscribe { subscriber: Address::Inbox(name), .. }
        | SetSubscription { subscriber: Address::Inbox(name), .. }
        | Unsubscribe { subscriber: Address::Inbox(name), .. }
        | CancelScheduled { to: Address::Inbox(name), .. } = &operation
            && let Ok(client) = self.client(namespace, name)
        {
            self.usable_inbox(&call.actor, client)?;
            let changes_feed =
                matches!(operation, SetInbox { .. } | Subscribe { .. } | SetSubscription { .. } | Unsubscribe { .. });
            ensure(!changes_feed || client.bridge.is_none(), invalid("a bridge's definition decides that"))?;
        }
        if !matches!(operation, Routing { connection: Some(_), .. }) {
            for need in needs::operation(&operation) {
                match need {
                    Need::On(Action::Manage | Action::Consume, Kind::Queue, queue) => {
                        self.check_exclusive_user(&call.actor, &queue)?
                    }
                    Need::Jobs(queue) | Need::Cancel(queue) => self.check_exclusive_user(&call.actor, &queue)?,
                    _ => {}
                }
            }
        }
        match operation {
            Register { name, server } => return self.register(call, &name, &server),
            OpenProducer { name } => return self.open_producer(call, request_id, &name),
            NackInbox { client, registration, epoch, offset, nack } => {
                return self.nack_inbox(call, (&client, registration, epoch), offset, &nack);
            }
            CreateQueue { queue, settings } => return self.create_queue(call, &queue, settings),
            DeleteQueue { queue } => return Ok(self.delete_queue(self.queue(namespace, &queue)?.id)),
            Redrive { queue, to, from, up_to } => return self.redrive(namespace, &queue, to, from, up_to),
            Purge(address) => return Ok(self.purge(self.resolve(namespace, &address)?.id)),
            CancelScheduled { to, id } => return self.cancel_scheduled(namespace, &to, id),
            MoveCursor { topic, name, to } => return self.move_cursor(call, &topic, &name, to),
            DeleteObjects { user, resource, key, as_of } => {
                return self.delete_objects(&Owner { namespace, user }, resource, key, as_of);
            }
            DeleteLastValues { filter } => return Ok(self.delete_last_values(namespace, &filter)),
            RunNow { queue, job } => return self.run_now(self.queue(namespace, &queue)?.id, job),
            ChangeJobs(change) => return self.change_jobs(&call.actor, &change),
            DisconnectConsumer { queue, consumer } => {
                return self.disconnect_consumer(self.queue(namespace, &queue)?.id, consumer);
            }
            PutSchedule { name, schedule } => return self.put_schedule(call, name, *schedule),
            RunSchedule { name } => return self.run_schedule(self.changeable_schedule(&call.actor, &name)?, call.id),
            AnnounceRelease(announcement) => return self.announce_release(call, *announcement),
            ChangeRelease { release, change } => return self.change_release(call, release, *change),
            Routing { connection, change } => {
                return self.change_routing(call, request_id, connection, *change).map(Outcome::Routing);
            }
            Bridge { name, change } => return self.change_bridge(call, &name, *change),
            ReadClock => return Ok(Outcome::Clock(self.now.elapsed)),
            Resume => self.entry.is_resuming = true,
            TakeDigest => return Ok(Outcome::DigestTaken { index: self.applied }),

            Deregister { name, registration } => self.deregister(call, &name, registration)?,
            AssignServer { name, server, instead_of } => self.assign_server(namespace, &name, server, instead_of)?,
            SetInbox { client, settings } => self.set_inbox(self.client(namespace, &client)?.id, settings)?,
            EndSession { client } => {
                let id =
                    self.client(namespace, &client).ok().map(|it| it.id).filter(|id| self.sessions.contains_key(id));
                self.delete_session(id.ok_or(ErrorCode::NoSuchSession)?)
            }
            UpdateInboxRetry { client, settings } => self.update_inbox_retry(call, &client, settings)?,
            CloseProducer { producer } if self.own_producer(&call.owner(), producer).is_none() => {}
            CloseProducer { producer } if self.connections.contains_key(&producer) => {}
            CloseProducer { producer } => self.close_producer(producer),
            UpdateQueue { queue, settings } => self.update_queue(call, self.queue(namespace, &queue)?.id, settings)?,
            DeleteMessage { queue, id, offset } => self.delete_message(namespace, &queue, id, offset)?,
            CreateTopic { topic } if self.topic_id(namespace, &topic).is_ok() => return Err(ErrorCode::TopicExists),
            CreateTopic { topic } => self.ensure_topic(call, &Name::topic(&topic).map_err(malformed)?)?,
            CancelJob { queue, job } => self.cancel_job(&call.actor, self.queue(namespace, &queue)?.id, job)?,
            PauseQueue { queue, duration_ms } => self.pause_queue(self.queue(namespace, &queue)?.id, duration_ms),
            PauseJobs { queue, target, paused } => {
                self.pause_jobs(self.queue(namespace, &queue)?.id, target, paused)?
            }
            MuteProblem { queue, problem, muted, duration_ms } => {
                self.mute_problem(self.queue(namespace, &queue)?.id, problem, muted, duration_ms)
            }
            PauseSchedule { name, paused } => {
                self.pause_schedule(self.changeable_schedule(&call.actor, &name)?, paused)
            }
            DeleteSchedule { name } => _ = self.schedules.take(&self.changeable_schedule(&call.actor, &name)?),
            DeleteTopic { topic } => self.delete_topic(namespace, &topic)?,
            SetRetention { topic, retention: Some(retention) } => self.retain_topic(call, &topic, retention)?,
            SetRetention { topic, retention: None } => self.stop_retaining(namespace, &topic)?,
            Subscribe { subscriber, filter, when_full } => {
                self.subscribe(call, &subscriber, filter, (Some(when_full), true))?
            }
            SetSubscription { subscriber, filter, when_full } => {
                self.subscribe(call, &subscriber, filter, (when_full, false))?
            }
            Unsubscribe { subscriber, filter } => self.unsubscribe(namespace, &subscriber, filter)?,
            CommitCursor { cursor, up_to, close } => self.commit_cursor(call, &cursor, up_to, close)?,
            DeleteCursor { topic, name } => self.delete_cursor(self.topic_log(namespace, &topic)?.id, name)?,
            UpdateQuotas(changes) => self.update_quotas(changes)?,
            Access(change) => {
                use AccessChange::{CreateRole, HandOver, UpdateRole, UpdateUser};
                let may_grant =
                    matches!(change, UpdateUser { .. } | CreateRole { .. } | UpdateRole { .. } | HandOver { .. });
                self.change_access(call, change)?;
                if may_grant {
                    self.refill_all();
                }
            }
            Membership(change) => self.servers.change(change)?,
        }
        Ok(Outcome::Done)
    }
}
