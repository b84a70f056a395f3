//! `restante topic read`.

use clap::Args;
use futures::FutureExt as _;
use restante_client::{Client, TopicEvent, TopicReader};
use restante_proto::Name;
use restante_proto::messaging::retention::Start;

use crate::commands::consume;
use crate::common::failure::{Context as _, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::output::{self, Output, counted, grouped};
use crate::common::values;

/// Print the messages of a retained topic or family
///
/// Reading removes nothing. It stops at the message that is the last when it starts, unless --follow or --count makes it
/// wait for new ones. If retention has removed messages before they were read, their number goes to stderr.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante topic read orders                                 everything that is retained
  restante topic read orders --from latest --follow          only new messages, until Ctrl-C
  restante topic read orders --from 1h                       the last hour
  restante topic read orders --from 2025-01-31               since that day began in UTC
  restante topic read orders --from 2025-01-31T09:00:00Z
  restante topic read 'orders.>'                             a retained family of topics
  restante topic read orders --cursor billing                what billing has not read yet

The --json format is that of `restante consume`.")]
pub struct Read {
    /// Topic name, or the filter of a retained family
    #[arg(value_parser = values::filter)]
    topic: Name,
    /// The first message: earliest, latest, an offset, an age such as 1h, a date, or a timestamp in RFC 3339. An
    /// existing cursor overrides it
    #[arg(long, value_name = "START", default_value = "earliest", value_parser = values::start)]
    from: Start,
    /// Continue from this durable cursor, and advance it past each printed message. It is created if it is missing
    #[arg(long, value_name = "NAME")]
    cursor: Option<Name>,
    /// Keep printing new messages until Ctrl-C
    #[arg(long, conflicts_with = "count")]
    follow: bool,
    /// Exit after this many messages, and wait for them if necessary
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    #[command(flatten)]
    output: Output,
}

impl Read {
    /// Reads from `from` to the current end, or until Ctrl-C with `follow`.
    pub fn without_cursor(topic: Name, from: Start, follow: bool, output: Output) -> Self {
        Self { topic, from, cursor: None, follow, count: None, output }
    }

    pub async fn execute(&self, client: &Client) -> Result<(), Failure> {
        let topic = client.topic(&self.topic);
        let opened = match &self.cursor {
            Some(name) => topic.cursor(name, self.from).await,
            None => topic.read(self.from).await,
        };
        let mut reader = opened.context(self.cannot_read())?;
        let mut interrupt = Interrupt::new()?;
        let printed = tokio::select! {
            biased;
            _ = interrupt.next() => Ok(()),
            printed = self.print_all(&mut reader) => printed,
        };
        interrupt.exit_on_next_signal();
        // Acks pass only messages. A commit also passes the offsets that were reported as missed.
        let committed = if printed.is_ok() { reader.commit().await } else { Ok(()) };
        let closed = reader.close().await;
        printed.and(committed.and(closed).context("cannot advance the cursor"))
    }

    async fn print_all(&self, reader: &mut TopicReader) -> Result<(), Failure> {
        let end = (!self.follow && self.count.is_none()).then(|| reader.end());
        let mut remaining = self.count.unwrap_or(u64::MAX);
        let wants_more = |reader: &TopicReader, remaining: u64| {
            remaining > 0 && !end.is_some_and(|end| reader.is_caught_up() || reader.bookmark().after >= end)
        };
        while wants_more(reader, remaining) {
            // The events of a page are ready at once, so this lets a signal interrupt a long read.
            tokio::task::yield_now().await;
            let Some(mut event) = reader.next().await else { break };
            // Nothing is awaited until the lines are printed, so that a signal cannot commit a message that was not.
            let mut lines = String::new();
            let mut last = None;
            let other = loop {
                let Ok(TopicEvent::Message(message)) = event else { break Some(event) };
                lines.push_str(&consume::line(&message, self.output));
                lines.push('\n');
                last = Some(message);
                remaining -= 1;
                if lines.len() >= consume::PRINT_BYTES || !wants_more(reader, remaining) {
                    break None;
                }
                let Some(ready) = reader.next().now_or_never().flatten() else { break None };
                event = ready;
            };
            output::print(&lines)?;
            if let Some(last) = last {
                last.ack();
            }
            match other.transpose().context(self.cannot_read())? {
                Some(TopicEvent::Missed(count)) => {
                    output::print_stderr(&format!("missed {}: removed before being read", counted(count, "message")));
                }
                Some(TopicEvent::Moved(to)) => {
                    output::print_stderr(&format!("the cursor was moved to offset {}", grouped(to.after.0 + 1)));
                }
                Some(TopicEvent::Message(_)) | None => {}
            }
        }
        Ok(())
    }

    fn cannot_read(&self) -> String {
        format!("cannot read topic {}", self.topic)
    }
}
