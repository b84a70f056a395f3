//! A minimal client for server-sent events.

use std::io;

use restante_runtime::Connection;
use serde_json::Value;
use tokio::io::AsyncWriteExt;

use super::http::{fill, read_head};
use super::login;
use crate::scenario::ClientContext;

/// An open event stream.
pub(super) struct EventSource {
    connection: Connection,
    buffer: Vec<u8>,
    /// The most recent event id, used to resume after a disconnect.
    pub last_event_id: Option<String>,
}

impl EventSource {
    /// Opens a stream, resuming after event id `last`. The inner error is the HTTP status if the server rejects the
    /// request.
    pub async fn open(
        ctx: &ClientContext,
        connection: Connection,
        host: &str,
        target: &str,
        last: Option<String>,
    ) -> io::Result<Result<Self, u64>> {
        Self::open_with(connection, &login::headers(ctx, host, target), target, last).await
    }

    /// Like [`Self::open`], with these headers instead of those of the client's workloads.
    pub async fn open_with(
        mut connection: Connection,
        headers: &str,
        target: &str,
        last: Option<String>,
    ) -> io::Result<Result<Self, u64>> {
        let seen = last.as_ref().map(|last| format!("last-event-id: {last}\r\n")).unwrap_or_default();
        // HTTP/1.0 avoids chunked encoding: the body ends when the connection closes.
        let request = format!("GET {target} HTTP/1.0\r\n{headers}{seen}\r\n");
        connection.writer.write_all(request.as_bytes()).await?;
        connection.writer.flush().await?;
        let mut buffer = Vec::new();
        let (status, _) = read_head(&mut connection, &mut buffer).await?;
        Ok(if status == 200 { Ok(Self { connection, buffer, last_event_id: last }) } else { Err(status) })
    }

    /// Returns the next event's name and data. Cancel safe.
    pub async fn next(&mut self) -> io::Result<(String, Value)> {
        loop {
            let Some(end) = self.buffer.windows(2).position(|window| window == b"\n\n") else {
                fill(&mut self.connection, &mut self.buffer).await?;
                continue;
            };
            let text: Vec<u8> = self.buffer.drain(..end + 2).collect();
            let bad = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
            let text = String::from_utf8(text).map_err(|error| bad(error.to_string()))?;
            let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
            // A block without an event name is a comment or a `retry` hint.
            let (Some(event), Some(data)) = (field("event"), field("data")) else { continue };
            if let Some(id) = field("id") {
                self.last_event_id = Some(id.to_owned());
            }
            return Ok((event.to_owned(), serde_json::from_str(data).map_err(|error| bad(error.to_string()))?));
        }
    }
}
