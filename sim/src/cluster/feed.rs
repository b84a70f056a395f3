//! The client's end of server-sent events.

use std::io;

use restante_runtime::Connection;
use serde_json::Value;
use tokio::io::AsyncWriteExt;

use super::http::{fill, head};

/// An open one.
pub(super) struct Feed {
    connection: Connection,
    buffer: Vec<u8>,
    /// The id of the last event that had one, with which whoever lost the connection comes again.
    pub last: Option<String>,
}

impl Feed {
    /// Asks for one, as somebody who has seen the event of that id `last`. The status of the answer if it is refused.
    pub async fn open(
        mut connection: Connection,
        host: &str,
        target: &str,
        last: Option<String>,
    ) -> io::Result<Result<Self, u64>> {
        let seen = last.as_ref().map(|last| format!("last-event-id: {last}\r\n")).unwrap_or_default();
        // Of this version an answer has no other frames than its own, and ends with its connection.
        let request = format!("GET {target} HTTP/1.0\r\nhost: {host}\r\n{seen}\r\n");
        connection.writer.write_all(request.as_bytes()).await?;
        connection.writer.flush().await?;
        let mut buffer = Vec::new();
        let (status, _) = head(&mut connection, &mut buffer).await?;
        Ok(if status == 200 { Ok(Self { connection, buffer, last }) } else { Err(status) })
    }

    /// The next event: its name and what it says. Nothing is lost if it is not waited for to the end.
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
            // Without a name it is a comment, or says how long to wait before the next attempt.
            let (Some(event), Some(data)) = (field("event"), field("data")) else { continue };
            if let Some(id) = field("id") {
                self.last = Some(id.to_owned());
            }
            return Ok((event.to_owned(), serde_json::from_str(data).map_err(|error| bad(error.to_string()))?));
        }
    }
}
