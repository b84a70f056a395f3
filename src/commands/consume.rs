//! `restante consume` and `restante peek`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use restante_client::{Client, Consumer, Cursor, Delivery};
use restante_http::json;
use restante_proto::messaging::sharing::{DeliveryOutcome, DeliveryReceipt};
use restante_proto::queue::DeadLetter;
use restante_proto::wire::client;
use restante_proto::{Id, Name, Offset, limits};

use crate::commands::queue::suggest_if_queue;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::output::{self, Output, counted, grouped, payload_text, printable};

/// Maximum number of messages taken from the consumer at once.
const PRINT_BATCH: u64 = 256;
/// The lines of a batch are printed together, and then acked, whenever they amount to this many bytes.
pub const PRINT_BYTES: usize = 16 << 10;

/// Consume messages from an inbox and print them as they arrive.
///
/// Each message is acked after it is printed, which removes it from the inbox. An inbox has one consumer at a time: a
/// new consumer fences the previous one. Ctrl-C detaches cleanly.
///
/// Every byte of a payload is printed. One that is binary or has control characters is marked `(base64)` or `(escaped)`.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante consume alice                         until Ctrl-C
  restante consume alice --count 1               the next message only
  restante consume alice --json | jq -r .payload
  restante consume alice --no-ack                leave the messages in the inbox

Each --json line has offset, message_id, from, producer, sequence, timestamp, redelivered, delivery_count, attempt, \
headers, and payload (or payload_base64 if it is not UTF-8). Messages published to a topic also have topic. \
If the inbox has missed publishes, one message has their number in missed, and a warning goes to stderr. \
Delivery receipts, requested with `send --receipt delivered`, also have receipt.")]
pub struct Consume {
    /// Client name
    name: Name,
    /// Exit after this many messages
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Do not ack: messages stay in the inbox, and at most 65,536 are printed
    ///
    /// This still fences the current consumer. Use `restante peek` to avoid that.
    #[arg(long)]
    no_ack: bool,
    #[command(flatten)]
    output: Output,
}

impl Consume {
    /// Prints messages until `--count` is reached or Ctrl-C. Fails if another consumer takes over.
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let mut interrupt = Interrupt::new()?;
        let attaching = async {
            let client = connection.connect(None).await?;
            let prefetch = if self.no_ack { limits::PREFETCH_MAX } else { limits::PREFETCH_DEFAULT };
            let consumer = client.consume(&self.name, prefetch).await;
            let consumer = suggest_if_queue(&client, &self.name, "work", consumer).await;
            let consumer = consumer.map_err(|failure| self.add_context(failure))?;
            Ok::<_, Failure>((client, consumer))
        };
        let (client, mut consumer) = interrupt.race(attaching).await?;
        let printed = tokio::select! {
            biased;
            _ = interrupt.next() => Ok(()),
            printed = self.print_all(&mut consumer) => printed,
        };
        // A second Ctrl-C skips the graceful detach. Unacked messages are then redelivered.
        let detaching = async {
            if !self.no_ack && printed.is_ok() {
                consumer.flush().await?;
            }
            consumer.close().await?;
            client.close().await;
            Ok::<_, Failure>(())
        };
        let detached = tokio::select! {
            biased;
            _ = interrupt.next() => Err(Failure::interrupted()),
            detached = detaching => detached.map_err(|failure| self.add_context(failure)),
        };
        printed.and(detached)
    }

    async fn print_all(&self, consumer: &mut Consumer) -> Result<(), Failure> {
        let mut remaining = self.count.unwrap_or(u64::MAX);
        while remaining > 0 {
            let Some(batch) = consumer.next_batch(remaining.min(PRINT_BATCH) as usize).await else { return Ok(()) };
            let batch = batch.map_err(|error| self.add_context(error.into()))?;
            let mut lines = String::new();
            for (count, delivery) in (1..).zip(&batch) {
                warn_of_gap(delivery);
                lines.push_str(&line(delivery, self.output));
                lines.push('\n');
                if lines.len() >= PRINT_BYTES || count == batch.len() {
                    output::print(&std::mem::take(&mut lines))?;
                    if !self.no_ack {
                        consumer.ack_up_to(delivery.offset);
                    }
                }
            }
            remaining -= batch.len() as u64;
        }
        Ok(())
    }

    fn add_context(&self, failure: Failure) -> Failure {
        failure.context(format_args!("cannot consume as {}", self.name))
    }
}

/// Formats a delivery as text or JSON, without a trailing newline.
pub fn line(delivery: &Delivery, output: Output) -> String {
    let shown = MessageView::new(delivery);
    if output.json { output::json(&shown.json()) } else { shown.text() }
}

/// Describes the gap that a delivery reports, if there is one.
pub fn gap_text(delivery: &Delivery) -> Option<String> {
    (delivery.missed() > 0).then(|| {
        format!(
            "missed {} just before or after offset {}, because the subscriber was full or its subscription was suspended",
            counted(delivery.missed(), "message"),
            delivery.offset.0
        )
    })
}

/// Prints a warning on stderr if a delivery reports a gap.
pub fn warn_of_gap(delivery: &Delivery) {
    if let Some(gap) = gap_text(delivery) {
        output::print_stderr(&format!("warning: {gap}"));
    }
}

/// Show an inbox's pending messages without consuming them.
///
/// The current consumer is not affected, and the messages are not marked as redelivered.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante peek alice                            the ten oldest messages
  restante peek alice --after 17 --registration 9215    the next page, as the previous one suggests
  restante peek alice --count 1000 --json | jq -r .payload

The --json format is that of `restante consume`.")]
pub struct Peek {
    /// Client name
    name: Name,
    /// Maximum number of messages to show
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    #[command(flatten)]
    cursor: CursorArgs,
    #[command(flatten)]
    output: Output,
}

/// Where to start reading an inbox.
#[derive(Debug, Args)]
pub struct CursorArgs {
    /// Show only an inbox's messages after this offset
    #[arg(long, value_name = "OFFSET", requires = "registration")]
    after: Option<u64>,
    /// The registration that --after belongs to, from `restante clients --json`
    ///
    /// Offsets are reused after a restore or a new registration. The command then fails instead of skipping messages.
    #[arg(long, value_name = "ID", requires = "after")]
    registration: Option<u64>,
}

impl CursorArgs {
    /// The cursor, or `None` for the start of the inbox.
    pub fn cursor(&self) -> Option<Cursor> {
        Some(Cursor { registration: Id(self.registration?), after: Offset(self.after?) })
    }
}

impl Peek {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.connect(None).await?;
        let done = self.print_all(&client).await;
        client.close().await;
        done
    }

    async fn print_all(&self, client: &Client) -> Result<(), Failure> {
        let mut cursor = self.cursor.cursor();
        let mut remaining = self.count;
        loop {
            let page = client.peek(&self.name, cursor, u32::try_from(remaining).unwrap_or(u32::MAX)).await;
            let page = suggest_if_queue(client, &self.name, "queue peek", page).await;
            let page = page.context(format_args!("cannot peek at the inbox of {}", self.name))?;
            page.messages.iter().for_each(warn_of_gap);
            page.messages.iter().try_for_each(|message| output::print(&(line(message, self.output) + "\n")))?;
            remaining = remaining.saturating_sub(page.messages.len() as u64);
            match page.next {
                Some(next) if remaining > 0 => cursor = Some(next),
                Some(Cursor { registration, after }) => {
                    let more = grouped(page.remaining.unwrap_or_default());
                    output::print_stderr(&format!(
                        "{more} more; continue with --after {after} --registration {registration}"
                    ));
                    return Ok(());
                }
                None if remaining == self.count && !self.output.json => return output::print("no pending messages\n"),
                None => return Ok(()),
            }
        }
    }
}

/// A message to print.
pub struct MessageView<'a> {
    delivery: client::Delivery,
    headers: &'a [(String, String)],
    payload: &'a [u8],
}

impl<'a> MessageView<'a> {
    pub fn new(message: &'a Delivery) -> Self {
        let delivery = client::Delivery {
            offset: message.offset,
            message: message.message_id,
            from: message.from.clone(),
            producer: message.producer,
            sequence: message.sequence,
            timestamp: message.timestamp.into(),
            redelivered: message.redelivered,
            // The content is already decoded.
            content_bytes: 0,
            topic: message.topic.clone(),
            receipt: message.receipt,
            ttl_ms: message.ttl.map(|ttl| ttl.as_millis() as u64),
            priority: message.priority,
            history: message.history.clone(),
        };
        Self { delivery, headers: &message.headers, payload: &message.payload }
    }

    pub fn json(&self) -> json::Message {
        json::Message::decoded(&self.delivery, self.headers.to_vec(), self.payload)
    }

    fn text(&self) -> String {
        let offset = self.delivery.offset.0;
        let Some(DeliveryReceipt { producer, sequence, outcome }) = self.delivery.receipt else {
            let (encoding, payload) = whole_payload(self.payload);
            return format!("{offset:>6}  {}{}", self.describe(encoding, &payload), self.failures());
        };
        let DeliveryOutcome { acked, ended, expired, dropped, dead_lettered } = outcome;
        let mut text = format!("{offset:>6}  receipt for sequence {sequence} of producer {producer}: {acked} acked");
        for (count, how) in
            [(ended, "deregistered"), (expired, "expired"), (dropped, "dropped"), (dead_lettered, "dead-lettered")]
        {
            if count > 0 {
                text.push_str(&format!(", {count} {how}"));
            }
        }
        text
    }

    /// Formats the sender, the headers and the payload for a listing, which gives only the size of binary data.
    pub fn summary(&self) -> String {
        self.describe("", &payload_text(self.payload))
    }

    fn describe(&self, encoding: &str, payload: &str) -> String {
        let client::Delivery { from, topic, priority, redelivered, .. } = &self.delivery;
        let topic = topic.as_ref().map_or(String::new(), |topic| format!(" on {topic}"));
        let priority = if *priority > 0 { format!(" (priority {priority})") } else { String::new() };
        let redelivered = if *redelivered { " (redelivered)" } else { "" };
        let mut headers = String::new();
        for (name, value) in self.headers {
            headers.push_str(&format!(" [{}={}]", printable(name), printable(value)));
        }
        format!("{from}{topic}{priority}{redelivered}{encoding}:{headers} {payload}")
    }

    /// Formats why the message was dead-lettered and why its last attempt failed, each as a further line.
    pub fn failures(&self) -> String {
        let mut text = String::new();
        let Some(history) = &self.delivery.history else { return text };
        if let Some(DeadLetter { origin, attempts, error, at }) = &history.dead_letter {
            let attempts = counted((*attempts).into(), "attempt");
            let cause = error.as_ref().map_or(String::new(), |error| format!(": {}", printable(error)));
            text.push_str(&format!("\n        dead-lettered from {origin} at {at} after {attempts}{cause}"));
        }
        for death in history.rerouted.iter().flat_map(|route| &route.deaths) {
            let queue = &death.queue;
            let reason = death.reason.name();
            let times = counted(death.count, "time");
            text.push_str(&format!("\n        dead-lettered from queue {queue} {times} since {}: {reason}", death.at));
        }
        if let Some(error) = &history.last_error {
            // A decline or a death can leave an error without counting an attempt.
            let when =
                if history.attempts == 0 { "last delivery".into() } else { format!("attempt {}", history.attempts) };
            text.push_str(&format!("\n        {when}: {}", printable(error)));
        }
        text
    }
}

/// Formats a payload so that its bytes can be recovered, because an ack may remove the only other copy. Returns the mark of the
/// encoding, and the text. The mark precedes the payload's place in the line, so no payload can imitate it.
fn whole_payload(payload: &[u8]) -> (&'static str, String) {
    let is_hidden = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
    match str::from_utf8(payload) {
        Ok(text) if text.contains(is_hidden) => (" (escaped)", format!("{text:?}")),
        Ok(text) if let Some(lines) = text.strip_suffix('\n') => (" (final newline)", printable(lines)),
        Ok(text) => ("", printable(text)),
        Err(_) => (" (base64)", STANDARD.encode(payload)),
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::{Sequence, Timestamp};

    use super::*;

    fn sample(payload: &[u8], redelivered: bool) -> MessageView<'_> {
        let delivery = client::Delivery {
            offset: Offset(12),
            message: Id(65536),
            from: Name::new("alice").unwrap(),
            producer: Id(131_072),
            sequence: Sequence(3),
            timestamp: Timestamp(5),
            redelivered,
            content_bytes: 0,
            topic: None,
            receipt: None,
            ttl_ms: None,
            priority: 0,
            history: None,
        };
        MessageView { delivery, headers: &[], payload }
    }

    #[test]
    fn text_is_one_line_and_marks_redeliveries() {
        assert_eq!(sample(b"hello", false).text(), "    12  alice: hello");
        assert_eq!(sample(b"hello", true).text(), "    12  alice (redelivered): hello");
        let mut message = sample(b"hello", false);
        message.delivery.topic = Name::topic("orders").ok();
        assert_eq!(message.text(), "    12  alice on orders: hello");
        let outcome = DeliveryOutcome { acked: 1, ..DeliveryOutcome::default() };
        message.delivery.receipt = Some(DeliveryReceipt { producer: Id(7), sequence: Sequence(3), outcome });
        assert_eq!(message.text(), "    12  receipt for sequence 3 of producer 7: 1 acked");
    }

    #[test]
    fn text_has_every_byte_of_the_payload() {
        for (payload, shown) in [
            (&b"\xff\x00a"[..], "alice (base64): /wBh"),
            (b"/wBh", "alice: /wBh"),
            ("grün\x1b[31m\r".as_bytes(), r#"alice (escaped): "grün\u{1b}[31m\r""#),
            (br#""\u{1b}""#, r#"alice: "\u{1b}""#),
            (b"line\n", "alice (final newline): line"),
            (b"two\n\tlines", "alice: two\n    \tlines"),
        ] {
            assert_eq!(sample(payload, false).text(), format!("    12  {shown}"));
        }
    }

    #[test]
    fn json_payload_is_text_or_base64() {
        let json = output::json(&sample(b"hello", false).json());
        assert!(json.contains(r#""offset":12"#) && json.contains(r#""payload":"hello""#), "{json}");
        assert!(output::json(&sample(&[0xff], false).json()).contains(r#""payload_base64":"/w==""#));
    }
}
