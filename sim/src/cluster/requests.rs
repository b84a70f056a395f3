//! Asks others and waits for their replies; and replies to what it is asked: at once, late, twice, or not at all.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, pending, select};
use rand::RngExt;
use restante_client::{Client, Delivery, Error, RequestError, Requester, SendStream};
use restante_proto::Name;
use tokio::sync::mpsc::UnboundedReceiver;

use super::client::{Me, Rest, SERVICES, in_time, sleep_in_faults};
use super::sender::why;
use crate::history::{Exchange, SendKey, What, Why};
use crate::scenario::{ClientSeat, Stage, Stages};

/// Requests of one client during the faults.
const REQUESTS: u32 = 40;
/// A name that nobody registers.
const NOBODY: &str = "nobody";

/// Asks one after another.
pub(super) async fn ask(seat: ClientSeat, client: Client, me: Arc<Me>, rest: Arc<Rest>) -> Result<(), String> {
    let stages = seat.stages.clone();
    // Some have one question after the other, all with one inbox for the replies. In some plans nothing comes between: so many replies
    // come in a row that each which stays in the way counts.
    let is_brisk = seat.plan.mix.asks_briskly();
    let is_curious = is_brisk || seat.plan.mix.request.is_multiple_of(4);
    let mut asker = Asker { seat, client, me, open: None, is_curious, replied: None };
    for _ in 0..if is_curious { REQUESTS * 5 } else { REQUESTS } {
        let pause = Duration::from_millis(asker.seat.random.random_range(0..if is_curious { 10 } else { 400 }));
        sleep_in_faults(&stages, pause).await;
        let deadline = match asker.seat.random.random_range(0..10) {
            _ if is_brisk => Duration::from_millis(asker.seat.random.random_range(1000..3000)),
            // So long that the reply has to come if there is one: see `crate::oracle::requests`.
            0 => Duration::from(asker.seat.plan.patience) * 3 / 2,
            _ if is_curious => Duration::from_millis(asker.seat.random.random_range(50..300)),
            _ => Duration::from_millis(asker.seat.random.random_range(10..1500)),
        };
        if !asker.ask(Stage::Faults, deadline).await? {
            break;
        }
    }
    for (healing, service) in SERVICES {
        rest.until(&stages, healing, service).await;
        let deadline = Duration::from(asker.seat.plan.service) * 2;
        asker.ask(service, deadline).await?;
        rest.at(service);
    }
    stages.reached(Stage::Stop).await;
    match asker.open.take() {
        Some(requester) => asker.leave(requester).await,
        None => Ok(()),
    }
}

struct Asker {
    seat: ClientSeat,
    client: Client,
    me: Arc<Me>,
    open: Option<Requester>,
    is_curious: bool,
    /// Who replied last, where that is who is asked next.
    replied: Option<String>,
}

impl Asker {
    /// Asks somebody, if the run is still in `stage` by then.
    async fn ask(&mut self, stage: Stage, deadline: Duration) -> Result<bool, String> {
        if self.seat.stages.current() != stage {
            return Ok(false);
        }
        let mut requester = match self.open.take() {
            Some(requester) => requester,
            None => loop {
                match Requester::open(&self.client, &self.me.name).await {
                    Ok(requester) => break requester,
                    Err(error) => self.me.recover(&self.client, "getting ready to ask", error).await?,
                }
            },
        };
        if self.seat.stages.current() != stage {
            self.open = Some(requester);
            return Ok(false);
        }
        let clients = self.seat.plan.client_names();
        let to = match self.seat.random.random_range(0..30) {
            0 => NOBODY.to_owned(),
            _ => clients[self.seat.random.random_range(0..clients.len())].clone(),
        };
        let to = self.replied.take().unwrap_or(to);
        let name = Name::new(&to).map_err(|error| error.to_string())?;
        // The library numbers requests, and tells nobody how.
        let stream = SendKey::UNNUMBERED + self.seat.journal.next_stream();
        let send = SendKey { sender: self.me.name.to_string(), stream, number: 1 };
        let (body, digest) = send.body(self.seat.random.random_range(self.seat.plan.body.clone()) as usize);
        self.me.write(What::Exchange(Exchange::Asked { send: send.clone(), to, digest, http: false }));
        // When the faults are over whoever asks loses interest, so that the cluster comes to rest.
        let stages = self.seat.stages.clone();
        let bored = async {
            match stage {
                Stage::Faults => stages.reached(Stage::Core).await,
                _ => pending().await,
            }
        };
        let asking = Box::pin(requester.request(&name, body, deadline));
        let asked = match select(asking, Box::pin(bored)).await {
            Either::Left((asked, _)) => Some(asked),
            Either::Right(_) => None,
        };
        let (seen, lost) = match asked {
            None => (What::Unknown { send }, false),
            Some(Ok(delivery)) => {
                let (reply, digest) = SendKey::of_body(&delivery.body);
                let from = delivery.from.to_string();
                self.replied = self.seat.plan.mix.asks_briskly().then(|| from.clone());
                (What::Exchange(Exchange::Replied { send, from, reply, digest }), false)
            }
            Some(Err(RequestError::NoReply { .. })) => (What::Exchange(Exchange::NotReplied { send }), false),
            Some(Err(RequestError::NotAsked(error))) => match why(&error) {
                Some(why) => (What::Refused { send, why }, false),
                None => (What::Unknown { send }, false),
            },
            // Its stream went with the registration.
            Some(Err(RequestError::Client(error))) if self.me.expects(&error) => (What::Unknown { send }, true),
            Some(Err(RequestError::Client(error))) => return Err(format!("asking {send}: {error}")),
        };
        self.me.write(seen);
        if lost || !self.is_curious && self.seat.random.random_bool(0.05) {
            self.leave(requester).await?;
        } else {
            self.open = Some(requester);
        }
        Ok(true)
    }

    /// Asks no more with it: in good order, or like a program that dies.
    async fn leave(&mut self, requester: Requester) -> Result<(), String> {
        if self.seat.random.random_bool(0.3) {
            return Ok(());
        }
        match requester.close().await {
            // Its inbox may stay then.
            Ok(()) | Err(Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Unknown { .. }) => Ok(()),
            Err(error) if self.me.expects(&error) => Ok(()),
            Err(error) => Err(format!("asking no more: {error}")),
        }
    }
}

/// Replies to what the client's readers hand on.
pub(super) async fn reply(
    seat: ClientSeat,
    client: Client,
    me: Arc<Me>,
    mut requests: UnboundedReceiver<Delivery>,
) -> Result<(), String> {
    let stages = seat.stages.clone();
    let mut replier = Replier { seat, client, me, open: None };
    loop {
        let next = select(Box::pin(requests.recv()), Box::pin(stages.reached(Stage::Stop))).await;
        let Either::Left((Some(request), _)) = next else { return Ok(()) };
        let random = &mut replier.seat.random;
        let (late, copies) = match random.random_range(0..20) {
            _ if replier.seat.plan.mix.asks_briskly() => (0, 1),
            0..2 if stages.current() == Stage::Faults => continue,
            2..5 => (random.random_range(0..3000), 1),
            5 => (0, 2),
            _ => (random.random_range(0..20), 1),
        };
        sleep_in_faults(&stages, Duration::from_millis(late)).await;
        for _ in 0..copies {
            replier.reply(&request).await?;
        }
    }
}

struct Replier {
    seat: ClientSeat,
    client: Client,
    me: Arc<Me>,
    /// With its number as the journal counts streams, and that of its last send.
    open: Option<(SendStream, u64, u64)>,
}

impl Replier {
    async fn reply(&mut self, request: &Delivery) -> Result<(), String> {
        let (Some(to), (Some(send), _)) = (request.reply_to(), SendKey::of_body(&request.body)) else {
            return Err(format!("{} asks for a reply, and none of ours did", request.from));
        };
        let (stream, id, last) = match self.open.take() {
            Some(open) => open,
            None => loop {
                match in_time::<_>(self.me.pen(), "opening a stream", self.client.open_stream(&self.me.name)).await {
                    Ok(stream) => break (stream, self.seat.journal.next_stream(), 0),
                    Err(error) => self.me.recover(&self.client, "opening a stream", error).await?,
                }
            },
        };
        if rests(&self.seat.stages) {
            self.open = Some((stream, id, last));
            return Ok(());
        }
        let reply = SendKey { sender: self.me.name.to_string(), stream: id, number: last + 1 };
        let (body, digest) = reply.body(self.seat.random.random_range(self.seat.plan.body.clone()) as usize);
        self.me.write(What::Exchange(Exchange::Replying { send, reply: reply.clone(), digest }));
        let ended = match stream.send(&to, request.reply(body)).await {
            Ok(pending) if pending.number().0 != reply.number => {
                return Err(format!("{reply} became number {}", pending.number()));
            }
            Ok(pending) => pending.await.map(drop).map_err(|error| why(&error)),
            // Nothing was sent then.
            Err(error) if self.me.expects(&error) => Err(Some(Why::NotSent)),
            Err(error) => return Err(format!("replying {reply}: {error}")),
        };
        let is_lost = matches!(ended, Err(None | Some(Why::NotSent | Why::StreamClosed)));
        self.me.write(What::Exchange(match ended {
            Ok(()) => Exchange::ReplyAccepted { reply },
            Err(Some(why)) => Exchange::ReplyRefused { reply, why },
            Err(None) => Exchange::ReplyUnknown { reply },
        }));
        if !is_lost {
            self.open = Some((stream, id, last + 1));
        }
        Ok(())
    }
}

/// Whether nobody is to send anything, so that the cluster comes to rest.
fn rests(stages: &Stages) -> bool {
    let stage = stages.current();
    stage != Stage::Faults && !stage.is_service()
}
