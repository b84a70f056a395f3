//! A Rust client that connects when it is first needed.

use std::sync::{Arc, Weak};

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use restante_client::{Client, ClientSettings, ServerAddress};
use restante_runtime::WatchReceiver;
use tokio::task::AbortHandle;

use crate::failure::Failure;

pub type ServerWatch = WatchReceiver<Option<ServerAddress>>;

pub struct Connection {
    settings: ClientSettings,
    state: Mutex<State>,
    /// Taken when the client connects or is closed.
    announcer: Mutex<Option<oneshot::Sender<ServerWatch>>>,
    announced: Shared<oneshot::Receiver<ServerWatch>>,
}

enum State {
    /// No attempt was made, or the last one has failed.
    Idle,
    Connecting(Shared<BoxFuture<'static, Result<Client, Failure>>>, AbortHandle),
    Connected(Client),
    Closed,
}

impl Connection {
    pub fn new(settings: ClientSettings) -> Arc<Self> {
        let (announcer, announced) = oneshot::channel();
        let state = Mutex::new(State::Idle);
        let announcer = Mutex::new(Some(announcer));
        Arc::new(Self { settings, state, announcer, announced: announced.shared() })
    }

    /// Returns the client, and connects if there is none. Concurrent callers share one attempt, which is a task of its
    /// own so that any of them may be cancelled.
    pub async fn client(self: Arc<Self>) -> Result<Client, Failure> {
        let attempt = match &mut *self.state.lock() {
            State::Connected(client) => return Ok(client.clone()),
            State::Closed => return Err(Failure::closed("client")),
            State::Connecting(attempt, _) => attempt.clone(),
            state @ State::Idle => {
                let task = tokio::spawn(connect(Arc::downgrade(&self), self.settings.clone()));
                let abort = task.abort_handle();
                let attempt =
                    task.map(|ended| ended.unwrap_or_else(|_| Err(Failure::closed("client")))).boxed().shared();
                *state = State::Connecting(attempt.clone(), abort);
                attempt
            }
        };
        attempt.await
    }

    /// The connected server, if there is one. It does not connect.
    pub fn server(&self) -> Option<ServerAddress> {
        match &*self.state.lock() {
            State::Connected(client) => client.server().borrow_watched().clone(),
            _ => None,
        }
    }

    /// Why a client that has connected before is disconnected now.
    pub fn disconnect_cause(&self) -> Option<String> {
        match &*self.state.lock() {
            State::Connected(client) => client.disconnect_cause(),
            _ => None,
        }
    }

    /// Resolves once the client has connected, or to `None` if it ends first. It neither connects nor keeps the client
    /// open.
    pub fn server_watch(&self) -> impl Future<Output = Option<ServerWatch>> + Send + use<> {
        self.announced.clone().map(Result::ok)
    }

    pub async fn close(self: Arc<Self>) {
        let client = match &mut *self.state.lock() {
            // The client stays, so that every caller waits until it has closed.
            State::Connected(client) => Some(client.clone()),
            state => {
                if let State::Connecting(_, attempt) = std::mem::replace(state, State::Closed) {
                    attempt.abort();
                }
                None
            }
        };
        self.announcer.lock().take();
        if let Some(client) = client {
            client.close().await;
        }
    }
}

async fn connect(connection: Weak<Connection>, settings: ClientSettings) -> Result<Client, Failure> {
    let timeout = settings.connect_timeout;
    let connected = Client::connect_with(settings).await;
    if let Ok(client) = &connected {
        // The client's task announces the server just after it has completed the connection.
        let mut server = client.server();
        if server.borrow_and_update().is_none() {
            let _ = restante_runtime::timeout(timeout, server.changed()).await;
        }
    }
    let connection = connection.upgrade().ok_or_else(|| Failure::closed("client"))?;
    let mut state = connection.state.lock();
    if matches!(*state, State::Closed) {
        return Err(Failure::closed("client"));
    }
    *state = State::Idle;
    let client = connected?;
    *state = State::Connected(client.clone());
    connection.announcer.lock().take().map(|announcer| announcer.send(client.server()));
    Ok(client)
}
