//! The latency budgets of P6. They apply with the shipped limits, on a LAN, and to one fault at a time.

use std::time::Duration;

use super::{DiskFault, Fault, HostFault, Interval, MembershipFault, Millis, Mix, NetworkFault, Plan};

/// A failure that peers and clients are told of is handled at once, and so before silence would be noticed.
const ANNOUNCED_BUDGET: Duration = Duration::from_secs(1);
/// A silent server is noticed after 1 s. An election and a client's attempts at other servers follow.
const SILENT_BUDGET: Duration = Duration::from_millis(2500);
/// After any single fault, sends resume within this time. It also applies before the first fault.
pub(crate) const GENERAL_BUDGET: Duration = Duration::from_secs(3);

/// The largest payload of a plan with budgets, in bytes.
const PAYLOAD_BYTES_MAX: u64 = 4000;
/// The lowest limit on pending bytes of a plan with budgets. Plans that fill a disk need this one.
const PENDING_BYTES_MIN: u64 = 16 << 10;
/// The longest step of a plan with budgets.
const TICK_MAX: Millis = Millis(5);

impl Fault {
    /// How long a client of the library may wait after the start or the end of this fault.
    pub fn budget(&self) -> Duration {
        use MembershipFault::{Drain, RollingRestart, Transfer};
        match self {
            Self::Host(HostFault::Bounce(_) | HostFault::Stop(_))
            | Self::Network(NetworkFault::Reset(_))
            | Self::Membership(Transfer(_) | Drain(_) | RollingRestart) => ANNOUNCED_BUDGET,
            Self::Host(HostFault::Crash(_) | HostFault::Ambush(_) | HostFault::Pause(_))
            | Self::Network(NetworkFault::Isolate(_)) => SILENT_BUDGET,
            _ => GENERAL_BUDGET,
        }
    }

    /// Whether the cluster may still be handling the fault long after its end: damage is found at any later time.
    fn lingers(&self) -> bool {
        matches!(self, Self::Disk(fault) if fault.destroys_data() || matches!(fault, DiskFault::FlipSnapshot(_)))
    }
}

impl Plan {
    /// Whether waits are held to the [budgets](Fault::budget) of the faults.
    pub fn has_budgets(&self) -> bool {
        let is_before = |one: &Interval, next: &Interval| {
            !one.fault.lingers() && Duration::from(one.end()) + GENERAL_BUDGET <= Duration::from(next.at)
        };
        let mut faults = Vec::from_iter(&self.faults);
        faults.sort_by_key(|interval| interval.at);
        faults.is_sorted_by(|one, next| is_before(one, next)) && *self == self.with_shipped_limits()
    }

    /// This plan on a LAN, with the shipped timeouts and the shipped value of each limit that affects how long a call takes.
    pub(super) fn with_shipped_limits(&self) -> Self {
        let lan = Self::default();
        let shipped = Mix::default();
        let at_most = |range: &std::ops::RangeInclusive<Millis>, most: Millis| {
            (*range.start()).min(most)..=(*range.end()).min(most)
        };
        Self {
            election_timeout: None,
            latency: at_most(&self.latency, *lan.latency.end()),
            blocking_delay: at_most(&self.blocking_delay, *lan.blocking_delay.end()),
            sync_time: at_most(&self.sync_time, *lan.sync_time.end()),
            tick: self.tick.min(TICK_MAX),
            payload: (*self.payload.start()).min(PAYLOAD_BYTES_MAX)..=(*self.payload.end()).min(PAYLOAD_BYTES_MAX),
            mix: Mix {
                slow_clients: shipped.slow_clients,
                odd_settings: shipped.odd_settings,
                large_payloads: shipped.large_payloads,
                max_in_flight: shipped.max_in_flight,
                max_pending_bytes: self.mix.max_pending_bytes.max(PENDING_BYTES_MIN),
                max_batch: shipped.max_batch,
                max_connections: shipped.max_connections,
                message_segment_bytes: shipped.message_segment_bytes,
                snapshot_chunk: shipped.snapshot_chunk,
                read_batch_bytes: shipped.read_batch_bytes,
                work_limit: shipped.work_limit,
                fanout_limit: shipped.fanout_limit,
                socket_buffer: shipped.socket_buffer,
                client_bandwidth: shipped.client_bandwidth,
                peer_bandwidth: shipped.peer_bandwidth,
                checkpoint_sync_ms: shipped.checkpoint_sync_ms,
                slow_disk_ms: shipped.slow_disk_ms,
                balancer: shipped.balancer,
                ..self.mix.clone()
            },
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budgets_need_shipped_limits_and_one_fault_at_a_time() {
        let has_budgets =
            |lines: &str| format!("election-timeout default\n{lines}").parse::<Plan>().unwrap().has_budgets();
        assert!(has_budgets("") && !Plan::default().has_budgets());
        assert!(has_budgets("at 5s for 1s crash b\nat 1s for 1s crash a"));
        for other in [
            "work-limit 1",
            "latency 50ms..60ms",
            "at 1s for 2s crash a\nat 5s for 1s crash b",
            "at 1s for 1ms flip a log\nat 8s for 1s crash b",
        ] {
            assert!(!has_budgets(other), "{other}");
        }
    }
}
