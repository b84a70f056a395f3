//! A pipeline stage that takes effect exactly once: it squares the numbers in one queue, and sends them to another.
//!
//! Start a cluster, then run any number of `cargo run --example pipeline`, and `kill -9` them at any time.
//! `RESTANTE_SERVERS` names the servers. Feed the stage with `seq 100000 | restante queue send numbers --lines`, and
//! `restante queue show squares` ends up with exactly 100,000 messages.

use std::num::ParseIntError;

use restante_client::{Client, Error, Outgoing, QueueOptions};

fn square(payload: &[u8]) -> Result<u64, ParseIntError> {
    let number: u32 = String::from_utf8_lossy(payload).parse()?;
    Ok(u64::from(number).pow(2))
}

/// Runs the example.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<(), Error> {
    let servers = std::env::var("RESTANTE_SERVERS").unwrap_or_else(|_| "127.0.0.1:8080".into());
    let client = Client::connect(servers.split(',')).await?;
    // A kill counts an attempt for a job that was running alone, and no job should be dead-lettered for that.
    client.queue("numbers").create(QueueOptions::new().max_attempts(None)).await?;
    client.queue("squares").create(QueueOptions::new()).await?;

    let mut jobs = client.queue("numbers").consume(64).await?;
    while let Some(job) = jobs.next().await {
        let job = job?;
        match square(&job.payload) {
            // There is no need to wait for the outcome. If the result is rejected, the job is retried.
            Ok(square) => drop(job.ack_and_send([Outgoing::to_queue("squares", square.to_string())])),
            Err(error) => drop(job.dead_letter(error)),
        }
    }
    Ok(())
}
