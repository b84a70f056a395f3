//! Measures CPU time and memory through `/proc`, and disk space.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use restante_runtime as runtime;
use restante_runtime::Instant;
use serde::Serialize;

/// Interval between memory samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Measures resource usage from [`Meter::begin`] to [`Meter::end`].
#[derive(Debug)]
pub struct Meter {
    began: Instant,
    /// Each server's CPU ticks at the start, by process id.
    servers: BTreeMap<u32, u64>,
    own: u64,
    machine: Machine,
    peak_kib: Arc<AtomicU64>,
    stopped: Arc<AtomicBool>,
}

/// Resource usage. Server figures cover only servers that the benchmark started. Outside Linux, all but `wall_s` are NaN.
#[derive(Debug, Clone, Serialize)]
pub struct Usage {
    /// Elapsed seconds.
    pub wall_s: f64,
    /// CPU seconds of all servers.
    pub broker_cpu_s: f64,
    /// CPU seconds of the load generator.
    pub client_cpu_s: f64,
    /// Fraction of all cores used by other processes.
    pub other_cpu_frac: f64,
    /// Fraction of all cores stolen by the hypervisor.
    pub steal_frac: f64,
    /// Peak combined resident memory of the servers, in MiB.
    pub peak_rss_mb: f64,
    /// The one-minute load average.
    pub load1: f64,
}

/// CPU time of the whole machine, in ticks.
#[derive(Debug, Clone, Copy, Default)]
struct Machine {
    busy: u64,
    stolen: u64,
}

impl Meter {
    /// Starts measuring. `servers` are process ids.
    pub fn begin(servers: &[u32]) -> Self {
        let peak_kib = Arc::new(AtomicU64::new(0));
        let stopped = Arc::new(AtomicBool::new(false));
        let watched = (servers.to_vec(), Arc::clone(&peak_kib), Arc::clone(&stopped));
        if !servers.is_empty() {
            drop(runtime::spawn(async move {
                let (servers, peak_kib, stopped) = watched;
                while !stopped.load(Relaxed) {
                    peak_kib.fetch_max(servers.iter().map(|pid| resident_kib(*pid)).sum(), Relaxed);
                    runtime::sleep(SAMPLE_INTERVAL).await;
                }
            }));
        }
        Self {
            began: runtime::now(),
            servers: servers.iter().filter_map(|pid| Some((*pid, ticks(*pid, true)?))).collect(),
            own: ticks(std::process::id(), false).unwrap_or(0),
            machine: Machine::now(),
            peak_kib,
            stopped,
        }
    }

    /// Stops measuring and returns the usage.
    pub fn end(self) -> Usage {
        self.stopped.store(true, Relaxed);
        self.peak_kib.fetch_max(self.servers.keys().map(|pid| resident_kib(*pid)).sum(), Relaxed);
        let seconds = |ticks: u64| measured(ticks as f64) / rustix::param::clock_ticks_per_second() as f64;
        let wall_s = self.began.elapsed().as_secs_f64();
        let cores = std::thread::available_parallelism().map_or(1.0, |cores| cores.get() as f64) * wall_s;
        // A server that was killed in the meantime counts as zero.
        let servers: u64 = self.servers.iter().map(|(pid, t)| ticks(*pid, true).unwrap_or(*t).saturating_sub(*t)).sum();
        let own = ticks(std::process::id(), false).unwrap_or(0).saturating_sub(self.own);
        let machine = Machine::now();
        Usage {
            wall_s,
            broker_cpu_s: seconds(servers),
            client_cpu_s: seconds(own),
            // Saturate, because the kernel's totals occasionally decrease on some machines.
            other_cpu_frac: seconds(machine.busy.saturating_sub(self.machine.busy + servers + own)) / cores,
            steal_frac: seconds(machine.stolen.saturating_sub(self.machine.stolen)) / cores,
            peak_rss_mb: measured(self.peak_kib.load(Relaxed) as f64 / 1024.0),
            load1: measured(load()),
        }
    }
}

impl Machine {
    fn now() -> Self {
        let stat = read("/proc/stat");
        let fields = stat.lines().next().unwrap_or("").split_whitespace().skip(1).map(|v| v.parse().unwrap_or(0));
        // The fields are user, nice, system, idle, iowait, irq, softirq and steal. Guest time is part of user.
        let fields: Vec<u64> = fields.take(8).collect();
        let at = |field: usize| fields.get(field).copied().unwrap_or(0);
        Self { busy: at(0) + at(1) + at(2) + at(5) + at(6), stolen: at(7) }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.stopped.store(true, Relaxed);
    }
}

#[expect(clippy::disallowed_methods, reason = "reads /proc, and never runs in a simulation")]
fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Replaces a figure from `/proc` with NaN on other systems than Linux. That is null in JSON, and gets no row in the table.
fn measured(value: f64) -> f64 {
    if cfg!(target_os = "linux") { value } else { f64::NAN }
}

fn load() -> f64 {
    read("/proc/loadavg").split(' ').next().and_then(|text| text.parse().ok()).unwrap_or(0.0)
}

/// A process's CPU ticks, or `None` if it does not exist. A server's include its exited children, in which Redis
/// rewrites its log.
fn ticks(pid: u32, with_children: bool) -> Option<u64> {
    let stat = read(&format!("/proc/{pid}/stat"));
    // Skip the process name, which is in parentheses and may contain spaces.
    let fields: Vec<&str> = stat.get(stat.rfind(')')? + 2..)?.split(' ').collect();
    fields.get(11..if with_children { 15 } else { 13 })?.iter().map(|field| field.parse::<u64>().ok()).sum()
}

/// The combined resident memory of these processes, in MiB.
pub fn resident_mb(pids: &[u32]) -> f64 {
    measured(pids.iter().map(|pid| resident_kib(*pid)).sum::<u64>() as f64 / 1024.0)
}

/// The disk space that these directories take, in MiB.
pub fn disk_mb(directories: &[PathBuf]) -> f64 {
    directories.iter().map(|directory| disk_bytes(directory)).sum::<u64>() as f64 / f64::from(1 << 20)
}

/// Counts allocated blocks, as `du` does. A file that is removed in the meantime counts as zero.
#[expect(clippy::disallowed_methods, reason = "measures real servers, and never runs in a simulation")]
fn disk_bytes(path: &Path) -> u64 {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let own = fs::metadata(path).map_or(0, |metadata| metadata.blocks() * 512);
    own + entries.map(|entry| disk_bytes(&entry.path())).sum::<u64>()
}

fn resident_kib(pid: u32) -> u64 {
    let status = read(&format!("/proc/{pid}/status"));
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_measured_or_null() {
        let reported = serde_json::json!(resident_mb(&[std::process::id()]));
        assert_eq!(reported.as_f64().map(|mb| mb > 0.0), cfg!(target_os = "linux").then_some(true));
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn reads_usage_of_live_process_and_none_of_missing_one() {
        assert!(ticks(std::process::id(), false).is_some() && resident_kib(std::process::id()) > 0);
        assert_eq!((ticks(u32::MAX, true), resident_kib(u32::MAX)), (None, 0));
        assert!(Machine::now().busy > 0 && load() >= 0.0);
    }
}
