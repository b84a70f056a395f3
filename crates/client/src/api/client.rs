//! The [`Client`] handle.

use std::sync::Arc;
use std::time::Duration;

use rand::Rng;

use super::manage::mismatch;
use crate::connection::dialer::Dialer;
use crate::connection::driver;
use crate::connection::shared::{Handle, ResponseFuture, Shared};
use crate::error::Error;
use crate::message::Registration;
use crate::session::{ClientSession, Response};
use crate::settings::ClientSettings;
use restante_proto::messaging::internal::is_reply_name;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{Answer, Query};
use restante_proto::wire::client::ClientInfo;
use restante_proto::{ErrorCode, Name, ServerAddress};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Host, RealNetwork, WatchReceiver, watch};

/// A connection to a cluster that fails over between servers automatically. Clones share the connection.
///
/// One client can serve a whole program: it supports any number of names, producers and consumers.
///
/// Dropping the last handle (client, producer or consumer) closes the connection in the background. If the program
/// exits right afterwards, its last sends may never be written, so await [`Client::close`] first.
///
/// ```no_run
/// # use restante_client::Client;
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = Client::connect(["127.0.0.1:8080", "127.0.0.1:8081"]).await?;
/// client.ensure_registered("alice").await?;
/// client.ensure_registered("bob").await?;
///
/// let producer = client.open_producer("alice").await?;
/// let ack = producer.send("bob", "hello").await?; // queued for sending
/// println!("durable at offset {}", ack.await?.offset);
///
/// let mut consumer = client.consume("bob", 100).await?;
/// while let Some(message) = consumer.next().await {
///     let message = message?;
///     println!("{} says {:?}", message.from, message.payload);
///     message.ack();
/// }
/// # Ok(())
/// # }
/// ```
///
/// A client name is 1 to 255 bytes of UTF-8 without control characters, and a topic name is
/// [a list of levels](restante_proto::messaging::topic). Methods return [`Error::InvalidName`] for anything else.
/// Where the documentation says that a method fails with "a timeout", the error is [`Error::TimedOut`] if a server is
/// connected and [`Error::Unreachable`] otherwise.
#[derive(Clone)]
pub struct Client {
    pub(super) handle: Arc<Handle>,
    server: WatchReceiver<Option<ServerAddress>>,
    timeout: Duration,
    close_timeout: Duration,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

/// Number of clients fetched per request.
const CLIENTS_PAGE_SIZE: u32 = 1000;

impl Client {
    /// Connects with default settings, given the `host:port` of one or more servers.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no server responds within 10 seconds. Connecting succeeds even if the cluster has no
    /// leader yet; the next request then waits for one.
    pub async fn connect(servers: impl IntoIterator<Item = impl Into<String>>) -> Result<Client, Error> {
        Self::connect_with(ClientSettings::new(servers)).await
    }

    /// Connects over TCP with the given settings.
    ///
    /// # Errors
    /// The same as [`Client::start`].
    pub fn connect_with(mut settings: ClientSettings) -> BoxFuture<'static, Result<Client, Error>> {
        let label = &mut settings.consumer_label;
        label.host = label.host.take().or_else(|| RealNetwork::host_name().filter(|host| Name::check(host).is_ok()));
        label.pid.get_or_insert_with(std::process::id);
        Box::pin(Self::start(settings, Host { network: Arc::new(RealNetwork), disk: None, object_store: None }))
    }

    /// Connects through the network of `host`, which may be simulated. So it adds nothing about this process to
    /// [`ClientSettings::consumer_label`].
    ///
    /// # Errors
    /// [`Error::NoServers`], [`Error::NoSuchServer`], [`Error::WrongCluster`], [`Error::Unauthenticated`],
    /// [`Error::InvalidTls`], [`Error::Tls`], [`Error::TlsRequired`],
    /// [`Error::PlaintextCredentials`], [`Error::Rejected`] if the namespace does not exist, or
    /// [`Error::Unreachable`] if no server responds within [`ClientSettings::timeout`].
    pub async fn start(settings: ClientSettings, host: Host) -> Result<Self, Error> {
        if settings.servers.is_empty() {
            return Err(Error::NoServers);
        }
        let settings = settings.bounded();
        let mut seed = [0; 32];
        runtime::rng().fill_bytes(&mut seed);
        let timeout = settings.timeout;
        let close_timeout = settings.close_timeout;
        let dialer = Dialer::new(&settings, host.network)?;
        let shared = Arc::new(Shared::new(ClientSession::new(settings, seed), runtime::now));
        let (sender, server) = watch(None);
        drop(runtime::spawn(driver::drive(Arc::clone(&shared), dialer, sender)));
        let client = Self { handle: Arc::new(Handle(shared)), server, timeout, close_timeout };
        client.request(ClientSession::start).await?;
        Ok(client)
    }

    /// The request timeout.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Waits for `work`, or returns `None` after the request timeout and its extensions.
    pub(super) async fn within_timeout<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        let mut wait = self.timeout;
        let mut deadline = None;
        loop {
            if let Ok(output) = runtime::timeout(wait, work.as_mut()).await {
                return Some(output);
            }
            wait = self.handle.0.with(|state, now| {
                state.session.extender(now, self.timeout)(*deadline.get_or_insert(now)).saturating_sub(now)
            });
            if wait.is_zero() {
                return None;
            }
        }
    }

    pub(super) fn request(&self, work: impl FnOnce(&mut ClientSession, Duration, usize)) -> ResponseFuture {
        self.handle.0.request(|session, now, token| work(session, now, token))
    }

    /// Registers a name and creates its inbox. The registration lasts until it is deregistered, even while no program
    /// is connected. Retries after a lost reply reuse the request id, so they are idempotent.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `AlreadyRegistered` if the name is taken, or a timeout.
    pub async fn register(&self, name: &str) -> Result<Registration, Error> {
        if is_reply_name(name) {
            return Err(ErrorCode::ReservedName.into());
        }
        self.register_any(&Name::new(name)?).await
    }

    /// Registers a client or a reply inbox.
    pub(super) async fn register_any(&self, name: &Name) -> Result<Registration, Error> {
        match self.request(|session, now, token| session.register(now, name, token)).await? {
            Response::Registered(registration) => Ok(registration),
            other => unexpected(&other),
        }
    }

    /// Registers a name unless it is already registered. Call this at program start.
    ///
    /// # Errors
    /// [`Error::Rejected`] for any other reason, or a timeout.
    pub async fn ensure_registered(&self, name: &str) -> Result<(), Error> {
        match self.register(name).await {
            Ok(_) | Err(Error::Rejected(ErrorCode::AlreadyRegistered { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Ends the current registration of `name` and discards its inbox.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NotRegistered`, or a timeout. A request that timed out can only end the registration
    /// it looked up, never a newer one; calling this method again targets whichever registration holds the name by
    /// then.
    pub async fn deregister(&self, name: &str) -> Result<(), Error> {
        let name = Name::new(name)?;
        let response = async {
            let registration = self.inbox_info(&name).await?.registration;
            self.operate(Operation::Deregister { name: name.clone(), registration: Some(registration) }).await.map(drop)
        };
        let timed_out = |_| Err(self.handle.0.with(|state, _| state.session.timeout_error_for("deregistering")));
        runtime::timeout(self.timeout, response).await.unwrap_or_else(timed_out)
    }

    /// Ends this specific registration, never a newer one with the same name, and discards its inbox. It also succeeds if
    /// the registration has already ended, so it is safe to repeat.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the user may not manage that client, or a timeout.
    pub async fn deregister_exactly(&self, registration: &Registration) -> Result<(), Error> {
        let Registration { name, id, .. } = registration;
        self.operate(Operation::Deregister { name: name.clone(), registration: Some(*id) }).await.map(drop)
    }

    /// Lists all registered clients, sorted by name.
    ///
    /// # Errors
    /// A timeout.
    pub async fn clients(&self) -> Result<Vec<ClientInfo>, Error> {
        let query = |last: Option<&ClientInfo>| Query::Clients {
            after: last.map(|last| last.name.clone()),
            limit: CLIENTS_PAGE_SIZE,
        };
        self.list(query, |answer| match answer {
            Answer::Clients(page) => Ok(page),
            other => Err(mismatch(&other)),
        })
        .await
    }

    /// Watches which server the client is connected to. The value is `None` while it is disconnected.
    pub fn server(&self) -> WatchReceiver<Option<ServerAddress>> {
        self.server.clone()
    }

    /// Why the client is disconnected, as the address and the error of its last attempt. `None` while it is connected.
    pub fn disconnect_cause(&self) -> Option<String> {
        self.handle.0.with_lazy_time(|state, _| state.session.disconnect_cause().map(str::to_owned))
    }

    /// Closes the client with all its producers and consumers.
    ///
    /// Waits up to [`ClientSettings::close_timeout`] for outstanding publish acks, flushes acks and detaches consumers.
    /// Sends that are still unacked by then may be lost; to be certain, first await their publish acks or
    /// [`Producer::close`](crate::Producer::close).
    pub async fn close(self) {
        self.handle.0.with_and_notify(|state, now| state.session.close(now));
        let mut server = self.server.clone();
        // The driver drops its end of the channel after sending `Goodbye`. The session enforces `close_timeout`; this
        // longer timeout only guards against a stuck driver.
        let bound = self.close_timeout + Duration::from_secs(1);
        let _ = runtime::timeout(bound, async { while server.changed().await.is_ok() {} }).await;
    }

    /// Applies the request timeout to a request for which the session sets no deadline.
    pub(super) async fn with_timeout(&self, response: ResponseFuture, operation: &'static str) -> Result<(), Error> {
        match runtime::timeout(self.timeout, response).await {
            Ok(response) => response.map(drop),
            Err(_) => Err(self.handle.0.with(|state, _| state.session.timeout_error_for(operation))),
        }
    }
}

/// Panics on a response of the wrong kind, which the session never produces.
pub(super) fn unexpected<T>(response: &Response) -> T {
    unreachable!("response does not match the request: {response:?}")
}
