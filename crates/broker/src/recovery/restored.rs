//! Prepares the first start of a server restored from a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;

use restante_proto::ReplicaId;
use restante_proto::wire::peer::BootstrapMember;
use restante_state::{IdRenewal, last_catalog_key};
use restante_storage::{Checkpoint, Identity, MetaKey, RestoreInfo, Wal};

use crate::error::StartError;
use crate::raft::{CheckpointMeta, Member, Membership, StoredMembership, format, restored_at};

/// Marks the log as purged up to the restored state, so that a later loss of the checkpoint is detected. Idempotent.
///
/// # Errors
/// The disk failed.
pub(crate) async fn initialize_log(log: &Wal, restore_info: &RestoreInfo) -> io::Result<()> {
    if log.get(MetaKey::Purged).is_some() {
        return Ok(());
    }
    log.put(MetaKey::Purged, format::encode(&restored_at(restore_info.applied))).await
}

/// Writes the initial membership into a restored checkpoint, which has none. This replaces the first log entry of a
/// normal bootstrap; the quotas come from the restored state. The same flush renews all ids, which has to wait until
/// now because only the cluster id tells two restores of one backup apart. It also revokes the credentials if asked to,
/// as of the time in the bootstrap record, on which all servers agree. Idempotent and blocking.
///
/// # Errors
/// The checkpoint is damaged, or the disk failed.
pub(crate) fn bootstrap_restored(
    checkpoint: &Checkpoint,
    identity: &Identity,
    revokes_credentials: bool,
) -> Result<(), StartError> {
    let (Some(bootstrap_record), Some(meta)) = (&identity.bootstrap, checkpoint.meta()?) else { return Ok(()) };
    let meta = CheckpointMeta::decode(&meta)?;
    let Some(applied) = meta.applied else { return Ok(()) };
    if meta.membership.membership().nodes().next().is_some() {
        return Ok(());
    }
    let member =
        |f: &BootstrapMember| Member { name: f.server.name.clone(), address: f.server.address.clone(), settings: None };
    let nodes: BTreeMap<ReplicaId, Member> =
        bootstrap_record.members.iter().map(|f| (f.replica_id, member(f))).collect();
    let voters: BTreeSet<ReplicaId> = nodes.keys().copied().collect();
    let membership = Membership::new(vec![voters], nodes)
        .map_err(|error| StartError::Damaged(format!("the bootstrap record has an invalid membership: {error}")))?;
    let meta = CheckpointMeta { applied: Some(applied), membership: StoredMembership::new(Some(applied), membership) };
    let mut renewal = IdRenewal::new(identity.cluster.id_base());
    if revokes_credentials {
        renewal.revoke_credentials(bootstrap_record.created_at);
    }
    let mut renewed = Ok(());
    checkpoint.scan_range(&[], &last_catalog_key(), &mut |key, value| {
        renewed = renewal.record(key, value);
        if renewed.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    renewed.map_err(|error| StartError::Damaged(format!("cannot read a restored record: {error}")))?;
    checkpoint.flush(&renewal.finish(), &meta.encode())?;
    Ok(())
}
