//! The toy client. It sends sequentially, and runs two consumers, the second of which fences the first.

use std::sync::Arc;
use std::time::Duration;

use rand::{Rng, RngExt};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Host, Network};

use super::{Message, Pipe, Reply, Request, address_of};
use crate::history::{Journal, Observation, Process, SendKey};
use crate::plan::Plan;
use crate::rng::SeededRng;
use crate::scenario::{ClientContext, Stage, Stages};

const REQUEST_TIMEOUT: Duration = Duration::from_millis(400);
const RETRY_DELAY: Duration = Duration::from_millis(30);

pub(super) fn start(context: ClientContext) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(run(context))
}

/// The toy has no deregistration, so every client has this registration id.
const REGISTRATION: u64 = 1;

async fn run(mut context: ClientContext) -> Result<(), String> {
    for name in context.plan.client_names() {
        context
            .journal
            .write(&context.process, Observation::Registered { name, request: 0, registration: REGISTRATION });
    }
    let until = context.plan.duration.0 / 2;
    let second_at = Duration::from_millis(context.rng.random_range(0..=until));
    let mut tasks = Vec::new();
    for wait in [Duration::ZERO, second_at] {
        runtime::sleep(wait).await;
        let consumer = Consumer {
            session: context.journal.next_session(),
            inbox: context.process.client.clone(),
            process: context.process.clone(),
            journal: context.journal.clone(),
            stages: context.stages.clone(),
            connection: InboxConnection::new(&context.host, &context.plan, &context.process.client),
        };
        tasks.push(runtime::spawn(consumer.run()));
        if tasks.len() == 1 {
            let sender = Sender {
                process: context.process.clone(),
                journal: context.journal.clone(),
                stages: context.stages.clone(),
                rng: context.rng.clone(),
                host: context.host.clone(),
                plan: context.plan.clone(),
            };
            tasks.push(runtime::spawn(sender.run()));
        }
    }
    for task in tasks {
        task.await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// A connection to the server that stores one inbox. It reconnects after any failure.
struct InboxConnection {
    network: Arc<dyn Network>,
    address: String,
    pipe: Option<Pipe>,
}

impl InboxConnection {
    fn new(host: &Host, plan: &Plan, inbox: &str) -> Self {
        Self { network: host.network.clone(), address: address_of(plan, inbox), pipe: None }
    }

    /// Retries `request` until it gets a reply.
    async fn call(&mut self, request: &Request) -> Reply {
        loop {
            match runtime::timeout(REQUEST_TIMEOUT, self.try_call(request)).await {
                Ok(Ok(reply)) => return reply,
                // The outcome is unknown, so retry on a new connection.
                Ok(Err(_)) | Err(_) => self.pipe = None,
            }
            runtime::sleep(RETRY_DELAY + Duration::from_millis(runtime::rng().random_range(0..50))).await;
        }
    }

    async fn try_call(&mut self, request: &Request) -> std::io::Result<Reply> {
        if self.pipe.is_none() {
            self.pipe = Some(Pipe::new(self.network.connect(&self.address).await?));
        }
        let Some(pipe) = &mut self.pipe else { return Err(std::io::ErrorKind::NotConnected.into()) };
        pipe.send(request).await?;
        pipe.receive().await
    }
}

struct Sender {
    process: Process,
    journal: Journal,
    stages: Stages,
    rng: SeededRng,
    host: Host,
    plan: Arc<Plan>,
}

impl Sender {
    async fn run(mut self) {
        let producer = self.journal.next_producer();
        for sequence in 1..=u64::from(self.plan.messages) {
            let interval = self.rng.random_range(self.plan.send_interval.start().0..=self.plan.send_interval.end().0);
            runtime::sleep(Duration::from_millis(interval)).await;
            self.send(producer, sequence).await;
        }
        self.journal.write(&self.process, Observation::DoneSending { stage: Stage::Heal });
        // One more send shows that the service works after the faults.
        self.stages.reached(Stage::Service).await;
        self.send(producer, u64::from(self.plan.messages) + 1).await;
        self.journal.write(&self.process, Observation::DoneSending { stage: Stage::Service });
    }

    async fn send(&mut self, producer: u64, sequence: u64) {
        let clients = self.plan.client_names();
        let to = clients[self.rng.random_range(0..clients.len())].clone();
        let bytes = self.rng.random_range(self.plan.payload.clone()) as usize;
        let key = SendKey { sender: self.process.client.clone(), producer, sequence };
        let (payload, digest) = key.payload(bytes);
        self.journal.write(&self.process, Observation::Invoked { send: key.clone(), to: to.clone(), digest });
        let message = Message { to: to.clone(), from: key.sender.clone(), producer, sequence, payload };
        let reply = InboxConnection::new(&self.host, &self.plan, &to).call(&Request::Put(message)).await;
        let Reply::Accepted { offset } = reply else { panic!("unexpected reply: {reply:?}") };
        self.journal.write(&self.process, Observation::Accepted { send: key, offset });
    }
}

struct Consumer {
    session: u64,
    inbox: String,
    process: Process,
    journal: Journal,
    stages: Stages,
    connection: InboxConnection,
}

impl Consumer {
    async fn run(mut self) {
        let (session, inbox) = (self.session, self.inbox.clone());
        self.write(Observation::Attaching { session, inbox: inbox.clone(), prefetch: u32::MAX });
        let (epoch, mut after) = self.attach().await;
        self.write(Observation::Attached { session, inbox: inbox.clone(), registration: REGISTRATION });
        let stages = self.stages.clone();
        let mut stop = std::pin::pin!(stages.reached(Stage::Stop));
        loop {
            let request = Request::Get { inbox: inbox.clone(), epoch, after };
            let messages = tokio::select! {
                biased;
                () = &mut stop => break,
                reply = self.connection.call(&request) => match reply {
                    Reply::Messages(messages) => messages,
                    _ => break,
                },
            };
            if messages.is_empty() {
                runtime::sleep(RETRY_DELAY).await;
                continue;
            }
            for (offset, redelivered, message) in messages {
                let (send, digest) = SendKey::from_payload(&message.payload);
                let (from, sequence, inbox) = (message.from, message.sequence, inbox.clone());
                self.write(Observation::Delivered {
                    session,
                    inbox,
                    offset,
                    redelivered,
                    from,
                    sequence,
                    send,
                    digest,
                    message: 0,
                    topic: None,
                    receipt: None,
                    time: 0,
                });
                after = offset;
            }
            // Ack only half of the time, so that the next consumer sees redeliveries.
            if runtime::rng().random_bool(0.5) && !self.ack(epoch, after).await {
                break;
            }
        }
        self.write(Observation::Ended { session, inbox });
    }

    async fn attach(&mut self) -> (u64, u64) {
        let request_id = runtime::rng().next_u64();
        let mut expected = 0;
        loop {
            let request = Request::Attach { inbox: self.inbox.clone(), expected, request_id };
            match self.connection.call(&request).await {
                Reply::Attached { epoch, acked } => return (epoch, acked),
                Reply::EpochMismatch { current } => expected = current,
                other => panic!("unexpected reply: {other:?}"),
            }
        }
    }

    /// Acks up to `to`. Returns false if this consumer was fenced.
    async fn ack(&mut self, epoch: u64, to: u64) -> bool {
        let (session, inbox) = (self.session, self.inbox.clone());
        self.write(Observation::Acked { session, inbox: inbox.clone(), from: 1, to });
        let request = Request::Ack { inbox: inbox.clone(), epoch, to };
        match self.connection.call(&request).await {
            Reply::Acked => {
                self.write(Observation::Confirmed { session, inbox, to });
                true
            }
            _ => false,
        }
    }

    fn write(&self, observation: Observation) {
        self.journal.write(&self.process, observation);
    }
}
