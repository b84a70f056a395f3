//! Declares the feature level that this server supports, and as the leader raises the cluster's.

use openraft_rt::watch::WatchReceiver as _;
use restante_proto::request::command::Command;
use restante_proto::{FeatureLevel, ReplicaId};
use restante_state::StateMachine;

use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// Proposes the commands that keep the feature level up to date.
#[derive(Default)]
pub(crate) struct FeatureLevelDriver {
    /// The batch that holds the last proposal.
    last_batch: u64,
}

impl FeatureLevelDriver {
    pub fn tick(&mut self, replica: &Replica, registry: &SessionRegistry) {
        let raft_members = replica.raft.is_leader().then(|| {
            let metrics = replica.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.membership().nodes().map(|(id, _)| *id).collect::<Vec<_>>()
        });
        let me = replica.me.replica_id;
        let supported = replica.settings.max_feature_level;
        let command = next_command(&replica.store.state_machine.lock(), me, supported, raft_members.as_deref());
        if let Some(command) = command {
            registry.propose_unless_pending(&mut self.last_batch, &command);
        }
    }
}

/// What the replica `me` should propose, if anything. Only the leader passes `raft_members`.
fn next_command(
    state: &StateMachine,
    me: ReplicaId,
    supported: FeatureLevel,
    raft_members: Option<&[ReplicaId]>,
) -> Option<Command<'static>> {
    if state.declared_level(me)? != supported {
        return Some(Command::DeclareFeatureLevel { supported });
    }
    // A removed or replaced replica may be needed for a quorum until it has left Raft, so it must not be halted.
    let is_settled = raft_members?.iter().all(|id| state.declared_level(*id).is_some());
    let level = state.common_level();
    (is_settled && level > state.feature_level()).then_some(Command::RaiseFeatureLevel { level })
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use restante_proto::storage::batch::{Batch, BatchHeader, encode_entry};
    use restante_proto::{Name, Origin, Scope, Time};

    use super::*;

    #[test]
    fn leader_raises_the_level_after_the_last_upgrade() {
        let old = FeatureLevel::INITIAL;
        let new = FeatureLevel(2);
        let mut state = StateMachine::new();
        state.bootstrap((1..).zip(["a", "b"]).map(|(id, name)| (id, Name::new(name).unwrap(), name.to_owned())), None);
        for replica_id in [1, 2] {
            assert_eq!(next_command(&state, 2, old, Some(&[1, 2])), None, "an old server has nothing to declare");
            let mut frames = BytesMut::new();
            next_command(&state, replica_id, new, None).expect("a declaration").put(&mut frames, b"");
            let scope = Scope::DEFAULT;
            let origin = Origin { replica_id, boot: 1 };
            let bytes = frames.len() as u32;
            let header =
                BatchHeader { scope, origin, sequence: 1, bytes, commands: 1, formed_at: Some(Time(u64::MAX)) };
            let entry = encode_entry(Time(0), &[Batch { header, frames: frames.freeze() }]);
            state.apply_entry(replica_id, &entry, &mut |_| {}).unwrap();
        }
        assert_eq!(next_command(&state, 1, new, Some(&[1, 2])), Some(Command::RaiseFeatureLevel { level: new }));
        assert_eq!(next_command(&state, 1, new, None), None, "a follower");
        assert_eq!(next_command(&state, 1, new, Some(&[1, 2, 3])), None, "a removed server still votes");
        let downgraded = next_command(&state, 1, old, Some(&[1, 2]));
        assert_eq!(downgraded, Some(Command::DeclareFeatureLevel { supported: old }));
    }
}
