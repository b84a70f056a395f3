//! Builds a backup header from a checkpoint.

use std::io;

use super::Header;
use crate::raft::CheckpointMeta;
use restante_proto::{ClusterId, Name, Release};
use restante_state::{applied_state_key, decode_applied_state, records_version};
use restante_storage::{SnapshotReader, StorageError};

/// Builds the header for a backup of `reader`, written by `server`. Returns `None` if the checkpoint is empty. Blocks.
///
/// # Errors
/// Fails if the checkpoint is damaged or cannot be read.
pub fn read_header(
    reader: &SnapshotReader,
    cluster: ClusterId,
    server: Name,
    created_unix_ms: u64,
    is_secured: bool,
) -> Result<Option<Header>, StorageError> {
    let meta = reader.meta()?.map(|bytes| CheckpointMeta::decode(&bytes)).transpose()?;
    let Some(applied) = meta.and_then(|meta| meta.applied) else { return Ok(None) };
    let Some(progress) = reader.get(&applied_state_key())? else { return Ok(None) };
    let progress = decode_applied_state(&progress).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
    Ok(Some(Header {
        cluster,
        server,
        applied: applied.index,
        time: progress.time,
        utc: progress.utc,
        created_unix_ms,
        records_version: records_version(Release::at_level(progress.feature_level)).into(),
        software: env!("CARGO_PKG_VERSION").to_owned(),
        is_secured,
    }))
}
