//! Sends: idempotency keys, routing, fan-out and ack-and-send. A send is routed before anything is stored.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use restante_proto::job::headers::{CONTROL_HEADERS, IDEMPOTENCY_IGNORE, shares_idempotency_key};
use restante_proto::limits::usage::LimitScope;
use restante_proto::messaging::session::is_hidden;
use restante_proto::messaging::sharing::{AckAndSend, Address, Delivered, LastValue, SendOptions, Target, Unreached};
use restante_proto::messaging::topic::is_topic;
use restante_proto::queue::LeaseStatus;
use restante_proto::request::command::{TRACE_HEADERS, decode_content};
use restante_proto::request::run::SendGroup;
use restante_proto::routing::RouteKind;
use restante_proto::security::auth::Actor;
use restante_proto::wire::frame;
use restante_proto::{
    Id, MessageId, NamespaceId, Offset, ProducerId, RegistrationId, SendAck, SendOutcome, SendRejection, Sequence,
    limits,
};

use crate::rules::amqp::lengths::{Admission, payload_bytes};
use crate::rules::amqp::matching::Matched;
use crate::rules::destinations::capacity::Load;
use crate::rules::sending::producers::Numbering;
use crate::state::{ensure, later, valid_name};
use crate::{
    Applied, Arrival, Deadline, Delayed, Destination, Event, Handling, HeldRoute, IdempotencyKey, JobOrigin, Message,
    Model, Owner, Producer, Removal, Role, SendRecord, Stored, covers,
};

/// A message that is being sent.
pub(in crate::rules) struct Outgoing<'a> {
    owner: Owner,
    namespace: NamespaceId,
    sender: RegistrationId,
    to: Target<'a>,
    options: SendOptions,
    /// `None` unless it is delayed.
    pub due: Option<Deadline>,
    /// See [`Delayed::is_waiting`].
    pub is_waiting: bool,
    /// Whether it is a send of its own to a queue or an exchange, like those of AMQP.
    pub is_of_amqp: bool,
    pub stored: Stored,
}

impl Outgoing<'_> {
    fn is_publish(&self) -> bool {
        matches!(self.to, Target::Topic(_) | Target::Broadcast)
    }

    /// The capacity that it takes in a recipient. The sender's own inbox must also hold the receipt.
    fn load(&self, recipient: Id) -> Load {
        Load::of(&self.stored.message) + Load::receipts((self.options.receipt && recipient == self.sender).into())
    }
}

/// Where the copies of a message go.
#[derive(Default)]
pub(crate) struct Route {
    /// The inboxes and queues that get one.
    pub recipients: BTreeSet<Id>,
    /// The subscribers that are full or suspended.
    pub skipped: Vec<Id>,
    /// The logs that retain it: those of its families from the newest to the oldest, and then that of its topic.
    pub logs: Vec<Id>,
    /// The subscribers whose policy rejects a publish when they are full.
    pub rejecting: BTreeSet<Id>,
    /// The recipients that pass their copy on to their dead-letter exchange at once.
    pub dead_lettering: BTreeSet<Id>,
    /// Number of the skipped ones that are suspended or offline, for which an AMQP publisher gets no nack.
    pub excused: usize,
    /// Whether a route that is not suspended has matched.
    pub has_matched: bool,
    /// The recipients that are full and have chosen to reject publishes, and the logs that are at a quota.
    pub overfull: BTreeSet<Id>,
    /// The skipped ones whose routes are suspended.
    pub suspended: BTreeSet<Id>,
    /// The recipients whose copies are held.
    pub held: BTreeSet<Id>,
    /// Whether the recipients were found by their subscriptions or bindings, or are all clients.
    pub is_routed: bool,
}

impl Route {
    pub fn is_unroutable(&self) -> bool {
        self.recipients.is_empty() && self.skipped.is_empty() && self.logs.is_empty()
    }

    pub fn skip(&mut self, id: Id) {
        self.recipients.remove(&id);
        self.dead_lettering.remove(&id);
        self.excused += usize::from(self.held.remove(&id));
        self.skipped.push(id);
    }

    /// The recipients whose copies are not held.
    pub fn entered(&self) -> impl Iterator<Item = &Id> {
        self.recipients.difference(&self.held)
    }
}

/// What a retry must repeat: the recipients, the options, and all but the trace headers.
fn fingerprint(to: &Target<'_>, options: SendOptions, content: &Bytes, ignored: &[&str]) -> Bytes {
    let (mut headers, payload) = decode_content(content).unwrap_or((Vec::new(), content.clone()));
    headers.retain(|(name, _)| !TRACE_HEADERS.iter().chain(ignored).any(|it| it == name));
    frame::encode(&(to, options, headers, payload))
}

/// The fingerprint that is stored with an idempotency key, and then the others that a repeated call may match.
fn key_fingerprints(to: &Target<'_>, options: SendOptions, content: &Bytes) -> Vec<Bytes> {
    let (headers, _) = decode_content(content).unwrap_or_default();
    let listed = headers.iter().find(|(name, _)| name == IDEMPOTENCY_IGNORE).map_or("", |(_, value)| value);
    let listed = listed.split(',').map(str::trim).filter(|name| !name.is_empty());
    let all = Vec::from_iter(listed.chain(CONTROL_HEADERS));
    [&all[..], &CONTROL_HEADERS, &[]].map(|ignored| fingerprint(to, options, content, ignored)).into()
}

impl Model {
    /// A run is the same as its messages one by one.
    pub(in crate::rules) fn send_run(
        &mut self,
        call: &Applied,
        first: Numbering,
        groups: &[SendGroup<'_>],
        sizes: &[u32],
        mut contents: Bytes,
    ) {
        let mut position = 0;
        for group in groups {
            let ids = Id(call.id.0 + position)..Id(call.id.0 + position + u64::from(group.count));
            for index in 0..group.count as usize {
                let numbering = first.nth(position);
                let options = group.options_of(index);
                let content = contents.split_to(sizes[position as usize] as usize);
                let id = Id(call.id.0 + position);
                let message = |model: &Self| {
                    let alone = model.compose(id, numbering, content.clone());
                    let is_alone = matches!(group.to, Target::Topic(_)) && options != SendOptions::default();
                    if is_alone { alone } else { Message { run: ids.clone(), ..alone } }
                };
                self.deduplicate(call, (id, numbering), (&group.to, options), &content, |model| {
                    model.send(&call.actor, message(model), &group.to, options)
                });
                position += 1;
            }
        }
    }

    pub(in crate::rules) fn send_with_options(
        &mut self,
        call: &Applied,
        numbering: Numbering,
        to: &Target<'_>,
        options: SendOptions,
        content: Bytes,
    ) {
        self.deduplicate(call, (call.id, numbering), (to, options), &content, |model| match to {
            Target::AckAndSend(request) => model.ack_and_send(call, numbering, request, options, content.clone()),
            Target::Position(advance) => model.advance_position(numbering.producer, advance),
            Target::Job(job) => {
                model.send_job(&call.actor, model.compose(call.id, numbering, content.clone()), job, options)
            }
            _ => model.send(&call.actor, model.compose(call.id, numbering, content.clone()), to, options),
        });
    }

    /// Calls `send` unless the sequence or the idempotency key was used before.
    fn deduplicate(
        &mut self,
        call: &Applied,
        (id, numbering): (MessageId, Numbering),
        (to, options): (&Target<'_>, SendOptions),
        content: &Bytes,
        send: impl FnOnce(&mut Self) -> Result<SendOutcome, SendRejection>,
    ) {
        let fingerprint = fingerprint(to, options, content, &[]);
        let reads_headers = !matches!(to, Target::AckAndSend(_));
        let fingerprints =
            if reads_headers { key_fingerprints(to, options, content) } else { vec![fingerprint.clone()] };
        let fans_out = match to {
            Target::Job(job) => !job.depends_on().is_empty(),
            _ => !matches!(to, Target::Client(_) | Target::Queue(_) | Target::Position(_)),
        };
        let producer = numbering.producer;
        let is_message = !matches!(to, Target::Position(_));
        let is_fenced = is_message && self.lacks_position(producer);
        self.send_once(call, numbering, (Some(fingerprint), content), fans_out && !is_fenced, |model| {
            if is_fenced {
                return SendRejection::PositionMismatch.into();
            }
            let send = |model: &mut Self| send(model).map(|outcome| SendAck::new(outcome, id));
            let result = model.once_per_key(producer, (to, content), options.idempotency_key, fingerprints, send);
            result.iter().filter(|_| is_message).for_each(|ack| model.count_in_position(producer, ack.outcome));
            let cost = content.len() as u64 + limits::MESSAGE_OVERHEAD_BYTES;
            result.unwrap_or_else(|rejection| model.rejection_for_bridge(producer, (to, cost), rejection).into())
        });
    }

    /// Calls `send` unless the sender has used the idempotency key for these recipients. A rejected send leaves its key
    /// unused.
    fn once_per_key(
        &mut self,
        producer: ProducerId,
        (to, content): (&Target<'_>, &[u8]),
        hash: Option<u128>,
        fingerprints: Vec<Bytes>,
        send: impl FnOnce(&mut Self) -> Result<SendAck, SendRejection>,
    ) -> Result<SendAck, SendRejection> {
        let Some(hash) = hash else { return send(self) };
        let clients =
            |names: &[&str]| frame::encode(&Target::Clients(BTreeSet::from_iter(names.to_vec()).into_iter().collect()));
        let scope = match to {
            Target::AckAndSend(_) => Vec::new(),
            Target::Client(name) => clients(&[name]).into(),
            Target::Clients(names) => clients(names).into(),
            Target::Job(job) => frame::encode(&Target::Queue(&job.queue)).into(),
            to => frame::encode(to).into(),
        };
        let holders = self.idempotency_key_holders(self.producers[&producer].sender, to, content);
        let keys = Vec::from_iter(holders.iter().map(|&sender| IdempotencyKey { sender, scope: scope.clone(), hash }));
        if let Some((_, first)) = keys.iter().find_map(|key| self.keys.get(key)) {
            ensure(first.fingerprint.as_ref().is_some_and(|it| fingerprints.contains(it)), SendRejection::KeyReused)?;
            return Ok(SendAck { duplicate: true, ..first.ack });
        }
        let limit = (self.quotas.inbox_bytes / limits::IDEMPOTENCY_KEY_COST_BYTES).max(1);
        ensure(holders.iter().all(|it| self.key_count(*it) < limit), SendRejection::TooManyKeys { limit })?;
        let ack = send(self)?;
        for key in keys {
            self.keys.put(key, (self.now.elapsed, SendRecord { fingerprint: fingerprints.first().cloned(), ack }));
        }
        Ok(ack)
    }

    /// The destinations that store the idempotency key of a send: its sender, and its queue if it asks for that.
    fn idempotency_key_holders(&self, sender: Id, to: &Target<'_>, content: &[u8]) -> Vec<Id> {
        let queue = match to {
            _ if !shares_idempotency_key(content) => return vec![sender],
            Target::Queue(name) => name,
            Target::Job(job) => job.queue.as_str(),
            _ => return vec![sender],
        };
        let queue = self.usable_queue(self.destinations[&sender].namespace, queue);
        [sender].into_iter().chain(queue.map(|it| it.id)).collect()
    }

    fn compose(&self, id: MessageId, Numbering { producer, sequence, .. }: Numbering, content: Bytes) -> Message {
        Message { sequence, content, ..self.new_message(id, self.producers[&producer].sender, producer) }
    }

    /// An empty message without options that is accepted now.
    pub(in crate::rules) fn new_message(&self, id: MessageId, sender: RegistrationId, producer: ProducerId) -> Message {
        Message {
            id,
            run: id..Id(id.0 + 1),
            from: self.destinations[&sender].name.clone(),
            producer,
            sequence: Sequence(0),
            content: Bytes::new(),
            topic: None,
            priority: 0,
            timestamp: self.now.utc,
            due: self.now.utc,
            visible_at: self.now.elapsed,
            expires: None,
            receipt: None,
            origin: None,
        }
    }

    pub(in crate::rules) fn sender_of(&self, producer: ProducerId) -> (Owner, RegistrationId) {
        let Producer { owner, sender, .. } = &self.producers[&producer];
        (owner.clone(), *sender)
    }

    /// Sends a message for an account and one of its senders.
    pub(in crate::rules) fn send_as(
        &mut self,
        from: (Owner, RegistrationId),
        message: Message,
        to: &Target<'_>,
        options: SendOptions,
    ) -> Result<SendOutcome, SendRejection> {
        let (outgoing, route) = self.prepare(from, message, to.clone(), options, None)?;
        Ok(self.store(&outgoing, &route))
    }

    /// Routes and admits one message, which may take the place of a `replaced` one.
    pub(in crate::rules) fn prepare<'a>(
        &self,
        from: (Owner, RegistrationId),
        message: Message,
        to: Target<'a>,
        options: SendOptions,
        replaced: Option<(Id, Load)>,
    ) -> Result<(Outgoing<'a>, Route), SendRejection> {
        let outgoing = self.address(from, message, to, options);
        let route = self.route(&outgoing, &[], replaced)?;
        let content = &outgoing.stored.message.content;
        let holders =
            options.idempotency_key.map(|_| self.idempotency_key_holders(outgoing.sender, &outgoing.to, content));
        let caller = outgoing.owner.clone();
        let mut routed = (outgoing, route);
        let freed = replaced.map_or(0, |(_, load)| load.bytes);
        self.admit(&caller, holders.into_iter().flatten(), std::slice::from_mut(&mut routed), freed)?;
        Ok(routed)
    }

    /// Holds the messages of one command to the storage limits, unless it frees as much as it stores. It also stores an
    /// idempotency key for each of `key_holders`. A subscriber whose owner has used its share counts as full.
    pub(in crate::rules) fn admit(
        &self,
        caller: &Owner,
        key_holders: impl IntoIterator<Item = Id>,
        routed: &mut [(Outgoing<'_>, Route)],
        mut freed: u64,
    ) -> Result<(), SendRejection> {
        let Some(mut budget) = self.budget(caller.namespace, None) else { return Ok(()) };
        let owner = |id: Id| &self.destinations[&id].account;
        let mut others = Vec::new();
        let mut copies = 0;
        for (it, route) in routed.iter() {
            let cost = it.stored.message.cost();
            let change = it.options.last_value;

            others.extend(
                (((it.is_publish() || matches!(it.to, Target::Exchange(_))) && it.due.is_some())
                    || change == Some(LastValue::Set))
                .then_some((caller, cost)),
            );
            others.extend(it.options.receipt.then(|| (owner(it.sender), Load::receipts(1).bytes)));
            copies += cost * route.recipients.iter().chain(&route.logs).count() as u64;
            let previous =
                it.stored.message.topic.as_ref().and_then(|topic| self.contents(it.namespace)?.last_values.get(topic));
            freed += previous.filter(|_| it.due.is_none() && change.is_some()).map_or(0, |kept| kept.message.cost());
        }
        others.extend(key_holders.into_iter().map(|id| (owner(id), limits::IDEMPOTENCY_KEY_COST_BYTES)));
        if let [(it, route)] = routed {
            let message = &it.stored.message;
            let overdraft = self.overdraft(message.producer).filter(|_| it.is_of_amqp);
            let total = copies + others.iter().map(|(_, bytes)| bytes).sum::<u64>();
            budget.overdraft = overdraft.map(|it| if total <= it.bytes { limits::ACK_CREDIT_BYTES_MAX } else { 0 });
            if freed > 0
                && it.options.last_value == Some(LastValue::Clear)
                && message.content.len() <= limits::RESERVED_CLEAR_BYTES
            {
                // The value is cleared in any case, and pays for the first copies.
                for id in route.recipients.clone().into_iter().skip(freed.div_ceil(message.cost()) as usize) {
                    if !budget.claim_with_reserve(self, owner(id), message.cost()) {
                        route.skip(id);
                    }
                }
                return Ok(());
            }
            freed +=
                route.entered().chain(&route.logs).map(|id| self.evicted_bytes(*id, Load::of(message))).sum::<u64>();
        }
        if copies + others.iter().map(|(_, bytes)| bytes).sum::<u64>() <= freed {
            return Ok(());
        }
        budget.reached_quota().map_or(Ok(()), |limit| Err(SendRejection::StorageQuota { limit }))?;
        others.into_iter().try_for_each(|(owner, bytes)| budget.claim(self, caller, owner, bytes))?;
        for (it, route) in routed {
            route.logs.iter().try_for_each(|id| budget.claim_in(self, caller, *id, it.stored.message.cost()))?;
            for id in route.recipients.clone() {
                let may_skip =
                    (it.is_publish() || matches!(it.to, Target::Exchange(_))) && !route.rejecting.contains(&id);
                if may_skip && budget.is_hoarding(self, id, it.stored.message.cost()) {
                    route.skip(id);
                } else if let Err(exceeded) = budget.claim_in(self, caller, id, it.stored.message.cost()) {
                    ensure(may_skip && matches!(exceeded.scope, LimitScope::User | LimitScope::Owner), exceeded)?;
                    route.skip(id);
                }
            }
        }
        Ok(())
    }

    /// Applies the options to a message. Its TTL counts from when it is due.
    pub(in crate::rules) fn address<'a>(
        &self,
        (owner, sender): (Owner, RegistrationId),
        mut message: Message,
        to: Target<'a>,
        options: SendOptions,
    ) -> Outgoing<'a> {
        let instant = options.deliver_at.filter(|instant| *instant > self.now.utc);
        let due = instant.map_or(Deadline::Elapsed(later(self.now.elapsed, options.delay_ms)), Deadline::Utc);
        let deadlines = options.deadline.map(Deadline::Elapsed).into_iter().chain(due.end_of_ttl(options.ttl_ms));
        message.expires = deadlines.min_by_key(|deadline| deadline.remaining_ms(self.now));
        message.due = due.utc(self.now);
        message.priority = options.priority;
        if let Target::Topic(topic) = to {
            message.topic = Some(valid_name(topic));
        }
        let due = Some(due).filter(|due| !due.is_due(self.now));
        let stored = Stored::with_key(message);
        let is_of_amqp = matches!(to, Target::Queue(_) | Target::Exchange(_));
        Outgoing { namespace: owner.namespace, owner, sender, to, options, due, is_waiting: false, is_of_amqp, stored }
    }

    /// Decides where a message goes. The `earlier` results of its ack-and-send take capacity too, but one can
    /// always take the place of the `acked` message.
    fn route(
        &self,
        outgoing: &Outgoing<'_>,
        earlier: &[(Outgoing<'_>, Route)],
        acked: Option<(Id, Load)>,
    ) -> Result<Route, SendRejection> {
        use SendRejection::*;
        let namespace = outgoing.namespace;
        let options = outgoing.options;

        ensure(!options.receipt || self.has_capacity(outgoing.sender, Load::receipts(1)), NoCapacityForReceipt)?;
        let load = |id: Id| {
            let earlier = earlier.iter().filter(|(_, route)| route.entered().any(|it| *it == id));
            let load = earlier.fold(outgoing.load(id), |sum, (result, _)| sum + result.load(id));
            Some(load).filter(|load| !acked.is_some_and(|(of, freed)| of == id && load.fits(freed)))
        };
        let is_full = |id: Id| load(id).is_some_and(|load| self.is_full(id, load));
        let only =
            |id, full| ensure(!is_full(id), full).map(|()| Route { recipients: [id].into(), ..Route::default() });
        match &outgoing.to {
            Target::Client(name) => only(self.recipient(namespace, name).ok_or(NoSuchClient)?.id, InboxFull),
            Target::Queue(name) => only(self.usable_queue(namespace, name).or(Err(NoSuchQueue))?.id, QueueFull),
            Target::Clients(names) => {
                let mut route = Route::default();
                let mut unreached = Unreached::default();
                for (index, name) in names.iter().enumerate() {
                    match self.recipient(namespace, name) {
                        None => unreached.unknown |= 1 << index,
                        Some(inbox) if is_full(inbox.id) => unreached.full |= 1 << index,
                        Some(inbox) => _ = route.recipients.insert(inbox.id),
                    }
                }
                ensure(unreached == Unreached::default(), Recipients(unreached)).map(|()| route)
            }
            Target::Topic(_) | Target::Broadcast => {
                let route = self.fan_out(namespace, &outgoing.stored.message, load);
                ensure(!(options.mandatory && route.is_unroutable()), NoSubscribers)?;
                // A bridge waits for a full subscriber, so it is told if its message can never fit.
                let never_fits = route.overfull.iter().any(|id| outgoing.stored.message.cost() > self.limit(*id).bytes);
                ensure(!(never_fits && self.destinations[&outgoing.sender].bridge.is_some()), LargerThanQueue)?;
                ensure(route.overfull.is_empty(), SubscriberFull)?;
                // A delayed publish goes to those who subscribe when it is due.
                Ok(if outgoing.due.is_some() { Route::default() } else { route })
            }
            Target::Exchange(_) => unreachable!("an exchange routes by its bindings"),
            Target::Job(_) => unreachable!("a job is routed to its queue"),
            Target::Position(_) => unreachable!("a change of the position is no message"),
            Target::AckAndSend(_) => unreachable!("each result is routed by itself"),
        }
    }

    /// The route of a publish, or of a broadcast if there is no topic. For `load`, see [`Self::route_to`].
    pub(in crate::rules) fn fan_out(
        &self,
        namespace: NamespaceId,
        message: &Message,
        load: impl Fn(Id) -> Option<Load>,
    ) -> Route {
        let bound = message.topic.as_ref().map(|topic| self.match_topic(namespace, topic, &message.content));
        self.route_to(
            namespace,
            message,
            &Matched { crossing: Some(Handling::Wait), is_from_topic: true, ..bound.unwrap_or_default() },
            load,
        )
    }

    /// The route to the queues that an exchange has `matched`, and if the message crosses to the subscribers and logs of its topic.
    /// Each target gets at most one copy. `load` is what that takes in a target, or `None` if it replaces a message there.
    pub(in crate::rules) fn route_to(
        &self,
        namespace: NamespaceId,
        message: &Message,
        matched: &Matched,
        load: impl Fn(Id) -> Option<Load>,
    ) -> Route {
        let retains = |log: &&Destination| message.topic.as_ref().is_some_and(|topic| covers(&log.name, topic));
        let mut logs = Vec::from_iter(self.all(namespace, Role::Topic).filter(retains));
        logs.sort_by_key(|log| (is_topic(&log.name), Reverse(log.id)));
        let mut route = Route { logs: logs.iter().map(|log| log.id).collect(), is_routed: true, ..Route::default() };
        route.overfull.extend(route.logs.iter().filter(|id| self.is_topic_full(**id, Load::of(message))));
        for target @ &Destination { id, .. } in self.destinations.values().filter(|it| it.namespace == namespace) {
            let subscriptions = matched.crossing.map(|_| self.policies(target, message)).unwrap_or_default();
            let binding = matched.queues.get(&id);
            // The strictest policy applies. A subscription that no session has made is not subject to the quotas of offline sessions.
            let subscribed = subscriptions.iter().flatten().min().zip(matched.crossing);
            let subscribed =
                subscribed.map(|(&(is_limited, own), path)| (is_limited, own.max(path), RouteKind::Subscription));
            let bound =
                binding.copied().flatten().map(|handling| (handling == Handling::Hold, handling, RouteKind::Binding));
            let Some((is_limited, mut handling, kind)) = subscribed.into_iter().chain(bound).min() else {
                if binding.is_some() || !subscriptions.is_empty() {
                    route.skipped.push(id);
                    route.suspended.insert(id);
                    route.excused += 1;
                }
                continue;
            };
            let is_of_topic = matched.is_from_topic && !self.is_before_0_5();
            // A publisher at QoS 0 never sends again, so it is not rejected for a queue.
            if is_of_topic && message.is_at_most_once() && target.role == Role::Queue {
                handling = handling.max(Handling::Keep);
            }
            let is_at_quota = load(id)
                .is_some_and(|it| self.is_at_quota(id, it) && !(handling == Handling::Keep && self.keeps(id, it)));
            let admission = match kind {
                _ if is_limited && !self.fits_offline(target, message.cost()) => Admission::Full,
                _ if handling == Handling::Hold => Admission::Accept,
                RouteKind::Subscription if is_at_quota || load(id).is_some_and(|it| self.is_too_long(id, it)) => {
                    Admission::Full
                }
                RouteKind::Subscription => Admission::Accept,
                _ => match self.admission(id, payload_bytes(message), is_at_quota) {
                    Admission::Refuse if is_of_topic => Admission::Full,
                    admission => admission,
                },
            };
            route.has_matched = true;
            route.rejecting.extend((handling == Handling::Wait).then_some(id));
            route.held.extend((handling == Handling::Hold && admission == Admission::Accept).then_some(id));
            if admission == Admission::Refuse || (admission == Admission::Full && handling != Handling::Wait) {
                route.skipped.push(id);
                route.excused += usize::from(is_limited);
            } else {
                route.recipients.insert(id);
                route.overfull.extend((admission == Admission::Full).then_some(id));
                route.dead_lettering.extend((admission == Admission::DeadLetter).then_some(id));
            }
        }
        route
    }

    /// The sessions that receive a publish at QoS 0 which bypasses the log, or `None` if something would store or count it.
    pub fn relay_audience(&self, namespace: NamespaceId, topic: &str) -> Option<BTreeSet<RegistrationId>> {
        let is_retained = self.all(namespace, Role::Topic).any(|log| covers(&log.name, topic));
        let has_will = self.wills.values().any(|it| it.topic.0 == namespace && it.topic.1.as_str() == topic);
        let is_bound = self.crosses(namespace, topic) && self.has_binding_for(namespace, topic);
        if is_retained || has_will || is_bound || self.paused_at.is_some() {
            return None;
        }
        let mut audience = BTreeSet::new();
        for subscriber in self.destinations.values().filter(|it| it.namespace == namespace) {
            let session = self.sessions.get(&subscriber.id);
            let is_offline = self.is_offline(subscriber);
            let is_clean = session.is_some_and(|it| it.expiry_ms == Some(0) && it.owns_registration);
            for ((filter, _), it) in subscriber.subscriptions.iter() {
                if !covers(filter, topic) || (it.is_of_session && is_hidden(topic, filter)) {
                    continue;
                }
                match self.policy(it, subscriber, topic) {
                    None if session.is_some() => {}
                    Some(own) if it.is_of_session && (is_offline || own == Handling::Hold) => {
                        (!self.quotas.offline_qos0).then_some(())?
                    }
                    Some(_) if it.is_of_session && is_clean => _ = audience.insert(subscriber.id),
                    _ => return None,
                }
            }
        }
        Some(audience)
    }

    /// For each subscription that wants `message`, whether the quotas of offline sessions apply and its policy, or `None` if
    /// it is suspended. The subscriptions of a session match only what their user may read.
    fn policies(&self, subscriber: &Destination, message: &Message) -> Vec<Option<(bool, Handling)>> {
        let Some(topic) = &message.topic else {
            let is_client = subscriber.role == Role::Client && subscriber.bridge.is_none();
            return Vec::from_iter(is_client.then(|| Some((self.is_offline(subscriber), Handling::Skip))));
        };
        let matching = subscriber
            .subscriptions
            .iter()
            .filter(|((filter, _), it)| covers(filter, topic) && !(it.is_of_session && is_hidden(topic, filter)));
        let policies = matching.filter_map(|(_, it)| match self.policy(it, subscriber, topic) {
            None if self.sessions.contains_key(&subscriber.id) => None,
            Some(handling) if it.is_of_session => self.session_policy(subscriber, it, handling, message).map(Some),
            policy => Some(policy.map(|handling| (handling == Handling::Hold, handling))),
        });
        policies.collect()
    }

    pub(in crate::rules) fn record_packet_id(
        &mut self,
        sender: RegistrationId,
        producer: ProducerId,
        options: SendOptions,
    ) {
        if let Some(session) = self.sessions.get_mut(&sender).filter(|it| it.producer == producer) {
            session.received.extend(options.packet_id);
        }
    }

    fn job_origin(&self, sender: &Owner, route: &Route) -> Option<JobOrigin> {
        let queues = route.recipients.iter().map(|id| &self.destinations[id]).filter(|it| it.role == Role::Queue);
        let keeps_arguments = queues.map(|it| it.queue.settings.result_ttl_ms.is_some()).max()?;
        Some(JobOrigin { sender: sender.clone(), keeps_arguments })
    }

    pub(in crate::rules) fn store(&mut self, outgoing: &Outgoing<'_>, route: &Route) -> SendOutcome {
        let &Outgoing { namespace, sender, options, is_waiting, .. } = outgoing;
        let mut stored = outgoing.stored.clone();
        Arc::make_mut(&mut stored.message).origin = self.job_origin(&outgoing.owner, route);
        route.entered().for_each(|id| self.free_capacity(*id, outgoing.load(*id)));
        if options.receipt {
            self.track(sender, &stored.message);
        }
        self.record_packet_id(sender, stored.message.producer, options);
        if let Some(due) = outgoing.due {
            let targets = match outgoing.to {
                Target::Topic(topic) => vec![(Address::Topic(valid_name(topic)), None)],
                Target::Broadcast | Target::Exchange(_) => vec![(Address::Broadcast, None)],
                _ => route.recipients.iter().map(|id| (self.place(*id).address, Some(*id))).collect(),
            };
            let exchange = match outgoing.to {
                Target::Exchange(name) => self.stored_exchange(namespace, name).map(|(id, _)| id),
                _ => None,
            };
            for (to, destination) in targets {
                self.schedule(Delayed {
                    exchange,
                    namespace,
                    to,
                    destination,
                    due,
                    stored: stored.clone(),
                    last_value: options.last_value,
                    owner: Some(outgoing.owner.clone()),
                    was_due: None,
                    is_waiting,
                    redriven: None,
                });
            }
            return SendOutcome::Scheduled(stored.message.due);
        }
        self.mark_publish(namespace, &stored.message, self.entry.origin, options.last_value.is_some());
        let is_routed = outgoing.is_publish() || matches!(outgoing.to, Target::Exchange(_));
        if is_routed && route.is_unroutable() && options.last_value.is_none() {
            self.count_unroutable(namespace);
        }
        let origin = match outgoing.to {
            Target::Exchange(name) if !name.is_empty() => HeldRoute::Exchange(valid_name(name), outgoing.owner.clone()),
            _ => HeldRoute::Topic,
        };
        let offset = self.distribute(&stored, (route, origin), Arrival::Sent);
        self.change_last_value(outgoing.owner.clone(), &stored.message, options.last_value);
        let inboxes = route.recipients.len() as u32;
        let full = route.skipped.len() as u32;
        match outgoing.to {
            Target::Client(_) | Target::Queue(_) => SendOutcome::Accepted(offset),
            _ if !route.logs.is_empty() => SendOutcome::Retained { offset, inboxes, full },
            _ => SendOutcome::Reached { inboxes, full },
        }
    }

    /// Appends a message along its route. Returns its offset in the last log, or else in the last recipient.
    pub(super) fn distribute(
        &mut self,
        stored: &Stored,
        (route, origin): (&Route, HeldRoute),
        cause: Arrival,
    ) -> Offset {
        route.skipped.iter().for_each(|id| self.skip(*id, &stored.message));
        let mut offset = Offset(0);
        for id in route.recipients.iter().chain(&route.logs) {
            if route.held.contains(id) {
                self.hold(*id, stored.clone(), origin.clone());
            } else if !route.is_routed {
                offset = self.append(*id, stored.clone(), cause);
            } else if self.is_releasing(*id) && !route.dead_lettering.contains(id) {
                self.hold(*id, stored.clone(), HeldRoute::Released);
            } else {
                offset = self.append_routed(*id, stored.clone(), cause);
            }
        }
        route.dead_lettering.iter().for_each(|id| self.refuse_last(*id));
        self.complete_receipt(stored.message.id);
        offset
    }

    /// Acks a delivery and sends its results: both, or neither.
    fn ack_and_send(
        &mut self,
        call: &Applied,
        numbering: Numbering,
        request: &AckAndSend,
        options: SendOptions,
        mut contents: Bytes,
    ) -> Result<SendOutcome, SendRejection> {
        let status = self.delivery_status(&call.actor, &request.ack);
        ensure(status == LeaseStatus::Leased, SendRejection::DeliveryEnded(status))?;
        let acked = match &request.ack {
            Delivered::Lease { consumer, tag } => {
                Some((self.consumers[consumer].queue.id, self.consumers[consumer].leases[tag].offset))
            }
            Delivered::Inbox { registration, offset, .. } => Some((*registration, *offset)),
            Delivered::Cursor { .. } => None,
        };
        let acked = acked.map(|(id, offset)| (id, Load::of(&self.destinations[&id].messages[&offset].message)));
        let mut results = Vec::new();
        for (id, result) in (call.id.0..).zip(&request.results) {
            let message = self.compose(Id(id), numbering, contents.split_to(result.content_bytes as usize));
            let outgoing =
                self.address(self.sender_of(numbering.producer), message, result.to.target(), result.options);
            let outgoing = Outgoing { is_of_amqp: false, ..outgoing };
            let route = self.route(&outgoing, &results, acked)?;
            results.push((outgoing, route));
        }
        let freed = acked.filter(|(id, _)| self.destinations[id].inbox.settings.retain_messages == 0);
        let keyed_sender = options.idempotency_key.map(|_| self.producers[&numbering.producer].sender);
        self.admit(&call.owner(), keyed_sender, &mut results, freed.map_or(0, |(_, load)| load.bytes))?;
        match &request.ack {
            Delivered::Lease { consumer, tag } => self.ack_lease(*consumer, *tag),
            Delivered::Inbox { registration, offset, .. } => {
                self.emit(Event::Withdrawn {
                    place: self.place(*registration),
                    offset: *offset,
                    cause: Removal::Acked,
                });
                self.ack_offsets(*registration, &[*offset]);
                self.confirm_buffer(*registration, *offset);
            }
            Delivered::Cursor { cursor, offset } => {
                self.commit_cursor(call, cursor, *offset, false).expect("the cursor is open")
            }
        }
        let mut inboxes = 0;
        let mut full = 0;
        for (outgoing, route) in results {
            self.store(&outgoing, &route);
            inboxes += route.recipients.len() as u32;
            full += route.skipped.len() as u32;
        }
        Ok(SendOutcome::Reached { inboxes, full })
    }

    /// [`LeaseStatus::Leased`] if `actor` can ack a delivery, or else why not.
    pub fn delivery_status(&self, actor: &Actor, delivered: &Delivered) -> LeaseStatus {
        let owner = &Owner::of(actor);
        match delivered {
            Delivered::Lease { consumer, tag } => self.lease_status(owner, *consumer, *tag),
            Delivered::Inbox { client, registration, epoch, offset } => {
                let inbox = self
                    .inbox(owner.namespace, client)
                    .filter(|it| owner.may_use(&it.inbox.owner) && self.usable_inbox(actor, it).is_ok());
                match inbox.filter(|it| it.id == *registration && it.inbox.epoch == *epoch) {
                    None => LeaseStatus::Expired,
                    Some(inbox) if inbox.messages.contains_key(offset) => LeaseStatus::Leased,
                    Some(inbox) if (Offset(1)..=inbox.end).contains(offset) => LeaseStatus::Forgotten,
                    Some(_) => LeaseStatus::NotGranted,
                }
            }
            Delivered::Cursor { cursor, offset } => match self.open_cursor(owner, cursor) {
                Err(_) => LeaseStatus::Expired,
                Ok((_, cursor)) if *offset <= cursor.position => LeaseStatus::Acked,
                Ok((log, _)) if *offset <= log.end => LeaseStatus::Leased,
                Ok(_) => LeaseStatus::NotGranted,
            },
        }
    }
}
