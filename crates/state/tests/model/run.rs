//! Runs a history on both the state machine and the model. All effects and queries must agree after every step, across
//! flushes, failed flushes, read errors and restarts.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::{Bytes, BytesMut};
use restante_proto::batch::{Batch, BatchHeader, encode_entry};
use restante_proto::client::{Delivery, PresenceChange, PresenceEvent};
use restante_proto::command::Command;
use restante_proto::internal::{is_internal_request_id, is_reply_name};
use restante_proto::operation::Outcome;
use restante_proto::permission::Grants;
use restante_proto::{Id, Name, NamespaceId, Offset, Origin, Sequence, Stamp, Time, Timestamp, frame};
use restante_state::{
    ApplyError, BatchOutcome, Change, ConsumerKind, Content, Effect, MemoryStore, PendingRun, RecordStore,
    RecordVisitor, Response, StateMachine, content_key,
};

use super::model::{Client, Effects, Model, expand_runs};
use super::operation::{self, NAMES, Operation, SeenIds, Step, resolve};

/// A checkpoint whose reads can be made to fail.
#[derive(Debug, Default)]
struct Disk {
    records: MemoryStore,
    /// The read that brings this to 0 fails.
    countdown: AtomicI64,
}

impl Disk {
    fn read(&self) -> io::Result<&MemoryStore> {
        let fails = self.countdown.fetch_sub(1, Ordering::Relaxed) == 1;
        if fails { Err(io::Error::other("injected read error")) } else { Ok(&self.records) }
    }
}

impl RecordStore for Disk {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.read()?.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: RecordVisitor<'_>) -> io::Result<()> {
        self.read()?.scan(from, to, visit)
    }
}

/// The state machine and the model, with the log, the checkpoint and any flush in progress.
#[derive(Default)]
struct Run {
    state: StateMachine,
    model: Model,
    seen_ids: SeenIds,
    log: Vec<(u64, Bytes)>,
    disk: Arc<Disk>,
    /// The countdown of `disk` for the next entry.
    failing_read: i64,
    flushing: Option<Vec<Change>>,
    /// Each client's server and online status, reconstructed from presence events.
    present: BTreeMap<Id, (Name, bool)>,
}

impl Run {
    fn step(&mut self, step: &Step) {
        match step {
            Step::Entry { elapsed_ms, utc_step_ms, batches } => self.entry(*elapsed_ms, *utc_step_ms, batches),
            Step::Take => self.flushing = Some(self.state.take_changes().expect("a usable state")),
            Step::Finish { durable, effective } => {
                let Some(changes) = self.flushing.take() else { return };
                if *effective {
                    self.store(&changes);
                }
                if *durable { self.state.changes_durable() } else { self.state.changes_lost() }
            }
            Step::FailReads { after } => self.failing_read = i64::from(*after) + 1,
            Step::Restart => {
                let before = (self.state.digest(), self.state.next_due());
                self.restart();
                assert_eq!((self.state.digest(), self.state.next_due()), before, "after a restart");
            }
        }
        self.compare();
    }

    fn restart(&mut self) {
        self.flushing = None;
        self.state = StateMachine::load(self.disk.clone()).expect("a checkpoint of our own");
        let applied = self.state.applied();
        for (index, entry) in self.log.iter().filter(|(index, _)| *index > applied) {
            self.state.apply_entry(*index, entry, &mut |_| {}).expect("an entry of our own");
        }
    }

    fn store(&mut self, changes: &[Change]) {
        assert!(changes.is_sorted_by(|a, b| a.key() < b.key()), "sorted, and no key twice");
        self.disk.records.apply(changes);
        let verified = StateMachine::verify(self.disk.records.records().into_iter()).expect("a consistent checkpoint");
        if verified.applied() == self.state.applied() {
            assert_eq!(verified.digest(), self.state.digest());
        }
    }

    /// Applies an entry and returns its effects. After a read error, restarts and applies it again.
    fn apply(&mut self, index: u64, entry: &Bytes) -> Effects {
        let mut seen = Effects::new();
        self.disk.countdown.store(std::mem::take(&mut self.failing_read), Ordering::Relaxed);
        let applied = self.state.apply_entry(index, entry, &mut |effect| seen.push(owned(&effect)));
        self.disk.countdown.store(0, Ordering::Relaxed);
        let Err(error) = applied else { return seen };
        assert!(matches!(&error, ApplyError::Read(error) if error.kind() == io::ErrorKind::Other), "{error}");
        assert!(self.state.has_failed() && self.state.take_changes().is_err());
        self.restart();
        let again = self.apply(index, entry);
        assert!(again.starts_with(&seen), "the effects before a read error are valid");
        again
    }

    fn entry(&mut self, later: u64, utc_step_ms: i64, batches: &[operation::Batch]) {
        let index = self.state.applied() + 1;
        let time = self.model.time + later;
        self.model.time = time;
        self.model.utc = (self.model.utc + later).saturating_add_signed(utc_step_ms);
        let stamp = Stamp { elapsed: Time(time), utc: Timestamp(self.model.utc), utc_error_ms: 0 };
        let mut expected = Effects::new();
        self.model.deliver_due(&mut expected);
        self.model.expire(&mut expected);
        let mut encoded = Vec::new();
        let mut place = 0u16;
        for batch in batches {
            let operation::Batch { replica_id, boot_ahead, sequence_ahead, operations } = batch;
            let (boot, last) = self.model.boots.get(replica_id).copied().unwrap_or((3, 0));
            let boot = boot.saturating_add_signed(*boot_ahead);
            let last = if *boot_ahead > 0 { 0 } else { last };
            let sequence = (last + 1).saturating_add_signed(*sequence_ahead);
            let origin = Origin { replica_id: *replica_id, boot };
            // Some batches are abandoned.
            let formed_at = (later % 16 != 7).then_some(Time(time - later));
            let verdict = self.model.batch(origin, sequence, formed_at);
            expected.push(Effect::Batch { origin, sequence, outcome: verdict });
            let mut frames = BytesMut::new();
            let first = place;
            for operation in operations {
                let (ids, effects) = self.operation(operation, &mut frames, verdict, origin, Id::at(index, place));
                place += ids;
                expected.extend(effects);
            }
            let (bytes, commands) = (frames.len() as u32, u32::from(place - first));
            encoded.push(Batch {
                header: BatchHeader { scope: Default::default(), origin, sequence, bytes, commands, formed_at },
                frames: frames.freeze(),
            });
        }
        let entry = encode_entry(stamp, &encoded);
        let mut seen = expand_runs(self.apply(index, &entry));
        self.log.push((index, entry));
        seen.retain(|effect| match effect {
            Effect::Presence(_, event) => {
                self.follow(index, event);
                false
            }
            _ => true,
        });
        assert_eq!(in_order(seen), in_order(expected));
    }

    /// Applies a presence event to `present` and checks that it is consistent with earlier ones.
    fn follow(&mut self, index: u64, event: &PresenceEvent) {
        assert_eq!(event.index, index);
        let row = &event.client;
        let now = (row.server.clone(), row.online);
        let before = match event.change {
            PresenceChange::Deregistered => self.present.remove(&row.registration),
            _ => self.present.insert(row.registration, now.clone()),
        };
        match &event.change {
            PresenceChange::Registered => assert_eq!((before, row.online), (None, false)),
            PresenceChange::Deregistered => assert_eq!(before, Some(now)),
            PresenceChange::Online => assert!(row.online),
            PresenceChange::Offline => assert!(!row.online && before.is_some_and(|(_, online)| online)),
            PresenceChange::Moved { from } => assert_ne!(*from, row.server),
        }
    }

    /// Encodes an operation's command, and runs it on the model if its batch is applied. Returns the number of ids
    /// that it takes, and its effects.
    fn operation(
        &mut self,
        operation: &Operation,
        frames: &mut BytesMut,
        verdict: BatchOutcome,
        origin: Origin,
        id: Id,
    ) -> (u16, Effects) {
        let mut effects = Effects::new();
        let command = resolve(operation, &self.model, &self.seen_ids);
        match (&command, operation) {
            (Some((command, content)), _) => command.put(frames, content),
            (None, Operation::Garbage(garbage)) => Command::Tick.put(frames, &frame::encode(garbage)),
            (None, _) => unreachable!("only garbage is no command"),
        }
        let ids = command.as_ref().map_or(1, |(command, _)| command.id_count() as u16);
        if verdict != BatchOutcome::Applied {
            return (ids, effects);
        }
        let Some((command, content)) = command else {
            self.model.malformed += 1;
            return (ids, vec![Effect::Skipped { origin, reason: "" }]);
        };
        assert!(Model::covers(&command));
        self.model.command(origin, id, &command, content, &mut effects);
        for effect in &effects {
            match effect {
                Effect::Responded { response: Response::Operated(Outcome::Registered { registration }), .. }
                    if *registration == id =>
                {
                    self.seen_ids.registrations.push(id);
                }
                Effect::Responded {
                    response: Response::Operated(Outcome::ProducerOpened { producer, .. }), ..
                } if *producer == id => {
                    self.seen_ids.producers.push(id);
                }
                _ => {}
            }
        }
        (ids, effects)
    }

    fn compare(&self) {
        let (state, model) = (&self.state, &self.model);
        assert_eq!((state.time().0, state.quotas()), (model.time, &model.quotas));
        for (replica_id, (boot, last)) in &model.boots {
            assert_eq!(state.last_sequence(Origin { replica_id: *replica_id, boot: *boot }), *last);
            assert_eq!(state.last_sequence(Origin { replica_id: *replica_id, boot: boot + 1 }), 0);
        }
        let totals = state.totals();
        assert_eq!((totals.clients, totals.producers), (model.clients.len() as u64, model.producers.len() as u64));
        assert_eq!(totals.backlog, model.clients.iter().map(|c| c.backlog().len() as u64).sum::<u64>());
        assert_eq!(totals.backlog_bytes, model.clients.iter().map(|c| c.backlog_bytes()).sum::<u64>());
        assert_eq!(totals.malformed, model.malformed);
        let due = model.due();
        assert_eq!(state.next_due().is_some(), due.is_some());
        assert!(state.next_due().map(|time| time.0) <= due, "never later than something is due");
        let mut servers = model.servers.clone();
        servers.sort();
        let known = state.servers().map(|(name, s)| (name.to_string(), s.address.clone(), s.replica_id));
        assert_eq!(known.collect::<Vec<_>>(), servers);
        let drained = state.servers().filter(|(_, server)| server.drained).map(|(name, _)| name.to_string());
        assert!(drained.eq(model.drained.iter().cloned()), "the drained servers differ");
        for (_, replica_id, _) in &model.joined {
            assert_eq!(state.is_retired(*replica_id), model.retired.contains(replica_id));
        }
        assert_eq!((totals.topics, totals.tracked), (model.topics.len() as u64, model.tracked.len() as u64));
        assert_eq!(totals.scheduled, model.delayed.len() as u64);
        let (messages, expiring, retained_with_ttl) = model.messages();
        assert!((messages..=model.messages_at_most()).contains(&totals.messages), "{totals:?}");
        assert_eq!((totals.expiring, totals.retained_with_ttl), (expiring, retained_with_ttl));
        self.compare_clients();
        self.compare_topics();
        self.compare_servers();
        self.compare_inboxes();
        self.compare_producers();
    }

    fn compare_clients(&self) {
        let (state, model) = (&self.state, &self.model);
        let mut clients: Vec<_> = model.visible().collect();
        clients.sort_by(|a, b| a.name.cmp(&b.name));
        let own_producers = || model.producers.iter().filter(|s| !is_internal_request_id(s.request_id));
        let totals = state.visible_totals();
        assert_eq!((totals.clients, totals.producers), (clients.len() as u64, own_producers().count() as u64));
        assert_eq!(totals.backlog, clients.iter().map(|client| client.backlog().len() as u64).sum::<u64>());
        let rows = clients.iter().map(|client| {
            let producers = own_producers().filter(|s| s.owner == client.id).count() as u32;
            let online = client.session().is_some();
            let backlog = (client.backlog().len() as u64, client.backlog_bytes());
            (client.name.clone(), client.id, client.server().to_owned(), online, client.last_seen, backlog, producers)
        });
        let (seen, more) = state.list_clients(&Grants::unrestricted(NamespaceId::DEFAULT), None, 99);
        let seen = seen.into_iter().map(|r| {
            let backlog = (r.backlog, r.backlog_bytes);
            (r.name.to_string(), r.registration, r.server.to_string(), r.online, r.last_seen.0, backlog, r.producers)
        });
        assert_eq!(seen.collect::<Vec<_>>(), rows.collect::<Vec<_>>());
        assert!(!more);
        let rows = state.list_clients(&Grants::unrestricted(NamespaceId::DEFAULT), None, 99).0;
        let present = rows.into_iter().map(|row| (row.registration, (row.server, row.online)));
        assert_eq!(present.collect::<BTreeMap<_, _>>(), self.present);
        for name in NAMES {
            let held = state.registration(NamespaceId::DEFAULT, name);
            assert_eq!(held.as_ref().map(|r| r.registration), model.visible_named(name).map(|client| client.id));
            if let (Some(held), Some(client)) = (held, model.named(name)) {
                assert_eq!((held.epoch.0, held.attached), (client.epoch, client.is_present()));
            }
            let Ok(name) = Name::new(name) else { continue };
            let after = clients.iter().filter(|client| *client.name > *name).count();
            let (rows, more) = state.list_clients(&Grants::unrestricted(NamespaceId::DEFAULT), Some(&name), 1);
            assert_eq!((rows.len(), more), (after.min(1), after > 1));
        }
    }

    fn compare_topics(&self) {
        let mut topics: Vec<_> = self.model.topics.iter().collect();
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        let (seen, more) = self.state.list_topics(&Grants::unrestricted(NamespaceId::DEFAULT), None, 99);
        let seen = seen.iter().map(|row| (&*row.name, row.subscribers));
        assert_eq!(
            seen.collect::<Vec<_>>(),
            topics.iter().map(|known| (&*known.name, known.subscribers.len() as u64)).collect::<Vec<_>>()
        );
        assert!(!more);
        for name in operation::TOPICS {
            let known = topics.iter().find(|known| known.name == name);
            let Some(known) = known else {
                assert_eq!(
                    self.state.list_subscribers(&Grants::unrestricted(NamespaceId::DEFAULT), name, None, 99),
                    None
                );
                continue;
            };
            let (subscribers, more) = self
                .state
                .list_subscribers(&Grants::unrestricted(NamespaceId::DEFAULT), name, None, 99)
                .expect("the topic exists");
            assert!(subscribers.iter().map(|member| &member.registration).eq(known.subscribers.keys()) && !more);
        }
    }

    fn compare_servers(&self) {
        let mut servers: Vec<&str> = self.model.clients.iter().map(|client| &*client.server).collect();
        servers.sort_unstable();
        servers.dedup();
        assert_eq!(self.state.assigned_servers().map(|server| &**server).collect::<Vec<_>>(), servers);
    }

    fn compare_inboxes(&self) {
        let (state, model) = (&self.state, &self.model);
        for id in &self.seen_ids.registrations {
            let Some(client) = model.clients.iter().find(|client| client.id == *id) else {
                assert_eq!(state.consumer(*id), None);
                assert_eq!(self.backlog(*id, 0, 9, 9), []);
                continue;
            };
            let consumer = state.consumer(*id).expect("the client is registered");
            assert_eq!((consumer.epoch.0, consumer.acked.0), (client.epoch, client.ack_floor()));
            assert_eq!((consumer.end.0, &*consumer.server), (client.messages.len() as u64, client.server()));
            assert_eq!(consumer.attached, client.is_present());
            let reading = match (&client.consumer, client.is_pushed) {
                (None, _) => ConsumerKind::None,
                (Some(_), false) => ConsumerKind::Sessionless,
                (Some(_), true) => ConsumerKind::Session,
            };
            assert_eq!(consumer.kind, reading);
            assert_eq!(consumer.prefetch, client.consumer.map_or(0, |(_, prefetch)| prefetch));
            let seen = self.backlog(*id, 0, usize::MAX, usize::MAX);
            let backlog = client.backlog();
            assert_eq!(seen.len(), backlog.len());
            for ((d, content), (offset, message)) in seen.iter().zip(&backlog) {
                assert_eq!((d.offset.0, d.message, d.producer), (*offset, message.id, message.producer));
                assert_eq!(
                    (d.sequence.0, d.timestamp.0, &*d.from),
                    (message.sequence, message.timestamp, &*message.from)
                );
                assert_eq!(d.redelivered, client.redelivered.contains(offset), "position {offset}");
                assert_eq!(d.redelivered, d.offset < consumer.redelivered_below);
                assert_eq!((d.topic.as_deref(), d.receipt), (message.topic.as_deref(), message.receipt));
                assert_eq!(*content, message.content);
            }
            if is_reply_name(&client.name) {
                assert_eq!(state.inbox_settings_of(NamespaceId::DEFAULT, &client.name), None);
            } else {
                self.compare_settings(client);
            }
            for (from, to) in [(0, 99), (2, 3), (client.ack_floor() + 1, client.messages.len() as u64), (3, 2)] {
                let expected = backlog.iter().filter(|(p, _)| from <= *p && *p <= to).count() as u64;
                assert_eq!(state.unacked(*id, Offset(from), Offset(to)).expect("a readable checkpoint"), expected);
            }
            let some = self.backlog(*id, 2, 2, 14);
            let mut bytes = 0;
            let fits = |(index, (delivery, content)): &(usize, &(Delivery, Bytes))| {
                // A history counts too. It is larger than the limit, which the first message may exceed.
                bytes += content.len() + delivery.history.as_ref().map_or(0, |_| 14 + index);
                *index == 0 || bytes <= 14
            };
            let expected =
                seen.iter().filter(|(delivery, _)| delivery.offset.0 >= 2).take(2).enumerate().take_while(fits);
            let expected: Vec<u64> = expected.map(|(_, (delivery, _))| delivery.offset.0).collect();
            assert_eq!(some.iter().map(|(delivery, _)| delivery.offset.0).collect::<Vec<_>>(), expected);
        }
    }

    fn compare_settings(&self, client: &Client) {
        let state = &self.state;
        let retained = |from, max_messages, max_bytes| {
            let page = state
                .retained(NamespaceId::DEFAULT, &client.name, Offset(from), max_messages, max_bytes)
                .expect("a readable checkpoint");
            let (registration, runs, more) = page.expect("the client is registered");
            (registration, self.messages(&runs), more)
        };
        let (registration, seen, more) = retained(0, usize::MAX, usize::MAX);
        assert_eq!((registration, seen.len(), more), (client.id, client.retained.len(), false));
        for ((delivery, content), (offset, message, _)) in seen.iter().zip(&client.retained) {
            assert_eq!((delivery.offset.0, delivery.message), (*offset, message.id));
            assert_eq!(*content, message.content);
        }
        if let Some((offset, ..)) = client.retained.get(1) {
            let (_, seen, more) = retained(*offset, 1, 99);
            assert_eq!((seen[0].0.offset.0, more), (*offset, client.retained.len() > 2));
        }
        assert_eq!(
            state.inbox_settings_of(NamespaceId::DEFAULT, &client.name),
            Some((client.settings, client.retained.len() as u64))
        );
    }

    fn backlog(&self, inbox: Id, from: u64, max_messages: usize, max_bytes: usize) -> Vec<(Delivery, Bytes)> {
        self.messages(&self.state.backlog(inbox, Offset(from), max_messages, max_bytes).expect("a readable checkpoint"))
    }

    /// The metadata and content of each message in `runs`.
    fn messages(&self, runs: &[PendingRun]) -> Vec<(Delivery, Bytes)> {
        let mut messages = Vec::new();
        for PendingRun { deliveries, content, .. } in runs {
            let mut contents = match content {
                Content::Memory(contents) => contents.clone(),
                Content::Stored { run, range } => {
                    self.disk.get(&content_key(*run)).ok().flatten().expect("stored contents").slice(range.clone())
                }
            };
            messages.extend(deliveries.iter().zip(deliveries.sizes().map(|size| contents.split_to(size as usize))));
            assert!(contents.is_empty());
        }
        messages
    }

    fn compare_producers(&self) {
        for id in &self.seen_ids.producers {
            let seen = self.state.producer(*id);
            let Some(producer) = self.model.producers.iter().find(|s| s.id == *id) else {
                assert_eq!(seen, None);
                continue;
            };
            let seen = seen.expect("the producer is open");
            let owner = self.model.owner(producer.owner).expect("its owner");
            assert_eq!((seen.registration, &*seen.name), (owner.id, &*owner.name));
            assert_eq!((seen.last.0, seen.confirmed.0), (producer.sends.len() as u64, producer.confirmed));
            assert_eq!(seen.last_used.0, producer.used);
            for sequence in 0..=seen.last.0 + 1 {
                let retained = sequence > producer.confirmed && sequence <= seen.last.0;
                let expected = retained.then(|| producer.sends[sequence as usize - 1].2);
                assert_eq!(self.state.outcome(*id, Sequence(sequence)), expected);
            }
        }
    }
}

/// Sorts the producers closed by one tick, whose order is unspecified.
fn in_order(mut effects: Effects) -> Effects {
    let closed = |effect: &Effect<'_>| matches!(effect, Effect::ProducerClosed { .. });
    for run in effects.chunk_by_mut(|a, b| closed(a) && closed(b)) {
        run.sort_by_key(|effect| match effect {
            Effect::ProducerClosed { producer, .. } => *producer,
            _ => Id(0),
        });
    }
    effects
}

/// Converts an effect to one that borrows nothing. The reason for a skipped command is not compared.
fn owned(effect: &Effect<'_>) -> Effect<'static> {
    match effect.clone() {
        Effect::Batch { origin, sequence, outcome: verdict } => Effect::Batch { origin, sequence, outcome: verdict },
        Effect::Sent { principal, origin, producer, sequence: number, count, result, duplicate: repeated } => {
            Effect::Sent { principal, origin, producer, sequence: number, count, result, duplicate: repeated }
        }
        Effect::Responded { principal, origin, request_id, response: answer } => {
            Effect::Responded { principal, origin, request_id, response: answer }
        }
        Effect::Appended { registration, offset, count } => Effect::Appended { registration, offset, count },
        Effect::Acked { registration, epoch, up_to } => Effect::Acked { registration, epoch, up_to },
        Effect::Fenced { registration, epoch, by } => Effect::Fenced { registration, epoch, by },
        Effect::ConsumerDetached { link, server } => Effect::ConsumerDetached { link, server },
        Effect::ProducerClosed { principal, producer } => Effect::ProducerClosed { principal, producer },
        Effect::Withdrawn { registration, offset, dropped } => Effect::Withdrawn { registration, offset, dropped },
        Effect::DeliveryReceipt { principal, producer, receipt_index: sequence, sequence: number, outcome } => {
            Effect::DeliveryReceipt { principal, producer, receipt_index: sequence, sequence: number, outcome }
        }
        Effect::Leased { .. } | Effect::LeasesExpired { .. } | Effect::Changed { .. } => {
            panic!("the history has no queue or retained topic: {effect:?}")
        }
        Effect::Presence(namespace, event) => Effect::Presence(namespace, event),
        Effect::AccessChanged => Effect::AccessChanged,
        Effect::Skipped { origin, .. } => Effect::Skipped { origin, reason: "" },
    }
}

/// Runs a history. Panics if the state machine and the model disagree.
pub fn check(steps: &[Step]) {
    let mut run = Run::default();
    run.restart();
    steps.iter().for_each(|step| run.step(step));
    // A final flush and restart must reproduce the state.
    [Step::Take, Step::Finish { durable: true, effective: true }, Step::Restart].iter().for_each(|step| run.step(step));
    assert_eq!(run.state.unflushed_bytes(), 0);
}
