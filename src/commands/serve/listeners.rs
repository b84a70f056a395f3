//! The syntax of `--listener`: `KEY=VALUE` pairs between commas, and listeners between semicolons.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use restante_broker::{ClientProtocol, ListenerSettings};
use restante_runtime::tls::{CertificateLogin, ClientAuth, ClientFiles, IdentityFiles};

use crate::common::values;

/// The name of the setting.
pub const SETTING: &str = "listener";
const PATH_KEYS: [&str; 4] = ["tls-cert", "tls-key", "client-ca", "client-crl"];
const OTHER_KEYS: [&str; 6] =
    ["address", "protocols", "plaintext", "require-certificate", "certificate-as-user", "anonymous-user"];

/// One value of `--listener`.
#[derive(Debug, Clone)]
pub struct Listeners(pub Vec<Listener>);

impl FromStr for Listeners {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        text.split(';').filter(|part| !part.trim().is_empty()).map(Listener::parse).collect::<Result<_, _>>().map(Self)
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

    fn parse(text: &str) -> Result<Self, String> {
        let fields = Fields::parse(text)?;
        let address = fields.0.get("address").ok_or("a listener needs an address, e.g. address=0.0.0.0:8883")?;
        let is_port = address.parse::<u16>().is_ok_and(|port| port != 0);
        let address = if is_port { address.clone() } else { values::address(address)? };
        let names = fields.0.get("protocols").map_or("mqtt", String::as_str);
        let protocols: BTreeSet<_> = names.split('+').map(protocol).collect::<Result<_, _>>()?;
        let identity = match (fields.path("tls-cert"), fields.path("tls-key")) {
            (Some(certificate), Some(key)) => Some(IdentityFiles { certificate, key }),
            (None, None) => None,
            _ => return Err("tls-cert and tls-key must be given together".to_owned()),
        };
        let is_plaintext = fields.switch("plaintext")?;
        let client_auth = fields.client_auth()?;
        if is_plaintext && (identity.is_some() || client_auth.is_some()) {
            return Err("plaintext excludes tls-cert and client-ca".to_owned());
        }
        let anonymous_user = fields.0.get("anonymous-user").cloned();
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

/// Whether a listener has this key.
pub fn is_key(key: &str) -> bool {
    PATH_KEYS.contains(&key) || OTHER_KEYS.contains(&key)
}

fn protocol(name: &str) -> Result<ClientProtocol, String> {
    ClientProtocol::ALL.into_iter().find(|protocol| protocol.name() == name).ok_or_else(|| {
        format!("unknown protocol {name:?}; use {}", ClientProtocol::ALL.map(ClientProtocol::name).join(", "))
    })
}

/// The values of one listener, by key.
struct Fields<'a>(BTreeMap<&'a str, String>);

impl<'a> Fields<'a> {
    fn parse(text: &'a str) -> Result<Self, String> {
        let mut fields = BTreeMap::new();
        for field in text.split(',') {
            let (key, value) = field.trim().split_once('=').ok_or_else(|| {
                format!("{field:?} is not KEY=VALUE, as in address=1883,protocols=mqtt+websocket,plaintext=true")
            })?;
            if !is_key(key) {
                return Err(format!("unknown key {key:?}; use {}, {}", OTHER_KEYS.join(", "), PATH_KEYS.join(", ")));
            }
            if fields.insert(key, unescape(value)).is_some() {
                return Err(format!("{key} is given twice"));
            }
        }
        Ok(Self(fields))
    }

    fn path(&self, key: &str) -> Option<PathBuf> {
        self.0.get(key).map(PathBuf::from)
    }

    fn switch(&self, key: &str) -> Result<bool, String> {
        self.0.get(key).map_or(Ok(false), |value| value.parse().map_err(|_| format!("{key} must be true or false")))
    }

    fn client_auth(&self) -> Result<Option<ClientAuth>, String> {
        let is_required = self.switch("require-certificate")?;
        let is_user = self.switch("certificate-as-user")?;
        let login = if is_user { CertificateLogin::Always } else { CertificateLogin::Never };
        match (self.path("client-ca"), self.path("client-crl"), is_required || is_user) {
            (Some(ca), crl, true) => Ok(Some(ClientAuth { ca, crl, is_required, login })),
            (Some(_), _, false) => {
                Err("client-ca has no effect without require-certificate or certificate-as-user".to_owned())
            }
            (None, None, false) => Ok(None),
            (None, _, _) => Err("require-certificate, certificate-as-user and client-crl need client-ca".to_owned()),
        }
    }
}

/// Percent-encodes the separators in a value.
pub fn escape(value: &str) -> String {
    value.replace('%', "%25").replace(',', "%2C").replace(';', "%3B")
}

fn unescape(value: &str) -> String {
    value.replace("%3B", ";").replace("%2C", ",").replace("%25", "%")
}

/// Resolves the relative paths in a value of `--listener` against `directory`.
pub fn resolve_paths(text: &str, directory: &Path) -> String {
    let field = |field: &str| match field.trim().split_once('=') {
        Some((key, path)) if PATH_KEYS.contains(&key) => {
            format!("{key}={}", escape(&directory.join(unescape(path)).to_string_lossy()))
        }
        _ => field.to_owned(),
    };
    let listener = |listener: &str| listener.split(',').map(field).collect::<Vec<_>>().join(",");
    text.split(';').map(listener).collect::<Vec<_>>().join(";")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listener_defaults_to_the_main_host_and_certificate() {
        let text = "address=1,tls-cert=c,tls-key=/k; address=h:2; address=3,plaintext=true";
        let Listeners(listeners) = resolve_paths(text, Path::new("/a,b;%2C")).parse().unwrap();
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
