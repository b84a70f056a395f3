//! SUBSCRIBE and UNSUBSCRIBE, and the consumers of shared subscriptions.

use std::collections::BTreeMap;

use mqtt_proto::v5::{Packet, RetainHandling};
use restante_model::{Model, Need, needs};
use restante_proto::messaging::session::{Replay, SessionChange, SessionSubscription, Source};
use restante_proto::messaging::sharing::WhenFull;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{AccessKind, ErrorCode};
use std::time::Duration;

use super::mapping::source_of;
use super::socket::{Moment, first_after};
use super::stay::Logged;
use super::{Checked, Pair};
use crate::guarantee::Guarantee::{Authorized, Honest};
use crate::history::brief;
use crate::plan::{DiskFault, Fault};

/// The options of a subscription, which [`SessionSubscription::options`] stores in a fixed format.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Options {
    pub qos: u8,
    pub no_local: bool,
    pub keeps_retain: bool,
    /// The Subscription Identifier, or 0.
    pub id: u32,
}

impl Options {
    pub fn of(SessionSubscription { options: bits, .. }: &SessionSubscription) -> Self {
        Self { qos: *bits as u8 & 3, no_local: bits & 4 > 0, keeps_retain: bits & 8 > 0, id: (bits >> 8) as u32 }
    }

    fn bits(self) -> u64 {
        u64::from(self.qos)
            | u64::from(self.no_local) << 2
            | u64::from(self.keeps_retain) << 3
            | u64::from(self.id) << 8
    }
}

/// The subscriptions of a session between two changes.
pub(super) struct Version {
    /// The position of the log entry that began it.
    pub position: usize,
    /// When the client learned of it.
    pub confirmed: Option<Moment>,
    pub subscriptions: BTreeMap<Source, SessionSubscription>,
}

/// One filter of a packet, or a shared subscription that a resumed session renews.
struct Request {
    sent: Moment,
    /// For a SUBSCRIBE, the change that needs the fewest permissions.
    change: SessionChange,
    /// The answer and its reason code, which an UNSUBACK of MQTT 3 does not have.
    answer: Option<(Moment, Option<u8>)>,
}

/// `change` with other settings, if it subscribes.
fn with_settings(change: &SessionChange, includes_parent: bool, when_full: WhenFull) -> SessionChange {
    let mut change = change.clone();
    if let SessionChange::Subscribe { subscription, .. } = &mut change {
        subscription.includes_parent = includes_parent;
        subscription.when_full = when_full;
    }
    change
}

/// `change` without the settings that depend on permissions.
fn plain(change: &SessionChange) -> SessionChange {
    with_settings(change, false, WhenFull::Skip)
}

impl<'a> Pair<'a> {
    fn requests(&self) -> Vec<Request> {
        let shared = self.stay.session.subscriptions.iter().filter(|(source, _)| !matches!(source, Source::Topics(_)));
        let renew = |(source, subscription)| SessionChange::Subscribe { source, subscription, replay: Replay::Never };
        let mut requests: Vec<_> =
            shared.cloned().map(|it| Request { sent: self.socket.opened, change: renew(it), answer: None }).collect();
        for &(sent, packet) in &self.socket.sent {
            for (index, change) in self.changes_of(packet).into_iter().enumerate() {
                let answer = first_after(&self.socket.received, sent, |answer| match (packet, answer) {
                    (Packet::Subscribe(it), Packet::Suback(ack)) if it.pid == ack.pid => {
                        Some(ack.topics.get(index).map(|code| *code as u8))
                    }
                    (Packet::Unsubscribe(it), Packet::Unsuback(ack)) if it.pid == ack.pid => {
                        Some(ack.topics.get(index).map(|code| *code as u8))
                    }
                    _ => None,
                });
                requests.push(Request { sent, change, answer });
            }
        }
        requests
    }

    fn changes_of(&self, packet: &Packet) -> Vec<SessionChange> {
        let source = |filter: &str| source_of(filter).expect("the client sends valid filters");
        let packet = match packet {
            Packet::Subscribe(packet) => packet,
            Packet::Unsubscribe(it) => {
                return it.topics.iter().map(|it| SessionChange::Unsubscribe(source(it))).collect();
            }
            _ => return Vec::new(),
        };
        let is_bridge = self.socket.options.is_bridge;
        let changes = packet.topics.iter().map(|(filter, wanted)| {
            let source = source(filter);
            let qos_max = if matches!(source, Source::Queue(_)) && self.stay.expiry_ms == Some(0) { 1 } else { 2 };
            let options = Options {
                qos: (wanted.max_qos as u8).min(qos_max),
                no_local: wanted.no_local || (is_bridge && !matches!(source, Source::Group { .. })),
                keeps_retain: wanted.retain_as_published || is_bridge,
                id: packet.properties.subscription_id.map_or(0, |id| id.value()),
            };
            let replay = match wanted.retain_handling {
                RetainHandling::SendAtSubscribe => Replay::Always,
                RetainHandling::SendAtSubscribeIfNotExist => Replay::IfNew,
                RetainHandling::DoNotSend => Replay::Never,
            };
            let subscription = SessionSubscription {
                includes_parent: false,
                when_full: WhenFull::Skip,
                is_at_most_once: options.qos == 0,
                options: options.bits(),
            };
            SessionChange::Subscribe { source, subscription, replay }
        });
        changes.collect()
    }

    /// Checks that the log has the permitted requests in order and nothing else. Returns what they subscribed to.
    pub(super) fn check_subscriptions(&mut self) -> Checked<Vec<Version>> {
        let stay = self.stay;
        let is_requested =
            |change: &SessionChange| matches!(change, SessionChange::Subscribe { .. } | SessionChange::Unsubscribe(_));
        let mut changes = stay.changes().filter(|(_, change)| is_requested(change)).peekable();
        let mut current: BTreeMap<_, _> = stay.session.subscriptions.iter().cloned().collect();
        let mut versions =
            vec![Version { position: stay.attach.position, confirmed: None, subscriptions: current.clone() }];
        for request in self.requests() {
            let confirmed = request.answer.map(|(moment, _)| moment);
            let window = request.sent.applied..confirmed.map_or(usize::MAX, |moment| moment.applied);
            let Some((logged, change)) = changes.next_if(|(logged, change)| {
                let is_same = *change == &request.change
                    || (request.sent != self.socket.opened && plain(change) == request.change);
                is_same && window.contains(&logged.position)
            }) else {
                self.check_denied(&request, changes.peek().map(|(next, _)| next.at))?;
                continue;
            };
            self.check_admitted(&request, logged, change)?;
            let code = match (change, logged.error()) {
                (SessionChange::Subscribe { source, subscription, .. }, None) => {
                    current.insert(source.clone(), *subscription);
                    self.owe_consumer(logged, source)?;
                    Some(Options::of(subscription).qos)
                }
                (SessionChange::Unsubscribe(source), None) => {
                    Some(current.remove(source).map_or(0x11, |_| 0)).filter(|_| self.socket.is_v5())
                }
                (
                    _,
                    Some(
                        ErrorCode::QuotaExceeded(_)
                        | ErrorCode::ShareExceeded(_)
                        | ErrorCode::TooManySubscriptions { .. },
                    ),
                ) => self.failure_code(0x97),
                // The login has ended with its namespace, and the filter is not at fault.
                (_, Some(ErrorCode::NotFound { kind: AccessKind::Namespace, .. })) => self.failure_code(0x87),
                _ => self.failure_code(0x8f),
            };
            self.check_code(&request, code)?;
            versions.push(Version { position: logged.position, confirmed, subscriptions: current.clone() });
        }
        if let Some((logged, change)) = changes.next() {
            return Err(self.violation(Honest, logged.at, "a subscription changed without a request", brief(change)));
        }
        self.check_consumers().map(|()| versions)
    }

    fn failure_code(&self, code: u8) -> Option<u8> {
        Some(if self.socket.is_v5() { code } else { 0x80 })
    }

    fn check_code(&self, request: &Request, expected: Option<u8>) -> Checked {
        let Some((moment, code)) = request.answer.filter(|(_, code)| *code != expected) else { return Ok(()) };
        let violation = self.violation(Honest, moment.at, "a filter got the wrong reason code", brief(&request.change));
        Err(violation.answers(format!("{expected:x?}"), format!("{code:x?}")))
    }

    /// Checks a request that is not in the log. `next` is when the session's next change was logged instead, if any was.
    fn check_denied(&mut self, request: &Request, next: Option<Duration>) -> Checked {
        let until = request.answer.map_or(Duration::MAX, |(moment, _)| moment.at);
        if self.is_denied(&needs::session_change(&request.change), request.sent, until) {
            return self.check_code(request, self.failure_code(0x87));
        }
        // A client that drops its socket reads no answer, but a later change in the log shows that the server had decided.
        let decided = request.answer.map(|(moment, _)| moment.at).or(next);
        if matches!(request.change, SessionChange::Subscribe { .. })
            && decided.is_some_and(|decided| self.may_have_full_disk(request.sent.at, decided))
        {
            return self.check_code(request, self.failure_code(0x97));
        }
        if request.answer.is_none() && next.is_none() {
            return self.owe_command("a change to a subscription", request.sent.at.max(self.stay.attach.at), None);
        }
        let at = request.answer.map_or(request.sent.at, |(moment, _)| moment.at).max(self.stay.attach.at);
        let violation = self.violation(Honest, at, "a permitted change to a subscription is not in the log", "");
        Err(violation.answers(brief(&request.change), "no such command at this point in the session"))
    }

    /// Whether a disk may have been full between two times. A server then rejects subscriptions beyond an allowance.
    fn may_have_full_disk(&self, from: Duration, to: Duration) -> bool {
        let mut faults = self.socket.audit.history.faults.iter().filter(|it| it.during.start <= to);
        faults.any(|it| matches!(it.fault, Fault::Disk(DiskFault::FullDisk(..)))) && self.socket.has_met_fault(from..to)
    }

    /// `a/#` includes `a`, and a full subscriber at QoS 1 or 2 rejects publishes, exactly if the user may ask for that.
    fn check_admitted(&self, request: &Request, logged: &Logged<'_>, change: &SessionChange) -> Checked {
        if !self.is_admitted(&needs::session_change(change), request.sent, logged.at) {
            return Err(self.violation(Authorized, logged.at, "a forbidden SUBSCRIBE was admitted", brief(change)));
        }
        let SessionChange::Subscribe { source, subscription, .. } = change else { return Ok(()) };
        let Some(filter) = source.filter().filter(|_| request.sent != self.socket.opened) else { return Ok(()) };
        let topics = SessionChange::Subscribe {
            source: Source::Topics(filter.clone()),
            subscription: *subscription,
            replay: Replay::Never,
        };
        let has_settings = |state: &Model| {
            let needs = |parent, when_full| needs::session_change(&with_settings(&topics, parent, when_full));
            // A group's queue is read by all its members, so each needs the whole filter.
            let for_parent = needs(true, WhenFull::Skip).into_iter().map(|need| match (need, source) {
                (Need::SubscribeWithin(filter), Source::Group { .. }) => {
                    Need::On(Action::Subscribe, Kind::Topic, filter)
                }
                (need, _) => need,
            });
            let includes_parent =
                state.authorize_in(logged.actor, Some(self.stay.client), &Vec::from_iter(for_parent)).is_ok();
            // The permission to subscribe may have been granted only after the packet had arrived.
            let mut to_reject = needs(includes_parent, WhenFull::Reject);
            to_reject.retain(|need| !needs(includes_parent, WhenFull::Skip).contains(need));
            let rejects = Options::of(subscription).qos > 0 && state.authorize(logged.actor, &to_reject).is_ok();
            (includes_parent, rejects) == (subscription.includes_parent, subscription.when_full == WhenFull::Reject)
        };
        // A grant counts once it is acked, but a revocation only once the server has applied it.
        let has_all = subscription.includes_parent
            && (subscription.when_full == WhenFull::Reject || Options::of(subscription).qos == 0);
        let from = request.sent.applied.min(if has_all { self.socket.applied_by(request.sent.at) } else { usize::MAX });
        if !self.socket.states(from..=logged.position).any(has_settings) {
            let rule = "the settings of a subscription do not follow from the permissions";
            return Err(self.violation(Honest, logged.at, rule, brief(change)));
        }
        Ok(())
    }

    /// The moments at which the client sent an UNSUBSCRIBE for `source`.
    fn unsubscribes(&self, source: &Source) -> impl Iterator<Item = Moment> {
        let change = SessionChange::Unsubscribe(source.clone());
        self.socket.sent.iter().filter(move |(_, packet)| self.changes_of(packet).contains(&change)).map(|it| it.0)
    }

    /// A shared subscription needs a consumer from its SUBSCRIBE on.
    fn owe_consumer(&mut self, subscribed: &Logged<'_>, source: &Source) -> Checked {
        if matches!(source, Source::Topics(_)) {
            return Ok(());
        }
        let consumers = self.stay.consumers.iter().filter(|consumer| {
            consumer.source.as_ref() == Some(source)
                && self.stay.stop_of(consumer.id).is_none_or(|stop| stop.position > subscribed.position)
        });
        let later = self.stay.commands.iter().skip_while(|logged| !std::ptr::eq(logged.step, subscribed.step));
        let ends =
            later.filter(|logged| matches!(logged.change(), Some(SessionChange::Unsubscribe(it)) if it == source));
        let done = consumers.map(|consumer| &consumer.attach).chain(ends).map(|logged| logged.at).min();
        self.owe("the consumer of a shared subscription", subscribed.at, done)
    }

    /// A consumer needs a subscription. Closing it redelivers its messages, so that needs a cause too.
    fn check_consumers(&self) -> Checked {
        for consumer in &self.stay.consumers {
            let attach = &consumer.attach;
            let details = brief(&consumer.attach.command);
            let Some(source) = &consumer.source else {
                return Err(self.violation(Honest, attach.at, "a consumer belongs to no subscription", details));
            };
            let Some(detach) = self.stay.stop_of(consumer.id) else { continue };
            let has_twin = self.stay.consumers.iter().any(|it| it.source == consumer.source && it.id < consumer.id);
            let is_unsubscribed = self.unsubscribes(source).any(|moment| moment.applied <= detach.position);
            if !has_twin && !is_unsubscribed && !self.may_end(detach.position, detach.at) {
                return Err(self.violation(Honest, detach.at, "a consumer was closed without a cause", details));
            }
        }
        Ok(())
    }
}
