//! `restante clients`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use restante_client::overview::{Details, Listing, OverviewQuery, Sort};
use restante_client::{Client, Error, ErrorCode, Presence, PresenceChange};
use restante_http::json;
use restante_proto::wire::client::ClientInfo;
use restante_proto::{Name, Stamp, Time, Timestamp, limits};
use restante_runtime as runtime;
use serde::Serialize;

use crate::common::connection::Connection;
use crate::common::failure::Failure;
use crate::common::interrupt::Interrupt;
use crate::common::output::{self, Output, grouped, human_duration, human_size};
use crate::common::stats::per_second;
use crate::common::table::{Align, render};

/// Delay before `--watch` retries an unreachable cluster.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// List registered clients with their server, presence, send rate and backlog.
///
/// A client is online while its consumer is connected. Otherwise it is sending if it has sent in the last few seconds.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante clients
  restante clients --backlog                     largest backlogs first
  restante clients --watch                       print presence changes until Ctrl-C
  restante clients --json | jq '.clients[] | select(.backlog > 0) | .name'")]
pub struct Clients {
    /// Print changes as clients register, connect, disconnect and move
    #[arg(long)]
    watch: bool,
    /// List only clients with pending messages, largest backlog first
    #[arg(long, conflicts_with = "watch")]
    backlog: bool,
    #[command(flatten)]
    output: Output,
}

impl Clients {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.connect(None).await?;
        if self.watch {
            return self.watch(&client).await;
        }
        let mut rows = client.clients().await?;
        let now = now(&client).await?;
        let rates = if self.output.json { BTreeMap::new() } else { send_rates(&client).await? };
        client.close().await;
        if self.backlog {
            keep_backlogged(&mut rows);
        }
        let clients = rows.iter().map(|row| json::Client::new(row.clone(), now)).collect();
        self.output.print(&json::Clients { clients, more: false }, |_| match self.backlog && rows.is_empty() {
            true => "no client has pending messages\n".to_owned(),
            false => text(&rows, now.elapsed, &rates),
        })
    }
}

/// The cluster's elapsed time, with UTC by this machine's clock.
async fn now(client: &Client) -> Result<Stamp, Error> {
    // The status needs no log entry, so it works even on full disks. But it needs a permission.
    let elapsed = match client.admin().status().await {
        Err(Error::Rejected(ErrorCode::PermissionDenied { .. })) => client.elapsed_time().await?,
        status => status?.time,
    };
    Ok(Stamp { elapsed, utc: Timestamp(runtime::unix_millis()), utc_error_ms: 0 })
}

/// The messages per minute that each active client sends.
async fn send_rates(client: &Client) -> Result<BTreeMap<Name, u64>, Error> {
    let mut rates = BTreeMap::new();
    let limit = limits::QUERY_RESULTS_MAX as u32;
    for offset in (0..=limits::OVERVIEW_OFFSET_MAX).step_by(limits::QUERY_RESULTS_MAX) {
        let query = OverviewQuery { offset, limit, ..OverviewQuery::new(Listing::Clients, Sort::Rate) };
        let page = client.overview(query).await?;
        let mut is_active = false;
        for item in page.items {
            let Details::Client(details) = item.details else { continue };
            is_active = details.sent_per_minute > 0 || item.stats.rates != Default::default();
            rates.insert(item.name, details.sent_per_minute);
        }
        if !is_active || u64::from(offset + limit) >= page.total {
            break;
        }
    }
    Ok(rates)
}

/// A presence change as in `/v1/presence`, without the cursor `index`, which the client keeps to itself.
#[derive(Serialize)]
struct Changed<'a> {
    change: json::Change,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<&'a Name>,
    client: json::Client,
}

impl Clients {
    async fn watch(&self, client: &Client) -> Result<(), Failure> {
        // Only JSON shows a time.
        let now = if self.output.json { now(client).await? } else { Stamp::default() };
        let mut interrupt = Interrupt::new()?;
        let mut presence = client.presence();
        loop {
            let change = tokio::select! {
                biased;
                _ = interrupt.next() => return Ok(()),
                change = next_change(&mut presence) => change?,
            };
            let (change, row, from, what) = match &change {
                PresenceChange::Registered(row) => (json::Change::Registered, row, None, "is registered".to_owned()),
                PresenceChange::Online(row) => {
                    (json::Change::Online, row, None, format!("is online at server {}", row.server))
                }
                PresenceChange::Offline(row) => (json::Change::Offline, row, None, "is offline".to_owned()),
                PresenceChange::Reassigned { client: row, from } => {
                    (json::Change::Moved, row, Some(from), format!("moved from server {from} to {}", row.server))
                }
                PresenceChange::Deregistered(row) => {
                    (json::Change::Deregistered, row, None, "is deregistered".to_owned())
                }
            };
            let changed = Changed { change, from, client: json::Client::new(row.clone(), now) };
            self.output.print(&changed, |_| format!("{} {what}", row.name))?;
        }
    }
}

/// Waits for the next presence change, retrying while the cluster is unreachable.
async fn next_change(presence: &mut Presence) -> Result<PresenceChange, Error> {
    loop {
        match presence.next().await {
            Err(error @ (Error::TimedOut { .. } | Error::Unreachable { .. })) => {
                output::print_stderr(&format!("{error}; retrying"));
                runtime::sleep(RETRY_INTERVAL).await;
            }
            change => return change,
        }
    }
}

/// Keeps the clients with pending messages, sorted by backlog size in descending order.
fn keep_backlogged(rows: &mut Vec<ClientInfo>) {
    rows.retain(|row| row.backlog > 0);
    rows.sort_by_key(|row| Reverse((row.backlog_bytes, row.backlog)));
}

fn text(clients: &[ClientInfo], now: Time, rates: &BTreeMap<Name, u64>) -> String {
    if clients.is_empty() {
        return "no clients; register one with `restante register NAME`\n".to_owned();
    }
    let rows: Vec<_> = clients
        .iter()
        .map(|row| {
            let sent_per_minute = rates.get(&row.name).copied().unwrap_or(0);
            let idle_ms = now.0.saturating_sub(row.last_seen.0);
            let seen = match row.online {
                true => "online".to_owned(),
                false if sent_per_minute > 0 => "sending".to_owned(),
                false => format!("seen {} ago", human_duration(Duration::from_millis(idle_ms))),
            };
            let backlog = grouped(row.backlog);
            let bytes = human_size(row.backlog_bytes);
            let sent = per_second(sent_per_minute);
            [row.name.to_string(), row.server.to_string(), seen, backlog, bytes, row.producers.to_string(), sent]
        })
        .collect();
    let columns = [
        ("CLIENT", Align::Left),
        ("SERVER", Align::Left),
        ("STATE", Align::Left),
        ("BACKLOG", Align::Right),
        ("SIZE", Align::Right),
        ("PRODUCERS", Align::Right),
        ("SENT/S", Align::Right),
    ];
    render(columns, &rows)
}

#[cfg(test)]
mod tests {
    use restante_proto::Id;

    use super::*;

    fn row(online: bool, last_seen: u64) -> ClientInfo {
        ClientInfo {
            name: Name::new("alice").unwrap(),
            registration: Id(1),
            server: Name::new("a").unwrap(),
            online,
            last_seen: Time(last_seen),
            backlog: 1500,
            backlog_bytes: 2048,
            producers: 1,
        }
    }

    #[test]
    fn backlog_filter_sorts_by_size() {
        let with = |backlog, backlog_bytes| ClientInfo { backlog, backlog_bytes, ..row(false, 0) };
        let mut rows = vec![with(9, 10), with(0, 0), with(1, 2000), with(2, 0)];
        keep_backlogged(&mut rows);
        assert_eq!(rows, [with(1, 2000), with(9, 10), with(2, 0)]);
    }

    #[test]
    fn shows_online_or_last_seen() {
        let shown = |row| text(&[row], Time(10_000), &BTreeMap::new());
        let sender = text(&[row(false, 0)], Time(40), &[(row(false, 0).name, 1500)].into());
        assert!(sender.contains("  sending  ") && sender.ends_with(" 25\n"), "{sender}");
        assert!(
            shown(row(true, 0)).contains("alice   a       online    1,500  2.0 KiB          1"),
            "{}",
            shown(row(true, 0))
        );
        assert!(shown(row(false, 7_000)).contains("seen 3.00 s ago"));
        assert!(shown(row(false, 12_000)).contains("seen 0.00 s ago"), "a clock that is behind must not underflow");
        assert!(text(&[], Time(0), &BTreeMap::new()).contains("no clients"));
    }
}
