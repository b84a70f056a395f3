use std::collections::BTreeMap;

use proptest::prelude::*;
use restante_runtime::event::MembershipStep::*;

use super::*;

/// Parses one word per replica, with ids from 1. The first leads. A word is the server's letter, in upper case if it
/// votes, then its zone as a digit, and marks: `r` retired, `b` behind, `l` lost, `u` unfit.
fn group(max_voters: usize, words: &str) -> Group {
    let member = |(id, word): (ReplicaId, &str)| {
        let (letter, marks) = word.split_at(1);
        Candidate {
            id,
            server: Name::new(&letter.to_lowercase()).unwrap(),
            zone: marks.matches(char::is_numeric).next().map(|digit| Name::new(digit).unwrap()),
            votes: letter != letter.to_lowercase(),
            is_retired: marks.contains('r'),
            is_caught_up: !marks.contains(['b', 'l']),
            is_lost: marks.contains('l'),
            is_fit: !marks.contains(['b', 'l', 'u']),
        }
    };
    Group { leader: 1, max_voters, members: (1..).zip(words.split(' ')).map(member).collect() }
}

#[track_caller]
fn assert_change(max_voters: usize, words: &str, kind: MembershipStep, voters: &[ReplicaId]) {
    assert_eq!(group(max_voters, words).next_change(), Some(Change { kind, voters: voters.iter().copied().collect() }));
}

#[track_caller]
fn assert_stays(max_voters: usize, words: &str) {
    assert_eq!(group(max_voters, words).next_change(), None);
}

#[test]
fn caught_up_servers_vote_up_to_the_configured_number() {
    assert_change(5, "A b", Promote, &[1, 2]);
    assert_change(5, "A B C db e", Promote, &[1, 2, 3, 5]);
    assert_stays(5, "A B C db");
    assert_stays(3, "A B C d e");
    assert_change(3, "A1 B1 C1 D2 E2b F3 G3", Demote, &[1, 4, 6]);
}

#[test]
fn lost_voter_is_replaced_by_the_best_non_voter() {
    assert_stays(3, "A B Cb d");
    assert_stays(3, "A B Cl db");
    assert_change(3, "A1 B2 C3l d1 e3", ReplaceLost, &[1, 2, 5]);
    assert_change(3, "A1 B2 C3l d1 e3u", ReplaceLost, &[1, 2, 4]);
    assert_change(3, "A B Cl du", ReplaceLost, &[1, 2, 4]);
}

#[test]
fn returned_voter_gets_its_vote_back_only_for_its_zone_and_once_it_is_fit() {
    assert_stays(3, "A1 B2 c3 D3");
    assert_stays(3, "A1 B2 c3u D1");
    assert_change(3, "A1 B2 c3 D1", Spread, &[1, 2, 3]);
    assert_stays(3, "A1 B1 C2 d2");
}

#[test]
fn retired_voter_is_replaced_at_once_or_else_dropped() {
    assert_change(3, "A B Cr d", Promote, &[1, 2, 4]);
    assert_change(3, "A B Crb cb d", Promote, &[1, 2, 5]);
    assert_change(5, "A B Crb c", Promote, &[1, 2, 4]);
    assert_stays(5, "A B Crb cb");
    assert_change(3, "A B Cr db", RemoveVoter, &[1, 2]);
}

#[test]
fn removed_leader_gives_its_vote_only_to_its_own_server() {
    assert_stays(3, "Ar B C d");
    assert_change(3, "Ar b", Promote, &[1, 2]);
    assert_change(3, "Ar a", Promote, &[2]);
}

#[test]
fn change_that_cannot_commit_is_not_begun() {
    assert_stays(3, "A Br Cb");
    assert_stays(3, "A Bl Cl d e");
    assert_stays(3, "A B Cb Db Eb");
    assert_change(5, "A Bb d", Promote, &[1, 2, 3]);
    assert_stays(5, "A Bb Cb d");
}

/// Applies changes until none is due, and checks each.
fn settle(group: &mut Group) -> Result<(), TestCaseError> {
    for _ in 0..20 {
        let Some(Change { kind, voters }) = group.next_change() else { return Ok(()) };
        let healthy = |group: &Group| group.voters().filter(|it| it.is_caught_up).count();
        let before = healthy(group);
        let limit = group.voters().count().max(group.max_voters);
        for member in &mut group.members {
            let votes = voters.contains(&member.id);
            prop_assert!(member.votes || !votes || (member.is_caught_up && !member.is_retired));
            member.votes = votes;
        }
        prop_assert!(voters.contains(&group.leader) && voters.len() <= limit && group.is_working());
        prop_assert!(healthy(group) >= before || matches!(kind, Demote | RemoveVoter));
    }
    Err(TestCaseError::fail("the voters keep changing"))
}

/// A group that is led by a healthy voter, and whose other members have the given marks.
fn groups(marks: &'static str) -> impl Strategy<Value = Group> {
    let member = (any::<bool>(), 1..=4, proptest::string::string_regex(marks).unwrap());
    (prop::sample::select(&[3, 5][..]), prop::collection::vec(member, 0..15)).prop_map(|(max_voters, others)| {
        let word = |(letter, (votes, zone, marks)): (char, (bool, i32, String))| {
            format!(" {}{zone}{marks}", if votes { letter.to_ascii_uppercase() } else { letter })
        };
        group(max_voters, &format!("A1{}", ('b'..).zip(others).map(word).collect::<String>()))
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn every_group_settles_by_safe_changes(mut group in groups("[rblu]?[rblu]?")) {
        settle(&mut group)?;
        let has_spare = group.members.iter().any(|it| !it.votes && !it.is_retired && it.is_caught_up);
        if has_spare && group.is_working() {
            prop_assert_eq!(group.voters().filter(|it| !it.is_lost && !it.is_retired).count(), group.max_voters);
        }
    }

    #[test]
    fn no_zone_has_a_majority_if_the_servers_allow_that(mut group in groups("")) {
        settle(&mut group)?;
        let count = group.voters().count();
        prop_assert_eq!(count, group.members.len().min(group.max_voters));
        let mut zones: BTreeMap<_, (usize, usize)> = BTreeMap::new();
        for member in &group.members {
            let (servers, voters) = zones.entry(&member.zone).or_default();
            *servers += 1;
            *voters += usize::from(member.votes);
        }
        let minority = (count - 1) / 2;
        if zones.values().map(|(servers, _)| minority.min(*servers)).sum::<usize>() >= count {
            prop_assert!(zones.values().all(|(_, voters)| *voters <= minority), "{zones:?}");
        }
    }
}
