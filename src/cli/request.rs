//! `restante request` and `restante reply`.

use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use restante_client::{Client, Delivery, Inbox, Message, RequestError, Requester, SendError, SendStream};
use restante_proto::limits;
use restante_proto::{Name, SendRefusal};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::failure::{Exit, Failure, WhileDoing as _};
use super::interrupt::Interrupt;
use super::listen;
use super::output::{self, Output};
use super::reach::Reach;
use super::values;

/// Ask a client something, and print its reply.
///
/// If nobody has that name, it fails at once. Without a reply by the deadline it ends with 4. The reply comes into an
/// inbox of its own, which lives as long as the command, so that nobody who listens as the sender is disturbed.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante request --from alice --to bob 'what is the time?'
  restante request --from alice --to bob --deadline 500ms 'quick!' --json | jq -r .body")]
pub struct Request {
    /// The sender's name
    #[arg(long, value_name = "NAME")]
    from: Name,
    /// The recipient's name
    #[arg(long, value_name = "NAME")]
    to: Name,
    /// The question; one that begins with a dash goes behind --
    #[arg(value_name = "TEXT", allow_negative_numbers = true)]
    text: String,
    /// How long to wait for the reply
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = values::duration)]
    deadline: Duration,
    /// A header of the request; may be given several times
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = values::header)]
    headers: Vec<(String, String)>,
    #[command(flatten)]
    output: Output,
}

impl Request {
    /// Asks.
    ///
    /// # Errors
    /// There is nobody of that name, or no reply by the deadline.
    pub async fn run(&self, reach: &Reach) -> Result<(), Failure> {
        let mut interrupt = Interrupt::new()?;
        let opening = async {
            let client = reach.connect(None).await?;
            let opened = Requester::open(&client, &self.from).await;
            Ok::<_, Failure>((client, opened.while_doing(format_args!("cannot ask as {}", self.from))?))
        };
        let (client, mut requester) = interrupt.or(opening).await?;
        let message = self
            .headers
            .iter()
            .fold(Message::from(self.text.as_str()), |message, (name, value)| message.header(name, value));
        let asked = tokio::select! {
            biased;
            _ = interrupt.next() => Err(Failure::interrupted()),
            reply = requester.request(&self.to, message, self.deadline) => reply.map_err(|error| self.unanswered(error)),
        };
        // Whatever came of it, its inbox goes. A second Ctrl-C leaves that to the servers.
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
        output::print(&(listen::line(&asked?, self.output) + "\n"))?;
        if let Err(error) = closed {
            tracing::debug!(%error, "the inbox for replies was left");
        }
        Ok(())
    }

    fn unanswered(&self, error: RequestError) -> Failure {
        let failure = match error {
            RequestError::NotAsked(error) => error.into(),
            RequestError::Client(error) => error.into(),
            error @ RequestError::NoReply { .. } => Failure::new(Exit::Unavailable, error.to_string()),
        };
        failure.while_doing(format_args!("a request to {}", self.to))
    }
}

/// Answer requests, as they come.
///
/// Each request is answered with TEXT, or with what a program prints that is started for it and reads the request from
/// its standard input. A request is acknowledged once its reply is safe, so that one whose answerer dies is answered by
/// the next. One whose reply is refused, since the asker's inbox is full, is passed over, and so is a message that asks
/// for no reply.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante reply bob 'ask me later'
  restante reply bob --exec date                 until Ctrl-C
  restante reply bob --exec ./answer --count 1")]
pub struct Reply {
    /// The client's name
    name: Name,
    /// What to answer; what begins with a dash goes behind --
    #[arg(value_name = "TEXT", required_unless_present = "exec", allow_negative_numbers = true)]
    text: Option<String>,
    /// A program that answers: its standard output is the reply
    #[arg(long, value_name = "PROGRAM", conflicts_with = "text")]
    exec: Option<String>,
    /// End after so many requests
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

impl Reply {
    /// Answers.
    ///
    /// # Errors
    /// No such client, another reader took over, the program failed, or the cluster did not answer.
    pub async fn run(&self, reach: &Reach) -> Result<(), Failure> {
        let mut interrupt = Interrupt::new()?;
        let starting = async {
            let client = reach.connect(None).await?;
            let (stream, inbox) = self.ready(&client).await.map_err(|failure| self.ended(failure))?;
            Ok::<_, Failure>((client, stream, inbox))
        };
        let (client, stream, mut inbox) = interrupt.or(starting).await?;
        let answered = tokio::select! {
            biased;
            _ = interrupt.next() => Ok(()),
            answered = self.answer_all(&stream, &mut inbox) => answered.map_err(|failure| self.ended(failure)),
        };
        // A second Ctrl-C does not wait for the cluster: what was not acknowledged will be answered again.
        let leaving = async {
            // An inbox that has ended acknowledges nothing; why it ended is what there is to tell.
            if answered.is_ok() {
                inbox.flush().await?;
            }
            inbox.close().await?;
            stream.close().await?;
            client.close().await;
            Ok::<_, Failure>(())
        };
        let left = tokio::select! {
            biased;
            _ = interrupt.next() => Err(Failure::interrupted()),
            left = leaving => left.map_err(|failure| self.ended(failure)),
        };
        answered.and(left)
    }

    async fn ready(&self, client: &Client) -> Result<(SendStream, Inbox), Failure> {
        let stream = client.open_stream(&self.name).await?;
        let inbox = client.listen(&self.name, limits::READER_WINDOW_DEFAULT).await?;
        Ok((stream, inbox))
    }

    async fn answer_all(&self, stream: &SendStream, inbox: &mut Inbox) -> Result<(), Failure> {
        let mut left = self.count.unwrap_or(u64::MAX);
        while left > 0 {
            let Some(request) = inbox.next().await else { return Ok(()) };
            let request = request?;
            if let Some(to) = request.reply_to() {
                let reply = request.reply(self.body(&request).await?);
                match stream.send(&to, reply).await?.await {
                    Ok(_) => left -= 1,
                    // Whoever asked may have given up, and its inbox with it.
                    Err(SendError::Refused(SendRefusal::NoSuchClient)) => {
                        tracing::info!(%to, "a reply found nobody");
                    }
                    // Its inbox is full. Left there, the request would hold up all others.
                    Err(SendError::Refused(why)) => {
                        output::aside(&format!("the reply to {to} was refused, and its request is passed over: {why}"));
                    }
                    // It may not be safe: the next one that answers gets the request again.
                    Err(error) => return Err(Failure::from(error).while_doing(format_args!("the reply to {to}"))),
                }
            }
            inbox.acknowledge(request.position);
        }
        Ok(())
    }

    async fn body(&self, request: &Delivery) -> Result<Vec<u8>, Failure> {
        let Some(program) = &self.exec else { return Ok(self.text.clone().unwrap_or_default().into_bytes()) };
        let failed = |what: &str| Failure::new(Exit::Failed, format!("{program} {what}"));
        let mut command = tokio::process::Command::new(program);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().map_err(|error| failed(&format!("cannot be started: {error}")))?;
        let (input, output) = (child.stdin.take(), child.stdout.take());
        let feed = async {
            if let Some(mut input) = input {
                // It need not read it.
                let _ = input.write_all(&request.body).await;
            }
            Ok::<_, Failure>(())
        };
        let hear = async {
            let mut said = Vec::new();
            if let Some(output) = output {
                // It may never end: one byte too many is enough to know.
                let read = output.take(limits::BODY_BYTES_MAX as u64 + 1).read_to_end(&mut said).await;
                read.map_err(|error| failed(&format!("cannot be heard: {error}")))?;
            }
            if said.len() > limits::BODY_BYTES_MAX { Err(failed("said more than a message carries")) } else { Ok(said) }
        };
        let (said, ()) = tokio::try_join!(hear, feed)?;
        let status = child.wait().await.map_err(|error| failed(&format!("cannot be waited for: {error}")))?;
        if status.success() { Ok(said) } else { Err(failed(&format!("failed: {status}"))) }
    }

    fn ended(&self, failure: Failure) -> Failure {
        failure.while_doing(format_args!("cannot answer as {}", self.name))
    }
}
