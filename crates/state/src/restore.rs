//! Rewrites checkpoint records when a backup is restored into a new cluster.

use bytes::Bytes;

use super::checkpoint::Change;
use super::records::{self, BadRecord, InboxRecord, Kind, MetaRecord, OwnedProducerRecord, ProducerRecord};
use restante_proto::{Epoch, Time};

/// Added to every epoch on restore. Larger than any plausible number of attachments since the backup.
const EPOCH_JUMP: u64 = 1 << 32;
/// Added to every receipt index on restore. Larger than any plausible number of receipts since the backup.
const RECEIPT_INDEX_JUMP: u64 = 1 << 32;

/// The log index and time of a stored state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppliedState {
    /// The last applied log index, not counting Raft's own entries.
    pub applied: u64,
    /// Elapsed time at that index.
    pub time: Time,
}

/// The key of the record that holds the [`AppliedState`].
pub fn applied_state_key() -> Vec<u8> {
    records::key(Kind::Meta, &[])
}

/// Decodes the value stored at [`applied_state_key`].
///
/// # Errors
/// [`BadRecord`] if the value is not a valid metadata record.
pub fn decode_applied_state(value: &[u8]) -> Result<AppliedState, BadRecord> {
    let record = records::decode_all::<MetaRecord>(value)?;
    Ok(AppliedState { applied: record.applied, time: record.time.elapsed })
}

/// Rewrites a record for a new cluster whose log continues after `applied`. Returns `None` if the record is dropped.
///
/// Server, disk and batch records are dropped. All consumers are fenced, because offsets they saw after the backup may
/// now name other messages. All pending messages are marked as redelivered.
///
/// # Errors
/// [`BadRecord`] if the key or value cannot be decoded.
pub fn restored_record(key: &[u8], value: &Bytes, applied: u64) -> Result<Option<Change>, BadRecord> {
    let (kind, _) = records::split_key(key)?;
    let head = match kind {
        Kind::Progress | Kind::Disk | Kind::Server | Kind::Retired => return Ok(None),
        Kind::Meta => {
            let record = records::decode_all::<MetaRecord>(value)?;
            records::encode(&MetaRecord { applied, ..record })
        }
        // Skip ahead, or a client that collected more receipts after the backup would discard new ones unseen.
        Kind::Producer => {
            let record = records::decode_all::<OwnedProducerRecord>(value)?;
            records::encode(&ProducerRecord {
                registration: record.registration,
                request_id: record.request_id,
                confirmed: record.confirmed,
                last_used: record.last_used,
                last_checked: record.last_checked,
                outcomes: &record.outcomes,
                unreached: &record.unreached,
                // The loader rejects larger counts.
                collected: record.collected.saturating_add(RECEIPT_INDEX_JUMP).min(u64::MAX / 2),
                receipts: &record.receipts,
            })
        }
        Kind::Inbox => {
            let record = records::decode_all::<InboxRecord<'_>>(value)?;
            let epoch = Epoch(record.epoch.0.saturating_add(EPOCH_JUMP));
            records::encode(&InboxRecord {
                epoch,
                consumer: None,
                redelivered_up_to: record.end,
                possibly_seen_up_to: 0,
                ..record
            })
        }
        Kind::Registration
        | Kind::Message
        | Kind::Slot
        | Kind::Topic
        | Kind::Subscriber
        | Kind::Subscription
        | Kind::Tracked
        | Kind::Scheduled
        | Kind::Settings
        | Kind::Retained => {
            return Ok(Some(Change::Put { key: key.to_vec(), head: Vec::new(), content: value.clone() }));
        }
    };
    Ok(Some(Change::Put { key: key.to_vec(), head, content: Bytes::new() }))
}
