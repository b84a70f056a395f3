//! What Restante keeps in an object store: the old messages of retained topics, and the continuous backup.
//!
//! `docs/reference/object-store.md` specifies the names and the format. Objects are never changed, and each cluster writes
//! and deletes only under its own id.
//!
//! | module | responsibility |
//! |---|---|
//! | `timeline` | which points in time a backup can restore |
//! | `store` | [`Store`] reads, writes and lists the objects of one cluster |
//! | `retry` | when a failed request is repeated |
//! | `formats`, `envelope` | what each kind of object holds; its checksum, compression and encryption |
//! | `keys` | the interface to the operator's encryption keys |
//! | `names`, `error` | the names of objects, and why a request fails |

mod envelope;
mod error;
mod formats;
mod keys;
mod names;
mod retry;
mod store;
#[cfg(test)]
mod tests;
mod timeline;

pub use envelope::{FORMAT, decode, encode};
pub use error::{ObjectError, ObjectErrorKind};
pub use formats::{
    Format, Horizon, LogEntries, Manifest, ServerMarker, Snapshot, SnapshotPart, TopicMessages, TopicRun,
};
pub use keys::{AGE_MAGIC, Keys};
pub use names::{LogName, ManifestName, ObjectName, OriginName, PartName, ServerName, TopicName};
pub use retry::{Backoff, RetryPolicy};
pub use store::{Store, Transferred};
pub use timeline::{NotRestorable, RestorePlan, RestorePoint, Timeline, Window, covered_from};
