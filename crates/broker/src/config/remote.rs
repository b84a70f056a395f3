//! The other clusters and brokers that bridges may dial.

use std::path::PathBuf;

use restante_proto::bridge::{Bridge, BridgeSource, BridgeTarget, BufferPolicy, Direction, RemoteInfo, RemoteKind};
use restante_proto::security::auth::Secret;
use restante_proto::security::permission::Grants;
use restante_proto::{ErrorCode, Name};
use restante_runtime::tls::ClientTls;

/// Another Restante cluster or an MQTT broker, as the operator has configured it. Nothing in it is replicated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remote {
    /// The name by which bridges refer to it.
    pub name: Name,
    /// Its protocol.
    pub kind: RemoteKind,
    /// The `host:port` of one or more of its servers. No other address is ever dialed.
    pub addresses: Vec<String>,
    /// `None` for plain text. Its files are read at each dial.
    pub tls: Option<ClientTls>,
    /// Whether a secret may be sent without TLS to another machine.
    pub allows_plaintext_credentials: bool,
    /// The user to log in as.
    pub user: Option<String>,
    /// The password of `user`, or else a token.
    pub secret: Option<RemoteSecret>,
    /// The namespace at a Restante cluster, or `None` for that of the login.
    pub namespace: Option<Name>,
    /// The version to speak to an MQTT broker, or `None` for 5, and 3.1.1 if the broker refuses that.
    pub mqtt_version: Option<MqttVersion>,
    /// Who may use it, besides the administrators of the cluster.
    pub grants: Vec<RemoteGrant>,
}

/// Where the password or token for a remote comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemoteSecret {
    /// A file, which is read at each dial. White space at its ends is ignored.
    File(PathBuf),
    /// A fixed value, for a server that is embedded in another program.
    Value(Secret),
}

/// A version of MQTT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MqttVersion {
    /// 3.1.1, which carries neither headers nor a TTL.
    V3_1_1,
    /// 5.
    V5,
}

/// Lets one stored user, or all users of a namespace, use a remote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteGrant {
    /// The namespace's name.
    pub namespace: Name,
    /// The user's name, or `None` for all.
    pub user: Option<Name>,
}

impl Remote {
    /// A remote without TLS and credentials, which only the administrators of the cluster may use.
    pub fn new(name: Name, kind: RemoteKind, addresses: Vec<String>) -> Self {
        Self {
            name,
            kind,
            addresses,
            tls: None,
            allows_plaintext_credentials: false,
            user: None,
            secret: None,
            namespace: None,
            mqtt_version: None,
            grants: Vec::new(),
        }
    }

    /// Whether the holder of `grants`, who acts in the namespace with this name, may use the remote.
    pub(crate) fn is_granted(&self, grants: &Grants, namespace: &str) -> bool {
        let subject = grants.actor().subject.as_ref();
        let is_user = |name: &Name| subject.is_some_and(|it| it.name == *name && !it.is_external());
        grants.is_cluster_admin()
            || self.grants.iter().any(|it| it.namespace.as_str() == namespace && it.user.as_ref().is_none_or(is_user))
    }

    pub(crate) fn info(&self) -> RemoteInfo {
        RemoteInfo {
            name: self.name.clone(),
            kind: self.kind,
            addresses: self.addresses.clone(),
            tls: self.tls.is_some(),
        }
    }

    /// Checks that the remote's protocol has all that `bridge` asks for.
    pub(crate) fn check_bridge(&self, bridge: &Bridge) -> Result<(), ErrorCode> {
        let reason = match (self.kind, bridge.direction) {
            (RemoteKind::Restante, _) if bridge.client_id.is_some() => {
                "is a Restante cluster, so the bridge needs no client id"
            }
            (RemoteKind::Mqtt, Direction::Outbound) if matches!(bridge.target, BridgeTarget::Queue(_)) => {
                "is an MQTT broker, which has no queues; send to a topic"
            }
            (RemoteKind::Mqtt, Direction::Inbound) if !matches!(bridge.source, BridgeSource::Topics(_)) => {
                "is an MQTT broker, which has neither queues nor a history of topics; subscribe to topics"
            }
            (RemoteKind::Mqtt, Direction::Inbound)
                if bridge.max_bytes.is_some() || bridge.when_full != BufferPolicy::Reject =>
            {
                "is an MQTT broker, which buffers by its own settings; set the limits of the session there"
            }
            _ => return Ok(()),
        };
        Err(ErrorCode::InvalidSetting(format!("the remote {} {reason}", self.name)))
    }
}
