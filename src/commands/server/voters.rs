//! `restante server voters`: changes the number of voters.

use restante_client::Client;
use restante_client::cluster::{ClusterView, VoterCount};
use restante_runtime as runtime;

use super::progress::Progress;
use super::{POLL_INTERVAL, with_client};
use crate::commands::status::fetch_view;
use crate::common::connection::Connection;
use crate::common::failure::Failure;
use crate::common::output::Output;

pub(super) async fn set(connection: &Connection, count: VoterCount, wait: bool, output: Output) -> Result<(), Failure> {
    let done = with_client(connection, async |client: &Client| client.admin().set_voters(count).await).await;
    done.map_err(|error| Failure::from(error).context("cannot set the number of voters"))?;
    let voters = if wait { Some(await_voters(connection).await) } else { None };
    output.print(&serde_json::json!({ "max_voters": count.get(), "voters": voters }), |_| match &voters {
        Some(voters) => format!("up to {count} servers vote; the voters are {}", voters.join(", ")),
        None => format!("up to {count} servers will vote"),
    })
}

/// Waits until the right number of servers votes, and returns their names.
async fn await_voters(connection: &Connection) -> Vec<String> {
    let mut progress = Progress::new();
    loop {
        let message = match fetch_view(connection, false).await {
            Ok(view) if view.leader.is_some() && view.voters == due(&view) => {
                return view.servers.iter().filter(|row| row.voter).map(|row| row.name.to_string()).collect();
            }
            Ok(view) => format!("{} servers vote; waiting for {} that have caught up", view.voters, due(&view)),
            Err(failure) => failure.text,
        };
        progress.update(&message);
        runtime::sleep(POLL_INTERVAL).await;
    }
}

/// How many voters the cluster will have.
fn due(view: &ClusterView) -> u64 {
    let joined = view.servers.iter().filter(|row| row.replica_id.is_some()).count();
    joined.min(view.max_voters.unwrap_or_default().get()) as u64
}
