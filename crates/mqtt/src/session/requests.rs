//! SUBSCRIBE and UNSUBSCRIBE, and the replies to the commands that change the session.

use mqtt_proto::v5::{self, RetainHandling, SubscribeReasonCode as Subscribed, UnsubscribeReasonCode as Unsubscribed};
use mqtt_proto::{Pid, QoS, TopicFilter};
use restante_broker::AdapterConsumer;
use restante_proto::messaging::consumer::{Attach, ConsumerLabel, ConsumerSource, Transport};
use restante_proto::messaging::session::{Copied, Replay, SessionChange, SessionSubscription, Source, plain_filters};
use restante_proto::messaging::sharing::WhenFull;
use restante_proto::request::command::Command;
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::wire::frame;
use restante_proto::{ConsumerId, ErrorCode, RequestId, limits};
use restante_runtime::Instant;

use super::MqttSession;
use super::leases::Shared;
use super::subscriptions::Options;
use crate::failure::{Failure, reason_string};
use crate::topic::{filter_of, source_of};

/// Maximum number of filters in one SUBSCRIBE or UNSUBSCRIBE.
const FILTERS_MAX: usize = 1000;
/// Maximum number of leases of one shared subscription.
pub(super) const SHARED_PREFETCH_MAX: usize = 64;

/// One filter of a SUBSCRIBE or UNSUBSCRIBE: the packet's key in [`MqttSession::answers`], and the filter's index.
type Slot = (RequestId, usize);

/// A command that awaits its reply.
#[derive(Debug)]
pub(super) enum Request {
    /// A change to the session. It has a slot if it is for a filter of a packet.
    Change(SessionChange, Option<Slot>),
    Consume(Source),
}

/// A SUBACK or UNSUBACK that waits for the replies to some of its filters.
#[derive(Debug)]
pub(super) struct Answer {
    packet: v5::Packet,
    missing: usize,
}

fn granted(qos: QoS) -> Subscribed {
    [Subscribed::GrantedQoS0, Subscribed::GrantedQoS1, Subscribed::GrantedQoS2][qos as usize]
}

/// The settings of a subscription to `source`, as far as `grants` allow them.
fn settings(source: &Source, options: Options, grants: &Grants) -> SessionSubscription {
    let filter = source.filter().map_or("", |filter| filter.as_str());
    let allows = |action, includes_parent| {
        plain_filters(filter, includes_parent).all(|filter| grants.allows(action, Kind::Topic, filter))
    };
    let includes_parent = match source {
        Source::Topics(_) => plain_filters(filter, true).all(|filter| grants.may_subscribe_within(filter)),
        _ => allows(Action::Subscribe, true),
    };
    // A publish that a full subscriber would miss must not be acked. But rejecting it also keeps it from the other
    // subscribers, so that needs the permission to manage the topics.
    let rejects = options.qos > QoS::Level0 && allows(Action::Manage, includes_parent);
    let when_full = if rejects { WhenFull::Reject } else { WhenFull::Skip };
    SessionSubscription {
        includes_parent,
        when_full,
        is_at_most_once: options.qos == QoS::Level0,
        options: options.encode(),
    }
}

impl MqttSession {
    /// Queues a change to the session, after the publishes that came before it.
    pub(super) fn change(&mut self, change: SessionChange, slot: Option<Slot>) {
        self.inbound.submit(&mut self.commands);
        let command = self.encode_change(change, slot);
        self.commands.push(command);
    }

    pub(super) fn encode_change(&mut self, change: SessionChange, slot: Option<Slot>) -> bytes::Bytes {
        let request_id = self.request_id();
        self.requests.insert(request_id, Request::Change(change.clone(), slot));
        frame::encode(&Command::UpdateSession { request_id, producer: self.producer, change })
    }

    pub(super) fn on_subscribe(&mut self, packet: v5::Subscribe, grants: &Grants) -> Result<(), Failure> {
        let id = packet.properties.subscription_id.map(|id| id.value());
        check_count(packet.topics.len())?;
        if id == Some(0) || packet.topics.iter().any(|(filter, options)| filter.is_shared() && options.no_local) {
            return Err(Failure::violation("a subscription identifier is 0, or a shared subscription has No Local"));
        }
        let key = self.request_id();
        let mut missing = 0;
        let mut suback = v5::Suback::new(packet.pid, packet.topics.iter().map(|(_, it)| granted(it.max_qos)).collect());
        for (index, (filter, wanted)) in packet.topics.iter().enumerate() {
            let v5::SubscriptionOptions { max_qos: qos, no_local, retain_as_published, retain_handling } = *wanted;
            match self.check_filter(filter) {
                Ok(Some(source)) => {
                    // QoS 2 moves messages from the queue into the inbox, where they would end with this connection.
                    let is_at_risk = matches!(source, Source::Queue(_)) && self.expiry_ms == Some(0);
                    let qos = if is_at_risk { qos.min(QoS::Level1) } else { qos };
                    suback.topics[index] = granted(qos);
                    // A bridge would forward its own messages back, and lose track of retained ones.
                    let no_local = no_local || (self.is_bridge && !filter.is_shared());
                    let retain_as_published = retain_as_published || self.is_bridge;
                    let options = Options { qos, no_local, retain_as_published, id: id.unwrap_or(0) };
                    let replay = match retain_handling {
                        RetainHandling::SendAtSubscribe => Replay::Always,
                        RetainHandling::SendAtSubscribeIfNotExist => Replay::IfNew,
                        RetainHandling::DoNotSend => Replay::Never,
                    };
                    let subscription = settings(&source, options, grants);
                    self.change(SessionChange::Subscribe { source, subscription, replay }, Some((key, index)));
                    missing += 1;
                }
                Ok(None) => suback.topics[index] = granted(qos.min(QoS::Level1)),
                Err((code, reason)) => {
                    self.rejections.push(reason_string(format_args!("{:.80}: {reason}", &filter[..])));
                    reject(&mut suback, index, code, reason);
                }
            }
        }
        self.answer_when_complete(key, Answer { packet: suback.into(), missing });
        Ok(())
    }

    /// The source of a filter, or `None` for the client's own inbox.
    fn check_filter(&self, filter: &TopicFilter) -> Result<Option<Source>, (Subscribed, String)> {
        let plain = filter.shared_filter().unwrap_or(filter);
        if self.denied_filters.iter().any(|denied| denied == plain) {
            // Not "not authorized", because no permission would help.
            return Err((Subscribed::UnspecifiedError, format!("the server's --mqtt-deny-filters forbids {plain}")));
        }
        let source = source_of(filter).map_err(|bad| (Subscribed::TopicFilterInvalid, bad.to_string()))?;
        let inbox = restante_proto::messaging::sharing::Address::Inbox(self.client.clone());
        if source.is_none() && !matches!(plain, "$inbox/#" | "$inbox/+") && crate::topic::address_of(plain) != Ok(inbox)
        {
            return Err((Subscribed::NotAuthorized, "a client can only receive from its own inbox".to_owned()));
        }
        Ok(source)
    }

    pub(super) fn on_unsubscribe(&mut self, pid: Pid, filters: &[TopicFilter]) -> Result<(), Failure> {
        check_count(filters.len())?;
        let key = self.request_id();
        let mut missing = 0;
        for (index, filter) in filters.iter().enumerate() {
            if let Ok(Some(source)) = source_of(filter) {
                self.stop_consuming(&source);
                self.change(SessionChange::Unsubscribe(source), Some((key, index)));
                missing += 1;
            }
        }
        let unsuback = v5::Unsuback::new(pid, vec![Unsubscribed::NoSubscriptionExisted; filters.len()]);
        self.answer_when_complete(key, Answer { packet: unsuback.into(), missing });
        Ok(())
    }

    fn answer_when_complete(&mut self, key: RequestId, answer: Answer) {
        match answer.missing {
            0 => _ = self.output.put(answer.packet),
            _ => _ = self.answers.insert(key, answer),
        }
    }

    /// Records the result for one filter of a packet.
    fn fill(&mut self, slot: Option<Slot>, set: impl FnOnce(&mut v5::Packet, usize)) {
        let Some((key, index)) = slot else { return };
        let Some(mut answer) = self.answers.remove(&key) else { return };
        set(&mut answer.packet, index);
        answer.missing -= 1;
        self.answer_when_complete(key, answer);
    }

    pub(super) fn on_updated(&mut self, request_id: RequestId, copied: Copied, now: Instant) {
        let Some(Request::Change(change, slot)) = self.requests.remove(&request_id) else { return };
        let Copied { copies, superseded, next } = copied;
        superseded.into_iter().for_each(|superseded| self.subscriptions.on_superseded(superseded));
        copies.into_iter().for_each(|copies| self.outbound.on_copied(copies));
        match change {
            SessionChange::Subscribe { source, subscription, replay } => {
                let is_new = self.subscriptions.insert(source.clone(), subscription);
                let replays = replay == Replay::Always || (replay == Replay::IfNew && is_new);
                self.start_statistics(&source, replays, now);
                self.fill(slot, |_, _| {});
                if replays && let Source::Topics(filter) = &source {
                    self.replays.set(filter, next);
                }
                self.consume(source);
            }
            SessionChange::ContinueReplay { filter, from, .. } => self.replays.on_step(filter, &from, next),
            SessionChange::Unsubscribe(source) => {
                self.stop_consuming(&source);
                if let Source::Topics(filter) = &source {
                    self.replays.set(filter, None);
                }
                let existed = self.subscriptions.remove(&source);
                self.statistics.iter_mut().for_each(|statistics| statistics.forget(&source));
                self.fill(slot, |packet, index| match packet {
                    v5::Packet::Unsuback(unsuback) if existed => unsuback.topics[index] = Unsubscribed::Success,
                    _ => {}
                });
            }
            SessionChange::Progress { released, delivered, completed } => {
                for id in released.into_iter().filter_map(|id| Pid::try_from(id).ok()) {
                    self.output.put(v5::Pubcomp::new_success(id));
                }
                self.outbound.on_recorded(&delivered, &completed, &mut self.output);
            }
            SessionChange::Claim { consumer, tag, .. } => self.outbound.on_claimed(consumer, tag),
            SessionChange::Close { .. } => {}
        }
    }

    pub(super) fn on_rejected(&mut self, request_id: RequestId, error: ErrorCode) -> Result<(), Failure> {
        match (self.requests.remove(&request_id), &error) {
            (Some(Request::Change(change, slot)), ErrorCode::Busy) => self.change(change, slot),
            (Some(Request::Change(SessionChange::Subscribe { source, .. }, slot)), _)
                if error != ErrorCode::AttachedElsewhere =>
            {
                self.rejections.push(reason_string(format_args!("{:.80}: {error}", filter_of(&source))));
                let code = match Failure::from(error.clone()).code {
                    v5::DisconnectReasonCode::NotAuthorized => Subscribed::NotAuthorized,
                    v5::DisconnectReasonCode::QuotaExceeded => Subscribed::QuotaExceeded,
                    _ => Subscribed::TopicFilterInvalid,
                };
                self.fill(slot, |packet, index| {
                    if let v5::Packet::Suback(suback) = packet {
                        reject(suback, index, code, &error);
                    }
                });
            }
            // The user has lost the permission since it subscribed. Closing the connection would repeat with every reconnect.
            (
                Some(Request::Change(SessionChange::ContinueReplay { filter, from, .. }, _)),
                ErrorCode::PermissionDenied { .. },
            ) => self.replays.on_step(filter, &from, None),
            // The session has too many unacked steps, so the replay pauses as it does at its share of the allowance.
            (
                Some(Request::Change(SessionChange::ContinueReplay { filter, from, .. }, _)),
                ErrorCode::TooManySubscriptions { .. },
            ) => self.replays.on_step(filter, &from, Some(from.clone())),
            // An UNSUBSCRIBE has overtaken it and deleted the group's queue.
            (Some(Request::Consume(source)), _) if self.subscriptions.get(&source).is_none() => {}
            _ => return Err(error.into()),
        }
        Ok(())
    }

    /// Starts a consumer for a shared subscription, unless it has one.
    fn consume(&mut self, source: Source) {
        let Ok(Some(queue)) = source.queue() else { return };
        if self.consumer_of(&source).is_some() {
            return;
        }
        let request_id = self.request_id();
        let prefetch = self.outbound.window.min(SHARED_PREFETCH_MAX) as u32;
        // MQTT redelivers only after a disconnect. A plain queue keeps its own rules.
        let lease_ms = matches!(source, Source::Group { .. }).then_some(limits::LEASE_MS_MAX);
        let label = ConsumerLabel { name: Some(self.client.to_string()), ..ConsumerLabel::default() };
        let leases = ConsumerSource::Queue {
            lease_ms,
            reports_starts: true,
            shares_process: false,
            confirms_stops: false,
            label,
        };
        let attach = Attach::new(request_id, &queue, leases, Transport::Push(&self.server), prefetch);
        self.commands.push(frame::encode(&Command::Attach(attach)));
        self.requests.insert(request_id, Request::Consume(source));
    }

    fn consumer_of(&self, source: &Source) -> Option<ConsumerId> {
        self.outbound.consumers.iter().find(|(_, it)| it.is_subscribed && it.source == *source).map(|(id, _)| *id)
    }

    pub(super) fn on_consuming(&mut self, request_id: RequestId, consumer: ConsumerId, lease_ms: u64) {
        let Some(Request::Consume(source)) = self.requests.remove(&request_id) else { return };
        // An UNSUBSCRIBE on its way may delete the group's queue, which must not close the connection.
        let is_wanted = self.subscriptions.get(&source).is_some()
            && !self.is_unsubscribing(&source)
            && self.consumer_of(&source).is_none();
        let leases = AdapterConsumer::renewing(consumer, lease_ms);
        self.outbound.consumers.insert(consumer, Shared { source, is_subscribed: true, leases });
        if !is_wanted {
            self.close_consumer(consumer);
        }
    }

    fn is_unsubscribing(&self, source: &Source) -> bool {
        self.requests
            .values()
            .any(|it| matches!(it, Request::Change(SessionChange::Unsubscribe(of), _) if of == source))
    }

    /// Takes no more messages from a queue. The consumer stays until those that were sent are acked (MQTT-3.10.4-3).
    fn stop_consuming(&mut self, source: &Source) {
        let Some(consumer) = self.consumer_of(source) else { return };
        self.outbound.consumers.get_mut(&consumer).into_iter().for_each(Shared::unsubscribe);
        self.outbound.return_unsent(consumer);
    }

    /// Closes the consumers that have outlived their subscriptions and wait for no more acks.
    pub(super) fn close_drained_consumers(&mut self) {
        let drained = self.outbound.consumers.iter().filter(|(_, shared)| shared.is_drained());
        Vec::from_iter(drained.map(|(id, _)| *id)).into_iter().for_each(|id| self.close_consumer(id));
    }

    /// Closes a consumer whose settlements were taken, which returns its unacked messages to the queue.
    pub(super) fn close_consumer(&mut self, consumer: ConsumerId) {
        let Some(Shared { leases, .. }) = self.outbound.consumers.remove(&consumer) else { return };
        let request_id = self.request_id();
        self.commands.push(leases.detach(request_id));
    }

    /// [Abandons](AdapterConsumer::abandon) the consumers of a client that has died or hung.
    pub(super) fn abandon_consumers(&mut self) {
        let settlements = self.take_settlements();
        self.commands.extend(settlements);
        for (_, Shared { leases, .. }) in std::mem::take(&mut self.outbound.consumers) {
            let request_id = self.request_id();
            self.commands.push(leases.abandon(request_id));
        }
    }

    /// The commands that ack, nack and renew leases. Their replies are of no interest.
    pub(super) fn take_settlements(&mut self) -> Vec<bytes::Bytes> {
        let mut commands = Vec::new();
        for (_, shared) in self.outbound.consumers.iter_mut() {
            while shared.leases.has_changes() {
                self.last_request_id += 1;
                commands.push(shared.leases.take_command(self.last_request_id));
            }
        }
        commands
    }
}

fn check_count(filters: usize) -> Result<(), Failure> {
    if filters > FILTERS_MAX {
        let reason = format_args!("the packet has {filters} topic filters, but the limit is {FILTERS_MAX}");
        return Err(Failure::new(v5::DisconnectReasonCode::QuotaExceeded, reason));
    }
    Ok(())
}

fn reject(suback: &mut v5::Suback, index: usize, code: Subscribed, reason: impl std::fmt::Display) {
    suback.topics[index] = code;
    suback.properties.reason_string.get_or_insert_with(|| reason_string(reason).into());
}
