//! What must not happen: a command that acts for a client without a call, or claims more than the application did.
//!
//! The model derives attempts, redeliveries and presence from commands and timers. So those have a cause if every
//! attach, settlement, detach, lost connection and expired lease has one. Sends are left to [`sends`](crate::checkers::messages::sends).

use std::collections::BTreeSet;
use std::time::Duration;

use restante_model::{Ending, Event, Need, Removal, needs};
use restante_proto::messaging::internal::is_reply_name;
use restante_proto::queue::{Nack, Settlement};
use restante_proto::request::command::Command;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::routing::RoutingChange;
use restante_proto::security::access::{AccessChange, TokenKind};
use restante_proto::{Epoch, Id, Offset, Tag};

use super::failures::{may_be_interrupted, may_change_sockets};
use super::links::{
    LoggedLink, at_tag, commands_of, highest_received, is_cancelled, is_command_of, settles_in, starts_once,
};
use crate::checkers::audit::{Audit, Checked, Record, ensure};
use crate::checkers::log::{Logged, deletes_by_account};
use crate::checkers::messages::deliveries::topics::skippable_end;
use crate::checkers::messages::sends::sender_of;
use crate::checkers::security::authorized::{check_admitted, is_denied, needs_of};
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{Action, CallId, DROPPED, DeliveryId, Reply, Settle, Source};
use crate::plan::{Feature, Protocol};

pub(in crate::checkers) fn check(audit: &Audit<'_>) -> Vec<Violation> {
    let mut used = BTreeSet::new();
    audit.log.commands.iter().filter_map(|logged| Suspect { audit, logged }.check(&mut used).err()).collect()
}

fn offset_of(record: &Record<'_>) -> Option<Offset> {
    let Action::Settle { delivery: DeliveryId::Offset { offset, .. }, .. } = record.action else { return None };
    Some(*offset)
}

/// Whether `record` is an ack-and-send whose results were rejected.
fn is_rejected(record: &Record<'_>) -> bool {
    matches!(record.outcome, Some(Ok(Reply::Sent(outcomes))) if outcomes.iter().flatten().any(|it| it.is_rejection()))
}

/// A command whose cause is sought.
#[derive(Clone, Copy)]
struct Suspect<'b, 'a> {
    audit: &'b Audit<'a>,
    logged: &'b Logged<'a>,
}

impl<'b, 'a> Suspect<'b, 'a> {
    /// `used` has the calls whose operation has been applied.
    fn check(self, used: &mut BTreeSet<CallId>) -> Checked {
        let events = &self.logged.step.events;
        let mut names = events.iter().filter_map(|event| event.place()?.address.name());
        match self.logged.command {
            _ if self.logged.is_forged => self.check_forged(),
            Command::Send { producer, confirmed, .. }
            | Command::SendBatch { producer, confirmed, .. }
            | Command::SendWithOptions { producer, confirmed, .. }
            | Command::Confirm { producer, confirmed } => self.check_claim(producer, confirmed.0, 0),
            Command::CollectReceipts { producer, up_to } => self.check_claim(producer, 0, up_to),
            // A reply inbox is part of a request, which is checked by its result.
            _ if names.next().is_some_and(|name| is_reply_name(name)) && !deletes_by_account(self.logged.step) => {
                Ok(())
            }
            Command::Operate { ref operation, .. } => self.check_operation(operation, used),
            _ if self.logged.error().is_some() => Ok(()),
            Command::Attach(_) | Command::Receive { .. } => self.check_attach(),
            Command::Ack { registration, epoch, .. } => self.check_ack(registration, epoch),
            Command::Settle { consumer, started, .. } => {
                self.check_settle(consumer).and(self.check_started(consumer, started))
            }
            Command::Detach { consumer, epoch, delivered, .. } if events.len() > 1 => {
                self.check_detach(consumer, epoch, delivered)
            }
            Command::ConsumerLost { .. } | Command::ReassignClients { .. } => self.check_disconnects(),
            _ => Ok(()),
        }
    }

    fn require(self, condition: bool, guarantee: Guarantee, rule: &str) -> Checked {
        ensure(condition, || self.violation(guarantee, rule))
    }

    /// A violation that is also about the calls of the command's consumer.
    fn violation(self, guarantee: Guarantee, rule: &str) -> Violation {
        let (id, epoch) = match self.logged.command {
            Command::Ack { registration: id, epoch, .. } | Command::Detach { consumer: id, epoch, .. } => (id, epoch),
            Command::Settle { consumer, .. } => (consumer, Epoch(0)),
            _ => return self.logged.violation(guarantee, rule),
        };
        let calls = self.audit.holders(id, epoch).map(|(holder, _)| Subject::Call(holder.id.0));
        calls.fold(self.logged.violation(guarantee, rule), Violation::about)
    }

    /// The calls of the command's user that had started.
    fn earlier(self) -> impl Iterator<Item = &'b Record<'a>> {
        self.audit.judged().filter(move |record| record.may_cause(self.logged))
    }

    /// Checks that there is one among the `causes` whose user was permitted.
    fn require_call(self, causes: impl Iterator<Item = &'b Record<'a>>, guarantee: Guarantee, rule: &str) -> Checked {
        let Self { audit, logged } = self;
        let mut denial = None;
        for record in causes {
            // Only a server may make the commands for credentials, so those have the needs of their call.
            let needs = match record.action {
                Action::SetPassword { .. } | Action::CreateToken { .. } => needs_of(audit, record),
                _ => needs::command(&logged.command, &logged.content),
            };
            match check_admitted(audit, record, &needs, logged.at) {
                Ok(()) => return Ok(()),
                Err(violation) => denial = Some(violation),
            }
        }
        Err(denial.unwrap_or_else(|| self.violation(guarantee, rule)))
    }

    fn check_forged(self) -> Checked {
        let is_same = |record: &&Record<'_>| matches!(record.action, Action::Forge(it) if Command::decode(it).is_ok_and(|(it, _)| it == self.logged.command));
        // A server may have proposed the same command by itself.
        let mut forgers = self.earlier().filter(is_same).peekable();
        if (self.logged.actor.subject.is_none() && self.logged.operation().is_none()) || forgers.peek().is_none() {
            return Ok(());
        }
        self.require_call(forgers, Guarantee::Authorized, "a forged command was admitted")
    }

    /// The cluster discards what a client claims to have, so a false claim causes a loss that is rarely noticed.
    fn check_claim(self, producer: Id, sequence: u64, receipt: u64) -> Checked {
        let before = self.audit.state(self.logged.state - 1).producers.get(&producer);
        let is_true = before.is_none_or(|it| sequence <= it.last.0 && receipt <= it.last_receipt);
        // A server confirms each pooled send whose result it has applied, even a failure. The later ones then fail too.
        let has_failed = |logged: &Logged<'_>| {
            logged
                .step
                .events
                .iter()
                .any(|event| matches!(event, Event::Sent { producer: id, result: Err(_), .. } if *id == producer))
        };
        let follows_failure = || {
            before.is_some_and(|it| it.is_internal())
                && self.audit.log.between(0, self.logged.state - 1).iter().any(has_failed)
        };
        self.require(
            is_true || follows_failure(),
            Guarantee::Honest,
            "a producer confirms more publish acks or receipts than were issued",
        )
    }

    fn check_operation(self, operation: &Operation, used: &mut BTreeSet<CallId>) -> Checked {
        let Self { audit, logged } = self;
        if self.is_implied(operation) {
            return Ok(());
        }
        let rule = "an operation in the log is not what a client asked for";
        let mut calls = logged.command.request_id().into_iter().flat_map(|id| audit.calls_with(id));
        let call = calls.find(|it| !matches!(it.action, Action::Settle { .. }) && is_command_of(audit, it, logged));
        // A nack of an inbox's message is known by its delivery.
        let nacks = self.earlier().filter(|it| {
            matches!((operation, it.action), (Operation::NackInbox { .. }, Action::Settle { .. }))
                && is_command_of(audit, it, logged)
        });
        let calls = call.map_or_else(|| Vec::from_iter(nacks), |call| vec![call]);
        self.require_call(calls.iter().copied(), Guarantee::Honest, rule)?;
        let is_repeated = logged.step.events.iter().any(|event| matches!(event, Event::Repeated));
        // A registration over HTTP assigns a client that exists, and reports that it did.
        let is_assignment = matches!(operation, Operation::AssignServer { .. });
        // A bulk action that has changed no job has had no effect, so its client may repeat it.
        let is_idle_step = matches!(
            logged.result(),
            Some(Ok(restante_model::Response::Operated(Outcome::Changed { changed: 0, .. })))
        ) || matches!(
            logged.partial_outcome(),
            Some(Outcome::Removed { messages: 0, .. } | Outcome::Redriven { moved: 0, .. })
        );
        if logged.error().is_some() || is_repeated || is_assignment || is_idle_step || !operation.is_remembered() {
            return Ok(());
        }
        let deadline = |record: &Record<'_>| match record.outcome {
            Some(Ok(reply)) if *reply != Reply::Unconfirmed => record.end.known,
            _ => usize::MAX,
        };
        let cause = calls.iter().find(|it| !it.has_failed() && logged.state <= deadline(it) && !used.contains(&it.id));
        let has_cause = cause.is_some();
        // Only the last step of an operation uses its call up.
        used.extend(cause.filter(|_| logged.partial_outcome().is_none()).map(|it| it.id));
        self.require(has_cause, Guarantee::Deduplicated, "an operation took effect twice, or although it failed")
            .map_err(|violation| {
                calls.iter().rev().take(2).fold(violation, |violation, it| violation.about(Subject::Call(it.id.0)))
            })
    }

    /// Whether an operation is the work of a server or an operator, or a step of a call that asks for something else.
    fn is_implied(self, operation: &Operation) -> bool {
        let Self { audit, logged } = self;
        let before = audit.state(logged.state - 1);
        match operation {
            Operation::Membership(_) => before.meets(logged.actor, &Need::ClusterAdmin),
            Operation::ReadClock | Operation::Access(AccessChange::InstallAdminToken { .. }) => true,
            Operation::Access(AccessChange::AddToken {
                kind: TokenKind::Session(login) | TokenKind::Ticket(login),
                ..
            }) => logged.actor.subject.as_ref() == Some(&login.subject),
            Operation::Access(AccessChange::RevokeToken { token }) => {
                before.tokens.get(token).is_none_or(|it| matches!(it.kind, TokenKind::Session(_)))
            }
            // A status with digests makes the servers take them at one entry.
            Operation::TakeDigest if *logged.actor == Default::default() => {
                audit.calls().any(|it| *it.action == Action::Status && it.start.applied < logged.state)
            }
            // A server closes the connections that it no longer holds. `amqp` demands a cause for each end.
            Operation::Routing { change, .. } => {
                matches!(**change, RoutingChange::CloseConnection(_)) && logged.actor.subject.is_none()
            }
            Operation::Register { name, .. } | Operation::Deregister { name, .. } => is_reply_name(name),
            Operation::OpenProducer { name } => {
                logged.command.request_id().is_some_and(restante_proto::messaging::internal::is_internal_request_id)
                    || self.earlier().any(|record| sender_of(audit, record) == Some(name))
            }
            Operation::CloseProducer { producer } => {
                before.producers.get(producer).is_none_or(|it| it.is_internal()) || self.may_close(*producer)
            }
            Operation::CommitCursor { cursor, up_to, close } => {
                logged.error().is_some() || self.may_commit(cursor.epoch, *up_to, *close)
            }
            _ => false,
        }
    }

    /// A producer that the application holds is closed only once it lets go.
    fn may_close(self, producer: Id) -> bool {
        let opens = |record: &&Record<'_>| {
            matches!(record.action, Action::OpenProducer(_))
                && commands_of(self.audit, record).any(|logged| logged.opened_producer() == Some(producer))
        };
        self.earlier().filter(opens).all(|it| self.may_have_left(it))
    }

    /// A commit passes no message that the application has not acked.
    fn may_commit(self, epoch: Epoch, up_to: Offset, closes: bool) -> bool {
        let Self { audit, logged } = self;
        let acks = self.earlier().filter(|record| settles_in(audit, record, None, epoch) && !is_rejected(record));
        let acked = acks.filter_map(|ack| {
            let rejected = self.holds_during(ack).filter(|hold| is_rejected(hold)).filter_map(offset_of);
            rejected.map(|offset| Offset(offset.0 - 1)).chain(offset_of(ack)).min()
        });
        let acked = acked.max().unwrap_or_default();
        self.earlier().flat_map(|record| record.links.iter().map(move |link| (record, link))).any(|(record, link)| {
            let trimmed =
                || audit.state(logged.state).destinations.get(&link.id).map_or(up_to, |log| log.topic.trimmed);
            // A repeated attach reports the cursor's position, which another client may have advanced under the same epoch.
            let reported = || {
                let attaches = commands_of(audit, record).filter_map(Logged::attached);
                attaches.filter(|it| it.link.epoch == epoch).map(|it| it.acked).fold(link.acked, Ord::max)
            };
            link.epoch == epoch
                && (!closes || self.has_left(record))
                && up_to <= skippable_end(audit, link.id, acked.max(reported()).max(trimmed()), audit.moment(logged.at))
        })
    }

    /// The nacks and ack-and-sends that had no outcome when `ack` was made. The client library does not let it cover those.
    fn holds_during(self, ack: &'b Record<'a>) -> impl Iterator<Item = &'b Record<'a>> {
        self.audit.settlements_of(self.audit.call(ack.handle())).filter(|hold| {
            matches!(hold.action, Action::Settle { settle: Settle::Nack(_) | Settle::AckAndSend { .. }, .. })
                && ack.protocol() == Protocol::Library
                && hold.start < ack.start
                && ack.start.at < hold.end.at
        })
    }

    /// Whether the application had given up the handle that `record` opens, or never got it.
    fn has_left(self, record: &Record<'_>) -> bool {
        !matches!(record.outcome, Some(Ok(_))) || record.ended().applied < self.logged.state
    }

    /// Like [`Self::has_left`], or it may have lost the handle's connection.
    fn may_have_left(self, record: &Record<'_>) -> bool {
        self.has_left(record) || may_be_interrupted(self.audit, record, record.start, self.audit.moment(self.logged.at))
    }

    fn check_attach(self) -> Checked {
        let Some(link) = self.logged.attached().map(|attached| attached.link) else { return Ok(()) };
        let holders = self.audit.holders(link.consumer, link.epoch).map(|(record, _)| record);
        self.require_call(holders, Guarantee::Exclusive, "a consumer in the log is not what a client asked for")?;
        self.check_disconnects()
    }

    fn check_disconnects(self) -> Checked {
        self.logged.step.events.iter().try_for_each(|event| {
            let Event::Disconnected { link, .. } = event else { return Ok(()) };
            let mut holders = self.audit.holders(link.consumer, link.epoch).map(|(record, _)| record).peekable();
            let has_cause = holders.peek().is_none()
                || holders.any(|it| {
                    it.protocol() == Protocol::EventStream
                        || self.may_have_left(it)
                        || may_change_sockets(self.audit, it)
                });
            self.require(has_cause, Guarantee::Available, "a consumer lost its connection without a cause")
        })
    }

    fn check_ack(self, inbox: Id, epoch: Epoch) -> Checked {
        self.logged.step.events.iter().try_for_each(|event| {
            let Event::Removed { offset: removed, cause: Removal::Acked, .. } = event else { return Ok(()) };
            let acks = self.earlier().filter(|record| match record.action {
                Action::Settle { delivery: DeliveryId::Offset { offset, .. }, settle: Settle::Ack, .. } => {
                    offset == removed
                }
                Action::Settle { delivery: DeliveryId::Offset { offset, .. }, settle: Settle::AckUpTo, .. } => {
                    offset >= removed
                }
                _ => false,
            });
            let acks = acks.filter(|record| !record.has_failed() && settles_in(self.audit, record, Some(inbox), epoch));
            let acks = acks.filter(|ack| self.holds_during(ack).all(|hold| offset_of(hold) != Some(*removed)));
            self.require_call(acks, Guarantee::Durable, "a message was acked, but not by the application")
        })
    }

    fn check_settle(self, consumer: Id) -> Checked {
        let Command::Settle { settlements, .. } = &self.logged.command else { return Ok(()) };
        // A server renews leases during a large transfer, also if the application never gets the response.
        if matches!(settlements[..], [(_, Settlement::Renew)]) {
            return Ok(());
        }
        self.logged.step.events.iter().try_for_each(|event| {
            let tag = match *event {
                Event::LeaseEnded { tag, cause: Ending::Acked | Ending::Nacked | Ending::Returned, .. } => tag,
                Event::LeaseExtended { tag, .. } => tag,
                _ => return Ok(()),
            };
            let job = DeliveryId::Lease(consumer, tag);
            let has_received = |holder: &Record<'_>| holder.deliveries().any(|(_, id, _)| id == job);
            let has_resumed = |holder: &Record<'_>| {
                holder.protocol() == Protocol::Library
                    && may_be_interrupted(self.audit, holder, holder.start, self.audit.moment(self.logged.at))
            };
            let is_automatic = |(holder, _): (&Record<'_>, &LoggedLink)| match at_tag(settlements, tag) {
                // After a lost connection, the client library learns from an extension which leases still run.
                Some(Settlement::Extend { lease_ms: None }) => {
                    matches!(holder.source(), Some(Source::Queue { auto_extend: true, .. }))
                        || self.is_completing(holder, job)
                        || has_resumed(holder)
                        || self.was_in_transit(holder, job)
                }
                // It also repeats what is left of a long extension.
                Some(Settlement::Extend { lease_ms: Some(left) }) => {
                    has_resumed(holder)
                        && self.has_asked(job, |it| matches!(it, Settle::Extend(Some(asked)) if left <= asked))
                }
                Some(Settlement::Nack(Nack::Release)) => {
                    self.may_release(holder, consumer, tag)
                        || (self.is_completing(holder, job) && self.may_have_left(holder))
                }
                Some(Settlement::Return) => {
                    let adapts = holder.protocol() == Protocol::Library && self.audit.plan.has(Feature::Workers);
                    // A worker confirms a cancellation only once the application is done with the job.
                    let confirms = || {
                        holder.is_worker()
                            && is_cancelled(self.audit, consumer, tag, self.logged.state)
                            && (self.has_left(holder) || self.has_asked(job, |_| true))
                    };
                    (adapts && !has_received(holder)) || confirms() || self.may_release(holder, consumer, tag)
                }
                // A worker postpones a job whose id or key is still running, or whose messages found no room.
                Some(Settlement::Nack(Nack::Postpone { .. })) => {
                    let is_dropped =
                        || self.has_left(holder) && self.has_asked(job, |it| matches!(it, Settle::AckAndSend { .. }));
                    holder.is_worker() && (!has_received(holder) || is_dropped())
                }
                Some(Settlement::Nack(Nack::Retry { delay_ms: None, error: Some(error) })) => {
                    // A job that must not start twice fails where another would be released.
                    let grant = self.audit.log.grants.get(&(consumer, tag));
                    let is_given_up = self.is_completing(holder, job)
                        && self.may_have_left(holder)
                        && grant.is_some_and(|it| starts_once(self.audit, it, self.logged.state).contains(&true));
                    is_given_up || (holder.protocol() == Protocol::Library && self.has_dropped(holder, job, error))
                }
                _ => false,
            };
            if self.audit.holders(consumer, Epoch(0)).any(is_automatic) {
                return Ok(());
            }
            let calls = self.earlier().filter(|record| {
                matches!(record.action, Action::Settle { delivery, .. } if *delivery == job)
                    && !record.has_failed()
                    && is_command_of(self.audit, record, self.logged)
            });
            self.require_call(calls, Guarantee::Honest, "a lease was settled, but not in this way by the application")
        })
    }

    fn has_asked(self, job: DeliveryId, is_meant: impl Fn(&Settle) -> bool) -> bool {
        self.earlier().any(
            |it| matches!(it.action, Action::Settle { delivery, settle, .. } if *delivery == job && is_meant(settle)),
        )
    }

    /// Whether the application may not have had a job yet when the client library sent the command. The library extends
    /// the leases that a slow link holds up.
    fn was_in_transit(self, holder: &Record<'_>, job: DeliveryId) -> bool {
        let sent = self.logged.at.saturating_sub(self.audit.round_trip);
        holder.protocol() == Protocol::Library && !holder.deliveries().any(|(at, id, _)| id == job && at.at < sent)
    }

    /// Whether the client library may hold a result for which there is no room. It keeps the lease until its consumer ends.
    fn is_completing(self, holder: &Record<'_>, job: DeliveryId) -> bool {
        holder.protocol() == Protocol::Library && self.has_asked(job, |it| matches!(it, Settle::Complete(_)))
    }

    /// Whether the application has dropped a job, alone or with its consumer. The nack then has this `error`, which is
    /// that of the job's last ack-and-send if there was one.
    fn has_dropped(self, holder: &Record<'_>, job: DeliveryId, error: &str) -> bool {
        let dropping = Settle::Nack(Nack::Retry { delay_ms: None, error: Some(DROPPED.to_owned()) });
        holder.deliveries().any(|(_, id, _)| id == job)
            && (self.has_left(holder) || self.has_asked(job, |it| *it == dropping))
            && (error == DROPPED || self.has_asked(job, |it| matches!(it, Settle::AckAndSend { .. })))
    }

    /// A message that the application never got is released if its consumer leaves, or its TTL or lease is over.
    fn may_release(self, holder: &Record<'_>, consumer: Id, tag: Tag) -> bool {
        let Some(grant) = self.audit.log.grants.get(&(consumer, tag)) else { return false };
        let shortest =
            self.audit.states(grant.state..=self.logged.state - 1).map(|state| state.lease_ms(consumer)).min();
        let is_old =
            self.logged.at - self.audit.time_of(grant.state) >= Duration::from_millis(shortest.unwrap_or(0) / 2);
        !holder.deliveries().any(|(_, id, _)| id == DeliveryId::Lease(consumer, tag))
            && (is_old || grant.stored.expires().is_some() || self.may_have_left(holder))
    }

    /// The highest offset or tag that the application had received when it could last have caused the command.
    fn taken(self, holder: &Record<'_>, link: &LoggedLink) -> u64 {
        highest_received(holder.received().filter(|(at, _)| at.applied < self.logged.state).map(|(_, it)| it), link)
    }

    /// Only a message that is redelivered, or must not start twice, is reported as started before the application has it.
    fn check_started(self, consumer: Id, started: Tag) -> Checked {
        let mut holders = self.audit.holders(consumer, Epoch(0));
        let is_true = self.audit.log.grants.get(&(consumer, started)).is_none_or(|it| {
            it.stored.history.deliveries > 0 || starts_once(self.audit, it, self.logged.state).contains(&true)
        }) || holders
            .any(|(holder, link)| holder.protocol() != Protocol::Library || started.0 <= self.taken(holder, link));
        // Any connection may name a lease, and then vouches for its start.
        let names_lease = |record: &Record<'_>| matches!(record.action, Action::Settle { delivery, .. } if *delivery == DeliveryId::Lease(consumer, started));
        self.require(
            is_true || self.earlier().any(names_lease),
            Guarantee::Honest,
            "a consumer reports a start that the application has not made",
        )
    }

    /// Whether the consumer of `holder` may have been detached before the application learned of its end.
    fn is_detached_for(self, holder: &Record<'_>) -> bool {
        let Self { audit, logged } = self;
        match holder.protocol() {
            // A server detaches the consumer of a WebSocket that has closed.
            Protocol::WebSocket => self.may_have_left(holder),
            // The client library detaches a consumer that is denied when it resumes.
            Protocol::Library => is_denied(audit, holder.connection, &needs_of(audit, holder), holder.start, logged.at),
            _ => false,
        }
    }

    fn check_detach(self, consumer: Id, epoch: Epoch, delivered: Option<u64>) -> Checked {
        let holders = self.audit.holders(consumer, epoch);
        let holders = Vec::from_iter(holders.filter(|(it, _)| self.has_left(it) || self.is_detached_for(it)));
        self.require(!holders.is_empty(), Guarantee::Exclusive, "a consumer was detached, but not by the application")?;
        let Some(delivered) = delivered else { return Ok(()) };
        // A job that counts as started loses an attempt with its consumer, unless it was cancelled.
        let started = self.audit.state(self.logged.state).consumers.get(&consumer).map(|it| it.started);
        let has_run = |tag| {
            holders.iter().any(|(holder, _)| {
                holder.protocol() != Protocol::Library
                    || self.is_detached_for(holder)
                    || holder.deliveries().any(|(_, id, _)| id == DeliveryId::Lease(consumer, tag))
            })
        };
        let is_unfair = |event: &Event| {
            matches!(*event, Event::LeaseEnded { tag, lease, .. }
                if Some(tag) <= started && !lease.is_cancelled && !has_run(tag))
        };
        let rule = "a job loses an attempt, although the application never got it";
        self.require(!self.logged.step.events.iter().any(is_unfair), Guarantee::Honest, rule)?;
        // No message is left up to the ack floor, so a consumer may count those offsets as received.
        let floor = self.audit.state(self.logged.state - 1).destinations.get(&consumer).map_or(0, |it| it.floor().0);
        let is_true = holders.iter().any(|(holder, link)| {
            // A server counts all that it has written to a stream.
            let taken = self.taken(holder, link);
            let is_exact = holder.protocol() == Protocol::Library && epoch > Epoch(0);
            taken <= delivered && (!is_exact || delivered <= taken.max(link.acked.0).max(floor))
        });
        self.require(is_true, Guarantee::Deduplicated, "a detach misstates what the application has received")?;
        self.check_started(consumer, Tag(delivered))
    }
}
