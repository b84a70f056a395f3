//! Loads the contents of runs from the checkpoint.
//!
//! A run is first read as a whole, and cached while it is in use. A queue that serves many groups or keys in turn has more runs in
//! use than the cache holds. For those the loader keeps the checksums of their pages, and reads only the pages that it needs.

use restante_proto::request::command::{DEFAULT_TASK, TASK};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use restante_proto::routing::headers;
use restante_proto::wire::client::{Delivery, DeliveryRun};
use restante_proto::wire::frame;
use restante_proto::{MessageId, Offset, Tag};
use restante_runtime as runtime;
use restante_state::{Content, PendingRun, content_key};
use restante_storage::{Checkpoint, PageChecksums};

use crate::delivery::cache::RunCache;

/// A cached run is evicted after one to two of these intervals without use.
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);
/// Page checksums are small, and stay for this many times as long.
const CHECKSUM_INTERVALS: u32 = 60;
/// A run is read in part if that is at most one in this many of its bytes.
const PART_DIVISOR: usize = 4;

/// A run whose contents the checkpoint does not have. Either it was removed or compacted since the query that returned it, or the
/// checkpoint is damaged. [`ReadFailure::check_removed`](super::failure::ReadFailure::check_removed) tells which.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MissingRun {
    pub run: MessageId,
    /// The offset of the first message that was wanted from it.
    pub offset: Offset,
    /// That message's tag, if it is leased.
    pub tag: Tag,
}

/// Reads the contents that are no longer in their log entries.
pub(crate) struct ContentLoader {
    checkpoint: Checkpoint,
    /// These locks are never held during a read.
    cache: Mutex<RunCache<Bytes>>,
    checksums: Mutex<RunCache<Arc<PageChecksums>>>,
}

impl ContentLoader {
    pub fn new(checkpoint: Checkpoint, cache_bytes: u64) -> Self {
        let cache_bytes = usize::try_from(cache_bytes).unwrap_or(usize::MAX);
        let checksum_bytes = cache_bytes / 4;
        let cache = Mutex::new(RunCache::new(cache_bytes - checksum_bytes));
        Self { checkpoint, cache, checksums: Mutex::new(RunCache::new(checksum_bytes)) }
    }

    /// Brings a run's contents into memory if that needs no I/O, and returns whether they are there. They may share a
    /// much larger buffer.
    pub fn try_load(&self, pending: &mut PendingRun) -> bool {
        let Content::Stored { run, range } = &pending.content else { return true };
        let mut cache = self.cache.lock();
        let Some(value) = cache.get(*run).filter(|value| range.end <= value.len()) else { return false };
        if is_last_use(pending, range, &value) {
            cache.remove(*run);
        }
        pending.content = Content::Memory(value.slice(range.clone()));
        true
    }

    /// Brings the contents of `runs` into buffers that hold little else, so that a slow client may keep them.
    /// Returns the first run that the checkpoint lacks instead, if there is one.
    pub async fn load(self: &Arc<Self>, mut runs: Vec<PendingRun>) -> io::Result<Result<Vec<PendingRun>, MissingRun>> {
        let mut is_complete = true;
        for run in &mut runs {
            is_complete &= self.try_load_copy(run);
        }
        if is_complete {
            return Ok(Ok(runs));
        }
        let loader = self.clone();
        runtime::blocking(move || {
            // Among consecutive offsets only the first and the last run can be partial, which bounds what one read
            // holds beyond the wanted bytes. That does not hold for moved messages, which are read singly.
            for group in runs.chunk_by_mut(|a, b| {
                a.deliveries.last_offset().0 + 1 == b.deliveries.first.offset.0 && b.deliveries.first.history.is_none()
            }) {
                loader.read(group)?;
            }
            let missing = runs.iter().find_map(|pending| {
                Some(MissingRun { run: stored(pending)?.0, offset: pending.deliveries.first.offset, tag: pending.tag })
            });
            Ok(missing.map_or(Ok(runs), Err))
        })
        .await
    }

    /// Empties the caches while they are not used. Never returns.
    pub async fn evict_unused(&self) {
        loop {
            for _ in 0..CHECKSUM_INTERVALS {
                runtime::sleep(EVICTION_INTERVAL).await;
                self.cache.lock().evict_unused();
            }
            self.checksums.lock().evict_unused();
        }
    }

    fn try_load_copy(&self, pending: &mut PendingRun) -> bool {
        let is_loaded = self.try_load(pending);
        if let Content::Memory(contents) = &mut pending.content {
            *contents = Bytes::copy_from_slice(contents);
        }
        is_loaded
    }

    /// Reads the stored contents among `runs`. Blocks.
    fn read(&self, runs: &mut [PendingRun]) -> io::Result<()> {
        // The read before a gap may have cached the first run.
        for pending in runs.iter_mut().filter(|pending| stored(pending).is_some()) {
            if !self.try_load_copy(pending) {
                break;
            }
        }
        for parts in runs.chunk_by_mut(|a, b| stored(a).map(|it| it.0) == stored(b).map(|it| it.0)) {
            self.read_pages(parts)?;
        }
        // A run comes in several parts if its messages are retained, or if only some of them are redelivered.
        let mut parts: Vec<_> = runs.iter_mut().filter_map(|pending| Some((stored(pending)?, pending))).collect();
        let mut keys: Vec<_> = parts.iter().map(|((run, _), _)| content_key(*run)).collect();
        keys.dedup();
        if keys.is_empty() {
            return Ok(());
        }
        let values = self.checkpoint.get_all(&keys)?;
        for (parts, value) in parts.chunk_by_mut(|((a, _), _), ((b, _), _)| a == b).zip(values) {
            let Some(value) = value else { continue };
            // Everything is copied, because the values of one read share a buffer.
            for ((run, range), pending) in parts.iter_mut() {
                let wanted = value.get(range.clone()).ok_or_else(|| {
                    let reason =
                        format!("run {run} has {} bytes of contents, but its index names {range:?}", value.len());
                    io::Error::new(io::ErrorKind::InvalidData, reason)
                })?;
                pending.content = Content::Memory(Bytes::copy_from_slice(wanted));
            }
            if let Some(((run, range), last)) = parts.last()
                && !is_last_use(last, range, &value)
            {
                let whole = match &last.content {
                    Content::Memory(contents) if contents.len() == value.len() => contents.clone(),
                    _ => Bytes::copy_from_slice(&value),
                };
                self.cache.lock().insert(*run, whole);
                if is_small_part(range, value.len()) {
                    let checksums = Arc::new(PageChecksums::of(&value));
                    self.checksums.lock().insert(*run, checksums);
                }
            }
        }
        Ok(())
    }

    /// Reads `parts` of one run without the rest, if they are small and the checksums of its pages are known. Blocks.
    fn read_pages(&self, parts: &mut [PendingRun]) -> io::Result<()> {
        let cover = |(run, a): (MessageId, Range<usize>), (_, b): (_, Range<usize>)| {
            (run, a.start.min(b.start)..a.end.max(b.end))
        };
        let Some((run, covered)) = parts.iter().filter_map(stored).reduce(cover) else { return Ok(()) };
        let checksums = self.checksums.lock().get(run).filter(|it| is_small_part(&covered, it.value_bytes()));
        if let Some(checksums) = checksums
            && let Some(bytes) = self.checkpoint.get_part(&content_key(run), &checksums, covered.clone())?
        {
            for ((_, range), pending) in parts.iter_mut().filter_map(|pending| Some((stored(pending)?, pending))) {
                let wanted = &bytes[range.start - covered.start..range.end - covered.start];
                pending.content = Content::Memory(Bytes::copy_from_slice(wanted));
            }
        }
        Ok(())
    }
}

/// The location of a run's contents, unless they are in memory.
pub(crate) fn stored(pending: &PendingRun) -> Option<(MessageId, Range<usize>)> {
    match &pending.content {
        Content::Memory(_) => None,
        Content::Stored { run, range } => Some((*run, range.clone())),
    }
}

fn is_small_part(range: &Range<usize>, run_bytes: usize) -> bool {
    range.len() <= run_bytes / PART_DIVISOR
}

/// Whether `range` completes a run of several messages that has one recipient. A single message or a publish may be in
/// other logs too.
fn is_last_use(pending: &PendingRun, range: &Range<usize>, value: &[u8]) -> bool {
    let is_shared = pending.deliveries.first.topic.is_some() || (range.start == 0 && pending.deliveries.count() == 1);
    range.end == value.len() && !is_shared
}

/// Number of messages in `runs`.
pub(crate) fn count_messages(runs: &[PendingRun]) -> usize {
    runs.iter().map(|run| run.deliveries.count()).sum()
}

/// Keeps the first `count` messages of `runs`.
pub(crate) fn truncate_messages(runs: &mut Vec<PendingRun>, mut count: usize) {
    runs.retain_mut(|PendingRun { deliveries, content, .. }| {
        let kept = deliveries.count().min(count);
        count -= kept;
        deliveries.rest.truncate(kept.saturating_sub(1));
        let bytes = deliveries.content_bytes() as usize;
        match content {
            Content::Memory(contents) => contents.truncate(bytes),
            Content::Stored { range, .. } => range.end = range.start + bytes,
        }
        kept > 0
    });
}

/// Splits loaded runs into their messages.
pub(crate) fn split_messages(runs: Vec<PendingRun>) -> Vec<(Delivery, Bytes)> {
    let mut messages = Vec::with_capacity(count_messages(&runs));
    for (run, contents) in runs.into_iter().filter_map(into_contents) {
        messages.extend(split_run(&run, contents));
    }
    messages
}

/// The metadata and the contents of a run as clients see them, if it is loaded. Copy keys are stored for dead-lettering, and
/// are left out because they include those of `BCC`. A message without a task gets the [`DEFAULT_TASK`] of its queue, and
/// one that an exchange has delayed gets its `x-delay` negated.
pub(crate) fn into_contents(mut run: PendingRun) -> Option<(DeliveryRun, Bytes)> {
    let default_task = run.default_task.take();
    let was_delayed = run.was_delayed;
    let (mut run, mut contents) = into_stored_contents(run)?;
    // A delayed message is a run of its own.
    if was_delayed
        && headers::Envelope::of(&contents).exchange.is_some()
        && let Some(negated) = headers::negate_delay(&contents)
    {
        run.first.content_bytes = negated.len() as u32;
        contents = negated.into();
    }
    let mut rest = &contents[..];
    if default_task.is_none()
        && !run.sizes().any(|size| rest.split_off(..size as usize).is_some_and(headers::has_copy_keys))
    {
        return Some((run, contents));
    }
    let mut rest = &contents[..];
    let mut shown = Vec::with_capacity(contents.len());
    for size in std::iter::once(&mut run.first.content_bytes).chain(&mut run.rest) {
        let content = rest.split_off(..*size as usize).unwrap_or_default();
        let start = shown.len();
        let mut kept = Vec::from_iter(headers::pairs(content).filter(|(name, _)| *name != headers::COPY_KEY));
        if let Some(task) = default_task.as_ref().filter(|_| kept.iter().all(|(name, _)| *name != TASK)) {
            kept.retain(|(name, _)| *name != DEFAULT_TASK);
            kept.push((DEFAULT_TASK, task));
        }
        shown.extend_from_slice(&frame::encode(&kept));
        shown.extend_from_slice(&content[headers::head(content).len()..]);
        *size = (shown.len() - start) as u32;
    }
    Some((run, Bytes::from(shown)))
}

/// The metadata and the contents of a run as they are stored, if it is loaded.
pub(crate) fn into_stored_contents(run: PendingRun) -> Option<(DeliveryRun, Bytes)> {
    let Content::Memory(contents) = run.content else { return None };
    Some((run.deliveries, contents))
}

/// Splits a run into its messages.
pub(crate) fn split_run(run: &DeliveryRun, mut contents: Bytes) -> impl Iterator<Item = (Delivery, Bytes)> {
    run.iter().map(move |delivery| {
        let content = contents.split_to(delivery.content_bytes as usize);
        (delivery, content)
    })
}

#[cfg(test)]
mod tests {
    use restante_proto::request::command::encode_content;
    use restante_proto::storage::records::Change;
    use restante_proto::{Id, Name, Sequence, Timestamp};
    use restante_storage::testing::{FaultDisk, TestRuntime};

    use super::*;

    const RUN: MessageId = Id(1 << 16);

    /// The messages `indexes` of a run of one-byte messages.
    fn part(indexes: Range<usize>) -> PendingRun {
        let first = Delivery {
            offset: Offset(indexes.start as u64 + 1),
            message: RUN,
            from: Name::new("alice").unwrap(),
            producer: Id(1),
            sequence: Sequence(1),
            timestamp: Timestamp(0),
            redelivered: false,
            content_bytes: 1,
            topic: None,
            receipt: None,
            ttl_ms: None,
            priority: 0,
            history: None,
        };
        PendingRun {
            deliveries: DeliveryRun { first, rest: vec![1; indexes.len() - 1] },
            content: Content::Stored { run: RUN, range: indexes },
            default_task: None,
            was_delayed: false,
            wants_receipt: false,
            visible_since: Timestamp(0),
            expires_at: None,
            tag: Tag(0),
        }
    }

    fn loader() -> Arc<ContentLoader> {
        TestRuntime::install(1);
        let checkpoint = Checkpoint::open(Arc::new(FaultDisk::new())).unwrap();
        let put = Change::Put { key: content_key(RUN), head: Vec::new(), content: Bytes::from_static(b"0123456789") };
        checkpoint.flush(&[put], b"").unwrap();
        Arc::new(ContentLoader::new(checkpoint, 1 << 20))
    }

    async fn load(loader: &Arc<ContentLoader>, runs: Vec<PendingRun>) -> io::Result<Vec<u8>> {
        Ok(split_messages(loader.load(runs).await?.unwrap()).into_iter().flat_map(|(_, content)| content).collect())
    }

    #[tokio::test]
    async fn run_taken_in_parts_is_read_once_and_leaves_the_cache_with_its_last_message() {
        let loader = loader();
        assert_eq!(load(&loader, vec![part(0..1), part(1..3), part(4..5)]).await.unwrap(), b"0124");
        loader.checkpoint.flush(&[Change::Remove { key: content_key(RUN) }], b"").unwrap();
        let mut runs = vec![part(5..6), part(6..9), part(9..10)];
        truncate_messages(&mut runs, 3);
        assert_eq!(load(&loader, runs).await.unwrap(), b"567");
        assert_eq!(load(&loader, vec![part(8..10)]).await.unwrap(), b"89");
        let missing = loader.load(vec![part(8..10)]).await.unwrap().unwrap_err();
        assert_eq!(missing, MissingRun { run: RUN, offset: Offset(9), tag: Tag(0) });
    }

    #[tokio::test]
    async fn run_that_has_left_the_cache_is_read_in_part_and_not_cached_again() {
        let loader = loader();
        assert_eq!(load(&loader, vec![part(0..1)]).await.unwrap(), b"0");
        loader.cache.lock().remove(RUN);
        assert_eq!(load(&loader, vec![part(1..2), part(2..3)]).await.unwrap(), b"12");
        assert!(!loader.try_load(&mut part(3..4)), "it was read as a whole");
        loader.checkpoint.flush(&[Change::Remove { key: content_key(RUN) }], b"").unwrap();
        assert!(loader.load(vec![part(3..4)]).await.unwrap().is_err());
    }

    #[test]
    fn clients_get_no_copy_keys() {
        let content = |names: &[&str]| {
            encode_content(&Vec::from_iter(names.iter().map(|name| ((*name).to_owned(), "key".to_owned()))), b"body")
        };
        let sent = [content(&[]), content(&[headers::COPY_KEY, "CC", headers::COPY_KEY]), content(&["a"])];
        let mut run = PendingRun { content: Content::Memory(sent.concat().into()), ..part(0..3) };
        run.deliveries.first.content_bytes = sent[0].len() as u32;
        run.deliveries.rest = vec![sent[1].len() as u32, sent[2].len() as u32];
        let shown = Vec::from_iter(split_messages(vec![run]).into_iter().map(|(_, content)| content));
        assert_eq!(shown, [content(&[]), content(&["CC"]), content(&["a"])]);
    }

    #[tokio::test]
    async fn range_beyond_the_stored_contents_is_an_error() {
        let error = load(&loader(), vec![part(8..11)]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
