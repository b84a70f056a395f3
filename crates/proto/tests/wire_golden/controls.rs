//! Goldens of explanations, pauses and mutes, and of the fields that 0.4 has added for them.

use restante_proto::Timestamp;
use restante_proto::job::search::{JobAction, JobDetails, JobFilter};
use restante_proto::job::{JobInfo, JobState};
use restante_proto::monitoring::cluster::{Problem, Severity};
use restante_proto::monitoring::explanation::{Advice, Cause, Explanation, Step, Wait, WaitReason};
use restante_proto::monitoring::overview::Details;
use restante_proto::queue::controls::{Mute, PauseTarget, QueueProblem};
use restante_proto::request::query::{Answer, ConsumerInfo, Page, Poller};
use restante_proto::wire::client::REPLY_KIND;

use crate::{Golden, ID, REQUEST_ID, name, queues};

/// Neighbouring fields have different values, so that their order is pinned.
pub fn answers() -> Vec<Answer> {
    let consumer = ConsumerInfo {
        id: ID,
        label: queues::label(),
        server: Some(name("a")),
        prefetch: 1,
        in_flight: 2,
        delivered: 3,
        stalled_ms: 4,
    };
    let step = Step {
        cause: Cause::OrderingKey,
        text: "it waits".into(),
        queue: Some(name("jobs")),
        job: Some(ID),
        task: Some(name("resize")),
        group: Some("acme".into()),
        key: Some("order-7".into()),
        consumer: Some(consumer.clone()),
        running_ms: Some(300),
        progress: Some("half".into()),
        error: Some("failed".into()),
        due: Some(Timestamp(5)),
        pauses: vec![PauseTarget::Task(name("resize"))],
    };
    let advice = Advice { text: "End the attempt".into(), command: Some("restante job requeue".into()) };
    let wait = Wait { reason: Some(WaitReason::Key), messages: 300, steps: vec![step], advice: vec![advice] };
    let poller = Poller { label: queues::label(), servers: vec![name("a")], polls: 5, in_flight: 6 };
    vec![
        Answer::Why(Explanation { waits: vec![wait], is_estimate: true }),
        Answer::Workers {
            consumers: Page { items: vec![(name("jobs"), consumer)], more: true },
            pollers: vec![(name("mail"), poller)],
        },
    ]
}

/// Each cause is a line of its own, so that a new one changes no line.
#[test]
fn causes() {
    use Cause::*;
    crate::variants!(Cause: NoConsumer, Declined, AllBusy, Prefetched, Isolation, ClusterPaused, QueuePaused, JobsPaused,
        Suspended, Updating, RateLimit, OrderingKey, UniqueKey, GroupLimit, Dependency, UnsentDependencies, Backoff,
        FullTarget, ConcurrencyLimit, ResultsLimit, Delay, Running, Stopping, DeadLettered, Cancelled, Ended, Hidden,
        Bridge);
    let mut golden = Golden::open("causes.hex");
    let of_consumers = [NoConsumer, Declined, AllBusy, Prefetched, Isolation];
    let of_pauses = [ClusterPaused, QueuePaused, JobsPaused, Suspended, Updating];
    let of_jobs = [OrderingKey, UniqueKey, Dependency, UnsentDependencies, Backoff, Delay, Bridge];
    let of_limits = [RateLimit, GroupLimit, FullTarget, ConcurrencyLimit, ResultsLimit];
    let states = [Running, Stopping, DeadLettered, Cancelled, Ended, Hidden];
    for cause in [&of_consumers[..], &of_pauses, &of_jobs, &of_limits, &states].concat() {
        golden.value(variant(&cause), &cause);
    }
    golden.complete(VARIANTS);
    golden.finish();
}

#[test]
fn controls() {
    let mut golden = Golden::open("controls.hex");
    WaitReason::ALL.iter().for_each(|reason| golden.value(&format!("reason.{reason}"), reason));
    QueueProblem::ALL.iter().for_each(|problem| golden.value(&format!("problem.{problem}"), problem));
    golden.value("requeue", &JobAction::Requeue);
    let filter = JobFilter {
        group: Some("acme".into()),
        key: Some("order-7".into()),
        unique_key: Some(REQUEST_ID),
        priority: Some(3),
        reason: Some(WaitReason::Group),
        ..JobFilter::default()
    };
    golden.frame("filter", REPLY_KIND, &filter, &[]);
    let details = JobDetails {
        cause: Some(Cause::Stopping),
        priority: Some(3),
        group: Some("acme".into()),
        key: Some("order-7".into()),
        unique_key: Some(REQUEST_ID),
        retry_until: Some(Timestamp(4)),
        affected: 300,
        ..JobDetails::new(JobInfo::new(ID, JobState::Cancelled))
    };
    golden.frame("details", REPLY_KIND, &details, &[]);
    let problem = Problem {
        namespace: Some(name("acme")),
        queue: Some(name("jobs")),
        muted: true,
        ..Problem::new(Severity::Info, "job_stuck", "a job hangs", "Requeue it.")
    };
    golden.frame("problem", REPLY_KIND, &problem, &[]);
    for answer in queues::answer_examples() {
        match answer {
            Answer::Queue(mut queue) => {
                queue.settings.job_timeout_ms = Some(301);
                queue.settings.cancelled_ttl_ms = Some(302);
                queue.pauses = vec![PauseTarget::Group("acme".into())];
                queue.paused_jobs = 303;
                queue.mutes = vec![Mute { problem: QueueProblem::JobStuck, remaining_ms: Some(304) }];
                queue.cancelled_jobs = 305;
                golden.frame("queue", REPLY_KIND, &queue, &[]);
            }
            Answer::Overview(mut overview) => {
                let Details::Queue(details) = &mut overview.items[0].details else { panic!("a queue comes first") };
                details.waiting = 300;
                golden.frame("overview", REPLY_KIND, details, &[]);
            }
            _ => {}
        }
    }
    golden.finish();
}
