//! Sends what the plan says, through one send stream after another, with many sends on their way at once.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use rand::RngExt;
use restante_client::{Client, Doubt, Error, Message, PendingReceipt, SendError, SendStream};
use restante_proto::client::SendFailure;
use restante_proto::limits;
use restante_proto::{Name, SendRefusal};
use restante_runtime as runtime;
use restante_runtime::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::client::{Me, Rest, SERVICES, chance, connect, fork, in_time};
use crate::history::{Journal, Process, SendKey, What, Why};
use crate::random::Stream;
use crate::scenario::{ClientSeat, Stage};

/// A name that nobody registers.
const NOBODY: &str = "nobody";
/// The longest that somebody waits for a receipt before they lose interest, in milliseconds.
const INTEREST: u64 = 40;
/// What expires does so when the run is long over.
const EXPIRES: Duration = Duration::from_secs(3600);

pub(super) async fn run(
    seat: ClientSeat,
    client: Client,
    me: Arc<Me>,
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
        // What is fresh after the faults goes through a stream that stood through them.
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

/// One program of a client, which sends through one stream after another.
struct Program {
    seat: ClientSeat,
    client: Client,
    me: Arc<Me>,
    open: Option<Open>,
}

impl Program {
    /// Sends one message, if the run is still in `stage` by then.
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
        // Now and then another stream, as if another program of this client went on.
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
            // What is on its way has no outcome then, and nobody asks for it again.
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

/// Something whose outcome is to be written down: its permit makes room for another one.
type Sent = (SendKey, PendingReceipt, OwnedSemaphorePermit);

/// A send stream and the task that writes down how its sends end.
struct Open {
    stream: SendStream,
    id: u64,
    number: u64,
    lost: bool,
    /// So many sends may be on their way.
    room: Arc<Semaphore>,
    sent: mpsc::UnboundedSender<Sent>,
    receipts: restante_runtime::JoinHandle<Result<(), String>>,
}

impl Open {
    async fn new(seat: &mut ClientSeat, client: &Client, me: &Me) -> Result<Self, String> {
        let mut depth = seat.random.random_range(1..=24);
        if chance(&mut seat.random, seat.plan.mix.closed) {
            depth = 1;
        }
        let stream = loop {
            match in_time::<_>(me.pen(), "opening a stream", client.open_stream(&me.name)).await {
                Ok(stream) => break stream,
                Err(error) => me.recover(client, "opening a stream", error).await?,
            }
        };
        let (sent, pending) = mpsc::unbounded_channel();
        let forget = (seat.plan.mix.forget > 0).then(|| (fork(&mut seat.random), seat.plan.mix.forget));
        let writes: BoxFuture<'static, _> =
            Box::pin(write_receipts(pending, seat.journal.clone(), seat.process.clone(), forget, me.streams_end));
        let (room, receipts) = (Arc::new(Semaphore::new(depth)), runtime::spawn(writes));
        Ok(Self { stream, id: seat.journal.next_stream(), number: 0, lost: false, room, sent, receipts })
    }

    async fn send(&mut self, seat: &mut ClientSeat, me: &Me) -> Result<(), String> {
        let room = self.room.clone().acquire_owned().await.map_err(|error| error.to_string())?;
        let to = recipient(seat);
        let name = Name::new(&to).map_err(|error| error.to_string())?;
        let bytes = size(seat);
        let send = SendKey { sender: seat.process.client.clone(), stream: self.id, number: self.number + 1 };
        let (body, digest) = send.body(bytes);
        seat.journal.write(&seat.process, What::Invoked { send: send.clone(), to, digest });
        let message = match chance(&mut seat.random, seat.plan.mix.expiring) {
            true => Message::new(body).expires_after(EXPIRES),
            false => Message::new(body),
        };
        match self.stream.send(&name, message).await {
            Ok(pending) if pending.number().0 == send.number || me.streams_end => {
                self.number += 1;
                // The other end ends only with an error, which closing the stream tells.
                let _ = self.sent.send((send, pending, room));
                Ok(())
            }
            Ok(pending) => Err(format!("{send} became number {}", pending.number())),
            Err(error) if me.expects(&error) => {
                // Nothing was sent then.
                seat.journal.write(&seat.process, What::Refused { send, why: Why::NotSent });
                self.lost = true;
                Ok(())
            }
            Err(error) => Err(format!("sending {send}: {error}")),
        }
    }

    /// Closes it once all its sends have their outcomes.
    async fn close(self, me: &Me) -> Result<(), String> {
        drop(self.sent);
        self.receipts.await.map_err(|error| error.to_string())??;
        match self.stream.close().await {
            // If nothing is heard of it, the stream is closed later.
            Ok(()) | Err(Error::TimedOut { .. } | Error::Unreachable { .. }) => Ok(()),
            Err(error) if me.expects(&error) => Ok(()),
            Err(error) => Err(format!("closing a stream: {error}")),
        }
    }

    /// Drops it with its sends on their way: their outcomes still come.
    async fn forsake(self) -> Result<(), String> {
        drop(self.stream);
        drop(self.sent);
        self.receipts.await.map_err(|error| error.to_string())?
    }
}

fn recipient(seat: &mut ClientSeat) -> String {
    let clients = seat.plan.inbox_names();
    if chance(&mut seat.random, seat.plan.mix.hot) {
        return clients[0].clone();
    }
    match seat.random.random_range(0..100) {
        0..3 => NOBODY.to_owned(),
        _ => clients[seat.random.random_range(0..clients.len())].clone(),
    }
}

fn size(seat: &mut ClientSeat) -> usize {
    let large = seat.plan.mix.large;
    if large > 0 && seat.random.random_range(0..1000) < large {
        return limits::BODY_BYTES_MAX - [0, 1, 1000][seat.random.random_range(0..3)];
    }
    seat.random.random_range(seat.plan.body.clone()) as usize
}

/// Receipts come in the order of the sends. Dropping the permit makes room for another one.
async fn write_receipts(
    mut pending: mpsc::UnboundedReceiver<Sent>,
    journal: Journal,
    process: Process,
    mut forget: Option<(Stream, u64)>,
    renumbered: bool,
) -> Result<(), String> {
    while let Some((send, receipt, _room)) = pending.recv().await {
        let mut receipt = receipt;
        if let Some((random, share)) = &mut forget
            && chance(random, *share)
        {
            // Whoever waits for it loses interest, which cancels nothing.
            let interest = runtime::sleep(Duration::from_millis(random.random_range(0..INTEREST)));
            match select(receipt, std::pin::pin!(interest)).await {
                Either::Left((outcome, _)) => {
                    write_outcome(&journal, &process, send, outcome, renumbered)?;
                    continue;
                }
                Either::Right(((), dropped)) => {
                    drop(dropped);
                    journal.write(&process, What::Unknown { send });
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
    outcome: Result<restante_client::Receipt, SendError>,
    renumbered: bool,
) -> Result<(), String> {
    let what = match outcome {
        Ok(receipt) if receipt.number.0 != send.number && !renumbered => {
            return Err(format!("{send} got the receipt of number {}", receipt.number));
        }
        Ok(receipt) => What::Accepted { send, position: receipt.position.0 },
        Err(error) => match why(&error) {
            Some(why) => What::Refused { send, why },
            None => What::Unknown { send },
        },
    };
    journal.write(process, what);
    Ok(())
}

/// Why a send was not carried out; `None` if nobody knows whether it was.
pub(super) fn why(error: &SendError) -> Option<Why> {
    Some(match error {
        // Nobody confirms what he has not got, so that nothing is forgotten that somebody waits for.
        SendError::Unknown(Doubt::Forgotten) => Why::Other(error.to_string()),
        SendError::Unknown(_) => return None,
        SendError::Refused(SendRefusal::NoSuchClient) => Why::NoSuchClient,
        SendError::Refused(SendRefusal::InboxFull) => Why::InboxFull,
        SendError::NotSent(_) => Why::NotSent,
        SendError::Failed(SendFailure::StreamClosed) => Why::StreamClosed,
        SendError::Refused(_) | SendError::Failed(_) => Why::Other(error.to_string()),
    })
}
