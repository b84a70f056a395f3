//! Checks of single servers, which calls cannot make because they fail over.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures::future::{join_all, select};
use rand::seq::SliceRandom as _;
use restante_proto::request::command::{Command, encode_content};
use restante_proto::request::query::Query;
use restante_proto::security::auth::DEFAULT_NAMESPACE;
use restante_proto::wire::client::{Reply, Request};
use restante_proto::{ErrorCode, Id, Offset, Sequence, limits};
use restante_runtime::{self as runtime, Host};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::connection::Connection;
use super::task::Task;
use super::{admin_login, admin_token, elapsed, name};
use crate::checkers::limits::isolated::{self, Attempt};
use crate::env::context;
use crate::guarantee::{Guarantee, Violation};
use crate::plan::{Feature, Plan, Protocol};
use crate::scenario::address;
use crate::transport::{Frames, command_frame, request_frame};

/// The size of each memory pool in plans with slow clients.
pub(crate) const POOL_BYTES: usize = 128 << 10;
/// Large enough to need a permit from a pool, and larger than the socket buffer of those plans.
const PAYLOAD_BYTES: usize = 48 << 10;
/// The inbox that the slow connections read.
const SLOW: &str = "isolation.slow";
/// The inbox that the well-behaved client reads.
const MODEST: &str = "isolation.modest";
/// Time for the stalled connections to get their permits.
const SETTLE_TIME: Duration = Duration::from_millis(400);
/// Readiness can change between two requests, and a connection can break for other reasons. So a check fails only
/// after this many attempts.
const ATTEMPTS: usize = 4;

/// Fails the run after the current step.
pub(super) fn report(guarantee: Guarantee, text: String) {
    let violation = Violation::new(guarantee, text).at(elapsed());
    context::with(|run| run.report_violation(violation));
}

async fn response(mut connection: runtime::Connection) -> io::Result<(u16, Value)> {
    let mut text = String::new();
    connection.reader.read_to_string(&mut text).await?;
    let status = text.split(' ').nth(1).and_then(|status| status.parse().ok());
    let (status, (_, body)) = status.zip(text.split_once("\r\n\r\n")).ok_or(io::ErrorKind::UnexpectedEof)?;
    // The health routes answer in plain text.
    Ok((status, if body.starts_with('{') { serde_json::from_str(body)? } else { Value::Null }))
}

impl Task {
    fn server<'a>(&'a self, name: &'a str) -> Server<'a> {
        Server { host: &self.client.ctx.host, plan: self.plan(), name }
    }

    /// Checks during the faults that each server's status agrees with its readiness endpoint.
    pub async fn watch_readiness(mut self) {
        for server in self.plan().server_hosts().iter().cycle() {
            self.pause(3000).await;
            if !self.is_in_faults() {
                return;
            }
            let _ = runtime::timeout(self.plan().round_trip(), self.server(server).check_readiness()).await;
        }
    }

    /// Checks that every server responds, and if the plan says so, that slow clients of one slow only themselves.
    pub async fn probe_servers(&mut self, admin: &Arc<Connection>) {
        let mut servers = self.plan().server_hosts();
        join_all(servers.iter().map(|name| self.server(name).check_responds())).await;
        if self.plan().mix.slow_clients == 0 {
            return;
        }
        // JSON escapes the byte 1 in six, so that response exceeds all buffers between the pool and the client.
        for (inbox, byte) in [(name(SLOW), 1), (name(MODEST), b'x')] {
            self.register(admin, &inbox).await;
            let message = self.bare_message(&vec![byte; PAYLOAD_BYTES - 16]);
            self.send(admin, inbox.clone(), inbox, message).await;
        }
        servers.shuffle(&mut self.rng);
        for name in &servers {
            if self.server(name).is_ready().await && self.server(name).check_isolation().await.is_ok() {
                break;
            }
        }
    }
}

/// What the well-behaved client does. Each needs a different pool.
#[derive(Clone, Copy, strum::Display)]
enum Transfer {
    #[strum(to_string = "read a large message over HTTP")]
    HttpRead,
    #[strum(to_string = "send a large message over HTTP")]
    HttpSend,
    #[strum(to_string = "peek at a large message")]
    NativeRead,
    #[strum(to_string = "send a large frame")]
    NativeSend,
}

#[derive(Clone, Copy)]
struct Server<'a> {
    host: &'a Host,
    plan: &'a Plan,
    name: &'a str,
}

impl Server<'_> {
    /// Writes a request whose body has `length` bytes on a new connection. It stalls if `body` is shorter.
    async fn http(self, line: &str, length: usize, body: &[u8]) -> io::Result<runtime::Connection> {
        let at = address(self.name);
        let mut head = format!("{line} HTTP/1.1\r\nhost: {at}\r\nconnection: close\r\n");
        if self.plan.has(Feature::Users) {
            head += &format!("authorization: Bearer {}\r\n", admin_token().expose());
        }
        head += &format!("content-type: text/plain\r\ncontent-length: {length}\r\n\r\n");
        let mut connection = self.host.network.connect(&at).await?;
        connection.writer.write_all(&[head.as_bytes(), body].concat()).await?;
        connection.writer.flush().await?;
        Ok(connection)
    }

    async fn get(self, target: &str) -> io::Result<runtime::Connection> {
        self.http(&format!("GET {target}"), 0, &[]).await
    }

    /// Starts a large send to a client that does not exist, and writes `written` bytes of it.
    async fn upload(self, written: usize) -> io::Result<runtime::Connection> {
        let line = format!("POST /v1/messages?from={MODEST}&to=isolation.nobody");
        self.http(&line, PAYLOAD_BYTES, &vec![b'x'; written]).await
    }

    async fn native(self, mut bytes: BytesMut) -> io::Result<Frames> {
        let login = admin_login(self.plan, Protocol::Native, DEFAULT_NAMESPACE);
        let mut frames =
            Frames::open(self.host, self.plan, &address(self.name), &login).await?.map_err(io::Error::other)?;
        frames.writer.send(&mut bytes).await?;
        Ok(frames)
    }

    async fn readiness(self) -> io::Result<bool> {
        Ok(response(self.get("/health/ready").await?).await?.0 == 200)
    }

    async fn is_ready(self) -> bool {
        matches!(runtime::timeout(self.plan.round_trip(), self.readiness()).await, Ok(Ok(true)))
    }

    async fn check_readiness(self) -> io::Result<()> {
        for _ in 0..ATTEMPTS {
            let (_, status) = response(self.get("/v1/status").await?).await?;
            if status["ready"].as_bool() != Some(!self.readiness().await?) {
                return Ok(());
            }
        }
        report(Guarantee::Honest, format!("/v1/status contradicts /health/ready: at {}", self.name));
        Ok(())
    }

    /// Any response counts, and so does a failed connection. The first request may be lost in a leader change.
    async fn check_responds(self) {
        for _ in 0..2 {
            let lookup = async { response(self.get("/v1/clients/nobody").await?).await };
            if runtime::timeout(self.plan.liveness_bound() / 2, lookup).await.is_ok() {
                return;
            }
        }
        report(Guarantee::Available, format!("a server does not answer a lookup after the faults: {}", self.name));
    }

    /// Fills every memory pool with stalled connections, and pipelines twice the send window on another one.
    async fn check_isolation(self) -> io::Result<()> {
        let http = (0..POOL_BYTES / (PAYLOAD_BYTES - limits::HTTP_SMALL_BYTES)).map(|n| async move {
            let route = if n % 2 == 0 { "inbox" } else { "inbox/events" };
            [self.get(&format!("/v1/clients/{SLOW}/{route}")).await, self.upload(PAYLOAD_BYTES / 2).await]
        });
        let native = (0..POOL_BYTES / PAYLOAD_BYTES).map(|_| async move {
            [self.native(peek(SLOW)).await, self.native(send(1, PAYLOAD_BYTES).split_to(PAYLOAD_BYTES / 2)).await]
        });
        let stalling = futures::future::join(join_all(http), join_all(native));
        let _stalled = runtime::timeout(self.plan.liveness_bound(), stalling).await?;
        runtime::sleep(SETTLE_TIME).await;
        let greedy = async {
            let _open = self.native(send(0, POOL_BYTES / 16).repeat(32)[..].into()).await;
            std::future::pending::<()>().await;
        };
        let transfers = [Transfer::HttpRead, Transfer::HttpSend, Transfer::NativeRead, Transfer::NativeSend];
        select(Box::pin(greedy), join_all(transfers.map(|transfer| self.check_transfer(transfer)))).await;
        Ok(())
    }

    async fn check_transfer(self, transfer: Transfer) {
        let mut attempts = Vec::new();
        let bound = self.plan.liveness_bound();
        while attempts.len() < ATTEMPTS && attempts.last().is_none_or(|last| *last == Attempt::Disconnected) {
            attempts.push(match runtime::timeout(bound, self.attempt(transfer)).await {
                Ok(Ok(attempt)) => attempt,
                _ if !self.is_ready().await => Attempt::Unavailable,
                Ok(Err(_)) => Attempt::Disconnected,
                Err(_) => Attempt::Starved(bound),
            });
        }
        if let Err(text) = isolated::check(self.name, &transfer.to_string(), &attempts) {
            report(Guarantee::Bounded, text);
        }
    }

    async fn attempt(self, transfer: Transfer) -> io::Result<Attempt> {
        match transfer {
            Transfer::HttpRead => http_outcome(self.get(&format!("/v1/clients/{MODEST}/inbox?limit=1")).await?).await,
            Transfer::HttpSend => http_outcome(self.upload(PAYLOAD_BYTES).await?).await,
            Transfer::NativeRead => native_outcome(self.native(peek(MODEST)).await?).await,
            Transfer::NativeSend => native_outcome(self.native(send(2, PAYLOAD_BYTES)).await?).await,
        }
    }
}

/// A send of the `n`th producer that does not exist. It passes through the pools and the log, and stores nothing.
fn send(n: u64, payload_bytes: usize) -> BytesMut {
    let send = Command::Send { producer: Id(u64::MAX - n), sequence: Sequence(1), confirmed: Sequence(0), to: SLOW };
    command_frame(&send, &encode_content(&Vec::new(), &vec![0; payload_bytes]))
}

fn peek(client: &str) -> BytesMut {
    let query = Query::Backlog { client: name(client), after: Offset(0), limit: 1 };
    request_frame(&Request::Query { request_id: 1, query, wait_ms: 0 })
}

async fn http_outcome(connection: runtime::Connection) -> io::Result<Attempt> {
    let (status, body) = response(connection).await?;
    Ok(match (status, body["code"].as_str()) {
        (_, Some("busy")) => Attempt::Busy,
        (_, Some("slow_body")) => Attempt::Disconnected,
        (500.., _) => Attempt::Unavailable,
        _ => Attempt::Served,
    })
}

async fn native_outcome(mut frames: Frames) -> io::Result<Attempt> {
    loop {
        return Ok(match frames.next().await? {
            Reply::Answer { .. } | Reply::SendFailed { .. } => Attempt::Served,
            Reply::Rejected { error_code: ErrorCode::Busy, .. } => Attempt::Busy,
            Reply::Rejected { .. } | Reply::Redirect { .. } => Attempt::Unavailable,
            _ => continue,
        });
    }
}
