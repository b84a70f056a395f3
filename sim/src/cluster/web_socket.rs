//! The client's end of a WebSocket.
//!
//! Frames are tungstenite's. The rest of it would do, too, but for its masks, which no seed tells: ours are zeros.

use std::io::{self, Cursor};

use restante_runtime as runtime;
use restante_runtime::Connection;
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use super::http::{fill, head};

/// Any 16 bytes, as base64.
const KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";

/// An open one. What is said goes out by itself, so that whoever listens can stop at any moment.
pub(super) struct WebSocket {
    connection: Connection,
    buffer: Vec<u8>,
    says: UnboundedSender<Vec<u8>>,
}

/// What came.
#[derive(Debug)]
pub(super) enum Heard {
    /// What the server says.
    Said(Value),
    /// It is there.
    Pulse,
    /// It says no more.
    Closed,
}

impl WebSocket {
    /// Asks for one on that connection, of that `target`. The status of the answer if it is refused.
    pub async fn open(mut connection: Connection, host: &str, target: &str) -> io::Result<Result<Self, u64>> {
        let request = format!(
            "GET {target} HTTP/1.1\r\nhost: {host}\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
             sec-websocket-version: 13\r\nsec-websocket-key: {KEY}\r\n\r\n"
        );
        connection.writer.write_all(request.as_bytes()).await?;
        connection.writer.flush().await?;
        let mut buffer = Vec::new();
        let (status, _) = head(&mut connection, &mut buffer).await?;
        if status != 101 {
            return Ok(Err(status));
        }
        let (says, mut said) = unbounded_channel::<Vec<u8>>();
        let mut writer = std::mem::replace(&mut connection.writer, Box::new(tokio::io::sink()));
        runtime::spawn(async move {
            while let Some(frame) = said.recv().await {
                // Whoever listens learns of it, too.
                if writer.write_all(&frame).await.is_err() || writer.flush().await.is_err() {
                    return;
                }
            }
        });
        Ok(Ok(Self { connection, buffer, says }))
    }

    pub fn say(&self, value: &Value) -> Result<(), String> {
        self.send(OpCode::Data(Data::Text), value.to_string().as_bytes())
    }

    /// Asks whether the server is there.
    pub fn ping(&self) -> Result<(), String> {
        self.send(OpCode::Control(Control::Ping), &[])
    }

    fn send(&self, opcode: OpCode, payload: &[u8]) -> Result<(), String> {
        let header = FrameHeader { opcode, mask: Some([0; 4]), ..FrameHeader::default() };
        let mut frame = Vec::new();
        header.format(payload.len() as u64, &mut frame).map_err(|error| error.to_string())?;
        frame.extend_from_slice(payload);
        // A connection that is gone is noticed by whoever listens.
        let _ = self.says.send(frame);
        Ok(())
    }

    /// The next frame. Nothing is lost if it is not waited for to the end.
    pub async fn hear(&mut self) -> io::Result<Heard> {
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
                    let said = serde_json::from_slice(&payload).map_err(|error| bad(error.to_string()))?;
                    return Ok(Heard::Said(said));
                }
                OpCode::Control(Control::Ping) => {
                    self.send(OpCode::Control(Control::Pong), &payload).map_err(bad)?;
                    return Ok(Heard::Pulse);
                }
                OpCode::Control(Control::Pong) => return Ok(Heard::Pulse),
                OpCode::Control(Control::Close) => return Ok(Heard::Closed),
                other => return Err(bad(format!("a frame of the kind {other:?}"))),
            }
        }
    }
}
