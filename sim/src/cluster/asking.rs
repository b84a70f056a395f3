//! Asks who is there, watches who comes and goes, and asks servers how they stand.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use restante_client::{Client, Presence, PresenceChange, StatusDetail};
use restante_proto::client::ClientRow;
use restante_runtime as runtime;

use super::client::{Rest, SERVICES, again, sleep_in_faults};
use super::{locker, page, wild};
use crate::history::{Came, Row, What};
use crate::scenario::{ClientSeat, Stage};

/// After so long without news, whoever watches has heard of everything.
const NEWS: Duration = Duration::from_millis(300);
/// How often whoever watches is compared with the truth, which may have changed just then.
const LOOKS: u32 = 20;

pub(super) async fn run(mut seat: ClientSeat, client: Client, rest: Arc<Rest>) -> Result<(), String> {
    let presence = client.presence();
    let mut watcher = Watcher { number: seat.journal.next_question(), presence, believes: BTreeMap::new() };
    loop {
        let pause = Duration::from_millis(seat.random.random_range(20..1500));
        sleep_in_faults(&seat.stages, pause).await;
        // A question who is there goes through the log, and nothing is to be written while the cluster heals.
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
        if service == Stage::Calm {
            watcher.compare(&seat, &client).await?;
        }
        rest.at(service);
    }
    Ok(())
}

/// Follows who comes and goes.
struct Watcher {
    /// Counts those who watch, over the whole run.
    number: u64,
    presence: Presence,
    /// Who is there by all that it was told: each registration's name, home, and whether it is online.
    believes: BTreeMap<u64, (String, String, bool)>,
}

impl Watcher {
    /// For a while.
    async fn watch(&mut self, seat: &mut ClientSeat) -> Result<(), String> {
        let until = runtime::now() + Duration::from_millis(seat.random.random_range(1..1500));
        // Looking at everybody goes through the log, too.
        while !seat.stages.have_reached(Stage::Core)
            && self.hear(seat, until.saturating_duration_since(runtime::now())).await?
        {}
        Ok(())
    }

    /// Hears the next change, if one comes within `patience`.
    async fn hear(&mut self, seat: &ClientSeat, patience: Duration) -> Result<bool, String> {
        let Ok(change) = runtime::timeout(patience, self.presence.next()).await else { return Ok(false) };
        let (row, how) = match change {
            Ok(PresenceChange::Registered(row)) => (row, Came::Registered),
            Ok(PresenceChange::Online(row)) => (row, Came::Online),
            Ok(PresenceChange::Offline(row)) => (row, Came::Offline),
            Ok(PresenceChange::Moved { row, .. }) => (row, Came::Moved),
            Ok(PresenceChange::Deregistered(row)) => (row, Came::Deregistered),
            Err(error) => {
                again("watching who comes and goes", error).await?;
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
            seat.journal.write(&seat.process, What::Came { watcher: self.number, name, registration, how });
        }
        Ok(true)
    }

    /// Once nothing more is told, it believes what is so.
    async fn compare(&mut self, seat: &ClientSeat, client: &Client) -> Result<(), String> {
        let mut differs = String::new();
        for look in 1..=LOOKS {
            // It may still be on its way through everybody, which takes long where servers are far away and tell of one at a time.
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
                        format!("registration {id} is {:?}, and believed to be {:?}", is.get(id), believes(id))
                    });
                }
                Err(error) => again("asking who is there", error).await?,
            }
        }
        Err(format!("whoever was told of every change does not know who is there: {differs}"))
    }
}

/// What is told of a client whenever it changes.
fn believed(row: &ClientRow) -> (String, String, bool) {
    (row.name.to_string(), row.home.to_string(), row.online)
}

/// Whether journals tell if somebody is registered. Of what is said wildly, of pages and of lockers, they do not.
fn is_written_down(name: &str) -> bool {
    !wild::NAMES.contains(&name) && !page::is_shown(name) && !locker::is_one(name)
}

/// Asks who is there.
async fn list(seat: &ClientSeat, client: &Client) -> Result<(), String> {
    let question = seat.journal.next_question();
    seat.journal.write(&seat.process, What::Asking { question });
    match client.who().await {
        Ok(rows) => {
            let row = |row: ClientRow| Row {
                name: row.name.to_string(),
                registration: row.registration.0,
                waiting: row.waiting,
            };
            let clients = rows.into_iter().map(row).filter(|row| is_written_down(&row.name)).collect();
            seat.journal.write(&seat.process, What::Listed { question, clients });
            Ok(())
        }
        Err(error) => again("asking who is there", error).await,
    }
}

/// Asks a server how it stands.
async fn look(seat: &ClientSeat, client: &Client) -> Result<(), String> {
    match client.status_with(StatusDetail { digest: true, disk: false }).await {
        Ok(status) => {
            // A state that changes all the time has no digest to be compared.
            let Some(digest) = status.digest else { return Ok(()) };
            let told = What::Told {
                server: status.server.to_string(),
                term: status.term,
                leads: status.role == "leader",
                applied: status.applied_index,
                digest,
            };
            seat.journal.write(&seat.process, told);
            Ok(())
        }
        Err(error) => again("asking for the status", error).await,
    }
}
