//! A client that has acked everything gets the rest of its retained messages, also after it has reconnected.

use std::time::Duration;

use restante_model::{Event, Model, needs};
use restante_proto::Name;
use restante_proto::limits::REPLAY_RETRY_MS_MAX;
use restante_proto::messaging::session::SessionChange;

use super::{Checked, Pair};

impl Pair<'_> {
    /// Checks that no permitted replay rests while the inbox is empty. The model specifies what each step appends.
    pub(super) fn check_replays(&mut self) -> Checked {
        let stay = self.stay;
        let socket = self.socket;
        let ledger = &socket.audit.history.ledger;
        let inbox = stay.session.registration;
        let is_permitted = |(filter, from): (&Name, &Name)| {
            let step =
                SessionChange::ContinueReplay { filter: filter.clone(), includes_parent: true, from: from.clone() };
            ledger[stay.attach.position]
                .state
                .authorize_in(stay.attach.actor, Some(stay.client), &needs::session_change(&step))
                .is_ok()
        };
        let is_due = |state: &Model| {
            state.sessions.get(&inbox).is_some_and(|session| session.replays.iter().any(is_permitted))
                && state.destinations[&inbox].messages.is_empty()
        };
        let is_removal = |event: &Event| matches!(event, Event::Removed { place, .. } if place.id == inbox);
        let what = "the rest of the retained messages";
        let mut since = None;
        for entry in &ledger[stay.attach.position..stay.end.map_or(ledger.len(), |end| end.position)] {
            // After an expiry or a purge, an empty inbox does not show that the client has acked.
            let is_withdrawn = entry.steps.iter().any(|it| it.events.iter().any(is_removal) && stay.own(it).is_none());
            let is_over = is_withdrawn || (since.is_some() && self.is_revoked(&entry.state));
            if !is_over && is_due(&entry.state) {
                since = since.or(Some(entry.at + Duration::from_millis(REPLAY_RETRY_MS_MAX)));
            } else if let Some(since) = since.take() {
                self.owe(what, since, Some(entry.at))?;
            }
            if is_over {
                break;
            }
            // A step that finds no match is progress too.
            let is_step = |change: Option<&SessionChange>| matches!(change, Some(SessionChange::ContinueReplay { .. }));
            if let Some(earlier) = since
                && entry.steps.iter().filter_map(|step| stay.own(step)).any(|logged| is_step(logged.change()))
            {
                self.owe(what, earlier, Some(entry.at))?;
                since = Some(entry.at + Duration::from_millis(REPLAY_RETRY_MS_MAX));
            }
        }
        since.map_or(Ok(()), |since| self.owe(what, since, None))
    }
}
