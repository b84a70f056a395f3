//! Decodes the toy's frames for reports.

use std::collections::{BTreeMap, VecDeque};

use restante_proto::frame::{self, Frame};

use super::{Reply, Request};
use crate::history::SendKey;
use crate::scenario::{FrameDecoder, FrameSummary, Traffic};

/// Queues each connection's pending requests, since replies arrive in request order.
#[derive(Debug, Default)]
pub(super) struct ToyDecoder(BTreeMap<String, VecDeque<Vec<SendKey>>>);

impl FrameDecoder for ToyDecoder {
    fn preamble_len(&self, _: &[u8; 4]) -> Option<usize> {
        Some(0)
    }

    fn summarize(&mut self, connection: &str, opener: bool, frame: &Frame) -> FrameSummary {
        let pending = self.0.entry(connection.to_owned()).or_default();
        if opener {
            let Ok((request, _)) = frame::take::<Request>(&frame.payload) else { return malformed() };
            let (text, sends) = match request {
                Request::Put(message) => {
                    let text = format!("Put #{} for {} ({} B)", message.sequence, message.to, message.payload.len());
                    (text, SendKey::from_payload(&message.payload).0.into_iter().collect())
                }
                Request::Attach { inbox, expected, .. } => (format!("Attach to {inbox}, after {expected}"), Vec::new()),
                Request::Get { inbox, after, .. } => (format!("Get from {inbox} after {after}"), Vec::new()),
                Request::Ack { inbox, to, .. } => (format!("Ack {inbox} up to {to}"), Vec::new()),
            };
            pending.push_back(sends.clone());
            return FrameSummary { traffic: Traffic::Client, text, sends };
        }
        let mut sends = pending.pop_front().unwrap_or_default();
        let Ok((reply, _)) = frame::take::<Reply>(&frame.payload) else { return malformed() };
        let text = match reply {
            Reply::Accepted { offset } => format!("Accepted at {offset}"),
            Reply::Attached { epoch, acked } => {
                format!("Attached, epoch {epoch}, acked up to {acked}")
            }
            Reply::EpochMismatch { current } => format!("The epoch is {current}"),
            Reply::Messages(messages) => {
                sends.extend(messages.iter().filter_map(|(_, _, message)| SendKey::from_payload(&message.payload).0));
                let offsets: Vec<String> = messages.iter().map(|(offset, ..)| offset.to_string()).collect();
                if messages.is_empty() { "Nothing".to_owned() } else { format!("Messages {}", offsets.join(", ")) }
            }
            Reply::Acked => "Acked".to_owned(),
            Reply::Fenced => "Fenced by a newer consumer".to_owned(),
        };
        FrameSummary { traffic: Traffic::Client, text, sends }
    }
}

fn malformed() -> FrameSummary {
    FrameSummary::new(Traffic::Other, "malformed")
}
