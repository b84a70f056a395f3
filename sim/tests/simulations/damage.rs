//! Failing and corrupted disks: scenarios in which other brokers lost data, and a matrix of every kind of damage, file
//! class and victim.

use restante_sim::run::Outcome;
use restante_sim::search::parallel::{all_cores, map_ordered};

use crate::support::{self, passes};

const LOAD: &str = "operations 200\nfeatures queues slow-consumers\ntick 2ms\nduration 8.5s";

fn survives(faults: &str) -> Outcome {
    support::survives(&format!("{LOAD}\n{faults}"))
}

/// Runs a plan with one seed after another, until a run has reached the situation that the plan is meant for.
fn reaches(plan: &str, has_reached: impl Fn(&Outcome) -> bool) -> Outcome {
    let found = (0..20).map(|seed| passes(&format!("seed {seed}\n{plan}"))).find(has_reached);
    found.unwrap_or_else(|| panic!("no seed reached the intended situation with the plan\n{plan}"))
}

/// Returns the host and detail of each trace line of one kind.
fn events<'a>(outcome: &'a Outcome, kind: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    outcome.lines.iter().filter_map(move |line| {
        let rest = line.trim_start().split_once(' ')?.1.trim_start().split_once(' ')?.1;
        let (host, rest) = rest.split_once(' ')?;
        let (found, rest) = rest.trim_start().split_once(' ').unwrap_or((rest.trim_start(), ""));
        (found == kind).then_some((host, rest.trim()))
    })
}

/// NATS 2.12.1 (Jepsen): a coordinated power failure took 14.1 % of the acknowledged writes.
#[test]
fn acked_writes_survive_a_coordinated_power_failure() {
    survives(
        "at 1s for 200ms power-cut\nat 2s for 10ms power-cut\nat 2.5s for 500ms power-cut\nat 4s for 1ms power-cut",
    );
    survives("servers a b c d e\nat 1s for 200ms power-cut\nat 1.9s for 10ms power-cut\nat 3s for 400ms power-cut");
}

/// NATS 2.12.1 (Jepsen): a single-bit error in a minority's data files lost 49.7 % of the acknowledged writes.
#[test]
fn a_bit_error_in_a_minoritys_data_files_loses_nothing() {
    let hit = survives(
        "payload-cache 0\nat 1s for 1ms flip leader log\nat 1.1s for 300ms rot leader checkpoint
         at 3s for 300ms power-cut",
    );
    assert!(events(&hit, "disk.damaged").count() > 0);
    survives(
        "servers a b c d e\npayload-cache 0\nat 1s for 1ms flip b log\nat 1.1s for 1ms flip d checkpoint\n\
         at 1.5s for 300ms rot b checkpoint\nat 1.6s for 400ms rot d log\nat 3s for 300ms power-cut",
    );
}

/// NATS (Jepsen): a corrupt snapshot on two of five servers made the cluster delete the stream.
#[test]
fn a_corrupt_snapshot_on_two_of_five_loses_nothing() {
    survives(
        "servers a b c d e\npayload-cache 0\nat 1.5s for 500ms rot b checkpoint\nat 1.6s for 600ms rot e checkpoint\n\
         at 3.5s for 300ms power-cut",
    );
    let in_flight = format!(
        "{LOAD}\nservers a b c d e\npayload-cache 0\nsegment-bytes 8192\nretain-entries 0
         at 2.8s for 300ms lost-disk b\nat 2.9s for 300ms lost-disk e
         at 1.5s for 4s flip-snapshot b\nat 1.5s for 4s flip-snapshot e\nat 6.5s for 300ms power-cut",
    );
    reaches(&in_flight, |outcome| events(outcome, "net.flipped").count() > 0);
}

/// If a purge is recorded although the directory sync failed, the start of the log is missing after a power cut.
#[test]
fn a_purge_whose_sync_fails_loses_nothing() {
    let failed = survives(
        "payload-cache 0\nat 1s for 1.5s sync-errors a 15%\nat 1.2s for 1.5s sync-errors b 15%\n\
         at 1.4s for 1.5s sync-errors c 15%\nat 1.8s for 100ms power-cut\nat 2.4s for 100ms power-cut\n\
         at 3s for 200ms power-cut",
    );
    assert!(events(&failed, "host.disk_failed").count() > 0, "too few sync failures stopped a server");
}

/// An unsynced vote would allow two leaders in one term.
#[test]
fn failed_vote_sync_does_not_elect_two_leaders() {
    survives(
        "at 1s for 300ms crash leader\nat 1s for 2s sync-errors a 30%\nat 1s for 2s sync-errors b 30%\n\
         at 1s for 2s sync-errors c 30%\nat 1.25s for 50ms power-cut\nat 1.6s for 50ms power-cut\n\
         at 2.1s for 50ms power-cut\nat 2.5s for 300ms crash a\nat 3.1s for 100ms power-cut",
    );
    survives(
        "at 1s for 200ms stuck-sync a\nat 1s for 300ms stuck-sync b\nat 1.05s for 200ms isolate b\n\
         at 1.2s for 50ms power-cut\nat 1.8s for 500ms stuck-sync a\nat 1.9s for 400ms isolate a\n\
         at 2.2s for 10ms power-cut",
    );
}

/// Each server in turn gets a disk that fails, stalls or fills up.
#[test]
fn every_server_comes_back_from_a_failing_disk() {
    survives(
        "payload-cache 0\nat 1s for 500ms io-errors a read 5%\nat 1.6s for 500ms io-errors b read 20%\n\
         at 2.2s for 600ms stuck-sync c\nat 2.9s for 300ms sync-errors leader 100%\nat 3.5s for 1s full-disk a 64\n\
         at 3.6s for 1s full-disk leader 16",
    );
}

/// A server's disk is rolled back to an older copy while it is down. On catching up it finds entries from its own later
/// processes, written for a client that could reach no other server, and must rejoin as a new replica.
#[test]
fn server_with_a_rolled_back_disk_rejoins() {
    let faults = "at 1.5s for 6.5s put-back b\nat 1.6s for 6.2s partition client1 | a c\nat 2s for 600ms bounce b\n\
                  at 4s for 100ms bounce b\nat 7.9s for 300ms bounce b";
    reaches(&format!("{LOAD}\n{faults}"), |outcome| replica_id_of(outcome, "b") > 3);
}

/// Latent damage often surfaces while another disk is being replaced, as in a RAID rebuild. The server with the damaged
/// checkpoint is then needed for the quorum, so it must keep its log and keep voting.
#[test]
fn damage_that_is_found_while_another_disk_is_replaced_stops_nothing() {
    let flips: String = (0..12).map(|n| format!("at {}ms for 1ms flip a checkpoint\n", 1550 + n)).collect();
    let plan = format!("{SMALL}\ncache-bytes 0\nsegment-bytes 8192\n{flips}at 1.5s for 600ms lost-disk b");
    reaches(&plan, |outcome| outcome.coverage.hits("CheckpointDamageFoundOnRead") > 0);
}

/// The rows of the matrix. `WHO` stands for the victim.
const DAMAGE: &[(&str, &[&str])] = &[
    ("bit flip while running", &["flip WHO log", "flip WHO checkpoint", "flip WHO messages", "flip WHO identity"]),
    ("bit flip while down", &["rot WHO log", "rot WHO checkpoint", "rot WHO messages", "rot WHO identity"]),
    (
        "truncated file",
        &["truncate WHO log", "truncate WHO checkpoint", "truncate WHO messages", "truncate WHO identity"],
    ),
    (
        "missing file",
        &["remove-file WHO log", "remove-file WHO checkpoint", "remove-file WHO messages", "remove-file WHO identity"],
    ),
    ("lost write", &["lost-write WHO"]),
    ("missing directory", &["lost-directory WHO log", "lost-directory WHO checkpoint"]),
    ("lost disk", &["lost-disk WHO"]),
    ("syncs fail", &["sync-errors WHO 50%"]),
    ("stalled sync", &["stuck-sync WHO"]),
    ("reads fail", &["io-errors WHO read 20%"]),
    ("full disk", &["full-disk WHO 16"]),
];

/// The columns of the matrix: a label, the cluster's servers and the victims.
const VICTIMS: &[(&str, &str, &[&str])] = &[
    ("the leader of 3", "a b c", &["a"]),
    ("a follower of 3", "a b c", &["b"]),
    ("2 of 5, the leader among them", "a b c d e", &["a", "b"]),
    ("2 followers of 5", "a b c d e", &["b", "c"]),
];

/// A short run in which `a` leads.
const SMALL: &str = "clients 2\noperations 70\nfeatures slow-consumers\npayload-cache 0\ntick 5ms\nduration 3s\n\
                     at 300ms for 1s transfer a";

/// A server's final replica id, or 0 if it has none.
fn replica_id_of(outcome: &Outcome, server: &str) -> u64 {
    let member_status = events(outcome, "member_status").filter(|(host, _)| *host == server).last();
    let replica_id = member_status.and_then(|(_, detail)| detail.split(['=', ' ']).nth(1)?.parse().ok());
    replica_id.unwrap_or(0)
}

/// Runs one cell of the matrix, checks that it passes and describes how the victims recovered.
fn cell(servers: &str, victims: &[&str], damage: &str) -> String {
    let mut text = format!("servers {servers}\n{SMALL}\n");
    let needs_segments = damage.ends_with("messages") || damage.starts_with("lost-write");
    if needs_segments {
        text += "message-segment-bytes 4096\n";
    }
    for victim in victims {
        text += &format!("at 1.5s for 400ms {}\n", damage.replace("WHO", victim));
    }
    // A final power cut also discards everything that was not synced.
    text += "at 2.8s for 200ms power-cut";
    let hit_nothing = |outcome: &Outcome| events(outcome, "disk.damaged").any(|(_, detail)| detail.contains("nothing"));
    let outcome = reaches(&text, |outcome| !(needs_segments && hit_nothing(outcome)));
    let initial_servers = servers.split(' ').count() as u64;
    let rejoined = victims.iter().filter(|victim| replica_id_of(&outcome, victim) > initial_servers).count();
    if rejoined == victims.len() { "rejoined".to_owned() } else { format!("{} continued", victims.len() - rejoined) }
}

/// `tests/slow --exhaustive` prints the matrix.
#[test]
#[ignore = "run by tests/slow --exhaustive"]
fn exhaustive_damage_loses_nothing() {
    let columns: Vec<&str> = VICTIMS.iter().map(|(who, ..)| *who).collect();
    println!("| what | {} |", columns.join(" | "));
    println!("|---|{}", "---|".repeat(columns.len()));
    let rows: Vec<(&str, &str)> =
        DAMAGE.iter().flat_map(|(kind, lines)| lines.iter().map(|line| (*kind, *line))).collect();
    let cells =
        rows.iter().flat_map(|(_, line)| VICTIMS.iter().map(move |(_, servers, victims)| (servers, victims, line)));
    let cells = map_ordered(cells, all_cores(), |(servers, victims, line)| cell(servers, victims, line));
    for ((kind, line), cells) in rows.iter().zip(cells.chunks(columns.len())) {
        let class = line.split(' ').nth(2).filter(|word| ["log", "checkpoint", "messages", "identity"].contains(word));
        let what = class.map_or_else(|| (*kind).to_owned(), |class| format!("{kind}: {class}"));
        println!("| {what} | {} |", cells.join(" | "));
    }
}
