//! Limits the network writes, disk syncs and log appends per message.
//!
//! Unlike benchmark timings, these counts are the same on every machine. If a change raises one on purpose, explain why
//! and update the limit. `cargo test -p restante-sim --test simulations cost -- --nocapture` prints the current values.

use std::collections::BTreeMap;

use restante_sim::plan::Plan;
use restante_sim::run::{Verdict, run};
use restante_sim::trace::TraceOutput;
use restante_sim::workloads::Cluster;

/// Consumers draw their ack policy at random, so costs are averaged over several seeds.
const SEEDS: std::ops::RangeInclusive<u64> = 1..=6;

/// Three servers, no faults, and consumers that keep up.
fn plan(seed: u64, rest: &str) -> Plan {
    let text = format!(
        "seed {seed}\nservers a b c\npayload 256..256\nlatency 1ms..1ms\nsync-time 0ms..0ms\nblocking-delay 0ms..0ms\n{rest}"
    );
    text.parse().expect("a plan")
}

/// Operations per delivered message, summed over all servers.
#[derive(Debug)]
struct Cost {
    messages: f64,
    /// Network writes, including those for acks, pings and Raft.
    writes: f64,
    /// File syncs.
    syncs: f64,
    /// Log appends, each of one or more entries.
    appends: f64,
}

impl Cost {
    fn of(rest: &str) -> Self {
        let mut counts = BTreeMap::<String, u64>::new();
        for plan in SEEDS.map(|seed| plan(seed, rest)) {
            let outcome = run(&plan, &Cluster, TraceOutput::ring(usize::MAX));
            assert_eq!(outcome.verdict, Verdict::Passed);
            for line in &outcome.lines {
                let mut words = line.split_whitespace().skip(2);
                let (Some(host), Some(kind)) = (words.next(), words.next()) else { continue };
                if plan.servers.iter().any(|server| server == host) || kind == "client.delivered" {
                    *counts.entry(kind.to_owned()).or_default() += 1;
                }
            }
        }
        let count = |kind: &str| counts.get(kind).copied().unwrap_or(0) as f64;
        let messages = count("client.delivered");
        Self {
            messages,
            writes: count("net.write") / messages,
            syncs: count("disk.sync") / messages,
            appends: count("log.append") / messages,
        }
    }

    fn assert_at_most(&self, what: &str, writes: f64, syncs: f64, appends: f64) {
        println!("{what}: {self:.2?}");
        assert!(self.messages >= 200.0, "{what}: {self:?}");
        for (actual, limit, unit) in
            [(self.writes, writes, "writes"), (self.syncs, syncs, "syncs"), (self.appends, appends, "appends")]
        {
            // A count of zero means that the trace event was renamed.
            assert!(actual > 0.0, "{what}: no {unit} were counted");
            assert!(actual <= limit, "{what}: {actual:.2} {unit} per message, but the limit is {limit}: {self:.2?}");
        }
    }
}

#[test]
fn cost_of_an_isolated_message() {
    let alone = "clients 2\nmessages 150\nduration 60s\nsend-interval 100ms..300ms\nconsumer-pause 0ms..0ms\ndrop-producer 0\nfanout 0\nqueries 0\n";
    // A follower forwards its clients' commands, which costs writes. The partitions keep one client at the leader and one
    // at a follower; otherwise a race at startup decides that.
    let placement = "at 0s for 60s partition client1 | b c\nat 0s for 60s partition client2 | a c\n";
    Cost::of(&format!("{alone}{placement}")).assert_at_most("alone", 38.4, 8.0, 7.6);
}

#[test]
fn cost_of_a_message_under_load() {
    let busy = "clients 6\nmessages 400\nduration 10s\nsend-interval 0ms..1ms\nconsumer-pause 0ms..0ms\ndrop-producer 0\nfanout 0\nqueries 0\n";
    Cost::of(busy).assert_at_most("under load", 6.4, 1.9, 2.1);
}
