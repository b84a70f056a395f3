//! Failing and corrupted disks: scenarios in which other brokers lost data, and a matrix of every kind of damage, file
//! class and victim.

use restante_sim::history::Observation;
use restante_sim::plan::Plan;
use restante_sim::run::{Outcome, Verdict, run};
use restante_sim::search::parallel::{all_cores, map_ordered};
use restante_sim::trace::TraceOutput;
use restante_sim::workloads::Cluster;

/// Runs a plan and checks that it passes and that every fault started.
fn passes(text: &str) -> Outcome {
    let plan: Plan = text.parse().expect("a plan");
    assert!(plan.warnings().is_empty(), "{:?}", plan.warnings());
    let outcome = run(&plan, &Cluster, TraceOutput::ring(usize::MAX));
    assert_eq!(outcome.verdict, Verdict::Passed, "with the plan\n{plan}");
    let started: u32 = outcome.faults.values().sum();
    assert_eq!(started as usize, plan.faults.len(), "a fault did not start with the plan\n{plan}");
    outcome
}

/// Runs the faults with several seeds.
fn survives(faults: &str) -> Vec<Outcome> {
    let outcomes =
        (0..3).map(|seed| passes(&format!("seed {seed}\nclients 4\nmessages 80\nsend-interval 0s..60ms\n{faults}")));
    let outcomes: Vec<Outcome> = outcomes.collect();
    for outcome in &outcomes {
        let accepted =
            outcome.history.entries.iter().filter(|entry| matches!(entry.observation, Observation::Accepted { .. }));
        assert!(accepted.count() > 240, "too few sends were accepted");
    }
    outcomes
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

/// Counts the trace lines of one kind in all runs.
fn count_events(outcomes: &[Outcome], kind: &str) -> usize {
    outcomes.iter().map(|outcome| events(outcome, kind).count()).sum()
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
        "payload-cache 0\nat 1s for 1ms flip leader log\nat 1.1s for 300ms rot leader checkpoint\nat 3s for 300ms power-cut",
    );
    assert!(count_events(&hit, "disk.damaged") > 0);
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
    let in_flight = survives(
        "servers a b c d e\npayload-cache 0\nat 1.8s for 300ms lost-disk b\nat 1.9s for 300ms lost-disk e\n\
         at 1.5s for 4s flip-snapshot b\nat 1.5s for 4s flip-snapshot e\nat 6.5s for 300ms power-cut",
    );
    println!("{} snapshots were corrupted in flight", count_events(&in_flight, "net.flipped"));
}

/// If a purge is recorded although the directory sync failed, the start of the log is missing after a power cut.
#[test]
fn a_purge_whose_sync_fails_loses_nothing() {
    let failed = survives(
        "payload-cache 0\nat 1s for 1.5s sync-errors a 15%\nat 1.2s for 1.5s sync-errors b 15%\n\
         at 1.4s for 1.5s sync-errors c 15%\nat 1.8s for 100ms power-cut\nat 2.4s for 100ms power-cut\n\
         at 3s for 200ms power-cut",
    );
    assert!(count_events(&failed, "host.disk_failed") > 3, "too few sync failures stopped a server");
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
    let rolled_back = survives(
        "at 1.5s for 6.5s put-back b\nat 1.6s for 6.2s partition client1 | a c\nat 2s for 600ms bounce b\n\
         at 4s for 100ms bounce b\nat 7.9s for 300ms bounce b",
    );
    let replica_ids: Vec<u64> = rolled_back.iter().map(|outcome| replica_id_of(outcome, "b")).collect();
    assert!(replica_ids.iter().all(|replica_id| *replica_id > 3), "{replica_ids:?}");
}

/// Latent damage often surfaces while another disk is being replaced, as in a RAID rebuild. The server with the damaged
/// checkpoint is then needed for the quorum, so it must keep its log and keep voting.
#[test]
fn damage_that_is_found_while_another_disk_is_replaced_stops_nothing() {
    let servers = "a b c";
    let leader = leader_of(servers);
    let lost: Vec<String> = others(servers, &leader).take(1).collect();
    let flips: String = (0..12).map(|n| format!("at {}ms for 1ms flip {leader} checkpoint\n", 1250 + n)).collect();
    let runs = ["", "segment-bytes 8192\n", "read-batch-bytes 1\n"].map(|setting| {
        let text = format!(
            "servers {servers}\n{SMALL}\ncache-bytes 0\n{setting}{flips}at 1.2s for 600ms lost-disk {}",
            lost[0]
        );
        passes(&text)
    });
    let found: u64 = runs.iter().map(|run| run.coverage.hits("CheckpointDamageFoundOnRead")).sum();
    assert!(found > 0, "the damaged checkpoint was never read");
    let asked: u64 = runs.iter().map(|run| run.coverage.hits("SnapshotOfUnreadableCheckpoint")).sum();
    println!("damage was found {found} times, {asked} of them by a snapshot request");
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

/// Chooses the victims, given the leader.
type Victims = fn(&str) -> Vec<String>;

/// The columns of the matrix: a label, the cluster's servers and the victims.
const VICTIMS: &[(&str, &str, Victims)] = &[
    ("the leader of 3", "a b c", |leader| vec![leader.to_owned()]),
    ("a follower of 3", "a b c", |leader| others("a b c", leader).take(1).collect()),
    ("2 of 5, the leader among them", "a b c d e", |leader| {
        std::iter::once(leader.to_owned()).chain(others("a b c d e", leader).take(1)).collect()
    }),
    ("2 followers of 5", "a b c d e", |leader| others("a b c d e", leader).take(2).collect()),
];

fn others(servers: &str, leader: &str) -> impl Iterator<Item = String> {
    servers.split(' ').filter(move |name| *name != leader).map(str::to_owned).collect::<Vec<_>>().into_iter()
}

const SMALL: &str = "clients 3\nmessages 60\nsend-interval 0s..60ms\npayload-cache 0\nduration 4s";

/// Returns the leader of a fault-free run. A run with damage is identical until the damage starts.
fn leader_of(servers: &str) -> String {
    let outcome = passes(&format!("servers {servers}\n{SMALL}"));
    let leader = events(&outcome, "role").filter(|(_, detail)| detail.ends_with("role=leader")).last();
    leader.expect("a leader was elected").0.to_owned()
}

/// A server's final replica id, or 0 if it has none.
fn replica_id_of(outcome: &Outcome, server: &str) -> u64 {
    let member_status = events(outcome, "member_status").filter(|(host, _)| *host == server).last();
    let replica_id = member_status.and_then(|(_, detail)| detail.split(['=', ' ']).nth(1)?.parse().ok());
    replica_id.unwrap_or(0)
}

/// Runs one cell of the matrix, checks that it passes and describes how the victims recovered.
fn cell(servers: &str, victims: &[String], damage: &str) -> String {
    let mut text = format!("servers {servers}\n{SMALL}\n");
    let needs_segments = damage.ends_with("messages") || damage.starts_with("lost-write");
    if needs_segments {
        // Unacked messages stay in the segments.
        text += "no-ack 100\nmessage-segment-bytes 4096\n";
    }
    for victim in victims {
        text += &format!("at 1.2s for 400ms {}\n", damage.replace("WHO", victim));
    }
    // A final power cut also discards everything that was not synced.
    text += "at 2.8s for 200ms power-cut";
    let outcome = passes(&text);
    let hit_nothing = events(&outcome, "disk.damaged").any(|(_, detail)| detail.contains("nothing"));
    assert!(!(needs_segments && hit_nothing), "no message segment was damaged with the plan\n{text}");
    let initial_servers = servers.split(' ').count() as u64;
    let rejoined = victims.iter().filter(|victim| replica_id_of(&outcome, victim) > initial_servers).count();
    if rejoined == victims.len() { "rejoined".to_owned() } else { format!("{} continued", victims.len() - rejoined) }
}

/// Prints the damage matrix with `cargo test -p restante-sim --test simulations damage::matrix -- --nocapture`.
#[test]
fn matrix_of_damage_loses_nothing() {
    let leaders: Vec<String> = VICTIMS.iter().map(|(_, servers, _)| leader_of(servers)).collect();
    let columns: Vec<&str> = VICTIMS.iter().map(|(who, ..)| *who).collect();
    println!("| what | {} |", columns.join(" | "));
    println!("|---|{}", "---|".repeat(columns.len()));
    let rows: Vec<(&str, &str)> =
        DAMAGE.iter().flat_map(|(kind, lines)| lines.iter().map(|line| (*kind, *line))).collect();
    let columns: Vec<_> =
        VICTIMS.iter().zip(&leaders).map(|((_, servers, who), leader)| (*servers, who(leader))).collect();
    let cells =
        rows.iter().flat_map(|(_, line)| columns.iter().map(move |(servers, victims)| (servers, victims, line)));
    let cells = map_ordered(cells, all_cores(), |(servers, victims, line)| cell(servers, victims, line));
    for ((kind, line), cells) in rows.iter().zip(cells.chunks(columns.len())) {
        let class = line.split(' ').nth(2).filter(|word| ["log", "checkpoint", "messages", "identity"].contains(word));
        let what = class.map_or_else(|| (*kind).to_owned(), |class| format!("{kind}: {class}"));
        println!("| {what} | {} |", cells.join(" | "));
    }
}
