//! The feature level, and what a build does with a log or checkpoint that it does not understand.
//!
//! Each server declares the highest level that it supports, and the leader proposes to raise the cluster's level to the
//! lowest declaration. What `apply` does differently before that is in [`super::previous`].

use std::io;

use restante_proto::{FeatureLevel, Scope};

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
    #[error(
        "the checkpoint has record version {found}, but this version supports 13 to {known}; use the one that wrote it"
    )]
    Records {
        /// The checkpoint's record version.
        found: u8,
        /// The newest supported record version.
        known: u8,
    },
}

impl Unsupported {
    /// The reason inside an error of [`crate::StateMachine::load`], if it is of this kind.
    pub fn of(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }

    /// Checks that this build can apply entries at `level`.
    ///
    /// # Errors
    /// The level is above [`FeatureLevel::SUPPORTED`].
    pub fn check_level(level: FeatureLevel) -> Result<(), Self> {
        if level <= FeatureLevel::SUPPORTED { Ok(()) } else { Err(Self::FeatureLevel(level)) }
    }

    pub(crate) fn check_scope(scope: Scope) -> Result<(), Self> {
        if scope.shard == Scope::DEFAULT.shard { Ok(()) } else { Err(Self::Scope(scope)) }
    }
}

impl From<Unsupported> for io::Error {
    fn from(reason: Unsupported) -> Self {
        Self::new(io::ErrorKind::Unsupported, reason)
    }
}
