//! The named cursors of retained topics.

use std::collections::BTreeMap;

use restante_proto::{Name, Time};
use serde::{Deserialize, Serialize};

use crate::catalog::accounting::meter::Meter;
use crate::catalog::attachment::Attachment;
use crate::entry::actor::Principal;
use crate::index::log::LogId;

/// A named position in a retained topic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    /// Its consumers have processed the offsets up to and including this one.
    pub position: u64,
    /// The id of the command that last opened or moved it, without the cluster's id base. So no epoch is used twice,
    /// even if the cursor is deleted or restored.
    pub epoch: u64,
    /// The consumer that has attached under `epoch`, until it closes the cursor.
    pub consumer: Option<Attachment>,
    /// The first user who opened it. No other can.
    pub owner: Option<Principal>,
    /// The account of that user, or else of its creator.
    pub account: Principal,
    pub last_seen: Time,
    pub meter: Meter,
}

/// All cursors, by their topic's log and their name.
#[derive(Debug, Default)]
pub(crate) struct Cursors {
    pub by_log: BTreeMap<LogId, BTreeMap<Name, Cursor>>,
    pub count: u64,
}

impl Cursors {
    pub fn get(&self, log: LogId, name: &str) -> Option<&Cursor> {
        self.by_log.get(&log)?.get(name)
    }

    /// Returns a cursor, which is added if it is missing.
    pub fn entry(&mut self, log: LogId, name: &Name) -> &mut Cursor {
        self.by_log.entry(log).or_default().entry(name.clone()).or_insert_with(|| {
            self.count += 1;
            Cursor::default()
        })
    }

    pub fn remove(&mut self, log: LogId, name: &str) -> Option<Cursor> {
        let cursors = self.by_log.get_mut(&log)?;
        let removed = cursors.remove(name)?;
        if cursors.is_empty() {
            self.by_log.remove(&log);
        }
        self.count -= 1;
        Some(removed)
    }
}
