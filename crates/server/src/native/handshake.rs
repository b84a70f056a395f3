//! Reads a client's hello and decides how to serve it.

use std::io;
use std::time::Duration;

use restante_broker::Broker;
use restante_broker::raft::link::{FrameReader, FrameWriter, decode_payload};
use restante_proto as proto;
use restante_proto::client::{REPLY_KIND, REQUEST_KIND, Reply, Request};
use restante_proto::{ErrorCode, limits};
use restante_runtime as runtime;

use crate::native::reader::read_frames;
use crate::native::timeouts::{IDLE_TIMEOUT, WRITE_TIMEOUT};
use crate::native::writer::write_events;

const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The index of [`Request::Hello`] on the wire.
const HELLO_VARIANT: u32 = 0;

/// Serves one client until it disconnects or is redirected.
pub(crate) async fn serve_client(broker: &Broker, mut reader: FrameReader, mut writer: FrameWriter) -> io::Result<()> {
    let cluster = match hello(&mut reader).await? {
        None => return Ok(()),
        Some(Hello::Invalid(error_code)) => return reject(&mut writer, error_code).await,
        Some(Hello::Client { cluster, agent }) => {
            tracing::debug!(agent, "client connected");
            cluster
        }
    };
    let pipeline = match broker.open_pipeline(cluster) {
        Ok(pipeline) => pipeline,
        Err(error_code @ ErrorCode::WrongCluster { .. }) => return reject(&mut writer, error_code).await,
        Err(reason) => return serve_status_only(broker, reader, writer, reason).await,
    };
    let ended = tokio::select! {
        biased;
        ended = write_events(&pipeline, writer) => ended,
        ended = read_frames(broker, &pipeline, reader) => ended.inspect(|()| pipeline.closed_by_client()),
    };
    if ended.as_ref().is_err_and(is_closed_by_peer) {
        pipeline.closed_by_client();
    }
    ended
}

fn is_closed_by_peer(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof)
}

async fn reject(writer: &mut FrameWriter, error_code: ErrorCode) -> io::Result<()> {
    writer.put(REPLY_KIND, &Reply::Rejected { request_id: None, error_code }).await
}

/// Answers status requests and pings, and redirects on anything else. The status explains why the server is
/// unavailable.
async fn serve_status_only(
    broker: &Broker,
    mut reader: FrameReader,
    mut writer: FrameWriter,
    reason: ErrorCode,
) -> io::Result<()> {
    writer.put(REPLY_KIND, &broker.welcome()).await?;
    loop {
        let Ok(frame) = runtime::timeout(IDLE_TIMEOUT, reader.next()).await else { return Ok(()) };
        let Some(frame) = frame? else { return Ok(()) };
        let request = (frame.kind == REQUEST_KIND).then(|| decode_payload::<Request>(&frame.payload)).transpose()?;
        let reply = match request {
            Some(Request::Status { request_id, detail }) => {
                Reply::Status { request_id, status: Box::new(broker.status_with(detail).await) }
            }
            Some(Request::Ping(sequence)) => Reply::Pong(sequence),
            Some(Request::Flush) => continue,
            Some(Request::Goodbye) => return Ok(()),
            _ => return writer.put(REPLY_KIND, &Reply::Redirect { reason }).await,
        };
        // Disconnect a client that sends requests but never reads.
        runtime::timeout(WRITE_TIMEOUT, writer.put(REPLY_KIND, &reply)).await??;
    }
}

enum Hello {
    Client { cluster: Option<proto::ClusterId>, agent: String },
    Invalid(ErrorCode),
}

async fn hello(reader: &mut FrameReader) -> io::Result<Option<Hello>> {
    // Allow only a small frame before the client has identified itself.
    reader.set_max(limits::COMMAND_HEADER_BYTES_MAX);
    let Ok(first) = runtime::timeout(HELLO_TIMEOUT, reader.next()).await else { return Ok(None) };
    let Some(frame) = first? else { return Ok(None) };
    reader.set_max(limits::CLIENT_FRAME_BYTES_MAX);
    // Check the versions first, because the rest may have a layout that this build does not know.
    let supported = proto::CLIENT_VERSIONS;
    if let (REQUEST_KIND, Ok((HELLO_VARIANT, requested))) = (frame.kind, decode_payload(&frame.payload))
        && supported.negotiate(requested).is_none()
    {
        return Ok(Some(Hello::Invalid(ErrorCode::Version { supported, requested })));
    }
    Ok(Some(match (frame.kind, decode_payload::<Request>(&frame.payload)) {
        (REQUEST_KIND, Ok(Request::Hello { cluster, agent, .. })) => Hello::Client { cluster, agent },
        _ => Hello::Invalid(ErrorCode::Malformed("the first frame must be a hello".to_owned())),
    }))
}
