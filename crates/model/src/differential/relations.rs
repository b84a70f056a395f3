//! Draws unique and dependent jobs, what makes them end, bulk actions and searches.

use std::sync::Arc;

use bytes::Bytes;
use restante_proto::job::dependencies::{JobRef, JobTarget, OnFailure, Unique, UniqueMode, Wait};
use restante_proto::job::search::{JobAction, JobChange, JobCursor, JobFilter, JobSearch};
use restante_proto::job::{JobState, headers};
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::monitoring::explanation::WaitReason;
use restante_proto::queue::{Nack, QueueSetting, Settlement};
use restante_proto::request::command::{Command, decode_content, encode_content};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::Query;
use restante_proto::{Name, Timestamp};

use super::commands::encode;
use super::draw::Draw;
use crate::state::valid_name;
use crate::{Node, Role, Waiter};

impl Draw<'_> {
    /// A step in the life of a flow. The other commands would rarely finish one, or fail and retry a part of it.
    pub(super) fn flow_command(&self) -> Option<Bytes> {
        let dice = self.dice;
        let queue = self.busy_queue();
        match dice.below(33) {
            _ if self.producer().is_none() => self.operate(Operation::OpenProducer { name: valid_name(ANONYMOUS) }),
            0..9 => self.send_related(),
            9..12 => self.send_unique(),
            28.. => self.operate(self.incident_operation()?),
            12..18 | 24..28 => self.finish_job().or_else(|| {
                let request_id = self.request_id();
                let label = self.label();
                encode(
                    Command::Receive {
                        request_id,
                        queue: &queue,
                        max_messages: 4,
                        max_bytes: 9000,
                        lease_ms: None,
                        label,
                        connection: None,
                    },
                    &[],
                )
            }),
            18..21 => self.operate(Operation::ChangeJobs(Box::new(self.job_change()))),
            21 => self.operate(Operation::PauseQueue { queue, duration_ms: dice.pick(&[0, 1, 10, 20]) }),
            _ => {
                let limit = QueueSetting::GroupConcurrencyLimit(dice.pick(&[None, Some(1), Some(1), Some(2), Some(3)]));
                let mut settings = vec![limit];
                settings.extend(dice.one_in(6).then(|| QueueSetting::UniquePerUser(self.flag())));
                if dice.one_in(4) {
                    settings.push(QueueSetting::DropOldestResults(true));
                    settings.push(QueueSetting::MaxResultBytes(Some(dice.pick(&[100, 400, 4000]))));
                }
                self.operate(Operation::CreateQueue { queue, settings })
            }
        }
    }

    fn busy_queue(&self) -> Name {
        if self.flag() { valid_name("jobs") } else { self.queue() }
    }

    pub(super) fn task(&self) -> &'static str {
        self.dice.pick(&["resize", "resize", "resize", "mail", "mail", ""])
    }

    /// Usually a job whose node satisfies `condition`.
    pub(super) fn related(&self, condition: fn(&Node) -> bool) -> Option<JobRef> {
        if self.dice.one_in(12) {
            return Some(self.any_job());
        }
        let jobs = self.model.nodes.keys_where(condition).into_iter().filter_map(|job| {
            let of = self.model.queue_of(job).filter(|of| of.namespace == self.actor.namespace)?;
            Some(JobRef { queue: of.name.clone(), id: job.1 })
        });
        self.dice.choose(jobs)
    }

    pub(super) fn any_job(&self) -> JobRef {
        let known = self.existing(Role::Queue).filter(|_| !self.dice.one_in(6)).and_then(|of| {
            Some((of.name.clone(), self.dice.choose(self.model.search(of, &JobFilter::default(), u64::MAX))?.info.id))
        });
        let (queue, id) = known.unwrap_or_else(|| self.job());
        JobRef { queue, id }
    }

    fn send_to(&self, target: JobTarget, mut options: SendOptions) -> Option<Bytes> {
        let (producer, sequence, confirmed) = self.numbering()?;
        let to = Target::Job(Arc::new(target));
        options.idempotency_key = self.dice.one_in(8).then(|| self.dice.below(12).into());
        options.receipt = self.dice.one_in(60);
        options.packet_id = self.dice.rarely(|| 1);
        encode(Command::SendWithOptions { producer, sequence, confirmed, to, options }, &[self.related_content()])
    }

    /// A job that is running, or else any.
    fn running_job(&self) -> JobRef {
        let running = self.model.pending().filter(|(of, _, it)| of.namespace == self.actor.namespace && it.is_leased());
        let running = running.map(|(of, _, it)| JobRef { queue: of.name.clone(), id: it.message.id });
        self.dice.choose(running).filter(|_| !self.dice.one_in(8)).unwrap_or_else(|| self.any_job())
    }

    /// The content of a job, often with control headers.
    pub(super) fn related_content(&self) -> Bytes {
        let dice = self.dice;
        let content = self.job_content(dice.one_in(4));
        let (mut all, payload) = decode_content(&content).unwrap_or_default();
        let running = || Some(self.running_job()).map(|job| format!("{}:{}", job.queue, job.id.0));
        let mut add = |name: &str, value: Option<String>| all.extend(value.map(|value| (name.to_owned(), value)));
        add(headers::CONTINUES_JOB, dice.one_in(4).then(running).flatten());
        let continued = if self.flag() { format!(",{}", self.running_job().id.0) } else { String::new() };
        add(headers::PARENT_JOB, dice.one_in(3).then(running).flatten().map(|parent| parent + &continued));
        add(headers::FORMER_UNIQUE_KEY, dice.one_in(8).then(|| dice.pick(&["0", "0", "1", "x"]).to_owned()));
        add(headers::IDEMPOTENCY_SCOPE, dice.one_in(4).then(|| dice.pick(&["queue", "queue", "all"]).to_owned()));
        add(headers::IDEMPOTENCY_IGNORE, dice.one_in(4).then(|| "task, message-group,message-key".to_owned()));
        encode_content(&all, &payload)
    }

    fn send_related(&self) -> Option<Bytes> {
        let dice = self.dice;
        let awaited_by =
            self.related(|node| node.waiting().is_some_and(Waiter::expects_more)).filter(|_| !dice.one_in(4));
        let dependency =
            || self.related(|node| node.ended.is_none()).filter(|_| self.flag()).unwrap_or_else(|| self.any_job());
        let wait = (awaited_by.is_none() || dice.one_in(3)).then(|| {
            let mut depends_on = dice.maybe(|| dice.some(dependency)).unwrap_or_default();
            depends_on.dedup();
            Wait {
                expects: dice.pick(if depends_on.is_empty() { &[0, 1, 1, 2, 3] } else { &[0, 0, 0, 1] }),
                depends_on,
                timeout_ms: self.millis() * dice.pick(&[1, 10, 100]),
                on_failure: dice.pick(&[OnFailure::Wait, OnFailure::Wait, OnFailure::Fail, OnFailure::Run]),
                is_barrier: dice.one_in(4),
            }
        });
        let unique = dice.one_in(60).then_some(Unique { key: 0, mode: UniqueMode::UntilEnded });
        self.send_to(
            JobTarget { queue: self.busy_queue(), unique, wait, awaited_by },
            dice.maybe(|| self.options()).unwrap_or_default(),
        )
    }

    fn send_unique(&self) -> Option<Bytes> {
        let options = SendOptions {
            delay_ms: self.dice.pick(&[0, 0, 20, 50]),
            priority: self.dice.pick(&[0, 0, 1, 3]),
            ..self.dice.rarely(|| self.options()).unwrap_or_default()
        };
        let debounce = UniqueMode::Debounce { max_wait_ms: self.dice.mostly(options.delay_ms + self.millis()) };
        let mode = self.dice.pick(&[
            UniqueMode::UntilStarted,
            UniqueMode::UntilEnded,
            UniqueMode::UntilEnded,
            debounce,
            debounce,
        ]);
        let unique = Some(Unique { key: self.dice.pick(&[0, 0, 0, 0, 1, u128::MAX]), mode });
        self.send_to(JobTarget { unique, ..JobTarget::new(self.busy_queue()) }, options)
    }

    fn finish_job(&self) -> Option<Bytes> {
        let (consumer, holder) = self.consumer()?;
        let settlement = || match self.dice.below(9) {
            0 | 1 => {
                Settlement::Nack(Nack::DeadLetter { reason: format!("Timeout: after {} s\nat line 1", self.millis()) })
            }
            2 => Settlement::Nack(Nack::RetryUpTo { max_attempts: 99, delay_ms: Some(self.millis()), error: None }),
            3..6 => {
                let unique = self.related(|node| node.unique.is_some()).filter(|_| self.dice.one_in(3));
                Settlement::Complete(unique.unwrap_or_else(|| self.any_job()).to_continuation())
            }
            _ => Settlement::Complete(vec![7; self.dice.pick(&[0, 3, 3, 1500])].into()),
        };
        let started = *self.dice.choose(holder.leases.keys())?;
        let settlements = holder.leases.range(..=started).map(|(tag, _)| ((*tag).into(), settlement())).collect();
        encode(Command::Settle { request_id: self.request_id(), consumer, started, settlements, prefetch: None }, &[])
    }

    pub(super) fn as_of(&self) -> Option<u64> {
        self.dice.one_in(3).then(|| self.model.applied.saturating_sub(self.dice.pick(&[0, 1, 2, 5, 20])))
    }

    fn job_change(&self) -> JobChange {
        use JobAction::*;
        let dice = self.dice;
        let queue = self.busy_queue();
        let action = self.dice.pick(&[Retry, Retry, Retry, Cancel, Delete, RunNow]);
        let filter = JobFilter { states: action.states().into(), ..JobFilter::default() };
        let found = self.model.queue(self.actor.namespace, &queue).map(|of| self.model.search(of, &filter, u64::MAX));
        let mut jobs = dice.some(|| dice.choose(found.iter().flatten()).map_or_else(|| self.job().1, |it| it.info.id));
        jobs.extend(dice.rarely(|| self.any_job().id));
        // Prefer dead letters with a unique key. Otherwise a redriven job would rarely have to wait for its key.
        jobs.extend(self.related(|node| node.is_dead_letter && node.exclusion.is_some()).map(|job| job.id));
        let states = dice.rarely(|| dice.some(|| dice.pick(action.states()))).unwrap_or_default();
        JobChange { queue, action, jobs, states, as_of: self.as_of() }
    }

    pub(super) fn job_query(&self) -> Query {
        let dice = self.dice;
        let limit = self.limit();
        let job = || self.related(|node| node.waiter.is_some()).unwrap_or_else(|| self.any_job());
        match dice.below(10) {
            0 => Query::Tasks(self.busy_queue()),
            1 => Query::JobQueues(self.any_job().id),
            2 => Query::JobDetails(self.any_job()),
            3 => Query::JobDetails(self.related(|node| node.ended.is_some()).unwrap_or_else(|| self.any_job())),
            4 | 5 => Query::Dependencies {
                job: job(),
                from: dice.pick(&[0, 0, 0, 1, 3]),
                limit,
                with_results: !dice.one_in(4),
            },
            _ => {
                let filter = self.job_filter();
                let from = self.as_of().map(JobCursor::start);
                Query::Jobs(Box::new(JobSearch { queue: self.busy_queue(), filter, from, limit }))
            }
        }
    }

    fn job_filter(&self) -> JobFilter {
        let dice = self.dice;
        let time = || dice.one_in(8).then(|| Timestamp(self.model.now.utc.0.saturating_sub(self.millis())));
        let text = |texts: &[&str]| dice.one_in(8).then(|| dice.pick(texts).to_owned());
        JobFilter {
            states: dice.maybe(|| dice.some(|| dice.pick(&JobState::ALL))).unwrap_or_default(),
            task: Name::new(self.task()).ok().filter(|_| dice.one_in(3)),
            since: time(),
            until: time(),
            error: text(&["€", "LINE", "Timeout: after # s", "dependenc", ""]),
            text: text(&["JOB", "2", "€", "end"]),
            group: dice.one_in(10).then(|| dice.pick(&["0", "0", "1", ""]).to_owned()),
            key: dice.one_in(10).then(|| dice.pick(&["x", "y"]).to_owned()),
            unique_key: dice.one_in(10).then(|| dice.pick(&[0, 0, 1])),
            priority: dice.one_in(10).then(|| dice.pick(&[0, 1, 3])),
            reason: dice.one_in(6).then(|| dice.pick(&WaitReason::ALL)),
        }
    }
}
