//! Cluster administration and backups.

use restante_proto::{ErrorCode, RequestId};

use crate::api::access::{Operation, Resource};
use crate::api::error::RequestError;
use crate::api::gate::check;
use crate::api::session::Session;
use crate::backup::export::BackupReader;
use crate::cluster::admin::{AdminRequest, execute_admin};
use crate::metrics::limits::Limit;

impl Session {
    /// Executes an administrative request and waits until it has taken effect. A retry with the same `request_id` is
    /// deduplicated. It has its own timeouts instead of the session's deadline.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] if the change is invalid or unsafe, or [`RequestError::Unknown`] if no leader
    /// confirmed it in time.
    pub async fn administer(&self, request_id: RequestId, request: AdminRequest) -> Result<(), RequestError> {
        check(Operation::Admin(&request)).map_err(RequestError::Rejected)?;
        execute_admin(&self.node.replica, &self.node.registry, request_id, request).await.map_err(|code| match code {
            ErrorCode::NoLeader => RequestError::Unknown,
            code => RequestError::Rejected(code),
        })
    }

    /// Starts a backup that contains every operation acked before now. The reader may outlive the session; drop it if
    /// its client is idle for [`Settings::backup_idle_timeout`](crate::Settings::backup_idle_timeout).
    ///
    /// # Errors
    /// Too many backups are in progress, or the server is unavailable.
    pub async fn start_backup(&self) -> Result<BackupReader, RequestError> {
        check(Operation::Backup).map_err(RequestError::Rejected)?;
        let limit = self.node.replica.settings.backups;
        let Some(slot) = self.node.backups.try_acquire_slot(self.broker.holder()) else {
            self.metrics().hit(Limit::Backups);
            return Err(RequestError::Rejected(ErrorCode::TooManyBackups { limit: limit as u64 }));
        };
        self.read_barrier(Resource::Cluster).await?;
        Ok(BackupReader::new(self.node.replica.clone(), slot))
    }
}
