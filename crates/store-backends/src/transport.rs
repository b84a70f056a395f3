//! An HTTP client whose requests time out when they make no progress, however long they take in all.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, StreamBody};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
    ReqwestConnector,
};
use object_store::{ClientOptions, PutPayload};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// An upload makes progress whenever the socket has accepted this many bytes.
const CHUNK_BYTES: usize = 16 << 10;
/// Sockets and proxies buffer megabytes, whose progress the sender cannot see. So the timeout of an upload is extended by
/// its own length for each this many bytes.
const BUFFERED_BYTES_PER_TIMEOUT: f64 = (2 << 20) as f64;
/// Uploads of this size have their own timeout, which the quick success of small requests does not shorten.
const LARGE_BYTES: usize = 256 << 10;
/// A timeout that has expired doubles, up to these factors for small and for large requests.
const GROWTH_MAX: [u32; 2] = [4, 16];

/// Builds clients that allow this much time without progress.
#[derive(Debug)]
pub(crate) struct Connector(pub Duration);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let inner = ReqwestConnector::default().connect(&options.clone().with_timeout_disabled())?;
        Ok(HttpClient::new(Transport { inner, timeout: self.0, growth: [1, 1].map(|it| Arc::new(AtomicU32::new(it))) }))
    }
}

/// Hands out an existing client, with its open connections.
#[derive(Debug)]
pub(crate) struct Shared(pub HttpClient);

impl HttpConnector for Shared {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}

#[derive(Debug)]
struct Transport {
    inner: HttpClient,
    timeout: Duration,
    growth: [Arc<AtomicU32>; 2],
}

/// A part of a request's body. hyper drops it once it is written, which is the only sign of progress that it gives.
struct Chunk(Bytes, Arc<Notify>);

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.1.notify_one();
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let bytes = request.body().content_length();
        let progress = Arc::new(Notify::new());
        if request.body().as_bytes().is_none() {
            let body = request.body_mut().collect().await?.to_bytes();
            let chunks = body.chunks(CHUNK_BYTES).map(|chunk| Chunk(body.slice_ref(chunk), progress.clone()));
            *request.body_mut() = chunks.map(Bytes::from_owner).collect::<PutPayload>().into();
        }
        let class = usize::from(bytes >= LARGE_BYTES);
        let growth = self.growth[class].clone();
        let started = Instant::now();
        let factor = growth.load(Ordering::Relaxed);
        let limit = self.timeout.mul_f64(1.0 + bytes as f64 / BUFFERED_BYTES_PER_TIMEOUT) * factor;
        let stalled = move || {
            growth.store((factor * 2).min(GROWTH_MAX[class]), Ordering::Relaxed);
            let text = format!("the transfer made no progress for {limit:.0?}");
            HttpError::new(HttpErrorKind::Timeout, io::Error::new(io::ErrorKind::TimedOut, text))
        };
        let mut sending = pin!(self.inner.execute(request));
        let response = loop {
            tokio::select! {
                biased;
                response = &mut sending => break response?,
                () = progress.notified() => {}
                () = sleep(limit) => return Err(stalled()),
            }
        };
        if factor > 1 && started.elapsed() < limit / 4 {
            self.growth[class].store(factor / 2, Ordering::Relaxed);
        }
        Ok(response.map(|body| {
            let frames = futures::stream::try_unfold((body, stalled), move |(mut body, stalled)| async move {
                let frame = timeout(limit, body.frame()).await.map_err(|_| stalled())?.transpose()?;
                Ok(frame.map(|frame| (frame, (body, stalled))))
            });
            HttpResponseBody::new(StreamBody::new(futures::StreamExt::fuse(frames)))
        }))
    }
}
