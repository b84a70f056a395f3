//! `restante health`: probes the server on this machine.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Bytes;
use hyper::header::{CONNECTION, HOST, USER_AGENT};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use restante_proto::Timestamp;
use restante_runtime as runtime;
use restante_runtime::tls::{self, TlsError};
use restante_runtime::{Network as _, RealNetwork};

use crate::commands::serve::location::{Location, local_address};
use crate::common::failure::{Exit, Failure};
use crate::common::output::{self, human_duration, printable};
use crate::common::values;

const ANSWER_BYTES_MAX: usize = 64 << 10;

/// Check the server on this machine, and exit with 0 if it is healthy or else with 1.
///
/// It is meant for container health checks and scripts, and needs no credentials. It finds the server from the same
/// flags, variables and config file as `restante serve`, or else from what the server recorded in its data directory.
/// It detects TLS, and does not verify the certificate, because it sends no secret. An expired certificate is unhealthy,
/// though, except with --live.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante health
  restante health --live --config /etc/restante/restante.toml
  restante health --ready --address 10.0.0.1:8080 --timeout 2s")]
pub struct Health {
    /// Check that the process answers, even while it starts or waits for other servers
    #[arg(long, group = "probe")]
    live: bool,
    /// Check that the server accepts clients, even if a full disk rejects their sends. This is the default
    #[arg(long, group = "probe")]
    serving: bool,
    /// Check that the server accepts clients and their sends
    #[arg(long, group = "probe")]
    ready: bool,
    /// Check the server at this HOST:PORT instead
    #[arg(long, value_name = "ADDRESS", value_parser = values::address)]
    address: Option<String>,
    #[command(flatten)]
    location: Location,
    /// The server's certificate. It is not read, but makes the check start with TLS
    #[arg(long, value_name = "FILE", env = "RESTANTE_TLS_CERT", help_heading = "TLS and other servers")]
    tls_cert: Option<PathBuf>,
}

/// Checks that the server of the directory `data` accepts clients.
pub async fn check_serving(data: PathBuf, timeout: Duration) -> Result<(), Failure> {
    let location = Location::of_data(data);
    let health = Health { live: false, serving: true, ready: false, address: None, location, tls_cert: None };
    health.probe(timeout).await.map(drop)
}

impl Health {
    pub async fn run(&self, timeout: Duration) -> Result<(), Failure> {
        output::print(&format!("{}\n", self.probe(timeout).await?))
    }

    /// Returns the answer of a healthy server.
    async fn probe(&self, timeout: Duration) -> Result<String, Failure> {
        let (address, uses_tls) = self.target().map_err(|failure| Failure { exit: Exit::Failed, ..failure })?;
        let probes = [("live", self.live), ("ready", self.ready), ("serving", self.serving)];
        let probe = probes.into_iter().find(|(_, is_chosen)| *is_chosen).map_or("serving", |(name, _)| name);
        let path = format!("/health/{probe}");
        let asking = async {
            // A server answers plain text on a TLS port, and the reverse, with status 400.
            match get(&address, &path, uses_tls).await {
                Ok(Answer { status: StatusCode::BAD_REQUEST, .. }) if !uses_tls => get(&address, &path, true).await,
                Err(error) if matches!(TlsError::of(&error), Some(TlsError::NotTls)) => {
                    get(&address, &path, false).await
                }
                answer => answer,
            }
        };
        let problem = match runtime::timeout(timeout, asking).await {
            // Clients cannot connect, but a restart would not help.
            Ok(Ok(Answer { valid_until: Some(end), .. }))
                if !self.live && end.0 / 1000 < runtime::unix_millis() / 1000 =>
            {
                format!(
                    "its TLS certificate has expired: it was valid until {end}. Renew it; the server needs no restart"
                )
            }
            Ok(Ok(Answer { status: StatusCode::OK, text, .. })) => return Ok(text),
            Ok(Ok(Answer { status: StatusCode::SERVICE_UNAVAILABLE, text, .. })) => text,
            Ok(Ok(Answer { status, .. })) => format!("{path} answered {status}"),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no answer within {}", human_duration(timeout)),
        };
        Err(Failure::new(Exit::Failed, format!("the server at {address} is unhealthy: {problem}")))
    }

    /// Returns the server's address, and whether it is likely to use TLS.
    fn target(&self) -> Result<(String, bool), Failure> {
        if let Some(address) = &self.address {
            return Ok((address.clone(), self.tls_cert.is_some()));
        }
        let stored = self.location.stored();
        let last = stored.addresses.as_ref();
        let listen = match (&self.location.listen, last) {
            (Some(listen), _) => listen.clone(),
            // The server may have been given flags that this command does not see.
            (None, Some(last)) if !self.location.has_address() => last.listen.clone(),
            (None, _) => self.location.resolve(&stored)?.listen,
        };
        let has_used_tls = last.is_some_and(|last| last.listen == listen && last.uses_tls);
        Ok((local_address(&listen), self.tls_cert.is_some() || has_used_tls))
    }
}

/// What a server has answered to a probe.
struct Answer {
    status: StatusCode,
    /// The first line of the body.
    text: String,
    /// When the server's certificate chain expires, if it has presented one.
    valid_until: Option<Timestamp>,
}

/// Sends `GET path`.
async fn get(address: &str, path: &str, uses_tls: bool) -> io::Result<Answer> {
    let mut connection = RealNetwork.connect(address).await?;
    let mut valid_until = None;
    if uses_tls {
        let (secured, unix_seconds) = tls::connect_unverified(connection).await?;
        connection = secured;
        valid_until = Some(Timestamp(unix_seconds.saturating_mul(1000)));
    }
    let stream = TokioIo::new(tokio::io::join(connection.reader, connection.writer));
    let (mut sender, driver) = hyper::client::conn::http1::handshake(stream).await.map_err(io::Error::other)?;
    runtime::spawn(driver);
    let request = Request::get(path).header(HOST, "localhost").header(CONNECTION, "close");
    let request = request.header(USER_AGENT, restante_server::HEALTH_CHECK_AGENT);
    let request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
    let (head, body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
    let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(io::Error::other)?.to_bytes();
    let text = printable(String::from_utf8_lossy(&body).lines().next().unwrap_or_default());
    Ok(Answer { status: head.status, text, valid_until })
}
