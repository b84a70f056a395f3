//! A watcher of presence gets the model's changes of the clients that it may see: none is invented or skipped.

use std::collections::BTreeMap;

use restante_model::{Event, Role};
use restante_proto::security::permission::{Action, Kind};
use restante_proto::wire::client::{ClientInfo, PresenceEvent};
use serde_json::Value;

use super::{Owed, owed_to_consumer};
use crate::checkers::audit::{Audit, Checked, Record, ensure};
use crate::checkers::security::authorized::last_throttled;
use crate::guarantee::Guarantee;
use crate::history::{Known, Received, brief};
use crate::plan::Protocol;

/// The changes in the namespace of `record` between two states, as clients get them, each with its state.
fn changes(audit: &Audit<'_>, record: &Record<'_>, from: usize, to: usize) -> Vec<(usize, PresenceEvent)> {
    let changes = audit.log.events_between(from, to).iter().filter_map(|&(state, event)| match event {
        Event::Presence { namespace, event } if record.actors.iter().any(|actor| actor.namespace == *namespace) => {
            Some((state, PresenceEvent { index: event.index + audit.state(state).id_base.0, ..event.clone() }))
        }
        _ => None,
    });
    changes.collect()
}

/// Whether the user may see a client in each state in which a server may have judged that, up to `until`.
fn visibility(audit: &Audit<'_>, record: &Record<'_>, client: &ClientInfo, until: usize) -> Vec<bool> {
    let states = audit.access_states(record.start.everywhere..=until);
    states
        .map(|state| {
            record.actor(state).is_some_and(|it| state.permits(it, Action::Monitor, Kind::Client, &client.name))
        })
        .collect()
}

pub(super) fn check(audit: &Audit<'_>, record: &Record<'_>) -> Checked {
    let all = changes(audit, record, record.start.everywhere, audit.end.known);
    let mut rest = all.iter();
    let mut statuses = BTreeMap::new();
    for (at, received) in record.received() {
        let Received::Presence(seen) = received else { continue };
        let row = Known::<ClientInfo>::partly(seen.pattern()["client"].clone());
        let is_named = |name: &str| row.pattern()["name"] == name;
        let is_row = |client: &ClientInfo| is_named(&client.name) && row.matches(client);
        let found = if record.protocol() == Protocol::Library {
            // The client library reports the differences between the rows that it gets from changes and listings.
            let listed = (record.start.applied..=at.known).map(|state| audit.state(state)).filter_map(|state| {
                let client = state.all(record.actor(state)?.namespace, Role::Client).find(|it| is_named(&it.name))?;
                Some(state.client_info(client.id))
            });
            let changed =
                all.iter().rev().filter(|(state, _)| *state <= at.known).map(|(_, event)| event.client.clone());
            changed
                .chain(listed)
                .find(is_row)
                .filter(|client| follows(statuses.entry(client.registration).or_default(), client, seen))
        } else {
            rest.find(|(state, event)| *state <= at.known && seen.matches(event)).map(|(_, event)| event.client.clone())
        };
        let violation = |guarantee, rule| {
            record.violation(guarantee, rule).at(at.at).answers("no such change", received.to_string())
        };
        let client = found.ok_or_else(|| {
            violation(Guarantee::Honest, "a change of presence is invented, repeated or out of order")
        })?;
        ensure(visibility(audit, record, &client, at.known).contains(&true), || {
            violation(Guarantee::Authorized, "a watcher saw a client that it may not monitor")
        })?;
    }
    Ok(())
}

/// Whether `seen` can follow what a watcher knows: whether the client is `online`, if it is registered. Updates that.
fn follows(online: &mut Option<bool>, client: &ClientInfo, seen: &Known<PresenceEvent>) -> bool {
    use restante_proto::wire::client::PresenceChange::{Deregistered, Offline, Online, Registered};
    let change = Known::partly(seen.pattern()["change"].clone());
    match [Registered, Online, Offline, Deregistered].into_iter().find(|it| change.matches(it)) {
        Some(Registered) => online.replace(false).is_none(),
        Some(Online) => online.replace(true) == Some(false) && client.online,
        Some(Offline) => online.replace(false) == Some(true) && !client.online,
        Some(_) => online.take().is_some(),
        None => online.is_some(),
    }
}

/// A change that a watcher skips stays owed.
pub(super) fn owed<'b, 'a>(audit: &Audit<'_>, record: &'b Record<'a>) -> Vec<Owed<'b, 'a>> {
    let Some(first) = record.receptions.first() else { return Vec::new() };
    // Earlier changes may be part of the first listing, which a quota can hold up.
    let throttled = last_throttled(audit, record.connection, first.start.at, first.end.at);
    let started = audit.state_at(first.start.at.max(throttled.unwrap_or_default()) + audit.round_trip);
    let mut expected = changes(audit, record, started, record.ended().known);
    expected.retain(|(_, event)| !visibility(audit, record, &event.client, record.ended().known).contains(&false));
    let mut rest = expected.iter().peekable();
    let next_states = Vec::from_iter(record.receptions.iter().map(|reception| {
        let next = rest.peek().map(|(state, _)| *state);
        rest.next_if(|(_, event)| matches!(reception.received, Some(Received::Presence(seen)) if seen.matches(event)));
        next
    }));
    // A watcher starts again from a listing if its server has restarted, or buffers few changes.
    owed_to_consumer(audit, record, "a change of presence", |index, state| {
        next_states[index].is_some_and(|next| next <= state)
            && !audit.has_small_buffers()
            && !audit.is_disturbed(record, record.start.at, record.receptions[index].end.at)
    })
}

/// Checks that a poll has all changes between its two cursors, unless it asks the watcher to start again.
pub(in crate::checkers) fn check_poll(
    audit: &Audit<'_>,
    record: &Record<'_>,
    since: Option<u64>,
    answer: &Value,
) -> Checked {
    let (Some(since), Some(up_to), Some(events)) = (since, answer["up_to"].as_u64(), answer["events"].as_array())
    else {
        return Ok(());
    };
    let mut seen = events.iter().cloned().map(Known::<PresenceEvent>::partly).peekable();
    let mut expected = changes(audit, record, 0, record.end.known);
    expected.retain(|(_, event)| since < event.index && event.index <= up_to);
    let is_right = expected.iter().all(|(_, event)| {
        let is_shown = seen.next_if(|it| it.matches(event)).is_some();
        visibility(audit, record, &event.client, record.end.known).contains(&is_shown)
    });
    ensure(is_right && seen.next().is_none(), || {
        record
            .violation(Guarantee::Honest, "the changes of presence are not the model's")
            .answers(brief(&expected), answer.to_string())
    })
}
