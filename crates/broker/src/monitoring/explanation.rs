//! Puts an [`Explanation`] into words, and says which commands end each wait.

use restante_proto::Name;
use restante_proto::limits::STANDSTILL_MS;
use restante_proto::monitoring::explanation::{Advice, Cause, Explanation, Step, WhySubject};
use restante_proto::security::auth::DEFAULT_NAMESPACE;

use crate::monitoring::health::shell_word;

/// Writes the commands of the CLI for one namespace.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Commands<'a> {
    pub namespace: &'a Name,
}

impl Commands<'_> {
    /// Advice to run `restante` with these arguments, which must be quoted already.
    pub fn advise(self, text: impl Into<String>, arguments: impl AsRef<str>) -> Advice {
        let flag = match self.namespace.as_str() {
            DEFAULT_NAMESPACE => String::new(),
            namespace => format!(" --namespace {}", shell_word(namespace)),
        };
        Advice { text: text.into(), command: Some(format!("restante {}{flag}", arguments.as_ref())) }
    }
}

/// Advice that has no command.
pub(crate) fn manual(text: impl Into<String>) -> Advice {
    Advice { text: text.into(), command: None }
}

/// Joins advice into the action of a problem.
pub(crate) fn into_sentences(advice: impl IntoIterator<Item = Advice>) -> String {
    let sentences = advice.into_iter().map(|Advice { text, command }| match command {
        Some(command) => format!("{text}: `{command}`."),
        None => format!("{text}."),
    });
    Vec::from_iter(sentences).join(" ")
}

/// Such as `1 message` or `2 messages`.
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// A duration in its largest fitting unit, such as `85 s` or `12 min`.
pub(crate) fn duration(millis: u64) -> String {
    match millis / 1000 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Such as `job 17 (task render, group acme)`, or `a job` if the caller may not see it.
pub(crate) fn job_name(step: &Step) -> String {
    let Some(id) = step.job else { return "a job".to_owned() };
    let labels = [("task", step.task.as_deref()), ("group", step.group.as_deref()), ("key", step.key.as_deref())];
    let labels = labels.into_iter().filter_map(|(what, name)| Some(format!("{what} {}", name?.escape_debug())));
    match Vec::from_iter(labels).join(", ") {
        labels if labels.is_empty() => format!("job {id}"),
        labels => format!("job {id} ({labels})"),
    }
}

/// Such as `worker shop@web-1:4711`.
pub(crate) fn worker_name(step: &Step) -> String {
    match step.consumer.as_ref().map(|consumer| (consumer.label.short(), consumer.id)) {
        Some((Some(label), _)) => format!("worker {label}"),
        Some((None, id)) => format!("consumer {id}"),
        None => "a worker".to_owned(),
    }
}

/// Adds the texts and the advice.
pub(crate) fn put_into_words(explanation: &mut Explanation, subject: &WhySubject, commands: Commands<'_>) {
    for wait in &mut explanation.waits {
        if let WhySubject::Inbox(client) = subject {
            for step in &mut wait.steps {
                let (text, advice) = describe_inbox(step.cause, client, commands);
                step.text = text.to_owned();
                wait.advice.extend(advice);
            }
            continue;
        }
        let mut previous_queue = wait.steps.first().and_then(|first| first.queue.clone());
        for step in &mut wait.steps {
            step.text = match &step.queue {
                Some(queue) if step.queue != previous_queue => format!("in the queue {queue}, {}", describe(step)),
                _ => describe(step),
            };
            previous_queue = step.queue.clone();
        }
        // A group whose next job is ready lacks a worker, and a higher limit would not help it.
        let lacks_worker = wait.steps.windows(2).any(|pair| {
            pair[0].cause == Cause::GroupLimit
                && !matches!(pair[1].cause, Cause::Running | Cause::Prefetched | Cause::Stopping)
        });
        // The root comes first. A limit on the way to it can be raised too.
        for (step, distance) in wait.steps.iter().rev().zip(0..) {
            let is_limit = matches!(step.cause, Cause::AllBusy | Cause::ConcurrencyLimit | Cause::FullTarget)
                || (step.cause == Cause::GroupLimit && !lacks_worker);
            let advice = if distance == 0 || is_limit { advice_for(step, commands) } else { Vec::new() };
            for advice in advice {
                if !wait.advice.contains(&advice) {
                    wait.advice.push(advice);
                }
            }
        }
    }
}

fn describe_inbox(cause: Cause, client: &Name, commands: Commands<'_>) -> (&'static str, Option<Advice>) {
    let client = shell_word(client);
    match cause {
        Cause::NoConsumer => (
            "the client is offline",
            Some(commands.advise("Connect the client, or look at what waits for it", format!("inbox peek {client}"))),
        ),
        Cause::AllBusy => (
            "the client has as many unacked messages as its prefetch allows",
            Some(manual("If this lasts, check that the client acks its messages")),
        ),
        Cause::ClusterPaused => ("the cluster is paused since its restore", Some(resume_cluster())),
        Cause::Backoff => ("the client has nacked them, and they wait for their next attempt", None),
        Cause::Delay => ("they are not due yet", None),
        _ => ("the client has them, and has not acked them yet", None),
    }
}

fn resume_cluster() -> Advice {
    Advice { text: "Resume the cluster".to_owned(), command: Some("restante resume".to_owned()) }
}

fn describe(step: &Step) -> String {
    let job = job_name(step);
    let worker = worker_name(step);
    let until = step.due.map(|due| format!(" until {due}")).unwrap_or_default();
    let first_line = |text: &str| text.lines().next().unwrap_or_default().replace(char::is_control, " ");
    let error = step.error.as_deref().map(|error| format!("; its last error was: {}", first_line(error)));
    let error = error.unwrap_or_default();
    // These causes hold for all ready jobs of a queue, so the step may have no example.
    let of_queue = |condition: &str| match step.job {
        Some(_) => format!("{job} is ready, but {condition}"),
        None => condition.to_owned(),
    };
    match step.cause {
        Cause::NoConsumer => of_queue("no consumer is connected"),
        Cause::Bridge => of_queue("only bridges take the queue's messages, and none has room or is connected"),
        Cause::AllBusy => of_queue("all consumers are busy"),
        Cause::ClusterPaused => of_queue("the cluster is paused since its restore"),
        Cause::QueuePaused => of_queue(&format!("the queue is paused{until}")),
        Cause::Updating => of_queue(
            "the queue is applying a purge, a pause or a new limit, or taking back many messages, and continues by itself",
        ),
        Cause::RateLimit => of_queue("the queue is at its rate limit"),
        Cause::ConcurrencyLimit => of_queue("the queue is at its concurrency limit"),
        Cause::ResultsLimit => of_queue("the queue's results have reached their limit"),
        Cause::Declined => format!("no connected worker knows the task or the arguments of {job}{error}"),
        Cause::Prefetched => format!("{worker} holds {job}, and has not started it yet"),
        Cause::Isolation => format!("workers have repeatedly died with {job}, so it waits for an idle one"),
        Cause::JobsPaused => {
            let pauses = step.pauses.iter().map(|pause| format!("the {pause}"));
            match (Vec::from_iter(pauses).join(" and "), step.pauses.len()) {
                (_, 0) => format!("the task or the group of {job} is paused"),
                (pauses, 1) => format!("{pauses} is paused"),
                (pauses, _) => format!("{pauses} are paused"),
            }
        }
        Cause::Suspended => format!("{job} is due, but its sender has lost the permission to send it"),
        Cause::OrderingKey => format!("{job} waits for an earlier job with its ordering key"),
        Cause::UniqueKey => format!("{job} waits for an earlier job with its unique key"),
        Cause::GroupLimit => format!("{job} waits behind other jobs of its group"),
        Cause::Dependency => format!("{job} waits for a job that it depends on"),
        Cause::UnsentDependencies => format!("{job} expects dependencies that have not been sent yet"),
        Cause::Backoff => format!("{job} waits for its next attempt{until}{error}"),
        Cause::FullTarget => {
            "dead letters wait for a queue that is full, or that their route may not send to".to_owned()
        }
        Cause::Delay => format!("{job} is delayed{until}"),
        Cause::Running => {
            let time = step.running_ms.map(|millis| format!(" for {}", duration(millis))).unwrap_or_default();
            let progress = step.progress.as_deref().map(|text| format!("; its progress is: {}", first_line(text)));
            format!("{job} has been running{time} on {worker}{}", progress.unwrap_or_default())
        }
        Cause::Stopping => format!(
            "{worker} was told to stop {job}, and keeps its lease until it has{}",
            match step.due {
                Some(due) => format!(", or until {due}"),
                None => String::new(),
            }
        ),
        Cause::DeadLettered => format!("{job} has failed, and is in the dead-letter queue{error}"),
        Cause::Cancelled => format!("{job} was cancelled, and can still be retried"),
        Cause::Ended => format!("{job} has ended"),
        Cause::Hidden => "the rest is in a queue or a job that you may not see".to_owned(),
    }
}

/// What ends the wait of one step.
pub(crate) fn advice_for(step: &Step, commands: Commands<'_>) -> Vec<Advice> {
    let Some(queue) = step.queue.as_deref().map(shell_word) else { return Vec::new() };
    let set = |text, setting| commands.advise(text, format!("queue set {queue} {setting}"));
    let on_job = |text, action| step.job.map(|id| commands.advise(text, format!("job {action} {queue} {id}")));
    let advice = match step.cause {
        Cause::NoConsumer => vec![Some(commands.advise(
            "Start a worker for this queue. If one should be running, check which queues the workers consume",
            "worker list",
        ))],
        Cause::Declined => {
            vec![Some(manual("Start a worker that knows the task")), on_job("See what the workers lack", "show")]
        }
        Cause::AllBusy | Cause::Isolation => vec![Some(commands.advise(
            "Start more workers, or raise their concurrency. See what they hold",
            format!("worker list --queue {queue}"),
        ))],
        Cause::Bridge => vec![Some(commands.advise("See why the bridges wait", "bridge list"))],
        Cause::ClusterPaused => vec![Some(resume_cluster())],
        Cause::QueuePaused => vec![Some(commands.advise("Resume the queue", format!("queue resume {queue}")))],
        Cause::JobsPaused => Vec::from_iter(step.pauses.iter().map(|pause| {
            let arguments = format!("queue resume {queue} {}", flag(pause.kind(), pause.name()));
            Some(commands.advise(format!("Resume the {pause}"), arguments))
        })),
        Cause::Suspended => {
            vec![Some(manual("Enable the sender, or give it the permission to send to the queue again"))]
        }
        Cause::RateLimit => vec![Some(set("If the limit is too low, raise it", "--rate-limit COUNT/PERIOD"))],
        Cause::ConcurrencyLimit => vec![Some(set("If the limit is too low, raise it", "--concurrency-limit N"))],
        Cause::GroupLimit => {
            vec![Some(set("If the limit of groups is too low, raise it", "--group-concurrency-limit N"))]
        }
        Cause::ResultsLimit => vec![Some(set("Raise the limit on results", "--max-result-bytes SIZE"))],
        Cause::FullTarget => vec![Some(commands.advise(
            "Consume from the target, raise its limits, or let an owner of the route send to it. See the targets",
            format!("queue show {queue}"),
        ))],
        Cause::UnsentDependencies => {
            vec![Some(manual(
                "Check the program that sends this flow. The job fails if it sends nothing until the timeout",
            ))]
        }
        Cause::Backoff => vec![on_job("Once the cause of the failure is fixed, skip the backoff", "run-now")],
        Cause::Delay => vec![on_job("If it should not wait, run it now", "run-now")],
        Cause::DeadLettered => vec![on_job("Once the cause of the failure is fixed, retry it", "retry")],
        Cause::Cancelled => vec![on_job("Bring it back, with the jobs that depend on it", "retry")],
        Cause::Running if step.running_ms.is_some_and(|millis| millis >= STANDSTILL_MS) => {
            let suspect = step.group.as_deref().map(|it| ("group", it)).or(step.task.as_deref().map(|it| ("task", it)));
            vec![
                suspect.filter(|_| step.pauses.is_empty()).map(|(kind, name)| {
                    let text = format!("If the jobs of this {kind} keep hanging, hold them back first");
                    commands.advise(text, format!("queue pause {queue} {}", flag(kind, name)))
                }),
                on_job("If it hangs, end this attempt and keep the job", "requeue"),
                disconnect(step, "If the worker itself hangs, take all of its jobs back, and restart it", commands),
                Some(set(
                    "Unless the worker uses AMQP, a timeout ends such attempts automatically",
                    "--job-timeout DURATION",
                )),
            ]
        }
        Cause::Prefetched => {
            vec![disconnect(step, "If the worker hangs, take all of its jobs back, and restart it", commands)]
        }
        Cause::Stopping => {
            vec![disconnect(
                step,
                "If the worker does not stop it, restart that. A disconnect ends its lease within 30 s",
                commands,
            )]
        }
        Cause::Running
        | Cause::Updating
        | Cause::OrderingKey
        | Cause::UniqueKey
        | Cause::Dependency
        | Cause::Ended
        | Cause::Hidden => Vec::new(),
    };
    advice.into_iter().flatten().collect()
}

fn disconnect(step: &Step, text: &str, commands: Commands<'_>) -> Option<Advice> {
    step.consumer.as_ref().map(|consumer| commands.advise(text, format!("worker disconnect {}", consumer.id)))
}

/// A flag with its value, which may itself look like a flag.
fn flag(name: &str, value: &str) -> String {
    format!("--{name}{}{}", if value.starts_with('-') { "=" } else { " " }, shell_word(value))
}
