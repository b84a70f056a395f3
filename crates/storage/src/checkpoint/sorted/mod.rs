//! Sorted files: a log-structured merge tree for the records that grow with the backlog.
//!
//! The records are divided among three [trees](tree::Tree) by their kind. A flush adds one level to each tree that it
//! changes, and merges replace several levels with one. A file is never changed once it is written.
//!
//! ```text
//! data blocks and index blocks · filter pages · footer
//! ```
//!
//! Each part is one checksummed [record](super::record), which is verified whenever it is read from the disk. The footer
//! points to the index blocks, and those point to the data blocks. A pointer includes the checksum of its target. Every
//! part is read on demand through one cache, so memory does not grow with the files.

mod block;
pub mod cursor;
mod filter;
pub mod merge;
pub mod prune;
pub mod reader;
pub mod tree;
pub mod writer;
