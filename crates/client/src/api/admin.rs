//! Cluster administration.

use restante_proto::limits::quota::ClusterQuota;
use restante_proto::monitoring::cluster::{ClusterView, VoterCount};
use restante_proto::request::operation::{MembershipChange, Operation};
use restante_proto::request::query::{Answer, Query};
use restante_proto::wire::client::{Status, StatusDetail};
use restante_proto::{InboxQuota, Name, Quotas};

use super::client::{Client, unexpected};
use super::manage::mismatch;
use crate::error::Error;
use crate::session::{AdminRequest, Response};

/// Reads the cluster's status, changes its membership and downloads backups. Created by [`Client::admin`].
///
/// ```no_run
/// # async fn example(client: restante_client::Client) -> Result<(), restante_client::Error> {
/// let admin = client.admin();
/// admin.add_server("d", "10.0.0.4:8080").await?;
/// println!("{} servers", admin.status().await?.servers.len());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Admin {
    pub(super) client: Client,
}

impl Client {
    /// Returns an administration handle that shares this client's connection.
    pub fn admin(&self) -> Admin {
        Admin { client: self.clone() }
    }
}

impl Admin {
    /// Returns the health, problems, servers and recent events of the whole cluster, which the connected server gathers
    /// from the others. It needs no leader. A server that hangs delays the answer by about 1.5 seconds.
    ///
    /// # Errors
    /// A timeout.
    pub async fn cluster(&self) -> Result<ClusterView, Error> {
        self.request_cluster(false).await
    }

    /// Like [`Self::cluster`], with a digest of each server's state. Every server reads its whole state for it.
    ///
    /// # Errors
    /// As for [`Self::cluster`].
    pub async fn cluster_with_digests(&self) -> Result<ClusterView, Error> {
        self.request_cluster(true).await
    }

    async fn request_cluster(&self, digest: bool) -> Result<ClusterView, Error> {
        match self.client.request(|session, now, token| session.cluster(now, digest, token)).await? {
            Response::Cluster(view) => Ok(*view),
            other => unexpected(&other),
        }
    }

    /// Returns what the connected server itself knows about the cluster.
    ///
    /// # Errors
    /// A timeout.
    pub async fn status(&self) -> Result<Status, Error> {
        self.status_with(StatusDetail::default()).await
    }

    /// Returns the cluster status, including the expensive parts selected by `detail`.
    ///
    /// # Errors
    /// A timeout.
    pub async fn status_with(&self, detail: StatusDetail) -> Result<Status, Error> {
        match self.client.request(|session, now, token| session.status(now, detail, token)).await? {
            Response::Status(status) => Ok(*status),
            other => unexpected(&other),
        }
    }

    /// Adds a server to the cluster. Idempotent.
    ///
    /// Start the new server with an empty data directory and a server list that names existing members. It joins as a
    /// non-voter, and becomes a voter once it has caught up if the cluster has too few. The status shows its progress.
    ///
    /// # Errors
    /// [`Error::Rejected`], for example if the name or address is already in use, or a timeout.
    pub async fn add_server(&self, name: &str, address: impl Into<String>) -> Result<(), Error> {
        let name = Name::server(name)?;
        self.execute(Operation::Membership(MembershipChange::AddServer { server: name, address: address.into() })).await
    }

    /// Removes a server from the cluster. Idempotent.
    ///
    /// On success the server is no longer a voter. It exits by itself and keeps its data.
    ///
    /// # Errors
    /// [`Error::Rejected`], for example with `WouldLoseQuorum`, or a timeout.
    pub async fn remove_server(&self, name: &str) -> Result<(), Error> {
        let name = Name::server(name)?;
        self.execute(Operation::Membership(MembershipChange::RemoveServer { server: name, force: false })).await
    }

    /// Removes a server even if the reachable remaining servers are not a quorum.
    ///
    /// The cluster may then be unavailable until enough servers return. The server is unlisted when this returns, and
    /// loses its vote once the running servers are a majority of the remaining ones.
    ///
    /// # Errors
    /// [`Error::Rejected`], but never with `WouldLoseQuorum`, or a timeout.
    pub async fn remove_server_by_force(&self, name: &str) -> Result<(), Error> {
        let name = Name::server(name)?;
        self.execute(Operation::Membership(MembershipChange::RemoveServer { server: name, force: true })).await
    }

    /// Makes the named server the leader. Idempotent.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NoSuchServer` or `CannotLead`, or a timeout.
    pub async fn transfer_leadership(&self, name: &str) -> Result<(), Error> {
        let name = Name::server(name)?;
        let request = AdminRequest::Transfer(name);
        self.client.request(|session, now, token| session.admin_request(now, request, token)).await.map(drop)
    }

    /// Drains a server: it gives up leadership and redirects its clients. Idempotent.
    ///
    /// The server keeps its vote, if it has one, and can be stopped without disruption. It stays drained across
    /// restarts until [`Self::undrain_server`].
    ///
    /// # Errors
    /// [`Error::Rejected`], for example if no other server could serve clients, or a timeout.
    pub async fn drain_server(&self, name: &str) -> Result<(), Error> {
        let name = Name::server(name)?;
        self.execute(Operation::Membership(MembershipChange::SetDrained { server: name, drained: true })).await
    }

    /// Allows a drained server to serve clients and lead again. Idempotent.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NoSuchServer`, or a timeout.
    pub async fn undrain_server(&self, name: &str) -> Result<(), Error> {
        let name = Name::server(name)?;
        self.execute(Operation::Membership(MembershipChange::SetDrained { server: name, drained: false })).await
    }

    /// Sets how many servers vote. The leader then promotes or demotes servers; the status shows its progress.
    /// Idempotent.
    ///
    /// # Errors
    /// A timeout.
    pub async fn set_voters(&self, count: VoterCount) -> Result<(), Error> {
        self.execute(Operation::Membership(MembershipChange::SetVoters(count))).await
    }

    /// Starts the schedules, deliveries and expiry of a cluster that was restored with `--paused`. What has become due
    /// since the backup happens at once. Idempotent.
    ///
    /// # Errors
    /// A timeout, or [`Error::Rejected`] with `FeatureLevel` if the cluster is too old to be paused.
    pub async fn resume(&self) -> Result<(), Error> {
        self.execute(Operation::Resume).await
    }

    /// Returns the cluster's quotas. Linearizable.
    ///
    /// # Errors
    /// A timeout.
    pub async fn quotas(&self) -> Result<Quotas, Error> {
        match self.client.query(Query::Quotas).await? {
            Answer::Quotas(quotas) => Ok(quotas),
            other => Err(mismatch(&other)),
        }
    }

    /// Changes some of the cluster's quotas: all of those given, or none. They apply at once, on every server.
    ///
    /// What exceeds a lowered quota stays, and more is rejected. An inbox or a queue that drops its oldest messages
    /// stops growing instead.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `InvalidSetting` if a value is out of range; or a timeout.
    pub async fn update_quotas(&self, changes: &[ClusterQuota]) -> Result<(), Error> {
        self.execute(Operation::UpdateQuotas(changes.to_vec())).await
    }

    /// Changes the cluster's limits for inboxes, which [`Status::inbox_quota`] shows. An inbox with a byte limit of its
    /// own keeps it. A lowered limit removes no pending message. Idempotent.
    /// Unlike [`Self::update_quotas`], it works at every feature level.
    ///
    /// # Errors
    /// [`Error::Rejected`] if a limit is 0, or a timeout.
    pub async fn set_inbox_quota(&self, quota: InboxQuota) -> Result<(), Error> {
        self.update_quotas(&[
            ClusterQuota::InboxBytes(quota.max_bytes),
            ClusterQuota::InboxMessages(quota.max_messages),
        ])
        .await
    }

    async fn execute(&self, operation: Operation) -> Result<(), Error> {
        self.client.operate(operation).await.map(drop)
    }
}
