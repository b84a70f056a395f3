//! The stages of a run.

/// A stage of a run. Plans without a core skip `Core` and `CoreService`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, strum::VariantArray)]
pub enum Stage {
    /// The safety phase, in which faults are injected.
    #[default]
    Faults,
    /// The core has healed while other servers stay faulty. Without new sends, accepted messages must be delivered and
    /// the core must converge.
    Core,
    /// Like `Core`, and new sends must be accepted and delivered.
    CoreService,
    /// All faults have ended. Without new sends, accepted messages must be delivered and all servers must converge.
    Heal,
    /// Like `Heal`, and new sends must be accepted and delivered.
    Service,
    /// Everything was delivered. Clients close and exit.
    Stop,
}

impl Stage {
    /// Whether clients make new sends in this stage to prove that the cluster serves.
    pub fn is_service(self) -> bool {
        matches!(self, Self::CoreService | Self::Service)
    }
}
