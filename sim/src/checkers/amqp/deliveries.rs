//! A delivery is the next lease of its consumer, and that lease ends exactly as the client asks.

use std::collections::{BTreeMap, BTreeSet};

use restante_model::Event;
use restante_proto::queue::{Nack, Settlement};
use restante_proto::request::command::Command;
use restante_proto::routing::RoutingChange;
use restante_proto::{ConsumerId, Tag};

use super::{Asked, Connection, messages};
use crate::checkers::audit::{Checked, Moment};
use crate::checkers::calls::links::at_tag;
use crate::checkers::log::{Grant, Logged};
use crate::guarantee::Guarantee::{Bounded, Deduplicated, Durable, Exclusive, Honest, Ordered};
use crate::guarantee::Violation;
use crate::history::amqp::{ChannelId, Disposition, Request, Response};
use crate::history::{Label, brief};

type Lease = (ConsumerId, Tag);

/// The `basic.consume` or the `basic.get` of each consumer in the log.
type Consumers<'a> = BTreeMap<ConsumerId, &'a Asked<'a>>;

/// When the client read a lease, and the request with which it has settled it.
type Delivered<'a> = BTreeMap<Lease, (Moment, Option<(&'a Asked<'a>, Disposition)>)>;

fn tag_of(request: &Request) -> Option<&String> {
    if let Request::Consume { consumer, .. } = request { Some(consumer) } else { None }
}

fn has_no_acks(request: &Request) -> bool {
    matches!(request, Request::Consume { no_ack: true, .. } | Request::Get { no_ack: true, .. })
}

impl<'a> Connection<'a> {
    pub(super) fn check_deliveries(&self) -> Checked {
        let mut consumers = Consumers::new();
        for asked in self.socket.sent.iter().filter(|it| it.request.is_synchronous()) {
            for logged in self.commands_of(asked) {
                if let Some(attached) = logged.attached() {
                    consumers.entry(attached.link.consumer).or_insert(asked);
                }
                self.check_prefetch(asked, logged)?;
            }
        }
        let delivered = self.follow(&consumers)?;
        self.socket.commands.iter().try_for_each(|logged| self.check_acks(logged, &delivered))?;
        self.check_announcements(&delivered)?;
        self.socket.commands.iter().try_for_each(|logged| self.check_settlements(logged, &consumers, &delivered))?;
        consumers.iter().try_for_each(|(id, opener)| {
            self.grants(*id).try_for_each(|(lease, grant)| self.check_lease(opener, *lease, grant, &delivered))?;
            self.check_cancellation(*id, opener)
        })
    }

    fn check_prefetch(&self, asked: &Asked<'_>, logged: &Logged<'_>) -> Checked {
        let mut earlier =
            self.socket.sent.iter().rev().filter(|it| it.channel == asked.channel && it.sent < asked.sent);
        let limit = earlier.find_map(|it| if let Request::Qos(limit) = it.request { Some(*limit) } else { None });
        let (Command::Attach(attach), Some(limit @ 1..)) = (&logged.command, limit) else { return Ok(()) };
        let is_right = has_no_acks(asked.request) || attach.prefetch == u32::from(limit);
        self.socket.require(is_right, Bounded, logged.at, "a consumer ignores its prefetch", asked.request)
    }

    fn grants(&self, id: ConsumerId) -> impl Iterator<Item = (&'a Lease, &'a Grant<'a>)> + use<'a> {
        self.audit.log.grants.range((id, Tag(0))..=(id, Tag(u64::MAX)))
    }

    fn is_running(&self, (id, tag): Lease, state: usize) -> bool {
        let consumer = self.audit.state(state).consumers.get(&id).filter(|it| !it.has_ended());
        consumer.and_then(|it| it.leases.get(&tag)).is_some_and(|it| !it.is_cancelled)
    }

    /// Finds the lease of each delivery.
    fn follow(&self, consumers: &Consumers<'a>) -> Result<Delivered<'a>, Violation> {
        let socket = self.socket;
        let mut delivered = Delivered::new();
        let mut last_tags = BTreeMap::new();
        for &(at, channel, response) in &socket.received {
            let Response::Deliver { consumer, tag, message, .. } = response else { continue };
            let require = |holds, guarantee, rule| socket.require(holds, guarantee, at.at, rule, response);
            require(
                last_tags.insert(channel, *tag).unwrap_or(0) + 1 == *tag,
                Honest,
                "a delivery tag is not the next",
            )?;
            let own = consumers.iter().rfind(|(_, it)| {
                it.channel == channel
                    && tag_of(it.request) == consumer.as_ref()
                    && it.end <= at
                    && (consumer.is_some() || it.end == at)
            });
            let last = own.and_then(|(id, _)| delivered.keys().rfind(|lease| lease.0 == *id).copied());
            let granted = own.into_iter().flat_map(|(id, _)| self.grants(*id));
            let mut next = granted.filter(|(lease, grant)| Some(**lease) > last && grant.state <= at.known);
            let is_same =
                |grant: &Grant<'_>| Label::of_content(&grant.stored.message.content) == Label::of(&message.body);
            let Some((lease, grant)) = next.find(|(lease, grant)| is_same(grant) || self.is_running(**lease, at.known))
            else {
                return Err(socket.violation(Exclusive, at.at, "a delivery has no lease of its own", response));
            };
            require(is_same(grant), Ordered, "a consumer skipped a running lease")?;
            self.check_message(at, response, grant)?;
            let has_acks = own.is_some_and(|(_, it)| !has_no_acks(it.request));
            delivered.insert(*lease, (at, self.settlement(channel, *tag, at).filter(|_| has_acks)));
        }
        Ok(delivered)
    }

    fn check_message(&self, at: Moment, response: &Response, grant: &Grant<'_>) -> Checked {
        let socket = self.socket;
        let Response::Deliver { redelivered, message, .. } = response else { return Ok(()) };
        let mut events = self.audit.log.events_of(grant.queue);
        let queue =
            events.clone().find_map(|(_, event)| event.place()?.address.name()).map_or("", |name| name.as_str());
        let published = self.published.get(&Label::of(&message.body)).copied();
        let is_right = *redelivered == grant.stored.delivery(grant.offset).redelivered
            && messages::shows(message, queue, grant.stored, published);
        socket.require(is_right, Honest, at.at, "a delivery differs from the model's", response).map_err(|it| {
            it.answers(brief(&(published.map(|it| &it.properties), &grant.stored.history)), brief(&message.properties))
        })?;
        let is_unmarked = events.any(|(state, event)| {
            matches!(event, Event::Leased { lease, stored, .. }
                if state > grant.state && lease.offset == grant.offset && !stored.delivery(lease.offset).redelivered)
        });
        socket.require(
            !is_unmarked,
            Deduplicated,
            at.at,
            "a delivered message is leased again without a mark",
            response,
        )
    }

    /// The first request that settles a delivery. A `basic.recover` includes those that are still on their way.
    fn settlement(&self, channel: ChannelId, delivery: u64, at: Moment) -> Option<(&'a Asked<'a>, Disposition)> {
        self.socket.sent.iter().filter(|it| it.channel == channel).find_map(|asked| match *asked.request {
            Request::Settle { tag, multiple, how } if tag == delivery || (multiple && tag > delivery) => {
                Some((asked, how))
            }
            Request::Recover if at < asked.end => Some((asked, Disposition::Requeue)),
            _ => None,
        })
    }

    /// Checks the place in the log of each of the client's acks and rejects that `logged` commits.
    fn check_acks(&self, logged: &Logged<'_>, delivered: &Delivered<'_>) -> Checked {
        logged.step.events.iter().try_for_each(|event| {
            let (&Event::LeaseEnded { consumer, tag, .. }, Command::Settle { settlements, .. }) =
                (event, &logged.command)
            else {
                return Ok(());
            };
            let Some((_, Some((asked, _)))) = delivered.get(&(consumer, tag)) else { return Ok(()) };
            match at_tag(settlements, tag) {
                Some(Settlement::Ack | Settlement::Nack(Nack::DeadLetter { .. })) => {
                    self.check_ack_order(asked, logged)
                }
                _ => Ok(()),
            }
        })
    }

    /// An announced ack lets publishes exceed a quota, so the client must have sent it, and it may count only once.
    fn check_announcements(&self, delivered: &Delivered<'_>) -> Checked {
        let mut announced = BTreeSet::new();
        for logged in self.socket.commands.iter().filter(|it| it.error().is_none()) {
            let Some(RoutingChange::AnnounceAcks { acks, .. }) = logged.routing_change() else { continue };
            if logged.step.events.iter().any(|event| matches!(event, Event::Repeated)) {
                continue;
            }
            for lease in acks.iter().flat_map(|(id, tags)| (tags.first.0..=tags.last.0).map(|tag| (*id, Tag(tag)))) {
                let settlement = delivered.get(&lease).and_then(|it| it.1);
                let is_acked =
                    settlement.is_some_and(|(asked, how)| how == Disposition::Ack && asked.sent.applied < logged.state);
                self.socket.require(is_acked, Honest, logged.at, "an announced ack was not sent", &lease)?;
                self.socket.require(
                    announced.insert(lease),
                    Bounded,
                    logged.at,
                    "an ack was announced twice",
                    &lease,
                )?;
            }
        }
        Ok(())
    }

    fn check_settlements(&self, logged: &Logged<'_>, consumers: &Consumers<'_>, delivered: &Delivered<'_>) -> Checked {
        let (Command::Settle { consumer: id, .. } | Command::Detach { consumer: id, .. }) = logged.command else {
            return Ok(());
        };
        let socket = self.socket;
        let Some(opener) = consumers.get(&id) else { return Ok(()) };
        let may_close = || self.may_close(opener.channel, logged.at);
        if matches!(logged.command, Command::Detach { .. }) {
            let is_cancelled = self.cancellation(opener).is_some_and(|it| it.sent.applied < logged.state);
            socket.require_cause(is_cancelled || may_close(), logged, "a consumer was detached without a cause")?;
        }
        for event in &logged.step.events {
            let &Event::LeaseEnded { consumer, tag, .. } = event else { continue };
            let seen = delivered.get(&(consumer, tag));
            let asked = seen.and_then(|it| it.1).filter(|it| it.0.sent.applied < logged.state).map(|it| it.1);
            let has_cause = match &logged.command {
                Command::Settle { settlements, .. } => match at_tag(settlements, tag) {
                    Some(Settlement::Ack) => has_no_acks(opener.request) || asked == Some(Disposition::Ack),
                    Some(Settlement::Nack(Nack::DeadLetter { .. })) => asked == Some(Disposition::Reject),
                    Some(Settlement::Nack(Nack::Release)) => {
                        asked == Some(Disposition::Requeue)
                            || seen.is_none()
                            || may_close()
                            || (asked.is_some() && self.may_have_lost_publish(logged))
                    }
                    other => other == Some(&Settlement::Return) && seen.is_none(),
                },
                _ => seen.is_none() || may_close(),
            };
            socket.require_cause(has_cause, logged, "a lease was settled, but not in this way by its AMQP client")?;
        }
        Ok(())
    }

    /// A lease is delivered, and its settlement is committed: soon, and before any later request is answered.
    fn check_lease(&self, opener: &Asked<'_>, lease: Lease, grant: &Grant<'_>, delivered: &Delivered<'_>) -> Checked {
        let Self { socket, audit, .. } = *self;
        let ended = (grant.state..=audit.end.known).find(|state| !self.is_running(lease, *state));
        let until = ended.map_or(audit.end.at, |state| audit.time_of(state)).min(socket.closed.at);
        let seen = delivered.get(&lease);
        let label = Label::of_content(&grant.stored.message.content);
        let what = &(label.map(|it| it.to_string()), lease);
        socket.check_wait(audit.time_of(grant.state)..seen.map_or(until, |it| it.0.at), "a delivery", what)?;
        let asked = match seen {
            Some((at, _)) if has_no_acks(opener.request) => {
                return socket.check_wait(at.at..until, "an automatic ack", what);
            }
            Some((_, Some((asked, _)))) => asked,
            _ => return Ok(()),
        };
        if let Some(at) = socket.committed_by(asked) {
            // The lease must not just have ended with its channel.
            let mut commands = socket.commands.iter().take_while(|it| it.state <= at.known);
            let first = commands.find_map(|logged| match &logged.command {
                Command::Settle { consumer, settlements, .. } if *consumer == lease.0 => {
                    at_tag(settlements, lease.1).map(|_| true)
                }
                Command::Detach { consumer, .. } if *consumer == lease.0 => {
                    Some(!self.is_running(lease, logged.state - 1))
                }
                _ => None,
            });
            let is_done = first.unwrap_or(!self.is_running(lease, at.known));
            socket.require(is_done, Durable, at.at, "an answer has overtaken an earlier settlement", what)?;
        }
        socket.check_wait(asked.sent.at..until, "a settlement", what)
    }

    /// The first request that ends the consumer of `opener`.
    fn cancellation(&self, opener: &Asked<'_>) -> Option<&'a Asked<'a>> {
        self.socket.sent.iter().filter(|it| it.channel == opener.channel && it.sent > opener.sent).find(|it| {
            match it.request {
                Request::Cancel(tag) => Some(tag) == tag_of(opener.request),
                other => *other == Request::Close,
            }
        })
    }

    /// The client and the cluster agree on whether a consumer has ended. A closed channel holds no lease.
    fn check_cancellation(&self, id: ConsumerId, opener: &Asked<'_>) -> Checked {
        let Self { socket, audit, .. } = *self;
        let close = socket.sent.iter().find(|it| it.channel == opener.channel && *it.request == Request::Close);
        let closed = socket.failed_at(opener.channel).or(close.filter(|it| it.has_succeeded()).map(|it| it.end));
        if let Some(at) = closed {
            let is_empty = self.grants(id).all(|(lease, _)| !self.is_running(*lease, at.known));
            socket.require(is_empty, Honest, at.at, "a lease outlives its channel", opener.request)?;
        }
        let Some(tag) = tag_of(opener.request).filter(|_| opener.has_succeeded()) else { return Ok(()) };
        let notice = Response::Cancelled(tag.clone());
        let notified = socket.received.iter().find(|it| it.0 > opener.end && (it.1, it.2) == (opener.channel, &notice));
        let cancelled = self.cancellation(opener).filter(|it| it.has_succeeded()).map(|it| it.end);
        let known = [closed, cancelled, notified.map(|it| it.0)].into_iter().flatten().min();
        let has_ended = |state| !audit.state(state).consumers.get(&id).is_some_and(|it| it.is_subscribed());
        let until = known.unwrap_or(socket.closed);
        match (opener.end.known..=until.known).find(|state| has_ended(*state)) {
            Some(state) => socket.check_wait(
                audit.time_of(state).max(opener.end.at)..until.at,
                "a cancel notification",
                opener.request,
            ),
            None => socket.require(known.is_none(), Honest, until.at, "a cancelled consumer goes on", opener.request),
        }
    }
}
