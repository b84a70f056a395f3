//! Registering, finding and reassigning clients.

use restante_proto::messaging::internal::{ANONYMOUS, is_reply_name};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::wire::client::ClientInfo;
use restante_proto::wire::peer::LeaderRequest;
use restante_proto::{ErrorCode, Name, RegistrationId, ServerAddress};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::RegistrationView;

use crate::api::security::access::Request;
use crate::api::session::RequestSession;
use crate::cluster::leader::ask_leader;
use crate::request_error::RequestError;

/// Attempts for an operation that conflicts with concurrent changes.
const MAX_ATTEMPTS: u32 = 8;

/// How a client identifies a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerSelector {
    /// By port. If several match, this server is preferred, then the first by name.
    Port(u16),
    /// By name.
    Server(Name),
}

/// The result of [`RequestSession::check_and_move`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveOutcome {
    /// The client was assigned to this server.
    To(ServerAddress),
    /// The client's assigned server is up, so nothing changed.
    ServerUp,
}

impl RequestSession {
    /// Registers `name` if necessary, and returns the client and whether it was created. An existing client keeps its
    /// assigned server unless another is given.
    pub async fn ensure_registered(
        &self,
        name: &Name,
        assigned_server: Option<&Name>,
    ) -> Result<(ClientInfo, bool), RequestError> {
        self.authorize(Request::ManageClient(name)).await?;
        check_not_reserved(name)?;
        let at = match assigned_server {
            Some(assigned_server) => self.resolve_server(&ServerSelector::Server(assigned_server.clone())).await?.name,
            None => self.node.replica.me.name.clone(),
        };
        for _ in 0..MAX_ATTEMPTS {
            // A lookup could fail although the registration has taken effect, and a new client has nothing to look up.
            if let Some(registration) = self.register_at(name, &at, assigned_server.is_some()).await? {
                let name = name.clone();
                let last_seen = self.state().time();
                let online = Default::default();
                let backlog = Default::default();
                let backlog_bytes = Default::default();
                let producers = Default::default();
                let client =
                    ClientInfo { name, registration, server: at, online, last_seen, backlog, backlog_bytes, producers };
                return Ok((client, true));
            }
            match self.client(name).await {
                // The client was deregistered in between.
                Err(RequestError::Rejected(ErrorCode::NotRegistered)) => runtime::probe(Probe::RegistrationRaced),
                client => return Ok((client.map_err(RequestError::after_partial_success)?, false)),
            }
        }
        Err(RequestError::Busy)
    }

    /// Deregisters a client, closing its producers and dropping its backlog.
    pub async fn deregister(&self, name: &Name, registration: Option<RegistrationId>) -> Result<(), RequestError> {
        // Always name the registration: a delayed command with only the name could remove a newer registration.
        let current = self.registration(Request::ManageClient(name), name).await?.registration;
        if registration.is_some_and(|expected| expected != current) {
            return Err(RequestError::Rejected(ErrorCode::RegistrationEnded));
        }
        self.operate(Operation::Deregister { name: name.clone(), registration: Some(current) }).await.map(drop)
    }

    /// Looks up a client.
    pub async fn client(&self, name: &Name) -> Result<ClientInfo, RequestError> {
        self.read_barrier(Request::DescribeClient(name)).await?;
        self.state().client(self.namespace(), name).ok_or(RequestError::Rejected(ErrorCode::NotRegistered))
    }

    /// Registers `name` on the selected server, or reassigns it there if it is already registered.
    pub async fn register(&self, name: &Name, assigned: &ServerSelector) -> Result<ServerAddress, RequestError> {
        self.authorize(Request::ManageClient(name)).await?;
        check_not_reserved(name)?;
        let assigned = self.resolve_server(assigned).await?;
        self.register_at(name, &assigned.name, true).await.map(|_| assigned)
    }

    /// Returns the new registration, or `None` if the client existed. It is then assigned to `server` if `reassigns`.
    async fn register_at(
        &self,
        name: &Name,
        server: &Name,
        reassigns: bool,
    ) -> Result<Option<RegistrationId>, RequestError> {
        for _ in 0..MAX_ATTEMPTS {
            match self.operate(Operation::Register { name: name.clone(), server: server.clone() }).await {
                Ok(Outcome::Registered { registration }) => return Ok(Some(registration)),
                Ok(_) => return Err(RequestError::Unknown),
                Err(RequestError::Rejected(ErrorCode::AlreadyRegistered { .. })) if reassigns => {}
                Err(RequestError::Rejected(ErrorCode::AlreadyRegistered { .. })) => return Ok(None),
                Err(failure) => return Err(failure),
            }
            match self.assign_server(name, server, None).await {
                Ok(()) => return Ok(None),
                // The client was deregistered in between.
                Err(RequestError::Rejected(ErrorCode::NotRegistered)) => {}
                Err(failure) => return Err(failure),
            }
        }
        Err(RequestError::Busy)
    }

    /// Reassigns a client to `to` if its assigned server is down.
    pub async fn check_and_move(&self, name: &Name, to: &ServerSelector) -> Result<MoveOutcome, RequestError> {
        for _ in 0..MAX_ATTEMPTS {
            let assigned = self.registration(Request::ManageClient(name), name).await?.server;
            if !self.is_down(&assigned).await? {
                return Ok(MoveOutcome::ServerUp);
            }
            let to = self.resolve_server(to).await?;
            if to.name == assigned || self.is_down(&to.name).await? {
                return Err(RequestError::TargetDown(to.name));
            }
            match self.assign_server(name, &to.name, Some(&assigned)).await {
                Ok(()) => return Ok(MoveOutcome::To(to)),
                // A concurrent request reassigned the client first.
                Err(RequestError::Rejected(ErrorCode::ServerMismatch { .. })) => {}
                Err(failure) => return Err(failure),
            }
        }
        Err(RequestError::Busy)
    }

    pub(crate) async fn assign_server(
        &self,
        name: &Name,
        assigned: &Name,
        instead_of: Option<&Name>,
    ) -> Result<(), RequestError> {
        let name = name.clone();
        let server = assigned.clone();
        let instead_of = instead_of.cloned();
        self.operate(Operation::AssignServer { name, server, instead_of }).await.map(drop)
    }

    async fn is_down(&self, server: &Name) -> Result<bool, RequestError> {
        match ask_leader(&self.node.replica, LeaderRequest::IsDown { server: server.clone() }).await {
            Ok(()) => Ok(true),
            Err(ErrorCode::ServerIsUp) => Ok(false),
            Err(code) => Err(RequestError::Unavailable(code)),
        }
    }

    /// Resolves a selector to a listed server.
    pub(crate) async fn resolve_server(&self, selector: &ServerSelector) -> Result<ServerAddress, RequestError> {
        if let Some(server) = self.find_server(selector) {
            return Ok(server);
        }
        // The server may have been added by an entry that is not applied here yet.
        self.catch_up().await?;
        self.find_server(selector).ok_or(RequestError::Rejected(ErrorCode::NoSuchServer))
    }

    fn find_server(&self, selector: &ServerSelector) -> Option<ServerAddress> {
        let listed = {
            let state = self.state();
            let address = |(name, listed): (&Name, &restante_state::ServerEntry)| ServerAddress {
                name: name.clone(),
                address: listed.address.to_string(),
            };
            state.servers().map(address).collect::<Vec<_>>()
        };
        let selects = |server: &&ServerAddress| match selector {
            ServerSelector::Port(port) => server.address.rsplit_once(':').is_some_and(|(_, p)| p.parse() == Ok(*port)),
            ServerSelector::Server(name) => server.name == *name,
        };
        let mut selected = listed.iter().filter(selects);
        let first = selected.next()?;
        Some(selected.find(|server| server.name == self.node.replica.me.name).unwrap_or(first).clone())
    }

    /// Looks up the current registration of `name`, as a step of `request`.
    pub(crate) async fn registration(
        &self,
        request: Request<'_>,
        name: &Name,
    ) -> Result<RegistrationView, RequestError> {
        self.read_barrier(request).await?;
        self.state().registration(self.namespace(), name).ok_or(RequestError::Rejected(ErrorCode::NotRegistered))
    }
}

/// Rejects the names of internal objects, because a client with such a name would be invisible.
fn check_not_reserved(name: &Name) -> Result<(), RequestError> {
    if is_reply_name(name) || &**name == ANONYMOUS {
        Err(RequestError::Rejected(ErrorCode::ReservedName))
    } else {
        Ok(())
    }
}
