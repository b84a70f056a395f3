//! Watching which clients are registered and online.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use super::client::Client;
use super::client::unexpected;
use super::manage::mismatch;
use crate::connection::shared::ResponseFuture;
use crate::error::Error;
use crate::session::Response;
use restante_proto::request::query::{Answer, PresenceChanges, Query};
use restante_proto::wire::client::ClientInfo;
use restante_proto::wire::client::{self as wire, PresenceEvent};
use restante_proto::{Name, RegistrationId};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Probe};

/// A change in a client's presence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PresenceChange {
    /// The client registered. Also reported initially for every existing client.
    Registered(ClientInfo),
    /// A consumer attached to the client's inbox.
    Online(ClientInfo),
    /// The client's consumer detached or was lost.
    Offline(ClientInfo),
    /// The client was assigned to another server.
    Reassigned {
        /// The client's current state.
        client: ClientInfo,
        /// The previous server.
        from: Name,
    },
    /// The client was deregistered.
    Deregistered(ClientInfo),
}

/// A watcher of presence changes.
///
/// Changes are reported in the order they were applied, including short-lived ones. Servers buffer the last few
/// thousand changes. A watcher that falls further behind lists all clients and reports the difference instead.
///
/// ```no_run
/// # use restante_client::{Client, Error, PresenceChange};
/// # async fn example(client: Client) -> Result<(), Error> {
/// let mut presence = client.presence();
/// loop {
///     if let PresenceChange::Online(client) = presence.next().await? {
///         println!("{} is online", client.name);
///     }
/// }
/// # }
/// ```
pub struct Presence {
    client: Client,
    /// The log index up to which changes are known, or `None` before the first listing.
    since: Option<u64>,
    known: BTreeMap<RegistrationId, ClientInfo>,
    changes: VecDeque<PresenceChange>,
    /// The outstanding long poll. It survives cancellation of `next`, because the server limits concurrent polls.
    pending: Option<ResponseFuture>,
    /// The running listing of all clients and the log index it covers. It survives cancellation of `next`, so that a
    /// caller with short timeouts still makes progress.
    resync: Option<(u64, ListClientsFuture)>,
}

type ListClientsFuture = BoxFuture<'static, Result<Vec<ClientInfo>, Error>>;

impl fmt::Debug for Presence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Presence").field("since", &self.since).field("known", &self.known).finish_non_exhaustive()
    }
}

impl Client {
    /// Watches presence. Existing clients are reported first, then changes.
    pub fn presence(&self) -> Presence {
        Presence {
            client: self.clone(),
            since: None,
            known: BTreeMap::new(),
            changes: VecDeque::new(),
            pending: None,
            resync: None,
        }
    }
}

impl Presence {
    /// Returns the next change. Cancel safe.
    ///
    /// # Errors
    /// A timeout. Calling this again resumes where it left off.
    pub async fn next(&mut self) -> Result<PresenceChange, Error> {
        if self.resync.is_some() {
            runtime::probe(Probe::PresenceListingResumed);
        }
        loop {
            if let Some(change) = self.changes.pop_front() {
                return Ok(change);
            }
            if let Some((up_to, query)) = &mut self.resync {
                let up_to = *up_to;
                let rows = query.await;
                self.resync = None;
                self.changes = changes(&mut self.known, rows?);
                self.since = Some(up_to);
                continue;
            }
            let wait = if self.since.is_some() { self.client.timeout() / 2 } else { Duration::ZERO };
            let query = Query::Presence { since: self.since };
            let request = || self.client.request(|session, now, token| session.query(now, query, wait, token));
            let response = self.pending.get_or_insert_with(request).await;
            self.pending = None;
            let response = response?;
            let Response::Answer { answer, .. } = response else { return unexpected(&response) };
            let Answer::Presence(PresenceChanges { up_to, events }) = *answer else { return Err(mismatch(&answer)) };
            match events {
                Some(events) => {
                    events.into_iter().for_each(|event| apply_event(&mut self.known, event, &mut self.changes));
                    self.since = Some(up_to);
                }
                // The listing may already reflect changes after `up_to`; `apply_event` ignores their events.
                None => {
                    let client = self.client.clone();
                    self.resync = Some((up_to, Box::pin(async move { client.clients().await })));
                }
            }
        }
    }
}

/// Applies an event to `known` and appends the resulting changes.
fn apply_event(
    known: &mut BTreeMap<RegistrationId, ClientInfo>,
    event: PresenceEvent,
    reported: &mut VecDeque<PresenceChange>,
) {
    let PresenceEvent { change, client: row, .. } = event;
    if change == wire::PresenceChange::Deregistered {
        reported.extend(known.remove(&row.registration).map(|_| PresenceChange::Deregistered(row)));
        return;
    }
    // The listing showed this registration as ended, so the event is stale.
    if change != wire::PresenceChange::Registered && !known.contains_key(&row.registration) {
        return;
    }
    // The listing already included this client, possibly in a newer state than the event.
    if change == wire::PresenceChange::Registered && known.contains_key(&row.registration) {
        return;
    }
    let Some(before) = known.insert(row.registration, row.clone()) else {
        reported.push_back(PresenceChange::Registered(row.clone()));
        if row.online {
            reported.push_back(PresenceChange::Online(row));
        }
        return;
    };
    if before.online && !row.online {
        reported.push_back(PresenceChange::Offline(row.clone()));
    }
    if before.server != row.server {
        reported.push_back(PresenceChange::Reassigned { client: row.clone(), from: before.server });
    }
    if !before.online && row.online {
        reported.push_back(PresenceChange::Online(row));
    }
}

fn changes(known: &mut BTreeMap<RegistrationId, ClientInfo>, rows: Vec<ClientInfo>) -> VecDeque<PresenceChange> {
    let mut changes = VecDeque::new();
    let mut before = std::mem::take(known);
    for row in rows {
        match before.remove(&row.registration) {
            None => {
                changes.push_back(PresenceChange::Registered(row.clone()));
                if row.online {
                    changes.push_back(PresenceChange::Online(row.clone()));
                }
            }
            Some(was) => {
                if was.server != row.server {
                    changes.push_back(PresenceChange::Reassigned { client: row.clone(), from: was.server });
                }
                match (was.online, row.online) {
                    (false, true) => changes.push_back(PresenceChange::Online(row.clone())),
                    (true, false) => changes.push_back(PresenceChange::Offline(row.clone())),
                    _ => {}
                }
            }
        }
        known.insert(row.registration, row);
    }
    // Report deregistrations first, since the same name may have been registered again.
    before.into_values().rev().for_each(|row| changes.push_front(PresenceChange::Deregistered(row)));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::{Id, Time};

    fn row(name: &str, registration: u64, server: &str, online: bool) -> ClientInfo {
        ClientInfo {
            name: Name::new(name).expect("a name"),
            registration: Id(registration),
            server: Name::new(server).expect("a name"),
            online,
            last_seen: Time(0),
            backlog: 0,
            backlog_bytes: 0,
            producers: 0,
        }
    }

    #[test]
    fn each_change_is_reported_once_and_deregistration_precedes_reregistration() {
        let mut known = BTreeMap::new();
        let alice = row("alice", 1, "a", false);
        let bob = row("bob", 2, "a", true);
        let reported = changes(&mut known, vec![alice.clone(), bob.clone()]);
        assert_eq!(
            reported,
            [
                PresenceChange::Registered(alice.clone()),
                PresenceChange::Registered(bob.clone()),
                PresenceChange::Online(bob.clone())
            ]
        );
        assert!(changes(&mut known, vec![alice.clone(), bob.clone()]).is_empty());
        let here = row("alice", 1, "a", true);
        let moved = row("bob", 2, "b", false);
        let reported = changes(&mut known, vec![here.clone(), moved.clone()]);
        let from = Name::new("a").expect("a name");
        assert_eq!(
            reported,
            [
                PresenceChange::Online(here.clone()),
                PresenceChange::Reassigned { client: moved.clone(), from },
                PresenceChange::Offline(moved.clone())
            ]
        );
        let event = |change, client: &ClientInfo| PresenceEvent { index: 1, change, client: client.clone() };
        let mut reported = VecDeque::new();
        // Events already reflected in the listing are ignored, but a short-lived client is reported.
        apply_event(&mut known, event(wire::PresenceChange::Registered, &alice), &mut reported);
        apply_event(&mut known, event(wire::PresenceChange::Online, &here), &mut reported);
        assert!(reported.is_empty());
        let carol = row("carol", 9, "a", false);
        apply_event(&mut known, event(wire::PresenceChange::Registered, &carol), &mut reported);
        apply_event(&mut known, event(wire::PresenceChange::Deregistered, &carol), &mut reported);
        apply_event(&mut known, event(wire::PresenceChange::Deregistered, &row("dave", 8, "a", false)), &mut reported);
        assert_eq!(reported, [PresenceChange::Registered(carol.clone()), PresenceChange::Deregistered(carol)]);
        reported.clear();
        // Events for a registration that the listing showed as ended are ignored.
        apply_event(&mut known, event(wire::PresenceChange::Online, &row("dave", 8, "a", true)), &mut reported);
        assert!(reported.is_empty());
        apply_event(&mut known, event(wire::PresenceChange::Offline, &alice), &mut reported);
        apply_event(&mut known, event(wire::PresenceChange::Online, &here), &mut reported);
        assert_eq!(reported, [PresenceChange::Offline(alice.clone()), PresenceChange::Online(here.clone())]);
        let reregistered = row("bob", 3, "b", false);
        let reported = changes(&mut known, vec![reregistered.clone()]);
        assert_eq!(reported.len(), 3);
        assert_eq!(reported[2], PresenceChange::Registered(reregistered));
        assert_eq!(reported[1], PresenceChange::Deregistered(moved));
    }
}
