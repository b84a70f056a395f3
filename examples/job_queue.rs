//! The code of `docs/how-to/run-a-job-queue.md`: sends jobs, processes them, and redrives one that failed.
//!
//! Start a cluster, then run `cargo run --example job_queue`. `RESTANTE_SERVERS` names the servers.

use std::time::Duration;

use futures::StreamExt as _;
use restante_client::{Client, Error, Message, QueueOptions};

/// Why an email was not sent.
enum Failure {
    Unavailable,
    RateLimited(Duration),
    BadAddress,
}

/// Stands in for a mail server.
fn send_email(address: &str, attempt: u32) -> Result<(), Failure> {
    match (address, attempt) {
        ("bob@example.com", 1) => Err(Failure::Unavailable),
        ("bob@example.com", 2) => Err(Failure::RateLimited(Duration::from_millis(300))),
        _ if !address.contains('@') => Err(Failure::BadAddress),
        _ => Ok(()),
    }
}

/// Runs the example.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<(), Error> {
    let servers = std::env::var("RESTANTE_SERVERS").unwrap_or_else(|_| "127.0.0.1:8080".into());
    let client = Client::connect(servers.split(',')).await?;

    let emails = client.queue("emails");
    emails.create(QueueOptions::new().max_attempts(4).backoff(Duration::from_millis(100))).await?;

    emails.send("alice@example.com").await?;
    emails.send(Message::new("bob@example.com").key("customer-7").priority(1)).await?;
    emails.send("carol.example.com").await?;

    // A real worker runs forever. This one stops after the five attempts that the three jobs take.
    let mut consumer = emails.consume(16).await?;
    let mut jobs = (&mut consumer).take(5);
    while let Some(job) = jobs.next().await {
        let job = job?;
        let address = String::from_utf8_lossy(&job.payload).into_owned();
        println!("{address}: attempt {}", job.attempt());
        match send_email(&address, job.attempt()) {
            Ok(()) => job.ack(),
            Err(Failure::Unavailable) => job.retry("the mail server is unavailable"),
            Err(Failure::RateLimited(delay)) => job.retry_after(delay, "rate limited"),
            Err(Failure::BadAddress) => job.dead_letter("the address has no @"),
        };
    }
    consumer.close().await?;

    let failed = client.queue("emails.dlq");
    for found in failed.peek(None, 100).await?.messages {
        if let Some(dead) = found.message.dead_letter_info() {
            println!("failed in {}: {}", dead.origin, dead.error.as_deref().unwrap_or("no reason given"));
        }
    }
    println!("redriven: {}", failed.redrive(None).await?.moved);

    let stats = emails.info().await?.stats;
    println!("{} ready, {} in flight, {} acked", stats.ready, stats.in_flight, stats.counters.acked);

    emails.delete().await?;
    failed.delete().await?;
    client.close().await;
    Ok(())
}
