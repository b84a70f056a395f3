//! Reads CPU time and memory from `/proc`.

use std::fs;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// The unit of CPU times in `/proc`, which Linux fixes at a hundredth of a second.
const TICKS_PER_SECOND: f64 = 100.0;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// The resident memory of these processes together. It excludes the page cache, unless they map it.
pub fn rss_mib(pids: &[u32]) -> f64 {
    let kib = |pid: &u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.split_whitespace().next()?.parse::<u64>().ok()
    };
    pids.iter().filter_map(kib).sum::<u64>() as f64 / 1024.0
}

/// The user and system time of a process and of its children that have exited, or 0 if the process is gone.
fn process_cpu_s(pid: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    fields.skip(11).take(4).filter_map(|field| field.parse::<f64>().ok()).sum::<f64>() / TICKS_PER_SECOND
}

/// The busy time and the total time of all cores. Time stolen by a hypervisor counts as busy.
fn machine_cpu_s() -> (f64, f64) {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let ticks: Vec<f64> = stat.split_whitespace().skip(1).take(8).filter_map(|field| field.parse().ok()).collect();
    let total: f64 = ticks.iter().sum();
    let idle: f64 = ticks.iter().skip(3).take(2).sum();
    ((total - idle) / TICKS_PER_SECOND, total / TICKS_PER_SECOND)
}

/// Measures the servers, this program and the rest of the machine over an interval.
pub struct Meter {
    start: Instant,
    servers: Vec<(u32, f64)>,
    client: f64,
    machine: (f64, f64),
    stop_sampler: mpsc::Sender<()>,
    sampler: JoinHandle<f64>,
}

pub struct Usage {
    pub wall_s: f64,
    pub server_cpu_s: f64,
    pub client_cpu_s: f64,
    /// The share of the machine's CPU time that other processes used, from 0 to 1.
    pub other_cpu_share: f64,
    pub peak_rss_mib: f64,
}

impl Meter {
    pub fn start(pids: Vec<u32>) -> Self {
        let servers = pids.iter().map(|&pid| (pid, process_cpu_s(pid))).collect();
        let (stop_sampler, stopped) = mpsc::channel();
        let sampler = thread::spawn(move || {
            let mut peak = 0.0_f64;
            while stopped.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                peak = peak.max(rss_mib(&pids));
            }
            peak.max(rss_mib(&pids))
        });
        let client = process_cpu_s(std::process::id());
        Self { start: Instant::now(), servers, client, machine: machine_cpu_s(), stop_sampler, sampler }
    }

    pub fn stop(self) -> Usage {
        let server_cpu_s: f64 = self.servers.iter().map(|&(pid, before)| (process_cpu_s(pid) - before).max(0.0)).sum();
        let client_cpu_s = process_cpu_s(std::process::id()) - self.client;
        let (busy, total) = machine_cpu_s();
        let other = (busy - self.machine.0 - server_cpu_s - client_cpu_s).max(0.0);
        drop(self.stop_sampler);
        Usage {
            wall_s: self.start.elapsed().as_secs_f64(),
            server_cpu_s,
            client_cpu_s,
            other_cpu_share: other / (total - self.machine.1),
            peak_rss_mib: self.sampler.join().unwrap_or_default(),
        }
    }
}

impl Usage {
    pub fn json(&self) -> Value {
        json!({
            "wall_s": self.wall_s,
            "server_cpu_s": self.server_cpu_s,
            "client_cpu_s": self.client_cpu_s,
            "other_cpu_share": self.other_cpu_share,
            "peak_rss_mib": self.peak_rss_mib,
        })
    }
}
