//! Replays the log on the state machine's reference model. For each entry, the servers must produce the same effects as
//! the model.
//!
//! Clients see few effects: wrongly accepting an ack, for example, usually goes unnoticed. This checker compares every
//! effect as soon as the first server applies the entry, and attributes a mismatch to the guarantee that the effect
//! serves. It also checks the servers' counters ([`counts`]) and pooled producers.
//!
//! The model has no queues, retained topics or sessions, so the check ends at the first command that concerns them. It has
//! no users or namespaces either. Workloads that share a namespace and use only their own ids must therefore see the
//! effects that they would see without authentication.

mod claims;
mod counts;
#[path = "../../../../crates/state/tests/model/fanout.rs"]
#[allow(missing_docs, unreachable_pub, reason = "shared test code")]
mod fanout;
mod listing;
#[path = "../../../../crates/state/tests/model/model.rs"]
#[allow(missing_docs, dead_code, unreachable_pub, reason = "shared test code")]
mod model;
mod producers;
#[path = "../../../../crates/state/tests/model/requests.rs"]
#[allow(missing_docs, unreachable_pub, reason = "shared test code")]
mod requests;
mod runs;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use restante_proto::batch::{Batch, decode_entry};
use restante_proto::command::Command;
use restante_proto::operation::Operation;
use restante_proto::{Id, Quotas, RegistrationId, frame};
use restante_runtime::event::{EntryEffects, Event};
use restante_state::{BatchOutcome, Effect, check_command};
use xxhash_rust::xxh3::xxh3_64;

use super::{Guarantee, Violation};
use crate::history::{Entry, Observation};
use crate::scenario::StoredMessage;
use claims::Claim;
use listing::PresenceView;
use model::{Effects, Model};
use producers::PooledProducers;

/// Counters are compared only every this many entries. A comparison costs about as much as an entry, and a wrong
/// counter stays wrong.
const COUNTER_CHECK_INTERVAL: u64 = 8;

/// Checks applied entries against the reference model.
#[derive(Debug, Default)]
pub(crate) struct ModelChecker {
    /// `None` before bootstrap, after a command that the model does not cover, and for a cluster restored from a backup.
    model: Option<Model>,
    /// The client list as implied by the servers' presence effects.
    presence: PresenceView,
    /// The servers' pooled producers.
    pooled: PooledProducers,
    /// Index of the last entry applied to the model.
    last: u64,
    /// Index of the last entry that some server applied in part. Beyond `last`, clients may know more than the model.
    last_partial: u64,
    /// The registration of each attachment.
    attached: BTreeMap<u64, Id>,
    /// Each attachment's acks that are not yet confirmed as durable.
    acked: BTreeMap<u64, Vec<RangeInclusive<u64>>>,
    /// The highest offset received from each journaled inbox.
    taken: BTreeMap<RegistrationId, u64>,
    /// Claims that no journal record supports yet. The record may have been written in the same step.
    unverified_claims: Vec<Claim>,
}

impl ModelChecker {
    /// Checks one event from a host.
    ///
    /// # Errors
    /// Returns the guarantee that a wrong effect violates.
    pub(crate) fn read(&mut self, host: &str, event: &Event) -> Result<(), Violation> {
        self.pooled.read(host, event);
        match event {
            // A cluster that has applied nothing may be replaced by a second bootstrap.
            Event::MembershipApplying { applied: 0, id_base, quotas, members } if self.last == 0 => {
                self.bootstrap(*id_base, quotas.as_deref(), members);
                Ok(())
            }
            // Only the first server to apply an entry is checked here. The Raft checker compares the others' digests.
            Event::EntryEffects(entry) if self.model.is_some() && entry.index > self.last => self.follow(host, entry),
            Event::ApplyFailed { index } => {
                self.last_partial = self.last_partial.max(*index);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Checks one journal record: a confirmed ack must already be applied.
    ///
    /// # Errors
    /// Fails if an ack was confirmed too early.
    pub(crate) fn read_journal(&mut self, entry: &Entry) -> Result<(), Violation> {
        match &entry.observation {
            Observation::Attached { session, registration, .. } => {
                self.attached.insert(*session, Id(*registration));
                self.taken.entry(Id(*registration)).or_default();
            }
            Observation::Delivered { session, offset, .. } => {
                let taken = self.attached.get(session).and_then(|registration| self.taken.get_mut(registration));
                taken.into_iter().for_each(|taken| *taken = (*taken).max(*offset));
            }
            Observation::Acked { session, from, to, .. } => {
                self.acked.entry(*session).or_default().push(*from..=*to);
            }
            Observation::Confirmed { session, inbox, to } if self.last_partial <= self.last => {
                let registration = self.attached.get(session);
                let client =
                    self.model.as_mut().zip(registration).and_then(|(model, id)| model.client(*id)).map(|it| &*it);
                // The registration may have ended since.
                if let Some(floor) = client.map(|client| client.ack_floor()).filter(|floor| floor < to) {
                    let text = format!(
                        "{} was told that its acks in {inbox} are durable up to {to}, but the applied \
                             ack floor is {floor}",
                        entry.process
                    );
                    return Err(Violation { guarantee: Guarantee::Deduplicated, text });
                }
                let effects = self.acked.remove(session).unwrap_or_default();
                let waiting = client.map(|client| client.backlog()).unwrap_or_default();
                let lost = waiting.iter().find(|(at, _)| effects.iter().any(|range| range.contains(at)));
                if let Some((lost, _)) = lost {
                    let text = format!(
                        "{} was told that its ack of offset {lost} in {inbox} is durable, but the ack \
                             was not applied",
                        entry.process
                    );
                    return Err(Violation { guarantee: Guarantee::Deduplicated, text });
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that these servers closed every producer that they dropped from their pools.
    ///
    /// # Errors
    /// Describes the first leaked producer.
    pub(crate) fn check_no_leaked_producers<'a>(
        &self,
        mut servers: impl Iterator<Item = &'a str>,
    ) -> Result<(), String> {
        let Some(model) = &self.model else { return Ok(()) };
        match servers.find_map(|server| Some((server, self.pooled.leaked(server, model)?))) {
            Some((server, producer)) => {
                Err(format!("{server} dropped producer {producer} from its pool without closing it"))
            }
            None => Ok(()),
        }
    }

    /// Checks the consumers' pending claims. Call this after reading all journal records written so far.
    ///
    /// # Errors
    /// Fails if a consumer claimed an offset that no consumer received.
    pub(crate) fn check_consumer_claims(&mut self) -> Result<(), Violation> {
        for Claim { registration, last, guarantee } in std::mem::take(&mut self.unverified_claims) {
            if let Some(taken) = self.taken.get(&registration).filter(|taken| **taken < last) {
                let text = format!(
                    "a consumer of registration {registration} claims to have received offsets up to \
                         {last}, but the highest received is {taken}"
                );
                return Err(Violation { guarantee, text });
            }
        }
        Ok(())
    }

    /// Checks stored message contents against the model.
    ///
    /// # Errors
    /// Describes the first message that differs.
    pub(crate) fn check_contents(&self, contents: &[StoredMessage]) -> Result<(), String> {
        let Some(model) = &self.model else { return Ok(()) };
        for StoredMessage { registration, offset, digest } in contents {
            // The registration may have ended since.
            let Some(client) = model.clients.iter().find(|client| client.id.0 == *registration) else { continue };
            let message = offset.checked_sub(1).and_then(|at| client.messages.get(at as usize));
            if message.is_none_or(|message| xxh3_64(&message.content) != *digest) {
                return Err(format!(
                    "the stored message at offset {offset} of {} differs from the one that was sent",
                    client.name
                ));
            }
        }
        Ok(())
    }

    /// Initializes the model with the id base, quotas and servers of a new cluster.
    fn bootstrap(&mut self, id_base: u64, quotas: Option<&[u8]>, members: &[(u64, String, String)]) {
        let mut model = Model { id_base, ..Model::default() };
        if let Some(quotas) = quotas {
            model.quotas = postcard::from_bytes::<Quotas>(quotas).expect("the server has just encoded these quotas");
        }
        model.servers.extend(members.iter().map(|(id, name, address)| (name.clone(), address.clone(), Some(*id))));
        (self.model, self.presence) = (Some(model), PresenceView::default());
    }

    fn follow(&mut self, host: &str, applied: &EntryEffects) -> Result<(), Violation> {
        self.last = applied.index;
        let entry = Bytes::copy_from_slice(&applied.entry);
        self.model.take_if(|_| !is_covered(&entry));
        let Some(model) = &mut self.model else { return Ok(()) };
        let (mut claims, taken, unverified_claims) = (Ok(()), &self.taken, &mut self.unverified_claims);
        let mut before = |model: &Model, command: &Command<'_>| {
            if claims.is_ok() {
                claims = claims::verify(model, command);
            }
            let is_new = |claim: &Claim| taken.get(&claim.registration).is_some_and(|taken| *taken < claim.last);
            unverified_claims
                .extend(Claim::from_command(command).filter(|claim| is_new(claim) && !claim.is_acked(model)));
        };
        let Some(effects) = apply_to_model(model, applied.index, &entry, &mut before) else {
            let text = format!("{host} applied entry {}, which cannot be decoded", applied.index);
            return Err(Violation { guarantee: Guarantee::Honest, text });
        };
        claims?;
        self.presence.follow(applied.effects.iter().map(String::as_str));
        if let Some(why) = self.presence.difference(model) {
            let text = format!("after entry {}, the presence events of {host} imply that {why}", applied.index);
            return Err(Violation { guarantee: Guarantee::Honest, text });
        }
        let expected: Vec<String> = effects.iter().map(|effect| format!("{effect:?}")).collect();
        let expected = comparable(expected.iter().map(String::as_str));
        let access = access_requests(&entry);
        let is_about_access = |effect: &str| effect == "AccessChanged" || access.iter().any(|id| effect.contains(id));
        let seen = comparable(applied.effects.iter().map(String::as_str).filter(|effect| !is_about_access(effect)));
        let Some(at) = (0..expected.len().max(seen.len())).find(|at| expected.get(*at) != seen.get(*at)) else {
            let checks_counters = applied.index.is_multiple_of(COUNTER_CHECK_INTERVAL);
            return if checks_counters { counts::verify(host, applied, model) } else { Ok(()) };
        };
        let (expected, seen) = (expected.get(at).map(String::as_str), seen.get(at).map(String::as_str));
        Err(Violation {
            guarantee: guarantee_of(expected, seen),
            text: format!(
                "entry {} on {host} produced the effect {}, but the model produced {}",
                applied.index,
                seen.unwrap_or("(none)"),
                expected.unwrap_or("(none)")
            ),
        })
    }
}

/// Calls `visit` with every well-formed command of an entry.
fn for_each_command(entry: &Bytes, mut visit: impl FnMut(&Command<'_>)) {
    for Batch { mut frames, .. } in decode_entry(entry).map(|(_, batches)| batches).unwrap_or_default() {
        while let Ok(Some(frame)) = frame::split_bytes(&mut frames) {
            check_command(frame.kind, &frame.payload).iter().for_each(|(command, _)| visit(command));
        }
    }
}

/// Whether a command only concerns users, which the model passes over.
fn is_about_users(command: &Command<'_>) -> bool {
    matches!(command, Command::ActAs(_) | Command::Operate { operation: Operation::Access(_), .. })
}

/// Whether the model covers every well-formed command of an entry.
fn is_covered(entry: &Bytes) -> bool {
    let mut is_covered = true;
    for_each_command(entry, |command| is_covered &= is_about_users(command) || Model::covers(command));
    is_covered
}

/// The text by which to recognize the response to each of an entry's access changes.
fn access_requests(entry: &Bytes) -> Vec<String> {
    let mut found = Vec::new();
    for_each_command(entry, |command| {
        found.extend(command.request_id().filter(|_| is_about_users(command)).map(|id| format!("request_id: {id},")));
    });
    found
}

/// Applies an entry to the model and returns its effects, or `None` if it cannot be decoded. Calls `before` ahead of
/// each command.
fn apply_to_model(
    model: &mut Model,
    index: u64,
    entry: &Bytes,
    before: &mut dyn FnMut(&Model, &Command<'_>),
) -> Option<Effects> {
    let (header, batches) = decode_entry(entry).ok()?;
    if header.time.elapsed.0 >= model.time {
        (model.time, model.utc) = (header.time.elapsed.0, header.time.utc.0);
    }
    let mut effects = Effects::new();
    model.deliver_due(&mut effects);
    model.expire(&mut effects);
    let mut place = 0;
    for Batch { header, frames } in batches {
        let origin = header.origin;
        let verdict = model.batch(origin, header.sequence, header.formed_at);
        effects.push(Effect::Batch { origin, sequence: header.sequence, outcome: verdict });
        let mut frames = frames;
        let mut at = place;
        while verdict == BatchOutcome::Applied && !frames.is_empty() {
            let next = frame::split_bytes(&mut frames).ok().flatten();
            let command = next.as_ref().and_then(|next| check_command(next.kind, &next.payload).ok());
            let ids = command.as_ref().map_or(1, |(command, _)| command.id_count());
            match (command, u16::try_from(at)) {
                (Some((Command::ActAs(_), _)), _) => {}
                (Some((command, _)), _) if is_about_users(&command) => {
                    model.command(origin, Id(0), &command, &[], &mut Effects::new())
                }
                (Some((command, content)), Ok(ordinal)) if at - place + ids <= header.commands => {
                    before(model, &command);
                    model.command(origin, Id::at(index, ordinal), &command, content, &mut effects);
                }
                _ => {
                    model.malformed += 1;
                    effects.push(Effect::Skipped { origin, reason: "" });
                }
            }
            if next.is_none() {
                break;
            }
            at += ids;
        }
        place += header.commands;
    }
    Some(effects)
}

/// Normalizes effects for comparison. Presence is checked separately ([`PresenceView`]), principals and the reason for a
/// skipped command are ignored, a run counts as its single messages, and producers closed by one tick may come in any
/// order.
fn comparable<'a>(effects: impl Iterator<Item = &'a str>) -> Vec<String> {
    let is_closed = |effect: &String| effect.starts_with("ProducerClosed");
    let effects = effects.filter(|effect| !effect.starts_with("Presence"));
    let mut effects = runs::expand(effects.map(|effect| match effect.split_once(", reason: ") {
        Some((skipped, _)) if effect.starts_with("Skipped") => skipped,
        _ => effect,
    }));
    for effect in &mut effects {
        if let Some((before, (_, after))) =
            effect.split_once("principal: ").and_then(|(before, rest)| Some((before, rest.split_once(", ")?)))
        {
            *effect = format!("{before}{after}");
        }
    }
    effects.chunk_by_mut(|a, b| is_closed(a) && is_closed(b)).for_each(|run| run.sort_unstable());
    effects
}

/// Chooses the guarantee to blame for a mismatch. A `Batch` effect precedes the effects of its commands, so a `Batch`
/// opposite another kind means that the other effect is extra or missing.
fn guarantee_of(expected: Option<&str>, seen: Option<&str>) -> Guarantee {
    let is_duplicate = |effect: Option<&str>| effect.is_some_and(|effect| effect.contains("duplicate: true"));
    if is_duplicate(expected) && seen.is_some_and(|seen| seen.contains("duplicate: false")) {
        return Guarantee::Deduplicated;
    }
    let kind = |effect: &str| effect.split([' ', '(']).next().unwrap_or_default().to_owned();
    let (expected, seen) = (expected.map(kind), seen.map(kind));
    match (expected.as_deref(), seen.as_deref()) {
        (Some("Batch"), Some("Batch")) => Guarantee::Deduplicated,
        (None | Some("Batch"), Some(extra)) => guarantee_of_one(extra, false),
        (Some(missing), None | Some("Batch")) => guarantee_of_one(missing, true),
        (Some(_), Some("DeliveryReceipt")) => Guarantee::Honest,
        (Some("Appended"), Some(other)) if other != "Appended" => Guarantee::Durable,
        (Some(_), Some("Appended")) => Guarantee::Deduplicated,
        (Some(expected), Some(seen)) => match guarantee_of_one(expected, true) {
            Guarantee::Honest => guarantee_of_one(seen, false),
            guarantee => guarantee,
        },
        (None, None) => Guarantee::Honest,
    }
}

fn guarantee_of_one(kind: &str, missing: bool) -> Guarantee {
    match (kind, missing) {
        ("Batch", _) | ("Appended", false) => Guarantee::Deduplicated,
        ("Appended", true) => Guarantee::Durable,
        ("Acked" | "Fenced" | "ConsumerDetached", _) => Guarantee::Exclusive,
        ("ProducerClosed", _) => Guarantee::Available,
        _ => Guarantee::Honest,
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use restante_proto::batch::{BatchHeader, encode_entry};
    use restante_proto::consumer::Attach;
    use restante_proto::sharing::{Target, WhenFull};
    use restante_proto::{Epoch, Offset, Origin, Sequence, Time, samples};
    use restante_state::StateMachine;

    use super::super::fixtures;
    use super::*;
    use crate::history::Process;

    const ORIGIN: Origin = Origin { replica_id: 1, boot: 1 };

    /// Applies each command as one entry and returns the events that a server would report.
    fn entry_events(commands: &[(Command<'_>, &[u8])]) -> Vec<EntryEffects> {
        let mut state = StateMachine::default();
        let one = |(n, (command, content)): (u64, &(Command<'_>, &[u8]))| {
            let mut frames = BytesMut::new();
            command.put(&mut frames, content);
            let (bytes, commands) = (frames.len() as u32, command.id_count());
            let header = BatchHeader {
                scope: Default::default(),
                origin: ORIGIN,
                sequence: n,
                bytes,
                commands,
                formed_at: Some(Time(u64::MAX)),
            };
            let entry = encode_entry(Time(n), &[Batch { header, frames: frames.freeze() }]);
            let mut effects = Vec::new();
            state.apply_entry(n, &entry, &mut |effect| effects.push(format!("{effect:?}"))).expect("an entry");
            EntryEffects { index: n, entry: entry.to_vec(), effects, ..EntryEffects::default() }
        };
        (1..).zip(commands).map(one).collect()
    }

    /// Two clients register, and one sends a message that the other acks.
    fn history() -> Vec<EntryEffects> {
        let register = |request_id, name| (samples::register(request_id, name, "a"), &b""[..]);
        let producer = Id::at(3, 0);
        entry_events(&[
            register(1, "alice"),
            register(2, "bob"),
            (samples::open_producer(3, "alice"), b""),
            (Attach::inbox(4, "bob", "a", 9).at(restante_proto::Epoch(0)), b""),
            (
                Command::Send {
                    producer,
                    sequence: restante_proto::Sequence(1),
                    confirmed: restante_proto::Sequence(0),
                    to: "bob",
                },
                b"hello",
            ),
            (
                Command::Ack {
                    registration: Id::at(2, 0),
                    epoch: restante_proto::Epoch(1),
                    up_to: restante_proto::Offset(1),
                    ranges: Vec::new(),
                    request_id: None,
                    name: None,
                },
                b"",
            ),
        ])
    }

    fn bootstrap(applied: u64) -> Event {
        Event::MembershipApplying {
            applied,
            id_base: 0,
            quotas: None,
            members: vec![(1, "a".to_owned(), "a:1".to_owned())],
        }
    }

    fn applied(entry: &EntryEffects) -> Event {
        Event::EntryEffects(Box::new(entry.clone()))
    }

    /// Replaces text in the effects of an entry.
    fn falsify(entry: &mut EntryEffects, from: &str, to: &str) {
        let changed: Vec<String> = entry.effects.iter().map(|effect| effect.replace(from, to)).collect();
        assert_ne!(entry.effects, changed, "{from} should occur in the effects");
        entry.effects = changed;
    }

    fn verify(entries: &[EntryEffects]) -> Result<(), Violation> {
        let mut checker = ModelChecker::default();
        checker.read("a", &bootstrap(0))?;
        entries.iter().try_for_each(|entry| checker.read("a", &applied(entry)))
    }

    #[test]
    fn correct_entries_are_accepted_from_every_server() {
        let history = history();
        assert_eq!(verify(&history), Ok(()));
        let thrice: Vec<_> = history.iter().flat_map(|entry| [entry, entry, entry]).cloned().collect();
        assert_eq!(verify(&thrice), Ok(()));
    }

    #[test]
    fn wrong_missing_or_extra_effect_is_a_violation() {
        let history = history();
        for (at, from, to, guarantee) in [
            (4, "Appended", "Presence", Guarantee::Durable),
            (4, "Accepted(Offset(1))", "Accepted(Offset(2))", Guarantee::Honest),
            (4, "outcome: Applied", "outcome: Duplicate", Guarantee::Deduplicated),
            (5, "up_to: Offset(1)", "up_to: Offset(0)", Guarantee::Exclusive),
            (3, "epoch: Epoch(1)", "epoch: Epoch(2)", Guarantee::Honest),
        ] {
            let mut history = history.clone();
            falsify(&mut history[at], from, to);
            assert_eq!(verify(&history).map_err(|violation| violation.guarantee), Err(guarantee), "{from}");
        }
        for (extra, guarantee) in [("Appended", Guarantee::Deduplicated), ("Acked", Guarantee::Exclusive)] {
            let mut more = history.clone();
            more[4].effects.push(format!("{extra} {{ registration: Id(9), offset: Offset(1) }}"));
            assert_eq!(verify(&more).map_err(|violation| violation.guarantee), Err(guarantee));
        }
    }

    #[test]
    fn run_has_the_effects_of_its_single_sends() {
        let run = |first, sizes: &[u32]| {
            let (producer, sequence, confirmed) = (Id::at(2, 0), Sequence(first), Sequence(0));
            (
                Command::SendBatch { producer, sequence, confirmed, to: Target::Client("bob"), sizes: sizes.to_vec() },
                &b"aaaa"[..sizes.len()],
            )
        };
        let history = entry_events(&[
            (samples::register(1, "bob", "a"), b""),
            (samples::open_producer(2, "bob"), b""),
            run(1, &[1; 3]),
            run(2, &[1; 4]),
        ]);
        assert_eq!(verify(&history), Ok(()));
        for (at, from, to) in [(2, "count: 3", "count: 2"), (3, "count: 2", "count: 4"), (3, "Offset(4)", "Offset(5)")]
        {
            let mut history = history.clone();
            falsify(&mut history[at], from, to);
            assert!(verify(&history).is_err(), "{from} became {to}");
        }
    }

    #[test]
    fn published_run_has_the_effects_of_its_single_publishes() {
        let (producer, sequence, confirmed) = (Id::at(2, 0), Sequence(1), Sequence(0));
        let mut history = entry_events(&[
            (samples::register(1, "bob", "a"), b""),
            (samples::open_producer(2, "bob"), b""),
            (samples::subscribe(3, "bob", "news", WhenFull::Skip), b""),
            (
                Command::SendBatch { producer, sequence, confirmed, to: Target::Topic("news"), sizes: vec![1; 3] },
                b"abc",
            ),
        ]);
        assert_eq!(verify(&history), Ok(()));
        falsify(&mut history[3], "Offset(1)", "Offset(2)");
        assert!(verify(&history).is_err());
    }

    #[test]
    fn presence_events_add_up_to_the_client_list() {
        let history = history();
        for (at, from, to) in [
            (3, "change: Online", "change: Deregistered"),
            (3, "online: true", "online: false"),
            (1, "Presence(", "Nothing("),
            (0, "server: \"a\"", "server: \"b\""),
        ] {
            let mut history = history.clone();
            falsify(&mut history[at], from, to);
            assert!(verify(&history).is_err_and(|violation| violation.text.contains("imply")), "{from}");
        }
    }

    #[test]
    fn an_ack_is_confirmed_once_it_is_applied() {
        let history = history();
        let process = Process { client: "bob".to_owned(), generation: 1 };
        let wrote = |what| Entry { at: std::time::Duration::ZERO, process: process.clone(), observation: what };
        let attached = Observation::Attached { session: 1, inbox: "bob".to_owned(), registration: Id::at(2, 0).0 };
        let confirmed = |to| wrote(Observation::Confirmed { session: 1, inbox: "bob".to_owned(), to });
        let verify = |entries: usize, to| {
            let mut checker = ModelChecker::default();
            checker.read("a", &bootstrap(0))?;
            checker.read_journal(&wrote(attached.clone()))?;
            history[..entries].iter().try_for_each(|entry| checker.read("a", &applied(entry)))?;
            checker.read_journal(&confirmed(to))
        };
        assert_eq!(verify(6, 1), Ok(()));
        assert_eq!(verify(5, 1).map_err(|violation| violation.guarantee), Err(Guarantee::Deduplicated));
        assert_eq!(verify(6, 2).map_err(|violation| violation.guarantee), Err(Guarantee::Deduplicated));
        // The same holds for an individual ack.
        let single = Observation::Acked { session: 1, inbox: "bob".to_owned(), from: 1, to: 1 };
        let verify = |entries: usize| {
            let mut checker = ModelChecker::default();
            checker.read("a", &bootstrap(0))?;
            [attached.clone(), single.clone()].into_iter().try_for_each(|what| checker.read_journal(&wrote(what)))?;
            history[..entries].iter().try_for_each(|entry| checker.read("a", &applied(entry)))?;
            checker.read_journal(&confirmed(0))
        };
        assert_eq!(verify(6), Ok(()));
        assert_eq!(verify(5).map_err(|violation| violation.guarantee), Err(Guarantee::Deduplicated));
    }

    /// Checks a history in which `sender` sends one message and `command` follows.
    fn after_a_message(sender: &'static str, command: Command<'static>) -> Result<ModelChecker, Violation> {
        let register = |request_id, name| (samples::register(request_id, name, "a"), &b""[..]);
        let (producer, sequence, confirmed) = (Id::at(3, 0), Sequence(1), Sequence(0));
        let entries = entry_events(&[
            register(1, sender),
            register(2, "bob"),
            (samples::open_producer(3, sender), b""),
            (Command::Send { producer, sequence, confirmed, to: "bob" }, b"hello"),
            (command, b""),
        ]);
        let mut checker = ModelChecker::default();
        checker.read("a", &bootstrap(0))?;
        checker.read_journal(&journal_entry(fixtures::attached_to(1, Id::at(2, 0).0)))?;
        entries.iter().try_for_each(|entry| checker.read("a", &applied(entry)))?;
        Ok(checker)
    }

    fn journal_entry(what: Observation) -> Entry {
        Entry {
            at: std::time::Duration::ZERO,
            process: Process { client: "bob".to_owned(), generation: 1 },
            observation: what,
        }
    }

    #[test]
    fn client_cannot_confirm_more_than_was_issued() {
        let producer = Id::at(3, 0);
        let confirms = |up_to| Command::Confirm { producer, confirmed: Sequence(up_to) };
        let collects = |up_to| Command::CollectReceipts { producer, up_to };
        let verify =
            |sender, command| after_a_message(sender, command).map(drop).map_err(|violation| violation.guarantee);
        assert_eq!(verify("alice", confirms(1)), Ok(()));
        assert_eq!(verify("alice", confirms(2)), Err(Guarantee::Honest));
        assert_eq!(verify("alice", collects(0)), Ok(()));
        assert_eq!(verify("alice", collects(1)), Err(Guarantee::Durable));
        assert_eq!(verify("fuzz1", collects(1)), Ok(()), "the fuzzer's claims are not checked");
    }

    #[test]
    fn consumer_claims_must_match_its_journal() {
        let (registration, epoch) = (Id::at(2, 0), Epoch(1));
        let acks =
            || Command::Ack { registration, epoch, up_to: Offset(1), ranges: Vec::new(), request_id: None, name: None };
        let leaves = || Command::Detach { request_id: 9, consumer: registration, epoch, delivered: Some(1) };
        for (command, guarantee) in [(acks(), Guarantee::Durable), (leaves(), Guarantee::Deduplicated)] {
            let verify = |writes: Option<Observation>| {
                let mut checker = after_a_message("alice", command.clone())?;
                writes.into_iter().try_for_each(|what| checker.read_journal(&journal_entry(what)))?;
                checker.check_consumer_claims()
            };
            assert_eq!(verify(None).map_err(|violation| violation.guarantee), Err(guarantee));
            // The journal record arrives in the same step as the claim.
            assert_eq!(verify(Some(fixtures::delivered(1, 1, 1))), Ok(()));
        }
    }

    #[test]
    fn restored_cluster_is_not_checked() {
        let mut checker = ModelChecker::default();
        assert_eq!(checker.read("a", &bootstrap(70)), Ok(()));
        assert_eq!(checker.read("a", &applied(&EntryEffects { index: 71, ..EntryEffects::default() })), Ok(()));
        assert!(checker.model.is_none());
    }
}
