//! Checks an idle, fault-free cluster: connections stay open, the leader is stable, and nothing is written although
//! clients keep reading. While a lease or a grace period runs, the leader writes one tick per second.

use restante_proto::limits::LEASE_TICK_MS;
use restante_runtime::Event;

use crate::scenario::EventContext;

/// An idle leader may find old disk damage or hand over to a healthier server, but only a minority of servers can.
const MAX_ELECTIONS: u32 = 5;
/// For this long after an election or a repair, servers may write entries in response.
const REPAIR_TIME_MS: u64 = 10_000;
/// Maximum number of consecutive entries that leave a timer due and do nothing else. It catches a timer that fires for ever.
const MAX_EMPTY_ENTRIES: u32 = 16;

/// Tracks what may cause an entry while the cluster is idle.
#[derive(Debug, Default)]
pub(crate) struct IdleChecker {
    /// Elapsed time from which a tick has a cause, if leases run after the last entry.
    tick_due_ms: Option<u64>,
    /// Whether a server started, changed its role or found damage since the last entry.
    is_disturbed: bool,
    /// Elapsed time until which entries have a cause in that.
    excused_until_ms: u64,
    empty_entries: u32,
    elections: u32,
}

impl IdleChecker {
    /// Reads one event of the run. Only events of the idle period can fail. `has_leases` is about the state after it.
    ///
    /// # Errors
    /// Fails if a quiet cluster writes an entry or loses a connection, or there are too many empty entries or elections.
    pub fn read(&mut self, host: &str, event: &Event, context: EventContext, has_leases: bool) -> Result<(), String> {
        let EventContext { is_idle, is_quiet, .. } = context;
        match event {
            Event::EntryEffects(entry) => {
                let tick_due =
                    std::mem::replace(&mut self.tick_due_ms, has_leases.then_some(entry.time_ms + LEASE_TICK_MS));
                let is_empty = entry.effects.iter().all(|effect| effect.starts_with("Batch"));
                let is_tick = is_empty && tick_due.is_some_and(|due| due <= entry.time_ms);
                if std::mem::take(&mut self.is_disturbed) {
                    self.excused_until_ms = entry.time_ms + REPAIR_TIME_MS;
                }
                let leaves_timer = is_idle && is_empty && entry.next_timer_ms.is_some_and(|due| due <= entry.time_ms);
                self.empty_entries = if leaves_timer { self.empty_entries + 1 } else { 0 };
                let has_cause = !is_quiet || is_tick || entry.time_ms < self.excused_until_ms;
                if !has_cause || self.empty_entries > MAX_EMPTY_ENTRIES {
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
    use std::time::Duration;

    use restante_runtime::event::EntryEffects;

    use super::*;

    const QUIET: EventContext = EventContext {
        now: Duration::ZERO,
        is_idle: true,
        is_quiet: true,
        has_undamaged_disk: true,
        has_disk_errors: false,
    };
    const ACTIVE: EventContext = EventContext { is_quiet: false, ..QUIET };

    fn entry(time_ms: u64, next_timer_ms: Option<u64>) -> Event {
        Event::EntryEffects(Box::new(EntryEffects { time_ms, next_timer_ms, ..EntryEffects::default() }))
    }

    fn accepts(context: EventContext, events: &[Event]) -> bool {
        let mut checker = IdleChecker::default();
        events.iter().all(|event| checker.read("a", event, context, false).is_ok())
    }

    #[test]
    fn idle_cluster_writes_no_entry_without_a_cause() {
        assert!(!accepts(QUIET, &[entry(30_000, None)]) && accepts(ACTIVE, &[entry(30_000, None)]));
        assert!(accepts(QUIET, &[Event::Role { term: 2, is_leader: true }, entry(30_000, None)]));
        assert!(!accepts(ACTIVE, &vec![entry(60_000, Some(0)); 17]), "a timer that is always due");
    }

    #[test]
    fn leases_allow_one_tick_per_second() {
        let accepts_at = |time_ms, has_leases| {
            let mut checker = IdleChecker::default();
            assert_eq!(checker.read("a", &entry(1000, None), ACTIVE, has_leases), Ok(()));
            checker.read("a", &entry(time_ms, None), QUIET, has_leases).is_ok()
        };
        assert!(accepts_at(2000, true) && !accepts_at(1999, true) && !accepts_at(2000, false));
    }

    #[test]
    fn idle_cluster_keeps_its_leader_and_connections() {
        let elections = |count| vec![Event::Role { term: 2, is_leader: true }; count];
        assert!(accepts(QUIET, &elections(5)) && !accepts(QUIET, &elections(6)));
        assert!(!accepts(QUIET, &[Event::ClientConnection { server: None }]));
    }
}
