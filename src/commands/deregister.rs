//! `restante deregister`.

use clap::Args;
use restante_proto::Name;
use serde::Serialize;

use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Failure};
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
    output: Output,
}

#[derive(Serialize)]
struct Deregistered<'a> {
    name: &'a str,
    deregistered: bool,
}

impl Deregister {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.connect(None).await?;
        client.deregister(&self.name).await.context(format_args!("cannot deregister {}", self.name))?;
        client.close().await;
        let done = Deregistered { name: &self.name, deregistered: true };
        self.output.print(&done, |d| format!("deregistered {}", d.name))
    }
}
