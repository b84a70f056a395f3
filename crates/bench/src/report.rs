//! Summarizes results as table rows, with medians over runs.

use serde_json::Value;

/// The unit of a measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// A plain count.
    Count,
    /// A rate per second.
    PerSecond,
    /// Microseconds.
    Microseconds,
    /// Milliseconds.
    Milliseconds,
    /// CPU seconds per million messages.
    CpuSeconds,
    /// MiB.
    Mebibytes,
    /// Bytes.
    Bytes,
}

impl Unit {
    /// The suffix printed after a value.
    pub fn suffix(self) -> &'static str {
        match self {
            Self::Count => "",
            Self::PerSecond => "/s",
            Self::Microseconds => "µs",
            Self::Milliseconds => "ms",
            Self::CpuSeconds => "s",
            Self::Mebibytes => "MiB",
            Self::Bytes => "B",
        }
    }
}

use Unit::{Bytes, Count, CpuSeconds, Mebibytes, Microseconds, Milliseconds, PerSecond};

/// The reported measurements: workload, JSON path, label and unit.
const MEASURES: &[(&str, &str, &str, Unit)] = &[
    ("w1", "acked_per_s", "sends acked", PerSecond),
    ("w1", "e2e_per_s", "delivered and acked", PerSecond),
    ("w1", "broker_cpu_s_per_M", "server CPU per million", CpuSeconds),
    ("w1", "client_cpu_s_per_M", "client CPU per million", CpuSeconds),
    ("w1", "peak_rss_mb", "peak memory of all servers", Mebibytes),
    ("w2", "confirm.p50_us", "ack p50", Microseconds),
    ("w2", "confirm.p99_us", "ack p99", Microseconds),
    ("w2", "confirm.p999_us", "ack p99.9", Microseconds),
    ("w2", "e2e.p50_us", "delivery p50", Microseconds),
    ("w2", "e2e.p99_us", "delivery p99", Microseconds),
    ("w2", "e2e.p999_us", "delivery p99.9", Microseconds),
    ("w3", "rate", "load", PerSecond),
    ("w3", "e2e.p50_us", "delivery p50", Microseconds),
    ("w3", "e2e.p99_us", "delivery p99", Microseconds),
    ("w3", "e2e.p999_us", "delivery p99.9", Microseconds),
    ("w3", "confirm.p99_us", "ack p99", Microseconds),
    ("w3-half", "rate", "load (half of what W1 reached)", PerSecond),
    ("w3-half", "e2e.p50_us", "delivery p50", Microseconds),
    ("w3-half", "e2e.p99_us", "delivery p99", Microseconds),
    ("w3-half", "e2e.p999_us", "delivery p99.9", Microseconds),
    ("w3-half", "confirm.p99_us", "ack p99", Microseconds),
    ("w4", "stored", "backlog size", Count),
    ("w4", "fill_per_s", "filled", PerSecond),
    ("w4", "drain_per_s", "drained", PerSecond),
    ("w4", "peak_rss_mb", "peak memory of all servers", Mebibytes),
    ("w5", "longest_gap_worst_recipient_ms", "longest wait of a client", Milliseconds),
    ("w5", "longest_gap_all_ms", "longest time without any ack", Milliseconds),
    ("w5", "longest_delivery_gap_worst_recipient_ms", "longest wait for a delivery", Milliseconds),
    ("w6", "first_delivery_ms", "first delivery after the cut", Milliseconds),
    ("w6", "last_delivery_ms", "last delivery after the cut", Milliseconds),
    ("w6", "first_delivery_after_start_ms", "first delivery after the start", Milliseconds),
    ("w7", "keys", "keys", Count),
    ("w7", "acked_per_s", "sends acked", PerSecond),
    ("w7", "completed_per_s", "delivered and acked", PerSecond),
    ("w7", "broker_cpu_s_per_M", "server CPU per million", CpuSeconds),
    ("w7", "client_cpu_s_per_M", "client CPU per million", CpuSeconds),
    ("replay", "fill_per_s", "published", PerSecond),
    ("replay", "drain_per_s", "read from the start", PerSecond),
    ("blocked-key", "blocked", "messages behind the key", Count),
    ("blocked-key", "fill_per_s", "filled", PerSecond),
    ("blocked-key", "later_ms", "delivery of another key", Milliseconds),
    ("blocked-key", "peak_rss_mb", "peak memory of all servers", Mebibytes),
    ("batch", "acked_per_s", "sends acked", PerSecond),
    ("batch", "e2e_per_s", "delivered and acked", PerSecond),
    ("batch", "broker_cpu_s_per_M", "server CPU per million", CpuSeconds),
    ("batch", "client_cpu_s_per_M", "client CPU per million", CpuSeconds),
    ("batch", "peak_rss_mb", "peak memory of all servers", Mebibytes),
    ("w8", "confirmed", "backlog size", Count),
    ("w8", "fill_per_s", "filled", PerSecond),
    ("w8", "full_rss_mb", "memory of all servers when full", Mebibytes),
    ("w8", "peak_rss_mb", "peak memory of all servers", Mebibytes),
    ("w8", "disk_mb", "disk of all servers when full", Mebibytes),
    ("w8", "first_delivery_ms", "first delivery after a full restart", Milliseconds),
    ("w8", "drain_per_s", "drained", PerSecond),
    ("names", "names", "names", Count),
    ("names", "registered_per_s", "registered", PerSecond),
    ("names", "broker_cpu_s_per_M", "server CPU per million", CpuSeconds),
    ("names", "bytes_per_name", "server memory per name", Bytes),
    ("names", "snapshot_bytes", "snapshot size", Bytes),
    ("names", "snapshot_ms", "snapshot download", Milliseconds),
    ("names", "alone.p50_us", "ack p50 when idle", Microseconds),
    ("names", "meanwhile.p50_us", "ack p50 while registering", Microseconds),
    ("names", "meanwhile.p99_us", "ack p99 while registering", Microseconds),
    ("names", "longest_wait_ms", "longest ack wait while registering", Milliseconds),
    ("names", "first_ack_after_start_ms", "first ack after a full restart", Milliseconds),
];

/// Fault counters reported for every workload: JSON path and label.
const COUNTS: &[(&str, &str)] =
    &[("lost", "lost"), ("dups", "duplicated"), ("disordered", "out of order"), ("altered", "altered")];

/// One line of the table.
#[derive(Debug, Clone, PartialEq)]
pub struct Line {
    /// The workload.
    pub workload: String,
    /// What was measured.
    pub what: &'static str,
    /// Its unit.
    pub unit: Unit,
    /// The median, minimum and maximum over all runs.
    pub values: [f64; 3],
}

/// Builds the table rows from the results of all runs.
pub fn lines(results: &[Value]) -> Vec<Line> {
    let mut workloads: Vec<&str> = Vec::new();
    for name in results.iter().filter_map(|result| result["w"].as_str()) {
        if !workloads.contains(&name) {
            workloads.push(name);
        }
    }
    let mut lines = Vec::new();
    for workload in workloads {
        let measures = MEASURES.iter().filter(|measure| measure.0 == workload);
        let measures = measures.map(|(_, path, what, unit)| (*path, *what, *unit));
        let counts = COUNTS.iter().map(|(path, what)| (*path, *what, Count));
        for (path, what, unit) in measures.chain(counts) {
            let of_it = results.iter().filter(|result| result["w"] == workload);
            if let Some(values) = spread(of_it.filter_map(|result| field(result, path)).collect()) {
                lines.push(Line { workload: workload.to_owned(), what, unit, values });
            }
        }
    }
    lines
}

/// Describes every nonzero fault counter.
pub fn faults(results: &[Value]) -> Vec<String> {
    let mut faults = Vec::new();
    for result in results {
        for (path, what) in COUNTS {
            let count = field(result, path).unwrap_or(0.0);
            if count > 0.0 {
                faults.push(format!("{}: {count} {what}", result["w"].as_str().unwrap_or("?")));
            }
        }
    }
    faults
}

fn field(result: &Value, path: &str) -> Option<f64> {
    path.split('.').try_fold(result, |value, part| value.get(part))?.as_f64()
}

fn spread(mut values: Vec<f64>) -> Option<[f64; 3]> {
    values.sort_by(f64::total_cmp);
    let least = *values.first()?;
    let most = *values.last()?;
    let middle = values.len() / 2;
    let median = if values.len() % 2 == 1 { values[middle] } else { f64::midpoint(values[middle - 1], values[middle]) };
    Some([median, least, most])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn medians_are_computed_per_workload() {
        let results = [9, 1, 2, 8].map(|n| json!({ "w": "w1", "acked_per_s": n, "lost": 0 }));
        let lines = lines(&results);
        assert_eq!((lines[0].what, lines[0].values), ("sends acked", [5.0, 1.0, 9.0]));
        assert_eq!((lines[1].what, lines[1].values), ("lost", [0.0, 0.0, 0.0]));
        assert_eq!(lines.len(), 2, "missing fields get no row");
        let deep = super::lines(&[json!({ "w": "w2", "confirm": { "p50_us": 90 } })]);
        assert_eq!(deep[0].values[0], 90.0);
    }

    #[test]
    fn nonzero_fault_counts_are_reported() {
        let good = json!({ "w": "w4", "lost": 0, "dups": 0, "disordered": 0, "altered": 0 });
        assert!(faults(std::slice::from_ref(&good)).is_empty());
        for (path, what) in COUNTS {
            let mut bad = good.clone();
            bad[*path] = 3.into();
            assert_eq!(faults(&[good.clone(), bad]), [format!("w4: 3 {what}")]);
        }
    }
}
