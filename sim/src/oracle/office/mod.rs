//! What the log says, carried out once more by the naive model that the post office's own tests are held against
//! (`tests/post_office_model`): for each entry, servers must have told whoever waits the same as it tells.
//!
//! Clients see little of what a server does: an acknowledgement that should have counted for nothing changes nothing that
//! they would notice most of the time. Here every effect of every entry counts, the moment that the first server applies
//! it. What goes wrong is told as the promise to clients that the effect is for. Beside that, servers have to count as much as there is
//! ([`counts`]), and to close what they open for others ([`lent`]).

mod claims;
mod counts;
mod lent;
#[path = "../../../../tests/post_office_model/model.rs"]
#[allow(missing_docs, dead_code, unreachable_pub, reason = "a test's")]
mod model;
mod present;
#[path = "../../../../tests/post_office_model/requests.rs"]
#[allow(missing_docs, unreachable_pub, reason = "a test's")]
mod requests;
#[path = "../../../../tests/post_office_model/sharing.rs"]
#[allow(missing_docs, unreachable_pub, reason = "a test's")]
mod sharing;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use restante_proto::batch::{Batch, decode_entry};
use restante_proto::command::Command;
use restante_proto::{Id, Quotas, RegistrationId, frame};
use restante_state::{BatchVerdict, Effect, check_command};
use xxhash_rust::xxh3::xxh3_64;

use super::{Promise, Violation};
use crate::history::{Entry, What};
use crate::scenario::Stored;
use claims::Taken;
use lent::Lent;
use model::{Model, Told};
use present::Present;

/// What servers count is looked at behind every so many entries: it costs about as much as an entry does, and what is wrong stays wrong.
const LOOKS_EVERY: u64 = 8;

/// The model, and how far it has come. Feed it with what servers tell of the entries that they apply.
#[derive(Debug, Default)]
pub(crate) struct Office {
    /// The model, if the cluster began with nothing: one that began with a backup's state is not followed.
    model: Option<Model>,
    /// Who is there, as the servers tell it.
    present: Present,
    /// What they have open for others.
    lent: Lent,
    /// The last entry that was carried out.
    last: u64,
    /// Which registration's inbox each attachment reads.
    attached: BTreeMap<u64, Id>,
    /// What each attachment has acknowledged and has not been told to be durable.
    acknowledged: BTreeMap<u64, Vec<RangeInclusive<u64>>>,
    /// The last position that anybody took out of each inbox, of those that journals tell of.
    taken: BTreeMap<RegistrationId, u64>,
    /// What readers have said that they took, and nobody is known to have taken. They may have written it down a moment ago.
    doubtful: Vec<Taken>,
}

/// What a server told of an entry that it applied: its index, its bytes, and a line for each effect.
///
/// ```text
/// index=7 entry=BASE64 clients=2 streams=1
/// Batch { … }
/// Sent { … }
/// ```
struct Applied<'a> {
    index: u64,
    entry: Bytes,
    /// The first line, which also has what the server counts.
    counts: &'a str,
    effects: Vec<&'a str>,
}

impl Office {
    /// Reads what a host told.
    ///
    /// # Errors
    /// The promise that is broken by what was told to somebody; or what cannot be read, as a promise that is not kept either.
    pub(crate) fn read(&mut self, host: &str, kind: &str, detail: &str) -> Result<(), Violation> {
        let read = match kind {
            "founded" => self.founded(detail),
            "node" | "own-streams" => {
                self.lent.read(host, kind, detail);
                Some(())
            }
            "entry" if self.model.is_some() => match Applied::read(detail) {
                // Another server was first: that both say the same is seen by their digests.
                Some(applied) if applied.index <= self.last => Some(()),
                Some(applied) => return self.follow(host, &applied),
                None => None,
            },
            _ => Some(()),
        };
        read.ok_or_else(|| Violation {
            promise: Promise::Honest,
            text: format!("{host} tells what cannot be read of an applied entry: {detail}"),
        })
    }

    /// Reads what a client wrote down. What it was told has to be so by then.
    ///
    /// # Errors
    /// The promise that is broken by telling it.
    pub(crate) fn hear(&mut self, entry: &Entry) -> Result<(), Violation> {
        match &entry.what {
            What::Attached { session, registration, .. } => {
                self.attached.insert(*session, Id(*registration));
                self.taken.entry(Id(*registration)).or_default();
            }
            What::Delivered { session, position, .. } => {
                let taken = self.attached.get(session).and_then(|registration| self.taken.get_mut(registration));
                taken.into_iter().for_each(|taken| *taken = (*taken).max(*position));
            }
            What::Acknowledged { session, from, to, .. } => {
                self.acknowledged.entry(*session).or_default().push(*from..=*to);
            }
            What::Confirmed { session, inbox, to } => {
                let registration = self.attached.get(session);
                let client =
                    self.model.as_mut().zip(registration).and_then(|(model, id)| model.client(*id)).map(|it| &*it);
                // Its registration may have ended since.
                if let Some(floor) = client.map(|client| client.floor()).filter(|floor| floor < to) {
                    let text = format!(
                        "{} was told that its acknowledgements of {inbox}'s inbox up to {to} are durable, and those that \
                         were applied end at {floor}",
                        entry.process
                    );
                    return Err(Violation { promise: Promise::Once, text });
                }
                let told = self.acknowledged.remove(session).unwrap_or_default();
                let waiting = client.map(|client| client.waiting()).unwrap_or_default();
                let lost = waiting.iter().find(|(at, _)| told.iter().any(|range| range.contains(at)));
                if let Some((lost, _)) = lost {
                    let text = format!(
                        "{} was told that its acknowledgement of position {lost} in {inbox}'s inbox is durable, and it was \
                         not applied",
                        entry.process
                    );
                    return Err(Violation { promise: Promise::Once, text });
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether these servers have closed all that they had open for others and know nothing of any more.
    ///
    /// # Errors
    /// What is open for nobody.
    pub(crate) fn lends_nothing<'a>(&self, mut servers: impl Iterator<Item = &'a str>) -> Result<(), String> {
        let Some(model) = &self.model else { return Ok(()) };
        match servers.find_map(|server| Some((server, self.lent.forgotten(server, model)?))) {
            Some((server, stream)) => {
                Err(format!("{server} had stream {stream} open for somebody who has none, forgot it, and it is open"))
            }
            None => Ok(()),
        }
    }

    /// Judges what readers have said that they took. To be asked once everything is heard that was written down until now.
    ///
    /// # Errors
    /// Nobody has taken it.
    pub(crate) fn judge_readers(&mut self) -> Result<(), Violation> {
        for Taken { registration, last, promise } in std::mem::take(&mut self.doubtful) {
            if let Some(taken) = self.taken.get(&registration).filter(|taken| **taken < last) {
                let text = format!(
                    "a reader of registration {registration}'s inbox says that it took everything up to {last}, and \
                     nobody has got further than {taken} there"
                );
                return Err(Violation { promise, text });
            }
        }
        Ok(())
    }

    /// Whether these are the contents of messages that came to those places.
    ///
    /// # Errors
    /// The first that is not.
    pub(crate) fn holds(&self, contents: &[Stored]) -> Result<(), String> {
        let Some(model) = &self.model else { return Ok(()) };
        for Stored { registration, position, digest } in contents {
            // Its registration may have ended since.
            let Some(client) = model.clients.iter().find(|client| client.id.0 == *registration) else { continue };
            let mail = position.checked_sub(1).and_then(|at| client.mail.get(at as usize));
            if mail.is_none_or(|mail| xxh3_64(&mail.content) != *digest) {
                return Err(format!("message {position} in {}'s inbox is another one than was sent", client.name));
            }
        }
        Ok(())
    }

    /// `applied=0 quotas=BASE64`, and a line `incarnation name address` for each member.
    fn founded(&mut self, detail: &str) -> Option<()> {
        let mut lines = detail.lines();
        let first = lines.next()?;
        // Another cluster may be founded in place of one that has done nothing.
        if self.last > 0 || field(first, "applied")? != "0" {
            return Some(());
        }
        let mut model = Model::default();
        if let Some(quotas) = field(first, "quotas") {
            model.quotas = postcard::from_bytes::<Quotas>(&STANDARD.decode(quotas).ok()?).ok()?;
        }
        for line in lines {
            let mut words = line.split(' ');
            let (incarnation, name, address) = (words.next()?.parse().ok()?, words.next()?, words.next()?);
            model.servers.push((name.to_owned(), address.to_owned(), Some(incarnation)));
        }
        (self.model, self.present) = (Some(model), Present::default());
        Some(())
    }

    fn follow(&mut self, host: &str, applied: &Applied<'_>) -> Result<(), Violation> {
        self.last = applied.index;
        let Some(model) = &mut self.model else { return Ok(()) };
        let (mut claims, taken, doubtful) = (Ok(()), &self.taken, &mut self.doubtful);
        let mut before = |model: &Model, command: &Command<'_>| {
            if claims.is_ok() {
                claims = claims::judge(model, command);
            }
            let is_new = |said: &Taken| taken.get(&said.registration).is_some_and(|taken| *taken < said.last);
            doubtful.extend(Taken::said_by(command).filter(|said| is_new(said) && !said.is_acknowledged(model)));
        };
        let Some(told) = carry_out(model, applied.index, &applied.entry, &mut before) else {
            let text = format!("{host} applied entry {}, which cannot be read", applied.index);
            return Err(Violation { promise: Promise::Honest, text });
        };
        claims?;
        self.present.follow(applied.effects.iter().copied());
        if let Some(why) = self.present.differs(model) {
            let text = format!("who follows presence at {host} believes after entry {} that {why}", applied.index);
            return Err(Violation { promise: Promise::Honest, text });
        }
        let expected: Vec<String> = told.iter().map(|effect| format!("{effect:?}")).collect();
        let expected = comparable(expected.iter().map(String::as_str));
        let seen = comparable(applied.effects.iter().copied());
        let Some(at) = (0..expected.len().max(seen.len())).find(|at| expected.get(*at) != seen.get(*at)) else {
            let looks = applied.index.is_multiple_of(LOOKS_EVERY);
            return if looks { counts::judge(host, applied.counts, model) } else { Ok(()) };
        };
        let (expected, seen) = (expected.get(at).map(String::as_str), seen.get(at).map(String::as_str));
        Err(Violation {
            promise: promise_of(expected, seen),
            text: format!(
                "entry {} brought about, at {host}, {}, and should have brought about {}",
                applied.index,
                seen.unwrap_or("nothing more"),
                expected.unwrap_or("nothing more")
            ),
        })
    }
}

impl<'a> Applied<'a> {
    fn read(detail: &'a str) -> Option<Self> {
        let mut lines = detail.lines();
        let first = lines.next()?;
        let index = field(first, "index")?.parse().ok()?;
        let entry = STANDARD.decode(field(first, "entry")?).ok()?.into();
        Some(Self { index, entry, counts: first, effects: lines.collect() })
    }
}

/// The value of a field in `name=value` words.
fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
}

/// What the model tells of an entry. `before` is shown each command before it is carried out. `None`: that is no entry.
fn carry_out(
    model: &mut Model,
    index: u64,
    entry: &Bytes,
    before: &mut dyn FnMut(&Model, &Command<'_>),
) -> Option<Told> {
    let (header, batches) = decode_entry(entry).ok()?;
    model.time = model.time.max(header.time.0);
    let mut told = Told::new();
    model.deliver_due(&mut told);
    model.expire(&mut told);
    let mut place = 0;
    for Batch { header, frames } in batches {
        let origin = header.origin;
        let verdict = model.batch(origin, header.sequence);
        told.push(Effect::Batch { origin, sequence: header.sequence, verdict });
        let mut frames = frames;
        let mut at = place;
        while verdict == BatchVerdict::Applied && !frames.is_empty() {
            let next = frame::split_bytes(&mut frames).ok().flatten();
            let command = next.as_ref().and_then(|next| check_command(next.kind, &next.payload).ok());
            match (command, u16::try_from(at)) {
                (Some((command, content)), Ok(ordinal)) if at - place < header.commands => {
                    before(model, &command);
                    model.command(origin, Id::at(index, ordinal), &command, content, &mut told);
                }
                _ => {
                    model.malformed += 1;
                    told.push(Effect::Skipped { origin, reason: "" });
                }
            }
            if next.is_none() {
                break;
            }
            at += 1;
        }
        place += header.commands;
    }
    Some(told)
}

/// Effects as both tell them: who comes and goes is judged by what it adds up to ([`Present`]), why a command is malformed is not compared, and streams
/// that one tick closes come in any order.
fn comparable<'a>(effects: impl Iterator<Item = &'a str>) -> Vec<String> {
    let is_closed = |effect: &String| effect.starts_with("StreamClosed");
    let effects = effects.filter(|effect| !effect.starts_with("Presence"));
    let mut effects: Vec<String> = effects
        .map(|effect| match effect.split_once(", reason: ") {
            Some((skipped, _)) if effect.starts_with("Skipped") => skipped.to_owned(),
            _ => effect.to_owned(),
        })
        .collect();
    effects.chunk_by_mut(|a, b| is_closed(a) && is_closed(b)).for_each(|run| run.sort_unstable());
    effects
}

/// The promise that an effect is for: of the one that is missing, or of what came instead or besides. A batch is judged before
/// all that it brings about, so that one of another kind beside it is one too many, or missing.
fn promise_of(expected: Option<&str>, seen: Option<&str>) -> Promise {
    let kind = |effect: &str| effect.split([' ', '(']).next().unwrap_or_default().to_owned();
    let (expected, seen) = (expected.map(kind), seen.map(kind));
    match (expected.as_deref(), seen.as_deref()) {
        (Some("Batch"), Some("Batch")) => Promise::Once,
        (None | Some("Batch"), Some(besides)) => promise_of_one(besides, false),
        (Some(missing), None | Some("Batch")) => promise_of_one(missing, true),
        (Some("Arrived"), Some(other)) if other != "Arrived" => Promise::Durable,
        (Some(_), Some("Arrived")) => Promise::Once,
        (Some(expected), Some(seen)) => match promise_of_one(expected, true) {
            Promise::Honest => promise_of_one(seen, false),
            promise => promise,
        },
        (None, None) => Promise::Honest,
    }
}

fn promise_of_one(kind: &str, missing: bool) -> Promise {
    match (kind, missing) {
        ("Batch", _) | ("Arrived", false) => Promise::Once,
        ("Arrived", true) => Promise::Durable,
        ("Acknowledged" | "Fenced" | "Left", _) => Promise::OneReader,
        ("StreamClosed", _) => Promise::Available,
        _ => Promise::Honest,
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use restante_proto::batch::{BatchHeader, encode_entry};
    use restante_proto::{Epoch, Number, Origin, Position, Time};
    use restante_state::PostOffice;

    use super::super::examples;
    use super::*;
    use crate::history::Process;

    const ORIGIN: Origin = Origin { incarnation: 1, boot: 1 };

    /// What a server tells of these commands, one entry each.
    fn told(commands: &[(Command<'_>, &[u8])]) -> Vec<String> {
        let mut office = PostOffice::default();
        let one = |(n, (command, content)): (u64, &(Command<'_>, &[u8]))| {
            let mut frames = BytesMut::new();
            command.put(&mut frames, content);
            let header = BatchHeader { origin: ORIGIN, sequence: n, bytes: frames.len() as u32, commands: 1 };
            let entry = encode_entry(Time(n), &[Batch { header, frames: frames.freeze() }]);
            let mut text = format!("index={n} entry={}", STANDARD.encode(&entry));
            office.apply_entry(n, &entry, &mut |effect| text.push_str(&format!("\n{effect:?}"))).expect("an entry");
            text
        };
        (1..).zip(commands).map(one).collect()
    }

    /// Two clients, of whom one sends the other a message, who takes it.
    fn history() -> Vec<String> {
        let register = |nonce, name| (Command::Register { nonce, name, home: "a" }, &b""[..]);
        let stream = Id::at(3, 0);
        told(&[
            register(1, "alice"),
            register(2, "bob"),
            (Command::OpenStream { nonce: 3, name: "alice" }, b""),
            (
                Command::Attach {
                    nonce: 4,
                    name: "bob",
                    home: "a",
                    expected: restante_proto::Epoch(0),
                    resumes: None,
                    window: 9,
                },
                b"",
            ),
            (
                Command::Send {
                    stream,
                    number: restante_proto::Number(1),
                    confirmed: restante_proto::Number(0),
                    to: "bob",
                },
                b"hello",
            ),
            (
                Command::Acknowledge {
                    registration: Id::at(2, 0),
                    epoch: restante_proto::Epoch(1),
                    up_to: restante_proto::Position(1),
                    ranges: Vec::new(),
                },
                b"",
            ),
        ])
    }

    fn judge(entries: &[String]) -> Result<(), Violation> {
        let mut office = Office::default();
        office.read("a", "founded", "applied=0\n1 a a:1")?;
        entries.iter().try_for_each(|entry| office.read("a", "entry", entry))
    }

    #[test]
    fn what_servers_tell_of_a_history_is_accepted_once_or_thrice() {
        let history = history();
        assert_eq!(judge(&history), Ok(()));
        let thrice: Vec<String> = history.iter().flat_map(|entry| [entry, entry, entry]).cloned().collect();
        assert_eq!(judge(&thrice), Ok(()));
    }

    #[test]
    fn an_effect_that_is_another_one_or_missing_or_one_too_many_breaks_its_promise() {
        let history = history();
        for (at, from, to, promise) in [
            (4, "\nArrived", "\nPresence", Promise::Durable),
            (4, "Accepted(Position(1))", "Accepted(Position(2))", Promise::Honest),
            (4, "verdict: Applied", "verdict: Repeat", Promise::Once),
            (5, "up_to: Position(1)", "up_to: Position(0)", Promise::OneReader),
            (3, "epoch: Epoch(1)", "epoch: Epoch(2)", Promise::Honest),
        ] {
            let mut history = history.clone();
            let changed = history[at].replace(from, to);
            assert_ne!(history[at], changed, "{from} is there");
            history[at] = changed;
            assert_eq!(judge(&history).map_err(|violation| violation.promise), Err(promise), "{from}");
        }
        for (besides, promise) in [("Arrived", Promise::Once), ("Acknowledged", Promise::OneReader)] {
            let mut more = history.clone();
            more[4].push_str(&format!("\n{besides} {{ registration: Id(9), position: Position(1) }}"));
            assert_eq!(judge(&more).map_err(|violation| violation.promise), Err(promise));
        }
    }

    #[test]
    fn whoever_is_told_of_every_change_knows_who_is_there() {
        let history = history();
        for (at, from, to) in [
            (3, "change: Online", "change: Deregistered"),
            (3, "online: true", "online: false"),
            (1, "\nPresence(", "\nNothing("),
            (0, "home: \"a\"", "home: \"b\""),
        ] {
            let mut history = history.clone();
            let changed = history[at].replace(from, to);
            assert_ne!(history[at], changed, "{from} is there");
            history[at] = changed;
            assert!(judge(&history).is_err_and(|violation| violation.text.contains("believes")), "{from}");
        }
    }

    #[test]
    fn an_acknowledgement_is_confirmed_once_it_is_applied() {
        let history = history();
        let process = Process { client: "bob".to_owned(), life: 1 };
        let wrote = |what| Entry { at: std::time::Duration::ZERO, process: process.clone(), what };
        let attached = What::Attached { session: 1, inbox: "bob".to_owned(), registration: Id::at(2, 0).0 };
        let confirmed = |to| wrote(What::Confirmed { session: 1, inbox: "bob".to_owned(), to });
        let judge = |entries: usize, to| {
            let mut office = Office::default();
            office.read("a", "founded", "applied=0\n1 a a:1")?;
            office.hear(&wrote(attached.clone()))?;
            history[..entries].iter().try_for_each(|entry| office.read("a", "entry", entry))?;
            office.hear(&confirmed(to))
        };
        assert_eq!(judge(6, 1), Ok(()));
        assert_eq!(judge(5, 1).map_err(|violation| violation.promise), Err(Promise::Once));
        assert_eq!(judge(6, 2).map_err(|violation| violation.promise), Err(Promise::Once));
        // By itself, too.
        let single = What::Acknowledged { session: 1, inbox: "bob".to_owned(), from: 1, to: 1 };
        let judge = |entries: usize| {
            let mut office = Office::default();
            office.read("a", "founded", "applied=0\n1 a a:1")?;
            [attached.clone(), single.clone()].into_iter().try_for_each(|what| office.hear(&wrote(what)))?;
            history[..entries].iter().try_for_each(|entry| office.read("a", "entry", entry))?;
            office.hear(&confirmed(0))
        };
        assert_eq!(judge(6), Ok(()));
        assert_eq!(judge(5).map_err(|violation| violation.promise), Err(Promise::Once));
    }

    /// What comes of it if one client has sent another one a message, and then somebody says that.
    fn after_a_message(sender: &'static str, says: Command<'static>) -> Result<Office, Violation> {
        let register = |nonce, name| (Command::Register { nonce, name, home: "a" }, &b""[..]);
        let (stream, number, confirmed) = (Id::at(3, 0), Number(1), Number(0));
        let entries = told(&[
            register(1, sender),
            register(2, "bob"),
            (Command::OpenStream { nonce: 3, name: sender }, b""),
            (Command::Send { stream, number, confirmed, to: "bob" }, b"hello"),
            (says, b""),
        ]);
        let mut office = Office::default();
        office.read("a", "founded", "applied=0\n1 a a:1")?;
        office.hear(&wrote(examples::attached_to(1, Id::at(2, 0).0)))?;
        entries.iter().try_for_each(|entry| office.read("a", "entry", entry))?;
        Ok(office)
    }

    fn wrote(what: What) -> Entry {
        Entry { at: std::time::Duration::ZERO, process: Process { client: "bob".to_owned(), life: 1 }, what }
    }

    #[test]
    fn nobody_has_more_than_there_was() {
        let stream = Id::at(3, 0);
        let confirms = |up_to| Command::Confirm { stream, confirmed: Number(up_to) };
        let collects = |up_to| Command::CollectReceipts { stream, up_to };
        let judge = |sender, says| after_a_message(sender, says).map(drop).map_err(|violation| violation.promise);
        assert_eq!(judge("alice", confirms(1)), Ok(()));
        assert_eq!(judge("alice", confirms(2)), Err(Promise::Honest));
        assert_eq!(judge("alice", collects(0)), Ok(()));
        assert_eq!(judge("alice", collects(1)), Err(Promise::Durable));
        assert_eq!(judge("wild1", collects(1)), Ok(()), "that one says what it likes");
    }

    #[test]
    fn a_reader_has_taken_what_it_says() {
        let (registration, epoch) = (Id::at(2, 0), Epoch(1));
        let acknowledges = || Command::Acknowledge { registration, epoch, up_to: Position(1), ranges: Vec::new() };
        let leaves = || Command::Detach { nonce: 9, registration, epoch, delivered: Some(Position(1)) };
        for (says, promise) in [(acknowledges(), Promise::Durable), (leaves(), Promise::Once)] {
            let judge = |writes: Option<What>| {
                let mut office = after_a_message("alice", says.clone())?;
                writes.into_iter().try_for_each(|what| office.hear(&wrote(what)))?;
                office.judge_readers()
            };
            assert_eq!(judge(None).map_err(|violation| violation.promise), Err(promise));
            // It wrote it down in the same moment.
            assert_eq!(judge(Some(examples::delivered(1, 1, 1))), Ok(()));
        }
    }

    #[test]
    fn a_cluster_that_began_with_a_state_is_not_followed() {
        let mut office = Office::default();
        assert_eq!(office.read("a", "founded", "applied=70\n1 a a:1"), Ok(()));
        assert_eq!(office.read("a", "entry", "index=71 entry="), Ok(()));
        assert!(office.model.is_none());
    }
}
