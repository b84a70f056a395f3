//! Helpers for queues and retained topics.

use restante_client::{Client, Delivery, Job, Queue, QueueConsumer};

use super::Cluster;
use super::traffic::within;
use super::wait::eventually;

/// A message's payload as a string.
pub fn text(message: &Delivery) -> &str {
    std::str::from_utf8(&message.payload).expect("a text")
}

/// Receives the next job.
pub async fn next_job(consumer: &mut QueueConsumer) -> Job {
    within("a job", consumer.next()).await.expect("the consumer is running").expect("a job")
}

/// Consumes and acks the messages that a queue holds now, and returns their payloads.
pub async fn drain(queue: &Queue) -> Vec<String> {
    let held = queue.info().await.expect("the queue exists").stats.held();
    let mut consumer = queue.consume(1024).await.expect("consume");
    let mut payloads = Vec::new();
    for _ in 0..held {
        let job = next_job(&mut consumer).await;
        payloads.push(text(&job).to_owned());
        job.ack();
    }
    consumer.close().await.expect("close");
    payloads
}

/// Kills the server that `client` is connected to, and starts it again.
pub async fn restart_server_of(client: &Client, cluster: &mut Cluster) {
    let mut server = None;
    eventually("a connection", async || {
        server.clone_from(&client.server().borrow_watched());
        server.is_some()
    })
    .await;
    let name = server.expect("checked above").name;
    let index = (0..cluster.len()).find(|index| cluster.name(*index) == *name).expect("a server of the cluster");
    cluster.kill(index);
    cluster.start_server(index);
}
