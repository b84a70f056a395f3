//! Checks the number of voters, their spread over the zones, and the replacement of those that are lost.

use std::time::Duration;

use restante_runtime::event::ServerSet;

use crate::plan::Plan;

/// Checks the membership that a cluster must reach once all its servers are healthy.
///
/// # Errors
/// What the leader has yet to change.
pub(crate) fn check_settled(plan: &Plan, servers: &ServerSet) -> Result<(), String> {
    let ServerSet { voters, learners, listed, zones, .. } = servers;
    let mut members = [&voters[..], learners].concat();
    members.sort_unstable();
    if members != *listed || servers.joint {
        return Err(format!("the requested membership change did not finish: {servers}"));
    }
    let due = listed.len().min(servers.max_voters);
    if voters.len() != due {
        return Err(format!("the number of voters is wrong: {due} are due, but {servers}"));
    }
    if let Some(server) = listed.iter().find(|server| zones.get(*server) != plan.zone_of(server).as_ref()) {
        return Err(format!("a zone is not replicated: that of {server} is {:?}", zones.get(server)));
    }
    if servers.feature_level < servers.common_level {
        return Err(format!("the feature level does not rise: all servers support {}", servers.common_level));
    }
    let votes_in_zone_of = |server: &String| voters.iter().filter(|it| zones.get(*it) == zones.get(server)).count();
    let most = voters.iter().map(votes_in_zone_of).max().unwrap_or(0);
    match learners.iter().find(|it| votes_in_zone_of(it) + 2 <= most && !servers.drained.contains(it)) {
        Some(server) => Err(format!("the voters are not spread: {server} should vote, but {servers} zones={zones:?}")),
        None => Ok(()),
    }
}

/// Checks that no server that stays `down` keeps its vote while a `healthy` one has none.
///
/// # Errors
/// Which voter has yet to be replaced.
pub(crate) fn check_replaced(
    plan: &Plan,
    servers: &ServerSet,
    healthy: &[String],
    down: &[String],
) -> Result<(), String> {
    let is_due = Duration::from_millis(plan.mix.voter_timeout_ms) <= plan.liveness_bound() / 2;
    let lost = servers.voters.iter().find(|voter| down.contains(voter));
    match lost.zip(servers.learners.iter().find(|learner| healthy.contains(learner))).filter(|_| is_due) {
        Some((lost, spare)) => Err(format!("a lost voter is not replaced: {lost} is down, and {spare} has no vote")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(letters: &str) -> Vec<String> {
        letters.chars().map(String::from).collect()
    }

    fn cluster(voters: &str, learners: &str) -> (Plan, ServerSet) {
        let plan: Plan = "servers a b c d\nvoters 3\nzones a b | c | d\nvoter-timeout-ms 1000".parse().unwrap();
        let zones = plan.servers.iter().filter_map(|it| Some((it.clone(), plan.zone_of(it)?))).collect();
        let voters = names(voters);
        let learners = names(learners);
        let listed = names("abcd");
        (plan, ServerSet { voters, learners, listed, max_voters: 3, zones, ..ServerSet::default() })
    }

    #[test]
    fn voters_must_be_the_right_number_and_spread() {
        let check = |voters, learners| {
            let (plan, servers) = cluster(voters, learners);
            check_settled(&plan, &servers)
        };
        assert_eq!(check("acd", "b"), Ok(()));
        for (voters, learners, error) in
            [("acd", "", "did not finish"), ("abcd", "", "number"), ("ac", "bd", "number"), ("abc", "d", "not spread")]
        {
            assert!(check(voters, learners).is_err_and(|why| why.contains(error)), "{voters}");
        }
    }

    #[test]
    fn voter_that_is_down_must_be_replaced() {
        let (plan, servers) = cluster("acd", "b");
        assert!(check_replaced(&plan, &servers, &names("abc"), &names("d")).is_err());
        assert_eq!(check_replaced(&plan, &servers, &names("acd"), &names("b")), Ok(()));
    }
}
