//! End-to-end tests of the client against an in-memory cluster over loopback.

mod batches;
mod cluster;
mod queues;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _};

use self::cluster::Cluster;
use super::*;
use restante_proto::{ClusterId, ErrorCode, Name, Offset, SendRejection};
use restante_runtime as runtime;
use restante_runtime::{Host, RealNetwork};

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn host() -> Host {
    Host { network: Arc::new(RealNetwork), disk: None, object_store: None }
}

fn settings(cluster: &Cluster) -> ClientSettings {
    ClientSettings::new(cluster.addresses())
}

async fn start(settings: ClientSettings) -> Client {
    within(Client::start(settings, host())).await.unwrap()
}

/// Fails the test if `future` hangs.
async fn within<T>(future: impl Future<Output = T>) -> T {
    runtime::timeout(Duration::from_secs(60), future).await.expect("timed out")
}

/// Waits until the client is connected to the named server.
async fn attached(client: &Client, server: &str) {
    let mut servers = client.server();
    within(async {
        while servers.borrow_watched().as_ref().is_none_or(|s| s.name.as_str() != server) {
            servers.changed().await.unwrap();
        }
    })
    .await;
}

async fn pair(client: &Client) -> (Name, Name) {
    let alice = name("alice");
    let bob = name("bob");
    client.register(&alice).await.unwrap();
    client.register(&bob).await.unwrap();
    (alice, bob)
}

fn numbered_payloads(count: usize) -> Vec<String> {
    (1..=count).map(|n| n.to_string()).collect()
}

async fn send_all(producer: &Producer, to: &Name, payloads: &[String]) -> Vec<PublishAckFuture> {
    let mut pending = Vec::new();
    for payload in payloads {
        pending.push(within(producer.send(to, payload.as_str())).await.unwrap());
    }
    pending
}

#[tokio::test]
async fn deletion_continues_after_a_step_that_removed_nothing() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    cluster.replica.lock().no_budget_for = 2;
    // The last step reaches the state machine, whose answer does not matter here.
    let _ = within(client.delete_last_values(">")).await;
    assert_eq!(cluster.replica.lock().no_budget_for, 0);
}

#[tokio::test]
async fn messages_arrive_in_order_with_headers() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    let (alice, bob) = pair(&client).await;
    let mut consumer = client.consume(&bob, 10).await.unwrap();
    let producer = client.open_producer(&alice).await.unwrap();
    let message = Message::new("1").header("kind", "first").header("kind", "again");
    let first = producer.send(&bob, message.clone()).await.unwrap();
    let rest = send_all(&producer, &bob, &numbered_payloads(100)[1..]).await;
    assert_eq!(within(first).await.unwrap().offset, Offset(1));
    assert!(within(join_all(rest)).await.iter().all(Result::is_ok));
    for n in 1..=100u64 {
        let delivery = within(consumer.next()).await.unwrap().unwrap();
        assert_eq!((delivery.offset.0, delivery.sequence.0), (n, n));
        assert_eq!(delivery.payload, n.to_string());
        assert_eq!(delivery.from, alice);
        if n == 1 {
            assert_eq!(delivery.headers, *message.headers());
        }
        consumer.ack_up_to(delivery.offset);
    }
    within(consumer.flush()).await.unwrap();
    assert_eq!(cluster.consumer("bob").acked.0, 100);
    let rejected = within(producer.send(&name("unknown"), "x").await.unwrap()).await;
    assert_eq!(rejected, Err(SendError::Rejected(SendRejection::NoSuchClient)));
    let names: Vec<String> = client.clients().await.unwrap().into_iter().map(|row| row.name.to_string()).collect();
    assert_eq!(names, ["alice", "bob"]);
    assert!(matches!(client.admin().status().await, Err(Error::Rejected(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_sends_survive_dropped_connections_and_a_killed_server() {
    let cluster = Cluster::new(3).await;
    let client = start(settings(&cluster)).await;
    let (alice, bob) = pair(&client).await;
    let mut consumer = client.consume(&bob, 500).await.unwrap();
    let producer = client.open_producer(&alice).await.unwrap();
    // The first two servers each apply a send and drop the connection before acking it. The third is killed later.
    cluster.servers[0].faults.lock().cut_after = Some(2500);
    cluster.servers[1].faults.lock().cut_after = Some(4000);
    let payloads = numbered_payloads(20_000);
    let sender = runtime::spawn({
        let bob = bob.clone();
        let payloads = payloads.clone();
        async move {
            let pending = send_all(&producer, &bob, &payloads).await;
            within(join_all(pending)).await
        }
    });
    let mut got = Vec::new();
    while got.len() < payloads.len() {
        let delivery = within(consumer.next()).await.unwrap().unwrap();
        got.push(String::from_utf8(delivery.payload.to_vec()).unwrap());
        assert_eq!(delivery.offset.0, got.len() as u64, "each once, in order");
        consumer.ack_up_to(delivery.offset);
        if got.len() == 12_000 {
            cluster.kill(2);
        }
    }
    assert_eq!(got, payloads);
    let acks = sender.await.unwrap();
    for (n, ack) in (1..).zip(&acks) {
        assert_eq!(ack.as_ref().map(|r| (r.sequence.0, r.offset.0)), Ok((n, n)));
    }
    within(consumer.close()).await.unwrap();
    let view = cluster.consumer("bob");
    let replica = cluster.replica.lock();
    assert!(replica.machine.duplicates() > 0, "some sends were retried");
    assert_eq!((view.acked.0, replica.detached_at.map(|offset| offset.0)), (20_000, Some(20_000)));
    assert_eq!(view.epoch.0, 1, "the consumer resumed after each failover");
    assert!(replica.acks < 10_000, "acks are coalesced: {}", replica.acks);
}

#[tokio::test]
async fn client_follows_redirect() {
    let cluster = Cluster::new(2).await;
    let client = start(settings(&cluster)).await;
    let (alice, bob) = pair(&client).await;
    let producer = client.open_producer(&alice).await.unwrap();
    attached(&client, "a").await;
    cluster.servers[0].faults.lock().redirect = true;
    cluster.wake();
    attached(&client, "b").await;
    within(within(producer.send(&bob, "x")).await.unwrap()).await.unwrap();
    assert_eq!(cluster.payloads("bob"), ["x"]);
}

#[tokio::test]
async fn client_fails_over_from_silent_server() {
    let cluster = Cluster::new(2).await;
    let mut quick = settings(&cluster);
    quick.heartbeat_timeout = Duration::from_millis(90);
    let client = start(quick).await;
    let (alice, bob) = pair(&client).await;
    let producer = client.open_producer(&alice).await.unwrap();
    cluster.servers[0].faults.lock().mute = true;
    let ack = producer.send(&bob, "x").await.unwrap();
    within(ack).await.unwrap();
    attached(&client, "b").await;
}

#[tokio::test]
async fn pings_keep_idle_connection_alive() {
    let cluster = Cluster::new(2).await;
    let mut quick = settings(&cluster);
    // The clock is real, so this must exceed a stall of a busy machine.
    quick.heartbeat_timeout = Duration::from_secs(2);
    let client = start(quick).await;
    attached(&client, "a").await;
    let mut server = client.server();
    drop(server.borrow_and_update());
    let moved = runtime::timeout(Duration::from_secs(5), server.changed()).await;
    assert!(moved.is_err(), "the client did not fail over");
}

#[tokio::test]
async fn new_consumer_fences_the_old_one() {
    let cluster = Cluster::new(2).await;
    let one = start(settings(&cluster)).await;
    let two = start(settings(&cluster)).await;
    let (_, bob) = pair(&one).await;
    let mut old = one.consume(&bob, 10).await.unwrap();
    let _new = two.consume(&bob, 10).await.unwrap();
    let error = within(old.next()).await.unwrap().unwrap_err();
    assert_eq!(error, Error::Fenced { name: bob, epoch: restante_proto::Epoch(1), by: Some(restante_proto::Epoch(2)) });
    assert!(within(old.next()).await.is_none());
    within(old.close()).await.unwrap();
    assert_eq!(cluster.consumer("bob").epoch.0, 2, "the fenced consumer does not reattach");
}

#[tokio::test]
async fn consumer_replaced_during_failover_is_fenced() {
    let cluster = Cluster::new(2).await;
    let one = start(settings(&cluster)).await;
    let mut only_b = settings(&cluster);
    only_b.preferred_server = Some(name("b"));
    let two = start(only_b).await;
    let (_, bob) = pair(&one).await;
    let mut old = one.consume(&bob, 10).await.unwrap();
    cluster.servers[0].faults.lock().mute = true;
    let _new = two.consume(&bob, 10).await.unwrap();
    cluster.kill(0);
    let error = within(old.next()).await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Fenced { .. }), "{error}");
}

#[tokio::test]
async fn deregistration_ends_the_consumer() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    let (alice, bob) = pair(&client).await;
    let again = client.register(&bob).await.unwrap_err();
    assert!(matches!(again, Error::Rejected(ErrorCode::AlreadyRegistered { .. })), "{again}");
    client.ensure_registered(&bob).await.unwrap();
    let mut consumer = client.consume(&bob, 10).await.unwrap();
    client.deregister(&bob).await.unwrap();
    let error = within(consumer.next()).await.unwrap().unwrap_err();
    assert_eq!(error, Error::RegistrationEnded { name: bob.clone() });
    let gone = client.consume(&bob, 10).await.unwrap_err();
    assert_eq!(gone, Error::Rejected(ErrorCode::NotRegistered));
    assert_eq!(client.consume(&alice, 0).await.unwrap_err(), Error::InvalidPrefetch { requested: 0 });
}

#[tokio::test]
async fn expired_producer_reopens_automatically() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    let (alice, bob) = pair(&client).await;
    let producer = client.open_producer(&alice).await.unwrap();
    within(producer.send(&bob, "1").await.unwrap()).await.unwrap();
    cluster.expire_producers();
    let pending = send_all(&producer, &bob, &numbered_payloads(9)[1..]).await;
    assert!(within(join_all(pending)).await.iter().all(Result::is_ok));
    assert_eq!(cluster.payloads("bob"), numbered_payloads(9));
}

#[tokio::test]
async fn full_disk_delays_sends_without_loss() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    let (alice, bob) = pair(&client).await;
    let producer = client.open_producer(&alice).await.unwrap();
    cluster.replica.lock().disk_full_for = 3;
    let pending = send_all(&producer, &bob, &numbered_payloads(9)).await;
    assert!(within(join_all(pending)).await.iter().all(Result::is_ok));
    assert_eq!(cluster.payloads("bob"), numbered_payloads(9));
}

#[tokio::test]
async fn send_timeout_reports_unknown_with_last_error() {
    let cluster = Cluster::new(1).await;
    let mut short_timeout = settings(&cluster);
    short_timeout.send_timeout = Some(Duration::from_secs(1));
    let client = start(short_timeout).await;
    let (alice, bob) = pair(&client).await;
    let producer = client.open_producer(&alice).await.unwrap();
    cluster.replica.lock().disk_full_for = usize::MAX;
    let error = within(producer.send(&bob, "x").await.unwrap()).await.unwrap_err();
    let SendError::Unknown(AbortReason::TimedOut { last_error, .. }) = &error else { panic!("{error}") };
    assert!(last_error.contains("disk is full"), "{last_error}");
}

#[tokio::test]
async fn send_waits_for_capacity() {
    let cluster = Cluster::new(1).await;
    let mut small = settings(&cluster);
    small.max_pending_bytes = 100_000;
    small.max_in_flight = 3;
    let client = start(small).await;
    let (alice, bob) = pair(&client).await;
    let producer = client.open_producer(&alice).await.unwrap();
    cluster.servers[0].faults.lock().mute = true;
    let mut pending = send_all(&producer, &bob, &numbered_payloads(3)).await;
    let mut fourth = Box::pin(producer.send(&bob, "4"));
    assert!(futures::poll!(fourth.as_mut()).is_pending(), "max_in_flight is reached");
    cluster.servers[0].faults.lock().mute = false;
    cluster.wake();
    pending.push(within(fourth).await.unwrap());
    assert!(within(join_all(pending)).await.iter().all(Result::is_ok));
    cluster.servers[0].faults.lock().mute = true;
    let big = producer.send(&bob, vec![b'5'; 90_000]).await.unwrap();
    let mut more = Box::pin(producer.send(&bob, vec![b'6'; 20_000]));
    assert!(futures::poll!(more.as_mut()).is_pending(), "max_pending_bytes is reached");
    cluster.servers[0].faults.lock().mute = false;
    cluster.wake();
    within(big).await.unwrap();
    within(within(more).await.unwrap()).await.unwrap();
    let large = producer.send(&bob, vec![0; restante_proto::limits::PAYLOAD_BYTES_MAX + 1]).await.unwrap_err();
    assert!(matches!(large, Error::TooLarge { part: "payload", .. }), "{large}");
    let headers = Message::from("x").header("h", "v".repeat(restante_proto::limits::HEADERS_BYTES_MAX));
    let large = producer.send(&bob, headers).await.unwrap_err();
    assert!(matches!(large, Error::TooLarge { part: "headers", .. }), "{large}");
}

#[tokio::test]
async fn flush_covers_out_of_order_acks() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    let (alice, bob) = pair(&client).await;
    let mut consumer = client.consume(&bob, 1000).await.unwrap();
    let producer = client.open_producer(&alice).await.unwrap();
    within(join_all(send_all(&producer, &bob, &numbered_payloads(600)).await)).await;
    for _ in 0..600 {
        let delivery = within(consumer.next()).await.unwrap().unwrap();
        if delivery.offset.0 % 2 == 0 {
            consumer.ack(delivery.offset);
        }
    }
    // The 300 ack ranges do not fit into one command.
    within(consumer.flush()).await.unwrap();
    let left: Vec<u64> = cluster.payloads("bob").iter().map(|payload| payload.parse().unwrap()).collect();
    assert_eq!(left, (1..600).step_by(2).collect::<Vec<u64>>());
    consumer.ack_up_to(Offset(u64::MAX));
    within(consumer.flush()).await.unwrap();
    assert_eq!(cluster.consumer("bob").acked.0, 600, "acks are clamped to the received offset");
}

#[tokio::test]
async fn close_waits_for_acks_and_detaches_consumers() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    let (alice, bob) = pair(&client).await;
    let mut consumer = client.consume(&bob, 10).await.unwrap();
    let producer = client.open_producer(&alice).await.unwrap();
    let pending = send_all(&producer, &bob, &numbered_payloads(20)).await;
    for _ in 0..5 {
        let delivery = within(consumer.next()).await.unwrap().unwrap();
        consumer.ack_up_to(Offset(delivery.offset.0 - 1));
    }
    within(client.clone().close()).await;
    assert!(within(join_all(pending)).await.iter().all(Result::is_ok), "close waits for publish acks");
    assert!(within(consumer.next()).await.is_none());
    assert_eq!(producer.send(&bob, "x").await.unwrap_err(), Error::Closed);
    assert_eq!(client.clients().await.unwrap_err(), Error::Closed);
    let view = cluster.consumer("bob");
    let replica = cluster.replica.lock();
    assert_eq!((view.acked.0, replica.detached_at.map(|offset| offset.0)), (4, Some(5)));
}

#[tokio::test]
async fn dropping_last_handle_closes_client_after_pending_acks() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    let (alice, bob) = pair(&client).await;
    let producer = client.open_producer(&alice).await.unwrap();
    let ack = producer.send(&bob, "x").await.unwrap();
    let mut server = client.server();
    drop((client, producer));
    within(ack).await.unwrap();
    within(async { while server.changed().await.is_ok() {} }).await;
}

#[test]
fn client_ends_with_its_runtime() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let first = runtime();
    let (client, ack) = first.block_on(async {
        let cluster = Cluster::new(1).await;
        let client = start(settings(&cluster)).await;
        let (alice, bob) = pair(&client).await;
        let producer = client.open_producer(&alice).await.unwrap();
        let ack = producer.send(&bob, "x").await.unwrap();
        (client, ack)
    });
    drop(first);
    runtime().block_on(async {
        assert_eq!(within(ack).await, Err(SendError::NotSent(AbortReason::Closed)));
        assert_eq!(within(client.clients()).await.unwrap_err(), Error::Closed);
    });
}

/// The requester's producer is private, so the requester must replace it itself.
#[tokio::test]
async fn requester_replaces_a_lost_producer() {
    let cluster = Cluster::new(2).await;
    let client = start(settings(&cluster)).await;
    let (alice, bob) = pair(&client).await;
    let mut requester = Requester::open(&client, &alice).await.unwrap();
    let deadline = Duration::from_millis(100);
    cluster.servers[0].faults.lock().mute = true;
    let unknown = requester.request(&bob, "1", deadline).await.unwrap_err();
    assert!(matches!(unknown, RequestError::Send(SendError::Unknown(_))), "{unknown}");
    cluster.expire_producers();
    cluster.kill(0);
    attached(&client, "b").await;
    let error = within(async {
        loop {
            match requester.request(&bob, "2", deadline).await.unwrap_err() {
                // This request was queued behind the one with the unknown outcome.
                RequestError::Send(_) => {}
                error => break error,
            }
        }
    });
    assert_eq!(error.await, RequestError::NoReply { timeout: deadline }, "the request was stored");
}

#[tokio::test]
async fn unreachable_error_lists_addresses_and_cause() {
    let cluster = Cluster::new(2).await;
    let mut short_timeout = settings(&cluster);
    short_timeout.timeout = Duration::from_secs(1);
    cluster.kill(0);
    cluster.kill(1);
    let error = within(Client::start(short_timeout, host())).await.unwrap_err().to_string();
    assert!(cluster.addresses().iter().all(|address| error.contains(address)), "{error}");
    assert!(error.contains("is a majority of the cluster running?") && error.contains("refused"), "{error}");
    let none: [String; 0] = [];
    assert_eq!(Client::connect(none).await.unwrap_err(), Error::NoServers);
}

#[tokio::test]
async fn server_of_another_cluster_ends_the_client() {
    let cluster = Cluster::new(2).await;
    let client = start(settings(&cluster)).await;
    cluster.servers[1].faults.lock().cluster = Some(ClusterId(8));
    let pending = Box::pin(client.register(&cluster.servers[0].address.name));
    within(pending).await.unwrap();
    cluster.kill(0);
    let mut server = client.server();
    within(async { while server.changed().await.is_ok() {} }).await;
    let error = client.clients().await.unwrap_err();
    assert!(matches!(error, Error::WrongCluster { .. }), "{error}");
}

#[tokio::test]
async fn preferred_server_is_used_once_without_flapping() {
    let cluster = Cluster::new(3).await;
    let mut preferring = ClientSettings::new([cluster.addresses()[0].clone()]);
    preferring.preferred_server = Some(name("c"));
    let client = start(preferring.clone()).await;
    assert_eq!(client.register(&name("x")).await.unwrap().server, name("c"));
    cluster.servers[2].faults.lock().redirect = true;
    cluster.wake();
    attached(&client, "a").await;
    preferring.preferred_server = Some(name("zz"));
    let error = within(Client::start(preferring, host())).await.unwrap_err();
    assert!(matches!(error, Error::NoSuchServer { .. }), "{error}");
}

#[tokio::test]
async fn message_ack_acks_only_that_message() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    pair(&client).await;
    let mut consumer = client.consume("bob", 10).await.unwrap();
    let producer = client.open_producer("alice").await.unwrap();
    within(join_all(send_all(&producer, &name("bob"), &numbered_payloads(3)).await)).await;
    let messages: Vec<Delivery> = within((&mut consumer).take(3).try_collect()).await.unwrap();
    messages[1].ack();
    within(consumer.flush()).await.unwrap();
    assert_eq!(cluster.payloads("bob"), ["1", "3"]);
}

#[tokio::test]
async fn ack_after_close_does_not_affect_a_later_consumer() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    pair(&client).await;
    let producer = client.open_producer("alice").await.unwrap();
    for to in ["alice", "bob"] {
        within(producer.send(to, to).await.unwrap()).await.unwrap();
    }
    let mut old = client.consume("alice", 10).await.unwrap();
    let stale = within(old.next()).await.unwrap().unwrap();
    within(old.close()).await.unwrap();
    // The new consumer reuses the old one's key in the session, and has taken the same offset.
    let mut new = client.consume("bob", 10).await.unwrap();
    assert_eq!(within(new.next()).await.unwrap().unwrap().offset, stale.offset);
    stale.ack();
    within(new.flush()).await.unwrap();
    assert_eq!([cluster.payloads("alice"), cluster.payloads("bob")], [["alice"], ["bob"]]);
}

#[tokio::test]
async fn invalid_names_are_rejected_before_sending() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    pair(&client).await;
    let producer = client.open_producer("alice").await.unwrap();
    assert!(matches!(client.register("no\ttabs").await, Err(Error::InvalidName(_))));
    assert!(matches!(producer.send("", "x").await, Err(Error::InvalidName(_))));
    assert!(matches!(producer.publish("a.*", "x").await, Err(Error::InvalidName(_))));
    let ack = within(producer.send("bob", "x").await.unwrap()).await.unwrap();
    assert_eq!(ack.sequence.0, 1, "invalid sends use no sequence number");
}
