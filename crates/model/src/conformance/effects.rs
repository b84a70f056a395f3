//! Compares the effects of an entry, in the `Debug` form in which servers report them.
//!
//! Every effect is compared. A run counts as its single messages, and the wording of errors is ignored. The effects in
//! [`UNORDERED`] may come anywhere in their entry; all others must come in the model's order. `JobsEnded`
//! may name more jobs than have ended, but must name all of those. `Stopped` and `Resumed` are inputs of the model.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use restante_proto::messaging::sharing::Address;
use restante_proto::security::auth::{Actor, Claims, Subject, UserKind};
use restante_proto::storage::batch::BatchHeader;
use restante_proto::{Id, MessageId, NamespaceId, Offset, Origin, SendAck};
use restante_state::{self as actual, Effect, Principal};

use crate::rules::kept::is_loss;
use crate::{
    BatchOutcome, Cause, Delayed, Destination, Ending, Event, Message, Model, Owner, Place, Removal, Response, Step,
    Stop, Tracked, Work, WorkReport, WorkReports,
};

/// Stands for one of the jobs that a `JobsEnded` effect must name.
const JOB_ENDED: &str = "JobEnded";

/// Effects that carry their own position, such as an offset, or whose order no client can observe.
const UNORDERED: [&str; 7] =
    [JOB_ENDED, "Appended", "Withdrawn", "DeliveryReceipt", "LeasesExpired", "ProducerClosed", "Changed"];

/// The effects that report work which spans entries.
const WORK: [&str; 2] = ["Stopped", "Resumed"];

/// The first difference between the effects of the state machine and those of the model.
#[derive(Debug, Clone)]
pub struct Mismatch {
    /// The index of the entry.
    pub index: u64,
    /// The model's effect, or `None` if the actual one is surplus.
    pub expected: Option<String>,
    /// The state machine's effect, or `None` if it is missing.
    pub actual: Option<String>,
    /// What the model was applying.
    pub cause: Option<Cause>,
    /// The message concerned, if one is known.
    pub message: Option<Arc<Message>>,
    /// The destination concerned, if one is known.
    pub place: Option<Place>,
    /// All that the model did in the entry.
    pub steps: Vec<Step>,
    /// Whether it breaks P12: the state machine lacks, skips or removes a copy that the model keeps, or a gap goes unreported.
    pub is_loss: bool,
}

impl Mismatch {
    fn of_rule(
        index: u64,
        expected: Option<String>,
        actual: Option<String>,
        steps: Vec<Step>,
        is_loss: bool,
    ) -> Box<Self> {
        Box::new(Self { index, expected, actual, cause: None, message: None, place: None, steps, is_loss })
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "entry {} differs from the model", self.index)?;
        self.message.iter().try_for_each(|message| write!(f, " for {message}"))?;
        self.place.iter().try_for_each(|place| write!(f, " in {place}"))?;
        self.cause.iter().try_for_each(|cause| write!(f, "\n  during: {cause}"))?;
        let [expected, actual] = [&self.expected, &self.actual].map(|effect| effect.as_deref().unwrap_or("nothing"));
        write!(f, "\n  model:  {expected}\n  actual: {actual}")
    }
}

/// An effect that the model predicts.
struct Predicted<'a> {
    text: String,
    step: &'a Step,
    event: Option<&'a Event>,
}

/// Applies an entry to the model, and compares the result with the `Debug` forms of the state machine's effects.
///
/// # Errors
/// The first difference. The model has applied the entry nevertheless.
pub fn follow(model: &mut Model, index: u64, entry: &Bytes, effects: &[String]) -> Result<Vec<Step>, Box<Mismatch>> {
    let before = model.destinations.clone();
    let reports = WorkReports { stopped: work_reports(effects, "Stopped"), resumed: work_reports(effects, "Resumed") };
    let (steps, broken_rule) = model.apply_reported(index, entry, reports);
    if let Some(rule) = broken_rule {
        let reports = Vec::from_iter(effects.iter().filter(|it| WORK.contains(&kind(it))).map(String::as_str));
        let expected = Some(rule.to_owned());
        let actual = Some(format!("the reports [{}]", reports.join(", ")));
        return Err(Mismatch::of_rule(index, expected, actual, steps, is_loss(rule)));
    }
    if let Some((expected, actual)) = different_skips(&steps, effects) {
        return Err(Mismatch::of_rule(index, Some(expected), Some(actual), steps, true));
    }
    // The jobs of a queue that an earlier entry has deleted ended then, even if some were still scheduled.
    let was_deleted = |id: Id| !before.contains_key(&id) && model.id_base.strip(id).index() < index;
    let has_ended = |event: &Event| matches!(event, Event::Unscheduled { delayed, .. } if delayed.destination.is_some_and(was_deleted));
    let predicted = Vec::from_iter(steps.iter().flat_map(predict).filter(|it| !it.event.is_some_and(has_ended)));
    let others = effects.iter().filter(|effect| !["TargetSkipped", "JobsEnded"].contains(&kind(effect)));
    let others = others.filter(|effect| !WORK.contains(&kind(effect)));
    let mut reported = Vec::from_iter(others.flat_map(|effect| single_effects(effect)).map(without_wording));
    let ranges = ended_ranges(effects);
    let ended = steps.iter().flat_map(|step| &step.events).filter(|event| !has_ended(event)).filter_map(ended_job);
    reported.extend(ended.filter(|id| ranges.iter().any(|range| range.contains(&id.0))).map(describe_end));
    let Some((expected, actual)) = first_difference(&predicted, &reported) else { return Ok(steps) };
    let events = || expected.iter().flat_map(|it| it.event.into_iter().chain(&it.step.events));
    let effect = expected.map(|it| &it.text).or(actual).map_or("", String::as_str);
    let id = ["registration: Id(", "queue: Id(", " id: Id("].iter().find_map(|label| number(effect, label)).map(Id);
    let named = Vec::from_iter([&model.destinations, &before].into_iter().filter_map(|all| all.get(&id?)));
    let message = match id.and(number(effect, " offset: Offset(")) {
        Some(offset) => named.iter().find_map(|it| Some(&it.messages.get(&Offset(offset))?.message)),
        None => events().find_map(Event::message),
    };
    Err(Box::new(Mismatch {
        index,
        expected: expected.map(|it| it.text.clone()),
        actual: actual.cloned(),
        cause: expected.map(|it| it.step.cause.clone()),
        message: expected.and_then(|it| it.event?.message()).or(message).cloned(),
        place: named.first().copied().map(Destination::place).or_else(|| events().find_map(Event::place).cloned()),
        steps: steps.clone(),
        is_loss: expected.is_some_and(|it| kind(&it.text) == "Appended" && actual.is_none())
            || (expected.is_none() && actual.is_some_and(|it| kind(it) == "Withdrawn")),
    }))
}

/// Describes the first inbox or queue for which the state machine has skipped more messages than the model.
fn different_skips(steps: &[Step], effects: &[String]) -> Option<(String, String)> {
    let mut skipped = BTreeMap::<&str, u64>::new();
    for effect in effects.iter().filter(|effect| kind(effect) == "TargetSkipped") {
        *skipped.entry(effect.split_once(", is_offline")?.0).or_default() +=
            number(effect.rsplit_once(", ")?.1, "messages: ")?;
    }
    skipped.into_iter().find_map(|(target, actual)| {
        let is_same = |event: &&Event| {
            let Event::Skipped { place: Place { namespace, address, .. }, .. } = event else { return false };
            let is_queue = matches!(address, Address::Queue(_));
            let name = address.name().expect("an inbox or a queue has a name");
            target == format!("TargetSkipped {{ namespace: {namespace:?}, name: {name:?}, is_queue: {is_queue}")
        };
        let expected = steps.iter().flat_map(|step| &step.events).filter(is_same).count() as u64;
        (actual > expected).then(|| (format!("{expected} skipped"), format!("{target}, messages: {actual} }}")))
    })
}

/// The reports in the effects called `name`. One about work that the model does not know is left out.
fn work_reports(effects: &[String], name: &str) -> Vec<WorkReport> {
    let parse = |effect: &String| {
        let work = *Work::ALL.iter().find(|work| effect.contains(&format!("work: {work:?},")))?;
        let mut parts = effect.split_once("position: (")?.1.split_once(')')?.0.split(", ");
        let position = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        Some(WorkReport { step: number(effect, "step: ")? as u32, work, log: number(effect, "log: ")?, position })
    };
    effects.iter().filter(|effect| kind(effect) == name).filter_map(parse).collect()
}

/// The job that an event ends.
fn ended_job(event: &Event) -> Option<MessageId> {
    match event {
        // It returns at the back of its queue.
        Event::Removed { cause: Removal::Nacked, .. } => None,
        Event::Removed { place: Place { address: Address::Queue(_), .. }, stored, .. }
        | Event::Unscheduled { delayed: Delayed { to: Address::Queue(_), stored, .. }, .. } => Some(stored.message.id),
        Event::LeaseCancelled { message, .. } | Event::LeaseStopped { message, stop: Stop::Cancel, .. } => {
            Some(message.id)
        }
        _ => None,
    }
}

fn describe_end(job: MessageId) -> String {
    format!("{JOB_ENDED}({job})")
}

/// The ids that the `JobsEnded` effect names.
fn ended_ranges(effects: &[String]) -> Vec<Range<u64>> {
    let lists = effects.iter().filter_map(|effect| effect.strip_prefix("JobsEnded([")?.strip_suffix("])"));
    let ranges = lists.flat_map(|list| list.split(", ")).filter_map(|range| range.split_once(".."));
    ranges.filter_map(|(start, end)| Some(start.parse().ok()?..end.parse().ok()?)).collect()
}

fn kind(effect: &str) -> &str {
    effect.split([' ', '(']).next().unwrap_or_default()
}

/// Prefers an effect that only one side has, beside one of its kind from the other, to a difference in order.
fn first_difference<'a>(
    predicted: &'a [Predicted<'a>],
    reported: &'a [String],
) -> Option<(Option<&'a Predicted<'a>>, Option<&'a String>)> {
    let mut surplus = Vec::from_iter(reported);
    let mut missing = None;
    for effect in predicted {
        match surplus.iter().position(|text| **text == effect.text) {
            Some(position) => _ = surplus.remove(position),
            None => missing = missing.or(Some(effect)),
        }
    }
    if missing.is_some() || !surplus.is_empty() {
        let similar = missing.and_then(|effect| surplus.iter().find(|text| kind(text) == kind(&effect.text)));
        return Some((missing, similar.or(surplus.first()).copied()));
    }
    let is_ordered = |text: &str| !UNORDERED.contains(&kind(text));
    let mut pairs = predicted.iter().filter(|it| is_ordered(&it.text)).zip(reported.iter().filter(|it| is_ordered(it)));
    pairs.find(|(effect, text)| effect.text != **text).map(|(effect, text)| (Some(effect), Some(text)))
}

/// Splits `text` around the number that follows `label`.
fn split_number<'a>(text: &'a str, label: &str) -> Option<(&'a str, u64, &'a str)> {
    let (before, rest) = text.split_at(text.find(label)? + label.len());
    let (digits, after) = rest.split_at(rest.find(|it: char| !it.is_ascii_digit())?);
    Some((before, digits.parse().ok()?, after))
}

fn number(text: &str, label: &str) -> Option<u64> {
    split_number(text, label).map(|(_, number, _)| number)
}

fn change_number(text: String, label: &str, change: impl Fn(u64) -> u64) -> String {
    split_number(&text, label)
        .map(|(before, number, after)| format!("{before}{}{after}", change(number)))
        .unwrap_or(text)
}

/// Splits the effect of a run of messages or leases into one for each.
fn single_effects(effect: &str) -> Vec<String> {
    if let Some((head, outcomes)) = effect.strip_prefix("Accepted").and_then(|rest| rest.split_once("outcomes: ")) {
        let mut before = 0;
        let runs = outcomes.split("OutcomeRun").skip(1).flat_map(|run| {
            let count = number(run, "count: ").unwrap_or(0);
            let ack =
                run.split_once("first: ").and_then(|(_, rest)| rest.split_once(", count: ")).unwrap_or_default().0;
            let sent = format!("Sent{head}count: {count}, result: Ok({ack}), duplicate: false }}");
            before += count;
            single_effects(&change_number(sent, "Sequence(", |first| first + before - count))
        });
        return runs.collect();
    }
    let count = match kind(effect) {
        "Sent" | "Appended" => number(effect, "count: "),
        "Leased" | "LeasesExpired" => number(effect, "first: Tag(")
            .zip(number(effect, "last: Tag("))
            .map(|(first, last)| (last + 1).saturating_sub(first)),
        _ => None,
    };
    let Some(count @ 2..) = count else { return vec![effect.to_owned()] };
    let first = change_number(effect.to_owned(), "count: ", |_| 1);
    let first = change_number(first, "last: Tag(", |last| last + 1 - count);
    let labels = ["Sequence(", "Offset(", "message: Id(", "first: Tag(", "last: Tag("];
    let nth = |index| labels.iter().fold(first.clone(), |text, label| change_number(text, label, |it| it + index));
    (0..count).map(nth).collect()
}

fn without_wording(mut effect: String) -> String {
    if kind(&effect) == "Skipped" || (kind(&effect) == "Responded" && effect.contains("response: Rejected(")) {
        let end = ["InvalidSetting(", "Malformed(", "reason: ", "permission: "]
            .iter()
            .find_map(|it| Some(effect.find(it)? + it.len()));
        end.into_iter().for_each(|end| effect.replace_range(end.., "…"));
    }
    effect
}

fn predict(step: &Step) -> impl Iterator<Item = Predicted<'_>> {
    let own = match step.cause {
        Cause::Batch(BatchHeader { origin, sequence, .. }, outcome) => {
            let outcome = match outcome {
                BatchOutcome::Applied => actual::BatchOutcome::Applied,
                BatchOutcome::Duplicate => actual::BatchOutcome::Duplicate,
                BatchOutcome::Gap(expected) => actual::BatchOutcome::Gap { expected },
            };
            Some(Effect::Batch { origin, sequence, outcome })
        }
        Cause::Malformed(origin) => Some(Effect::Skipped { origin, reason: "" }),
        Cause::Timers | Cause::Command(_) | Cause::EndOfEntry => None,
    };
    let caller = match &step.cause {
        Cause::Command(call) => Some((call.origin, Principal::of(&call.actor))),
        _ => None,
    };
    let effects = step.events.iter().map(move |event| (effect(event, caller), Some(event))).chain([(own, None)]);
    let texts = effects.filter_map(|(effect, event)| Some((without_wording(format!("{:?}", effect?)), event)));
    let ends = step.events.iter().filter_map(|event| Some((describe_end(ended_job(event)?), Some(event))));
    texts.chain(ends).map(move |(text, event)| Predicted { text, step, event })
}

fn principal(Owner { namespace, user }: Owner) -> Principal {
    let subject = user.map(|user| Subject {
        namespace: if user.is_foreign { NamespaceId::DEFAULT } else { namespace },
        name: user.name,
        kind: user.id.map_or(UserKind::External(Claims::permanent(Vec::new())), UserKind::Stored),
    });
    Principal::of(&Actor { namespace, subject: subject.map(Arc::new) })
}

/// The effect by which the state machine reports an event, if it does.
fn effect(event: &Event, caller: Option<(Origin, Principal)>) -> Option<Effect> {
    Some(match event.clone() {
        Event::Sent { producer, sequence, result, duplicate, message, repeats_key } => {
            let (origin, principal) = caller?;
            let result = result.map(|outcome| SendAck { outcome, message, duplicate: repeats_key });
            Effect::Sent { origin, principal, producer, sequence, count: 1, result, duplicate }
        }
        Event::Responded { request_id, result } => {
            let (origin, principal) = caller?;
            Effect::Responded {
                origin,
                principal,
                request_id,
                response: result.map_or_else(actual::Response::Rejected, response),
            }
        }
        Event::Stored { place, offset, .. } => Effect::Appended { registration: place.id, offset, count: 1 },
        Event::Withdrawn { place, offset, cause } => {
            Effect::Withdrawn { registration: place.id, offset, dropped: cause != Removal::Expired }
        }
        Event::Leased { place, consumer, tag, lease, .. } => {
            Effect::Leased { consumer, tags: tag.into(), queue: place.id, offset: lease.offset }
        }
        Event::LeaseEnded { consumer, tag, cause: cause @ (Ending::Expired | Ending::Cancelled), .. } => {
            Effect::LeasesExpired { consumer, tags: tag.into(), cancelled: cause == Ending::Cancelled }
        }
        Event::LeaseCancelled { consumer, tag, .. } | Event::LeaseStopped { consumer, tag, is_repeated: false, .. } => {
            Effect::LeasesExpired { consumer, tags: tag.into(), cancelled: true }
        }
        Event::Disconnected { link, server, .. } => Effect::ConsumerDetached { link, server },
        Event::Fenced { place, epoch, by } => Effect::Fenced { registration: place.id, epoch, by },
        Event::Acked { place, epoch, floor } => Effect::Acked { registration: place.id, epoch, up_to: floor },
        Event::ConnectionEnded { connection, .. } => Effect::ConnectionEnded { connection },
        Event::Woken { place } => Effect::Changed { id: place.id },
        Event::ProducerClosed { owner, producer, .. } => {
            Effect::ProducerClosed { principal: principal(owner), producer }
        }
        Event::Receipt { owner, index, tracked: Tracked { message, producer, outcome, .. } } => {
            let principal = principal(owner);
            let sequence = message.sequence;
            Effect::DeliveryReceipt { principal, producer, receipt_index: index, sequence, outcome }
        }
        Event::Presence { namespace, event } => Effect::Presence(namespace, Box::new(event)),
        Event::AccessChanged => Effect::AccessChanged,
        _ => return None,
    })
}

fn response(response: Response) -> actual::Response {
    match response {
        Response::Attached(attached) => actual::Response::Attached(attached),
        Response::Detached => actual::Response::Detached,
        Response::Joined(replica_id) => actual::Response::Joined { replica_id },
        Response::Acked(registration, epoch, up_to) => actual::Response::Acked { registration, epoch, up_to },
        Response::Operated(outcome) => actual::Response::Operated(outcome),
        Response::Settled(lease_ms, statuses) => actual::Response::Settled { lease_ms, statuses },
        Response::SessionUpdated(copied) => actual::Response::SessionUpdated(Box::new(copied)),
    }
}
