//! The guarantees as they apply to request/reply.
//!
//! * Deduplicated: a requester receives a reply at most once, however often it was sent.
//! * Honest: a reply belongs to its request, comes from the client that was asked and is unchanged. A reply inbox is
//!   reported missing or full only if it is. A request is not delivered after its deadline.
//! * Available: an accepted reply arrives in time while a quorum is reachable.
//!
//! The request itself is checked like any other send.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Guarantee;
use super::names::NameHistory;
use crate::history::{Entry, Exchange, History, Observation, RejectReason, SendKey};
use crate::plan::{Fault, Mix, Plan};

/// How long after its deadline a request may still be delivered, which allows for clocks that differ slightly.
const DEADLINE_SLACK: Duration = Duration::from_millis(500);

struct Request<'a> {
    to: &'a str,
    /// The requester has stopped waiting, or may have.
    finished: bool,
    timeout: Duration,
    /// The latest time at which its deadline passes, once that is known.
    deadline: Option<Duration>,
}

struct Reply<'a> {
    request: &'a SendKey,
    digest: u64,
    accepted: Option<Duration>,
    rejected: Option<&'a RejectReason>,
    /// A requester received this reply.
    received: bool,
}

struct Check<'a> {
    plan: &'a Plan,
    history: &'a History,
    names: NameHistory<'a>,
    requests: BTreeMap<&'a SendKey, Request<'a>>,
    replies: BTreeMap<&'a SendKey, Reply<'a>>,
    /// When each send was invoked.
    invoked: BTreeMap<&'a SendKey, Duration>,
    /// For each attachment, a time before which its server cannot have sent the next delivery. Unlike the time of
    /// arrival, it does not depend on how long the network or a paused client held a delivery back.
    served_after: BTreeMap<u64, Duration>,
    found: Vec<(Guarantee, String)>,
}

/// Returns the request/reply violations of `guarantee`.
pub(super) fn check(history: &History, plan: &Plan, guarantee: Guarantee) -> Vec<String> {
    if !history.entries.iter().any(|entry| matches!(entry.observation, Observation::Exchange(_))) {
        return Vec::new();
    }
    let (names, requests, replies) = (NameHistory::read(history), BTreeMap::new(), BTreeMap::new());
    let (invoked, served_after) = (BTreeMap::new(), BTreeMap::new());
    let mut check = Check { plan, history, names, requests, replies, invoked, served_after, found: Vec::new() };
    for (order, entry) in history.entries.iter().enumerate() {
        check.read(order, entry);
    }
    let found = check.found.into_iter().filter(|(broken, _)| *broken == guarantee);
    found.map(|(_, text)| text).collect()
}

impl<'a> Check<'a> {
    fn report(&mut self, guarantee: Guarantee, text: String) {
        self.found.push((guarantee, text));
    }

    fn read(&mut self, order: usize, entry: &'a Entry) {
        let seen = match &entry.observation {
            Observation::Exchange(seen) => seen,
            Observation::Rejected { send, .. } | Observation::Unknown { send } => return self.end(send),
            Observation::Invoked { send, .. } => {
                self.invoked.insert(send, entry.at);
                return;
            }
            Observation::Attaching { session, .. } => {
                self.served_after.insert(*session, entry.at);
                return;
            }
            Observation::Delivered { session, send: Some(send), .. } => return self.verify_delivery(*session, send),
            _ => return,
        };
        match seen {
            Exchange::Requested { send, to, http, timeout, .. } => {
                // Over HTTP the wait starts when the server reads the request, which may be much later.
                let deadline = (!http).then(|| entry.at + *timeout);
                self.requests.insert(send, Request { to, finished: *http, timeout: *timeout, deadline });
                self.invoked.insert(send, entry.at);
            }
            Exchange::Replied { send, from, reply, digest } => {
                self.end(send);
                self.verify_reply(send, from, reply.as_ref(), *digest);
            }
            Exchange::TimedOut { send } => {
                if let Some(request) = self.requests.get_mut(send) {
                    request.deadline.get_or_insert(entry.at + request.timeout);
                }
                self.end(send);
                self.verify_timeout(send, entry);
            }
            Exchange::Replying { send, reply, digest } => {
                let reply_to =
                    Reply { request: send, digest: *digest, accepted: None, rejected: None, received: false };
                self.replies.insert(reply, reply_to);
            }
            Exchange::ReplyAccepted { reply } => {
                if let Some(reply) = self.replies.get_mut(reply) {
                    reply.accepted = Some(entry.at);
                }
            }
            Exchange::ReplyRejected { reply, reason: why } => self.verify_rejection(order, reply, why),
            Exchange::ReplyUnknown { .. } => {}
        }
    }

    fn end(&mut self, send: &SendKey) {
        if let Some(request) = self.requests.get_mut(send) {
            request.finished = true;
        }
    }

    /// Checks that a request was not sent to a consumer after its deadline.
    fn verify_delivery(&mut self, session: u64, send: &SendKey) {
        let served_after = self.served_after.entry(session).or_default();
        *served_after = (*served_after).max(self.invoked.get(send).copied().unwrap_or_default());
        let served_after = *served_after;
        let Some(deadline) = self.requests.get(send).and_then(|request| request.deadline) else { return };
        // Deadlines follow the servers' clocks, so they are only as good as those.
        let has_wrong_clocks = self.plan.faults.iter().any(|interval| matches!(interval.fault, Fault::Clock(_)));
        if served_after > deadline + DEADLINE_SLACK && !has_wrong_clocks {
            let (deadline, served) = (deadline.as_secs_f64(), served_after.as_secs_f64());
            let text = format!(
                "request {send} had its deadline at {deadline:.3} s, but was sent to attachment {session} after \
                 {served:.3} s"
            );
            self.report(Guarantee::Honest, text);
        }
    }

    /// Checks that a received reply was sent for this request.
    fn verify_reply(&mut self, send: &SendKey, from: &str, key: Option<&SendKey>, digest: u64) {
        let asked = self.requests.get(send).map_or("unknown", |request| request.to);
        let Some((key, reply)) = key.and_then(|key| Some((key, self.replies.get_mut(key)?))) else {
            return self.report(Guarantee::Honest, format!("{send} received a reply from {from} that was never sent"));
        };
        let (request, rejected, is_changed) = (reply.request, reply.rejected, reply.digest != digest);
        let again = std::mem::replace(&mut reply.received, true);
        if again {
            self.report(Guarantee::Deduplicated, format!("reply {key} was received twice, the second time by {send}"));
        }
        if request != send {
            self.report(Guarantee::Honest, format!("{send} received {key}, which is the reply to {request}"));
        }
        if from != asked || key.sender != asked {
            self.report(Guarantee::Honest, format!("{send} was sent to {asked}, but received {key} from {from}"));
        }
        if is_changed {
            self.report(Guarantee::Honest, format!("{send} received {key} with a different payload"));
        }
        if let Some(why) = rejected {
            self.report(Guarantee::Honest, format!("{key} was rejected ({why:?}), but {send} received it anyway"));
        }
    }

    /// Checks a rejected reply. The reply inbox exists while the requester waits, and receives only replies.
    fn verify_rejection(&mut self, order: usize, key: &'a SendKey, why: &'a RejectReason) {
        let Some(reply) = self.replies.get_mut(key) else { return };
        reply.rejected = Some(why);
        let (request, given) = (reply.request, reply.received);
        let requester = &request.sender;
        let problem = match why {
            RejectReason::NoSuchClient => {
                let waits = self.requests.get(request).is_some_and(|request| !request.finished);
                waits.then(|| format!("no such client, but {requester} is still waiting for it"))
            }
            RejectReason::InboxFull => {
                let sent = self.replies.values().filter(|reply| reply.request.sender == *requester).count() as u64;
                let quota = self.plan.mix.lowest_inbox_quota();
                let few = sent <= quota && self.plan.mix.inbox_bytes == Mix::default().inbox_bytes;
                few.then(|| format!("inbox full, but {requester} was sent {sent} replies and the quota is {quota}"))
            }
            RejectReason::ProducerClosed => {
                let ended = self.names.may_have_ended(&key.sender, order);
                (!ended).then(|| format!("producer closed, but {} was never deregistered", key.sender))
            }
            RejectReason::NotSent => None,
            RejectReason::KeyUnusable => Some("unusable idempotency key, but it has none".to_owned()),
            RejectReason::Other(other) => Some(format!("unexpected error: {other}")),
        };
        if let Some(problem) = problem {
            self.report(Guarantee::Honest, format!("reply {key} to {request} was rejected: {problem}"));
        }
        if given {
            self.report(Guarantee::Honest, format!("{request} received {key}, but it was rejected ({why:?}) anyway"));
        }
    }

    /// Checks that a request did not time out although an accepted reply had time to arrive.
    fn verify_timeout(&mut self, send: &SendKey, entry: &Entry) {
        let accepted = self.replies.iter().filter(|(_, reply)| reply.request == send);
        let Some((key, from)) =
            accepted.filter_map(|(key, reply)| Some((*key, reply.accepted?))).min_by_key(|(_, at)| *at)
        else {
            return;
        };
        let stages = &self.history.stages;
        let in_service =
            stages.iter().enumerate().filter(|(_, (_, stage))| stage.is_service()).map(|(n, (started, _))| {
                let ended = stages.get(n + 1).map_or(Duration::MAX, |(at, _)| *at);
                (*started..ended, Duration::from(self.plan.service_timeout))
            });
        let quiet = self.plan.healthy_periods(&entry.process.client).into_iter();
        let quiet = quiet.map(|time| (time, Duration::from(self.plan.stall_timeout)));
        let had = |time: &std::ops::Range<Duration>| entry.at.min(time.end).saturating_sub(from.max(time.start));
        let long = in_service.chain(quiet).map(|(time, bound)| (had(&time), bound)).find(|(had, bound)| had > bound);
        if let Some((had, _)) = long {
            let (at, had) = (from.as_secs_f64(), had.as_secs_f64());
            let text = format!(
                "{send} timed out, although reply {key} was accepted at {at:.3} s and had {had:.3} s \
                     to arrive while a quorum was reachable"
            );
            self.report(Guarantee::Available, text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::*;
    use super::*;
    use crate::scenario::Stage;

    const PLAN: &str = "duration 30s\nclients 2\nservice-timeout 5s\nstall-timeout 8s";

    fn found(guarantee: Guarantee, plan: &str, ops: Vec<Observation>) -> Vec<String> {
        check(&complete([vec![registered()], ops].concat()), &plan.parse().unwrap(), guarantee)
    }

    fn passes(ops: Vec<Observation>) {
        for guarantee in Guarantee::ALL {
            assert_eq!(found(guarantee, PLAN, ops.clone()), Vec::<String>::new());
        }
    }

    fn assert_violation(ops: Vec<Observation>, guarantee: Guarantee, expected: &str) {
        let violations = found(guarantee, PLAN, ops);
        assert!(violations.iter().any(|text| text.contains(expected)), "{violations:?}");
    }

    fn reply_key(sequence: u64) -> SendKey {
        SendKey { sender: "client2".into(), producer: 2, sequence }
    }

    fn asked(sequence: u64) -> Observation {
        Observation::Exchange(Exchange::Requested {
            send: key(sequence),
            to: "client2".into(),
            digest: sequence,
            http: false,
            timeout: Duration::from_secs(1),
        })
    }

    /// `client2` sends reply `reply` to request `sequence`.
    fn replying(sequence: u64, reply: u64) -> Observation {
        Observation::Exchange(Exchange::Replying { send: key(sequence), reply: reply_key(reply), digest: 10 + reply })
    }

    fn replied(sequence: u64, reply: u64) -> Observation {
        let (from, digest) = ("client2".into(), 10 + reply);
        Observation::Exchange(Exchange::Replied { send: key(sequence), from, reply: Some(reply_key(reply)), digest })
    }

    fn accepted(reply: u64) -> Observation {
        Observation::Exchange(Exchange::ReplyAccepted { reply: reply_key(reply) })
    }

    fn rejected(reply: u64, why: RejectReason) -> Observation {
        Observation::Exchange(Exchange::ReplyRejected { reply: reply_key(reply), reason: why })
    }

    fn not_replied(sequence: u64) -> Observation {
        Observation::Exchange(Exchange::TimedOut { send: key(sequence) })
    }

    #[test]
    fn reply_matches_its_request_and_responder() {
        passes(vec![asked(1), replying(1, 1), replied(1, 1), accepted(1), asked(2), replying(2, 2), replied(2, 2)]);
        assert_violation(vec![asked(1), replied(1, 1)], Guarantee::Honest, "that was never sent");
        let earlier = vec![asked(1), replying(1, 1), not_replied(1), asked(2), replied(2, 1)];
        assert_violation(earlier, Guarantee::Honest, "which is the reply to client1.1.1");
        let with = |change: fn(&mut String, &mut u64)| {
            let mut reply = replied(1, 1);
            if let Observation::Exchange(Exchange::Replied { from, digest, .. }) = &mut reply {
                change(from, digest);
            }
            vec![asked(1), replying(1, 1), reply]
        };
        assert_violation(with(|from, _| *from = "client3".into()), Guarantee::Honest, "sent to client2, but received");
        assert_violation(with(|_, digest| *digest = 9), Guarantee::Honest, "different payload");
    }

    #[test]
    fn request_is_not_delivered_after_its_deadline() {
        let broken = |ops: Vec<(u64, Observation)>| {
            let (times, ops): (Vec<u64>, Vec<Observation>) = ops.into_iter().unzip();
            let mut history = complete(ops);
            history.entries.iter_mut().zip(times).for_each(|(entry, at)| entry.at = Duration::from_secs(at));
            check(&history, &PLAN.parse().unwrap(), Guarantee::Honest).len()
        };
        assert_eq!(broken(vec![(0, asked(1)), (2, attaching(1)), (2, delivered(1, 1, 1))]), 1);
        assert_eq!(broken(vec![(0, asked(1)), (1, attaching(1)), (9, delivered(1, 1, 1))]), 0, "a slow network");
        // The request was stored late, behind a message that was sent after its deadline.
        let late =
            [(0, attaching(1)), (0, asked(1)), (2, invoked(2)), (2, delivered(1, 1, 2)), (2, delivered(1, 2, 1))];
        assert_eq!(broken(late.to_vec()), 1);
    }

    #[test]
    fn reply_is_received_once() {
        // A replier may send two different replies.
        passes(vec![asked(1), replying(1, 1), accepted(1), replying(1, 2), accepted(2), replied(1, 1)]);
        let twice = vec![asked(1), replying(1, 1), replied(1, 1), asked(2), replied(2, 1)];
        assert_violation(twice, Guarantee::Deduplicated, "received twice, the second time by client1.1.2");
    }

    #[test]
    fn rejected_reply_needs_a_reason_and_is_not_received() {
        let rejection = |why| vec![asked(1), replying(1, 1), rejected(1, why)];
        assert_violation(rejection(RejectReason::NoSuchClient), Guarantee::Honest, "client1 is still waiting for it");
        passes(vec![asked(1), replying(1, 1), not_replied(1), rejected(1, RejectReason::NoSuchClient)]);
        assert_violation(rejection(RejectReason::InboxFull), Guarantee::Honest, "was sent 1 replies and the quota is");
        let small = vec![asked(1), replying(1, 1), replying(1, 2), rejected(2, RejectReason::InboxFull)];
        assert!(found(Guarantee::Honest, "inbox-messages 1", small.clone()).is_empty());
        assert_eq!(found(Guarantee::Honest, "inbox-messages 2", small).len(), 1);
        assert_violation(rejection(RejectReason::ProducerClosed), Guarantee::Honest, "client2 was never deregistered");
        passes([vec![deregistering(None)], rejection(RejectReason::ProducerClosed)].concat());
        assert_violation(
            rejection(RejectReason::Other("some error".into())),
            Guarantee::Honest,
            "unexpected error: some error",
        );
        let expected = "anyway";
        assert_violation([rejection(RejectReason::NotSent), vec![replied(1, 1)]].concat(), Guarantee::Honest, expected);
        assert_violation(
            vec![asked(1), replying(1, 1), replied(1, 1), rejected(1, RejectReason::NotSent)],
            Guarantee::Honest,
            expected,
        );
    }

    #[test]
    fn accepted_reply_arrives_in_time() {
        let silent = |plan: &str, stages: &[(u64, Stage)], accepted_at, over_at| {
            let mut history = complete(vec![asked(1), replying(1, 1), accepted(1), not_replied(1)]);
            let times = [1, 1, accepted_at, over_at].map(Duration::from_secs);
            history.entries.iter_mut().zip(times).for_each(|(entry, at)| entry.at = at);
            history.stages = stages.iter().map(|(at, stage)| (Duration::from_secs(*at), *stage)).collect();
            check(&history, &format!("{PLAN}\n{plan}").parse().unwrap(), Guarantee::Available)
        };
        assert!(silent("", &[], 2, 10).is_empty());
        assert!(silent("", &[], 2, 11)[0].contains("had 9.000 s to arrive"));
        assert!(silent("at 5s for 1s power-cut", &[], 2, 11).is_empty());
        let stages = [(30, Stage::Heal), (40, Stage::Service), (60, Stage::Stop)];
        assert!(silent("", &stages, 41, 46).is_empty());
        assert!(silent("", &stages, 41, 47)[0].contains("had 6.000 s to arrive"));
        passes(vec![asked(1), not_replied(1)]);
    }

    #[test]
    fn a_request_is_a_send_like_others() {
        let plan: Plan = PLAN.parse().unwrap();
        let broken = |guarantee: Guarantee, ops: Vec<Observation>| guarantee.check(&complete(ops), &plan).len();
        let there =
            |ops: &[Observation]| [vec![registering(), registered(), attaching(1), attached(1)], ops.to_vec()].concat();
        // An accepted request must be delivered if it has the time. A request with an unknown outcome need not be.
        let mut undelivered = complete(there(&[asked(1), not_replied(1)]));
        assert_eq!(Guarantee::Durable.check(&undelivered, &plan).len(), 0);
        undelivered.stages.push((Duration::ZERO, Stage::Service));
        assert_eq!(Guarantee::Durable.check(&undelivered, &plan).len(), 1);
        assert_eq!(broken(Guarantee::Durable, there(&[asked(1), delivered(1, 1, 1), not_replied(1)])), 0);
        assert_eq!(broken(Guarantee::Durable, there(&[asked(1), Observation::Unknown { send: key(1) }])), 0);
        let rejected = Observation::Rejected { send: key(1), reason: RejectReason::InboxFull };
        assert_eq!(broken(Guarantee::Honest, there(&[asked(1), rejected, delivered(1, 1, 1)])), 2);
    }
}
