//! Infers the probes about held copies from the ledger, because the state machine is pure and reports none.

use std::collections::BTreeSet;

use restante_model::{Arrival, Event};

use crate::history::History;
use crate::trace;
use crate::trace::coverage::{Coverage, HELD_KIND};

/// Counts the copies that were held in `history`, and those of them that were released or ended as a gap.
pub(super) fn record(history: &History, probes: &mut Coverage) {
    let mut held = BTreeSet::new();
    for event in history.ledger.iter().flat_map(|entry| &entry.steps).flat_map(|step| &step.events) {
        let text = match event {
            Event::Held { place, message } => {
                held.insert((place.id, message.id));
                "held"
            }
            Event::Stored { place, stored, cause: Arrival::Resumed, .. } => {
                held.remove(&(place.id, stored.message.id));
                "released"
            }
            Event::Skipped { place, message } if held.remove(&(place.id, message.id)) => "gap",
            _ => continue,
        };
        probes.record(&trace::Event { kind: HELD_KIND, subject: "", fields: &[], text });
    }
}
