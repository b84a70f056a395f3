//! A minimal WebSocket client.
//!
//! It uses only tungstenite's frame codec, because tungstenite's client draws its masks from an unseeded RNG.

use std::io::{self, Cursor};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, OpCode};

use super::socket::{READ_BYTES, Socket, invalid};

/// The request headers of a handshake.
pub(super) const HANDSHAKE: [(&str, &str); 4] = [
    ("connection", "upgrade"),
    ("upgrade", "websocket"),
    ("sec-websocket-version", "13"),
    ("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA=="),
];

/// A socket after its handshake.
pub(super) struct WebSocket {
    socket: Socket,
    output: BytesMut,
}

impl WebSocket {
    pub fn new(socket: Socket) -> Self {
        Self { socket, output: BytesMut::new() }
    }

    /// Queues a frame, which [`Self::receive`] writes.
    pub fn send(&mut self, opcode: OpCode, payload: &[u8]) {
        let header = FrameHeader { opcode, mask: Some([0; 4]), ..FrameHeader::default() };
        header.format(payload.len() as u64, &mut (&mut self.output).writer()).expect("writing to memory succeeds");
        self.output.extend_from_slice(payload);
    }

    /// Returns the payload of the next frame that is not a ping.
    pub async fn receive_payload(&mut self) -> io::Result<Bytes> {
        loop {
            let (opcode, payload) = self.receive().await?;
            if opcode != OpCode::Control(Control::Ping) {
                return Ok(payload);
            }
        }
    }

    /// Returns the next frame, and answers it if it is a ping. Cancel safe.
    pub async fn receive(&mut self) -> io::Result<(OpCode, Bytes)> {
        loop {
            let Socket { connection, input, .. } = &mut self.socket;
            let mut cursor = Cursor::new(&input[..]);
            if let Some((header, length)) = FrameHeader::parse(&mut cursor).map_err(invalid)?
                && cursor.remaining() as u64 >= length
            {
                let start = cursor.position() as usize;
                let payload = input.split_to(start + length as usize).freeze().slice(start..);
                if header.opcode == OpCode::Control(Control::Ping) {
                    self.send(OpCode::Control(Control::Pong), &payload);
                }
                return Ok((header.opcode, payload));
            }
            input.reserve(READ_BYTES);
            tokio::select! {
                biased;
                read = connection.reader.read_buf(input) => if read? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                },
                Err(error) = async {
                    connection.writer.write_all_buf(&mut self.output).await?;
                    connection.writer.flush().await
                } => return Err(error),
            }
        }
    }
}
