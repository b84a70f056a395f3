//! Query workload: lists clients, watches presence and requests server status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use restante_client::{Client, Presence, PresenceChange, StatusDetail};
use restante_proto::client::ClientInfo;
use restante_runtime as runtime;

use super::client::{Rest, SERVICES, again, sleep_in_faults};
use super::{locker, page, wild};
use crate::history::{Came, ListedClient, ScenarioName};
use crate::scenario::{ClientContext, Stage};

/// A watcher that receives no event for this long is assumed to have caught up.
const NEWS: Duration = Duration::from_millis(300);
/// How often a watcher's view is compared with the client list before a mismatch counts. The list may change during a
/// comparison.
const SERVER_CHECK_TICKS: u32 = 20;

pub(super) async fn run(mut seat: ClientContext, client: Client, rest: Arc<Rest>) -> Result<(), String> {
    let presence = client.presence();
    let mut watcher = ClusterWatcher { number: seat.journal.next_question(), presence, believes: BTreeMap::new() };
    loop {
        let pause = Duration::from_millis(seat.random.random_range(20..1500));
        sleep_in_faults(&seat.stages, pause).await;
        // Listing clients writes a log entry, and the log must stay idle while the cluster heals.
        if seat.stages.have_reached(Stage::Core) {
            break;
        }
        match seat.random.random_range(0..5) {
            0 => watcher.watch(&mut seat).await?,
            1 | 2 => list(&seat, &client).await?,
            _ => look(&seat, &client).await?,
        }
    }
    for (healing, service) in SERVICES {
        rest.until(&seat.stages, healing, service).await;
        if service == Stage::Service {
            watcher.compare(&seat, &client).await?;
        }
        rest.at(service);
    }
    Ok(())
}

/// Builds a view of all clients from presence events.
struct ClusterWatcher {
    /// Identifies the watcher within the run.
    number: u64,
    presence: Presence,
    /// Name, assigned server and online flag of each registration, according to the events received.
    believes: BTreeMap<u64, (String, String, bool)>,
}

impl ClusterWatcher {
    /// Processes presence events for a random duration.
    async fn watch(&mut self, seat: &mut ClientContext) -> Result<(), String> {
        let until = runtime::now() + Duration::from_millis(seat.random.random_range(1..1500));
        // The watcher's initial listing also writes a log entry, so it stops when the faults end.
        while !seat.stages.have_reached(Stage::Core)
            && self.hear(seat, until.saturating_duration_since(runtime::now())).await?
        {}
        Ok(())
    }

    /// Processes the next presence event. Returns `false` if none arrives within `timeout`.
    async fn hear(&mut self, seat: &ClientContext, patience: Duration) -> Result<bool, String> {
        let Ok(change) = runtime::timeout(patience, self.presence.next()).await else { return Ok(false) };
        let (row, how) = match change {
            Ok(PresenceChange::Registered(row)) => (row, Came::Registered),
            Ok(PresenceChange::Online(row)) => (row, Came::Online),
            Ok(PresenceChange::Offline(row)) => (row, Came::Offline),
            Ok(PresenceChange::Reassigned { row, .. }) => (row, Came::Reassigned),
            Ok(PresenceChange::Deregistered(row)) => (row, Came::Deregistered),
            Err(error) => {
                again("watching presence", error).await?;
                return Ok(true);
            }
        };
        if how == Came::Deregistered {
            self.believes.remove(&row.registration.0);
        } else {
            self.believes.insert(row.registration.0, believed(&row));
        }
        let (name, registration) = (row.name.to_string(), row.registration.0);
        if is_written_down(&name) {
            seat.journal.write(&seat.process, ScenarioName::Came { watcher: self.number, name, registration, how });
        }
        Ok(true)
    }

    /// Checks that the view matches the client list once no more events arrive.
    async fn compare(&mut self, seat: &ClientContext, client: &Client) -> Result<(), String> {
        let mut differs = String::new();
        for look in 1..=SERVER_CHECK_TICKS {
            // The initial listing may still be running. It is slow with high latency and one client per page, so each
            // attempt waits longer.
            while self.hear(seat, NEWS * look * look).await? {}
            match client.who().await {
                Ok(rows) => {
                    let is: BTreeMap<_, _> = rows.iter().map(|row| (row.registration.0, believed(row))).collect();
                    if is == self.believes {
                        return Ok(());
                    }
                    let believes = |id| self.believes.get(id).filter(|believed| is.get(id) != Some(believed));
                    let wrong = is.keys().chain(self.believes.keys()).find(|id| is.get(id) != self.believes.get(id));
                    differs = wrong.map_or_else(String::new, |id| {
                        format!("registration {id} is {:?}, but the events imply {:?}", is.get(id), believes(id))
                    });
                }
                Err(error) => again("listing clients", error).await?,
            }
        }
        Err(format!("presence events do not add up to the client list: {differs}"))
    }
}

/// The fields of a client that presence events keep up to date.
fn believed(row: &ClientInfo) -> (String, String, bool) {
    (row.name.to_string(), row.home.to_string(), row.online)
}

/// Whether the journals record this name's registrations. The fuzz, inbox viewer and read-your-writes workloads keep no
/// journal.
fn is_written_down(name: &str) -> bool {
    !wild::NAMES.contains(&name) && !page::is_shown(name) && !locker::is_one(name)
}

/// Lists the clients and records the result.
async fn list(seat: &ClientContext, client: &Client) -> Result<(), String> {
    let question = seat.journal.next_question();
    seat.journal.write(&seat.process, ScenarioName::Listing { question });
    match client.who().await {
        Ok(rows) => {
            let row = |row: ClientInfo| ListedClient {
                name: row.name.to_string(),
                registration: row.registration.0,
                waiting: row.waiting,
            };
            let clients = rows.into_iter().map(row).filter(|row| is_written_down(&row.name)).collect();
            seat.journal.write(&seat.process, ScenarioName::Listed { question, clients });
            Ok(())
        }
        Err(error) => again("listing clients", error).await,
    }
}

/// Requests a server's status and records it.
async fn look(seat: &ClientContext, client: &Client) -> Result<(), String> {
    match client.status_with(StatusDetail { digest: true, disk: false }).await {
        Ok(status) => {
            // A server whose state keeps changing may not report a digest.
            let Some(digest) = status.digest else { return Ok(()) };
            let told = ScenarioName::ServerStatus {
                server: status.server.to_string(),
                term: status.term,
                leads: status.role == "leader",
                applied: status.applied_index,
                digest,
            };
            seat.journal.write(&seat.process, told);
            Ok(())
        }
        Err(error) => again("requesting status", error).await,
    }
}
