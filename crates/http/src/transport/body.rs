//! Response bodies.
//!
//! hyper copies the data it is given and keeps that buffer for the life of the connection. Handing it small chunks
//! keeps the buffer small, so a large response exists in memory only once.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{BoxStream, Stream};
use hyper::body::{Frame, SizeHint};
use restante_broker::Caller;
use restante_proto::ConsumerId;
use restante_proto::limits::{HTTP_CHUNK_BYTES, HTTP_SMALL_BYTES};

use super::budget::BufferPermit;

/// The first bytes of every HTTP/1 response.
const STATUS_LINE_PREFIX: &[u8] = b"HTTP/1.";

/// A response body, either complete or streamed.
pub(crate) struct ResponseBody {
    /// Data not yet handed to hyper.
    rest: Bytes,
    /// The source of further data, if the body is streamed.
    stream: Option<BoxStream<'static, io::Result<Bytes>>>,
    /// Counts the body against the server's buffer budget until it is dropped.
    _permit: BufferPermit,
    /// Called when hyper takes the last chunk of a complete body.
    on_written: Option<Box<dyn FnOnce() + Send>>,
}

impl ResponseBody {
    /// A complete body.
    pub fn complete(rest: Bytes) -> Self {
        Self { rest, stream: None, _permit: None, on_written: None }
    }

    /// A streamed body.
    pub fn stream(stream: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Self {
        Self { rest: Bytes::new(), stream: Some(stream.boxed()), _permit: None, on_written: None }
    }

    /// Holds `permit` until the body has been written, which is up to the client.
    pub fn with_permit(self, permit: BufferPermit) -> Self {
        if let Some(permit) = &permit {
            permit.unpin();
        }
        Self { _permit: permit, ..self }
    }

    /// If the body is large, renews the leases of `consumer` until it has arrived. See [`restante_broker::Transfer::written`].
    pub fn with_leases(mut self, caller: &Caller, consumer: ConsumerId, expiries: u32) -> Self {
        let bytes = self.rest.len();
        if bytes > HTTP_SMALL_BYTES {
            let transfer = caller.start_transfer(&[consumer]);
            self.on_written = Some(Box::new(move || transfer.finish(bytes, expiries)));
        }
        self
    }
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        while this.rest.is_empty() {
            let Some(stream) = &mut this.stream else { return Poll::Ready(None) };
            match ready!(stream.poll_next_unpin(cx)) {
                Some(bytes) => this.rest = bytes?,
                None => this.stream = None,
            }
        }
        let chunk = next_chunk(&mut this.rest);
        if let Some(on_written) = this.on_written.take_if(|_| this.rest.is_empty()) {
            on_written();
        }
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.stream.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match self.stream {
            None => SizeHint::with_exact(self.rest.len() as u64),
            Some(_) => SizeHint::new(),
        }
    }
}

/// Splits off the next chunk. The remainder never starts with a status line: `io` recognises hyper's own errors by that
/// prefix, and must not mistake a payload for one.
fn next_chunk(rest: &mut Bytes) -> Bytes {
    let length = rest.len().min(HTTP_CHUNK_BYTES);
    let is_response = rest[length..].starts_with(STATUS_LINE_PREFIX);
    rest.split_to(length - usize::from(is_response))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use http_body_util::BodyExt as _;
    use hyper::body::Body as _;

    use super::*;

    /// Collects the chunks that are ready.
    fn chunks(body: &mut ResponseBody) -> Vec<Bytes> {
        let next = || body.frame().now_or_never().flatten().map(|frame| frame.unwrap().into_data().unwrap());
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn body_is_chunked_and_no_chunk_starts_with_a_status_line() {
        let mut text = vec![b'x'; 3 * HTTP_CHUNK_BYTES];
        text[HTTP_CHUNK_BYTES..][..STATUS_LINE_PREFIX.len()].copy_from_slice(STATUS_LINE_PREFIX);
        let mut body = ResponseBody::complete(text.clone().into());
        assert_eq!(body.size_hint().exact(), Some(text.len() as u64));
        let found = chunks(&mut body);
        assert!(body.is_end_stream());
        let lengths: Vec<usize> = found.iter().map(Bytes::len).collect();
        assert_eq!(lengths, [HTTP_CHUNK_BYTES - 1, HTTP_CHUNK_BYTES, HTTP_CHUNK_BYTES, 1]);
        assert_eq!(found.iter().flat_map(|piece| piece.to_vec()).collect::<Vec<_>>(), text);
        assert!(ResponseBody::complete(Bytes::new()).is_end_stream());
    }

    #[test]
    fn streamed_body_ends_with_its_source() {
        let texts = ["one", "", "two"].map(|text| Ok(Bytes::from_static(text.as_bytes())));
        let mut body = ResponseBody::stream(futures::stream::iter(texts));
        assert_eq!((body.is_end_stream(), body.size_hint().exact()), (false, None));
        assert_eq!(chunks(&mut body), ["one", "two"]);
        assert!(body.is_end_stream());
    }
}
