//! Log entries: timers fire, then each batch is applied once, then queues lease their messages.

use bytes::Bytes;
use restante_proto::Id;
use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::request::command::Command;
use restante_proto::security::auth::Actor;
use restante_proto::storage::batch::{Batch, BatchHeader, decode_entry};
use restante_proto::wire::frame;
use restante_proto::wire::frame::Frame;

use crate::rules::delivery::leases::ConsumerOptions;
use crate::rules::sending::producers::Numbering;
use crate::rules::validation::is_well_formed;
use crate::state::Rest;
use crate::{Applied, Attachment, BatchOutcome, Bound, Cause, Model, Response, Role, Step, Work, WorkReports};

impl Model {
    /// Applies the log entry at `index`, for a state machine that neither stops nor resumes any work.
    ///
    /// # Panics
    /// If the headers of the entry cannot be decoded.
    pub fn apply(&mut self, index: u64, entry: &Bytes) -> Vec<Step> {
        self.apply_reported(index, entry, WorkReports::default()).0
    }

    /// Like [`Self::apply`], but stops and resumes work where the state machine did. Also returns the first rule for such
    /// work that the reports break.
    ///
    /// # Panics
    /// If the headers of the entry cannot be decoded.
    pub fn apply_reported(
        &mut self,
        index: u64,
        entry: &Bytes,
        reports: WorkReports,
    ) -> (Vec<Step>, Option<&'static str>) {
        let (header, batches) = decode_entry(entry).expect("a committed entry can be decoded");
        self.applied = index;
        let before = (!self.is_before_0_5()).then(|| self.destinations.clone());
        self.entry.work.reports = reports;
        let previous = self.now.elapsed;
        if header.time.elapsed >= previous {
            self.now = header.time;
        }
        if let Some((_, start)) = &mut self.last_restore {
            start.get_or_insert(self.now);
        }
        if header.follows_outage {
            self.extend_after_outage(previous);
        }
        self.restart_expiry(header.follows_outage);
        self.start_work(batches.iter().map(|batch| u64::from(batch.header.commands)).sum());
        self.resume_work();
        self.fire_timers();
        let mut steps = vec![self.step(Cause::Timers)];
        let mut next_id = Id::at(index, 0).0;
        for batch in batches {
            let header = batch.header;
            let outcome = self.admit_batch(batch.header);
            steps.push(self.step(Cause::Batch(header, outcome)));
            if outcome == BatchOutcome::Applied {
                self.apply_batch(batch, next_id, &mut steps);
            }
            next_id += u64::from(header.commands);
        }
        self.entry.work.step = u32::MAX;
        self.entry.work.namespace = None;
        self.expire_sessions();
        self.end_deleted();
        if self.entry.has_ended_connection {
            self.expire_leases();
        }
        self.delete_unused_queues();
        self.apply_policies();
        self.review_holders();
        self.check_held();
        self.update_dependents();
        self.review();
        self.remove_orphans();
        self.close_empty_accounts();
        self.wake_for_letters();
        self.defer_created_queues();
        steps.push(self.step(Cause::EndOfEntry));
        steps.retain(|step| !step.events.is_empty() || !matches!(step.cause, Cause::Timers | Cause::EndOfEntry));
        before.into_iter().for_each(|before| self.check_gaps(&before, &steps));
        self.check_progress();
        self.paused_at.take_if(|_| self.entry.is_resuming);
        (steps, std::mem::take(&mut self.entry).work.broken_rule)
    }

    /// What the command with this frame payload would do in the current state, or `None` if it is malformed.
    pub fn dry_run(&self, actor: &Actor, payload: &Bytes) -> Option<Vec<crate::Event>> {
        let (command, content) = Command::decode(payload).ok()?;
        if !is_well_formed(&command, content.len()) || matches!(command, Command::ActAs(_)) {
            return None;
        }
        let mut model = Self { applied: self.applied + 1, ..self.clone() };
        let origin = restante_proto::Origin { replica_id: 0, boot: 0 };
        let id = Id::at(model.applied, 0);
        let call = Applied { origin, actor: actor.clone(), id, payload: payload.clone(), is_stale: false };
        model.apply_command(&call, command, content);
        Some(model.entry.events)
    }

    fn step(&mut self, cause: Cause) -> Step {
        Step { cause, events: std::mem::take(&mut self.entry.events) }
    }

    fn admit_batch(&mut self, BatchHeader { origin, sequence, .. }: BatchHeader) -> BatchOutcome {
        let (boot, last) = self.servers.batches.get(&origin.replica_id).copied().unwrap_or_default();
        let expected = if origin.boot == boot { last + 1 } else { 1 };
        if origin.boot < boot || sequence < expected {
            return BatchOutcome::Duplicate;
        }
        if sequence > expected {
            return BatchOutcome::Gap(expected);
        }
        self.servers.batches.put(origin.replica_id, (origin.boot, sequence));
        BatchOutcome::Applied
    }

    fn apply_batch(&mut self, Batch { header, mut frames }: Batch, mut next_id: u64, steps: &mut Vec<Step>) {
        let origin = header.origin;
        let end = next_id + u64::from(header.commands);
        let is_stale = header.formed_at.is_none_or(|time| time < self.stale_before);
        let mut actor = Actor { namespace: header.scope.namespace, subject: None };
        while !frames.is_empty() {
            let Ok(Some(Frame { payload, .. })) = frame::split_bytes(&mut frames) else {
                return steps.push(self.step(Cause::Malformed(origin)));
            };
            let decoded =
                Command::decode(&payload).ok().filter(|(command, content)| is_well_formed(command, content.len()));
            let id = Id(next_id);
            next_id += decoded.as_ref().map_or(1, |(command, _)| command.id_count().into());
            match decoded.filter(|_| next_id <= end) {
                None => steps.push(self.step(Cause::Malformed(origin))),
                Some((Command::ActAs(next), _)) => actor = next,
                Some((command, content)) => {
                    if matches!(command, Command::Tick) {
                        self.mark_alive(origin, header.formed_at.unwrap_or_default());
                    }
                    let call = Applied { origin, actor: actor.clone(), id, payload: payload.clone(), is_stale };
                    self.apply_command(&call, command, content);
                    steps.push(self.step(Cause::Command(call)));
                }
            }
        }
    }

    fn apply_command(&mut self, call: &Applied, command: Command<'_>, content: Bytes) {
        self.entry.work.step += 1;
        self.entry.work.command = call.id;
        self.entry.work.namespace = Some(call.namespace());
        self.entry.origin = Some(call.origin);
        self.open_account(&call.actor);
        self.review_holders();
        match command {
            Command::Send { producer, sequence, confirmed, to } => {
                let numbering = Numbering { producer, sequence, confirmed };
                self.send_with_options(call, numbering, &Target::Client(to), SendOptions::default(), content);
            }
            Command::SendBatch { producer, sequence, confirmed, groups, sizes } => {
                self.send_run(call, Numbering { producer, sequence, confirmed }, &groups, &sizes, content)
            }
            Command::SendWithOptions { producer, sequence, confirmed, to, options } => {
                self.send_with_options(call, Numbering { producer, sequence, confirmed }, &to, options, content)
            }
            Command::DenySends { producer, sequence, confirmed, count, rejection } => {
                self.deny_sends(call, Numbering { producer, sequence, confirmed }, count, rejection)
            }
            Command::Confirm { producer, confirmed } => _ = self.confirm(call, producer, confirmed),
            Command::CollectReceipts { producer, up_to } => self.collect_receipts(call, producer, up_to),
            Command::Ack { request_id: None, registration, epoch, up_to, ranges, name } => {
                _ = self.ack(call, (registration, epoch, name), up_to, &ranges)
            }
            Command::Ack { request_id: Some(request_id), registration, epoch, up_to, ranges, name } => {
                self.respond(call, request_id, |model| model.ack(call, (registration, epoch, name), up_to, &ranges))
            }
            Command::Attach(attach) => self
                .respond(call, attach.request_id, |model| model.attach(call, &attach, content).map(Response::Attached)),
            Command::Detach { request_id, consumer, epoch, delivered } => self.respond(call, request_id, |model| {
                model.detach(call, consumer, epoch, delivered).map(|()| Response::Detached)
            }),
            Command::Receive { request_id, queue, max_messages, max_bytes, lease_ms, label, connection } => {
                let attachment = Attachment::polling(call, queue, request_id, max_messages);
                let bound = connection.map(|connection| Bound { connection, ..Bound::default() });
                let options = ConsumerOptions { lease_ms, label, bound, ..ConsumerOptions::default() };
                self.respond(call, request_id, |model| model.receive(call, queue, attachment, max_bytes, options));
            }
            Command::Settle { request_id, consumer, started, settlements, prefetch } => {
                self.respond(call, request_id, |model| {
                    Ok(model.settle(call, consumer, started, prefetch, &settlements))
                })
            }
            Command::AdvanceSchedule(step) => self.advance_schedule(call.id, step),
            Command::UpdateSession { request_id, producer, change } => self.respond(call, request_id, |model| {
                model.update_session(call, producer, change).map(Response::SessionUpdated)
            }),
            Command::Operate { request_id, operation } => self.respond(call, request_id, |model| {
                model.operate_once(call, request_id, operation).map(Response::Operated)
            }),
            Command::Join { server, address, disk } => {
                self.respond(call, disk, |model| model.servers.join(call, server, address, disk).map(Response::Joined))
            }
            Command::ConsumerLost { link, server, closed_by_client } => self.lose_link(link, server, closed_by_client),
            Command::ReassignClients { from, to, until } => self.reassign_clients(from, &to, until),
            Command::DeclareFeatureLevel { supported } => self.servers.declare(call.origin.replica_id, supported),
            Command::DeclareZone { zone } => self.servers.declare_zone(call.origin.replica_id, zone),
            Command::DeclareKey(key) => self.servers.declare_key(call.origin.replica_id, key),
            Command::RaiseFeatureLevel { level } => self.raise_level(level),
            Command::TierMessages { log, object } => self.tier_messages(self.id_base.apply(log), object),
            Command::Tick => self.close_idle_producers(),
            Command::ActAs(_) => unreachable!("the batch keeps track of its actor"),
        }
    }

    /// Enforces the limits of the destinations that the entry has changed, and leases their messages.
    fn review(&mut self) {
        if !self.entry.to_review.is_empty() && self.paused_at.is_none() {
            // A message can arrive after its deadline, and must not be leased then.
            self.expire_messages();
            self.reroute_due();
        }
        for id in std::mem::take(&mut self.entry.to_review) {
            let Some(role) = self.destinations.get(&id).map(|it| it.role) else { continue };
            self.enforce_limits(id);
            if role == Role::Queue {
                self.expire_results(id);
                self.expire_cancelled(id);
                self.regroup(id);
                self.dispatch(id);
            } else if let Some(queue) = self.feeding_queue(&self.destinations[&id]) {
                // A purge may have made room in the buffer.
                self.leave(Work::Review, self.log_of(queue.id), Some(Rest::All));
            }
        }
    }

    /// The id of what a command creates.
    pub(super) fn new_id(&self, call: &Applied) -> Id {
        self.id_base.apply(call.id)
    }

    /// The id of a destination that is created on demand. No command has such an ordinal.
    pub(super) fn spare_id(&mut self) -> Id {
        self.entry.spare_ids += 1;
        self.id_base.apply(Id::at(self.applied, (1 << 15) + self.entry.spare_ids - 1))
    }
}
