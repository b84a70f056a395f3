//! A cluster for tests: any number of servers over loopback that share one post office in memory. It knows the
//! protocol of numbers, epochs and nonces, keeps what it accepted for the test to look at, and misbehaves on order.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use openraft_rt::watch::{WatchReceiver as _, WatchSender as _};
use parking_lot::Mutex;
use runtime::JoinHandle;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use restante_proto::client::{ClientInfo, Delivery, REPLY_KIND, REQUEST_KIND, Reply, Request, SendFailure};
use restante_proto::command::{self, Command};
use restante_proto::frame::{self, Frame};
use restante_proto::limits;
use restante_proto::*;
use restante_runtime as runtime;
use restante_runtime::{Connection, Network, RealNetwork, WatchReceiver, WatchSender, watch};

#[derive(Debug, Default)]
pub(super) struct Inbox {
    pub(super) id: u64,
    request_id: RequestId,
    pub(super) epoch: u64,
    consumer: Option<RequestId>,
    pub(super) messages: BTreeMap<u64, (u64, u64, String, Bytes)>,
    last: u64,
    pub(super) floor: u64,
    above: std::collections::BTreeSet<u64>,
    pub(super) detached_at: Option<u64>,
}

#[derive(Debug, Default)]
struct Producer {
    name: String,
    last: u64,
    confirmed: u64,
    outcomes: BTreeMap<u64, SendOutcome>,
    closed: bool,
}

/// What the servers agree on.
#[derive(Debug, Default)]
pub(super) struct Office {
    pub(super) inboxes: BTreeMap<String, Inbox>,
    producers: BTreeMap<u64, Producer>,
    request_ids: BTreeMap<RequestId, u64>,
    last_id: u64,
    /// Sends answered with "the disk is full" before they are taken.
    pub(super) full_for: usize,
    pub(super) repeats: usize,
    pub(super) confirms: usize,
    pub(super) acks: usize,
    pub(super) goodbyes: usize,
}

/// What one server is told to do.
#[derive(Debug, Default)]
pub(super) struct Orders {
    /// Says nothing any more, but keeps its connections.
    pub(super) mute: bool,
    /// Applies so many more sends, then closes the connection without a receipt.
    pub(super) cut_after: Option<usize>,
    /// Tells everybody to move.
    pub(super) moves: bool,
    pub(super) cluster: Option<ClusterId>,
}

pub(super) struct Server {
    pub(super) address: ServerAddress,
    pub(super) orders: Arc<Mutex<Orders>>,
    tasks: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

pub(super) struct Cluster {
    pub(super) office: Arc<Mutex<Office>>,
    pub(super) servers: Vec<Server>,
    changed: Arc<WatchSender<u64>>,
}

pub(super) const CLUSTER: ClusterId = ClusterId(7);

impl Cluster {
    /// Servers `a`, `b`, `c`… at free ports.
    pub(super) async fn new(count: usize) -> Self {
        let office = Arc::new(Mutex::new(Office::default()));
        let changed = Arc::new(watch(0).0);
        let mut listeners = Vec::new();
        let mut addresses = Vec::new();
        for n in 0..count {
            let listener = RealNetwork.listen("127.0.0.1:0").await.unwrap();
            let name = Name::new(&char::from(b'a' + n as u8).to_string()).unwrap();
            addresses.push(ServerAddress { name, address: listener.address() });
            listeners.push(listener);
        }
        let mut servers = Vec::new();
        for (mut listener, address) in listeners.into_iter().zip(addresses.clone()) {
            let orders = Arc::new(Mutex::new(Orders::default()));
            let tasks = Arc::new(Mutex::new(Vec::new()));
            let session = Session {
                office: Arc::clone(&office),
                orders: Arc::clone(&orders),
                changed: Arc::clone(&changed),
                address: address.clone(),
                servers: addresses.clone(),
                consumers: Vec::new(),
                out: BytesMut::new(),
                cut: false,
                moved: false,
            };
            let connections = Arc::clone(&tasks);
            let accepting = runtime::spawn(async move {
                while let Ok(connection) = listener.accept().await {
                    let session = session.clone();
                    let changes = session.changed.subscribe();
                    connections.lock().push(runtime::spawn(session.serve(connection, changes)));
                }
            });
            tasks.lock().push(accepting);
            servers.push(Server { address, orders, tasks });
        }
        Self { office, servers, changed }
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.servers.iter().map(|server| server.address.address.clone()).collect()
    }

    /// Ends a server: its port refuses, its connections break.
    pub(super) fn kill(&self, server: usize) {
        for task in self.servers[server].tasks.lock().drain(..) {
            task.abort();
        }
    }

    /// Makes the connections look at their orders.
    pub(super) fn stir(&self) {
        self.changed.send_if_modified(|version| {
            *version += 1;
            true
        });
    }

    pub(super) fn expire_producers(&self) {
        self.office.lock().producers.values_mut().for_each(|producer| producer.closed = true);
    }

    /// The bodies in an inbox, in order.
    pub(super) fn payloads(&self, name: &str) -> Vec<String> {
        let office = self.office.lock();
        let payload =
            |content: &Bytes| String::from_utf8(command::decode_content(content).unwrap().1.to_vec()).unwrap();
        office.inboxes[name].messages.values().map(|message| payload(&message.3)).collect()
    }
}

#[derive(Clone)]
struct Consumer {
    registration: u64,
    name: String,
    epoch: u64,
    window: usize,
    /// The last position that was delivered on this connection.
    delivered: u64,
}

#[derive(Clone)]
struct Session {
    office: Arc<Mutex<Office>>,
    orders: Arc<Mutex<Orders>>,
    changed: Arc<WatchSender<u64>>,
    address: ServerAddress,
    servers: Vec<ServerAddress>,
    consumers: Vec<Consumer>,
    out: BytesMut,
    cut: bool,
    moved: bool,
}

impl Session {
    async fn serve(mut self, connection: Connection, mut changes: WatchReceiver<u64>) {
        let Connection { reader: mut consumer, mut writer, .. } = connection;
        let mut inbound = BytesMut::new();
        let mut magic = false;
        loop {
            tokio::select! {
                biased;
                read = consumer.read_buf(&mut inbound) => match read {
                    Ok(0) | Err(_) => return,
                    Ok(_) => {}
                },
                change = changes.changed() => if change.is_err() { return },
            }
            if self.orders.lock().mute {
                continue;
            }
            if !magic && inbound.len() >= 4 {
                assert_eq!(inbound.split_to(4)[..], CLIENT_MAGIC);
                magic = true;
            }
            while magic && !self.cut {
                match frame::split(&mut inbound, limits::CLIENT_FRAME_BYTES_MAX).unwrap() {
                    Some(frame) => self.frame(&frame),
                    None => break,
                }
            }
            if magic && self.orders.lock().moves && !self.moved {
                self.moved = true;
                self.reply(&Reply::Redirect { reason: ErrorCode::Stopping });
            }
            self.deliver();
            if self.cut || writer.write_all(&self.out.split()).await.is_err() {
                return;
            }
        }
    }

    fn reply(&mut self, reply: &Reply) {
        frame::put(&mut self.out, REPLY_KIND, reply, &[]);
    }

    fn frame(&mut self, frame: &Frame) {
        match frame.kind {
            REQUEST_KIND => self.request(frame::take::<Request>(&frame.payload).unwrap().0),
            command::KIND => {
                let (command, content) = Command::decode(&frame.payload).unwrap();
                self.command(command, content);
            }
            kind => panic!("a frame of kind {kind}"),
        }
    }

    fn request(&mut self, request: Request) {
        match request {
            Request::Hello { version, cluster, .. } => {
                assert_eq!(version, CLIENT_VERSION);
                let actual = self.orders.lock().cluster.unwrap_or(CLUSTER);
                match cluster {
                    Some(expected) if expected != actual => {
                        let error_code = ErrorCode::WrongCluster { actual, expected };
                        self.reply(&Reply::Rejected { request_id: None, error_code });
                    }
                    _ => {
                        let (server, servers) = (self.address.name.clone(), self.servers.clone());
                        self.reply(&Reply::Welcome { cluster: Some(actual), server, servers });
                    }
                }
            }
            Request::Ping(n) => self.reply(&Reply::Pong(n)),
            Request::ListClients { request_id, after, limit } => {
                let office = Arc::clone(&self.office);
                let office = office.lock();
                let mut rows =
                    office.inboxes.iter().filter(|(name, _)| after.as_deref().is_none_or(|a| name.as_str() > a));
                let clients = rows
                    .by_ref()
                    .take(limit.min(2) as usize)
                    .map(|(name, inbox)| ClientInfo {
                        name: Name::new(name).unwrap(),
                        registration: Id(inbox.id),
                        server: self.address.name.clone(),
                        online: inbox.consumer.is_some(),
                        last_seen: Time(0),
                        backlog: inbox.messages.len() as u64,
                        backlog_bytes: 0,
                        producers: 0,
                    })
                    .collect();
                let more = rows.next().is_some();
                self.reply(&Reply::Clients { request_id, clients, more });
            }
            Request::Inbox { request_id, client } => {
                let found = self.office.lock().inboxes.get(client.as_str()).map(|inbox| Id(inbox.id));
                let error_code = ErrorCode::NotRegistered;
                self.reply(&match found {
                    Some(registration) => {
                        Reply::Inbox { request_id, registration, settings: Default::default(), retained: 0 }
                    }
                    None => Reply::Rejected { request_id: Some(request_id), error_code },
                });
            }
            Request::ListTopics { request_id, .. }
            | Request::ListSubscribers { request_id, .. }
            | Request::ListRetained { request_id, .. }
            | Request::Presence { request_id, .. }
            | Request::Status { request_id, .. } => {
                let error_code = ErrorCode::Malformed("this fake has no such thing".into());
                self.reply(&Reply::Rejected { request_id: Some(request_id), error_code });
            }
            Request::AddServer { request_id, .. }
            | Request::RemoveServer { request_id, .. }
            | Request::TransferLeadership { request_id, .. }
            | Request::SetDrained { request_id, .. } => self.reply(&Reply::Done { request_id }),
            Request::Backup { request_id } | Request::ReadBackup { request_id, .. } => {
                let error_code = ErrorCode::BackupAborted { reason: "this fake makes none".into() };
                self.reply(&Reply::Rejected { request_id: Some(request_id), error_code });
            }
            // It answers at once anyway.
            Request::Flush => {}
            Request::Goodbye => {
                self.office.lock().goodbyes += 1;
                self.cut = true;
            }
        }
    }

    fn command(&mut self, command: Command<'_>, content: Bytes) {
        let office = Arc::clone(&self.office);
        let mut office = office.lock();
        let office = &mut *office;
        match command {
            Command::Register { request_id, name, .. } => {
                office.last_id += 1;
                let id = office.last_id;
                let inbox =
                    office.inboxes.entry(name.to_owned()).or_insert(Inbox { id, request_id, ..Inbox::default() });
                let registration = Id(inbox.id);
                if inbox.request_id == request_id {
                    self.reply(&Reply::Registered { request_id, registration });
                } else {
                    let error_code = ErrorCode::AlreadyRegistered { registration };
                    self.reply(&Reply::Rejected { request_id: Some(request_id), error_code });
                }
            }
            Command::Deregister { request_id, name, .. } => match office.inboxes.remove(name) {
                Some(_) => {
                    self.stir();
                    self.reply(&Reply::Deregistered { request_id });
                }
                None => {
                    self.reply(&Reply::Rejected { request_id: Some(request_id), error_code: ErrorCode::NotRegistered })
                }
            },
            Command::OpenProducer { request_id, name } => {
                let Some(inbox) = office.inboxes.get(name) else {
                    return self.reply(&Reply::Rejected {
                        request_id: Some(request_id),
                        error_code: ErrorCode::NotRegistered,
                    });
                };
                office.last_id += 1;
                let id = *office.request_ids.entry(request_id).or_insert(office.last_id);
                office.producers.entry(id).or_insert(Producer { name: name.to_owned(), ..Producer::default() });
                let registration = Id(inbox.id);
                self.reply(&Reply::ProducerOpened { request_id, producer: Id(id), registration });
            }
            Command::CloseProducer { request_id, producer } => {
                if let Some(producer) = office.producers.get_mut(&producer.0) {
                    producer.closed = true;
                }
                self.reply(&Reply::ProducerClosed { request_id });
            }
            Command::Send { producer, sequence, confirmed, to } => {
                self.send(office, producer, sequence, confirmed, to, content)
            }
            Command::Confirm { producer, confirmed } => {
                office.confirms += 1;
                if let Some(producer) = office.producers.get_mut(&producer.0) {
                    producer.confirmed = producer.confirmed.max(confirmed.0);
                }
            }
            Command::Attach { request_id, name, expected, prefetch: window, .. } => {
                let Some(inbox) = office.inboxes.get_mut(name) else {
                    return self.reply(&Reply::Rejected {
                        request_id: Some(request_id),
                        error_code: ErrorCode::NotRegistered,
                    });
                };
                if inbox.consumer != Some(request_id) {
                    if inbox.epoch != expected.0 {
                        let error_code = ErrorCode::EpochMismatch { current: Epoch(inbox.epoch) };
                        return self.reply(&Reply::Rejected { request_id: Some(request_id), error_code });
                    }
                    inbox.epoch += 1;
                    inbox.consumer = Some(request_id);
                    self.stir();
                }
                let (registration, epoch, acked) = (Id(inbox.id), Epoch(inbox.epoch), Offset(inbox.floor));
                self.consumers.retain(|consumer| consumer.registration != inbox.id || consumer.epoch != inbox.epoch);
                self.consumers.push(Consumer {
                    registration: inbox.id,
                    name: name.to_owned(),
                    epoch: inbox.epoch,
                    window: window as usize,
                    delivered: inbox.floor,
                });
                self.reply(&Reply::Attached { request_id, registration, epoch, acked });
            }
            Command::Detach { request_id, registration, epoch, delivered } => {
                if let Some(inbox) = office.inboxes.values_mut().find(|i| i.id == registration.0 && i.epoch == epoch.0)
                {
                    inbox.consumer = None;
                    inbox.detached_at = delivered.map(|offset| offset.0);
                }
                self.consumers.retain(|consumer| consumer.registration != registration.0);
                self.reply(&Reply::Detached { request_id });
            }
            Command::Ack { registration, epoch, up_to, ranges } => {
                office.acks += 1;
                let Some(inbox) = office.inboxes.values_mut().find(|i| i.id == registration.0 && i.epoch == epoch.0)
                else {
                    return;
                };
                inbox.floor = inbox.floor.max(up_to.0);
                inbox.above.extend(ranges.iter().flat_map(|(low, high)| low.0..=high.0));
                while inbox.above.remove(&(inbox.floor + 1)) {
                    inbox.floor += 1;
                }
                inbox.messages.retain(|offset, _| *offset > inbox.floor && !inbox.above.contains(offset));
                let up_to = Offset(inbox.floor);
                self.reply(&Reply::Acked { registration, epoch, up_to });
            }
            Command::Join { .. }
            | Command::SetQuotas(_)
            | Command::Tick
            | Command::ConsumerLost { .. }
            | Command::AddServer { .. }
            | Command::RemoveServer { .. }
            | Command::AssignServer { .. }
            | Command::ReassignClients { .. }
            | Command::AttachSessionless { .. }
            | Command::AckSessionless { .. }
            | Command::SendWithOptions { .. }
            | Command::CollectReceipts { .. }
            | Command::CreateTopic { .. }
            | Command::DeleteTopic { .. }
            | Command::UpdateClient { .. }
            | Command::SetDrained { .. } => {
                panic!("no client sends {command:?}")
            }
        }
    }

    fn send(
        &mut self,
        office: &mut Office,
        id: ProducerId,
        sequence: Sequence,
        confirmed: Sequence,
        to: &str,
        content: Bytes,
    ) {
        let fail = |reason| Reply::SendFailed { producer: id, sequence, reason };
        let Some(producer) = office.producers.get_mut(&id.0).filter(|producer| !producer.closed) else {
            return self.reply(&fail(SendFailure::ProducerClosed));
        };
        if office.full_for > 0 {
            office.full_for -= 1;
            return self.reply(&fail(SendFailure::Unavailable(ErrorCode::DiskFull)));
        }
        producer.confirmed = producer.confirmed.max(confirmed.0);
        if sequence.0 > producer.last + 1 {
            return self.reply(&fail(SendFailure::Gap { expected: Sequence(producer.last + 1) }));
        }
        if sequence.0 <= producer.last {
            office.repeats += 1;
            let outcome = producer.outcomes[&sequence.0];
            return self.reply(&Reply::PublishAcks { producer: id, first: sequence, outcomes: vec![outcome] });
        }
        assert!(sequence.0 - producer.confirmed <= u64::from(limits::PRODUCER_IN_FLIGHT_DEFAULT), "the window is kept");
        let outcome = match office.inboxes.get_mut(to) {
            Some(inbox) => {
                inbox.last += 1;
                inbox.messages.insert(inbox.last, (id.0, sequence.0, producer.name.clone(), content));
                SendOutcome::Accepted(Offset(inbox.last))
            }
            None => SendOutcome::Rejected(SendRejection::NoSuchClient),
        };
        producer.last = sequence.0;
        producer.outcomes.insert(sequence.0, outcome);
        self.stir();
        let mut orders = self.orders.lock();
        if let Some(left) = &mut orders.cut_after {
            if *left == 0 {
                orders.cut_after = None;
                self.cut = true;
                return;
            }
            *left -= 1;
        }
        drop(orders);
        self.reply(&Reply::PublishAcks { producer: id, first: sequence, outcomes: vec![outcome] });
    }

    fn stir(&self) {
        self.changed.send_if_modified(|version| {
            *version += 1;
            true
        });
    }

    /// Fences readers whose epoch is over, and delivers to the others within their window.
    fn deliver(&mut self) {
        let office = Arc::clone(&self.office);
        let office = office.lock();
        for mut consumer in std::mem::take(&mut self.consumers) {
            let (registration, epoch) = (Id(consumer.registration), Epoch(consumer.epoch));
            let inbox = office.inboxes.get(&consumer.name).filter(|inbox| inbox.id == consumer.registration);
            let Some(inbox) = inbox.filter(|inbox| inbox.epoch == consumer.epoch) else {
                let by = inbox.map(|inbox| Epoch(inbox.epoch));
                self.reply(&Reply::Fenced { registration, epoch, by });
                continue;
            };
            let (mut deliveries, mut contents) = (Vec::new(), Vec::new());
            for (&offset, (producer, sequence, from, content)) in inbox.messages.iter().take(consumer.window) {
                if offset > consumer.delivered {
                    consumer.delivered = offset;
                    contents.extend_from_slice(content);
                    deliveries.push(Delivery {
                        topic: None,
                        receipt: None,
                        offset: Offset(offset),
                        message: Id(offset),
                        from: Name::new(from).unwrap(),
                        producer: Id(*producer),
                        sequence: Sequence(*sequence),
                        time: Time(0),
                        redelivered: false,
                        content_bytes: content.len() as u32,
                    });
                }
            }
            if !deliveries.is_empty() {
                frame::put(&mut self.out, REPLY_KIND, &Reply::Deliver { registration, epoch, deliveries }, &contents);
            }
            self.consumers.push(consumer);
        }
    }
}
