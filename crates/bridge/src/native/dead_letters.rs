//! Stores the dead letters of a source that has no buffer: a retained topic or an MQTT broker.

use bytes::Bytes;
use restante_client::{Error, Message, QueueOptions, Recipients, SendError};
use restante_proto::bridge::{BridgeWait, ERROR_HEADER, TOPIC_HEADER};
use restante_proto::limits::HEADERS_BYTES_MAX;
use restante_proto::queue::default_dead_letter_queue;
use restante_proto::{Name, SendRejection};

use super::end::End;
use crate::side::Received;
use crate::translate::portable_name;

/// How much a dead letter keeps of a payload that is too large, in bytes.
const CUT_PAYLOAD_BYTES: usize = 1024;

/// The dead-letter queue of an end, which is that of its inbox.
pub(crate) struct DeadLetters(pub End);

impl DeadLetters {
    /// Sends a copy of `message`, with its reason and its topic as headers. Headers that do not fit beside those are left out. So is most
    /// of a payload that this cluster cannot store, which only an MQTT broker can have sent.
    pub async fn store(&self, message: &Received, reason: &str) -> Result<(), BridgeWait> {
        let payload = &message.payload;
        let sent = match self.send(message, payload.clone(), reason).await {
            Err(Error::TooLarge { .. } | Error::Send(SendError::Rejected(SendRejection::PayloadTooLarge(_)))) => {
                let kept = payload.len().min(CUT_PAYLOAD_BYTES);
                let reason = format!("{reason}; these are the first {kept} of its {} bytes", payload.len());
                self.send(message, payload.slice(..kept), &reason).await
            }
            sent => sent,
        };
        sent.map_err(|error| self.0.wait_for_dead_letters(&error))
    }

    async fn send(&self, message: &Received, payload: Bytes, reason: &str) -> Result<(), Error> {
        let Self(end) = self;
        let mut letter = Message::new(payload).header(ERROR_HEADER, reason);
        if let Some(topic) = &message.topic {
            letter = letter.header(TOPIC_HEADER, topic.as_str());
        }
        let size = |(name, value): &(String, String)| name.len() + value.len() + 8;
        let mut room = HEADERS_BYTES_MAX.saturating_sub(letter.headers().iter().map(size).sum());
        for header in message.headers.iter().map(|(name, value)| (portable_name(name, true), value.clone())) {
            if let Some(rest) = room.checked_sub(size(&header)) {
                room = rest;
                letter = letter.header(header.0, header.1);
            }
        }
        let queue = default_dead_letter_queue(&Name::new(&end.client_name)?, true);
        end.client.queue(&queue).create(QueueOptions::new().max_attempts(None)).await?;
        end.client.send_to(Recipients::Queue(queue), letter).await.map(drop)
    }
}
