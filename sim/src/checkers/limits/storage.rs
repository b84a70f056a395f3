//! P7 (bounded) for stored messages: they leave memory by way of a checkpoint, and leave the disk once they are acked.

use std::collections::BTreeMap;

use restante_runtime::event::Resources;
use restante_runtime::{Event, Probe};

use crate::observed::Observed;

/// How many periodic reports in a row may show an excess that no checkpoint addresses. Counting reports instead of time
/// allows for paused processes.
const EXCESS_REPORTS_MAX: u32 = 30;
/// Upper bound on what a message segment stores per message in addition to its content, in bytes.
const RECORD_OVERHEAD_BYTES: u64 = 32;

/// Checks that a server whose unflushed changes exceed their budget writes a checkpoint as soon as its disk allows.
#[derive(Debug, Default)]
pub(in crate::checkers) struct MemoryChecker {
    excess_reports: BTreeMap<String, u32>,
}

impl MemoryChecker {
    /// Checks one event from a server. Damage and I/O errors prevent checkpoints, so they excuse any excess.
    ///
    /// # Errors
    /// Fails if an excess lasts although the disk is neither slow nor full.
    pub(in crate::checkers) fn read(&mut self, observed: &Observed, has_healthy_disk: bool) -> Result<(), String> {
        let host = &*observed.host;
        let excess = match &observed.event {
            Event::Resources(resources) if has_healthy_disk && !observed.slow_disk => {
                resources.others.iter().find(|(name, _)| *name == "excess_unflushed_bytes").map_or(0, |it| it.1)
            }
            Event::Resources(_)
            | Event::ReplicaStarted { .. }
            | Event::Probe(Probe::CheckpointWritten | Probe::CheckpointDeferred) => 0,
            _ => return Ok(()),
        };
        if excess == 0 {
            self.excess_reports.remove(host);
            return Ok(());
        }
        let reports = self.excess_reports.entry(host.to_owned()).or_default();
        *reports += 1;
        if *reports > EXCESS_REPORTS_MAX {
            return Err(format!("{host} exceeds its memory budget by {excess} bytes and writes no checkpoint"));
        }
        Ok(())
    }
}

/// Checks the total length of an idle server's message segments, which are full at `segment_bytes` each.
///
/// # Errors
/// Fails if they exceed twice the stored messages by more than one segment, or if any are left without messages.
pub(crate) fn check_space(on_disk: u64, resources: &Resources, segment_bytes: u64) -> Result<(), String> {
    let Resources { messages, content_bytes, .. } = *resources;
    let live = content_bytes + messages * RECORD_OVERHEAD_BYTES;
    let limit = if content_bytes == 0 { 0 } else { 2 * live + segment_bytes };
    if on_disk > limit {
        return Err(format!(
            "its message segments take {on_disk} bytes for {messages} messages of {content_bytes} bytes; the limit \
             is {limit}"
        ));
    }
    Ok(())
}

/// Checks the total length of an idle server's sorted files, which are full at `file_bytes` each.
///
/// # Errors
/// Fails if they exceed what merges may leave: a multiple of the live records, and small levels that take a few files.
pub(crate) fn check_sorted_space(on_disk: u64, resources: &Resources, file_bytes: u64) -> Result<(), String> {
    let limit = 8 * resources.stored_bytes + 4 * file_bytes;
    if on_disk > limit {
        return Err(format!(
            "its sorted files take {on_disk} bytes for a state of {} bytes; the limit is {limit}",
            resources.stored_bytes
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::fixtures::observed;

    #[test]
    fn lasting_excess_needs_a_checkpoint_or_an_excuse() {
        let others = vec![("excess_unflushed_bytes", 1)];
        let excess = observed(Event::Resources(Resources { others, ..Resources::default() }));
        let passes = |between: Event, has_healthy_disk| {
            let mut checker = MemoryChecker::default();
            let between = observed(between);
            let mut events = (0..EXCESS_REPORTS_MAX).map(|_| &excess).chain([&between, &excess]);
            events.all(|event| checker.read(event, has_healthy_disk).is_ok())
        };
        assert!(!passes(Event::Probe(Probe::LogPurged), true));
        assert!(passes(Event::Probe(Probe::LogPurged), false));
        assert!(passes(Event::Probe(Probe::CheckpointWritten), true));
        assert!(passes(Event::Resources(Resources::default()), true));
    }

    #[test]
    fn space_follows_the_stored_messages() {
        let one = Resources { messages: 1, content_bytes: 68, ..Resources::default() };
        assert_eq!(check_space(1200, &one, 1000), Ok(()));
        assert!(check_space(1201, &one, 1000).is_err());
        assert_eq!(check_space(0, &Resources::default(), 1000), Ok(()));
        assert!(check_space(1, &Resources::default(), 1000).is_err());
        let state = Resources { stored_bytes: 100, ..Resources::default() };
        assert_eq!([4800, 4801].map(|bytes| check_sorted_space(bytes, &state, 1000).is_ok()), [true, false]);
    }
}
