//! The [`TopicReader`] handle.
//!
//! A reader has no state on a server. Each read names the bookmark at which the previous one ended, so a read that is
//! repeated after a failover neither skips nor duplicates a message.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::{MaybeDone, maybe_done};

use super::client::Client;
use super::cursor::{CursorGuard, RETRY_DELAY, is_temporary};
use super::manage::mismatch;
use super::topics::Topic;
use crate::error::Error;
use crate::message::{Acker, Delivery};
use restante_proto::messaging::retention::{Bookmark, OpenCursor, Start};
use restante_proto::request::query::{Answer, Query};
use restante_proto::{ErrorCode, Name, Offset, limits};
use restante_runtime as runtime;
use restante_runtime::BoxFuture;

/// Duration of a long poll. The last poll of a dropped reader stays on its server for this long.
const POLL_WAIT: Duration = Duration::from_secs(10);

/// What a [`TopicReader`] yields.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "nearly every event is a message, and boxing would allocate for each")]
pub enum TopicEvent {
    /// The next message.
    Message(Delivery),
    /// Retention or a purge removed this many offsets before the reader got to them. Reading continues after them.
    Missed(u64),
    /// The reader's cursor was [moved](Topic::move_cursor), and reading continues after this bookmark. Acks of the
    /// messages before this event are ignored.
    Moved(Bookmark),
}

/// Reads a retained topic in offset order: a [`Stream`](futures::Stream) of its stored messages and then of new ones,
/// with no gap and no duplicate, also across failovers. It waits through outages.
///
/// A reader blocks no publisher and no other reader. It holds at most two pages of 8,192 messages or 1 MiB: the one
/// that the application is reading, and the next.
///
/// ```no_run
/// # use restante_client::{Client, Error, Start, TopicEvent};
/// # async fn example(client: Client) -> Result<(), Error> {
/// let mut reader = client.topic("orders").cursor("billing", Start::Earliest).await?;
/// while let Some(event) = reader.next().await {
///     match event? {
///         TopicEvent::Message(order) => {
///             println!("{}: {:?}", order.offset, order.payload);
///             order.ack(); // the cursor passes this message and all before it
///         }
///         TopicEvent::Missed(count) => println!("{count} orders were removed before they were read"),
///         TopicEvent::Moved(to) => println!("continuing after offset {}", to.after),
///     }
/// }
/// # Ok(())
/// # }
/// ```
pub struct TopicReader {
    client: Client,
    topic: Name,
    cursor: Option<CursorGuard>,
    /// The application has been given everything up to here.
    position: Bookmark,
    page: Page,
    /// What follows `page`. `None` once the reader has ended.
    ahead: Option<MaybeDone<BoxFuture<'static, Result<Fetched, Error>>>>,
}

/// What is left of one read.
struct Page {
    missed: u64,
    messages: std::vec::IntoIter<Delivery>,
    next: Bookmark,
    /// The topic's last offset at the time of the read.
    end: Offset,
}

impl Page {
    fn empty(at: Bookmark) -> Self {
        Self { missed: 0, messages: Vec::new().into_iter(), next: at, end: at.after }
    }

    /// The position just before the remaining messages.
    fn start(&self) -> Bookmark {
        let first = self.messages.as_slice().first();
        first.map_or(self.next, |first| Bookmark { after: Offset(first.offset.0.saturating_sub(1)), ..self.next })
    }
}

enum Fetched {
    Page(Page),
    /// The cursor was moved, and has been opened again.
    Moved(CursorGuard, Bookmark),
}

impl fmt::Debug for TopicReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TopicReader")
            .field("topic", &self.topic)
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}

impl Topic {
    /// Reads the retained topic from `start`. The cluster does not record the progress: store [`TopicReader::bookmark`]
    /// to continue later, or use [`Topic::cursor`].
    ///
    /// With [`Start::Latest`], the reader gets every message that is published after this call has returned.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NotRetained`, or with `OffsetOutOfRange` or `LogReplaced` if `start` is not in this
    /// topic.
    pub async fn read(&self, start: Start) -> Result<TopicReader, Error> {
        let topic = self.name()?;
        let page = read(&self.client, &topic, start, None, Duration::ZERO).await?;
        // A bookmark must not pass missed offsets before the application has been told of them.
        let position = match start {
            Start::Bookmark(bookmark) => bookmark,
            Start::Offset(offset) => Bookmark { after: Offset(offset.0.saturating_sub(1)), ..page.next },
            Start::Earliest | Start::Latest | Start::Time(_) => page.start(),
        };
        Ok(TopicReader::new(self.client.clone(), topic, None, position, page))
    }

    /// Reads the retained topic through the durable cursor `name`, which is created at `start` if it does not exist.
    /// [`Delivery::ack`] and [`TopicReader::commit`] advance it, and the next reader continues from there.
    ///
    /// A cursor has one reader: the previous one ends with the error `CursorTaken`.
    ///
    /// # Errors
    /// The same as [`Topic::read`].
    pub async fn cursor(&self, name: &str, start: Start) -> Result<TopicReader, Error> {
        let topic = self.name()?;
        let (cursor, position) =
            CursorGuard::open(&self.client, (topic.clone(), Name::new(name)?), start, true).await?;
        let page =
            read(&self.client, &topic, Start::Bookmark(position), Some(cursor.id().clone()), Duration::ZERO).await;
        // If the cursor has been moved or taken already, the next read finds that out again.
        let page = page.or_else(|error| match error {
            Error::Rejected(_) => Ok(Page::empty(position)),
            error => Err(error),
        })?;
        Ok(TopicReader::new(self.client.clone(), topic, Some(cursor), position, page))
    }
}

impl TopicReader {
    fn new(client: Client, topic: Name, cursor: Option<CursorGuard>, position: Bookmark, page: Page) -> Self {
        let mut reader = Self { client, topic, cursor, position, page: Page::empty(position), ahead: None };
        // A reader that only wants the history is dropped at its end. If it had started a long poll by then, many such
        // readers would use up the connection's limit on reads.
        if page.next.after < page.end {
            reader.turn_to(page)
        } else {
            reader.set_page(page)
        }
        reader
    }

    /// Returns the next event, or `None` once the reader has ended. Cancel safe.
    ///
    /// Unless the client was closed, one error precedes `None`: [`Error::Rejected`] with `NotRetained` or `LogReplaced`
    /// if the topic's messages were deleted, and with `CursorTaken` or `NoSuchCursor` if the cursor was lost.
    pub async fn next(&mut self) -> Option<Result<TopicEvent, Error>> {
        poll_fn(|context| self.poll_event(context)).await
    }

    /// The position after the last event, for [`Start::Bookmark`].
    pub fn bookmark(&self) -> Bookmark {
        self.position
    }

    /// The topic's last offset when the current page was read. Directly after opening the reader, that is where the
    /// history ends.
    pub fn end(&self) -> Offset {
        self.page.end
    }

    /// Whether the reader has returned everything up to [`TopicReader::end`], so that the next event may need a wait.
    pub fn is_caught_up(&self) -> bool {
        self.page.missed == 0 && self.page.messages.len() == 0 && self.page.next.after >= self.page.end
    }

    /// Acks every event that was returned so far, and waits until the cursor's new position is durable. The commit
    /// proceeds even if the future is dropped. It stops before a message whose [`Delivery::ack_and_send`] has no
    /// outcome yet. Does nothing without a cursor.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `CursorTaken`, `CursorMoved` or `NoSuchCursor`, or a timeout. If the commit had to be
    /// resent, such a rejection is the cause of an [`Error::Unknown`] instead, because the first copy may have succeeded.
    pub fn commit(&self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let commit = self.cursor.as_ref().map(|cursor| cursor.commit(self.position.after));
        async move {
            match commit {
                Some(commit) => commit.await,
                None => Ok(()),
            }
        }
    }

    /// Commits the acks so far and closes the cursor. Messages that were returned but not acked go to its next reader.
    /// Dropping the reader does the same in the background.
    ///
    /// # Errors
    /// The same as [`TopicReader::commit`].
    pub async fn close(mut self) -> Result<(), Error> {
        self.ahead = None;
        match self.cursor.take() {
            Some(cursor) => cursor.close().await,
            None => Ok(()),
        }
    }

    /// Makes `page` the current one, and prepares the read that follows it without sending it.
    fn set_page(&mut self, page: Page) {
        let cursor = self.cursor.as_ref().map(|cursor| cursor.id().clone());
        let fetch = fetch(self.client.clone(), self.topic.clone(), page.next, cursor);
        self.page = page;
        self.ahead = Some(maybe_done(Box::pin(fetch) as BoxFuture<'static, _>));
    }

    /// Like [`Self::set_page`], and sends the read, so that the server works on it while the application reads `page`.
    fn turn_to(&mut self, page: Page) {
        self.set_page(page);
        if let Some(ahead) = &mut self.ahead {
            let _ = Pin::new(ahead).poll(&mut Context::from_waker(std::task::Waker::noop()));
        }
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<TopicEvent, Error>>> {
        loop {
            if self.cursor.as_ref().is_some_and(CursorGuard::is_fenced) {
                // The buffered messages are not this reader's any more. One of the next two reads finds out why.
                self.page = Page { end: self.page.end, ..Page::empty(self.position) };
            }
            if self.page.missed > 0 {
                self.position = self.page.start();
                return Poll::Ready(Some(Ok(TopicEvent::Missed(std::mem::take(&mut self.page.missed)))));
            }
            if let Some(mut message) = self.page.messages.next() {
                self.position = self.page.start();
                if let Some(cursor) = &self.cursor {
                    message.acker = Acker(Some(Arc::clone(cursor.state()) as _));
                }
                return Poll::Ready(Some(Ok(TopicEvent::Message(message))));
            }
            self.position = self.page.next;
            let Some(ahead) = &mut self.ahead else { return Poll::Ready(None) };
            ready!(Pin::new(&mut *ahead).poll(context));
            let fetched = Pin::new(ahead).take_output();
            self.ahead = None;
            match fetched {
                Some(Ok(Fetched::Page(page))) => self.turn_to(page),
                Some(Ok(Fetched::Moved(cursor, to))) => {
                    self.cursor = Some(cursor);
                    self.position = to;
                    self.turn_to(Page { end: self.page.end, ..Page::empty(to) });
                    return Poll::Ready(Some(Ok(TopicEvent::Moved(to))));
                }
                Some(Err(Error::Closed)) | None => return Poll::Ready(None),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
            }
        }
    }
}

impl futures::Stream for TopicReader {
    type Item = Result<TopicEvent, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_event(context)
    }
}

async fn read(
    client: &Client,
    topic: &Name,
    start: Start,
    cursor: Option<OpenCursor>,
    wait: Duration,
) -> Result<Page, Error> {
    let query = Query::Read { topic: topic.clone(), start, cursor, limit: limits::READ_MESSAGES_MAX as u32 };
    match client.query_messages(query, wait).await? {
        (Answer::Read { next, missed, end }, messages) => {
            Ok(Page { missed, messages: messages.into_iter(), next, end })
        }
        (other, _) => Err(mismatch(&other)),
    }
}

/// Waits for the page after `from`, through outages. Opens the cursor again if it was moved.
async fn fetch(client: Client, topic: Name, from: Bookmark, cursor: Option<OpenCursor>) -> Result<Fetched, Error> {
    loop {
        let fetched = match (read(&client, &topic, Start::Bookmark(from), cursor.clone(), POLL_WAIT).await, &cursor) {
            (Err(Error::Rejected(ErrorCode::CursorMoved)), Some(moved)) => {
                // After a timeout, this reader would mistake its own abandoned attach for that of another.
                let open =
                    CursorGuard::open(&client, (topic.clone(), moved.name.clone()), Start::Bookmark(from), false);
                open.await.map(|(cursor, to)| Fetched::Moved(cursor, to))
            }
            (page, _) => page.map(Fetched::Page),
        };
        match fetched {
            Err(error) if is_temporary(&error) => runtime::sleep(RETRY_DELAY).await,
            fetched => return fetched,
        }
    }
}
