//! Request/reply workload. Requesters wait for replies. Repliers answer immediately, late, twice or never.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, pending, select};
use rand::RngExt;
use restante_client::{Client, Delivery, Error, Producer, RequestError, Requester};
use restante_proto::Name;
use tokio::sync::mpsc::UnboundedReceiver;

use super::client::{IdleTracker, Profile, SERVICE_STAGES, sleep_in_faults, with_deadline};
use super::producer::rejection_reason;
use crate::history::{Exchange, Observation, RejectReason, SendKey};
use crate::scenario::{ClientContext, Stage, Stages};

/// Number of requests per client during the fault stage.
const REQUEST_COUNT: u32 = 40;
/// A name that is never registered.
const UNREGISTERED_NAME: &str = "absent";

/// Sends requests, one at a time.
pub(super) async fn ask(
    ctx: ClientContext,
    client: Client,
    profile: Arc<Profile>,
    idle: Arc<IdleTracker>,
) -> Result<(), String> {
    let stages = ctx.stages.clone();
    // Rapid requesters send many requests through one reply inbox. Back-to-back requesters also get every reply at
    // once, so replies that are not acked pile up and block the inbox.
    let is_back_to_back = ctx.plan.mix.has_rapid_requests();
    let is_rapid = is_back_to_back || ctx.plan.mix.request_reply.is_multiple_of(4);
    let mut workload = RequesterWorkload { ctx, client, profile, open: None, is_rapid, replied: None };
    for _ in 0..if is_rapid { REQUEST_COUNT * 5 } else { REQUEST_COUNT } {
        let pause = Duration::from_millis(workload.ctx.rng.random_range(0..if is_rapid { 10 } else { 400 }));
        sleep_in_faults(&stages, pause).await;
        let deadline = match workload.ctx.rng.random_range(0..10) {
            _ if is_back_to_back => Duration::from_millis(workload.ctx.rng.random_range(1000..3000)),
            // Longer than the liveness bound, so the request/reply checker can require an accepted reply to arrive.
            0 => Duration::from(workload.ctx.plan.stall_timeout) * 3 / 2,
            _ if is_rapid => Duration::from_millis(workload.ctx.rng.random_range(50..300)),
            _ => Duration::from_millis(workload.ctx.rng.random_range(10..1500)),
        };
        if !workload.ask(Stage::Faults, deadline).await? {
            break;
        }
    }
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&stages, healing, service).await;
        let deadline = Duration::from(workload.ctx.plan.service_timeout) * 2;
        workload.ask(service, deadline).await?;
        idle.mark_idle(service);
    }
    stages.reached(Stage::Stop).await;
    match workload.open.take() {
        Some(requester) => workload.leave(requester).await,
        None => Ok(()),
    }
}

struct RequesterWorkload {
    ctx: ClientContext,
    client: Client,
    profile: Arc<Profile>,
    open: Option<Requester>,
    is_rapid: bool,
    /// The last replier, which a back-to-back requester asks again.
    replied: Option<String>,
}

impl RequesterWorkload {
    /// Sends one request. Returns `false` without sending if the run has left `stage`.
    async fn ask(&mut self, stage: Stage, deadline: Duration) -> Result<bool, String> {
        if self.ctx.stages.current() != stage {
            return Ok(false);
        }
        let mut requester = match self.open.take() {
            Some(requester) => requester,
            None => loop {
                match Requester::open(&self.client, &self.profile.name).await {
                    Ok(requester) => break requester,
                    Err(error) => self.profile.recover(&self.client, "opening a requester", error).await?,
                }
            },
        };
        if self.ctx.stages.current() != stage {
            self.open = Some(requester);
            return Ok(false);
        }
        let clients = self.ctx.plan.client_names();
        let to = match self.ctx.rng.random_range(0..30) {
            0 => UNREGISTERED_NAME.to_owned(),
            _ => clients[self.ctx.rng.random_range(0..clients.len())].clone(),
        };
        let to = self.replied.take().unwrap_or(to);
        let name = Name::new(&to).map_err(|error| error.to_string())?;
        // The library does not expose a request's sequence.
        let producer = SendKey::UNSEQUENCED_BASE + self.ctx.journal.next_producer();
        let send = SendKey { sender: self.profile.name.to_string(), producer, sequence: 1 };
        let (payload, digest) = send.payload(self.ctx.rng.random_range(self.ctx.plan.payload.clone()) as usize);
        let requested = Exchange::Requested { send: send.clone(), to, digest, http: false, timeout: deadline };
        self.profile.write(Observation::Exchange(requested));
        // Cancel the wait when the faults end, so that the cluster can become idle.
        let stages = self.ctx.stages.clone();
        let cancelled = async {
            match stage {
                Stage::Faults => stages.reached(Stage::Core).await,
                _ => pending().await,
            }
        };
        let asking = Box::pin(requester.request(&name, payload, deadline));
        let asked = match select(asking, Box::pin(cancelled)).await {
            Either::Left((asked, _)) => Some(asked),
            Either::Right(_) => None,
        };
        let (seen, lost) = match asked {
            None => (Observation::Unknown { send }, false),
            Some(Ok(delivery)) => {
                let (reply, digest) = SendKey::from_payload(&delivery.payload);
                let from = delivery.from.to_string();
                self.replied = self.ctx.plan.mix.has_rapid_requests().then(|| from.clone());
                (Observation::Exchange(Exchange::Replied { send, from, reply, digest }), false)
            }
            Some(Err(RequestError::NoReply { .. })) => (Observation::Exchange(Exchange::TimedOut { send }), false),
            Some(Err(RequestError::Send(error))) => match rejection_reason(&error) {
                Some(why) => (Observation::Rejected { send, reason: why }, false),
                None => (Observation::Unknown { send }, false),
            },
            // The requester's producer was closed with the registration.
            Some(Err(RequestError::Client(error))) if self.profile.expects(&error) => {
                (Observation::Unknown { send }, true)
            }
            Some(Err(error)) => return Err(format!("request {send}: {error}")),
        };
        self.profile.write(seen);
        if lost || !self.is_rapid && self.ctx.rng.random_bool(0.05) {
            self.leave(requester).await?;
        } else {
            self.open = Some(requester);
        }
        Ok(true)
    }

    /// Closes the requester, or drops it like a program that crashes.
    async fn leave(&mut self, requester: Requester) -> Result<(), String> {
        if self.ctx.rng.random_bool(0.3) {
            return Ok(());
        }
        match requester.close().await {
            // After a timeout the reply inbox may stay registered.
            Ok(()) | Err(Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Unknown { .. }) => Ok(()),
            Err(error) if self.profile.expects(&error) => Ok(()),
            Err(error) => Err(format!("closing a requester: {error}")),
        }
    }
}

/// Replies to the requests that the client's consumers receive.
pub(super) async fn reply(
    ctx: ClientContext,
    client: Client,
    profile: Arc<Profile>,
    mut requests: UnboundedReceiver<Delivery>,
) -> Result<(), String> {
    let stages = ctx.stages.clone();
    let mut replier = Replier { ctx, client, profile, open: None };
    loop {
        let next = select(Box::pin(requests.recv()), Box::pin(stages.reached(Stage::Stop))).await;
        let Either::Left((Some(request), _)) = next else { return Ok(()) };
        let random = &mut replier.ctx.rng;
        let (late, copies) = match random.random_range(0..20) {
            _ if replier.ctx.plan.mix.has_rapid_requests() => (0, 1),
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
    ctx: ClientContext,
    client: Client,
    profile: Arc<Profile>,
    /// The open producer, its journal id and its last sequence.
    open: Option<(Producer, u64, u64)>,
}

impl Replier {
    async fn reply(&mut self, request: &Delivery) -> Result<(), String> {
        let (Some(to), (Some(send), _)) = (request.reply_to(), SendKey::from_payload(&request.payload)) else {
            return Err(format!("received a request from {} that no workload sent", request.from));
        };
        let (producer, id, last) = match self.open.take() {
            Some(open) => open,
            None => loop {
                match with_deadline::<_>(
                    self.profile.journal_handle(),
                    "opening a producer",
                    self.client.open_producer(&self.profile.name),
                )
                .await
                {
                    Ok(producer) => break (producer, self.ctx.journal.next_producer(), 0),
                    Err(error) => self.profile.recover(&self.client, "opening a producer", error).await?,
                }
            },
        };
        if is_quiescing(&self.ctx.stages) {
            self.open = Some((producer, id, last));
            return Ok(());
        }
        let reply = SendKey { sender: self.profile.name.to_string(), producer: id, sequence: last + 1 };
        let (payload, digest) = reply.payload(self.ctx.rng.random_range(self.ctx.plan.payload.clone()) as usize);
        self.profile.write(Observation::Exchange(Exchange::Replying { send, reply: reply.clone(), digest }));
        let ended = match producer.send(&to, request.reply(payload)).await {
            Ok(pending) if pending.sequence().0 != reply.sequence => {
                return Err(format!("{reply} was assigned the unexpected sequence {}", pending.sequence()));
            }
            Ok(pending) => pending.await.map(drop).map_err(|error| rejection_reason(&error)),
            // The reply was not sent.
            Err(error) if self.profile.expects(&error) => Err(Some(RejectReason::NotSent)),
            Err(error) => return Err(format!("sending reply {reply}: {error}")),
        };
        let is_lost = matches!(ended, Err(None | Some(RejectReason::NotSent | RejectReason::ProducerClosed)));
        self.profile.write(Observation::Exchange(match ended {
            Ok(()) => Exchange::ReplyAccepted { reply },
            Err(Some(why)) => Exchange::ReplyRejected { reply, reason: why },
            Err(None) => Exchange::ReplyUnknown { reply },
        }));
        if !is_lost {
            self.open = Some((producer, id, last + 1));
        }
        Ok(())
    }
}

/// Whether the run is in a stage in which clients must not send.
fn is_quiescing(stages: &Stages) -> bool {
    let stage = stages.current();
    stage != Stage::Faults && !stage.is_service()
}
