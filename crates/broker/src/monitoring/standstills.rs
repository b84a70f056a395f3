//! Describes the work that stands still as problems, with the commands that end it.

use restante_proto::Name;
use restante_proto::monitoring::cluster::{Problem, Severity};
use restante_proto::monitoring::explanation::{Advice, Cause, Step};
use restante_proto::queue::controls::QueueProblem;
use restante_state::{Standstill, StandstillPlace};

use crate::monitoring::explanation::{
    Commands, advice_for, counted, duration, into_sentences, job_name, manual, worker_name,
};
use crate::monitoring::health::shell_word;
use crate::monitoring::subscribers::Subscriber;

/// The severity of a standstill.
pub(super) fn severity(standstill: &Standstill) -> Severity {
    if standstill.is_minor || standstill.is_muted { Severity::Info } else { Severity::Warning }
}

/// The problem of a standstill in `namespace`.
pub(super) fn describe(mut standstill: Standstill, namespace: &Name) -> Problem {
    // A user who monitors the cluster sees this, and may not read jobs. So it omits what senders and workers have written.
    if let Some(root) = &mut standstill.root {
        root.group = None;
        root.key = None;
        root.progress = None;
        root.error = None;
        root.pauses.clear();
    }
    let commands = Commands { namespace };
    let Standstill { count, duration_ms, .. } = standstill;
    let time = duration(duration_ms);
    let (code, queue, (message, advice)) = match &standstill.place {
        place @ (StandstillPlace::Queue(name) | StandstillPlace::Inbox(name))
            if let Some(detail) = &standstill.detail =>
        {
            let is_queue = matches!(place, StandstillPlace::Queue(_));
            let (code, message, advice) = Subscriber { name, is_queue, messages: count, commands }.describe(detail);
            (code, is_queue.then(|| name.clone()), (message, advice))
        }
        StandstillPlace::Queue(queue) => {
            (standstill.problem.code(), Some(queue.clone()), describe_queue(&standstill, queue, commands))
        }
        StandstillPlace::Inbox(client) => {
            let details = match standstill.problem {
                QueueProblem::JobsFailing => format!("{count} deliveries have failed"),
                _ => format!("it is connected, and has {}", counted(count, "message")),
            };
            let message =
                format!("the client {client} in namespace {namespace} has acked nothing for {time}: {details}");
            let advice = vec![
                manual("Repair or restart the client. It then gets its unacked messages again"),
                commands.advise("See what waits", format!("why --inbox {}", shell_word(client))),
            ];
            ("inbox_stalled", None, (message, advice))
        }
        StandstillPlace::Topic(topic) => {
            let (code, state) = match count {
                ..100 => ("topic_filling", format!("takes {count}% of its quota, at which it will reject publishes")),
                _ => ("topic_full", "has reached its quota, and rejects publishes".to_owned()),
            };
            let advice = vec![
                commands.advise(
                    "Give it a size limit of its own, beyond which it drops its oldest messages",
                    format!("topic retain {} --max-bytes SIZE --max-messages N", shell_word(topic)),
                ),
                commands.advise("Or raise the quota", "quota set --inbox-bytes SIZE --inbox-messages N"),
                manual("Or give the servers an --object-store, to which it moves its oldest messages"),
            ];
            (code, None, (format!("the retained topic {topic} in namespace {namespace} {state}"), advice))
        }
        StandstillPlace::Cursor { topic, name } => {
            let message = format!(
                "the cursor {name} of the topic {topic} in namespace {namespace} has not advanced for {time}: its reader has not \
                 closed it, and its lag is {count}"
            );
            let cursor = format!("{} {}", shell_word(topic), shell_word(name));
            let advice = vec![
                manual("Start or repair its reader before retention removes those messages"),
                commands.advise("See where it is, and delete it if nothing needs it", format!("cursor show {cursor}")),
            ];
            ("cursor_stalled", None, (message, advice))
        }
    };
    let repeats_mute =
        |it: &Advice| standstill.is_muted && it.command.as_ref().is_some_and(|it| it.contains("queue mute "));
    let action = into_sentences(advice.into_iter().filter(|it| !repeats_mute(it)));
    let problem = Problem::new(severity(&standstill), code, message, action);
    Problem { queue, muted: standstill.is_muted, ..problem }
}

fn describe_queue(standstill: &Standstill, name: &Name, commands: Commands<'_>) -> (String, Vec<Advice>) {
    let &Standstill { count, duration_ms, is_minor, .. } = standstill;
    let root = standstill.root.as_deref();
    let the_queue = format!("the queue {name} in namespace {}", commands.namespace);
    let time = duration(duration_ms);
    let queue = shell_word(name);
    let why = commands.advise("See what waits, and why", format!("why {queue}"));
    let for_cause = |cause| advice_for(&Step::new(cause, Some(name.clone())), commands);
    let job = root.map_or_else(|| "a job".to_owned(), job_name);
    let on_job = |text: &str, action: &str| {
        root.and_then(|root| root.job).map(|id| commands.advise(text, format!("job {action} {queue} {id}")))
    };
    let mute = |text: &str| commands.advise(text, format!("queue mute {queue} {}", standstill.problem));
    match standstill.problem {
        QueueProblem::QueueFull | QueueProblem::MessagesSkipped => (
            format!(
                "{the_queue} is full: it holds {}, and further messages are rejected, or skip it where their route says so",
                counted(count, "message")
            ),
            vec![
                commands.advise("See why its messages wait, and end that", format!("why {queue}")),
                commands.advise("Or raise its limits", format!("queue set {queue} --max-messages N --max-bytes SIZE")),
                commands.advise(
                    "Or, if an AMQP argument or a policy limits it, override that",
                    format!("queue override {queue} --argument x-max-length=N"),
                ),
            ],
        ),
        QueueProblem::JobStuck => {
            let worker = root.map_or_else(|| "a worker".to_owned(), worker_name);
            let others = if count > 1 { format!("; {count} consumers are stuck") } else { String::new() };
            let message = format!(
                "a job of {the_queue} is stuck: {worker} has held {job} for {time} without an end or a progress report{others}"
            );
            // `why` knows the job's group, and so can say better what to pause.
            let root = root.map(|root| Step { task: None, running_ms: Some(duration_ms), ..root.clone() });
            let advice = root.into_iter().flat_map(|root| advice_for(&root, commands));
            (message, advice.chain([why]).collect())
        }
        QueueProblem::NoConsumer => (
            format!(
                "{the_queue} has no consumer: it has {} ready, and none has ended for {time}",
                counted(count, "message")
            ),
            [for_cause(Cause::NoConsumer), vec![mute("If its messages are meant to wait, mute this")]].concat(),
        ),
        QueueProblem::MessagesExpired => (
            format!("{the_queue} loses messages: it has no consumer, and {count} expired or were dropped"),
            [for_cause(Cause::NoConsumer), vec![mute("If its messages are meant to expire, mute this")]].concat(),
        ),
        QueueProblem::WorkersBusy => {
            let elsewhere = root.and_then(|root| {
                Some(format!("; {} is running {job} of the queue {}", worker_name(root), root.queue.as_ref()?))
            });
            let message = format!(
                "the workers of {the_queue} take no jobs: {count} wait, and none has ended for {time}{}",
                elsewhere.unwrap_or_default()
            );
            (message, [for_cause(Cause::AllBusy), vec![why]].concat())
        }
        QueueProblem::ResultsFull => (
            format!("{the_queue} leases nothing: its results have reached their limit, and {count} of its jobs wait"),
            [
                for_cause(Cause::ResultsLimit),
                vec![manual("Otherwise it continues when results expire; see --keep-results")],
            ]
            .concat(),
        ),
        QueueProblem::JobsFailing => {
            let example = root.map(|_| format!(", such as those of {job}")).unwrap_or_default();
            let errors = commands.advise("See the errors", format!("job list --queue {queue} --summary"));
            let advice = [
                Some(on_job("See its errors", "show").unwrap_or(errors)),
                Some(manual("Repair the worker, or what it depends on")),
                Some(
                    commands.advise("To stop the attempts meanwhile, pause the queue", format!("queue pause {queue}")),
                ),
            ];
            let message = format!(
                "jobs of {the_queue} keep failing: {count} deliveries in {time} have ended without an ack{example}"
            );
            (message, advice.into_iter().flatten().collect())
        }
        QueueProblem::KeyBlocked => {
            let message = format!(
                "a failing job blocks its ordering key in {the_queue}: {job} has not succeeded in {time}, and {count} of the queue's \
                 jobs are blocked"
            );
            let advice = [
                on_job("See its errors", "show"),
                on_job("Once the cause is fixed, skip its backoff", "run-now"),
                Some(why),
            ];
            (message, advice.into_iter().flatten().collect())
        }
        QueueProblem::JobsDeclined => {
            let who = if is_minor { "some workers do not know" } else { "no connected worker knows" };
            let advice = vec![
                manual(
                    "Start a worker that does. Without one, they are dead-lettered after the queue's --decline-timeout",
                ),
                commands.advise("See what is missing", format!("queue peek {queue}")),
            ];
            (format!("{who} the task or the arguments of {count} of the jobs of {the_queue}"), advice)
        }
        QueueProblem::DeadLettersWaiting => {
            let target = root.and_then(|root| root.queue.as_deref());
            let named = target.map(|target| format!(": the first is {target}")).unwrap_or_default();
            let explain = target.map(|it| commands.advise("See why it is full", format!("why {}", shell_word(it))));
            let message = format!("{count} dead letters of {the_queue} wait for a full or forbidden queue{named}");
            (message, for_cause(Cause::FullTarget).into_iter().chain(explain).collect())
        }
        QueueProblem::DeadLettersHigh => (
            format!(
                "the dead letters of {the_queue} take {count}% of their limit: what exceeds it counts against the queue itself"
            ),
            vec![
                commands.advise("Retry them", format!("job retry --queue {queue} --state dead")),
                commands.advise(
                    "Or give its dead-letter queue a higher limit. See its name",
                    format!("queue show {queue}"),
                ),
            ],
        ),
        QueueProblem::DeadLetters => {
            let is_holder = root.is_some_and(|root| root.queue.as_ref() == Some(name));
            let (list, retry) = match is_holder {
                true => (format!("queue peek {queue}"), format!("queue redrive {queue}")),
                false => (
                    format!("job list --queue {queue} --state dead --summary"),
                    format!("job retry --queue {queue} --state dead"),
                ),
            };
            let advice = vec![
                commands.advise("See what has failed", list),
                commands.advise("Once the cause is fixed, retry them", retry),
                mute("If they are meant to stay, mute this"),
            ];
            (format!("{the_queue} has {}", counted(count, "dead letter")), advice)
        }
        QueueProblem::JobsSuspected => (
            format!("workers have repeatedly died with {count} of the jobs of {the_queue}"),
            vec![manual(
                "They run in ever smaller groups, and one that kills its worker is dead-lettered. See the workers' logs",
            )],
        ),
    }
}
