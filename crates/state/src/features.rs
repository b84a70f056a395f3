//! The feature level, and what a build does with a log or checkpoint that it does not understand.
//!
//! Each server declares the highest level that it supports, and the leader proposes to raise the cluster's level to the
//! lowest declaration. New behaviour of `apply` must depend on [`StateMachine::feature_level`].

use std::io;

use restante_proto::{FeatureLevel, ReplicaId, Scope};

use super::StateMachine;

/// A log entry or checkpoint that needs another build. It is not damaged, so the server must stop and leave it alone:
/// skipping it would make this replica differ from the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    /// The cluster's feature level is above [`FeatureLevel::SUPPORTED`].
    #[error(
        "the cluster is at feature level {0}, but this version supports only up to {supported}; upgrade this server",
        supported = FeatureLevel::SUPPORTED
    )]
    FeatureLevel(FeatureLevel),
    /// A command cannot be decoded, or needs a higher feature level than the cluster has.
    #[error("log entry {index} holds a command that this version does not know; upgrade this server")]
    Command {
        /// The entry's log index.
        index: u64,
    },
    /// A batch or record belongs to another shard than the only one.
    #[error("found data of {0}, but this version supports only shard {only}; upgrade this server", only = Scope::DEFAULT.shard)]
    Scope(Scope),
    /// The checkpoint's records have another version.
    #[error("the checkpoint has record version {found}, but this version supports {known}; use the one that wrote it")]
    Records {
        /// The checkpoint's record version.
        found: u8,
        /// The supported record version.
        known: u8,
    },
}

impl Unsupported {
    /// The reason inside an error of [`StateMachine::load`], if it is of this kind.
    pub fn of(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }

    pub(super) fn check_level(level: FeatureLevel) -> Result<(), Self> {
        if level <= FeatureLevel::SUPPORTED { Ok(()) } else { Err(Self::FeatureLevel(level)) }
    }

    pub(super) fn check_scope(scope: Scope) -> Result<(), Self> {
        if scope.shard == Scope::DEFAULT.shard { Ok(()) } else { Err(Self::Scope(scope)) }
    }
}

impl From<Unsupported> for io::Error {
    fn from(reason: Unsupported) -> Self {
        Self::new(io::ErrorKind::Unsupported, reason)
    }
}

impl StateMachine {
    /// The cluster's feature level.
    pub fn feature_level(&self) -> FeatureLevel {
        self.feature_level
    }

    /// The highest level that a member's current disk has declared. `None` if `replica_id` is not such a disk.
    pub fn declared_level(&self, replica_id: ReplicaId) -> Option<FeatureLevel> {
        self.servers.names.values().find(|server| server.has_replica(replica_id)).map(|server| server.declared_level)
    }

    /// The highest level that every member supports. One that has declared nothing supports the initial level.
    pub fn common_level(&self) -> FeatureLevel {
        let members = self.servers.names.values().filter(|server| server.entry.is_some());
        members.map(|server| server.declared_level).min().unwrap_or_default()
    }

    pub(super) fn declare_level(&mut self, replica_id: ReplicaId, supported: FeatureLevel) {
        if let Some(server) = self.servers.names.values_mut().find(|server| server.has_replica(replica_id)) {
            server.declared_level = supported;
            self.servers.dirty = true;
        }
    }

    /// Raises the level, unless a member was added or downgraded since the leader proposed it.
    pub(super) fn raise_level(&mut self, level: FeatureLevel) -> Result<(), Unsupported> {
        if self.feature_level < level && level <= self.common_level() {
            Unsupported::check_level(level)?;
            self.feature_level = level;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use restante_proto::batch::{Batch, BatchHeader, encode_entry};
    use restante_proto::command::{self, Command};
    use restante_proto::operation::{MembershipChange, Operation};
    use restante_proto::session::{SessionChange, Source};
    use restante_proto::{Id, Name, Origin, Time, frame};

    use super::*;
    use crate::load::{LoadError, Loader};
    use crate::records::{self, Kind, MetaRecord, RECORDS_VERSION};
    use crate::{ApplyError, Change};

    const NEXT: FeatureLevel = FeatureLevel(FeatureLevel::SUPPORTED.0 + 1);
    const DECLARE: Command<'_> = Command::DeclareFeatureLevel { supported: NEXT };
    const RAISE: Command<'_> = Command::RaiseFeatureLevel { level: NEXT };

    /// A cluster of the servers `a` and `b`, with the replica ids 1 and 2.
    fn cluster() -> StateMachine {
        let mut state = StateMachine::new();
        state.bootstrap((1..).zip(["a", "b"]).map(|(id, name)| (id, Name::new(name).unwrap(), name.to_owned())), None);
        state
    }

    /// Applies one frame, and returns why the state machine halted if it did.
    fn apply_frame(state: &mut StateMachine, replica_id: u64, scope: Scope, frames: BytesMut) -> Option<Unsupported> {
        let (origin, index) = (Origin { replica_id, boot: 1 }, state.applied() + 1);
        let sequence = state.last_sequence(origin) + 1;
        let header = BatchHeader {
            scope,
            origin,
            sequence,
            bytes: frames.len() as u32,
            commands: 1,
            formed_at: Some(Time(u64::MAX)),
        };
        let batch = Batch { header, frames: frames.freeze() };
        let (required, entry) = (crate::required_level(&batch), encode_entry(Time(0), &[batch]));
        let ApplyError::Unsupported(reason) = state.apply_entry(index, &entry, &mut |_| {}).err()? else {
            panic!("another error");
        };
        assert!(state.has_failed() && state.applied() < index);
        assert_eq!(required.is_some(), matches!(reason, Unsupported::FeatureLevel(_)), "the leader's check");
        Some(reason)
    }

    fn apply(state: &mut StateMachine, replica_id: u64, command: &Command<'_>) -> Option<Unsupported> {
        let mut frames = BytesMut::new();
        command.put(&mut frames, b"");
        apply_frame(state, replica_id, Scope::DEFAULT, frames)
    }

    #[test]
    fn level_is_raised_only_when_every_member_supports_it() {
        let mut state = cluster();
        let mut stays_after = |replica_id, command: Command<'_>| {
            assert_eq!([apply(&mut state, replica_id, &command), apply(&mut state, 1, &RAISE)], [None; 2]);
            assert_eq!(state.feature_level(), FeatureLevel::INITIAL, "{command:?}");
        };
        stays_after(1, DECLARE);
        stays_after(9, DECLARE);
        stays_after(
            1,
            Operation::Membership(MembershipChange::AddServer {
                server: "c".parse().expect("a name"),
                address: "c".into(),
            })
            .command(1),
        );
        stays_after(2, DECLARE);
        // The new disk of `b` may run an older build.
        stays_after(1, Command::Join { server: "b", address: "b", disk: 7 });
        stays_after(
            1,
            Operation::Membership(MembershipChange::RemoveServer {
                server: "c".parse().expect("a name"),
                force: false,
            })
            .command(2),
        );
        stays_after(2, DECLARE);
        let new_disk = state.server("b").and_then(|server| server.replica_id).unwrap();
        assert_eq!(apply(&mut state, new_disk, &DECLARE), None);
        let mut loader = Loader::default();
        let mut changes = state.take_changes().unwrap();
        changes.sort_by(|a, b| a.key().cmp(b.key()));
        for change in changes {
            let Change::Put { key, head, .. } = change else { continue };
            loader.record(&key, &head).unwrap();
        }
        assert_eq!(loader.state.common_level(), NEXT, "declarations are stored");
        // This build does not support the level that its peers have reached.
        assert_eq!(apply(&mut state, 1, &RAISE), Some(Unsupported::FeatureLevel(NEXT)));
    }

    #[test]
    fn command_above_the_level_halts_the_state_machine() {
        let (request_id, producer, change) =
            (1, Id(1), SessionChange::Unsubscribe(Source::Queue(Name::new("a").unwrap())));
        let mut frames = BytesMut::new();
        Command::UpdateSession { request_id, producer, change }.put(&mut frames, b"");
        let header = BatchHeader {
            scope: Scope::DEFAULT,
            origin: Origin { replica_id: 1, boot: 1 },
            sequence: 1,
            bytes: frames.len() as u32,
            commands: 1,
            formed_at: Some(Time(u64::MAX)),
        };
        let entry = encode_entry(Time(0), &[Batch { header, frames: frames.freeze() }]);
        let too_early = cluster().apply_entry(1, &entry, &mut |_| {});
        assert!(matches!(too_early, Err(ApplyError::Unsupported(Unsupported::Command { index: 1 }))));
    }

    #[test]
    fn unknown_command_or_scope_halts_the_state_machine() {
        for (kind, variant) in [(command::KIND, 1000u32), (99, 0)] {
            let mut frames = BytesMut::new();
            frame::put(&mut frames, kind, &variant, b"");
            assert_eq!(apply_frame(&mut cluster(), 1, Scope::DEFAULT, frames), Some(Unsupported::Command { index: 1 }));
        }
        let scope = Scope { shard: 1, ..Scope::DEFAULT };
        assert_eq!(apply_frame(&mut cluster(), 1, scope, BytesMut::new()), Some(Unsupported::Scope(scope)));
    }

    #[test]
    fn checkpoint_of_another_build_is_not_reported_as_damage() {
        let load = |records: &[(Vec<u8>, Vec<u8>)]| {
            let mut loader = Loader::default();
            let loaded: Result<(), LoadError> =
                records.iter().try_for_each(|(key, value)| loader.record(key, value).map(drop));
            Unsupported::of(&loaded.unwrap_err().into())
        };
        let key = records::key(Kind::Meta, &[]);
        let meta = |feature_level| {
            let state = StateMachine::new();
            let (time, quotas, id_base) = (state.stamp(), state.quotas, state.id_base);
            let record =
                MetaRecord { feature_level, applied: 9, time, quotas, malformed: 0, stale_before: Time(0), id_base };
            (key.clone(), records::encode(&record))
        };
        assert_eq!(load(&[meta(FeatureLevel(0))]), None);
        assert_eq!(load(&[meta(NEXT)]), Some(Unsupported::FeatureLevel(NEXT)));
        assert_eq!(load(&[(key.clone(), vec![99])]), Some(Unsupported::Records { found: 99, known: RECORDS_VERSION }));
        assert_eq!(load(&[(key.clone(), vec![RECORDS_VERSION])]), None);
        let other_shard = Scope { shard: 1, ..Scope::DEFAULT };
        assert_eq!(load(&[(vec![0, 1, Kind::Meta as u8], vec![])]), Some(Unsupported::Scope(other_shard)));
    }
}
