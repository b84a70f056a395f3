use super::*;

use proptest::prelude::*;

fn name(letter: u8) -> Name {
    Name::new(&char::from(b'a' + letter).to_string()).expect("a name")
}

fn view(voters: &[(u64, u8)], listed: &[(u8, Option<u64>)]) -> MembershipView {
    let members: BTreeMap<_, _> = voters.iter().map(|(id, letter)| (*id, name(*letter))).collect();
    let listed = listed.iter().map(|(letter, replica_id)| {
        (
            name(*letter),
            ServerEntry { address: format!("{}:1", name(*letter)), replica_id: *replica_id, drained: false },
        )
    });
    let voters: BTreeSet<_> = members.keys().copied().collect();
    let (listed, caught_up) = (listed.collect(), voters.clone());
    MembershipView { me: 1, joint: false, voters, members, caught_up, listed }
}

impl MembershipView {
    /// Simulates a successful step.
    /// Hands over to a voter that was not removed, as the controller does, and returns that leader's first step.
    fn step_of_successor(&mut self) -> Option<Step> {
        self.me = *self.voters.iter().find(|id| self.is_wanted(**id))?;
        self.next_step()
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::AddLearner { replica_id, member } => drop(self.members.insert(replica_id, member.name)),
            Step::Promote { voters, .. } | Step::Remove { voters, .. } => {
                self.members.retain(|id, _| voters.contains(id) || !self.voters.contains(id));
                self.voters = voters;
            }
            Step::FinishJoint => self.joint = false,
            Step::RemoveLearners { learners } => self.members.retain(|id, _| !learners.contains(id)),
        }
    }
}

#[test]
fn caught_up_learner_replaces_the_old_replica() {
    let mut now = view(&[(1, 0), (2, 1), (3, 2)], &[(0, Some(1)), (1, Some(2)), (2, Some(90))]);
    let step = now.next_step().expect("a step");
    assert!(matches!(&step, Step::AddLearner { replica_id: 90, member } if member.name == name(2)), "{step:?}");
    now.apply(step);
    assert_eq!(now.next_step(), None, "the old replica stays until the new one catches up");
    now.caught_up.insert(90);
    let voters = BTreeSet::from([1, 2, 90]);
    assert_eq!(now.next_step(), Some(Step::Promote { voters, server: name(2), replica_id: 90 }));
}

#[test]
fn removed_leader_promotes_a_successor_but_keeps_its_own_vote() {
    let now = view(&[(1, 0), (2, 1)], &[(1, Some(2))]);
    assert_eq!(now.next_step(), None);
    let mut now = view(&[(1, 0)], &[(1, Some(90))]);
    now.members.insert(90, name(1));
    assert_eq!(now.next_step(), None, "there is no other voter yet");
    now.caught_up.insert(90);
    assert!(matches!(now.next_step(), Some(Step::Promote { .. })));
}

#[test]
fn old_replica_of_a_readded_server_is_removed() {
    let now = view(&[(1, 0), (2, 1), (3, 2)], &[(0, Some(1)), (1, Some(2)), (2, None)]);
    let voters = BTreeSet::from([1, 2]);
    assert_eq!(now.next_step(), Some(Step::Remove { voters, server: name(2), replica_id: 3 }));
}

#[test]
fn change_without_a_reachable_quorum_is_not_started() {
    let mut now = view(&[(1, 0), (2, 1), (3, 2)], &[(0, Some(1)), (2, Some(3))]);
    now.caught_up.remove(&3);
    assert_eq!(now.next_step(), None, "only a of a and c is up");
    let mut now = view(&[(1, 0), (2, 1)], &[(0, Some(1)), (1, Some(2)), (3, Some(90)), (4, Some(91))]);
    now.members.insert(90, name(3));
    now.members.insert(91, name(4));
    now.caught_up = BTreeSet::from([1, 90]);
    assert!(matches!(now.next_step(), Some(Step::Promote { replica_id: 90, .. })), "two of three are up");
    now.voters.insert(90);
    now.caught_up = BTreeSet::from([1, 91]);
    assert_eq!(now.next_step(), None, "two of four are not enough");
}

proptest! {
    /// From any membership, the voters converge to the listed replicas, are never empty, and change by at most one
    /// server per step.
    #[test]
    fn membership_converges_to_the_server_list(
        voters in prop::collection::btree_set((1u64..20, 0u8..5), 1..5),
        learners in prop::collection::btree_set((1u64..20, 0u8..5), 0..3),
        listed in prop::collection::btree_map(0u8..5, prop::option::weighted(0.9, 1u64..20), 1..5),
        joint in any::<bool>(),
    ) {
        let voters: BTreeMap<u64, u8> = voters.into_iter().collect();
        let mut taken = BTreeSet::new();
        let listed: Vec<_> = listed
            .into_iter()
            .map(|(letter, id)| (letter, id.filter(|id| voters.get(id).is_none_or(|l| *l == letter) && taken.insert(*id))))
            .collect();
        let voters: Vec<_> = voters.into_iter().collect();
        let mut now = view(&voters, &listed);
        now.me = voters[0].0;
        now.joint = joint;
        for (id, letter) in learners {
            now.members.entry(id).or_insert_with(|| name(letter));
        }
        now.caught_up = (0..20).collect();
        let wanted: BTreeSet<u64> = now.listed.values().filter_map(|server| server.replica_id).collect();
        let mut steps = 0;
        while let Some(step) = now.next_step().or_else(|| now.step_of_successor()) {
            let before = now.voters.clone();
            now.apply(step.clone());
            prop_assert!(!now.voters.is_empty());
            prop_assert!(now.voters.difference(&before).count() <= 1, "{step:?} of {before:?}");
            if matches!(step, Step::Remove { .. }) {
                prop_assert_eq!(before.difference(&now.voters).count(), 1);
            }
            steps += 1;
            prop_assert!(steps < 60, "does not converge: {step:?}");
        }
        let ends = if wanted.is_empty() { now.voters.len() == 1 } else { now.voters == wanted };
        prop_assert!(ends, "expected voters {:?}, got {:?}", wanted, now.voters);
    }
}
