//! A native protocol connection that bypasses the client library.

use std::io;

use bytes::BytesMut;
use restante_broker::raft::link::{FrameReader, FrameWriter};
use restante_proto::client::{REPLY_KIND, REQUEST_KIND, Reply, Request};
use restante_proto::limits;
use restante_proto::{self as proto, frame};

use super::address;
use crate::scenario::ClientContext;

/// A connection that has completed the handshake.
pub(super) struct RawConnection {
    reader: FrameReader,
    pub writer: FrameWriter,
}

impl RawConnection {
    /// Connects to `server` and performs the handshake.
    pub async fn connect(ctx: &ClientContext, server: &str) -> io::Result<Self> {
        let connection = ctx.host.network.connect(&address(server)).await?;
        let reader = FrameReader::new(connection.reader, limits::PEER_FRAME_BYTES_MAX);
        let mut raw = Self { reader, writer: FrameWriter(connection.writer) };
        let mut hello = BytesMut::from(&proto::CLIENT_MAGIC[..]);
        let request = Request::Hello { versions: proto::CLIENT_VERSIONS, cluster: None, agent: "sim-raw".to_owned() };
        frame::put(&mut hello, REQUEST_KIND, &request, &[]);
        raw.writer.send(&mut hello).await?;
        match raw.next().await? {
            Reply::Welcome { cluster: Some(_), .. } => Ok(raw),
            other => Err(io::Error::other(format!("unexpected handshake reply from {server}: {other:?}"))),
        }
    }

    /// Returns the next reply. Cancel safe.
    pub async fn next(&mut self) -> io::Result<Reply> {
        let frame = self.reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        if frame.kind != REPLY_KIND {
            return Err(io::ErrorKind::InvalidData.into());
        }
        frame::take(&frame.payload).map(|(reply, _)| reply).map_err(io::Error::other)
    }
}
