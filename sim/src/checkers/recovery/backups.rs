//! Checks that a backup is a point-in-time state that includes every entry applied before it was requested.

use std::collections::BTreeMap;

use crate::checkers::consensus::linearizable::Newest;
use crate::scenario::Restored;

/// Tracks the backups in progress.
#[derive(Debug, Default)]
pub(crate) struct BackupChecker {
    /// The newest applied entry at the time of each backup request, by request number.
    asked: BTreeMap<u64, Newest>,
}

impl BackupChecker {
    /// Records a backup request. `newest` is the newest entry applied so far.
    pub(crate) fn asked(&mut self, request: u64, newest: &Newest) {
        self.asked.insert(request, newest.clone());
    }

    /// Checks a finished backup. `digest_at` returns the servers' state digest after an entry, if known.
    ///
    /// # Errors
    /// Fails if the backup is stale or its digest differs from the servers'.
    pub(crate) fn made(
        &mut self,
        request: u64,
        found: &Restored,
        digest_at: impl Fn(u64) -> Option<u64>,
    ) -> Result<(), String> {
        let Some(before) = self.asked.remove(&request) else { return Ok(()) };
        // If an initial server loses its disk before the first commit, a different cluster is bootstrapped, and indexes
        // are not comparable.
        if before.cluster == found.cluster && found.applied < before.index {
            return Err(format!(
                "a backup ends at entry {}, but {} had applied entry {} before it was requested",
                found.applied, before.host, before.index
            ));
        }
        let digest = found.digest;
        match digest_at(found.applied) {
            Some(known) if known != digest => Err(format!(
                "a backup at entry {} has digest {digest:016x}, but the servers had {known:016x}",
                found.applied
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verify(cluster: u128, applied: u64, digest: u64) -> Result<(), String> {
        let mut backups = BackupChecker::default();
        backups.asked(1, &Newest { cluster: 1, index: 7, host: "a".into() });
        let found = Restored { cluster, applied, digest, contents: Vec::new(), is_due: false };
        backups.made(1, &found, Some)
    }

    #[test]
    fn backup_contains_everything_applied_before_the_request() {
        assert_eq!(verify(1, 7, 7), Ok(()));
        assert_eq!(verify(1, 9, 9), Ok(()));
        assert!(verify(1, 6, 6).is_err_and(|why| why.contains("before it was requested")));
        assert_eq!(verify(2, 1, 1), Ok(()), "a different cluster was bootstrapped in between");
    }

    #[test]
    fn backup_is_a_point_in_time_state() {
        assert!(verify(1, 8, 7).is_err_and(|why| why.contains("but the servers had")));
    }
}
