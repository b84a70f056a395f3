//! Counts the log entries that the state keeps in memory for the contents of their messages.

use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;

/// Counts one entry until it is dropped.
#[derive(Debug)]
struct Charge {
    bytes: u64,
    total: Arc<AtomicU64>,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The bytes of a log entry, which count as held while any clone exists.
#[derive(Debug, Clone)]
pub(crate) struct HeldBytes {
    bytes: Bytes,
    _charge: Option<Arc<Charge>>,
}

impl HeldBytes {
    /// Wraps bytes that were read from the checkpoint.
    pub fn uncounted(bytes: Bytes) -> Self {
        Self { bytes, _charge: None }
    }

    /// Where `part`, which must lie within these bytes, starts.
    pub fn position_of(&self, part: &[u8]) -> u32 {
        (part.as_ptr() as usize - self.bytes.as_ptr() as usize) as u32
    }
}

impl Deref for HeldBytes {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        &self.bytes
    }
}

/// The total size of the held entries.
#[derive(Debug, Default)]
pub(crate) struct HeldEntries {
    total: Arc<AtomicU64>,
    /// The log index and the charge of the entry that was held last.
    last: (u64, Weak<Charge>),
}

impl HeldEntries {
    /// Holds the entry at log index `index`, which is being applied. It counts once, however often it is held.
    pub fn hold(&mut self, index: u64, entry: &Bytes) -> HeldBytes {
        let charge = self.last.1.upgrade().filter(|_| self.last.0 == index).unwrap_or_else(|| {
            self.total.fetch_add(entry.len() as u64, Ordering::Relaxed);
            let charge = Arc::new(Charge { bytes: entry.len() as u64, total: self.total.clone() });
            self.last = (index, Arc::downgrade(&charge));
            charge
        });
        HeldBytes { bytes: entry.clone(), _charge: Some(charge) }
    }

    pub fn bytes(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }
}
