//! Cluster administration and backups.

use restante_proto::request::operation::{MembershipChange, Operation};
use restante_proto::{ErrorCode, Name, RequestId};

use crate::api::security::access::Request;
use crate::api::session::RequestSession;
use crate::audit_text::describe_administration;
use crate::backup::export::BackupReader;
use crate::cluster::admin::{change_membership, transfer_leadership};
use crate::metrics::limits::Limit;
use crate::request_error::RequestError;

impl RequestSession {
    /// Changes the cluster's servers, unless `request_id` has done so already, and waits until the change has taken
    /// effect. It has its own timeouts instead of the session's deadline.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] if the change is invalid or unsafe, or [`RequestError::Unknown`] if no leader
    /// confirmed it in time.
    pub async fn change_membership(&self, request_id: RequestId, change: MembershipChange) -> Result<(), RequestError> {
        let operation = Operation::Membership(change.clone());
        let command = operation.clone().command(request_id);
        self.authorize(Request::Command(&command, &[])).await?;
        operation.validate().map_err(RequestError::Rejected)?;
        self.caller.report_proposal(&command);
        let change = change_membership(&self.node.replica, &self.node.registry, request_id, &change);
        self.administer(describe_administration(&command), change).await
    }

    /// Makes `server` the leader, and waits until it leads.
    ///
    /// # Errors
    /// As for [`Self::change_membership`].
    pub async fn transfer_leadership(&self, server: &Name) -> Result<(), RequestError> {
        self.authorize(Request::TransferLeadership).await?;
        self.administer(
            Some(format!("transfer leadership to {server}")),
            transfer_leadership(&self.node.replica, server),
        )
        .await
    }

    /// Runs `change`, and records it in the audit log as `action`.
    async fn administer(
        &self,
        action: Option<String>,
        change: impl Future<Output = Result<(), ErrorCode>>,
    ) -> Result<(), RequestError> {
        let record = action.map(|action| self.caller.begin_administration(action));
        let result = change.await.map_err(|code| match code {
            ErrorCode::NoLeader => RequestError::Unknown,
            code => RequestError::Rejected(code),
        });
        record.into_iter().for_each(|record| record.finish_with(&result));
        result
    }

    /// Starts a backup that contains every operation acked before now. The reader may outlive the session; drop it if
    /// its client is idle for [`Settings::backup_idle_timeout`](crate::Settings::backup_idle_timeout).
    ///
    /// # Errors
    /// Too many backups are in progress, or the server is unavailable.
    pub async fn start_backup(&self) -> Result<BackupReader, RequestError> {
        self.authorize(Request::Backup).await?;
        let limit = self.node.replica.settings.backups;
        // Taking the slot of a running backup would close its connection, which consumers may also be using.
        let Some(slot) = self.node.backups.try_acquire_free_slot(self.broker().holder()) else {
            self.metrics().hit(Limit::Backups);
            return Err(RequestError::Rejected(ErrorCode::TooManyBackups { limit: limit as u64 }));
        };
        self.read_barrier(Request::Backup).await?;
        self.caller.begin_administration("download a backup".to_owned()).finish("started");
        Ok(BackupReader::new(self.node.replica.clone(), Some(slot)))
    }
}
