//! Turns the journal and the ledger into timeline moments.

use std::collections::BTreeMap;

use super::{Kind, Lane, Moment, find};
use crate::explanation::{Origin, Transcript};
use crate::history::{Action, CallId, History, Observation, Received};
use crate::recording::Recording;

/// Returns one moment per line of the journal and the ledger.
pub(super) fn moments(lanes: &[Lane], history: &History, transcript: &Transcript, record: &Recording) -> Vec<Moment> {
    let events = (1..).zip(&record.events).filter(|(_, event)| event.kind.starts_with("client."));
    let ordinals: Vec<u64> = events.map(|(ordinal, _)| ordinal).collect();
    let mut moments = Vec::new();
    let mut results = BTreeMap::new();
    for (n, line) in transcript.lines.iter().enumerate() {
        let preceding = record.events.partition_point(|event| event.at < line.at) as u64;
        let moment = match line.origin {
            Origin::Journal(index) => {
                let entry = &history.entries[index];
                let ordinal = ordinals.get(index).copied().unwrap_or(preceding);
                let kind = kind_of(&entry.observation, &mut results);
                Moment::new(line.at, ordinal, find(lanes, &entry.process.client), kind, line.text.clone())
            }
            Origin::Ledger => {
                Moment::new(line.at, preceding, None, Kind::Detail, format!("{}: {}", line.who, line.text))
            }
            Origin::Runner | Origin::Server => continue,
        };
        moments.push(Moment { send: line.labels().next(), line: Some(n), ..moment });
    }
    moments
}

/// `results` holds the kind that the success of each open call will have.
fn kind_of(observation: &Observation, results: &mut BTreeMap<CallId, Kind>) -> Kind {
    match observation {
        Observation::Called(call) => {
            let (kind, result) = match call.action {
                Action::Send { .. } | Action::Request { .. } => (Kind::Sent, Kind::PublishAck),
                Action::Settle { .. } => (Kind::Acked, Kind::Confirmed),
                Action::Consume(_) => (Kind::Attached, Kind::Returned),
                _ => (Kind::Called, Kind::Returned),
            };
            results.insert(call.id, result);
            kind
        }
        Observation::Returned(call, Ok(_)) => results.remove(call).unwrap_or(Kind::Returned),
        Observation::Returned(_, Err(_)) => Kind::Rejected,
        Observation::Receiving(_) | Observation::Mqtt(..) | Observation::Amqp(..) => Kind::Detail,
        Observation::Received(_, Received::Ended(_)) => Kind::Attached,
        Observation::Received(..) | Observation::Receipt(..) => Kind::Delivered,
        Observation::Died => Kind::Down,
        _ => Kind::Client,
    }
}
