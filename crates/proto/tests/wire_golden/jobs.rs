//! Goldens of searches, unique jobs and dependencies.

use restante_proto::job::dependencies::{
    BadRelation, Dependency, JobRef, JobTarget, OnFailure, Unique, UniqueMode, Wait, WaitProgress,
};
use restante_proto::job::search::{
    Attempt, JobAction, JobChange, JobCount, JobCursor, JobDetails, JobFilter, JobPage, JobSearch,
};
use restante_proto::job::statistics::{AttemptCounts, Durations, TaskStats};
use restante_proto::job::{JobInfo, JobState};
use restante_proto::messaging::sharing::Target;
use restante_proto::request::query::{Answer, Page};
use restante_proto::wire::frame;
use restante_proto::{Id, Timestamp};

use crate::{Golden, ID, REQUEST_ID, name};

const CURSOR: JobCursor = JobCursor { as_of: 300, position: [1, 2, 3] };

pub fn job() -> JobRef {
    JobRef { queue: name("jobs"), id: ID }
}

pub fn change() -> Box<JobChange> {
    let jobs = vec![ID];
    let states = vec![JobState::DeadLettered];
    Box::new(JobChange { queue: name("jobs"), action: JobAction::Delete, jobs, states, as_of: Some(300) })
}

pub fn search() -> Box<JobSearch> {
    let filter = JobFilter {
        states: vec![JobState::Waiting],
        task: Some(name("resize")),
        since: Some(Timestamp(4)),
        until: Some(Timestamp(5)),
        error: Some("timeout".into()),
        text: Some("order".into()),
        ..JobFilter::default()
    };
    Box::new(JobSearch { queue: name("jobs"), filter, from: Some(CURSOR), limit: 301 })
}

/// Neighbouring fields have different values, so that their order is pinned.
pub fn answers() -> Vec<Answer> {
    let task = || Some(name("resize"));
    let error = || Some("timeout".to_owned());
    let state = JobState::Retrying;
    let wait =
        Some(WaitProgress { total: 7, sent: 6, acked: 5, failed: 4, on_failure: OnFailure::Run, is_barrier: true });
    let attempt =
        Attempt { worker: Some(name("web-1")), started_at: Timestamp(2), ended_at: Some(Timestamp(3)), error: error() };
    let details = JobDetails {
        task: task(),
        arguments: "[17]".into(),
        payload_bytes: 300,
        sent_at: Some(Timestamp(1)),
        history: vec![attempt],
        wait,
        dependents: vec![job()],
        replaced_by: Some(Id(8)),
        ..JobDetails::new(JobInfo::new(ID, state))
    };
    let counts = vec![JobCount { task: task(), state, error: error(), jobs: 9 }];
    let queue = Some(name("jobs"));
    let result = Some("640".into());
    let dependency = Dependency { position: 300, queue, id: ID, task: task(), state, error: error(), result, wait };
    let attempts = |acked| AttemptCounts { acked, failed: acked + 1 };
    let durations = |sum_ms| Durations { buckets: std::array::from_fn(|index| index as u64), sum_ms };
    let stats = TaskStats {
        task: task(),
        attempts: attempts(1),
        dead_lettered: 3,
        waiting: durations(4),
        running: durations(5),
        recent: [attempts(6), attempts(8)],
        period: 10,
    };
    vec![
        Answer::Jobs(JobPage { jobs: vec![details.clone()], counts, as_of: 301, next: Some(CURSOR) }),
        Answer::JobDetails(Box::new(details)),
        Answer::JobQueues(Page { items: vec![name("jobs")], more: true }),
        Answer::Dependencies(Page { items: vec![dependency], more: true }),
        Answer::Tasks(vec![stats]),
    ]
}

#[test]
fn relations() {
    use BadRelation::{Cycle, Missing, NotExpecting, NotOwner, TooManyDependents};
    let mut golden = Golden::open("job-relations.hex");
    let unique = Some(Unique { key: REQUEST_ID, mode: UniqueMode::Debounce { max_wait_ms: 300 } });
    let wait =
        Wait { depends_on: vec![job()], expects: 3, timeout_ms: 301, on_failure: OnFailure::Run, is_barrier: true };
    let target = JobTarget { queue: name("reports"), unique, wait: Some(wait), awaited_by: Some(job()) };
    golden.value("job", &target);
    golden.check("target", &frame::encode(&Target::Job(target.into())));
    golden.value("modes", &[UniqueMode::UntilStarted, UniqueMode::UntilEnded]);
    golden.value("policies", &[OnFailure::Wait, OnFailure::Fail, OnFailure::Run]);
    golden.value("actions", &[JobAction::Retry, JobAction::Cancel, JobAction::Delete, JobAction::RunNow]);
    golden.value("problems", &[Missing, Cycle, TooManyDependents, NotExpecting, NotOwner]);
    golden.finish();
}
