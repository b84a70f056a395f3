//! Batches this server's commands on their way into the Raft log.
//!
//! Commands accumulate in one open batch. It is sealed when it is full or when fewer than [`IN_FLIGHT_MAX`] batches are
//! in flight, so batching adds no latency on an idle server. Sealed batches are kept until they are applied, and are
//! resent in order whenever they may have been lost.
//!
//! A command whose actor differs from that of the previous one in its batch is preceded by a [`Command::ActAs`].

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use restante_proto::request::command;
use restante_proto::request::command::Command;
use restante_proto::storage::batch::{Batch, BatchHeader};
use restante_proto::wire::frame;
use restante_proto::{Origin, Time, limits};
use restante_runtime::Instant;
use restante_state::BatchOutcome;

use crate::pool::{Account, Shares};
use crate::registry::author::Author;

/// With this many batches in flight, further commands accumulate in the next one.
const IN_FLIGHT_MAX: usize = 4;
/// How long a non-urgent command may wait for other commands to share its batch. Every log entry costs each server a
/// write, an fsync and messages, however small it is.
pub(crate) const LINGER: Duration = Duration::from_millis(5);
/// The same for a command that only frees memory, and whose loss no client can notice.
pub(crate) const BOOKKEEPING_LINGER: Duration = Duration::from_secs(1);
/// The requests of a batch that has to be resent are abandoned at this age, at which their callers have timed out. See
/// [`Batcher::abandon_requests`].
const ABANDON_AFTER: Duration = Duration::from_secs(4);
/// Initial capacity of the open batch's buffer. Consecutive small batches share one allocation.
const INITIAL_BUFFER_BYTES: usize = 64 << 10;

/// The open batch and the sealed batches that are not yet applied.
#[derive(Debug)]
pub(crate) struct Batcher {
    /// The replica and boot that these batches come from.
    pub origin: Origin,
    /// Maximum number of ids per batch, unless it holds a single command. See [`Command::id_count`].
    commands_max: usize,
    /// Sequence of the last sealed batch.
    sequence: u64,
    open: BytesMut,
    /// Number of ids that the commands in `open` take.
    open_commands: u32,
    /// The actor at the end of `open`.
    author: Author,
    /// Whether a caller is waiting for a command in the open batch.
    urgent: bool,
    /// The earliest deadline of the non-urgent commands in the open batch.
    linger_until: Option<Instant>,
    /// Sealed but not yet applied, with contiguous sequences.
    sealed: VecDeque<Batch>,
    sealed_bytes: usize,
    applied_bytes: u64,
    /// Batch sequence, account and size of each unapplied command that counts against the reserve, in order.
    reserved: VecDeque<(u64, Account, u64)>,
    reserve: Shares,
    /// The time of this server's state. See [`BatchHeader::formed_at`].
    pub time: Time,
    /// [`Self::time`] when the first command entered the open batch.
    open_formed_at: Time,
    /// When the first command entered each unapplied batch, oldest first. The open batch is included.
    started: VecDeque<Instant>,
    /// Sequence of the last batch that was unapplied when forwarding was last interrupted.
    interrupted: u64,
    /// How much longer than [`ABANDON_AFTER`] callers wait, because disks or links are slow.
    pub allowance: Duration,
    /// Sequence of the next batch to forward. At most `sequence + 1`.
    cursor: u64,
    /// A batch with this origin was applied before it was sealed here, so a copy of this disk must have sent it.
    pub foreign_batch_seen: bool,
}

impl Batcher {
    /// Creates a batcher. `commands_max` is clamped to the protocol limit.
    pub fn new(origin: Origin, commands_max: usize) -> Self {
        Self {
            origin,
            commands_max: commands_max.clamp(1, limits::BATCH_COMMANDS_MAX),
            sequence: 0,
            open: BytesMut::with_capacity(INITIAL_BUFFER_BYTES),
            open_commands: 0,
            author: Author::default(),
            urgent: false,
            linger_until: None,
            sealed: VecDeque::new(),
            sealed_bytes: 0,
            applied_bytes: 0,
            reserved: VecDeque::new(),
            reserve: Shares::default(),
            time: Time(0),
            open_formed_at: Time(0),
            started: VecDeque::new(),
            interrupted: 0,
            allowance: Duration::ZERO,
            cursor: 1,
            foreign_batch_seen: false,
        }
    }

    /// Appends an encoded command that may wait for other commands until `deadline`.
    pub fn push_lingering(&mut self, author: &Author, payload: &[u8], deadline: Instant) {
        self.append(author, 1, payload);
        self.linger_until = Some(self.linger_until.map_or(deadline, |until| until.min(deadline)));
    }

    /// Whether the open batch holds only commands that may linger.
    pub fn is_lingering(&self) -> bool {
        self.linger_until.is_some() && !self.urgent
    }

    /// Ends the linger period of the open batch.
    pub fn flush(&mut self) {
        self.urgent |= self.open_commands > 0;
    }

    /// Appends the frame of a command that takes `ids` ids.
    fn append(&mut self, author: &Author, ids: u32, payload: &[u8]) {
        let bytes = frame::HEADER_BYTES + payload.len();
        let mut is_same_actor = self.author.is_same_actor(author);
        let switch_bytes = if is_same_actor { 0 } else { author.frame_bytes() };
        if self.open.len() + switch_bytes + bytes > limits::BATCH_BYTES_MAX
            || (self.open_commands + ids) as usize > self.commands_max
        {
            self.seal();
            is_same_actor = self.author.is_same_actor(author);
        }
        if self.is_lingering() {
            // The age of a batch limits how long its requests are valid, so it must not include the linger period.
            self.started.pop_back();
        }
        if self.started.len() == self.sealed.len() {
            self.open_formed_at = self.time;
            self.started.push_back(restante_runtime::now());
        }
        if !is_same_actor {
            author.put(&mut self.open);
            self.author = author.clone();
        }
        self.open.reserve(bytes);
        self.open.put_u32_le((payload.len() + 1) as u32);
        self.open.put_u8(command::KIND);
        self.open.put_slice(payload);
        self.open_commands += ids;
    }

    /// Encodes and appends a command of the server itself. Returns the sequence of its batch.
    pub fn push(&mut self, command: &Command<'_>) -> u64 {
        self.push_as(Author::SERVER, command)
    }

    /// Like [`Self::push`], on behalf of `author`.
    pub fn push_as(&mut self, author: &Author, command: &Command<'_>) -> u64 {
        let mut payload = BytesMut::new();
        frame::put_postcard(&mut payload, command);
        self.push_encoded(author, command, &payload);
        self.next_sequence()
    }

    /// Appends a command that is already encoded as `payload`.
    pub fn push_encoded(&mut self, author: &Author, command: &Command<'_>, payload: &[u8]) {
        self.append(author, command.id_count(), payload);
        self.urgent = true;
    }

    /// The sequence that the open batch will have.
    pub fn next_sequence(&self) -> u64 {
        self.sequence + 1
    }

    /// The sequence of the last batch that has commands.
    pub fn last_sequence(&self) -> u64 {
        self.sequence + u64::from(self.open_commands > 0)
    }

    fn seal(&mut self) {
        if self.open_commands == 0 {
            return;
        }
        self.urgent = false;
        self.linger_until = None;
        self.author = Author::default();
        self.sequence += 1;
        let frames: Bytes = self.open.split().freeze();
        let header = BatchHeader {
            scope: restante_proto::Scope::DEFAULT,
            origin: self.origin,
            sequence: self.sequence,
            bytes: frames.len() as u32,
            commands: std::mem::take(&mut self.open_commands),
            formed_at: Some(self.open_formed_at),
        };
        self.sealed_bytes += frames.len();
        self.sealed.push_back(Batch { header, frames });
    }

    /// Sequence of the oldest unapplied batch, which may be the open one.
    fn first_unapplied(&self) -> u64 {
        self.sealed.front().map_or(self.sequence + 1, |batch| batch.header.sequence)
    }

    /// When the open batch must be forwarded if it holds only non-urgent commands.
    pub fn linger_deadline(&self) -> Option<Instant> {
        self.linger_until.filter(|_| !self.urgent)
    }

    /// Number of batches forwarded but not yet applied.
    fn in_flight(&self) -> usize {
        (self.cursor - self.first_unapplied()) as usize
    }

    /// Whether the open batch may be sealed before it is full.
    fn may_seal_early(&self) -> bool {
        self.sealed.len() < IN_FLIGHT_MAX
    }

    /// Whether a batch can be forwarded, now or after lingering, without waiting for another to be applied.
    pub fn can_forward(&self) -> bool {
        let in_flight = self.in_flight();
        in_flight < self.sealed.len() || (self.open_commands > 0 && self.may_seal_early())
    }

    /// Returns the next batch to forward. The batcher keeps a copy until it is applied.
    pub fn next(&mut self, now: Instant) -> Option<Batch> {
        let in_flight = self.in_flight();
        let is_due = self.urgent || self.linger_deadline().is_some_and(|until| until <= now);
        if is_due && in_flight == self.sealed.len() && self.may_seal_early() {
            self.seal();
        }
        let batch = self.sealed.get_mut(in_flight)?;
        if batch.header.sequence <= self.interrupted && now >= self.started[in_flight] + ABANDON_AFTER + self.allowance
        {
            batch.header.formed_at = None;
        }
        self.cursor += 1;
        Some(batch.clone())
    }

    /// Restarts forwarding from the oldest unapplied batch.
    pub fn rewind(&mut self) {
        self.cursor = self.first_unapplied();
        self.interrupted = self.last_sequence();
    }

    pub fn is_applied(&self, sequence: u64) -> bool {
        sequence < self.first_unapplied()
    }

    /// Total size of the batches in flight, in bytes.
    pub fn forwarded_bytes(&self) -> usize {
        let forwarded = self.sealed.iter().take_while(|batch| batch.header.sequence < self.cursor);
        forwarded.map(|batch| batch.frames.len()).sum()
    }

    /// Sequence of the oldest batch in flight.
    pub fn oldest_forwarded(&self) -> Option<u64> {
        self.sealed.front().map(|batch| batch.header.sequence).filter(|sequence| *sequence < self.cursor)
    }

    /// Handles the state machine's outcome on batch `sequence`.
    pub fn on_outcome(&mut self, sequence: u64, outcome: &BatchOutcome) {
        match outcome {
            BatchOutcome::Applied => self.applied_up_to(sequence),
            BatchOutcome::Duplicate => {}
            BatchOutcome::Gap { expected } => {
                let first = self.first_unapplied();
                assert!(
                    *expected >= first,
                    "the state machine expects batch {expected}, but the oldest unapplied batch is {first}"
                );
                self.cursor = self.cursor.min(*expected);
            }
        }
    }

    /// Drops all batches up to and including `sequence`.
    pub fn applied_up_to(&mut self, sequence: u64) {
        self.foreign_batch_seen |= sequence > self.sequence;
        while let Some(batch) = self.sealed.front()
            && batch.header.sequence <= sequence
        {
            self.sealed_bytes -= batch.frames.len();
            self.applied_bytes += batch.frames.len() as u64;
            self.sealed.pop_front();
            self.started.pop_front();
        }
        while let Some((_, account, bytes)) = self.reserved.pop_front_if(|(at, ..)| *at <= sequence) {
            self.reserve.remove(account, bytes);
        }
        self.cursor = self.cursor.max(self.first_unapplied());
    }

    /// Makes the unapplied batches [stale](BatchHeader::formed_at). A copy that was already forwarded is not affected.
    ///
    /// A partitioned server keeps its batches until it reconnects. By then their callers may have repeated a request
    /// elsewhere under another id, which the request table cannot recognize, and then undone it.
    pub fn abandon_requests(&mut self) {
        self.seal();
        self.sealed.iter_mut().for_each(|batch| batch.header.formed_at = None);
    }

    /// Total size of the batches applied so far, in bytes.
    pub fn applied_bytes(&self) -> u64 {
        self.applied_bytes
    }

    /// Total size of the unapplied commands outside the reserve, in bytes.
    pub fn bytes(&self) -> usize {
        self.total_bytes().saturating_sub(self.reserve.total() as usize)
    }

    /// Total size of the unapplied commands, in bytes.
    pub fn total_bytes(&self) -> usize {
        self.open.len() + self.sealed_bytes
    }

    /// Whether `account` has some of its share of the reserve left.
    pub fn fits_reserve(&self, account: Account) -> bool {
        self.reserve.available(account, limits::PENDING_RESERVE_BYTES as u64) > 0
    }

    /// Counts the last command against the reserve. `before` is what [`Self::total_bytes`] returned before its push.
    pub fn move_to_reserve(&mut self, account: Account, before: usize) {
        let bytes = (self.total_bytes() - before) as u64;
        self.reserved.push_back((self.next_sequence(), account, bytes));
        self.reserve.add(account, bytes);
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::NamespaceId;
    use restante_proto::security::auth::Actor;

    use super::*;

    fn batcher() -> Batcher {
        Batcher::new(Origin { replica_id: 1, boot: 1 }, usize::MAX)
    }

    fn now() -> Instant {
        restante_runtime::now()
    }

    fn forwarded(batches: &mut Batcher) -> Vec<u64> {
        std::iter::from_fn(|| batches.next(now())).map(|batch| batch.header.sequence).collect()
    }

    /// Pushes `count` commands, forwarding after each one.
    fn push_and_forward(batches: &mut Batcher, count: u64) -> Vec<u64> {
        (0..count)
            .flat_map(|_| {
                batches.push(&Command::Tick);
                forwarded(batches)
            })
            .collect()
    }

    #[test]
    fn idle_server_forwards_at_once_and_busy_server_batches() {
        let mut batches = batcher();
        assert!(!batches.can_forward(), "no commands yet");
        assert_eq!(push_and_forward(&mut batches, 6), [1, 2, 3, 4]);
        assert_eq!(batches.push(&Command::Tick), 5, "three commands share batch 5");
        assert!(!batches.can_forward(), "the in-flight limit is reached");
        batches.on_outcome(1, &BatchOutcome::Applied);
        assert!(batches.can_forward());
        let fifth = batches.next(now()).expect("one batch was applied");
        assert_eq!((fifth.header.sequence, fifth.header.commands), (5, 3));
        assert_eq!(batches.next(now()), None);
    }

    #[test]
    fn lingering_commands_join_the_next_batch_or_flush_on_timeout() {
        let mut batches = batcher();
        let start = now();
        batches.push_lingering(Author::SERVER, b"a", start + BOOKKEEPING_LINGER);
        batches.push_lingering(Author::SERVER, b"b", start + LINGER);
        assert!(batches.can_forward(), "forwardable after lingering");
        assert_eq!(batches.linger_deadline(), Some(start + LINGER));
        assert_eq!(batches.next(start + LINGER / 2), None);
        batches.push(&Command::Tick);
        let batch = batches.next(start + LINGER / 2).expect("the third command is urgent");
        assert_eq!((batch.header.commands, batches.linger_deadline()), (3, None));
        batches.push_lingering(Author::SERVER, b"c", start + LINGER);
        assert_eq!(
            batches.next(start + LINGER).map(|batch| batch.header.commands),
            Some(1),
            "the linger period expired"
        );
        batches.push_lingering(Author::SERVER, b"d", start + LINGER);
        batches.flush();
        assert_eq!(batches.next(start).map(|batch| batch.header.commands), Some(1), "flushed");
        batches.flush();
        assert_eq!(batches.next(start), None, "no commands left");
    }

    #[test]
    fn full_batch_is_sealed_immediately() {
        let mut batches = batcher();
        let large = vec![0; limits::BATCH_BYTES_MAX / 2 + 1];
        for _ in 0..6 {
            batches.push_encoded(Author::SERVER, &Command::Tick, &large);
        }
        assert_eq!(forwarded(&mut batches), [1, 2, 3, 4, 5], "batch 6 stays open while five are in flight");
        batches.applied_up_to(2);
        assert_eq!(forwarded(&mut batches), [6]);
    }

    #[test]
    fn run_counts_one_command_per_message_and_is_never_split() {
        let mut batches = Batcher::new(Origin { replica_id: 1, boot: 1 }, 5);
        let producer = restante_proto::Id(7);
        let sequence = restante_proto::Sequence(1);
        for count in [2, 3, 1, 9, 2] {
            let sizes = vec![1; count];
            let send = Command::plain_run(
                producer,
                sequence,
                sequence,
                restante_proto::messaging::sharing::Target::Client("bob"),
                sizes,
            );
            batches.push_encoded(Author::SERVER, &send, &[&frame::encode(&send)[..], &vec![0; count]].concat());
        }
        let ids: Vec<_> = std::iter::from_fn(|| batches.next(now())).map(|batch| batch.header.commands).collect();
        assert_eq!(ids, [5, 1, 9, 2]);
    }

    #[test]
    fn rewind_resends_unapplied_batches_in_order() {
        let mut batches = batcher();
        push_and_forward(&mut batches, 4);
        batches.on_outcome(2, &BatchOutcome::Applied);
        assert_eq!([2, 3].map(|sequence| batches.is_applied(sequence)), [true, false]);
        assert_eq!(batches.forwarded_bytes(), batches.bytes());
        batches.rewind();
        assert_eq!((batches.oldest_forwarded(), batches.forwarded_bytes()), (None, 0));
        assert_eq!(forwarded(&mut batches), [3, 4]);
        assert_eq!(batches.oldest_forwarded(), Some(3));
        batches.on_outcome(4, &BatchOutcome::Gap { expected: 3 });
        assert_eq!(forwarded(&mut batches), [3, 4]);
    }

    fn formed_at(batches: &mut Batcher, now: Instant) -> Vec<Option<Time>> {
        std::iter::from_fn(|| batches.next(now)).map(|batch| batch.header.formed_at).collect()
    }

    #[test]
    fn batch_has_the_time_of_its_first_command_until_it_is_abandoned() {
        let mut batches = batcher();
        for time in [5, 6] {
            batches.time = Time(time);
            batches.push(&Command::Tick);
        }
        assert_eq!(formed_at(&mut batches, now()), [Some(Time(5))]);
        batches.push(&Command::Tick);
        batches.abandon_requests();
        batches.push(&Command::Tick);
        batches.rewind();
        let start = batches.started[0];
        assert_eq!(formed_at(&mut batches, start), [None, None, Some(Time(6))]);
    }

    #[test]
    fn old_batch_is_abandoned_only_if_forwarding_was_interrupted() {
        let mut batches = batcher();
        batches.push(&Command::Tick);
        assert_eq!(formed_at(&mut batches, now() + ABANDON_AFTER), [Some(Time(0))], "the link is merely slow");
        batches.push(&Command::Tick);
        batches.rewind();
        assert_eq!(formed_at(&mut batches, now() + ABANDON_AFTER), [None, None]);
    }

    /// Splits a batch into frames, headers included.
    fn whole_frames(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
        std::iter::from_fn(move || {
            let length = u32::from_le_bytes(*rest.first_chunk::<4>()?) as usize;
            let (whole, tail) = rest.split_at_checked(4 + length)?;
            rest = tail;
            Some(whole)
        })
    }

    fn tenant(id: u32) -> Actor {
        Actor { namespace: NamespaceId(id), subject: None }
    }

    fn commands(batch: &Batch) -> Vec<Command<'_>> {
        whole_frames(&batch.frames).map(|whole| frame::take(&whole[frame::HEADER_BYTES..]).unwrap().0).collect()
    }

    #[test]
    fn actor_is_named_when_it_changes_and_again_in_each_batch() {
        let mut batches = Batcher::new(Origin { replica_id: 1, boot: 1 }, 4);
        for id in [1, 1, 0, 1, 1] {
            batches.push_as(&Author::new(&tenant(id)), &Command::Tick);
        }
        let act_as = |id| Command::ActAs(tenant(id));
        let tick = || Command::Tick;
        let [first, second] = [(); 2].map(|()| batches.next(now()).unwrap());
        assert_eq!(commands(&first), [act_as(1), tick(), tick(), act_as(0), tick(), act_as(1), tick()]);
        assert_eq!(commands(&second), [act_as(1), tick()]);
        assert_eq!((first.header.commands, batches.bytes()), (4, first.frames.len() + second.frames.len()));
        for author in [0, 1].map(|id| Author::new(&tenant(id))) {
            let mut frame = BytesMut::new();
            author.put(&mut frame);
            assert_eq!(author.frame_bytes(), frame.len());
        }
    }

    #[test]
    fn batch_from_a_cloned_disk_is_remembered() {
        let mut batches = batcher();
        push_and_forward(&mut batches, 2);
        batches.rewind();
        batches.on_outcome(2, &BatchOutcome::Applied);
        assert!(!batches.foreign_batch_seen, "batch 2 was sent by this server");
        batches.on_outcome(3, &BatchOutcome::Applied);
        push_and_forward(&mut batches, 2);
        assert!(batches.foreign_batch_seen, "batch 3 did not exist when it was applied");
    }

    #[test]
    fn stale_outcome_is_ignored() {
        let mut batches = batcher();
        push_and_forward(&mut batches, 3);
        batches.on_outcome(2, &BatchOutcome::Applied);
        batches.on_outcome(1, &BatchOutcome::Duplicate);
        batches.on_outcome(1, &BatchOutcome::Applied);
        assert_eq!(batches.oldest_forwarded(), Some(3));
        batches.rewind();
        batches.on_outcome(3, &BatchOutcome::Gap { expected: 4 });
        assert_eq!(forwarded(&mut batches), [3], "a gap never skips ahead");
        batches.on_outcome(3, &BatchOutcome::Applied);
        assert_eq!((batches.bytes(), batches.oldest_forwarded()), (0, None));
    }
}
