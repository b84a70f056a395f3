//! Scenarios in which other brokers lost data or availability. Those that need a damaged disk are in `damage.rs`.

use crate::support;

fn survives(faults: &str) {
    let load = "operations 250\nfeatures queues topics idempotency-keys expiry queries\nprotocols library native http";
    support::survives(&format!("{load}\ntick 2ms\nduration 9s\n{faults}"));
}

/// NATS JetStream 2.12.1 (Jepsen): one power failure plus process pauses caused a persistent split brain.
#[test]
fn a_power_failure_and_pauses_leave_no_split_brain() {
    survives(
        "at 1.5s for 400ms pause leader\nat 2s for 300ms power-cut\nat 2.9s for 900ms pause leader\n\
         at 3.2s for 700ms pause leader\nat 4.5s for 600ms crash leader\nat 4.6s for 500ms pause a\n\
         at 5.4s for 10ms power-cut\nat 6s for 1s pause leader",
    );
}

/// Deduplication must survive a failover: the server that accepted a send is gone when the client retries.
#[test]
fn retry_after_failover_creates_no_duplicates() {
    survives(
        "at 1s for 500ms reset a b c | client1 client2 client3 client4\nat 1.2s for 600ms crash leader\n\
         at 2.5s for 300ms hold a b c | client1 client2 client3 client4\nat 2.6s for 700ms bounce leader\n\
         at 3.8s for 400ms one-way a b c > client1 client2 client3 client4\nat 4s for 1s crash leader\n\
         at 5.5s for 300ms power-cut",
    );
}

/// RabbitMQ: in two of ten attempts, a queue never recovered after its leader died.
#[test]
fn every_inbox_comes_back_after_its_leader_died() {
    survives(
        "at 1s for 300ms crash leader\nat 2s for 300ms crash leader\nat 3s for 300ms crash leader\n\
         at 4s for 300ms bounce leader\nat 5s for 300ms bounce leader\nat 6s for 2s isolate leader",
    );
}

/// A deposed leader that still believes it leads must not serve reads from its own state.
#[test]
fn paused_leader_serves_no_stale_reads() {
    survives(
        "at 1s for 1.5s pause leader\nat 3s for 1.5s isolate leader\nat 5s for 1.2s partition leader | a b c\n\
         at 6.5s for 900ms clock-drift leader -40%\nat 7.5s for 900ms pause leader",
    );
}

/// Clock skew of days and clock drift must not expire messages early or extend a leader lease.
#[test]
fn wrong_clocks_lose_nothing() {
    // One jump at a time: with two of three clocks wrong, timers such as a producer's idle timeout may fire early.
    for jump in ["a +100000s", "b -100000s"] {
        survives(&format!(
            "at 600ms for 6s clock-jump {jump}\nat 1s for 6s clock-drift leader -30%\nat 2s for 1s isolate leader\n\
             at 4s for 800ms pause leader\nat 5s for 3s clock-drift c +30%\nat 6s for 500ms power-cut"
        ));
    }
}
