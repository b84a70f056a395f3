//! Slow-clients workload: after the faults, fills every memory pool of one server with connections that stall, and
//! pipelines sends on another. A well-behaved client on the same host then needs each of those pools.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures::future::{join_all, select};
use rand::seq::SliceRandom;
use restante_proto::client::{REQUEST_KIND, Reply, Request};
use restante_proto::command::{Command, encode_content};
use restante_proto::query::Query;
use restante_proto::{ErrorCode, Id, Name, Offset, Sequence, frame, limits};
use restante_runtime as runtime;
use restante_runtime::Connection;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::address;
use super::client::{IdleTracker, SERVICE_STAGES, fork_context};
use super::http::{HttpClient, REQUEST_TIMEOUT, Response, get, read_response};
use super::login::Login;
use super::raw_connection::RawConnection;
use super::violation::report_violation;
use crate::checkers::isolated::{self, Attempt};
use crate::guarantee::Guarantee;
use crate::scenario::{ClientContext, Stage};

/// The client whose inbox the slow connections read.
const SLOW: &str = "isolation.slow";
/// The well-behaved client.
const MODEST: &str = "isolation.modest";
/// The size of each memory pool in plans with this workload.
pub(super) const POOL_BYTES: usize = 128 << 10;
/// Large enough to need a permit, and larger than the socket buffer of plans with this workload.
const PAYLOAD_BYTES: usize = 48 << 10;
/// Stalled HTTP connections of each kind: enough to fill a pool, so that a request without eviction times out.
const HTTP_CONNECTIONS: usize = POOL_BYTES / (PAYLOAD_BYTES - limits::HTTP_SMALL_BYTES);
const NATIVE_CONNECTIONS: usize = POOL_BYTES / PAYLOAD_BYTES;
/// The greedy sender's burst, which is twice the send window.
const GREEDY_SENDS: usize = 32;
/// Time for the stalled connections to get their permits.
const SETTLE_TIME: Duration = Duration::from_millis(400);
const ATTEMPTS_MAX: usize = 3;

/// Whether `name` is a client of this workload.
pub(super) fn is_own_client(name: &str) -> bool {
    [SLOW, MODEST].contains(&name)
}

pub(super) async fn run(mut ctx: ClientContext, idle: Arc<IdleTracker>) -> Result<(), String> {
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&ctx.stages, healing, service).await;
        if service == Stage::Service {
            let mut http = HttpClient::new(fork_context(&mut ctx));
            for name in [SLOW, MODEST] {
                http.request_with_retry("POST", "/v1/clients", &json!({ "name": name })).await;
            }
            http.disconnect();
            let mut servers = ctx.plan.server_hosts();
            servers.shuffle(&mut ctx.rng);
            for name in &servers {
                // A server that fails before the contention begins is not serving clients.
                if (Server { ctx: &ctx, name }).contend().await.is_ok() {
                    break;
                }
            }
        }
        idle.mark_idle(service);
    }
    Ok(())
}

/// What the well-behaved client does. Each operation needs a different pool.
#[derive(Debug, Clone, Copy)]
enum Operation {
    HttpRead,
    HttpSend,
    NativeRead,
    NativeSend,
}

struct Server<'a> {
    ctx: &'a ClientContext,
    name: &'a str,
}

impl Server<'_> {
    async fn contend(&self) -> io::Result<()> {
        let timeout = Duration::from(self.ctx.plan.service_timeout);
        let stalled = runtime::timeout(timeout, self.stall()).await??;
        let mut greedy = runtime::timeout(timeout, RawConnection::connect(self.ctx, self.name)).await??;
        let pipelining = async {
            let mut frames = BytesMut::new();
            (0..GREEDY_SENDS).for_each(|_| put_send(&mut frames, 0, 2 * POOL_BYTES / GREEDY_SENDS));
            let _ = greedy.writer.send(&mut frames).await;
            std::future::pending::<()>().await;
        };
        runtime::sleep(SETTLE_TIME).await;
        let operations = [Operation::HttpRead, Operation::HttpSend, Operation::NativeRead, Operation::NativeSend];
        select(Box::pin(pipelining), join_all(operations.map(|operation| self.check(operation, timeout)))).await;
        drop(stalled);
        Ok(())
    }

    /// Stores a large message in both inboxes, then opens the connections that stall.
    async fn stall(&self) -> io::Result<(Vec<Connection>, Vec<RawConnection>)> {
        // JSON escapes this byte in six, so the response exceeds all buffers between the pool and the client.
        for (to, byte) in [(SLOW, 1), (MODEST, b'x')] {
            let (status, response) = response(self.upload(to, byte, PAYLOAD_BYTES).await?).await?;
            if status != 201 {
                return Err(io::Error::other(format!("{status} {response}")));
            }
        }
        let http = join_all((0..HTTP_CONNECTIONS).map(|n| async move {
            let route = if n % 2 == 0 { "inbox" } else { "inbox/events" };
            let reader = self.request(&format!("GET /v1/clients/{SLOW}/{route}"), "", &[]).await?;
            io::Result::Ok([reader, self.upload(SLOW, b'x', PAYLOAD_BYTES / 2).await?])
        }));
        let http = http.await.into_iter().collect::<io::Result<Vec<_>>>()?;
        let native = join_all((0..NATIVE_CONNECTIONS).map(|_| async move {
            let mut half = BytesMut::new();
            put_send(&mut half, 1, PAYLOAD_BYTES);
            half.truncate(PAYLOAD_BYTES / 2);
            io::Result::Ok([self.native(peek(SLOW)?).await?, self.native(half).await?])
        }));
        let native = native.await.into_iter().collect::<io::Result<Vec<_>>>()?;
        Ok((http.into_iter().flatten().collect(), native.into_iter().flatten().collect()))
    }

    async fn check(&self, operation: Operation, timeout: Duration) {
        let mut attempts = Vec::new();
        while attempts.len() < ATTEMPTS_MAX && attempts.last().is_none_or(|last| *last == Attempt::Disconnected) {
            attempts.push(match runtime::timeout(timeout, self.attempt(operation)).await {
                Ok(Ok(attempt)) => attempt,
                _ if !self.is_ready().await => Attempt::Unavailable,
                Ok(Err(_)) => Attempt::Disconnected,
                Err(_) => Attempt::Starved(timeout),
            });
        }
        let what = match operation {
            Operation::HttpRead => "read a large message over HTTP",
            Operation::HttpSend => "send a large message over HTTP",
            Operation::NativeRead => "peek at a large message",
            Operation::NativeSend => "send a large frame",
        };
        if let Err(text) = isolated::check(self.name, what, &attempts) {
            report_violation(Guarantee::Bounded, &text);
        }
    }

    async fn attempt(&self, operation: Operation) -> io::Result<Attempt> {
        match operation {
            Operation::HttpRead => {
                http_outcome(self.request(&format!("GET /v1/clients/{MODEST}/inbox?limit=1"), "", &[]).await?).await
            }
            Operation::HttpSend => http_outcome(self.upload(MODEST, b'x', PAYLOAD_BYTES).await?).await,
            Operation::NativeRead => native_outcome(self.native(peek(MODEST)?).await?).await,
            Operation::NativeSend => {
                let mut frame = BytesMut::new();
                put_send(&mut frame, 2, PAYLOAD_BYTES);
                native_outcome(self.native(frame).await?).await
            }
        }
    }

    async fn is_ready(&self) -> bool {
        let at = address(self.name);
        let status = async { get(self.ctx, self.ctx.host.network.connect(&at).await?, &at, "/health/ready").await };
        matches!(runtime::timeout(REQUEST_TIMEOUT, status).await, Ok(Ok(200)))
    }

    /// Starts sending a payload of [`PAYLOAD_BYTES`] over HTTP, and writes the first `written` of them.
    async fn upload(&self, to: &str, byte: u8, written: usize) -> io::Result<Connection> {
        let headers = format!("content-type: text/plain\r\ncontent-length: {PAYLOAD_BYTES}\r\n");
        self.request(&format!("POST /v1/messages?from={MODEST}&to={to}"), &headers, &vec![byte; written]).await
    }

    /// Writes an HTTP request on a new connection.
    async fn request(&self, line: &str, headers: &str, body: &[u8]) -> io::Result<Connection> {
        let at = address(self.name);
        let mut connection = self.ctx.host.network.connect(&at).await?;
        let head = format!("{line} HTTP/1.1\r\nhost: {at}\r\n{}{headers}\r\n", Login::of(self.ctx).headers());
        connection.writer.write_all(&[head.as_bytes(), body].concat()).await?;
        connection.writer.flush().await?;
        Ok(connection)
    }

    /// Writes `frames` on a new native connection.
    async fn native(&self, mut frames: BytesMut) -> io::Result<RawConnection> {
        let mut connection = RawConnection::connect(self.ctx, self.name).await?;
        connection.writer.send(&mut frames).await?;
        Ok(connection)
    }
}

/// Appends a send on the `n`th of the producers that do not exist. It passes through the pools and the log like any
/// other, and leaves nothing behind.
fn put_send(frames: &mut BytesMut, n: u64, payload_bytes: usize) {
    let send = Command::Send { producer: Id(u64::MAX - n), sequence: Sequence(1), confirmed: Sequence(0), to: SLOW };
    send.put(frames, &encode_content(&Vec::new(), &vec![0; payload_bytes]));
}

fn peek(client: &str) -> io::Result<BytesMut> {
    let (mut frames, client) = (BytesMut::new(), Name::new(client).map_err(io::Error::other)?);
    frame::put(
        &mut frames,
        REQUEST_KIND,
        &Request::Query { request_id: 1, query: Query::Backlog { client, after: Offset(0), limit: 1 }, wait_ms: 0 },
        &[],
    );
    Ok(frames)
}

async fn response(mut connection: Connection) -> io::Result<Response> {
    Ok(read_response(&mut connection, &mut Vec::new()).await?.0)
}

async fn http_outcome(connection: Connection) -> io::Result<Attempt> {
    let (status, body) = response(connection).await?;
    Ok(match (status, body.get("code").and_then(Value::as_str)) {
        (_, Some("busy")) => Attempt::Busy,
        (_, Some("slow_body")) => Attempt::Disconnected,
        (500.., _) => Attempt::Unavailable,
        _ => Attempt::Served,
    })
}

async fn native_outcome(mut connection: RawConnection) -> io::Result<Attempt> {
    loop {
        return Ok(match connection.next().await? {
            Reply::Answer { .. } | Reply::SendFailed { .. } => Attempt::Served,
            Reply::Rejected { error_code: ErrorCode::Busy, .. } => Attempt::Busy,
            Reply::Rejected { .. } | Reply::Redirect { .. } => Attempt::Unavailable,
            _ => continue,
        });
    }
}
