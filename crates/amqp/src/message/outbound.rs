//! Writes a stored message for a client. Any protocol may have set its headers, so those that AMQP cannot carry are left out.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut as _, BytesMut};
use restante_proto::queue::History;
use restante_proto::routing::headers::{self, BASE64, EXCHANGE, ROUTING_KEY, entry_name};
use restante_proto::routing::{Death, Rerouted, TOPIC_EXCHANGE};

use super::layout::{CC, EXPIRATION, MISSED_COUNT, PROPERTIES, SHORT, TABLE, flag};
use crate::codec::Encoder;
use crate::failure::Code;
use crate::field::{Field, put_short, put_short_bytes, put_sized, put_text};

const RETURN: (u16, u16) = (60, 50);
const DELIVER: (u16, u16) = (60, 60);
const GET_OK: (u16, u16) = (60, 71);

const DELIVERY_COUNT: &str = "x-delivery-count";
const DEATHS: &str = "x-death";
const FIRST_DEATH: [&str; 3] = ["x-first-death-exchange", "x-first-death-queue", "x-first-death-reason"];
const LAST_DEATH: [&str; 3] = ["x-last-death-exchange", "x-last-death-queue", "x-last-death-reason"];

/// A message in a queue.
#[derive(Debug, Clone, Copy)]
pub struct Stored<'a> {
    /// The queue.
    pub queue: &'a str,
    /// The topic that it was published to, if any.
    pub topic: Option<&'a str>,
    /// The time until it expires, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// Its headers and payload.
    pub content: &'a [u8],
    /// What has happened to it.
    pub history: Option<&'a History>,
    /// Whether a redelivery gets `x-delivery-count`, as in a quorum queue.
    pub counts_deliveries: bool,
}

impl Encoder {
    /// Writes a `basic.deliver` with its message.
    pub fn deliver(&mut self, channel: u16, consumer_tag: &str, tag: u64, redelivered: bool, message: &Stored<'_>) {
        let view = View::of(message);
        self.method_with(channel, DELIVER, |output| {
            put_short(output, consumer_tag);
            view.put_delivery(output, tag, redelivered);
        });
        self.message(channel, &view);
    }

    /// Writes a `basic.get-ok` with its message.
    pub fn get_ok(&mut self, channel: u16, tag: u64, redelivered: bool, remaining: u32, message: &Stored<'_>) {
        let view = View::of(message);
        self.method_with(channel, GET_OK, |output| {
            view.put_delivery(output, tag, redelivered);
            output.put_u32(remaining);
        });
        self.message(channel, &view);
    }

    /// Writes a `basic.return` with a message that has matched no queue.
    pub fn returned(&mut self, channel: u16, exchange: &str, routing_key: &str, content: &[u8]) {
        self.method_with(channel, RETURN, |output| {
            output.put_u16(Code::NoRoute as u16);
            for text in [Code::NoRoute.name(), exchange, routing_key] {
                put_short(output, text);
            }
        });
        self.message(
            channel,
            &View::of(&Stored {
                queue: "",
                topic: None,
                ttl_ms: None,
                content,
                history: None,
                counts_deliveries: false,
            }),
        );
    }

    fn message(&mut self, channel: u16, view: &View<'_>) {
        let body = &view.content[headers::head(view.content).len()..];
        self.content_with(channel, body, |output| view.put_properties(output));
    }
}

/// A message as its consumer is to see it.
#[derive(Default)]
struct View<'a> {
    content: &'a [u8],
    exchange: &'a str,
    routing_key: &'a str,
    /// The text of each property, and whether that is base64.
    properties: [Option<(&'a str, bool)>; PROPERTIES.len()],
    rerouted: Option<&'a Rerouted>,
    /// The expiration that a dead letter has lost.
    original_expiration: Option<&'a str>,
    /// The expiration of a message from another protocol, which has no such property.
    ttl_ms: Option<u64>,
    delivery_count: u32,
    /// The size of the gap that it reports.
    missed: u64,
}

impl<'a> View<'a> {
    fn of(message: &Stored<'a>) -> Self {
        let mut view = Self { content: message.content, ..Self::default() };
        let mut exchange = None;
        let mut routing_key = None;
        let mut has_entries = false;
        for (name, text) in headers::pairs(message.content) {
            match name {
                EXCHANGE => exchange = exchange.or(Some(text)),
                ROUTING_KEY => routing_key = routing_key.or(Some(text)),
                _ if entry_name(name).is_some() => has_entries = true,
                _ => {
                    let (name, is_base64) = name.strip_prefix(BASE64).map_or((name, false), |name| (name, true));
                    if let Some(position) = PROPERTIES.iter().position(|(known, _)| *known == name) {
                        view.properties[position].get_or_insert((text, is_base64));
                    }
                }
            }
        }
        (view.exchange, view.routing_key) = match message.topic {
            // As RabbitMQ shows a message from MQTT.
            Some(topic) => (TOPIC_EXCHANGE, topic),
            None => (
                exchange.unwrap_or_default(),
                routing_key.unwrap_or(if exchange.is_some() { "" } else { message.queue }),
            ),
        };
        view.rerouted = message.history.and_then(|history| history.rerouted.as_deref());
        if let Some(rerouted) = view.rerouted {
            view.exchange = rerouted.exchange.as_str();
            view.routing_key = rerouted.routing_key.as_str();
            view.original_expiration = view.properties[EXPIRATION].take().map(|(text, _)| text);
        }
        view.ttl_ms = message.ttl_ms.filter(|_| view.rerouted.is_none());
        if let Some(history) = message.history.filter(|_| message.counts_deliveries) {
            // `deliveries` includes those from earlier queues.
            let has_moved = view.rerouted.is_some() || history.dead_letter.is_some();
            view.delivery_count = if has_moved { history.attempts } else { history.deliveries };
        }
        view.missed = message.history.map_or(0, |history| history.missed);
        if has_entries || view.rerouted.is_some() || view.delivery_count > 0 || view.missed > 0 {
            view.properties[TABLE].get_or_insert_default();
        }
        view
    }

    fn put_delivery(&self, output: &mut BytesMut, tag: u64, redelivered: bool) {
        output.put_u64(tag);
        output.put_u8(redelivered.into());
        put_short(output, self.exchange);
        put_short(output, self.routing_key);
    }

    fn put_properties(&self, output: &mut BytesMut) {
        let start = output.len();
        let mut flags = 0;
        output.put_u16(flags);
        for (position, property) in self.properties.iter().enumerate() {
            let Some((text, is_base64)) = *property else {
                if let Some(ttl_ms) = self.ttl_ms.filter(|_| position == EXPIRATION) {
                    put_short(output, &ttl_ms.to_string());
                    flags |= flag(position);
                }
                continue;
            };
            let is_written = match PROPERTIES[position].1 {
                SHORT if is_base64 => STANDARD.decode(text).is_ok_and(|bytes| put_short_bytes(output, &bytes)),
                SHORT => put_short_bytes(output, text.as_bytes()),
                b'B' => text.parse::<u8>().inspect(|number| output.put_u8(*number)).is_ok(),
                b'T' => text.parse::<u64>().inspect(|seconds| output.put_u64(*seconds)).is_ok(),
                _ => {
                    put_sized(output, |output| self.put_table(output, text));
                    true
                }
            };
            flags |= if is_written { flag(position) } else { 0 };
        }
        output[start..start + 2].copy_from_slice(&flags.to_be_bytes());
    }

    fn put_table(&self, output: &mut BytesMut, letters: &str) {
        let entries = headers::pairs(self.content).filter_map(|(name, text)| Some((entry_name(name)?, text)));
        for ((name, text), letter) in entries.zip(letters.bytes().chain(std::iter::repeat(b'S'))) {
            if !self.replaces(name) && put_short_bytes(output, name.as_bytes()) {
                put_text(output, letter, text);
            }
        }
        if let Some(rerouted) = self.rerouted {
            self.put_deaths(output, rerouted);
        }
        if self.delivery_count > 0 {
            put_entry(output, DELIVERY_COUNT, b'l', &u64::from(self.delivery_count).to_be_bytes());
        }
        if self.missed > 0 {
            put_entry(output, MISSED_COUNT, b'l', &i64::try_from(self.missed).unwrap_or(i64::MAX).to_be_bytes());
        }
    }

    /// Whether the publisher's table entry `name` gives way to what has happened since.
    fn replaces(&self, name: &str) -> bool {
        match (name, self.rerouted) {
            (DELIVERY_COUNT, _) => self.delivery_count > 0,
            (MISSED_COUNT, _) => true,
            (_, None) => false,
            (CC, Some(rerouted)) => !rerouted.has_copies,
            (_, Some(_)) => name == DEATHS || FIRST_DEATH.contains(&name) || LAST_DEATH.contains(&name),
        }
    }

    fn put_deaths(&self, output: &mut BytesMut, Rerouted { deaths, previous_exchange, .. }: &Rerouted) {
        // The copy keys would reveal those of `BCC`.
        let copies = headers::pairs(self.content).find(|(name, _)| *name == CC);
        let copies = copies.and_then(|(_, text)| STANDARD.decode(text).ok()).unwrap_or_default();
        put_short(output, DEATHS);
        output.put_u8(b'A');
        put_sized(output, |output| {
            for death in deaths {
                output.put_u8(b'F');
                put_sized(output, |output| self.put_death(output, death, Field { letter: b'A', bytes: &copies }));
            }
        });
        let first = deaths.iter().find(|death| death.is_first).or(deaths.last());
        let Some((first, last)) = first.zip(deaths.first()) else { return };
        for (names, exchange, death) in [(FIRST_DEATH, &first.exchange, first), (LAST_DEATH, previous_exchange, last)] {
            for (name, text) in names.into_iter().zip([exchange.as_str(), death.queue.as_str(), death.reason.name()]) {
                put_entry(output, name, b'S', text.as_bytes());
            }
        }
    }

    fn put_death(&self, output: &mut BytesMut, death: &Death, copies: Field<'_>) {
        if let Some(expiration) = self.original_expiration.filter(|_| death.is_first) {
            put_entry(output, "original-expiration", b'S', expiration.as_bytes());
        }
        put_entry(output, "count", b'l', &death.count.to_be_bytes());
        put_entry(output, "reason", b'S', death.reason.name().as_bytes());
        put_entry(output, "queue", b'S', death.queue.as_bytes());
        put_entry(output, "time", b'T', &(death.at.0 / 1000).to_be_bytes());
        put_entry(output, "exchange", b'S', death.exchange.as_bytes());
        put_short(output, "routing-keys");
        output.put_u8(b'A');
        put_sized(output, |output| {
            put_text(output, b'S', &death.routing_key);
            copies.strings().filter(|_| death.had_copies).for_each(|key| put_text(output, b'S', key));
        });
    }
}

fn put_entry(output: &mut BytesMut, name: &str, letter: u8, bytes: &[u8]) {
    put_short(output, name);
    Field { letter, bytes }.put(output);
}
