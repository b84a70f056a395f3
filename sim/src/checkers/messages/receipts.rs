//! Delivery receipts: a sender gets each one that the model issues, once and unchanged.

use std::collections::BTreeMap;

use restante_model::{Event, Tracked};

use super::deliveries::Owed;
use super::sends::outgoing;
use crate::checkers::audit::{Audit, Checked, ensure};
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{Action, Label, Observation, Reply, Sender, brief};

/// The first state in which each receipt was given to its producer.
fn issued<'a>(audit: &Audit<'a>) -> BTreeMap<Label, (usize, &'a Tracked)> {
    let receipts = audit.log.events.iter().rev().filter_map(|&(state, event)| match event {
        Event::Receipt { tracked, .. } => Some((Label::of_content(&tracked.message.content)?, (state, tracked))),
        _ => None,
    });
    receipts.collect()
}

pub(in crate::checkers) fn check(audit: &Audit<'_>) -> Checked {
    let mut issued = issued(audit);
    for entry in &audit.history.entries {
        let Observation::Receipt(label, outcome) = entry.observation else { continue };
        let expected = issued.remove(&label).filter(|(state, _)| *state <= audit.state_at(entry.at).max(entry.applied));
        let expected = expected.map(|(_, tracked)| tracked.outcome);
        ensure(expected == Some(outcome), || {
            let text = format!("a delivery receipt is early, repeated or wrong: {} got one for {label}", entry.process);
            let violation = Violation::new(Guarantee::Honest, text).at(entry.at).about(Subject::Message(label.0));
            violation.answers(brief(&expected), brief(&outcome))
        })?;
    }
    Ok(())
}

/// The periods in which the receipt for an accepted send was due to its open producer.
pub(in crate::checkers) fn owed<'b, 'a>(audit: &'b Audit<'a>) -> Vec<Owed<'b, 'a>> {
    let arrivals = BTreeMap::from_iter(audit.history.entries.iter().filter_map(|entry| match entry.observation {
        Observation::Receipt(label, _) => Some((label, entry.at)),
        _ => None,
    }));
    let issued = issued(audit);
    let mut owed = Vec::new();
    for record in audit.judged().filter(|it| matches!(it.action, Action::Send { from: Sender::Producer(_), .. })) {
        let Some(Ok(Reply::Sent(outcomes))) = record.outcome else { continue };
        let accepted = outgoing(record).into_iter().zip(outcomes).filter(|(_, outcome)| outcome.is_ok());
        for label in accepted.filter_map(|((_, message), _)| Label::of(&message.payload)) {
            let Some((state, tracked)) = issued.get(&label) else { continue };
            let until = arrivals.get(&label).map_or(record.released.at, |at| record.released.at.min(*at));
            let during = audit.time_of(*state).max(record.end.at)..until;
            let is_open = |state| audit.state(state).producers.contains_key(&tracked.producer);
            owed.extend(Owed::whenever(audit, record, "a delivery receipt", during, is_open));
        }
    }
    owed
}
