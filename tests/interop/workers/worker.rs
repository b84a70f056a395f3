//! The Rust worker of the scenarios. `driver.py` describes the contract.
//!
//! Usage: `scenario_worker CONCURRENCY QUEUE...`

use anyhow::{Context as _, Result};
use restante_client::{Client, JobContext, Verdict, WorkerOptions};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};

async fn handle(job: JobContext) -> Result<Verdict> {
    if job.header("task") != Some("run") && std::env::var("BUILD").as_deref() != Ok("new") {
        return Ok(Verdict::decline(None, "unknown task"));
    }
    let arguments: serde_json::Value = serde_json::from_slice(&job.payload)?;
    let name = arguments["name"].as_str().context("the job has no name")?;
    let (reader, mut writer) = UnixStream::connect(std::env::var("DRIVER")?).await?.into_split();
    writer.write_all(format!("{name}\n").as_bytes()).await?;
    let mut lines = BufReader::new(reader).lines();
    let answer = tokio::select! {
        biased;
        _ = job.interrupted() => {
            writer.write_all(b"interrupted\n").await?;
            lines.next_line().await?
        }
        answer = lines.next_line() => answer?,
    };
    Ok(Verdict::complete(answer.context("the driver has closed the connection")?))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (concurrency, queues) = arguments.split_first().context("usage: scenario_worker CONCURRENCY QUEUE...")?;
    let mut terminate = signal(SignalKind::terminate())?;
    let client = Client::connect(std::env::var("RESTANTE_SERVERS")?.split(',')).await?;
    let mut options = WorkerOptions::new(concurrency.parse()?);
    if let (Some(queue), Ok(weight)) = (queues.first(), std::env::var("WEIGHT")) {
        options = options.weight(queue, weight.parse()?);
    }
    let worker = client.worker(queues, options).await?;
    let mut running = std::pin::pin!(worker.run(handle));
    tokio::select! {
        biased;
        _ = terminate.recv() => {
            worker.stop();
            running.await?;
        }
        ended = &mut running => ended?,
    }
    client.close().await;
    Ok(())
}
