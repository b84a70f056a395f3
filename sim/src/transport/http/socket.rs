//! HTTP/1.1 and server-sent events on one socket. Invalid input is reported as [`io::ErrorKind::InvalidData`].

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures::FutureExt;
use httparse::Status;
use restante_runtime::{Connection, Host};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The space that each read has at least, in bytes.
pub(super) const READ_BYTES: usize = 4096;

pub(super) fn invalid(error: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

/// A response. That of an event stream or a WebSocket has no body.
#[derive(Debug)]
pub(super) struct Response {
    pub status: u16,
    pub body: Bytes,
    headers: BTreeMap<String, String>,
}

impl Response {
    /// The value of the header with this lowercase name, or an empty string.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    pub(super) fn is_stream(&self) -> bool {
        self.status == 101 || self.header("content-type") == "text/event-stream"
    }
}

/// A connection to a server. Its methods have no timeouts other than `silence`.
pub(super) struct Socket {
    pub(super) connection: Connection,
    /// What has been read and not yet parsed.
    pub(super) input: BytesMut,
    /// The timeout of each read.
    pub(super) silence: Option<Duration>,
}

impl Socket {
    pub async fn connect(host: &Host, address: &str) -> io::Result<Self> {
        Ok(Self { connection: host.network.connect(address).await?, input: BytesMut::new(), silence: None })
    }

    /// Writes `bytes`, and reads the next response.
    pub(super) async fn exchange(&mut self, bytes: &[u8]) -> io::Result<Response> {
        self.connection.writer.write_all(bytes).await?;
        self.connection.writer.flush().await?;
        let mut response = loop {
            match self.parse_head()? {
                Some(response) => break response,
                None => self.fill().await?,
            }
        };
        if response.is_stream() {
            return Ok(response);
        }
        if let Ok(length) = response.header("content-length").parse() {
            while self.input.len() < length {
                self.fill().await?;
            }
            response.body = self.input.split_to(length).freeze();
        } else if response.header("transfer-encoding") == "chunked" {
            let mut body = Vec::new();
            while self.read_chunk(&mut body).await? {}
            response.body = body.into();
        }
        Ok(response)
    }

    /// Whether the server has neither closed this idle socket nor written to it.
    pub(super) fn is_reusable(&mut self) -> bool {
        self.fill().now_or_never().is_none()
    }

    fn parse_head(&mut self) -> io::Result<Option<Response>> {
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut head = httparse::Response::new(&mut headers);
        let Status::Complete(length) = head.parse(&self.input).map_err(invalid)? else { return Ok(None) };
        let headers = head.headers.iter().map(|it| (it.name.to_lowercase(), String::from_utf8_lossy(it.value).into()));
        let response = Response { status: head.code.unwrap_or(0), body: Bytes::new(), headers: headers.collect() };
        self.input.advance(length);
        Ok(Some(response))
    }

    /// Appends the next chunk to `body`. Returns false at the end of the body. Cancel safe.
    async fn read_chunk(&mut self, body: &mut Vec<u8>) -> io::Result<bool> {
        loop {
            if let Status::Complete((start, size)) = httparse::parse_chunk_size(&self.input).map_err(invalid)?
                && let end = start + size as usize
                && self.input.len() >= end + 2
            {
                body.extend_from_slice(&self.input.split_to(end + 2)[start..end]);
                return Ok(size > 0);
            }
            self.fill().await?;
        }
    }

    async fn fill(&mut self) -> io::Result<()> {
        self.input.reserve(READ_BYTES);
        let read = self.connection.reader.read_buf(&mut self.input);
        let bytes = match self.silence {
            Some(silence) => restante_runtime::timeout(silence, read).await??,
            None => read.await?,
        };
        match bytes {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}

/// A server-sent event.
#[derive(Debug, Default)]
pub(super) struct Event {
    pub name: String,
    pub id: Option<String>,
    pub data: Value,
}

/// The body of an event stream.
pub(super) struct Events {
    socket: Socket,
    text: Vec<u8>,
    /// How many bytes of `text` are known to have no line break.
    scanned: usize,
    event: Event,
}

impl Events {
    pub fn new(socket: Socket) -> Self {
        Self { socket, text: Vec::new(), scanned: 0, event: Event::default() }
    }

    /// Makes reads fail if no byte arrives within `timeout`. A whole event may take longer.
    pub fn set_read_timeout(&mut self, timeout: Duration) {
        self.socket.silence = Some(timeout);
    }

    /// Reads the next event. Fails if not even a comment arrives within `silence`.
    pub async fn next(&mut self, silence: Duration) -> io::Result<Event> {
        loop {
            let Some(end) = self.text[self.scanned..].iter().position(|byte| *byte == b'\n') else {
                self.scanned = self.text.len();
                if !restante_runtime::timeout(silence, self.socket.read_chunk(&mut self.text)).await?? {
                    return Err(invalid("the stream ended without an `end` event"));
                }
                continue;
            };
            let line = self.text.drain(..=std::mem::take(&mut self.scanned) + end);
            match str::from_utf8(line.as_slice()).map_err(invalid)?.trim_end().split_once(':') {
                None => return Ok(std::mem::take(&mut self.event)),
                Some(("event", name)) => self.event.name = name.trim().to_owned(),
                Some(("id", id)) => self.event.id = Some(id.trim().to_owned()),
                Some(("data", data)) => self.event.data = serde_json::from_str(data).map_err(invalid)?,
                Some(_) => {}
            }
        }
    }
}
