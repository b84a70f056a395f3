//! Finds a server, and repeats a frame until one answers it.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use restante_proto::wire::client::{Reply, SendFailure};
use restante_proto::{AccessKind, ErrorCode, RequestId};
use restante_runtime as runtime;

use super::Native;
use super::socket::{Frames, Replies, Socket};
use crate::history::Failure;
use crate::transport::retry::{Attempts, RETRY_DELAY};
use crate::transport::{closed, rejected};

/// Recognizes the reply that completes an exchange.
pub(super) type Matcher<'a> = &'a mut (dyn FnMut(&Reply) -> bool + Send);

/// Whether a code says only that this server cannot answer now.
fn is_temporary(code: &ErrorCode) -> bool {
    use ErrorCode::{Busy, DiskFull, Drained, NoLeader, PermissionsChanged, Stopping, TooManyConnections};
    matches!(code, NoLeader | Stopping | Drained | DiskFull | Busy | PermissionsChanged | TooManyConnections { .. })
}

/// Whether `reply` answers the request `id`.
pub(super) fn answers(reply: &Reply, id: RequestId) -> bool {
    use Reply::{Answer, Attached, Detached, Done, Operated, Rejected, SessionUpdated, Settled, Status};
    matches!(reply, Attached { request_id, .. } | Detached { request_id } | Status { request_id, .. }
        | Done { request_id } | Operated { request_id, .. } | Answer { request_id, .. } | Settled { request_id, .. }
        | SessionUpdated { request_id, .. } | Rejected { request_id: Some(request_id), .. } if *request_id == id)
}

pub(super) fn unexpected(reply: &Reply) -> Failure {
    Failure::Malformed(format!("the reply does not match the request: {reply:?}"))
}

impl Native {
    /// Logs in at the next server in turn. Returns `None` if that cannot serve.
    pub(super) async fn dial(&self) -> Result<Option<Arc<Socket>>, Failure> {
        let addresses = self.ctx.addresses();
        let round_trip = self.ctx.plan.round_trip();
        let turn = self.next_server.fetch_add(1, Relaxed);
        // Like the client library, it gives a handshake as long as a connection attempt.
        match runtime::timeout(
            round_trip.min(2 * self.ctx.plan.connect_time()),
            Frames::open(&self.ctx.host, &self.ctx.plan, &addresses[turn % addresses.len()], &self.login),
        )
        .await
        {
            Ok(Ok(Ok(frames))) => Ok(Some(Socket::start(frames, &self.ctx.plan))),
            Ok(Ok(Err(code))) if !is_temporary(&code) => {
                // The waiting calls dial one after another, and must not each wait for a server that is down.
                self.next_server.store(turn, Relaxed);
                Err(rejected(&code))
            }
            _ => Ok(None),
        }
    }

    /// The shared socket. If that is closed, this tries the servers until one accepts or rejects the login.
    pub(super) async fn socket(&self) -> Result<Arc<Socket>, Failure> {
        let asked_at = runtime::now();
        let mut rejection = self.dialing.lock().await;
        // One rejection answers all the calls that were waiting for it. Each would otherwise wait for a login of its own.
        if let Some((_, failure)) = rejection.as_ref().filter(|(dialed_at, _)| *dialed_at > asked_at) {
            return Err(failure.clone());
        }
        loop {
            let current = self.current.lock().clone()?;
            if let Some(socket) = current.filter(|socket| socket.is_open()) {
                return Ok(socket);
            }
            let dialed_at = runtime::now();
            match self.dial().await.inspect_err(|failure| *rejection = Some((dialed_at, failure.clone())))? {
                Some(socket) => *self.current.lock().as_mut().map_err(|_| closed())? = Some(socket),
                None => runtime::sleep(RETRY_DELAY / 2).await,
            }
        }
    }

    /// Sometimes sends a copy of an answered frame to another server than `first`, which must deduplicate it.
    pub(super) async fn repeat(&self, first: &Socket, frame: BytesMut, is_answer: Matcher<'_>) -> Option<Reply> {
        if !self.misbehaves(0.2) {
            return None;
        }
        let repeated = async {
            let mut replies = self.dial().await.ok()?.filter(|it| it.server != first.server)?.send(frame);
            Some(find(&mut replies, is_answer).await?.0)
        };
        runtime::timeout(self.ctx.plan.round_trip(), repeated).await.ok()?
    }

    pub(super) fn attempts(&self) -> Exchange<'_> {
        Exchange { native: self, attempts: Attempts::new(&self.ctx.plan, Duration::ZERO) }
    }
}

pub(super) async fn find(replies: &mut Replies, is_answer: Matcher<'_>) -> Option<(Reply, Bytes)> {
    loop {
        if let Some(found) = Some(replies.next().await?).filter(|(reply, _)| is_answer(reply)) {
            return Some(found);
        }
    }
}

/// The frames and replies of one call.
pub(super) struct Exchange<'a> {
    native: &'a Native,
    pub attempts: Attempts,
}

impl Exchange<'_> {
    pub fn doubt(&self, failure: Failure) -> Failure {
        self.attempts.doubt(failure)
    }

    pub async fn socket(&self) -> Result<Arc<Socket>, Failure> {
        let socket = runtime::timeout(self.attempts.time_left(), self.native.socket()).await;
        socket
            .unwrap_or_else(|_| Err(Failure::Unavailable("no server answers".to_owned())))
            .map_err(|it| self.doubt(it))
    }

    /// Sends what `frame` builds for each socket, until the answer is final. Also returns the replies after it.
    pub async fn exchange(
        &mut self,
        frame: &mut (dyn FnMut(&Socket) -> BytesMut + Send),
        is_answer: Matcher<'_>,
    ) -> Result<(Reply, Bytes, Replies), Failure> {
        loop {
            let socket = self.socket().await?;
            let mut replies = socket.send(frame(&socket));
            match runtime::timeout(self.attempts.time_left(), find(&mut replies, is_answer)).await.ok().flatten() {
                // The work budget is the cluster's, so another server would not help. Consumers share this socket.
                Some((Reply::SendFailed { reason: SendFailure::Unavailable(ErrorCode::Busy), .. }, _)) => {}
                Some((Reply::SendFailed { reason: SendFailure::Unavailable(_), .. }, _)) | None => socket.close(),
                Some((Reply::Rejected { error_code, .. }, _)) if is_temporary(&error_code) => socket.close(),
                Some((reply, contents)) => return Ok((reply, contents, replies)),
            }
            self.attempts.retry(true, "no server answers").await?;
        }
    }

    /// Like [`Self::exchange`], for a request. A retry gets the first result if the request `is_remembered`.
    pub async fn request(
        &mut self,
        id: RequestId,
        mut frame: impl FnMut() -> BytesMut + Send,
        is_remembered: bool,
    ) -> Result<(Reply, Bytes, Replies), Failure> {
        match self.exchange(&mut |_| frame(), &mut |reply| answers(reply, id)).await? {
            (Reply::Rejected { error_code, .. }, ..) => Err(match error_code {
                // These come before the cluster looks for an earlier copy.
                ErrorCode::PermissionDenied { .. }
                | ErrorCode::Unauthenticated(_)
                | ErrorCode::NotFound { kind: AccessKind::Namespace, .. } => self.doubt(rejected(&error_code)),
                _ if is_remembered => rejected(&error_code),
                _ => self.doubt(rejected(&error_code)),
            }),
            answer => Ok(answer),
        }
    }
}
