//! The outcome of a call in the job and retained-topic workloads.

/// What a client knows about a call when it returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallOutcome {
    /// The call took effect.
    Done,
    /// The call did not take effect and never will, for this reason.
    Rejected(String),
    /// The call may have taken effect, or may still do so.
    Unknown,
}
