//! `restante why`: prints the server's explanation of why messages wait.

use std::str::FromStr as _;

use clap::Args;
use restante_client::Client;
use restante_client::explanation::{Cause, Explanation, Wait};
use restante_proto::Name;
use restante_proto::bridge::END_PREFIX;
use restante_proto::request::query::QueueInfo;

use crate::commands::bridge;
use crate::commands::job::JobId;
use crate::commands::queue::suggest_if_queue;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{Output, counted, print_stderr, printable};
use crate::common::stats;

/// Explain why the messages of a queue, or one job, wait, and show what helps.
///
/// The messages are counted by their reason. Each reason is followed to its root, such as the running job that holds a key.
/// None of the suggested commands discards a message. Replace their words in capitals.
#[derive(Debug, Args)]
#[command(
    override_usage = "restante why [OPTIONS] <QUEUE>\n       restante why [OPTIONS] [QUEUE] <JOB>\n       restante why [OPTIONS] --inbox <NAME>\n       restante why [OPTIONS] --bridge <NAME>",
    after_long_help = "\
Examples:
  restante why orders
  restante why 1245184
  restante why --inbox bob
  restante why --bridge up
  restante job list --queue orders --reason key      list the jobs behind a count

Reasons:
  no_consumer   no connected consumer can take it
  all_busy      the consumers that could take it are busy
  paused        its cluster, queue, task or group is paused
  rate          its queue is at its rate limit
  key           an earlier job has its ordering key or its unique key
  group         its group is at its concurrency limit
  dependency    it depends on other jobs
  retry         it waits for its next attempt
  full_target   it is a dead letter that its target queue cannot take
  limit         its queue is at its limit on concurrency or on results
  delay         it is not due yet
  bridge        a bridge has yet to forward it"
)]
pub struct Why {
    /// A queue's name, or a job's id as `restante job show` takes it
    #[arg(value_name = "QUEUE", required_unless_present_any = ["inbox", "bridge"])]
    subject: Option<String>,
    /// The id of a job in that queue
    #[arg(value_name = "JOB")]
    job: Option<String>,
    /// Explain the inbox of this client instead
    #[arg(long, value_name = "NAME", conflicts_with = "subject")]
    inbox: Option<Name>,

    /// Explain this bridge instead
    #[arg(long, value_name = "NAME", conflicts_with_all = ["subject", "inbox"])]
    bridge: Option<Name>,
    #[command(flatten)]
    output: Output,
}

impl Why {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.execute(client).await).await
    }

    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        // The inbox of a bridge's end is its buffer.
        if let Some(name) = self.bridge.as_deref().or_else(|| self.inbox.as_ref()?.strip_prefix(END_PREFIX)) {
            let explanation = client.bridge(name).why().await.context(format_args!("cannot explain bridge {name}"))?;
            self.output.print(&explanation, |it| match it.waits.first() {
                Some(wait) => {
                    chain_text(format!("bridge {name} has {}", counted(wait.messages, "unsent message")), wait)
                }
                None => format!("bridge {name} is running, and has no unsent messages"),
            })?;
            // Messages that are gone do not wait, but they may be what the user is looking for.
            if let Ok(info) = client.bridge(name).info().await {
                bridge::losses(&info).for_each(|loss| print_stderr(&format!("note: {loss}")));
            }
            return Ok(());
        }
        if let Some(name) = &self.inbox {
            let found = suggest_if_queue(client, name, &format!("why {name}"), client.why_inbox(name).await).await;
            let explanation = found.context(format_args!("cannot explain the inbox of {name}"))?;
            return self.output.print(&explanation, |it| log_text(&format!("the inbox of {name}"), it));
        }
        let words: Vec<&str> = self.subject.iter().chain(&self.job).map(String::as_str).collect();
        let subject = words.join(":");
        let id = match JobId::from_str(&subject) {
            Ok(id) if self.job.is_some() => id,
            Err(error) if self.job.is_some() => return Err(Failure::new(Exit::Usage, error)),
            // The name of a queue can look like a job's id.
            Ok(id) if client.queue(&subject).info().await.is_err() => id,
            _ => {
                let found = client.queue(&subject).why().await;
                let explanation = found.context(format_args!("cannot explain queue {}", printable(&subject)))?;
                self.output.print(&explanation, |it| log_text(&format!("queue {subject}"), it))?;
                let info = client.queue(&subject).info().await;
                if let Some(note) = info.as_ref().ok().and_then(|info| stats::held_note(&info.stats)) {
                    print_stderr(&note);
                }
                if let Ok(QueueInfo { dead_letters: count @ 1.., dead_letter_queue, .. }) = info {
                    print_stderr(&format!("note: {} in queue {dead_letter_queue}", counted(count, "dead letter")));
                }
                return Ok(());
            }
        };
        let job = id.resolve(client, None).await?;
        let name = format!("job {} of queue {}", job.id, job.queue);
        let found = client.queue(&job.queue).job(job.id).why().await;
        let explanation = found.context(format_args!("cannot explain {name}"))?;
        self.output.print(&explanation, |it| it.waits.iter().map(|wait| wait_text(&name, wait)).collect())
    }
}

/// The explanation of a queue or an inbox.
fn log_text(name: &str, explanation: &Explanation) -> String {
    let total = explanation.waits.iter().map(|wait| wait.messages).fold(0, u64::saturating_add);
    if total == 0 {
        return format!("{name} has no messages");
    }
    let estimate = if explanation.is_estimate { "; there are so many that the counts below are estimates" } else { "" };
    let title = format!("{name} has {}{estimate}\n", counted(total, "message"));
    let waits = explanation.waits.iter().map(|wait| wait_text(&counted(wait.messages, "message"), wait));
    Vec::from_iter([title].into_iter().chain(waits)).join("\n")
}

/// The reason of `subject`, the chain to its root, and the advice. Each command is alone on its line, so that it can be copied.
fn wait_text(subject: &str, wait: &Wait) -> String {
    chain_text(format!("{subject}: {}", label(wait)), wait)
}

/// The chain and the advice of `wait`, below a heading.
fn chain_text(heading: String, wait: &Wait) -> String {
    let mut lines = vec![heading];
    for (index, step) in wait.steps.iter().enumerate() {
        lines.push(format!("  {}{}", if index == 0 { "" } else { "-> " }, printable(&step.text)));
    }
    if !wait.advice.is_empty() {
        lines.push("  What helps:".to_owned());
    }
    for advice in &wait.advice {
        lines.push(format!("    # {}", printable(&advice.text)));
        lines.extend(advice.command.as_deref().map(|command| format!("    {}", printable(command))));
    }
    lines.join("\n") + "\n"
}

/// The name of a wait's reason, or the state of messages that do not wait.
pub fn label(wait: &Wait) -> &'static str {
    match (wait.reason, wait.steps.first().map(|step| step.cause)) {
        (Some(reason), _) => reason.name(),
        (None, Some(Cause::Running)) => "running",
        (None, Some(Cause::Stopping)) => "stopping",
        (None, Some(Cause::DeadLettered)) => "dead-lettered",
        (None, Some(Cause::Cancelled)) => "cancelled",
        (None, Some(Cause::Ended)) => "ended",
        (None, _) => "unknown",
    }
}

#[cfg(test)]
mod tests {
    use restante_client::explanation::{Advice, Step};

    use super::*;

    #[test]
    fn each_wait_has_its_count_its_chain_and_commands_on_their_own_lines() {
        let step = |cause, text: &str| Step { text: text.to_owned(), ..Step::new(cause, None) };
        let steps = vec![step(Cause::OrderingKey, "Job 2 waits for key a"), step(Cause::Running, "Job 1 runs\u{1b}")];
        let requeue = Advice { text: "End the attempt".into(), command: Some("restante job requeue q 1".into()) };
        let blocked = Wait { reason: Cause::OrderingKey.reason(), messages: 1200, steps, advice: vec![requeue] };
        let running = Wait { reason: None, messages: 1, steps: vec![step(Cause::Running, "It runs")], advice: vec![] };
        let expected = "\
queue q has 1,201 messages

1,200 messages: key
  Job 2 waits for key a
  -> Job 1 runs\\u{1b}
  What helps:
    # End the attempt
    restante job requeue q 1

1 message: running
  It runs
";
        assert_eq!(log_text("queue q", &Explanation { waits: vec![blocked, running], is_estimate: false }), expected);
    }
}
