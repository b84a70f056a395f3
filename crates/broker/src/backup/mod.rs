//! The whole post office in one file, and a new cluster out of it.
//!
//! * [`format`](mod@format): the file, pure: what a server writes it with, and what everybody reads it with.
//! * [`check`](fn@check): reads a file to its end and says what is in it.
//! * [`Unfinished`]: the file while it is written.
//! * [`restore`](fn@restore): makes the data directory of a founder out of it.
//! * [`Survivor`]: the state in the data of a server that does not run, when no cluster is left that could be asked;
//!   [`Untouched`] leaves that data as it is.
//!
//! A server makes the bytes ([`crate`]), a client carries them ([`restante_client::Backup`]) and looks at each
//! block as it comes. `docs/backup.md` has the guarantees.

mod check;
mod error;
mod header;
mod restore;
mod survivor;
#[cfg(test)]
mod tests;
mod untouched;

pub use check::{Contents, check};
pub use error::RestoreError;
pub(crate) use header::read_header;
use restante_proto::backup as format;
pub use restante_proto::backup::{BadBackup, Header, Summary};
pub use restante_runtime::{FileError, Unfinished};
pub use restore::{Restored, restore};
pub use survivor::Survivor;
pub use untouched::Untouched;
