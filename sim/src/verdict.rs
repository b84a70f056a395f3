//! The result of a run.

use crate::guarantee::Violation;

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// All guarantees held.
    Passed,
    /// At least one guarantee was violated.
    Safety(Vec<Violation>),
    /// Servers contradict each other.
    Disagreement(String),
    /// A wait never ends, or has exceeded its latency budget.
    Liveness(Violation),
    /// A task panicked, or a process exited unexpectedly.
    Crash(String),
    /// The simulator itself failed.
    Harness(String),
}

impl Verdict {
    /// The process exit code for this verdict.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Passed => 0,
            Self::Safety(_) | Self::Disagreement(_) => 1,
            Self::Liveness(_) => 2,
            Self::Crash(_) => 3,
            Self::Harness(_) => 4,
        }
    }
}

impl std::fmt::Display for Verdict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Passed => f.write_str("passed"),
            Self::Safety(violations) => {
                write!(f, "safety: {}", counted(violations.len(), "violation"))?;
                violations.iter().take(10).try_for_each(|violation| write!(f, "\n  {violation}"))
            }
            Self::Disagreement(what) => write!(f, "safety: {what}"),
            Self::Liveness(pending) => write!(f, "liveness: {pending}"),
            Self::Crash(what) => write!(f, "crash: {what}"),
            Self::Harness(what) => write!(f, "harness: {what}"),
        }
    }
}

/// A count with its noun, such as `1 server` or `3 servers`.
pub fn counted(count: impl std::fmt::Display, noun: &str) -> String {
    format!("{count} {noun}{}", if count.to_string() == "1" { "" } else { "s" })
}
