//! Helpers for registering clients and consuming messages.

use restante_client::{Client, Consumer, Delivery};

use super::Cluster;
use super::traffic::{client, name, within};

/// Starts a single-server cluster.
pub fn single_server(arguments: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(1).with_arguments(arguments);
    cluster.start_all();
    cluster.wait_for_leader();
    cluster
}

/// Connects a client and registers these names.
pub async fn registered(cluster: &Cluster, names: &[&str]) -> Client {
    let client = client(&cluster.addresses(), None).await;
    for text in names {
        client.register(&name(text)).await.expect("register");
    }
    client
}

/// Receives the next `count` messages.
pub async fn take(consumer: &mut Consumer, count: usize) -> Vec<Delivery> {
    let mut taken = Vec::new();
    while taken.len() < count {
        let next = within("a delivery", consumer.next()).await;
        taken.push(next.expect("consumer is attached").expect("a delivery"));
    }
    taken
}

/// The messages' payloads as strings.
pub fn payloads(deliveries: &[Delivery]) -> Vec<&str> {
    deliveries.iter().map(|delivery| std::str::from_utf8(&delivery.payload).expect("a text")).collect()
}
