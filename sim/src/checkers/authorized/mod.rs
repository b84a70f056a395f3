//! P10 (authorized): nothing is delivered, shown or changed without a permission, and nothing crosses namespaces.
//!
//! The administrator's changes form a sequence of states. A server judges a call by one of them: none older than what
//! it had applied when the call started, and none that was requested after the call returned. A call without an outcome
//! may have been judged by any later state. Only what none of those states explains is a violation. A denial must
//! also reflect every change that was acked before the call started, however far its server lags.

mod model;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use restante_proto::limits::DESTINATION_COST_BYTES;
use restante_proto::permission::Kind;

use self::model::{Key, Model, matches};
use crate::history::{AccessEvent, AccessOutcome, Attempt, Change, EVERYONE, History, Observation, Resource, VICTIM};

/// How far from its expiry a token may stop working: the second in which connections end, and the error of clocks.
const EXPIRY_TOLERANCE: Duration = Duration::from_millis(1500);

struct Call<'a> {
    user: Key,
    credential: u64,
    /// When the credential expires.
    expiry: Option<Duration>,
    attempt: &'a Attempt,
    opened: u64,
    applied: u64,
    /// The log index of the last change that had a result when the call started.
    acked: u64,
    started: Duration,
    /// The outcome, its time, and the number of states by then.
    returned: Option<(&'a AccessOutcome, Duration, usize)>,
}

impl fmt::Display for Call<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ((namespace, user), at) = (self.user, self.started.as_secs_f64());
        write!(f, "{:?} by {namespace}/{user} with credential {} at {at:.3} s", self.attempt, self.credential)
    }
}

#[derive(Default)]
struct Checker<'a> {
    /// Each state, with a log index at which it or a later one is in force.
    states: Vec<(Model, u64)>,
    calls: BTreeMap<u64, Call<'a>>,
    /// The resources that the administrator creates, with the log index by which each exists.
    created: BTreeMap<(&'static str, &'a Resource), u64>,
    /// The calls that may have had an effect.
    effective: BTreeSet<u64>,
}

pub(crate) fn check(history: &History) -> Vec<String> {
    let events = history.entries.iter().filter_map(|entry| match &entry.observation {
        Observation::Access(event) => Some((entry.at, event)),
        _ => None,
    });
    let checker = Checker::new(events.clone());
    let calls = checker.calls.values().filter_map(|call| Some(format!("{call} {}", checker.check_outcome(call)?)));
    let seen = events.filter_map(|(_, event)| match event {
        AccessEvent::Listed { call, resource } => checker.check_listed(checker.calls.get(call)?, resource),
        AccessEvent::Shown { call, message, from } => {
            let call = checker.calls.get(call)?;
            Some(format!("{call} was shown message {message}, {}", checker.check_shown(call, *message, from)?))
        }
        // The anonymous sender stays until its namespace is deleted.
        AccessEvent::Emptied { namespace, stored_bytes } => (![0, DESTINATION_COST_BYTES].contains(stored_bytes))
            .then(|| format!("the empty namespace {namespace} still counts {stored_bytes} bytes against its quota")),
        _ => None,
    });
    calls.chain(seen).collect()
}

impl<'a> Checker<'a> {
    fn new(events: impl Iterator<Item = (Duration, &'a AccessEvent)>) -> Self {
        let mut checker = Self { states: vec![(Model::default(), 0)], ..Self::default() };
        let (mut changes, mut current, mut acked) = (Vec::new(), Model::default(), 0);
        for (at, event) in events {
            match event {
                AccessEvent::Changing { namespace, change } => {
                    changes.push((*namespace, change));
                    let mut next = current.clone();
                    next.apply(changes.len() as u64, namespace, change);
                    checker.states.push((next, u64::MAX));
                    if let Change::Create(resource) = change {
                        checker.created.insert((namespace, resource), u64::MAX);
                    }
                }
                // A retry may be rejected after the first copy was applied, such as that of a token that has expired.
                AccessEvent::Changed { is_applied: false, index } => checker.states.push((current.clone(), *index)),
                AccessEvent::Changed { is_applied: true, index } => {
                    acked = *index;
                    if let Some((state, since)) = checker.states.last_mut() {
                        (current, *since) = (state.clone(), *index);
                    }
                    if let Some((namespace, Change::Create(resource))) = changes.last() {
                        checker.created.insert((namespace, resource), *index);
                    }
                }
                &AccessEvent::Calling { call, credential, ref attempt, opened, applied } => {
                    let (namespace, change) = changes[credential as usize - 1];
                    let user = (namespace, change.credential_of().unwrap_or_default());
                    let expiry = if let Change::CreateToken(_, at) = change { *at } else { None };
                    let (expiry, returned) = (expiry.map(Duration::from_millis), None);
                    let new = Call { user, credential, expiry, attempt, opened, applied, acked, started: at, returned };
                    checker.calls.insert(call, new);
                }
                AccessEvent::Returned { call, verdict } => {
                    if let Some(call) = checker.calls.get_mut(call) {
                        call.returned = Some((verdict, at, checker.states.len()));
                    }
                }
                _ => {}
            }
        }
        let is_effective = |call: &Call<'_>| {
            // A connection may end, for example, after its command was admitted.
            !matches!(call.returned, Some((AccessOutcome::Denied, ..))) && checker.may_be_permitted(call)
        };
        checker.effective = checker.calls.iter().filter(|(_, call)| is_effective(call)).map(|(id, _)| *id).collect();
        checker
    }

    /// The states by which a server that had applied the log index `applied` may have judged a call.
    fn possible(&self, call: &Call<'_>, applied: u64) -> impl Iterator<Item = &Model> {
        let states = &self.states[..call.returned.map_or(self.states.len(), |(.., count)| count)];
        let oldest = states.iter().rposition(|(_, index)| *index <= applied).unwrap_or_default();
        states[oldest..].iter().map(|(state, _)| state)
    }

    fn may_be_permitted(&self, call: &Call<'_>) -> bool {
        let permits = |state: &Model| state.accepts(call.credential) && state.permits(call.user, call.attempt);
        call.expiry.is_none_or(|at| call.started < at + EXPIRY_TOLERANCE)
            && self.possible(call, call.applied).any(permits)
    }

    /// The calls in `namespace` that may have had an effect.
    fn effects_in(&self, namespace: &str) -> impl Iterator<Item = &Call<'a>> {
        self.effective.iter().map(|id| &self.calls[id]).filter(move |call| call.user.0 == namespace)
    }

    /// Says what is wrong with a call's outcome, if anything.
    fn check_outcome(&self, call: &Call<'_>) -> Option<String> {
        let ((outcome, returned_at, _), namespace) = (call.returned?, call.user.0);
        let mut since_opened = self.possible(call, call.opened);
        let problem = match (outcome, call.attempt) {
            (AccessOutcome::Denied, _) => {
                let mut current = self.possible(call, call.acked);
                current.all(|state| state.permits(call.user, call.attempt)).then_some("with every permission")
            }
            (AccessOutcome::Unauthenticated, _) => {
                let has_expired = call.expiry.is_some_and(|at| returned_at + EXPIRY_TOLERANCE > at);
                (!has_expired && since_opened.all(|state| state.accepts(call.credential)))
                    .then_some("with a valid credential")
            }
            (AccessOutcome::Limited, _) => {
                (!since_opened.any(|state| state.is_limited(namespace))).then_some("in a namespace without quotas")
            }
            (_, Attempt::UseForeign(_)) => Some("with the ids of another user"),
            // A closed producer has no name for which a permission could be missing.
            (AccessOutcome::Failed(reason), Attempt::Send { .. })
                if reason == "ProducerClosed" && call.user.1 != VICTIM =>
            {
                None
            }
            (_, Attempt::Stay(_)) if !self.may_be_permitted(call) => Some("more than a second after a revocation"),
            _ if !self.may_be_permitted(call) => Some("without a valid credential and every permission"),
            (AccessOutcome::Allowed, _) => None,
            (AccessOutcome::KeyTaken, _) => Some("although the user never used its idempotency key"),
            _ if call.user.1 == VICTIM => Some("although no other user may affect it"),
            (AccessOutcome::Missing, Attempt::Read(resource) | Attempt::Describe(resource)) => {
                let existed = self.created.get(&(namespace, resource)).is_some_and(|index| *index <= call.applied);
                let deletes =
                    |other: &Call<'_>| matches!(other.attempt, Attempt::Delete(deleted) if deleted == resource);
                (existed && !self.effects_in(namespace).any(deletes))
                    .then_some("although no one was allowed to delete it")
            }
            _ => None,
        };
        Some(format!("ended as {outcome:?} {}", problem?))
    }

    fn check_listed(&self, call: &Call<'_>, resource: &Resource) -> Option<String> {
        let (namespace, origin) = (call.user.0, Resource(resource.0, resource.1.trim_end_matches(".dlq").to_owned()));
        let creates = |other: &Call<'_>| match other.attempt {
            Attempt::Create(created) => *created == origin,
            Attempt::Subscribe(_, filter) => origin.0 == Kind::Topic && origin.1 == *filter,
            _ => false,
        };
        let was_created = self.created.keys().any(|key| *key == (namespace, &origin));
        if !was_created && !self.effects_in(namespace).any(creates) {
            return Some(format!("{call} listed {resource}, which no one in that namespace was allowed to create"));
        }
        let is_visible = self.possible(call, call.applied).any(|state| state.may(call.user, "monitor", resource));
        (!is_visible).then(|| format!("{call} listed {resource}, which the user may not see"))
    }

    /// Says why a call may not be shown a message, if so.
    fn check_shown(&self, call: &Call<'_>, message: u64, shown_from: &str) -> Option<String> {
        let (Attempt::Read(place) | Attempt::Consume(place)) = call.attempt else {
            return Some("although it reads nothing".to_owned());
        };
        let Some(send @ Call { attempt: Attempt::Send { from, to, .. }, .. }) = self.calls.get(&message) else {
            return Some("which no one sent".to_owned());
        };
        let problem = if !self.may_be_permitted(call) {
            "without the permission to read it"
        } else if send.user.0 != call.user.0 {
            "from another namespace"
        } else if !self.effective.contains(&message) {
            "although it was not permitted"
        } else if from != shown_from {
            "under another sender's name"
        } else if !self.reach(send, to).contains(place) && *to != Resource(place.0, EVERYONE.to_owned()) {
            "although no one was allowed to lead it there"
        } else {
            return None;
        };
        Some(format!("{problem}: {send}"))
    }

    /// The resources in which a message may end up, by permitted subscriptions, dead-lettering and redrives.
    fn reach(&self, send: &Call<'_>, to: &Resource) -> BTreeSet<Resource> {
        let (mut reached, mut pending) = (BTreeSet::new(), vec![to.clone()]);
        while let Some(place) = pending.pop() {
            if !reached.insert(place.clone()) {
                continue;
            }
            if place.0 == Kind::Queue && !place.1.ends_with(".dlq.dlq") {
                pending.push(Resource(Kind::Queue, format!("{}.dlq", place.1)));
            }
            for other in self.effects_in(send.user.0) {
                match other.attempt {
                    Attempt::Subscribe(subscriber, filter) if place.0 == Kind::Topic && matches(filter, &place.1) => {
                        // A subscription is suspended while it would show its maker what that user may not read.
                        let is_active = |state: &Model| {
                            state.may(other.user, "subscribe", &place) || !state.may(other.user, "consume", subscriber)
                        };
                        pending.extend(self.possible(send, send.applied).any(is_active).then(|| subscriber.clone()));
                    }
                    Attempt::DeadLetterTo(source, target) | Attempt::Redrive(source, target) if *source == place => {
                        pending.push(target.clone());
                    }
                    _ => {}
                }
            }
        }
        reached
    }
}
