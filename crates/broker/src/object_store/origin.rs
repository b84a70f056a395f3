//! Records in the store what a cluster was restored from, so that a copy is not mistaken for its origin.

use restante_object_format::{OriginName, Store};
use restante_proto::Timestamp;
use restante_runtime as runtime;
use restante_storage::RestoreInfo;

use crate::backup::RESTORE_INDEX_GAP;
use crate::replica::Replica;
use crate::replica::objects::Failure;

/// Creates the record if this server's disk was restored, unless the store has one.
pub(super) async fn record(replica: &Replica, store: &Store) -> Result<(), Failure> {
    let is_restored = replica.store.stored() >= RESTORE_INDEX_GAP;
    if let Some(disk) = replica.host.disk.clone().filter(|_| is_restored)
        && let Some(info) = runtime::blocking(move || RestoreInfo::peek(&*disk)).await
        && store.list::<OriginName>(None).await?.is_empty()
    {
        let restored_at = Timestamp(info.restored_unix_ms);
        let index = info.applied.saturating_sub(RESTORE_INDEX_GAP);
        store.create(OriginName { restored_at, cluster: info.from.0, index }, ()).await?;
    }
    Ok(())
}
