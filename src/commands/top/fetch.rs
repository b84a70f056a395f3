//! Gathers what `restante top` shows, through any one address.

use std::collections::BTreeMap;

use restante_client::explanation::{Wait, WaitReason};
use restante_client::history::{INTERVAL_MS, POINTS_MAX, Point, Subject};
use restante_client::overview::{Item, Listing, OverviewQuery, Sort};
use restante_client::{Client, Error};
use restante_proto::Name;
use restante_proto::request::query::Counters;
use restante_runtime as runtime;
use restante_runtime::Instant;

use crate::commands::status::{View, Viewer};
use crate::commands::why;
use crate::common::connection::Connection;
use crate::common::failure::Failure;

/// Number of inboxes that are shown.
const INBOXES_MAX: u32 = 5;
/// Number of queues that are fetched for each table. A tall terminal shows them all.
const QUEUES_MAX: u32 = 30;
/// A queue is listed among the longest waits if its oldest message has waited this long, in milliseconds.
const LISTED_AGE_MS: u64 = 5000;
/// Number of queues whose reason is fetched. An explanation costs the server more than a listing.
const EXPLAINED_QUEUES_MAX: usize = 10;
/// Connecting takes three round trips. The queries take two at most, and are sent in two batches.
const TRAFFIC_ROUND_TRIPS: u32 = 10;

/// Everything on the screen.
#[derive(Debug)]
pub struct Snapshot {
    pub view: View,
    /// The traffic, or why it is unknown.
    pub traffic: Result<Traffic, String>,
}

/// What is known only while the cluster has a leader.
#[derive(Debug, Default)]
pub struct Traffic {
    /// What the namespace holds, if the view is not that of the cluster.
    pub contents: Option<Contents>,
    /// The cluster's rates since the previous snapshot, or the namespace's recent ones.
    pub rates: Option<Rates>,
    /// The history of the cluster or the namespace, oldest first.
    pub history: Vec<Point>,
    /// The queues with traffic, busiest first.
    pub busiest: Vec<Item>,
    /// The queues whose oldest message has waited longest, and then the dead-letter queues that hold messages.
    pub oldest: Vec<Item>,
    /// For the first of those, the reason that most of their messages have.
    pub reasons: BTreeMap<Name, &'static str>,
    /// The clients whose inboxes hold the most messages, largest first.
    pub inboxes: Vec<Item>,
}

/// The queues and clients of a namespace that the user may monitor, and their messages.
#[derive(Debug, Clone, Copy)]
pub struct Contents {
    pub backlog: u64,
    pub queues: u64,
    pub clients: u64,
}

/// Messages per minute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rates {
    pub received: u64,
    pub acked: u64,
    /// Dead-lettered, expired, dropped or skipped, if that is known.
    pub failed: Option<u64>,
}

impl Rates {
    fn between(before: &Counters, after: &Counters, millis: u64) -> Self {
        let per_minute = |count: fn(&Counters) -> u64| {
            count(after).saturating_sub(count(before)).saturating_mul(60_000) / millis.max(1)
        };
        Self {
            received: per_minute(|counters| counters.received),
            acked: per_minute(|counters| counters.acked),
            failed: Some(per_minute(|it| {
                [it.expired, it.dropped, it.skipped].into_iter().fold(it.dead_lettered, u64::saturating_add)
            })),
        }
    }
}

/// Takes successive snapshots.
pub struct Source<'a> {
    connection: &'a Connection,
    viewer: Viewer<'a>,
    client: Option<Client>,
    /// The cluster's counters in the previous snapshot, and when they arrived.
    previous: Option<(Counters, Instant)>,
}

impl<'a> Source<'a> {
    pub fn new(connection: &'a Connection) -> Self {
        Self { connection, viewer: Viewer::new(connection), client: None, previous: None }
    }

    /// # Errors
    /// No server is reachable, or those that are deny access.
    pub async fn snapshot(&mut self) -> Result<Snapshot, Failure> {
        let began = runtime::now();
        let view = self.viewer.fetch(false).await?;
        let view_time = runtime::now().saturating_duration_since(began);
        let traffic = match view.cluster() {
            Some(cluster) if cluster.leader.is_none() => Err("there is no leader".to_owned()),
            cluster => {
                // Over a slow link, the traffic takes about as long as the view.
                let timeout = self.connection.round_trips(TRAFFIC_ROUND_TRIPS).max(view_time * 2);
                runtime::timeout(timeout, self.traffic(cluster.is_some()))
                    .await
                    .unwrap_or_else(|_| Err("timed out".to_owned()))
            }
        };
        Ok(Snapshot { view, traffic })
    }

    async fn traffic(&mut self, is_of_cluster: bool) -> Result<Traffic, String> {
        let client = match self.client.take() {
            Some(client) => client,
            None => self.connection.connect(None).await.map_err(|failure| failure.text)?,
        };
        let queues = |sort, is_dead_letter_queue| {
            let all = OverviewQuery::new(Listing::Queues, sort);
            let has_backlog = sort != Sort::Rate;
            client.overview(OverviewQuery { has_backlog, is_dead_letter_queue, limit: QUEUES_MAX, ..all })
        };
        let answers = futures::try_join!(
            async {
                if is_of_cluster { self.cluster_figures(&client).await } else { namespace_figures(&client).await }
            },
            queues(Sort::Rate, None),
            queues(Sort::Age, Some(false)),
            queues(Sort::Depth, Some(true)),
            client.overview(OverviewQuery {
                has_backlog: true,
                limit: INBOXES_MAX,
                ..OverviewQuery::new(Listing::Clients, Sort::Depth)
            }),
        );
        let (figures, busiest, oldest, dead, inboxes) = answers.map_err(|error| error.to_string())?;
        let mut oldest = oldest.items;
        oldest.retain(|queue| queue.stats.oldest_age_ms >= Some(LISTED_AGE_MS));
        let explained = oldest.iter().take(EXPLAINED_QUEUES_MAX).map(|queue| main_reason(&client, &queue.name));
        let reasons = futures::future::join_all(explained).await.into_iter().flatten().collect();
        oldest.extend(dead.items);
        // After a failure the next snapshot connects again, possibly to another server.
        self.client = Some(client);
        let busiest = busiest.items.into_iter().filter(|queue| queue.stats.rates != Default::default()).collect();
        Ok(Traffic { busiest, oldest, reasons, inboxes: inboxes.items, ..figures })
    }

    /// The traffic of the cluster, without queues.
    async fn cluster_figures(&mut self, client: &Client) -> Result<Traffic, Error> {
        let totals = async { Ok::<_, Error>((client.totals().await?.counters, runtime::now())) };
        let ((counters, now), history) = futures::try_join!(totals, client.history(Subject::Cluster, POINTS_MAX))?;
        let rates = self.previous.replace((counters, now)).map(|(before, at)| {
            Rates::between(&before, &counters, now.saturating_duration_since(at).as_millis() as u64)
        });
        Ok(Traffic { rates, history: history.points, ..Traffic::default() })
    }
}

/// The reason that most of the waiting messages of a queue have. `None` if the queue is gone, or the server is too old to say.
async fn main_reason(client: &Client, queue: &Name) -> Option<(Name, &'static str)> {
    let waits = client.queue(queue).why().await.ok()?.waits;
    // Delayed and waiting jobs have not entered the queue, so they do not explain the age of its oldest message.
    let has_entered = |wait: &&Wait| !matches!(wait.reason, Some(WaitReason::Delay | WaitReason::Dependency));
    let largest = waits.iter().filter(has_entered).max_by_key(|wait| (wait.reason.is_some(), wait.messages))?;
    Some((queue.clone(), why::label(largest)))
}

/// The traffic of the namespace, without queues. Only a user who may monitor all of it gets its history.
async fn namespace_figures(client: &Client) -> Result<Traffic, Error> {
    let sums = |listing| client.overview(OverviewQuery { limit: 1, ..OverviewQuery::new(listing, Sort::Name) });
    let access = client.access();
    let (queues, clients, sees_queues, sees_clients) = futures::try_join!(
        sums(Listing::Queues),
        sums(Listing::Clients),
        access.can("monitor queue:*"),
        access.can("monitor client:*"),
    )?;
    let history = match sees_queues && sees_clients {
        true => client.history(Subject::Namespace, POINTS_MAX).await?.points,
        false => Vec::new(),
    };
    let last = history.last().and_then(|point| point.counts);
    let failed = last.map(|it| u64::from(it.dead_lettered) + u64::from(it.expired) + u64::from(it.dropped));
    let rates = Rates {
        received: queues.rates.received_per_minute.saturating_add(clients.rates.received_per_minute),
        acked: queues.rates.acked_per_minute.saturating_add(clients.rates.acked_per_minute),
        failed: failed.map(|count| count * 60_000 / INTERVAL_MS),
    };
    let backlog = queues.depth.saturating_add(clients.depth);
    let contents = Contents { backlog, queues: queues.total, clients: clients.total };
    Ok(Traffic { contents: Some(contents), rates: Some(rates), history, ..Traffic::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_not_negative_after_a_restore() {
        let before = Counters { received: 100, acked: 90, expired: 1, ..Counters::default() };
        let after = Counters { received: 150, acked: 10, expired: 2, dead_lettered: 1, ..before };
        assert_eq!(Rates::between(&before, &after, 2000), Rates { received: 1500, acked: 0, failed: Some(60) });
    }
}
