//! A null server that measures the ceiling of the load generator.
//!
//! It speaks the client protocol, acks every send and delivers it, but does not store, replicate or deduplicate.
//! Running `restante bench` against it shows the limit imposed by the client, the protocol and loopback.
//!
//! ```sh
//! cargo run --release -p restante --features answerer --bin answerer -- 127.0.0.1:9900 &
//! restante bench --servers 127.0.0.1:9900 w1
//! ```

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::process::ExitCode;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use restante_proto::limits;
use restante_proto::messaging::consumer::{Attach, Attached};
use restante_proto::messaging::sharing::Target;
use restante_proto::request::command::{self, Command};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Page, Query};
use restante_proto::wire::client::{
    ClientInfo, Delivery, DeliveryRun, OutcomeRun, REPLY_KIND, REQUEST_KIND, Reply, Request,
};
use restante_proto::wire::frame::{self, Frame};
use restante_proto::{
    ClusterId, Epoch, ErrorCode, Id, Name, Offset, ProducerId, SendAck, SendOutcome, SendRejection, Sequence,
    ServerAddress, Time, Timestamp,
};
use restante_runtime::{Network as _, RealNetwork};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio::task::LocalSet;

/// A frame of deliveries ends once its contents and metadata may exceed this many bytes.
const DELIVER_BYTES: usize = 256 << 10;

/// Single-threaded, like a server on a small machine.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let Some(address) = std::env::args().skip(1).find(|argument| !argument.starts_with('-')) else {
        eprintln!("missing listen address, e.g. 127.0.0.1:9900");
        return ExitCode::FAILURE;
    };
    LocalSet::new().run_until(serve(address)).await
}

async fn serve(address: String) -> ExitCode {
    let mut listener = match RealNetwork.listen(&address).await {
        Ok(listener) => listener,
        Err(error) => {
            eprintln!("cannot listen on {address}: {error}");
            return ExitCode::FAILURE;
        }
    };
    println!("listening on {}", listener.address());
    let state = Rc::new(RefCell::new(State::default()));
    loop {
        let mut connection = match listener.accept().await {
            Ok(connection) => connection,
            Err(error) => {
                eprintln!("cannot accept: {error}");
                return ExitCode::FAILURE;
            }
        };
        let mut session = AnsweringSession {
            state: Rc::clone(&state),
            address: address.clone(),
            out: BytesMut::new(),
            publish_acks: None,
            outbox: Rc::default(),
        };
        #[expect(clippy::disallowed_methods, reason = "this program is never simulated")]
        tokio::task::spawn_local(async move {
            let mut inbound = BytesMut::with_capacity(64 << 10);
            let mut greeted = false;
            loop {
                let outbox = Rc::clone(&session.outbox);
                tokio::select! {
                    biased;
                    read = connection.reader.read_buf(&mut inbound) => match read {
                        Ok(0) | Err(_) => return,
                        Ok(_) => {}
                    },
                    () = outbox.notify.notified() => {}
                }
                if !greeted && inbound.len() >= 4 {
                    let _magic = inbound.split_to(4);
                    greeted = true;
                }
                while greeted && let Ok(Some(frame)) = frame::split(&mut inbound, limits::CLIENT_FRAME_BYTES_MAX) {
                    if session.frame(&frame).is_none() {
                        return;
                    }
                }
                session.flush_publish_acks();
                session.deliver();
                if connection.writer.write_all(&session.out.split()).await.is_err() {
                    return;
                }
            }
        });
    }
}

#[derive(Default)]
struct State {
    inboxes: BTreeMap<String, Inbox>,
    /// The sender's name for each producer.
    producers: BTreeMap<u64, Name>,
    last_id: u64,
}

struct Inbox {
    id: u64,
    epoch: u64,
    last: u64,
    consumer: Option<Rc<Outbox>>,
}

/// Deliveries queued for a consumer's connection.
#[derive(Default)]
struct Outbox {
    backlog: RefCell<Vec<(Id, Epoch, DeliveryRun, Bytes)>>,
    notify: Notify,
}

struct AnsweringSession {
    state: Rc<RefCell<State>>,
    address: String,
    out: BytesMut,
    /// Consecutive publish acks that will share one reply.
    publish_acks: Option<(ProducerId, Range<u64>, Vec<OutcomeRun>)>,
    outbox: Rc<Outbox>,
}

impl AnsweringSession {
    fn reply(&mut self, reply: &Reply) {
        frame::put(&mut self.out, REPLY_KIND, reply, &[]);
    }

    fn reject(&mut self, request_id: restante_proto::RequestId, error_code: ErrorCode) {
        self.reply(&Reply::Rejected { request_id: Some(request_id), error_code });
    }

    /// Handles a frame. Returns `None` to close the connection.
    fn frame(&mut self, frame: &Frame) -> Option<()> {
        match frame.kind {
            REQUEST_KIND => self.request(frame::take::<Request>(&frame.payload).ok()?.0),
            command::KIND => {
                let (command, content) = Command::decode(&frame.payload).ok()?;
                self.command(&command, content)
            }
            _ => None,
        }
    }

    fn request(&mut self, request: Request) -> Option<()> {
        match request {
            Request::Hello { .. } => {
                let server = Name::new("answerer").ok()?;
                let servers = vec![ServerAddress { name: server.clone(), address: self.address.clone() }];
                self.reply(&Reply::Welcome {
                    versions: restante_proto::CLIENT_VERSIONS,
                    cluster: Some(ClusterId(1)),
                    server,
                    servers,
                    related: Box::default(),
                });
            }
            Request::Ping(n) => self.reply(&Reply::Pong(n)),
            Request::Query { request_id, query: Query::Clients { after, limit }, .. } => {
                let state = Rc::clone(&self.state);
                let state = state.borrow();
                let mut rows =
                    state.inboxes.iter().filter(|(name, _)| after.as_deref().is_none_or(|a| name.as_str() > a));
                let row = |(name, inbox): (&String, &Inbox)| {
                    Some(ClientInfo {
                        name: Name::new(name).ok()?,
                        registration: Id(inbox.id),
                        server: Name::new("answerer").ok()?,
                        online: inbox.consumer.is_some(),
                        last_seen: Time(0),
                        backlog: 0,
                        backlog_bytes: 0,
                        producers: 0,
                    })
                };
                let clients = rows.by_ref().take(limit as usize).filter_map(row).collect();
                let more = rows.next().is_some();
                let answer = Box::new(Answer::Clients(Page { items: clients, more }));
                self.reply(&Reply::Answer { request_id, answer, messages: Vec::new() });
            }
            Request::Flush => {}
            Request::Goodbye => return None,
            _ => return None,
        }
        Some(())
    }

    fn command(&mut self, command: &Command<'_>, content: Bytes) -> Option<()> {
        let state = Rc::clone(&self.state);
        let state = &mut *state.borrow_mut();
        match command {
            Command::Operate { request_id, operation: Operation::Register { name, .. } } => {
                state.last_id += 1;
                let id = state.last_id;
                state.inboxes.insert(name.to_string(), Inbox { id, epoch: 0, last: 0, consumer: None });
                self.reply(&Reply::Operated {
                    request_id: *request_id,
                    outcome: Outcome::Registered { registration: Id(id) },
                });
            }
            Command::Operate { request_id, operation: Operation::Deregister { name, .. } } => {
                state.inboxes.remove(name.as_str());
                self.reply(&Reply::Operated { request_id: *request_id, outcome: Outcome::Done });
            }
            Command::Operate { request_id, operation: Operation::OpenProducer { name } } => {
                let Some(inbox) = state.inboxes.get(&**name) else {
                    self.reject(*request_id, ErrorCode::NotRegistered);
                    return Some(());
                };
                state.last_id += 1;
                state.producers.insert(state.last_id, Name::new(name).ok()?);
                let producer = Id(state.last_id);
                let registration = Id(inbox.id);
                self.reply(&Reply::Operated {
                    request_id: *request_id,
                    outcome: Outcome::ProducerOpened { producer, registration },
                });
            }
            Command::Operate { request_id, operation: Operation::CloseProducer { producer } } => {
                state.producers.remove(&producer.0);
                self.reply(&Reply::Operated { request_id: *request_id, outcome: Outcome::Done });
            }
            Command::Send { producer, sequence, to, .. } => {
                self.send(state, *producer, *sequence, to, &[content.len() as u32], content)?;
            }
            Command::SendBatch { producer, sequence, groups, sizes, .. } => {
                let mut sequence = *sequence;
                let mut sizes = &sizes[..];
                let mut contents = content;
                for group in groups {
                    let own = sizes.split_off(..group.count as usize)?;
                    let Target::Client(to) = &group.to else {
                        return None;
                    };
                    let length = own.iter().sum::<u32>() as usize;
                    let own_contents = (length <= contents.len()).then(|| contents.split_to(length))?;
                    self.send(state, *producer, sequence, to, own, own_contents)?;
                    sequence.0 += u64::from(group.count);
                }
            }
            Command::Attach(Attach { request_id, name, .. }) => {
                let Some(inbox) = state.inboxes.get_mut(*name) else {
                    self.reject(*request_id, ErrorCode::NotRegistered);
                    return Some(());
                };
                inbox.epoch += 1;
                inbox.consumer = Some(Rc::clone(&self.outbox));
                let registration = Id(inbox.id);
                let epoch = Epoch(inbox.epoch);
                let acked = Offset(inbox.last);
                self.reply(&Reply::Attached {
                    request_id: *request_id,
                    attached: Attached::exclusive(registration, epoch, 0, acked),
                });
            }
            Command::Detach { request_id, consumer: registration, .. } => {
                if let Some(inbox) = state.inboxes.values_mut().find(|inbox| inbox.id == registration.0) {
                    inbox.consumer = None;
                }
                self.reply(&Reply::Detached { request_id: *request_id });
            }
            Command::Ack { registration, epoch, up_to, request_id, .. } => {
                request_id.iter().for_each(|&request_id| self.reply(&Reply::Done { request_id }));
                self.reply(&Reply::Acked { registration: *registration, epoch: *epoch, up_to: *up_to });
            }
            Command::Confirm { .. } => {}
            _ => return None,
        }
        Some(())
    }

    fn send(
        &mut self,
        state: &mut State,
        producer: ProducerId,
        sequence: Sequence,
        to: &str,
        sizes: &[u32],
        content: Bytes,
    ) -> Option<()> {
        let (&content_bytes, rest) = sizes.split_first()?;
        let count = sizes.len() as u64;
        let outcome = match state.inboxes.get_mut(to) {
            Some(inbox) => {
                let offset = Offset(inbox.last + 1);
                inbox.last += count;
                if let Some(consumer) = &inbox.consumer {
                    let first = Delivery {
                        offset,
                        message: Id(sequence.0),
                        from: state.producers.get(&producer.0)?.clone(),
                        producer,
                        sequence,
                        timestamp: Timestamp(0),
                        redelivered: false,
                        content_bytes,
                        topic: None,
                        receipt: None,
                        ttl_ms: None,
                        priority: 0,
                        history: None,
                    };
                    let run = DeliveryRun { first, rest: rest.to_vec() };
                    consumer.backlog.borrow_mut().push((Id(inbox.id), Epoch(inbox.epoch), run, content));
                    consumer.notify.notify_one();
                }
                SendOutcome::Accepted(offset)
            }
            None => SendOutcome::Rejected(SendRejection::NoSuchClient),
        };
        let outcome = OutcomeRun { first: SendAck::new(outcome, Id(sequence.0)), count: count as u32 };
        match &mut self.publish_acks {
            Some((of, sequences, outcomes)) if *of == producer && sequences.end == sequence.0 => {
                sequences.end += count;
                outcome.append_to(outcomes);
            }
            _ => {
                self.flush_publish_acks();
                self.publish_acks = Some((producer, sequence.0..sequence.0 + count, vec![outcome]));
            }
        }
        Some(())
    }

    fn flush_publish_acks(&mut self) {
        if let Some((producer, sequences, outcomes)) = self.publish_acks.take() {
            self.reply(&Reply::PublishAcks { producer, first: Sequence(sequences.start), outcomes });
        }
    }

    /// Encodes the queued deliveries, grouping consecutive ones for the same inbox.
    fn deliver(&mut self) {
        let mut backlog = self.outbox.backlog.take().into_iter().peekable();
        let bytes = |run: &DeliveryRun, content: &Bytes| limits::DELIVERY_BYTES_MAX + 3 * run.count() + content.len();
        while let Some((registration, epoch, run, content)) = backlog.next() {
            let mut total = bytes(&run, &content);
            let mut deliveries = vec![run];
            let mut contents = vec![content];
            while let Some((_, _, run, content)) = backlog.next_if(|(of, at, run, content)| {
                total += bytes(run, content);
                (*of, *at) == (registration, epoch) && total <= DELIVER_BYTES
            }) {
                deliveries.push(run);
                contents.push(content);
            }
            let reply = Reply::Deliver { registration, epoch, deliveries };
            frame::put_head(&mut self.out, REPLY_KIND, &reply, contents.iter().map(Bytes::len).sum());
            contents.iter().for_each(|content| self.out.extend_from_slice(content));
        }
    }
}
