//! `--remote`: the clusters and MQTT brokers that bridges may dial.
//!
//! No error quotes a URL, because an operator may have put a password into it.

use std::ffi::OsStr;

use clap::Args;
use clap::builder::TypedValueParser;
use clap::error::ErrorKind;
use restante_broker::{MqttVersion, Remote, RemoteGrant, RemoteSecret};
use restante_proto::Name;
use restante_proto::bridge::RemoteKind;
use restante_runtime::tls::ClientTls;

use super::fields::{Fields, Syntax};
use crate::common::failure::{Exit, Failure};
use crate::common::values;

pub const SYNTAX: Syntax = Syntax {
    setting: "remote",
    example: "name=cloud,url=restantes://hub.example.com:8080,token-file=cloud.token",
    path_keys: &["token-file", "password-file", "ca-file", "cert-file", "key-file"],
    repeated_keys: &["url", "allow"],
    other_keys: &["name", "user", "server-name", "namespace", "mqtt-version", "allow-plaintext"],
    check: |text| parse(text).map(drop),
};

const TLS_KEYS: [&str; 4] = ["ca-file", "cert-file", "key-file", "server-name"];

/// The remotes of bridges.
#[derive(Debug, Args)]
#[command(next_help_heading = "Bridges")]
pub struct RemoteArgs {
    /// A cluster or MQTT broker that bridges may dial, e.g. name=cloud,url=restantes://hub:8080,token-file=cloud.token
    ///
    /// Repeat the flag, or separate remotes with semicolons. Give every server the same remotes, because the leader runs the bridges.
    ///
    /// `url` is restante://HOST[:8080] or mqtt://HOST[:1883], or with TLS restantes://HOST[:8080] or mqtts://HOST[:8883]. Repeat it
    /// for each server. The login is `token-file`, or `user` with `password-file`. `allow-plaintext=true` lets it reach another
    /// machine without TLS. `ca-file` replaces the system's CAs, `server-name` is the name to expect in the remote's certificate, and
    /// `cert-file` with `key-file` is a client certificate. All files are read again at each dial.
    ///
    /// `namespace` is the namespace at a Restante cluster. `mqtt-version` is 5 or 3.1.1; by default, both are tried.
    ///
    /// Only administrators of the cluster may use a remote, and those whom `allow` names: USER in the default namespace,
    /// NAMESPACE/USER or NAMESPACE/*. Repeat it for each.
    #[arg(long, value_name = "SETTINGS", env = "RESTANTE_REMOTE", value_parser = RemotesParser)]
    remote: Vec<Remotes>,
}

impl RemoteArgs {
    /// Returns the remotes of all flags.
    pub fn settings(&self) -> Result<Vec<Remote>, Failure> {
        let remotes = Vec::from_iter(self.remote.iter().flat_map(|remotes| remotes.0.iter().cloned()));
        for (index, remote) in remotes.iter().enumerate() {
            if remotes[..index].iter().any(|earlier| earlier.name == remote.name) {
                return Err(Failure::new(Exit::Usage, format!("two remotes are named {}", remote.name))
                    .hint("For several servers of one cluster, repeat url in one remote."));
            }
        }
        Ok(remotes)
    }
}

/// One value of `--remote`.
#[derive(Debug, Clone)]
struct Remotes(Vec<Remote>);

/// Unlike clap's own parsers, it does not print a value that it refuses.
#[derive(Clone)]
struct RemotesParser;

impl TypedValueParser for RemotesParser {
    type Value = Remotes;

    fn parse_ref(&self, _: &clap::Command, _: Option<&clap::Arg>, value: &OsStr) -> Result<Remotes, clap::Error> {
        let parsed = value.to_str().ok_or_else(|| "it is not UTF-8".to_owned()).and_then(parse);
        parsed.map(Remotes).map_err(|reason| {
            clap::Error::raw(ErrorKind::ValueValidation, format!("invalid value for '--remote <SETTINGS>': {reason}\n"))
        })
    }
}

fn parse(text: &str) -> Result<Vec<Remote>, String> {
    let remote = |fields: &Fields<'_>| {
        let name = fields.get("name").ok_or("a remote needs a name, e.g. name=cloud")?;
        let name = Name::server(name).map_err(|_| "name must be 1 to 64 letters, digits, `.`, `_` and `-`")?;
        remote(name.clone(), fields).map_err(|reason| format!("remote {name}: {reason}"))
    };
    SYNTAX.entries(text)?.iter().map(remote).collect()
}

fn remote(name: Name, fields: &Fields<'_>) -> Result<Remote, String> {
    let urls = fields.all("url").iter().map(|url| Url::parse(url)).collect::<Result<Vec<_>, _>>()?;
    let &Url { kind, has_tls, .. } = urls.first().ok_or("it needs a url, e.g. url=restantes://hub.example.com")?;
    if urls.iter().any(|url| url.kind != kind || url.has_tls != has_tls) {
        return Err("all of its URLs must have the same scheme".to_owned());
    }
    let (foreign_key, protocol) = match kind {
        RemoteKind::Restante => ("mqtt-version", "an MQTT broker"),
        RemoteKind::Mqtt => ("namespace", "a Restante cluster"),
    };
    if fields.get(foreign_key).is_some() {
        return Err(format!("{foreign_key} is only for {protocol}"));
    }
    if let Some(key) = SYNTAX.path_keys.iter().chain(&["user", "server-name"]).find(|key| fields.get(key) == Some("")) {
        return Err(format!("{key} is empty"));
    }
    let namespace = fields.get("namespace").map(Name::server).transpose();
    let remote = Remote {
        tls: tls(fields, has_tls)?,
        allows_plaintext_credentials: fields.switch("allow-plaintext")?,
        user: fields.get("user").map(str::to_owned),
        secret: secret(fields, kind)?,
        namespace: namespace.map_err(|reason| format!("namespace: {reason}"))?,
        mqtt_version: fields.get("mqtt-version").map(mqtt_version).transpose()?,
        grants: fields.all("allow").iter().map(|text| grant(text)).collect::<Result<_, _>>()?,
        ..Remote::new(name, kind, urls.into_iter().map(|url| url.address).collect())
    };
    let is_exposed = !has_tls && !remote.addresses.iter().all(|address| values::is_loopback(address));
    if remote.secret.is_some() && is_exposed && !remote.allows_plaintext_credentials {
        return Err("its credentials would cross the network in plain text; use restantes:// or mqtts://, or add \
                    allow-plaintext=true if something else encrypts the traffic"
            .to_owned());
    }
    if has_tls && remote.allows_plaintext_credentials {
        return Err("allow-plaintext has no effect with TLS".to_owned());
    }
    Ok(remote)
}

struct Url {
    kind: RemoteKind,
    has_tls: bool,
    /// `HOST:PORT`.
    address: String,
}

impl Url {
    fn parse(text: &str) -> Result<Self, &'static str> {
        if text.contains('@') {
            return Err("a URL must not contain a user or a password; use token-file, or user with password-file");
        }
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let (kind, has_tls, default_port) = match scheme {
            "restante" => (RemoteKind::Restante, false, 8080),
            "restantes" => (RemoteKind::Restante, true, 8080),
            "mqtt" => (RemoteKind::Mqtt, false, 1883),
            "mqtts" => (RemoteKind::Mqtt, true, 8883),
            _ => return Err("a URL must start with restante://, restantes://, mqtt:// or mqtts://"),
        };
        let authority = rest.strip_suffix('/').unwrap_or(rest);
        let has_port = authority.contains(':') && !authority.ends_with(']');
        let address = if has_port { authority.to_owned() } else { format!("{authority}:{default_port}") };
        if authority.contains(['/', '?', '#']) || values::address(&address).is_err() {
            return Err("a URL must have a host, optionally a port, and nothing else, as in mqtts://example.com:8883");
        }
        Ok(Self { kind, has_tls, address })
    }
}

/// The server's own certificate is never presented, because it is the credential of a peer.
fn tls(fields: &Fields<'_>, has_tls: bool) -> Result<Option<ClientTls>, String> {
    if !has_tls {
        let key = TLS_KEYS.into_iter().find(|key| fields.get(key).is_some());
        return key.map_or(Ok(None), |key| Err(format!("{key} needs TLS; use restantes:// or mqtts://")));
    }
    let tls = fields.path("ca-file").into_iter().fold(ClientTls::new(), ClientTls::ca_file);
    let tls = fields.get("server-name").into_iter().fold(tls, ClientTls::server_name);
    match (fields.path("cert-file"), fields.path("key-file")) {
        (Some(certificate), Some(key)) => Ok(Some(tls.identity_files(certificate, key))),
        (None, None) => Ok(Some(tls)),
        _ => Err("cert-file and key-file must be given together".to_owned()),
    }
}

fn secret(fields: &Fields<'_>, kind: RemoteKind) -> Result<Option<RemoteSecret>, &'static str> {
    match (fields.path("token-file"), fields.get("user"), fields.path("password-file")) {
        (Some(_), _, _) if kind == RemoteKind::Mqtt => {
            Err("token-file is only for a Restante cluster; use user with password-file")
        }
        (Some(file), None, None) | (None, Some(_), Some(file)) => Ok(Some(RemoteSecret::File(file))),
        (Some(_), _, _) => Err("token-file excludes user and password-file"),
        (None, None, Some(_)) => Err("password-file needs user"),
        (None, Some(_), None) if kind == RemoteKind::Restante => Err("user needs password-file"),
        (None, _, None) => Ok(None),
    }
}

fn mqtt_version(text: &str) -> Result<MqttVersion, &'static str> {
    match text {
        "5" | "5.0" => Ok(MqttVersion::V5),
        "3.1.1" => Ok(MqttVersion::V3_1_1),
        _ => Err("mqtt-version must be 5 or 3.1.1"),
    }
}

fn grant(text: &str) -> Result<RemoteGrant, String> {
    let invalid = |reason| format!("allow must be USER, NAMESPACE/USER or NAMESPACE/*: {reason}");
    if text == "*" {
        return Err("allow=* needs a namespace, as in allow=default/*".to_owned());
    }
    let (namespace, user) = text.split_once('/').unwrap_or(("default", text));
    let user = (user != "*").then(|| Name::new(user)).transpose().map_err(invalid)?;
    Ok(RemoteGrant { namespace: Name::server(namespace).map_err(invalid)?, user })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    #[test]
    fn every_key_reaches_the_settings() {
        let text = "name=a,url=restantes://h,url=restantes://[::1]:9/,token-file=t,ca-file=ca,cert-file=c,key-file=k,\
                    server-name=s,namespace=n,allow=ann,allow=shop/bob,allow=lab/*;\
                    name=b,url=mqtt://h,user=u,password-file=p,mqtt-version=3.1.1,allow-plaintext=true";
        let grant = |namespace, user: Option<&str>| RemoteGrant { namespace: name(namespace), user: user.map(name) };
        let cluster = Remote {
            tls: Some(ClientTls::new().ca_file("ca").identity_files("c", "k").server_name("s")),
            secret: Some(RemoteSecret::File("t".into())),
            namespace: Some(name("n")),
            grants: vec![grant("default", Some("ann")), grant("shop", Some("bob")), grant("lab", None)],
            ..Remote::new(name("a"), RemoteKind::Restante, vec!["h:8080".to_owned(), "[::1]:9".to_owned()])
        };
        let broker = Remote {
            allows_plaintext_credentials: true,
            user: Some("u".to_owned()),
            secret: Some(RemoteSecret::File("p".into())),
            mqtt_version: Some(MqttVersion::V3_1_1),
            ..Remote::new(name("b"), RemoteKind::Mqtt, vec!["h:1883".to_owned()])
        };
        assert_eq!(parse(text), Ok(vec![cluster, broker]));
        assert_eq!(parse("name=c,url=mqtts://[::1]").unwrap()[0].addresses, ["[::1]:8883"]);
    }

    #[test]
    fn mistakes_are_explained_without_quoting_a_secret() {
        for (text, expected) in [
            ("url=mqtt://h", "needs a name"),
            ("name=a", "needs a url"),
            ("mqtt://u:hunter2@h?a=b", "not KEY=VALUE"),
            ("name=a,url=mqtt://u:hunter2@h", "must not contain a user"),
            ("name=a,url=mqtt://u:x,hunter2@h", "not KEY=VALUE"),
            ("name=a,url=mqtt://u:hunter2", "nothing else"),
            ("name=a,url=mqtt://h?token=hunter2", "nothing else"),
            ("name=a,url=mqtt://h,password=hunter2", "unknown key"),
            ("name=a,url=h:1", "must start with"),
            ("name=a,url=mqtt://h,url=mqtts://i", "same scheme"),
            ("name=a,url=mqtt://h,namespace=n", "only for a Restante cluster"),
            ("name=a,url=mqtts://h,token-file=t", "only for a Restante cluster"),
            ("name=a,url=restante://h,mqtt-version=5", "only for an MQTT broker"),
            ("name=a,url=restante://h,ca-file=c", "needs TLS"),
            ("name=a,url=restante://h,token-file=t", "plain text"),
            ("name=a,url=restantes://h,user=u", "needs password-file"),
            ("name=a,url=restantes://h,token-file=t,user=u", "excludes"),
            ("name=a,url=restantes://h,cert-file=c", "together"),
            ("name=a,url=restantes://h,allow=*", "needs a namespace"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{text}: {error}");
        }
    }
}
