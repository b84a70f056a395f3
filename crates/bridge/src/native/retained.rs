//! A retained topic as a source. Reading it changes nothing, so the end only records how far the bridge has come.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use restante_client::{Error, TopicEvent, TopicReader};
use restante_proto::bridge::{BridgeChange, BridgeInfo, BridgeWait};
use restante_proto::messaging::retention::{Bookmark, Start};
use restante_proto::{ErrorCode, Offset};
use restante_runtime as runtime;
use restante_runtime::{AbortOnDrop, WatchReceiver, WatchSender, watch};

use super::dead_letters::DeadLetters;
use super::end::{End, received};
use crate::side::{Received, Source};

/// A commit costs a log entry, and only the bridge's health depends on it.
const COMMIT_INTERVAL: Duration = Duration::from_millis(250);
const BATCH_MAX: usize = 1024;

/// The arguments of a [`BridgeChange::Commit`].
type Commit = (Bookmark, u64);

pub(crate) struct RetainedSource {
    end: End,
    topic: String,
    reader: TopicReader,
    /// Where the reader has started.
    from: Bookmark,
    /// The last offset that [`Source::receive`] has returned.
    last_offset: u64,
    /// For a bridge that is being deleted, the last offset to forward. The topic may never stop growing.
    until: Option<u64>,
    /// The gaps that no commit has passed: the last offset of each, and its size.
    gaps: VecDeque<(u64, u64)>,
    commit: WatchSender<Commit>,
    _committing: AbortOnDrop<()>,
}

impl RetainedSource {
    /// Reads `topic` for a destination at `position`. At offset 0 it starts with the oldest message, and what was removed before is no gap.
    ///
    /// Like a buffer, it delivers again what was forwarded but not committed. After a rollback, those offsets have other messages.
    /// What was removed among them counts as a gap, because an earlier runner may have passed it without committing that.
    pub async fn open(end: End, info: &BridgeInfo, topic: &str, position: Bookmark) -> Result<Self, BridgeWait> {
        let from = Bookmark { after: info.committed.map_or(Offset(0), |it| it.after).min(position.after), ..position };
        let reader = read(&end, topic, from).await?;
        let (commit, commits) = watch((from, info.missed));
        let _committing = AbortOnDrop(runtime::spawn(store_commits(end.clone(), commits, info.committed)));
        let until = info.is_deleting.then_some(info.last_offset.0);
        Ok(Self {
            end,
            topic: topic.to_owned(),
            reader,
            from,
            last_offset: from.after.0,
            until,
            gaps: VecDeque::new(),
            commit,
            _committing,
        })
    }

    /// Takes the messages that have arrived, if there are any.
    fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<Result<Vec<Received>, BridgeWait>> {
        let mut messages = Vec::new();
        while messages.len() < BATCH_MAX {
            let Poll::Ready(event) = pin!(self.reader.next()).poll(context) else { break };
            match event.unwrap_or(Err(Error::Closed)).map_err(|error| self.end.wait(error))? {
                TopicEvent::Message(mut delivery) => messages.push(received(&mut delivery, runtime::now())),
                TopicEvent::Missed(count) => self.gaps.push_back((self.reader.bookmark().after.0, count)),
                TopicEvent::Moved(_) => {}
            }
        }
        // The reader passes expired messages without an event. They count as unsent until the position has passed them too.
        let passed = self.reader.bookmark().after.0;
        if passed > messages.last().map_or(self.last_offset, |last| last.offset) {
            messages.push(Received { offset: passed, expires_at: Some(runtime::now()), ..Received::default() });
        }
        self.last_offset = passed;
        if messages.is_empty() { Poll::Pending } else { Poll::Ready(Ok(messages)) }
    }
}

async fn read(end: &End, topic: &str, from: Bookmark) -> Result<TopicReader, BridgeWait> {
    let start = if from.after == Offset(0) { Start::Earliest } else { Start::Bookmark(from) };
    let reader = end.client.topic(topic).read(start).await.map_err(|error| end.wait(error))?;
    if reader.bookmark().log == from.log { Ok(reader) } else { Err(end.wait(ErrorCode::LogReplaced)) }
}

async fn store_commits(end: End, mut commits: WatchReceiver<Commit>, mut stored: Option<Bookmark>) {
    loop {
        let (up_to, missed) = *commits.borrow_and_update();
        if stored == Some(up_to) {
            let Ok(()) = commits.changed().await else { return };
            continue;
        }
        if end.change(BridgeChange::Commit { up_to, missed }).await.is_ok() {
            stored = Some(up_to);
        }
        runtime::sleep(COMMIT_INTERVAL).await;
    }
}

#[async_trait]
impl Source for RetainedSource {
    async fn receive(&mut self) -> Result<Option<Vec<Received>>, BridgeWait> {
        if self.until.is_some_and(|until| self.commit.borrow_watched().0.after.0 >= until) {
            return Ok(None);
        }
        let Some(end) = self.until.map(|_| self.end.clone()) else {
            return poll_fn(|context| self.poll_batch(context)).await.map(Some);
        };
        tokio::select! {
            biased;
            messages = poll_fn(|context| self.poll_batch(context)) => messages.map(Some),
            // The last offsets may have been removed.
            sent = end.drained(|source| source.unsent) => sent.map(|()| None),
        }
    }

    fn commit(&mut self, up_to: u64) {
        let passed = self.gaps.iter().take_while(|(last, _)| *last <= up_to).count();
        let newly_missed: u64 = self.gaps.drain(..passed).map(|(_, count)| count).sum();
        self.commit.send_if_modified(|(bookmark, missed)| {
            bookmark.after = Offset(up_to);
            *missed += newly_missed;
            true
        });
    }

    async fn read_again(&mut self) -> Result<Option<u64>, BridgeWait> {
        self.reader = read(&self.end, &self.topic, self.from).await?;
        self.gaps.clear();
        self.last_offset = self.from.after.0;
        self.commit(self.from.after.0);
        Ok(Some(self.from.after.0))
    }

    async fn dead_letter(&mut self, message: &Received, reason: &str) -> Result<(), BridgeWait> {
        DeadLetters(self.end.clone()).store(message, reason).await
    }
}
