//! One socket of the native protocol.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use restante_broker::raft::link::{FrameReader, FrameWriter};
use restante_proto::request::command::Command;
use restante_proto::wire::client::{REPLY_KIND, REQUEST_KIND, Reply, Request};
use restante_proto::wire::frame;
use restante_proto::{CLIENT_MAGIC, CLIENT_VERSIONS, ErrorCode, Name, limits};
use restante_runtime::{self as runtime, Host, Instant};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::history::Connect;
use crate::plan::Plan;

const PING_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) fn request_frame(request: &Request) -> BytesMut {
    let mut bytes = BytesMut::new();
    frame::put(&mut bytes, REQUEST_KIND, request, &[]);
    bytes
}

pub(crate) fn command_frame(command: &Command<'_>, content: &[u8]) -> BytesMut {
    let mut bytes = BytesMut::new();
    command.put(&mut bytes, content);
    bytes
}

/// A socket that has completed the handshake, and is read only on demand.
pub(crate) struct Frames {
    pub server: Name,
    pub writer: FrameWriter,
    reader: FrameReader,
}

impl Frames {
    /// Logs in at a server that has a leader. The inner error is the server's rejection.
    pub async fn open(host: &Host, plan: &Plan, address: &str, login: &Connect) -> io::Result<Result<Self, ErrorCode>> {
        let connection = runtime::timeout(plan.connect_time(), host.network.connect(address)).await??;
        let mut reader = FrameReader::new(connection.reader, limits::PEER_FRAME_BYTES_MAX);
        let mut writer = FrameWriter::new(connection.writer);
        let mut bytes = BytesMut::from(&CLIENT_MAGIC[..]);
        let Connect { credentials, namespace, .. } = login.clone();
        let agent = "sim-native".to_owned();
        bytes.unsplit(request_frame(&Request::Hello {
            versions: CLIENT_VERSIONS,
            cluster: None,
            agent,
            credentials,
            namespace,
        }));
        writer.send(&mut bytes).await?;
        match read(&mut reader, drop).await?.0 {
            Reply::Welcome { cluster: Some(_), server, .. } => Ok(Ok(Self { server, writer, reader })),
            Reply::Rejected { error_code, .. } => Ok(Err(error_code)),
            _ => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    }

    /// Reads the next reply.
    pub async fn next(&mut self) -> io::Result<Reply> {
        Ok(read(&mut self.reader, drop).await?.0)
    }
}

async fn read(reader: &mut FrameReader, on_partial: impl Fn(usize)) -> io::Result<(Reply, Bytes)> {
    let frame = reader.next_reporting(on_partial).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    assert_eq!(frame.kind, REPLY_KIND, "a server sends only replies");
    let (reply, content) = frame::decode(&frame.payload).expect("a server's reply can be decoded");
    Ok((reply, frame.payload.slice_ref(content)))
}

/// A socket that concurrent calls share. It closes when it is dropped, or when its server is silent or ends it.
pub(super) struct Socket {
    pub server: Name,
    /// `None` once the socket is closed.
    channels: Mutex<Option<Channels>>,
}

struct Channels {
    output: UnboundedSender<BytesMut>,
    listeners: Vec<UnboundedSender<(Reply, Bytes)>>,
}

/// All replies that a socket receives from some point on.
pub(super) struct Replies {
    pub socket: Arc<Socket>,
    receiver: UnboundedReceiver<(Reply, Bytes)>,
}

impl Replies {
    /// The next reply with its contents, or `None` if the socket is closed. Cancel safe.
    pub async fn next(&mut self) -> Option<(Reply, Bytes)> {
        self.receiver.recv().await
    }
}

impl Socket {
    pub fn start(Frames { server, writer, reader }: Frames, plan: &Plan) -> Arc<Self> {
        let silence = PING_INTERVAL + plan.round_trip();
        let stall = PING_INTERVAL + plan.stall_time();
        let (output, frames) = unbounded_channel();
        let socket = Arc::new(Self { server, channels: Mutex::new(Some(Channels { output, listeners: Vec::new() })) });
        let weak = Arc::downgrade(&socket);
        runtime::spawn(async move {
            let progress = Progress(Mutex::new(runtime::now()));
            tokio::select! {
                biased;
                _ = write_frames(writer, frames, &progress) => {}
                _ = read_replies(reader, &weak, silence, &progress) => {}
                () = progress.stalled(stall) => {}
            }
            weak.upgrade().inspect(|socket| socket.close());
        });
        socket
    }

    pub fn is_open(&self) -> bool {
        self.channels.lock().is_some()
    }

    /// Closes the socket once the queued frames are written.
    pub fn close(&self) {
        self.channels.lock().take();
    }

    /// Queues frames, and returns the replies from now on.
    pub fn send(self: &Arc<Self>, frames: BytesMut) -> Replies {
        let (listener, receiver) = unbounded_channel();
        if let Some(channels) = &mut *self.channels.lock() {
            let _ = channels.output.send(frames);
            channels.listeners.push(listener);
        }
        Replies { socket: self.clone(), receiver }
    }
}

/// The last time that the connection made progress: bytes arrived from the server, or a partial write completed.
///
/// An answer may wait behind a whole burst. Like the client library, this client does not wait that long for a server
/// whose connection carries nothing.
struct Progress(Mutex<Instant>);

impl Progress {
    fn record(&self) {
        *self.0.lock() = runtime::now();
    }

    /// Waits until there has been no progress for `limit`.
    async fn stalled(&self, limit: Duration) {
        let left = || (*self.0.lock() + limit).saturating_duration_since(runtime::now());
        while !left().is_zero() {
            runtime::sleep(left()).await;
        }
    }
}

async fn write(writer: &mut FrameWriter, mut bytes: BytesMut, progress: &Progress) -> Option<()> {
    while writer.stream.write_buf(&mut bytes).await.ok()? > 0 && !bytes.is_empty() {
        progress.record();
    }
    writer.drain(&mut bytes).await.ok()
}

async fn write_frames(
    mut writer: FrameWriter,
    mut frames: UnboundedReceiver<BytesMut>,
    progress: &Progress,
) -> Option<()> {
    loop {
        let mut ping = std::pin::pin!(runtime::sleep(PING_INTERVAL));
        while let Some(bytes) = tokio::select! { biased; () = &mut ping => None, bytes = frames.recv() => Some(bytes?) }
        {
            write(&mut writer, bytes, progress).await?;
        }
        writer.send(&mut request_frame(&Request::Ping(1))).await.ok()?;
    }
}

/// Passes on replies until none has answered the client for `silence`.
async fn read_replies(
    mut reader: FrameReader,
    socket: &Weak<Socket>,
    silence: Duration,
    progress: &Progress,
) -> Option<()> {
    use Reply::{Acked, ConsumerDetached, Deliver, DeliveryReceipt, Leased, LeasesExpired, Withdrawn};
    let mut deadline = runtime::now() + silence;
    loop {
        let left = deadline.saturating_duration_since(runtime::now());
        let next = runtime::timeout(left, read(&mut reader, |_| progress.record())).await.ok()?.ok()?;
        progress.record();
        // A server pushes these even if it receives nothing.
        let is_pushed = matches!(next.0, Deliver { .. } | Withdrawn { .. } | Acked { .. } | DeliveryReceipt { .. })
            || matches!(next.0, Leased { .. } | LeasesExpired { .. } | ConsumerDetached(_));
        if !is_pushed {
            deadline = runtime::now() + silence;
        }
        socket.upgrade()?.channels.lock().as_mut()?.listeners.retain(|listener| listener.send(next.clone()).is_ok());
        if let Reply::Redirect { .. } | Reply::Rejected { request_id: None, .. } = next.0 {
            return None;
        }
    }
}
