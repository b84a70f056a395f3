//! Cluster administration and backups, and how the audit log describes administration.

use restante_proto::job::search::JobAction;
use restante_proto::request::command::Command;
use restante_proto::request::operation::{MembershipChange, Operation};
use restante_proto::routing::{RoutingChange, is_reply_queue};
use restante_proto::{ErrorCode, Name, RequestId};

use crate::api::security::access::Request;
use crate::api::session::RequestSession;
use crate::audit_text;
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

/// Describes a command if it is administration. The description has neither secrets nor their hashes.
pub(in crate::api) fn describe_administration(command: &Command<'_>) -> Option<String> {
    let Command::Operate { operation, .. } = command else { return None };
    Some(match operation {
        Operation::Access(change) => audit_text::describe(change),
        Operation::Membership(MembershipChange::AddServer { server, address }) => {
            format!("add server {server} at {address}")
        }
        Operation::Membership(MembershipChange::RemoveServer { server, force: false }) => {
            format!("remove server {server}")
        }
        Operation::Membership(MembershipChange::RemoveServer { server, force: true }) => {
            format!("remove server {server} by force")
        }
        Operation::Membership(MembershipChange::SetDrained { server, drained: true }) => {
            format!("drain server {server}")
        }
        Operation::Membership(MembershipChange::SetDrained { server, drained: false }) => {
            format!("undrain server {server}")
        }
        Operation::Membership(MembershipChange::SetVoters(count)) => format!("set the number of voters to {count}"),
        Operation::Resume => "resume the cluster".to_owned(),
        Operation::DeleteObjects { user, resource, key, .. } => {
            let owner = user.as_ref().map_or("the namespace".to_owned(), |user| format!("user {}", user.name));
            format!("delete {} {} of {owner}", if key.is_some() { "one of the" } else { "all" }, resource.name())
        }
        // An operator needs the time of these in order to restore the moment before.
        Operation::Purge(address) => format!("purge {address}"),
        Operation::ChangeJobs(change) if !change.jobs.is_empty() => {
            let action = match change.action {
                JobAction::Cancel => "cancel",
                JobAction::Delete => "delete",
                JobAction::Retry | JobAction::RunNow => return None,
            };
            format!("{action} up to {} jobs of queue {}", change.jobs.len(), change.queue)
        }
        Operation::DeleteQueue { queue } => format!("delete queue {queue}"),
        Operation::DeleteTopic { topic } => format!("delete topic {topic}"),
        Operation::Routing { connection, change } => match &**change {
            RoutingChange::PurgeQueue(name) => format!("purge queue {name}"),
            RoutingChange::DeleteQueue { name, .. } if !is_reply_queue(name) => format!("delete queue {name}"),
            RoutingChange::DeleteExchange { name, .. } => format!("delete exchange {name}"),
            RoutingChange::OverrideArguments { name, .. } => format!("override the arguments of queue {name}"),
            RoutingChange::CloseConnection(id) if *connection != Some(*id) => format!("close AMQP connection {id}"),
            _ => return None,
        },
        Operation::UpdateQuotas(changes) => {
            let values = changes.iter().map(|change| format!(" {}={}", change.flag(), change.flag_value()));
            format!("set the quotas:{}", values.collect::<String>())
        }
        _ => return None,
    })
}
