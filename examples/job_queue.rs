//! The code of `docs/how-to/use-rust.md`: sends jobs, processes them, reads a result, and redrives one that failed.
//!
//! Start a cluster, then run `cargo run --example job_queue`. `RESTANTE_SERVERS` names the servers.

use std::time::Duration;

use restante_client::{Client, Error, JobContext, Message, QueueOptions, Verdict, WorkerOptions};

/// Why an email was not sent.
enum Failure {
    Unavailable,
    RateLimited(Duration),
    BadAddress,
}

/// Stands in for a mail server.
fn send_email(address: &str, delivery: u32) -> Result<&'static str, Failure> {
    match (address, delivery) {
        ("bob@example.com", 1) => Err(Failure::Unavailable),
        ("bob@example.com", 2) => Err(Failure::RateLimited(Duration::from_millis(300))),
        _ if !address.contains('@') => Err(Failure::BadAddress),
        _ => Ok("250 accepted"),
    }
}

/// Runs the example.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<(), Error> {
    let servers = std::env::var("RESTANTE_SERVERS").unwrap_or_else(|_| "127.0.0.1:8080".into());
    let client = Client::connect(servers.split(',')).await?;

    let emails = client.queue("emails");
    let options = QueueOptions::new().max_attempts(4).backoff(Duration::from_millis(100));
    emails.create(options.result_ttl(Duration::from_secs(3600))).await?;

    let first = emails.send("alice@example.com").await?;
    emails.send(Message::new("bob@example.com").key("customer-7").priority(1)).await?;
    emails.send("carol.example.com").await?;

    // A real worker runs forever. This one stops after the five runs that the three jobs take.
    let options = WorkerOptions::new(4).job_timeout(Duration::from_secs(60)).max_jobs(5);
    let handle = async |job: JobContext| {
        let address = String::from_utf8_lossy(&job.payload);
        println!("{address}: attempt {}", job.attempt());
        match send_email(&address, job.delivery_count()) {
            Ok(response) => Ok(Verdict::complete(response)),
            Err(Failure::Unavailable) => Err("the mail server is unavailable"),
            Err(Failure::RateLimited(delay)) => Ok(Verdict::postpone(delay)),
            Err(Failure::BadAddress) => Ok(Verdict::dead_letter("the address has no @")),
        }
    };
    client.worker(["emails"], options).await?.run(handle).await?;

    let response = emails.job(first.id).result().await?;
    println!("result of the first job: {}", String::from_utf8_lossy(&response));

    let failed = emails.dead_letter_queue().await?;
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
