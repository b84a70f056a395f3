//! What a backup says first of the state that it is made of.

use std::io;

use super::Header;
use crate::raft::CheckpointMeta;
use restante_proto::{ClusterId, Name};
use restante_state::{RECORDS_VERSION, standing_key, standing_of};
use restante_storage::{SnapshotReader, StorageError};

/// That of a backup of what `reader` has, which `server` makes now; `None` if no state was ever written there. Blocks.
///
/// # Errors
/// Damage; the disk's.
pub fn read_header(
    reader: &SnapshotReader,
    cluster: ClusterId,
    server: Name,
    made_unix_ms: u64,
) -> Result<Option<Header>, StorageError> {
    let meta = reader.meta()?.map(|bytes| CheckpointMeta::decode(&bytes)).transpose()?;
    let Some(applied) = meta.and_then(|meta| meta.applied) else { return Ok(None) };
    let Some(standing) = reader.get(&standing_key())? else { return Ok(None) };
    let standing = standing_of(&standing).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
    Ok(Some(Header {
        cluster,
        server,
        applied: applied.index,
        time: standing.time,
        made_unix_ms,
        records_version: u32::from(RECORDS_VERSION),
        software: env!("CARGO_PKG_VERSION").to_owned(),
    }))
}
