//! Runs generated histories on both the state machine and the model. Tests call [`check`], and the fuzzer [`Prefix`].
//!
//! A history is a list of seeds. Each becomes a log entry, a flush, a restart or a restore, drawn to suit the state at
//! that point, so any part of a history is one too.

mod bridges;
mod bulk;
mod commands;
mod connections;
mod draw;
mod incidents;
mod jobs;
mod operations;
mod prefix;
mod queries;
mod queue_rules;
mod reads;
mod relations;
mod releases;
mod replica;
mod routing;
mod suspension;

use std::fmt;

use bytes::{Bytes, BytesMut};
use restante_proto::limits::SESSION_EVICTION_MS;
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::messaging::sharing::Address;
use restante_proto::release::Release;
use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::Grants;
use restante_proto::storage::batch::{Batch, BatchHeader, encode_entry, encode_entry_with};
use restante_proto::wire::frame;
use restante_proto::wire::peer::InitialSettings;
use restante_proto::{FeatureLevel, IdBase, NamespaceId, Origin, ReplicaId, Scope, Stamp, Time, Timestamp};
use restante_state::WorkLimits;

use self::commands::KINDS;
use self::draw::{Dice, Draw, distort};
pub use self::prefix::Prefix;
use self::replica::Replica;
use crate::conformance::{check_counts, follow};
use crate::state::valid_name;
use crate::{Destination, Event, Message, Model, Place, Role, Step};

/// A command's payload, and on whose behalf it is applied.
type Submitted = (Actor, Bytes);

/// Runs a history, and returns what the model did. `mix` decides how often each kind of command is drawn, and gives
/// half of the histories a budget of 1 to 8 units of work.
///
/// # Panics
/// If the state machine differs from the model, loses state in a restart, panics on a corrupt checkpoint, or keeps data
/// after everything was deleted.
pub fn check(mix: u64, history: &[u64]) -> Vec<Step> {
    check_history(mix, history, Features::default())
}

/// Like [`check`], but most commands concern exchanges, declared queues and connections.
///
/// # Panics
/// As for [`check`].
pub fn check_routing(mix: u64, history: &[u64]) -> Vec<Step> {
    check_history(mix, history, Features { has_routing: true, has_bridges: false })
}

/// Like [`check`], but half of the commands concern bridges. Every third `mix` has routing too.
///
/// # Panics
/// As for [`check`].
pub fn check_bridges(mix: u64, history: &[u64]) -> Vec<Step> {
    check_history(mix, history, Features { has_routing: mix.is_multiple_of(3), has_bridges: true })
}

/// The parts of the product that only some histories use.
#[derive(Clone, Copy, Default)]
struct Features {
    has_routing: bool,
    has_bridges: bool,
}

fn check_history(mix: u64, history: &[u64], features: Features) -> Vec<Step> {
    let dice = Dice::new(mix);
    let mut run = Run::after(&dice, budget(mix), history, features);
    run.end(&dice);
    run.steps
}

fn budget(mix: u64) -> Option<u64> {
    let dice = Dice::new(!mix);
    dice.maybe(|| dice.pick(&[1, 1, 1, 1, 2, 2, 3, 8]))
}

struct Run {
    replica: Replica,
    model: Model,
    /// Earlier states, from which commands with stale ids are drawn.
    earlier: Vec<Model>,
    /// Earlier commands, which are repeated.
    submitted: Vec<Submitted>,
    actors: Vec<Actor>,
    /// Indexes into [`KINDS`], each as often as its weight.
    kinds: Vec<usize>,
    /// The same for [`routing::KINDS`]. It is empty in a history without routing.
    routing_kinds: Vec<usize>,
    /// The same for [`bridges::KINDS`].
    bridge_kinds: Vec<usize>,
    /// Whether most commands belong to flows.
    has_many_flows: bool,
    steps: Vec<Step>,
}

impl Run {
    fn new(dice: &Dice, budget: Option<u64>) -> Self {
        let id_base = IdBase(dice.below(1 << 48));
        let actors = draw::actors(dice);
        let weighted =
            KINDS.iter().enumerate().flat_map(|(kind, (weight, _))| vec![kind; weight * dice.pick(&[0, 1, 1, 3])]);
        let earlier = Default::default();
        let submitted = Default::default();
        let steps = Default::default();
        let limits = budget.map(WorkLimits::capped_at).unwrap_or_default();
        let fanout_limit = budget.filter(|_| id_base.0.is_multiple_of(2)).map(|rows| rows * rows);
        let replica = Replica::new(id_base, fanout_limit.map_or(limits, |units| limits.with_fanout(units)));
        let model = Model { work_limit: budget, fanout_limit, ..Model::new(id_base) };
        let kinds = weighted.chain([0]).collect();
        let mut run = Self {
            replica,
            model,
            earlier,
            submitted,
            actors,
            kinds,
            routing_kinds: Vec::new(),
            bridge_kinds: Vec::new(),
            has_many_flows: dice.one_in(4),
            steps,
        };
        let is_upgraded = dice.one_in(3);
        let first_release = if is_upgraded { Release::OLDEST_SERVED } else { Release::NEWEST };
        run.bootstrap(Some(InitialSettings { feature_level: first_release.feature_level(), ..Default::default() }));
        for actor in [0, 1].map(|id| Actor { namespace: NamespaceId(id), subject: None }) {
            let users = Draw { dice, model: &run.model, actor: &actor }.first_users();
            run.operate(dice, &actor, users);
        }
        for actor in [draw::logged_in(dice, &run.model, &run.actors[..1]), Actor::default()] {
            let opening = Draw { dice, model: &run.model, actor: &actor }.opening();
            run.operate(dice, &actor, opening);
        }
        if is_upgraded {
            run.upgrade_with_jobs(dice);
        }
        if dice.one_in(3) {
            // A storage quota that results and long errors reach, but that leaves room for other commands.
            let stored: u64 = run.model.namespaces.keys().map(|id| run.model.stored_bytes(*id)).sum();
            let quota = ClusterQuota::StorageBytes(Some(2 * stored + dice.pick(&[4000, 20_000])));
            run.operate(dice, &Actor::default(), vec![Operation::UpdateQuotas(vec![quota])]);
        }
        run
    }

    fn after(dice: &Dice, budget: Option<u64>, history: &[u64], features: Features) -> Self {
        let mut run = Self::new(dice, budget);
        if features.has_routing {
            run.start_routing(dice);
        }
        if features.has_bridges {
            run.start_bridges(dice);
        }
        for dice in history.iter().copied().map(Dice::new) {
            run.step(&dice);
            run.compare_reads(&dice);
        }
        run
    }

    fn end(&mut self, dice: &Dice) {
        self.use_corrupt_checkpoints(dice);
        self.delete_everything(dice);
    }

    fn start_routing(&mut self, dice: &Dice) {
        for (kind, (weight, _)) in routing::KINDS.iter().enumerate() {
            self.routing_kinds.extend(vec![kind; weight * dice.pick(&[1, 1, 3])]);
        }
        self.has_many_flows &= dice.one_in(2);
        let actor = draw::logged_in(dice, &self.model, &self.actors[..1]);
        let opening = Draw { dice, model: &self.model, actor: &actor }.routing_opening();
        self.operate(dice, &actor, opening);
    }

    fn start_bridges(&mut self, dice: &Dice) {
        for (kind, (weight, _)) in bridges::KINDS.iter().enumerate() {
            self.bridge_kinds.extend(vec![kind; weight * dice.pick(&[1, 1, 3])]);
        }
        self.has_many_flows &= dice.one_in(2);
        let actor = draw::logged_in(dice, &self.model, &self.actors[..1]);
        let opening = Draw { dice, model: &self.model, actor: &actor }.bridge_opening();
        self.operate(dice, &actor, opening);
    }

    /// Raises the feature level once an earlier release has stored, leased, acked and dead-lettered some jobs.
    fn upgrade_with_jobs(&mut self, dice: &Dice) {
        let actor = draw::logged_in(dice, &self.model, &self.actors[..1]);
        for _ in 0..40 {
            let draw = Draw { dice, model: &self.model, actor: &actor };
            reads::compare(&self.replica, &draw, false);
            let command = if dice.one_in(8) { draw.send_jobs() } else { draw.flow_command() };
            self.submit(command.map(|payload| (actor.clone(), payload)).as_slice());
        }
        self.raise_level();
    }

    fn raise_level(&mut self) {
        let level = FeatureLevel::SUPPORTED;
        let commands = [Command::DeclareFeatureLevel { supported: level }, Command::RaiseFeatureLevel { level }];
        let commands = commands.map(|command| (Actor::default(), frame::encode(&command)));
        self.apply(&encode_entry(self.model.now, &[next_batch(&self.model, 1, &commands)]));
    }

    /// A restored cluster has no `settings`: it keeps those of its backup.
    fn bootstrap(&mut self, settings: Option<InitialSettings>) {
        let members = [(1, valid_name("a"), "a:1".to_owned())];
        self.model.bootstrap(members.clone(), settings);
        self.replica.state.bootstrap(members.into_iter(), settings);
        // The bootstrap is not in the log, so a restart would lose it.
        self.replica.flush();
    }

    fn step(&mut self, dice: &Dice) {
        match dice.below(50) {
            0 if dice.one_in(4) => {
                let id_base = IdBase(dice.below(1 << 48));
                let applied = self.model.applied + 10;
                let revoked_at = dice.one_in(3).then_some(self.model.now.utc);
                let is_paused = dice.one_in(2);
                self.replica.restore(id_base, applied, revoked_at, is_paused);
                self.model.restore(id_base, applied);
                if is_paused {
                    self.model.pause();
                }
                revoked_at.into_iter().for_each(|at| self.model.revoke_credentials(at));
                self.bootstrap(None);
                self.raise_level();
            }
            1 => self.replica.restart(),
            2 => self.replica.start_flush(),
            3 => self.replica.finish_flush(dice.one_in(2), dice.one_in(2)),
            4 | 5 => self.replica.flush(),
            7 | 8 if self.model.paused_at.is_some() => self.operate(dice, &Actor::default(), vec![Operation::Resume]),
            6 => self.replica.failing_read = 1 + dice.below(4) as i64,
            _ => {
                let entry = self.draw_entry(dice);
                self.apply(&entry);
                // Unfinished work lasts only a few entries, so the steps above would rarely meet it.
                if !self.model.last_reports.stopped.is_empty() && dice.one_in(4) {
                    self.replica.flush();
                    self.replica.restart();
                }
            }
        }
    }

    fn compare_reads(&self, dice: &Dice) {
        let actor = draw::logged_in(dice, &self.model, &self.actors);
        let actor = if self.has_many_flows && dice.one_in(4) { draw::guest(actor.namespace) } else { actor };
        reads::compare(
            &self.replica,
            &Draw { dice, model: &self.model, actor: &actor },
            !self.routing_kinds.is_empty(),
        );
    }

    fn draw_stamp(&self, dice: &Dice) -> Stamp {
        let now = self.model.now;
        match dice.below(60) {
            0 => now.plus_ms(dice.pick(&[2000, 10_000, 30_000, 1_000_000, 3_000_000, SESSION_EVICTION_MS])),
            1 => Stamp { utc: Timestamp(now.utc.0.saturating_add_signed(dice.pick(&[-40, 40]))), ..now },
            2 => now.minus_ms(1),
            3..=6 => {
                now.plus_ms(self.model.next_timer().map_or(0, |due| due.0.saturating_sub(now.elapsed.0)).min(2000))
            }
            _ => now.plus_ms(dice.pick(&[0, 0, 1, 4, 10])),
        }
    }

    fn draw_entry(&mut self, dice: &Dice) -> Bytes {
        let stamp = self.draw_stamp(dice);
        let mut batches = Vec::new();
        let follows_outage = dice.one_in(if stamp.elapsed.0 > self.model.now.elapsed.0 + 100 { 3 } else { 12 });
        for _ in 0..dice.pick(&[1, 1, 2, 4]) {
            // A batch can refer to what the earlier ones of its entry create.
            let mut preview = self.model.clone();
            preview.apply(preview.applied + 1, &encode_entry_with(stamp, follows_outage, &batches));
            let commands = Vec::from_iter((0..dice.pick(&[1, 1, 2])).filter_map(|_| self.draw_command(dice, &preview)));
            let mut batch = next_batch(&preview, dice.pick(&[1, 2]), &commands);
            match (dice.below(100), &mut batch.header) {
                (0, header) => header.sequence -= 1,
                (1, header) => header.sequence += 1,
                (2, header) => {
                    header.origin.boot = dice.near(header.origin.boot);
                    header.sequence = 1;
                }
                (3, header) => header.formed_at = dice.maybe(|| Time(0)),
                (4, header) => header.commands = header.commands.saturating_sub(1),
                _ => {}
            }
            batches.push(batch);
            self.submitted.extend(commands);
        }
        encode_entry_with(stamp, follows_outage, &batches)
    }

    /// Most commands suit `model`. The others are retries, use stale or foreign ids, or have an extreme argument.
    fn draw_command(&self, dice: &Dice, model: &Model) -> Option<Submitted> {
        let actor = draw::logged_in(dice, model, &self.actors);
        let kind = || match self.routing_kinds.is_empty() || dice.one_in(3) {
            _ if !self.bridge_kinds.is_empty() && dice.one_in(2) => bridges::KINDS[dice.pick(&self.bridge_kinds)].1,
            true => KINDS[dice.pick(&self.kinds)].1,
            false => routing::KINDS[dice.pick(&self.routing_kinds)].1,
        };
        let draw = |model| (0..4).find_map(|_| kind()(&Draw { dice, model, actor: &actor }));
        let (by, payload) = match dice.below(30) {
            0 | 1 => dice.choose(self.submitted.iter().rev().take(dice.pick(&[3, 100])))?.clone(),
            2 => (actor.clone(), draw(dice.choose(&self.earlier)?)?),
            3 => (actor.clone(), distort(&draw(model)?, dice)),
            4..10 if model.work_limit.is_some() => (actor.clone(), Draw { dice, model, actor: &actor }.bulk_command()?),
            12..15 if self.has_many_flows => {
                let actor = draw::guest(actor.namespace);
                (actor.clone(), Draw { dice, model, actor: &actor }.flow_command()?)
            }
            15.. if self.has_many_flows => (actor.clone(), Draw { dice, model, actor: &actor }.flow_command()?),
            _ => (actor.clone(), draw(model)?),
        };
        // A leader admits no command that would halt the state machine. Long runs would only be slow.
        let is_admitted = match Command::decode(&payload).ok()?.0 {
            Command::RaiseFeatureLevel { level } => level <= FeatureLevel::SUPPORTED,
            command => command.id_count() < 100 && command.feature_level() <= model.feature_level,
        };
        is_admitted.then(|| (if dice.one_in(20) { draw::logged_in(dice, model, &self.actors) } else { by }, payload))
    }

    fn operate(&mut self, dice: &Dice, actor: &Actor, operations: Vec<Operation>) {
        let commands =
            operations.into_iter().map(|it| (actor.clone(), frame::encode(&it.command(dice.below(u64::MAX).into()))));
        self.submit(&Vec::from_iter(commands));
    }

    fn submit(&mut self, commands: &[Submitted]) {
        self.apply(&encode_entry(self.model.now, &[next_batch(&self.model, 1, commands)]));
    }

    fn apply(&mut self, entry: &Bytes) {
        self.earlier.push(self.model.clone());
        let index = self.model.applied + 1;
        let effects = self.replica.apply(index, entry);
        let steps = follow(&mut self.model, index, entry, &effects)
            .unwrap_or_else(|it| self.fail(&it, it.message.as_deref(), &it.steps));
        let next_timer_ms = self.replica.state.next_due().map(|due| due.0);
        check_counts(&self.model, self.replica.counts(), next_timer_ms)
            .unwrap_or_else(|it| self.fail(&it, None, &steps));
        self.steps.extend(steps);
    }

    /// Panics with the earlier events of the message concerned, and the steps of the last entry.
    fn fail(&self, reason: &dyn fmt::Display, message: Option<&Message>, last: &[Step]) -> ! {
        let concerns = |event: &&Event| event.message().zip(message).is_some_and(|(a, b)| a.id == b.id);
        let earlier = self.steps.iter().flat_map(|step| &step.events).filter(concerns);
        let mut lines = Vec::from_iter(earlier.map(|event| format!("earlier: {event}")));
        for step in last {
            lines.push(step.cause.to_string());
            lines.extend(step.events.iter().map(|event| format!("  {event}")));
        }
        panic!("{reason}\n{}", lines.join("\n"))
    }

    /// The model cannot follow a corrupt checkpoint, but whatever loads from one must not panic.
    fn use_corrupt_checkpoints(&mut self, dice: &Dice) {
        self.replica.flush();
        let intact = self.model.clone();
        let actor = Actor::default();
        for _ in 0..2 {
            let Some(mut state) = self.replica.load_corrupt(dice) else { continue };
            for index in (intact.applied + 1..).take(6) {
                let query = Draw { dice, model: &self.model, actor: &actor }.query();
                let entry = self.draw_entry(dice);
                let _ = state.answer(&Grants::unrestricted(actor.namespace), &query, Time(0), usize::MAX);
                let _ = state.apply_entry(index, &entry, &mut |_| {});
                self.model.apply(index, &entry);
            }
            let _ = state.take_changes();
            self.model = intact.clone();
        }
    }

    /// Applies empty entries until no work is left. This also bounds the work that the model cannot see.
    fn finish_work(&mut self) {
        let mut entries = 0..10_000;
        while self.replica.state.is_trimming() || !self.model.last_reports.stopped.is_empty() {
            entries.next().expect("unfinished work must end");
            self.apply(&encode_entry(self.model.now, &[]));
        }
    }

    /// Deletes all destinations and lets all timers fire. Only last values, which belong to none, may remain.
    fn delete_everything(&mut self, dice: &Dice) {
        if self.model.paused_at.is_some() {
            self.operate(dice, &Actor::default(), vec![Operation::Resume]);
        }
        self.finish_work();
        for Place { namespace, address, .. } in self.model.destinations.clone().values().map(Destination::place) {
            let operation = match address {
                Address::Inbox(name) => Operation::Deregister { name, registration: None },
                Address::Queue(queue) => Operation::DeleteQueue { queue },
                Address::Topic(topic) => Operation::DeleteTopic { topic },
                Address::Broadcast => continue,
            };
            self.operate(dice, &Actor { namespace, subject: None }, vec![operation]);
        }
        // A job whose dependency was deleted may have created a dead-letter queue.
        if self.model.destinations.values().any(|it| it.role == Role::Queue) {
            return self.delete_everything(dice);
        }
        self.apply(&encode_entry(self.model.now.plus_ms(1 << 40), &[]));
        self.finish_work();
        self.replica.flush();
        self.replica.restart();
        if self.model.kept().next().is_none() && self.model.scheduled.is_empty() && self.model.keys.is_empty() {
            self.replica.assert_no_message_state();
        }
    }
}

/// The batch that a replica would forward next.
fn next_batch(model: &Model, replica_id: ReplicaId, submitted: &[Submitted]) -> Batch {
    let mut frames = BytesMut::new();
    let mut commands = 0;
    for (actor, payload) in submitted {
        let (command, content) = Command::decode(payload).expect("the command was admitted");
        Command::ActAs(actor.clone()).put(&mut frames, &[]);
        command.put(&mut frames, &content);
        commands += command.id_count();
    }
    let (boot, last) = model.servers.batches.get(&replica_id).copied().unwrap_or((1, 0));
    let origin = Origin { replica_id, boot };
    let bytes = frames.len() as u32;
    let formed_at = Some(model.now.elapsed);
    let header = BatchHeader { scope: Scope::DEFAULT, origin, sequence: last + 1, bytes, commands, formed_at };
    Batch { header, frames: frames.freeze() }
}
