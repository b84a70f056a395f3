//! Checks that ack-and-send is atomic: its results appear if and only if it acked the message, and so exactly once.
//!
//! Each call sends results of its own. A result that is delivered therefore proves that its call took effect, even if
//! the worker never learned the outcome.
//!
//! * Deduplicated: a message whose results appeared is not delivered again.
//! * Honest: the results of a rejected call never appear, and a requester gets the reply to its own request.
//! * Durable: if the call succeeded or one of its results appeared, all do.

use std::collections::{BTreeMap, BTreeSet};

use super::{Found, Guarantee, Jobs, Message};
use crate::history::{JobSource, Place};

pub(super) fn check(jobs: &Jobs<'_>, found: &mut Found) {
    let mut results: BTreeMap<u64, Vec<&Message<'_>>> = BTreeMap::new();
    for message in jobs.messages.values() {
        if let JobSource::AckAndSend(call) = message.sent.source {
            results.entry(call).or_default().push(message);
        }
    }
    let replies: BTreeSet<u64> = jobs.replies.iter().map(|(_, reply)| *reply).collect();
    let has_appeared = |result: &Message<'_>| !result.leases.is_empty() || replies.contains(&result.sent.id);
    let mut answered = BTreeSet::new();
    for (id, message) in &jobs.messages {
        for (index, lease) in message.leases.iter().enumerate() {
            let Some(action) = lease.settlement() else { continue };
            let Some(results) = results.get(&action.id) else { continue };
            answered.extend(results.iter().map(|result| (*id, result.sent.id)));
            let appeared = results.iter().find(|result| has_appeared(result)).map(|result| result.sent.id);
            if let Some(result) = appeared {
                if action.call.is_rejected {
                    let text = format!("the ack-and-send of {lease} was rejected, but its result {result} appeared");
                    found.push((Guarantee::Honest, text));
                }
                if let Some(next) = message.leases.get(index + 1) {
                    let text = format!("result {result} of {lease} appeared, but {next} followed");
                    found.push((Guarantee::Deduplicated, text));
                }
            }
            // A requester may have stopped waiting.
            let missing = results.iter().find(|result| result.sent.to != Place::Requester && !has_appeared(result));
            if let Some(result) = missing.filter(|_| jobs.is_complete && (action.call.is_done() || appeared.is_some()))
            {
                let text = format!("{lease} was acked, but its result {} never appeared", result.sent.id);
                found.push((Guarantee::Durable, text));
            }
        }
    }
    for (request, reply) in jobs.replies.iter().filter(|pair| !answered.contains(pair)) {
        found.push((Guarantee::Honest, format!("request {request} got message {reply}, which is not a reply to it")));
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::Script;
    use super::*;
    use crate::history::{CallOutcome, JobAction, JobEvent};

    /// An ack-and-send with two results, of which `appearing` are delivered. Returns the job too.
    fn stage(outcome: CallOutcome, appearing: usize) -> (Script, u64) {
        let mut script = Script::new(check);
        let job = script.send(Place::Jobs, |_| {});
        let (lease, call) = (script.deliver(job, |_| {}), script.next_id());
        script.write(JobEvent::Settling { call, lease, action: JobAction::AckAndSend });
        let results =
            [Place::Results, Place::Audit].map(|to| script.send(to, |it| it.source = JobSource::AckAndSend(call)));
        script.write(JobEvent::Returned { call, outcome });
        for result in &results[..appearing] {
            script.deliver(*result, |_| {});
        }
        (script, job)
    }

    #[test]
    fn results_appear_if_and_only_if_the_message_was_acked() {
        let rejected = || CallOutcome::Rejected(String::new());
        for (outcome, appearing, expected) in [
            (CallOutcome::Done, 2, None),
            (CallOutcome::Done, 0, Some("never appeared")),
            (CallOutcome::Unknown, 0, None),
            (CallOutcome::Unknown, 1, Some("never appeared")),
            (CallOutcome::Unknown, 2, None),
            (rejected(), 0, None),
            (rejected(), 2, Some("was rejected")),
        ] {
            stage(outcome, appearing).0.expect(expected);
        }
    }

    #[test]
    fn message_with_results_is_not_delivered_again() {
        for (appearing, expected) in [(0, None), (2, Some("followed"))] {
            let (mut script, job) = stage(CallOutcome::Unknown, appearing);
            script.deliver(job, |it| it.count = 2);
            script.expect(expected);
        }
    }

    #[test]
    fn reply_belongs_to_its_request() {
        let (mut script, job) = stage(CallOutcome::Done, 2);
        script.write(JobEvent::Replied { request: job, reply: job });
        script.expect(Some("not a reply"));
    }
}
