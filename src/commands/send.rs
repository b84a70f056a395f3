//! `restante send` and `restante publish`, and the part of them that `restante queue send` shares.

use std::collections::VecDeque;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::{ArgGroup, Args};
use restante_broker::{Placement, Sent};
use restante_client::routing::dry_run::DryRun;
use restante_client::{
    Client, DeliveryOutcome, Error, Message, Producer, PublishAck, PublishAckFuture, Recipients, SendError, TrackedSend,
};
use restante_http::json;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::request::command::{MESSAGE_GROUP, MESSAGE_KEY, TASK};
use restante_proto::{Name, SendRejection, Timestamp, limits};
use serde::Serialize;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};

use crate::commands::dry_run;
use crate::commands::job::{NamedJob, RelationArgs, WaitArgs};
use crate::commands::queue::hint_if_queue;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::lines::{self, LineOutcomes, Outcome};
use crate::common::output::{self, Output, counted, grouped};
use crate::common::{files, settings, values};

/// Send a message to a queue, a topic or clients, and print the publish ack.
///
/// The publish ack confirms that the message is synced to disk on a majority of the servers. It gives the message's offset
/// in the queue, retained topic or inbox, and for a queue the id for `restante job`. After a timeout, the message may or
/// may not have been accepted; with --idempotency-key, it is safe to repeat the command.
///
/// With --wait, the publish ack goes to stderr, and the job's result to stdout. The exit code is 14 if the job fails.
///
/// With --receipt delivered, the command also waits until the recipients have acked the message. If it is interrupted
/// first, the delivery receipt goes to the sender's inbox.
///
/// With --lines, it sends until the input ends. Ctrl-C stops reading; a second Ctrl-C stops waiting for publish acks.
/// It lists the lines that are rejected, not sent or of unknown outcome, and exits with 4 if any is unknown.
///
/// Clients named by --from and --to must be registered, and a queue must exist. A topic need not exist. Sending does not
/// affect the sender's own consumer.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante send --queue jobs --key customer-7 --idempotency-key order-1234 'ship it'
  restante send --queue jobs --group tenant-3 'taking turns with other tenants'
  restante send --queue default --task reindex --debounce page-7 --delay 5s '{\"page\": 7}'
  restante send --queue mail --depends-on 1245184 'the report is ready'
  restante send --queue reports --wait --deadline 5min 2030-01 > report.pdf
  restante send --from alice --to bob 'see you at eight'
  restante send --from alice --to bob --receipt delivered 'please sign'
  restante send --from alice --to bob --to carol 'both of you, or neither'
  restante send --topic orders.new.eu '3 chairs'
  restante send --from alice --broadcast 'lunch is ready'
  restante send --from alice --to alice --delay 2h 'call the dentist'
  restante send --from alice --to bob --deliver-at 2030-01-01T00:00:00+01:00 'happy new year'
  restante send --from alice --to bob --file photo.jpg --content-type image/jpeg
  date | restante send --from alice --to bob -
  seq 10000 | restante send --from alice --to bob --lines")]
#[command(group = ArgGroup::new("destination").args(["to", "queue", "topic", "broadcast"]).required(true).multiple(true))]
pub struct Send {
    /// Client name of the recipient. If repeated, the message goes to all of them or none
    #[arg(long, value_name = "NAME")]
    to: Vec<Name>,
    /// Send to this queue
    #[arg(long, value_name = "QUEUE", conflicts_with = "to")]
    queue: Option<Name>,
    /// Publish to this topic
    #[arg(long, value_name = "TOPIC", value_parser = Name::topic, conflicts_with_all = ["to", "queue"])]
    topic: Option<Name>,
    /// Send to every registered client
    #[arg(long, conflicts_with_all = ["to", "queue", "topic"])]
    broadcast: bool,
    /// Fail if no subscription matches the topic and it is not retained
    #[arg(long, conflicts_with_all = ["to", "queue", "broadcast"])]
    mandatory: bool,
    #[command(flatten)]
    message: MessageArgs,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    relations: Box<RelationArgs>,
}

/// Publish a message to a topic, and print the publish ack.
///
/// Every inbox and queue that subscribes to the topic gets the message, and so does the history of a retained topic or
/// family. The topic need not exist. This is the same as `restante send --topic`.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante publish orders.new.eu '3 chairs'
  restante publish prices --key chair 45
  restante publish alerts --mandatory 'the disk is full'
  restante publish orders.new.eu --dry-run
  tail -F app.log | restante publish logs.app --lines")]
#[command(mut_arg("text", optional_in_dry_run))]
pub struct Publish {
    /// Topic name
    #[arg(value_parser = Name::topic)]
    topic: Name,
    /// Fail if no subscription matches the topic and it is not retained
    #[arg(long)]
    mandatory: bool,
    /// Publish nothing, but show where the message would go, and why not elsewhere
    #[arg(long, conflicts_with = "lines")]
    dry_run: bool,
    #[command(flatten)]
    message: MessageArgs,
}

/// The headers and options that a single message and the messages of a schedule have in common.
#[derive(Debug, Clone, Args)]
pub struct ContentArgs {
    /// The name of the job's task. Python and TypeScript workers expect its arguments as a JSON object
    #[arg(long, value_name = "TASK")]
    task: Option<Name>,
    /// Add a header to the message; can be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = values::header)]
    headers: Vec<(String, String)>,
    /// Set the content-type header, e.g. application/json
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    /// A queue processes the messages of one key one at a time and in order. A retained topic can keep only the last
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    /// A queue serves its groups in turn, so that one group's backlog does not delay another. Use a customer, for example
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
    /// A queue delivers higher priorities first: 0 to 3
    #[arg(long, value_name = "N", default_value_t = 0,
          value_parser = clap::value_parser!(u8).range(..=i64::from(limits::PRIORITY_MAX)))]
    pub priority: u8,
    /// Discard the message if it is still pending this long after reaching its destination, e.g. 30s
    #[arg(long = "ttl", value_name = "DURATION", value_parser = settings::millis)]
    pub ttl_ms: Option<u64>,
}

impl ContentArgs {
    /// All headers, including those that have flags of their own.
    pub fn headers(&self) -> Vec<(String, String)> {
        let task = self.task.as_ref().map(Name::to_string);
        let named = [
            (TASK, &task),
            (MESSAGE_KEY, &self.key),
            (MESSAGE_GROUP, &self.group),
            ("content-type", &self.content_type),
        ];
        let named = named.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value.clone()?)));
        named.chain(self.headers.iter().cloned()).collect()
    }
}

/// What to send and how, whatever the destination.
#[derive(Debug, Clone, Args)]
pub struct MessageArgs {
    /// Client name of the sender
    #[arg(long, value_name = "NAME", default_value = ANONYMOUS)]
    from: Name,
    /// Which confirmation to wait for
    #[arg(long, value_name = "LEVEL", default_value = "accepted", conflicts_with = "lines")]
    receipt: WaitFor,
    /// Message payload, or - to read it from stdin. Put -- before text that starts with a dash
    #[arg(value_name = "TEXT", required_unless_present_any = ["file", "lines"], allow_negative_numbers = true)]
    text: Option<String>,
    /// Read the payload from a file
    #[arg(long, value_name = "FILE", conflicts_with = "text")]
    file: Option<PathBuf>,
    /// Send each line of stdin (or --file) as a separate message, pipelined
    #[arg(long)]
    lines: bool,
    #[command(flatten)]
    content: ContentArgs,
    /// Store the message only once, however often the sender repeats this key within the idempotency window
    ///
    /// With --lines, line N has the key KEY/N, so sending the same input again adds only the lines that are missing.
    #[arg(long, value_name = "KEY", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    idempotency_key: Option<String>,
    /// Delay delivery by this long, e.g. 2h. The TTL starts after the delay
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    delay: Option<Duration>,
    /// Deliver at this instant in RFC 3339, e.g. 2030-01-31T09:00:00Z, or when this date begins in UTC. The TTL starts then
    #[arg(long, value_name = "TIMESTAMP", value_parser = values::instant, conflicts_with = "delay")]
    deliver_at: Option<Timestamp>,
    #[command(flatten)]
    output: Output,
}

impl MessageArgs {
    /// Adds the headers by which an exchange routes the message.
    pub fn routed(mut self, exchange: &str, routing_key: &str) -> Self {
        self.content.headers.extend_from_slice(Message::default().route(exchange, routing_key).headers());
        self
    }
}

/// Lets a command with `--dry-run` leave out the payload of its [`MessageArgs`].
pub fn optional_in_dry_run(text: clap::Arg) -> clap::Arg {
    text.required_unless_present("dry_run")
}

/// The confirmation that `send` waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum WaitFor {
    /// The publish ack: the message is durable on a majority of the servers
    Accepted,
    /// The delivery receipt: the recipients have acked the message
    Delivered,
}

/// A publish ack with the outcome of its delivery receipt.
#[derive(Serialize)]
struct Delivered {
    #[serde(flatten)]
    ack: json::PublishAck,
    outcome: json::DeliveryOutcome,
}

/// What `--lines --json` prints for each line. The sequence differs from `line` once the producer has been reopened.
#[derive(Serialize)]
#[serde(untagged)]
enum LineReport {
    Accepted {
        line: u64,
        #[serde(flatten)]
        ack: json::PublishAck,
    },
    Failed {
        line: u64,
        outcome: Outcome,
        error: String,
    },
}

type Input = Box<dyn AsyncRead + core::marker::Send + Unpin>;

impl Send {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let to = match (&self.queue, &self.topic, &self.to[..]) {
            (Some(queue), ..) => Recipients::Queue(queue.clone()),
            (_, Some(topic), _) => Recipients::Topic(topic.clone()),
            _ if self.broadcast => Recipients::Broadcast,
            (.., [one]) => Recipients::Client(one.clone()),
            (.., several) => Recipients::Clients(several.to_vec()),
        };
        Sender { args: &self.message, to, mandatory: self.mandatory, wait: self.wait }
            .run(connection, &self.relations)
            .await
    }
}

impl Publish {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let to = Recipients::Topic(self.topic.clone());
        let sender = Sender { args: &self.message, to, mandatory: self.mandatory, wait: WaitArgs::default() };
        if self.dry_run {
            return sender
                .dry_run(connection, async |client, message| client.dry_run(&self.topic, message).await)
                .await;
        }
        sender.run(connection, &RelationArgs::default()).await
    }
}

/// One run of `send`, `publish` or `queue send`.
pub struct Sender<'a> {
    pub args: &'a MessageArgs,
    pub to: Recipients,
    pub mandatory: bool,
    pub wait: WaitArgs,
}

impl Sender<'_> {
    pub async fn run(mut self, connection: &Connection, relations: &RelationArgs) -> Result<(), Failure> {
        let message = self.message(Bytes::new(), None);
        let headers: usize = message.headers().iter().map(|(name, value)| name.len() + value.len() + 8).sum();
        if headers > limits::HEADERS_BYTES_MAX {
            let max = limits::HEADERS_BYTES_MAX;
            return Err(Failure::new(Exit::Usage, format!("the headers exceed the limit of {max} bytes")));
        }
        if self.args.receipt == WaitFor::Delivered && self.args.idempotency_key.is_some() {
            return Err(Failure::new(Exit::Usage, "--receipt delivered cannot be used with --idempotency-key"));
        }
        if self.args.lines && self.args.text.as_deref().is_some_and(|text| text != "-") {
            return Err(Failure::new(Exit::Usage, "--lines reads stdin or --file, and takes no TEXT"));
        }
        if relations.is_given() && !matches!(self.to, Recipients::Queue(_)) {
            return Err(Failure::new(Exit::Usage, "a unique or dependent job needs --queue"));
        }
        let awaited_queue = self.awaited_queue()?.cloned();
        // Open the input before connecting, so a missing file fails without creating a producer.
        let payload = if self.args.lines { None } else { Some(self.read_payload().await?) };
        let input = if self.args.lines { Some(BufReader::with_capacity(256 << 10, self.input()?)) } else { None };

        let client = connection.connect(None).await?;
        if let Some(queue) = &awaited_queue {
            check_keeps_results(&client, queue).await?;
        }
        if let Recipients::Queue(queue) = &self.to
            && relations.is_given()
        {
            let target = relations.target(&client, queue.clone(), self.args.delay.unwrap_or_default()).await;
            self.to = Recipients::Job(target.context("not sent")?.into());
        }
        let producer =
            client.open_producer(&self.args.from).await.context(format_args!("cannot send as {}", self.args.from))?;
        let sent = match (payload, input) {
            (Some(payload), _) if let Some(queue) = &awaited_queue => {
                self.send_for_result(&client, &producer, queue, payload).await
            }
            (Some(payload), _) => self.send_one(&producer, payload).await,
            (None, Some(input)) => self.send_lines(&producer, input).await,
            (None, None) => unreachable!("there is a payload unless --lines is set"),
        };
        let sent = match (sent, &self.to) {
            (Err(failure), Recipients::Client(name)) => {
                Err(hint_if_queue(&client, name, "send --queue", failure).await)
            }
            (sent, _) => sent,
        };
        // A failed close does not affect accepted messages, and the cluster expires idle producers.
        let closing = async {
            if sent.is_err() {
                // Drop the producer: closing it would wait for unacked sends throughout an outage, while
                // `Client::close` has a timeout.
                drop(producer);
            } else if let Err(error) = producer.close().await {
                tracing::debug!(%error, "could not close the producer; it will expire");
            }
            client.close().await;
            Ok(())
        };
        // Ctrl-C skips the close, but not the report of what was sent.
        drop(Interrupt::new()?.race(closing).await);
        sent
    }

    /// Prints the result of `ask` for the message, whose payload is empty unless one is given. Fails if a publish would.
    pub async fn dry_run(
        &self,
        connection: &Connection,
        ask: impl AsyncFnOnce(&Client, Message) -> Result<DryRun, Error>,
    ) -> Result<(), Failure> {
        let has_payload = self.args.text.is_some() || self.args.file.is_some();
        let message = self.message(if has_payload { self.read_payload().await? } else { Bytes::new() }, None);
        let context = format!("cannot do a dry run for {}", self.recipients_text());
        let run = connection.with_client(async |client| ask(client, message).await.context(context)).await?;
        let is_rejected = run.rejection.is_some() || (self.mandatory && run.is_unroutable);
        self.args.output.print(&json::DryRun::from(run), dry_run::text)?;
        if is_rejected { Err(Failure::new(Exit::Rejected, "the publish would be rejected")) } else { Ok(()) }
    }

    /// The queue whose job `--wait` waits for.
    fn awaited_queue(&self) -> Result<Option<&Name>, Failure> {
        match &self.to {
            _ if !self.wait.wait => Ok(None),
            _ if self.args.lines || self.args.receipt == WaitFor::Delivered => {
                Err(Failure::new(Exit::Usage, "--wait cannot be used with --lines or --receipt delivered"))
            }
            Recipients::Queue(queue) => Ok(Some(queue)),
            _ => Err(Failure::new(Exit::Usage, "--wait needs --queue, because only a job has a result")
                .hint("To wait until other recipients have acked a message, pass --receipt delivered.")),
        }
    }

    async fn send_one(&self, producer: &Producer, payload: Bytes) -> Result<(), Failure> {
        let message = self.message(payload, None);
        if self.args.receipt == WaitFor::Delivered {
            return self.send_and_wait(producer, message).await;
        }
        let ack = self.publish_ack(producer, message).await?;
        self.args.output.print(&self.accepted(ack), |_| self.text(ack))
    }

    /// Sends a job, and prints its result once it has ended.
    async fn send_for_result(
        &self,
        client: &Client,
        producer: &Producer,
        queue: &Name,
        payload: Bytes,
    ) -> Result<(), Failure> {
        let ack = self.publish_ack(producer, self.message(payload, None)).await?;
        output::print_stderr(&self.text(ack));
        NamedJob::new(client, queue, ack.id).print_result(self.wait, self.args.output).await
    }

    async fn publish_ack(&self, producer: &Producer, message: Message) -> Result<PublishAck, Failure> {
        let pending = self.submit(producer, message).await.map_err(|error| self.add_context(error.into()))?;
        pending.await.map_err(|error| self.rejection_failure(error))
    }

    /// Submits a message, using the plain send command when there is a single recipient.
    async fn submit(&self, producer: &Producer, message: Message) -> Result<PublishAckFuture, Error> {
        match &self.to {
            Recipients::Client(to) => producer.send(to, message).await,
            others => producer.send_to(others.clone(), message).await,
        }
    }

    /// Sends a message, and prints its publish ack and then its delivery receipt.
    async fn send_and_wait(&self, producer: &Producer, message: Message) -> Result<(), Failure> {
        let sent = producer.send_with_receipt(self.to.clone(), message).await;
        let TrackedSend { ack: accepted, receipt: delivered } = sent.map_err(|error| self.add_context(error.into()))?;
        let ack = accepted.await.map_err(|error| self.rejection_failure(error))?;
        let accepted = self.accepted(ack);
        if !self.args.output.json {
            output::print(&(self.text(ack) + "\n"))?;
        }
        // Handle Ctrl-C only from here on; until now the default handler terminates the process.
        let mut interrupt = Interrupt::new()?;
        let outcome = tokio::select! {
            biased;
            _ = interrupt.next() => None,
            outcome = delivered => Some(outcome),
        };
        let Some(outcome) = outcome else {
            let hint = match self.args.from.as_str() {
                ANONYMOUS => "The message was accepted.".to_owned(),
                from => format!("The message was accepted. Its delivery receipt will go to {from}'s inbox."),
            };
            return Err(Failure::interrupted().hint(hint));
        };
        let outcome = outcome.context("the message was accepted, but its delivery is unknown")?;
        let DeliveryOutcome { acked, ended, expired, dropped, dead_lettered } = outcome;
        let delivered = Delivered { ack: accepted, outcome: outcome.into() };
        self.args.output.print(&delivered, |_| match (acked, ended + expired + dropped + dead_lettered) {
            (1, 0) => "delivered: acked by its recipient".to_owned(),
            (acked, 0) => format!("delivered: acked by {} recipients", grouped(acked.into())),
            (acked, lost) => format!(
                "not delivered to all recipients: {} acked; {} deregistered, expired, dropped or dead-lettered",
                grouped(acked.into()),
                grouped(lost.into())
            ),
        })?;
        if outcome.is_delivered() {
            return Ok(());
        }
        Err(Failure::new(Exit::Rejected, "the message was accepted but not delivered to every recipient"))
    }

    /// Describes the recipients for output and errors.
    fn recipients_text(&self) -> String {
        match &self.to {
            Recipients::Client(name) => name.to_string(),
            Recipients::Clients(names) => names.iter().map(Name::as_str).collect::<Vec<_>>().join(", "),
            Recipients::Queue(name) => format!("queue {name}"),
            Recipients::Job(job) => format!("queue {}", job.queue),
            Recipients::Topic(name) => format!("topic {name}"),
            Recipients::Exchange(name) => format!("exchange {name}"),
            Recipients::Broadcast | Recipients::AckAndSend(_) | Recipients::Position(_) => "all clients".to_owned(),
        }
    }

    /// Names the inbox or queue that an offset belongs to.
    fn log_text(&self) -> String {
        match &self.to {
            Recipients::Client(name) => format!("{name}'s inbox"),
            _ => self.recipients_text(),
        }
    }

    /// Counts the destinations of a fan-out.
    fn reached_text(&self, count: u32) -> String {
        match (&self.to, count) {
            (Recipients::Topic(_), _) => counted(count.into(), "subscriber"),
            (Recipients::Exchange(_), _) => counted(count.into(), "queue"),
            (_, 1) => "1 inbox".to_owned(),
            _ => format!("{} inboxes", grouped(count.into())),
        }
    }

    fn text(&self, ack: PublishAck) -> String {
        let accepted = self.accepted(ack);
        let is_job = matches!(self.to, Recipients::Queue(_) | Recipients::Job(_));
        let job = |joint| if is_job { format!("job {}{joint}", ack.id) } else { String::new() };
        let in_queue = || job(" in ") + &self.recipients_text();
        let place = if ack.merged {
            format!("{} has this unique key", in_queue())
        } else if let Some(replaced) = ack.replaced {
            format!("{} has replaced job {replaced}", in_queue())
        } else if ack.waiting {
            format!("{} waits for its dependencies", in_queue())
        } else if let Some(instant) = &accepted.deliver_at {
            // The delay of a duplicate has started with the first copy.
            let delay = self.args.delay.filter(|_| !ack.duplicate);
            let when = delay.map_or(format!("at {instant}"), |delay| format!("in {}", output::human_duration(delay)));
            format!("{}will be delivered to {} {when}", job(" "), self.recipients_text())
        } else {
            let stored = |offset| match self.to {
                // The offset may be that of a family.
                Recipients::Topic(_) => format!("retained at offset {}", grouped(offset)),
                _ => format!("{}offset {} in {}", job(" at "), grouped(offset), self.log_text()),
            };
            let reached = accepted.matched.map(|_| format!("reached {}", self.reached_text(accepted.inboxes)));
            let full = accepted
                .full
                .filter(|full| *full > 0)
                .map(|full| format!("skipped {} as full or suspended", grouped(full.into())));
            [accepted.offset.map(stored), reached, full].into_iter().flatten().collect::<Vec<_>>().join("; ")
        };
        match ack.duplicate {
            true => format!("duplicate: nothing was stored, because an earlier send has this idempotency key: {place}"),
            false if ack.merged => format!("merged: nothing was stored, because {place}"),
            false => format!("accepted: {place}"),
        }
    }

    fn summary(&self, counters: &LineCounters) -> String {
        let outcome = match counters.offsets {
            Some((0, _)) if counters.waiting => format!(": waiting for other jobs in {}", self.log_text()),
            Some((0, _)) if counters.delayed => format!(": delayed delivery to {}", self.recipients_text()),
            Some((0, _)) => format!(": reached up to {}", self.reached_text(counters.max_inboxes)),
            Some((first, last)) if matches!(self.to, Recipients::Topic(_)) => {
                format!(": retained at offsets {} to {}", grouped(first), grouped(last))
            }
            Some((first, last)) => format!(": offsets {} to {} in {}", grouped(first), grouped(last), self.log_text()),
            None => String::new(),
        };
        let duplicates = match counters.duplicates {
            0 => String::new(),
            count => format!("; {} not stored again", counted(count, "duplicate")),
        };
        let skipped = match counters.skipped {
            0 => String::new(),
            count => format!("; {} skipped a full or suspended subscriber", counted(count, "message")),
        };
        format!(
            "sent {}, {}{outcome}{skipped}{duplicates}\n",
            grouped(counters.outcomes.sent()),
            counters.outcomes.counts()
        )
    }

    async fn send_lines(&self, producer: &Producer, input: impl AsyncBufRead + Unpin) -> Result<(), Failure> {
        let mut counters = LineCounters::default();
        let mut interrupt = Interrupt::new()?;
        let read = self.read_lines(producer, input, &mut counters, &mut interrupt).await;
        // Only outstanding publish acks remain, each bounded by `--timeout`. A further Ctrl-C stops waiting for them.
        let mut printed = Ok(());
        let mut is_waiting = true;
        while let Some(mut pending) = counters.in_flight.pop_front() {
            let received = match is_waiting {
                true => interrupt.race(async { Ok((&mut pending).await) }).await.ok(),
                false => None,
            };
            is_waiting = received.is_some();
            let received = received.unwrap_or_else(|| lines::abandon(pending));
            printed = printed.and(self.record_outcome(received, &mut counters));
        }
        if !self.args.output.json {
            printed = output::print(&self.summary(&counters));
        }
        let stopped = read.err().map(|failure| match failure.exit {
            // A closed pipe is not a success if it leaves input unsent.
            Exit::BrokenPipe => Failure::new(Exit::Failed, "stdout was closed before the input ended"),
            _ => failure,
        });
        counters.outcomes.finish(stopped).and(printed)
    }

    /// Sends each input line without waiting for its publish ack. Fails if it stops before the end of the input.
    async fn read_lines(
        &self,
        producer: &Producer,
        mut input: impl AsyncBufRead + Unpin,
        counters: &mut LineCounters,
        interrupt: &mut Interrupt,
    ) -> Result<(), Failure> {
        let mut line = Vec::new();
        loop {
            // Bound the read, so an oversized line is detected without buffering all of it.
            let mut rest = (&mut input).take(limits::PAYLOAD_BYTES_MAX as u64 + 2);
            let reading = rest.read_until(b'\n', &mut line);
            let read = self.await_while_acking(reading, counters, interrupt).await?;
            if read.map_err(|error| Failure::new(Exit::Failed, format!("cannot read input: {error}")))? == 0 {
                return Ok(());
            }
            if line.last() == Some(&b'\n') {
                line.pop();
            }
            if line.len() > limits::PAYLOAD_BYTES_MAX {
                return Err(too_large(&format!("line {}", counters.submitted + 1)));
            }
            let submitting =
                self.submit(producer, self.message(Bytes::copy_from_slice(&line), Some(counters.submitted + 1)));
            let pending = self.await_while_acking(submitting, counters, interrupt).await?;
            counters.in_flight.push_back(pending?);
            counters.submitted += 1;
            line.clear();
        }
    }

    /// Awaits `work` while recording publish acks, which take priority so that a fast input cannot make them pile up.
    /// Fails on Ctrl-C.
    async fn await_while_acking<T>(
        &self,
        work: impl Future<Output = T>,
        counters: &mut LineCounters,
        interrupt: &mut Interrupt,
    ) -> Result<T, Failure> {
        let mut work = std::pin::pin!(work);
        loop {
            let received = tokio::select! {
                biased;
                _ = interrupt.next() => return Err(Failure::interrupted()),
                received = next_publish_ack(&mut counters.in_flight) => received,
                done = &mut work => return Ok(done),
            };
            self.record_outcome(received, counters)?;
        }
    }

    /// Records the outcome of the oldest in-flight line, even if it then fails to print it.
    fn record_outcome(
        &self,
        received: Result<PublishAck, SendError>,
        counters: &mut LineCounters,
    ) -> Result<(), Failure> {
        let line = counters.outcomes.last_line() + 1;
        let report = match received {
            Ok(ack) => {
                counters.outcomes.accept(line);
                let offset = ack.offset.0;
                counters.max_inboxes = counters.max_inboxes.max(ack.inboxes);
                counters.skipped += u64::from(ack.skipped_full > 0);
                counters.duplicates += u64::from(ack.duplicate);
                counters.delayed |= ack.scheduled.is_some();
                counters.waiting |= ack.waiting;
                counters.offsets = Some(counters.offsets.map_or((offset, offset), |(first, _)| (first, offset)));
                LineReport::Accepted { line, ack: self.accepted(ack) }
            }
            Err(error) => {
                let outcome = Outcome::of(&error);
                let failure = self.rejection_failure(error);
                let error = failure.text.clone();
                // Report the first failure of each kind now, because the input may stay open indefinitely.
                if let Some(first) = counters.outcomes.fail(line, outcome, failure) {
                    first.print();
                }
                LineReport::Failed { line, outcome, error }
            }
        };
        if self.args.output.json { output::print(&(output::json(&report) + "\n")) } else { Ok(()) }
    }

    /// Builds a message. `line` is its number, with `--lines`.
    fn message(&self, payload: Bytes, line: Option<u64>) -> Message {
        let mut message = Message::new(payload).priority(self.args.content.priority);
        if self.mandatory {
            message = message.mandatory();
        }
        if let Some(key) = &self.args.idempotency_key {
            message = message.idempotency_key(line.map_or_else(|| key.clone(), |line| format!("{key}/{line}")));
        }
        if let Some(ttl) = self.args.content.ttl_ms {
            message = message.ttl(Duration::from_millis(ttl));
        }
        if let Some(delay) = self.args.delay {
            message = message.delay(delay);
        }
        if let Some(instant) = self.args.deliver_at {
            message = message.deliver_at(instant.into());
        }
        self.args.content.headers().into_iter().fold(message, |message, (name, value)| message.header(name, value))
    }

    fn accepted(&self, ack: PublishAck) -> json::PublishAck {
        let PublishAck { sequence, id, duplicate, offset, retained, inboxes, skipped_full: full, scheduled, .. } = ack;
        let placement = match (scheduled, &self.to) {
            _ if ack.merged => Placement::Merged,
            _ if let Some(job) = ack.replaced => Placement::Replaced(job),
            _ if ack.waiting => Placement::Waiting,
            (Some(due), _) => Placement::Delayed(due.into()),
            (None, Recipients::Client(_) | Recipients::Queue(_) | Recipients::Job(_)) => Placement::At(offset),
            (None, _) if retained => Placement::Retained { offset, inboxes, full },
            (None, _) => Placement::In { inboxes, full },
        };
        json::PublishAck { sequence: Some(sequence.0), ..Sent { placement, message: id, duplicate }.into() }
    }

    /// Converts a send error. For a multi-recipient send, names the recipients that caused the rejection.
    fn rejection_failure(&self, error: SendError) -> Failure {
        if let (SendError::Rejected(SendRejection::NoSubscribers), Recipients::Exchange(name)) = (&error, &self.to) {
            return Failure::new(Exit::Rejected, format!("not sent: the message matches no queue of exchange {name}"))
                .hint("Add --dry-run to see the nearest bindings, or publish without --mandatory.");
        }
        let (SendError::Rejected(SendRejection::Recipients(unreached)), Recipients::Clients(to)) = (&error, &self.to)
        else {
            return self.add_context(error.into());
        };
        let named = |bits: u64| {
            let names = to.iter().enumerate().filter(|(index, _)| bits >> index & 1 == 1);
            names.map(|(_, name)| name.as_str()).collect::<Vec<_>>().join(", ")
        };
        let mut reasons = Vec::new();
        if unreached.unknown > 0 {
            reasons.push(format!("not registered: {}", named(unreached.unknown)));
        }
        if unreached.full > 0 {
            reasons.push(format!("inbox full: {}", named(unreached.full)));
        }
        Failure::new(
            Exit::Rejected,
            format!(
                "cannot send to {}, so none of them received the message; {}",
                self.recipients_text(),
                reasons.join("; ")
            ),
        )
    }

    fn add_context(&self, failure: Failure) -> Failure {
        failure.context(format_args!("cannot send to {}", self.recipients_text()))
    }

    async fn read_payload(&self) -> Result<Bytes, Failure> {
        if let Some(text) = self.args.text.as_deref().filter(|text| *text != "-") {
            return match text.len() {
                0..=limits::PAYLOAD_BYTES_MAX => Ok(Bytes::copy_from_slice(text.as_bytes())),
                _ => Err(too_large("the message")),
            };
        }
        let mut payload = Vec::new();
        let read = self.input()?.take(limits::PAYLOAD_BYTES_MAX as u64 + 1).read_to_end(&mut payload).await;
        read.map_err(|error| Failure::new(Exit::Failed, format!("cannot read the message: {error}")))?;
        if payload.len() > limits::PAYLOAD_BYTES_MAX { Err(too_large("the message")) } else { Ok(payload.into()) }
    }

    fn input(&self) -> Result<Input, Failure> {
        if let Some(path) = &self.args.file {
            return Ok(Box::new(tokio::fs::File::from_std(files::open(path)?)));
        }
        if std::io::stdin().is_terminal() {
            output::print_stderr("Type the message, then press Ctrl-D.");
        }
        Ok(Box::new(tokio::io::stdin()))
    }
}

/// Fails if `queue` is known to keep no results, so that no job is sent whose end cannot be reported.
async fn check_keeps_results(client: &Client, queue: &Name) -> Result<(), Failure> {
    // A user may send to a queue that it cannot see, and the send reports a missing queue.
    if !client.queue(queue).info().await.is_ok_and(|info| info.settings.result_ttl_ms.is_none()) {
        return Ok(());
    }
    Err(Failure::new(Exit::Rejected, format!("not sent: queue {queue} keeps no results to wait for")).hint(format!(
        "Run `restante queue set {queue} --keep-results 1h`, or wait only for the ack with --receipt delivered."
    )))
}

/// Waits for the outcome of the oldest send; a producer's acks arrive in order. Never completes if none is in flight.
async fn next_publish_ack(flying: &mut VecDeque<PublishAckFuture>) -> Result<PublishAck, SendError> {
    let Some(pending) = flying.front_mut() else { return std::future::pending().await };
    let received = pending.await;
    flying.pop_front();
    received
}

/// The progress of `send --lines`.
#[derive(Default)]
struct LineCounters {
    /// Sends awaiting a publish ack, oldest first.
    in_flight: VecDeque<PublishAckFuture>,
    submitted: u64,
    outcomes: LineOutcomes,
    offsets: Option<(u64, u64)>,
    /// Number of accepted lines whose idempotency key was known.
    duplicates: u64,
    /// Number of accepted lines that a subscriber has missed.
    skipped: u64,
    /// Whether the messages were accepted for delayed delivery.
    delayed: bool,
    /// Whether the messages wait for other jobs.
    waiting: bool,
    /// The largest number of inboxes that any line reached.
    max_inboxes: u32,
}

fn too_large(what: &str) -> Failure {
    let max = output::human_size(limits::PAYLOAD_BYTES_MAX as u64);
    Failure::new(Exit::Usage, format!("{what} is larger than {max}, the maximum payload size"))
        .hint("Split it, or store it elsewhere and send a reference.")
}
