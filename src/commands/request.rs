//! `restante request` and `restante reply`.

use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use restante_client::{Client, Consumer, Delivery, Message, Producer, RequestError, Requester, SendError};
use restante_proto::limits;
use restante_proto::{Name, SendRejection};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::commands::consume;
use crate::common::connection::ConnectArgs;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::output::{self, Output};
use crate::common::values;

/// Send a request to a client and print the reply.
///
/// Fails immediately if the recipient is not registered, and exits with 4 if no reply arrives before the deadline. The
/// reply goes to a temporary inbox, so the sender's own consumer is not affected.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante request --from alice --to bob 'what is the time?'
  restante request --from alice --to bob --deadline 500ms 'quick!' --json | jq -r .payload")]
pub struct Request {
    /// Client name of the sender
    #[arg(long, value_name = "NAME")]
    from: Name,
    /// Client name of the recipient
    #[arg(long, value_name = "NAME")]
    to: Name,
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
    pub async fn run(&self, connection: &ConnectArgs) -> Result<(), Failure> {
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
        let result = tokio::select! {
            biased;
            _ = interrupt.next() => Err(Failure::interrupted()),
            reply = requester.request(&self.to, message, self.deadline) => reply.map_err(|error| self.request_failure(error)),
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

    fn request_failure(&self, error: RequestError) -> Failure {
        let failure = match error {
            RequestError::Send(error) => error.into(),
            RequestError::Client(error) => error.into(),
            error => Failure::new(Exit::Unavailable, error.to_string()),
        };
        failure.context(format_args!("request to {} failed", self.to))
    }
}

/// Reply to incoming requests.
///
/// The reply is TEXT, or the output of a program that receives the request on stdin. A request is acked only after its
/// reply is durable, so it is redelivered if this command dies. Messages that do not ask for a reply are acked and
/// skipped, as are requests whose reply is rejected because the requester's inbox is full.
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
    /// Replies until `--count` is reached or Ctrl-C. Fails if the program fails or another consumer takes over.
    pub async fn run(&self, connection: &ConnectArgs) -> Result<(), Failure> {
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
            if let Some(to) = request.reply_to() {
                let reply = request.reply(self.reply_payload(&request).await?);
                match producer.send(&to, reply).await?.await {
                    Ok(_) => left -= 1,
                    // The requester may have timed out and deleted its temporary inbox.
                    Err(SendError::Rejected(SendRejection::NoSuchClient)) => {
                        tracing::info!(%to, "dropping reply: the requester is no longer registered");
                    }
                    // The requester's inbox is full. Skip the request so that it does not block the ones after it.
                    Err(SendError::Rejected(reason)) => {
                        output::print_stderr(&format!("skipping a request: the reply to {to} was rejected: {reason}"));
                    }
                    // The reply may not be durable, so leave the request unacked for redelivery.
                    Err(error) => return Err(Failure::from(error).context(format_args!("cannot reply to {to}"))),
                }
            }
            consumer.ack_up_to(request.offset);
        }
        Ok(())
    }

    async fn reply_payload(&self, request: &Delivery) -> Result<Vec<u8>, Failure> {
        let Some(program) = &self.exec else { return Ok(self.text.clone().unwrap_or_default().into_bytes()) };
        let failed = |what: &str| Failure::new(Exit::Failed, format!("{program} {what}"));
        let mut command = tokio::process::Command::new(program);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().map_err(|error| failed(&format!("could not be started: {error}")))?;
        let (input, output) = (child.stdin.take(), child.stdout.take());
        let write_stdin = async {
            if let Some(mut input) = input {
                // The program is free to ignore its stdin.
                let _ = input.write_all(&request.payload).await;
            }
            Ok::<_, Failure>(())
        };
        let read_stdout = async {
            let mut stdout = Vec::new();
            if let Some(output) = output {
                // The output may be endless, so read only one byte past the payload limit.
                let read = output.take(limits::PAYLOAD_BYTES_MAX as u64 + 1).read_to_end(&mut stdout).await;
                read.map_err(|error| failed(&format!("output could not be read: {error}")))?;
            }
            if stdout.len() > limits::PAYLOAD_BYTES_MAX {
                Err(failed("output exceeds the maximum payload size"))
            } else {
                Ok(stdout)
            }
        };
        let (stdout, ()) = tokio::try_join!(read_stdout, write_stdin)?;
        let status = child.wait().await.map_err(|error| failed(&format!("exit status could not be read: {error}")))?;
        if status.success() { Ok(stdout) } else { Err(failed(&format!("failed: {status}"))) }
    }

    fn add_context(&self, failure: Failure) -> Failure {
        failure.context(format_args!("cannot reply as {}", self.name))
    }
}
