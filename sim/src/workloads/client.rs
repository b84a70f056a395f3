//! Support code for all workloads: a client's profile, connection setup, retries and waiting for stages.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{Either, select};
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use restante_client::{Client, ClientSettings, Delivery, Error, Registration};
use restante_proto::{ErrorCode, Name};
use restante_runtime as runtime;
use restante_runtime::Instant;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::login::Login;
use super::{addresses, balancer};
use crate::history::{Journal, Observation, Process};
use crate::plan::{Fault, Interval, MembershipFault};
use crate::rng::{SeededRng, seeded_rng};
use crate::scenario::{ClientContext, Stage, Stages};

/// Delay before retrying a failed operation.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A client's identity and enabled workloads. They are the same after every restart, because a request from one process
/// may take effect during the next.
#[derive(Debug)]
pub(super) struct Profile {
    pub(super) name: Name,
    process: Process,
    journal: Journal,
    /// The client deregisters and registers again, so its registration may end at any time.
    pub(super) reregisters: bool,
    /// The cluster closes idle producers in this run.
    pub(super) producers_expire: bool,
    /// Producers close their connection with sends in flight, then reconnect.
    pub(super) quits: bool,
    /// Consumers replace each other more often.
    pub(super) is_contended: bool,
    pub(super) sends_raw: bool,
    /// The client consumes over HTTP, and also sends over HTTP.
    pub(super) uses_http: bool,
    /// HTTP sends use `/v1` instead of the legacy routes.
    pub(super) sends_v1: bool,
    /// HTTP consumers use `/v1` too.
    pub(super) consumes_v1: bool,
    /// Some consumers use WebSockets. A socket attaches when it opens, so a delayed one can fence the current consumer.
    pub(super) uses_websockets: bool,
    pub(super) runs_queries: bool,
    /// Runs the backup workload.
    pub(super) takes_backups: bool,
    /// Runs the protocol fuzzer.
    pub(super) fuzzes: bool,
    /// Runs the inbox viewer workload.
    pub(super) views_inbox: bool,
    /// Runs the health workload. Set for the first client only.
    pub(super) checks_health: bool,
    /// Runs the fan-out workload: topics, several recipients and delivery receipts.
    pub(super) fans_out: bool,
    /// Runs the requesting side of the request/reply workload.
    pub(super) sends_requests: bool,
    /// Runs the keyed sends workload.
    pub(super) sends_keyed: bool,
    /// Passes received requests to the replier task.
    request_tx: UnboundedSender<Delivery>,
    registration: Mutex<Option<Registration>>,
}

impl Profile {
    /// Draws the profile from the seed. Also returns the receiver for the requests that the client's consumers get.
    pub(super) fn new(ctx: &ClientContext) -> Result<(Self, UnboundedReceiver<Delivery>), String> {
        let mix = &ctx.plan.mix;
        let mut random = seeded_rng(ctx.plan.seed, &format!("habits of {}", ctx.process.client));
        let mut draw = |share| random.random_range(0..100) < share;
        let (asked, request_rx) = unbounded_channel();
        let mut profile = Self {
            name: Name::new(&ctx.process.client).map_err(|error| error.to_string())?,
            process: ctx.process.clone(),
            journal: ctx.journal.clone(),
            reregisters: draw(mix.reregister),
            producers_expire: mix.producers_expire(),
            quits: draw(mix.reconnect),
            is_contended: draw(mix.takeover),
            sends_raw: draw(mix.raw_protocol),
            runs_queries: draw(mix.queries),
            uses_http: draw(mix.http),
            fans_out: draw(mix.fanout),
            sends_requests: draw(mix.request_reply),
            sends_v1: draw(mix.http_v1),
            consumes_v1: false,
            uses_websockets: draw(50),
            fuzzes: draw(mix.fuzz) && mix.fanout == 0,
            views_inbox: draw(mix.console) && mix.fanout == 0,
            checks_health: ctx.plan.client_names().first() == Some(&ctx.process.client),
            takes_backups: draw(mix.backup),
            sends_keyed: draw(mix.keyed_sends),
            request_tx: asked,
            registration: Mutex::default(),
        };
        // `/v1` does not expose the message id, which the fan-out checker needs to match copies in different inboxes.
        profile.consumes_v1 = profile.sends_v1 && mix.fanout == 0;
        profile.uses_websockets &= profile.consumes_v1;
        // An idempotency key is scoped to one registration.
        profile.sends_keyed &= !profile.reregisters;
        Ok((profile, request_rx))
    }

    /// The profile for the client's `n`th inbox, which is never deregistered.
    pub(super) fn other_inbox(&self, n: u64) -> Result<Self, String> {
        Ok(Self {
            name: Name::new(&format!("{}.{n}", self.name)).map_err(|error| error.to_string())?,
            process: self.process.clone(),
            journal: self.journal.clone(),
            reregisters: false,
            // Requests to extra inboxes get no reply, because replies are sent under the client's main name.
            request_tx: unbounded_channel().0,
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
        let (name, request) = (self.name.to_string(), self.journal.next_request());
        loop {
            self.write(Observation::Registering { name: name.clone(), request });
            let registration =
                match with_deadline::<_>(self.journal_handle(), "registering", client.register(&self.name)).await {
                    Ok(registration) => registration,
                    Err(Error::Rejected(ErrorCode::AlreadyRegistered { registration: id })) => {
                        Registration { name: self.name.clone(), id, server: self.name.clone() }
                    }
                    Err(error) => {
                        backoff_or_fail("registering", error).await?;
                        continue;
                    }
                };
            self.write(Observation::Registered { name, request, registration: registration.id.0 });
            *self.registration.lock() = Some(registration);
            return Ok(());
        }
    }

    /// Hands a received request to the replier task.
    pub(super) fn forward_request(&self, request: Delivery) {
        // The replier is gone if the client is shutting down.
        let _ = self.request_tx.send(request);
    }

    /// Whether `error` is explained by this client's own deregistration, or by an idle producer being closed.
    pub(super) fn expects(&self, error: &Error) -> bool {
        let ended = matches!(
            error,
            Error::RegistrationEnded { .. }
                | Error::ProducerLost { .. }
                | Error::Rejected(ErrorCode::NotRegistered | ErrorCode::RegistrationEnded)
        );
        let expired = matches!(error, Error::ProducerLost { .. } | Error::Rejected(ErrorCode::TooManyProducers { .. }));
        ended && self.reregisters || self.producers_expire && expired
    }

    /// Prepares a retry after `error`: backs off, and registers again if the registration may have ended. Fails if the
    /// error is not retryable.
    pub(super) async fn recover(&self, client: &Client, what: &str, error: Error) -> Result<(), String> {
        if !self.expects(&error) {
            return backoff_or_fail(what, error).await;
        }
        runtime::sleep(RETRY_INTERVAL).await;
        self.register(client).await
    }

    pub(super) fn write(&self, what: Observation) {
        self.journal.write(&self.process, what);
    }

    /// The journal and process that [`with_deadline`] records to.
    pub(super) fn journal_handle(&self) -> (&Journal, &Process) {
        (&self.journal, &self.process)
    }
}

/// Pairs of a healing stage and the service stage after it, in which new sends must succeed. A run without a core skips
/// `CoreService`.
pub(super) const SERVICE_STAGES: [(Stage, Stage); 2] =
    [(Stage::Core, Stage::CoreService), (Stage::Heal, Stage::Service)];

/// Writes a journal record when all sending tasks of a client have finished a stage.
#[derive(Debug)]
pub(super) struct IdleTracker {
    programs: u64,
    idle_counts: Mutex<BTreeMap<Stage, u64>>,
    process: Process,
    journal: Journal,
}

impl IdleTracker {
    pub(super) fn new(programs: u64, ctx: &ClientContext) -> Self {
        let (process, journal) = (ctx.process.clone(), ctx.journal.clone());
        Self { programs, idle_counts: Mutex::default(), process, journal }
    }

    /// Marks the calling task idle during `healing`, then waits for `service` to start.
    pub(super) async fn wait_for_service(&self, stages: &Stages, healing: Stage, service: Stage) {
        stages.reached(healing).await;
        self.mark_idle(healing);
        stages.reached(service).await;
    }

    /// Records that one more task has finished sending in `stage`.
    pub(super) fn mark_idle(&self, stage: Stage) {
        let count = {
            let mut all = self.idle_counts.lock();
            let count = all.entry(stage).or_default();
            *count += 1;
            *count
        };
        if count == self.programs {
            self.journal.write(&self.process, Observation::DoneSending { stage });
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
    matches!(select(ended, Box::pin(runtime::sleep_until(until))).await, Either::Left(_))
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
pub(super) fn fork_context(ctx: &mut ClientContext) -> ClientContext {
    ClientContext {
        process: ctx.process.clone(),
        host: ctx.host.clone(),
        plan: ctx.plan.clone(),
        journal: ctx.journal.clone(),
        rng: fork(&mut ctx.rng),
        stages: ctx.stages.clone(),
    }
}

pub(super) fn fork(random: &mut SeededRng) -> SeededRng {
    rand::SeedableRng::from_rng(random)
}

/// Connects a client that knows a random subset of the servers and may prefer one.
pub(super) async fn connect(ctx: &mut ClientContext) -> Result<Client, String> {
    connect_as(ctx, Login::of(ctx)).await
}

/// Like [`connect`], with any login.
pub(super) async fn connect_as(ctx: &mut ClientContext, login: Login) -> Result<Client, String> {
    let mut servers = ctx.plan.servers.clone();
    servers.shuffle(&mut ctx.rng);
    servers.truncate(ctx.rng.random_range(1..=servers.len()));
    let mut settings = ClientSettings::new(servers.iter().flat_map(|server| addresses(&ctx.plan, server)));
    login.configure(&mut settings);
    // If the known servers are removed and the others move while the client is away, it has no address left.
    let is_removal = |interval: &Interval| matches!(interval.fault, Fault::Membership(MembershipFault::Remove(_)));
    if ctx.plan.mix.port_change > 0 && ctx.plan.faults.iter().any(is_removal) {
        settings.servers.extend(all_servers(ctx));
    }
    // Likewise if the whole core moves while the known servers stay down or cut off from it.
    if let Some(core) = ctx.plan.viable_core().filter(|core| !servers.iter().any(|known| core.contains(known)))
        && ctx.plan.mix.port_change > 0
    {
        settings.servers.extend(core.iter().take(1).flat_map(|server| addresses(&ctx.plan, server)));
    }
    if ctx.rng.random_bool(0.7) {
        let preferred = ctx.plan.servers.choose(&mut ctx.rng);
        settings.preferred_server =
            preferred.map(|preferred| Name::new(preferred)).transpose().map_err(|error| error.to_string())?;
    }
    if chance(&mut ctx.rng, ctx.plan.mix.odd_settings) {
        tune(&mut settings, &mut ctx.rng);
    }
    // A call that times out may still open its producer, and a quota without spare producers has no room for that one.
    if ctx.plan.mix.producers_per_client <= ctx.plan.mix.producers {
        settings.timeout = Duration::MAX;
    }
    let is_balanced = ctx.plan.mix.balancer > 0;
    let host = if is_balanced { balancer::host_behind_balancer(ctx) } else { ctx.host.clone() };
    loop {
        // All servers that the client knows may have been replaced. It gets the full list, as if from an operator, when
        // connecting fails or the faults end.
        let faults_ended = ctx.stages.have_reached(Stage::Core);
        if faults_ended {
            settings.servers = all_servers(ctx);
        }
        let faults_end = async {
            if faults_ended {
                std::future::pending::<()>().await;
            }
            ctx.stages.reached(Stage::Core).await;
        };
        if is_balanced {
            settings.servers = vec![balancer::ADDRESS.to_owned()];
        }
        let starting = Client::start(settings.clone(), host.clone());
        let started = match select(std::pin::pin!(starting), std::pin::pin!(faults_end)).await {
            Either::Left((started, _)) => started,
            Either::Right(_) => continue,
        };
        match started {
            Ok(client) => return Ok(client),
            Err(Error::Unreachable { .. }) => {
                settings.servers = all_servers(ctx);
                runtime::sleep(RETRY_INTERVAL).await;
            }
            Err(Error::NoSuchServer { .. }) => settings.preferred_server = None,
            Err(error) => return Err(format!("connecting: {error}")),
        }
    }
}

/// Draws valid but extreme settings, so that waiting for capacity, publish acks and responses happens constantly.
fn tune(settings: &mut ClientSettings, random: &mut SeededRng) {
    let mut millis = |range| Duration::from_millis(random.random_range(range));
    // A timeout above the plan's liveness bound exposes lost wakeups that a retry would hide.
    settings.timeout = millis(1_000..20_000);
    settings.heartbeat_timeout = millis(300..1_000);
    settings.confirm_after = millis(0..1_000);
    settings.send_timeout = Some(millis(50..5_000)).filter(|timeout| timeout.as_millis() % 2 == 0);
    settings.max_in_flight = *[1, 2, 8, 64].choose(random).unwrap_or(&1);
    settings.max_pending_bytes = *[1, 1 << 10, 32 << 10, 1 << 20].choose(random).unwrap_or(&1);
}

/// The addresses of all servers, including spares.
fn all_servers(ctx: &ClientContext) -> Vec<String> {
    ctx.plan.server_hosts().iter().flat_map(|server| addresses(&ctx.plan, server)).collect()
}

/// The largest request timeout that [`tune`] can set.
const MAX_CLIENT_TIMEOUT: Duration = Duration::from_secs(20);

/// Awaits a client call that is documented to finish under any fault, and fails the run if it does not.
pub(super) async fn with_deadline<T>(
    (journal, process): (&Journal, &Process),
    what: &'static str,
    asked: impl Future<Output = T>,
) -> T {
    let request = journal.next_request();
    journal.write(process, Observation::CallStarted { request, what });
    let answer = report_if_overdue::<T>(what, asked).await;
    journal.write(process, Observation::CallFinished { request });
    answer
}

async fn report_if_overdue<T>(what: &'static str, asked: impl Future<Output = T>) -> T {
    let mut asked = std::pin::pin!(asked);
    // After a process pause all timers fire at once, so the library gets two extra grace periods.
    for timeout in [MAX_CLIENT_TIMEOUT, MAX_CLIENT_TIMEOUT / 5, MAX_CLIENT_TIMEOUT / 5] {
        if let Ok(answer) = runtime::timeout(timeout, asked.as_mut()).await {
            return answer;
        }
    }
    super::violation::report_overdue(what);
    asked.await
}

/// Backs off after a retryable error. Returns any other error, prefixed with `what`.
pub(super) async fn backoff_or_fail(what: &str, error: Error) -> Result<(), String> {
    match error {
        Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Unknown { .. } => {
            runtime::sleep(RETRY_INTERVAL).await;
            Ok(())
        }
        other => Err(format!("{what}: {other}")),
    }
}
