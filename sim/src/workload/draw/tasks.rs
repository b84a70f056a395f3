//! Tasks, searches for jobs, and the steps of bulk actions.

use restante_model::Role;
use restante_proto::job::JobState;
use restante_proto::job::search::{JobAction, JobChange, JobCursor, JobDetails, JobFilter, JobSearch};
use restante_proto::{Name, limits};

use super::{Draw, SHORT_PAUSE_MS};
use crate::workload::name;

const TASKS: [&str; 4] = ["mail", "mail", "shop.resize", "a b&é"];

impl Draw<'_> {
    /// The value of a task header. An odd one is no name, so its job has no task.
    pub(super) fn task(&mut self) -> &'static str {
        self.usually(&TASKS, &[""])
    }

    /// The jobs of a queue that are in one of these states, or all for none.
    pub(super) fn jobs_in(&self, queue: &Name, states: Vec<JobState>) -> Vec<JobDetails> {
        let filter = JobFilter { states, ..JobFilter::default() };
        self.find(Role::Queue, queue).map_or(Vec::new(), |queue| self.model.search(queue, &filter, u64::MAX))
    }

    /// The log index at which a search has begun.
    fn as_of(&mut self) -> u64 {
        self.model.applied.saturating_sub(self.pick(&[0, 0, 5, 50]))
    }

    fn states(&mut self, among: &[JobState]) -> Vec<JobState> {
        self.maybe(0.4, |it| it.several(1..=4, |it| it.usually(among, &[JobState::Forgotten]))).unwrap_or_default()
    }

    /// A request for a first page. The model cannot predict where a server continues.
    pub(super) fn job_search(&mut self, limit: u32) -> Box<JobSearch> {
        let searchable = Vec::from_iter(JobState::ALL.into_iter().filter(|it| *it != JobState::Forgotten));
        let filter = JobFilter {
            states: self.states(&searchable),
            task: self.maybe(0.3, |it| name(it.pick(&TASKS))),
            since: self.maybe(0.15, |it| it.instant(0.1)),
            until: self.maybe(0.15, |it| it.instant(0.5)),
            error: self.maybe(0.15, |it| it.usually(&["POISON", "fail", "\"disk\" &"], &[""]).to_owned()),
            text: self.maybe(0.15, |it| it.usually(&["M1", "0 ", "2"], &[""]).to_owned()),
            ..JobFilter::default()
        };
        let filter = self.narrow(filter);
        let from = self.maybe(0.3, |it| JobCursor::start(it.as_of()));
        Box::new(JobSearch { queue: self.queue(), filter, from, limit: self.pick(&[limit, limit, 0]) })
    }

    /// A step that names mostly jobs which its action can change.
    pub(super) fn job_change(&mut self) -> Box<JobChange> {
        let action = variant!(self, JobAction {
            3 => Retry,
            1 + self.on_incidents() => Cancel,
            1 => Delete,
            1 => RunNow,
            3 * self.on_incidents() => Requeue,
        });
        let (queue, id) = self.job();
        let among = self.changed_states(action);
        let count = self.pick(&[1, 2, 4, 30]);
        let found = self.jobs_in(&queue, among.to_vec()).into_iter().map(|job| job.info.id);
        let mut jobs = Vec::from_iter(found.filter(|_| self.chance(0.7)).take(count));
        jobs.extend((jobs.is_empty() || self.chance(0.3)).then_some(id));
        let states = self.states(among);
        let as_of = self.maybe(0.6, Self::as_of);
        Box::new(JobChange { queue, action, jobs, states, as_of })
    }

    pub(super) fn pause_ms(&mut self) -> u64 {
        let usual = self.millis().min(SHORT_PAUSE_MS);
        self.usually(&[usual], &[limits::PAUSE_MS_MAX, limits::PAUSE_MS_MAX + 1])
    }
}
