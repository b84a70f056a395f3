//! What a caller may see of the server: its status, metrics, events and samples of its traffic.

use std::time::Duration;

use restante_proto::monitoring::cluster::ClusterView;
use restante_proto::security::auth::Secret;
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::wire::client::{Status, StatusDetail};
use restante_proto::{Name, NamespaceId};

use crate::api::broker::Broker;
use crate::api::security::access::Request;
use crate::api::security::caller::Caller;
use crate::auth::hash_token;
use crate::lifecycle::survey::{cluster_view, local_report};
use crate::metrics::event_log::ServerEvent;
use crate::metrics::sampler::Sample;
use crate::monitoring::prometheus::render_page;
use crate::raft::timeout_with_allowance;
use crate::request_error::RequestError;

impl Broker {
    /// Whether clients are better off at another server, and so should not wait for this one to resume.
    pub fn is_outranked(&self) -> bool {
        let process = &self.0.process;
        // Servers that start together bootstrap within about an election. One that still looks for a cluster after that
        // may never be added to it.
        let is_outside = || {
            let age = restante_runtime::now().saturating_duration_since(process.started_at);
            let is_outside = process.bootstrapper.state().is_some() && age > process.settings.election_timeout.1;
            if is_outside {
                restante_runtime::probe(restante_runtime::Probe::OutrankedOutsideCluster);
            }
            is_outside
        };
        process.forked.get().is_some()
            || process.node().map_or_else(is_outside, |node| node.replica.verdict().is_outranked)
    }

    /// The extra time that a request needs because disks or links are slow. Zero in a healthy cluster.
    pub fn request_allowance(&self) -> Duration {
        self.0.process.node().map_or(Duration::ZERO, |node| node.replica.verdict().request_allowance())
    }

    /// Waits for `future`, which needs commits, for `timeout` plus the time that slow disks and links add. Returns `None`
    /// after that.
    pub async fn within<F: Future>(&self, timeout: Duration, future: F) -> Option<F::Output> {
        timeout_with_allowance(restante_runtime::now() + timeout, || self.request_allowance(), future).await.ok()
    }

    /// Renders the metrics of all namespaces if `token` is the
    /// [metrics token](crate::AuthSettings::metrics_token_hash), and otherwise returns `None`.
    pub async fn render_metrics_for(&self, token: &Secret) -> Option<String> {
        if *self.0.authenticator.metrics_token_hash.lock() != Some(hash_token(token)) {
            return None;
        }
        // A server that is at its connection limit must still be scraped. It closes the connection afterwards.
        self.mark_authenticated(false).ok();
        Some(self.metrics_page(&Grants::unrestricted(NamespaceId::DEFAULT)).await)
    }

    async fn metrics_page(&self, grants: &Grants) -> String {
        let report = local_report(&self.0.process, StatusDetail { disk: true, digest: false }).await;
        let node = self.0.process.node();
        let member = node.as_ref().map(|node| (&*node.replica, &*node.registry));
        let problems = match member {
            Some((replica, _)) => Box::pin(self.0.process.account_scans.cluster_problems(replica)).await.of_tenants,
            None => Vec::new(),
        };
        render_page(grants, self.metrics(), member, &report, &self.usage(), &problems).await
    }
}

impl Caller {
    /// Checks that the caller may monitor the cluster. It uses the local state alone, so that it needs no leader.
    ///
    /// # Errors
    /// The caller lacks `monitor cluster`, or was revoked.
    pub fn require_monitor_cluster(&self) -> Result<(), RequestError> {
        let node = self.broker().0.process.node_with_users();
        self.check(node.as_ref(), Request::Monitor, true).map_err(|code| self.refuse(code))
    }

    /// What this server itself knows about the cluster. With `disk`, it also probes the disk.
    ///
    /// # Errors
    /// See [`Self::require_monitor_cluster`].
    pub async fn status(&self, disk: bool) -> Result<Status, RequestError> {
        self.status_with(StatusDetail { disk, digest: false }).await
    }

    /// What this server itself knows about the cluster, with the optional parts that `detail` selects. Needs no leader.
    ///
    /// # Errors
    /// See [`Self::require_monitor_cluster`].
    pub async fn status_with(&self, detail: StatusDetail) -> Result<Status, RequestError> {
        self.require_monitor_cluster()?;
        Ok(local_report(&self.broker().0.process, detail).await.status)
    }

    /// The state of the whole cluster, which this server gathers from the others. Needs no leader. With `digest`, every
    /// server reads its whole state.
    ///
    /// # Errors
    /// See [`Self::require_monitor_cluster`].
    pub async fn cluster(&self, digest: bool) -> Result<ClusterView, RequestError> {
        self.require_monitor_cluster()?;
        Ok(cluster_view(&self.broker().0.process, digest).await)
    }

    /// Renders the metrics in the OpenMetrics text format. Only the queues that the caller may monitor have series.
    ///
    /// # Errors
    /// See [`Self::require_monitor_cluster`].
    pub async fn render_metrics(&self) -> Result<String, RequestError> {
        self.require_monitor_cluster()?;
        Ok(self.broker().metrics_page(&self.grants()).await)
    }

    /// This server's recent events after the one with `id`.
    ///
    /// # Errors
    /// See [`Self::require_monitor_cluster`].
    pub fn events_after(&self, id: u64) -> Result<Vec<ServerEvent>, RequestError> {
        self.require_monitor_cluster().map(|()| self.broker().metrics().events.after(id))
    }

    /// Resolves a sampled message to its sender and its recipient's assigned server, from the local state. Returns
    /// `None` unless the caller may monitor both clients.
    pub fn trace(&self, sample: &Sample) -> Option<(Name, Name)> {
        let node = self.broker().0.process.node()?;
        let grants = self.standing(Some(&node)).ok()?.grants;
        let is_visible = |name: &str| grants.allows(Action::Monitor, Kind::Client, name);
        if sample.namespace != grants.namespace() || !is_visible(&sample.to) {
            return None;
        }
        let state = node.replica.store.state_machine.lock();
        let (principal, producer) = sample.from;
        let from = state.producer(producer).filter(|open| open.principal == principal)?.name;
        let server = state.registration(sample.namespace, &sample.to)?.server;
        is_visible(&from).then_some((from, server))
    }
}
