//! Reads the [history](restante_proto::monitoring::history), and exchanges it with the other servers so that all of them agree.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft_rt::watch::WatchReceiver as _;
use restante_proto::monitoring::history::{
    History, HistoryReply, HistoryRequest, INTERVAL_MS, Interval, POINTS_MAX, Point, Subject, interval_of,
};
use restante_proto::wire::peer::{self, Purpose};
use restante_proto::{ErrorCode, NamespaceId, ReplicaId, Time, Timestamp};
use restante_runtime as runtime;

use crate::metrics::history::KEPT_INTERVALS;
use crate::raft::Member;
use crate::replica::Replica;

/// The servers exchange an interval this long after its end, by when they have normally applied its entries.
const EXCHANGE_DELAY_MS: u64 = 500;
/// An interval is shown this long after its end, by when the exchange is normally over.
const SHOW_DELAY_MS: u64 = 2000;
/// Timeout for one request to another server.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of intervals in one reply, which keeps it below 2 MiB.
const REPLY_INTERVALS_MAX: usize = 32;

/// The number of the first interval that had not ended `delay_ms` before `now`.
fn first_unfinished(now: Time, delay_ms: u64) -> u64 {
    interval_of(Time(now.0.saturating_sub(delay_ms)))
}

/// The last `points` intervals of a subject. The local state must be up to date.
///
/// # Errors
/// The subject does not exist.
pub(crate) fn read_history(
    replica: &Replica,
    namespace: NamespaceId,
    subject: &Subject,
    points: u32,
) -> Result<History, ErrorCode> {
    let now = replica.estimated_time();
    let count = points.clamp(1, POINTS_MAX);
    let state = replica.store.state_machine.lock();
    let (key, current) = state.open_sample(namespace, subject)?;
    let stamp = state.stamp();
    let end = first_unfinished(now.max(stamp.elapsed), SHOW_DELAY_MS);
    let numbers = end.saturating_sub(count.into())..end;
    let known = state.open_interval().map(|open| replica.metrics.history.lock().points(key, open, current, numbers));
    drop(state);
    let known = known.unwrap_or_default();
    let mut points = vec![Point::default(); count as usize - known.len()];
    points.extend(known);
    // The offset between the two clocks varies by milliseconds from one stamp to the next.
    let end_ms = stamp.utc.0.saturating_add(end * INTERVAL_MS).saturating_sub(stamp.elapsed.0);
    Ok(History { interval_ms: INTERVAL_MS, end: Timestamp(end_ms.saturating_add(500) / 1000 * 1000), points })
}

/// Answers another server.
pub(crate) fn answer_history_request(replica: &Replica, request: &HistoryRequest) -> HistoryReply {
    // In an idle cluster, no later entry closes the last interval that had one.
    let ended = first_unfinished(replica.estimated_time(), EXCHANGE_DELAY_MS / 2);
    let open = {
        let state = replica.store.state_machine.lock();
        let open = state.open_interval().filter(|open| open.is_whole && open.number < ended);
        let open = open.filter(|open| state.applied() >= request.applied && request.missing.contains(&open.number));
        open.map(|open| (open.number, state.open_samples()))
    };
    let history = replica.metrics.history.lock();
    let mut closed = request.missing.iter().filter_map(|number| Some((*number, history.interval(*number)?)));
    let page: Vec<_> = closed.by_ref().take(REPLY_INTERVALS_MAX).collect();
    let more = closed.next().is_some();
    let latencies = history.latencies(request.latencies_from);
    drop(history);
    let intervals = page.into_iter().map(|(number, interval)| (number, Interval::clone(&interval))).chain(open);
    HistoryReply { intervals: intervals.collect(), more, latencies }
}

/// Asks the other servers for their latencies and for missing intervals, at the start and after each interval.
pub(crate) async fn exchange_history(replica: Arc<Replica>) {
    // For each server, the first interval whose latencies may have changed since it last answered.
    let mut latencies_from = BTreeMap::<ReplicaId, u64>::new();
    loop {
        let now = replica.estimated_time();
        let ended = first_unfinished(now, EXCHANGE_DELAY_MS / 2);
        let window = ended.saturating_sub(KEPT_INTERVALS)..ended;
        let members: Vec<(ReplicaId, Member)> = {
            let metrics = replica.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            let members = metrics.membership_config.membership().nodes();
            members.filter(|(id, _)| **id != replica.me.replica_id).map(|(id, member)| (*id, member.clone())).collect()
        };
        latencies_from.retain(|known, _| members.iter().any(|(id, _)| id == known));
        let exchanges = members.iter().map(|(id, member)| {
            let from = latencies_from.get(id).copied().unwrap_or(0);
            exchange_with(&replica, *id, member, window.clone(), from)
        });
        for ((id, member), result) in members.iter().zip(join_all(exchanges).await) {
            match result {
                // An election can delay the entries of an interval until the next one.
                Ok(()) => drop(latencies_from.insert(*id, ended.saturating_sub(2))),
                Err(error) => tracing::debug!(server = %member.name, %error, "cannot fetch the history"),
            }
        }
        let next = (ended + 1) * INTERVAL_MS + EXCHANGE_DELAY_MS;
        let wait_ms = next.saturating_sub(replica.estimated_time().0).clamp(EXCHANGE_DELAY_MS, 2 * INTERVAL_MS);
        runtime::sleep(Duration::from_millis(wait_ms)).await;
    }
}

async fn exchange_with(
    replica: &Replica,
    id: ReplicaId,
    member: &Member,
    window: Range<u64>,
    mut latencies_from: u64,
) -> io::Result<()> {
    for _ in 0..=KEPT_INTERVALS / REPLY_INTERVALS_MAX as u64 {
        let request = request_for(replica, window.clone(), latencies_from);
        let request = request.ok_or_else(|| io::Error::other("this server has applied no entry yet"))?;
        let call = async {
            let link = replica.dialer.link(member, Some(id), Purpose::LeaderRequest).await;
            let mut link = link.map_err(io::Error::other)?;
            link.request::<_, HistoryReply>(peer::HISTORY, &request, peer::HISTORY_REPLY).await
        };
        let HistoryReply { intervals, more, latencies } = runtime::timeout(EXCHANGE_TIMEOUT, call).await??;
        let mut history = replica.metrics.history.lock();
        for (number, interval) in intervals.into_iter().filter(|(number, _)| request.missing.contains(number)) {
            history.merge_interval(number, interval);
        }
        for record in latencies.into_iter().filter(|record| window.contains(&record.interval)) {
            history.merge_latencies(record);
        }
        if !more {
            break;
        }
        latencies_from = u64::MAX;
    }
    Ok(())
}

/// The request for what this server lacks within `window`, or `None` if it has applied no entry yet.
fn request_for(replica: &Replica, window: Range<u64>, latencies_from: u64) -> Option<HistoryRequest> {
    let state = replica.store.state_machine.lock();
    let open = state.open_interval()?;
    // Later intervals will come from this server's own log.
    let end = window.end.min(open.number + u64::from(!open.is_whole));
    let history = replica.metrics.history.lock();
    let missing = (window.start..end).filter(|number| history.interval(*number).is_none()).collect();
    Some(HistoryRequest { applied: state.applied(), missing, latencies_from })
}
