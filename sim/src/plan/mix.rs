//! What clients do besides sending and reading at their pace, and the quotas that they run into.
//!
//! A line each, left out of a plan's text where it says what is so anyway.

use std::fmt;
use std::ops::RangeInclusive;

use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_proto::limits;

use super::parse::{millis, number, range};
use super::{Millis, range as range_text};
use crate::random::Stream;

/// What clients do. Most are chances: so many of a hundred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mix {
    /// Send streams that a client uses at once, like several programs of its name.
    pub programs: u64,
    /// Inboxes that a client reads, most of them on one connection.
    pub inboxes: u64,
    /// Sends that go to the first client.
    pub hot: u64,
    /// Streams whose next send waits for the receipt of the one before.
    pub closed: u64,
    /// Sends for whose receipt nobody waits.
    pub forget: u64,
    /// Streams that are dropped with sends on their way.
    pub abandon: u64,
    /// Clients that close with sends on their way, and come back.
    pub quit: u64,
    /// Clients that end their registration now and then, and register again.
    pub renew: u64,
    /// Clients whose inbox another program takes now and then, and gives back.
    pub steal: u64,
    /// Attachments that fall asleep now and then.
    pub sleepy: u64,
    /// For how long.
    pub sleep: RangeInclusive<Millis>,
    /// Attachments that acknowledge nothing until the faults are over.
    pub deaf: u64,
    /// Attachments that acknowledge each message by itself, and leave some out until they end.
    pub picky: u64,
    /// Attachments that put things off: they acknowledge when their window is full, or when somebody waits for it, and look at nothing
    /// any more in the last moment before they leave.
    pub lazy: u64,
    /// Clients that also write to servers by hand, and repeat each send at another one.
    pub by_hand: u64,
    /// Clients that ask who is there, and servers how they stand.
    pub ask: u64,
    /// Clients that read by HTTP, and send by it besides.
    pub http: u64,
    /// Of them, those that speak `/v1` and not the older routes, where nobody shares.
    pub api: u64,
    /// Of what these send, that goes as a batch.
    pub batches: u64,
    /// Clients that join channels, send to many, and ask what becomes of it.
    pub share: u64,
    /// Clients that ask others and wait for their replies.
    pub request: u64,
    /// Clients that also say whatever a client may say, sense or nonsense, under names that nobody else uses.
    pub wild: u64,
    /// Clients that have a page which shows an inbox that nobody reads.
    pub pages: u64,
    /// Clients that make backups.
    pub backup: u64,
    /// How often the first client uses an inbox that it has for itself, by one server after the other.
    pub locker: u64,
    /// Whether somebody has clients moved away from a server as soon as it stands still.
    pub caretaker: u64,
    /// Connections whose settings are unusual: small windows, little room, short patience.
    pub tuned: u64,
    /// Sends that expire, long after the run: what comes due before that does not wait for them.
    pub expiring: u64,
    /// Sends, of a thousand, with a body about as large as it may be.
    pub large: u64,
    /// Messages that may wait in one inbox.
    pub inbox: u64,
    /// Sends of one stream that may be unconfirmed.
    pub window: u64,
    /// Milliseconds after which the cluster closes a send stream that was silent.
    pub idle: u64,
    /// Bytes of commands that a server holds for its clients.
    pub pending: u64,
    /// Commands that a server sends into the log together.
    pub batch: u64,
    /// Connections that a server accepts.
    pub connections: u64,
    /// Send streams that a client may have open.
    pub streams: u64,
    /// Bytes that may wait in one inbox.
    pub room: u64,
    /// Bytes of a snapshot that go to another server at once.
    pub chunk: u64,
    /// Bytes that a server delivers, shows or verifies at once.
    pub portion: u64,
    /// Milliseconds within which a server verifies all that it has stored.
    pub scrub: u64,
    /// Bytes that a socket takes before the other end has read any.
    pub socket: u64,
    /// Bytes a second that a connection of a client carries, each way.
    pub rate: u64,
    /// Bytes a second that a connection between servers carries, each way.
    pub peer_rate: u64,
    /// Milliseconds that each sync of a checkpoint takes longer than others, at most: much may happen while one is written.
    pub flush: u64,
    /// Milliseconds for which nothing happens once everything has healed: what has to last for a while shows whether it does.
    pub lull: u64,
    /// Servers that come back at another port when they start again.
    pub moves: u64,
    /// Whether the servers were told of other quotas than the one that founds the cluster. Those count for nothing.
    pub unalike: u64,
}

impl Default for Mix {
    fn default() -> Self {
        Self {
            programs: 1,
            inboxes: 1,
            hot: 0,
            closed: 0,
            forget: 0,
            abandon: 0,
            quit: 0,
            renew: 0,
            steal: 0,
            sleepy: 0,
            sleep: Millis(100)..=Millis(2000),
            deaf: 0,
            picky: 0,
            lazy: 0,
            by_hand: 0,
            ask: 0,
            http: 0,
            api: 0,
            batches: 0,
            share: 0,
            request: 0,
            wild: 0,
            pages: 0,
            backup: 0,
            locker: 0,
            caretaker: 0,
            tuned: 0,
            expiring: 0,
            large: 0,
            inbox: limits::INBOX_MESSAGES_DEFAULT,
            window: u64::from(limits::STREAM_WINDOW_DEFAULT),
            idle: limits::STREAM_IDLE_MS_DEFAULT,
            pending: limits::PENDING_BYTES_DEFAULT as u64,
            batch: limits::BATCH_COMMANDS_MAX as u64,
            connections: limits::CONNECTIONS_DEFAULT as u64,
            streams: u64::from(limits::STREAMS_PER_CLIENT_DEFAULT),
            room: limits::INBOX_BYTES_DEFAULT,
            chunk: limits::SNAPSHOT_CHUNK_BYTES as u64,
            portion: 1 << 20,
            scrub: limits::SCRUB_PERIOD_DEFAULT.as_millis() as u64,
            socket: u64::MAX,
            rate: u64::MAX,
            peer_rate: u64::MAX,
            flush: 0,
            lull: 0,
            moves: 0,
            unalike: 0,
        }
    }
}

/// The word of each setting that is a number, where it is, and its bounds.
type Numbers = [(&'static str, fn(&mut Mix) -> &mut u64, RangeInclusive<u64>); 46];

const NUMBERS: Numbers = [
    ("programs", |mix| &mut mix.programs, 1..=8),
    ("inboxes", |mix| &mut mix.inboxes, 1..=8),
    ("hot", |mix| &mut mix.hot, 0..=100),
    ("closed", |mix| &mut mix.closed, 0..=100),
    ("forget", |mix| &mut mix.forget, 0..=100),
    ("abandon", |mix| &mut mix.abandon, 0..=100),
    ("quit", |mix| &mut mix.quit, 0..=100),
    ("renew", |mix| &mut mix.renew, 0..=100),
    ("steal", |mix| &mut mix.steal, 0..=100),
    ("sleepy", |mix| &mut mix.sleepy, 0..=100),
    ("deaf", |mix| &mut mix.deaf, 0..=100),
    ("picky", |mix| &mut mix.picky, 0..=100),
    ("lazy", |mix| &mut mix.lazy, 0..=100),
    ("by-hand", |mix| &mut mix.by_hand, 0..=100),
    ("ask", |mix| &mut mix.ask, 0..=100),
    ("http", |mix| &mut mix.http, 0..=100),
    ("api", |mix| &mut mix.api, 0..=100),
    ("batches", |mix| &mut mix.batches, 0..=100),
    ("share", |mix| &mut mix.share, 0..=100),
    ("request", |mix| &mut mix.request, 0..=100),
    ("wild", |mix| &mut mix.wild, 0..=100),
    ("pages", |mix| &mut mix.pages, 0..=100),
    ("backup", |mix| &mut mix.backup, 0..=100),
    ("locker", |mix| &mut mix.locker, 0..=1000),
    ("caretaker", |mix| &mut mix.caretaker, 0..=1),
    ("tuned", |mix| &mut mix.tuned, 0..=100),
    ("expiring", |mix| &mut mix.expiring, 0..=100),
    ("large", |mix| &mut mix.large, 0..=1000),
    ("inbox", |mix| &mut mix.inbox, 1..=u64::MAX),
    // A client keeps a little below it.
    ("window", |mix| &mut mix.window, 2..=u32::MAX as u64),
    ("idle", |mix| &mut mix.idle, 1..=u64::MAX),
    ("pending", |mix| &mut mix.pending, 1..=u64::MAX),
    ("batch", |mix| &mut mix.batch, 1..=limits::BATCH_COMMANDS_MAX as u64),
    ("connections", |mix| &mut mix.connections, 1..=u64::MAX),
    ("streams", |mix| &mut mix.streams, 1..=u32::MAX as u64),
    ("room", |mix| &mut mix.room, 1..=u64::MAX),
    ("chunk", |mix| &mut mix.chunk, 1..=1 << 30),
    ("portion", |mix| &mut mix.portion, 1..=1 << 20),
    ("scrub", |mix| &mut mix.scrub, 1..=u64::MAX),
    ("socket", |mix| &mut mix.socket, 1..=u64::MAX),
    ("rate", |mix| &mut mix.rate, 1000..=u64::MAX),
    ("peer-rate", |mix| &mut mix.peer_rate, 1000..=u64::MAX),
    ("flush", |mix| &mut mix.flush, 0..=10_000),
    ("lull", |mix| &mut mix.lull, 0..=3_600_000),
    ("moves", |mix| &mut mix.moves, 0..=100),
    ("unalike", |mix| &mut mix.unalike, 0..=1),
];

/// Habits of a share of the clients, or of their readers and connections, and how likely a plan has them.
const SHARES: [(&str, f64); 12] = [
    ("http", 0.35),
    ("share", 0.5),
    ("request", 0.4),
    ("api", 0.7),
    ("batches", 0.5),
    ("tuned", 0.4),
    ("picky", 0.3),
    // Not where clients share: see below.
    ("wild", 0.8),
    ("pages", 0.5),
    ("backup", 0.2),
    ("moves", 0.15),
    ("expiring", 0.4),
];

impl Mix {
    /// Reads a line, if it is one of these.
    pub(super) fn read_line(&mut self, word: &str, rest: &str) -> Result<bool, String> {
        if word == "sleep" {
            self.sleep = range(rest, millis)?;
            return Ok(true);
        }
        let Some((_, at, bounds)) = NUMBERS.iter().find(|(name, ..)| *name == word) else { return Ok(false) };
        let value: u64 = number(rest)?;
        if !bounds.contains(&value) {
            return Err(format!("`{word}` is {} to {}", bounds.start(), bounds.end()));
        }
        *at(self) = value;
        Ok(true)
    }

    /// Draws the [`SHARES`], each from a stream of its own: one that is added moves no other draw.
    pub(super) fn draw_shares(&mut self, stream: impl Fn(&str) -> Stream) {
        for (word, chance) in SHARES {
            let mut random = stream(word);
            if random.random_bool(chance)
                && let Some((_, at, _)) = NUMBERS.iter().find(|(name, ..)| *name == word)
            {
                *at(self) = random.random_range(1..=100);
            }
        }
        // Backups know large messages only if they are made while some wait.
        if self.large > 0 && stream("large backups").random_bool(0.5) {
            self.backup = 100;
        }
        // What goes to everybody comes to those names, too, of which the judge of sharing knows nothing.
        if self.share > 0 {
            (self.wild, self.pages) = (0, 0);
        }
    }

    /// Whether streams are closed in the middle of a run: a client's sends go on in another one, under other numbers.
    pub fn streams_end(&self) -> bool {
        self.idle < limits::STREAM_IDLE_MS_DEFAULT
    }

    /// Whether those who ask have one question after the other, and those who are asked reply at once.
    pub fn asks_briskly(&self) -> bool {
        self.request % 4 == 1
    }

    /// Draws that streams end soon, in some of the plans where every stream is the library's, which opens another one by itself.
    pub(super) fn draw_idle(&mut self, random: &mut Stream) {
        if random.random_bool(0.7) && self.by_hand + self.http + self.request == 0 {
            self.idle = *[400, 1000, 3000].choose(random).unwrap_or(&1000);
            // What waits is numbered anew then, also what goes on terms of its own.
            self.expiring = self.expiring.max(30);
        }
    }

    /// Draws more than one inbox for each client, in some of the plans.
    pub(super) fn draw_inboxes(&mut self, random: &mut Stream) {
        if random.random_bool(0.2) {
            self.inboxes = random.random_range(2..=4);
        }
    }

    /// Draws small batches, in some of the plans: with what is usual, none is ever full. Who sends without a session waits for what
    /// becomes of one batch, so that it matters more there which one it is.
    pub(super) fn draw_batch(&mut self, random: &mut Stream) {
        if random.random_bool(if self.http > 0 { 0.6 } else { 0.3 }) {
            self.batch = *[1, 2, 3, 8].choose(random).unwrap_or(&1);
        }
    }

    /// Draws a mix: in a third of the plans, nothing special. Who has no session is drawn apart from it, since that came
    /// later and moves no other draw.
    pub(super) fn draw(random: &mut Stream) -> Self {
        let mut mix = Self::default();
        if random.random_bool(0.3) {
            return mix;
        }
        let mut some = |chance: f64, most: u64| match random.random_bool(chance) {
            true => random.random_range(1..=most),
            false => 0,
        };
        mix.programs = 1 + some(0.5, 3);
        mix.hot = some(0.3, 90);
        mix.closed = some(0.4, 100);
        mix.forget = some(0.4, 60);
        mix.abandon = some(0.3, 60);
        mix.quit = some(0.25, 60);
        mix.renew = some(0.25, 100);
        mix.steal = some(0.25, 100);
        mix.sleepy = some(0.4, 100);
        mix.deaf = some(0.3, 60);
        mix.by_hand = some(0.3, 100);
        mix.ask = some(0.5, 100);
        mix.large = some(0.08, 20);
        mix.sleep = Millis(some(0.5, 100))..=Millis(100 + some(0.8, 4000));
        if random.random_bool(0.35) {
            mix.inbox = *[1, 3, 10, 30, 100].choose(random).unwrap_or(&10);
        }
        if random.random_bool(0.3) {
            mix.window = *[2, 4, 16, 64].choose(random).unwrap_or(&16);
        }
        if random.random_bool(0.3) {
            mix.pending = *[1, 1 << 10, 16 << 10, 256 << 10].choose(random).unwrap_or(&1);
        }
        mix
    }
}

impl fmt::Display for Mix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mut mine, mut usual) = (self.clone(), Self::default());
        for (word, at, _) in NUMBERS {
            let value = *at(&mut mine);
            if value != *at(&mut usual) {
                writeln!(f, "{word} {value}")?;
            }
        }
        if self.sleep != usual.sleep {
            writeln!(f, "sleep {}", range_text(&self.sleep))?;
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::plan::Plan;

    /// Any mix.
    pub(in crate::plan) fn mix() -> impl Strategy<Value = Mix> {
        let numbers: Vec<_> = NUMBERS.iter().map(|(_, _, bounds)| bounds.clone()).collect();
        let sleep = (0u64..100, 100u64..100_000).prop_map(|(from, to)| Millis(from)..=Millis(to));
        (numbers, sleep).prop_map(|(numbers, sleep)| {
            let mut mix = Mix { sleep, ..Mix::default() };
            NUMBERS.iter().zip(numbers).for_each(|((_, at, _), value)| *at(&mut mix) = value);
            mix
        })
    }

    #[test]
    fn what_is_usual_is_not_written_and_every_number_has_its_bounds() {
        assert_eq!(Mix::default().to_string(), "");
        for (word, _, bounds) in NUMBERS {
            let mut mix = Mix::default();
            assert_eq!(mix.read_line(word, &bounds.start().to_string()), Ok(true));
            if let Some(more) = bounds.end().checked_add(1) {
                assert!(mix.read_line(word, &more.to_string()).is_err(), "{word}");
            }
        }
        assert_eq!(Mix::default().read_line("hats", "1"), Ok(false));
    }

    #[test]
    fn seeds_draw_everything_and_leave_everything_out() {
        let mixes: Vec<Mix> = (0..400).map(|seed| Plan::from_seed(seed).mix).collect();
        for (word, at, bounds) in NUMBERS {
            let usual = *at(&mut Mix::default());
            let drawn = mixes.iter().filter(|mix| *at(&mut (*mix).clone()) != usual).count();
            assert!((5..390).contains(&drawn), "{word} is drawn by {drawn} seeds");
            assert!(mixes.iter().all(|mix| bounds.contains(at(&mut mix.clone()))), "{word}");
        }
    }
}
