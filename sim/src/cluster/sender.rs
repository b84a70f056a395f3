//! Producer workload: sends the plan's messages through a series of native producers, with many sends in flight.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use rand::RngExt;
use restante_client::{AbortReason, Client, Error, Message, Producer, PublishAckFuture, SendError};
use restante_proto::client::SendFailure;
use restante_proto::limits;
use restante_proto::{Name, SendRejection};
use restante_runtime as runtime;
use restante_runtime::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::client::{LocalServer, Rest, SERVICES, chance, connect, fork, in_time};
use crate::history::{Journal, Process, RejectReason, ScenarioName, SendKey};
use crate::random::SeededRng;
use crate::scenario::{ClientContext, Stage};

/// A name that is never registered.
const NOBODY: &str = "absent";
/// Maximum wait for a publish ack that the workload is going to abandon.
const INTEREST: u64 = 40;
/// A TTL that outlasts any run.
const EXPIRES: Duration = Duration::from_secs(3600);

pub(super) async fn run(
    seat: ClientContext,
    client: Client,
    me: Arc<LocalServer>,
    rest: Arc<Rest>,
    messages: u64,
) -> Result<(), String> {
    let stages = seat.stages.clone();
    let mut program = Program { seat, client, me, open: None };
    for _ in 0..messages {
        if !program.send(Stage::Faults).await? {
            break;
        }
    }
    for (healing, service) in SERVICES {
        rest.until(&stages, healing, service).await;
        // Reuse the producer from the fault stage, to check that it still works afterwards.
        if stages.current() == service {
            for _ in 0..1 + program.seat.random.random_range(0..3) {
                program.send(service).await?;
            }
        }
        rest.at(service);
    }
    if let Some(stream) = program.open.take() {
        stream.close(&program.me).await?;
    }
    stages.reached(Stage::Stop).await;
    if program.me.quits {
        program.client.close().await;
    }
    Ok(())
}

/// One sending program of a client.
struct Program {
    seat: ClientContext,
    client: Client,
    me: Arc<LocalServer>,
    open: Option<Open>,
}

impl Program {
    /// Sends one message. Returns `false` without sending if the run has left `stage`.
    async fn send(&mut self, stage: Stage) -> Result<bool, String> {
        let mut stream = match self.open.take() {
            Some(stream) => stream,
            None => Open::new(&mut self.seat, &self.client, &self.me).await?,
        };
        let pace = self.seat.random.random_range(self.seat.plan.pace.start().0..=self.seat.plan.pace.end().0);
        runtime::sleep(Duration::from_millis(pace)).await;
        if self.seat.stages.current() != stage {
            self.open = Some(stream);
            return Ok(false);
        }
        stream.send(&mut self.seat, &self.me).await?;
        // Occasionally switch to a new producer, as if the program had restarted.
        if stream.lost || self.seat.random.random_bool(0.03) {
            self.leave(stream).await?;
        } else {
            self.open = Some(stream);
        }
        Ok(true)
    }

    async fn leave(&mut self, stream: Open) -> Result<(), String> {
        let (abandon, quits) = (self.seat.plan.mix.abandon, self.me.quits);
        if quits && self.seat.random.random_bool(0.5) {
            // Sends in flight on the old connection get no outcome and are not retried.
            let next = connect(&mut self.seat).await?;
            let client = std::mem::replace(&mut self.client, next);
            if self.seat.random.random_bool(0.5) {
                client.close().await;
                return stream.forsake().await;
            }
            drop(client);
            return stream.forsake().await;
        }
        if chance(&mut self.seat.random, abandon) {
            return stream.forsake().await;
        }
        stream.close(&self.me).await
    }
}

/// A send that awaits its outcome. It holds an in-flight permit until then.
type Sent = (SendKey, PublishAckFuture, OwnedSemaphorePermit);

/// A producer and the task that records the outcomes of its sends.
struct Open {
    stream: Producer,
    id: u64,
    number: u64,
    lost: bool,
    /// Limits the number of sends in flight.
    room: Arc<Semaphore>,
    sent: mpsc::UnboundedSender<Sent>,
    receipts: restante_runtime::JoinHandle<Result<(), String>>,
}

impl Open {
    async fn new(seat: &mut ClientContext, client: &Client, me: &LocalServer) -> Result<Self, String> {
        let mut depth = seat.random.random_range(1..=24);
        if chance(&mut seat.random, seat.plan.mix.closed) {
            depth = 1;
        }
        let stream = loop {
            match in_time::<_>(me.pen(), "opening a producer", client.open_stream(&me.name)).await {
                Ok(stream) => break stream,
                Err(error) => me.recover(client, "opening a producer", error).await?,
            }
        };
        let (sent, pending) = mpsc::unbounded_channel();
        let forget = (seat.plan.mix.forget > 0).then(|| (fork(&mut seat.random), seat.plan.mix.forget));
        let writes: BoxFuture<'static, _> =
            Box::pin(write_receipts(pending, seat.journal.clone(), seat.process.clone(), forget, me.streams_end));
        let (room, receipts) = (Arc::new(Semaphore::new(depth)), runtime::spawn(writes));
        Ok(Self { stream, id: seat.journal.next_stream(), number: 0, lost: false, room, sent, receipts })
    }

    async fn send(&mut self, seat: &mut ClientContext, me: &LocalServer) -> Result<(), String> {
        let room = self.room.clone().acquire_owned().await.map_err(|error| error.to_string())?;
        let to = recipient(seat);
        let name = Name::new(&to).map_err(|error| error.to_string())?;
        let bytes = size(seat);
        let send = SendKey { sender: seat.process.client.clone(), stream: self.id, number: self.number + 1 };
        let (body, digest) = send.body(bytes);
        seat.journal.write(&seat.process, ScenarioName::Invoked { send: send.clone(), to, digest });
        let message = match chance(&mut seat.random, seat.plan.mix.expiring) {
            true => Message::new(body).expires_after(EXPIRES),
            false => Message::new(body),
        };
        match self.stream.send(&name, message).await {
            Ok(pending) if pending.number().0 == send.number || me.streams_end => {
                self.number += 1;
                // The recorder only stops early on an error, which `close` reports.
                let _ = self.sent.send((send, pending, room));
                Ok(())
            }
            Ok(pending) => Err(format!("{send} was assigned the unexpected sequence {}", pending.number())),
            Err(error) if me.expects(&error) => {
                // The message was not sent.
                seat.journal.write(&seat.process, ScenarioName::Rejected { send, why: RejectReason::NotSent });
                self.lost = true;
                Ok(())
            }
            Err(error) => Err(format!("sending {send}: {error}")),
        }
    }

    /// Waits for all outcomes, then closes the producer.
    async fn close(self, me: &LocalServer) -> Result<(), String> {
        drop(self.sent);
        self.receipts.await.map_err(|error| error.to_string())??;
        match self.stream.close().await {
            // After a timeout the cluster closes the producer later.
            Ok(()) | Err(Error::TimedOut { .. } | Error::Unreachable { .. }) => Ok(()),
            Err(error) if me.expects(&error) => Ok(()),
            Err(error) => Err(format!("closing a producer: {error}")),
        }
    }

    /// Drops the producer with sends in flight. Their outcomes must still arrive.
    async fn forsake(self) -> Result<(), String> {
        drop(self.stream);
        drop(self.sent);
        self.receipts.await.map_err(|error| error.to_string())?
    }
}

fn recipient(seat: &mut ClientContext) -> String {
    let clients = seat.plan.inbox_names();
    if chance(&mut seat.random, seat.plan.mix.hot) {
        return clients[0].clone();
    }
    match seat.random.random_range(0..100) {
        0..3 => NOBODY.to_owned(),
        _ => clients[seat.random.random_range(0..clients.len())].clone(),
    }
}

fn size(seat: &mut ClientContext) -> usize {
    let large = seat.plan.mix.large;
    if large > 0 && seat.random.random_range(0..1000) < large {
        return limits::PAYLOAD_BYTES_MAX - [0, 1, 1000][seat.random.random_range(0..3)];
    }
    seat.random.random_range(seat.plan.body.clone()) as usize
}

/// Records the outcome of each send, in send order, and releases its permit.
async fn write_receipts(
    mut pending: mpsc::UnboundedReceiver<Sent>,
    journal: Journal,
    process: Process,
    mut forget: Option<(SeededRng, u64)>,
    renumbered: bool,
) -> Result<(), String> {
    while let Some((send, receipt, _room)) = pending.recv().await {
        let mut receipt = receipt;
        if let Some((random, share)) = &mut forget
            && chance(random, *share)
        {
            // Stop waiting for the publish ack. Dropping the future does not cancel the send.
            let interest = runtime::sleep(Duration::from_millis(random.random_range(0..INTEREST)));
            match select(receipt, std::pin::pin!(interest)).await {
                Either::Recovered((outcome, _)) => {
                    write_outcome(&journal, &process, send, outcome, renumbered)?;
                    continue;
                }
                Either::Right(((), dropped)) => {
                    drop(dropped);
                    journal.write(&process, ScenarioName::Unknown { send });
                    continue;
                }
            }
        }
        let outcome = (&mut receipt).await;
        write_outcome(&journal, &process, send, outcome, renumbered)?;
    }
    Ok(())
}

fn write_outcome(
    journal: &Journal,
    process: &Process,
    send: SendKey,
    outcome: Result<restante_client::PublishAck, SendError>,
    renumbered: bool,
) -> Result<(), String> {
    let what = match outcome {
        Ok(receipt) if receipt.number.0 != send.number && !renumbered => {
            return Err(format!("{send} got the publish ack for sequence {}", receipt.number));
        }
        Ok(receipt) => ScenarioName::Accepted { send, position: receipt.position.0 },
        Err(error) => match why(&error) {
            Some(why) => ScenarioName::Rejected { send, why },
            None => ScenarioName::Unknown { send },
        },
    };
    journal.write(process, what);
    Ok(())
}

/// Returns why a send was rejected, or `None` if its outcome is unknown.
pub(super) fn why(error: &SendError) -> Option<RejectReason> {
    Some(match error {
        // The library confirms only publish acks it has received, so the cluster must never forget an outcome that is
        // still awaited.
        SendError::Unknown(AbortReason::Forgotten) => RejectReason::Other(error.to_string()),
        SendError::Unknown(_) => return None,
        SendError::Rejected(SendRejection::NoSuchClient) => RejectReason::NoSuchClient,
        SendError::Rejected(SendRejection::InboxFull) => RejectReason::InboxFull,
        SendError::NotSent(_) => RejectReason::NotSent,
        SendError::Failed(SendFailure::ProducerClosed) => RejectReason::ProducerClosed,
        SendError::Rejected(_) | SendError::Failed(_) => RejectReason::Other(error.to_string()),
    })
}
