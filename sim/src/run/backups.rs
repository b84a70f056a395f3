//! Checks each backup that a client takes, by restoring it outside the simulation.

use rand::Rng as _;

use super::{Runner, Verdict};
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{Backup, Observation, Reply};
use crate::rng::seeded_rng;
use crate::trace::Event;

impl Runner<'_> {
    /// Checks the backups completed in the last step. Must run before the journal cursor advances.
    pub(super) fn check_backups(&mut self) -> Result<(), Verdict> {
        let saved = self.journal.read(|history| -> Vec<(u64, Backup)> {
            let saved = |what: &Observation| match what {
                Observation::Returned(call, Ok(Reply::Backup(backup))) => Some((call.0, backup.clone())),
                _ => None,
            };
            history.entries[self.journal_cursor..].iter().filter_map(|entry| saved(&entry.observation)).collect()
        });
        for (request, backup) in saved {
            let seed = seeded_rng(self.plan.seed, &format!("backup {request}")).next_u64();
            let Some(restored) = self.scenario.restore_backup(backup.bytes(), seed, &self.plan) else { continue };
            let result = restored.and_then(|restored| self.oracle.check_backup(request, &restored));
            let text = result.as_ref().map_or_else(String::as_str, |()| "restored successfully");
            self.context.trace(&Event { kind: "backup", subject: "", fields: &[("request", request)], text });
            result.map_err(|text| {
                Verdict::Safety(vec![Violation::new(Guarantee::Durable, text).about(Subject::Call(request))])
            })?;
        }
        Ok(())
    }
}
