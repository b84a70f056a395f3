//! Frames from an AMQP client, against a broker that stores every publish and delivers it back.

use bytes::{Buf as _, Bytes, BytesMut};
use restante_amqp::Negotiated;
use restante_amqp::codec::{self, Decoded, Encoder, FRAME_BYTES_MIN, Frame};
use restante_amqp::message::Stored;
use restante_amqp::protocol::basic::parse_properties;
use restante_amqp::session::{AmqpSession, Answer, Call, Ending, Fetched, Terms};
use restante_broker::SessionEvent;
use restante_proto::messaging::consumer::Attached;
use restante_proto::request::command::{self, Command};
use restante_proto::request::run::SingleSend;
use restante_proto::routing::{RoutingChange, RoutingError};
use restante_proto::wire::client::{Delivery, OutcomeRun, Reply};
use restante_proto::{ErrorCode, Id, Name, Offset, SendAck, SendOutcome, SendRejection, Sequence, Tag, Timestamp};
use restante_state::check_command;

const CONNECTION: Id = Id(1);

/// Feeds the input to a session, in pieces whose size the first byte chooses. Also delivers the input as a stored message,
/// because other protocols can set any header.
///
/// # Panics
/// If the session submits a command that the broker would reject as malformed, or writes a malformed frame.
pub fn amqp(data: &[u8]) {
    let mut output = Encoder::new(FRAME_BYTES_MIN);
    output.deliver(
        1,
        "",
        1,
        false,
        &Stored { queue: "q", topic: None, ttl_ms: None, content: data, history: None, counts_deliveries: false },
    );
    check_frames(&mut output.bytes);

    let Some((choice, data)) = data.split_first() else { return };
    let negotiated = Negotiated { frame_max: FRAME_BYTES_MIN, channel_max: 8, ..Negotiated::default() };
    let terms = Terms { negotiated, connection: CONNECTION, server: name(), max_payload: 1 << 16, seed: [0; 32] };
    let mut session = AmqpSession::new(terms);
    let mut input = BytesMut::new();
    let mut cluster = Cluster::default();
    for piece in data.chunks(usize::from(*choice) + 1) {
        input.extend_from_slice(piece);
        session.on_input(&mut input, usize::MAX);
        cluster.serve(&mut session);
    }
    // Input waits behind some calls.
    session.on_input(&mut input, usize::MAX);
    while cluster.serve(&mut session) {
        session.on_input(&mut input, usize::MAX);
    }
    session.end(Ending::Lost);
    while cluster.serve(&mut session) {}
    session.close();
    check_frames(session.output());
}

fn check_frames(output: &mut BytesMut) {
    while let Some(Decoded { frame, bytes, .. }) = codec::decode(output, u32::MAX).expect("a well-formed frame") {
        match frame {
            Frame::Header { properties, .. } => {
                restante_amqp::message::Properties::parse(properties).expect("well-formed properties");
                // The library rejects short strings that are not UTF-8.
                assert!(parse_properties(properties).ok().is_none_or(|(rest, _)| rest.is_empty()));
            }
            _ => assert!(bytes <= FRAME_BYTES_MIN as usize),
        }
        output.advance(bytes);
    }
    assert!(output.is_empty());
}

fn name() -> Name {
    Name::new("a").expect("a valid name")
}

fn delivery(content: &[u8]) -> Delivery {
    Delivery {
        offset: Offset(1),
        message: Id(1),
        from: name(),
        producer: CONNECTION,
        sequence: Sequence(1),
        timestamp: Timestamp(0),
        redelivered: false,
        content_bytes: content.len() as u32,
        topic: None,
        receipt: None,
        ttl_ms: None,
        priority: 0,
        history: None,
    }
}

/// Has one queue under every name. It refuses a message that ends in `!`, and cannot route one that ends in `?`.
#[derive(Default)]
struct Cluster {
    ready: Vec<Bytes>,
    /// The attached consumers, with the last tag of each.
    consumers: Vec<(Id, u64)>,
    last_id: u64,
}

impl Cluster {
    /// Answers what the session has asked for. Returns whether there was anything.
    fn serve(&mut self, session: &mut AmqpSession) -> bool {
        let now = restante_runtime::now();
        session.advance(now);
        let commands = [session.take_acks(), session.take_commands()].concat();
        let calls = session.take_calls();
        for reply in commands.iter().flat_map(|command| self.commit(command)) {
            session.on_event(SessionEvent { reply, contents: Vec::new() }, now);
        }
        for (channel, call) in &calls {
            session.on_answer(*channel, self.answer(call));
        }
        while session.wants_deliveries()
            && let Some((consumer, tag)) = self.consumers.last_mut()
            && let Some(content) = self.ready.pop()
        {
            *tag += 1;
            let deliveries = vec![(Tag(*tag), delivery(&content).into())];
            let reply = Reply::Leased { consumer: *consumer, lease_ms: 0, deliveries, starts_once: false };
            session.on_event(SessionEvent { reply, contents: vec![content] }, now);
        }
        check_frames(session.output());
        !commands.is_empty() || !calls.is_empty()
    }

    fn new_id(&mut self) -> Id {
        self.last_id += 1;
        Id(self.last_id)
    }

    fn commit(&mut self, encoded: &Bytes) -> Vec<Reply> {
        let (command, contents) = check_command(command::KIND, encoded).expect("a well-formed command");
        let mut replies = Vec::new();
        match command {
            Command::Attach(attach) => {
                let consumer = self.new_id();
                self.consumers.push((consumer, 0));
                replies
                    .push(Reply::Attached { request_id: attach.request_id, attached: Attached::queue(consumer, 0, 0) });
            }
            Command::Detach { request_id, consumer, .. } => {
                self.consumers.retain(|(id, _)| *id != consumer);
                replies.push(Reply::Detached { request_id });
            }
            Command::Settle { request_id, .. } => {
                replies.push(Reply::Settled { request_id, lease_ms: 0, statuses: Vec::new() })
            }
            sends => {
                for SingleSend { sequence, content, .. } in sends.single_sends(contents) {
                    let outcome = match content.last() {
                        Some(b'!') => SendOutcome::Rejected(SendRejection::LengthLimit),
                        Some(b'?') => SendOutcome::Rejected(SendRejection::NoSuchQueue),
                        _ => {
                            self.ready.push(encoded.slice_ref(content));
                            SendOutcome::Accepted(Offset(1))
                        }
                    };
                    let outcomes = vec![OutcomeRun::from(SendAck::new(outcome, Id(1)))];
                    replies.push(Reply::PublishAcks { producer: CONNECTION, first: sequence, outcomes });
                }
            }
        }
        replies
    }

    fn answer(&mut self, call: &Call) -> Result<Answer, ErrorCode> {
        use RoutingChange::{DeclareQueue, DeleteQueue, PurgeQueue};
        Ok(match call {
            Call::Change(DeleteQueue { if_unused: true, .. }) => return Err(RoutingError::InUse.into()),
            Call::Change(DeclareQueue { .. } | DeleteQueue { .. } | PurgeQueue(_)) | Call::UseQueue(_) => {
                Answer::Counts { messages: self.ready.len() as u64, consumers: self.consumers.len() as u32 }
            }
            Call::Get(_) => self.ready.pop().map_or(Answer::Done, |content| {
                let message = (Tag(1), delivery(&content), content);
                Answer::Message(Box::new(Fetched { consumer: self.new_id(), message, remaining: 0, is_quorum: false }))
            }),
            _ => Answer::Done,
        })
    }
}
