//! An open cursor of a retained topic, and the coalescing of its commits.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::ack_and_send::sender_name;
use super::client::{Client, unexpected};
use super::settle::outcome;
use crate::connection::shared::{ResponseFuture, Shared};
use crate::error::Error;
use crate::message::{AckTarget, Message, Settling};
use crate::session::Response;
use restante_proto::messaging::retention::{Bookmark, OpenCursor, Start};
use restante_proto::messaging::sharing::{Address, Delivered};
use restante_proto::queue::{LeaseStatus, Nack};
use restante_proto::request::operation::Operation;
use restante_proto::{ErrorCode, Name, Offset};
use restante_runtime as runtime;
use restante_runtime::JoinHandle;

/// Minimum time between two commits that no caller waits for.
const COMMIT_INTERVAL: Duration = Duration::from_millis(50);
/// Delay before a read or an opening is repeated after a temporary error.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Whether a request that failed with `error` may succeed if it is repeated.
pub(super) fn is_temporary(error: &Error) -> bool {
    matches!(
        error,
        Error::TimedOut { .. }
            | Error::Unreachable { .. }
            | Error::Rejected(ErrorCode::DiskFull | ErrorCode::Busy | ErrorCode::ObjectStoreUnavailable { .. })
    )
}

/// Keeps a cursor open under one epoch. Dropping it commits the acks and closes the cursor.
pub(super) struct CursorGuard {
    state: Arc<CursorState>,
    /// The task that commits acks. `None` once the cursor is closed.
    committer: Option<JoinHandle<()>>,
}

/// The part of a cursor that its messages refer to for acking.
pub(super) struct CursorState {
    shared: Arc<Shared>,
    id: OpenCursor,
    progress: Mutex<Progress>,
    /// Wakes the committer.
    acked: Notify,
    /// The cluster has rejected the epoch, and so will reject all further reads.
    fenced: AtomicBool,
}

struct Progress {
    /// The application has acked up to this offset.
    acked: Offset,
    /// The cursor is durably at this offset or after it.
    committed: Offset,
    /// The message whose ack-and-send has no outcome yet. A commit that passed it would discard its results.
    held: Option<Offset>,
}

impl Progress {
    /// How far the cursor may be committed.
    fn target(&self) -> Offset {
        self.held.map_or(self.acked, |held| self.acked.min(Offset(held.0.saturating_sub(1))))
    }
}

impl CursorGuard {
    /// Opens a cursor, and returns it with its position. Unless it `times_out`, the request waits through outages.
    pub(super) async fn open(
        client: &Client,
        (topic, name): (Name, Name),
        start: Start,
        times_out: bool,
    ) -> Result<(Self, Bookmark), Error> {
        let request = client.request(|session, now, token| {
            session.attach_cursor(times_out.then_some(now), &topic, name.clone(), start, token)
        });
        let (epoch, bookmark) = match request.await? {
            Response::CursorAttached(attached) => (attached.link.epoch, attached.bookmark()),
            other => return unexpected(&other),
        };
        let state = Arc::new(CursorState {
            shared: Arc::clone(&client.handle.0),
            id: OpenCursor { topic, name, epoch },
            progress: Mutex::new(Progress { acked: bookmark.after, committed: bookmark.after, held: None }),
            acked: Notify::new(),
            fenced: AtomicBool::new(false),
        });
        let committer = Some(runtime::spawn(Arc::clone(&state).commit_acks()));
        Ok((Self { state, committer }, bookmark))
    }

    pub(super) fn id(&self) -> &OpenCursor {
        &self.state.id
    }

    pub(super) fn state(&self) -> &Arc<CursorState> {
        &self.state
    }

    /// Whether the cursor is known to be moved, taken or deleted.
    pub(super) fn is_fenced(&self) -> bool {
        self.state.fenced.load(Relaxed)
    }

    /// Acks up to an offset and sends the commit at once.
    pub(super) fn commit(&self, up_to: Offset) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        self.state.ack(up_to, up_to);
        let state = Arc::clone(&self.state);
        let (target, response) = self.state.send_commit(false);
        async move { state.on_commit(target, response.await) }
    }

    pub(super) async fn close(mut self) -> Result<(), Error> {
        match self.send_close() {
            Some(response) => response.await.map(drop),
            None => Ok(()),
        }
    }

    fn send_close(&mut self) -> Option<ResponseFuture> {
        self.committer.take()?.abort();
        Some(self.state.send_commit(true).1)
    }
}

impl Drop for CursorGuard {
    fn drop(&mut self) {
        self.send_close();
    }
}

impl CursorState {
    /// Commits the acks in the background, until the cursor is lost.
    async fn commit_acks(self: Arc<Self>) {
        loop {
            while !self.has_uncommitted() {
                self.acked.notified().await;
            }
            let (target, response) = self.send_commit(false);
            if self.on_commit(target, response.await).is_err_and(|error| !is_temporary(&error)) {
                return;
            }
            runtime::sleep(COMMIT_INTERVAL).await;
        }
    }

    /// Records the result of the ack-and-send of the message at `offset`.
    fn end_hold(&self, offset: Offset, result: &Result<(), Error>) {
        let mut progress = self.progress.lock();
        progress.held = None;
        match result {
            Ok(()) | Err(Error::LeaseEnded(LeaseStatus::Acked)) => {
                progress.acked = progress.acked.max(offset);
                progress.committed = progress.committed.max(offset);
            }
            Err(Error::LeaseEnded(LeaseStatus::Expired)) => self.fenced.store(true, Relaxed),
            // Acks of later messages were made in the belief that this one would succeed.
            Err(_) => progress.acked = progress.acked.min(Offset(offset.0.saturating_sub(1))),
        }
        drop(progress);
        self.acked.notify_one();
    }

    fn has_uncommitted(&self) -> bool {
        let progress = self.progress.lock();
        progress.target() > progress.committed
    }

    fn send_commit(&self, close: bool) -> (Offset, ResponseFuture) {
        let up_to = self.progress.lock().target();
        let commit = Operation::CommitCursor { cursor: self.id.clone(), up_to, close };
        (up_to, self.shared.request(|session, now, token| session.operate(now, commit, token)))
    }

    fn on_commit(&self, up_to: Offset, response: Result<Response, Error>) -> Result<(), Error> {
        match &response {
            Ok(_) => {
                let mut progress = self.progress.lock();
                progress.committed = progress.committed.max(up_to);
            }
            Err(error) if error.is_cursor_lost() => self.fenced.store(true, Relaxed),
            Err(_) => {}
        }
        response.map(drop)
    }
}

impl AckTarget for CursorState {
    fn ack(&self, _: Offset, last: Offset) {
        let mut progress = self.progress.lock();
        // Otherwise the committer is already busy, or the end of an ack-and-send will wake it.
        let was_idle = progress.target() <= progress.committed;
        progress.acked = progress.acked.max(last);
        drop(progress);
        if was_idle {
            self.acked.notify_one();
        }
    }

    fn nack(&self, _: Offset, _: Nack) -> Result<Settling, Error> {
        Err(Error::Unsupported("a message of a retained topic cannot be nacked; move the cursor to read it again"))
    }

    fn ack_and_send(self: Arc<Self>, offset: Offset, results: Vec<(Address, Message)>) -> Result<Settling, Error> {
        let sender = sender_name(None)?;
        let ack = Delivered::Cursor { cursor: self.id.clone(), offset };
        // One at a time: if the first of two were rejected, the second would still pass its message.
        match &mut self.progress.lock().held {
            Some(held) => return Err(Error::Unsettled { offset: *held }),
            free => *free = Some(offset),
        }
        let response =
            self.shared.request(|session, _, token| session.ack_and_send(&sender, ack, &results, false, token));
        Ok(Box::pin(async move {
            let result = outcome(response.await);
            self.end_hold(offset, &result);
            result
        }))
    }
}
