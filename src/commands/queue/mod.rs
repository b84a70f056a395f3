//! `restante queue`: manages work queues, and sends to them.

mod controls;
mod declared;
mod settings;
mod view;

use clap::{Args, Subcommand};
use restante_client::{
    Client, Error, ErrorCode, JobAction, JobFilter, JobState, Operation, Outcome, QueuePage, Recipients, Redriven,
    WhenFull,
};
use restante_http::json;
use restante_proto::messaging::retention::Bookmark;
use restante_proto::request::query::QueueInfo;
use restante_proto::{Id, Name, Offset};
use serde_json::json;

use self::settings::SettingArgs;
use crate::commands::job::{Dependents, RelationArgs, WaitArgs};
use crate::commands::send::{MessageArgs, Sender};
use crate::commands::topic;
use crate::common::confirm::{Confirm, amounts};
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{self, Output, counted};
use crate::common::settings::WhenFullPolicy;
use crate::common::{stats, values};

/// Manage work queues, and send to them.
///
/// A queue shares its messages among any number of workers; see `restante work`. Each message is leased to one worker at
/// a time. If the worker fails or dies, the message is retried after a backoff, and after too many attempts it moves to
/// a dead-letter queue. Messages with the same --key are processed one at a time and in order.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante queue create jobs --max-attempts 3 --backoff 10s --keep-results 1h
  restante queue set jobs --rate-limit 50/s --concurrency-limit 8
  restante queue send jobs --key customer-7 'ship order 1234'
  ls *.jpg | restante queue send jobs --lines
  restante queue subscribe jobs 'orders.>'       feed the queue from topics
  restante queue list
  restante queue pause jobs --for 5min
  restante queue pause jobs --group acme         hold back the jobs of one customer
  restante queue mute jobs no_consumer --for 8h
  restante queue redrive jobs.dlq                try all dead letters again; `restante job retry` can choose
  restante queue run-now jobs                    end the backoff of all jobs that wait for a retry

States of a message:
  ready       can be leased now
  in flight   is leased to a consumer
  blocked     waits for an earlier message with the same key, for its group's limit, or for a paused task or group
  retrying    has failed or was postponed, and waits for its next delivery
  delayed     is not due yet; see `restante delayed list`
  waiting     waits for the jobs that it depends on
`restante why QUEUE` says what they wait for.")]
pub struct Queue {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Send a job to a queue, and print its id or wait for its result
    Send {
        /// Queue name
        queue: Name,
        #[command(flatten)]
        message: Box<MessageArgs>,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        relations: Box<RelationArgs>,
    },
    /// List queues with their messages, consumers and rates
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Create a queue, or declare its settings again. Safe to run at every start of an application
    ///
    /// If the queue exists, only the settings that differ from their last declaration are applied. So an operator's
    /// `restante queue set` lasts until another value is declared. Pass --yes in a script.
    Create {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        settings: SettingArgs,
        #[command(flatten)]
        confirm: Confirm,
    },
    Declare(declared::Declare),
    Override(declared::Override),
    /// Show a queue's settings, messages, rates, totals and bindings
    Show(Target),
    /// Change a queue's settings, also for the messages that it holds. Omitted settings keep their values
    Set {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        settings: SettingArgs,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Delete a queue with its messages and subscriptions. Its dead-letter queue stays
    Delete {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Remove a queue's messages and cancelled jobs, except for leased, delayed and waiting ones
    Purge {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        confirm: Confirm,
    },
    Pause(controls::Pause),
    Resume(controls::Resume),
    Mute(controls::Mute),
    Unmute(controls::Unmute),
    /// Show a queue's messages with their state, attempts and errors, without leasing them
    Peek {
        #[command(flatten)]
        target: Target,
        /// Maximum number of messages to show
        #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
        count: u64,
        /// Show only messages after this offset
        #[arg(long, value_name = "OFFSET", requires = "queue_id")]
        after: Option<u64>,
        /// The id of the queue that --after belongs to, as the previous page suggests
        #[arg(long, value_name = "ID", requires = "after")]
        queue_id: Option<u64>,
    },
    /// Remove one message that is not leased, by its offset. `restante job delete` takes its id
    Remove {
        #[command(flatten)]
        target: Target,
        /// The message's offset, from `restante queue peek`
        offset: u64,
        /// Fail unless the queue still has this id, from `restante queue peek --json`
        ///
        /// Offsets are reused after a restore, or if the queue is deleted and created again.
        #[arg(long, value_name = "ID")]
        queue_id: Option<u64>,
    },
    /// Move the messages of a dead-letter queue back to where they failed, and reset their attempts
    Redrive(Redrive),
    /// Make all jobs that wait for a retry ready now. For one job, see `restante job run-now`
    RunNow(Target),
    /// Subscribe a queue to a topic or a filter, so that its workers share what is published there
    Subscribe {
        #[command(flatten)]
        target: Target,
        /// Topic name, or a filter such as 'orders.*.eu' or 'orders.>'
        #[arg(value_parser = values::filter)]
        topic: Name,
        /// What a publish does if the queue is full
        ///
        /// Without it, a subscription that exists keeps its policy. A new one rejects while one of its owners may manage the
        /// topic. If none may, the queue keeps the messages beyond its own limits, up to the cluster's.
        #[arg(long, value_name = "POLICY")]
        when_full: Option<WhenFullPolicy>,
    },
    /// Remove a queue's subscription
    Unsubscribe {
        #[command(flatten)]
        target: Target,
        /// Topic name or filter, exactly as passed to subscribe
        #[arg(value_parser = values::filter)]
        topic: Name,
    },
    /// List a queue's subscriptions
    Subscriptions(Target),
    /// List a queue's consumers with their names, hosts and pids. STALLED is the time for which one has held leases without ending any
    Consumers(Target),
}

/// The arguments of every command that concerns one queue.
#[derive(Debug, Args)]
struct Target {
    /// Queue name
    queue: Name,
    #[command(flatten)]
    output: Output,
}

/// Which dead letters to move, and where.
#[derive(Debug, Args)]
struct Redrive {
    #[command(flatten)]
    target: Target,
    /// Move the messages to this queue instead
    #[arg(long, value_name = "QUEUE")]
    to: Option<Name>,
    /// The first offset to move, from `restante queue peek` [default: the start of the queue]
    #[arg(long, value_name = "OFFSET")]
    from: Option<u64>,
    /// The last offset to move [default: the end of the queue]
    #[arg(long, value_name = "OFFSET")]
    up_to: Option<u64>,
}

impl Queue {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        match &self.command {
            Command::Send { queue, message, wait, relations } => {
                let to = Recipients::Queue(queue.clone());
                let sender = Sender { args: message, to, mandatory: false, wait: *wait };
                return sender.run(connection, relations).await;
            }
            Command::Set { settings, .. } if settings.changes().is_empty() => {
                return Err(Failure::new(Exit::Usage, "no setting was given").hint("See `restante queue set --help`."));
            }
            Command::Create { settings, .. } | Command::Set { settings, .. } => settings.check()?,
            _ => {}
        }
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Self::Send { .. } => unreachable!("a send manages its own connection"),
            Self::List { output } => {
                let queues = client.queues().await.context("cannot list the queues")?;
                output.print(&json::Queues { queues, more: false }, |all| view::list(&all.queues))
            }
            Self::Create { target, settings, confirm } => target.declare(client, settings, *confirm).await,
            Self::Declare(declare) => declare.execute(client).await,
            Self::Override(change) => change.execute(client).await,
            Self::Show(target) => {
                let info = target.info(client).await?;
                let description = declared::describe(client, info).await.context(target.cannot("read"))?;
                target.output.print(&description, declared::Description::text)
            }
            Self::Set { target, settings, confirm } => {
                let effect = async {
                    let queue = target.of(client).info().await.context(target.cannot("change"))?;
                    Ok(settings.effect(client, &queue).await)
                };
                confirm.ask(format!("changing queue {}", target.queue), effect).await?;
                target.of(client).update(settings.changes()).await.context(target.cannot("change"))?;
                let info = target.info(client).await.context(format_args!("changed queue {}", target.queue))?;
                settings.retry.warn_if_capped(&info.settings.retry);
                target.output.print(&info, view::show_settings)
            }
            Self::Delete { target: target @ Target { queue, output }, confirm } => {
                confirm.ask(format!("deleting queue {queue}"), target.deletion_effect(client)).await?;
                let removed = target.of(client).delete().await.context(target.cannot("delete"))?;
                output::print_removed(*output, removed, |messages| format!("deleted queue {queue} with {messages}"))
            }
            Self::Purge { target: target @ Target { queue, output }, confirm } => {
                confirm.ask(format!("purging queue {queue}"), target.purge_effect(client)).await?;
                let removed = target.of(client).purge().await.context(target.cannot("purge"))?;
                output::print_removed(*output, removed, |messages| format!("purged {messages} from queue {queue}"))
            }
            Self::Pause(pause) => pause.execute(client).await,
            Self::Resume(resume) => resume.execute(client).await,
            Self::Mute(mute) => mute.execute(client).await,
            Self::Unmute(unmute) => unmute.execute(client).await,
            Self::Peek { target, count, after, queue_id } => {
                let after = queue_id.zip(*after).map(|(id, offset)| Bookmark { log: Id(id), after: Offset(offset) });
                target.peek(client, after, *count).await
            }
            Self::Remove { target: target @ Target { queue, output }, offset, queue_id } => {
                let log = match queue_id {
                    Some(id) => Id(*id),
                    None => target.of(client).info().await.context(target.cannot("read"))?.id,
                };
                let removed = target.of(client).delete_message(Bookmark { log, after: Offset(*offset) }).await;
                removed.context(target.cannot(&format!("remove offset {offset} from")))?;
                output::print_removed(*output, 1, |messages| format!("removed {messages} from queue {queue}"))
            }
            Self::Redrive(redrive) => redrive.execute(client).await,
            Self::RunNow(target @ Target { queue, output }) => {
                let jobs = target.of(client).run_retries_now().await.context(target.cannot("run the retries of"))?;
                output.print(&json::Readied { readied: jobs }, |_| {
                    format!("made {} of queue {queue} ready", counted(jobs, "job"))
                })
            }
            Self::Subscribe { target: target @ Target { queue, output }, topic, when_full } => {
                let subscribed = target.of(client).subscribe(topic, when_full.map(WhenFull::from)).await;
                subscribed.context(format_args!("cannot subscribe queue {queue} to {topic}"))?;
                values::warn_of_mqtt_spelling(topic);
                let done = json!({ "action": "subscribed", "queue": queue, "topic": topic });
                output.print(&done, |_| format!("subscribed queue {queue} to {topic}"))
            }
            Self::Unsubscribe { target: target @ Target { queue, output }, topic } => {
                let unsubscribed = target.of(client).unsubscribe(topic).await;
                unsubscribed.context(format_args!("cannot unsubscribe queue {queue} from {topic}"))?;
                let done = json!({ "action": "unsubscribed", "queue": queue, "topic": topic });
                output.print(&done, |_| format!("unsubscribed queue {queue} from {topic}"))
            }
            Self::Subscriptions(target) => {
                let rows = target.of(client).subscriptions().await;
                topic::print_subscriptions(&rows.context(target.cannot("list the subscriptions of"))?, target.output)
            }
            Self::Consumers(target) => {
                let queue = target.of(client);
                let listed = futures::try_join!(queue.consumers(), queue.info());
                let (consumers, info) = listed.context(target.cannot("list the consumers of"))?;
                let all = json::QueueConsumers { consumers, pollers: info.pollers, more: false };
                target.output.print(&all, |all| view::consumers(&target.queue, &all.consumers, &all.pollers))
            }
        }
    }
}

/// Converts the result of a command for the client `name`, with [`hint_if_queue`].
pub async fn suggest_if_queue<T>(
    client: &Client,
    name: &Name,
    command: &str,
    result: Result<T, Error>,
) -> Result<T, Failure> {
    match result {
        Ok(value) => Ok(value),
        Err(error) => Err(hint_if_queue(client, name, command, error.into()).await),
    }
}

/// If `failure` says that there is no client `name`, and a queue has that name, suggests `command` instead of a
/// registration.
pub async fn hint_if_queue(client: &Client, name: &Name, command: &str, failure: Failure) -> Failure {
    if !failure.is_not_found || client.queue(name).info().await.is_err() {
        return failure;
    }
    Failure::new(Exit::Rejected, format!("{name} is a queue, not a client"))
        .hint(format!("For a queue, use `restante {command}`."))
}

impl Target {
    fn of(&self, client: &Client) -> restante_client::Queue {
        client.queue(&self.queue)
    }

    fn cannot(&self, verb: &str) -> String {
        format!("cannot {verb} queue {}", self.queue)
    }

    fn print_action(&self, action: &str) -> Result<(), Failure> {
        let queue = &self.queue;
        self.output.print(&json!({ "action": action, "queue": queue }), |_| format!("{action} queue {queue}"))
    }

    async fn info(&self, client: &Client) -> Result<QueueInfo, Failure> {
        self.of(client).info().await.context(self.cannot("read"))
    }

    /// What a deletion ends, or `None` if the queue has no message. The text follows "would".
    async fn deletion_effect(&self, client: &Client) -> Result<Option<String>, Failure> {
        let queue = self.of(client);
        let info = queue.info().await.context(self.cannot("delete"))?;
        let messages = info.stats.held() + info.stats.delayed + info.stats.suspended;
        if messages == 0 {
            return Ok(None);
        }
        let subscriptions = queue.subscriptions().await.map_or(0, |all| all.len() as u64);
        let dropped =
            amounts(&[(messages, "message"), (info.cancelled_jobs, "cancelled job"), (info.results, "result")]);
        let ended = amounts(&[(info.stats.consumers.into(), "consumer"), (subscriptions, "subscription")]);
        let ended = if ended.is_empty() { ended } else { format!(", end {ended}") };
        let mut dependents = Dependents::default();
        dependents
            .add(&queue, &JobFilter { states: JobAction::Cancel.states().to_vec(), ..JobFilter::default() })
            .await;
        Ok(Some(format!("drop {dropped}{ended}{}", dependents.clause("fail"))))
    }

    /// What a purge ends, or `None` if it removes no message. The text follows "would".
    async fn purge_effect(&self, client: &Client) -> Result<Option<String>, Failure> {
        let queue = self.of(client);
        let info = queue.info().await.context(self.cannot("purge"))?;
        let messages = info.stats.held() - info.stats.in_flight + info.stats.suspended;
        let dropped = amounts(&[(messages, "message"), (info.cancelled_jobs, "cancelled job")]);
        if dropped.is_empty() {
            return Ok(None);
        }
        let states = vec![JobState::Ready, JobState::Blocked, JobState::Retrying];
        let mut dependents = Dependents::default();
        dependents.add(&queue, &JobFilter { states, ..JobFilter::default() }).await;
        Ok(Some(format!("drop {dropped}{}", dependents.clause("fail"))))
    }

    /// The queue, or `None` if it is not created yet.
    async fn find(&self, client: &Client) -> Result<Option<QueueInfo>, Error> {
        match self.of(client).info().await {
            Err(Error::Rejected(ErrorCode::NoSuchQueue)) => Ok(None),
            found => Ok(Some(found?).filter(|queue| queue.id != Id(0))),
        }
    }

    /// Whether this is the dead-letter queue of a queue or an inbox, which is created when it is first needed.
    async fn awaits_first_dead_letter(&self, client: &Client) -> bool {
        match (self.of(client).info().await, self.queue.strip_suffix(".inbox.dlq")) {
            (Ok(queue), _) => queue.id == Id(0),
            (Err(Error::Rejected(ErrorCode::NoSuchQueue)), Some(name)) => {
                client.inbox_info(name).await.is_ok_and(|inbox| inbox.dead_letter_queue == self.queue)
            }
            _ => false,
        }
    }

    async fn declare(&self, client: &Client, settings: &SettingArgs, confirm: Confirm) -> Result<(), Failure> {
        let name = &self.queue;
        let before = self.find(client).await.context(self.cannot("create"))?;
        if let Some(queue) = &before {
            confirm.ask(format!("changing queue {name}"), async { Ok(settings.effect(client, queue).await) }).await?;
        }
        let is_new = self.of(client).create(settings.changes()).await.context(self.cannot("create"))?;
        let after = self.info(client).await.context(format_args!("declared queue {name}"))?;
        settings.retry.warn_if_capped(&after.settings.retry);
        if settings.applied_to(&after.settings).is_some_and(|declared| declared != after.settings) {
            output::print_stderr(&format!(
                "note: queue {name} keeps what `restante queue set` has changed since these values were first declared"
            ));
        }
        self.output.print(&after, |after| match before {
            _ if is_new => format!("created queue {name}"),
            Some(before) if before.settings != after.settings => format!("changed the settings of queue {name}"),
            _ => format!("queue {name} already exists"),
        })
    }

    async fn peek(&self, client: &Client, mut after: Option<Bookmark>, count: u64) -> Result<(), Failure> {
        let mut remaining = count;
        loop {
            let page = match self.of(client).peek(after, u32::try_from(remaining).unwrap_or(u32::MAX)).await {
                Err(Error::Rejected(ErrorCode::NoSuchQueue)) if self.awaits_first_dead_letter(client).await => {
                    QueuePage { messages: Vec::new(), next: None }
                }
                page => page.context(self.cannot("peek at"))?,
            };
            for queued in &page.messages {
                view::print_peeked(queued, self.output)?;
            }
            remaining = remaining.saturating_sub(page.messages.len() as u64);
            match page.next {
                Some(next) if remaining > 0 => after = Some(next),
                Some(Bookmark { log, after }) => {
                    output::print_stderr(&format!(
                        "more messages follow; continue with --after {after} --queue-id {log}"
                    ));
                    return Ok(());
                }
                None => break,
            }
        }
        if remaining == count && !self.output.json {
            output::print("no messages\n")?;
        }
        // The right to peek may not include the statistics.
        if let Some(note) = self.of(client).info().await.ok().and_then(|info| stats::held_note(&info.stats)) {
            output::print_stderr(&note);
        }
        Ok(())
    }
}

impl Redrive {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        let target @ Target { queue, output } = &self.target;
        let to = self.to.as_deref();
        if let Some((from, up_to)) = self.from.zip(self.up_to).filter(|(from, up_to)| from > up_to) {
            return Err(Failure::new(Exit::Usage, format!("--from {from} is greater than --up-to {up_to}")));
        }
        let Redriven { moved, skipped } = self.move_range(client).await?;
        if moved == 0
            && let Ok(QueueInfo { dead_letters: dead_letters @ 1.., dead_letter_queue, .. }) =
                target.of(client).info().await
        {
            let messages = counted(dead_letters, "message");
            let text = format!(
                "redrove nothing from queue {queue}, but its dead-letter queue {dead_letter_queue} has {messages}"
            );
            let hint = format!("To try those again, run `restante queue redrive {dead_letter_queue}`.");
            return Err(Failure::new(Exit::Rejected, text).hint(hint));
        }
        output.print(&json::Redriven { moved, skipped }, |_| {
            let to = to.map_or(String::new(), |to| format!(" to queue {to}"));
            format!("redrove {} from queue {queue}{to}", counted(moved, "message"))
        })?;
        if skipped == 0 {
            return Ok(());
        }
        Err(Failure::new(Exit::Rejected, format!("{} stayed in queue {queue}", counted(skipped, "message"))).hint(
            "A message stays if its destination is full or gone, or if it was never dead-lettered. Repeat this when the \
             destination has capacity, or name another with --to.\n\
             A job that has failed for its dependencies stays too. Send it again, and remove it with `restante job delete`.",
        ))
    }

    /// Moves the messages in the range, in as many steps as the cluster needs.
    async fn move_range(&self, client: &Client) -> Result<Redriven, Failure> {
        let mut from = Offset(self.from.unwrap_or(0));
        let mut up_to = self.up_to.map(Offset);
        let target = &self.target;
        let mut total = Redriven::default();
        loop {
            let step = Operation::Redrive { queue: target.queue.clone(), to: self.to.clone(), from, up_to };
            let (moved, skipped, next) = match client.operate(step).await {
                Ok(Outcome::Redriven { moved, skipped, next }) => (moved, skipped, next),
                Ok(other) => {
                    return Err(Failure::new(Exit::Failed, format!("unexpected answer to a redrive: {other:?}")));
                }
                Err(error) if total.moved > 0 => {
                    let what = format!("redrove {} from queue {}", counted(total.moved, "message"), target.queue);
                    return Err(Failure::from(error).context(what + ", but not the rest"));
                }
                Err(Error::Rejected(ErrorCode::NoSuchQueue)) if target.awaits_first_dead_letter(client).await => {
                    (0, 0, None)
                }
                Err(error) => return Err(error).context(target.cannot("redrive")),
            };
            total = Redriven { moved: total.moved + moved, skipped: total.skipped + skipped };
            let Some((first, last)) = next else { return Ok(total) };
            from = first;
            up_to = Some(last);
        }
    }
}
