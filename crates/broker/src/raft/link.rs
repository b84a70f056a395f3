//! One connection, as frames.

use std::io;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use restante_proto::frame::{self, Frame};
use restante_proto::limits;
use restante_proto::{self as proto, Name, peer};
use restante_runtime as runtime;
use restante_runtime::{Connection, Network};

/// Room for what is read at first.
const BUFFER_BYTES: usize = 16 << 10;
/// What a larger frame took does not stay: a connection may be quiet for long, and there are many.
const STAYS_BYTES: usize = 64 << 10;

/// The receiving half. [`FrameReader::next`] may be dropped half-way without losing a byte.
pub struct FrameReader {
    reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    buffer: BytesMut,
    /// There was a larger frame than [`STAYS_BYTES`] in it.
    is_large: bool,
    max: usize,
}

impl FrameReader {
    /// Frames of at most `max` bytes out of `reader`.
    pub fn new(reader: Box<dyn AsyncRead + Send + Sync + Unpin>, max: usize) -> Self {
        Self { reader, buffer: BytesMut::with_capacity(BUFFER_BYTES), is_large: false, max }
    }

    /// A frame that is here already.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] for a length that is out of bounds.
    pub fn buffered(&mut self) -> io::Result<Option<Frame>> {
        let frame = frame::split(&mut self.buffer, self.max);
        let frame = frame.map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
        self.is_large |= frame.as_ref().is_some_and(|frame| frame.payload.len() > STAYS_BYTES);
        Ok(frame)
    }

    /// The next frame; `None` when the other end closed between frames.
    ///
    /// # Errors
    /// The connection's; [`io::ErrorKind::UnexpectedEof`] if it ends within a frame.
    pub async fn next(&mut self) -> io::Result<Option<Frame>> {
        loop {
            if let Some(frame) = self.buffered()? {
                return Ok(Some(frame));
            }
            if !self.more(usize::MAX).await? {
                return Ok(None);
            }
        }
    }

    /// Reads what comes next, at most so many bytes; false when the other end closed between frames.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub async fn more(&mut self, most: usize) -> io::Result<bool> {
        if self.buffer.is_empty() && std::mem::take(&mut self.is_large) {
            self.buffer = BytesMut::with_capacity(BUFFER_BYTES);
        }
        if self.buffer.capacity() - self.buffer.len() < 4 << 10 {
            self.buffer.reserve(64 << 10);
        }
        let read = self.reader.read_buf(&mut BufMut::limit(&mut self.buffer, most)).await?;
        if read == 0 && !self.buffer.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(read > 0)
    }

    /// Bytes of the whole frame that is on its way, as it says itself; 0 as long as that has not come.
    pub fn announced(&self) -> usize {
        self.buffer.first_chunk::<4>().map_or(0, |length| 4 + u32::from_le_bytes(*length) as usize)
    }

    /// Bytes that are here of a frame that is on its way.
    pub fn begun(&self) -> usize {
        self.buffer.len()
    }

    /// The next `N` bytes, outside any frame.
    ///
    /// # Errors
    /// The connection's.
    pub async fn magic<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        while self.buffer.len() < N {
            if self.reader.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let mut magic = [0; N];
        magic.copy_from_slice(&self.buffer.split_to(N));
        Ok(magic)
    }

    /// The reader, and what it brought that is not in any frame yet.
    pub fn into_parts(self) -> (Box<dyn AsyncRead + Send + Sync + Unpin>, BytesMut) {
        (self.reader, self.buffer)
    }

    /// Allows frames of another size from now on.
    pub fn set_max(&mut self, max: usize) {
        self.max = max;
    }
}

/// Bodies of so many bytes together are copied behind their head: that is cheaper than a second write.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// The least that a connection between servers is taken to carry, in bytes a second: what was sent may take so long longer
/// than a small question to be answered, since the system takes much of it at once and sends it in its time.
const LEAST_RATE: u64 = 512 << 10;

/// How much longer an answer may take that comes behind so many bytes.
pub fn transit(bytes: u64) -> Duration {
    Duration::from_millis(bytes.saturating_mul(1000) / LEAST_RATE)
}

/// The sending half.
pub struct FrameWriter(pub Box<dyn AsyncWrite + Send + Sync + Unpin>);

impl FrameWriter {
    /// Sends all of `buffer` and empties it.
    ///
    /// # Errors
    /// The connection's.
    pub async fn send(&mut self, buffer: &mut BytesMut) -> io::Result<()> {
        self.0.write_all(buffer).await?;
        buffer.clear();
        self.0.flush().await
    }

    /// Sends what the connection takes of `buffer` at once, and leaves the rest in it. That it has failed shows later.
    pub fn send_some(&mut self, buffer: &mut BytesMut) {
        let _ = futures::FutureExt::now_or_never(self.0.write_buf(buffer));
    }

    /// Sends all of `buffer` and empties it, however long that takes, as long as the other end takes something of it.
    ///
    /// # Errors
    /// The connection's; [`io::ErrorKind::TimedOut`] if nothing was taken for so long.
    pub async fn send_while_read(&mut self, buffer: &mut BytesMut, patience: Duration) -> io::Result<()> {
        self.write_while_read(&mut &buffer[..], patience).await?;
        buffer.clear();
        self.0.flush().await
    }

    /// Sends all of `buffer` and `bodies` behind it, and empties `buffer`, however long that takes, as long as the other end
    /// takes something of it. Large bodies are not copied.
    ///
    /// # Errors
    /// As [`Self::send_while_read`].
    pub async fn send_with(&mut self, buffer: &mut BytesMut, bodies: &[Bytes], patience: Duration) -> io::Result<()> {
        let bytes: usize = bodies.iter().map(Bytes::len).sum();
        if bytes <= COPIED_BYTES_MAX {
            bodies.iter().for_each(|body| buffer.extend_from_slice(body));
            return self.send_while_read(buffer, patience).await;
        }
        for body in bodies {
            // The first one goes with the head, which is small.
            self.write_while_read(&mut buffer.split().chain(body.clone()), patience).await?;
        }
        self.0.flush().await
    }

    async fn write_while_read(&mut self, bytes: &mut impl Buf, patience: Duration) -> io::Result<()> {
        while bytes.has_remaining() {
            match runtime::timeout(patience, self.0.write_buf(bytes)).await {
                Ok(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => drop(written?),
                Err(_) => return Err(io::Error::new(io::ErrorKind::TimedOut, "the other end does not read")),
            }
        }
        Ok(())
    }

    /// Sends one frame.
    ///
    /// # Errors
    /// The connection's.
    pub async fn put<H: serde::Serialize>(&mut self, kind: u8, header: &H) -> io::Result<()> {
        let mut buffer = BytesMut::new();
        frame::put(&mut buffer, kind, header, &[]);
        self.send(&mut buffer).await
    }
}

/// A connection to another server, past its hello.
pub struct Link {
    /// The receiving half.
    pub reader: FrameReader,
    /// The sending half.
    pub writer: FrameWriter,
    /// How long it took to open: two round trips, about. Nothing at the end that accepted it.
    pub opened_in: Duration,
}

/// Why there is no [`Link`].
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The connection failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The other server refused.
    #[error("{server} refuses: {refusal}")]
    Refused {
        /// Who refused.
        server: Name,
        /// Why.
        refusal: peer::PeerRefusal,
    },
    /// The other end speaks no protocol of ours.
    #[error("{0}")]
    Protocol(String),
}

impl Link {
    /// Opens a connection to `server` at `address` and says `hello`. The caller sets the deadline.
    ///
    /// # Errors
    /// [`LinkError`].
    pub async fn open(
        network: &dyn Network,
        server: &Name,
        address: &str,
        hello: &peer::Hello,
    ) -> Result<Self, LinkError> {
        let Connection { reader, writer, .. } = network.connect(address).await?;
        let mut link = Self {
            reader: FrameReader::new(reader, limits::PEER_FRAME_BYTES_MAX),
            writer: FrameWriter(writer),
            opened_in: Duration::ZERO,
        };
        let mut buffer = BytesMut::from(&proto::PEER_MAGIC[..]);
        frame::put(&mut buffer, peer::HELLO, hello, &[]);
        link.writer.send(&mut buffer).await?;
        match link.reader.next().await? {
            Some(Frame { kind: peer::HELLO_REPLY, payload }) => match take(&payload)? {
                peer::HelloReply::Welcome => Ok(link),
                peer::HelloReply::Refused(refusal) => Err(LinkError::Refused { server: server.clone(), refusal }),
            },
            Some(other) => {
                Err(LinkError::Protocol(format!("{server} answered a hello with a frame of kind {}", other.kind)))
            }
            None => Err(LinkError::Io(io::ErrorKind::UnexpectedEof.into())),
        }
    }

    /// Sends one frame and waits for the answer.
    ///
    /// # Errors
    /// The connection's; [`io::ErrorKind::ConnectionAborted`] with a text if the other server cannot serve it now.
    pub async fn ask<Q: serde::Serialize, A: serde::de::DeserializeOwned>(
        &mut self,
        kind: u8,
        question: &Q,
        answer_kind: u8,
    ) -> io::Result<A> {
        self.writer.put(kind, question).await?;
        self.answer(answer_kind).await
    }

    /// Waits for an answer of `kind`.
    ///
    /// # Errors
    /// As [`Link::ask`].
    pub async fn answer<A: serde::de::DeserializeOwned>(&mut self, kind: u8) -> io::Result<A> {
        match self.reader.next().await? {
            Some(frame) if frame.kind == kind => take(&frame.payload),
            Some(frame) if frame.kind == peer::UNAVAILABLE => {
                let text: String = take(&frame.payload)?;
                Err(io::Error::new(io::ErrorKind::ConnectionAborted, text))
            }
            Some(frame) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, format!("a frame of kind {} is not {kind}", frame.kind)))
            }
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

/// Decodes a payload that has no body.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`].
pub fn take<T: serde::de::DeserializeOwned>(payload: &[u8]) -> io::Result<T> {
    frame::take::<T>(payload).map(|(value, _)| value).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_has_come_of_a_frame_stays_when_nobody_waits_for_the_rest() {
        let (near, mut far) = tokio::io::duplex(1 << 10);
        let mut reader = FrameReader::new(Box::new(near), 1 << 10);
        far.write_all(&[3, 0, 0, 0, 7, 1]).await.unwrap();
        assert!(futures::FutureExt::now_or_never(reader.next()).is_none());
        assert_eq!((reader.begun(), reader.announced()), (6, 7));
        far.write_all(&[2]).await.unwrap();
        let frame = reader.next().await.unwrap().unwrap();
        assert_eq!((frame.kind, &frame.payload[..], reader.begun()), (7, &[1, 2][..], 0));
    }

    #[tokio::test]
    async fn no_more_is_read_than_was_asked_for() {
        let (near, mut far) = tokio::io::duplex(1 << 10);
        let mut reader = FrameReader::new(Box::new(near), 1 << 10);
        far.write_all(&[2, 0, 0, 0, 7, 1, 2, 0, 0, 0, 7, 2]).await.unwrap();
        drop(far);
        assert!(reader.more(4).await.unwrap());
        assert_eq!((reader.begun(), reader.announced()), (4, 6));
        assert!(reader.more(2).await.unwrap());
        assert_eq!(reader.buffered().unwrap().map(|frame| frame.payload), Some(Bytes::from_static(&[1])));
        assert_eq!((reader.begun(), reader.announced()), (0, 0));
        assert!(reader.next().await.unwrap().is_some());
        assert!(!reader.more(4).await.unwrap());
    }

    #[tokio::test]
    async fn what_is_not_taken_at_once_holds_up_nobody() {
        let (near, mut far) = tokio::io::duplex(3);
        let (mut writer, mut buffer) = (FrameWriter(Box::new(near)), BytesMut::from(&b"hello"[..]));
        for _ in 0..2 {
            writer.send_some(&mut buffer);
            assert_eq!(&buffer[..], b"lo");
        }
        far.read_exact(&mut [0; 3]).await.unwrap();
        writer.send_some(&mut buffer);
        assert!(buffer.is_empty());
    }

    #[tokio::test]
    async fn bodies_arrive_behind_their_head_whether_they_are_copied_or_not() {
        for sizes in [vec![], vec![0, 5, 9], vec![COPIED_BYTES_MAX + 1], vec![0, COPIED_BYTES_MAX, 0, 70_000]] {
            let bodies: Vec<Bytes> = (1u8..).zip(&sizes).map(|(byte, size)| vec![byte; *size].into()).collect();
            let expected = [&b"head"[..], &bodies.concat()].concat();
            let (near, mut far) = tokio::io::duplex(1 << 20);
            let mut writer = FrameWriter(Box::new(near));
            let mut head = BytesMut::from(&b"head"[..]);
            writer.send_with(&mut head, &bodies, Duration::from_secs(60)).await.unwrap();
            assert!(head.is_empty(), "{sizes:?}");
            drop(writer);
            let mut sent = Vec::new();
            far.read_to_end(&mut sent).await.unwrap();
            assert!(sent == expected, "{sizes:?}: {} bytes for {}", sent.len(), expected.len());
        }
    }
}
