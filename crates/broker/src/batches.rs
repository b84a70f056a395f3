//! A home server's commands on their way into the log.
//!
//! They gather in one open batch. It is sealed when it is full, or when few enough sealed ones are on their way: batching
//! by waiting for nothing. Sealed batches stay here until they are seen applied, and are forwarded again, in order,
//! whenever what was under way may be lost.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use restante_proto::batch::{Batch, BatchHeader};
use restante_proto::command::{self, Command};
use restante_proto::limits;
use restante_proto::{Nonce, Origin, frame};
use restante_runtime::Instant;
use restante_state::BatchVerdict;

/// Sealed batches that may be on their way before the open one waits for company.
const ON_THE_WAY: usize = 4;
/// How long what nobody waits for may lie in the open batch until something comes along that it can ride with. An entry
/// costs every server writes, a sync and messages, however little is in it.
const HOLD: Duration = Duration::from_millis(5);
/// Room for the open batch at first. Small ones share it.
const ROOM_BYTES: usize = 64 << 10;

/// See the module.
#[derive(Debug)]
pub(super) struct Batches {
    /// Which run of which server this is.
    pub origin: Origin,
    /// Commands that a batch has at most.
    commands_max: usize,
    /// The last one sealed.
    sequence: u64,
    open: BytesMut,
    open_commands: u32,
    /// Somebody waits for something in the open batch.
    urgent: bool,
    /// Since when the open batch holds what nobody waits for.
    held_since: Option<Instant>,
    /// Sealed and not applied; their sequences are contiguous.
    sealed: VecDeque<Batch>,
    sealed_bytes: usize,
    /// The nonces of what [`comes_back`] and is not applied, each with the sequence of its batch, in their order.
    late: VecDeque<(u64, Nonce)>,
    /// Sequence of the next one to forward: at most one more than the last one sealed.
    cursor: u64,
    /// One was applied before there was one of that sequence here: another life of this disk has sent it.
    pub foreign: bool,
}

impl Batches {
    /// With batches of so many commands at most, or as many as there may be.
    pub fn new(origin: Origin, commands_max: usize) -> Self {
        Self {
            origin,
            commands_max: commands_max.clamp(1, limits::BATCH_COMMANDS_MAX),
            sequence: 0,
            open: BytesMut::with_capacity(ROOM_BYTES),
            open_commands: 0,
            urgent: false,
            held_since: None,
            sealed: VecDeque::new(),
            sealed_bytes: 0,
            late: VecDeque::new(),
            cursor: 1,
            foreign: false,
        }
    }

    /// Appends a frame by its payload.
    fn push_frame(&mut self, payload: &[u8]) {
        self.append(payload);
        self.urgent = true;
    }

    /// Appends a command that nobody waits for: it may lie here for [`HOLD`] and ride with what comes.
    pub fn push_frame_to_ride(&mut self, payload: &[u8], now: Instant) {
        self.append(payload);
        self.held_since.get_or_insert(now);
    }

    /// Somebody waits for what is here after all.
    pub fn hurry(&mut self) {
        self.urgent |= self.open_commands > 0;
    }

    fn append(&mut self, payload: &[u8]) {
        let bytes = frame::HEADER_BYTES + payload.len();
        if self.open_commands > 0
            && (self.open.len() + bytes > limits::BATCH_BYTES_MAX || self.open_commands as usize >= self.commands_max)
        {
            self.seal();
        }
        self.open.reserve(bytes);
        self.open.put_u32_le((payload.len() + 1) as u32);
        self.open.put_u8(command::KIND);
        self.open.put_slice(payload);
        self.open_commands += 1;
    }

    /// Appends a command of the server's own. Returns the sequence of the batch that it is in.
    pub fn push(&mut self, command: &Command<'_>) -> u64 {
        let mut payload = BytesMut::new();
        frame::put_postcard(&mut payload, command);
        self.push_as_it_came(command, &payload);
        self.next_sequence()
    }

    /// Appends a command by its payload.
    pub fn push_as_it_came(&mut self, command: &Command<'_>, payload: &[u8]) {
        self.push_frame(payload);
        if let Some(nonce) = command.nonce().filter(|_| comes_back(command)) {
            self.late.push_back((self.next_sequence(), nonce));
        }
    }

    /// Appends a send with its content. Returns the sequence of the batch that it is in.
    pub fn push_content(&mut self, send: &Command<'_>, content: &[u8]) -> u64 {
        let mut payload = BytesMut::with_capacity(content.len() + 128);
        frame::put_postcard(&mut payload, send);
        payload.put_slice(content);
        self.push_frame(&payload);
        self.next_sequence()
    }

    /// The sequence that the open batch will have.
    pub fn next_sequence(&self) -> u64 {
        self.sequence + 1
    }

    fn seal(&mut self) {
        if self.open_commands == 0 {
            return;
        }
        self.urgent = false;
        self.held_since = None;
        self.sequence += 1;
        let frames: Bytes = self.open.split().freeze();
        let header = BatchHeader {
            origin: self.origin,
            sequence: self.sequence,
            bytes: frames.len() as u32,
            commands: std::mem::take(&mut self.open_commands),
        };
        self.sealed_bytes += frames.len();
        self.sealed.push_back(Batch { header, frames });
    }

    /// The oldest one that is not applied, sealed or still to be.
    fn first(&self) -> u64 {
        self.sealed.front().map_or(self.sequence + 1, |batch| batch.header.sequence)
    }

    /// When the open batch is to be forwarded even if nobody waits for anything in it.
    pub fn held_until(&self) -> Option<Instant> {
        self.held_since.filter(|_| !self.urgent).map(|since| since + HOLD)
    }

    /// How many were forwarded and are not applied.
    fn on_the_way(&self) -> usize {
        (self.cursor - self.first()) as usize
    }

    /// Whether there is one to forward, now or when it has lain long enough, though nothing more is applied before.
    pub fn can_leave(&self) -> bool {
        let on_the_way = self.on_the_way();
        on_the_way < self.sealed.len() || (self.open_commands > 0 && on_the_way < ON_THE_WAY)
    }

    /// The next one to forward, if there is one. It stays here until it is applied.
    pub fn next(&mut self, now: Instant) -> Option<Batch> {
        let on_the_way = self.on_the_way();
        let ripe = self.urgent || self.held_until().is_some_and(|until| until <= now);
        if ripe && on_the_way == self.sealed.len() && on_the_way < ON_THE_WAY {
            self.seal();
        }
        let batch = self.sealed.get(on_the_way)?.clone();
        self.cursor += 1;
        Some(batch)
    }

    /// Begins to forward again with the first one that is not applied.
    pub fn rewind(&mut self) {
        self.cursor = self.first();
    }

    /// Whether that one is applied.
    pub fn is_applied(&self, sequence: u64) -> bool {
        sequence < self.first()
    }

    /// Bytes of those that were forwarded and are not applied.
    pub fn forwarded_bytes(&self) -> usize {
        let forwarded = self.sealed.iter().take_while(|batch| batch.header.sequence < self.cursor);
        forwarded.map(|batch| batch.frames.len()).sum()
    }

    /// Sequence of the oldest one that was forwarded and is not applied.
    pub fn oldest_forwarded(&self) -> Option<u64> {
        self.sealed.front().map(|batch| batch.header.sequence).filter(|sequence| *sequence < self.cursor)
    }

    /// What became of one of them.
    pub fn judged(&mut self, sequence: u64, verdict: &BatchVerdict) {
        match verdict {
            BatchVerdict::Applied => self.applied_up_to(sequence),
            BatchVerdict::Repeat => {}
            BatchVerdict::Gap { expected } => {
                let first = self.first();
                assert!(*expected >= first, "batch {expected} is expected, which is applied: {first} is the oldest");
                self.cursor = self.cursor.min(*expected);
            }
        }
    }

    /// All up to `sequence` are applied.
    pub fn applied_up_to(&mut self, sequence: u64) {
        self.foreign |= sequence > self.sequence;
        while let Some(batch) = self.sealed.front()
            && batch.header.sequence <= sequence
        {
            self.sealed_bytes -= batch.frames.len();
            self.sealed.pop_front();
        }
        while self.late.front().is_some_and(|(at, _)| *at <= sequence) {
            self.late.pop_front();
        }
        self.cursor = self.cursor.max(self.first());
    }

    /// Takes back what [`comes_back`], was not applied yet and has a nonce that is meant: a tick is in its place from
    /// now on. Gives those nonces. A copy that has left may be applied all the same, but none leaves once more.
    pub fn take_back(&mut self, is_meant: impl Fn(Nonce) -> bool) -> Vec<Nonce> {
        let (mut taken, mut batches) = (Vec::new(), Vec::new());
        self.late.retain(|(sequence, nonce)| {
            let stays = !is_meant(*nonce);
            if !stays {
                taken.push(*nonce);
                batches.push(*sequence);
            }
            stays
        });
        batches.dedup();
        let first = self.first();
        for sequence in batches {
            let Some(batch) = self.sealed.get_mut((sequence - first) as usize) else {
                self.open = without(&self.open, &is_meant);
                continue;
            };
            let frames = without(&batch.frames, &is_meant);
            self.sealed_bytes = self.sealed_bytes + frames.len() - batch.frames.len();
            batch.header.bytes = frames.len() as u32;
            batch.frames = frames.freeze();
        }
        taken
    }

    /// Bytes of commands that are not yet applied.
    pub fn bytes(&self) -> usize {
        self.open.len() + self.sealed_bytes
    }
}

/// Whether a late copy of a command would do harm: make something anew that has ended since, end something newer of the
/// same name, take an inbox from its reader or a place from a disk for one that is long gone, or undo what an operator
/// has done since. Of most others the state tells a late copy by a number, an epoch or a registration.
pub(super) fn comes_back(command: &Command<'_>) -> bool {
    matches!(
        command,
        Command::Register { .. }
            | Command::CreateChannel { .. }
            | Command::DeleteChannel { .. }
            | Command::Attach { .. }
            | Command::AttachApart { .. }
            | Command::Enroll { .. }
            | Command::AddServer { .. }
            | Command::RemoveServer { .. }
            | Command::SetDrained { .. }
    )
}

/// The frames of a batch, with a tick in the place of each that is meant.
fn without(frames: &[u8], is_meant: impl Fn(Nonce) -> bool) -> BytesMut {
    let is_taken = |whole: &[u8]| {
        let command = frame::take::<Command<'_>>(&whole[frame::HEADER_BYTES..]);
        command.is_ok_and(|(command, _)| comes_back(&command) && command.nonce().is_some_and(&is_meant))
    };
    let mut kept = BytesMut::with_capacity(frames.len());
    for whole in whole_frames(frames) {
        if is_taken(whole) {
            Command::Tick.put(&mut kept, &[]);
        } else {
            kept.put_slice(whole);
        }
    }
    kept
}

/// Each frame with its header.
fn whole_frames(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = u32::from_le_bytes(*rest.first_chunk::<4>()?) as usize;
        let (whole, behind) = rest.split_at_checked(4 + length)?;
        rest = behind;
        Some(whole)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batches() -> Batches {
        Batches::new(Origin { incarnation: 1, boot: 1 }, usize::MAX)
    }

    fn now() -> Instant {
        restante_runtime::now()
    }

    fn forwarded(batches: &mut Batches) -> Vec<u64> {
        std::iter::from_fn(|| batches.next(now())).map(|batch| batch.header.sequence).collect()
    }

    /// A batch of its own for each command.
    fn push_and_forward(batches: &mut Batches, count: u64) -> Vec<u64> {
        (0..count)
            .flat_map(|_| {
                batches.push(&Command::Tick);
                forwarded(batches)
            })
            .collect()
    }

    #[test]
    fn an_idle_server_waits_for_nothing_and_a_busy_one_for_company() {
        let mut batches = batches();
        assert!(!batches.can_leave(), "there is nothing");
        assert_eq!(push_and_forward(&mut batches, 6), [1, 2, 3, 4]);
        assert_eq!(batches.push(&Command::Tick), 5, "three commands share the fifth");
        assert!(!batches.can_leave(), "it waits until another one is applied");
        batches.judged(1, &BatchVerdict::Applied);
        assert!(batches.can_leave());
        let fifth = batches.next(now()).expect("there is room for one more");
        assert_eq!((fifth.header.sequence, fifth.header.commands), (5, 3));
        assert_eq!(batches.next(now()), None);
    }

    #[test]
    fn what_nobody_waits_for_rides_with_what_comes_or_goes_alone_in_time() {
        let mut batches = batches();
        let start = now();
        batches.push_frame_to_ride(b"a", start);
        batches.push_frame_to_ride(b"b", start + HOLD / 2);
        assert!(batches.can_leave(), "in a moment");
        assert_eq!(batches.held_until(), Some(start + HOLD));
        assert_eq!(batches.next(start + HOLD / 2), None);
        batches.push(&Command::Tick);
        let batch = batches.next(start + HOLD / 2).expect("somebody waits for the third");
        assert_eq!((batch.header.commands, batches.held_until()), (3, None));
        batches.push_frame_to_ride(b"c", start);
        assert_eq!(batches.next(start + HOLD).map(|batch| batch.header.commands), Some(1), "it has lain long enough");
        batches.push_frame_to_ride(b"d", start);
        batches.hurry();
        assert_eq!(batches.next(start).map(|batch| batch.header.commands), Some(1), "somebody waits after all");
        batches.hurry();
        assert_eq!(batches.next(start), None, "there is nothing");
    }

    #[test]
    fn a_batch_that_is_full_is_sealed_at_once() {
        let mut batches = batches();
        let large = vec![0; limits::BATCH_BYTES_MAX / 2 + 1];
        for _ in 0..6 {
            batches.push_frame(&large);
        }
        assert_eq!(forwarded(&mut batches), [1, 2, 3, 4, 5], "the sixth is open, and five are on their way");
        batches.applied_up_to(2);
        assert_eq!(forwarded(&mut batches), [6]);
    }

    #[test]
    fn what_may_be_lost_is_forwarded_again_in_order() {
        let mut batches = batches();
        push_and_forward(&mut batches, 4);
        batches.judged(2, &BatchVerdict::Applied);
        assert_eq!([2, 3].map(|sequence| batches.is_applied(sequence)), [true, false]);
        assert_eq!(batches.forwarded_bytes(), batches.bytes());
        batches.rewind();
        assert_eq!((batches.oldest_forwarded(), batches.forwarded_bytes()), (None, 0));
        assert_eq!(forwarded(&mut batches), [3, 4]);
        assert_eq!(batches.oldest_forwarded(), Some(3));
        batches.judged(4, &BatchVerdict::Gap { expected: 3 });
        assert_eq!(forwarded(&mut batches), [3, 4]);
    }

    #[test]
    fn what_is_taken_back_does_not_leave_again_and_the_rest_does() {
        let mut batches = batches();
        let register = |nonce| Command::Register { nonce, name: "bob", home: "a" };
        let close = Command::CloseStream { nonce: 3, stream: restante_proto::Id(7) };
        for command in [register(1), close.clone(), register(2)] {
            batches.push(&command);
        }
        assert_eq!(forwarded(&mut batches), [1]);
        batches.push(&register(4));
        assert_eq!(batches.take_back(|nonce| nonce != 2), [1, 4]);
        assert_eq!(batches.take_back(|nonce| nonce != 2), [] as [Nonce; 0]);
        batches.rewind();
        let (mut left, mut bytes) = (BytesMut::new(), 0);
        while let Some(Batch { header, frames }) = batches.next(now()) {
            let counted = (frames.len(), whole_frames(&frames).count());
            assert_eq!((header.bytes as usize, header.commands as usize), counted);
            left.extend_from_slice(&frames);
            bytes += frames.len();
        }
        let mut expected = BytesMut::new();
        for command in [Command::Tick, close, register(2), Command::Tick] {
            command.put(&mut expected, &[]);
        }
        assert_eq!((left, bytes), (expected, batches.bytes()));
        batches.applied_up_to(2);
        assert!(batches.late.is_empty(), "what is applied cannot be taken back");
    }

    #[test]
    fn what_another_life_of_the_disk_has_sent_is_known_for_good() {
        let mut batches = batches();
        push_and_forward(&mut batches, 2);
        batches.rewind();
        batches.judged(2, &BatchVerdict::Applied);
        assert!(!batches.foreign, "it was forwarded once");
        batches.judged(3, &BatchVerdict::Applied);
        push_and_forward(&mut batches, 2);
        assert!(batches.foreign, "there was no third one then");
    }

    #[test]
    fn a_late_verdict_changes_nothing() {
        let mut batches = batches();
        push_and_forward(&mut batches, 3);
        batches.judged(2, &BatchVerdict::Applied);
        batches.judged(1, &BatchVerdict::Repeat);
        batches.judged(1, &BatchVerdict::Applied);
        assert_eq!(batches.oldest_forwarded(), Some(3));
        batches.rewind();
        batches.judged(3, &BatchVerdict::Gap { expected: 4 });
        assert_eq!(forwarded(&mut batches), [3], "a gap never skips ahead");
        batches.judged(3, &BatchVerdict::Applied);
        assert_eq!((batches.bytes(), batches.oldest_forwarded()), (0, None));
    }
}
