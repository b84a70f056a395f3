//! Cluster administration and backups, and how the audit log describes administration.

use std::time::Duration;

use restante_proto::command::Command;
use restante_proto::operation::Operation;
use restante_proto::{ErrorCode, FeatureLevel, RequestId};

use crate::api::access::Request;
use crate::api::error::RequestError;
use crate::api::session::Session;
use crate::api::validate::validate_settings;
use crate::auth::audit;
use crate::backup::export::BackupReader;
use crate::cluster::admin::{AdminRequest, execute_admin, wait_until};
use crate::metrics::limits::Limit;

/// How long a request waits for its feature level before it is rejected.
const FEATURE_LEVEL_TIMEOUT: Duration = Duration::from_secs(4);

impl Session {
    /// Executes an administrative request and waits until it has taken effect. A retry with the same `request_id` is
    /// deduplicated. It has its own timeouts instead of the session's deadline.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] if the change is invalid or unsafe, or [`RequestError::Unknown`] if no leader
    /// confirmed it in time.
    pub async fn administer(&self, request_id: RequestId, request: AdminRequest) -> Result<(), RequestError> {
        self.authorize(Request::Admin(&request)).await?;
        if let AdminRequest::UpdateQuotas { changes } = &request {
            validate_settings(changes.len()).map_err(RequestError::Rejected)?;
            changes.iter().try_for_each(|change| change.check()).map_err(RequestError::Rejected)?;
            self.require_feature_level(FeatureLevel::QUOTA_UPDATES).await?;
        }
        let record = self.caller.begin_administration(describe_admin(&request));
        let result = execute_admin(&self.node.replica, &self.node.registry, request_id, request).await.map_err(
            |code| match code {
                ErrorCode::NoLeader => RequestError::Unknown,
                code => RequestError::Rejected(code),
            },
        );
        record.finish_with(&result);
        result
    }

    /// Waits briefly for the cluster to reach `level`. A new or just upgraded cluster needs a few log entries for that.
    async fn require_feature_level(&self, level: FeatureLevel) -> Result<(), RequestError> {
        let check = || self.node.replica.check_feature_level(level);
        if wait_until(FEATURE_LEVEL_TIMEOUT, || check().is_ok()).await.is_err() {
            // Only a current state can show that the level is too low. The wait has used up the session's deadline.
            self.with_new_deadline().catch_up().await?;
        }
        check().map_err(RequestError::Rejected)
    }

    /// Starts a backup that contains every operation acked before now. The reader may outlive the session; drop it if
    /// its client is idle for [`Settings::backup_idle_timeout`](crate::Settings::backup_idle_timeout).
    ///
    /// # Errors
    /// Too many backups are in progress, or the server is unavailable.
    pub async fn start_backup(&self) -> Result<BackupReader, RequestError> {
        self.authorize(Request::Backup).await?;
        let limit = self.node.replica.settings.backups;
        let Some(slot) = self.node.backups.try_acquire_slot(self.broker().holder()) else {
            self.metrics().hit(Limit::Backups);
            return Err(RequestError::Rejected(ErrorCode::TooManyBackups { limit: limit as u64 }));
        };
        self.read_barrier(Request::Backup).await?;
        self.caller.begin_administration("download a backup".to_owned()).finish("started");
        Ok(BackupReader::new(self.node.replica.clone(), slot))
    }
}

fn describe_admin(request: &AdminRequest) -> String {
    match request {
        AdminRequest::AddServer { server } => format!("add server {} at {}", server.name, server.address),
        AdminRequest::RemoveServer { server, force: false } => format!("remove server {server}"),
        AdminRequest::RemoveServer { server, force: true } => format!("remove server {server} by force"),
        AdminRequest::SetDrained { server, drained: true } => format!("drain server {server}"),
        AdminRequest::SetDrained { server, drained: false } => format!("undrain server {server}"),
        AdminRequest::TransferLeadership { server } => format!("transfer leadership to {server}"),
        AdminRequest::SetInboxQuota { quota } => format!(
            "set the inbox quota: max_bytes={} {}",
            quota.max_bytes,
            audit::describe_limit("max_messages", quota.max_messages)
        ),
        AdminRequest::UpdateQuotas { changes } => {
            let values = changes.iter().map(|change| format!(" {}={}", change.flag(), change.flag_value()));
            format!("set the quotas:{}", values.collect::<String>())
        }
    }
}

/// Describes a command if it is administration. The description has neither secrets nor their hashes.
pub(super) fn describe_administration(command: &Command<'_>) -> Option<String> {
    match command {
        Command::Operate { operation: Operation::Access(change), .. } => Some(audit::describe(change)),
        Command::Operate { operation: Operation::SetIdempotencyWindow { window_ms }, .. } => {
            Some(format!("set the idempotency window to {window_ms} ms"))
        }
        _ => None,
    }
}
