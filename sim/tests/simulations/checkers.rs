//! The history checkers reject a passing history once it is corrupted.

use std::sync::OnceLock;
use std::time::Duration;

use restante_broker::Ruling;
use restante_proto::queue::Nack;
use restante_proto::security::auth::{AuthFailure, Credentials};
use restante_proto::{ErrorCode, Offset, SendOutcome, SendRejection};
use restante_sim::checkers::check;
use restante_sim::history::Observation::{Called, Receipt, Returned};
use restante_sim::history::{
    Action, Decided, DeliveryId, Failure, Health, History, Known, Observation, Outcome, Received, Reply, Settle,
    Source, Stage,
};
use restante_sim::plan::Plan;
use serde_json::json;

use crate::support::passes;

const PLAN: &str = "servers a\ntick 5ms\noperations 400\nprotocols library http\n\
                    features queues topics retention batches ordering receipts requests retries ack-and-send queries users\n";

/// Each corruption is tried at this many places of a history, because not all of them contradict something.
const TRIES: usize = 20;

/// A seed emphasizes some operations, so it takes a few to have them all. Each runs only once a test needs it.
static RUNS: [OnceLock<(Plan, History)>; 16] = [const { OnceLock::new() }; _];

fn run_of(seed: usize) -> &'static (Plan, History) {
    let text = format!("seed {seed}\n{PLAN}");
    RUNS[seed].get_or_init(|| (text.parse().expect("a plan"), passes(&text).history))
}

/// Asserts that `corrupt`, which returns `None` where it does not apply, makes some entry violate `rule`.
#[track_caller]
fn rejects(rule: &str, corrupt: impl Fn(&mut Observation) -> Option<()>) {
    let is_rejected = (0..RUNS.len()).map(run_of).any(|(plan, history)| {
        let places = (0..history.entries.len())
            .rev()
            .filter(|index| corrupt(&mut history.entries[*index].observation.clone()).is_some());
        let places = Vec::from_iter(places);
        places.iter().step_by(places.len() / TRIES + 1).any(|index| {
            let mut history = history.clone();
            corrupt(&mut history.entries[*index].observation);
            check(&history, plan)
                .iter()
                .any(|it| it.text.starts_with(rule) && it.at.is_some() && !it.subjects.is_empty())
        })
    });
    assert!(is_rejected, "no checker reports that {rule}");
}

/// Like [`rejects`], for the part of an entry that `$select` returns, if it matches a pattern.
macro_rules! rejects {
    ($rule:literal, $select:ident, $pattern:pat => $corruption:expr) => {
        rejects($rule, |observation| {
            let $pattern = $select(observation)? else { return None };
            $corruption;
            Some(())
        })
    };
}

fn action(observation: &mut Observation) -> Option<&mut Action> {
    if let Called(call) = observation { Some(&mut call.action) } else { None }
}

fn outcome(observation: &mut Observation) -> Option<&mut Outcome> {
    if let Returned(_, outcome) = observation { Some(outcome) } else { None }
}

fn received(observation: &mut Observation) -> Option<&mut Received> {
    if let Observation::Received(_, received) = observation { Some(received) } else { None }
}

fn rejection(code: &str) -> Outcome {
    Err(Failure::Rejected(Known::<ErrorCode>::partly(json!(code))))
}

/// An entry that no checker reads.
const BLANK: Observation = Observation::Finished(Stage::Faults);

#[test]
fn send_reaches_the_log_unchanged() {
    rejects!("a send in the log is not", action, Action::Send { messages, .. } => messages[0].options.ttl_ms += 1);
    rejects!("a send has an outcome but", action, Action::Send { messages, .. } => messages[0].headers.pop()?);
    rejects!("a request does not expire", action, Action::Request { timeout_ms, .. } => *timeout_ms += 60_000);
}

#[test]
fn ack_and_send_has_all_of_its_results() {
    rejects!("a send in the log is not", action, Action::Settle { settle: Settle::AckAndSend { results, .. }, .. } => results.pop()?);
}

#[test]
fn producer_order_is_preserved() {
    rejects!("a send was stored after a later one", action, Action::Send { messages, .. } => messages.get_mut(..2)?.reverse());
    rejects!("the messages of a producer arrived", action, Action::Send { messages, .. } => messages.get_mut(..2)?.reverse());
}

#[test]
fn results_are_those_of_the_model() {
    let accepted = Known::exactly(&SendOutcome::Accepted(Offset(0)));
    rejects!("the outcome of a send is not", outcome, Ok(Reply::Sent(all)) => all[0] = Ok(accepted.clone().into()));
    rejects!("a result is not", outcome, Ok(Reply::Operated(it)) => *it = Known::partly(json!("TokenCreated")));
    rejects!("a delivery receipt is", Some, Receipt(_, it) => it.expired += 1);
    rejects!("an answer is not", outcome, Ok(Reply::Answer(_, messages)) => messages.pop()?);
    rejects!("a status has", outcome, Ok(Reply::Status(it)) => *it = Known::partly(json!({ "applied_index": 1, "clients": 9 })));
}

#[test]
fn failed_call_has_no_effect() {
    rejects!("a send was stored although", outcome, it @ Ok(Reply::Sent(_)) => *it = rejection("Busy"));
    rejects!("an operation took effect", outcome, it @ Ok(Reply::Operated(_)) => *it = rejection("Busy"));
}

#[test]
fn failure_needs_a_cause() {
    rejects!("a rejection is not", outcome, it @ Err(_) => *it = rejection("LastServer"));
    rejects!("an outcome is unknown", outcome, Err(it) => *it = Failure::Unknown(String::new()));
    rejects!("a call was turned away", outcome, Err(it) => *it = Failure::Unavailable(String::new()));
    rejects!("a handle ended", outcome, Err(it) => *it = Failure::Closed(String::new()));
    rejects!("valid arguments", outcome, Err(it) => *it = Failure::Invalid(String::new()));
}

#[test]
fn command_needs_a_call() {
    rejects!("an operation in the log", action, it @ Action::Operate(_) => *it = Action::Status);
    rejects!("a consumer in the log", action, Action::Consume(Source::Inbox { prefetch, .. }) => *prefetch += 1);
    rejects!("a handle ended", action, it @ Action::Close(..) => *it = Action::Status);
    rejects!("a message was acked", action, Action::Settle { settle, .. } => *settle = Settle::Nack(Nack::Release));
    rejects!("a lease was settled", action, Action::Settle { settle, .. } => *settle = Settle::Extend(Some(7)));
}

#[test]
fn delivery_has_the_content_and_marks_of_the_model() {
    rejects!("a delivery differs", received, Received::Message(_, it) => it.payload.clear());
    rejects!("a delivery differs", received, Received::Message(_, it) => it.metadata = Known::partly(json!({ "redelivered": true })));
}

#[test]
fn delivery_reports_the_gap_of_the_model() {
    let gap = json!({ "history": { "missed": 999 } });
    rejects!("a delivery misstates a gap", received, Received::Message(_, it) => it.metadata = Known::partly(gap.clone()));
}

#[test]
fn consumer_gets_only_what_it_holds() {
    rejects!("a consumer got a message twice", received, Received::Message(DeliveryId::Offset { offset, .. }, _) => offset.0 -= 1);
    rejects!("a consumer got a message that", received, Received::Message(DeliveryId::Offset { offset, .. }, _) => offset.0 += 999);
    rejects!("a consumer got a lease that", received, Received::Message(DeliveryId::Lease(_, tag), _) => tag.0 += 999);
}

#[test]
fn consumer_skips_nothing() {
    rejects!("a consumer skipped a pending", Some, it @ Observation::Received(..) => *it = BLANK);
}

#[test]
fn reader_is_told_exactly_what_it_missed() {
    fn published(observation: &mut Observation) -> Option<&mut Received> {
        received(observation).filter(|it| matches!(it, Received::Message(DeliveryId::Offset { .. }, it) if it.metadata.pattern()["topic"].is_string()))
    }
    rejects!("a reader skipped", published, Received::Message(DeliveryId::Offset { offset, .. }, _) => offset.0 += 1);
    rejects!("a reader was told", published, it @ Received::Message(..) => *it = Received::Missed(999));
}

#[test]
fn presence_is_not_invented() {
    rejects!("a change of presence", received, Received::Presence(it) => *it = Known::partly(json!({ "index": 0 })));
}

#[test]
fn success_needs_a_login_and_denial_a_missing_permission() {
    let stranger = || Some(Credentials::Token(restante_proto::security::auth::Secret::token([7; 32])));
    let denied = Known::exactly(&SendOutcome::Rejected(SendRejection::PermissionDenied));
    rejects!("a user was served without", action, Action::Connect(connect) => connect.credentials = stranger());
    rejects!("a send was denied", outcome, Ok(Reply::Sent(all)) => all[0] = Ok(denied.clone().into()));
    rejects!("a rejection is not", outcome, it @ Ok(Reply::Answer(..)) => *it = rejection("PermissionDenied"));
    rejects!("a rejection is not", outcome, it @ Ok(Reply::Answer(..)) => *it = rejection("Unauthenticated"));
}

/// Asserts that the first history violates `rule` once `corrupt` has changed its decisions.
#[track_caller]
fn rejects_decisions(rule: &str, corrupt: impl Fn(&mut Vec<Decided>)) {
    let (plan, mut history) = run_of(0).clone();
    corrupt(&mut history.decisions);
    assert!(check(&history, &plan).iter().any(|it| it.text.starts_with(rule)), "no checker reports that {rule}");
}

#[test]
fn decision_is_that_of_the_model() {
    let refusal = |failure| Some(ErrorCode::Unauthenticated(failure));
    let login = |failure| Ruling::Login { token: None, since: 0, refusal: refusal(failure) };
    for (rule, ruling) in [
        ("a login was refused", login(AuthFailure::Revoked)),
        ("a login was refused", login(AuthFailure::Throttled { retry_after_ms: 1 })),
        ("a valid login was revoked", Ruling::Revoked { since: 0, reason: ErrorCode::NoLeader }),
        ("a revocation has no cause", Ruling::Revoked { since: u64::MAX, reason: ErrorCode::PermissionsChanged }),
        ("a rate is not the namespace's", Ruling::Rate { limit: 5, admitted: 0 }),
        ("a connection was refused below", Ruling::TooManyConnections(1)),
    ] {
        rejects_decisions(rule, |all| all.last_mut().expect("a decision").decision.ruling = ruling.clone());
    }
    rejects_decisions("a gate goes by a wrong clock", |all| all[0].decision.now.0 += 60_000);
}

#[test]
fn success_and_denial_need_a_decision() {
    rejects_decisions("a call was served without", |all| all.retain(|it| it.decision.ruling != Ruling::Admitted));
    rejects_decisions("a rejection is not", |all| all.retain(Decided::is_consent));
}

#[test]
fn due_timer_and_pending_message_are_not_left_waiting() {
    let (plan, history) = run_of(0);
    let mut stalled = History { health: Health::default(), ..history.clone() };
    stalled.entries.retain(|entry| !matches!(entry.observation, Observation::Received(..)));
    stalled.entries.last_mut().expect("the run has entries").at += Duration::from_hours(48);
    let violations = check(&stalled, plan);
    for what in ["a timer", "a message of an inbox"] {
        assert!(
            violations.iter().any(|it| it.text.starts_with(&format!("nothing explains the wait for {what}"))),
            "{what}"
        );
    }
}

#[test]
fn limits_spare_the_modest_tenant_and_whatever_frees_space() {
    for features in ["", "users"] {
        let text =
            format!("servers a\ntick 5ms\nduration 1s\noperations 0\nfeatures greedy-tenant ack-and-send {features}");
        let plan = text.parse().expect("a plan");
        let mut history = passes(&text).history;
        for result in history.entries.iter_mut().filter_map(|entry| outcome(&mut entry.observation)) {
            *result = rejection("ShareExceeded");
        }
        let violations = check(&history, &plan);
        for rule in ["a greedy tenant has used up", "a full tenant cannot free", "a full tenant cannot be deleted"] {
            assert!(violations.iter().any(|it| it.text.starts_with(rule)), "no checker reports that {rule}");
        }
    }
}
