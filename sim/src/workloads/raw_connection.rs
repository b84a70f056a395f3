//! A native protocol connection that bypasses the client library.

use std::io;

use bytes::{Bytes, BytesMut};
use restante_broker::raft::link::{FrameReader, FrameWriter};
use restante_proto::client::{REPLY_KIND, REQUEST_KIND, Reply, Request};
use restante_proto::limits;
use restante_proto::{self as proto, ErrorCode, frame};
use restante_runtime::Host;

use super::address;
use super::login::Login;
use crate::scenario::ClientContext;

/// A connection that has completed the handshake.
pub(super) struct RawConnection {
    reader: FrameReader,
    pub writer: FrameWriter,
}

impl RawConnection {
    /// Connects to `server` and performs the handshake, with the login of the client's workloads.
    pub async fn connect(ctx: &ClientContext, server: &str) -> io::Result<Self> {
        Self::log_in(&ctx.host, server, Login::of(ctx)).await?.map_err(io::Error::other)
    }

    /// Like [`Self::connect`], with any login. The inner error is the server's rejection.
    pub async fn log_in(host: &Host, server: &str, login: Login) -> io::Result<Result<Self, ErrorCode>> {
        let connection = host.network.connect(&address(server)).await?;
        let reader = FrameReader::new(connection.reader, limits::PEER_FRAME_BYTES_MAX);
        let mut raw = Self { reader, writer: FrameWriter(connection.writer) };
        let mut hello = BytesMut::from(&proto::CLIENT_MAGIC[..]);
        let (Login { credentials, namespace }, agent) = (login, "sim-raw".to_owned());
        let request = Request::Hello { versions: proto::CLIENT_VERSIONS, cluster: None, agent, credentials, namespace };
        frame::put(&mut hello, REQUEST_KIND, &request, &[]);
        raw.writer.send(&mut hello).await?;
        match raw.next().await? {
            Reply::Welcome { cluster: Some(_), .. } => Ok(Ok(raw)),
            Reply::Rejected { error_code, .. } => Ok(Err(error_code)),
            other => Err(io::Error::other(format!("unexpected handshake reply from {server}: {other:?}"))),
        }
    }

    /// Returns the next reply. Cancel safe.
    pub async fn next(&mut self) -> io::Result<Reply> {
        self.next_with_content().await.map(|(reply, _)| reply)
    }

    /// Like [`Self::next`], and also returns the contents that follow the reply.
    pub async fn next_with_content(&mut self) -> io::Result<(Reply, Bytes)> {
        let frame = self.reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        if frame.kind != REPLY_KIND {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let (reply, content) = frame::take(&frame.payload).map_err(io::Error::other)?;
        Ok((reply, frame.payload.slice_ref(content)))
    }
}
