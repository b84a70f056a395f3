//! One client process. It registers, produces and consumes, and runs the other workloads that the plan's mix enables.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select, try_join_all};
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use restante_client::{Client, ClientSettings, Delivery, Error, Registration};
use restante_proto::{ErrorCode, Name};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Instant};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::{
    addresses, asking, backups, by_hand, caretaker, http, http_reader, locker, onlooker, page, reader, renewal,
    requests, sender, sharing, visitor, wild,
};
use crate::history::{Journal, Process, ScenarioName};
use crate::random::{SeededRng, stream};
use crate::scenario::{ClientContext, Stage, Stages};

/// Delay before retrying a failed operation.
const RESTART_DELAY: Duration = Duration::from_millis(50);

/// Starts a client process.
pub(super) fn start(seat: ClientContext) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(run(seat))
}

async fn run(mut seat: ClientContext) -> Result<(), String> {
    let (me, asked) = LocalServer::new(&seat)?;
    let me = Arc::new(me);
    let mix = seat.plan.mix.clone();
    let client = connect(&mut seat).await?;
    me.register(&client).await?;
    let has_a_locker = me.comes_by && mix.locker > 0;
    let others = [
        me.sends_by_hand,
        me.browses,
        me.shares,
        me.requests,
        me.is_wild,
        me.asks,
        me.has_a_page,
        me.comes_by,
        has_a_locker,
    ];
    let programs = mix.programs + others.into_iter().map(u64::from).sum::<u64>();
    let rest = Arc::new(Rest::new(programs, &seat));
    let mut parts = Vec::new();
    for program in 0..mix.programs {
        // The first producer shares the consumer's connection, and others may. Producers on one connection compete for
        // its capacity, and their publish acks interleave.
        let shared = program == 0 || seat.random.random_bool(0.5);
        let own = if shared && !me.quits { client.clone() } else { connect(&mut seat).await? };
        let share = u64::from(seat.plan.messages) / mix.programs;
        let messages = if program == 0 { u64::from(seat.plan.messages) - share * (mix.programs - 1) } else { share };
        parts.push(boxed(sender::run(branch(&mut seat), own, me.clone(), rest.clone(), messages)));
    }
    if me.browses {
        parts.push(boxed(http_reader::run(branch(&mut seat), me.clone())));
        parts.push(boxed(http::run(branch(&mut seat), me.clone(), rest.clone())));
    } else {
        parts.push(boxed(reader::run(branch(&mut seat), client.clone(), me.clone())));
    }
    for n in 2..=mix.inboxes {
        let other = Arc::new(me.other_inbox(n)?);
        other.register(&client).await?;
        parts.push(boxed(reader::run(branch(&mut seat), client.clone(), other)));
    }
    if me.shares {
        let own = if seat.random.random_bool(0.5) { client.clone() } else { connect(&mut seat).await? };
        parts.push(boxed(sharing::run(branch(&mut seat), own, me.clone(), rest.clone())));
    }
    if me.sends_by_hand {
        parts.push(boxed(by_hand::run(branch(&mut seat), me.clone(), rest.clone())));
    }
    if me.is_wild {
        parts.push(boxed(wild::run(branch(&mut seat), rest.clone())));
    }
    if me.renews {
        parts.push(boxed(renewal::run(branch(&mut seat), client.clone(), me.clone())));
    }
    if me.asks {
        parts.push(boxed(asking::run(branch(&mut seat), client.clone(), rest.clone())));
    }
    if me.has_a_page {
        parts.push(boxed(page::run(branch(&mut seat), client.clone(), me.clone(), rest.clone())));
    }
    if me.comes_by {
        parts.push(boxed(visitor::run(branch(&mut seat), me.clone(), rest.clone())));
    }
    if has_a_locker {
        parts.push(boxed(locker::run(branch(&mut seat), client.clone(), me.clone(), rest.clone())));
    }
    if me.comes_by && mix.caretaker > 0 {
        parts.push(boxed(caretaker::run(branch(&mut seat))));
    }
    if me.saves {
        parts.push(boxed(backups::run(branch(&mut seat), client.clone())));
    }
    if me.requests {
        let own = if seat.random.random_bool(0.5) { client.clone() } else { connect(&mut seat).await? };
        parts.push(boxed(requests::ask(branch(&mut seat), own, me.clone(), rest)));
    }
    if mix.request > 0 {
        parts.push(boxed(requests::reply(branch(&mut seat), client.clone(), me.clone(), asked)));
    }
    if me.speaks_v1 && (me.asks || me.browses) {
        parts.push(boxed(onlooker::run(branch(&mut seat))));
    }
    // Fail on the first task error. Otherwise the follow-up failures of other tasks would hide the cause.
    let ends = |part| async { runtime::spawn(part).await.map_err(|error| error.to_string())? };
    try_join_all(parts.into_iter().map(ends)).await?;
    client.close().await;
    Ok(())
}

fn boxed(part: impl Future<Output = Result<(), String>> + Send + 'static) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(part)
}

/// A client's identity and enabled workloads. They are the same after every restart, because a request from one process
/// may take effect during the next.
#[derive(Debug)]
pub(super) struct LocalServer {
    pub(super) name: Name,
    process: Process,
    journal: Journal,
    /// The client deregisters and registers again, so its registration may end at any time.
    pub(super) renews: bool,
    /// The cluster closes idle producers in this run.
    pub(super) streams_end: bool,
    /// Producers close their connection with sends in flight, then reconnect.
    pub(super) quits: bool,
    /// Consumers replace each other more often.
    pub(super) is_stolen_from: bool,
    pub(super) sends_by_hand: bool,
    /// The client consumes over HTTP, and also sends over HTTP.
    pub(super) browses: bool,
    /// HTTP sends use `/v1` instead of the legacy routes.
    pub(super) speaks_v1: bool,
    /// HTTP consumers use `/v1` too.
    pub(super) reads_v1: bool,
    /// Some consumers use WebSockets. A socket attaches when it opens, so a delayed one can fence the current consumer.
    pub(super) opens_sockets: bool,
    asks: bool,
    /// Runs the backup workload.
    saves: bool,
    /// Runs the protocol fuzzer.
    is_wild: bool,
    /// Runs the inbox viewer workload.
    has_a_page: bool,
    /// Runs the health workload. Set for the first client only.
    comes_by: bool,
    /// Runs the fan-out workload: topics, several recipients and delivery receipts.
    shares: bool,
    /// Runs the requesting side of the request/reply workload.
    requests: bool,
    /// Passes received requests to the replier task.
    asked: UnboundedSender<Delivery>,
    registration: Mutex<Option<Registration>>,
}

impl LocalServer {
    /// Draws the profile from the seed. Also returns the receiver for the requests that the client's consumers get.
    fn new(seat: &ClientContext) -> Result<(Self, UnboundedReceiver<Delivery>), String> {
        let mix = &seat.plan.mix;
        let mut random = stream(seat.plan.seed, &format!("habits of {}", seat.process.client));
        let mut is = |share| random.random_range(0..100) < share;
        let (asked, requests) = unbounded_channel();
        let mut me = Self {
            name: Name::new(&seat.process.client).map_err(|error| error.to_string())?,
            process: seat.process.clone(),
            journal: seat.journal.clone(),
            renews: is(mix.renew),
            streams_end: mix.streams_end(),
            quits: is(mix.quit),
            is_stolen_from: is(mix.steal),
            sends_by_hand: is(mix.by_hand),
            asks: is(mix.ask),
            browses: is(mix.http),
            shares: is(mix.share),
            requests: is(mix.request),
            speaks_v1: is(mix.api),
            reads_v1: false,
            opens_sockets: is(50),
            is_wild: is(mix.wild) && mix.share == 0,
            has_a_page: is(mix.pages) && mix.share == 0,
            comes_by: seat.plan.client_names().first() == Some(&seat.process.client),
            saves: is(mix.backup),
            asked,
            registration: Mutex::default(),
        };
        // `/v1` does not expose the message id, which the fan-out checker needs to match copies in different inboxes.
        me.reads_v1 = me.speaks_v1 && mix.share == 0;
        me.opens_sockets &= me.reads_v1;
        Ok((me, requests))
    }

    /// The profile for the client's `n`th inbox, which is never deregistered.
    fn other_inbox(&self, n: u64) -> Result<Self, String> {
        Ok(Self {
            name: Name::new(&format!("{}.{n}", self.name)).map_err(|error| error.to_string())?,
            process: self.process.clone(),
            journal: self.journal.clone(),
            renews: false,
            // Requests to extra inboxes get no reply, because replies are sent under the client's main name.
            asked: unbounded_channel().0,
            registration: Mutex::default(),
            ..*self
        })
    }

    /// The latest registration known to this process.
    pub(super) fn registration(&self) -> Option<Registration> {
        self.registration.lock().clone()
    }

    /// Registers, retrying until it succeeds. An earlier process of this client may already have registered the name.
    pub(super) async fn register(&self, client: &Client) -> Result<(), String> {
        let (name, question) = (self.name.to_string(), self.journal.next_question());
        loop {
            self.write(ScenarioName::Registering { name: name.clone(), question });
            let registration = match in_time::<_>(self.pen(), "registering", client.register(&self.name)).await {
                Ok(registration) => registration,
                Err(Error::Rejected(ErrorCode::AlreadyRegistered { registration: id })) => {
                    Registration { name: self.name.clone(), id, home: self.name.clone() }
                }
                Err(error) => {
                    again("registering", error).await?;
                    continue;
                }
            };
            self.write(ScenarioName::Registered { name, question, registration: registration.id.0 });
            *self.registration.lock() = Some(registration);
            return Ok(());
        }
    }

    /// Hands a received request to the replier task.
    pub(super) fn is_asked(&self, request: Delivery) {
        // The replier is gone if the client is shutting down.
        let _ = self.asked.send(request);
    }

    /// Whether `error` is explained by this client's own deregistration, or by an idle producer being closed.
    pub(super) fn expects(&self, error: &Error) -> bool {
        let ended = matches!(
            error,
            Error::RegistrationEnded { .. }
                | Error::ProducerLost { .. }
                | Error::Rejected(ErrorCode::NotRegistered | ErrorCode::RegistrationEnded)
        );
        ended && self.renews || self.streams_end && matches!(error, Error::ProducerLost { .. })
    }

    /// Prepares a retry after `error`: backs off, and registers again if the registration may have ended. Fails if the
    /// error is not retryable.
    pub(super) async fn recover(&self, client: &Client, what: &str, error: Error) -> Result<(), String> {
        if !self.expects(&error) {
            return again(what, error).await;
        }
        runtime::sleep(RESTART_DELAY).await;
        self.register(client).await
    }

    pub(super) fn write(&self, what: ScenarioName) {
        self.journal.write(&self.process, what);
    }

    /// The journal and process that [`with_deadline`] records to.
    pub(super) fn pen(&self) -> (&Journal, &Process) {
        (&self.journal, &self.process)
    }
}

/// Pairs of a healing stage and the service stage after it, in which new sends must succeed. A run without a core skips
/// `CoreService`.
pub(super) const SERVICES: [(Stage, Stage); 2] = [(Stage::Core, Stage::CoreService), (Stage::Heal, Stage::Service)];

/// Writes a journal record when all sending tasks of a client have finished a stage.
#[derive(Debug)]
pub(super) struct Rest {
    programs: u64,
    rested: Mutex<BTreeMap<Stage, u64>>,
    process: Process,
    journal: Journal,
}

impl Rest {
    fn new(programs: u64, seat: &ClientContext) -> Self {
        let (process, journal) = (seat.process.clone(), seat.journal.clone());
        Self { programs, rested: Mutex::default(), process, journal }
    }

    /// Marks the calling task idle during `healing`, then waits for `service` to start.
    pub(super) async fn until(&self, stages: &Stages, healing: Stage, service: Stage) {
        stages.reached(healing).await;
        self.at(healing);
        stages.reached(service).await;
    }

    /// Records that one more task has finished sending in `stage`.
    pub(super) fn at(&self, stage: Stage) {
        let rested = {
            let mut all = self.rested.lock();
            let rested = all.entry(stage).or_default();
            *rested += 1;
            *rested
        };
        if rested == self.programs {
            self.journal.write(&self.process, ScenarioName::DoneSending { stage });
        }
    }
}

/// Returns `true` with a probability of `share` percent. A share of 0 draws no random number, so a disabled feature
/// does not shift other draws.
pub(super) fn chance(random: &mut SeededRng, share: u64) -> bool {
    share > 0 && random.random_range(0..100) < share
}

/// Sleeps for `duration`, or until the faults end.
pub(super) async fn sleep_in_faults(stages: &Stages, duration: Duration) {
    let sleep = runtime::sleep(duration);
    if let Either::Right(_) = select(std::pin::pin!(sleep), std::pin::pin!(stages.reached(Stage::Core))).await {}
}

/// Sleeps until `until`, or until the run ends. Returns whether the run ended.
pub(super) async fn sleep_in_run(stages: &Stages, until: Instant) -> bool {
    let ended = std::pin::pin!(stages.reached(Stage::Stop));
    matches!(select(ended, Box::pin(runtime::sleep_until(until))).await, Either::Recovered(_))
}

/// Waits until a consumer should leave: at `leaves` if given, and at the latest when the run ends.
pub(super) async fn until_leaving(stages: &Stages, leaves: Option<Instant>) {
    match leaves {
        Some(moment) => {
            sleep_in_run(stages, moment).await;
        }
        None => stages.reached(Stage::Stop).await,
    }
}

/// Copies the context with an independent RNG, so that concurrent tasks do not affect each other's draws.
pub(super) fn branch(seat: &mut ClientContext) -> ClientContext {
    ClientContext {
        process: seat.process.clone(),
        host: seat.host.clone(),
        plan: seat.plan.clone(),
        journal: seat.journal.clone(),
        random: fork(&mut seat.random),
        stages: seat.stages.clone(),
    }
}

pub(super) fn fork(random: &mut SeededRng) -> SeededRng {
    rand::SeedableRng::from_rng(random)
}

/// Connects a client that knows a random subset of the servers and may prefer one.
pub(super) async fn connect(seat: &mut ClientContext) -> Result<Client, String> {
    let mut servers = seat.plan.servers.clone();
    servers.shuffle(&mut seat.random);
    servers.truncate(seat.random.random_range(1..=servers.len()));
    let mut settings = ClientSettings::new(servers.iter().flat_map(|server| addresses(&seat.plan, server)));
    if seat.random.random_bool(0.7) {
        let home = seat.plan.servers.choose(&mut seat.random);
        settings.home = home.map(|home| Name::new(home)).transpose().map_err(|error| error.to_string())?;
    }
    if chance(&mut seat.random, seat.plan.mix.tuned) {
        tune(&mut settings, &mut seat.random);
    }
    loop {
        // All servers that the client knows may have been replaced. It gets the full list, as if from an operator, when
        // connecting fails or the faults end.
        let over = seat.stages.have_reached(Stage::Core);
        if over {
            settings.servers = all_servers(seat);
        }
        let told = async {
            if over {
                std::future::pending::<()>().await;
            }
            seat.stages.reached(Stage::Core).await;
        };
        let starting = Client::start(settings.clone(), seat.host.clone());
        let started = match select(std::pin::pin!(starting), std::pin::pin!(told)).await {
            Either::Recovered((started, _)) => started,
            Either::Right(_) => continue,
        };
        match started {
            Ok(client) => return Ok(client),
            Err(Error::Unreachable { .. }) => {
                settings.servers = all_servers(seat);
                runtime::sleep(RESTART_DELAY).await;
            }
            Err(Error::NoSuchServer { .. }) => settings.home = None,
            Err(error) => return Err(format!("connecting: {error}")),
        }
    }
}

/// Draws valid but extreme settings, so that waiting for capacity, publish acks and responses happens constantly.
fn tune(settings: &mut ClientSettings, random: &mut SeededRng) {
    let mut millis = |range| Duration::from_millis(random.random_range(range));
    // A timeout above the plan's liveness bound exposes lost wakeups that a retry would hide.
    settings.timeout = millis(1_000..20_000);
    settings.silence = millis(300..1_000);
    settings.confirm_after = millis(0..1_000);
    settings.send_timeout = Some(millis(50..5_000)).filter(|timeout| timeout.as_millis() % 2 == 0);
    settings.stream_window = *[1, 2, 8, 64].choose(random).unwrap_or(&1);
    settings.pending_bytes = *[1, 1 << 10, 32 << 10, 1 << 20].choose(random).unwrap_or(&1);
}

/// The addresses of all servers, including spares.
fn all_servers(seat: &ClientContext) -> Vec<String> {
    seat.plan.server_hosts().iter().flat_map(|server| addresses(&seat.plan, server)).collect()
}

/// The largest request timeout that [`tune`] can set.
const DURATION_MAX: Duration = Duration::from_secs(20);

/// Awaits a client call that is documented to finish under any fault, and fails the run if it does not.
pub(super) async fn in_time<T>(
    (journal, process): (&Journal, &Process),
    what: &'static str,
    asked: impl Future<Output = T>,
) -> T {
    let question = journal.next_question();
    journal.write(process, ScenarioName::CallStarted { question, what });
    let answer = in_the_end::<T>(what, asked).await;
    journal.write(process, ScenarioName::CallFinished { question });
    answer
}

async fn in_the_end<T>(what: &'static str, asked: impl Future<Output = T>) -> T {
    let mut asked = std::pin::pin!(asked);
    // After a process pause all timers fire at once, so the library gets two extra grace periods.
    for patience in [DURATION_MAX, DURATION_MAX / 5, DURATION_MAX / 5] {
        if let Ok(answer) = runtime::timeout(patience, asked.as_mut()).await {
            return answer;
        }
    }
    runtime::observe(|| restante_runtime::Event { kind: "overdue", who: None, detail: what.to_owned() });
    asked.await
}

/// Backs off after a retryable error. Returns any other error, prefixed with `what`.
pub(super) async fn again(what: &str, error: Error) -> Result<(), String> {
    match error {
        Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Unknown { .. } => {
            runtime::sleep(RESTART_DELAY).await;
            Ok(())
        }
        other => Err(format!("{what}: {other}")),
    }
}
