//! Downloads the objects that reads of tiered messages need, ahead of them, and keeps the last few.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::Shared;
use parking_lot::Mutex;
use restante_object_format::{ObjectError, Store, TopicMessages, TopicName, TopicRun};
use restante_proto::wire::client::{Delivery, DeliveryRun};
use restante_proto::{Id, Offset, Sequence, Tag};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Instant};
use restante_state::{Content, PendingRun};

use crate::task::AbortOnDrop;

/// Maximum number of objects in memory, including those that are being downloaded.
const OBJECTS_MAX: usize = 16;
/// Number of objects that are downloaded ahead of a reader, if there is room.
pub(crate) const READ_AHEAD_OBJECTS: usize = 3;
/// An object is dropped after one to two of these intervals without use.
const EVICTION_INTERVAL: Duration = Duration::from_secs(10);
/// The numbers in the metadata of a run take at most this many bytes in a reply.
const RUN_METADATA_BYTES: usize = 128;

/// A download, which every reader of its object can wait for.
pub(crate) type Download = Shared<BoxFuture<'static, Result<Arc<TopicMessages>, ObjectError>>>;

struct Entry {
    name: TopicName,
    download: Download,
    used_at: Instant,
    /// Whether the last read has reached its end.
    is_spent: bool,
    /// Continues the download after the request that started it has timed out.
    _task: AbortOnDrop<()>,
}

/// The objects, with the least recently used one first.
#[derive(Default)]
pub(crate) struct ObjectCache(Mutex<VecDeque<Entry>>);

impl ObjectCache {
    /// Returns the download of `name`, and starts those of the objects `ahead` of it. Returns `None` if all of the memory
    /// is taken by other downloads.
    pub fn fetch(&self, store: &Store, name: TopicName, ahead: &[TopicName]) -> Option<Download> {
        let mut entries = self.0.lock();
        // The readers that have waited for a failed download have its error. Any other one tries again.
        entries.retain(|entry| !matches!(entry.download.peek(), Some(Err(_))));
        let download = fetch(&mut entries, store, name, true)?;
        ahead.iter().for_each(|name| drop(fetch(&mut entries, store, *name, false)));
        Some(download)
    }

    /// Lets `name` be the next object that makes room for another.
    pub fn set_spent(&self, name: TopicName) {
        self.0.lock().iter_mut().filter(|entry| entry.name == name).for_each(|entry| entry.is_spent = true);
    }

    /// Drops the objects that no reader uses. Never returns.
    pub async fn evict_unused(&self) {
        loop {
            let started = runtime::now();
            runtime::sleep(EVICTION_INTERVAL).await;
            let mut entries = self.0.lock();
            // A slow download counts as in use, or the next attempt of its reader would start it again.
            entries
                .iter_mut()
                .filter(|it| it.download.peek().is_none())
                .for_each(|it| it.used_at = runtime::now() + EVICTION_INTERVAL * 3 / 2);
            entries.retain(|entry| entry.used_at >= started);
        }
    }
}

/// Only an object that a reader `needs` now displaces one that another reader may still need.
fn fetch(entries: &mut VecDeque<Entry>, store: &Store, name: TopicName, needs: bool) -> Option<Download> {
    if let Some(entry) = entries.iter().position(|entry| entry.name == name).and_then(|at| entries.remove(at)) {
        let download = entry.download.clone();
        entries.push_back(Entry { used_at: runtime::now(), is_spent: false, ..entry });
        return Some(download);
    }
    if entries.len() == OBJECTS_MAX {
        let complete = || entries.iter().position(|entry| needs && entry.download.peek().is_some());
        entries.remove(entries.iter().position(|entry| entry.is_spent).or_else(complete)?);
    }
    let store = store.clone();
    let download = async move { store.get_inherited(name).await.map(Arc::new) }.boxed().shared();
    let _task = AbortOnDrop(runtime::spawn(download.clone().map(drop)));
    entries.push_back(Entry { name, download: download.clone(), used_at: runtime::now(), is_spent: false, _task });
    Some(download)
}

/// Takes the messages at `offsets` from an object for as long as their encoding fits `max_bytes`, and at least one. Their
/// contents still share the object's buffer. Returns `None` if the object lacks one.
pub(crate) fn select(object: &TopicMessages, offsets: &[Range<u64>], max_bytes: usize) -> Option<Vec<PendingRun>> {
    let mut runs = Vec::new();
    let mut bytes = 0;
    for Range { mut start, end } in offsets.iter().cloned() {
        while start < end {
            let run = object.runs.get(object.runs.partition_point(|run| run.end() <= start))?;
            let skip = start.checked_sub(run.offset.0)? as usize;
            let wanted = (end.min(run.end()) - start) as usize;
            bytes += RUN_METADATA_BYTES + run.from.len() + run.topic.as_ref().map_or(0, |topic| topic.len());
            let fitting = run.sizes[skip..skip + wanted].iter().take_while(|size| {
                bytes += **size as usize + size_of::<u32>();
                bytes <= max_bytes
            });
            let count = fitting.count().max(runs.is_empty().into());
            runs.extend((count > 0).then(|| slice(run, skip..skip + count)));
            if bytes > max_bytes {
                return Some(runs);
            }
            start += count as u64;
        }
    }
    Some(runs)
}

fn slice(run: &TopicRun, part: Range<usize>) -> PendingRun {
    let sum = |count: usize| run.sizes[..count].iter().map(|size| *size as usize).sum::<usize>();
    let skip = part.start as u64;
    let contents: Bytes = run.contents.slice(sum(part.start)..sum(part.end));
    let first = Delivery {
        offset: Offset(run.offset.0 + skip),
        message: Id(run.message.0.saturating_add(skip)),
        from: run.from.clone(),
        producer: run.producer,
        sequence: Sequence(run.sequence.0.saturating_add(skip)),
        timestamp: run.timestamp,
        redelivered: false,
        content_bytes: run.sizes[part.start],
        topic: run.topic.clone(),
        receipt: None,
        ttl_ms: None,
        priority: run.priority,
        history: None,
    };
    PendingRun {
        deliveries: DeliveryRun { first, rest: run.sizes[part.start + 1..part.end].to_vec() },
        content: Content::Memory(contents),
        wants_receipt: false,
        visible_since: run.timestamp,
        expires_at: run.expires_at,
        tag: Tag(0),
        default_task: None,
        was_delayed: false,
    }
}
