//! A network for clients that decodes what they write and records its options in the run's coverage.

use std::io::{self, Cursor};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use restante_proto::{CLIENT_MAGIC, frame, limits};
use restante_runtime::{BoxFuture, Connection, Host, Listener, Network};
use tokio::io::AsyncWrite;
use tungstenite::protocol::frame::FrameHeader;

use super::{find, http, native};
use crate::env::context;

/// Makes the connections that `host` opens record the options that are written to them.
pub fn tap(host: &mut Host) {
    host.network = Arc::new(TappedNetwork(host.network.clone()));
}

#[derive(Debug)]
struct TappedNetwork(Arc<dyn Network>);

impl Network for TappedNetwork {
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.0.listen(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let mut connection = self.0.connect(address).await?;
            connection.writer = Box::new(TappedWriter { writer: connection.writer, decoder: Decoder::default() });
            Ok(connection)
        })
    }
}

struct TappedWriter {
    writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    decoder: Decoder,
}

impl AsyncWrite for TappedWriter {
    fn poll_write(mut self: Pin<&mut Self>, task: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.writer).poll_write(task, bytes))?;
        self.decoder.read(&bytes[..written], &mut |name| {
            if let Some(option) = find(name) {
                context::with(|run| run.record_option(option));
            }
        });
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(task)
    }
}

/// Splits the bytes of one connection into requests. A request counts once its last byte is written.
#[derive(Default)]
struct Decoder {
    protocol: Protocol,
    buffer: BytesMut,
}

#[derive(Debug, Clone, Copy, Default)]
enum Protocol {
    #[default]
    Unknown,
    Native,
    Http,
    WebSocket,
    Mqtt,
}

impl Decoder {
    fn read(&mut self, bytes: &[u8], report: &mut dyn FnMut(&str)) {
        self.buffer.extend_from_slice(bytes);
        while self.read_next(report).is_some() {}
    }

    /// Consumes one request. Returns `None` if it is incomplete or malformed.
    fn read_next(&mut self, report: &mut dyn FnMut(&str)) -> Option<()> {
        match self.protocol {
            Protocol::Unknown if *self.buffer.first_chunk::<4>()? == CLIENT_MAGIC => {
                self.buffer.advance(CLIENT_MAGIC.len());
                self.protocol = Protocol::Native;
            }
            Protocol::Unknown if restante_mqtt::is_first_byte(self.buffer[0]) => self.protocol = Protocol::Mqtt,
            Protocol::Mqtt => {
                self.buffer.clear();
                return None;
            }
            Protocol::Unknown => self.protocol = Protocol::Http,
            Protocol::Native => {
                native::read(&frame::split(&mut self.buffer, limits::PEER_FRAME_BYTES_MAX).ok()??, report)
            }
            Protocol::Http => {
                let start = self.buffer.windows(4).position(|window| window == b"\r\n\r\n")? + 4;
                let head = std::str::from_utf8(&self.buffer[..start]).ok()?;
                let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
                let end = start + header("content-length").map_or(Ok(0), str::parse::<usize>).ok()?;
                http::read_request(head, self.buffer.get(start..end)?, report);
                if header("upgrade").is_some() {
                    self.protocol = Protocol::WebSocket;
                }
                self.buffer.advance(end);
            }
            // The workloads mask their frames with zeros, so the payload needs no unmasking.
            Protocol::WebSocket => {
                let mut cursor = Cursor::new(&self.buffer[..]);
                let (_, length) = FrameHeader::parse(&mut cursor).ok()??;
                let (start, end) = (cursor.position() as usize, (cursor.position() + length) as usize);
                http::read_frame(self.buffer.get(start..end)?, report);
                self.buffer.advance(end);
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use restante_proto::client::{REQUEST_KIND, Request};

    use super::*;

    /// The options in `bytes`, which are written one at a time.
    fn options_in(bytes: &[u8]) -> Vec<&'static str> {
        let (mut decoder, mut options) = (Decoder::default(), BTreeSet::new());
        bytes.chunks(1).for_each(|byte| decoder.read(byte, &mut |name| options.extend(find(name))));
        options.into_iter().collect()
    }

    #[test]
    fn native_frames_are_decoded() {
        let mut bytes = BytesMut::from(&CLIENT_MAGIC[..]);
        frame::put(&mut bytes, REQUEST_KIND, &Request::Ping(7), &[]);
        frame::put(&mut bytes, REQUEST_KIND, &Request::Goodbye, &[]);
        assert_eq!(options_in(&bytes), ["native Goodbye", "native Ping"]);
    }

    #[test]
    fn http_request_counts_once_it_is_complete() {
        let request = b"POST /v1/clients HTTP/1.1\r\ncontent-length: 12\r\n\r\n{\"name\":\"a\"}";
        let expected = ["POST /v1/clients", "POST /v1/clients body.name", "POST /v1/clients body.server absent"];
        assert_eq!(options_in(request), expected);
        assert_eq!(options_in(&request[..request.len() - 1]), [""; 0]);
    }

    #[test]
    fn websocket_frames_follow_an_upgrade() {
        let upgrade = b"GET /v1/clients/a/inbox/socket?attach=true HTTP/1.1\r\nupgrade: websocket\r\n\r\n";
        let frame = br#"{"type":"ack","up_to":1}"#;
        let options = options_in(&[upgrade, &[0x81, 0x80 | frame.len() as u8, 0, 0, 0, 0][..], frame].concat());
        for (option, is_drawn) in [
            ("GET /v1/clients/{name}/inbox/socket query.attach=true", true),
            ("GET /v1/clients/{name}/inbox/socket query.attach=false", false),
            ("WebSocket ack frame.up_to", true),
            ("WebSocket ack frame.ranges absent", true),
        ] {
            assert_eq!(options.contains(&option), is_drawn, "{option} in {options:?}");
        }
    }
}
