//! Decides where a bridge continues, by comparing the destination's position with the source's log.
//!
//! Without a restore or a rollback, the position lies between what the source has committed and its last offset. Whatever else is found,
//! no message that the destination may lack is skipped.

use restante_proto::bridge::{BridgeIncident, IncidentKind, Position};
use restante_proto::messaging::retention::Bookmark;
use restante_proto::{Offset, Timestamp};

use crate::side::{Received, SourceLog};

/// The position of a destination that has nothing after `bookmark`, and never had.
pub(crate) fn start_at(bookmark: Bookmark) -> Position {
    Position { bookmark, newest: Timestamp(0), repeats_until: Timestamp(0) }
}

/// The position to continue from, and what to report.
pub(crate) fn resume(log: SourceLog, position: Option<Position>) -> (Position, Vec<BridgeIncident>) {
    let mut position = position.unwrap_or(start_at(Bookmark { after: Offset(0), ..log.committed }));
    let mut incidents = Vec::new();
    let Bookmark { log: counted_log, after: Offset(after) } = position.bookmark;
    let committed = log.committed.after.0;
    if counted_log != log.committed.log || after > log.last_offset {
        // What another log has committed since it began went to a destination that had moved to it, which this one has not.
        let shared = if counted_log == log.committed.log { committed } else { after.min(log.inherited) };
        position = reset(position, Bookmark { after: Offset(shared), ..log.committed }).0;
        let last_repeat = if log.is_fed_by_queue { after } else { after.min(log.last_offset) };
        incidents
            .push(BridgeIncident { kind: IncidentKind::SourceReset, messages: last_repeat.saturating_sub(shared) });
    }
    match committed.saturating_sub(position.bookmark.after.0) {
        0 => {}
        messages if log.can_rewind => incidents.push(BridgeIncident { kind: IncidentKind::Rewound, messages }),
        messages => {
            position.bookmark = log.committed;
            incidents.push(BridgeIncident { kind: IncidentKind::DestinationLost, messages });
        }
    }
    (position, incidents)
}

/// Whether the destination has `message`, whose offset its position covers. If not, the source was rolled back and has given that offset
/// to another message. A restored source has another log, but a copy of its disks does not.
pub(crate) fn is_forwarded(position: &Position, message: &Received) -> bool {
    !message.is_new && message.timestamp <= position.newest
}

/// Moves `position` back to `to`, because the source's later offsets are not those that it has counted.
pub(crate) fn reset(position: Position, to: Bookmark) -> (Position, BridgeIncident) {
    let messages = position.bookmark.after.0.saturating_sub(to.after.0);
    let repeats_until = position.newest.max(position.repeats_until);
    (Position { repeats_until, ..start_at(to) }, BridgeIncident { kind: IncidentKind::SourceReset, messages })
}

#[cfg(test)]
mod tests {
    use restante_proto::Id;

    use super::*;

    fn at(log: u64, after: u64) -> Bookmark {
        Bookmark { log: Id(log), after: Offset(after) }
    }

    /// Resumes a source of log 1 that has committed offset 10 and ends at 30.
    fn resumed(position: Option<Bookmark>, can_rewind: bool) -> (Bookmark, u64, Vec<(IncidentKind, u64)>) {
        resumed_after_restore(position, can_rewind, 10)
    }

    /// The same, where log 1 began with a restore that had committed `inherited`.
    fn resumed_after_restore(
        position: Option<Bookmark>,
        can_rewind: bool,
        inherited: u64,
    ) -> (Bookmark, u64, Vec<(IncidentKind, u64)>) {
        let position = position.map(|bookmark| Position { newest: Timestamp(7), ..start_at(bookmark) });
        let log = SourceLog { committed: at(1, 10), inherited, last_offset: 30, can_rewind, is_fed_by_queue: false };
        let (position, incidents) = resume(log, position);
        (position.bookmark, position.repeats_until.0, Vec::from_iter(incidents.iter().map(|it| (it.kind, it.messages))))
    }

    #[test]
    fn position_within_the_log_is_kept() {
        for after in [10, 20, 30] {
            assert_eq!(resumed(Some(at(1, after)), false), (at(1, after), 0, vec![]));
        }
    }

    #[test]
    fn restored_or_shorter_source_sends_everything_again() {
        assert_eq!(resumed(Some(at(2, 15)), false), (at(1, 10), 7, vec![(IncidentKind::SourceReset, 5)]));
        assert_eq!(resumed(Some(at(1, 31)), false), (at(1, 10), 7, vec![(IncidentKind::SourceReset, 20)]));
    }

    #[test]
    fn destination_that_is_behind_is_rewound_or_reported() {
        assert_eq!(resumed(Some(at(1, 4)), true), (at(1, 4), 0, vec![(IncidentKind::Rewound, 6)]));
        assert_eq!(resumed(Some(at(1, 4)), false), (at(1, 10), 0, vec![(IncidentKind::DestinationLost, 6)]));
        assert_eq!(resumed(None, false), (at(1, 10), 0, vec![(IncidentKind::DestinationLost, 10)]));
    }

    #[test]
    fn destination_from_before_the_restore_of_the_source_is_behind() {
        let reset = (IncidentKind::SourceReset, 12);
        let position = Some(at(2, 15));
        assert_eq!(resumed_after_restore(position, true, 3), (at(1, 3), 7, vec![reset, (IncidentKind::Rewound, 7)]));
        assert_eq!(
            resumed_after_restore(position, false, 3),
            (at(1, 10), 7, vec![reset, (IncidentKind::DestinationLost, 7)])
        );
    }
}
