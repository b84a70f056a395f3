//! A minimal broker that uses every runtime facility, for testing the harness itself.
//!
//! Inboxes are sharded over the servers without replication, in one append-only file each. The guarantees hold as long
//! as disks keep their data and servers restart. That is enough to test determinism and, with a [`Flaw`], that the
//! oracle detects violations.

mod client;
mod frames;
mod server;

use std::io;

use bytes::{Bytes, BytesMut};
use restante_proto::frame;
use restante_runtime::{BoxFuture, Connection};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::checkers;
use crate::plan::{Mix, Plan};
use crate::scenario::{ClientContext, ExitError, FrameDecoder, Oracle, Scenario, ServerContext};

const PORT: u16 = 8080;
const FRAME_BYTES_MAX: usize = 1 << 20;

/// A deliberate bug in the toy server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// Replies without syncing.
    NoSync,
    /// Stores a retried send again.
    NoDedup,
    /// Reverses each batch of deliveries.
    NoOrder,
    /// Keeps serving a consumer that was replaced.
    NoFence,
    /// Does not mark redeliveries.
    NoMark,
    /// Corrupts every seventh payload.
    Corrupts,
    /// Panics on the 97th request.
    Panics,
    /// Stops replying after 300 requests.
    Hangs,
}

/// The toy scenario.
#[derive(Debug, Clone, Copy, Default)]
pub struct Toy {
    /// The bug to enable, if any.
    pub flaw: Option<Flaw>,
}

impl Toy {
    fn has(self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }
}

/// The faults that the toy survives. It has no replication, so none of them may destroy synced data.
const TOLERATED_FAULTS: [&str; 21] = [
    "crash",
    "bounce",
    "stop",
    "power-cut",
    "pause",
    "partition",
    "bridge",
    "one-way",
    "isolate",
    "hold",
    "loss",
    "delay",
    "reset",
    "close-port",
    "drop",
    "reject",
    "mtu",
    "slow-sync",
    "stuck-sync",
    "clock-jump",
    "clock-drift",
];

impl Scenario for Toy {
    fn oracle(&self, plan: &Plan) -> Box<dyn Oracle> {
        checkers::oracle(plan, self.is_replicated())
    }

    fn plan_for_seed(&self, seed: u64) -> Plan {
        let mut plan = Plan::from_seed(seed);
        plan.faults.retain(|interval| TOLERATED_FAULTS.contains(&interval.fault.kind()));
        // The toy has no quotas or optional workloads.
        plan.mix = Mix::default();
        // Toy clients send all their messages even after the faults end, so limit the count to fit the run.
        let most = plan.duration.0 * 2 / plan.send_interval.end().0.max(1);
        plan.messages = plan.messages.min(u32::try_from(most).unwrap_or(u32::MAX));
        plan
    }

    fn server(&self, context: ServerContext) -> BoxFuture<'static, Result<(), ExitError>> {
        server::start(*self, context)
    }

    fn client(&self, context: ClientContext) -> BoxFuture<'static, Result<(), String>> {
        client::start(context)
    }

    fn decoder(&self) -> Box<dyn FrameDecoder> {
        Box::new(frames::ToyDecoder::default())
    }

    /// Each inbox is on one server.
    fn is_replicated(&self) -> bool {
        false
    }
}

/// The address of the server that stores `inbox`. Inboxes are assigned round-robin.
fn address_of(plan: &Plan, inbox: &str) -> String {
    let client = plan.client_names().iter().position(|name| name == inbox).unwrap_or(0);
    format!("{}:{PORT}", plan.servers[client % plan.servers.len()])
}

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Request {
    Put(Message),
    Attach { inbox: String, expected: u64, request_id: u64 },
    Get { inbox: String, epoch: u64, after: u64 },
    Ack { inbox: String, epoch: u64, to: u64 },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Message {
    to: String,
    from: String,
    producer: u64,
    sequence: u64,
    payload: Bytes,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Reply {
    Accepted { offset: u64 },
    Attached { epoch: u64, acked: u64 },
    EpochMismatch { current: u64 },
    Messages(Vec<(u64, bool, Message)>),
    Acked,
    Fenced,
}

/// A framed connection for requests and replies.
struct Pipe {
    connection: Connection,
    buffer: BytesMut,
}

impl Pipe {
    fn new(connection: Connection) -> Self {
        Self { connection, buffer: BytesMut::new() }
    }

    async fn send<T: Serialize>(&mut self, value: &T) -> io::Result<()> {
        let mut out = BytesMut::new();
        frame::put(&mut out, 1, value, &[]);
        self.connection.writer.write_all(&out).await
    }

    async fn receive<T: for<'de> Deserialize<'de>>(&mut self) -> io::Result<T> {
        loop {
            if let Some(frame) = frame::split(&mut self.buffer, FRAME_BYTES_MAX).map_err(io::Error::other)? {
                return frame::take(&frame.payload).map(|(value, _)| value).map_err(io::Error::other);
            }
            if self.connection.reader.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}
