//! A null server that measures the ceiling of the load generator.
//!
//! It speaks the client protocol, acks every send and delivers it, but does not store, replicate or deduplicate.
//! Running `restante bench` against it shows the limit imposed by the client, the protocol and loopback.
//!
//! ```sh
//! cargo run --release --features answerer --bin answerer -- 127.0.0.1:9900 &
//! restante bench --servers 127.0.0.1:9900 w1
//! ```

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use restante_proto::client::{ClientInfo, Delivery, REPLY_KIND, REQUEST_KIND, Reply, Request};
use restante_proto::command::{self, Command};
use restante_proto::frame::{self, Frame};
use restante_proto::limits;
use restante_proto::{
    ClusterId, Epoch, ErrorCode, Id, Name, Offset, ProducerId, SendOutcome, SendRejection, Sequence, ServerAddress,
    Time, Timestamp,
};
use restante_runtime::{Network as _, RealNetwork};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio::task::LocalSet;

/// Maximum number of deliveries per frame.
const DELIVERIES_MAX: usize = 1024;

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
        let mut session = Session {
            state: Rc::clone(&state),
            address: address.clone(),
            out: BytesMut::new(),
            publish_acks: None,
            outbox: Rc::default(),
        };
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
    backlog: RefCell<Vec<(Id, Epoch, Delivery, Bytes)>>,
    notify: Notify,
}

struct Session {
    state: Rc<RefCell<State>>,
    address: String,
    out: BytesMut,
    /// Consecutive publish acks that will share one reply.
    publish_acks: Option<(ProducerId, Sequence, Vec<SendOutcome>)>,
    outbox: Rc<Outbox>,
}

impl Session {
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
                });
            }
            Request::Ping(n) => self.reply(&Reply::Pong(n)),
            Request::ListClients { request_id, after, limit } => {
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
                self.reply(&Reply::Clients { request_id, clients, more });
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
            Command::Register { request_id, name, .. } => {
                state.last_id += 1;
                let id = state.last_id;
                state.inboxes.insert((*name).to_owned(), Inbox { id, epoch: 0, last: 0, consumer: None });
                self.reply(&Reply::Registered { request_id: *request_id, registration: Id(id) });
            }
            Command::Deregister { request_id, name, .. } => {
                state.inboxes.remove(*name);
                self.reply(&Reply::Deregistered { request_id: *request_id });
            }
            Command::OpenProducer { request_id, name } => {
                let Some(inbox) = state.inboxes.get(*name) else {
                    self.reject(*request_id, ErrorCode::NotRegistered);
                    return Some(());
                };
                state.last_id += 1;
                state.producers.insert(state.last_id, Name::new(name).ok()?);
                let (producer, registration) = (Id(state.last_id), Id(inbox.id));
                self.reply(&Reply::ProducerOpened { request_id: *request_id, producer, registration });
            }
            Command::CloseProducer { request_id, producer } => {
                state.producers.remove(&producer.0);
                self.reply(&Reply::ProducerClosed { request_id: *request_id });
            }
            Command::Send { producer, sequence, to, .. } => self.send(state, *producer, *sequence, to, content)?,
            Command::Attach { request_id, name, .. } => {
                let Some(inbox) = state.inboxes.get_mut(*name) else {
                    self.reject(*request_id, ErrorCode::NotRegistered);
                    return Some(());
                };
                inbox.epoch += 1;
                inbox.consumer = Some(Rc::clone(&self.outbox));
                let (registration, epoch) = (Id(inbox.id), Epoch(inbox.epoch));
                let acked = Offset(inbox.last);
                self.reply(&Reply::Attached { request_id: *request_id, registration, epoch, acked });
            }
            Command::Detach { request_id, registration, .. } => {
                if let Some(inbox) = state.inboxes.values_mut().find(|inbox| inbox.id == registration.0) {
                    inbox.consumer = None;
                }
                self.reply(&Reply::Detached { request_id: *request_id });
            }
            Command::Ack { registration, epoch, up_to, .. } => {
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
        content: Bytes,
    ) -> Option<()> {
        let outcome = match state.inboxes.get_mut(to) {
            Some(inbox) => {
                inbox.last += 1;
                let offset = Offset(inbox.last);
                if let Some(consumer) = &inbox.consumer {
                    let delivery = Delivery {
                        offset,
                        message: Id(sequence.0),
                        from: state.producers.get(&producer.0)?.clone(),
                        producer,
                        sequence,
                        timestamp: Timestamp(0),
                        redelivered: false,
                        content_bytes: content.len() as u32,
                        topic: None,
                        receipt: None,
                        ttl_ms: None,
                    };
                    consumer.backlog.borrow_mut().push((Id(inbox.id), Epoch(inbox.epoch), delivery, content));
                    consumer.notify.notify_one();
                }
                SendOutcome::Accepted(offset)
            }
            None => SendOutcome::Rejected(SendRejection::NoSuchClient),
        };
        match &mut self.publish_acks {
            Some((of, first, outcomes)) if *of == producer && first.0 + outcomes.len() as u64 == sequence.0 => {
                outcomes.push(outcome);
            }
            _ => {
                self.flush_publish_acks();
                self.publish_acks = Some((producer, sequence, vec![outcome]));
            }
        }
        Some(())
    }

    fn flush_publish_acks(&mut self) {
        if let Some((producer, first, outcomes)) = self.publish_acks.take() {
            self.reply(&Reply::PublishAcks { producer, first, outcomes });
        }
    }

    /// Encodes the queued deliveries, grouping consecutive ones for the same inbox.
    fn deliver(&mut self) {
        let backlog = self.outbox.backlog.take();
        for run in backlog.chunk_by(|one, other| one.0 == other.0 && one.1 == other.1) {
            for part in run.chunks(DELIVERIES_MAX) {
                let deliveries = part.iter().map(|(_, _, delivery, _)| delivery.clone()).collect();
                let contents: Vec<u8> = part.iter().flat_map(|(_, _, _, content)| content.iter().copied()).collect();
                let reply = Reply::Deliver { registration: part[0].0, epoch: part[0].1, deliveries };
                frame::put(&mut self.out, REPLY_KIND, &reply, &contents);
            }
        }
    }
}
