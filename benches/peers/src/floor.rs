//! The floor: the least work that a send, synced on a majority, and its delivery and ack can take on this machine.
//!
//! A producer writes bytes to a leader, which forwards them to two followers. All three append them to a preallocated
//! file and call `fdatasync`. When two have synced, the leader acks the producer and writes the bytes to a consumer,
//! which acks them. There is one producer and one consumer, and no framing, checksum, index or recovery. The roles are
//! threads of this process, connected by loopback TCP. Every ack is a cumulative byte count.

use std::fs::File;
use std::io::{self, BufReader, Read, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use restante_bench::{BATCH_PAIRS, BATCHES_IN_FLIGHT, Latency, Meter, Workload};
use serde_json::{Value, json};

use crate::cluster::{Cluster, SERVERS};
use crate::options::Options;

/// Added to each payload, in place of a broker's per-message metadata.
const HEADER_BYTES: usize = 32;
/// Limits the bytes sent, because each server's file is written in full beforehand.
const LOG_BYTES_MAX: usize = 576_000_000;
const READ_BYTES: usize = 256 << 10;
/// A role that fails stops the others only through this timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The bytes of one read by the leader.
type Chunk = Arc<[u8]>;
/// A server's index, and the number of bytes that it has synced.
type Synced = (usize, u64);

/// The producer's load, in bytes.
struct Load {
    total: u64,
    max_in_flight: u64,
    /// The producer waits until it may write at least this much.
    write_min: u64,
    write_max: u64,
}

pub fn run(options: &Options) -> Result<Value> {
    let plan = &options.plan;
    // The limits are those of all the workload's producers together.
    let (max_in_flight, write_min, write_max) = match options.workload {
        Workload::W2 => (1, 1, 1),
        Workload::Batch => {
            ((BATCH_PAIRS * BATCHES_IN_FLIGHT) as u64 * plan.batch_size, plan.batch_size, plan.batch_size)
        }
        _ => ((plan.senders * plan.max_in_flight) as u64, 1, 512),
    };
    let message_bytes = plan.payload_bytes + HEADER_BYTES;
    let messages = if options.workload == Workload::W2 { plan.singles } else { plan.messages.unwrap_or(u64::MAX) };
    let messages = messages.min((LOG_BYTES_MAX / message_bytes) as u64);
    let bytes = |messages: u64| messages * message_bytes as u64;
    let load = Load {
        total: bytes(messages),
        max_in_flight: bytes(max_in_flight),
        write_min: bytes(write_min),
        write_max: bytes(write_max),
    };

    let cluster = Cluster::new("floor")?;
    let data = format!("{}/data", cluster.directory);
    std::fs::create_dir(&data)?;
    let logs = (0..SERVERS).map(|index| preallocate(&format!("{data}/{index}.wal"), load.total));
    let logs = logs.collect::<io::Result<Vec<_>>>().context("cannot preallocate the logs")?;
    let producer = connect()?;
    let consumer = connect()?;
    let followers = [connect()?, connect()?];

    let meter = Meter::begin(&[]);
    let (produced, consumed) = thread::scope(|scope| {
        let (synced, all_synced) = mpsc::channel();
        let (to_log, log_queue) = mpsc::channel();
        let (to_consumer, delivery_queue) = mpsc::channel();
        for (index, (leader_end, follower_end)) in (1..).zip(&followers) {
            let log = &logs[index];
            let synced = synced.clone();
            scope.spawn(move || follow(follower_end, log));
            scope.spawn(move || forward_acks(leader_end, index, synced));
        }
        scope.spawn(|| append(log_queue, &logs[0], synced));
        scope.spawn(|| replicate(&producer.1, [&followers[0].0, &followers[1].0], [to_log, to_consumer]));
        scope.spawn(|| commit(all_synced, delivery_queue, &producer.1, &consumer.0));
        scope.spawn(|| consume(&consumer.1));
        let consumed = scope.spawn(|| wait_for_ack(&consumer.0, load.total));

        let produced = produce(&producer.0, &load);
        let consumed = consumed.join().expect("the thread does not panic");
        for (near, far) in followers.iter().chain([&producer, &consumer]) {
            near.shutdown(Shutdown::Both).ok();
            far.shutdown(Shutdown::Both).ok();
        }
        (produced, consumed)
    });
    let usage = meter.end();
    let (start, last_ack, latency) = produced.context("the producer failed")?;
    let completed = consumed.context("the consumer failed")?;
    let per_second = |end: Instant| messages as f64 / (end - start).as_secs_f64();
    Ok(json!({
        "version": "–",
        "publish_ack_means": "synced on a majority; no protocol and no state",
        "settings": format!("{message_bytes} bytes a message, {max_in_flight} in flight, at most {write_max} a write"),
        "confirmed": messages,
        "acked_per_s": per_second(last_ack),
        "completed_per_s": per_second(completed),
        "confirm": (options.workload == Workload::W2).then(|| latency.json()),
        "usage": usage,
    }))
}

/// Creates a file of zeros, so that later syncs write no metadata.
fn preallocate(path: &str, bytes: u64) -> io::Result<File> {
    let mut file = File::create(path)?;
    let zeros = vec![0; 1 << 20];
    for _ in 0..bytes.div_ceil(zeros.len() as u64) {
        file.write_all(&zeros)?;
    }
    file.sync_all()?;
    Ok(file)
}

/// Returns both ends of a loopback connection.
fn connect() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    for socket in [&near, &far] {
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(READ_TIMEOUT))?;
    }
    Ok((near, far))
}

/// Reads at least one byte.
fn read<'a>(mut socket: &TcpStream, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
    match socket.read(buffer)? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        length => Ok(&buffer[..length]),
    }
}

/// Waits for an ack, and returns the latest that has arrived.
fn read_ack(socket: &mut BufReader<&TcpStream>) -> io::Result<u64> {
    let mut ack = [0; 8];
    loop {
        socket.read_exact(&mut ack)?;
        if socket.buffer().len() < ack.len() {
            return Ok(u64::from_le_bytes(ack));
        }
    }
}

/// Sends the load. Returns the times of the first write and the last ack, and the latencies from a write to the next
/// ack.
fn produce(mut socket: &TcpStream, load: &Load) -> io::Result<(Instant, Instant, Latency)> {
    let mut acks = BufReader::new(socket);
    let bytes = vec![7; load.write_max as usize];
    let mut latency = Latency::default();
    let mut sent = 0;
    let mut acked = 0;
    let start = Instant::now();
    let mut last_write = start;
    while acked < load.total {
        let remaining = load.total - sent;
        let length = (load.max_in_flight - (sent - acked)).min(load.write_max).min(remaining);
        if length > 0 && length >= load.write_min.min(remaining) {
            last_write = Instant::now();
            socket.write_all(&bytes[..length as usize])?;
            sent += length;
        } else {
            acked = read_ack(&mut acks)?;
            latency.record(0, last_write.elapsed().as_nanos() as u64);
        }
    }
    Ok((start, Instant::now(), latency))
}

/// The leader's input: copies the producer's bytes to the followers and to the leader's queues.
fn replicate(producer: &TcpStream, followers: [&TcpStream; 2], queues: [mpsc::Sender<Chunk>; 2]) -> Result<()> {
    let mut buffer = vec![0; READ_BYTES];
    loop {
        let chunk = Chunk::from(read(producer, &mut buffer)?);
        for mut follower in followers {
            follower.write_all(&chunk)?;
        }
        for queue in &queues {
            queue.send(Arc::clone(&chunk))?;
        }
    }
}

/// The leader's log: one sync covers every chunk that is waiting.
fn append(chunks: mpsc::Receiver<Chunk>, log: &File, synced: mpsc::Sender<Synced>) -> Result<()> {
    let mut end = 0;
    loop {
        for chunk in std::iter::once(chunks.recv()?).chain(chunks.try_iter()) {
            log.write_all_at(&chunk, end)?;
            end += chunk.len() as u64;
        }
        log.sync_data()?;
        synced.send((0, end))?;
    }
}

fn follow(mut leader: &TcpStream, log: &File) -> Result<()> {
    let mut buffer = vec![0; 4 * READ_BYTES];
    let mut end = 0;
    loop {
        let bytes = read(leader, &mut buffer)?;
        log.write_all_at(bytes, end)?;
        log.sync_data()?;
        end += bytes.len() as u64;
        leader.write_all(&end.to_le_bytes())?;
    }
}

fn forward_acks(follower: &TcpStream, index: usize, synced: mpsc::Sender<Synced>) -> Result<()> {
    let mut acks = BufReader::new(follower);
    loop {
        synced.send((index, read_ack(&mut acks)?))?;
    }
}

/// The leader's output: acks and delivers what a majority has synced.
fn commit(
    synced: mpsc::Receiver<Synced>,
    chunks: mpsc::Receiver<Chunk>,
    mut producer: &TcpStream,
    mut consumer: &TcpStream,
) -> Result<()> {
    let mut chunks = chunks.iter().peekable();
    let mut ends = [0; SERVERS];
    let mut committed = 0;
    let mut delivered = 0;
    loop {
        let (index, end) = synced.recv()?;
        ends[index] = end;
        let mut sorted = ends;
        sorted.sort_unstable();
        if sorted[SERVERS / 2] == committed {
            continue;
        }
        committed = sorted[SERVERS / 2];
        producer.write_all(&committed.to_le_bytes())?;
        while delivered < committed
            && let Some(chunk) = chunks.next_if(|chunk| delivered + chunk.len() as u64 <= committed)
        {
            consumer.write_all(&chunk)?;
            delivered += chunk.len() as u64;
        }
    }
}

fn consume(mut leader: &TcpStream) -> Result<()> {
    let mut buffer = vec![0; READ_BYTES];
    let mut received = 0;
    loop {
        received += read(leader, &mut buffer)?.len() as u64;
        leader.write_all(&received.to_le_bytes())?;
    }
}

/// Returns the time at which the consumer has acked `total` bytes.
fn wait_for_ack(consumer: &TcpStream, total: u64) -> io::Result<Instant> {
    let mut acks = BufReader::new(consumer);
    while read_ack(&mut acks)? < total {}
    Ok(Instant::now())
}
