//! Describes calls and their outcomes in one line each. Options that have their default value are left out.

use std::fmt::{self, Debug, Display, Formatter};

use restante_proto::messaging::sharing::{Recipients, SendOptions};
use restante_proto::request::command::{Command, Headers};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::Query;
use restante_proto::security::auth::{Credentials, Secret};

use super::{
    Action, Call, Closing, Connect, Delivery, DeliveryId, Entry, Failure, Label, Message, Observation, Received, Reply,
    SessionOptions, Settle, brief,
};

/// The fields of a struct, without its name.
fn fields(value: &impl Debug) -> String {
    let text = brief(value);
    text.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')')).unwrap_or_default().to_owned()
}

/// An enum variant with its name in words: `create queue (queue: jobs)`.
fn phrase(value: &impl Debug) -> String {
    let mut words = String::new();
    for c in brief(value).chars().take_while(|c| *c != '(') {
        words.extend((c.is_uppercase() && !words.is_empty()).then_some(' '));
        words.push(c.to_ascii_lowercase());
    }
    words + &details([fields(value)])
}

/// The parts that are not empty, in parentheses after a space.
fn details(parts: impl IntoIterator<Item = String>) -> String {
    let text = list(parts.into_iter().filter(|part| !part.is_empty()));
    if text.is_empty() { text } else { format!(" ({text})") }
}

fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

fn optional(name: &str, value: Option<impl Display>) -> String {
    value.map(|value| format!("{name} {value}")).unwrap_or_default()
}

fn label(payload: &[u8]) -> String {
    Label::of(payload).map_or_else(|| format!("a message of {} bytes", payload.len()), |label| label.to_string())
}

fn headers(headers: &Headers) -> String {
    list(headers.iter().map(|(name, value)| format!("{name}={value:.60}")))
}

/// Enough of a token to tell it from the others.
fn token(secret: &Secret) -> String {
    format!("token {:.10}", secret.expose())
}

impl Display for Message {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let options = fields(&SendOptions { idempotency_key: None, ..self.options });
        let key = optional("idempotency key", self.idempotency_key.as_ref());
        let parts = [optional("QoS", self.qos), options, key, headers(&self.headers)];
        write!(f, "{}{}", label(&self.payload), details(parts))
    }
}

impl Display for Delivery {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        // These are the same for every delivery of a message, and the ledger has them.
        const CONSTANT: [&str; 5] = ["message", "producer", "sequence", "timestamp", "content_bytes"];
        let mut metadata = self.metadata.pattern().clone();
        if let Some(fields) = metadata.as_object_mut() {
            fields.retain(|name, _| !CONSTANT.contains(&name.as_str()));
        }
        let parts = [fields(&format_args!("{metadata}")), self.headers.as_ref().map(headers).unwrap_or_default()];
        write!(f, "{}{}", label(&self.payload), details(parts))
    }
}

impl Display for DeliveryId {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Offset { offset, epoch, .. } => write!(f, "offset {offset}{}", optional(" in epoch", *epoch)),
            Self::Lease(consumer, tag) => write!(f, "lease {tag} of consumer {consumer}"),
            Self::Packet { .. } => f.write_str(&phrase(self)),
        }
    }
}

impl Display for Connect {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "connect over {}", self.protocol)?;
        match &self.credentials {
            Some(Credentials::Token(secret)) => write!(f, " with {}", token(secret))?,
            Some(Credentials::Password { user, password }) => write!(f, " as {user}:{}", password.expose())?,
            None => {}
        }
        f.write_str(&optional(" in namespace", self.namespace.as_ref()))?;
        let Some(session) = &self.session else { return Ok(()) };
        let will = session.will.as_ref().map(|(will, message)| format!("{message}{}", details([fields(will)])));
        let options = details([fields(&SessionOptions { will: None, ..session.clone() })]);
        write!(f, "{options}{}", optional(" with will:", will))
    }
}

fn recipients(to: &Recipients) -> String {
    match to {
        Recipients::Client(name) => format!("inbox {name}"),
        Recipients::Clients(names) => format!("inboxes {}", list(names)),
        Recipients::Topic(name) => format!("topic {name}"),
        Recipients::Queue(name) => format!("queue {name}"),
        Recipients::Exchange(name) => format!("exchange {name:?}"),
        Recipients::Job(job) => fields(job),
        Recipients::Broadcast => "all clients".to_owned(),
        Recipients::AckAndSend(request) => brief(request),
        Recipients::Position(advance) => brief(advance),
    }
}

impl Display for Action {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connect(connect) => write!(f, "{connect}"),
            Self::Operate(Operation::Access(change)) => f.write_str(&phrase(change)),
            Self::Operate(operation) => f.write_str(&phrase(operation)),
            Self::Query { query: Query::Access(query), .. } => write!(f, "query {}", phrase(query)),
            Self::Query { query, wait_ms: 0 } => write!(f, "query {}", phrase(query)),
            Self::Query { query, wait_ms } => write!(f, "query {}, waiting up to {wait_ms} ms", phrase(query)),
            Self::SetPassword { user, password: None } => write!(f, "remove the password of {user}"),
            Self::SetPassword { user, password: Some(new) } => {
                write!(f, "set the password of {user} to {}", new.expose())
            }
            Self::Send { from, to, messages } => write!(f, "send {} from {from} to {}", list(messages), recipients(to)),
            Self::Request { from, to, message, timeout_ms } => {
                write!(f, "request {message} from {from} to {to}, waiting up to {timeout_ms} ms")
            }
            Self::Forge(payload) => write!(f, "forge {}", brief(&Command::decode(payload).ok().map(|it| it.0))),
            Self::Consume(source) => write!(f, "consume {}", phrase(source)),
            Self::Settle { consumer, delivery, settle: Settle::AckAndSend { from, results } } => {
                let results = list(results.iter().map(|(to, message)| format!("{message} to {to}")));
                write!(f, "ack {delivery} through {consumer}, and send from {from}: {results}")
            }
            Self::Settle { consumer, delivery, settle: Settle::Complete(result) } => {
                write!(f, "complete {delivery} through {consumer} with {}", label(result))
            }
            Self::Settle { consumer, delivery, settle } => {
                write!(f, "{} {delivery} through {consumer}", phrase(settle))
            }
            Self::Subscribe(to, options) => write!(f, "subscribe to {}{}", phrase(to), details([fields(options)])),
            Self::Unsubscribe(from) => write!(f, "unsubscribe from {}", phrase(from)),
            Self::Close(handle, Closing::Graceful) => write!(f, "close {handle}"),
            Self::Close(handle, Closing::Abrupt) => write!(f, "drop {handle}"),
            Self::Close(handle, closing) => write!(f, "{} {handle}", phrase(closing)),
            _ => f.write_str(&phrase(self)),
        }
    }
}

impl Display for Call {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let connection = optional(" on", Some(self.connection).filter(|connection| *connection != self.id));
        write!(f, "{}{connection}: {}", self.id, self.action)
    }
}

impl Display for Reply {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Operated(outcome) => f.write_str(&brief(outcome)),
            Self::Answer(answer, messages) if messages.is_empty() => f.write_str(&brief(answer)),
            Self::Answer(answer, messages) => write!(f, "{} with {}", brief(answer), list(messages)),
            Self::Token(secret) => f.write_str(&token(secret)),
            Self::Backup(backup) => write!(f, "{backup:?}"),
            Self::Sent(outcomes) => {
                f.write_str(&list(outcomes.iter().map(|sent| sent.as_ref().map_or_else(Failure::to_string, brief))))
            }
            Self::Replied(Some(reply)) => write!(f, "the reply {reply}"),
            Self::Replied(None) => f.write_str("no reply in time"),
            _ => f.write_str(&phrase(self)),
        }
    }
}

impl Display for Failure {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rejected(code) => write!(f, "rejected with {}", brief(code)),
            _ => f.write_str(&phrase(self)),
        }
    }
}

impl Display for Received {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Message(id, delivery) => write!(f, "{delivery} as {id}"),
            Self::Ended(failure) => write!(f, "its end: {failure}"),
            _ => f.write_str(&phrase(self)),
        }
    }
}

impl Display for Observation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Called(call) => write!(f, "{call}"),
            Self::Returned(call, Ok(reply)) => write!(f, "{call} returns {reply}"),
            Self::Returned(call, Err(failure)) => write!(f, "{call} fails: {failure}"),
            Self::Mqtt(connection, wire) => write!(f, "{connection} {wire}"),
            Self::Amqp(connection, event) => write!(f, "{connection} {event}"),
            Self::Receiving(consumer) => write!(f, "{consumer} waits"),
            Self::Received(consumer, received) => write!(f, "{consumer} receives {received}"),
            Self::Receipt(label, copies) => write!(f, "gets the receipt for {label}{}", details([fields(copies)])),
            _ => f.write_str(&phrase(self)),
        }
    }
}

impl Display for Entry {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3} s {} {}", self.at.as_secs_f64(), self.process, self.observation)
    }
}
