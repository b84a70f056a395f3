//! Rewrites checkpoint records when a backup is restored into a new cluster.

use bytes::Bytes;
use restante_proto::storage::records::Change;
use restante_proto::{FeatureLevel, Id, IdBase, Time, Timestamp};

use super::values::{GlobalsRecord, InboxRecord, MetaRecord, OwnedProducerRecord, ProducerRecord};
use crate::catalog::LastRestore;
use crate::catalog::messaging::cursors::Cursor;
use crate::catalog::mqtt::sessions::{SessionLink, StoredSession};
use crate::catalog::queuing::consumers::{Life, QueueConsumer};
use crate::catalog::security::access::{Summary, User};
use crate::entry::previous::Rules;
use crate::index::records::{self, BadRecord, Kind};

/// The log index and time of a stored state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppliedState {
    /// The last applied log index, not counting Raft's own entries.
    pub applied: u64,
    /// Elapsed time at that index.
    pub time: Time,
    /// UTC at that index.
    pub utc: Timestamp,
    /// The cluster's feature level at that index.
    pub feature_level: FeatureLevel,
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
    let MetaRecord { applied, time, feature_level, .. } = records::decode_all(value)?;
    Ok(AppliedState { applied, time: time.elapsed, utc: time.utc, feature_level })
}

/// Rewrites a record for a new cluster whose log continues after `applied`. Returns `None` if the record is dropped.
///
/// Server, disk and batch records are dropped, consumers are detached and lose their leases, and all pending messages are marked as
/// redelivered. Ids stay as they are until the new cluster is bootstrapped; see [`IdRenewal`].
///
/// Connections end, and their exclusive queues are abandoned. Bridges are paused, because the new cluster may be a copy.
///
/// # Errors
/// [`BadRecord`] if the key or value cannot be decoded.
pub fn restored_record(key: &[u8], value: &Bytes, applied: u64) -> Result<Option<Change>, BadRecord> {
    let (kind, _) = records::split_key(key)?;
    let head = match kind {
        Kind::Progress | Kind::Connection | Kind::Disk | Kind::Server | Kind::Retired => return Ok(None),
        Kind::Meta => {
            let record = records::decode_all::<MetaRecord>(value)?;
            records::encode(&MetaRecord { applied, ..record })
        }
        Kind::Globals => {
            let last_restore = Some(LastRestore { index: applied, started_at: None });
            records::encode(&GlobalsRecord { last_restore, ..records::decode_all(value)? })
        }
        Kind::Inbox => {
            let mut record = records::decode_all::<InboxRecord<'_>>(value)?;
            let declared = record.details.as_mut().and_then(|it| it.to_mut().queue.as_mut()?.amqp.as_mut());
            if let Some(declared) = declared.filter(|it| it.exclusive_to.is_some()) {
                declared.abandon(Time(0));
            }
            if let Some(end) = record.details.as_mut().and_then(|it| it.to_mut().bridge.as_mut()) {
                end.restore();
            }
            record.redelivered_up_to = record.log.end();
            records::encode(&InboxRecord { consumer: None, possibly_seen_up_to: 0, ..record })
        }
        Kind::Consumer => {
            let mut consumer = records::decode_all::<QueueConsumer>(value)?;
            if !consumer.has_ended() {
                // The first entry returns its messages, without counting an attempt.
                consumer.attachment.server = None;
                consumer.life = Life::ENDING;
                consumer.started = 0;
            }
            records::encode(&consumer)
        }
        Kind::Cursor => records::encode(&Cursor { consumer: None, ..records::decode_all(value)? }),
        Kind::Session => {
            let mut session = records::decode_all::<StoredSession>(value)?;
            if let SessionLink::Connected(_) = session.link {
                session.link = SessionLink::Restored;
            }
            // The client has used these packet ids again since the backup.
            session.received.clear();
            session.releasing.clear();
            records::encode(&session)
        }
        Kind::Account
        | Kind::LastValue
        | Kind::Annotation
        | Kind::Chain
        | Kind::Ready
        | Kind::Rank
        | Kind::Due
        | Kind::Release
        | Kind::Will
        | Kind::WillMark
        | Kind::Schedule
        | Kind::Routing
        | Kind::Late
        | Kind::Ended
        | Kind::EndOrder
        | Kind::Tiered
        | Kind::Summaries
        | Kind::Node
        | Kind::DependsOn
        | Kind::Dependent
        | Kind::Mark
        | Kind::UniqueJob
        | Kind::DeadJob
        | Kind::TaskStats
        | Kind::KeptResult
        | Kind::WaitingLetter
        | Kind::ParkedLetter
        | Kind::CancelledRow
        | Kind::HeldCopy
        | Kind::LeasePage
        | Kind::InLine
        | Kind::Head
        | Kind::HeldSlots
        | Kind::SlotWaiter
        | Kind::IdempotencyKey
        | Kind::Request
        | Kind::Access
        | Kind::Namespace
        | Kind::Role
        | Kind::User
        | Kind::Token
        | Kind::Registration
        | Kind::Producer
        | Kind::Topic
        | Kind::Subscriber
        | Kind::Subscription
        | Kind::Settings
        | Kind::EndedFilters
        | Kind::Messages
        | Kind::Run
        | Kind::Span
        | Kind::Retained
        | Kind::Timer
        | Kind::Contents => {
            return Ok(Some(Change::Put { key: key.to_vec(), head: Vec::new(), content: value.clone() }));
        }
    };
    Ok(Some(Change::Put { key: key.to_vec(), head, content: Bytes::new() }))
}

/// The changes that pause a restored checkpoint, whose records `get` reads. They raise the feature level to 3, because 0.2
/// would ignore the pause. See [`crate::StateMachine::paused_at`].
///
/// # Errors
/// The error of `get`, or [`BadRecord`] if a value cannot be decoded.
pub fn pause_changes<E: From<BadRecord>>(get: impl Fn(&[u8]) -> Result<Option<Bytes>, E>) -> Result<[Change; 2], E> {
    let key = |kind| records::key(kind, &[]);
    let mut meta: MetaRecord = records::decode_all(&get(&key(Kind::Meta))?.unwrap_or_default())?;
    let globals = get(&key(Kind::Globals))?.map(|value| records::decode_all(&value));
    let mut globals: GlobalsRecord = globals.transpose()?.unwrap_or_default();
    meta.feature_level = Rules::level_for_pause(meta.feature_level);
    globals.paused_at.get_or_insert(meta.time);
    let put = |kind, head| Change::Put { key: key(kind), head, content: Bytes::new() };
    Ok([put(Kind::Meta, records::encode(&meta)), put(Kind::Globals, records::encode(&globals))])
}

/// Moves the registrations and producers of a restored checkpoint to the new cluster's [`IdBase`].
///
/// The new cluster reuses the offsets, epochs, sequences and receipt indexes that the old one issued after the backup.
/// Clients send each of them with a registration or producer id, so replacing those ids invalidates them all.
///
/// Only the catalog changes. The message state refers to inboxes by log ids, which have no base. Stored messages, and
/// receipts for closed producers, keep the old producer id, because that is the one clients know.
#[derive(Debug)]
pub struct IdRenewal {
    from: IdBase,
    to: IdBase,
    /// The time as of which credentials are revoked, if they are.
    revoked_at: Option<Timestamp>,
    /// The access summary. A checkpoint has no such record until it first changes.
    access: Summary,
    removals: Vec<Change>,
    puts: Vec<Change>,
}

impl IdRenewal {
    /// Starts a renewal to the base `to`.
    pub fn new(to: IdBase) -> Self {
        Self { from: to, to, revoked_at: None, access: Summary::default(), removals: Vec::new(), puts: Vec::new() }
    }

    /// Also removes all tokens, sessions and passwords, and invalidates the certificates issued before `at`. Call it
    /// before the first [`Self::record`].
    pub fn revoke_credentials(&mut self, at: Timestamp) {
        self.revoked_at = Some(at);
    }

    /// Reads the checkpoint's next record. Records must arrive in key order. Those after [`crate::last_catalog_key`]
    /// may be left out.
    ///
    /// # Errors
    /// [`BadRecord`] if the key or value cannot be decoded.
    pub fn record(&mut self, key: &[u8], value: &[u8]) -> Result<(), BadRecord> {
        let (kind, ids) = records::split_key(key)?;
        // The position in the key of the id to renew, if there is one, and the new value.
        let (position, head) = match kind {
            Kind::Meta => {
                let record = records::decode_all::<MetaRecord>(value)?;
                self.from = record.id_base;
                (None, records::encode(&MetaRecord { id_base: self.to, ..record }))
            }
            Kind::Registration | Kind::Inbox | Kind::Subscription | Kind::Settings | Kind::EndedFilters => {
                (Some(0), value.to_vec())
            }
            Kind::Subscriber => (Some(1), value.to_vec()),
            Kind::Producer => {
                let record = records::decode_all::<OwnedProducerRecord>(value)?;
                let renewed = ProducerRecord {
                    registration: self.renew(record.registration),
                    principal: record.principal,
                    request_id: record.request_id,
                    confirmed: record.confirmed,
                    last_used: record.last_used,
                    last_checked: record.last_checked,
                    outcomes: &record.outcomes,
                    collected: record.collected,
                    receipts: &record.receipts,
                    held_behind: record.held_behind,
                };
                (Some(0), records::encode(&renewed))
            }
            Kind::Topic | Kind::Globals | Kind::Progress | Kind::Disk | Kind::Server | Kind::Retired => return Ok(()),
            Kind::Messages | Kind::Run | Kind::Span | Kind::Retained | Kind::Timer | Kind::Contents => return Ok(()),
            Kind::Account
            | Kind::Connection
            | Kind::Consumer
            | Kind::LeasePage
            | Kind::Cursor
            | Kind::Annotation
            | Kind::Chain
            | Kind::Ready
            | Kind::Rank => return Ok(()),
            Kind::Due | Kind::IdempotencyKey | Kind::Request | Kind::Session | Kind::LastValue => return Ok(()),
            Kind::Release
            | Kind::Will
            | Kind::WillMark
            | Kind::Schedule
            | Kind::Routing
            | Kind::Late
            | Kind::Ended
            | Kind::EndOrder
            | Kind::Tiered
            | Kind::Summaries
            | Kind::Node
            | Kind::DependsOn
            | Kind::Dependent
            | Kind::Mark
            | Kind::UniqueJob
            | Kind::DeadJob
            | Kind::TaskStats
            | Kind::KeptResult
            | Kind::WaitingLetter
            | Kind::ParkedLetter
            | Kind::CancelledRow
            | Kind::HeldCopy
            | Kind::InLine
            | Kind::Head
            | Kind::HeldSlots
            | Kind::SlotWaiter => return Ok(()),
            Kind::Access => {
                self.access = records::decode_all(value)?;
                return Ok(());
            }
            Kind::User if self.revoked_at.is_some() => {
                (None, records::encode(&User { password: None, ..records::decode_all(value)? }))
            }
            Kind::Token if self.revoked_at.is_some() => {
                self.removals.push(Change::Remove { key: key.to_vec() });
                return Ok(());
            }
            Kind::Namespace | Kind::Role | Kind::User | Kind::Token => return Ok(()),
        };
        let mut new_key = key.to_vec();
        if let Some(position) = position {
            let renewed = self.renew(Id(records::id_at(ids, position)));
            let at = key.len() - ids.len() + position * 8;
            new_key[at..at + 8].copy_from_slice(&renewed.0.to_be_bytes());
            self.removals.push(Change::Remove { key: key.to_vec() });
        }
        self.puts.push(Change::Put { key: new_key, head, content: Bytes::new() });
        Ok(())
    }

    /// Returns the changes, which must be applied atomically and in order: a new key may equal an old one.
    pub fn finish(mut self) -> Vec<Change> {
        if let Some(at) = self.revoked_at {
            self.access.credentials_revoked_at = self.access.credentials_revoked_at.max(at);
            let key = records::key(Kind::Access, &[]);
            let head = records::encode(&self.access);
            self.puts.push(Change::Put { key, head, content: Bytes::new() });
        }
        self.removals.append(&mut self.puts);
        self.removals
    }

    fn renew(&self, id: Id) -> Id {
        self.to.apply(self.from.strip(id))
    }
}
