//! Checks an idle, fault-free cluster: connections stay open, the leader is stable, and nothing is written although
//! clients keep reading. While a lease or a grace period runs, the leader writes one tick per second.

use std::time::Duration;

use restante_proto::limits::LEASE_TICK_MS;
use restante_runtime::Event;

/// An idle leader may find old disk damage or hand over to a healthier server, but only a minority of servers can.
const MAX_ELECTIONS: u32 = 5;
/// For this long after a timer, an election or a repair, servers and clients may write entries in response.
const RESPONSE_TIME_MS: u64 = 10_000;
/// Maximum number of log entries while idle, apart from lease ticks and those that complete a timer. It catches a timer that
/// fires for ever. The count restarts when a job ends.
const MAX_ENTRIES: u32 = 16;
/// For this long into the checked period, a server may report the consumer of a half-open connection as lost. It
/// notices such a connection after 30 s, and the period starts at least 20 s after the last fault.
const HALF_OPEN_TIME: Duration = Duration::from_secs(12);

/// Tracks what may cause an entry while the cluster is idle.
#[derive(Debug, Default)]
pub(crate) struct IdleChecker {
    next_timer_ms: Option<u64>,

    /// Elapsed time from which a tick has a cause, if leases run after the last entry.
    tick_due_ms: Option<u64>,
    /// Whether a server started, changed its role or found damage since the last entry.
    is_disturbed: bool,
    /// Elapsed time until which entries have a cause.
    excused_until_ms: u64,
    /// Simulated time of the last event before the idle period.
    idle_since: Duration,
    entries: u32,
    elections: u32,
}

impl IdleChecker {
    /// Reads one event of the run. Only events of the idle period can fail. `has_leases` is about the state after it.
    ///
    /// # Errors
    /// Fails if a client loses its connection, an entry has no cause, or there are too many entries or elections.
    pub fn read(
        &mut self,
        host: &str,
        event: &Event,
        now: Duration,
        is_idle: bool,
        has_leases: bool,
    ) -> Result<(), String> {
        if !is_idle {
            self.idle_since = now;
        }
        match event {
            Event::EntryEffects(entry) => {
                let tick_due =
                    std::mem::replace(&mut self.tick_due_ms, has_leases.then_some(entry.time_ms + LEASE_TICK_MS));
                let is_tick = tick_due.is_some_and(|due| due <= entry.time_ms)
                    && entry.effects.iter().all(|effect| effect.starts_with("Batch"));
                let timer = std::mem::replace(&mut self.next_timer_ms, entry.next_timer_ms);
                if std::mem::take(&mut self.is_disturbed) || timer.is_some_and(|due| due <= entry.time_ms) {
                    self.excused_until_ms = entry.time_ms + RESPONSE_TIME_MS;
                }
                let is_due = |timer: Option<u64>| timer.is_some_and(|due| due <= entry.time_ms);
                let clears_timer = is_due(timer) && !is_due(entry.next_timer_ms);
                self.entries += u32::from(is_idle && !clears_timer && !is_tick);
                // An expired lease can unblock a backlog of any length, and its consumers' acks are legitimate writes.
                if entry.effects.iter().any(|effect| effect.starts_with("JobsEnded")) {
                    self.entries = 0;
                }
                let ends_half_open = now < self.idle_since + HALF_OPEN_TIME
                    && entry.effects.iter().any(|effect| effect.starts_with("ConsumerDetached"));
                let has_cause = is_tick || ends_half_open || entry.time_ms < self.excused_until_ms;
                if is_idle && (!has_cause || self.entries > MAX_ENTRIES) {
                    let index = entry.index;
                    let effects = &entry.effects;
                    return Err(format!("an idle cluster wrote entry {index}, with the effects {effects:?}"));
                }
            }
            Event::Role { is_leader, .. } => {
                self.is_disturbed = true;
                self.elections += u32::from(is_idle && *is_leader);
                if self.elections > MAX_ELECTIONS {
                    return Err(format!("repeated elections in an idle, healthy cluster; the last elected {host}"));
                }
            }
            Event::ReplicaStarted { .. } | Event::DamageFound { .. } | Event::Quarantining { .. } => {
                self.is_disturbed = true;
            }
            Event::ClientConnection { .. } if is_idle => return Err(format!("{host} lost its connection while idle")),
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use restante_runtime::event::EntryEffects;

    use super::*;

    fn entry(time_ms: u64, next_timer_ms: Option<u64>) -> Event {
        Event::EntryEffects(Box::new(EntryEffects { time_ms, next_timer_ms, ..EntryEffects::default() }))
    }

    /// Whether `events` may happen in an idle period that starts with a timer pending for 60 s.
    fn accepts(events: &[Event]) -> bool {
        let mut checker = IdleChecker::default();
        assert_eq!(checker.read("a", &entry(1000, Some(60_000)), Duration::ZERO, false, false), Ok(()));
        events.iter().all(|event| checker.read("a", event, Duration::ZERO, true, false).is_ok())
    }

    #[test]
    fn idle_cluster_writes_no_entry_without_a_cause() {
        assert!(!accepts(&[entry(30_000, Some(60_000))]));
        assert!(accepts(&[entry(60_000, None), entry(61_000, None)]), "a timer, and a response to it");
        assert!(!accepts(&[entry(60_000, None), entry(75_000, None)]));
        assert!(accepts(&[Event::Role { term: 2, is_leader: true }, entry(30_000, None)]));
        assert!(!accepts(&vec![entry(60_000, Some(0)); 17]), "a timer that is always due");
    }

    #[test]
    fn timer_may_unblock_many_jobs() {
        let effects = vec!["JobsEnded([1..2])".to_owned()];
        let ack = Event::EntryEffects(Box::new(EntryEffects { time_ms: 61_000, effects, ..EntryEffects::default() }));
        assert!(accepts(&[vec![entry(60_000, None)], vec![ack.clone(); 20]].concat()));
        assert!(!accepts(&[entry(60_000, None), ack, entry(75_000, None)]));
    }

    #[test]
    fn leases_allow_one_tick_per_second() {
        let accepts_at = |time_ms, has_leases| {
            let mut checker = IdleChecker::default();
            assert_eq!(checker.read("a", &entry(1000, None), Duration::ZERO, false, has_leases), Ok(()));
            checker.read("a", &entry(time_ms, None), Duration::ZERO, true, has_leases).is_ok()
        };
        assert!(accepts_at(2000, true) && !accepts_at(1999, true) && !accepts_at(2000, false));
    }

    #[test]
    fn consumers_are_lost_only_until_half_open_connections_time_out() {
        let effects = vec!["ConsumerDetached { .. }".to_owned()];
        let lost = Event::EntryEffects(Box::new(EntryEffects { effects, ..EntryEffects::default() }));
        let accepts_at =
            |seconds| IdleChecker::default().read("a", &lost, Duration::from_secs(seconds), true, false).is_ok();
        assert!(accepts_at(10) && !accepts_at(12));
    }

    #[test]
    fn idle_cluster_keeps_its_leader_and_connections() {
        let elections = |count| vec![Event::Role { term: 2, is_leader: true }; count];
        assert!(accepts(&elections(5)) && !accepts(&elections(6)));
        assert!(!accepts(&[Event::ClientConnection { server: None }]));
    }
}
