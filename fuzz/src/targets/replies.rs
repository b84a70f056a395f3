//! Generates server replies from fuzz input, with values small enough to match the session's state often.

use std::collections::BTreeSet;

use arbitrary::Arbitrary;
use restante_proto::messaging::consumer::{Attached, ConsumerLink};
use restante_proto::queue::{LeaseStatus, Tags};
use restante_proto::request::operation::Outcome;
use restante_proto::request::query::{Answer, Page};
use restante_proto::wire::client::{self, ClientInfo, DeliveryRun, OutcomeRun, Reply, SendFailure};
use restante_proto::{
    ClusterId, Epoch, ErrorCode, Id, Name, Offset, RequestId, SendAck, SendOutcome, SendRejection, Sequence,
    ServerAddress, Tag, Time, Timestamp,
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
    Redirect(ArbitraryErrorCode),
    Rejected(Option<u8>, ArbitraryErrorCode),
    Registered(u8, u8),
    Deregistered(u8),
    Opened {
        request_id: u8,
        producer: u8,
        registration: u8,
    },
    Closed(u8),
    PublishAcks {
        producer: u8,
        first: u8,
        outcomes: Vec<u8>,
    },
    /// Acks the next expected sequences, so that sends make progress.
    NextPublishAcks {
        producer: u8,
        count: u8,
    },
    Failed {
        producer: u8,
        sequence: u8,
        reason: ArbitraryFailure,
    },
    Attached {
        request_id: u8,
        registration: u8,
        epoch: u8,
        acked: u8,
    },
    Detached(u8),
    Deliver {
        registration: u8,
        epoch: u8,
        offsets: Vec<u8>,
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
        request_id: u8,
        clients: Vec<u8>,
        more: bool,
    },
    Done(u8),
    Servers(Vec<u8>),
    Consuming {
        request_id: u8,
        consumer: u8,
        lease_ms: u16,
    },
    /// Each pair is a tag and the length of a run.
    Leased {
        consumer: u8,
        lease_ms: u16,
        runs: Vec<(u8, u8)>,
    },
    /// Each triple is a first tag, a last tag and a status.
    Settled {
        request_id: u8,
        lease_ms: u16,
        statuses: Vec<(u8, u8, u8)>,
    },
    LeasesExpired {
        consumer: u8,
        first: u8,
        last: u8,
    },
    ConsumerDetached {
        consumer: u8,
        connection: u8,
    },
}

#[derive(Debug, Arbitrary)]
pub(super) enum ArbitraryErrorCode {
    NotRegistered,
    RegistrationEnded,
    AlreadyRegistered,
    NoLeader,
    DiskFull,
    Stopping,
    EpochMoved(u8),
    TooManyClients,
    TooManyProducers,
    Version,
    WrongCluster,
    Malformed,
}

#[derive(Debug, Arbitrary)]
pub(super) enum ArbitraryFailure {
    Gap(u8),
    ProducerClosed,
    OtherContent,
    AlreadyAnswered,
    TooManyInFlight(u32),
    Unavailable(ArbitraryErrorCode),
}

impl ArbitraryReply {
    /// Builds the reply and its trailing content bytes. `request_ids` lists the ids the session sent, oldest first.
    /// `settled` holds the (producer, sequence) pairs that already got a response.
    pub(super) fn reply(self, request_ids: &[RequestId], settled: &BTreeSet<(u64, u64)>) -> (Reply, Vec<u8>) {
        // Prefer recent request ids, which are likely still pending.
        let request_id = |n: u8| request_ids.iter().rev().nth(usize::from(n % 6)).copied().unwrap_or_default();
        let names = |names: Vec<u8>| names.into_iter().take(70).map(address).collect::<Vec<_>>();
        let outcome = |n: u8| match n {
            0 => SendOutcome::Rejected(SendRejection::InboxFull),
            1 => SendOutcome::Rejected(SendRejection::NoSuchClient),
            n => SendOutcome::Accepted(Offset(n.into())),
        };
        let mut contents = Vec::new();
        let reply = match self {
            Self::Welcome { cluster, server, servers } => Reply::Welcome {
                versions: restante_proto::CLIENT_VERSIONS,
                cluster: cluster.map(|n| ClusterId((n % 3).into())),
                server: name(server),
                servers: names(servers),
                related: Box::default(),
            },
            Self::Pong(n) => Reply::Pong(n),
            Self::Redirect(reason) => Reply::Redirect { reason: reason.error_code() },
            Self::Rejected(n, error_code) => {
                Reply::Rejected { request_id: n.map(request_id), error_code: error_code.error_code() }
            }
            Self::Registered(n, registration) => Reply::Operated {
                request_id: request_id(n),
                outcome: Outcome::Registered { registration: id(registration) },
            },
            Self::Deregistered(n) => Reply::Operated { request_id: request_id(n), outcome: Outcome::Done },
            Self::Opened { request_id: n, producer, registration } => Reply::Operated {
                request_id: request_id(n),
                outcome: Outcome::ProducerOpened { producer: id(producer), registration: id(registration) },
            },
            Self::Closed(n) => Reply::Operated { request_id: request_id(n), outcome: Outcome::Done },
            Self::PublishAcks { producer, first, outcomes } => Reply::PublishAcks {
                producer: id(producer),
                first: Sequence(first.into()),
                // High values stand for runs, some of them empty.
                outcomes: outcomes
                    .into_iter()
                    .map(|n| OutcomeRun {
                        first: SendAck::new(outcome(n), Id(n.into())),
                        count: n.checked_sub(248).unwrap_or(1).into(),
                    })
                    .collect(),
            },
            Self::NextPublishAcks { producer, count } => {
                let producer = id(producer);
                let next = (1..).find(|sequence| !settled.contains(&(producer.0, *sequence))).unwrap_or(1);
                let run = OutcomeRun {
                    first: SendAck::new(SendOutcome::Accepted(Offset(next)), Id(next)),
                    count: (count % 6).into(),
                };
                Reply::PublishAcks { producer, first: Sequence(next), outcomes: vec![run] }
            }
            Self::Failed { producer, sequence, reason } => Reply::SendFailed {
                producer: id(producer),
                sequence: Sequence(sequence.into()),
                reason: reason.failure(),
            },
            Self::Attached { request_id: n, registration, epoch, acked } => Reply::Attached {
                request_id: request_id(n),
                attached: Attached::exclusive(id(registration), Epoch((epoch % 5).into()), 0, Offset(acked.into())),
            },
            Self::Detached(n) => Reply::Detached { request_id: request_id(n) },
            Self::Deliver { registration, epoch, offsets, content_bytes, contents: bytes } => {
                contents = bytes;
                let deliveries = offsets.into_iter().map(|offset| delivery(offset, (content_bytes % 4).into()));
                let rest: Vec<u32> = (0..u32::from(content_bytes / 4 % 4)).collect();
                let deliveries: Vec<_> = deliveries.map(|first| DeliveryRun { first, rest: rest.clone() }).collect();
                if content_bytes < 200 {
                    // Make the content length match the delivery headers.
                    contents.resize(deliveries.iter().map(|run| run.content_bytes() as usize).sum(), 0);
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
            Self::Clients { request_id: n, clients, more } => {
                let row = |n| ClientInfo {
                    name: name(n),
                    registration: id(n),
                    server: name(n),
                    online: more,
                    last_seen: Time(0),
                    backlog: 0,
                    backlog_bytes: 0,
                    producers: 0,
                };
                let answer = Answer::Clients(Page { items: clients.into_iter().map(row).collect(), more });
                Reply::Answer { request_id: request_id(n), answer: Box::new(answer), messages: Vec::new() }
            }
            Self::Done(n) => Reply::Done { request_id: request_id(n) },
            Self::Servers(servers) => Reply::Servers { servers: names(servers) },
            Self::Consuming { request_id: n, consumer, lease_ms } => Reply::Attached {
                request_id: request_id(n),
                attached: Attached::queue(id(consumer), 0, lease_ms.into()),
            },
            Self::Leased { consumer, lease_ms, runs } => {
                let run = |(first, more): (u8, u8)| {
                    (tag(first), DeliveryRun { first: delivery(first, 1), rest: vec![1; usize::from(more % 3)] })
                };
                let deliveries: Vec<_> = runs.into_iter().take(8).map(run).collect();
                contents.resize(deliveries.iter().map(|(_, run)| run.count()).sum(), 0);
                Reply::Leased {
                    consumer: id(consumer),
                    lease_ms: lease_ms.into(),
                    deliveries,
                    starts_once: lease_ms % 2 == 1,
                }
            }
            Self::Settled { request_id: n, lease_ms, statuses } => {
                use LeaseStatus::{Acked, DeadLettered, Expired, Forgotten, Leased, NotGranted, Released, Retrying};
                let all = [Leased, Acked, Released, Retrying, DeadLettered, Expired, NotGranted, Forgotten];
                let status = |(first, last, n): (u8, u8, u8)| {
                    (Tags { first: tag(first), last: tag(last) }, all[usize::from(n % 8)])
                };
                let statuses = statuses.into_iter().map(status).collect();
                Reply::Settled { request_id: request_id(n), lease_ms: lease_ms.into(), statuses }
            }
            Self::LeasesExpired { consumer, first, last } => Reply::LeasesExpired {
                consumer: id(consumer),
                tags: Tags { first: tag(first), last: tag(last) },
                cancelled: first % 2 == 1,
            },
            Self::ConsumerDetached { consumer, connection } => Reply::ConsumerDetached(ConsumerLink {
                consumer: id(consumer),
                epoch: Epoch(0),
                connection: (connection % 4).into(),
            }),
        };
        (reply, contents)
    }
}

fn delivery(offset: u8, content_bytes: u32) -> client::Delivery {
    client::Delivery {
        offset: Offset(offset.into()),
        message: id(offset),
        from: name(offset),
        producer: id(1),
        sequence: Sequence(offset.into()),
        timestamp: Timestamp(0),
        redelivered: offset.is_multiple_of(2),
        content_bytes,
        topic: None,
        receipt: None,
        ttl_ms: None,
        priority: 0,
        history: None,
    }
}

fn tag(n: u8) -> Tag {
    Tag(if n == u8::MAX { u64::MAX } else { (n % 8).into() })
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

impl ArbitraryErrorCode {
    fn error_code(self) -> ErrorCode {
        match self {
            Self::NotRegistered => ErrorCode::NotRegistered,
            Self::RegistrationEnded => ErrorCode::RegistrationEnded,
            Self::AlreadyRegistered => ErrorCode::AlreadyRegistered { registration: id(1) },
            Self::NoLeader => ErrorCode::NoLeader,
            Self::DiskFull => ErrorCode::DiskFull,
            Self::Stopping => ErrorCode::Stopping,
            Self::EpochMoved(current) => ErrorCode::EpochMismatch { current: Epoch(current.into()) },
            Self::TooManyClients => ErrorCode::TooManyClients { quota: 1 },
            Self::TooManyProducers => ErrorCode::TooManyProducers { quota: 1 },
            Self::Version => ErrorCode::Version {
                supported: restante_proto::PEER_VERSIONS,
                requested: restante_proto::CLIENT_VERSIONS,
            },
            Self::WrongCluster => {
                ErrorCode::WrongCluster { actual: ClusterId(9), expected: ClusterId(7), restored_from: None }
            }
            Self::Malformed => ErrorCode::Malformed("because".into()),
        }
    }
}

impl ArbitraryFailure {
    fn failure(self) -> SendFailure {
        match self {
            Self::Gap(expected) => SendFailure::Gap { expected: Sequence(expected.into()) },
            Self::ProducerClosed => SendFailure::ProducerClosed,
            Self::OtherContent => SendFailure::ContentMismatch,
            Self::AlreadyAnswered => SendFailure::AlreadyConfirmed,
            Self::TooManyInFlight(max_in_flight) => SendFailure::TooManyInFlight { max_in_flight },
            Self::Unavailable(error_code) => SendFailure::Unavailable(error_code.error_code()),
        }
    }
}
