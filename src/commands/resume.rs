//! `restante resume`.

use clap::Args;

use crate::common::connection::Connection;
use crate::common::failure::Failure;
use crate::common::output::Output;

/// End the pause of a cluster that was restored with --paused.
///
/// What has become due since the backup happens at once: messages expire, delayed ones arrive, and schedules treat their
/// occurrences as after an outage. Queues and schedules that were paused one by one stay so, and so do bridges. A cluster cannot be paused again.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante resume")]
pub struct Resume {
    #[command(flatten)]
    output: Output,
}

impl Resume {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.connect(None).await?;
        let resumed = client.admin().resume().await;
        client.close().await;
        resumed.map_err(|error| Failure::from(error).context("cannot resume the cluster"))?;
        self.output.print(&serde_json::json!({ "paused": false }), |_| {
            "schedules, deliveries and expiry are running".to_owned()
        })
    }
}
