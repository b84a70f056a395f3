//! Connection flags shared by client commands, and their combination with a context.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use restante_client::{Client, ClientSettings, ClientTls, Credentials};
use restante_proto::Name;
use restante_proto::security::auth::{DEFAULT_NAMESPACE, Secret};

use crate::common::contexts::{Context, Contexts};
use crate::common::failure::{Exit, Failure};
use crate::common::secrets;
use crate::common::values::{self, Servers};

/// The addresses of `restante cluster`.
const DEFAULT_SERVERS: [&str; 3] = ["127.0.0.1:8080", "127.0.0.1:8081", "127.0.0.1:8082"];

/// Server addresses, credentials and timeouts.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Connection (client commands)")]
pub struct ConnectArgs {
    /// Server addresses, as HOST:PORT,…; one reachable server is enough [default: those of the context, or else ports 8080
    /// to 8082 of 127.0.0.1]
    #[arg(long, value_name = "ADDRESSES", env = "RESTANTE_SERVERS", global = true)]
    pub servers: Option<Servers>,
    /// The stored context to use [default: the current one, unless --servers names other servers]
    #[arg(long, value_name = "NAME", env = "RESTANTE_CONTEXT", global = true)]
    pub context: Option<String>,
    /// The namespace to act in [default: that of the user]
    #[arg(long, value_name = "NAME", env = "RESTANTE_NAMESPACE", global = true)]
    pub namespace: Option<Name>,
    /// File with an API token or a JWT, read for each connection. RESTANTE_TOKEN can hold the token instead
    #[arg(long, value_name = "FILE", env = "RESTANTE_TOKEN_FILE", global = true)]
    pub token_file: Option<PathBuf>,
    /// Connect with TLS, trusting the system's certificate authorities unless --ca is given
    #[arg(long, env = "RESTANTE_TLS", global = true)]
    pub tls: bool,
    /// PEM file with the certificate authority of the servers; implies --tls
    #[arg(long, value_name = "FILE", env = "RESTANTE_CA", global = true)]
    pub ca: Option<PathBuf>,
    /// PEM file with a client certificate to authenticate with; implies --tls
    #[arg(long, value_name = "FILE", env = "RESTANTE_CERT", global = true)]
    pub cert: Option<PathBuf>,
    /// PEM file with the private key of --cert
    #[arg(long, value_name = "FILE", env = "RESTANTE_CERT_KEY", global = true)]
    pub cert_key: Option<PathBuf>,
    /// Send credentials without TLS even to servers that are not on the loopback interface
    #[arg(long, env = "RESTANTE_ALLOW_PLAINTEXT", global = true)]
    pub allow_plaintext: bool,
    /// How long to retry before failing, e.g. 500ms or 10s [default: 10s, and up to 60s while a slow cluster works]
    #[arg(long, value_name = "DURATION", env = "RESTANTE_TIMEOUT", value_parser = values::duration, global = true)]
    pub timeout: Option<Duration>,
    /// How long to wait for a server to answer before also trying the next
    #[arg(long, value_name = "DURATION", env = "RESTANTE_CONNECT_TIMEOUT", default_value = "500ms",
          value_parser = values::duration, global = true)]
    pub connect_timeout: Duration,
}

impl ConnectArgs {
    /// Combines the flags, the environment and the selected context.
    pub fn resolve(&self) -> Result<Connection, Failure> {
        let contexts = Contexts::load()?;
        let stored = self.context_name(&contexts).map(|name| contexts.get(name).cloned()).transpose()?;
        let mut context = self.apply_to(stored.unwrap_or_default());
        if let Some(token) = std::env::var_os(secrets::TOKEN_VARIABLE)
            && self.token_file.is_none()
        {
            context.forget_token();
            context.token = Some(secrets::token(&token.to_string_lossy(), secrets::TOKEN_VARIABLE)?);
        }
        self.connection(&context)
    }

    /// Adds the namespace to an error about something that does not exist, unless it is the default one. A context or
    /// a token may have chosen it without the user noticing.
    pub async fn with_namespace(&self, failure: Failure) -> Failure {
        let Ok(connection) = self.resolve() else { return failure };
        let Security { namespace, token, tls, .. } = &connection.security;
        let mut namespace = namespace.clone();
        if namespace.is_none() && (token.is_some() || tls.is_some()) {
            let asking = connection.with_client(async |client| Ok(client.access().identity().await?.namespace));
            namespace = restante_runtime::timeout(connection.round_trips(4), asking).await.ok().and_then(Result::ok);
        }
        match namespace.filter(|namespace| namespace.as_str() != DEFAULT_NAMESPACE) {
            Some(namespace) => Failure { text: format!("{} (in the namespace {namespace})", failure.text), ..failure },
            None => failure,
        }
    }

    /// The name of the selected context. The current one applies only to its own servers, so that its token is not sent
    /// to another cluster by accident.
    pub fn context_name<'a>(&'a self, contexts: &'a Contexts) -> Option<&'a str> {
        let applies = |name: &&str| match (&self.servers, contexts.contexts.get(*name)) {
            (Some(given), Some(context)) => given.0.iter().all(|server| context.servers.contains(server)),
            _ => true,
        };
        self.context.as_deref().or_else(|| contexts.current.as_deref().filter(applies))
    }

    /// Overrides the settings of `context` with the flags that were given.
    pub fn apply_to(&self, mut context: Context) -> Context {
        if self.token_file.is_some() || self.cert.is_some() {
            context.forget_token();
        }
        let servers = match &self.servers {
            Some(servers) => servers.0.clone(),
            None if context.servers.is_empty() => DEFAULT_SERVERS.map(str::to_owned).into(),
            None => context.servers,
        };
        let mut context = Context {
            servers,
            tls: self.tls || context.tls,
            ca: self.ca.clone().or(context.ca),
            cert: self.cert.clone().or(context.cert),
            key: self.cert_key.clone().or(context.key),
            allow_plaintext: self.allow_plaintext || context.allow_plaintext,
            namespace: self.namespace.clone().or(context.namespace),
            token_file: self.token_file.clone().or(context.token_file),
            ..context
        };
        context.resolve_paths(Path::new(""));
        context
    }

    /// The value of `--timeout`, or its default.
    pub fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(ClientSettings::DEFAULT_TIMEOUT)
    }

    /// The connection that `context` describes, with the timeouts of these flags.
    pub fn connection(&self, context: &Context) -> Result<Connection, Failure> {
        let servers = context.servers.clone();
        let security = Security::new(context)?;
        Ok(Connection {
            servers,
            security,
            timeout: self.timeout(),
            extends_timeout: self.timeout.is_none(),
            connect_timeout: self.connect_timeout,
        })
    }
}

/// How a command secures its connections, and whom it acts as. The default is plain text without credentials.
#[derive(Debug, Clone, Default)]
pub struct Security {
    pub tls: Option<ClientTls>,
    pub token: Option<Token>,
    pub namespace: Option<Name>,
    pub allow_plaintext: bool,
}

#[derive(Debug, Clone)]
pub enum Token {
    Fixed(Secret),
    /// Read for each connection, so that another program can renew it.
    File(PathBuf),
}

impl Token {
    pub fn read(&self) -> Result<Secret, Failure> {
        match self {
            Self::Fixed(token) => Ok(token.clone()),
            Self::File(path) => secrets::token_from_file(path),
        }
    }
}

impl Security {
    fn new(context: &Context) -> Result<Self, Failure> {
        let tls = context.ca.iter().fold(ClientTls::new(), ClientTls::ca_file);
        let tls = match (&context.cert, &context.key) {
            (Some(certificate), Some(key)) => tls.identity_files(certificate, key),
            (None, None) => tls,
            _ => return Err(Failure::new(Exit::Usage, "a client certificate needs both --cert and --cert-key")),
        };
        let token = match &context.token_file {
            // A pipe can be read only once.
            Some(path) => Some(match (secrets::token_from_file(path)?, path.is_file()) {
                (_, true) => Token::File(path.clone()),
                (token, false) => Token::Fixed(token),
            }),
            None => (context.token.as_ref())
                .map(|token| secrets::token(token.expose(), "the context's `token`").map(Token::Fixed))
                .transpose()?,
        };
        let namespace = context.namespace.clone();
        let allow_plaintext = context.allow_plaintext;
        Ok(Self { tls: context.uses_tls().then_some(tls), token, namespace, allow_plaintext })
    }

    /// Adds the credentials, the namespace and the TLS settings to `settings`.
    pub fn secure(&self, settings: ClientSettings) -> ClientSettings {
        let credentials = self.token.clone().map(|token| match token {
            Token::Fixed(token) => Credentials::token(token.expose()),
            file => Credentials::token_source(move || {
                std::future::ready(file.read().map(|token| token.expose().to_owned()).map_err(|failure| failure.text))
            }),
        });
        ClientSettings {
            credentials,
            namespace: self.namespace.clone(),
            tls: self.tls.clone(),
            allow_plaintext_credentials: self.allow_plaintext,
            ..settings
        }
    }
}

/// Everything that a client command needs to reach its cluster.
#[derive(Debug, Clone)]
pub struct Connection {
    pub servers: Vec<String>,
    pub security: Security,
    pub timeout: Duration,
    /// Whether `timeout` is the default, which grows on a slow cluster.
    pub extends_timeout: bool,
    pub connect_timeout: Duration,
}

impl Connection {
    /// Connects to `preferred_server` if it is reachable, otherwise to any server.
    pub async fn connect(&self, preferred_server: Option<Name>) -> Result<Client, Failure> {
        let mut settings = self.settings(preferred_server);
        // Apply `--timeout` to sends too, so the command reports an outcome instead of retrying indefinitely.
        settings.send_timeout = Some(self.timeout);
        Ok(Client::connect_with(settings).await?)
    }

    /// Connects to any server, runs `work`, and closes the connection.
    pub async fn with_client<T>(&self, work: impl AsyncFnOnce(&Client) -> Result<T, Failure>) -> Result<T, Failure> {
        let client = self.connect(None).await?;
        let done = work(&client).await;
        client.close().await;
        done
    }

    /// Returns the client settings. Failure detection depends on `--connect-timeout` only.
    pub fn settings(&self, preferred_server: Option<Name>) -> ClientSettings {
        let mut settings = self.security.secure(settings(self.servers.clone(), preferred_server, self.timeout));
        settings.extends_default_timeout = self.extends_timeout;
        settings.connect_timeout = self.connect_timeout;
        // A link that needs a long connect timeout also delays heartbeats.
        settings.heartbeat_timeout = settings.heartbeat_timeout.max(self.connect_timeout.saturating_mul(2));
        settings
    }

    /// How long to wait for a single server in an exchange that takes this many round trips without TLS.
    pub fn round_trips(&self, count: u32) -> Duration {
        self.connect_timeout.saturating_mul(count + u32::from(self.security.tls.is_some())).min(self.timeout)
    }
}

/// Returns the CLI's base client settings, in which sends are retried without a time limit.
pub fn settings(servers: Vec<String>, preferred_server: Option<Name>, timeout: Duration) -> ClientSettings {
    let mut settings = ClientSettings::new(servers);
    settings.preferred_server = preferred_server;
    settings.timeout = timeout;
    settings.agent = concat!("restante-cli/", env!("CARGO_PKG_VERSION")).to_owned();
    settings
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn flags(given: &str) -> ConnectArgs {
        #[derive(Parser)]
        struct Flags {
            #[command(flatten)]
            connection: ConnectArgs,
        }
        Flags::try_parse_from(format!("restante {given}").split_whitespace()).unwrap().connection
    }

    #[test]
    fn failure_detection_does_not_depend_on_the_request_timeout() {
        let detection = |given| {
            let connection = flags(given).connection(&Context::default()).unwrap();
            let settings = connection.settings(None);
            [settings.connect_timeout, settings.heartbeat_timeout, connection.round_trips(4)]
                .map(|time| time.as_millis())
        };
        assert_eq!([detection("--timeout 10s"), detection("--timeout 300s")], [[500, 1000, 2000]; 2]);
        assert_eq!(detection("--timeout 300s --connect-timeout 2s"), [2000, 4000, 8000]);
    }

    #[test]
    fn current_context_applies_only_to_its_own_servers() {
        let mut contexts = Contexts::default();
        contexts.put("x", Context { servers: vec!["a:1".into(), "b:1".into()], ..Context::default() });
        let applies = |given| flags(given).context_name(&contexts).is_some();
        assert!(applies("--servers b:1") && applies("--servers c:1 --context x"));
        assert!(!applies("--servers b:1,c:1"));
    }

    #[test]
    fn certificate_flag_replaces_the_token_of_the_context() {
        let stored = Context { token: Some(Secret::new("t")), ..Context::default() };
        assert!(flags("--ca ca.pem").apply_to(stored.clone()).token.is_some());
        assert!(flags("--cert c.pem --cert-key k.pem").apply_to(stored).token.is_none());
    }
}
