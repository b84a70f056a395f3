//! Object stores that are billed, lax or unmounted, and the backup of a full disk.

use crate::support::passes;

const TIERING: &str = "features topics retention\nprotocols library\noperations 200\ntick 5ms\nobject-bytes 8192";

/// The requests of an idle cluster, scaled to an hour.
fn idle_requests(servers: &str, retention_ms: u64, minutes: u64) -> u64 {
    let plan = format!(
        "servers {servers}\nclients 1\noperations 10\nprotocols library\nelection-timeout default\ntick 20ms\nduration 2s\n\
         object-bytes 65536\nbackup-retention-ms {retention_ms}\nidle-period-ms {}",
        minutes * 60_000
    );
    let requests = passes(&plan).idle_store_requests * 60 / minutes;
    println!("servers {servers}, retention {retention_ms} ms: {requests} requests per hour");
    requests
}

/// Release 0.2.0 made 420 per hour, and 1,344 without a backup.
#[test]
fn idle_server_makes_few_requests() {
    assert!((1..=42).contains(&idle_requests("a", 604_800_000, 21)));
    assert!((1..=42).contains(&idle_requests("a", 0, 21)));
}

#[test]
#[ignore = "slow; run by tests/slow --exhaustive"]
fn exhaustive_idle_cluster_makes_few_requests() {
    assert!((1..=42).contains(&idle_requests("a b c", 604_800_000, 21)));
}

#[test]
fn server_that_starts_before_the_mount_keeps_its_messages() {
    let outcome = passes(&format!(
        "servers a\n{TIERING}\nduration 6s\nat 1s for 4s store-unmounted\nat 1500ms for 200ms bounce a"
    ));
    assert!(outcome.coverage.hits("MessagesUploaded") > 0);
}

#[test]
fn backup_survives_a_failover_on_a_lax_and_flaky_store() {
    passes(&format!(
        "{TIERING}\nduration 6s\nlax-store 1\nbackup-retention-ms 1000\nat 1s for 4s store-errors 30%\n\
         at 2s for 2s store-slow 500ms\nat 3s for 1s stop leader"
    ));
}

#[test]
fn full_disk_leaves_a_gap_only_if_the_store_fails() {
    let plan = "servers a\nprotocols library\noperations 300\npayload 500..2000\ntick 5ms\nduration 6s\nobject-bytes 65536\n\
                segment-bytes 8192\nretain-entries 8\nat 2s for 4s full-disk a 300";
    assert_eq!(passes(plan).coverage.hits("BackupGap"), 0);
    assert!(passes(&format!("{plan}\nat 1s for 5s store-down")).coverage.hits("BackupGap") > 0);
}
