//! The attempts of a tenant over the native protocol.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rand::RngExt;
use restante_proto::access::AccessChange;
use restante_proto::auth::AuthFailure;
use restante_proto::client::{Delivery, DeliveryRun, Reply, Request, SendFailure, StatusDetail};
use restante_proto::command::{Command, REPLY_TO, decode_content, encode_content};
use restante_proto::consumer::{Attach, ConsumerSource, Transport};
use restante_proto::idempotency::key_hash;
use restante_proto::internal::ANONYMOUS;
use restante_proto::operation::{Operation, Outcome};
use restante_proto::permission::Kind;
use restante_proto::query::{Answer, Query};
use restante_proto::queue::{Nack, QueueSetting, RetrySetting, Settlement};
use restante_proto::retention::{Retention, Start};
use restante_proto::sharing::{Address, SendOptions, Target, WhenFull};
use restante_proto::{
    ConsumerId, Epoch, ErrorCode, Name, Offset, ProducerId, RequestId, SendOutcome, SendRejection, Sequence, Tag,
    samples,
};
use restante_runtime as runtime;

use super::{CALL_TIMEOUT, NAMESPACES, STAY_INTERVAL, STAY_ROUNDS, Tenant, elapsed, payload, pick};
use crate::history::{AccessOutcome, Attempt, EVERYONE, Resource};
use crate::workloads::login::{KEEPALIVE, Login, command_frame, is_temporary, name, operation_frame, request_frame};
use crate::workloads::raw_connection::RawConnection;

/// Large enough for all resources of a namespace, and most of their messages.
const PAGE: u32 = 50;

/// The open producers with their last sequence, by namespace, user and sender. They outlast permissions.
pub(super) type Producers = BTreeMap<(&'static str, &'static str, String), (ProducerId, u64)>;

/// Makes several attempts on one connection.
pub(super) async fn attempt_some(tenant: &mut Tenant, producers: &mut Producers) -> Option<()> {
    let attempts: Vec<_> = (0..tenant.ctx.rng.random_range(2..10)).map(|_| tenant.draw_attempt()).collect();
    let namespace = tenant.ctx.rng.random_bool(0.1).then(|| pick(&mut tenant.ctx.rng, &NAMESPACES));
    let mut session = Session::open(tenant, namespace).await?;
    for attempt in attempts {
        let Attempt::Send { from, .. } = &attempt else {
            session.attempt(tenant, attempt).await?;
            continue;
        };
        let key = (tenant.namespace, tenant.user, from.clone());
        let (producer, last) = match producers.remove(&key) {
            Some(open) => open,
            None => match session.attempt(tenant, Attempt::SendAs(from.clone())).await? {
                Reply::Operated { outcome: Outcome::ProducerOpened { producer, .. }, .. } => (producer, 0),
                _ => continue,
            },
        };
        if let Reply::PublishAcks { .. } = session.send(tenant, attempt, producer, last + 1).await? {
            producers.insert(key, (producer, last + 1));
        }
    }
    Some(())
}

/// Keeps a connection open for a while, usually with a consumer, and checks whether it is still served. Then tries to
/// resume the consumer under the name of another queue, which must not yield the messages of the first.
pub(super) async fn stay(tenant: &mut Tenant) -> Option<()> {
    let (kind, request_id) = (pick(&mut tenant.ctx.rng, &[Kind::Client, Kind::Queue]), tenant.next_number().into());
    let (source, other) = (tenant.draw_source(kind), tenant.draw_source(Kind::Queue));
    keep_consuming(tenant, source, request_id).await;
    tenant.change_server();
    let mut session = Session::open(tenant, None).await?;
    session.consume(tenant, other, request_id, 2).await?;
    session.wait_for_lease(tenant, STAY_INTERVAL).await.map(drop)
}

async fn keep_consuming(tenant: &mut Tenant, source: Resource, request_id: RequestId) -> Option<()> {
    let mut session = Session::open(tenant, None).await?;
    let reply = session.consume(tenant, source.clone(), request_id, 1).await?;
    let source = Some(source).filter(|_| !matches!(reply, Reply::Rejected { .. }));
    for _ in 0..STAY_ROUNDS {
        tenant.note_progress();
        runtime::sleep(STAY_INTERVAL).await;
        let call = tenant.begin_stay(source.clone(), elapsed());
        session.call(tenant, call, request_frame(&Request::Ping(call))).await?;
        if let Some((consumer, tag)) = session.lease.take_if(|_| tenant.ctx.rng.random()) {
            let dead_letter = Settlement::Nack(Nack::DeadLetter { reason: "unwanted".to_owned() });
            let settlement = if tenant.ctx.rng.random() { Settlement::Ack } else { dead_letter };
            session.exchange(tenant, settle_frame(tenant.next_number().into(), consumer, tag, settlement)).await?;
        }
    }
    Some(())
}

/// A connection of a tenant. Its methods return `None` when it can no longer be used.
pub(super) struct Session {
    pub connection: RawConnection,
    /// The call that started the connection's consumer.
    consuming: u64,
    /// The consumer's last lease.
    pub lease: Option<(ConsumerId, Tag)>,
}

impl Session {
    /// Logs in, to `namespace` if one is given.
    pub async fn open(tenant: &Tenant, namespace: Option<&'static str>) -> Option<Self> {
        let call = tenant.begin(namespace.map_or(Attempt::LogIn, Attempt::Enter));
        let login = Login { namespace: namespace.map(name), ..tenant.login.clone() };
        let opening = RawConnection::log_in(&tenant.ctx.host, &tenant.server, login);
        let opened = runtime::timeout(CALL_TIMEOUT, opening).await.ok()?.ok()?;
        tenant.end(call, opened.as_ref().map_or_else(rejection, |_| Some(AccessOutcome::Allowed)));
        Some(Self { connection: opened.ok()?, consuming: call, lease: None })
    }

    /// Makes an attempt that takes one request and names no id.
    pub async fn attempt(&mut self, tenant: &Tenant, attempt: Attempt) -> Option<Reply> {
        let (request_id, call) = (tenant.next_number().into(), tenant.begin(attempt.clone()));
        let frame = attempt_frame(request_id, &attempt, &tenant.server);
        let reply = self.call(tenant, call, frame).await?;
        if let Attempt::List(kind) = attempt {
            listed_names(&reply).iter().for_each(|name| tenant.list(call, kind, name));
        }
        Some(reply)
    }

    /// Makes an [`Attempt::Send`], in one of the commands that can express it.
    pub async fn send(
        &mut self,
        tenant: &Tenant,
        attempt: Attempt,
        producer: ProducerId,
        sequence: u64,
    ) -> Option<Reply> {
        let Attempt::Send { from, to: Resource(kind, to), reply_to } = &attempt else { return None };
        let call = tenant.begin(attempt.clone());
        let headers = reply_to.iter().map(|client| (REPLY_TO.to_owned(), (*client).to_owned())).collect();
        let content = encode_content(&headers, payload(call).as_bytes());
        let (sequence, confirmed) = (Sequence(sequence), Sequence(sequence - 1));
        let to = match kind {
            Kind::Client if to == EVERYONE => Target::Broadcast,
            Kind::Client => Target::Client(to),
            Kind::Queue => Target::Queue(to),
            Kind::Topic => Target::Topic(to),
        };
        let command = match (to, call % 3) {
            (Target::Client(to), 0) => Command::Send { producer, sequence, confirmed, to },
            (to, 1) if to != Target::Broadcast => {
                Command::SendBatch { producer, sequence, confirmed, to, sizes: vec![content.len() as u32] }
            }
            (to, _) => {
                // Users who may send under one name share its keys.
                let idempotency_key =
                    (from == ANONYMOUS).then(|| key_hash(tenant.next_number().to_string().as_bytes()));
                let options = SendOptions { idempotency_key, ..SendOptions::default() };
                Command::SendWithOptions { producer, sequence, confirmed, to, options }
            }
        };
        let mut reply = self.exchange(tenant, command_frame(&command, &content)).await?.0;
        // Skip the publish acks of earlier sequences. A lagging follower emits them as it applies this producer's older
        // sends, even if those were made through another server.
        while let Reply::PublishAcks { first, outcomes, .. } = &mut reply
            && *first < sequence
        {
            let own = outcomes.iter().flat_map(|run| run.iter()).nth((sequence.0 - first.0) as usize);
            match own {
                Some(outcome) => (*first, *outcomes) = (sequence, vec![outcome.into()]),
                None => reply = runtime::timeout(CALL_TIMEOUT, self.next_reply(tenant)).await.ok()??.0,
            }
        }
        finish(tenant, call, reply)
    }

    /// Becomes a consumer of an inbox, or of a queue over the consumer's `connection`th connection.
    pub async fn consume(
        &mut self,
        tenant: &Tenant,
        source: Resource,
        request_id: RequestId,
        connection: u32,
    ) -> Option<Reply> {
        self.consuming = tenant.begin(Attempt::Consume(source.clone()));
        let (Resource(kind, name), server, mut expected) = (&source, tenant.server.as_str(), Epoch(0));
        loop {
            let command = match kind {
                Kind::Queue => consume_command(request_id, name, server, connection, None),
                _ => Attach::inbox(request_id, name, server, PAGE).at(expected),
            };
            match self.exchange(tenant, command_frame(&command, &[])).await?.0 {
                Reply::Rejected { error_code: ErrorCode::EpochMismatch { current }, .. } => expected = current,
                reply => return finish(tenant, self.consuming, reply),
            }
        }
    }

    /// Sends the request of a call, and records its outcome and the messages in the reply.
    pub async fn call(&mut self, tenant: &Tenant, call: u64, frame: BytesMut) -> Option<Reply> {
        let (reply, content) = self.exchange(tenant, frame).await?;
        if let Reply::Answer { messages, .. } = &reply {
            show(tenant, call, messages.iter().flat_map(DeliveryRun::iter), content);
        }
        finish(tenant, call, reply)
    }

    /// Sends a request, and returns the next reply that is not a notification.
    pub async fn exchange(&mut self, tenant: &Tenant, mut frame: BytesMut) -> Option<(Reply, Bytes)> {
        let exchange = async {
            self.connection.writer.send(&mut frame).await.ok()?;
            self.next_reply(tenant).await
        };
        runtime::timeout(CALL_TIMEOUT, exchange).await.ok()?
    }

    async fn next_reply(&mut self, tenant: &Tenant) -> Option<(Reply, Bytes)> {
        loop {
            if let Some(reply) = self.receive(tenant).await? {
                return Some(reply);
            }
        }
    }

    /// Waits for the consumer's first lease.
    pub async fn wait_for_lease(&mut self, tenant: &Tenant, timeout: Duration) -> Option<(ConsumerId, Tag)> {
        while self.lease.is_none() {
            if runtime::timeout(timeout, self.receive(tenant)).await.ok()??.is_some() {
                return None;
            }
        }
        self.lease
    }

    /// Reads one reply. Returns it unless it is a notification.
    async fn receive(&mut self, tenant: &Tenant) -> Option<Option<(Reply, Bytes)>> {
        let (reply, content) = self.connection.next_with_content().await.ok()?;
        match reply {
            Reply::Deliver { deliveries, .. } => {
                show(tenant, self.consuming, deliveries.iter().flat_map(DeliveryRun::iter), content);
            }
            Reply::Leased { consumer, deliveries, .. } => {
                show(tenant, self.consuming, deliveries.iter().flat_map(|(_, run)| run.iter()), content);
                self.lease = deliveries.last().map(|(tag, _)| (consumer, *tag));
            }
            Reply::Servers { .. }
            | Reply::Pong(KEEPALIVE)
            | Reply::SendDenied { .. }
            | Reply::AckDenied { .. }
            | Reply::Acked { .. }
            | Reply::Fenced { .. }
            | Reply::Withdrawn { .. }
            | Reply::LeasesExpired { .. }
            | Reply::ConsumerDetached { .. } => {}
            reply => return Some(Some((reply, content))),
        }
        Some(None)
    }
}

fn show(tenant: &Tenant, call: u64, deliveries: impl Iterator<Item = Delivery>, mut contents: Bytes) {
    for delivery in deliveries {
        let content = contents.split_to(contents.len().min(delivery.content_bytes as usize));
        let (_, payload) = decode_content(&content).unwrap_or_default();
        tenant.show(call, &String::from_utf8_lossy(&payload), &delivery.from);
    }
}

/// Records the outcome of a call. Returns the reply unless the outcome is unknown or the connection has ended.
fn finish(tenant: &Tenant, call: u64, reply: Reply) -> Option<Reply> {
    let outcome = outcome(&reply)?;
    tenant.end(call, Some(outcome));
    Some(reply).filter(|reply| !matches!(reply, Reply::Rejected { request_id: None, .. }))
}

/// The definite outcome that a reply reports.
pub(super) fn outcome(reply: &Reply) -> Option<AccessOutcome> {
    Some(match reply {
        Reply::Redirect { .. } | Reply::SendFailed { reason: SendFailure::Unavailable(_), .. } => return None,
        Reply::Rejected { error_code, .. } => return rejection(error_code),
        Reply::SendFailed { reason, .. } => AccessOutcome::Failed(format!("{reason:?}")),
        Reply::PublishAcks { outcomes, .. } => match outcomes.first()?.first {
            SendOutcome::Rejected(SendRejection::PermissionDenied) => AccessOutcome::Denied,
            SendOutcome::Rejected(SendRejection::StorageQuota { .. }) => AccessOutcome::Limited,
            SendOutcome::Rejected(SendRejection::KeyReused) => AccessOutcome::KeyTaken,
            SendOutcome::Rejected(reason) => AccessOutcome::Failed(format!("{reason:?}")),
            _ => AccessOutcome::Allowed,
        },
        _ => AccessOutcome::Allowed,
    })
}

fn rejection(code: &ErrorCode) -> Option<AccessOutcome> {
    Some(match code {
        ErrorCode::Unauthenticated(AuthFailure::Throttled { .. }) | ErrorCode::PermissionsChanged => return None,
        _ if is_temporary(code) => return None,
        ErrorCode::PermissionDenied { .. } | ErrorCode::Unauthenticated(AuthFailure::OtherNamespace) => {
            AccessOutcome::Denied
        }
        ErrorCode::Unauthenticated(_) => AccessOutcome::Unauthenticated,
        ErrorCode::QuotaExceeded(_) => AccessOutcome::Limited,
        ErrorCode::NotRegistered | ErrorCode::NoSuchQueue => AccessOutcome::Missing,
        ErrorCode::AlreadyRegistered { .. } => AccessOutcome::Allowed,
        other => AccessOutcome::Failed(format!("{other:?}")),
    })
}

pub(super) fn listed_names(reply: &Reply) -> Vec<Name> {
    match reply {
        Reply::Answer { answer, .. } => match &**answer {
            Answer::Clients(page) => page.items.iter().map(|client| client.name.clone()).collect(),
            Answer::Topics(page) => page.items.iter().map(|topic| topic.name.clone()).collect(),
            Answer::Queues(page) => page.items.iter().map(|queue| queue.name.clone()).collect(),
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

pub(super) fn consume_command<'a>(
    request_id: RequestId,
    queue: &'a str,
    server: &'a str,
    connection: u32,
    resumes: Option<ConsumerId>,
) -> Command<'a> {
    Command::Attach(Attach {
        resumes,
        connection,
        ..Attach::new(
            request_id,
            queue,
            ConsumerSource::Queue { lease_ms: None, reports_starts: false },
            Transport::Push(server),
            1,
        )
    })
}

pub(super) fn settle_frame(request_id: RequestId, consumer: ConsumerId, tag: Tag, settlement: Settlement) -> BytesMut {
    let settlements = vec![(tag.into(), settlement)];
    command_frame(&Command::Settle { request_id, consumer, started: tag, settlements }, &[])
}

/// The request for an attempt that names no id. A new client is assigned to `server`.
pub(super) fn attempt_frame(request_id: RequestId, attempt: &Attempt, server: &str) -> BytesMut {
    let command = |command: Command<'_>| command_frame(&command, &[]);
    let operate = |operation| operation_frame(request_id, operation);
    let query = |query| request_frame(&Request::Query { request_id, query, wait_ms: 0 });
    let (after, limit, when_full) = (Offset(0), PAGE, WhenFull::Skip);
    match attempt {
        Attempt::SendAs(name) => command(samples::open_producer(request_id, name)),
        Attempt::Create(Resource(kind, text)) => match kind {
            Kind::Client => command(samples::register(request_id, text, server)),
            Kind::Queue => operate(Operation::CreateQueue { queue: name(text), settings: Vec::new() }),
            Kind::Topic => {
                operate(Operation::SetRetention { topic: name(text), retention: Some(Retention::default()) })
            }
        },
        Attempt::Delete(Resource(kind, text)) => match kind {
            Kind::Client => command(samples::deregister(request_id, text, None)),
            Kind::Queue => operate(Operation::DeleteQueue { queue: name(text) }),
            Kind::Topic => command(samples::delete_topic(request_id, text)),
        },
        Attempt::Describe(Resource(kind, text)) => query(match kind {
            Kind::Client => Query::Inbox(name(text)),
            Kind::Queue => Query::Queue(name(text)),
            Kind::Topic => Query::Topic(name(text)),
        }),
        Attempt::List(Kind::Client) => query(Query::Clients { after: None, limit }),
        Attempt::List(Kind::Queue) => query(Query::Queues { after: None, limit }),
        Attempt::List(Kind::Topic) => query(Query::Topics { after: None, limit }),
        Attempt::Read(Resource(kind, text)) => match kind {
            Kind::Client => query(Query::Backlog { client: name(text), after, limit }),
            Kind::Queue => query(Query::Peek { queue: name(text), after, limit }),
            Kind::Topic => query(Query::Read { topic: name(text), start: Start::Earliest, cursor: None, limit }),
        },
        Attempt::Subscribe(Resource(Kind::Client, client), filter) => {
            command(samples::subscribe(request_id, client, filter, when_full))
        }
        Attempt::Subscribe(Resource(_, queue), filter) => {
            operate(Operation::Subscribe { subscriber: Address::Queue(name(queue)), filter: name(filter), when_full })
        }
        Attempt::DeadLetterTo(source, target) => {
            let settings = vec![QueueSetting::Retry(RetrySetting::DeadLetterQueue(Some(name(&target.1))))];
            operate(Operation::UpdateQueue { queue: name(&source.1), settings })
        }
        Attempt::Redrive(source, target) => {
            let (queue, to) = (name(&source.1), Some(name(&target.1)));
            operate(Operation::Redrive { queue, to, from: Offset(1), up_to: None })
        }
        Attempt::Status => {
            request_frame(&Request::Status { request_id, detail: StatusDetail { disk: false, digest: false } })
        }
        Attempt::Administer => {
            operate(Operation::Access(AccessChange::CreateUser { user: name("mallory"), roles: Vec::new() }))
        }
        other => unreachable!("{other:?} takes more than one request"),
    }
}
