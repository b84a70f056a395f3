//! Authenticates a client, agrees on limits and opens the connection.

use std::time::Duration;

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::connection::{AMQPMethod as Method, CloseOk, OpenOk};
use bytes::{Buf as _, BytesMut};
use restante_broker::buffered::{Input, Output};
use restante_broker::metrics::amqp::Closed;
use restante_broker::{BoundConnection, Broker, Caller, NamespacePermit, Presented, RequestError};
use restante_proto::ErrorCode;
use restante_proto::security::auth::{AuthFailure, Credentials};
use restante_runtime as runtime;
use restante_runtime::TlsInfo;

use crate::codec::{self, Decoded, Encoder, Frame, Negotiated, PROTOCOL_HEADER};
use crate::failure::{Code, Failure};
use crate::negotiation;

/// How long the handshake may take. Within it, a server without a leader waits for one.
const TIMEOUT: Duration = Duration::from_secs(9);
/// Delay before another attempt to log in or to open the connection.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum size of a frame of the handshake, in bytes. It fits a large JWT, and the input that is read before a login.
const FRAME_BYTES_MAX: u32 = 48 << 10;

/// An open connection.
pub(crate) struct Accepted {
    pub caller: Caller,
    pub connection: BoundConnection,
    pub negotiated: Negotiated,
    pub _permit: NamespacePermit,
}

/// Why a connection was not opened.
enum Refused {
    /// The client gets a `connection.close`.
    Failed(Failure),
    /// The client speaks another version, and is told ours.
    Version,
    /// The client has closed the connection.
    Left,
}

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// Performs the handshake, up to `connection.open-ok`. Returns what to send to a client that is not accepted.
pub(crate) async fn accept(
    broker: &Broker,
    input: &mut Input,
    output: &mut Output,
    peer: &str,
    tls: Option<TlsInfo>,
) -> Result<Accepted, BytesMut> {
    let presented = Presented { certificate: tls.and_then(|tls| tls.certificate), ..Presented::nothing(peer) };
    let mut handshake =
        Handshake { broker, input, output, frames: Encoder::new(FRAME_BYTES_MAX), method: (0, 0), obstacle: None };
    let result = broker.within(TIMEOUT, Box::pin(handshake.run(presented))).await;
    let Handshake { mut frames, method, obstacle, .. } = handshake;
    let timed_out = || match obstacle {
        Some(obstacle) => Failure::new(Code::ConnectionForced, obstacle),
        None => Failure::new(Code::ConnectionForced, "the handshake has timed out; connect again"),
    };
    match result.unwrap_or_else(|| Err(timed_out().into())) {
        Ok(accepted) => return Ok(accepted),
        Err(Refused::Failed(failure)) => {
            broker.report_amqp(Closed::Connection, failure.code as u16, peer, &failure.reason);
            frames.close(0, &failure.during(method));
        }
        Err(Refused::Version) => {
            let reason = "the client speaks another version of AMQP, such as 1.0; use a client for AMQP 0-9-1";
            broker.report_amqp(Closed::Connection, Code::NotImplemented as u16, peer, reason);
            frames.bytes.extend_from_slice(PROTOCOL_HEADER);
        }
        Err(Refused::Left) => tracing::debug!(peer, "an AMQP client has left during the handshake"),
    }
    Err(frames.bytes)
}

struct Handshake<'a> {
    broker: &'a Broker,
    input: &'a mut Input,
    output: &'a mut Output,
    frames: Encoder,
    /// The ids of the client's last method.
    method: (u16, u16),
    /// Why the last attempt of [`Self::retry`] has failed.
    obstacle: Option<ErrorCode>,
}

impl Handshake<'_> {
    async fn run(&mut self, mut presented: Presented) -> Result<Accepted, Refused> {
        let broker = self.broker;
        self.read_protocol_header().await?;
        self.send(Method::Start(negotiation::start(presented.certificate.is_some()))).await?;
        let Some(Method::StartOk(hello)) = self.receive().await? else { return Err(expected("start-ok")) };
        let (user, credentials) = negotiation::login(&hello)?;
        // Clients send `guest` when their URL has no user.
        let uses_certificate = presented.certificate.as_ref().is_some_and(|it| it.overrides_password);
        presented.credentials = credentials.filter(|_| !uses_certificate);
        // Clients take only a close at this point for a failed login.
        let early = self.retry(&user, || broker.authenticate_early(&presented)).await?;

        self.send(Method::Tune(negotiation::TUNE)).await?;
        let Some(Method::TuneOk(chosen)) = self.receive().await? else { return Err(expected("tune-ok")) };
        let tuned = negotiation::tune(&hello, &chosen)?;
        let Some(Method::Open(open)) = self.receive().await? else { return Err(expected("open")) };
        presented.namespace = negotiation::namespace(open.virtual_host.as_str())?;
        let caller = match early.filter(|_| presented.namespace.is_none()) {
            Some(caller) => caller,
            None => self.retry(&user, || broker.authenticate_in_namespace(presented.clone())).await?,
        };
        let permit = self.retry(&user, || std::future::ready(caller.count_connection())).await?;
        let label = negotiation::label(&hello, &presented.remote);
        let attempt = || async { caller.open_connection(label.clone()).await.map_err(RequestError::Rejected) };
        let connection = self.retry(&user, attempt).await?;
        self.send(Method::OpenOk(OpenOk {})).await?;

        // Only a password proves the name that the client has given.
        let has_password = matches!(presented.credentials, Some(Credentials::Password { .. }));
        let user = caller.login().filter(|_| !has_password).map_or(user, |login| login.subject.name.to_string());
        let negotiated = Negotiated { user, virtual_host: open.virtual_host.into(), ..tuned };
        Ok(Accepted { caller, connection, negotiated, _permit: permit })
    }

    async fn read(&mut self) -> Result<(), Refused> {
        if self.input.read().await { Ok(()) } else { Err(Refused::Left) }
    }

    async fn read_protocol_header(&mut self) -> Result<(), Refused> {
        while self.input.bytes.len() < PROTOCOL_HEADER.len() {
            self.read().await?;
        }
        // Some older clients announce 0-9, which RabbitMQ also serves as 0-9-1.
        let header = self.input.bytes.split_to(PROTOCOL_HEADER.len());
        if [PROTOCOL_HEADER, b"AMQP\x01\x01\x00\x09"].iter().any(|it| header.starts_with(*it)) {
            Ok(())
        } else {
            Err(Refused::Version)
        }
    }

    async fn send(&mut self, method: Method) -> Result<(), Refused> {
        self.frames.method(0, AMQPClass::Connection(method));
        while !self.frames.bytes.is_empty() {
            self.output.write(&mut self.frames.bytes).await.or(Err(Refused::Left))?;
        }
        Ok(())
    }

    /// Reads the next frame other than a heartbeat. Returns `None` unless it is a method of the connection.
    async fn receive(&mut self) -> Result<Option<Method>, Refused> {
        self.method = (0, 0);
        loop {
            let Some(Decoded { channel, frame, bytes }) = codec::decode(&self.input.bytes, FRAME_BYTES_MAX)? else {
                self.read().await?;
                continue;
            };
            let method = match frame {
                Frame::Heartbeat => None,
                Frame::Method(method) if channel == 0 => Some(method),
                _ => return Ok(None),
            };
            self.input.bytes.advance(bytes);
            let Some(method) = method else { continue };
            self.method = codec::ids(&method);
            return match method {
                AMQPClass::Connection(Method::Close(_)) => {
                    self.send(Method::CloseOk(CloseOk {})).await.and(Err(Refused::Left))
                }
                AMQPClass::Connection(method) => Ok(Some(method)),
                _ => Ok(None),
            };
        }
    }

    /// Repeats `attempt` through an election, unless the client leaves or is better off at another server.
    async fn retry<T, F>(&mut self, user: &str, attempt: impl Fn() -> F) -> Result<T, Refused>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        loop {
            let error = match attempt().await {
                Ok(value) => {
                    self.obstacle = None;
                    return Ok(value);
                }
                Err(RequestError::Rejected(error) | RequestError::Unavailable(error)) => error,
                Err(_) => ErrorCode::Busy,
            };
            // A new cluster raises its feature level just after its first election.
            let may_pass = matches!(error, ErrorCode::NoLeader | ErrorCode::Busy | ErrorCode::FeatureLevel { .. });
            if !may_pass || self.broker.is_outranked() {
                return Err(login_failure(error, user).into());
            }
            self.obstacle = Some(error);
            runtime::sleep(RETRY_DELAY).await;
            if !self.input.read_available(FRAME_BYTES_MAX as usize).await {
                return Err(Refused::Left);
            }
        }
    }
}

fn expected(method: &str) -> Refused {
    Failure::new(Code::CommandInvalid, format_args!("expected connection.{method}")).into()
}

fn login_failure(error: ErrorCode, user: &str) -> Failure {
    match error {
        ErrorCode::NotFound { name, .. } => Failure::new(
            Code::NotAllowed,
            format_args!("vhost {name} not found; add it with `restante namespace create`"),
        ),
        ErrorCode::Unauthenticated(AuthFailure::OtherNamespace) => {
            Failure::new(Code::NotAllowed, "access to this vhost refused; the user belongs to another namespace")
        }
        ErrorCode::Unauthenticated(AuthFailure::WrongPassword) if user == "guest" => Failure::new(
            Code::AccessRefused,
            "Login was refused: a secured cluster has no guest login; put a user and its password, or a token, in the URL",
        ),
        ErrorCode::Unauthenticated(AuthFailure::Missing) => {
            Failure::new(Code::AccessRefused, "Login was refused: EXTERNAL needs a client certificate")
        }
        ErrorCode::Unauthenticated(reason) => {
            Failure::new(Code::AccessRefused, format_args!("Login was refused: {reason}"))
        }
        ErrorCode::PermissionDenied { .. }
        | ErrorCode::QuotaExceeded(_)
        | ErrorCode::ShareExceeded(_)
        | ErrorCode::TooManyConnections { .. } => Failure::new(Code::NotAllowed, error),
        error => Failure::new(Code::ConnectionForced, error),
    }
}
