//! Runs a history on a cluster and on the model, and compares them after every entry.
//!
//! The model predicts every reply, message, counter and receipt. Only the choice among a queue's consumers is left to
//! the state machine: the model checks that each lease was allowed, and that none was withheld.

use std::collections::BTreeSet;

use bytes::Bytes;
use restante_proto::client::OutcomeRun;
use restante_proto::command::Command;
use restante_proto::history::Subject;
use restante_proto::internal::ANONYMOUS;
use restante_proto::operation::Operation;
use restante_proto::query::{Answer, MessageState, Query, Stats};
use restante_proto::queue::Tags;
use restante_proto::retention::Start;
use restante_proto::sharing::{Address, DeliveryOutcome};
use restante_proto::{Id, IdBase, Name, NamespaceId, Offset, Quotas, Tag, Timestamp, samples};
use restante_state::{Effect, Response};

use super::cluster::{Cluster, Effects, Messages};
use super::commands::Reply;
use super::consumers::Attachment;
use super::history::{CLIENTS, Clients, Dice, KINDS, Kind, TOPICS};
use super::model::{Log, Model};

/// The size of the pages in which listings are read.
const PAGE: u32 = 7;

pub struct Run {
    pub cluster: Cluster,
    pub model: Model,
    pub clients: Clients,
    /// The commands of the next entry, which the model has already applied, and its replies.
    commands: Vec<(Command<'static>, Bytes)>,
    replies: Vec<Reply>,
    /// The delivery receipts since the last comparison.
    receipts: Vec<(u64, DeliveryOutcome)>,
}

/// Runs the history that `steps` encode. `mix` scales the weight of each kind of command, possibly to 0.
///
/// # Panics
/// If the cluster and the model disagree, or anything is left after everything was deleted.
pub fn check(mix: u128, steps: &[u128]) {
    Run::of(mix, steps).delete_everything();
}

impl Run {
    /// The state after a history. See [`check`].
    pub fn of(mix: u128, steps: &[u128]) -> Self {
        let mut mix = Dice(mix);
        let weighted = KINDS.map(|(kind, weight)| vec![kind; (weight * mix.pick(&[1, 1, 0, 3])) as usize]);
        let kinds = [weighted.concat(), vec![Kind::Send]].concat();
        let (commands_per_entry, flushes) = (mix.pick(&[1, 2, 6]), mix.pick(&[1, 4]));
        let mut run = Self::new();
        for step in steps {
            let mut dice = Dice(*step);
            let is_command = !dice.one_in(4);
            if is_command
                && let Some((command, content)) =
                    run.clients.command(dice.pick(&kinds), &mut Dice(dice.0 / 8), &run.model)
            {
                run.push(command, content);
            }
            if !is_command || dice.one_in(commands_per_entry) {
                run.apply();
            }
            if !is_command {
                run.interrupt(&mut dice, flushes);
            }
        }
        run.apply();
        run
    }

    fn new() -> Self {
        let base = IdBase(0x1234_5678_9abc);
        let (mut cluster, mut clients) = (Cluster::new(base), Clients::default());
        let quotas = samples::set_quotas(0, Quotas { producer_idle_ms: u64::MAX, ..Quotas::default() });
        cluster.apply(&[quotas, samples::open_producer(1, ANONYMOUS)].map(|it| (it, Bytes::new())));
        clients.producer = Id::at(1, 1);
        let (opening, model) = (clients.opening(), Model { base, ..Model::default() });
        let mut run = Self { cluster, model, clients, commands: Vec::new(), replies: Vec::new(), receipts: Vec::new() };
        opening.into_iter().for_each(|command| run.push(command, Bytes::new()));
        run.apply();
        run
    }

    fn push(&mut self, command: Command<'static>, content: Bytes) {
        let ordinal: u32 = self.commands.iter().map(|(command, _)| command.id_count()).sum();
        let id = Id::at(self.cluster.state.applied() + 1, ordinal as u16);
        self.replies.extend(self.model.command(id, &command, content.clone()));
        self.commands.push((command, content));
    }

    /// Applies the pending commands, and then the timers that they have made due.
    fn apply(&mut self) {
        if !self.commands.is_empty() {
            let commands = std::mem::take(&mut self.commands);
            let effects = self.cluster.apply(&commands);
            assert_eq!(replies(&effects), std::mem::take(&mut self.replies), "{commands:?}");
            self.follow(&effects);
            self.advance(0);
        }
    }

    fn advance(&mut self, millis: u64) {
        let effects = self.cluster.advance(millis);
        self.model.time += millis;
        self.model.start_entry();
        self.follow(&effects);
        self.compare();
    }

    fn interrupt(&mut self, dice: &mut Dice, flushes: u64) {
        match dice.below(6 + 2 * flushes) {
            0..=3 => self.advance(dice.pick(&[1, 4, 10, 10, 25, 60])),
            4 if dice.one_in(4) => self.advance(dice.pick(&[2000, 10_000, 4_000_000])),
            4 => self.advance(self.model.next_due().map_or(0, |due| due - self.model.time).min(1000)),
            5 if dice.one_in(8) => {
                let base = IdBase(dice.below(1 << 48));
                self.cluster.restore(base);
                self.model.restore(base);
                self.advance(0);
            }
            5 => self.cluster.restart(),
            _ => match dice.below(4) {
                0 => self.cluster.start_flush(),
                1 => self.cluster.finish_flush(dice.one_in(2), dice.one_in(2)),
                _ => self.cluster.flush(),
            },
        }
    }

    /// Finishes an entry in the model, and checks the entry's leases.
    fn follow(&mut self, effects: &Effects) {
        let (model, mut expired) = (&mut self.model, BTreeSet::new());
        model.finish_entry();
        // The leases of the entry's commands come first, and the model has predicted those.
        let dispatched = effects.iter().rposition(|effect| matches!(effect, Effect::Responded { .. })).unwrap_or(0);
        for (position, effect) in effects.iter().enumerate() {
            match *effect {
                Effect::Leased { consumer, tags, offset, .. } if position >= dispatched => {
                    let index = model.consumer_index(consumer);
                    for lease in (tags.first.0..=tags.last.0).zip(offset.0..) {
                        assert!(model.consumers[index].has_credit(), "{effect:?}");
                        assert_eq!(lease, model.grant(index), "the tag and offset of the next lease");
                    }
                }
                Effect::LeasesExpired { consumer, tags } => {
                    expired.extend((tags.first.0..=tags.last.0).map(|tag| (consumer, tag)))
                }
                Effect::DeliveryReceipt { sequence, outcome, .. } => self.receipts.push((sequence.0, outcome)),
                _ => {}
            }
        }
        assert_eq!(expired, std::mem::take(&mut model.expired_leases));
        for consumer in model.consumers.iter().filter(|consumer| consumer.has_credit()) {
            assert_eq!(model.logs[&consumer.queue].next_to_lease(), None, "{consumer:?} is left waiting");
        }
    }

    fn compare(&mut self) {
        self.receipts.sort_by_key(|(sequence, _)| *sequence);
        assert_eq!(std::mem::take(&mut self.receipts), self.model.take_receipts(), "each receipt is issued once");
        let (state, model) = (&self.cluster.state, &self.model);
        self.cluster.assert_agreement();
        assert!(!state.is_timer_due(state.stamp()), "a timer is still due");
        assert!(
            model.next_due().is_none_or(|due| state.next_due().is_some_and(|next| next.0 <= due)),
            "a timer is missing"
        );
        let mut held = 0;
        for (address, log) in &model.logs {
            let (stats, messages) = match address {
                Address::Queue(queue) => self.compare_queue(queue, log),
                Address::Topic(topic) => self.compare_topic(topic, log),
                Address::Inbox(client) => match self.ask(Query::Inbox(client.clone())).0 {
                    Answer::Inbox(info) => (info.stats, self.cluster.inbox(client)),
                    other => panic!("{other:?}"),
                },
                Address::Broadcast => unreachable!("it has no log"),
            };
            self.compare_log(address, log, stats, messages);
            held += if let Address::Topic(_) = address { 0 } else { stats.held() };
        }
        let Answer::Totals { counters, idempotency_keys, .. } = self.ask(Query::Totals).0 else {
            panic!("not the totals")
        };
        assert_eq!((counters, idempotency_keys), (model.totals, model.keys.len() as u64));
        assert_eq!(counters.received, counters.ended() + held);
        assert_eq!(state.open_sample(NamespaceId::DEFAULT, &Subject::Cluster).map(|(_, it)| it.backlog), Ok(held));
        let queues = model.logs.keys().filter(|address| matches!(address, Address::Queue(_))).count();
        assert_eq!(state.totals().queues, queues as u64);
        self.compare_consumers();
        self.compare_schedule();
    }

    fn ask(&self, query: Query) -> (Answer, Messages) {
        self.cluster.query(&query).unwrap_or_else(|code| panic!("{query:?}: {code}"))
    }

    fn compare_log(&self, address: &Address, log: &Log, stats: Stats, messages: Messages) {
        let seen = messages.into_iter().map(|(delivery, content)| {
            let history = *delivery.history.unwrap_or_default();
            assert!(delivery.redelivered || history.deliveries == 0);
            (delivery.offset.0, delivery.message, content, delivery.priority, history)
        });
        let expected = log
            .messages
            .iter()
            .map(|(offset, it)| (*offset, it.id, it.content.clone(), it.priority, it.history.clone()));
        assert_eq!(Vec::from_iter(seen), Vec::from_iter(expected), "{address}");
        assert_eq!(stats.counters, log.counters, "{address}");
        assert_eq!(stats.counters.received, stats.counters.ended() + stats.held(), "{address}: {stats:?}");
        assert_eq!(stats.bytes, log.messages.values().map(|message| message.content.len() as u64).sum::<u64>());
        if !matches!(address, Address::Topic(_)) {
            let delayed = self.model.delayed.iter().filter(|delayed| delayed.to == *address && !delayed.is_retry());
            assert_eq!(stats.delayed, delayed.count() as u64, "{address}");
        }
        if !matches!(address, Address::Inbox(_)) {
            assert_eq!(
                stats.oldest_age_ms,
                log.messages.values().next().map(|it| self.model.time - it.entered),
                "{address}"
            );
        }
    }

    fn compare_queue(&self, queue: &Name, log: &Log) -> (Stats, Messages) {
        let (mut states, mut messages) = (Vec::new(), Messages::new());
        loop {
            let after = messages.last().map_or(Offset(0), |(delivery, _)| delivery.offset);
            let (answer, page) = self.ask(Query::Peek { queue: queue.clone(), after, limit: PAGE });
            let Answer::Peek { states: more, .. } = answer else { panic!("{answer:?}") };
            states.extend(more.items);
            messages.extend(page);
            if !more.more {
                break;
            }
        }
        assert_eq!(states, Vec::from_iter(log.messages.keys().map(|offset| log.state(*offset))), "{queue}");
        let Answer::Queue(info) = self.ask(Query::Queue(queue.clone())).0 else { panic!("not a queue") };
        let count = |state| states.iter().filter(|other| **other == state).count() as u64;
        let Stats { ready, in_flight, blocked, .. } = info.stats;
        assert_eq!(
            [ready, in_flight, blocked],
            [MessageState::Ready, MessageState::InFlight, MessageState::Blocked].map(count)
        );
        assert_eq!(info.settings, log.settings);
        assert_eq!(
            self.cluster.state.leasable_in(NamespaceId::DEFAULT, queue),
            Some(if log.settings.paused { 0 } else { ready })
        );
        (info.stats, messages)
    }

    fn compare_topic(&self, topic: &Name, log: &Log) -> (Stats, Messages) {
        let (mut start, mut after, mut messages) = (Start::Offset(Offset(1)), 0, Messages::new());
        loop {
            let (answer, page) = self.ask(Query::Read { topic: topic.clone(), start, cursor: None, limit: PAGE });
            let Answer::Read { next, missed, end } = answer else { panic!("{answer:?}") };
            assert_eq!((missed, end.0), (log.trimmed.saturating_sub(after), log.end), "{topic}");
            messages.extend(page);
            (start, after) = (Start::Bookmark(next), next.after.0);
            if next.after == end {
                break;
            }
        }
        let Answer::Cursors(cursors) = self.ask(Query::Cursors { topic: topic.clone(), after: None, limit: PAGE }).0
        else {
            panic!("not cursors")
        };
        let seen = cursors.items.iter().map(|it| (&it.name, it.bookmark.after.0, it.stats.consumers == 1));
        assert_eq!(
            Vec::from_iter(seen),
            Vec::from_iter(log.cursors.iter().map(|(name, it)| (name, it.position, it.opened_by.is_some())))
        );
        for cursor in &cursors.items {
            assert!(
                cursor.stats.ready >= log.messages.range(cursor.bookmark.after.0 + 1..).count() as u64,
                "{cursor:?}"
            );
        }
        let Answer::Topic(details) = self.ask(Query::Topic(topic.clone())).0 else { panic!("not a topic") };
        (details.log.expect("the topic is retained").stats, messages)
    }

    fn compare_consumers(&self) {
        let (state, model) = (&self.cluster.state, &self.model);
        let live = Vec::from_iter(model.consumers.iter().filter(|consumer| !consumer.has_ended()));
        assert_eq!(state.totals().queue_consumers, live.len() as u64);
        for consumer in live {
            let id = model.base.apply(consumer.id);
            let leased = self.cluster.leased(id).into_iter().map(|(tag, delivery)| (tag, delivery.offset.0));
            let running = consumer.running().into_iter().map(|(tag, lease)| (tag, lease.offset));
            assert_eq!(Vec::from_iter(leased), Vec::from_iter(running), "{consumer:?}");
            let view = state.queue_consumer(id).expect("a live consumer");
            assert_eq!(view.connection.is_some(), consumer.attachment == Attachment::Connected);
        }
    }

    fn compare_schedule(&self) {
        let (mut seen, mut after) = (BTreeSet::new(), None);
        loop {
            let (answer, messages) = self.ask(Query::Scheduled { to: None, after, limit: 3 });
            let Answer::Scheduled { items, next } = answer else { panic!("{answer:?}") };
            assert_eq!(items.len(), messages.len());
            for (item, (_, content)) in items.into_iter().zip(messages) {
                assert!(seen.insert((item.to, item.id, item.due, content)), "a message is listed twice");
            }
            after = next;
            if next.is_none() {
                break;
            }
        }
        let expected = self.model.delayed.iter().map(|delayed| {
            (
                delayed.to.clone(),
                self.model.base.apply(delayed.message.id),
                Timestamp(delayed.due),
                delayed.message.content.clone(),
            )
        });
        assert_eq!(seen, BTreeSet::from_iter(expected));
    }

    fn delete_everything(&mut self) {
        let mut commands = vec![self.clients.operate(Operation::CancelScheduled { to: Address::Broadcast, id: None })];
        commands.extend(TOPICS.map(|topic| samples::delete_topic(self.clients.request_id(), topic)));
        commands.extend(CLIENTS.map(|name| samples::deregister(self.clients.request_id(), name, None)));
        for address in self.model.logs.keys() {
            if let Address::Queue(queue) = address {
                commands.push(self.clients.operate(Operation::DeleteQueue { queue: queue.clone() }));
            }
        }
        commands.into_iter().for_each(|command| self.push(command, Bytes::new()));
        self.apply();
        assert!(self.model.logs.is_empty() && self.model.tracked.is_empty());
        self.cluster.assert_no_message_state();
    }
}

/// The replies among `effects`, in the form in which the model gives them.
fn replies(effects: &Effects) -> Vec<Reply> {
    let mut replies = Vec::new();
    for effect in effects.iter().cloned() {
        match effect {
            Effect::Sent { count, result, duplicate, .. } => {
                let outcomes = OutcomeRun { first: result.expect("the sequence is the next one"), count };
                replies.extend(outcomes.iter().map(|outcome| Reply::Sent { outcome, duplicate }));
            }
            Effect::Responded { response: Response::Settled { lease_ms, statuses }, .. } => {
                let each =
                    |(tags, status): (Tags, _)| (tags.first.0..=tags.last.0).map(move |tag| (Tag(tag).into(), status));
                let statuses = statuses.into_iter().flat_map(each).collect();
                replies.push(Reply::Response(Response::Settled { lease_ms, statuses }));
            }
            Effect::Responded { response, .. } => replies.push(Reply::Response(response)),
            _ => {}
        }
    }
    replies
}
