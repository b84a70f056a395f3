//! The messages that a client publishes, from their frames to their confirms.
//!
//! The publishes of all channels are the sends of the connection's one producer, so their outcomes arrive in order.

use restante_broker::{OutgoingMessage, Published};
use restante_proto::messaging::sharing::{Recipients, SendOptions};
use restante_proto::routing::headers::Envelope;
use restante_proto::{Name, SendOutcome, SendRejection, limits};

use super::channel::{Channel, Step, Then};
use super::consuming::REPLY_TO;
use super::errors::Subject;
use super::{Call, Shared};
use crate::codec::{self, Frame};
use crate::failure::{Code, Failure};
use crate::message::{Head, Properties};

/// The messages whose bodies are arriving on the channels of one connection may be this many times the payload limit.
const UNFINISHED_PAYLOADS_MAX: usize = 16;
/// Maximum number of exchanges that a connection remembers to exist.
const KNOWN_EXCHANGES_MAX: usize = 1024;

/// Where the outcome of a publish is reported.
#[derive(Debug)]
pub(super) struct Origin {
    pub channel: u16,
    is_mandatory: bool,
}

/// A complete and valid publish.
#[derive(Debug)]
pub(super) struct Message {
    outgoing: OutgoingMessage,
    is_mandatory: bool,
    wants_direct_reply: bool,
}

impl Message {
    pub fn bytes(&self) -> usize {
        self.outgoing.content.len()
    }
}

/// The delivery tags of a channel's publishes.
#[derive(Debug, Default)]
pub(super) struct Confirms {
    /// The last one that has an outcome.
    answered: u64,
    /// The last one whose outcome the client was sent. Those after it have succeeded.
    sent: u64,
}

/// The message that is arriving on a channel.
#[derive(Debug, Default)]
pub(super) struct Assembly {
    expects: Expects,
    exchange: String,
    routing_key: String,
    is_mandatory: bool,
    is_immediate: bool,
    wants_direct_reply: bool,
    /// `None` if the message was rejected, and its body is skipped.
    head: Option<Head>,
    content: Vec<u8>,
    /// The message's part of [`Shared::unfinished_bytes`].
    announced_bytes: usize,
    /// The last queue that was published to, which saves an allocation per message.
    queue: Option<Name>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Expects {
    #[default]
    Method,
    Header,
    /// This many further bytes of the body.
    Body(u64),
}

impl Assembly {
    pub fn is_idle(&self) -> bool {
        self.expects == Expects::Method
    }

    pub fn abandon(&mut self, shared: &mut Shared) {
        shared.unfinished_messages -= usize::from(self.head.is_some());
        shared.unfinished_bytes -= std::mem::take(self).announced_bytes;
    }

    /// Notes how many bytes of the body are missing. Returns the message once it is complete.
    fn expect_body(&mut self, shared: &mut Shared, missing: u64) -> Option<Message> {
        self.expects = if missing > 0 { Expects::Body(missing) } else { Expects::Method };
        let head = self.head.take_if(|_| missing == 0)?;
        shared.unfinished_messages -= 1;
        shared.unfinished_bytes -= std::mem::take(&mut self.announced_bytes);
        if head.is_direct && self.queue.as_ref().is_none_or(|queue| queue.as_str() != self.routing_key) {
            self.queue = Name::new(&self.routing_key).ok();
        }
        let to = match &self.queue {
            Some(queue) if head.is_direct => Recipients::Queue(queue.clone()),
            _ => Recipients::Exchange(self.exchange.clone()),
        };
        let options = SendOptions { ttl_ms: head.ttl_ms, ..SendOptions::default() };
        let outgoing = OutgoingMessage { to, options, content: std::mem::take(&mut self.content).into() };
        Some(Message { outgoing, is_mandatory: self.is_mandatory, wants_direct_reply: self.wants_direct_reply })
    }
}

impl Channel {
    /// Takes the channel's next frame, and returns the step that it completes.
    pub fn assemble(&mut self, shared: &mut Shared, frame: Frame<'_>) -> Result<Option<Step>, Failure> {
        let assembly = &mut self.assembly;
        let unexpected = |reason| Failure::new(Code::UnexpectedFrame, reason);
        let message = match (assembly.expects, frame) {
            (Expects::Method, Frame::Method(method)) => return Ok(Some(Step::Method(method))),
            (Expects::Method, Frame::Publish(publish)) => {
                publish.exchange.clone_into(&mut assembly.exchange);
                publish.routing_key.clone_into(&mut assembly.routing_key);
                assembly.is_mandatory = publish.mandatory;
                assembly.is_immediate = publish.immediate;
                assembly.expects = Expects::Header;
                None
            }
            (Expects::Header, Frame::Header { body_bytes, properties }) => {
                let failure = self.on_header(shared, body_bytes, properties).err();
                self.assembly.expect_body(shared, body_bytes).map(Ok).or(failure.map(Err))
            }
            (Expects::Body(missing), Frame::Body(body)) => {
                let missing = missing.checked_sub(body.len() as u64).ok_or_else(|| {
                    Failure::new(Code::FrameError, "the body is larger than its header says").during(codec::PUBLISH)
                })?;
                if assembly.head.is_some() {
                    assembly.content.reserve_exact(body.len() + missing as usize);
                    assembly.content.extend_from_slice(body);
                }
                assembly.expect_body(shared, missing).map(Ok)
            }
            (Expects::Method, _) => return Err(unexpected("expected a method frame, but got content")),
            (Expects::Header, _) => return Err(unexpected("expected a content header").during(codec::PUBLISH)),
            (Expects::Body(_), _) => return Err(unexpected("expected a content body").during(codec::PUBLISH)),
        };
        Ok(message.map(Step::Publish))
    }

    /// Checks a message's size and properties, and starts its content.
    fn on_header(&mut self, shared: &mut Shared, body_bytes: u64, properties: &[u8]) -> Result<(), Failure> {
        let max_payload = shared.terms.max_payload;
        let user = &shared.terms.negotiated.user;
        if self.assembly.is_immediate {
            // The tests of py-amqp compare the whole text.
            return Err(Failure::new(Code::NotImplemented, "immediate=true"));
        } else if body_bytes > max_payload as u64 {
            let reason = format_args!("message size {body_bytes} is larger than configured max size {max_payload}");
            return Err(Failure::new(Code::PreconditionFailed, reason));
        } else if shared.unfinished_bytes >= UNFINISHED_PAYLOADS_MAX * max_payload.max(codec::FRAME_BYTES_MAX as usize)
        {
            let reason = "too many large messages are unfinished; publish on fewer channels at once";
            return Err(Failure::new(Code::ResourceError, reason));
        }
        let mut properties = Properties::parse(properties)?;
        if let Some(claimed) = properties.user_id.filter(|it| *it != user.as_bytes()).map(String::from_utf8_lossy) {
            let reason = format_args!("user_id property set to '{claimed}' but authenticated user was '{user}'");
            return Err(Failure::new(Code::PreconditionFailed, reason));
        }
        let reply_queue = (properties.reply_to == Some(REPLY_TO.as_bytes())).then(|| self.reply_queue(shared));
        properties.reply_to = reply_queue.as_ref().map(|name| name.as_bytes()).or(properties.reply_to);
        let assembly = &mut self.assembly;
        shared.head.clear();
        assembly.head = Some(properties.write_head(&assembly.exchange, &assembly.routing_key, &mut shared.head)?);
        assembly.wants_direct_reply = reply_queue.is_some();
        assembly.announced_bytes = shared.head.len() + body_bytes as usize;
        shared.unfinished_messages += 1;
        shared.unfinished_bytes += assembly.announced_bytes;
        // The memory for a large body is allocated only when that starts to arrive.
        assembly.content.reserve_exact(assembly.announced_bytes.min(limits::FRAME_SMALL_BYTES));
        assembly.content.extend_from_slice(&shared.head);
        Ok(())
    }

    pub fn publish(&mut self, shared: &mut Shared, message: Message) -> Result<(), Failure> {
        if message.wants_direct_reply && !self.has_reply_consumer() {
            return Err(Failure::new(Code::PreconditionFailed, "fast reply consumer does not exist"));
        }
        match &message.outgoing.to {
            // A missing exchange must close the channel before its later publishes and acks take effect.
            Recipients::Exchange(exchange) if !exchange.is_empty() && !shared.exchanges.contains(exchange) => {
                let subject = Subject::exchange(exchange);
                let name = Name::new(exchange).map_err(|_| subject.not_found(shared))?;
                shared.backlog_bytes += message.bytes();
                shared.lookups += 1;
                self.call(shared, Call::FindExchange(name), subject, Then::Publish(message));
            }
            _ => self.submit_or_hold(shared, message)?,
        }
        Ok(())
    }

    fn submit_or_hold(&mut self, shared: &mut Shared, message: Message) -> Result<(), Failure> {
        match &mut self.transaction {
            Some(transaction) => transaction.hold(shared, message)?,
            None => self.submit(shared, message),
        }
        Ok(())
    }

    pub fn on_exchange_found(&mut self, shared: &mut Shared, message: Message) -> Result<(), Failure> {
        if shared.exchanges.len() >= KNOWN_EXCHANGES_MAX {
            shared.exchanges.clear();
        }
        shared.exchanges.insert(route(&message.outgoing).0.to_owned());
        self.submit_or_hold(shared, message)
    }

    pub fn submit(&mut self, shared: &mut Shared, Message { outgoing, is_mandatory, .. }: Message) {
        shared.publisher.push(outgoing, Origin { channel: self.number, is_mandatory });
        shared.counts.publishes += 1;
        self.unanswered += 1;
        self.deliveries.last_publish = shared.publisher.confirmed() + shared.publisher.len() as u64;
        if self.confirms.is_none() {
            shared.last_without_confirm = self.deliveries.last_publish;
        }
    }

    /// Returns whether the publish is [lost](Self::lose_publish) for a client that could not have waited for it.
    pub fn on_outcome(
        &mut self,
        shared: &mut Shared,
        Published { message, token, outcome }: Published<Origin>,
    ) -> bool {
        self.unanswered -= 1;
        let is_accepted = match outcome {
            SendOutcome::Reached { inboxes: 0, full: 0 } | SendOutcome::Rejected(SendRejection::NoSuchQueue) => {
                if token.is_mandatory {
                    let (exchange, routing_key) = route(&message);
                    // Some clients attribute a return to the oldest unconfirmed publish.
                    self.send_confirms(shared);
                    shared.output.returned(self.number, exchange, routing_key, &message.content);
                    shared.counts.returns += 1;
                }
                true
            }
            SendOutcome::Reached { full: 1.., .. } | SendOutcome::Rejected(SendRejection::LengthLimit) => false,
            SendOutcome::Rejected(rejection) => {
                // The confirm of a later publish would cover this one too.
                self.send_confirms(shared);
                self.confirms = None;
                self.deliveries.revoke_held(shared.publisher.confirmed());
                shared.exchanges.clear();
                let is_lost = self.lose_publish(shared);
                self.fail(shared, failure(shared, &message, rejection).during(codec::PUBLISH));
                return is_lost;
            }
            _ => true,
        };
        self.answer_publish(shared, is_accepted);
        false
    }

    /// Confirms or nacks the oldest publish without an answer.
    fn answer_publish(&mut self, shared: &mut Shared, is_accepted: bool) {
        if !is_accepted && self.transaction.is_some() {
            self.deliveries.revoke_held(shared.publisher.confirmed());
            let reason = "partial tx completion: a full queue has refused a message, so the acks are not applied";
            return self
                .fail(shared, Failure::new(Code::PreconditionFailed, reason).during(super::transactions::COMMIT));
        }
        if !is_accepted {
            self.send_confirms(shared);
        }
        let Some(confirms) = &mut self.confirms else { return };
        confirms.answered += 1;
        if !is_accepted {
            confirms.sent = confirms.answered;
            shared.output.nack(self.number, confirms.sent, false);
            shared.counts.nacks += 1;
        }
    }

    /// Confirms the publishes that have succeeded since the last call, in one frame.
    pub fn send_confirms(&mut self, shared: &mut Shared) {
        if let Some(Confirms { answered, sent }) = self.confirms.as_mut().filter(|it| it.sent < it.answered) {
            shared.output.ack(self.number, *answered, *answered > *sent + 1);
            *sent = *answered;
        }
    }
}

/// The exchange and the routing key with which a message was published.
fn route(message: &OutgoingMessage) -> (&str, &str) {
    match &message.to {
        Recipients::Queue(queue) => ("", queue),
        _ => {
            let envelope = Envelope::of(&message.content);
            (envelope.exchange.unwrap_or_default(), envelope.routing_key.unwrap_or_default())
        }
    }
}

/// Why a channel is closed after a publish that would be rejected again.
fn failure(shared: &Shared, message: &OutgoingMessage, rejection: SendRejection) -> Failure {
    let subject = match route(message) {
        ("", queue) => Subject::queue(queue),
        (exchange, _) => Subject::exchange(exchange),
    };
    let target = subject.describe(shared);
    match (rejection, shared.publisher.denial()) {
        (SendRejection::NoSuchExchange, _) => subject.not_found(shared),
        (SendRejection::InternalExchange, _) => {
            Failure::new(Code::AccessRefused, format_args!("cannot publish to internal {target}"))
        }
        (SendRejection::PermissionDenied, Some(denial)) => subject.failure(shared, denial),
        (SendRejection::PermissionDenied, None) => Failure::new(Code::AccessRefused, rejection),
        _ => Failure::new(Code::PreconditionFailed, format_args!("cannot publish to {target}: {rejection}")),
    }
}
