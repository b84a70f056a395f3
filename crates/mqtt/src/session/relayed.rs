//! The relayed publishes that wait to be sent to a client. They are in no inbox, so nothing is acked or recorded for them.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use mqtt_proto::v5::{self, VarByteInt};
use mqtt_proto::{Protocol, QosPid};
use restante_broker::Relayed;
use restante_proto::Name;
use restante_proto::messaging::sharing::Address;
use restante_runtime::Instant;

use super::subscriptions::Match;
use crate::codec::Encoder;
use crate::message::Message;
use crate::topic::topic_name;

/// Relayed runs in order, each with the subscriptions that it matched on arrival.
#[derive(Debug, Default)]
pub(super) struct RelayedQueue {
    runs: VecDeque<(Arc<Relayed>, Match)>,
    /// Number of runs that have left the queue.
    finished: u64,
    /// Number of packets of the first run that are sent or discarded.
    packets: usize,
}

impl RelayedQueue {
    pub fn push(&mut self, relayed: Arc<Relayed>, found: Match) {
        self.runs.push_back((relayed, found));
    }

    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Number of runs that were ever queued.
    pub fn end(&self) -> u64 {
        self.finished + self.runs.len() as u64
    }

    /// Sends or discards the next packet of the runs before `end`. Returns `false` if there is none.
    pub fn send_next(&mut self, end: u64, output: &mut Encoder, now: Instant) -> bool {
        let Some((relayed, found)) = self.runs.front().filter(|_| self.finished < end) else { return false };
        let copies = match found {
            Match::Wanted(options) => std::slice::from_ref(options),
            Match::Several(options) => options,
            Match::Excluded | Match::Unknown => &[],
        };
        let total = copies.len() * relayed.run.messages.len();
        if self.packets < total {
            put(relayed, self.packets / copies.len(), copies[self.packets % copies.len()].id, output, now);
            self.packets += 1;
        }
        if self.packets == total {
            self.runs.pop_front();
            self.finished += 1;
            self.packets = 0;
        }
        true
    }

    /// Frees the memory of a past burst.
    pub fn shrink(&mut self) {
        self.runs.shrink_to_fit();
    }
}

fn publish_of(topic: &Name, content: &Bytes) -> Option<v5::Publish> {
    let Message { properties, payload, .. } = Message::from_content(content);
    let topic = topic_name(&Address::Topic(topic.clone()))?;
    Some(v5::Publish { properties, ..v5::Publish::new(QosPid::Level0, topic, payload) })
}

/// Encodes the message at `index` for the subscription `identifier`, unless it has expired or is too large for the client.
fn put(relayed: &Relayed, index: usize, identifier: u32, output: &mut Encoder, now: Instant) {
    let run = &relayed.run;
    let protocol = output.protocol;
    let (ttl_ms, content) = &run.messages[index];
    if *ttl_ms == 0 && identifier == 0 && !output.uses_aliases() {
        let packets = relayed.packets[usize::from(protocol == Protocol::V500)].get_or_init(|| {
            let mut encoder = Encoder::new(protocol, &Default::default());
            let encode = |(_, content): &(u64, Bytes)| {
                encoder.put(publish_of(&run.topic, content)?).then(|| encoder.bytes.split().freeze())
            };
            run.messages.iter().map(encode).collect()
        });
        return packets[index].iter().for_each(|packet| output.put_encoded_publish(packet));
    }
    let waited_ms = now.saturating_duration_since(relayed.arrived).as_millis() as u64;
    let left_ms = (*ttl_ms > 0).then(|| ttl_ms.saturating_sub(waited_ms));
    if let Some(mut publish) = publish_of(&run.topic, content).filter(|_| left_ms != Some(0)) {
        publish.properties.message_expiry_interval =
            left_ms.map(|it| u32::try_from(it.div_ceil(1000)).unwrap_or(u32::MAX));
        publish.properties.subscription_id = VarByteInt::try_from(identifier).ok().filter(|_| identifier > 0);
        output.put_publish(publish);
    }
}
