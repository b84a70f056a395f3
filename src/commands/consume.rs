//! `restante consume` and `restante peek`.

use clap::Args;
use restante_client::{Client, Consumer, Cursor, Delivery};
use restante_proto::queue::DeadLetter;
use restante_proto::sharing::Address;
use restante_proto::{Id, Name, Offset, Timestamp, limits};
use serde::Serialize;

use crate::commands::queue::suggest_if_queue;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::output::{self, Output, Payload, counted, grouped, printable};

/// Maximum number of messages taken from the consumer at once.
const PRINT_BATCH: u64 = 256;
/// The lines of a batch are printed together, and then acked, whenever they amount to this many bytes.
pub const PRINT_BYTES: usize = 16 << 10;

/// Consume messages from an inbox and print them as they arrive.
///
/// Each message is acked after it is printed, which removes it from the inbox. An inbox has one consumer at a time: a
/// new consumer fences the previous one. Ctrl-C detaches cleanly.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante consume alice                         until Ctrl-C
  restante consume alice --count 1               the next message only
  restante consume alice --json | jq -r .payload
  restante consume alice --no-ack                leave the messages in the inbox

Each --json line has offset, message_id, from, producer, sequence, timestamp, redelivered, delivery_count, attempt, \
headers, and payload (or payload_base64 if it is not UTF-8). Messages published to a topic also have topic. \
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

/// A message, as printed by `--json`. Ids are strings because they exceed JavaScript's safe integer range.
#[derive(Serialize)]
pub struct MessageView<'a> {
    /// `None` for a scheduled message, which gets its offset when it is due.
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<u64>,
    message_id: String,
    from: &'a str,
    producer: String,
    sequence: u64,
    timestamp: String,
    redelivered: bool,
    delivery_count: u32,
    attempt: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dead_letter: Option<DeadLetterView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    priority: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    receipt: Option<Receipt>,
    headers: &'a [(String, String)],
    #[serde(flatten)]
    payload: Payload,
}

/// A delivery receipt, as printed by `--json`: the outcome of a message that this client sent earlier.
#[derive(Serialize)]
struct Receipt {
    producer: String,
    sequence: u64,
    acked: u32,
    ended: u32,
    expired: u32,
    dropped: u32,
    dead_lettered: u32,
}

/// Where a dead-lettered message came from and why, as printed by `--json`.
#[derive(Serialize)]
struct DeadLetterView<'a> {
    origin: AddressView<'a>,
    attempts: u32,
    error: Option<&'a str>,
    at: String,
}

/// A destination, as printed by `--json`.
#[derive(Serialize)]
pub struct AddressView<'a> {
    /// `inbox`, `queue`, `topic` or `broadcast`.
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<&'a Name>,
    #[serde(skip)]
    address: &'a Address,
}

impl<'a> From<&'a Address> for AddressView<'a> {
    fn from(address: &'a Address) -> Self {
        let kind = match address {
            Address::Inbox(_) => "inbox",
            Address::Queue(_) => "queue",
            Address::Topic(_) => "topic",
            Address::Broadcast => "broadcast",
        };
        Self { kind, name: address.name(), address }
    }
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
    let shown = message_view(delivery);
    if output.json { output::json(&shown) } else { text(&shown, delivery.payload.len()) }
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
    /// Show only messages after this offset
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
        let (mut cursor, mut remaining) = (self.cursor.cursor(), self.count);
        loop {
            let page = client.peek(&self.name, cursor, u32::try_from(remaining).unwrap_or(u32::MAX)).await;
            let page = suggest_if_queue(client, &self.name, "queue peek", page).await;
            let page = page.context(format_args!("cannot peek at the inbox of {}", self.name))?;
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

/// The fields that `--json` prints for a message.
pub fn message_view(delivery: &Delivery) -> MessageView<'_> {
    MessageView {
        offset: Some(delivery.offset.0).filter(|offset| *offset > 0),
        message_id: delivery.message_id.to_string(),
        from: &delivery.from,
        producer: delivery.producer.to_string(),
        sequence: delivery.sequence.0,
        timestamp: Timestamp::from(delivery.timestamp).to_string(),
        redelivered: delivery.redelivered,
        delivery_count: delivery.delivery_count(),
        attempt: delivery.attempt(),
        last_error: delivery.last_error(),
        dead_letter: delivery.dead_letter_info().map(|DeadLetter { origin, attempts, error, at }| DeadLetterView {
            origin: origin.into(),
            attempts: *attempts,
            error: error.as_deref(),
            at: at.to_string(),
        }),
        key: delivery.key(),
        priority: Some(delivery.priority).filter(|priority| *priority > 0),
        topic: delivery.topic.as_deref(),
        receipt: delivery.receipt.map(|receipt| Receipt {
            producer: receipt.producer.to_string(),
            sequence: receipt.sequence.0,
            acked: receipt.outcome.acked,
            ended: receipt.outcome.ended,
            expired: receipt.outcome.expired,
            dropped: receipt.outcome.dropped,
            dead_lettered: receipt.outcome.dead_lettered,
        }),
        headers: &delivery.headers,
        payload: Payload::new(&delivery.payload),
    }
}

fn text(shown: &MessageView<'_>, bytes: usize) -> String {
    if let Some(Receipt { producer, sequence, acked, ended, expired, dropped, dead_lettered }) = &shown.receipt {
        let mut lost = if *ended > 0 { format!(", {ended} deregistered") } else { String::new() };
        if *expired > 0 {
            lost.push_str(&format!(", {expired} expired"));
        }
        if *dropped > 0 {
            lost.push_str(&format!(", {dropped} dropped"));
        }
        if *dead_lettered > 0 {
            lost.push_str(&format!(", {dead_lettered} dead-lettered"));
        }
        let of = format!("sequence {sequence} of producer {producer}");
        return format!("{:>6}  receipt for {of}: {acked} acked{lost}", shown.offset.unwrap_or_default());
    }
    format!("{:>6}  {}{}", shown.offset.unwrap_or_default(), shown.summary(bytes), shown.failures())
}

impl MessageView<'_> {
    /// Formats the sender, the headers and the payload, which is `bytes` long.
    pub fn summary(&self, bytes: usize) -> String {
        let topic = self.topic.map_or(String::new(), |topic| format!(" on {topic}"));
        let priority = self.priority.map_or(String::new(), |priority| format!(" (priority {priority})"));
        let redelivered = if self.redelivered { " (redelivered)" } else { "" };
        let mut headers = String::new();
        for (name, value) in self.headers {
            headers.push_str(&format!(" [{}={}]", printable(name), printable(value)));
        }
        format!("{}{topic}{priority}{redelivered}:{headers} {}", self.from, self.payload.display_text(bytes))
    }

    /// Formats why the message was dead-lettered and why its last attempt failed, each as a further line.
    pub fn failures(&self) -> String {
        let cause = |error: Option<&str>| error.map_or(String::new(), |error| format!(": {}", printable(error)));
        let mut text = String::new();
        if let Some(DeadLetterView { origin, attempts, error, at }) = &self.dead_letter {
            let (origin, attempts) = (origin.address, counted((*attempts).into(), "attempt"));
            text.push_str(&format!("\n        dead-lettered from {origin} at {at} after {attempts}{}", cause(*error)));
        }
        if self.last_error.is_some() {
            text.push_str(&format!("\n        attempt {}{}", self.attempt - 1, cause(self.last_error)));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(payload: &[u8], redelivered: bool) -> MessageView<'static> {
        MessageView {
            offset: Some(12),
            message_id: "65536".into(),
            from: "alice",
            producer: "131072".into(),
            sequence: 3,
            timestamp: Timestamp(5).to_string(),
            redelivered,
            delivery_count: 1,
            attempt: 1,
            last_error: None,
            dead_letter: None,
            key: None,
            priority: None,
            topic: None,
            receipt: None,
            headers: &[],
            payload: Payload::new(payload),
        }
    }

    #[test]
    fn text_is_one_line_and_marks_redeliveries() {
        assert_eq!(text(&sample(b"hello\n", false), 6), "    12  alice: hello");
        assert_eq!(text(&sample(b"hello", true), 5), "    12  alice (redelivered): hello");
        let in_topic = MessageView { topic: Some("orders"), ..sample(b"hello", false) };
        assert_eq!(text(&in_topic, 5), "    12  alice on orders: hello");
        let receipt = Some(Receipt {
            producer: "7".into(),
            sequence: 3,
            acked: 1,
            ended: 0,
            expired: 0,
            dropped: 0,
            dead_lettered: 0,
        });
        let receipt = MessageView { receipt, ..sample(b"", false) };
        assert_eq!(text(&receipt, 0), "    12  receipt for sequence 3 of producer 7: 1 acked");
    }

    #[test]
    fn json_payload_is_text_or_base64() {
        let json = output::json(&sample(b"hello", false));
        assert!(json.contains(r#""offset":12"#) && json.contains(r#""payload":"hello""#), "{json}");
        assert!(output::json(&sample(&[0xff], false)).contains(r#""payload_base64":"/w==""#));
    }
}
