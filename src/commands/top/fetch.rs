//! Gathers what `restante top` shows, through any one address.

use restante_client::cluster::ClusterView;
use restante_client::history::{POINTS_MAX, Point, Subject};
use restante_client::overview::{Item, Listing, OverviewQuery, Sort};
use restante_client::{Client, Error};
use restante_proto::query::Counters;
use restante_runtime as runtime;
use restante_runtime::Instant;

use crate::commands::status::fetch_view;
use crate::common::connection::Connection;
use crate::common::failure::Failure;

/// Number of queues that are fetched for each table. A tall terminal shows them all.
const QUEUES_MAX: u32 = 30;
/// A queue is stuck if its oldest message has waited this long, in milliseconds.
const STUCK_AGE_MS: u64 = 5000;
/// Connecting takes three round trips and each of five queries two at most, but they are sent together.
const TRAFFIC_ROUND_TRIPS: u32 = 8;

/// Everything on the screen.
#[derive(Debug)]
pub struct Snapshot {
    pub cluster: ClusterView,
    /// The traffic, or why it is unknown.
    pub traffic: Result<Traffic, String>,
}

/// What is known only while the cluster has a leader.
#[derive(Debug, Default)]
pub struct Traffic {
    /// The cluster's rates since the previous snapshot.
    pub rates: Option<Rates>,
    /// The cluster's history, oldest first.
    pub history: Vec<Point>,
    /// The queues with traffic, busiest first.
    pub busiest: Vec<Item>,
    /// The queues whose oldest message has waited longest, and then the dead-letter queues that hold messages.
    pub stuck: Vec<Item>,
}

/// Messages per minute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rates {
    pub received: u64,
    pub acked: u64,
    /// Dead-lettered, expired, dropped or skipped.
    pub failed: u64,
}

impl Rates {
    fn between(before: &Counters, after: &Counters, millis: u64) -> Self {
        let per_minute = |count: fn(&Counters) -> u64| {
            count(after).saturating_sub(count(before)).saturating_mul(60_000) / millis.max(1)
        };
        Self {
            received: per_minute(|counters| counters.received),
            acked: per_minute(|counters| counters.acked),
            failed: per_minute(|it| {
                [it.expired, it.dropped, it.skipped].into_iter().fold(it.dead_lettered, u64::saturating_add)
            }),
        }
    }
}

/// Takes successive snapshots.
pub struct Source<'a> {
    connection: &'a Connection,
    client: Option<Client>,
    /// The cluster's counters in the previous snapshot, and when they arrived.
    previous: Option<(Counters, Instant)>,
}

impl<'a> Source<'a> {
    pub fn new(connection: &'a Connection) -> Self {
        Self { connection, client: None, previous: None }
    }

    /// # Errors
    /// No server is reachable, or those that are deny access.
    pub async fn snapshot(&mut self) -> Result<Snapshot, Failure> {
        let cluster = fetch_view(self.connection, false).await?;
        let traffic = match cluster.leader {
            None => Err("there is no leader".to_owned()),
            Some(_) => {
                let timeout = self.connection.round_trips(TRAFFIC_ROUND_TRIPS);
                runtime::timeout(timeout, self.traffic()).await.unwrap_or_else(|_| Err("timed out".to_owned()))
            }
        };
        Ok(Snapshot { cluster, traffic })
    }

    async fn traffic(&mut self) -> Result<Traffic, String> {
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
            async { Ok::<_, Error>((client.totals().await?.counters, runtime::now())) },
            client.history(Subject::Cluster, POINTS_MAX),
            queues(Sort::Rate, None),
            queues(Sort::Age, Some(false)),
            queues(Sort::Depth, Some(true)),
        );
        let ((counters, now), history, busiest, oldest, dead) = answers.map_err(|error| error.to_string())?;
        // After a failure the next snapshot connects again, possibly to another server.
        self.client = Some(client);
        let rates = self.previous.replace((counters, now)).map(|(before, at)| {
            Rates::between(&before, &counters, now.saturating_duration_since(at).as_millis() as u64)
        });
        let busiest = busiest.items.into_iter().filter(|queue| queue.stats.rates != Default::default()).collect();
        let stuck = oldest.items.into_iter().filter(|queue| queue.stats.oldest_age_ms >= Some(STUCK_AGE_MS));
        Ok(Traffic { rates, history: history.points, busiest, stuck: stuck.chain(dead.items).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_not_negative_after_a_restore() {
        let before = Counters { received: 100, acked: 90, expired: 1, ..Counters::default() };
        let after = Counters { received: 150, acked: 10, expired: 2, dead_lettered: 1, ..before };
        assert_eq!(Rates::between(&before, &after, 2000), Rates { received: 1500, acked: 0, failed: 60 });
    }
}
