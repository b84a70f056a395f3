//! A minimal WebSocket client.
//!
//! Only tungstenite's frame codec is used. Its client draws masks from an unseeded RNG, which would break determinism,
//! so this one uses a zero mask.

use std::io::{self, Cursor};

use futures::future::select;
use restante_runtime as runtime;
use restante_runtime::Connection;
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use super::http::{fill, read_head};
use super::login;
use crate::scenario::ClientContext;

/// The `Sec-WebSocket-Key`: any 16 bytes in base64.
const KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";

/// An open WebSocket. A background task writes the frames, so that `receive` can be cancelled at any time.
pub(super) struct WebSocket {
    connection: Connection,
    buffer: Vec<u8>,
    outgoing: UnboundedSender<Vec<u8>>,
    /// Dropping this ends the writing task, and thus closes the connection, even if a write is blocked. The server may
    /// itself be blocked on writing, and would keep an abandoned connection until its write timeout.
    _is_open: oneshot::Sender<()>,
}

/// A frame from the server.
#[derive(Debug)]
pub(super) enum Incoming {
    /// A JSON text frame.
    Text(Value),
    /// A ping or pong.
    Heartbeat,
    /// A close frame.
    Closed,
}

impl WebSocket {
    /// Upgrades `connection` to a WebSocket. The inner error is the HTTP status if the server rejects the upgrade.
    pub async fn open(
        ctx: &ClientContext,
        mut connection: Connection,
        host: &str,
        target: &str,
    ) -> io::Result<Result<Self, u64>> {
        let request = format!(
            "GET {target} HTTP/1.1\r\n{}connection: upgrade\r\nupgrade: websocket\r\n\
             sec-websocket-version: 13\r\nsec-websocket-key: {KEY}\r\n\r\n",
            login::headers(ctx, host, target)
        );
        connection.writer.write_all(request.as_bytes()).await?;
        connection.writer.flush().await?;
        let mut buffer = Vec::new();
        let (status, _) = read_head(&mut connection, &mut buffer).await?;
        if status != 101 {
            return Ok(Err(status));
        }
        let (outgoing, mut message) = unbounded_channel::<Vec<u8>>();
        let mut writer = std::mem::replace(&mut connection.writer, Box::new(tokio::io::sink()));
        let writing = Box::pin(async move {
            while let Some(frame) = message.recv().await {
                // `receive` sees the same connection failure and reports it.
                if writer.write_all(&frame).await.is_err() || writer.flush().await.is_err() {
                    return;
                }
            }
        });
        let (is_open, dropped) = oneshot::channel();
        runtime::spawn(async move { drop(select(writing, dropped).await) });
        Ok(Ok(Self { connection, buffer, outgoing, _is_open: is_open }))
    }

    pub fn send_json(&self, value: &Value) -> Result<(), String> {
        self.send(OpCode::Data(Data::Text), value.to_string().as_bytes())
    }

    pub fn ping(&self) -> Result<(), String> {
        self.send(OpCode::Control(Control::Ping), &[])
    }

    fn send(&self, opcode: OpCode, payload: &[u8]) -> Result<(), String> {
        let header = FrameHeader { opcode, mask: Some([0; 4]), ..FrameHeader::default() };
        let mut frame = Vec::new();
        header.format(payload.len() as u64, &mut frame).map_err(|error| error.to_string())?;
        frame.extend_from_slice(payload);
        // A closed connection is reported by `receive`.
        let _ = self.outgoing.send(frame);
        Ok(())
    }

    /// Returns the next frame. Cancel safe.
    pub async fn receive(&mut self) -> io::Result<Incoming> {
        let bad = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
        loop {
            let mut cursor = Cursor::new(&self.buffer[..]);
            let parsed = FrameHeader::parse(&mut cursor).map_err(|error| bad(error.to_string()))?;
            let begin = cursor.position() as usize;
            let Some((header, length)) = parsed.filter(|(_, length)| self.buffer.len() as u64 >= begin as u64 + length)
            else {
                fill(&mut self.connection, &mut self.buffer).await?;
                continue;
            };
            let payload: Vec<u8> = self.buffer.drain(..begin + length as usize).skip(begin).collect();
            match header.opcode {
                OpCode::Data(Data::Text) if header.is_final => {
                    let message = serde_json::from_slice(&payload).map_err(|error| bad(error.to_string()))?;
                    return Ok(Incoming::Text(message));
                }
                OpCode::Control(Control::Ping) => {
                    self.send(OpCode::Control(Control::Pong), &payload).map_err(bad)?;
                    return Ok(Incoming::Heartbeat);
                }
                OpCode::Control(Control::Pong) => return Ok(Incoming::Heartbeat),
                OpCode::Control(Control::Close) => return Ok(Incoming::Closed),
                other => return Err(bad(format!("unexpected WebSocket opcode {other:?}"))),
            }
        }
    }
}
