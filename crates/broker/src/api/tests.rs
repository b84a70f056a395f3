//! Tests of the API on a cluster of one server, which has a disk in memory and no listener.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use restante_proto::limits::usage::Resource;
use restante_proto::messaging::consumer::{Attach, ConsumerSource, Transport};
use restante_proto::messaging::retention::{Retention, Start};
use restante_proto::messaging::sharing::{
    AckAndSend, Address, Delivered, Recipients, ResultHeader, SendOptions, WhenFull,
};
use restante_proto::queue::{LeaseStatus, Settlement, Tags};
use restante_proto::request::command::Command;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query, Stats};
use restante_proto::wire::client::Reply;
use restante_proto::wire::frame;
use restante_proto::{ConsumerId, ErrorCode, FeatureLevel, Name, Offset, ServerAddress, Tag};
use restante_runtime as runtime;
use restante_runtime::{Host, RealNetwork};
use restante_state::Response;
use restante_storage::testing::{FaultDisk, TestRuntime};

use crate::random::new_request_id;
use crate::task::AbortOnDrop;
use crate::{
    AuthSettings, Broker, Caller, OutgoingMessage, PeekOptions, Pipeline, Placement, Presented, ReceiveOptions,
    Received, RequestError, RequestSession, Sent, Settings, anonymous,
};

pub(super) const LONG: Duration = Duration::from_secs(20);

pub(super) fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

pub(super) fn jobs() -> Recipients {
    Recipients::Queue(name("jobs"))
}

pub(super) fn message(to: Recipients, payload: &str) -> OutgoingMessage {
    OutgoingMessage { to, options: SendOptions::default(), content: [b"\0", payload.as_bytes()].concat().into() }
}

/// A server with the queue `jobs`.
pub(super) struct Server {
    pub broker: Broker,
    /// May do everything.
    pub caller: Caller,
    _running: AbortOnDrop<()>,
}

impl Server {
    async fn start() -> Self {
        Self::start_with(None, Presented::nothing("127.0.0.1:2")).await
    }

    pub async fn start_with(auth: Option<AuthSettings>, admin: Presented) -> Self {
        Self::start_at(FeatureLevel::SUPPORTED, auth, admin).await
    }

    async fn start_at(level: FeatureLevel, auth: Option<AuthSettings>, admin: Presented) -> Self {
        TestRuntime::install(1);
        let address = ServerAddress { name: name("a"), address: "127.0.0.1:1".to_owned() };
        let mut settings = Settings::new(name("a"), address.address.clone(), vec![address]);
        settings.disk_reserve_bytes = 0;
        settings.auth = auth;
        settings.max_feature_level = level;
        let host = Host { network: Arc::new(RealNetwork), disk: Some(Arc::new(FaultDisk::new())), object_store: None };
        let (broker, supervisor) = Broker::open(settings, host).await.unwrap();
        let running = runtime::spawn(async { supervisor.run(std::future::pending(), async {}).await.unwrap() });
        until(async || broker.readiness().is_ok()).await;
        let server = Self { caller: broker.authenticate(admin).await.unwrap(), broker, _running: AbortOnDrop(running) };
        let create = Operation::CreateQueue { queue: name("jobs"), settings: Vec::new() };
        assert_eq!(server.session().operate(create).await, Ok(Outcome::Created));
        server
    }

    pub fn session(&self) -> RequestSession {
        self.caller.connect().unwrap()
    }

    pub async fn send(&self, message: OutgoingMessage) -> Sent {
        self.session().send_pooled(&anonymous(), &message).await.unwrap()
    }

    async fn receive(&self, wait: Duration) -> Result<Option<Received>, RequestError> {
        self.session()
            .receive(&name("jobs"), ReceiveOptions { max_messages: 1, lease_ms: None, wait, label: Default::default() })
            .await
    }

    async fn stats(&self) -> Stats {
        match self.session().query(&Query::Queue(name("jobs")), Duration::ZERO).await.unwrap().answer {
            Answer::Queue(info) => info.stats,
            other => panic!("{other:?}"),
        }
    }

    async fn checkpoint(&self) {
        self.session().node.replica.store.checkpoint().await.unwrap();
    }

    /// Waits until a long poll is waiting.
    pub async fn polled(&self) {
        until(async || self.session().node.registry.lock().watchers.watched() > 0).await;
    }

    async fn consume(&self, connection: u32) -> (Pipeline, ConsumerId) {
        let pipeline = self.caller.open_pipeline(None).unwrap();
        pipeline.take_events();
        let queue = "jobs";
        let server = "a";
        let resumes = None;
        let lease_ms = None;
        let reports_starts = true;
        let consume = Command::Attach(Attach {
            resumes,
            connection,
            ..Attach::new(
                7,
                queue,
                ConsumerSource::Queue {
                    lease_ms,
                    reports_starts,
                    shares_process: false,
                    confirms_stops: false,
                    label: Default::default(),
                },
                Transport::Push(server),
                2,
            )
        });
        pipeline.submit(&[Bytes::copy_from_slice(&frame::encode(&consume))]).await.unwrap();
        let links = || self.session().state().consumers_at("a", &mut Default::default(), 9);
        let attached = || links().into_iter().find(|link| link.connection == connection);
        until(async || attached().is_some()).await;
        (pipeline, attached().unwrap().consumer)
    }
}

pub(super) async fn until(condition: impl AsyncFn() -> bool) {
    let met = async {
        while !condition().await {
            runtime::sleep(Duration::from_millis(1)).await;
        }
    };
    runtime::timeout(LONG, met).await.expect("the condition was never met");
}

/// The tags and the contents of the next leases that a pipeline delivers.
async fn next_leases(pipeline: &Pipeline) -> (Vec<u64>, Vec<u8>) {
    loop {
        for event in std::mem::take(&mut pipeline.take_events().events) {
            if let Reply::Leased { deliveries, .. } = event.reply {
                let tags = deliveries.iter().flat_map(|(tag, run)| tag.0..tag.0 + run.count() as u64);
                return (tags.collect(), event.contents.concat());
            }
        }
        runtime::timeout(LONG, pipeline.woken()).await.expect("no lease was delivered");
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_gets_leases_within_its_prefetch_and_again_after_resuming() {
    let server = Server::start().await;
    let sends = ["a", "b", "c"].map(|payload| message(jobs(), payload));
    assert!(server.session().send_batch(&anonymous(), &sends).await.unwrap().iter().all(Result::is_ok));
    let (pipeline, consumer) = server.consume(1).await;
    assert_eq!(next_leases(&pipeline).await, (vec![1, 2], b"\0a\0b".to_vec()));
    server.session().settle(consumer, vec![(Tag(1).into(), Settlement::Ack)]).await.unwrap();
    assert_eq!(next_leases(&pipeline).await, (vec![3], b"\0c".to_vec()));
    drop(pipeline);
    server.checkpoint().await;
    let (pipeline, resumed) = server.consume(2).await;
    assert_eq!((resumed, next_leases(&pipeline).await), (consumer, (vec![2, 3], b"\0b\0c".to_vec())));
    pipeline.closed_by_client();
    drop(pipeline);
    let received = server.receive(LONG).await.unwrap().expect("the consumer's messages return");
    assert_eq!((received.messages[0].1.offset, received.messages[0].1.attempt()), (Offset(2), 1));
    assert_eq!(server.broker.metrics().acked.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn waiting_receives_write_one_command_per_message() {
    let server = Server::start().await;
    let polls = futures::future::join_all((0..8).map(|_| server.receive(LONG)));
    let (received, _) = tokio::join!(polls, async {
        server.polled().await;
        server.send(message(jobs(), "a")).await
    });
    let received: Vec<_> = received.into_iter().filter_map(Result::unwrap).collect();
    assert!(matches!(&received[..], [one] if one.messages[0].2 == b"\0a"[..]), "{received:?}");
    let session = server.session();
    let next = restante_proto::Id(received[0].consumer.0 + 1);
    assert_eq!(session.state().queue_consumer(next), None, "no other receive was proposed with it");
    assert_eq!(session.node.registry.lock().watchers.watched(), 0);
}

#[tokio::test(start_paused = true)]
async fn cancelled_receive_releases_its_messages() {
    let server = Server::start().await;
    server.send(message(jobs(), "a")).await;
    let session = server.session();
    let mut receive = Box::pin(server.receive(Duration::ZERO));
    while session.node.registry.lock().watchers.receiving.is_empty() {
        assert!(futures::poll!(&mut receive).is_pending());
        if session.node.registry.lock().watchers.receiving.is_empty() {
            runtime::sleep(Duration::from_millis(1)).await;
        }
    }
    drop(receive);
    until(async || session.node.registry.lock().watchers.receiving.is_empty()).await;
    let received = server.receive(LONG).await.unwrap().expect("the lease was released before its deadline");
    assert_eq!((received.messages[0].1.delivery_count(), received.messages[0].1.attempt()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn waiting_receive_fails_when_its_queue_is_deleted() {
    let server = Server::start().await;
    let (received, _) = tokio::join!(server.receive(LONG), async {
        server.polled().await;
        server.session().operate(Operation::DeleteQueue { queue: name("jobs") }).await.unwrap()
    });
    assert_eq!(received.unwrap_err(), RequestError::Rejected(ErrorCode::NoSuchQueue));
}

#[tokio::test(start_paused = true)]
async fn waiting_peek_reports_an_ended_registration_only_if_it_named_one() {
    let server = Server::start().await;
    let bob = name("bob");
    for (is_named, expected) in [(true, ErrorCode::RegistrationEnded), (false, ErrorCode::NotRegistered)] {
        let session = server.session();
        let (client, _) = session.ensure_registered(&bob, None).await.unwrap();
        let registration = is_named.then_some(client.registration);
        let options = PeekOptions { wait: LONG, registration, ..PeekOptions::default() };
        let (peeked, ()) = tokio::join!(session.peek(&bob, options), async {
            server.polled().await;
            server.session().deregister(&bob, None).await.unwrap();
        });
        assert_eq!(peeked.unwrap_err(), RequestError::Rejected(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn ack_and_send_with_a_key_takes_effect_once() {
    let server = Server::start().await;
    server.send(message(jobs(), "a")).await;
    let consumer = server.receive(LONG).await.unwrap().unwrap().consumer;
    let result = ResultHeader { to: Address::Queue(name("jobs")), options: SendOptions::default(), content_bytes: 2 };
    let operation = AckAndSend { ack: Delivered::Lease { consumer, tag: Tag(1) }, results: vec![result] };
    let mut send = message(Recipients::AckAndSend(Arc::new(operation)), "b");
    send.options.idempotency_key = Some(1);
    let placement = Placement::In { inboxes: 1, full: 0 };
    let first = server.send(send.clone()).await;
    let second = server.send(send).await;
    let expected = [false, true].map(|duplicate| Sent { placement, duplicate, message: first.message });
    assert_eq!([first, second], expected);
    let settled = server.session().settle(consumer, vec![(Tag(1).into(), Settlement::Ack)]).await.unwrap();
    assert_eq!(settled.statuses, [(Tags::from(Tag(1)), LeaseStatus::Acked)]);
    let stats = server.stats().await;
    assert_eq!((stats.ready, stats.counters.acked, server.broker.metrics().acked.get()), (1, 1, 1));
    let page = server.caller.render_metrics().await.unwrap();
    assert!(
        page.contains("restante_queue_messages_ended_total{namespace=\"default\",queue=\"jobs\",reason=\"acked\"} 1\n"),
        "{page}"
    );
}

#[tokio::test(start_paused = true)]
async fn malformed_commands_are_rejected_before_the_log() {
    let server = Server::start().await;
    let mut send = message(jobs(), "a");
    send.options.priority = u8::MAX;
    let sent = server.session().send_pooled(&anonymous(), &send).await;
    assert!(matches!(sent, Err(RequestError::Rejected(ErrorCode::Malformed(_)))), "{sent:?}");
    let settled = server.session().settle(restante_proto::Id(1), vec![(Tag(0).into(), Settlement::Ack)]).await;
    assert!(matches!(settled, Err(RequestError::Rejected(ErrorCode::Malformed(_)))), "{settled:?}");
}

#[tokio::test(start_paused = true)]
async fn read_from_the_latest_offset_waits_for_the_next_publish() {
    let server = Server::start().await;
    let retain = Operation::SetRetention { topic: name("news"), retention: Some(Retention::default()) };
    server.session().operate(retain).await.unwrap();
    let publish = async |payload| server.send(message(Recipients::Topic(name("news")), payload)).await;
    let read = async |start| {
        let query = Query::Read { topic: name("news"), start, cursor: None, limit: 10 };
        let messages = server.session().query(&query, LONG).await.unwrap().take_messages();
        messages.into_iter().flat_map(|(_, content)| content).collect::<Vec<_>>()
    };
    assert_eq!(publish("a").await.placement, Placement::Retained { offset: Offset(1), inboxes: 0, full: 0 });
    let (live, _) = tokio::join!(read(Start::Latest), async {
        server.polled().await;
        publish("b").await
    });
    assert_eq!(live, b"\0b");
    server.checkpoint().await;
    assert_eq!(read(Start::Earliest).await, b"\0a\0b");
}

#[tokio::test(start_paused = true)]
async fn pooled_producer_is_replaced_and_closed_after_a_failed_send() {
    let server = Server::start().await;
    let session = server.session();
    let bob = name("bob");
    let message = OutgoingMessage::plain(&bob, &Bytes::from_static(b"\0"));
    let send = async || session.send_pooled(&bob, &message).await.map(drop);
    let rejected = Err(RequestError::Rejected(ErrorCode::NotRegistered));
    assert_eq!(tokio::join!(send(), send()), (rejected.clone(), rejected));
    session.ensure_registered(&bob, None).await.unwrap();
    let pooled = session.node.registry.pooled_producer(session.author(), &bob);
    let first = pooled.opened.wait().await.clone().unwrap();
    // Skip a sequence, as if a cancelled send had failed.
    pooled.sends.lock().in_flight.push_back(0);
    drop(pooled);
    assert_eq!(tokio::join!(send(), send()), (Ok(()), Ok(())));
    assert_eq!(session.client(&bob).await.unwrap().backlog, 2);
    until(async || session.state().producer(first).is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn only_idle_producers_are_evicted() {
    let server = Server::start().await;
    let session = server.session();
    let registry = &session.node.registry;
    registry.lock().batch_limits.pooled_producers = 1;
    let open = async |sender| {
        session.ensure_registered(&name(sender), None).await.unwrap();
        let pooled = registry.pooled_producer(session.author(), &name(sender));
        (pooled.opened.wait().await.clone().unwrap(), pooled)
    };
    let (busy, _held) = open("a").await;
    let idle = open("b").await.0;
    let newest = open("c").await.0;
    assert_eq!(registry.pooled_producer_ids(), [busy.0, newest.0]);
    until(async || session.state().producer(idle).is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn batch_continues_on_a_new_producer_if_an_administrator_closes_its_own() {
    let server = Server::start().await;
    let session = server.session();
    let sends = ["a", "b"].map(|payload| message(jobs(), payload));
    let sender = anonymous();
    let close_producers = async {
        // The batch proposes its producer in a task of its own.
        tokio::task::yield_now().await;
        let operation = Operation::DeleteObjects { user: None, resource: Resource::Producers, key: None, as_of: None };
        session.propose(&operation.command(new_request_id())).await
    };
    let (sent, closed) = tokio::join!(session.send_batch(&sender, &sends), close_producers);
    assert!(matches!(closed, Ok(Response::Operated(Outcome::Removed { messages: 1, .. }))), "{closed:?}");
    assert!(sent.as_ref().unwrap().iter().all(Result::is_ok), "{sent:?}");
}

/// The policy that a queue gets if it subscribes without one in a cluster at `level`.
async fn default_policy_at(level: FeatureLevel) -> WhenFull {
    let server = Server::start_at(level, None, Presented::nothing("127.0.0.1:2")).await;
    until(async || server.session().state().feature_level() == level).await;
    let of = Address::Queue(name("jobs"));
    let subscribe = Operation::SetSubscription { subscriber: of.clone(), filter: name("news"), when_full: None };
    server.session().operate(subscribe).await.unwrap();
    let query = Query::Subscriptions { of, after: None, limit: 1 };
    match server.session().query(&query, Duration::ZERO).await.unwrap().answer {
        Answer::Subscriptions(page) => page.items[0].when_full,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn operation_takes_its_previous_form_below_its_level() {
    assert_eq!(default_policy_at(FeatureLevel(4)).await, WhenFull::Skip);
}

#[tokio::test(start_paused = true)]
async fn operation_keeps_its_form_at_its_level() {
    assert_eq!(default_policy_at(FeatureLevel::SUPPORTED).await, WhenFull::Reject);
}
