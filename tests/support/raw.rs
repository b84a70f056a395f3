//! A frame-level client, for sending what the client library never would.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use bytes::{Bytes, BytesMut};
use restante_proto::messaging::consumer::{Attach, Attached, ConsumerLink};
use restante_proto::request::command::{self, Command, Headers};
use restante_proto::request::operation::Outcome;
use restante_proto::request::samples;
use restante_proto::types::ErrorCode;
use restante_proto::wire::client::{REPLY_KIND, REQUEST_KIND, Reply, Request};
use restante_proto::wire::frame;
use restante_proto::{CLIENT_MAGIC, CLIENT_VERSIONS, Epoch, Offset, ProducerId, RegistrationId, RequestId, Sequence};

use super::TIMEOUT;

/// A blocking connection that speaks the native protocol.
pub struct Raw {
    address: String,
    socket: TcpStream,
    buffer: BytesMut,
    request_id: RequestId,
}

impl Raw {
    /// Connects without sending anything.
    pub fn silent(address: &str) -> Self {
        let stream = TcpStream::connect(address).expect("the server accepts connections");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a socket option");
        stream.set_write_timeout(Some(TIMEOUT)).expect("a socket option");
        stream.set_nodelay(true).expect("a socket option");
        Self {
            address: address.to_owned(),
            socket: stream,
            buffer: BytesMut::new(),
            request_id: u128::from(rand::random::<u64>()) << 64,
        }
    }

    /// Connects and completes the handshake, retrying until the server is ready.
    #[track_caller]
    pub fn welcome(address: &str) -> Self {
        let mut raw = Self::silent(address);
        // A server rejects clients during an election, which can happen at any time on a busy machine.
        if !raw.handshake() {
            raw.reconnect();
        }
        raw
    }

    /// Reconnects to the same server, retrying until it is ready.
    #[track_caller]
    fn reconnect(&mut self) {
        super::wait_for(&format!("{} to serve", self.address), || {
            *self = Self::silent(&self.address);
            self.handshake().then_some(())
        });
    }

    /// Sends `Hello` and returns whether the server accepted it.
    #[track_caller]
    pub fn handshake(&mut self) -> bool {
        self.write(&CLIENT_MAGIC);
        self.request(&Request::Hello {
            versions: CLIENT_VERSIONS,
            cluster: None,
            agent: "raw".to_owned(),
            credentials: None,
            namespace: None,
        });
        matches!(self.reply(), Some((Reply::Welcome { cluster: Some(_), .. }, _)))
    }

    /// Writes raw bytes, ignoring a connection that the server has already closed.
    pub fn write(&mut self, bytes: &[u8]) {
        if let Err(error) = self.socket.write_all(bytes) {
            let gone = matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset);
            assert!(gone, "cannot write: {error}");
        }
    }

    /// Writes a request frame.
    pub fn request(&mut self, request: &Request) {
        let mut bytes = BytesMut::new();
        frame::put(&mut bytes, REQUEST_KIND, request, &[]);
        self.write(&bytes);
    }

    /// Writes a command frame followed by `content`.
    pub fn command(&mut self, command: &Command<'_>, content: &[u8]) {
        let mut bytes = BytesMut::new();
        frame::put(&mut bytes, command::KIND, command, content);
        self.write(&bytes);
    }

    /// Starts a backup, and waits for its first bytes.
    pub fn start_backup(&mut self) {
        let backup = self.request_id();
        self.request(&Request::Backup { request_id: backup });
        self.until("the backup to start", |reply, _| matches!(reply, Reply::BackupStarted { .. }).then_some(()));
        super::wait_for("the first part of the backup", || {
            let request_id = self.request_id();
            self.request(&Request::ReadBackup { request_id, backup, offset: 0 });
            self.until("a part", |reply, data| matches!(reply, Reply::BackupPart { .. }).then(|| data.first().copied()))
        });
    }

    /// Writes a `Send` command.
    pub fn send(&mut self, stream: ProducerId, sequence: u64, to: &str, payload: &[u8]) {
        let content = command::encode_content(&Headers::new(), payload);
        self.command(
            &Command::Send { producer: stream, sequence: Sequence(sequence), confirmed: Sequence(0), to },
            &content,
        );
    }

    /// Returns a new request id.
    pub fn request_id(&mut self) -> RequestId {
        self.request_id += 1;
        self.request_id
    }

    /// Shuts down the write side.
    pub fn half_close(&self) {
        self.socket.shutdown(Shutdown::Write).expect("shut down socket");
    }

    /// Reads the next reply and its trailing bytes, or `None` if the server closed the connection.
    #[track_caller]
    pub fn reply(&mut self) -> Option<(Reply, Bytes)> {
        loop {
            if let Some(frame) = frame::split(&mut self.buffer, usize::MAX).expect("servers write whole frames") {
                assert_eq!(frame.kind, REPLY_KIND);
                let (reply, rest) = frame::decode::<Reply>(&frame.payload).expect("servers write replies");
                let rest = frame.payload.slice_ref(rest);
                return Some((reply, rest));
            }
            let mut bytes = [0; 64 << 10];
            match self.socket.read(&mut bytes) {
                Ok(0) => return None,
                Ok(read) => self.buffer.extend_from_slice(&bytes[..read]),
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return None,
                Err(error) => panic!("no reply within {TIMEOUT:?}: {error}"),
            }
        }
    }

    /// Skips replies until `wanted` returns a value.
    #[track_caller]
    pub fn until<T>(&mut self, what: &str, wanted: impl FnMut(&Reply, &Bytes) -> Option<T>) -> T {
        match self.until_or_closed(wanted) {
            Ok(found) => found,
            Err(last) => panic!("the server closed the connection before {what}; last reply: {last:?}"),
        }
    }

    /// Like [`Raw::until`], but returns the last reply as an error if the server closes the connection, as it does
    /// after a redirect.
    #[track_caller]
    pub fn until_or_closed<T>(
        &mut self,
        mut wanted: impl FnMut(&Reply, &Bytes) -> Option<T>,
    ) -> Result<T, Option<Reply>> {
        let mut last = None;
        while let Some((reply, rest)) = self.reply() {
            if let Some(found) = wanted(&reply, &rest) {
                return Ok(found);
            }
            last = Some(reply);
        }
        Err(last)
    }

    /// Registers a name.
    #[track_caller]
    pub fn register(&mut self, name: &str, server: &str) -> RegistrationId {
        let request_id = self.request_id();
        self.answer("a registration", &samples::register(request_id, name, server), &[], |reply| match reply {
            Reply::Operated { request_id: n, outcome: Outcome::Registered { registration } } if *n == request_id => {
                Some(*registration)
            }
            _ => None,
        })
    }

    /// Opens a producer.
    #[track_caller]
    pub fn open_producer(&mut self, name: &str) -> ProducerId {
        let request_id = self.request_id();
        self.answer("a producer", &samples::open_producer(request_id, name), &[], |reply| match reply {
            Reply::Operated { request_id: n, outcome: Outcome::ProducerOpened { producer: stream, .. } }
                if *n == request_id =>
            {
                Some(*stream)
            }
            _ => None,
        })
    }

    /// Attaches a consumer to an inbox.
    #[track_caller]
    pub fn attach(
        &mut self,
        name: &str,
        server: &str,
        expected: Epoch,
        prefetch: u32,
    ) -> (RegistrationId, Epoch, Offset) {
        let request_id = self.request_id();
        let command = Attach::inbox(request_id, name, server, prefetch).at(expected);
        self.answer("an attachment", &command, &[], |reply| match reply {
            Reply::Attached {
                request_id: n,
                attached: Attached { link: ConsumerLink { consumer: registration, epoch, .. }, acked, .. },
            } if *n == request_id => Some((*registration, *epoch, *acked)),
            _ => None,
        })
    }

    /// Sends a command and waits until `wanted` returns a value. Reconnects and resends after a `NoLeader` redirect.
    #[track_caller]
    pub fn answer<T>(
        &mut self,
        what: &str,
        command: &Command<'_>,
        content: &[u8],
        mut wanted: impl FnMut(&Reply) -> Option<T>,
    ) -> T {
        loop {
            self.command(command, content);
            match self.until_or_closed(|reply, _| wanted(reply)) {
                Ok(found) => return found,
                Err(Some(Reply::Redirect { reason: ErrorCode::NoLeader })) => self.reconnect(),
                Err(last) => panic!("the server closed the connection before {what}; last reply: {last:?}"),
            }
        }
    }
}
