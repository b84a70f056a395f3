//! The decisions of the gate, as it reports them to the simulator. In production nothing is built or reported.

use restante_proto::security::auth::{Actor, Login, TokenHash};
use restante_proto::wire::frame;
use restante_proto::wire::peer::RelayRun;
use restante_proto::{ErrorCode, Name, NamespaceId, Timestamp};
use restante_runtime::{self as runtime, Event};
use restante_state::TokenUse;
use serde::{Deserialize, Serialize};

use crate::lifecycle::node::Node;

/// One decision about a client, with the state and the time that it was based on. It is the content of an [`Event::Gate`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The last log entry that the server had applied, or 0.
    pub index: u64,
    /// The server's UTC.
    pub now: Timestamp,
    /// The client's login. `None` if it was refused, or authentication is off.
    pub login: Option<Login>,
    /// The namespace that the client acts in. It is the default one if the login was refused.
    pub namespace: NamespaceId,
    /// The MQTT session whose permissions the client has.
    pub session: Option<Name>,
    /// What was decided.
    pub ruling: Ruling,
}

impl Decision {
    /// Whom the client acts as.
    pub fn actor(&self) -> Actor {
        Actor { namespace: self.namespace, subject: self.login.as_ref().map(|login| login.subject.clone()) }
    }
}

/// What the gate has decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ruling {
    /// It checked a credential.
    Login {
        /// The token and where it was presented, unless the client gave a password or nothing.
        token: Option<(TokenHash, TokenUse)>,
        /// The applied index when the check began. A password is compared with a hash that was read since then.
        since: u64,
        /// Why it refused the credential, if it did.
        refusal: Option<ErrorCode>,
    },
    /// A request has the permissions that it needs.
    Admitted,
    /// A request names an id that this state does not have, and passes because the state machine checks its owner.
    Deferred,
    /// A request lacks a permission.
    Denied,
    /// The login has ended, or has lost a permission.
    Revoked {
        /// The applied index at which the caller last had its permissions.
        since: u64,
        /// The error that the client gets.
        reason: ErrorCode,
    },
    /// It applied the namespace's quota of messages per second.
    Rate {
        /// The quota.
        limit: u64,
        /// How many messages it counted. It is 0 if they must wait or were rejected.
        admitted: u64,
    },
    /// It refused a connection, because the namespace has its quota of this many.
    TooManyConnections(u64),
    /// It relayed publishes instead of logging them.
    Relayed(RelayRun),
}

/// The last log entry that `node` has applied.
pub(super) fn applied_index(node: Option<&Node>) -> u64 {
    node.and_then(|node| node.replica.store.applied_id()).map_or(0, |id| id.index)
}

/// Reports a decision that `node` has just made about the client at `remote`.
#[inline]
pub(super) fn report(
    remote: &str,
    node: Option<&Node>,
    describe: impl FnOnce() -> (Option<Login>, NamespaceId, Option<Name>, Ruling),
) {
    runtime::observe(|| {
        let now = node.map_or_else(|| Timestamp(runtime::unix_millis()), |node| node.replica.clock.utc());
        let (login, namespace, session, ruling) = describe();
        let decision =
            frame::encode(&Decision { index: applied_index(node), now, login, namespace, session, ruling }).to_vec();
        Event::Gate { remote: remote.to_owned(), decision }
    });
}
