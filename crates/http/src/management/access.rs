//! Authenticates a request for a virtual host, and runs its queries and changes there.

use std::time::Duration;

use axum::http::request::Parts;
use restante_broker::{Caller, Presented};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query};
use restante_proto::routing::{RoutingAnswer, RoutingChange, RoutingOutcome, RoutingQuery};
use restante_proto::security::access::{AccessAnswer, AccessQuery, Identity};
use restante_proto::security::auth::{Credentials, DEFAULT_NAMESPACE};
use restante_proto::{Name, limits};

use super::error::ApiError;
use crate::auth::{self, AuthError};
use crate::transport::context::Context;
use crate::v1::problem::Problem;

/// The size of the pages in which listings are read.
pub(super) const PAGE_SIZE: u32 = limits::QUERY_RESULTS_MAX as u32;

pub(super) fn unexpected_answer() -> ApiError {
    Problem::unexpected_answer().into()
}

/// A caller in one namespace.
#[derive(Clone)]
pub(super) struct Host {
    /// The namespace's name as a virtual host.
    pub name: String,
    pub caller: Caller,
}

/// The namespaces that a request concerns.
pub(super) struct Access {
    /// The virtual host in the path, or else the caller's namespace.
    pub own: Host,
    /// The credentials for the other namespaces, unless the path names a virtual host.
    presented: Option<Presented>,
}

fn virtual_host_of(namespace: &Name) -> String {
    if namespace.as_str() == DEFAULT_NAMESPACE { "/".to_owned() } else { namespace.to_string() }
}

impl Access {
    /// Logs in as an AMQP client does: `/` is the user's namespace, a user is looked up in the virtual host first, and a password
    /// may be a token.
    pub async fn authenticate(head: &mut Parts, virtual_host: Option<&str>) -> Result<Self, ApiError> {
        let mut presented = auth::present(head, false).map_err(|error| Problem::from(AuthError::from(error)))?;
        if let Some(Credentials::Password { password, .. }) = presented
            .credentials
            .take_if(|credentials| matches!(credentials, Credentials::Password { password, .. } if password.is_token()))
        {
            presented.credentials = Some(Credentials::Token(password));
        }
        if let Some(name) = virtual_host.map(|it| it.strip_prefix('/').unwrap_or(it)).filter(|it| !it.is_empty()) {
            presented.namespace = Some(Name::new(name)?);
        }
        let context = Context::of(head);
        let refused = |error| Problem::from(AuthError::Broker(error));
        let caller = context.broker.authenticate_in_namespace(presented.clone()).await.map_err(refused)?;
        context.link.admit(&caller).map_err(refused)?;
        let mut own = Host { name: virtual_host.unwrap_or_default().to_owned(), caller };
        if virtual_host.is_none() {
            own.name = virtual_host_of(&own.identity().await?.namespace);
        }
        Ok(Self { own, presented: virtual_host.is_none().then_some(presented) })
    }

    /// The virtual host in the path, or else all that the caller can act in.
    pub async fn hosts(&self) -> Result<Vec<Host>, ApiError> {
        let Some(presented) = &self.presented else { return Ok(vec![self.own.clone()]) };
        let identity = self.own.identity().await?;
        if !identity.administers_cluster {
            return Ok(vec![self.own.clone()]);
        }
        // The name that was presented may stand for an imported user.
        let mut presented = presented.clone();
        if let (Some(Credentials::Password { user, .. }), Some(name)) = (&mut presented.credentials, &identity.user) {
            *user = name.to_string();
        }
        let mut hosts = Vec::new();
        let mut after = None;
        loop {
            let query = Query::Access(AccessQuery::Namespaces { after: after.take(), limit: PAGE_SIZE });
            let Answer::Access(AccessAnswer::Namespaces(page)) = self.own.ask(query).await? else {
                return Err(unexpected_answer());
            };
            for namespace in page.items {
                let presented = Presented { namespace: Some(namespace.name.clone()), ..presented.clone() };
                let caller = self.own.caller.broker().authenticate(presented).await?;
                hosts.push(Host { name: virtual_host_of(&namespace.name), caller });
                after = Some(namespace.name);
            }
            if !page.more {
                return Ok(hosts);
            }
        }
    }
}

impl Host {
    /// Runs a linearizable query.
    pub async fn ask(&self, query: Query) -> Result<Answer, ApiError> {
        Ok(self.caller.connect()?.query(&query, Duration::ZERO).await?.answer)
    }

    /// Runs a query on this server's state. After [`Self::ask`], that is at least as new.
    pub async fn ask_locally(&self, query: Query) -> Result<Answer, ApiError> {
        Ok(self.caller.connect()?.query_local(&query).await?.answer)
    }

    pub async fn ask_routing(&self, query: RoutingQuery) -> Result<RoutingAnswer, ApiError> {
        match self.ask(Query::Routing(Box::new(query))).await? {
            Answer::Routing(answer) => Ok(*answer),
            _ => Err(unexpected_answer()),
        }
    }

    pub async fn identity(&self) -> Result<Identity, ApiError> {
        match self.ask_locally(Query::Access(AccessQuery::Identity)).await? {
            Answer::Access(AccessAnswer::Identity(identity)) => Ok(identity),
            _ => Err(unexpected_answer()),
        }
    }

    /// Makes a change, and returns whether its subject existed before.
    pub async fn change(&self, change: RoutingChange) -> Result<bool, ApiError> {
        let operation = Operation::Routing { connection: None, change: Box::new(change) };
        match self.caller.connect()?.operate(operation).await? {
            Outcome::Routing(RoutingOutcome::Done { existed } | RoutingOutcome::Queue { existed, .. }) => Ok(existed),
            _ => Err(unexpected_answer()),
        }
    }
}
