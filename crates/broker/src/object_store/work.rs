//! What the leader's tasks in the object store have in common.

use std::future::Future;
use std::sync::Arc;

use restante_object_format::{Backoff, ObjectError};
use restante_runtime as runtime;

use crate::config::object_store::ObjectStoreSettings;
use crate::replica::Replica;
use crate::replica::objects::{Failure, Objects, Work};

/// One term in which this server leads, or the one in which it stops.
pub(super) struct Term<'a> {
    pub replica: &'a Arc<Replica>,
    pub objects: &'a Objects,
    pub number: u64,
}

impl Term<'_> {
    pub fn settings(&self) -> &ObjectStoreSettings {
        &self.replica.settings.object_store
    }

    /// The index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.replica.store.applied().0.map_or(0, |id| id.index)
    }

    /// Whether this server still leads in this term, as far as it knows.
    pub fn lasts(&self) -> bool {
        let mut leader = self.replica.leader();
        leader.refresh();
        (leader.current(), leader.term()) == (Some(self.replica.me.replica_id), self.number)
    }
}

impl From<ObjectError> for Failure {
    fn from(error: ObjectError) -> Self {
        Self { cause: error.to_string(), action: error.kind.action() }
    }
}

impl Failure {
    /// A failure of this server's own storage, which it also reports by itself.
    pub(super) fn local(cause: impl ToString) -> Self {
        Self { cause: cause.to_string(), action: "See the other problems of this server." }
    }
}

/// Records how some work has ended, and logs when it starts or stops failing.
pub(super) fn report<T>(objects: &Objects, work: Work, result: Result<T, Failure>) -> Option<T> {
    let mut failures = objects.failures.lock();
    match result {
        Ok(value) => {
            if failures.remove(&work).is_some() {
                tracing::info!(?work, "the object store works again");
            }
            Some(value)
        }
        Err(failure) => {
            if !failures.contains_key(&work) {
                tracing::warn!(?work, error = failure.cause, "cannot use the object store; will retry");
            }
            failures.insert(work, failure);
            None
        }
    }
}

/// Repeats `attempt` until it succeeds.
pub(super) async fn repeat<T, F>(term: &Term<'_>, work: Work, mut attempt: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, Failure>>,
{
    let objects = term.objects;
    let delay_max = term.settings().retry.delay_max;
    let mut backoff = Backoff::default();
    loop {
        match report(objects, work, attempt().await) {
            Some(value) => return value,
            None => _ = runtime::timeout(backoff.delay(delay_max), objects.retry_now.notified()).await,
        }
    }
}
