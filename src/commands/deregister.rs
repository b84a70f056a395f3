//! `restante deregister`.

use clap::Args;
use restante_client::Client;
use restante_proto::Name;
use restante_proto::bridge::END_PREFIX;
use serde::Serialize;

use crate::common::confirm::{Confirm, Loss};
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::Output;

/// Deregister a client and delete its inbox, including pending messages.
///
/// The name can then be registered again, starting with an empty inbox.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  restante deregister alice")]
pub struct Deregister {
    /// Client name
    name: Name,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Deregistered<'a> {
    name: &'a str,
    deregistered: bool,
}

impl Deregister {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let name = &self.name;
        let cannot = format!("cannot deregister {}", self.name);
        let deregister = async |client: &Client| {
            // An ordinary client may have such a name from an earlier release.
            if let Some(bridge) = name.strip_prefix(END_PREFIX)
                && client.bridge(bridge).info().await.is_ok()
            {
                return Err(Failure::new(Exit::Usage, "it is the end of a bridge")
                    .context(&cannot)
                    .hint(format!("Use `restante bridge delete {bridge}`, which also takes care of the other end.")));
            }
            let loss = async {
                let stats = client.inbox_info(name).await.context(&cannot)?.stats;
                let (_, retained) = client.inbox_settings(name).await.context(&cannot)?;
                Ok(Loss::exactly(stats.held() + stats.delayed + stats.suspended + retained))
            };
            let others =
                async { vec![(client.subscriptions(name).await.map_or(0, |all| all.len() as u64), "subscription")] };
            self.confirm.dropping_with(format!("deregistering {name}"), loss, others).await?;
            client.deregister(name).await.context(&cannot)
        };
        connection.with_client(deregister).await?;
        let done = Deregistered { name: &self.name, deregistered: true };
        self.output.print(&done, |d| format!("deregistered {}", d.name))
    }
}
