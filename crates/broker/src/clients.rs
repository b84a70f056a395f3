//! What `/v1` asks of a server beyond [`super::desk`]: who is registered, sends by key, sends of many messages at once; and
//! what all sends of clients without a session have in common.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::desk::{Failure, Place, Visit, draw};
use super::hub::SendResult;
use super::keys::Admission;
use crate::metrics::limits::Limit;
use restante_proto::client::{ClientRow, SendFailure};
use restante_proto::command::Command;
use restante_proto::limits;
use restante_proto::sharing::{Recipients, Terms};
use restante_proto::{Name, Nonce, Number, Position, Refusal, RegistrationId, SendOutcome, StreamId, Time};
use restante_runtime as runtime;
use restante_state::{Reading, StreamView};

/// A message that is to be sent.
#[derive(Debug, Clone)]
pub struct Outgoing {
    /// Who it goes to.
    pub to: Recipients,
    /// On which terms.
    pub terms: Terms,
    /// Headers and body.
    pub content: Bytes,
}

/// Where a message is that was accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placed {
    /// At that position of the one inbox that it was for.
    At(Position),
    /// In so many inboxes; so many did without, for they are full.
    In { inboxes: u32, full: u32 },
    /// Nowhere yet: it comes at that time.
    Later(Time),
}

/// What became of each of several sends.
pub type Outcomes = Vec<Result<Placed, Failure>>;

impl Outgoing {
    /// To one client, without terms of its own.
    pub fn plain(to: &Name, content: &Bytes) -> Self {
        Self { to: Recipients::Client(to.clone()), terms: Terms::default(), content: content.clone() }
    }

    /// The command that sends it.
    pub fn command(&self, stream: StreamId, number: Number, confirmed: Number) -> Command<'_> {
        match &self.to {
            Recipients::Client(to) if self.terms == Terms::default() => Command::Send { stream, number, confirmed, to },
            to => Command::Post { stream, number, confirmed, to: to.target(), terms: self.terms },
        }
    }

    /// Who it goes to, for those who watch what passes.
    pub fn describe(&self) -> String {
        match &self.to {
            Recipients::Client(name) => name.to_string(),
            Recipients::Clients(names) => format!("{} clients", names.len()),
            Recipients::Channel(name) => format!("channel {name}"),
            Recipients::Everybody => "everybody".to_owned(),
        }
    }
}

impl Placed {
    /// The position in the one inbox that it was for.
    pub fn position(self) -> Result<Position, Failure> {
        match self {
            Self::At(position) => Ok(position),
            // A send to one client has a position.
            Self::In { .. } | Self::Later(_) => Err(Failure::Unknown),
        }
    }
}

/// What a judged send came to.
pub(super) fn placed(result: SendResult) -> Result<Placed, Failure> {
    match result {
        Ok(SendOutcome::Accepted(position)) => Ok(Placed::At(position)),
        Ok(SendOutcome::Reached { inboxes, full }) => Ok(Placed::In { inboxes, full }),
        Ok(SendOutcome::Scheduled(time)) => Ok(Placed::Later(time)),
        Ok(SendOutcome::Refused(refusal)) => Err(Failure::Send(refusal)),
        Err(failure) => Err(Failure::Stream(failure)),
    }
}

/// The stream of one request, if it needs one. It closes with the request, also if nobody waits for that any more, or if it opens
/// only then: a sender may have so many, and those of requests that failed would stay until they were silent for long.
struct Passing<'a> {
    visit: &'a Visit,
    /// Whose it is, and by which nonce it was asked for, unless it was refused.
    asked: Option<(Name, Nonce)>,
    stream: Option<StreamId>,
}

impl<'a> Passing<'a> {
    fn new(visit: &'a Visit) -> Self {
        Self { visit, asked: None, stream: None }
    }

    async fn open(&mut self, sender: &Name) -> Result<StreamId, Failure> {
        let nonce = draw();
        self.asked = Some((sender.clone(), nonce));
        let opened = self.visit.open_stream(sender, nonce).await;
        if opened.as_ref().is_err_and(|failure| *failure != Failure::Unknown) {
            self.asked = None;
        }
        let (stream, ..) = opened?;
        self.stream = Some(stream);
        Ok(stream)
    }
}

impl Drop for Passing<'_> {
    fn drop(&mut self) {
        let hub = &self.visit.node.hub;
        match (self.stream, &self.asked) {
            (Some(stream), _) => hub.tell(&Command::CloseStream { nonce: draw(), stream }),
            (None, Some((sender, nonce))) => hub.close_once_opened(sender, *nonce, draw()),
            (None, None) => {}
        }
    }
}

impl Visit {
    /// Registers a name, and says whether it was new. One that is registered keeps its home unless another one is named.
    pub async fn enlist(&self, name: &Name, home: Option<&Name>) -> Result<(ClientRow, bool), Failure> {
        let at = match home {
            Some(home) => self.server(&Place::Server(home.clone())).await?.name,
            None => self.node.me.name.clone(),
        };
        let nonce = draw();
        let created = match self.ask(nonce, &Command::Register { nonce, name, home: &at }).await {
            Ok(_) => true,
            Err(Failure::Refused(Refusal::AlreadyRegistered { .. })) => false,
            Err(failure) => return Err(failure),
        };
        if !created && home.is_some() {
            self.set_home(name, &at, None).await?;
        }
        let row = self.client(name).await.map_err(Failure::of_later_part)?;
        Ok((row, created))
    }

    /// Ends a registration: its streams close, and what waits in its inbox is dropped.
    pub async fn strike(&self, name: &Name, registration: Option<RegistrationId>) -> Result<(), Failure> {
        // By its name alone a copy that comes late could end a newer one.
        let held = self.registration(name).await?.registration;
        if registration.is_some_and(|meant| meant != held) {
            return Err(Failure::Refused(Refusal::RegistrationEnded));
        }
        let (nonce, registration) = (draw(), Some(held));
        self.ask(nonce, &Command::Deregister { nonce, name, registration }).await.map(drop)
    }

    /// Sends for somebody who has no stream, and wants to be told what becomes of it: on a stream of its own, which is closed as
    /// soon as it is answered, so that the receipt comes into the sender's inbox. Names the stream.
    pub async fn share_with_receipt(&self, sender: &Name, outgoing: &Outgoing) -> Result<(StreamId, Placed), Failure> {
        let mut passing = Passing::new(self);
        let stream = passing.open(sender).await?;
        let placed = self.send((stream, Number(1), Number(0)), outgoing).await?;
        Ok((stream, placed))
    }

    /// A client.
    pub async fn client(&self, name: &Name) -> Result<ClientRow, Failure> {
        let view = self.registration(name).await?;
        let reader = self.node.office.post_office.lock().reader(view.registration);
        let online = reader.is_some_and(|reader| reader.attached && reader.reading == Reading::Session);
        Ok(ClientRow {
            name: view.name,
            registration: view.registration,
            home: view.home,
            online,
            last_seen: view.last_seen,
            waiting: view.waiting,
            waiting_bytes: view.waiting_bytes,
            streams: 0,
        })
    }

    /// Clients after a name, names ascending, and whether there are more. `local` asks for this server's copy as it is,
    /// which costs nothing and may be a moment behind.
    pub async fn clients(
        &self,
        after: Option<&Name>,
        limit: usize,
        local: bool,
    ) -> Result<(Vec<ClientRow>, bool), Failure> {
        if !local {
            self.barrier().await?;
        }
        Ok(self.node.office.post_office.lock().who(after, limit))
    }

    /// An open stream.
    pub async fn stream(&self, stream: StreamId) -> Result<StreamView, Failure> {
        self.barrier().await?;
        let known = self.node.office.post_office.lock().stream_owner(stream);
        known.ok_or(Failure::Stream(SendFailure::StreamClosed))
    }

    /// How many messages go in a batch: with a key each outcome is kept, so that none may leave the stream's window.
    pub fn batch_max(&self) -> usize {
        limits::HTTP_BATCH_MAX.min(self.node.office.post_office.lock().quotas().stream_window as usize)
    }

    /// Sends in the order given, all on one stream, and tells what became of each. With a key, sending the same again has
    /// the same outcomes.
    pub async fn send_all(&self, sender: &Name, key: Option<&str>, sends: &[Outgoing]) -> Result<Outcomes, Failure> {
        // Without a key nobody else knows of the stream.
        let mut passing = Passing::new(self);
        let stream = match key {
            Some(key) => self.stream_of_key(sender, key).await?,
            None => passing.open(sender).await?,
        };
        let mut outcomes = Vec::with_capacity(sends.len());
        // One log entry reaches only so many inboxes. What was too much for it is sent again, with all that came behind it.
        while outcomes.len() < sends.len() {
            let (mut told, mut left) = (Vec::new(), Ok(()));
            for (place, outgoing) in sends.iter().enumerate().skip(outcomes.len()) {
                left = self.room_to_send(outgoing).await;
                match left {
                    Ok(()) => {}
                    // Nothing is on its way: the whole request may be asked again.
                    Err(failure) if place == 0 => return Err(failure),
                    Err(_) => break,
                }
                let number = Number(place as u64 + 1);
                let send = outgoing.command(stream, number, Number(0));
                told.push(self.node.hub.send_apart(&send, &outgoing.content).ok_or(Failure::Unknown)?);
            }
            for told in told {
                outcomes.push(match self.within(told).await {
                    Ok(Ok(Err(SendFailure::Unavailable(Refusal::Busy)))) => {
                        runtime::probe("the rest of a batch sent again");
                        left = if self.is_over() { Err(Failure::Busy) } else { Ok(()) };
                        break;
                    }
                    // Without a key the stream is this request's alone, and ends before it only with its sender's registration.
                    Ok(Ok(Err(SendFailure::StreamClosed))) if key.is_none() => {
                        Err(Failure::Refused(Refusal::RegistrationEnded))
                    }
                    Ok(Ok(judged)) => placed(judged),
                    Ok(Err(_)) | Err(_) => Err(Failure::Unknown),
                });
            }
            // Those for which there was no room any more: whoever asks again is to ask for them only.
            if let Err(failure) = left {
                runtime::probe("there was no room for the rest of a batch");
                outcomes.resize(sends.len(), Err(failure));
            }
        }
        Ok(outcomes)
    }

    /// The stream that belongs to a key. Its nonce is made of nothing but sender and key: servers that are asked at the
    /// same time open the same one. Each sends the message there as number 1, and of one number only the first copy is
    /// taken.
    async fn stream_of_key(&self, sender: &Name, key: &str) -> Result<StreamId, Failure> {
        let nonce = xxh3_128(format!("key {sender} {key}").as_bytes());
        self.admit_key(sender, nonce)?;
        let opened = self.open_stream(sender, nonce).await;
        let mut keys = self.server.keys.lock();
        match &opened {
            Ok((stream, ..)) => keys.opened(sender, nonce, *stream),
            // It may be open, or open yet.
            Err(Failure::Unknown) => {}
            Err(_) => keys.failed(sender, nonce),
        }
        opened.map(|(stream, ..)| stream)
    }

    fn admit_key(&self, sender: &Name, nonce: Nonce) -> Result<(), Failure> {
        let (quota, idle, servers) = {
            let office = self.node.office.post_office.lock();
            let quotas = office.quotas();
            (quotas.streams_per_client as usize, quotas.stream_idle_ms, office.servers().count().max(1))
        };
        let most = quota / 2 / servers;
        let idle = std::time::Duration::from_millis(idle);
        let admission = self.server.keys.lock().admit(sender, nonce, most, idle, runtime::now());
        let Admission::Yes { close, unheard } = admission else {
            self.node.metrics.hit(Limit::Keys);
            return Err(Failure::TooManyKeys);
        };
        unheard.into_iter().for_each(|nonce| self.node.hub.close_once_opened(sender, nonce, draw()));
        for stream in close {
            // It is closed before the new one opens: what one server says is carried out in its order.
            self.node.hub.tell(&Command::CloseStream { nonce: draw(), stream });
        }
        Ok(())
    }
}
