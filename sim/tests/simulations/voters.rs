//! Clusters with non-voters. Every run also checks the number and the spread of the voters at its end.

use crate::membership::{done, lines_with, voters};
use crate::support::passes;

const FOUR: &str = "servers a b c d\nvoters 3\ntick 5ms\nelection-timeout default\noperations 100";

#[test]
fn fifteen_servers_survive_the_loss_of_a_zone() {
    let outcome = passes(
        "servers a b c d e f g h i j k l m n o\nzones a b c d e | f g h i j | k l m n o\nvoter-timeout-ms 1500
         tick 8ms\nelection-timeout default\nprotocols all\noperations 150\nduration 12s
         at 4s for 5s partition a b c d e | f g h i j k l m n o\nat 9.5s for 1s crash leader",
    );
    assert_eq!(voters(&outcome).split(',').count(), 5);
    assert!(lines_with(&outcome, "ReplaceLost") > 0 && lines_with(&outcome, "Spread") > 0);
}

#[test]
fn permanently_lost_voter_is_replaced() {
    let outcome = passes(&format!("{FOUR}\nvoter-timeout-ms 3000\nduration 4s\ncore a c d\nat 3s for 9s crash b"));
    assert_eq!(voters(&outcome), "a,c,d");
}

#[test]
fn replacement_lets_the_cluster_survive_a_second_loss() {
    let outcome = passes(&format!(
        "{FOUR}\nvoter-timeout-ms 1000\nduration 17s\nat 2s for 15s lost-disk b\nat 7s for 10s crash a"
    ));
    assert!(lines_with(&outcome, "ReplaceLost") > 0);
    assert!(
        outcome.history.health.required("client1", restante_sim::history::Pace::Fast).iter().any(|it| it
            .start
            .as_secs()
            <= 7
            && it.end.as_secs() >= 16)
    );
}

#[test]
fn restarts_within_the_timeout_move_no_vote() {
    let outcome = passes(&format!("{FOUR}\nvoter-timeout-ms 3000\nat 2s for 7s rolling-restart"));
    assert_eq!(lines_with(&outcome, "ReplaceLost") + lines_with(&outcome, "Promote"), 0);
}

#[test]
fn failure_of_every_non_voter_causes_no_election() {
    let outcome = passes(
        "servers a b c d e f g\nvoters 3\ntick 5ms\nelection-timeout default\noperations 100\nduration 14s
         at 3s for 10s crash d\nat 3s for 10s pause e\nat 3s for 10s isolate f\nat 3s for 10s stuck-sync g",
    );
    assert_eq!((voters(&outcome).as_str(), lines_with(&outcome, "LeaderElected")), ("a,b,c", 1));
}

/// Otherwise the non-voter could be alone with the newest log, and block every election: see "Voters" in
/// docs/design/controller.md.
#[test]
fn non_voter_gets_entries_of_a_term_only_after_a_majority_has_synced_one() {
    let slow = ["a", "b", "c"].map(|it| format!("at 3s for 5s slow-sync {it} 100ms\n")).concat();
    let outcome = passes(&format!("{FOUR}\n{slow}at 4s for 4s bounce leader"));
    assert_eq!(voters(&outcome), "a,b,c");
    // Each event as its host, its kind and its last word.
    let events = Vec::from_iter(outcome.lines.iter().filter_map(|line| {
        let mut words = line.split_whitespace().skip(2);
        Some((words.next()?, words.next()?, words.last()?))
    }));
    let last_append = events.iter().rfind(|(_, kind, _)| *kind == "log.append").expect("an append");
    let term = format!("@{}", last_append.2.split_once('@').expect("a term").1);
    let first_append = |server| {
        events.iter().position(|(host, kind, run)| (*host, *kind) == (server, "log.append") && run.ends_with(&term))
    };
    let earlier = &events[..first_append("d").expect("d catches up")];
    let has_synced = |server| {
        let since_append = first_append(server).and_then(|start| earlier.get(start..)).unwrap_or_default();
        since_append.iter().any(|(host, kind, _)| (*host, *kind) == (server, "log.synced"))
    };
    assert_eq!(["a", "b", "c"].into_iter().filter(|it| has_synced(*it)).count(), 2);
}

#[test]
fn operator_changes_the_number_of_voters() {
    let outcome = passes(
        "servers a b c d e\nvoters 3\ntick 5ms\noperations 100
         at 2s for 2s voters 5\nat 5s for 3s voters 3\nat 5.1s for 1s crash leader",
    );
    assert_eq!((done(&outcome), voters(&outcome).split(',').count()), (2, 3));
    assert_eq!(lines_with(&outcome, "Promote"), 2);
}
