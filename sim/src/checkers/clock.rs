//! Checks that cluster time advances at the rate of real time across leader changes. TTLs and delays depend on it.
//!
//! Clients rarely notice a wrong clock, because a late message has many possible causes. This checker compares each
//! entry's timestamp with what the leader's clock should show: the time of the last applied entry from another leader,
//! plus the local time elapsed since.
//!
//! A server's own entries are applied late and do not adjust its clock. Nor do entries of earlier leaders that are
//! older than its own stamps. Entries of a later leader always do, even if they set the clock back: the server may have
//! been running alone while cluster time stood still, and time must not jump when it is elected again.

use std::collections::BTreeMap;

use restante_runtime::Event;

/// Tolerance between stamps of the same leader, for rounding to whole milliseconds.
const EXACT_TOLERANCE_MS: u64 = 2;
/// Tolerance relative to an applied entry, whose apply time is only known to one simulation step.
const APPLY_TOLERANCE_MS: u64 = 100;

/// Tracks the clock of every server.
#[derive(Debug, Default)]
pub(crate) struct ClockChecker {
    /// Cluster time after each entry, by index.
    times: BTreeMap<u64, u64>,
    servers: BTreeMap<String, Clock>,
}

/// The clock of one server process.
#[derive(Debug, Default)]
struct Clock {
    /// Local time at which the process started.
    started: u64,
    /// The reference point that the next stamp is compared with.
    reference: Option<Reference>,
    /// Cluster time after the last applied entry, or 0 if there is none.
    applied: u64,
    /// The latest time that the server stamped or adopted. `term` is the last term in which it stamped.
    stamped: u64,
    term: u64,
}

/// A cluster time and the local time at which it was observed.
#[derive(Debug, Clone, Copy)]
struct Reference {
    time: u64,
    local_ms: u64,
    /// How far the next stamp may lag. `ahead` is how far it may lead.
    behind: u64,
    ahead: u64,
}

impl ClockChecker {
    /// Checks one event from a host. `local_ms` is the host's local time.
    ///
    /// # Errors
    /// Fails if cluster time drifts from the leader's local time or jumps at a leader change.
    pub(crate) fn read(&mut self, host: &str, event: &Event, local_ms: u64) -> Result<(), String> {
        match *event {
            Event::ReplicaStarted { .. } => {
                self.servers.insert(host.to_owned(), Clock { started: local_ms, ..Clock::default() });
            }
            Event::EntryEffects(ref entry) => drop(self.times.insert(entry.index, entry.time_ms)),
            Event::Applied { index, term, .. } => {
                let known = self.times.range(..=index).next_back();
                if let (Some((_, time)), Some(clock)) = (known, self.servers.get_mut(host)) {
                    clock.applied(*time, term, local_ms);
                }
            }
            Event::EntryStamped { time_ms: time, term } => {
                let clock = self.servers.entry(host.to_owned()).or_default();
                return clock.stamp(time, term, local_ms).map_err(|expected| {
                    format!(
                        "leader {host} stamped cluster time {time} ms, but its applied entries imply \
                         {expected} ms"
                    )
                });
            }
            _ => {}
        }
        Ok(())
    }
}

impl Clock {
    /// Records that an entry of `term` with cluster time `time` was applied.
    fn applied(&mut self, time: u64, term: u64, local_ms: u64) {
        if time <= self.applied {
            return;
        }
        let is_first = std::mem::replace(&mut self.applied, time) == 0;
        if term <= self.term && time <= self.stamped {
            return;
        }
        // The server may have loaded this time from its checkpoint at startup.
        let since_start = if is_first { local_ms.saturating_sub(self.started) } else { 0 };
        self.reference =
            Some(Reference { time, local_ms, behind: APPLY_TOLERANCE_MS, ahead: APPLY_TOLERANCE_MS + since_start });
        self.stamped = time;
    }

    /// Checks a stamp made as leader of `term`. On a mismatch, returns the expected time.
    fn stamp(&mut self, time: u64, term: u64, local_ms: u64) -> Result<(), u64> {
        (self.stamped, self.term) = (self.stamped.max(time), term);
        let exactly = Reference { time, local_ms, behind: EXACT_TOLERANCE_MS, ahead: EXACT_TOLERANCE_MS };
        let set = *self.reference.get_or_insert(exactly);
        let expected = set.time + local_ms.saturating_sub(set.local_ms);
        if time + set.behind < expected || time > expected + set.ahead {
            return Err(expected);
        }
        // Keep comparing with the first stamp, so that small errors cannot accumulate unnoticed.
        if set.behind > EXACT_TOLERANCE_MS {
            self.reference = Some(exactly);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use restante_runtime::event::EntryEffects;

    use super::*;

    /// One step of a server.
    #[derive(Debug, Clone, Copy)]
    enum Action {
        Starts,
        /// Stamps an entry with this time. A change of host implies a new term.
        Stamps(u64),
        /// Applies the entry with this time.
        Applies(u64),
    }
    use Action::{Applies, Stamps, Starts};

    /// Feeds `(host, local time, action)` steps to a checker.
    fn read(done: &[(&str, u64, Action)]) -> Result<(), String> {
        let (mut clocks, mut leader, mut terms) = (ClockChecker::default(), ("", 0), BTreeMap::new());
        done.iter().try_for_each(|&(host, local_ms, action)| {
            let mut feed = |event| clocks.read(host, &event, local_ms);
            match action {
                Starts => feed(Event::ReplicaStarted { replica_id: 1, boot: 1, cluster: 1 }),
                Stamps(time) => {
                    leader = if leader.0 == host { leader } else { (host, leader.1 + 1) };
                    terms.entry(time).or_insert(leader.1);
                    feed(Event::EntryStamped { time_ms: time, term: leader.1 })
                }
                // The index equals the time. Entries that no step stamped belong to term 0.
                Applies(time) => {
                    feed(Event::EntryEffects(Box::new(EntryEffects {
                        index: time,
                        time_ms: time,
                        ..EntryEffects::default()
                    })))?;
                    feed(Event::Applied { index: time, term: terms.get(&time).copied().unwrap_or(0), digest: 0 })
                }
            }
        })
    }

    #[test]
    fn a_clock_that_is_slow_or_jumps_is_rejected() {
        for done in [
            &[("a", 500, Stamps(10)), ("a", 510, Stamps(15))][..],
            &[("a", 500, Stamps(10)), ("a", 510, Stamps(30_020))],
            &[("a", 500, Stamps(10)), ("b", 700, Stamps(30)), ("b", 710, Stamps(31))],
            // Two servers that both believe they lead.
            &[("a", 500, Stamps(10)), ("b", 700, Stamps(30)), ("a", 510, Stamps(15))],
            // A small error with each entry.
            &[("a", 500, Stamps(10)), ("a", 510, Stamps(19)), ("a", 520, Stamps(28)), ("a", 530, Stamps(37))],
        ] {
            read(done).expect_err("the clock is wrong");
        }
    }

    #[test]
    fn accurate_clock_is_accepted() {
        for done in [
            &[("a", 500, Stamps(10)), ("a", 510, Stamps(20)), ("a", 5511, Stamps(5020))][..],
            // A leader's own entries are applied late and do not adjust its clock.
            &[("a", 500, Stamps(10)), ("a", 900, Applies(10)), ("a", 910, Stamps(420))],
            // The new leader applies its predecessor's last entry after its own first stamp.
            &[("b", 600, Stamps(90)), ("b", 602, Applies(100)), ("b", 605, Stamps(103)), ("b", 615, Stamps(113))],
            // The server loaded that time from its checkpoint at startup.
            &[("b", 600, Starts), ("b", 4000, Applies(100)), ("b", 4100, Stamps(3600)), ("b", 4200, Stamps(3700))],
            // An entry of the previous leader is applied after newer stamps.
            &[("a", 500, Stamps(10)), ("a", 2500, Stamps(2010)), ("a", 2600, Applies(1000)), ("a", 2700, Stamps(2210))],
        ] {
            assert_eq!(read(done), Ok(()));
        }
    }

    #[test]
    fn time_is_continuous_across_leader_changes() {
        let leads_again = |time| {
            read(&[
                ("b", 0, Starts),
                ("a", 1000, Stamps(1000)),
                ("a", 1005, Applies(1000)),
                ("b", 1010, Applies(1000)),
                ("b", 1510, Stamps(1500)),
                ("b", 1515, Applies(1500)),
                ("a", 1520, Applies(1500)),
                ("a", 2000, Stamps(time)),
            ])
        };
        assert_eq!(leads_again(1980), Ok(()));
        assert!(leads_again(3000).is_err_and(|why| why.contains("imply 1980 ms")));
        assert!(leads_again(1500).is_err());
    }

    #[test]
    fn isolated_leader_adopts_cluster_time_when_reelected() {
        // All other servers were down in between, so cluster time stood still.
        let leads_again = |time| {
            read(&[
                ("a", 1000, Stamps(1000)),
                ("a", 1005, Applies(1000)),
                ("a", 1500, Stamps(1500)),
                ("b", 20_000, Starts),
                ("b", 20_100, Applies(1000)),
                ("b", 20_200, Stamps(1100)),
                ("a", 20_250, Applies(1100)),
                ("a", 20_300, Stamps(time)),
            ])
        };
        assert_eq!(leads_again(1150), Ok(()));
        assert!(leads_again(20_300).is_err_and(|why| why.contains("imply 1150 ms")));
    }
}
