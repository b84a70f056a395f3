//! The client's handle.

use std::sync::Arc;
use std::time::Duration;

use rand::Rng;

use super::session::{Answer, Look, Operation, Session};
use super::shared::{Asking, Handle, Shared};
use super::{ClientSettings, Error, Inbox, Registration, SendStream, driver};
use restante_proto::client::{ClientRow, Status, StatusDetail};
use restante_proto::limits;
use restante_proto::{Name, Refusal, ServerAddress};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Host, RealNetwork, WatchReceiver, watch};

/// A client: one connection to the cluster, which moves by itself to a live server. Cloning shares it.
///
/// One is enough for a program, whatever it does at a time: it has as many names, streams and inboxes as you like.
///
/// When its last handle (client, send stream or inbox) is dropped it closes as [`Client::close`] does, in the
/// background. A program that ends right after that ends this, too, and what it sent last may never have left: it has to call
/// [`Client::close`] and wait.
///
/// ```no_run
/// # use restante_client::{Client, Error}; use restante_proto::Name;
/// # async fn example() -> Result<(), Error> {
/// let client = Client::connect(["127.0.0.1:8080", "127.0.0.1:8081"]).await?;
/// let (alice, bob) = (Name::new("alice")?, Name::new("bob")?);
/// client.ensure_registered(&alice).await?;
/// client.ensure_registered(&bob).await?;
/// let mut inbox = client.listen(&bob, 100).await?;
/// let stream = client.open_stream(&alice).await?;
/// let receipt = stream.send(&bob, "hello").await?; // it is on its way
/// println!("accepted at position {}", receipt.await.expect("bob is registered").position);
/// while let Some(delivery) = inbox.next().await {
///     let delivery = delivery?;
///     println!("{} says {:?}", delivery.from, delivery.body);
///     inbox.acknowledge(delivery.position);
/// }
/// # Ok(())
/// # }
/// ```
pub struct Client {
    pub(super) handle: Arc<Handle>,
    server: WatchReceiver<Option<ServerAddress>>,
    timeout: Duration,
    close_timeout: Duration,
}

impl Clone for Client {
    fn clone(&self) -> Self {
        Self { handle: Arc::clone(&self.handle), server: self.server.clone(), ..*self }
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

/// How many clients are asked for at once.
const WHO_PAGE: u32 = 1000;

impl Client {
    /// Connects to the cluster of which these are some servers (`host:port`), with the default settings.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if none answers within ten seconds. One that has no leader yet does answer: what is asked next then
    /// waits for one as long.
    pub async fn connect(servers: impl IntoIterator<Item = impl Into<String>>) -> Result<Client, Error> {
        Self::connect_with(ClientSettings::new(servers)).await
    }

    /// Connects with these settings, over the machine's network. Compiled once, with this library.
    ///
    /// # Errors
    /// As [`Client::start`].
    pub fn connect_with(settings: ClientSettings) -> BoxFuture<'static, Result<Client, Error>> {
        Box::pin(Self::start(settings, Host { network: Arc::new(RealNetwork), disk: None }))
    }
}

impl Client {
    /// Connects with these settings.
    ///
    /// # Errors
    /// [`Error::NoServers`]; [`Error::Unreachable`] if none answers within the settings' `timeout`;
    /// [`Error::NoSuchHome`]; [`Error::WrongCluster`].
    pub async fn start(settings: ClientSettings, host: Host) -> Result<Self, Error> {
        if settings.servers.is_empty() {
            return Err(Error::NoServers);
        }
        let settings = settings.bounded();
        let mut seed = [0; 32];
        runtime::rng().fill_bytes(&mut seed);
        let (timeout, close_timeout) = (settings.timeout, settings.close_timeout);
        let shared = Arc::new(Shared::new(Session::new(settings, seed), runtime::now));
        let (sender, server) = watch(None);
        drop(runtime::spawn(driver::drive(Arc::clone(&shared), host, sender)));
        let client = Self { handle: Arc::new(Handle(shared)), server, timeout, close_timeout };
        client.ask(Session::start).await?;
        Ok(client)
    }

    /// For how long a request is waited for.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(super) fn ask(&self, work: impl FnOnce(&mut Session, Duration, usize)) -> Asking {
        self.handle.0.request(|session, now, token| work(session, now, token))
    }

    /// Registers a name, which stays so until it is deregistered, whether its program runs or not. A lost reply is asked for
    /// again under the same nonce, so it is no takeover.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`restante_proto::Refusal::AlreadyRegistered`] if the name is taken; no answer in time.
    pub async fn register(&self, name: &Name) -> Result<Registration, Error> {
        match self.ask(|session, now, token| session.register(now, name, token)).await? {
            Answer::Registered(registration) => Ok(registration),
            other => unexpected(&other),
        }
    }

    /// Registers a name unless it is registered already. This is what a program begins with that is started again and again.
    ///
    /// # Errors
    /// [`Error::Refused`] for another reason; no answer in time.
    pub async fn ensure_registered(&self, name: &Name) -> Result<(), Error> {
        match self.register(name).await {
            Ok(_) | Err(Error::Refused(Refusal::AlreadyRegistered { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Ends whichever registration holds the name: what waits for it is dropped.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`restante_proto::Refusal::NotRegistered`]; no answer in time. What is on its way then ends that
    /// registration and no newer one; asked again, it ends whichever holds the name by then.
    pub async fn deregister(&self, name: &Name) -> Result<(), Error> {
        let asking = async {
            let found = self.ask(|session, now, token| session.look(now, Look::Inbox(name.clone()), token)).await?;
            let Answer::Inbox { registration, .. } = found else { return unexpected(&found) };
            self.ask(|session, now, token| session.deregister(now, name, Some(registration), token)).await.map(drop)
        };
        let late = |_| Err(self.handle.0.with(|state, _| state.session.impatience_with("deregistering")));
        runtime::timeout(self.timeout, asking).await.unwrap_or_else(late)
    }

    /// Ends that registration, and no newer one of the same name.
    ///
    /// # Errors
    /// [`Error::Refused`] if it has ended already; no answer in time.
    pub async fn deregister_exactly(&self, registration: &Registration) -> Result<(), Error> {
        let Registration { name, id, .. } = registration;
        self.ask(|session, now, token| session.deregister(now, name, Some(*id), token)).await.map(drop)
    }

    /// Opens a send stream of that name: messages sent through it arrive in the order sent. Open one and keep it: opening
    /// takes as long as a message.
    ///
    /// # Errors
    /// [`Error::Refused`] if the name is not registered or has too many streams open; no answer in time.
    pub async fn open_stream(&self, name: &Name) -> Result<SendStream, Error> {
        match self.ask(|session, now, token| session.open_stream(now, name, token)).await? {
            Answer::StreamOpened(key) => Ok(SendStream::new(self.clone(), name.clone(), key)),
            other => unexpected(&other),
        }
    }

    /// Becomes the reader of an inbox, in place of one that may be there. At most `window` deliveries are held
    /// unacknowledged at a time. All of them may be in memory here: for large messages it should be small.
    ///
    /// # Errors
    /// [`Error::Refused`] if the name is not registered; [`Error::BadWindow`]; no answer in time.
    pub async fn listen(&self, name: &Name, window: u32) -> Result<Inbox, Error> {
        if window == 0 || window > limits::READER_WINDOW_MAX {
            return Err(Error::BadWindow { asked: window });
        }
        match self.ask(|session, now, token| session.attach(now, name, window, token)).await? {
            Answer::Listening(key) => Ok(Inbox::new(self.clone(), name.clone(), key)),
            other => unexpected(&other),
        }
    }

    /// All registered clients, names ascending, as they are when this is asked.
    ///
    /// # Errors
    /// No answer in time.
    pub async fn who(&self) -> Result<Vec<ClientRow>, Error> {
        let mut all: Vec<ClientRow> = Vec::new();
        loop {
            let after = all.last().map(|row| row.name.clone());
            match self.ask(|session, now, token| session.who(now, after, WHO_PAGE, token)).await? {
                Answer::Who { clients, more } => {
                    // A page that does not go on would never end.
                    let more = more && !clients.is_empty();
                    all.extend(clients);
                    if !more {
                        return Ok(all);
                    }
                }
                other => return unexpected(&other),
            }
        }
    }

    /// The cluster as the server at hand sees it.
    ///
    /// # Errors
    /// No answer in time.
    pub async fn status(&self) -> Result<Status, Error> {
        self.status_with(StatusDetail::default()).await
    }

    /// [`Client::status`] with what takes time to find out.
    ///
    /// # Errors
    /// No answer in time.
    pub async fn status_with(&self, detail: StatusDetail) -> Result<Status, Error> {
        match self.ask(|session, now, token| session.status(now, detail, token)).await? {
            Answer::Status(status) => Ok(*status),
            other => unexpected(&other),
        }
    }

    /// Lets a server belong to the cluster from now on. Started with an empty disk and a list of servers that names
    /// members, it is then taken in, and votes once it has caught up; [`Client::status`] shows how far it is. Adding it
    /// again changes nothing.
    ///
    /// # Errors
    /// [`Error::Refused`], e.g. with [`restante_proto::Refusal::ServerElsewhere`]; no answer in time.
    pub async fn add_server(&self, name: &Name, address: impl Into<String>) -> Result<(), Error> {
        self.operate(Operation::Add(ServerAddress { name: name.clone(), address: address.into() })).await
    }

    /// Lets a server belong to the cluster no more. When this returns well, it has no vote any more and may be switched
    /// off; it ends by itself, and its data is kept. Removing it again changes nothing.
    ///
    /// # Errors
    /// [`Error::Refused`], e.g. with [`restante_proto::Refusal::WouldLoseQuorum`]; no answer in time.
    pub async fn remove_server(&self, name: &Name) -> Result<(), Error> {
        self.operate(Operation::Remove { server: name.clone(), force: false }).await
    }

    /// [`Client::remove_server`] even if too few of the others can be reached: then nothing may be accepted or delivered
    /// until enough of them are back. The server is off the list when this returns; its vote is taken once those that
    /// are up are a majority of what is left.
    ///
    /// # Errors
    /// The same, apart from that refusal.
    pub async fn remove_server_by_force(&self, name: &Name) -> Result<(), Error> {
        self.operate(Operation::Remove { server: name.clone(), force: true }).await
    }

    /// Lets that server lead. Asking again changes nothing.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`restante_proto::Refusal::NoSuchServer`] or [`restante_proto::Refusal::CannotLead`]; no answer
    /// in time.
    pub async fn transfer_leadership(&self, name: &Name) -> Result<(), Error> {
        self.operate(Operation::Transfer(name.clone())).await
    }

    /// Drains a server: when this returns well it does not lead, and sends its clients elsewhere. It stays a member with
    /// a vote, so that it may be stopped without anybody noticing, and stays drained until [`Client::undrain_server`],
    /// also when it is started again. Asking again changes nothing.
    ///
    /// # Errors
    /// [`Error::Refused`], e.g. with [`restante_proto::Refusal::NobodyElseServes`]; no answer in time.
    pub async fn drain_server(&self, name: &Name) -> Result<(), Error> {
        self.operate(Operation::Drain { server: name.clone(), drained: true }).await
    }

    /// Lets a server that was drained serve and lead again. Asking again changes nothing.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`restante_proto::Refusal::NoSuchServer`]; no answer in time.
    pub async fn undrain_server(&self, name: &Name) -> Result<(), Error> {
        self.operate(Operation::Drain { server: name.clone(), drained: false }).await
    }

    async fn operate(&self, operation: Operation) -> Result<(), Error> {
        self.ask(|session, now, token| session.operate(now, operation, token)).await.map(drop)
    }

    /// The server that the client is attached to at any time: `None` while it moves, or finds none.
    ///
    /// ```no_run
    /// # use restante_client::Client; use restante_runtime::Watched as _;
    /// # async fn example(client: Client) {
    /// let mut server = client.server();
    /// while server.changed().await.is_ok() {
    ///     match &*server.borrow_watched() {
    ///         Some(server) => println!("at {}", server.name),
    ///         None => println!("cut off"),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn server(&self) -> WatchReceiver<Option<ServerAddress>> {
        self.server.clone()
    }

    /// Closes the client, also for its streams and inboxes: waits for receipts that are on their way, makes
    /// acknowledgements durable and detaches its readers, for as long as the settings' `close_timeout` at most. What has no
    /// receipt by then may be lost: whoever has to know waits for the receipts before, or for [`SendStream::close`].
    pub async fn close(self) {
        use openraft_rt::watch::WatchReceiver as _;
        self.handle.0.ask(|state, now| state.session.close(now));
        let mut server = self.server.clone();
        // The driver's end of the channel is dropped when it has said Goodbye. The session bounds that; this bound
        // only guards against a driver that is gone.
        let bound = self.close_timeout + Duration::from_secs(1);
        let _ = runtime::timeout(bound, async { while server.changed().await.is_ok() {} }).await;
    }

    /// Gives a request that the session puts no end to the settings' patience.
    pub(super) async fn patiently(&self, asking: Asking, what: &'static str) -> Result<(), Error> {
        match runtime::timeout(self.timeout, asking).await {
            Ok(answer) => answer.map(drop),
            Err(_) => Err(self.handle.0.with(|state, _| state.session.impatience_with(what))),
        }
    }
}

/// The session answers each request in kind.
pub(super) fn unexpected<T>(answer: &Answer) -> T {
    unreachable!("an answer of another kind: {answer:?}")
}
