//! RabbitMQ streams: a replicated log for each inbox. An ack stores the consumer's offset and removes nothing.
//!
//! This module is a minimal client for the stream protocol. Producers connect to each stream's leader, and write the
//! queued messages of a stream as one frame.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use async_trait::async_trait;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use restante_bench::{ConsumerTask, Name, Producer, PublishAck, Sink, Target};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::rabbitmq;
use crate::cluster::{Cluster, SERVERS, port, retry};
use crate::target::{ACK_DELAY, Broker, Description, PREFETCH, RECONNECT_DELAY};

const PORT: u16 = 16_222;
/// The name under which a consumer stores its offset.
const CONSUMER_NAME: &str = "consumer";
/// The number of chunks that the server may send ahead.
const CREDIT_CHUNKS: u16 = 32;

// The keys of the protocol's frames.
const DECLARE_PUBLISHER: u16 = 1;
const PUBLISH: u16 = 2;
const PUBLISH_CONFIRM: u16 = 3;
const SUBSCRIBE: u16 = 7;
const DELIVER: u16 = 8;
const CREDIT: u16 = 9;
const STORE_OFFSET: u16 = 10;
const QUERY_OFFSET: u16 = 11;
const CREATE: u16 = 13;
const METADATA: u16 = 15;
const PEER_PROPERTIES: u16 = 17;
const SASL_HANDSHAKE: u16 = 18;
const SASL_AUTHENTICATE: u16 = 19;
const TUNE: u16 = 20;
const OPEN: u16 = 21;
const HEARTBEAT: u16 = 23;
/// Set in the key of a response.
const RESPONSE: u16 = 0x8000;

const CODE_OK: u16 = 1;
const OFFSET_TYPE_ABSOLUTE: u16 = 4;
/// A message is one AMQP 1.0 data section: this descriptor, a 32-bit length and the payload.
const DATA_SECTION: [u8; 4] = [0, 0x53, 0x75, 0xb0];
const SECTION_HEADER_BYTES: usize = 8;

fn put_string(frame: &mut BytesMut, text: &str) {
    frame.put_u16(text.len() as u16);
    frame.put_slice(text.as_bytes());
}

fn get_string(frame: &mut Bytes) -> String {
    let length = frame.get_u16().into();
    String::from_utf8_lossy(&frame.split_to(length)).into_owned()
}

struct Placement {
    leader: usize,
    replicas: usize,
}

struct Connection {
    socket: TcpStream,
    input: BytesMut,
    output: BytesMut,
}

impl Connection {
    async fn open(node: usize) -> Result<Self> {
        let socket = TcpStream::connect(("127.0.0.1", port(PORT, node))).await?;
        socket.set_nodelay(true)?;
        let mut connection = Self { socket, input: BytesMut::new(), output: BytesMut::new() };
        connection.command(PEER_PROPERTIES, |frame| frame.put_u32(0)).await?;
        connection.command(SASL_HANDSHAKE, |_| {}).await?;
        let authenticate = |frame: &mut BytesMut| {
            let credentials = b"\0guest\0guest";
            put_string(frame, "PLAIN");
            frame.put_u32(credentials.len() as u32);
            frame.put_slice(credentials);
        };
        connection.command(SASL_AUTHENTICATE, authenticate).await?;
        let (key, mut offer) = connection.next_frame().await?;
        ensure!(key == TUNE, "expected a tune frame, got key {key}");
        connection.queue(TUNE | RESPONSE, |frame| {
            frame.put_u32(offer.get_u32()); // the maximum frame size
            frame.put_u32(0); // no heartbeats
        });
        connection.flush().await?;
        connection.command(OPEN, |frame| put_string(frame, "/")).await?;
        Ok(connection)
    }

    fn queue(&mut self, key: u16, encode: impl FnOnce(&mut BytesMut)) {
        let start = self.output.len();
        self.output.put_u32(0);
        self.output.put_u16(key);
        self.output.put_u16(1); // the version
        encode(&mut self.output);
        let length = (self.output.len() - start - 4) as u32;
        self.output[start..start + 4].copy_from_slice(&length.to_be_bytes());
    }

    async fn flush(&mut self) -> Result<()> {
        Ok(self.socket.write_all_buf(&mut self.output).await?)
    }

    /// Returns the key and contents of the next frame that is not a heartbeat. It is cancel safe.
    async fn next_frame(&mut self) -> Result<(u16, Bytes)> {
        loop {
            if self.input.len() >= 4 && self.input.len() - 4 >= (&self.input[..]).get_u32() as usize {
                let length = self.input.get_u32() as usize;
                let mut frame = self.input.split_to(length).freeze();
                let key = frame.get_u16();
                let _version = frame.get_u16();
                if key != HEARTBEAT {
                    return Ok((key, frame));
                }
                continue;
            }
            if self.input.capacity() - self.input.len() < 4096 {
                self.input.reserve(64 << 10);
            }
            ensure!(self.socket.read_buf(&mut self.input).await? > 0, "connection lost");
        }
    }

    /// Sends a request and returns its response, after the correlation id.
    async fn request(&mut self, key: u16, encode: impl FnOnce(&mut BytesMut)) -> Result<Bytes> {
        self.queue(key, |frame| {
            frame.put_u32(1); // the correlation id: there is one request at a time
            encode(frame);
        });
        self.flush().await?;
        loop {
            let (received, frame) = timeout(Duration::from_secs(30), self.next_frame()).await??;
            if received == key | RESPONSE {
                return Ok(frame.slice(4..));
            }
        }
    }

    /// Sends a request and checks its response code.
    async fn command(&mut self, key: u16, encode: impl FnOnce(&mut BytesMut)) -> Result<()> {
        let code = self.request(key, encode).await?.get_u16();
        ensure!(code == CODE_OK, "the request with key {key} failed with code {code}");
        Ok(())
    }
}

/// Asks `node` where each of `streams` is.
async fn locate(node: usize, streams: &[Name]) -> Result<HashMap<Name, Placement>> {
    let encode = |frame: &mut BytesMut| {
        frame.put_u32(streams.len() as u32);
        streams.iter().for_each(|stream| put_string(frame, stream));
    };
    let mut frame = Connection::open(node).await?.request(METADATA, encode).await?;
    let mut nodes = HashMap::new();
    for _ in 0..frame.get_u32() {
        let reference = frame.get_u16();
        let _host = get_string(&mut frame);
        let port = frame.get_u32();
        nodes.insert(reference, port as usize - usize::from(PORT));
    }
    let mut placements = HashMap::new();
    for _ in 0..frame.get_u32() {
        let stream = get_string(&mut frame);
        let code = frame.get_u16();
        let leader = frame.get_u16();
        let replicas = frame.get_u32() as usize;
        frame.advance(2 * replicas);
        ensure!(code == CODE_OK, "stream {stream} is unavailable: code {code}");
        let leader = *nodes.get(&leader).with_context(|| format!("stream {stream} has no leader"))?;
        placements.insert(Name::new(&stream)?, Placement { leader, replicas });
    }
    Ok(placements)
}

async fn check_replicas(streams: &[Name]) -> Result<()> {
    let placements = locate(0, streams).await?;
    ensure!(placements.values().all(|placement| placement.replicas == SERVERS - 1), "a stream lacks a replica");
    Ok(())
}

pub struct Streams {
    cluster: Cluster,
    tuned: bool,
}

impl Streams {
    pub async fn start(tuned: bool) -> Result<Self> {
        let cluster = rabbitmq::start_cluster(tuned, Some(PORT)).await?;
        for node in 0..SERVERS {
            retry(|| Connection::open(node)).await?;
        }
        Ok(Self { cluster, tuned })
    }
}

#[async_trait]
impl Broker for Streams {
    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn describe(&self) -> Description {
        let schedulers = if self.tuned { "a third of the cores per node" } else { "default schedulers" };
        Description {
            version: rabbitmq::version(),
            publish_ack_means: "written on a majority, not synced",
            settings: format!(
                "stream protocol, offsets stored every {PREFETCH} messages or {ACK_DELAY:?}, {schedulers}"
            ),
        }
    }

    async fn leader(&self, inboxes: &[Name]) -> Result<usize> {
        Ok(locate(0, inboxes).await?[&inboxes[0]].leader)
    }
}

#[async_trait]
impl Target for Streams {
    async fn create_inboxes(&self, inboxes: &[Name]) -> Result<()> {
        // A stream is led by the node that creates it, so this spreads the leaders evenly.
        for node in 0..SERVERS {
            let mut connection = Connection::open(node).await?;
            for stream in inboxes.iter().skip(node).step_by(SERVERS) {
                let encode = |frame: &mut BytesMut| {
                    put_string(frame, stream);
                    frame.put_u32(2);
                    for text in ["queue-leader-locator", "client-local", "initial-cluster-size", "3"] {
                        put_string(frame, text);
                    }
                };
                connection.command(CREATE, encode).await?;
            }
        }
        retry(|| check_replicas(inboxes)).await
    }

    async fn producer(&self, index: usize) -> Result<Box<dyn Producer>> {
        // Fails if the node is down, so that the caller tries the next one.
        Connection::open(index).await?;
        Ok(Box::new(StreamProducer { node: index, publishers: HashMap::new() }))
    }

    async fn consumer(&self, mut index: usize, inbox: &str, sink: Arc<Sink>) -> Result<ConsumerTask> {
        let mut reader = Reader { stream: inbox.into(), next_offset: 0, sink };
        let mut connection = Some(reader.subscribe(index).await?);
        Ok(ConsumerTask::spawn(async move {
            loop {
                if let Some(connection) = connection.take() {
                    reader.read(connection).await.ok();
                }
                sleep(RECONNECT_DELAY).await;
                index += 1;
                connection = timeout(Duration::from_secs(5), reader.subscribe(index)).await.ok().and_then(Result::ok);
            }
        }))
    }

    async fn backlog(&self, _inboxes: &[Name]) -> Result<u64> {
        Ok(0)
    }
}

struct QueuedSend {
    publisher: u8,
    payload: Bytes,
    ack: oneshot::Sender<()>,
}

struct StreamProducer {
    /// The node that is asked for metadata.
    node: usize,
    /// For each stream, its publisher id and the queue of the connection to its leader.
    publishers: HashMap<Name, (u8, mpsc::UnboundedSender<QueuedSend>)>,
}

#[async_trait]
impl Producer for StreamProducer {
    async fn prepare(&mut self, inboxes: &[Name]) -> Result<()> {
        let placements = locate(self.node, inboxes).await?;
        for node in 0..SERVERS {
            let streams: Vec<&Name> = inboxes.iter().filter(|stream| placements[*stream].leader == node).collect();
            if streams.is_empty() {
                continue;
            }
            let mut connection = Connection::open(node).await?;
            let (sends, queue) = mpsc::unbounded_channel();
            for (publisher, stream) in (0..).zip(streams) {
                let encode = |frame: &mut BytesMut| {
                    frame.put_u8(publisher);
                    put_string(frame, ""); // no deduplication
                    put_string(frame, stream);
                };
                connection.command(DECLARE_PUBLISHER, encode).await?;
                self.publishers.insert(stream.clone(), (publisher, sends.clone()));
            }
            tokio::spawn(write(connection, queue));
        }
        Ok(())
    }

    async fn send(&mut self, inbox: &Name, _id: u64, payload: Bytes) -> Result<PublishAck> {
        if !self.publishers.contains_key(inbox) {
            self.prepare(&[inbox.to_owned()]).await?;
        }
        let (publisher, sends) = &self.publishers[inbox];
        let (ack, acked) = oneshot::channel();
        sends.send(QueuedSend { publisher: *publisher, payload, ack }).map_err(|_| anyhow!("connection lost"))?;
        Ok(Box::pin(async move { acked.await.context("connection lost") }))
    }
}

/// Publishes until the connection fails or the server sends anything but a confirm, which fails the pending sends.
async fn write(mut connection: Connection, mut queue: mpsc::UnboundedReceiver<QueuedSend>) -> Result<()> {
    let mut pending: HashMap<u64, oneshot::Sender<()>> = HashMap::new();
    let mut sends = Vec::new();
    let mut next_id = 0;
    let mut is_open = true;
    while is_open || !pending.is_empty() {
        tokio::select! {
            count = queue.recv_many(&mut sends, 256), if is_open => {
                is_open = count > 0;
                sends.sort_by_key(|send| send.publisher);
                queue_publishes(&mut connection, &sends, next_id);
                pending.extend((next_id..).zip(sends.drain(..).map(|send| send.ack)));
                next_id += count as u64;
                connection.flush().await?;
            }
            frame = connection.next_frame() => {
                let (key, mut frame) = frame?;
                ensure!(key == PUBLISH_CONFIRM, "expected a confirm, got key {key}");
                let _publisher = frame.get_u8();
                let count = frame.get_u32();
                for ack in (0..count).filter_map(|_| pending.remove(&frame.get_u64())) {
                    ack.send(()).ok();
                }
            }
        }
    }
    Ok(())
}

/// Queues one frame for each publisher in `sends`, numbering the messages from `id`.
fn queue_publishes(connection: &mut Connection, sends: &[QueuedSend], mut id: u64) {
    for group in sends.chunk_by(|a, b| a.publisher == b.publisher) {
        connection.queue(PUBLISH, |frame| {
            frame.put_u8(group[0].publisher);
            frame.put_u32(group.len() as u32);
            for QueuedSend { payload, .. } in group {
                frame.put_u64(id);
                frame.put_u32((SECTION_HEADER_BYTES + payload.len()) as u32);
                frame.put_slice(&DATA_SECTION);
                frame.put_u32(payload.len() as u32);
                frame.put_slice(payload);
                id += 1;
            }
        });
    }
}

struct Reader {
    stream: String,
    next_offset: u64,
    sink: Arc<Sink>,
}

impl Reader {
    /// Subscribes after the stored offset, or after the last message read if that is later.
    async fn subscribe(&mut self, node: usize) -> Result<Connection> {
        let mut connection = Connection::open(node).await?;
        let mut stored = connection.request(QUERY_OFFSET, |frame| self.put_names(frame)).await?;
        if stored.get_u16() == CODE_OK {
            self.next_offset = self.next_offset.max(stored.get_u64() + 1);
        }
        let encode = |frame: &mut BytesMut| {
            frame.put_u8(0); // the subscription id
            put_string(frame, &self.stream);
            frame.put_u16(OFFSET_TYPE_ABSOLUTE);
            frame.put_u64(self.next_offset);
            frame.put_u16(CREDIT_CHUNKS);
            frame.put_u32(0); // no properties
        };
        connection.command(SUBSCRIBE, encode).await?;
        Ok(connection)
    }

    fn put_names(&self, frame: &mut BytesMut) {
        put_string(frame, CONSUMER_NAME);
        put_string(frame, &self.stream);
    }

    /// Reads until the connection fails.
    async fn read(&mut self, mut connection: Connection) -> Result<()> {
        let mut unacked = 0;
        let mut chunks = 0;
        let mut delay = pin!(sleep(ACK_DELAY));
        loop {
            let is_ack_due = tokio::select! {
                frame = connection.next_frame() => {
                    let (key, frame) = frame?;
                    ensure!(key == DELIVER, "expected a delivery, got key {key}");
                    if unacked == 0 {
                        delay.as_mut().reset(Instant::now() + ACK_DELAY);
                    }
                    unacked += self.receive_chunk(&frame);
                    chunks += 1;
                    unacked >= PREFETCH
                }
                () = &mut delay, if unacked > 0 => true,
            };
            if chunks == CREDIT_CHUNKS / 2 {
                connection.queue(CREDIT, |frame| {
                    frame.put_u8(0); // the subscription id
                    frame.put_u16(chunks);
                });
                chunks = 0;
            }
            if is_ack_due {
                connection.queue(STORE_OFFSET, |frame| {
                    self.put_names(frame);
                    frame.put_u64(self.next_offset - 1);
                });
                unacked = 0;
            }
            connection.flush().await?;
        }
    }

    /// Passes the new messages of a chunk to the sink, and returns their number.
    fn receive_chunk(&mut self, mut frame: &[u8]) -> usize {
        frame.advance(3); // the subscription id, and the chunk's version and type
        let entries = u64::from(frame.get_u16());
        frame.advance(20); // the number of records, the timestamp and the epoch
        let first_offset = frame.get_u64();
        frame.advance(16); // the checksum and lengths
        let mut payloads = Vec::new();
        for offset in first_offset..first_offset + entries {
            let length = frame.get_u32() as usize;
            let (entry, rest) = frame.split_at(length);
            if offset >= self.next_offset {
                payloads.push(&entry[SECTION_HEADER_BYTES..]);
                self.next_offset = offset + 1;
            }
            frame = rest;
        }
        self.sink.receive_all(payloads.iter().copied());
        payloads.len()
    }
}
