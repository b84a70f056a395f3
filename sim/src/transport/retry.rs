//! The retry policy of all simulated clients: how long they wait, when they repeat a call, and what they report when they give up.

use std::time::Duration;

use restante_runtime::{self as runtime, Instant};

use crate::env::context;
use crate::history::Failure;
use crate::plan::Plan;

/// The longest pause before a retry. The first is a sixteenth of it.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long a client tries before it gives up a call or a silent socket. By then its wait is overdue.
pub(crate) fn give_up_time(plan: &Plan) -> Duration {
    plan.liveness_bound() * 3 / 2
}

/// The time after which a call that starts now and asks to `wait` is given up. In a frozen run that never happens, because giving
/// up would end a wait that the cluster has not ended.
pub(super) fn call_timeout(plan: &Plan, wait: Duration) -> Duration {
    let timeout = give_up_time(plan) + wait;
    let is_frozen_by_then = plan.freezes_at().is_some_and(|at| at <= context::expect(|run| run.elapsed()) + timeout);
    if is_frozen_by_then { timeout + plan.outlasting_time() } else { timeout }
}

/// The attempts of one call.
pub(super) struct Attempts {
    deadline: Instant,
    pause: Duration,
    /// Whether an attempt without an answer may have taken effect.
    pub is_uncertain: bool,
}

impl Attempts {
    /// The attempts last for [`call_timeout`].
    pub fn new(plan: &Plan, wait: Duration) -> Self {
        let deadline = runtime::now() + call_timeout(plan, wait);
        Self { deadline, pause: RETRY_DELAY / 16, is_uncertain: false }
    }

    /// The time until the call is given up.
    pub fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(runtime::now())
    }

    /// Records that an attempt got no answer, and pauses before the next.
    ///
    /// # Errors
    /// The outcome of the call, once its time is up.
    pub async fn retry(&mut self, may_have_effect: bool, reason: impl Into<String>) -> Result<(), Failure> {
        self.is_uncertain |= may_have_effect;
        if self.time_left().is_zero() {
            return Err(self.doubt(Failure::Unavailable(reason.into())));
        }
        runtime::sleep(self.pause).await;
        self.pause = RETRY_DELAY.min(2 * self.pause);
        Ok(())
    }

    /// What to report for a failure that says nothing about earlier attempts.
    pub fn doubt(&self, failure: Failure) -> Failure {
        match failure {
            Failure::Malformed(_) => failure,
            _ if self.is_uncertain => Failure::Unknown(format!("an attempt may have taken effect before {failure}")),
            _ => failure,
        }
    }
}
