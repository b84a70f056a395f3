//! Connecting, and the calls of a client that open another handle.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::{mpsc, oneshot};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};
use restante_client::{
    self as rust, Address, ClientSettings, ClientTls, ConsumeOptions, Credentials, Name, PresenceChange, Start,
};
use restante_proto::ClusterId;
use restante_proto::storage::backup::{Header, Summary};
use restante_runtime::RealDisk;
use serde::Serialize;

use crate::connection::{Connection, ServerWatch};
use crate::delivery::Delivery;
use crate::engine::{Engine, Local};
use crate::failure::Failure;
use crate::operation::{Operation, Value};
use crate::receive::{Consumer, QueueConsumer, Stream, TopicReader};
use crate::requests;
use crate::send::{Producer, Requester};
use crate::values::{Arg, Data, argument, duration, fold_keywords};
use crate::worker::{self, Worker};

/// Raises if `settings` are not valid. Unlike a client, it starts no thread.
#[pyfunction]
pub fn check_settings(settings: &Bound<'_, PyAny>) -> PyResult<()> {
    client_settings(Vec::new(), settings).map(drop)
}

fn client_settings(servers: Vec<String>, settings: &Bound<'_, PyAny>) -> PyResult<ClientSettings> {
    let mut defaults = ClientSettings::new(servers);
    defaults.agent = concat!("restante-python/", env!("CARGO_PKG_VERSION")).to_owned();
    fold_keywords(settings, defaults, |mut settings, name, value| {
        let to_name = || -> PyResult<Name> { Ok(Name::server(value.extract()?).map_err(Failure::from)?) };
        match name {
            "credentials" => settings.credentials = Some(value.extract::<Arg<Credentials>>()?.0),
            "tls" => settings.tls = Some(value.extract::<Arg<ClientTls>>()?.0),
            "namespace" => settings.namespace = Some(to_name()?),
            "allow_plaintext_credentials" => settings.allow_plaintext_credentials = value.extract()?,
            "preferred_server" => settings.preferred_server = Some(to_name()?),
            "cluster" => {
                let id = u128::from_str_radix(value.extract()?, 16);
                settings.cluster = Some(ClusterId(id.map_err(|_| Failure::invalid("a cluster id is hexadecimal"))?));
            }
            "agent" => settings.agent = value.extract()?,
            "timeout" => {
                settings.timeout = duration(value)?;
                settings.extends_default_timeout = false;
            }
            "send_timeout" => settings.send_timeout = Some(duration(value)?),
            "heartbeat_timeout" => settings.heartbeat_timeout = duration(value)?,
            "connect_timeout" => settings.connect_timeout = duration(value)?,
            "backoff_min" => settings.backoff_min = duration(value)?,
            "backoff_max" => settings.backoff_max = duration(value)?,
            "close_timeout" => settings.close_timeout = duration(value)?,
            "confirm_after" => settings.confirm_after = duration(value)?,
            "max_in_flight" => settings.max_in_flight = value.extract()?,
            "max_pending_bytes" => settings.max_pending_bytes = value.extract()?,
            _ => return Ok(None),
        }
        Ok(Some(settings))
    })
}

// A `TokenSource`, a token, or a tuple of a user and a password.
argument!(Credentials, |object| {
    if let Ok(source) = object.cast::<TokenSource>() {
        source.get().credentials()
    } else if object.is_instance_of::<PyTuple>() {
        let (user, password): (String, String) = object.extract()?;
        Credentials::password(user, password)
    } else {
        Credentials::token(object.extract::<String>()?)
    }
});

// Python's `Tls`, in which `bytes` are PEM text and anything else is a path.
argument!(ClientTls, |object| {
    let ca = object.getattr("ca")?;
    let cert = object.getattr("cert")?;
    let key = object.getattr("key")?;
    let mut tls = ClientTls::new();
    if ca.is_instance_of::<PyBytes>() {
        tls = tls.ca_pem(ca.extract::<&[u8]>()?);
    } else if !ca.is_none() {
        tls = tls.ca_file(ca.extract::<PathBuf>()?);
    }
    if cert.is_instance_of::<PyBytes>() {
        tls = tls.identity_pem(cert.extract::<&[u8]>()?, key.extract::<&[u8]>()?);
    } else if !cert.is_none() {
        tls = tls.identity_files(cert.extract::<PathBuf>()?, key.extract::<PathBuf>()?);
    }
    match object.getattr("server_name")?.extract::<Option<String>>()? {
        Some(name) => tls.server_name(name),
        None => tls,
    }
});

type TokenReply = oneshot::Sender<Result<String, String>>;

/// Credentials that ask a Python thread for a token, so that no Rust thread calls Python.
#[pyclass(frozen, module = "restante._native")]
pub struct TokenSource {
    sender: mpsc::UnboundedSender<TokenReply>,
    /// Yields a `TokenRequest` for each connection, and ends when this object and its client are gone.
    #[pyo3(get)]
    requests: Py<Stream>,
}

#[pymethods]
impl TokenSource {
    #[new]
    fn new(py: Python<'_>) -> PyResult<Self> {
        let (sender, requests) = mpsc::unbounded();
        let requests = requests.map(|reply| Ok::<_, Failure>(TokenRequest(Some(reply))));
        Ok(Self { sender, requests: Py::new(py, Stream::new(Engine::current()?, requests))? })
    }
}

impl TokenSource {
    fn credentials(&self) -> Credentials {
        let sender = self.sender.clone();
        Credentials::token_source(move || {
            let (reply, token) = oneshot::channel();
            // A failure drops `reply`, which the future reports.
            let _ = sender.unbounded_send(reply);
            async { token.await.unwrap_or_else(|_| Err("the token function has stopped".to_owned())) }
        })
    }
}

#[pyclass(module = "restante._native")]
struct TokenRequest(Option<TokenReply>);

#[pymethods]
impl TokenRequest {
    /// Answers with a token, or with the text of an error.
    fn answer(&mut self, is_token: bool, text: String) {
        // The connection attempt may have timed out.
        let _ = self.0.take().map(|reply| reply.send(if is_token { Ok(text) } else { Err(text) }));
    }
}

/// The client of one process. The first operation that needs the cluster connects.
#[pyclass(frozen, module = "restante._native")]
pub struct Client(Local<Arc<Connection>>);

impl Client {
    fn run<T, F>(&self, start: impl FnOnce(&'static Engine, rust::Client) -> F + Send + 'static) -> PyResult<Operation>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let engine = self.0.engine();
        let connection = self.0.with(Arc::clone)?;
        Ok(Operation::new(engine, async move { start(engine, connection.client().await?).await }))
    }

    /// Returns the items of the stream that `start` makes once the client has connected.
    fn stream<V, S>(&self, start: impl FnOnce(rust::Client) -> S + Send + 'static) -> PyResult<Stream>
    where
        S: futures::Stream<Item = Result<V, Failure>> + Send + 'static,
        V: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let attempts = stream::unfold(Some((self.0.with(Arc::clone)?, start)), async |state| {
            let (connection, start) = state?;
            Some(match Arc::clone(&connection).client().await {
                Ok(client) => (Ok(start(client)), None),
                Err(failure) => (Err(failure), Some((connection, start))),
            })
        });
        Ok(Stream::new(self.0.engine(), attempts.try_flatten()))
    }
}

#[derive(Serialize)]
struct BackupSummary {
    #[serde(flatten)]
    header: Header,
    records: u64,
    file_bytes: u64,
    digest: u128,
}

impl From<Summary> for Data<BackupSummary> {
    fn from(Summary { header, records, file_bytes, digest }: Summary) -> Self {
        Self(BackupSummary { header, records, file_bytes, digest })
    }
}

#[pymethods]
impl Client {
    #[new]
    fn new(servers: Vec<String>, settings: &Bound<'_, PyAny>) -> PyResult<Self> {
        Ok(Self(Local::new(Engine::current()?, Connection::new(client_settings(servers, settings)?))))
    }

    fn connect(&self) -> PyResult<Operation> {
        self.run(async |_, _| Ok(()))
    }

    /// Starts one of the [`requests`].
    #[pyo3(signature = (name, *arguments))]
    fn request(&self, name: &str, arguments: &Bound<'_, PyTuple>) -> PyResult<Operation> {
        requests::start(self.0.engine(), self.0.with(Arc::clone)?, name, arguments)
    }

    fn producer(&self, sender: String) -> PyResult<Operation> {
        self.run(async move |engine, client| Ok(Producer::new(engine, client.open_producer(&sender).await?)))
    }

    fn requester(&self, sender: String) -> PyResult<Operation> {
        self.run(move |engine, client| Requester::open(engine, client, sender))
    }

    fn consume_inbox(&self, name: String, prefetch: u32) -> PyResult<Operation> {
        self.run(async move |engine, client| Ok(Consumer::new(engine, client.consume(&name, prefetch).await?)))
    }

    fn consume_queue(
        &self,
        name: String,
        prefetch: u32,
        lease: Option<Arg<Duration>>,
        auto_extend: bool,
        sender: Option<String>,
        consumer_name: Option<String>,
    ) -> PyResult<Operation> {
        let options = ConsumeOptions::default().prefetch(prefetch).auto_extend(auto_extend);
        let options = lease.into_iter().fold(options, |options, lease| options.lease(lease.0));
        let options = sender.into_iter().fold(options, ConsumeOptions::sender);
        let options = consumer_name.into_iter().fold(options, ConsumeOptions::name);
        self.run(async move |engine, client| {
            Ok(QueueConsumer::new(engine, client.queue(&name).consume_with(options).await?))
        })
    }

    fn worker(&self, queues: Vec<String>, concurrency: u32, options: &Bound<'_, PyAny>) -> PyResult<Operation> {
        let options = worker::options(concurrency, options)?;
        self.run(async move |engine, client| Ok(Worker::new(engine, client.worker(queues, options).await?)))
    }

    fn read_topic(&self, name: String, cursor: Option<String>, start: Arg<Start>) -> PyResult<Operation> {
        self.run(async move |engine, client| {
            let reader = match cursor {
                Some(cursor) => client.topic(&name).cursor(&cursor, start.0).await?,
                None => client.topic(&name).read(start.0).await?,
            };
            Ok(TopicReader::new(engine, reader))
        })
    }

    /// The connected server, if there is one.
    fn server(&self) -> PyResult<Data<Option<rust::ServerAddress>>> {
        Ok(Data(self.0.with(|connection| connection.server())?))
    }

    fn disconnect_cause(&self) -> PyResult<Option<String>> {
        Ok(self.0.with(|connection| connection.disconnect_cause())?)
    }

    /// Yields the server, in a tuple, whenever it changes. The stream ends with the client, and does not keep it open.
    fn server_changes(&self) -> PyResult<Stream> {
        let changes = |watch: Option<ServerWatch>| {
            stream::unfold(watch, async |watch| {
                let mut watch = watch?;
                watch.changed().await.ok()?;
                let server = watch.borrow_and_update().clone();
                Some((Ok::<_, Failure>((Data(server),)), Some(watch)))
            })
        };
        Ok(Stream::new(self.0.engine(), stream::once(self.0.with(|it| it.server_watch())?).flat_map(changes)))
    }

    /// Yields the kind of each change, the client and its previous server.
    fn presence(&self) -> PyResult<Stream> {
        self.stream(|client| {
            stream::unfold(client.presence(), async |mut presence| {
                let change = match presence.next().await {
                    Ok(PresenceChange::Registered(client)) => Ok(("registered", client, None)),
                    Ok(PresenceChange::Online(client)) => Ok(("online", client, None)),
                    Ok(PresenceChange::Offline(client)) => Ok(("offline", client, None)),
                    Ok(PresenceChange::Reassigned { client, from }) => Ok(("reassigned", client, Some(from))),
                    Ok(PresenceChange::Deregistered(client)) => Ok(("deregistered", client, None)),
                    Err(rust::Error::Closed) => return None,
                    Err(error) => Err(error.into()),
                };
                Some((change.map(Data), presence))
            })
        })
    }

    /// Yields each message with its id, its destination and when it is due.
    fn delayed(&self, to: Option<Arg<Address>>) -> PyResult<Stream> {
        let engine = self.0.engine();
        let convert = move |found: rust::ScheduledMessage| {
            (Delivery::new(engine, found.message), found.id.0, Data(found.to), found.due)
        };
        self.stream(move |client| client.scheduled(to.map(|to| to.0)).map_ok(convert).err_into())
    }

    /// Returns a stream of the chunks, and then the summary.
    fn backup(&self) -> PyResult<Operation> {
        self.run(async |engine, client| {
            let chunks = stream::try_unfold(Some(client.admin().backup().await?), async |backup| {
                let Some(mut backup) = backup else { return Ok::<_, Failure>(None) };
                Ok(Some(match backup.next().await? {
                    Some(chunk) => (Value::new(Vec::from(chunk)), Some(backup)),
                    None => (Value::new(backup.summary().cloned().map(Data::<BackupSummary>::from)), None),
                }))
            });
            Ok(Stream::new(engine, chunks))
        })
    }

    /// Returns a stream of the number of bytes written so far, and then the summary. Dropping it removes the file.
    fn save_backup(&self, directory: PathBuf, file: String) -> PyResult<Stream> {
        let connection = self.0.with(Arc::clone)?;
        let disk = Arc::new(RealDisk::new(directory)?);
        let (progress, written) = mpsc::unbounded();
        let saved = async move {
            let admin = connection.client().await?.admin();
            Ok::<_, Failure>(admin.save_backup(disk, &file, move |bytes| _ = progress.unbounded_send(bytes)).await?)
        };
        let saved = stream::once(saved).map_ok(|summary| Value::new(Data::<BackupSummary>::from(summary)));
        Ok(Stream::new(self.0.engine(), stream::select(written.map(|bytes| Ok(Value::new(bytes))), saved)))
    }

    fn close(&self) -> PyResult<Operation> {
        Ok(Operation::new(self.0.engine(), self.0.with(Arc::clone)?.close().map(Ok)))
    }
}
