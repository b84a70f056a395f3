//! Reads the tasks and payloads of jobs. A large run is read and searched while the state is not locked.

use std::io;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use restante_proto::job::search::{JobDetails, contains_text};
use restante_proto::limits::SHORT_ERROR_BYTES;
use restante_proto::request::command::{MESSAGE_GROUP, MESSAGE_KEY, header, task_and_payload};
use restante_proto::{MessageId, Name};

use super::pages::Reader;
use super::scan::{ScanStep, ScanStop, UnlockedRead};
use crate::entry::work::WorkBudget;
use crate::index::log::Located;
use crate::index::runs::{Run, Sizes};
use crate::index::store::{SharedStore, inconsistent};
use crate::index::summaries::SUMMARIES_PER_ROW;

/// The largest run that a step reads while the state is locked.
const LOCKED_READ_BYTES_MAX: u64 = 256 << 10;
/// The bytes of content that count as one unit of work.
const BYTES_PER_UNIT: u64 = 256;

/// The start of the header `name`, as a job shows it.
pub(super) fn label_of(content: &[u8], name: &str) -> Option<String> {
    let value = String::from_utf8_lossy(header(content, name)?);
    Some(value[..value.floor_char_boundary(SHORT_ERROR_BYTES)].to_owned())
}

impl Reader<'_> {
    /// A start of one message's content that includes its headers. A large job has those in a row of their own.
    pub(super) fn headers_of(&self, message: &Located, step: &mut ScanStep) -> io::Result<Bytes> {
        if let Some(inline) = &message.inline {
            return Ok(inline.shared_content());
        }
        let id = message.span.run;
        let run = self.index.runs.get(id)?;
        let contents = match run.has_head().then(|| self.index.jobs.heads.get([id.0])).transpose()? {
            Some(head) => head.ok_or_else(|| inconsistent("the headers of a job are missing"))?.0.clone(),
            None => self.index.contents_reader(id, &run)()?,
        };
        step.spend(WorkBudget::ROW + contents.len() as u64 / BYTES_PER_UNIT);
        let start = run.sizes.sum(0..run.indexes(message.span)?.start) as usize;
        Ok(contents.slice(start.min(contents.len())..))
    }
}

/// The contents of a run, and whether each of its payloads has the searched text.
struct LoadedRun {
    /// See [`Run::contents_id`].
    id: MessageId,
    contents: Bytes,
    has_text: Vec<bool>,
}

impl LoadedRun {
    fn new(id: MessageId, contents: Bytes, sizes: &Sizes, text: Option<&str>) -> Self {
        let jobs = (0..sizes.len()).scan(&contents[..], |rest, index| rest.split_off(..sizes.get(index) as usize));
        let has_text = jobs.map(|job| text.is_none_or(|text| contains_text(task_and_payload(job).1, text))).collect();
        Self { id, contents, has_text }
    }
}

/// Keeps the run that a scan has read last.
#[derive(Default)]
pub(super) struct ContentCache {
    /// The text to find in payloads.
    text: Option<String>,
    /// Whether the start of each payload is enough. A job's summary then saves reading its whole run.
    accepts_summaries: bool,
    last: Option<LoadedRun>,
    /// The run, the store and the result of the latest [`UnlockedRead`].
    requested: Option<(MessageId, SharedStore, mpsc::Receiver<io::Result<LoadedRun>>)>,
    /// The units of the reads within steps. The scan resets it when it has counted them.
    pub locked_units: u64,
    /// The units of all reads between steps.
    pub unlocked_units: u64,
}

impl ContentCache {
    /// A cache for a listing, which shows only the start of each payload.
    pub fn for_search(text: Option<String>) -> Self {
        Self { accepts_summaries: text.is_none(), text, ..Self::default() }
    }

    /// Whether a small payload has the searched text, or there is no such text.
    pub fn has_text(&self, payload: &[u8]) -> bool {
        self.text.as_ref().is_none_or(|text| contains_text(payload, text))
    }

    /// Adds the time, priority, task and payload of `message` to `details`, and its group and key if it `has_labels`. Returns whether the payload has the searched text.
    ///
    /// # Errors
    /// [`ScanStop::Read`] if its run is large. Call again in the next step.
    pub fn describe(
        &mut self,
        reader: &Reader<'_>,
        message: &Located,
        has_labels: bool,
        details: &mut JobDetails,
    ) -> Result<bool, ScanStop> {
        let id = message.span.run;
        let run = reader.index.run_of(message)?;
        let position = run.indexes(message.span)?.start;
        details.sent_at = Some(run.timestamp);
        details.priority = Some(run.priority());
        if self.accepts_summaries && !has_labels && run.has_summaries && message.inline.is_none() {
            let row = reader.index.jobs.summaries.get([id.0, (position / SUMMARIES_PER_ROW) as u64])?;
            let summary = row.and_then(|row| row.get(position % SUMMARIES_PER_ROW));
            let summary = summary.ok_or_else(|| inconsistent("a job has no summary"))?;
            details.task = summary.task;
            details.arguments = summary.arguments;
            details.payload_bytes = summary.payload_bytes;
            return Ok(true);
        }
        let loaded = match (&message.inline, self.last.take()) {
            (Some(inline), _) => LoadedRun::new(id, inline.shared_content(), &run.sizes, self.text.as_deref()),
            (_, Some(last)) if last.id == run.contents_id(id) => last,
            _ => self.load(reader, id, &run)?,
        };
        let LoadedRun { contents, has_text, .. } = self.last.insert(loaded);
        let content = contents.get(run.sizes.sum(0..position) as usize..run.sizes.sum(0..position + 1) as usize);
        let (content, has_text) =
            content.zip(has_text.get(position)).ok_or_else(|| inconsistent("the contents of a run are too short"))?;
        let (task, payload) = task_and_payload(content);
        details.task = task.and_then(|task| Name::new(task).ok());
        details.group = label_of(content, MESSAGE_GROUP).filter(|_| has_labels);
        details.key = label_of(content, MESSAGE_KEY).filter(|_| has_labels);
        details.arguments = contents.slice_ref(payload);
        details.payload_bytes = payload.len() as u32;
        Ok(*has_text)
    }

    fn load(&mut self, reader: &Reader<'_>, id: MessageId, run: &Run) -> Result<LoadedRun, ScanStop> {
        let read = reader.index.contents_reader(id, run);
        let id = run.contents_id(id);
        // A read may fail because its run was removed, or a snapshot replaced the store. Neither is a fault of the disk.
        if let Some((requested, store, result)) = self.requested.take()
            && requested == id
            && Arc::ptr_eq(&store.0, &reader.index.store.0)
            && let Ok(loaded) = result.try_recv()
        {
            return Ok(loaded?);
        }
        let sizes = run.sizes.clone();
        let text = self.text.clone();
        let load = move || read().map(|contents| LoadedRun::new(id, contents, &sizes, text.as_deref()));
        let bytes = run.sizes.total();
        if bytes <= LOCKED_READ_BYTES_MAX {
            self.locked_units += bytes / BYTES_PER_UNIT;
            return Ok(load()?);
        }
        let (sender, result) = mpsc::sync_channel(1);
        self.requested = Some((id, reader.index.store.clone(), result));
        self.unlocked_units += bytes / BYTES_PER_UNIT;
        Err(ScanStop::Read(UnlockedRead(Box::new(move || drop(sender.send(load()))))))
    }
}
