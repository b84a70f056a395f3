//! Chooses the voters. Pure: the leader describes the replicas, and gets the next change.
//!
//! * Only a caught-up replica gains a vote, and only if a majority of the new voters is caught up. So the change can
//!   commit, and once it has, every acked message is on a majority of the new voters.
//! * No vote moves unless its holder is retired or lost, or the zones become strictly more even. So equals never trade
//!   places, and a replaced voter that returns stays a non-voter unless its zone needs the vote.
//! * The leader keeps its own vote. A removed leader hands over first.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use restante_proto::{Name, ReplicaId};
use restante_runtime::event::MembershipStep;

/// What the leader knows about one member of the Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Candidate {
    pub id: ReplicaId,
    pub server: Name,
    /// Servers without a zone count as one zone.
    pub zone: Option<Name>,
    pub votes: bool,
    /// Whether its disk was replaced or its server was removed.
    pub is_retired: bool,
    pub is_caught_up: bool,
    /// Whether it has been unreachable or behind for the voter timeout.
    pub is_lost: bool,
    /// Whether it has no impairment, and was not lost recently.
    pub is_fit: bool,
}

/// A new set of voters, and the reason for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Change {
    pub kind: MembershipStep,
    pub voters: BTreeSet<ReplicaId>,
}

/// The members of the Raft group, outside a joint configuration.
#[derive(Debug, Clone)]
pub(super) struct Group {
    pub leader: ReplicaId,
    pub max_voters: usize,
    pub members: Vec<Candidate>,
}

impl Group {
    /// The most urgent change of voters that a quorum can commit, or `None` if there is none.
    pub fn next_change(&self) -> Option<Change> {
        self.demote_surplus()
            .or_else(|| self.replace_retired())
            .or_else(|| self.fill_vacancy())
            .or_else(|| self.replace_lost())
            .or_else(|| self.drop_retired())
            .or_else(|| self.spread())
    }

    fn voters(&self) -> impl Iterator<Item = &Candidate> {
        self.members.iter().filter(|it| it.votes)
    }

    fn followers(&self) -> impl Iterator<Item = &Candidate> {
        self.voters().filter(|it| it.id != self.leader)
    }

    fn voters_without(&self, leaving: &Candidate) -> Vec<&Candidate> {
        self.voters().filter(|it| it.id != leaving.id).collect()
    }

    /// The best non-voter to join the voters that are `staying`. A server never has two votes.
    fn best_addition(&self, staying: &[&Candidate]) -> Option<&Candidate> {
        let ready = self.members.iter().filter(|it| !it.votes && !it.is_retired && it.is_caught_up);
        let eligible = ready.filter(|it| staying.iter().all(|voter| voter.server != it.server));
        eligible.min_by_key(|it| (!it.is_fit, zone_size(staying, it), it.id))
    }

    /// Whether the present voters can commit. Only a change that restores redundancy is begun without that.
    fn is_working(&self) -> bool {
        has_quorum(&self.voters().collect::<Vec<_>>())
    }

    /// Demotes all surplus voters in one change, the least useful first.
    fn demote_surplus(&self) -> Option<Change> {
        let mut staying: Vec<_> = self.voters().collect();
        if staying.len() <= self.max_voters || !self.is_working() {
            return None;
        }
        while staying.len() > self.max_voters {
            let order =
                |it: &&&Candidate| (!it.is_caught_up, it.is_retired, !it.is_fit, zone_size(&staying, it), it.id);
            let leaving = staying.iter().filter(|it| it.id != self.leader).max_by_key(order)?.id;
            staying.retain(|it| it.id != leaving);
        }
        change(MembershipStep::Demote, &staying)
    }

    fn replace_retired(&self) -> Option<Change> {
        self.voters().filter(|it| it.is_retired).find_map(|retired| {
            let staying = self.voters_without(retired);
            // A removed leader cannot hand over to its own server's new disk, which has no vote until it takes this
            // one.
            let successor = match retired.id == self.leader {
                true => self.successor_of(retired).filter(|it| it.is_caught_up)?,
                false => self.best_addition(&staying)?,
            };
            change(MembershipStep::Promote, &[staying, vec![successor]].concat())
        })
    }

    fn successor_of(&self, retired: &Candidate) -> Option<&Candidate> {
        self.members.iter().find(|it| it.server == retired.server && !it.is_retired && !it.votes)
    }

    fn fill_vacancy(&self) -> Option<Change> {
        let staying: Vec<_> = self.voters().collect();
        let added = self.best_addition(&staying).filter(|_| staying.len() < self.max_voters)?;
        change(MembershipStep::Promote, &[staying, vec![added]].concat())
    }

    fn replace_lost(&self) -> Option<Change> {
        let staying = self.voters_without(self.followers().find(|it| it.is_lost && self.is_working())?);
        let successor = self.best_addition(&staying)?;
        change(MembershipStep::ReplaceLost, &[staying, vec![successor]].concat())
    }

    /// A voter whose server has a new disk stays until it can be replaced, because it may hold entries that others
    /// lost.
    fn drop_retired(&self) -> Option<Change> {
        let mut leaving = self.followers().filter(|it| it.is_retired && self.successor_of(it).is_none());
        leaving.find_map(|retired| change(MembershipStep::RemoveVoter, &self.voters_without(retired)))
    }

    /// Moves a vote from the largest zone to one that has at least two fewer.
    fn spread(&self) -> Option<Change> {
        let voters: Vec<_> = self.voters().collect();
        let order = |it: &&Candidate| (Reverse(zone_size(&voters, it)), it.is_caught_up, it.is_fit, Reverse(it.id));
        let leaving = self.followers().min_by_key(order).filter(|_| self.is_working())?;
        let staying = self.voters_without(leaving);
        let is_better = |it: &&Candidate| it.is_fit && zone_size(&staying, it) < zone_size(&staying, leaving);
        let successor = self.best_addition(&staying).filter(is_better)?;
        change(MembershipStep::Spread, &[staying, vec![successor]].concat())
    }
}

/// How many of `voters` are in the zone of `member`.
fn zone_size(voters: &[&Candidate], member: &Candidate) -> usize {
    voters.iter().filter(|it| it.zone == member.zone).count()
}

fn has_quorum(voters: &[&Candidate]) -> bool {
    voters.iter().filter(|it| it.is_caught_up).count() > voters.len() / 2
}

/// The change to `voters`, unless it cannot commit. It would then block all later entries.
fn change(kind: MembershipStep, voters: &[&Candidate]) -> Option<Change> {
    has_quorum(voters).then(|| Change { kind, voters: voters.iter().map(|it| it.id).collect() })
}

#[cfg(test)]
mod tests;
