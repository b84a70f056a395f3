//! Query workload: lists clients, watches presence and requests server status.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use rand::RngExt;
use restante_client::{Client, Presence, PresenceChange, StatusDetail};
use restante_proto::client::ClientInfo;
use restante_runtime as runtime;

use super::client::{IdleTracker, SERVICE_STAGES, backoff_or_fail, sleep_in_faults};
use super::{fuzz, inbox_viewer, read_your_writes};
use crate::history::{ListedClient, Observation, PresenceChange as ChangeKind};
use crate::scenario::{ClientContext, Stage};

/// A watcher that receives no event for this long is assumed to have caught up.
const QUIET_PERIOD: Duration = Duration::from_millis(300);
/// How often a watcher's view is compared with the client list before a mismatch counts. The list may change during a
/// comparison.
const COMPARE_ATTEMPTS: u32 = 20;
/// Time between reads during an idle period.
const IDLE_READ_INTERVAL: Duration = Duration::from_secs(4);

/// `admin` is a client that may see the status.
pub(super) async fn run(
    mut ctx: ClientContext,
    client: Client,
    admin: Client,
    idle: Arc<IdleTracker>,
) -> Result<(), String> {
    let presence = client.presence();
    let mut watcher = Watcher { id: ctx.journal.next_request(), presence, expected: BTreeMap::new() };
    loop {
        let pause = Duration::from_millis(ctx.rng.random_range(20..1500));
        sleep_in_faults(&ctx.stages, pause).await;
        if ctx.stages.have_reached(Stage::Core) {
            break;
        }
        match ctx.rng.random_range(0..5) {
            0 => watcher.watch(&mut ctx).await?,
            1 | 2 => list_clients(&ctx, &client).await?,
            _ => query_status(&ctx, &admin).await?,
        }
    }
    for (healing, service) in SERVICE_STAGES {
        let waiting = Box::pin(idle.wait_for_service(&ctx.stages, healing, service));
        if let Either::Right((Err(error), _)) =
            select(waiting, Box::pin(watcher.read_while_idle(&ctx, &client, &admin))).await
        {
            return Err(error);
        }
        if service == Stage::Service {
            watcher.compare(&ctx, &client).await?;
        }
        idle.mark_idle(service);
    }
    Ok(())
}

/// Builds a view of all clients from presence events.
struct Watcher {
    /// Identifies the watcher within the run.
    id: u64,
    presence: Presence,
    /// Name, assigned server and online flag of each registration, according to the events received.
    expected: BTreeMap<u64, (String, String, bool)>,
}

impl Watcher {
    /// Processes presence events for a random duration.
    async fn watch(&mut self, ctx: &mut ClientContext) -> Result<(), String> {
        let until = runtime::now() + Duration::from_millis(ctx.rng.random_range(1..1500));
        while !ctx.stages.have_reached(Stage::Core)
            && self.next_change(ctx, until.saturating_duration_since(runtime::now())).await?
        {}
        Ok(())
    }

    /// Keeps reading in a plan with an idle period, because reads must not write. Returns only on an error.
    async fn read_while_idle(
        &mut self,
        ctx: &ClientContext,
        client: &Client,
        admin: &Client,
    ) -> Result<Infallible, String> {
        if ctx.plan.mix.idle_period_ms == 0 {
            return std::future::pending().await;
        }
        loop {
            while self.next_change(ctx, IDLE_READ_INTERVAL).await? {}
            list_clients(ctx, client).await?;
            query_status(ctx, admin).await?;
        }
    }

    /// Processes the next presence event. Returns `false` if none arrives within `timeout`.
    async fn next_change(&mut self, ctx: &ClientContext, timeout: Duration) -> Result<bool, String> {
        let Ok(change) = runtime::timeout(timeout, self.presence.next()).await else { return Ok(false) };
        let (row, change_kind) = match change {
            Ok(PresenceChange::Registered(row)) => (row, ChangeKind::Registered),
            Ok(PresenceChange::Online(row)) => (row, ChangeKind::Online),
            Ok(PresenceChange::Offline(row)) => (row, ChangeKind::Offline),
            Ok(PresenceChange::Reassigned { client: row, .. }) => (row, ChangeKind::Reassigned),
            Ok(PresenceChange::Deregistered(row)) => (row, ChangeKind::Deregistered),
            Err(error) => {
                backoff_or_fail("watching presence", error).await?;
                return Ok(true);
            }
        };
        if change_kind == ChangeKind::Deregistered {
            self.expected.remove(&row.registration.0);
        } else {
            self.expected.insert(row.registration.0, presence_of(&row));
        }
        let (name, registration) = (row.name.to_string(), row.registration.0);
        if is_journaled(&name) {
            ctx.journal
                .write(&ctx.process, Observation::Presence { watcher: self.id, name, registration, how: change_kind });
        }
        Ok(true)
    }

    /// Checks that the view matches the client list once no more events arrive.
    async fn compare(&mut self, ctx: &ClientContext, client: &Client) -> Result<(), String> {
        let mut difference = String::new();
        for attempt in 1..=COMPARE_ATTEMPTS {
            // The initial listing may still be running. It is slow with high latency and one client per page, so each
            // attempt waits longer.
            while self.next_change(ctx, QUIET_PERIOD * attempt * attempt).await? {}
            let request = ctx.journal.next_request();
            ctx.journal.write(&ctx.process, Observation::Listing { request });
            match client.clients().await {
                Ok(rows) => {
                    let actual: BTreeMap<_, _> =
                        rows.iter().map(|row| (row.registration.0, presence_of(row))).collect();
                    if actual == self.expected {
                        let names = rows.iter().filter(|row| !row.online).map(|row| row.name.to_string()).collect();
                        ctx.journal.write(&ctx.process, Observation::ListedOffline { request, names });
                        return Ok(());
                    }
                    let expected_of = |id| self.expected.get(id).filter(|entry| actual.get(id) != Some(entry));
                    let wrong =
                        actual.keys().chain(self.expected.keys()).find(|id| actual.get(id) != self.expected.get(id));
                    difference = wrong.map_or_else(String::new, |id| {
                        format!("registration {id} is {:?}, but the events imply {:?}", actual.get(id), expected_of(id))
                    });
                }
                Err(error) => backoff_or_fail("listing clients", error).await?,
            }
        }
        Err(format!("presence events do not add up to the client list: {difference}"))
    }
}

/// The fields of a client that presence events keep up to date.
fn presence_of(row: &ClientInfo) -> (String, String, bool) {
    (row.name.to_string(), row.server.to_string(), row.online)
}

/// Whether the journals record this name's registrations. The fuzz, inbox viewer and read-your-writes workloads keep no
/// journal, and the job pipeline keeps its own.
fn is_journaled(name: &str) -> bool {
    !fuzz::NAMES.contains(&name)
        && !inbox_viewer::is_viewed_inbox(name)
        && name != crate::history::Place::Inbox.name()
        && !read_your_writes::is_private_inbox(name)
        && !super::slow_clients::is_own_client(name)
}

/// Lists the clients and records the result.
async fn list_clients(ctx: &ClientContext, client: &Client) -> Result<(), String> {
    let request = ctx.journal.next_request();
    ctx.journal.write(&ctx.process, Observation::Listing { request });
    match client.clients().await {
        Ok(rows) => {
            let row = |row: ClientInfo| ListedClient {
                name: row.name.to_string(),
                registration: row.registration.0,
                backlog: row.backlog,
            };
            let clients = rows.into_iter().map(row).filter(|row| is_journaled(&row.name)).collect();
            ctx.journal.write(&ctx.process, Observation::Listed { request, clients });
            Ok(())
        }
        Err(error) => backoff_or_fail("listing clients", error).await,
    }
}

/// Requests a server's status and records it.
async fn query_status(ctx: &ClientContext, client: &Client) -> Result<(), String> {
    match client.admin().status_with(StatusDetail { digest: true, disk: false }).await {
        Ok(status) => {
            // A server whose state keeps changing may not report a digest.
            let Some(digest) = status.digest else { return Ok(()) };
            let record = Observation::ServerStatus {
                server: status.server.to_string(),
                term: status.term,
                is_leader: status.role == "leader",
                applied: status.applied_index,
                digest,
            };
            ctx.journal.write(&ctx.process, record);
            Ok(())
        }
        Err(error) => backoff_or_fail("requesting status", error).await,
    }
}
