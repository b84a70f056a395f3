//! `--listener`: further addresses for clients.

use std::collections::BTreeSet;
use std::str::FromStr;

use restante_broker::{ClientProtocol, ListenerSettings};
use restante_runtime::tls::{CertificateLogin, ClientAuth, ClientFiles, IdentityFiles};

use super::fields::{Fields, Syntax};
use crate::common::values;

pub const SYNTAX: Syntax = Syntax {
    setting: "listener",
    example: "address=1883,protocols=mqtt+websocket,plaintext=true",
    path_keys: &["tls-cert", "tls-key", "client-ca", "client-crl"],
    repeated_keys: &[],
    other_keys: &["address", "protocols", "plaintext", "require-certificate", "certificate-as-user", "anonymous-user"],
    check: |text| text.parse::<Listeners>().map(drop),
};

/// One value of `--listener`.
#[derive(Debug, Clone)]
pub struct Listeners(pub Vec<Listener>);

impl FromStr for Listeners {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        SYNTAX.entries(text)?.iter().map(Listener::parse).collect::<Result<_, _>>().map(Self)
    }
}

/// One listener, before the server's settings complete it.
#[derive(Debug, Clone)]
pub struct Listener {
    /// `HOST:PORT`, or only a port.
    address: String,
    protocols: BTreeSet<ClientProtocol>,
    pub is_plaintext: bool,
    identity: Option<IdentityFiles>,
    pub client_auth: Option<ClientAuth>,
    anonymous_user: Option<String>,
}

impl Listener {
    /// One of `--mqtt-ports` or `--amqp-ports`, which has the TLS settings of the main port.
    pub fn port(protocol: ClientProtocol, port: u16, main: Option<&ClientFiles>) -> Self {
        Self {
            address: port.to_string(),
            protocols: BTreeSet::from([protocol]),
            is_plaintext: main.is_none(),
            identity: None,
            client_auth: main.and_then(|main| main.client_auth.clone()),
            anonymous_user: None,
        }
    }

    fn parse(fields: &Fields<'_>) -> Result<Self, String> {
        let address = fields.get("address").ok_or("a listener needs an address, e.g. address=0.0.0.0:8883")?;
        let is_port = address.parse::<u16>().is_ok_and(|port| port != 0);
        let address = if is_port { address.to_owned() } else { values::address(address)? };
        let names = fields.get("protocols").unwrap_or("mqtt");
        let protocols: BTreeSet<_> = names.split('+').map(protocol).collect::<Result<_, _>>()?;
        let identity = match (fields.path("tls-cert"), fields.path("tls-key")) {
            (Some(certificate), Some(key)) => Some(IdentityFiles { certificate, key }),
            (None, None) => None,
            _ => return Err("tls-cert and tls-key must be given together".to_owned()),
        };
        let is_plaintext = fields.switch("plaintext")?;
        let client_auth = client_auth(fields)?;
        if is_plaintext && (identity.is_some() || client_auth.is_some()) {
            return Err("plaintext excludes tls-cert and client-ca".to_owned());
        }
        let anonymous_user = fields.get("anonymous-user").map(str::to_owned);
        let serves_mqtt = protocols.contains(&ClientProtocol::Mqtt) || protocols.contains(&ClientProtocol::WebSocket);
        match anonymous_user.as_deref() {
            Some("") => return Err("anonymous-user needs the name of a user, as in anonymous-user=guest".to_owned()),
            Some(_) if !serves_mqtt => {
                return Err("anonymous-user admits only MQTT clients; add mqtt or websocket to protocols".to_owned());
            }
            _ => {}
        }
        Ok(Self { address, protocols, is_plaintext, identity, client_auth, anonymous_user })
    }

    /// Returns the address and the protocols, on a server whose main address is `listen`.
    pub fn settings(&self, listen: &str) -> ListenerSettings {
        let address = match listen.rsplit_once(':') {
            Some((host, _)) if !self.address.contains(':') => format!("{host}:{}", self.address),
            _ => self.address.clone(),
        };
        ListenerSettings { address, protocols: self.protocols.clone(), anonymous_user: self.anonymous_user.clone() }
    }

    /// Returns the TLS files, or `None` for plain text. The certificate defaults to that of the main port.
    pub fn files(&self, main: Option<&ClientFiles>) -> Option<ClientFiles> {
        let identity = self.identity.as_ref().or(main.map(|main| &main.identity)).filter(|_| !self.is_plaintext)?;
        Some(ClientFiles { identity: identity.clone(), client_auth: self.client_auth.clone() })
    }
}

fn protocol(name: &str) -> Result<ClientProtocol, String> {
    ClientProtocol::ALL.into_iter().find(|protocol| protocol.name() == name).ok_or_else(|| {
        format!("unknown protocol {name:?}; use {}", ClientProtocol::ALL.map(ClientProtocol::name).join(", "))
    })
}

fn client_auth(fields: &Fields<'_>) -> Result<Option<ClientAuth>, String> {
    let is_required = fields.switch("require-certificate")?;
    let is_user = fields.switch("certificate-as-user")?;
    let login = if is_user { CertificateLogin::Always } else { CertificateLogin::Never };
    match (fields.path("client-ca"), fields.path("client-crl"), is_required || is_user) {
        (Some(ca), crl, true) => Ok(Some(ClientAuth { ca, crl, is_required, login })),
        (Some(_), _, false) => {
            Err("client-ca has no effect without require-certificate or certificate-as-user".to_owned())
        }
        (None, None, false) => Ok(None),
        (None, _, _) => Err("require-certificate, certificate-as-user and client-crl need client-ca".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn listener_defaults_to_the_main_host_and_certificate() {
        let text = "address=1,tls-cert=c,tls-key=/k; address=h:2; address=3,plaintext=true";
        let Listeners(listeners) = SYNTAX.resolve_paths(text, Path::new("/a,b;%2C")).parse().unwrap();
        let main = listeners[0].files(None).unwrap();
        assert_eq!(main.identity, IdentityFiles { certificate: "/a,b;%2C/c".into(), key: "/k".into() });
        assert_eq!(listeners[0].settings("[::]:80").address, "[::]:1");
        assert_eq!(listeners[1].settings("[::]:80").address, "h:2");
        assert_eq!(listeners[1].files(Some(&main)).as_ref(), Some(&main));
        assert_eq!(listeners[2].files(Some(&main)), None);
    }

    #[test]
    fn mistakes_are_explained() {
        for (text, expected) in [
            ("1883", "not KEY=VALUE"),
            ("protocols=mqtt", "needs an address"),
            ("address=1,address=2", "twice"),
            ("address=1,cafile=c", "unknown key"),
            ("address=1,protocols=mqtt+peer", "unknown protocol"),
            ("address=1,tls-cert=c", "together"),
            ("address=1,plaintext=true,tls-cert=c,tls-key=k", "excludes"),
            ("address=1,client-ca=c", "no effect"),
            ("address=1,require-certificate=true", "need client-ca"),
        ] {
            let error = text.parse::<Listeners>().unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
