//! `restante idempotency`.

use std::time::Duration;

use clap::Args;
use restante_client::Client;
use serde::Serialize;

use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Failure};
use crate::common::output::{Output, counted, exact_duration};
use crate::common::settings;

/// Show or change how long the cluster remembers idempotency keys.
///
/// Within this window, a send that repeats a key of its sender stores nothing and gets the first publish ack. No key is
/// evicted early. A change applies to the stored keys too.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante idempotency
  restante idempotency --window 7d")]
pub struct Idempotency {
    /// The new window, e.g. 24h
    #[arg(long, value_name = "DURATION", value_parser = settings::millis)]
    window: Option<u64>,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Keys {
    window_ms: u64,
    keys: u64,
}

impl Idempotency {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.execute(client).await).await
    }

    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        if let Some(window) = self.window {
            let set = client.set_idempotency_window(Duration::from_millis(window)).await;
            set.context("cannot change the idempotency window")?;
        }
        let totals = client.totals().await.context("cannot read the idempotency window")?;
        let keys = Keys { window_ms: totals.idempotency_window.as_millis() as u64, keys: totals.idempotency_keys };
        self.output.print(&keys, |Keys { window_ms, keys }| {
            format!(
                "idempotency keys are remembered for {}; {} stored",
                exact_duration(*window_ms),
                counted(*keys, "key")
            )
        })
    }
}
