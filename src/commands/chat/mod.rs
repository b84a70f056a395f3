//! `restante chat`: sends and receives messages in one terminal.

mod terminal;

use std::collections::VecDeque;

use clap::Args;
use futures::FutureExt as _;
use restante_client::{Client, Consumer, Error, Producer, PublishAckFuture, SendError};
use restante_proto::limits;
use restante_proto::{Name, ServerAddress};
use restante_runtime::WatchReceiver;

use self::terminal::{Input, Terminal};
use crate::commands::consume;
use crate::common::connection::Connection;
use crate::common::failure::{Exit, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::lines::{self, LineOutcomes, Outcome};
use crate::common::output::Output;

/// Send and receive messages interactively.
///
/// Each line you type is sent. Incoming messages are printed above the prompt and acked once printed. If the server
/// fails, the chat reconnects to another. Ctrl-D or Ctrl-C exits after all sent messages have their publish acks.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Chat commands:
  /to NAME      set the recipient
  /quit         exit (or press Ctrl-D or Ctrl-C)
  /help         list these commands
  //text        send a line that starts with a slash
With piped input, lines that start with any other /word are sent unchanged.

Examples:
  restante chat alice --to bob
  restante chat bob                        then type: /to alice

To send every line of a log, use: tail -f log | restante send --from alice --to bob --lines")]
pub struct Chat {
    /// Your client name
    name: Name,
    /// Initial recipient
    #[arg(long, value_name = "NAME")]
    to: Option<Name>,
    #[command(flatten)]
    output: Output,
}

const HELP: &str = "/to NAME  set the recipient    /quit  exit    //text  send a line that starts with a slash";

/// A parsed line of input.
#[derive(Debug, PartialEq, Eq)]
enum ChatInput<'a> {
    Empty,
    Message(&'a str),
    To(&'a str),
    Quit,
    Help,
    Unknown(&'a str),
}

/// Parses a line of input. An unknown `/word` is a mistyped command only if `interactive`; piped lines often start with
/// a path.
fn parse_line(line: &str, interactive: bool) -> ChatInput<'_> {
    let line = line.trim_end_matches(['\r', '\n']);
    let Some(command) = line.strip_prefix('/') else {
        return if line.trim().is_empty() { ChatInput::Empty } else { ChatInput::Message(line) };
    };
    if command.starts_with('/') {
        return ChatInput::Message(command);
    }
    match command.trim().split_once(char::is_whitespace).unwrap_or((command.trim(), "")) {
        ("to", name) => ChatInput::To(name.trim()),
        ("quit" | "q" | "exit", "") => ChatInput::Quit,
        ("help" | "h" | "?", "") => ChatInput::Help,
        (other, _) if interactive => ChatInput::Unknown(other),
        _ => ChatInput::Message(line),
    }
}

impl Chat {
    /// Runs the chat until end of input or Ctrl-C. Fails if another consumer takes over the inbox.
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let mut interrupt = Interrupt::new()?;
        let starting = async {
            let client = connection.connect(None).await?;
            let consumer = client.consume(&self.name, limits::PREFETCH_DEFAULT).await;
            let consumer = consumer.map_err(|error| self.add_context(error.into()))?;
            let producer = client.open_producer(&self.name).await.map_err(|error| self.add_context(error.into()))?;
            Ok::<_, Failure>((client, consumer, producer))
        };
        let (client, mut consumer, mut producer) = interrupt.race(starting).await?;
        let (terminal, input) = terminal::open(&format!("{}> ", self.name))?;
        let mut session = ChatSession {
            chat: self,
            to: self.to.clone(),
            is_piped: !terminal.is_interactive(),
            terminal,
            lines_read: 0,
            outcomes: LineOutcomes::default(),
            in_flight: VecDeque::new(),
            last_server: None,
            disconnected: false,
        };
        session.greet()?;
        let result = session.run(&client, &mut consumer, &mut producer, input, &mut interrupt).await;
        // A second Ctrl-C skips this graceful shutdown.
        let shutdown = async {
            let settled = session.await_publish_acks().await;
            if result.is_ok() {
                consumer.flush().await.map_err(|error| self.add_context(error.into()))?;
            }
            // Drop the producer: closing it would wait for unacked sends throughout an outage, while `Client::close`
            // has a timeout.
            drop(producer);
            let closed = consumer.close().await;
            client.close().await;
            if let Err(error) = closed {
                tracing::debug!(%error, "could not detach the consumer");
            }
            settled
        };
        let closed_result = interrupt.race(shutdown).await;
        while let Some((line, pending)) = session.in_flight.pop_front() {
            session.on_publish_ack(&line, lines::abandon(pending).map(drop))?;
        }
        if session.outcomes.last_line() == 0 {
            return result.and(closed_result);
        }
        match result {
            Ok(()) => session.outcomes.finish(None).and(closed_result),
            Err(failure) if failure.exit == Exit::BrokenPipe => session.outcomes.finish(None),
            Err(failure) => session.outcomes.finish(Some(failure)),
        }
    }

    fn add_context(&self, failure: Failure) -> Failure {
        failure.context(format_args!("cannot chat as {}", self.name))
    }
}

/// An input line that was sent.
struct SentLine {
    number: u64,
    to: Name,
}

/// The state of a running chat.
struct ChatSession<'a> {
    chat: &'a Chat,
    to: Option<Name>,
    terminal: Terminal,
    is_piped: bool,
    lines_read: u64,
    /// Empty unless the input is piped. An interactive chat reports each failure at once.
    outcomes: LineOutcomes,
    /// Sends awaiting a publish ack, oldest first.
    in_flight: VecDeque<(SentLine, PublishAckFuture)>,
    /// The most recently connected server, used to report failovers.
    last_server: Option<ServerAddress>,
    disconnected: bool,
}

impl ChatSession<'_> {
    fn greet(&mut self) -> Result<(), Failure> {
        let to = self
            .to
            .as_ref()
            .map_or_else(|| "no recipient (set one with /to NAME)".to_owned(), |to| format!("sending to {to}"));
        self.note(&format!("{}, {to}; type /help for commands, Ctrl-D to exit", self.chat.name))
    }

    /// Prints a status message, which is kept out of piped stdout.
    fn note(&mut self, text: &str) -> Result<(), Failure> {
        self.terminal.note(text)
    }

    async fn run(
        &mut self,
        client: &Client,
        consumer: &mut Consumer,
        producer: &mut Producer,
        mut input: Input,
        interrupt: &mut Interrupt,
    ) -> Result<(), Failure> {
        let mut server = client.server();
        loop {
            let next = tokio::select! {
                biased;
                _ = interrupt.next() => return Ok(()),
                next = consumer.next() => Event::Delivery(next),
                sent = next_publish_ack(&mut self.in_flight) => Event::Sent(sent),
                _ = server_changed(&mut server) => Event::ServerChanged,
                line = input.next() => Event::Line(line),
            };
            match next {
                Event::Delivery(None) => return Ok(()),
                Event::Delivery(Some(delivery)) => {
                    let delivery = delivery.map_err(|error| self.chat.add_context(error.into()))?;
                    if let Some(gap) = consume::gap_text(&delivery) {
                        self.terminal.note(&gap)?;
                    }
                    let line = consume::line(&delivery, self.chat.output);
                    tokio::select! {
                        biased;
                        _ = interrupt.next() => return Ok(()),
                        printed = self.terminal.print(&line) => printed?,
                    }
                    consumer.ack_up_to(delivery.offset);
                }
                Event::Sent((line, sent)) => {
                    let must_stop = self.is_piped && sent.is_err();
                    self.on_publish_ack(&line, sent)?;
                    if must_stop {
                        return Err(Failure::new(Exit::Failed, "stopped reading after the first failure"));
                    }
                }
                Event::ServerChanged => self.on_server_change(&mut server)?,
                Event::Line(None) => return Ok(()),
                Event::Line(Some(line)) => {
                    let line = line?;
                    self.lines_read += 1;
                    // During an outage, backpressure can block the send indefinitely, so keep it interruptible.
                    let keep_going = tokio::select! {
                        biased;
                        _ = interrupt.next() => return Ok(()),
                        handled = self.handle_line(&line, client, producer) => handled?,
                    };
                    if !keep_going {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Executes one line of input. Returns `false` if the chat should exit.
    async fn handle_line(&mut self, line: &str, client: &Client, producer: &mut Producer) -> Result<bool, Failure> {
        match parse_line(line, self.terminal.is_interactive()) {
            ChatInput::Empty => {}
            ChatInput::Quit => return Ok(false),
            ChatInput::Help => self.note(HELP)?,
            ChatInput::Unknown(command) => self.input_error(&format!("unknown command /{command}; {HELP}"))?,
            ChatInput::To(name) => match Name::new(name) {
                Ok(name) => {
                    self.note(&format!("now sending to {name}"))?;
                    self.to = Some(name);
                }
                Err(bad) => self.input_error(&bad.to_string())?,
            },
            ChatInput::Message(text) if text.len() > limits::PAYLOAD_BYTES_MAX => {
                self.input_error("the message exceeds the maximum payload size")?
            }
            ChatInput::Message(text) => match self.to.clone() {
                None => self.input_error("no recipient; set one with /to NAME")?,
                Some(to) => {
                    let mut sent = producer.send(&to, text).await;
                    if matches!(sent, Err(Error::ProducerLost { .. })) {
                        // The cluster closed the producer with sends in flight, e.g. while this machine was suspended.
                        // Those sends were already reported as unknown, so continue with a new producer.
                        let opened = client.open_producer(&self.chat.name).await;
                        *producer = opened.map_err(|error| self.chat.add_context(error.into()))?;
                        sent = producer.send(&to, text).await;
                    }
                    let line = SentLine { number: self.lines_read, to };
                    self.in_flight.push_back((line, sent.map_err(|error| self.chat.add_context(error.into()))?));
                }
            },
        }
        Ok(true)
    }

    /// Reports invalid input: a warning when interactive, a fatal error when piped.
    fn input_error(&mut self, text: &str) -> Result<(), Failure> {
        match self.terminal.is_interactive() {
            true => self.note(text),
            false => Err(Failure::new(Exit::Usage, text)),
        }
    }

    fn on_publish_ack(&mut self, line: &SentLine, sent: Result<(), SendError>) -> Result<(), Failure> {
        match sent {
            Ok(()) if self.is_piped => self.outcomes.accept(line.number),
            Ok(()) => {}
            Err(error) => {
                let outcome = Outcome::of(&error);
                let failure = Failure::from(error).context(format_args!("cannot send to {}", line.to));
                if !self.is_piped {
                    return self.note(&failure.text);
                }
                self.outcomes.fail(line.number, outcome, failure);
            }
        }
        Ok(())
    }

    fn on_server_change(&mut self, server: &mut WatchReceiver<Option<ServerAddress>>) -> Result<(), Failure> {
        let now = server.borrow_and_update().clone();
        match (&self.last_server, now) {
            (None, Some(now)) => self.last_server = Some(now),
            (Some(before), Some(now)) if self.disconnected || *before != now => {
                let text = format!("reconnected to server {} ({})", now.name, now.address);
                self.last_server = Some(now);
                self.disconnected = false;
                self.note(&text)?;
            }
            (Some(before), None) => {
                let text = format!("lost the connection to server {}; reconnecting", before.name);
                self.disconnected = true;
                self.note(&text)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Restores the terminal and waits for all outstanding publish acks.
    async fn await_publish_acks(&mut self) -> Result<(), Failure> {
        self.terminal.close();
        while !self.in_flight.is_empty() {
            let (line, sent) = next_publish_ack(&mut self.in_flight).await;
            self.on_publish_ack(&line, sent)?;
        }
        Ok(())
    }
}

enum Event {
    Delivery(Option<Result<restante_client::Delivery, Error>>),
    Sent((SentLine, Result<(), SendError>)),
    ServerChanged,
    Line(Option<Result<String, Failure>>),
}

/// Waits for the outcome of the oldest send. Never completes if none is in flight.
async fn next_publish_ack(flying: &mut VecDeque<(SentLine, PublishAckFuture)>) -> (SentLine, Result<(), SendError>) {
    let Some((_, pending)) = flying.front_mut() else { return std::future::pending().await };
    let sent = pending.map(|receipt| receipt.map(drop)).await;
    match flying.pop_front() {
        Some((line, _)) => (line, sent),
        None => std::future::pending().await,
    }
}

async fn server_changed(server: &mut WatchReceiver<Option<ServerAddress>>) {
    if server.changed().await.is_err() {
        // The client has shut down. The consumer reports that, so this branch stays pending.
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_messages_unless_they_are_commands() {
        for interactive in [true, false] {
            let typed = |line| parse_line(line, interactive);
            assert_eq!(typed("hello there\n"), ChatInput::Message("hello there"));
            assert_eq!(typed("  \n"), ChatInput::Empty);
            assert_eq!(typed("//etc is a directory"), ChatInput::Message("/etc is a directory"));
            assert_eq!(typed("/to  bob "), ChatInput::To("bob"));
            assert_eq!(typed("/to"), ChatInput::To(""));
            assert_eq!(typed("/quit"), ChatInput::Quit);
            assert_eq!(typed("/help"), ChatInput::Help);
        }
        assert_eq!(parse_line("/tobob x", true), ChatInput::Unknown("tobob"));
        assert_eq!(parse_line("/var/log/x: denied\n", false), ChatInput::Message("/var/log/x: denied"));
    }
}
