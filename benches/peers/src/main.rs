//! Runs one workload against new servers of one broker and prints the result as a line of JSON.
//!
//! `compare.sh` calls this program for each target and workload, and `table.py` summarizes the results.

mod cluster;
mod fanout;
mod floor;
mod options;
mod retrying;
mod target;
mod targets;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use restante_bench::Bench;
use serde_json::{Value, json};

use crate::options::{Options, USAGE};

/// A workload fails if it takes this much longer than its sending time.
const GRACE_PERIOD: Duration = Duration::from_secs(600);

#[tokio::main]
async fn main() -> ExitCode {
    let options = match Options::parse(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(error) => {
            eprintln!("error: {error:#}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    if !targets::runs(&options) {
        return ExitCode::SUCCESS;
    }
    cluster::raise_open_file_limit();
    let start = Instant::now();
    let (mut result, exit) = match measure(&options).await {
        Ok(result) => (result, ExitCode::SUCCESS),
        Err(error) => {
            eprintln!("error: {} failed on {}: {error:#}", options.target, options.workload_name());
            (json!({ "failed": format!("{error:#}") }), ExitCode::FAILURE)
        }
    };
    result["target"] = options.target.as_str().into();
    result["w"] = options.workload_name().into();
    result["payload_bytes"] = options.plan.payload_bytes.into();
    result["total_s"] = start.elapsed().as_secs_f64().into();
    println!("{result}");
    exit
}

async fn measure(options: &Options) -> Result<Value> {
    if options.target == "floor" {
        return floor::run(options);
    }
    let broker = targets::start(options).await.context("cannot start the servers")?;
    let limit = Duration::from_secs(options.plan.seconds) + GRACE_PERIOD;
    let run = async {
        if let Some(fanout) = options.fanout {
            return fanout::run(&*broker, &options.plan, fanout).await;
        }
        let target = retrying::wrap(broker.clone(), options.workload);
        let mut cluster = &*broker;
        Bench::new(options.workload, &options.plan, &*target, &mut cluster, Default::default()).run().await
    };
    let result = tokio::time::timeout(limit, run).await;
    broker.cluster().stop();
    let mut result = result.with_context(|| format!("timed out after {limit:?}"))??;
    let description = broker.describe();
    result["version"] = description.version.into();
    result["publish_ack_means"] = description.publish_ack_means.into();
    result["settings"] = description.settings.into();
    Ok(result)
}
