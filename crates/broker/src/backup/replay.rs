//! Rebuilds a state from the continuous backup: writes a snapshot to a checkpoint, and replays the log onto that.
//!
//! An object that turns out to be unreadable is discarded from the timeline, so that the caller can try another path.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use openraft::EntryPayload;
use openraft::storage::RaftStateMachine as _;
use restante_object_format::{
    LogEntries, LogName, ManifestName, ObjectErrorKind, PartName, RestorePoint, Store, Timeline, TopicName,
    covered_from,
};
use restante_proto::Offset;
use restante_proto::messaging::retention::TieredObject;
use restante_proto::storage::backup::{Header, InvalidBackup, Parser, Part};
use restante_proto::storage::batch::EntryHeader;
use restante_proto::wire::frame;
use restante_runtime as runtime;
use restante_state::{Change, WorkLimits};
use restante_storage::{Checkpoint, RestoreGuard};

use super::RestoreError;
use super::offline::{NoopListener, UNFLUSHED_BYTES};
use super::restore::meta_at;
use crate::raft::{Entry, EntryBody, StateMachineHandle, StateStore, load, restored_at};

/// Number of objects that are downloaded at once.
pub(super) const DOWNLOADS_MAX: usize = 4;

/// A state that is being rebuilt.
pub(super) struct Replay {
    /// The header of the snapshot.
    pub header: Header,
    pub state: Arc<StateStore>,
    /// The state has the effects of exactly the entries up to this log index.
    pub reached: u64,
}

impl Replay {
    /// Replaces the checkpoint of `guard` with the snapshot `name`. Returns `None` if that cannot be used.
    pub async fn start(
        store: &Store,
        timeline: &mut Timeline,
        name: ManifestName,
        guard: Arc<RestoreGuard>,
        work_limits: WorkLimits,
    ) -> Result<Option<Self>, RestoreError> {
        let Some(parts) = timeline.snapshots.get(&name).map(|snapshot| snapshot.parts) else { return Ok(None) };
        let disk = guard.disk();
        let checkpoint = runtime::blocking(move || {
            guard.clear()?;
            Checkpoint::open(guard.disk())
        })
        .await?;
        let loaded = async {
            let header = write_snapshot(store, (name, parts), &checkpoint).await?;
            let loading = checkpoint.clone();
            Ok((header, runtime::blocking(move || load(&loading)).await.map_err(RestoreError::Replay)?))
        };
        let damaged = |why: String| ObjectErrorKind::Damaged.of(&store.name_of(name), why);
        let error = match loaded.await {
            Ok((header, mut state)) => {
                state.set_work_limits(work_limits);
                let state = StateStore::open(checkpoint, state, disk, Arc::new(NoopListener), UNFLUSHED_BYTES);
                return Ok(Some(Self {
                    header,
                    state: Arc::new(state.map_err(RestoreError::Replay)?),
                    reached: name.index,
                }));
            }
            Err(RestoreError::Object(error)) => error,
            Err(RestoreError::Backup(error)) => damaged(error.to_string()),
            Err(RestoreError::Replay(error)) if error.kind() == io::ErrorKind::InvalidData => {
                damaged(error.to_string())
            }
            Err(error) => return Err(error),
        };
        timeline.discard_snapshot(name, error)?;
        Ok(None)
    }

    /// Applies the entries up to `point`, or as far as the log can be read, and checkpoints the result. Calls `progress`
    /// after each object.
    pub async fn advance(
        &mut self,
        store: &Store,
        timeline: &mut Timeline,
        point: RestorePoint,
        progress: &mut (dyn FnMut(&Self) -> Result<(), RestoreError> + Send),
    ) -> Result<(), RestoreError> {
        let limit = if let RestorePoint::Index(last) = point { last } else { u64::MAX };
        let download = |timeline: &Timeline, after| {
            let chain = stream::iter(covered_from(&timeline.log, after));
            chain.map(move |name| async move { (name, store.get_diagnosed(name).await) }).buffered(DOWNLOADS_MAX)
        };
        let mut downloads = download(timeline, self.reached);
        let mut is_done = false;
        while !is_done
            && self.reached < limit
            && let Some((name, entries)) = downloads.next().await
        {
            match entries {
                Ok(entries) => {
                    self.apply(name, &entries, point).await.map_err(RestoreError::Replay)?;
                    is_done = self.reached < name.last;
                    progress(self)?;
                }
                // Another leader may have uploaded the same entries.
                Err(error) => {
                    timeline.discard_log(name, error)?;
                    downloads = download(timeline, self.reached);
                }
            }
        }
        drop(downloads);
        self.flush().await.map_err(RestoreError::Replay)
    }

    /// Applies those entries of an object that are new and not beyond `point`.
    async fn apply(&mut self, name: LogName, entries: &LogEntries, point: RestorePoint) -> io::Result<()> {
        let new = || entries.iter().filter(|(index, _)| *index > self.reached);
        let last = match point {
            RestorePoint::Latest => name.last,
            RestorePoint::Index(last) => last.min(name.last),
            RestorePoint::Time(last) => {
                let is_later = |body| frame::take::<EntryHeader>(body).is_ok_and(|(header, _)| header.time.utc > last);
                new().find(|(_, body)| is_later(body)).map_or(name.last, |(index, _)| index - 1)
            }
        };
        let to_entry = |(index, body): (u64, &Bytes)| {
            Ok((Entry { log_id: restored_at(index), payload: EntryPayload::Normal(EntryBody(body.clone())) }, None))
        };
        let wanted = Vec::from_iter(new().take_while(|(index, _)| *index <= last).map(to_entry));
        StateMachineHandle(self.state.clone()).apply(stream::iter(wanted)).await?;
        while self.state.compact(u64::MAX, 0).await? {}
        self.reached = last;
        Ok(())
    }

    async fn flush(&self) -> io::Result<()> {
        self.state.checkpoint().await?;
        if let Some(damage) = self.state.damage() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, damage));
        }
        // `checkpoint` succeeds without writing on a full disk.
        match self.state.applied().0.is_some_and(|applied| applied.index > self.state.stored()) {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => Ok(()),
        }
    }

    /// Adds the objects of topics that the state refers to. `names` may have those of an earlier state.
    pub fn add_topic_objects(&self, names: &mut BTreeSet<TopicName>) -> Result<(), RestoreError> {
        const END: TieredObject = TieredObject { first: Offset(u64::MAX), last: Offset(u64::MAX), nonce: 0 };
        let state = self.state.state_machine.lock();
        for topic in state.topic_storage() {
            let log = topic.log;
            let known = names.range(..TopicName { log, object: END }).next_back().filter(|name| name.log == log);
            let mut after = known.map_or(topic.floor, |name| name.object.last.max(topic.floor));
            while after < topic.local_floor
                && let Some(object) = state.object_after(log, after).map_err(RestoreError::Replay)?
                && object.last > after
            {
                names.insert(TopicName { log, object });
                after = object.last;
            }
        }
        Ok(())
    }
}

/// Downloads the snapshot into an empty checkpoint, and returns its header.
async fn write_snapshot(
    store: &Store,
    (snapshot, parts): (ManifestName, u64),
    checkpoint: &Checkpoint,
) -> Result<Header, RestoreError> {
    let target = checkpoint.clone();
    let mut writing = (Parser::default(), runtime::blocking(move || target.snapshot_writer()).await?, None);
    let downloads = stream::iter(0..parts).map(|part| store.get_diagnosed(PartName { snapshot, part }));
    let mut downloads = downloads.buffered(DOWNLOADS_MAX);
    while let Some(part) = downloads.try_next().await? {
        writing = runtime::blocking(move || {
            let (parser, writer, header) = &mut writing;
            part.pieces.iter().for_each(|piece| parser.feed(piece));
            while let Some(part) = parser.next_part()? {
                let put = |(key, content): (Bytes, Bytes)| Change::Put { key: key.to_vec(), head: Vec::new(), content };
                match part {
                    Part::Header(_) => {}
                    Part::Records(records) => writer.put(&Vec::from_iter(records.into_iter().map(put)))?,
                    Part::End(summary) => *header = Some(summary.header),
                }
            }
            Ok::<_, RestoreError>(writing)
        })
        .await?;
    }
    let (parser, writer, header) = writing;
    parser.finish()?;
    let header = header.filter(|header: &Header| (header.cluster, header.applied) == (store.cluster(), snapshot.index));
    let header =
        header.ok_or(InvalidBackup::Damaged { at: 0, why: "the snapshot does not match its manifest".to_owned() })?;
    let meta = meta_at(header.applied);
    runtime::blocking(move || writer.complete(&meta)).await?;
    Ok(header)
}
