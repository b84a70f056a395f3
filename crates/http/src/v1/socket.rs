//! An inbox over a WebSocket: messages come, acknowledgements and sends go.

use std::io::ErrorKind;
use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use hyper::StatusCode;
use hyper::upgrade::Upgraded;
use hyper_tungstenite::tungstenite::Error;
use hyper_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use hyper_tungstenite::tungstenite::protocol::{CloseFrame, Message as Frame, Role, WebSocketConfig};
use hyper_tungstenite::{HyperWebsocket, WebSocketStream};
use hyper_util::rt::TokioIo;
use openraft_rt::watch::WatchReceiver as _;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::events::{look_again, permit};
use super::messages::share;
use super::model::{Acknowledgement, Inbox, Message, Range, Receipt, Sending};
use super::problem::Problem;
use super::query::Query;
use crate::intake::Arriving;
use restante_broker::{Desk, Failure, FeedPermit, Look, Seen, Visit};
use restante_proto::limits;
use restante_proto::{Epoch, Name, Position, Refusal, RegistrationId};
use restante_runtime as runtime;
use restante_runtime::WatchReceiver;
use restante_state::Reading;

/// How often it is seen to it that the other end is there.
const PULSE: Duration = Duration::from_secs(15);
/// A client that said nothing for so many of these is gone: it does not even answer pings.
const PULSES: u32 = 3;
/// Bytes that are read at once. They stay as long as the connection.
const PIECE: usize = 8 << 10;
/// Bytes of a client's ping or pong apart from what is in it.
const CONTROL: usize = 6;

/// A client's connection.
type Stream = WebSocketStream<Arriving<TokioIo<Upgraded>>>;

/// What a client says.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Said {
    /// Acknowledge what was seen.
    Acknowledge {
        up_to: u64,
        #[serde(default)]
        ranges: Vec<Range>,
    },
    /// Send, as this client. Whatever `id` is, up to 1 KiB of it, the answer has it, too; with a `key` it may be repeated.
    Send {
        #[serde(default)]
        id: serde_json::Value,
        key: Option<String>,
        #[serde(flatten)]
        sending: Box<Sending>,
    },
}

/// What the server says.
#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Says {
    Inbox(Inbox),
    Message(Message),
    Acknowledged {
        acknowledged: u64,
    },
    Sent {
        id: serde_json::Value,
        #[serde(flatten)]
        receipt: Receipt,
    },
    Problem {
        id: serde_json::Value,
        problem: Problem,
    },
}

/// How somebody reads over a WebSocket; for the document.
#[derive(Debug, ToSchema)]
#[allow(dead_code, reason = "it says what the document says")]
pub struct SocketFrames {
    /// From the server: `inbox`, `message`, `acknowledged`, `sent`, `problem`. From the client: `acknowledge`, `send`.
    r#type: String,
}

/// An inbox over a WebSocket. JSON frames, each with a `type`.
///
/// The server says `inbox` when something about it is new, `message` for each message that waits or comes,
/// `acknowledged`, `sent` (with the `id` that the client gave: any JSON of up to 1 KiB) and `problem`. The client says
/// `{"type": "acknowledge", "up_to": 7}` and `{"type": "send", "id": 1, "to": "bob", "text": "hello"}`, the latter with
/// a `key` to be safe to repeat. With `attach` the connection becomes the inbox's reader, which ends another one. It is
/// the reader until it is closed, or until another one attaches, which closes it.
#[utoipa::path(
    get, path = "/v1/clients/{name}/inbox/socket", tag = "inbox", operation_id = "openSocket",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[A-Za-z0-9._-]{1,64}$", min_length = 1, max_length = 64),
        ("after" = Option<u64>, Query, description = "Only what is behind this position.", minimum = 0),
        ("registration" = Option<u64>, Query, description = "The registration that `after` was seen in. If the name has another one since, whose positions begin anew, everything in its inbox is shown.", minimum = 0),
        ("attach" = Option<bool>, Query, description = "Become the inbox's reader."),
        ("window" = Option<u32>, Query, description = "As the reader: unacknowledged messages that are shown at most; 1024 if it is not given.", minimum = 1, maximum = 65536),
    ),
    responses(
        (status = 101, description = "A WebSocket.", body = SocketFrames),
        (status = 400, description = "The query is not understood.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`read_by_session`, `epoch_moved`", body = Problem, content_type = "application/problem+json"),
        (status = 426, description = "`upgrade_required`: this path is a WebSocket's.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Not now: `Retry-After` says when to ask again.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Nobody knows whether it attached.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn prepare(desk: &Desk, name: &Name, query: &Query) -> Result<Socket, Problem> {
    let permit = permit(desk)?;
    let window = query.count("window", limits::READER_WINDOW_MAX as usize)?;
    let mut look = Look { after: query.after()?, registration: query.registration()?, ..Look::default() };
    let visit = desk.visit()?;
    let mut untold = Untold { visit: &visit, reader: None };
    if query.flag("attach")? {
        let window = window.map_or(limits::READER_WINDOW_DEFAULT, |window| window as u32);
        let nonce = rand::RngExt::random(&mut runtime::rng());
        let attached = visit.attach(name, nonce, None, None, window).await?;
        look.reader = Some((attached.registration, attached.epoch));
        untold.reader = Some((attached.registration, attached.epoch, attached.acknowledged));
    }
    let seen = match visit.look(name, look).await {
        // A page is not told why it gets no WebSocket: it sees by the `inbox` that it is another one.
        Err(Failure::Refused(Refusal::RegistrationEnded)) if look.registration.is_some() => {
            (look.registration, look.after) = (None, Position(0));
            visit.look(name, look).await
        }
        seen => seen,
    };
    // Whoever has attached has ended the reader before.
    let seen = seen.map_err(|failure| if look.reader.is_some() { failure.of_later_part() } else { failure })?;
    let reader = look.reader.or_else(|| without_reader(&seen)).unwrap_or((seen.registration, Epoch(0)));
    let leaving = desk.leaving();
    runtime::probe("an inbox read over a WebSocket");
    let (desk, name, first) = (desk.clone(), name.clone(), Some(seen));
    untold.reader = None;
    Ok(Socket { desk, name, look, reader, first, told: None, leaving, _permit: permit })
}

/// A reader that was attached and has no WebSocket yet. If it gets none (its client has gone, or the inbox could not be
/// read), it is detached again. Else the inbox would keep a reader that nobody is.
struct Untold<'a> {
    visit: &'a Visit,
    reader: Option<(RegistrationId, Epoch, Position)>,
}

impl Drop for Untold<'_> {
    fn drop(&mut self) {
        if let Some((registration, epoch, acknowledged)) = self.reader {
            self.visit.leave(registration, epoch, acknowledged);
        }
    }
}

/// How connections of WebSockets are limited.
pub(super) fn config() -> WebSocketConfig {
    WebSocketConfig::default()
        .read_buffer_size(PIECE)
        .max_message_size(Some(limits::HTTP_BODY_BYTES_MAX))
        .max_frame_size(Some(limits::HTTP_BODY_BYTES_MAX))
}

/// A path of a WebSocket was asked for without one.
pub(super) fn upgrade_required() -> Problem {
    let detail = "this path is a WebSocket's: connect with one, by HTTP/1.1 (also from a proxy to this server)";
    Problem::new(StatusCode::UPGRADE_REQUIRED, "upgrade_required", detail)
}

/// One client's connection.
pub(super) struct Socket {
    desk: Desk,
    name: Name,
    look: Look,
    /// Under which registration and epoch it acknowledges.
    reader: (RegistrationId, Epoch),
    first: Option<Seen>,
    /// What was said of the inbox last.
    told: Option<(Position, Epoch, Reading)>,
    leaving: WatchReceiver<bool>,
    _permit: FeedPermit,
}

impl Socket {
    /// Serves it to its end.
    pub async fn serve(mut self, upgraded: HyperWebsocket) {
        let Ok(socket) = upgraded.await else { return self.detach().await };
        // Nothing was read yet.
        let stream = Arriving::new(self.desk.clone(), socket.into_inner());
        let mut socket = WebSocketStream::from_raw_socket(stream, Role::Server, Some(config())).await;
        if let Err(error) = self.talk(&mut socket).await {
            tracing::debug!(client = %self.name, %error, "a WebSocket ended");
            // What it said found no room, or did not come to its end.
            if let Error::Io(error) = error
                && matches!(error.kind(), ErrorKind::QuotaExceeded | ErrorKind::TimedOut)
            {
                let _ = close(&mut socket, CloseCode::Again, "what you said found no room, or took too long").await;
            }
        }
        // The connection is there until then, so that it still counts as one.
        self.detach().await;
    }

    /// Whoever has attached by this connection reads no more. That acknowledges nothing: what was shown may come again,
    /// with its mark.
    async fn detach(self) {
        let Some((registration, epoch)) = self.look.reader else { return };
        // If nothing comes of it, the next reader ends this one.
        if let Ok(visit) = self.desk.visit() {
            let _ = visit.detach(&self.name, registration, epoch, None).await;
        }
    }

    async fn talk(&mut self, socket: &mut Stream) -> Result<(), Error> {
        if let Some(seen) = self.first.take() {
            self.tell(socket, &seen).await?;
        }
        let (desk, name) = (self.desk.clone(), self.name.clone());
        let mut silent = 0;
        loop {
            let looking = look_again(&desk, &name, Look { wait: PULSE, ..self.look });
            let mut looking = std::pin::pin!(looking);
            // What it says is heard while it waits for messages.
            let seen = loop {
                tokio::select! {
                    biased;
                    _ = self.leaving.changed() => return close(socket, CloseCode::Away, "the server stops").await,
                    // Before a client that always has something to say. It has its turn while the next look waits for the cluster.
                    seen = looking.as_mut() => break seen,
                    frame = socket.next() => {
                        silent = 0;
                        match frame.transpose()? {
                            None => return Ok(()),
                            // tungstenite has its answer ready, which goes out with whatever is written next.
                            Some(Frame::Close(_)) => return socket.flush().await,
                            Some(Frame::Text(text)) => {
                                let answer = answer(&desk, &name, self.reader, text.as_str()).await;
                                drop(text);
                                socket.get_mut().dealt_with(usize::MAX);
                                say(socket, &answer).await?;
                            }
                            Some(Frame::Binary(_)) => return close(socket, CloseCode::Unsupported, "say it as text").await,
                            // tungstenite answers pings by itself.
                            Some(control) => socket.get_mut().dealt_with(CONTROL + control.len()),
                        }
                    }
                }
            };
            match seen {
                Ok(seen) if seen.messages.is_empty() => {
                    silent += 1;
                    if silent > PULSES {
                        return close(socket, CloseCode::Away, "you do not answer").await;
                    }
                    // Others may have read meanwhile, and have left another epoch.
                    self.tell(socket, &seen).await?;
                    socket.send(Frame::Ping(bytes::Bytes::new())).await?;
                }
                Ok(seen) => self.tell(socket, &seen).await?,
                Err(problem) => {
                    let text = problem.code.clone();
                    say(socket, &Says::Problem { id: serde_json::Value::Null, problem }).await?;
                    return close(socket, CloseCode::Again, &text).await;
                }
            }
        }
    }

    async fn tell(&mut self, socket: &mut Stream, seen: &Seen) -> Result<(), Error> {
        self.look.registration = Some(seen.registration);
        if self.look.reader.is_none() {
            self.reader = without_reader(seen).unwrap_or(self.reader);
        }
        let news = Some((seen.acknowledged, seen.epoch, seen.reading));
        if self.told != news {
            self.told = news;
            say(socket, &Says::Inbox(Inbox::about(&self.name, seen))).await?;
        }
        for (delivery, content) in &seen.messages {
            self.look.after = self.look.after.max(delivery.position);
            say(socket, &Says::Message(Message::new(delivery, content))).await?;
        }
        Ok(())
    }
}

/// As whom somebody acknowledges who is not the reader: in the epoch that was seen last. That of a reader without a session is
/// its own, and would take its messages from it; a session's is refused anyway.
fn without_reader(seen: &Seen) -> Option<(RegistrationId, Epoch)> {
    (seen.reading != Reading::Apart).then_some((seen.registration, seen.epoch))
}

/// What a client says, if it is no more than it may be: the `id` is held until the client has read the answer.
fn understood(text: &str) -> Result<Said, Problem> {
    let invalid = |what: &str, most: usize| Problem::invalid(format!("{what}, and {most} are allowed"));
    if !super::has_few_values(text.as_bytes(), limits::SOCKET_VALUES_MAX) {
        return Err(invalid("this has too many values", limits::SOCKET_VALUES_MAX));
    }
    let said: Said = serde_json::from_str(text).map_err(Problem::invalid)?;
    if let Said::Send { id, .. } = &said
        && id.to_string().len() > limits::SOCKET_ID_BYTES_MAX
    {
        return Err(invalid("`id` has too many bytes", limits::SOCKET_ID_BYTES_MAX));
    }
    Ok(said)
}

async fn answer(desk: &Desk, name: &Name, reader: (RegistrationId, Epoch), text: &str) -> Says {
    let problem = |id, problem| Says::Problem { id, problem };
    let said = match understood(text) {
        Ok(said) => said,
        Err(bad) => return problem(serde_json::Value::Null, bad),
    };
    match said {
        Said::Acknowledge { up_to, ranges } => {
            let (registration, epoch) = (reader.0.0, reader.1.0);
            let body = Acknowledgement { registration, epoch, up_to, ranges };
            match acknowledge(desk, name, &body).await {
                Ok(acknowledged) => Says::Acknowledged { acknowledged },
                Err(bad) => problem(serde_json::Value::Null, bad),
            }
        }
        Said::Send { id, key, sending } => match send(desk, name, key.as_deref(), &sending).await {
            Ok(receipt) => Says::Sent { id, receipt },
            Err(bad) => problem(id, bad),
        },
    }
}

async fn acknowledge(desk: &Desk, name: &Name, body: &Acknowledgement) -> Result<u64, Problem> {
    Ok(super::inbox::take(&desk.visit()?, name, body).await?.0)
}

async fn send(desk: &Desk, name: &Name, key: Option<&str>, sending: &Sending) -> Result<Receipt, Problem> {
    sending.without_sender()?;
    share(&desk.visit()?, name, key, &sending.outgoing()?).await
}

async fn say(socket: &mut Stream, says: &Says) -> Result<(), Error> {
    let text = serde_json::to_string(says).unwrap_or_default();
    socket.send(Frame::Text(text.into())).await
}

async fn close(socket: &mut Stream, code: CloseCode, reason: &str) -> Result<(), Error> {
    socket.send(Frame::Close(Some(CloseFrame { code, reason: reason.into() }))).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_any_json_that_is_small() {
        let send = |id: &str| understood(&format!(r#"{{"type": "send", "id": {id}, "to": "bob", "text": "x"}}"#));
        assert!(matches!(send(r#"{"n": [1, null]}"#), Ok(Said::Send { .. })));
        let text = |length| format!("\"{}\"", "x".repeat(length));
        assert!(send(&text(limits::SOCKET_ID_BYTES_MAX - 2)).is_ok());
        assert!(send(&text(limits::SOCKET_ID_BYTES_MAX - 1)).is_err());
        assert!(send(&format!("[{}0]", "{},".repeat(limits::SOCKET_VALUES_MAX))).is_err());
    }
}
