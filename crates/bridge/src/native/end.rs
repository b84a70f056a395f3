//! The connection to one end of a bridge, and what its errors mean for the bridge.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use restante_broker::Remote;
use restante_client::{BridgeHandle, Client, ClientSettings, Credentials, Delivery, Error, SendError};
use restante_proto::bridge::{BridgeChange, BridgeInfo, BridgeWait, BridgeWaitReason, END_PREFIX, SourceStatus};
use restante_proto::request::operation::Outcome;
use restante_proto::{ErrorCode, Name, SendRejection, ServerAddress};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Connection, Host, Instant, Listener, Network, WatchReceiver};

use crate::dial::read_secret;
use crate::side::Received;

/// A remote may be seconds away.
const REMOTE_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// While another connection saturates a slow line, TCP needs several seconds to repeat a lost ping. A new connection would also send
/// everything in flight again.
const REMOTE_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(20);
/// A connection through memory cannot break, so this only guards against a server that has stopped answering.
const LOCAL_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a bridge that is being deleted looks whether anything is left to forward.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A network that opens no further connection once its client has been [pinned](End::pin_connection) to one.
///
/// A client repeats its unconfirmed acks and commits on its next connection, even after it was dropped. In a cluster that was rolled back
/// meanwhile, those would free new messages that have reused the offsets.
#[derive(Debug)]
struct PinnableNetwork {
    inner: Arc<dyn Network>,
    is_pinned: AtomicBool,
}

impl Network for PinnableNetwork {
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.inner.listen(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let check = || match self.is_pinned.load(Ordering::Relaxed) {
                true => Err(io::Error::other("the bridge starts again on a new connection")),
                false => Ok(()),
            };
            check()?;
            let connection = self.inner.connect(address).await?;
            check().map(|()| connection)
        })
    }
}

/// A client of the cluster that has one end of a bridge.
#[derive(Clone)]
pub(crate) struct End {
    pub client: Client,
    handle: BridgeHandle,
    /// The name of the end as a client.
    pub client_name: String,
    /// Names the cluster in errors.
    place: Arc<str>,
    /// Changes when the connection is lost.
    server: WatchReceiver<Option<ServerAddress>>,
    network: Arc<PinnableNetwork>,
}

impl End {
    /// Connects to the end `name` in this server's cluster.
    pub async fn local(name: &Name, network: Arc<dyn Network>) -> Result<Self, BridgeWait> {
        let settings =
            ClientSettings { heartbeat_timeout: LOCAL_HEARTBEAT_TIMEOUT, ..ClientSettings::new(["this server"]) };
        Self::connect(name, "this cluster".into(), settings, network).await
    }

    /// Connects to a remote, whose end `name` need not exist yet.
    pub async fn remote(name: &Name, remote: &Remote, network: Arc<dyn Network>) -> Result<Self, BridgeWait> {
        let credentials = read_secret(remote).await?.map(|secret| match &remote.user {
            Some(user) => Credentials::password(user, secret.expose()),
            None => Credentials::token(secret.expose()),
        });
        let settings = ClientSettings {
            credentials,
            namespace: remote.namespace.clone(),
            tls: remote.tls.clone(),
            allow_plaintext_credentials: remote.allows_plaintext_credentials,
            connect_timeout: REMOTE_CONNECT_TIMEOUT,
            heartbeat_timeout: REMOTE_HEARTBEAT_TIMEOUT,
            ..ClientSettings::new(&remote.addresses)
        };
        Self::connect(name, format!("the remote {}", remote.name).into(), settings, network).await
    }

    async fn connect(
        name: &Name,
        place: Arc<str>,
        mut settings: ClientSettings,
        network: Arc<dyn Network>,
    ) -> Result<Self, BridgeWait> {
        settings.agent = format!("{} (bridge {name})", settings.agent);
        settings.discovers_servers = false;
        let network = Arc::new(PinnableNetwork { inner: network, is_pinned: AtomicBool::new(false) });
        let started = Client::start(settings, Host { network: network.clone(), disk: None, object_store: None }).await;
        let client = started.map_err(|error| wait_for(&place, &error))?;
        let handle = client.bridge(name);
        Ok(Self { server: client.server(), client, handle, client_name: format!("{END_PREFIX}{name}"), place, network })
    }

    /// Takes the current connection as the only one. Call it once a request has succeeded, and before reading the end's state: a server that
    /// has no leader sends the client on.
    pub fn pin_connection(&mut self) {
        self.network.is_pinned.store(true, Ordering::Relaxed);
        drop(self.server.borrow_and_update());
    }

    /// Resolves when the [pinned](Self::pin_connection) connection is lost. The cluster may have been rolled back by the time of the
    /// next, so the ends must be compared again.
    pub async fn lost(mut self) -> BridgeWait {
        if self.server.borrow_watched().is_some() {
            _ = self.server.changed().await;
        }
        BridgeWait::new(BridgeWaitReason::Unreachable, format_args!("the connection to {} was lost", self.place))
    }

    pub async fn change(&self, change: BridgeChange) -> Result<Outcome, BridgeWait> {
        self.handle.change(change).await.map_err(|error| self.wait(error))
    }

    pub async fn info(&self) -> Result<BridgeInfo, BridgeWait> {
        self.handle.info().await.map_err(|error| self.wait(error))
    }

    pub async fn info_if_exists(&self) -> Result<Option<BridgeInfo>, BridgeWait> {
        match self.handle.info().await {
            Err(Error::Rejected(ErrorCode::NoSuchBridge)) => Ok(None),
            info => info.map(Some).map_err(|error| self.wait(error)),
        }
    }

    /// Resolves once a source end has no messages `left`.
    pub async fn drained(&self, left: fn(SourceStatus) -> u64) -> Result<(), BridgeWait> {
        loop {
            runtime::sleep(DRAIN_POLL_INTERVAL).await;
            if self.info().await?.source.is_none_or(|source| left(source) == 0) {
                return Ok(());
            }
        }
    }

    /// The wait that an error of this end's client causes.
    pub fn wait(&self, error: impl Into<Error>) -> BridgeWait {
        wait_for(&self.place, &error.into())
    }

    /// Converts an error from writing to the dead-letter queue into the status that says why the bridge is waiting.
    pub fn wait_for_dead_letters(&self, error: &Error) -> BridgeWait {
        wait_for(&format!("the dead-letter queue of {} at {}", self.client_name, self.place), error)
    }

    pub fn place(&self) -> &Arc<str> {
        &self.place
    }
}

pub(super) fn wait_for(place: &str, error: &Error) -> BridgeWait {
    use BridgeWaitReason::{Configuration, Conflict, Full, Login, Missing, Permission, Quota, Unreachable};
    let reason = match error {
        Error::Unauthenticated { .. } | Error::Tls { .. } | Error::TlsRequired { .. } => Login,
        Error::InvalidTls(_) | Error::PlaintextCredentials { .. } | Error::EmptyCredential(_) => Configuration,
        Error::Fenced { .. } => Conflict,
        Error::RegistrationEnded { .. } => Missing,
        Error::Send(SendError::PermissionDenied { .. }) => Permission,
        Error::Send(SendError::Rejected(rejection)) => match rejection {
            SendRejection::PositionMismatch => Conflict,
            SendRejection::NoSuchQueue => Missing,
            SendRejection::QueueFull | SendRejection::SubscriberFull => Full,
            _ => Quota,
        },
        Error::Rejected(code) => match code {
            ErrorCode::Unauthenticated(_) => Login,
            ErrorCode::PermissionDenied { .. } | ErrorCode::PermissionsChanged | ErrorCode::NotOwner => Permission,
            ErrorCode::NotFound { .. } | ErrorCode::NoSuchBridge | ErrorCode::NotRegistered => Missing,
            ErrorCode::NotRetained | ErrorCode::LogReplaced | ErrorCode::NoSuchQueue => Missing,
            ErrorCode::Version { .. } | ErrorCode::FeatureLevel { .. } | ErrorCode::InvalidSetting(_) => Configuration,
            ErrorCode::DiskFull => Full,
            ErrorCode::QuotaExceeded(_) | ErrorCode::ShareExceeded(_) => Quota,
            ErrorCode::TooManyClients { .. } | ErrorCode::TooManyProducers { .. } => Quota,
            _ => Unreachable,
        },
        _ => Unreachable,
    };
    match error {
        // These have the paths of the operator's files.
        Error::InvalidTls(_) => {
            tracing::warn!(%error, "cannot use the TLS files of {place}");
            BridgeWait::new(
                reason,
                format_args!("the leader cannot use the TLS files of {place}; its log has the details"),
            )
        }
        _ => BridgeWait::new(reason, format_args!("{place}: {error}")),
    }
}

/// Converts a delivery that has arrived at `now`. The result keeps no means to ack it.
pub(super) fn received(delivery: &mut Delivery, now: Instant) -> Received {
    Received {
        offset: delivery.offset.0,
        topic: delivery.topic.take(),
        from: Some(delivery.from.clone()),
        headers: std::mem::take(&mut delivery.headers),
        payload: std::mem::take(&mut delivery.payload),
        priority: delivery.priority,
        timestamp: delivery.timestamp.into(),
        expires_at: delivery.ttl.and_then(|ttl| now.checked_add(ttl)),
        is_new: false,
        is_cleared: delivery.history.as_ref().is_some_and(|history| history.is_cleared),
        defect: None,
        delivery: None,
    }
}
