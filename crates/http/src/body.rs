//! The body of an answer. hyper copies what it is handed, and keeps the room that it needed for that as long as the connection
//! lasts: so it is handed little at a time, and the answer exists once.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{BoxStream, Stream};
use hyper::body::{Frame, SizeHint};

use super::intake::Room;
use restante_proto::limits::HTTP_PIECE_BYTES;

/// How answers begin.
const BEGINNING: &[u8] = b"HTTP/1.";

/// What comes behind the head of an answer: all at once, or as it happens.
pub(super) struct Body {
    /// What is there and was not handed over yet.
    rest: Bytes,
    /// What comes behind that.
    feed: Option<BoxStream<'static, Bytes>>,
    /// Until it is handed over it takes that room.
    _room: Room,
}

impl Body {
    /// These bytes.
    pub fn whole(rest: Bytes) -> Self {
        Self { rest, feed: None, _room: None }
    }

    /// What comes, as it does.
    pub fn feed(feed: impl Stream<Item = Bytes> + Send + 'static) -> Self {
        Self { rest: Bytes::new(), feed: Some(feed.boxed()), _room: None }
    }

    /// It takes that room.
    pub fn hold(&mut self, room: Room) {
        self._room = room;
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = self.get_mut();
        while this.rest.is_empty() {
            let Some(feed) = &mut this.feed else { return Poll::Ready(None) };
            match ready!(feed.poll_next_unpin(task)) {
                Some(bytes) => this.rest = bytes,
                None => this.feed = None,
            }
        }
        Poll::Ready(Some(Ok(Frame::data(piece(&mut this.rest)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.feed.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match self.feed {
            None => SizeHint::with_exact(self.rest.len() as u64),
            Some(_) => SizeHint::new(),
        }
    }
}

/// The next bytes to be handed over. What is left does not begin as an answer does: `io` tells one by that, and this may be somebody's
/// message.
fn piece(rest: &mut Bytes) -> Bytes {
    let length = rest.len().min(HTTP_PIECE_BYTES);
    let is_answer = rest[length..].starts_with(BEGINNING);
    rest.split_to(length - usize::from(is_answer))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use http_body_util::BodyExt as _;
    use hyper::body::Body as _;

    use super::*;

    /// What is there, as it is handed over.
    fn pieces(body: &mut Body) -> Vec<Bytes> {
        let next = || body.frame().now_or_never().flatten().map(|frame| frame.unwrap().into_data().unwrap());
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn it_comes_in_pieces_and_none_looks_like_another_answer() {
        let mut text = vec![b'x'; 3 * HTTP_PIECE_BYTES];
        text[HTTP_PIECE_BYTES..][..BEGINNING.len()].copy_from_slice(BEGINNING);
        let mut body = Body::whole(text.clone().into());
        assert_eq!(body.size_hint().exact(), Some(text.len() as u64));
        let found = pieces(&mut body);
        assert!(body.is_end_stream());
        let lengths: Vec<usize> = found.iter().map(Bytes::len).collect();
        assert_eq!(lengths, [HTTP_PIECE_BYTES - 1, HTTP_PIECE_BYTES, HTTP_PIECE_BYTES, 1]);
        assert_eq!(found.iter().flat_map(|piece| piece.to_vec()).collect::<Vec<_>>(), text);
        assert!(Body::whole(Bytes::new()).is_end_stream());
    }

    #[test]
    fn a_feed_ends_when_nothing_more_comes() {
        let texts = ["one", "", "two"].map(|text| Bytes::from_static(text.as_bytes()));
        let mut body = Body::feed(futures::stream::iter(texts));
        assert_eq!((body.is_end_stream(), body.size_hint().exact()), (false, None));
        assert_eq!(pieces(&mut body), ["one", "two"]);
        assert!(body.is_end_stream());
    }
}
