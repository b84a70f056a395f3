//! Runs the attempts to connect that the session has moved to the background.

use std::io::Cursor;
use std::task::{Context, Poll};

use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::dialer::{Dial, DialError};
use crate::session::AttemptId;
use restante_runtime::Connection;

struct Attempt {
    id: AttemptId,
    dial: Dial,
    /// `dial` only holds the result, until the session resumes the attempt.
    is_ready: bool,
}

/// How an attempt in the background has ended.
pub(super) enum Progress {
    /// It has a connection, an answer, or an error that retrying will not resolve.
    Ready(AttemptId),
    Failed(AttemptId),
}

#[derive(Default)]
pub(super) struct Background(Vec<Attempt>);

impl Background {
    pub(super) fn add(&mut self, id: AttemptId, dial: Dial) {
        self.0.push(Attempt { id, dial, is_ready: false });
    }

    pub(super) fn take(&mut self, id: AttemptId) -> Option<Dial> {
        let position = self.0.iter().position(|attempt| attempt.id == id)?;
        Some(self.0.remove(position).dial)
    }

    /// Polls the attempts until one of them progresses.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Option<Progress> {
        let mut pending = self.0.iter_mut().filter(|attempt| !attempt.is_ready);
        let (attempt, result) = pending.find_map(|attempt| match attempt.dial.as_mut().poll(context) {
            Poll::Ready(result) => Some((attempt, result)),
            Poll::Pending => None,
        })?;
        let id = attempt.id;
        if matches!(result, Err(DialError::Io(_))) {
            self.take(id);
            return Some(Progress::Failed(id));
        }
        attempt.dial = Box::pin(std::future::ready(result));
        attempt.is_ready = true;
        Some(Progress::Ready(id))
    }
}

/// Writes the rest of a `Hello`, and waits for more input than `inbound`. The connection that it returns yields all of that
/// input again.
pub(super) fn await_answer(mut connection: Connection, mut inbound: BytesMut, mut outbound: BytesMut) -> Dial {
    Box::pin(async move {
        connection.writer.write_all_buf(&mut outbound).await?;
        connection.writer.flush().await?;
        if connection.reader.read_buf(&mut inbound).await? == 0 {
            return Err(DialError::Io("the server closed the connection".to_owned()));
        }
        Ok(Connection { reader: Box::new(Cursor::new(inbound).chain(connection.reader)), ..connection })
    })
}
