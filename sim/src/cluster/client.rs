//! One life of a client: it registers, sends through streams and reads its inbox, and does whatever else the plan's mix
//! gives it to do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select, try_join_all};
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use restante_client::{Client, ClientSettings, Delivery, Error, Registration};
use restante_proto::{Name, Refusal};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Instant};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::{
    addresses, asking, backups, by_hand, caretaker, http, http_reader, locker, onlooker, page, reader, renewal,
    requests, sender, sharing, visitor, wild,
};
use crate::history::{Journal, Process, What};
use crate::random::{Stream, stream};
use crate::scenario::{ClientSeat, Stage, Stages};

/// The pause before something that failed is asked again.
const PAUSE: Duration = Duration::from_millis(50);

/// See `start_server` for why it is boxed here.
pub(super) fn start(seat: ClientSeat) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(run(seat))
}

async fn run(mut seat: ClientSeat) -> Result<(), String> {
    let (me, asked) = Me::new(&seat)?;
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
        // The first one shares the reader's connection, and others may: they wait for the same room then, and their receipts come
        // between each other's.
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
    // The first that fails ends the client, and with it the run: what the others miss for it would hide the reason.
    let ends = |part| async { runtime::spawn(part).await.map_err(|error| error.to_string())? };
    try_join_all(parts.into_iter().map(ends)).await?;
    client.close().await;
    Ok(())
}

fn boxed(part: impl Future<Output = Result<(), String>> + Send + 'static) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(part)
}

/// Who a client is, over all its lives: what one of them asked for may come to be in the next one.
#[derive(Debug)]
pub(super) struct Me {
    pub(super) name: Name,
    process: Process,
    journal: Journal,
    /// Its registration may end under it, since it asks for that itself.
    pub(super) renews: bool,
    /// The cluster closes its streams when they are silent.
    pub(super) streams_end: bool,
    /// Its programs close with sends on their way, and come back.
    pub(super) quits: bool,
    /// Others attach to its inbox more often.
    pub(super) is_stolen_from: bool,
    pub(super) sends_by_hand: bool,
    /// It reads by HTTP, and sends by it, too.
    pub(super) browses: bool,
    /// Then it sends by `/v1`, and not by the older routes.
    pub(super) speaks_v1: bool,
    /// And reads by it, too.
    pub(super) reads_v1: bool,
    /// And over WebSockets, too. One asks to be the reader when it opens: a late one takes the inbox from whoever has it by then.
    pub(super) opens_sockets: bool,
    asks: bool,
    /// It makes backups.
    saves: bool,
    /// It says whatever a client may say.
    is_wild: bool,
    /// It has a page that shows another inbox.
    has_a_page: bool,
    /// It asks every server when all is calm.
    comes_by: bool,
    /// It has channels, sends to many, and asks what becomes of it.
    shares: bool,
    /// It asks others and waits for their replies.
    requests: bool,
    /// To whoever replies for it.
    asked: UnboundedSender<Delivery>,
    registration: Mutex<Option<Registration>>,
}

impl Me {
    /// With the requests that its readers will be delivered.
    fn new(seat: &ClientSeat) -> Result<(Self, UnboundedReceiver<Delivery>), String> {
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
        // It does not tell which message of several inboxes is the same one, as the judge of sharing wants to know.
        me.reads_v1 = me.speaks_v1 && mix.share == 0;
        me.opens_sockets &= me.reads_v1;
        Ok((me, requests))
    }

    /// The same client as whoever reads another inbox of its own. That one's registration stays.
    fn other_inbox(&self, n: u64) -> Result<Self, String> {
        Ok(Self {
            name: Name::new(&format!("{}.{n}", self.name)).map_err(|error| error.to_string())?,
            process: self.process.clone(),
            journal: self.journal.clone(),
            renews: false,
            // Nobody replies to what is asked there: replies come from the client's own name.
            asked: unbounded_channel().0,
            registration: Mutex::default(),
            ..*self
        })
    }

    /// Its registration, as far as this life knows.
    pub(super) fn registration(&self) -> Option<Registration> {
        self.registration.lock().clone()
    }

    /// Registers until it is so. An earlier life of this client may have done it.
    pub(super) async fn register(&self, client: &Client) -> Result<(), String> {
        let (name, question) = (self.name.to_string(), self.journal.next_question());
        loop {
            self.write(What::Registering { name: name.clone(), question });
            let registration = match in_time::<_>(self.pen(), "registering", client.register(&self.name)).await {
                Ok(registration) => registration,
                Err(Error::Refused(Refusal::AlreadyRegistered { registration: id })) => {
                    Registration { name: self.name.clone(), id, home: self.name.clone() }
                }
                Err(error) => {
                    again("registering", error).await?;
                    continue;
                }
            };
            self.write(What::Registered { name, question, registration: registration.id.0 });
            *self.registration.lock() = Some(registration);
            return Ok(());
        }
    }

    /// A reader has a request in its hands.
    pub(super) fn is_asked(&self, request: Delivery) {
        // Nobody takes it if the client is about to end.
        let _ = self.asked.send(request);
    }

    /// Whether that error only says that the registration has ended, which this client may have asked for.
    pub(super) fn expects(&self, error: &Error) -> bool {
        let ended = matches!(
            error,
            Error::RegistrationEnded { .. }
                | Error::StreamLost { .. }
                | Error::Refused(Refusal::NotRegistered | Refusal::RegistrationEnded)
        );
        ended && self.renews || self.streams_end && matches!(error, Error::StreamLost { .. })
    }

    /// After an error: waits a little and registers again if that may help; any other error is returned.
    pub(super) async fn recover(&self, client: &Client, what: &str, error: Error) -> Result<(), String> {
        if !self.expects(&error) {
            return again(what, error).await;
        }
        runtime::sleep(PAUSE).await;
        self.register(client).await
    }

    pub(super) fn write(&self, what: What) {
        self.journal.write(&self.process, what);
    }

    /// What [`in_time`] writes with.
    pub(super) fn pen(&self) -> (&Journal, &Process) {
        (&self.journal, &self.process)
    }
}

/// When there are fresh sends after the faults, each time behind the stage in which it heals. A run without a core passes that
/// one's service by.
pub(super) const SERVICES: [(Stage, Stage); 2] = [(Stage::Core, Stage::CoreService), (Stage::Heal, Stage::Calm)];

/// Tells when all programs of a client that send have nothing more to send in a stage.
#[derive(Debug)]
pub(super) struct Rest {
    programs: u64,
    rested: Mutex<BTreeMap<Stage, u64>>,
    process: Process,
    journal: Journal,
}

impl Rest {
    fn new(programs: u64, seat: &ClientSeat) -> Self {
        let (process, journal) = (seat.process.clone(), seat.journal.clone());
        Self { programs, rested: Mutex::default(), process, journal }
    }

    /// One more program sends nothing while it heals, and waits for the service behind that.
    pub(super) async fn until(&self, stages: &Stages, healing: Stage, service: Stage) {
        stages.reached(healing).await;
        self.at(healing);
        stages.reached(service).await;
    }

    /// One more program has nothing more to send in `stage`.
    pub(super) fn at(&self, stage: Stage) {
        let rested = {
            let mut all = self.rested.lock();
            let rested = all.entry(stage).or_default();
            *rested += 1;
            *rested
        };
        if rested == self.programs {
            self.journal.write(&self.process, What::Rested { stage });
        }
    }
}

/// Whether it happens this time: so many times of a hundred. Nothing is drawn for what never happens, so that a mix that
/// leaves it out draws as if it did not exist.
pub(super) fn chance(random: &mut Stream, share: u64) -> bool {
    share > 0 && random.random_range(0..100) < share
}

/// Waits so long, or until the faults are over.
pub(super) async fn sleep_in_faults(stages: &Stages, duration: Duration) {
    let sleep = runtime::sleep(duration);
    if let Either::Right(_) = select(std::pin::pin!(sleep), std::pin::pin!(stages.reached(Stage::Core))).await {}
}

/// Waits until then, or until the run ends. Says whether it does.
pub(super) async fn sleep_in_run(stages: &Stages, until: Instant) -> bool {
    let ended = std::pin::pin!(stages.reached(Stage::Stop));
    matches!(select(ended, Box::pin(runtime::sleep_until(until))).await, Either::Left(_))
}

/// Waits until a reader is to leave: at that moment if there is one, and else when the run ends.
pub(super) async fn until_leaving(stages: &Stages, leaves: Option<Instant>) {
    match leaves {
        Some(moment) => {
            sleep_in_run(stages, moment).await;
        }
        None => stages.reached(Stage::Stop).await,
    }
}

/// The same seat with random numbers of its own, so that parts that run at once do not move each other's draws.
pub(super) fn branch(seat: &mut ClientSeat) -> ClientSeat {
    ClientSeat {
        process: seat.process.clone(),
        host: seat.host.clone(),
        plan: seat.plan.clone(),
        journal: seat.journal.clone(),
        random: fork(&mut seat.random),
        stages: seat.stages.clone(),
    }
}

pub(super) fn fork(random: &mut Stream) -> Stream {
    rand::SeedableRng::from_rng(random)
}

/// A client that knows some of the servers and may prefer one.
pub(super) async fn connect(seat: &mut ClientSeat) -> Result<Client, String> {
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
        // What it knows may be servers that were all replaced meanwhile. It looks for them until whoever runs this client
        // tells it of others: when it gives up, and when the faults are over.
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
            Either::Left((started, _)) => started,
            Either::Right(_) => continue,
        };
        match started {
            Ok(client) => return Ok(client),
            Err(Error::Unreachable { .. }) => {
                settings.servers = all_servers(seat);
                runtime::sleep(PAUSE).await;
            }
            Err(Error::NoSuchHome { .. }) => settings.home = None,
            Err(error) => return Err(format!("connecting: {error}")),
        }
    }
}

/// Settings that are allowed and that hardly anybody has: what waits for room, for a receipt or for an answer does so all the time.
fn tune(settings: &mut ClientSettings, random: &mut Stream) {
    let mut millis = |range| Duration::from_millis(random.random_range(range));
    // With more patience than the plan allows anybody to need, whoever is forgotten shows.
    settings.timeout = millis(1_000..20_000);
    settings.silence = millis(300..1_000);
    settings.confirm_after = millis(0..1_000);
    settings.send_timeout = Some(millis(50..5_000)).filter(|timeout| timeout.as_millis() % 2 == 0);
    settings.stream_window = *[1, 2, 8, 64].choose(random).unwrap_or(&1);
    settings.pending_bytes = *[1, 1 << 10, 32 << 10, 1 << 20].choose(random).unwrap_or(&1);
}

/// Every server that there may ever be.
fn all_servers(seat: &ClientSeat) -> Vec<String> {
    seat.plan.server_hosts().iter().flat_map(|server| addresses(&seat.plan, server)).collect()
}

/// The longest that a client's settings let it wait for an answer.
const LONGEST: Duration = Duration::from_secs(20);

/// Waits for what the library says has an end, whatever goes wrong: if it has not, the run fails.
pub(super) async fn in_time<T>(
    (journal, process): (&Journal, &Process),
    what: &'static str,
    asked: impl Future<Output = T>,
) -> T {
    let question = journal.next_question();
    journal.write(process, What::Waiting { question, what });
    let answer = in_the_end::<T>(what, asked).await;
    journal.write(process, What::Waited { question });
    answer
}

async fn in_the_end<T>(what: &'static str, asked: impl Future<Output = T>) -> T {
    let mut asked = std::pin::pin!(asked);
    // A process that stood still finds all its times over at once: the library, too, has some more then.
    for patience in [LONGEST, LONGEST / 5, LONGEST / 5] {
        if let Ok(answer) = runtime::timeout(patience, asked.as_mut()).await {
            return answer;
        }
    }
    runtime::observe(|| restante_runtime::Event { kind: "overdue", who: None, detail: what.to_owned() });
    asked.await
}

/// Waits a little after an error that says to ask again; any other is returned.
pub(super) async fn again(what: &str, error: Error) -> Result<(), String> {
    match error {
        Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Unknown { .. } => {
            runtime::sleep(PAUSE).await;
            Ok(())
        }
        other => Err(format!("{what}: {other}")),
    }
}
