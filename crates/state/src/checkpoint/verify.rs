//! Checks a whole checkpoint in one pass, with no more memory than its catalog needs.
//!
//! References between records are compared as multisets: each side adds or subtracts a hash of what it refers to, and
//! the sums must cancel out.

use bytes::Bytes;
use restante_proto::Id;
use restante_proto::job::statistics::TaskStats;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::load::{LoadError, Loader};
use crate::catalog::Catalog;
use crate::catalog::destination::{Queue, Role};
use crate::index::Index;
use crate::index::annotations::{Annotation, ChainEnd, LateJob, Slot};
use crate::index::cancelled::CancelledRow;
use crate::index::delays::Due;
use crate::index::held_copies::HeldCopy;
use crate::index::jobs::{DeadJob, HeldSlots, SlotWaiter};
use crate::index::keys::KeyedSend;
use crate::index::letters::{Head, ParkedLetter, WaitingLetter};
use crate::index::log::{CopyKind, LogId, SpanRow};
use crate::index::ranks::{RANK_LEVELS, RankNode};
use crate::index::ready::ReadyRange;
use crate::index::records::{self, BadRecord, Kind};
use crate::index::relations::{Dependent, DependsOn, InLine, KeptResult, Mark, Node, UniqueJob};
use crate::index::remembered::RequestResult;
use crate::index::results::{EndOrder, EndedJobs};
use crate::index::runs::Run;
use crate::index::store::SharedStore;
use crate::index::summaries::Summaries;
use crate::index::table::{Row, Summary};
use crate::index::tables::{IndexRecord, RetainedMessage};
use crate::index::tiered::TieredRow;
use crate::index::timers::{Timer, TimerKind};

/// A relation between records.
#[derive(Clone, Copy)]
enum Relation {
    /// A run counts its pending copies, which are spans, delay timers, waiting dead letters, held copies and wills.
    PendingCopies,
    /// A run counts its retained copies.
    RetainedCopies,
    /// A run has contents of its total size.
    Contents,
    /// A log counts the messages in its spans.
    LogLength,
    /// An inbox counts its retained messages.
    RetainedMessages,
    /// A log counts its annotations.
    Annotations,
    /// A queue's messages that are in no other state are in its ready ranges.
    Ready,
    /// The last message of each key's chain is in the table of chains.
    Chains,
    /// Each level of a topic's tree of offsets counts all of its messages.
    Ranks,
    /// Each delayed message, remembered result and waiting retry has a timer.
    Timers,
    /// The timers of the idempotency keys have their number and their checksum.
    Keys,
    /// Each late job is listed by its id.
    Late,
    /// A queue counts its ended jobs, and the rows that order them.
    Results,
    /// A topic counts its tiered messages.
    Tiered,
    /// A timer that names a namespace is listed under it.
    Listed,
    /// A run counts its rows of summaries and headers.
    Summaries,
    /// A queue counts the bytes of its nodes, and its tasks. A node has the size of its result.
    Nodes,
    /// A node counts its dependents, and each of those has it as a dependency.
    Dependents,
    /// A queue counts its cancelled jobs, and each of those is listed by its age.
    Cancelled,
    /// Each dead letter with a task is listed.
    DeadJobs,
    /// A group counts its slots, and lists the jobs that wait for one.
    Slots,
    /// A queue counts its waiting dead letters.
    Letters,
    /// A node that has a position is in the line of its key.
    Lines,
    /// An inbox or a queue counts the copies that are held for it.
    Held,
}

const MISMATCHES: [&str; 24] = [
    "the runs do not match the spans and timers that refer to them",
    "the runs do not match the retained messages",
    "the runs do not match the stored contents",
    "the inboxes do not match their spans",
    "the inboxes do not match their retained messages",
    "the logs do not match their annotations",
    "the queues do not match their ready ranges",
    "the chains of keys do not match the annotations",
    "the topics do not match their counts by offset",
    "the timers do not match the rows that they act on",
    "the idempotency keys do not match their timers",
    "the late jobs do not match their annotations",
    "the queues do not match their results",
    "the topics do not match their tiered messages",
    "the timers do not match the lists of their namespaces",
    "the runs do not match their summaries",
    "the queues do not match their nodes and tasks",
    "the dependencies do not match their dependents",
    "the queues do not match their cancelled jobs",
    "the dead letters do not match the lists of their tasks",
    "the slots of groups do not match the annotations",
    "the queues do not match their waiting dead letters",
    "the lines of unique keys do not match the nodes",
    "the inboxes and queues do not match their held copies",
];

#[derive(Default)]
struct Verifier {
    loader: Loader,
    /// What the records of the message state add up to.
    found: IndexRecord,
    balances: [u64; MISMATCHES.len()],
    /// The log and last offset of the previous span.
    last_span: [u64; 2],
}

/// Checks all records of a checkpoint. Returns its catalog, and an index that has its totals but cannot be read.
pub(crate) fn verify(records: impl Iterator<Item = (Vec<u8>, Bytes)>) -> Result<(Catalog, Index), LoadError> {
    let mut verifier = Verifier::default();
    for (key, value) in records {
        verifier.record(&key, &value)?;
    }
    verifier.finish()
}

impl Verifier {
    fn record(&mut self, key: &[u8], value: &[u8]) -> Result<(), LoadError> {
        let kind = self.loader.record(key, value)?;
        if kind <= Kind::Messages {
            return Ok(());
        }
        let [first, second, third, fourth] = records::ids_of(key).map_err(unreadable)?;
        match kind {
            Kind::Run => {
                let run: Run = decode(&mut self.found.runs, key, value)?;
                if !run.is_valid() || Id(first).index() > self.loader.catalog.applied {
                    return Err(LoadError::Inconsistent("a run has an invalid size or id"));
                }
                self.add(Relation::PendingCopies, first, run.pending.into());
                self.add(Relation::RetainedCopies, first, run.retained.into());
                self.add(Relation::Summaries, first, run.summary_rows());
                self.add(Relation::Summaries, !first, run.has_head().into());
                self.add(Relation::Contents, run.contents_id(Id(first)).0, run.sizes.total());
                let is_sparse = run.survivors.as_ref().is_some_and(|it| it.compact_at.is_some());
                self.add(Relation::Timers, timed(TimerKind::Compaction, first, 0), is_sparse.into());
                self.found.counts.messages += run.live_messages();
                self.found.counts.content_bytes += run.sizes.total();
                self.found.counts.tracked += u64::from(run.wants_receipt());
            }
            Kind::Span => {
                let span = decode(&mut self.found.spans, key, value)?;
                self.span(LogId(first), second, span)?;
            }
            Kind::Retained => {
                let retained: RetainedMessage = decode(&mut self.found.retained, key, value)?;
                self.subtract(Relation::RetainedCopies, retained.span.run.0, retained.span.count.into());
                self.subtract(Relation::RetainedMessages, first, 1);
            }
            Kind::Timer => {
                let timer: Timer = decode(&mut self.found.timers, key, value)?;
                let Some(kind) = timer.kind() else {
                    self.subtract(Relation::Listed, first ^ third, second ^ fourth.rotate_left(32));
                    return Ok(());
                };
                if let Some(namespace) = timer.listed_in() {
                    self.add(Relation::Listed, kind.list_of(namespace) ^ third, second ^ fourth.rotate_left(32));
                }
                if kind as u64 != first {
                    return Err(LoadError::Inconsistent("a timer is filed under another kind"));
                }
                self.found.timer_counts.get_mut(kind as usize).into_iter().for_each(|count| *count += 1);
                match &timer {
                    Timer::Delay(delayed) => {
                        self.subtract(Relation::PendingCopies, delayed.span.run.0, 1);
                        self.subtract(Relation::Timers, timed(TimerKind::Delay, fourth, third), 1);
                    }
                    Timer::IdempotencyKeys { count, checksum } => {
                        let id = timed(TimerKind::IdempotencyKeys, third, fourth) ^ second;
                        self.subtract(Relation::Keys, id, *count);
                        self.subtract(Relation::Keys, !id, *checksum);
                    }
                    // The timers of a deleted queue still fire, while its annotations wait for their removal.
                    Timer::Retry { .. } if !self.is_live(third) => {}
                    Timer::Retry { .. } | Timer::Request { .. } | Timer::Compaction => {
                        self.subtract(Relation::Timers, timed(kind, third, fourth), 1);
                    }
                    _ => {}
                }
            }
            Kind::Annotation => {
                let annotation: Annotation = decode(&mut self.found.annotations, key, value)?;
                self.subtract(Relation::Annotations, first, self.is_live(first).into());
                self.add(
                    Relation::Timers,
                    timed(TimerKind::Retry, first, second),
                    (annotation.retry_at.is_some() && self.is_live(first)).into(),
                );
                if let Some(list) = annotation.dead_job.and_then(|link| link.list) {
                    self.add(Relation::DeadJobs, first ^ list, second);
                }
                self.add(Relation::Slots, first ^ annotation.group, (annotation.slot == Slot::Held).into());
                self.add(Relation::Slots, !first ^ second, annotation.slot.is_awaited().into());
                annotation.late.into_iter().for_each(|late| self.add(Relation::Late, first ^ late.id.0, second));
                if let Some(link) = annotation.link.filter(|link| link.next == 0) {
                    self.add(Relation::Chains, first ^ link.hash as u64, second);
                }
            }
            Kind::Late => {
                decode::<LateJob>(&mut self.found.late, key, value)?;
                self.subtract(Relation::Late, first ^ second, third);
            }
            Kind::Ended => {
                let row: EndedJobs = decode(&mut self.found.ended, key, value)?;
                self.subtract(Relation::Results, first, if self.is_live(first) { row.counted_bytes() } else { 0 });
            }
            Kind::EndOrder => {
                decode::<EndOrder>(&mut self.found.end_order, key, value)?;
                self.subtract(Relation::Results, !first, self.is_live(first).into());
            }
            Kind::Tiered => {
                let row: TieredRow = decode(&mut self.found.tiered, key, value)?;
                self.subtract(Relation::Tiered, first, if self.is_live(first) { row.count() } else { 0 });
            }
            Kind::Chain => {
                let ChainEnd(last) = decode(&mut self.found.chains, key, value)?;
                self.subtract(Relation::Chains, first ^ third, last);
            }
            Kind::Rank => {
                let node: RankNode = decode(&mut self.found.ranks, key, value)?;
                self.subtract(Relation::Ranks, first, node.count_from(second, 0));
            }
            Kind::Ready => {
                let ReadyRange(from) = decode(&mut self.found.ready, key, value)?;
                let count = third.wrapping_sub(from).wrapping_add(1);
                self.subtract(Relation::Ready, first, if self.is_live(first) { count } else { 0 });
            }
            Kind::Due => {
                decode::<Due>(&mut self.found.due, key, value)?;
                self.add(Relation::Timers, timed(TimerKind::Delay, first, second), 1);
            }
            Kind::IdempotencyKey => {
                let send: KeyedSend = records::decode_all(value).map_err(unreadable)?;
                let id = timed(TimerKind::IdempotencyKeys, first, second) ^ send.stored_at.0;
                self.add(Relation::Keys, id, 1);
                self.add(Relation::Keys, !id, records::hash(key, value));
                self.found.keys.count += 1;
            }
            Kind::Request => {
                decode::<RequestResult>(&mut self.found.requests, key, value)?;
                self.add(Relation::Timers, timed(TimerKind::Request, first, second), 1);
            }
            _ if kind != Kind::Contents => self.job_record(kind, key, value)?,
            _ if value.is_empty() => return Err(LoadError::Inconsistent("a record of contents is empty")),
            _ => self.subtract(Relation::Contents, first, value.len() as u64),
        }
        Ok(())
    }

    /// Checks a record of the [`JobTables`](crate::index::jobs::JobTables).
    fn job_record(&mut self, kind: Kind, key: &[u8], value: &[u8]) -> Result<(), LoadError> {
        let [log, second, third, fourth] = records::ids_of(key).map_err(unreadable)?;
        let live = u64::from(self.is_live(log));
        let found = &mut self.found.jobs;
        let (relation, id, count) = match kind {
            Kind::Summaries => {
                decode::<Summaries>(&mut found.summaries, key, value).map(|_| (Relation::Summaries, log, 1))?
            }
            Kind::Node => {
                let node: Node = decode(&mut found.nodes, key, value)?;
                self.add(Relation::Dependents, second, node.dependents);
                node.continuation.into_iter().for_each(|it| self.subtract(Relation::Dependents, !it.job[1], second));
                node.position.into_iter().for_each(|position| self.add(Relation::Lines, log ^ position, second));
                self.add(Relation::Nodes, !log ^ second, node.result_bytes.map_or(0, |bytes| u64::from(bytes) + 1));
                (Relation::Nodes, log, live * node.counted_bytes())
            }
            Kind::KeptResult => {
                let KeptResult(result) = decode(&mut found.results, key, value)?;
                (Relation::Nodes, !log ^ second, result.len() as u64 + 1)
            }
            Kind::DependsOn => {
                let DependsOn([_, dependency]) = decode(&mut found.dependencies, key, value)?;
                (Relation::Dependents, !dependency, second)
            }
            Kind::Dependent => {
                decode::<Dependent>(&mut found.dependents, key, value)?;
                self.add(Relation::Dependents, !second, third);
                (Relation::Dependents, second, 1)
            }
            Kind::Head => decode::<Head>(&mut found.heads, key, value).map(|_| (Relation::Summaries, !log, 1))?,
            Kind::WaitingLetter => {
                let letter: WaitingLetter = decode(&mut found.letters, key, value)?;
                self.subtract(Relation::PendingCopies, letter.span.run.0, 1);
                (Relation::Letters, log, live)
            }
            Kind::ParkedLetter => {
                let parked: ParkedLetter = decode(&mut found.parked, key, value)?;
                self.subtract(Relation::PendingCopies, parked.letter.span.run.0, 1);
                (Relation::Letters, log, live)
            }
            Kind::HeldCopy => {
                let copy: HeldCopy = decode(&mut found.held, key, value)?;
                self.subtract(Relation::PendingCopies, copy.span.run.0, 1);
                (Relation::Held, log, live)
            }
            Kind::CancelledRow => match decode(&mut found.cancelled, key, value)? {
                CancelledRow::Job(job) => {
                    self.subtract(Relation::PendingCopies, job.span.run.0, 1);
                    self.add(Relation::Cancelled, !log ^ third, job.number);
                    (Relation::Cancelled, log, live)
                }
                CancelledRow::Order(_) => (Relation::Cancelled, !log ^ third, second),
            },
            Kind::InLine => {
                decode(&mut found.lines, key, value).map(|it: InLine| (Relation::Lines, log ^ fourth, it.id.0))?
            }
            Kind::Mark => return decode::<Mark>(&mut found.marks, key, value).map(drop),
            Kind::UniqueJob => return decode::<UniqueJob>(&mut found.unique, key, value).map(drop),
            Kind::DeadJob => {
                decode(&mut found.dead, key, value).map(|DeadJob| (Relation::DeadJobs, log ^ second, third))?
            }
            Kind::TaskStats => decode::<TaskStats>(&mut found.tasks, key, value).map(|_| (Relation::Nodes, !log, 1))?,
            Kind::HeldSlots => {
                decode(&mut found.slots, key, value).map(|HeldSlots(held)| (Relation::Slots, log ^ second, held))?
            }
            _ => decode(&mut found.slot_waiters, key, value).map(|SlotWaiter| (Relation::Slots, !log ^ fourth, 1))?,
        };
        self.subtract(relation, id, count);
        Ok(())
    }

    fn span(&mut self, log: LogId, last: u64, SpanRow { span, inline }: SpanRow) -> Result<(), LoadError> {
        let count = u64::from(span.count);
        let before = last.checked_sub(count).filter(|before| count > 0 && [log.0, *before] >= self.last_span);
        let before = before.ok_or(LoadError::Inconsistent("a span is empty or overlaps another"))?;
        self.last_span = [log.0, last];
        match inline {
            Some(inline) => {
                self.found.counts.messages += 1;
                self.found.counts.content_bytes += u64::from(inline.len());
            }
            None => self.subtract(Relation::PendingCopies, span.run.0, count),
        }
        if span.copy == CopyKind::Retained {
            self.add(Relation::Ranks, log.0, count * RANK_LEVELS);
        }
        // The spans of a deregistered client remain until a trim has removed them.
        let catalog = &self.loader.catalog;
        if let Some(owner) = catalog.owner_of(log) {
            let counters = &catalog.destinations.get(owner).inbox.log;
            if before < counters.floor() || last > counters.end() {
                return Err(LoadError::Inconsistent("a span lies outside its log"));
            }
            self.subtract(Relation::LogLength, log.0, count);
            self.subtract(Relation::LogLength, !log.0, if span.copy == CopyKind::Replayed { count } else { 0 });
        }
        Ok(())
    }

    /// Whether a log has a destination. The rows of a deleted one remain until a trim has removed them.
    fn is_live(&self, log: u64) -> bool {
        self.loader.catalog.owner_of(LogId(log)).is_some()
    }

    fn add(&mut self, relation: Relation, id: u64, count: u64) {
        let balance = &mut self.balances[relation as usize];
        *balance = balance.wrapping_add(count.wrapping_mul(xxh3_64_with_seed(&[], id) | 1));
    }

    fn subtract(&mut self, relation: Relation, id: u64, count: u64) {
        self.add(relation, id, count.wrapping_neg());
    }

    fn finish(mut self) -> Result<(Catalog, Index), LoadError> {
        let (catalog, stored) = std::mem::take(&mut self.loader).finish()?;
        for client in catalog.destinations.iter() {
            let inbox = &client.inbox;
            let log = client.inbox.log.id().0;
            self.add(Relation::LogLength, log, inbox.backlog());
            self.add(Relation::LogLength, !log, inbox.usage.replayed);
            self.add(Relation::Letters, log, client.declared().map_or(0, |it| it.held_letters()));
            self.add(Relation::Held, log, client.held_messages());
            self.add(Relation::Cancelled, log, client.queue().map_or(0, |queue| queue.cancelled.jobs));
            self.add(Relation::Tiered, log, client.tier().messages);
            self.add(Relation::RetainedMessages, log, inbox.retained.messages);
            self.add(Relation::Annotations, log, client.details().annotated.count);
            let tails = client.queue().into_iter().flat_map(|queue| &queue.ready);
            self.add(Relation::Ready, log, tails.fold(client.ready(), |rest, tail| rest.wrapping_sub(tail.len())));
            if let Some(Queue { results, jobs, .. }) = client.queue() {
                self.add(Relation::Nodes, log, jobs.relation_bytes);
                self.add(Relation::Nodes, !log, jobs.tasks.into());
                self.add(Relation::Results, log, results.bytes);
                self.add(Relation::Results, !log, results.rows.end.wrapping_sub(results.rows.start));
            }
            if client.role == Role::Topic {
                continue;
            }
            let counts = &mut self.found.counts;
            counts.backlog = counts.backlog.saturating_add(inbox.backlog());
            counts.backlog_bytes = counts.backlog_bytes.saturating_add(inbox.backlog_bytes());
        }
        for will in catalog.sessions.by_log.values().filter_map(|session| session.held_will()) {
            self.subtract(Relation::PendingCopies, will.0, 1);
        }
        if let Some(relation) = self.balances.iter().position(|balance| *balance != 0) {
            return Err(LoadError::Inconsistent(MISMATCHES[relation]));
        }
        self.found.counts.counters = stored.counts.counters;
        self.found.jobs.turn = stored.jobs.turn;
        self.found.keys.expired_before = stored.keys.expired_before;
        if self.found != stored {
            return Err(LoadError::Inconsistent("the message state does not match its totals and checksums"));
        }
        let index = Index::described(&SharedStore::default(), &stored, catalog.applied);
        Ok((catalog, index))
    }
}

/// Identifies the row that a timer acts on.
fn timed(kind: TimerKind, first: u64, second: u64) -> u64 {
    xxh3_64_with_seed(&second.to_le_bytes(), first) ^ kind as u64
}

/// Decodes a row and adds it to the summary of its table.
fn decode<V: Row>(summary: &mut Summary, key: &[u8], value: &[u8]) -> Result<V, LoadError> {
    summary.rows += 1;
    summary.checksum = summary.checksum.wrapping_add(records::hash(key, value));
    records::decode_all(value).map_err(unreadable)
}

fn unreadable(source: BadRecord) -> LoadError {
    LoadError::Record { kind: "message", source }
}
