//! Counts network bytes per peer by wrapping the server's network.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use restante_proto::limits::SERVERS_MAX;
use restante_runtime::{BoxFuture, Connection, Listener, Network};

/// Maximum number of addresses with their own counters: the current servers and as many former ones.
const ADDRESSES_MAX: usize = 2 * SERVERS_MAX;

/// Bytes sent and received over a group of connections.
#[derive(Debug, Default)]
pub struct ByteCounts {
    received: AtomicU64,
    sent: AtomicU64,
}

impl ByteCounts {
    /// Bytes received.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Bytes sent.
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }
}

/// One server's network byte counts.
#[derive(Debug, Default)]
pub struct Traffic {
    accepted: Arc<ByteCounts>,
    opened: Mutex<BTreeMap<String, Arc<ByteCounts>>>,
}

impl Traffic {
    /// Returns the totals of inbound connections from clients and other servers.
    pub fn accepted(&self) -> &ByteCounts {
        &self.accepted
    }

    /// Returns the totals of outbound connections, sorted by address.
    pub fn opened(&self) -> Vec<(String, Arc<ByteCounts>)> {
        self.opened.lock().iter().map(|(address, bytes)| (address.clone(), bytes.clone())).collect()
    }

    fn for_address(&self, address: &str) -> Arc<ByteCounts> {
        let mut opened = self.opened.lock();
        if let Some(known) = opened.get(address) {
            return known.clone();
        }
        let key = if opened.len() < ADDRESSES_MAX { address } else { "others" };
        opened.entry(key.to_owned()).or_default().clone()
    }
}

/// A [`Network`] that counts the bytes of its connections.
#[derive(Debug)]
pub struct CountingNetwork {
    network: Arc<dyn Network>,
    traffic: Arc<Traffic>,
}

impl CountingNetwork {
    /// Wraps `network`, adding its byte counts to `traffic`.
    pub fn new(network: Arc<dyn Network>, traffic: Arc<Traffic>) -> Self {
        Self { network, traffic }
    }
}

impl Network for CountingNetwork {
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = self.network.listen(address).await?;
            let bytes = self.traffic.accepted.clone();
            Ok(Box::new(CountingListener { listener, bytes }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move { Ok(counted(self.network.connect(address).await?, &self.traffic.for_address(address))) })
    }
}

struct CountingListener {
    listener: Box<dyn Listener>,
    bytes: Arc<ByteCounts>,
}

impl Listener for CountingListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move { Ok(counted(self.listener.accept().await?, &self.bytes)) })
    }

    fn address(&self) -> String {
        self.listener.address()
    }
}

fn counted(connection: Connection, bytes: &Arc<ByteCounts>) -> Connection {
    let Connection { reader, writer, peer, tls } = connection;
    let reader = Box::new(CountingHalf { half: reader, bytes: bytes.clone() });
    let writer = Box::new(CountingHalf { half: writer, bytes: bytes.clone() });
    Connection { reader, writer, peer, tls }
}

struct CountingHalf<H> {
    half: H,
    bytes: Arc<ByteCounts>,
}

impl<H: AsyncRead + Unpin> AsyncRead for CountingHalf<H> {
    fn poll_read(mut self: Pin<&mut Self>, task: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.half).poll_read(task, buffer);
        let read = buffer.filled().len() - before;
        if read > 0 {
            self.bytes.received.fetch_add(read as u64, Ordering::Relaxed);
        }
        polled
    }
}

impl<H: AsyncWrite + Unpin> CountingHalf<H> {
    fn wrote(&self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(written)) = &polled {
            self.bytes.sent.fetch_add(*written as u64, Ordering::Relaxed);
        }
        polled
    }
}

impl<H: AsyncWrite + Unpin> AsyncWrite for CountingHalf<H> {
    fn poll_write(mut self: Pin<&mut Self>, task: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.half).poll_write(task, bytes);
        self.wrote(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.half).poll_write_vectored(task, bytes);
        self.wrote(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.half.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.half).poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.half).poll_shutdown(task)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn counts_bytes_read_and_written() {
        let bytes = Arc::new(ByteCounts::default());
        let (near, mut far) = tokio::io::duplex(64);
        let (reader, writer) = tokio::io::split(near);
        let connection =
            Connection { reader: Box::new(reader), writer: Box::new(writer), peer: "far".to_owned(), tls: None };
        let mut connection = counted(connection, &bytes);
        connection.writer.write_all(b"twelve bytes").await.unwrap();
        far.write_all(b"four").await.unwrap();
        connection.reader.read_exact(&mut [0; 4]).await.unwrap();
        assert_eq!((bytes.sent(), bytes.received()), (12, 4));
    }

    #[test]
    fn per_address_counters_are_bounded() {
        let traffic = Traffic::default();
        for port in 0..3 * ADDRESSES_MAX {
            traffic.for_address(&format!("a:{port}"));
        }
        assert_eq!(traffic.opened().len(), ADDRESSES_MAX + 1);
        assert!(Arc::ptr_eq(&traffic.for_address("a:0"), &traffic.for_address("a:0")));
    }
}
