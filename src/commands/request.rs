//! `restante request` and `restante reply`.

use std::time::Duration;

use clap::Args;
use restante_client::{Client, Consumer, Delivery, Message, Producer, Recipients, RequestError, Requester, SendError};
use restante_proto::limits;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::{Name, SendRejection};

use crate::commands::consume;
use crate::commands::queue::hint_if_queue;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::output::{self, Output, human_duration};
use crate::common::values;
use crate::local::program::{Exited, Input, Program, Stdout};

/// Send a request to a client or a queue, and print the reply.
///
/// Fails immediately if the recipient does not exist, and exits with 4 if no reply arrives before the deadline. The
/// reply goes to a temporary inbox, so the sender's own consumer is not affected. `restante reply` answers for a
/// client, and `restante work` for a queue.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante request --from alice --to bob 'what is the time?'
  restante request --queue translate 'good morning'
  restante request --from alice --to bob --deadline 500ms 'quick!' --json | jq -r .payload")]
pub struct Request {
    /// Client name of the sender
    #[arg(long, value_name = "NAME", default_value = ANONYMOUS)]
    from: Name,
    /// Client name of the recipient
    #[arg(long, value_name = "NAME", required_unless_present = "queue")]
    to: Option<Name>,
    /// Send the request to this queue, so that one of its workers answers
    #[arg(long, value_name = "QUEUE", conflicts_with = "to")]
    queue: Option<Name>,
    /// Request payload. Put -- before text that starts with a dash
    #[arg(value_name = "TEXT", allow_negative_numbers = true)]
    text: String,
    /// How long to wait for the reply
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = values::duration)]
    deadline: Duration,
    /// Add a header to the request; can be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = values::header)]
    headers: Vec<(String, String)>,
    #[command(flatten)]
    output: Output,
}

impl Request {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let mut interrupt = Interrupt::new()?;
        let opening = async {
            let client = connection.connect(None).await?;
            let opened = Requester::open(&client, &self.from).await;
            Ok::<_, Failure>((client, opened.context(format_args!("cannot send a request as {}", self.from))?))
        };
        let (client, mut requester) = interrupt.race(opening).await?;
        let message = self
            .headers
            .iter()
            .fold(Message::from(self.text.as_str()), |message, (name, value)| message.header(name, value));
        let (to, name) = match (&self.to, &self.queue) {
            (Some(client), _) => (Recipients::Client(client.clone()), client.to_string()),
            (None, Some(queue)) => (Recipients::Queue(queue.clone()), format!("queue {queue}")),
            (None, None) => unreachable!("clap requires a recipient"),
        };
        let result = tokio::select! {
            biased;
            _ = interrupt.next() => Err(Failure::interrupted()),
            reply = requester.request_to(to, message, self.deadline) => reply.map_err(|error| request_failure(&name, error)),
        };
        let result = match (result, &self.to) {
            (Err(failure), Some(name)) => Err(hint_if_queue(&client, name, "request --queue", failure).await),
            (result, _) => result,
        };
        // Always delete the temporary inbox. After a second Ctrl-C, the cluster cleans it up instead.
        let closing = async {
            let closed = requester.close().await;
            client.close().await;
            closed
        };
        let closed = tokio::select! {
            biased;
            _ = interrupt.next() => Ok(()),
            closed = closing => closed,
        };
        output::print(&(consume::line(&result?, self.output) + "\n"))?;
        if let Err(error) = closed {
            tracing::debug!(%error, "could not delete the temporary reply inbox");
        }
        Ok(())
    }
}

fn request_failure(to: &str, error: RequestError) -> Failure {
    let failure = match error {
        RequestError::Send(error) => error.into(),
        RequestError::Client(error) => error.into(),
        error => Failure::new(Exit::Unavailable, error.to_string()),
    };
    failure.context(format_args!("request to {to} failed"))
}

/// Reply to incoming requests.
///
/// The reply is TEXT, or the output of a program that receives the request on stdin. A request is acked only after its
/// reply is durable, so it is redelivered if this command dies. Messages that do not ask for a reply are acked and
/// skipped, as are requests whose reply is rejected because the requester's inbox is full.
///
/// If the program fails, the request is retried after a backoff, and later requests go first. Exit code 65 dead-letters
/// it at once, and 75 postpones it. `restante inbox set --max-attempts` limits the attempts. The program gets the
/// environment variables of `restante work`.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante reply bob 'ask me later'
  restante reply bob --exec date                 until Ctrl-C
  restante reply bob --exec ./answer --count 1")]
pub struct Reply {
    /// Client name
    name: Name,
    /// Reply payload. Put -- before text that starts with a dash
    #[arg(value_name = "TEXT", required_unless_present = "exec", allow_negative_numbers = true)]
    text: Option<String>,
    /// Run this program for each request and reply with its stdout
    #[arg(long, value_name = "PROGRAM", conflicts_with = "text")]
    exec: Option<String>,
    /// Exit after this many replies
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

impl Reply {
    /// Replies until `--count` is reached or Ctrl-C. Fails if the program cannot be started or another consumer takes over.
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let mut interrupt = Interrupt::new()?;
        let starting = async {
            let client = connection.connect(None).await?;
            let (producer, consumer) = self.open(&client).await.map_err(|failure| self.add_context(failure))?;
            Ok::<_, Failure>((client, producer, consumer))
        };
        let (client, producer, mut consumer) = interrupt.race(starting).await?;
        let result = tokio::select! {
            biased;
            _ = interrupt.next() => Ok(()),
            result = self.reply_to_all(&producer, &mut consumer) => result.map_err(|failure| self.add_context(failure)),
        };
        // A second Ctrl-C skips the graceful shutdown. Unacked requests are then redelivered.
        let shutdown = async {
            // Flush acks only on success: a failed consumer cannot ack, and its original error is the one to report.
            if result.is_ok() {
                consumer.flush().await?;
            }
            consumer.close().await?;
            producer.close().await?;
            client.close().await;
            Ok::<_, Failure>(())
        };
        let left = tokio::select! {
            biased;
            _ = interrupt.next() => Err(Failure::interrupted()),
            left = shutdown => left.map_err(|failure| self.add_context(failure)),
        };
        result.and(left)
    }

    async fn open(&self, client: &Client) -> Result<(Producer, Consumer), Failure> {
        let producer = client.open_producer(&self.name).await?;
        let consumer = client.consume(&self.name, limits::PREFETCH_DEFAULT).await?;
        Ok((producer, consumer))
    }

    async fn reply_to_all(&self, producer: &Producer, consumer: &mut Consumer) -> Result<(), Failure> {
        let mut left = self.count.unwrap_or(u64::MAX);
        while left > 0 {
            let Some(request) = consumer.next().await else { return Ok(()) };
            let request = request?;
            consume::warn_of_gap(&request);
            if let Some(to) = request.reply_to() {
                let Some(payload) = self.answer(&request).await? else { continue };
                match producer.send(&to, request.reply(payload)).await?.await {
                    Ok(_) => left -= 1,
                    // The requester may have timed out and deleted its temporary inbox.
                    Err(SendError::Rejected(SendRejection::NoSuchClient)) => {
                        tracing::info!(%to, "dropping reply: the requester is no longer registered");
                    }
                    // The requester's inbox is full. Skip the request so that it does not block the ones after it.
                    Err(SendError::Rejected(reason)) => {
                        output::print_stderr(&format!("skipping a request: the reply to {to} was rejected: {reason}"));
                    }
                    Err(error @ SendError::PermissionDenied { .. }) => {
                        output::print_stderr(&format!("skipping a request: the reply to {to} was {error}"));
                    }
                    // The reply may not be durable, so leave the request unacked for redelivery.
                    Err(error) => return Err(Failure::from(error).context(format_args!("cannot reply to {to}"))),
                }
            }
            request.ack();
        }
        Ok(())
    }

    /// Returns the payload of the reply, or `None` if the program failed and the request was nacked.
    async fn answer(&self, request: &Delivery) -> Result<Option<Vec<u8>>, Failure> {
        let Some(path) = &self.exec else { return Ok(Some(self.text.clone().unwrap_or_default().into_bytes())) };
        let program = Program { path: path.into(), ..Program::default() };
        let input = Input { message: request, queue: None, dependencies: None, stdout: Stdout::Payload, pid: None };
        let (nacked, what) = match program.run(input, std::future::pending::<()>()).await? {
            Exited::Succeeded(stdout) => return Ok(Some(stdout)),
            Exited::Failed(error) | Exited::Declined(error) => (request.retry(&error), error),
            Exited::DeadLetter(reason) => (request.dead_letter(&reason), format!("dead-lettering: {reason}")),
            Exited::Postponed(delay) => (request.postpone(delay), format!("postponing for {}", human_duration(delay))),
            Exited::Terminated => unreachable!("nothing stops the program"),
        };
        let report = |what: &str| {
            let offset = request.offset;
            let attempt = request.attempt();
            output::print_stderr(&format!("offset {offset}, attempt {attempt}: {}", output::printable(what)));
        };
        report(&what);
        // A nack fails if the request has expired or was purged meanwhile. A fenced consumer also ends by itself.
        if let Err(error) = nacked.await {
            report(&format!("cannot nack the request: {error}"));
        }
        Ok(None)
    }

    fn add_context(&self, failure: Failure) -> Failure {
        failure.context(format_args!("cannot reply as {}", self.name))
    }
}
