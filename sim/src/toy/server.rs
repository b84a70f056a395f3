//! The toy server: one task owns the state, and one task serves each connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use rand::RngExt;
use restante_proto::frame;
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Disk, File, Listener, OpenMode};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use xxhash_rust::xxh3::xxh3_64;

use super::{Flaw, Message, PORT, Pipe, Reply, Request, Toy};
use crate::scenario::{ExitError, ServerContext};

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Record {
    Put(Message),
    Attach { inbox: String, request_id: u64 },
    Ack { inbox: String, to: u64 },
}

#[derive(Debug, Default)]
struct Inbox {
    messages: Vec<Message>,
    acked: u64,
    epoch: u64,
    request_id: u64,
    /// Offsets up to this one may have been delivered to an earlier consumer.
    redelivery_mark: u64,
}

#[derive(Debug, Default)]
struct State {
    inboxes: BTreeMap<String, Inbox>,
    seen: BTreeMap<(String, u64, u64), u64>,
}

type Call = (Request, oneshot::Sender<Reply>);

/// Starts the server. Boxing here works around <https://github.com/rust-lang/rust/issues/102211>, where rustc cannot
/// prove the future `Send`.
pub(super) fn start(toy: Toy, context: ServerContext) -> BoxFuture<'static, Result<(), ExitError>> {
    Box::pin(run(toy, context))
}

async fn run(toy: Toy, context: ServerContext) -> Result<(), ExitError> {
    let disk = context.host.disk.clone().ok_or_else(|| ExitError::Other("a server needs a disk".to_owned()))?;
    let opened = runtime::blocking(move || open(&*disk)).await;
    let Opened { file, mut state, mut end } = opened.map_err(|error| ExitError::Disk(error.to_string()))?;
    let listener = context.host.network.listen(&format!("{}:{PORT}", context.name)).await.map_err(|e| e.to_string())?;
    let (calls, mut inbox) = mpsc::channel(256);
    runtime::spawn(accept(listener, calls));
    let mut answered = 0u64;
    while let Some(first) = inbox.recv().await {
        let mut batch = vec![first];
        while let Ok(next) = inbox.try_recv() {
            batch.push(next);
        }
        let mut written = BytesMut::new();
        let mut replies = Vec::new();
        for (request, reply) in batch {
            answered += 1;
            assert!(!(toy.has(Flaw::Panics) && answered.is_multiple_of(97)), "the toy panics, on purpose");
            let (record, answer) = state.answer(toy, request);
            if let Some(record) = record {
                crate::env::runtime::trace("apply", &xxh3_64(&encode(&record)).to_string());
                put_record(&mut written, &record);
            }
            replies.push((reply, answer));
        }
        if toy.has(Flaw::Hangs) && answered > 300 {
            std::future::pending::<()>().await;
        }
        if !written.is_empty() {
            let (file, bytes, at) = (file.clone(), written.freeze(), end);
            end += bytes.len() as u64;
            let wrote = runtime::blocking(move || {
                file.write_at(at, &bytes)?;
                if toy.has(Flaw::NoSync) { Ok(()) } else { file.sync() }
            });
            wrote.await.map_err(|error| ExitError::Disk(error.to_string()))?;
        }
        for (reply, answer) in replies {
            // The connection may have closed.
            let _ = reply.send(answer);
        }
    }
    Err(ExitError::Other("the accept task exited".to_owned()))
}

async fn accept(mut listener: Box<dyn Listener>, calls: mpsc::Sender<Call>) {
    loop {
        let Ok(connection) = listener.accept().await else { continue };
        let calls = calls.clone();
        runtime::spawn(async move {
            let mut pipe = Pipe::new(connection);
            while let Ok(request) = pipe.receive::<Request>().await {
                let (reply, answer) = oneshot::channel();
                if calls.send((request, reply)).await.is_err() {
                    return;
                }
                let Ok(answer) = answer.await else { return };
                // A random delay reorders replies across connections.
                runtime::sleep(Duration::from_millis(runtime::rng().random_range(0..3))).await;
                if pipe.send(&answer).await.is_err() {
                    return;
                }
            }
        });
    }
}

impl State {
    fn answer(&mut self, toy: Toy, request: Request) -> (Option<Record>, Reply) {
        match request {
            Request::Put(message) => {
                let key = (message.from.clone(), message.producer, message.sequence);
                if let Some(offset) = self.seen.get(&key).filter(|_| !toy.has(Flaw::NoDedup)) {
                    return (None, Reply::Accepted { offset: *offset });
                }
                let record = Record::Put(message.clone());
                let offset = self.inboxes.get(&message.to).map_or(0, |inbox| inbox.messages.len() as u64) + 1;
                self.apply(record.clone());
                (Some(record), Reply::Accepted { offset })
            }
            Request::Attach { inbox: name, expected, request_id } => {
                let inbox = self.inboxes.entry(name.clone()).or_default();
                if inbox.request_id != request_id && inbox.epoch != expected {
                    return (None, Reply::EpochMismatch { current: inbox.epoch });
                }
                let record =
                    (inbox.request_id != request_id).then_some(Record::Attach { inbox: name.clone(), request_id });
                if let Some(record) = &record {
                    self.apply(record.clone());
                }
                let inbox = self.inboxes.entry(name).or_default();
                (record, Reply::Attached { epoch: inbox.epoch, acked: inbox.acked })
            }
            Request::Get { inbox, epoch, after } => {
                let inbox = self.inboxes.entry(inbox).or_default();
                if inbox.epoch != epoch && !toy.has(Flaw::NoFence) {
                    return (None, Reply::Fenced);
                }
                (None, Reply::Messages(inbox.messages_after(toy, after)))
            }
            Request::Ack { inbox: name, epoch, to } => {
                let inbox = self.inboxes.entry(name.clone()).or_default();
                if inbox.epoch != epoch && !toy.has(Flaw::NoFence) {
                    return (None, Reply::Fenced);
                }
                let record = Record::Ack { inbox: name, to };
                self.apply(record.clone());
                (Some(record), Reply::Acked)
            }
        }
    }

    fn apply(&mut self, record: Record) {
        match record {
            Record::Put(message) => {
                let inbox = self.inboxes.entry(message.to.clone()).or_default();
                let key = (message.from.clone(), message.producer, message.sequence);
                inbox.messages.push(message);
                self.seen.insert(key, inbox.messages.len() as u64);
            }
            Record::Attach { inbox, request_id } => {
                let inbox = self.inboxes.entry(inbox).or_default();
                if inbox.epoch > 0 {
                    inbox.redelivery_mark = inbox.messages.len() as u64;
                }
                inbox.epoch += 1;
                inbox.request_id = request_id;
            }
            Record::Ack { inbox, to } => {
                let inbox = self.inboxes.entry(inbox).or_default();
                inbox.acked = inbox.acked.max(to);
            }
        }
    }
}

impl Inbox {
    fn messages_after(&self, toy: Toy, after: u64) -> Vec<(u64, bool, Message)> {
        let from = after.max(self.acked);
        let messages = self.messages.iter().enumerate().skip(from as usize).take(8);
        let mut messages: Vec<_> = messages
            .map(|(at, message)| {
                let offset = at as u64 + 1;
                let mut message = message.clone();
                if toy.has(Flaw::Corrupts) && offset.is_multiple_of(7) {
                    let mut payload = message.payload.to_vec();
                    payload.iter_mut().rev().take(1).for_each(|byte| *byte ^= 1);
                    message.payload = Bytes::from(payload);
                }
                (offset, offset <= self.redelivery_mark && !toy.has(Flaw::NoMark), message)
            })
            .collect();
        if toy.has(Flaw::NoOrder) {
            messages.reverse();
        }
        messages
    }
}

/// The recovered log and state.
struct Opened {
    file: Arc<dyn File>,
    state: State,
    /// File offset for the next record.
    end: u64,
}

fn open(disk: &dyn Disk) -> std::io::Result<Opened> {
    let file = disk.open("log", OpenMode::Create)?;
    disk.sync_directory("")?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(0, &mut bytes)?;
    let mut state = State::default();
    let mut rest = &bytes[..];
    let mut end = 0;
    while let Some((record, taken)) = take_record(rest) {
        state.apply(record);
        rest = &rest[taken..];
        end += taken as u64;
    }
    // Truncate the torn tail, which was never acknowledged.
    file.set_len(end)?;
    file.sync()?;
    Ok(Opened { file, state, end })
}

fn encode(record: &Record) -> BytesMut {
    let mut bytes = BytesMut::new();
    frame::put_postcard(&mut bytes, record);
    bytes
}

fn put_record(out: &mut BytesMut, record: &Record) {
    let bytes = encode(record);
    out.put_u32_le(bytes.len() as u32);
    out.put_u64_le(xxh3_64(&bytes));
    out.put_slice(&bytes);
}

fn take_record(bytes: &[u8]) -> Option<(Record, usize)> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    let (digest, rest) = rest.split_first_chunk::<8>()?;
    let payload = rest.get(..u32::from_le_bytes(*length) as usize)?;
    if payload.is_empty() || xxh3_64(payload) != u64::from_le_bytes(*digest) {
        return None;
    }
    frame::take(payload).ok().map(|(record, _)| (record, 12 + payload.len()))
}
