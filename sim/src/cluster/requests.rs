//! Request/reply workload. Requesters wait for replies. Repliers answer immediately, late, twice or never.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, pending, select};
use rand::RngExt;
use restante_client::{Client, Delivery, Error, Producer, RequestError, Requester};
use restante_proto::Name;
use tokio::sync::mpsc::UnboundedReceiver;

use super::client::{LocalServer, Rest, SERVICES, in_time, sleep_in_faults};
use super::sender::why;
use crate::history::{Exchange, RejectReason, ScenarioName, SendKey};
use crate::scenario::{ClientContext, Stage, Stages};

/// Number of requests per client during the fault stage.
const REQUESTS: u32 = 40;
/// A name that is never registered.
const NOBODY: &str = "absent";

/// Sends requests, one at a time.
pub(super) async fn ask(
    seat: ClientContext,
    client: Client,
    me: Arc<LocalServer>,
    rest: Arc<Rest>,
) -> Result<(), String> {
    let stages = seat.stages.clone();
    // Rapid requesters send many requests through one reply inbox. Back-to-back requesters also get every reply at
    // once, so replies that are not acked pile up and block the inbox.
    let is_brisk = seat.plan.mix.asks_briskly();
    let is_curious = is_brisk || seat.plan.mix.request.is_multiple_of(4);
    let mut asker = Asker { seat, client, me, open: None, is_curious, replied: None };
    for _ in 0..if is_curious { REQUESTS * 5 } else { REQUESTS } {
        let pause = Duration::from_millis(asker.seat.random.random_range(0..if is_curious { 10 } else { 400 }));
        sleep_in_faults(&stages, pause).await;
        let deadline = match asker.seat.random.random_range(0..10) {
            _ if is_brisk => Duration::from_millis(asker.seat.random.random_range(1000..3000)),
            // Longer than the liveness bound, so the request/reply checker can require an accepted reply to arrive.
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
    seat: ClientContext,
    client: Client,
    me: Arc<LocalServer>,
    open: Option<Requester>,
    is_curious: bool,
    /// The last replier, which a back-to-back requester asks again.
    replied: Option<String>,
}

impl Asker {
    /// Sends one request. Returns `false` without sending if the run has left `stage`.
    async fn ask(&mut self, stage: Stage, deadline: Duration) -> Result<bool, String> {
        if self.seat.stages.current() != stage {
            return Ok(false);
        }
        let mut requester = match self.open.take() {
            Some(requester) => requester,
            None => loop {
                match Requester::open(&self.client, &self.me.name).await {
                    Ok(requester) => break requester,
                    Err(error) => self.me.recover(&self.client, "opening a requester", error).await?,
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
        // The library does not expose a request's sequence.
        let stream = SendKey::UNSEQUENCED_BASE + self.seat.journal.next_stream();
        let send = SendKey { sender: self.me.name.to_string(), stream, number: 1 };
        let (body, digest) = send.body(self.seat.random.random_range(self.seat.plan.body.clone()) as usize);
        self.me.write(ScenarioName::Exchange(Exchange::Requested { send: send.clone(), to, digest, http: false }));
        // Cancel the wait when the faults end, so that the cluster can become idle.
        let stages = self.seat.stages.clone();
        let bored = async {
            match stage {
                Stage::Faults => stages.reached(Stage::Core).await,
                _ => pending().await,
            }
        };
        let asking = Box::pin(requester.request(&name, body, deadline));
        let asked = match select(asking, Box::pin(bored)).await {
            Either::Recovered((asked, _)) => Some(asked),
            Either::Right(_) => None,
        };
        let (seen, lost) = match asked {
            None => (ScenarioName::Unknown { send }, false),
            Some(Ok(delivery)) => {
                let (reply, digest) = SendKey::of_body(&delivery.body);
                let from = delivery.from.to_string();
                self.replied = self.seat.plan.mix.asks_briskly().then(|| from.clone());
                (ScenarioName::Exchange(Exchange::Replied { send, from, reply, digest }), false)
            }
            Some(Err(RequestError::NoReply { .. })) => (ScenarioName::Exchange(Exchange::TimedOut { send }), false),
            Some(Err(RequestError::Send(error))) => match why(&error) {
                Some(why) => (ScenarioName::Rejected { send, why }, false),
                None => (ScenarioName::Unknown { send }, false),
            },
            // The requester's producer was closed with the registration.
            Some(Err(RequestError::Client(error))) if self.me.expects(&error) => (ScenarioName::Unknown { send }, true),
            Some(Err(RequestError::Client(error))) => return Err(format!("request {send}: {error}")),
        };
        self.me.write(seen);
        if lost || !self.is_curious && self.seat.random.random_bool(0.05) {
            self.leave(requester).await?;
        } else {
            self.open = Some(requester);
        }
        Ok(true)
    }

    /// Closes the requester, or drops it like a program that crashes.
    async fn leave(&mut self, requester: Requester) -> Result<(), String> {
        if self.seat.random.random_bool(0.3) {
            return Ok(());
        }
        match requester.close().await {
            // After a timeout the reply inbox may stay registered.
            Ok(()) | Err(Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Unknown { .. }) => Ok(()),
            Err(error) if self.me.expects(&error) => Ok(()),
            Err(error) => Err(format!("closing a requester: {error}")),
        }
    }
}

/// Replies to the requests that the client's consumers receive.
pub(super) async fn reply(
    seat: ClientContext,
    client: Client,
    me: Arc<LocalServer>,
    mut requests: UnboundedReceiver<Delivery>,
) -> Result<(), String> {
    let stages = seat.stages.clone();
    let mut replier = Replier { seat, client, me, open: None };
    loop {
        let next = select(Box::pin(requests.recv()), Box::pin(stages.reached(Stage::Stop))).await;
        let Either::Recovered((Some(request), _)) = next else { return Ok(()) };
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
    seat: ClientContext,
    client: Client,
    me: Arc<LocalServer>,
    /// The open producer, its journal id and its last sequence.
    open: Option<(Producer, u64, u64)>,
}

impl Replier {
    async fn reply(&mut self, request: &Delivery) -> Result<(), String> {
        let (Some(to), (Some(send), _)) = (request.reply_to(), SendKey::of_body(&request.body)) else {
            return Err(format!("received a request from {} that no workload sent", request.from));
        };
        let (stream, id, last) = match self.open.take() {
            Some(open) => open,
            None => loop {
                match in_time::<_>(self.me.pen(), "opening a producer", self.client.open_stream(&self.me.name)).await {
                    Ok(stream) => break (stream, self.seat.journal.next_stream(), 0),
                    Err(error) => self.me.recover(&self.client, "opening a producer", error).await?,
                }
            },
        };
        if rests(&self.seat.stages) {
            self.open = Some((stream, id, last));
            return Ok(());
        }
        let reply = SendKey { sender: self.me.name.to_string(), stream: id, number: last + 1 };
        let (body, digest) = reply.body(self.seat.random.random_range(self.seat.plan.body.clone()) as usize);
        self.me.write(ScenarioName::Exchange(Exchange::Replying { send, reply: reply.clone(), digest }));
        let ended = match stream.send(&to, request.reply(body)).await {
            Ok(pending) if pending.number().0 != reply.number => {
                return Err(format!("{reply} was assigned the unexpected sequence {}", pending.number()));
            }
            Ok(pending) => pending.await.map(drop).map_err(|error| why(&error)),
            // The reply was not sent.
            Err(error) if self.me.expects(&error) => Err(Some(RejectReason::NotSent)),
            Err(error) => return Err(format!("sending reply {reply}: {error}")),
        };
        let is_lost = matches!(ended, Err(None | Some(RejectReason::NotSent | RejectReason::ProducerClosed)));
        self.me.write(ScenarioName::Exchange(match ended {
            Ok(()) => Exchange::ReplyAccepted { reply },
            Err(Some(why)) => Exchange::ReplyRejected { reply, why },
            Err(None) => Exchange::ReplyUnknown { reply },
        }));
        if !is_lost {
            self.open = Some((stream, id, last + 1));
        }
        Ok(())
    }
}

/// Whether the run is in a stage in which clients must not send.
fn rests(stages: &Stages) -> bool {
    let stage = stages.current();
    stage != Stage::Faults && !stage.is_service()
}
