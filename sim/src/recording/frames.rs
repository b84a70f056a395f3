//! Reassembles written bytes into frames, and matches each frame to the read that completes it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::BytesMut;
use restante_proto::wire::frame;

use super::{Message, RecordedEvent};
use crate::history::Label;
use crate::scenario::{FrameDecoder, FrameSummary, Traffic};

/// A length above this means that the connection does not carry frames.
const FRAME_BYTES_MAX: usize = 64 << 20;
/// Maximum length of the first line shown for unframed data.
const LINE_BYTES_MAX: usize = 120;

/// The state of every connection, by label.
#[derive(Debug, Default)]
pub(super) struct Connections(BTreeMap<Arc<str>, Connection>);

#[derive(Debug, Default)]
struct Connection {
    /// Bytes written by the host that opened the connection.
    outbound: Direction,
    inbound: Direction,
    framing: Framing,
}

/// Whether a connection carries frames or raw data such as HTTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Framing {
    /// Too few bytes have been written to tell.
    #[default]
    Unknown,
    Frames,
    Raw,
}

#[derive(Debug, Default)]
struct Direction {
    buffer: BytesMut,
    /// Bytes already consumed from `buffer`.
    taken: u64,
    /// The end offset and index of each message that has not been read yet.
    unread: VecDeque<(u64, usize)>,
}

/// Extracts the two host names from a `client:port>server:port` label.
fn hosts_of(connection: &str) -> Option<(&str, &str)> {
    let (one, other) = connection.split_once('>')?;
    Some((one.rsplit_once(':')?.0, other.rsplit_once(':')?.0))
}

impl Connections {
    /// Handles connect and read events, marking messages as read.
    pub(super) fn on_event(&mut self, ordinal: u64, event: &RecordedEvent, messages: &mut [Message]) {
        match &*event.kind {
            // A label repeats only after the ports wrap around, so the old connection can be discarded.
            "net.connected" => drop(self.0.insert(event.subject.clone(), Connection::default())),
            "net.read" => {
                let (Some(offset), Some(bytes)) = (event.field("offset"), event.field("bytes")) else { return };
                let Some(wire) = self.0.get_mut(&event.subject) else { return };
                let Some((opener, _)) = hosts_of(&event.subject) else { return };
                let direction = if *opener == *event.host { &mut wire.inbound } else { &mut wire.outbound };
                while let Some((_, message)) = direction.unread.pop_front_if(|(end, _)| *end <= offset + bytes) {
                    if let Some(message) = messages.get_mut(message) {
                        message.read = Some((event.at, ordinal));
                    }
                }
            }
            _ => {}
        }
    }

    /// Extracts complete messages from the bytes that `from` wrote. `on_message` stores each one and returns its index.
    pub(super) fn on_write(
        &mut self,
        from: &str,
        connection: &Arc<str>,
        bytes: &[u8],
        decoder: &mut dyn FrameDecoder,
        mut on_message: impl FnMut(&str, u64, u64, FrameSummary) -> usize,
    ) {
        let Some((opener, other)) = hosts_of(connection) else { return };
        let is_opener = from == opener;
        let to = if is_opener { other } else { opener };
        let Connection { outbound: out, inbound: back, framing } = self.0.entry(connection.clone()).or_default();
        let direction = if is_opener { out } else { back };
        direction.buffer.extend_from_slice(bytes);
        if *framing == Framing::Unknown && is_opener {
            let Some(first) = direction.buffer.first_chunk::<4>() else { return };
            match decoder.preamble_len(first) {
                Some(skip) => {
                    *framing = Framing::Frames;
                    let _ = direction.buffer.split_to(skip.min(4));
                    direction.taken += skip.min(4) as u64;
                }
                None => *framing = Framing::Raw,
            }
        }
        if *framing == Framing::Frames {
            loop {
                let before = direction.buffer.len();
                match frame::split(&mut direction.buffer, FRAME_BYTES_MAX) {
                    Ok(None) => break,
                    Ok(Some(frame)) => {
                        let taken = (before - direction.buffer.len()) as u64;
                        let summary = decoder.summarize(connection, is_opener, &frame);
                        direction.push_message(taken, |offset, bytes| on_message(to, offset, bytes, summary));
                    }
                    Err(_) => {
                        *framing = Framing::Raw;
                        break;
                    }
                }
            }
        }
        if *framing == Framing::Raw && !direction.buffer.is_empty() {
            let bytes = direction.buffer.split();
            let summary = summarize_raw(&bytes);
            direction.push_message(bytes.len() as u64, |offset, bytes| on_message(to, offset, bytes, summary));
        }
    }
}

impl Direction {
    fn push_message(&mut self, bytes: u64, on_message: impl FnOnce(u64, u64) -> usize) {
        let message = on_message(self.taken, bytes);
        self.taken += bytes;
        self.unread.push_back((self.taken, message));
    }
}

/// Summarizes unframed data, usually HTTP, by its first line and the label in its body.
fn summarize_raw(bytes: &[u8]) -> FrameSummary {
    let line = bytes.split(|byte| matches!(byte, b'\r' | b'\n')).next().unwrap_or_default();
    let text = String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES_MAX)]).into_owned();
    let body = bytes.windows(4).position(|four| four == b"\r\n\r\n").map(|at| &bytes[at + 4..]);
    let sends = body.and_then(Label::of).into_iter().collect();
    FrameSummary { traffic: Traffic::Client, text, sends }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::Recorder;
    use super::*;
    use crate::trace::{Event, TraceSink as _};

    struct Sizes;

    impl FrameDecoder for Sizes {
        fn preamble_len(&self, first: &[u8; 4]) -> Option<usize> {
            (first == b"RSTC").then_some(4)
        }
        fn summarize(&mut self, _: &str, opener: bool, frame: &frame::Frame) -> FrameSummary {
            FrameSummary::new(Traffic::Other, format!("{opener} {}", frame.payload.len()))
        }
    }

    const LABEL: &str = "client1:49153>a:8080";

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn frames(bytes: &mut Vec<u8>, lengths: &[u32]) {
        for length in lengths {
            bytes.extend((length + 1).to_le_bytes());
            bytes.extend(vec![7; *length as usize + 1]);
        }
    }

    fn write(recorder: &Recorder, ms: u64, host: &str, offset: u64, bytes: &[u8]) {
        recorder.write(at(ms), host, LABEL, bytes);
        let fields = [("offset", offset), ("bytes", bytes.len() as u64)];
        recorder.add(at(ms), host, &Event::new("net.write", LABEL, &fields));
    }

    fn read(recorder: &Recorder, ms: u64, host: &str, offset: u64, bytes: u64) {
        let fields = [("offset", offset), ("bytes", bytes)];
        recorder.add(at(ms), host, &Event::new("net.read", LABEL, &fields));
    }

    #[test]
    fn message_is_timed_by_its_last_byte() {
        let recorder = Recorder::new(Box::new(Sizes));
        recorder.add(at(0), "client1", &Event::new("net.connected", LABEL, &[]));
        let mut bytes = b"RSTC".to_vec();
        frames(&mut bytes, &[10, 20, 30]);
        let ends = [4 + 15, 4 + 15 + 25, 4 + 15 + 25 + 35];
        assert_eq!(bytes.len(), ends[2]);
        // The second frame is split over two writes, and the third is never read.
        write(&recorder, 1, "client1", 0, &bytes[..30]);
        write(&recorder, 2, "client1", 30, &bytes[30..]);
        read(&recorder, 5, "a", 0, ends[0] as u64 + 1);
        let mut answer = Vec::new();
        frames(&mut answer, &[1]);
        write(&recorder, 6, "a", 0, &answer);
        read(&recorder, 7, "a", ends[0] as u64 + 1, 24);
        read(&recorder, 9, "client1", 0, 6);
        let seen: Vec<_> = recorder
            .take()
            .messages
            .iter()
            .map(|m| (m.from.to_string(), m.to.to_string(), m.summary.text.clone(), m.sent, m.written, m.read))
            .collect();
        let row = |from: &str, to: &str, text: &str, sent, written, read: Option<(u64, u64)>| {
            (from.into(), to.into(), text.to_owned(), at(sent), written, read.map(|(ms, ordinal)| (at(ms), ordinal)))
        };
        assert_eq!(
            seen,
            [
                row("client1", "a", "true 10", 1, 2, Some((5, 4))),
                row("client1", "a", "true 20", 2, 3, Some((7, 6))),
                row("client1", "a", "true 30", 2, 3, None),
                row("a", "client1", "false 1", 6, 5, Some((9, 7))),
            ]
        );
    }

    #[test]
    fn unframed_data_is_summarized_by_first_line() {
        let recorder = Recorder::new(Box::new(Sizes));
        let body = Label(23).payload(40);
        let request = [b"PUT /streams/7/3 HTTP/1.1\r\nhost: a\r\n\r\n", &body[..]].concat();
        write(&recorder, 1, "client1", 0, &request);
        write(&recorder, 2, "a", 0, b"HTTP/1.1 200 OK\r\n\r\n");
        let record = recorder.take();
        assert_eq!(record.messages[0].summary.text, "PUT /streams/7/3 HTTP/1.1");
        assert_eq!(record.messages[0].summary.sends[0].to_string(), "m23");
        assert_eq!(record.messages[1].summary.text, "HTTP/1.1 200 OK");
    }
}
