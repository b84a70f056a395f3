//! Tenants workload: users of several namespaces attempt whatever they like, while an administrator changes what they
//! may do. [`crate::checkers`] judges every outcome.
//!
//! All namespaces have the same names, and all users count their request ids and idempotency keys from 1. The workload
//! replaces all others of a run.

mod admin;
mod http;
mod intrusion;
mod native;

use std::time::Duration;

use futures::future::{join, select};
use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_proto::auth::{Credentials, DEFAULT_NAMESPACE, Secret};
use restante_proto::internal::ANONYMOUS;
use restante_proto::permission::Kind;
use restante_runtime as runtime;

use super::client::{IdleTracker, SERVICE_STAGES, fork_context};
use super::login::{self, Login};
use crate::env::context;
use crate::history::{AccessEvent, AccessOutcome, Attempt, Change, EVERYONE, Observation, Resource, VICTIM};
use crate::rng::SeededRng;
use crate::scenario::{ClientContext, Stage};

const NAMESPACES: [&str; 3] = [DEFAULT_NAMESPACE, "red", "blue"];
/// The users whose permissions change.
const USERS: [&str; 2] = ["ann", "bob"];
/// The administrator of each namespace but the default one.
const BOSS: &str = "boss";
const CLIENTS: [&str; 3] = ["ann", "bob", "desk"];
const QUEUES: [&str; 3] = ["jobs", "jobs.ann", "jobs.bob"];
const TOPICS: [&str; 3] = ["news.ann", "news.bob", "news.ann.x"];
const FILTERS: [&str; 6] = ["news.ann", "news.bob", "news.*", "news.>", "*.ann", ">"];
/// The queue and the topic that the victim uses. Others may use them too, but not manage them.
const VICTIM_QUEUE: &str = "work";
const VICTIM_TOPIC: &str = "log";
/// Number of tasks with which each client runs its episodes.
const CONCURRENCY: u64 = 2;
/// Episodes per task after the faults.
const SERVICE_EPISODES: u64 = 3;
const CALL_TIMEOUT: Duration = Duration::from_millis(1500);
/// The time within which a revocation must end a connection.
const REVOCATION_BOUND: Duration = Duration::from_secs(1);
/// How often a connection that stays open is checked.
const STAY_INTERVAL: Duration = Duration::from_millis(400);
const STAY_ROUNDS: u32 = 6;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn run(mut ctx: ClientContext) -> Result<(), String> {
    let (stages, idle) = (ctx.stages.clone(), IdleTracker::new(1, &ctx));
    let is_admin = ctx.plan.client_names().first() == Some(&ctx.process.client);
    let (mut admin_ctx, episodes) = (fork_context(&mut ctx), ctx.plan.mix.tenants.div_ceil(CONCURRENCY));
    let administer = async {
        if is_admin {
            admin::change_forever(&mut admin_ctx).await;
        }
    };
    let pause_ms = ctx.plan.duration.0 / episodes.max(1) / 2;
    // Clients must be silent while the cluster heals, so the running episodes are cancelled.
    let during_faults = join(administer, run_episodes(&mut ctx, episodes, pause_ms));
    select(Box::pin(during_faults), Box::pin(stages.reached(Stage::Core))).await;
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&stages, healing, service).await;
        if service == Stage::Service {
            let episodes = Box::pin(run_episodes(&mut ctx, SERVICE_EPISODES, 0));
            if is_admin {
                select(episodes, Box::pin(admin::change_forever(&mut admin_ctx))).await;
                admin::clean_up(&admin_ctx).await?;
                // The logins of the deleted namespaces have ended.
                for namespace in NAMESPACES {
                    native::Session::open(&Tenant::draw(&mut ctx, namespace, VICTIM), None).await;
                }
            } else {
                episodes.await;
            }
        }
        idle.mark_idle(service);
    }
    stages.reached(Stage::Stop).await;
    Ok(())
}

async fn run_episodes(ctx: &mut ClientContext, episodes: u64, pause_ms: u64) {
    while !admin::is_set_up(ctx) {
        runtime::sleep(POLL_INTERVAL).await;
    }
    let task = |mut ctx: ClientContext| async move {
        let mut producers = native::Producers::new();
        for _ in 0..episodes {
            runtime::sleep(Duration::from_millis(ctx.rng.random_range(0..=pause_ms))).await;
            let namespace = pick(&mut ctx.rng, &NAMESPACES);
            let is_boss = namespace != DEFAULT_NAMESPACE && ctx.rng.random_bool(0.15);
            let user = if is_boss { BOSS } else { pick(&mut ctx.rng, &USERS) };
            let mut tenant = Tenant::draw(&mut ctx, namespace, user);
            match ctx.rng.random_range(0..20) {
                0..7 => native::attempt_some(&mut tenant, &mut producers).await,
                7..12 => http::attempt_some(&mut tenant).await,
                12..14 => native::stay(&mut tenant).await,
                14 => http::stay(&mut tenant).await,
                _ => intrusion::run(&mut tenant).await,
            };
        }
    };
    futures::future::join_all((0..CONCURRENCY).map(|_| task(fork_context(ctx)))).await;
}

fn pick<T: Copy>(rng: &mut SeededRng, of: &[T]) -> T {
    *of.choose(rng).expect("the workload's lists are not empty")
}

fn write(ctx: &ClientContext, event: AccessEvent) {
    ctx.journal.write(&ctx.process, Observation::Access(event));
}

/// The administrator's changes so far, in order.
fn changes(ctx: &ClientContext) -> Vec<(&'static str, Change)> {
    ctx.journal.read_from(0, |entries| {
        Vec::from_iter(entries.iter().filter_map(|entry| match &entry.observation {
            Observation::Access(AccessEvent::Changing { namespace, change }) => Some((*namespace, change.clone())),
            _ => None,
        }))
    })
}

/// The true time since the start of the run.
fn elapsed() -> Duration {
    context::expect(|run| run.elapsed())
}

/// The highest log index that one of `servers` has applied. Only the checker depends on it.
fn applied_by(servers: &[String]) -> u64 {
    let observed = context::expect(|run| run.observed());
    servers.iter().filter_map(|server| Some(observed.get(server)?.applied?.index)).max().unwrap_or_default()
}

/// The token or the password that the change with this number makes.
fn secret(number: u64) -> Secret {
    login::token(&format!("credential {number}"))
}

/// A user with one of its credentials, at one server.
struct Tenant {
    ctx: ClientContext,
    namespace: &'static str,
    user: &'static str,
    credential: u64,
    login: Login,
    server: String,
    /// What the server had applied at various times, starting before the first connection.
    progress: Vec<(Duration, u64)>,
}

impl Tenant {
    /// Picks a server, and usually the user's newest credential.
    fn draw(ctx: &mut ClientContext, namespace: &'static str, user: &'static str) -> Self {
        let mut ctx = fork_context(ctx);
        let is_own =
            |(_, (of, change)): &(u64, (&str, Change))| *of == namespace && change.credential_of() == Some(user);
        let mut own: Vec<_> = (1..).zip(changes(&ctx)).filter(is_own).collect();
        let at = if ctx.rng.random_bool(0.75) { own.len() - 1 } else { ctx.rng.random_range(0..own.len()) };
        let (credential, (_, change)) = own.swap_remove(at);
        let credentials = match change {
            Change::SetPassword(_) => {
                Credentials::Password { user: format!("{namespace}/{user}"), password: secret(credential) }
            }
            _ => Credentials::Token(secret(credential)),
        };
        let login = Login { credentials: Some(credentials), namespace: None };
        let mut tenant = Self { ctx, namespace, user, credential, login, server: String::new(), progress: Vec::new() };
        tenant.change_server();
        tenant
    }

    /// Picks the server for the next connection.
    fn change_server(&mut self) {
        let server = self.ctx.plan.server_hosts().choose(&mut self.ctx.rng).cloned();
        self.use_server(server.unwrap_or_default());
    }

    fn use_server(&mut self, server: String) {
        (self.server, self.progress) = (server, Vec::new());
        self.note_progress();
    }

    fn note_progress(&mut self) {
        self.progress.push((elapsed(), applied_by(std::slice::from_ref(&self.server))));
    }

    /// The next number in the user's own sequence of request ids and idempotency keys.
    fn next_number(&self) -> u64 {
        self.ctx.journal.next_request_id(&format!("{}/{}", self.namespace, self.user))
    }

    /// Records the start of a call, and returns its id.
    fn begin(&self, attempt: Attempt) -> u64 {
        self.begin_after(attempt, applied_by(std::slice::from_ref(&self.server)))
    }

    /// Like [`Self::begin`], for a call that shows that the connection was still served at the time `at`.
    fn begin_stay(&self, resource: Option<Resource>, at: Duration) -> u64 {
        let settled = self.progress.iter().rfind(|(noted, _)| *noted + REVOCATION_BOUND <= at);
        self.begin_after(Attempt::Stay(resource), settled.unwrap_or(&self.progress[0]).1)
    }

    fn begin_after(&self, attempt: Attempt, applied: u64) -> u64 {
        let (call, credential, opened) = (self.ctx.journal.next_request(), self.credential, self.progress[0].1);
        write(&self.ctx, AccessEvent::Calling { call, credential, attempt, opened, applied });
        call
    }

    /// Records the outcome of a call, if it is definite.
    fn end(&self, call: u64, outcome: Option<AccessOutcome>) {
        outcome.into_iter().for_each(|verdict| write(&self.ctx, AccessEvent::Returned { call, verdict }));
    }

    /// Records that `call` was shown a message. Returns when it was sent.
    fn show(&self, call: u64, payload: &str, from: &str) -> Duration {
        let (message, sent_ms) = payload.split_once('@').unwrap_or_default();
        write(&self.ctx, AccessEvent::Shown { call, message: message.parse().unwrap_or(0), from: from.to_owned() });
        Duration::from_millis(sent_ms.parse().unwrap_or(0))
    }

    fn list(&self, call: u64, kind: Kind, name: &str) {
        write(&self.ctx, AccessEvent::Listed { call, resource: Resource(kind, name.to_owned()) });
    }

    fn draw_kind(&mut self) -> Kind {
        pick(&mut self.ctx.rng, &[Kind::Client, Kind::Queue, Kind::Topic])
    }

    /// Draws a resource that tenants may be allowed to manage, often one with the user's name.
    fn draw_resource(&mut self, kind: Kind) -> Resource {
        let names = match kind {
            Kind::Client => CLIENTS,
            Kind::Queue => QUEUES,
            Kind::Topic => TOPICS,
        };
        let own = names.into_iter().find(|name| name.ends_with(self.user)).filter(|_| self.ctx.rng.random_bool(0.3));
        Resource(kind, own.unwrap_or_else(|| pick(&mut self.ctx.rng, &names)).to_owned())
    }

    /// Draws a resource to read, which may also be the victim's queue or a dead-letter queue.
    fn draw_source(&mut self, kind: Kind) -> Resource {
        let Resource(_, name) = self.draw_resource(kind);
        match (kind, self.ctx.rng.random_range(0..6)) {
            (Kind::Queue, 0) => Resource(kind, VICTIM_QUEUE.to_owned()),
            (Kind::Queue, 1) => Resource(kind, format!("{name}.dlq")),
            _ => Resource(kind, name),
        }
    }

    /// Draws an attempt that takes a single request.
    fn draw_attempt(&mut self) -> Attempt {
        let kind = self.draw_kind();
        let (resource, queue) = (self.draw_resource(kind), self.draw_resource(Kind::Queue));
        let (source, other_queue) = (self.draw_source(kind), self.draw_resource(Kind::Queue));
        let (client, rng) = (self.draw_resource(Kind::Client), &mut self.ctx.rng);
        match rng.random_range(0..40) {
            0..14 => Attempt::Send {
                from: if rng.random_bool(0.6) { ANONYMOUS.to_owned() } else { client.1 },
                to: if rng.random_bool(0.05) { Resource(Kind::Client, EVERYONE.to_owned()) } else { resource },
                reply_to: rng.random_bool(0.2).then(|| pick(rng, &CLIENTS)),
            },
            14..22 => Attempt::Read(source),
            22..24 => Attempt::Describe(resource),
            24..27 => Attempt::List(kind),
            27..30 => Attempt::Create(resource),
            30 => Attempt::Delete(resource),
            31..35 => Attempt::Subscribe(if rng.random() { client } else { queue }, pick(rng, &FILTERS)),
            35..38 if queue == other_queue => Attempt::Describe(queue),
            35 | 36 => Attempt::DeadLetterTo(queue, other_queue),
            37 => Attempt::Redrive(queue, other_queue),
            38 => Attempt::Status,
            _ => Attempt::Administer,
        }
    }
}

/// The payload of the message that `call` sends.
fn payload(call: u64) -> String {
    format!("{call}@{}", elapsed().as_millis())
}
