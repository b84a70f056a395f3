//! Checks client lists, "inbox full" errors and server status against the history.

use std::collections::{BTreeMap, BTreeSet};

use crate::checkers::names::NameHistory;
use crate::history::{Exchange, History, ListedClient, Observation, RejectReason, SendKey};

/// A client that was registered throughout a list request must be listed exactly once. A client that was certainly
/// unregistered must not be listed.
pub(super) fn client_lists(history: &History, names: &NameHistory<'_>) -> Vec<String> {
    let mut violations = Vec::new();
    let mut asked: BTreeMap<u64, usize> = BTreeMap::new();
    for (order, entry) in history.entries.iter().enumerate() {
        let (request, clients) = match &entry.observation {
            Observation::Listing { request } => {
                asked.insert(*request, order);
                continue;
            }
            Observation::Listed { request, clients } => (request, clients),
            _ => continue,
        };
        let from = asked.get(request).copied().unwrap_or(order);
        let mut report = |what: String| {
            violations.push(format!(
                "the client list that {} got at {:.3} s {what}",
                entry.process,
                entry.at.as_secs_f64()
            ));
        };
        let listed: BTreeMap<&str, &ListedClient> = clients.iter().map(|row| (row.name.as_str(), row)).collect();
        if listed.len() < clients.len() {
            report("contains a client twice".to_owned());
        }
        for (name, one) in names.certainly_registered(from, order) {
            match listed.get(name) {
                None => report(format!("omits {name}, which is registered")),
                Some(row) if row.registration != one.id => {
                    report(format!("shows {name} as registration {} instead of {}", row.registration, one.id));
                }
                Some(_) => {}
            }
        }
        for name in listed.keys().filter(|name| names.certainly_unregistered(name, from, order)) {
            report(format!("contains {name}, which is not registered"));
        }
    }
    violations
}

/// An "inbox full" error is valid only if the backlog can have reached the quota.
pub(super) fn inbox_full(history: &History, names: &NameHistory<'_>, quota: u64) -> Vec<String> {
    let mut violations = Vec::new();
    // Skip runs with fan-out: its recipients are uncertain, and delivery receipts reserve inbox capacity.
    if history.entries.iter().any(|entry| matches!(entry.observation, Observation::FanoutInvoked { .. })) {
        return violations;
    }
    let mut inboxes: BTreeMap<&str, Backlog> = BTreeMap::new();
    // For each send: its recipient, and how many messages had certainly left that inbox when it was sent.
    let mut sends: BTreeMap<&SendKey, (&str, u64)> = BTreeMap::new();
    for entry in &history.entries {
        match &entry.observation {
            Observation::Invoked { send, to, .. } | Observation::Exchange(Exchange::Requested { send, to, .. }) => {
                let inbox = inboxes.entry(to).or_default();
                sends.insert(send, (to, inbox.gone.len() as u64));
                inbox.sent += 1;
            }
            Observation::Rejected { send, reason: why } => {
                let Some((to, gone)) = sends.remove(send) else { continue };
                let inbox = inboxes.entry(to).or_default();
                inbox.sent -= 1;
                let most = inbox.sent.saturating_sub(gone);
                if *why == RejectReason::InboxFull && most < quota {
                    violations.push(format!(
                        "{send} was rejected at {:.3} s because the inbox of {to} was full, but its \
                             backlog was at most {most} and the quota is {quota}",
                        entry.at.as_secs_f64()
                    ));
                }
            }
            Observation::Delivered { session, inbox, offset, .. } => {
                inboxes.entry(inbox).or_default().delivered.entry(*session).or_default().insert(*offset);
            }
            Observation::Acked { session, inbox, from, to } => {
                inboxes.entry(inbox).or_default().acked.entry(*session).or_default().push((*from, *to));
            }
            Observation::Confirmed { session, inbox, .. } => {
                inboxes.entry(inbox).or_default().confirm(*session, names.of_session(*session));
            }
            _ => {}
        }
    }
    violations
}

/// Tracks an upper bound on one name's backlog.
#[derive(Default)]
struct Backlog {
    /// Number of sends that were not rejected.
    sent: u64,
    delivered: BTreeMap<u64, BTreeSet<u64>>,
    acked: BTreeMap<u64, Vec<(u64, u64)>>,
    /// Registration and offset of the messages whose ack was confirmed.
    gone: BTreeSet<(u64, u64)>,
}

impl Backlog {
    fn confirm(&mut self, session: u64, registration: u64) {
        let Some(delivered) = self.delivered.get(&session) else { return };
        for (from, to) in self.acked.remove(&session).unwrap_or_default() {
            self.gone.extend(delivered.iter().filter(|at| (from..=to).contains(*at)).map(|at| (registration, *at)));
        }
    }
}

/// Servers must report the same digest for the same applied index, and at most one may claim to lead each term.
pub(super) fn status(history: &History) -> Vec<String> {
    let mut violations = Vec::new();
    let mut digests: BTreeMap<u64, (u64, &str)> = BTreeMap::new();
    let mut leaders: BTreeMap<u64, &str> = BTreeMap::new();
    for entry in &history.entries {
        let Observation::ServerStatus { server, term, is_leader: leads, applied, digest } = &entry.observation else {
            continue;
        };
        let known = digests.entry(*applied).or_insert((*digest, server));
        if *applied > 0 && known.0 != *digest {
            violations.push(format!(
                "at entry {applied}, {} reports digest {:016x} but {server} reports {digest:016x}",
                known.1, known.0
            ));
        }
        if *leads {
            let leader = leaders.entry(*term).or_insert(server);
            if *leader != server.as_str() {
                violations.push(format!("both {leader} and {server} claim to lead term {term}"));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::super::super::fixtures::*;
    use super::*;

    fn check(history: &History) -> Vec<String> {
        [client_lists(history, &NameHistory::read(history)), status(history)].concat()
    }

    fn assert_violation(ops: Vec<Observation>, expected: &str) {
        let violations = check(&complete(ops));
        assert!(violations.iter().any(|text| text.contains(expected)), "{violations:?}");
    }

    fn asking() -> Observation {
        Observation::Listing { request: 1 }
    }

    fn listed(clients: &[(&str, u64)]) -> Observation {
        let row = |(name, registration): &(&str, u64)| ListedClient {
            name: (*name).to_owned(),
            registration: *registration,
            backlog: 0,
        };
        Observation::Listed { request: 1, clients: clients.iter().map(row).collect() }
    }

    #[test]
    fn registered_clients_are_listed() {
        let ops = |clients| vec![registering(), registered(), asking(), listed(clients)];
        assert_violation(ops(&[]), "omits client2, which is registered");
        assert_violation(ops(&[("client2", 3)]), "as registration 3 instead of 1");
        assert_violation(ops(&[("client2", 1), ("client2", 1)]), "twice");
        assert_violation(ops(&[("client2", 1), ("absent", 2)]), "contains absent, which is not registered");
        assert!(check(&complete(ops(&[("client2", 1)]))).is_empty());
        // During a registration or deregistration, either result is correct.
        assert!(check(&complete(vec![registering(), asking(), registered(), listed(&[])])).is_empty());
        let leaving = vec![registered(), asking(), deregistering(None), listed(&[])];
        assert!(check(&complete(leaving)).is_empty());
        let gone = vec![registering(), registered(), deregistering(Some(1)), deregistered(Some(1)), asking()];
        assert_violation([gone.clone(), vec![listed(&[("client2", 1)])]].concat(), "which is not registered");
        assert!(check(&complete([gone, vec![listed(&[])]].concat())).is_empty());
    }

    #[test]
    fn inbox_full_requires_a_possibly_full_inbox() {
        let rejected = |sequence| Observation::Rejected { send: key(sequence), reason: RejectReason::InboxFull };
        let check = |ops: Vec<Observation>| {
            let history = complete([vec![registered(), invoked(1), invoked(2)], ops].concat());
            inbox_full(&history, &NameHistory::read(&history), 2)
        };
        assert!(check(vec![invoked(3), rejected(3)]).is_empty());
        assert!(check(vec![rejected(2)])[0].contains("at most 1 and the quota is 2"));
        let read = vec![attaching(1), attached(1), delivered(1, 1, 1), acked(1, 1)];
        let gone = [read.clone(), vec![confirmed(1, 1), invoked(3), rejected(3)]].concat();
        assert!(check(gone)[0].contains("at most 1 and the quota is 2"));
        // An unconfirmed ack may not have been applied yet.
        assert!(check([read.clone(), vec![invoked(3), rejected(3)]].concat()).is_empty());
        assert!(check([read, vec![invoked(3), confirmed(1, 1), rejected(3)]].concat()).is_empty());
    }

    #[test]
    fn servers_agree_on_digests_and_leaders() {
        let reported = |server: &str, leads, applied, digest| Observation::ServerStatus {
            server: server.into(),
            term: 3,
            is_leader: leads,
            applied,
            digest,
        };
        assert_violation(vec![reported("a", true, 4, 7), reported("b", false, 4, 8)], "at entry 4, a reports");
        assert_violation(vec![reported("a", true, 4, 7), reported("b", true, 5, 8)], "both a and b");
        assert!(
            check(&complete(vec![reported("a", true, 4, 7), reported("b", false, 5, 8), reported("b", false, 4, 7)]))
                .is_empty()
        );
    }
}
