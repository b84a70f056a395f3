//! Generates server replies from fuzz input, with values small enough to match the session's state often.

use std::collections::BTreeSet;

use arbitrary::Arbitrary;
use restante_proto::client::{self, ClientInfo, Reply, SendFailure};
use restante_proto::{
    ClusterId, Epoch, ErrorCode, Id, Name, Offset, RequestId, SendOutcome, SendRejection, Sequence, ServerAddress, Time,
};

/// A server reply. Request ids are chosen among those the session sent recently.
#[derive(Debug, Arbitrary)]
pub(super) enum ArbitraryReply {
    Welcome {
        cluster: Option<u8>,
        server: u8,
        servers: Vec<u8>,
    },
    Pong(u64),
    Redirect(WildRefusal),
    Rejected(Option<u8>, WildRefusal),
    Registered(u8, u8),
    Deregistered(u8),
    Opened {
        nonce: u8,
        stream: u8,
        registration: u8,
    },
    Closed(u8),
    PendingAcks {
        stream: u8,
        first: u8,
        outcomes: Vec<u8>,
    },
    /// Acks the next expected sequences, so that sends make progress.
    NextReceipts {
        stream: u8,
        count: u8,
    },
    Failed {
        stream: u8,
        number: u8,
        reason: WildFailure,
    },
    Attached {
        nonce: u8,
        registration: u8,
        epoch: u8,
        acknowledged: u8,
    },
    Detached(u8),
    Deliver {
        registration: u8,
        epoch: u8,
        positions: Vec<u8>,
        content_bytes: u8,
        contents: Vec<u8>,
    },
    Acked {
        registration: u8,
        epoch: u8,
        up_to: u64,
    },
    Fenced {
        registration: u8,
        epoch: u8,
        by: Option<u8>,
    },
    Clients {
        nonce: u8,
        clients: Vec<u8>,
        more: bool,
    },
    Done(u8),
    Servers(Vec<u8>),
}

#[derive(Debug, Arbitrary)]
pub(super) enum WildRefusal {
    NotRegistered,
    RegistrationEnded,
    AlreadyRegistered,
    NoLeader,
    DiskFull,
    Stopping,
    EpochMismatch(u8),
    TooManyClients,
    TooManyProducers,
    Version,
    WrongCluster,
    Malformed,
}

#[derive(Debug, Arbitrary)]
pub(super) enum WildFailure {
    Gap(u8),
    ProducerClosed,
    ContentMismatch,
    AlreadyConfirmed,
    TooManyInFlight(u32),
    Unavailable(WildRefusal),
}

impl ArbitraryReply {
    /// Builds the reply and its trailing content bytes. `request_ids` lists the ids the session sent, oldest first.
    /// `settled` holds the (producer, sequence) pairs that already got a response.
    pub(super) fn reply(self, nonces: &[RequestId], settled: &BTreeSet<(u64, u64)>) -> (Reply, Vec<u8>) {
        // Prefer recent request ids, which are likely still pending.
        let nonce = |n: u8| nonces.iter().rev().nth(usize::from(n % 6)).copied().unwrap_or_default();
        let names = |names: Vec<u8>| names.into_iter().take(70).map(address).collect::<Vec<_>>();
        let outcome = |n: u8| match n {
            0 => SendOutcome::Rejected(SendRejection::InboxFull),
            1 => SendOutcome::Rejected(SendRejection::NoSuchClient),
            n => SendOutcome::Accepted(Offset(n.into())),
        };
        let mut contents = Vec::new();
        let reply = match self {
            Self::Welcome { cluster, server, servers } => Reply::Welcome {
                cluster: cluster.map(|n| ClusterId((n % 3).into())),
                server: name(server),
                servers: names(servers),
            },
            Self::Pong(n) => Reply::Pong(n),
            Self::Redirect(reason) => Reply::Redirect { reason: reason.refusal() },
            Self::Rejected(n, refusal) => Reply::Rejected { nonce: n.map(nonce), refusal: refusal.refusal() },
            Self::Registered(n, registration) => Reply::Registered { nonce: nonce(n), registration: id(registration) },
            Self::Deregistered(n) => Reply::Deregistered { nonce: nonce(n) },
            Self::Opened { nonce: n, stream, registration } => {
                Reply::ProducerOpened { nonce: nonce(n), stream: id(stream), registration: id(registration) }
            }
            Self::Closed(n) => Reply::ProducerClosed { nonce: nonce(n) },
            Self::PendingAcks { stream, first, outcomes } => Reply::PendingAcks {
                stream: id(stream),
                first: Sequence(first.into()),
                outcomes: outcomes.into_iter().map(outcome).collect(),
            },
            Self::NextReceipts { stream, count } => {
                let stream = id(stream);
                let next = (1..).find(|number| !settled.contains(&(stream.0, *number))).unwrap_or(1);
                let positions = (0..u64::from(count % 6)).map(|n| SendOutcome::Accepted(Offset(next + n)));
                Reply::PendingAcks { stream, first: Sequence(next), outcomes: positions.collect() }
            }
            Self::Failed { stream, number, reason } => {
                Reply::SendFailed { stream: id(stream), number: Sequence(number.into()), reason: reason.failure() }
            }
            Self::Attached { nonce: n, registration, epoch, acknowledged } => Reply::Attached {
                nonce: nonce(n),
                registration: id(registration),
                epoch: Epoch((epoch % 5).into()),
                acknowledged: Offset(acknowledged.into()),
            },
            Self::Detached(n) => Reply::Detached { nonce: nonce(n) },
            Self::Deliver { registration, epoch, positions, content_bytes, contents: bytes } => {
                contents = bytes;
                let deliveries = positions.into_iter().map(|position| client::Delivery {
                    position: Offset(position.into()),
                    message: id(position),
                    from: name(position),
                    stream: id(1),
                    number: Sequence(position.into()),
                    time: Time(0),
                    redelivered: position % 2 == 0,
                    content_bytes: (content_bytes % 4).into(),
                    channel: None,
                    notice: None,
                });
                let deliveries: Vec<_> = deliveries.collect();
                if content_bytes < 200 {
                    // Make the content length match the delivery headers.
                    contents.resize(deliveries.iter().map(|d| d.content_bytes as usize).sum(), 0);
                }
                Reply::Deliver { registration: id(registration), epoch: Epoch((epoch % 5).into()), deliveries }
            }
            Self::Acked { registration, epoch, up_to } => {
                Reply::Acked { registration: id(registration), epoch: Epoch((epoch % 5).into()), up_to: Offset(up_to) }
            }
            Self::Fenced { registration, epoch, by } => Reply::Fenced {
                registration: id(registration),
                epoch: Epoch((epoch % 5).into()),
                by: by.map(|n| Epoch((n % 5).into())),
            },
            Self::Clients { nonce: n, clients, more } => {
                let row = |n| ClientInfo {
                    name: name(n),
                    registration: id(n),
                    home: name(n),
                    online: more,
                    last_seen: Time(0),
                    waiting: 0,
                    waiting_bytes: 0,
                    streams: 0,
                };
                Reply::Clients { nonce: nonce(n), clients: clients.into_iter().map(row).collect(), more }
            }
            Self::Done(n) => Reply::Done { nonce: nonce(n) },
            Self::Servers(servers) => Reply::Servers { servers: names(servers) },
        };
        (reply, contents)
    }
}

pub(super) fn name(n: u8) -> Name {
    Name::new(&format!("name{}", n % 4)).expect("a name")
}

pub(super) fn id(n: u8) -> Id {
    Id(u64::from(n % 5))
}

pub(super) fn address(n: u8) -> ServerAddress {
    ServerAddress { name: name(n), address: format!("{}:1", n % 6) }
}

impl WildRefusal {
    fn refusal(self) -> ErrorCode {
        match self {
            Self::NotRegistered => ErrorCode::NotRegistered,
            Self::RegistrationEnded => ErrorCode::RegistrationEnded,
            Self::AlreadyRegistered => ErrorCode::AlreadyRegistered { registration: id(1) },
            Self::NoLeader => ErrorCode::NoLeader,
            Self::DiskFull => ErrorCode::DiskFull,
            Self::Stopping => ErrorCode::Stopping,
            Self::EpochMismatch(current) => ErrorCode::EpochMismatch { current: Epoch(current.into()) },
            Self::TooManyClients => ErrorCode::TooManyClients { quota: 1 },
            Self::TooManyProducers => ErrorCode::TooManyProducers { quota: 1 },
            Self::Version => ErrorCode::Version { speaks: 9, asked: 1 },
            Self::WrongCluster => ErrorCode::WrongCluster { actual: ClusterId(9), expected: ClusterId(7) },
            Self::Malformed => ErrorCode::Malformed("because".into()),
        }
    }
}

impl WildFailure {
    fn failure(self) -> SendFailure {
        match self {
            Self::Gap(expected) => SendFailure::Gap { expected: Sequence(expected.into()) },
            Self::ProducerClosed => SendFailure::ProducerClosed,
            Self::ContentMismatch => SendFailure::ContentMismatch,
            Self::AlreadyConfirmed => SendFailure::AlreadyConfirmed,
            Self::TooManyInFlight(window) => SendFailure::TooManyInFlight { window },
            Self::Unavailable(refusal) => SendFailure::Unavailable(refusal.refusal()),
        }
    }
}
