//! Uploads the oldest messages of the largest retained topics, and proposes the entries that remove them from the disks.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesOrdered, StreamExt as _};
use rand::Rng as _;
use restante_object_format::{TopicMessages, TopicName, TopicRun};
use restante_proto::limits::MESSAGE_OVERHEAD_BYTES;
use restante_proto::messaging::retention::TieredObject;
use restante_proto::request::command::Command;
use restante_proto::{Id, Offset};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::{PendingRun, TopicStorage};

use super::ownership::check_current;
use super::servers::{confirm_shared, create_confirmed, without_retries_in_directory};
use super::work::{Term, repeat};
use crate::delivery::contents::{ContentLoader, into_stored_contents};
use crate::delivery::failure::{MessageList, ReadFailure};
use crate::registry::SessionRegistry;
use crate::replica::Replica;
use crate::replica::objects::{Failure, Work};

/// How often the sizes of the topics are checked while they are within their limit.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Number of objects that are uploaded at once.
const UPLOADS_MAX: usize = 4;
/// Maximum number of runs in one object, counting each message with a key as one. Applying its entry removes them all.
const OBJECT_WORK_MAX: usize = 4096;

/// Keeps the topics within their limit on disk. Never returns.
pub(super) async fn run(term: &Term<'_>, registry: &SessionRegistry, loader: &Arc<ContentLoader>) {
    let mut is_current = false;
    loop {
        if !is_due(term.replica) {
            runtime::sleep(CHECK_INTERVAL).await;
        } else if !std::mem::replace(&mut is_current, true) {
            repeat(term, Work::Tier, || check_current(term.replica, term.objects)).await;
        } else {
            repeat(term, Work::Tier, || upload_round(term, registry, loader)).await;
        }
    }
}

/// Whether the topics together exceed their limit on disk, or one of them nears its quota.
pub(super) fn is_due(replica: &Replica) -> bool {
    let state = replica.store.state_machine.lock();
    let total = state.topic_storage().map(|topic| topic.tierable_bytes).fold(0, u64::saturating_add);
    total > replica.settings.object_store.local_topic_bytes || state.topic_storage().any(|topic| nears_quota(&topic))
}

fn nears_quota(topic: &TopicStorage) -> bool {
    topic.tierable_bytes > topic.local_bytes_max
}

fn topics(term: &Term<'_>) -> Vec<TopicStorage> {
    term.replica.store.state_machine.lock().topic_storage().filter(|topic| topic.tierable_bytes > 0).collect()
}

/// The topic to upload from next, unless none is [due](is_due).
fn choose<'a>(term: &Term<'_>, topics: &'a mut [TopicStorage]) -> Option<&'a mut TopicStorage> {
    let total = topics.iter().map(|topic| topic.tierable_bytes).fold(0, u64::saturating_add);
    let next = topics.iter_mut().max_by_key(|topic| (nears_quota(topic), topic.tierable_bytes));
    next.filter(|topic| nears_quota(topic) || total > term.settings().local_topic_bytes)
}

/// Uploads a few objects at once, and records them in order. A failure leaves orphans, which the collector deletes.
async fn upload_round(term: &Term<'_>, registry: &SessionRegistry, loader: &Arc<ContentLoader>) -> Result<(), Failure> {
    // The store gets the only copy, so an earlier check is not enough even for a bucket.
    confirm_shared(term).await?;
    let mut topics = topics(term);
    let mut uploads = FuturesOrdered::new();
    for _ in 0..UPLOADS_MAX {
        let Some(topic) = choose(term, &mut topics) else { break };
        let log = topic.log;
        let runs = read_runs(term, topic).await?;
        let Some((first, last)) = runs.first().zip(runs.last()) else {
            topic.tierable_bytes = 0;
            continue;
        };
        let first = first.deliveries.first.offset;
        let last = last.deliveries.last_offset();
        let name = TopicName { log, object: TieredObject { first, last, nonce: runtime::rng().next_u64() } };
        uploads.push_back(upload(term, loader, name, runs));
    }
    while let Some(uploaded) = uploads.next().await {
        let Some(TopicName { log, object }) = uploaded? else { break };
        runtime::probe(Probe::MessagesUploaded);
        let mut batch = 0;
        registry.propose_unless_pending(&mut batch, &Command::TierMessages { log, object });
        registry.batch_applied(batch).await;
    }
    // A round that found its messages removed must not keep the thread.
    tokio::task::yield_now().await;
    Ok(())
}

/// Takes the runs for one object from the front of `topic`, and changes that as if they were tiered.
async fn read_runs(term: &Term<'_>, topic: &mut TopicStorage) -> Result<Vec<PendingRun>, Failure> {
    let store = &term.replica.store;
    let mut runs = Vec::new();
    let mut bytes_left = term.settings().object_bytes;
    let mut work_left = OBJECT_WORK_MAX;
    while bytes_left > 0 && work_left > 0 {
        let (read, has_keys) = local_runs(term, topic.log, topic.local_floor, bytes_left).map_err(|error| {
            ReadFailure::record_query(store, &store.state_machine.lock(), &error);
            Failure::local(error)
        })?;
        if read.is_empty() {
            break;
        }
        if !runs.is_empty() {
            runtime::probe(Probe::TieredReadContinued);
        }
        for run in read {
            let count = run.deliveries.count();
            let bytes = run.deliveries.content_bytes() + count as u64 * MESSAGE_OVERHEAD_BYTES;
            topic.local_floor = run.deliveries.last_offset();
            topic.tierable_bytes = topic.tierable_bytes.saturating_sub(bytes);
            bytes_left = bytes_left.saturating_sub(bytes);
            work_left = work_left.saturating_sub(if has_keys { count } else { 1 });
            runs.push(run);
            if work_left == 0 {
                break;
            }
        }
        tokio::task::yield_now().await;
    }
    Ok(runs)
}

fn local_runs(term: &Term<'_>, log: Id, after: Offset, max_bytes: u64) -> std::io::Result<(Vec<PendingRun>, bool)> {
    let state = term.replica.store.state_machine.lock();
    Ok((state.local_runs(log, after, term.replica.settings.batch_limits.tiered_runs, max_bytes)?, state.has_keys(log)))
}

/// Loads and uploads the messages of one object. Returns `None` if one of them was removed meanwhile.
async fn upload(
    term: &Term<'_>,
    loader: &Arc<ContentLoader>,
    name: TopicName,
    runs: Vec<PendingRun>,
) -> Result<Option<TopicName>, Failure> {
    let store = &term.replica.store;
    let loaded = loader.load(runs).await.map_err(|error| {
        ReadFailure::record(store, &error);
        Failure::local(error)
    })?;
    let runs = match loaded {
        Ok(runs) => runs,
        Err(missing) => {
            let list = MessageList::Topic(name.log);
            let removed = ReadFailure::check_removed(store, &store.state_machine.lock(), list, missing);
            return removed.map(|()| None).map_err(|_| Failure::local("the contents of a message are missing"));
        }
    };
    // A failed attempt may have left the object on a mount point, where it would be proof of ownership once it is recorded.
    // So in a directory, each attempt needs a new name.
    let objects = without_retries_in_directory(term.replica, &term.objects.store);
    let messages = TopicMessages { runs: runs.into_iter().filter_map(to_topic_run).collect() };
    create_confirmed(term, &objects, name, messages).await?;
    Ok(Some(name))
}

fn to_topic_run(run: PendingRun) -> Option<TopicRun> {
    let expires_at = run.expires_at;
    let (deliveries, contents) = into_stored_contents(run)?;
    let sizes = deliveries.sizes().collect();
    let first = deliveries.first;
    Some(TopicRun {
        offset: first.offset,
        message: first.message,
        from: first.from,
        producer: first.producer,
        sequence: first.sequence,
        timestamp: first.timestamp,
        topic: first.topic,
        priority: first.priority,
        expires_at,
        sizes,
        contents,
    })
}
