//! Topics, multi-recipient sends, delivery receipts and request/reply, through the client library and the CLI.

use std::time::Duration;

use restante_client::{
    Error, Message, PresenceChange, ReceiptError, Recipients, RequestError, Requester, SendError, TrackedSend,
};
use restante_proto::messaging::sharing::{DeliveryOutcome, Unreached};
use restante_proto::{ErrorCode, Name, Offset, SendRejection};

use crate::support;
use crate::support::http::ask;
use crate::support::mail::{payloads, registered, single_server, take};
use crate::support::traffic::{name, within};
use crate::support::{Cluster, TIMEOUT, run};

fn names(texts: &[&str]) -> Vec<Name> {
    texts.iter().map(|text| name(text)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_delivers_once_and_in_order_across_failover() {
    let mut cluster = Cluster::start(3);
    let client = registered(&cluster, &["alice", "bob", "carol", "dave", "erin"]).await;
    let orders = name("orders.new.eu");
    client.topic(&orders).create().await.unwrap();
    assert_eq!(client.topic(&orders).create().await, Err(Error::Rejected(ErrorCode::TopicExists)));
    for subscriber in ["alice", "bob", "carol"] {
        client.subscribe(&name(subscriber), &orders).await.unwrap();
    }
    client.subscribe(&name("carol"), "orders.>").await.unwrap();
    client.subscribe(&name("dave"), "orders.*.eu").await.unwrap();
    client.subscribe(&name("erin"), "orders.*.us").await.unwrap();
    let alice = client.open_producer(&name("alice")).await.unwrap();
    let destination = Recipients::Topic(orders.clone());
    let bobs = client.open_producer(&name("bob")).await.unwrap();
    let mut pending = Vec::new();
    for n in 0..60 {
        pending.push(alice.send_to(destination.clone(), format!("a{n}")).await.unwrap());
        pending.push(bobs.send_to(destination.clone(), format!("b{n}")).await.unwrap());
        if n == 30 {
            let leader = cluster.wait_for_leader();
            cluster.kill(leader);
        }
    }
    for receipt in pending {
        let receipt = within("a publish ack", receipt).await.unwrap();
        assert_eq!((receipt.inboxes, receipt.skipped_full, receipt.offset), (4, 0, Offset(0)));
    }
    client.unsubscribe(&name("bob"), &orders).await.unwrap();
    let last = alice.send_to(destination.clone(), "last").await.unwrap().await.unwrap();
    assert_eq!(last.inboxes, 3);
    let mut seen: Vec<Vec<String>> = Vec::new();
    for (subscriber, count) in [("alice", 121), ("bob", 120), ("carol", 121), ("dave", 121)] {
        let mut inbox = client.consume(&name(subscriber), 1000).await.unwrap();
        let taken = take(&mut inbox, count).await;
        assert!(taken.iter().all(|delivery| delivery.topic.as_ref() == Some(&orders)));
        seen.push(payloads(&taken[..120]).into_iter().map(str::to_owned).collect());
    }
    assert!(seen.windows(2).all(|two| two[0] == two[1]), "all see the same order");
    let of = |who: char| seen[0].iter().filter(|body| body.starts_with(who)).cloned().collect::<Vec<_>>();
    assert_eq!(of('a'), (0..60).map(|n| format!("a{n}")).collect::<Vec<_>>());
    assert_eq!(of('b'), (0..60).map(|n| format!("b{n}")).collect::<Vec<_>>());
    let rows = client.clients().await.unwrap();
    assert_eq!(rows.iter().find(|row| &*row.name == "erin").map(|row| row.backlog), Some(0));
    let subscriptions = client.topic(&orders).subscriptions().await.unwrap();
    let subscribers: Vec<_> = subscriptions.iter().map(|row| row.subscriber.to_string()).collect();
    assert_eq!(subscribers, ["inbox alice", "inbox carol", "inbox carol", "inbox dave"]);
    client.topic(&orders).delete().await.unwrap();
    let unrouted = alice.send_to(destination, "x").await.unwrap().await;
    assert_eq!(unrouted.map(|ack| ack.matched()), Ok(2), "subscriptions by filter outlive the topic");
    assert!(client.topics().await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn recipient_list_is_atomic_and_broadcast_skips_full_inboxes() {
    let cluster = single_server(&["--inbox-messages", "3"]);
    let client = registered(&cluster, &["alice", "bob", "carol"]).await;
    let producer = client.open_producer(&name("alice")).await.unwrap();
    let send = async |to: Recipients| producer.send_to(to, "x").await.unwrap().await;
    let both = send(names(&["bob", "carol", "bob"]).into()).await.unwrap();
    assert_eq!((both.inboxes, both.skipped_full), (2, 0));
    let missing = Unreached { unknown: 0b010, full: 0 };
    let rejected = send(names(&["bob", "missing", "carol"]).into()).await;
    assert_eq!(rejected, Err(SendError::Rejected(SendRejection::Recipients(missing))));
    assert_eq!(producer.send_to(Vec::new(), "x").await.map(drop), Err(Error::InvalidRecipients { count: 0 }));
    // Fill Bob's inbox. A list that names him is rejected; a broadcast skips him.
    assert_eq!(send(name("bob").into()).await.unwrap().offset, Offset(2));
    assert_eq!(send(name("bob").into()).await.unwrap().offset, Offset(3));
    let full = Unreached { unknown: 0, full: 0b01 };
    let rejected = send(names(&["bob", "carol"]).into()).await;
    assert_eq!(rejected, Err(SendError::Rejected(SendRejection::Recipients(full))));
    let broadcast = send(Recipients::Broadcast).await.unwrap();
    assert_eq!((broadcast.inboxes, broadcast.skipped_full), (2, 1));
    let waiting = |rows: Vec<restante_client::ClientInfo>| rows.into_iter().map(|row| row.backlog).collect::<Vec<_>>();
    assert_eq!(waiting(client.clients().await.unwrap()), [1, 3, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn delivery_receipt_arrives_once_across_failover_and_disconnect() {
    let mut cluster = Cluster::start(3);
    let client = registered(&cluster, &["alice", "bob"]).await;
    let producer = client.open_producer(&name("alice")).await.unwrap();
    let TrackedSend { ack: accepted, receipt: delivered } =
        producer.send_with_receipt(&name("bob"), "first").await.unwrap();
    assert_eq!(accepted.await.unwrap().offset, Offset(1));
    let second = producer.send_with_receipt(&name("bob"), "second").await.unwrap();
    second.ack.await.unwrap();
    let mut inbox = client.consume(&name("bob"), 10).await.unwrap();
    let taken = take(&mut inbox, 2).await;
    inbox.ack_up_to(taken[0].offset);
    let leader = cluster.wait_for_leader();
    cluster.kill(leader);
    let outcome = within("a delivery receipt", delivered).await.unwrap();
    assert!(outcome.is_delivered());
    assert_eq!(outcome, DeliveryOutcome { acked: 1, ..DeliveryOutcome::default() });
    // The producer closes before Bob acks the second message, so its receipt goes to Alice's inbox.
    let number = taken[1].sequence;
    within("the producer to close", producer.close()).await.unwrap();
    assert_eq!(second.receipt.await, Err(ReceiptError::ProducerClosed));
    inbox.ack_up_to(taken[1].offset);
    inbox.flush().await.unwrap();
    client.close().await;
    cluster.start_server(leader);
    let client = support::traffic::client(&cluster.addresses(), None).await;
    let mut own = client.consume(&name("alice"), 10).await.unwrap();
    let receipt = take(&mut own, 1).await.remove(0);
    let delivery_receipt = receipt.receipt.expect("a publish ack");
    assert_eq!((delivery_receipt.producer, delivery_receipt.sequence), (taken[1].producer, number));
    assert_eq!(delivery_receipt.outcome, DeliveryOutcome { acked: 1, ..DeliveryOutcome::default() });
    own.ack_up_to(receipt.offset);
    own.flush().await.unwrap();
    let rows = client.clients().await.unwrap();
    assert!(rows.iter().all(|row| row.backlog == 0), "it came once: {rows:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn delivery_receipt_reserves_capacity_and_counts_deregistered_recipients() {
    let cluster = single_server(&["--inbox-messages", "2"]);
    let client = registered(&cluster, &["alice", "bob", "carol"]).await;
    let producer = client.open_producer(&name("alice")).await.unwrap();
    let both = producer.send_with_receipt(names(&["bob", "carol"]), "x").await.unwrap();
    assert_eq!(both.ack.await.unwrap().inboxes, 2);
    // Each pending receipt reserves one of the two slots in Alice's inbox, so a third is rejected.
    let second = producer.send_with_receipt(&name("bob"), "y").await.unwrap();
    second.ack.await.unwrap();
    let third = producer.send_with_receipt(&name("carol"), "z").await.unwrap();
    let rejected = SendError::Rejected(SendRejection::NoCapacityForReceipt);
    assert_eq!(third.ack.await, Err(rejected.clone()));
    assert_eq!(third.receipt.await, Err(ReceiptError::Send(rejected)));
    let full = producer.send(&name("alice"), "to myself").await.unwrap().await;
    assert_eq!(full, Err(SendError::Rejected(SendRejection::InboxFull)));
    client.deregister(&name("carol")).await.unwrap();
    let mut inbox = client.consume(&name("bob"), 10).await.unwrap();
    let taken = take(&mut inbox, 2).await;
    inbox.ack_up_to(taken[1].offset);
    let outcome = within("a delivery receipt", both.receipt).await.unwrap();
    assert_eq!(outcome, DeliveryOutcome { acked: 1, ended: 1, ..DeliveryOutcome::default() });
    assert!(!outcome.is_delivered());
    assert!(within("a delivery receipt", second.receipt).await.unwrap().is_delivered());
}

#[test]
fn cli_publishes_to_topics_and_lists() {
    let cluster = single_server(&[]);
    for client in ["alice", "bob", "carol"] {
        cluster.run(&["register", client]).ok();
    }
    assert_eq!(cluster.run(&["topic", "create", "orders.new"]).ok(), "created topic orders.new\n");
    cluster.run(&["topic", "create", "orders.new"]).fails(3, "the topic already exists");
    cluster.run(&["topic", "subscribe", "bob", "orders.new"]).ok();
    cluster.run(&["topic", "subscribe", "carol", "orders.>"]).ok();
    cluster.run(&["topic", "subscribe", "carol", "or>"]).fails(2, "orders.*.eu");
    let sent = cluster.run(&["send", "--from", "alice", "--topic", "orders.new", "3 chairs"]).ok();
    assert_eq!(sent, "accepted: reached 2 subscribers\n");
    let listed = cluster.run(&["topic", "list", "--json"]).json();
    assert_eq!(listed["topics"][0]["subscribers"], 1);
    let subscribers = cluster.run(&["topic", "subscriptions", "orders.new", "--json"]).json();
    assert_eq!(subscribers["subscriptions"].as_array().map(Vec::len), Some(2), "{subscribers}");
    let to_two = ["send", "--from", "alice", "--to", "bob", "--to", "missing", "x"];
    cluster.run(&to_two).fails(3, "so none of them received the message; not registered: missing");
    let typed = ["send", "--from", "alice", "--to", "bob", "--content-type", "application/json", "{}"];
    cluster.run(&typed).ok();
    let mut waits = cluster.restante(&["send", "--from", "alice", "--to", "bob", "--receipt", "delivered", "sign"]);
    let waiting = std::thread::spawn(move || run(&mut waits));
    let heard = cluster.run(&["consume", "bob", "--count", "3"]).ok();
    assert!(heard.contains("alice on orders.new: 3 chairs"), "{heard}");
    assert!(heard.contains("[content-type=application/json] {}"), "{heard}");
    let told = waiting.join().expect("the thread does not panic").ok();
    assert!(told.ends_with("delivered: acked by its recipient\n"), "{told}");
    let heard = cluster.run(&["consume", "carol", "--count", "1", "--json"]).json();
    assert_eq!(heard["topic"], "orders.new");
}

#[tokio::test(flavor = "multi_thread")]
async fn request_gets_one_reply_or_times_out() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &["alice", "bob"]).await;
    let mut requester = Requester::open(&client, &name("alice")).await.unwrap();
    let asked = requester.request(&name("missing"), "x", TIMEOUT).await;
    assert_eq!(asked.map(drop), Err(RequestError::Send(SendError::Rejected(SendRejection::NoSuchClient))));
    // The first request times out, though not before its publish ack. Its late reply must not answer the second
    // request.
    let short = Duration::from_secs(2);
    let mut inbox = client.consume(&name("bob"), 10).await.unwrap();
    let (asked, mut first) = tokio::join!(requester.request("bob", "first", short), take(&mut inbox, 1));
    assert_eq!(asked.map(drop), Err(RequestError::NoReply { timeout: short }));
    let producer = client.open_producer(&name("bob")).await.unwrap();
    let mut first = Some(first.remove(0));
    let answers = async {
        for answer in ["late", "in time"] {
            let request = match first.take() {
                Some(first) => first,
                None => take(&mut inbox, 1).await.remove(0),
            };
            let to = request.reply_to().expect("it asks for a reply");
            producer.send(&to, request.reply(answer)).await.unwrap().await.unwrap();
            inbox.ack_up_to(request.offset);
        }
    };
    let bob = name("bob");
    let asking = requester.request(&bob, "second", TIMEOUT);
    let (reply, ()) = tokio::join!(asking, answers);
    assert_eq!(&reply.unwrap().payload[..], b"in time");
    requester.close().await.unwrap();
    let names: Vec<_> = client.clients().await.unwrap().into_iter().map(|row| row.name.to_string()).collect();
    assert_eq!(names, ["alice", "bob"], "the inbox for replies is gone");
    cluster.run(&["request", "--from", "alice", "--to", "missing", "x"]).fails(3, "no client of that name");
    drop(inbox);
    let mut answers = cluster.restante(&["reply", "bob", "--exec", "cat", "--count", "1"]);
    let answering = std::thread::spawn(move || run(&mut answers));
    let reply = cluster.run(&["request", "--from", "alice", "--to", "bob", "--json", "mirror"]).json();
    assert_eq!((&reply["payload"], &reply["from"]), (&"mirror".into(), &"bob".into()));
    answering.join().expect("the thread does not panic").ok();
}

#[test]
fn http_request_gets_one_reply_and_removes_its_reply_inbox() {
    let cluster = single_server(&[]);
    for who in ["alice", "bob"] {
        cluster.run(&["register", who]).ok();
    }
    let address = cluster.address(0);
    let request = |to: &str, wait: u32| {
        let body = format!(r#"{{"from": "alice", "to": {to}, "payload": "mirror", "headers": {{"a": "b"}}}}"#);
        ask(&address, "POST", &format!("/v1/requests?wait={wait}"), Some(&body))
    };
    assert_eq!(request(r#""missing""#, 60).status, 404, "at once");
    assert_eq!(request(r#"["bob", "alice"]"#, 60).status, 409);
    let late = request(r#""bob""#, 0);
    assert!(late.status == 504 && late.text.contains("no_reply"), "{late:?}");
    let mut answers = cluster.restante(&["reply", "bob", "--exec", "cat", "--count", "1"]);
    let answering = std::thread::spawn(move || run(&mut answers));
    let reply = request(r#""bob""#, 60);
    assert!(reply.status == 200 && reply.text.contains(r#""payload":"mirror""#), "{reply:?}");
    answering.join().expect("the thread does not panic").ok();
    let who = cluster.run(&["clients", "--json"]).json();
    let names: Vec<&str> =
        who["clients"].as_array().expect("a list").iter().filter_map(|c| c["name"].as_str()).collect();
    assert_eq!(names, ["alice", "bob"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn presence_reports_client_changes() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &["bob"]).await;
    let mut presence = client.presence();
    assert!(
        matches!(presence.next().await.unwrap(), PresenceChange::Registered(row) if &*row.name == "bob" && !row.online)
    );
    // `next` is cancel-safe, as `select!` loops require.
    for _ in 0..40 {
        let quiet = tokio::time::timeout(Duration::from_millis(1), presence.next()).await;
        assert!(quiet.is_err(), "{quiet:?}");
    }
    let mut next = async || within("a change", presence.next()).await.unwrap();
    let inbox = client.consume(&name("bob"), 1).await.unwrap();
    assert!(matches!(next().await, PresenceChange::Online(row) if &*row.name == "bob"));
    inbox.close().await.unwrap();
    assert!(matches!(next().await, PresenceChange::Offline(_)));
    client.deregister(&name("bob")).await.unwrap();
    assert!(matches!(next().await, PresenceChange::Deregistered(_)));
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_message_frees_capacity_and_is_reported() {
    let mut cluster = Cluster::prepare(3).with_arguments(&["--inbox-messages", "2"]);
    cluster.start_all();
    let leader = cluster.wait_for_leader();
    let client = registered(&cluster, &["alice", "bob"]).await;
    let producer = client.open_producer(&name("alice")).await.unwrap();
    let short = Message::from("too late").ttl(Duration::from_millis(700));
    let TrackedSend { ack: accepted, receipt: delivered } =
        producer.send_with_receipt(&name("bob"), short).await.unwrap();
    accepted.await.unwrap();
    let long = Message::from("in time").ttl(Duration::from_secs(600));
    assert_eq!(producer.send(&name("bob"), long).await.unwrap().await.unwrap().offset, Offset(2));
    // The message expires under the new leader.
    cluster.kill(leader);
    let outcome = within("a delivery receipt", delivered).await.unwrap();
    assert_eq!(outcome, DeliveryOutcome { expired: 1, ..DeliveryOutcome::default() });
    assert!(!outcome.is_delivered());
    assert_eq!(producer.send(&name("bob"), "another one").await.unwrap().await.unwrap().offset, Offset(3));
    let mut inbox = client.consume(&name("bob"), 10).await.unwrap();
    assert_eq!(payloads(&take(&mut inbox, 2).await), ["in time", "another one"]);
}
