//! `restante queue`: manages work queues, and sends to them.

mod view;

use clap::{Args, Subcommand};
use restante_client::{Client, Error, ErrorCode, Overflow, Recipients};
use restante_http::json;
use restante_proto::query::QueueInfo;
use restante_proto::queue::QueueSetting;
use restante_proto::retention::Bookmark;
use restante_proto::{Id, Name, Offset};
use serde_json::json;

use crate::commands::send::{MessageArgs, Sender};
use crate::commands::topic;
use crate::common::confirm::{self, Confirm, Loss};
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{self, Output, counted};
use crate::common::settings::{self, Optional, OverflowPolicy, RetryArgs, WhenFullPolicy};
use crate::common::values;

/// Manage work queues, and send to them.
///
/// A queue shares its messages among any number of workers; see `restante work`. Each message is leased to one worker at
/// a time. If the worker fails or dies, the message is retried after a backoff, and after too many attempts it moves to
/// a dead-letter queue. Messages with the same --key are processed one at a time and in order.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante queue create jobs --max-attempts 3 --backoff 10s
  restante queue send jobs --key customer-7 'ship order 1234'
  ls *.jpg | restante queue send jobs --lines
  restante queue subscribe jobs 'orders.>'       feed the queue from topics
  restante queue list
  restante queue peek jobs.dlq                   see what failed, and why
  restante queue redrive jobs.dlq                try those messages again

States of a message:
  ready       can be leased now
  in flight   is leased to a consumer
  blocked     waits for an earlier message with the same key
  retrying    waits for its next attempt
  delayed     is not due yet; see `restante scheduled list`")]
pub struct Queue {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Send a message to a queue, and print the publish ack
    Send {
        /// Queue name
        queue: Name,
        #[command(flatten)]
        message: Box<MessageArgs>,
    },
    /// List queues with their messages, consumers and rates
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Create a queue. Succeeds if it already exists with these settings
    Create {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        settings: SettingArgs,
    },
    /// Show a queue's settings, messages, rates and totals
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
    /// Remove a queue's messages, except for leased and delayed ones
    Purge {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Stop leasing a queue's messages. Sends and running jobs continue
    Pause(Target),
    /// Continue leasing a paused queue's messages
    Resume(Target),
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
    /// Remove one message that is not leased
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
    Redrive {
        #[command(flatten)]
        target: Target,
        /// Move the messages to this queue instead
        #[arg(long, value_name = "QUEUE")]
        to: Option<Name>,
    },
    /// Subscribe a queue to a topic or a filter, so that its workers share what is published there
    Subscribe {
        #[command(flatten)]
        target: Target,
        /// Topic name, or a filter such as 'orders.*.eu' or 'orders.>'
        #[arg(value_parser = values::filter)]
        topic: Name,
        /// What a publish does if the queue is full
        #[arg(long, value_name = "POLICY", default_value = "skip")]
        when_full: WhenFullPolicy,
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
    /// List a queue's consumers. STALLED is the time for which one has held leases without ending any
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

#[derive(Debug, Args)]
struct SettingArgs {
    /// How long a worker holds a message unless it extends the lease, as `restante work` does [initially: 30s]
    #[arg(long, value_name = "DURATION", value_parser = settings::millis)]
    lease: Option<u64>,
    /// How long a worker keeps its leases after its server has failed [initially: 10s]
    #[arg(long, value_name = "DURATION", value_parser = settings::millis_or_zero)]
    grace: Option<u64>,
    #[command(flatten)]
    retry: RetryArgs,
    /// Discard a message this long after it entered the queue, or `none` [initially: none]
    #[arg(long, value_name = "DURATION", value_parser = settings::millis_or_none)]
    ttl: Option<Optional<u64>>,
    /// Maximum number of messages, or `default` for the cluster's inbox quota
    #[arg(long, value_name = "N", value_parser = settings::number_or_default)]
    max_messages: Option<Optional<u64>>,
    /// Maximum size of the messages, e.g. 10GiB, or `default` for the cluster's inbox quota
    #[arg(long, value_name = "SIZE", value_parser = settings::size_or_default)]
    max_bytes: Option<Optional<u64>>,
    /// What to do when a message arrives at a full queue [initially: reject]
    #[arg(long, value_name = "POLICY")]
    overflow: Option<OverflowPolicy>,
}

impl SettingArgs {
    /// One change for each flag that was given.
    fn changes(&self) -> Vec<QueueSetting> {
        let own = [
            self.lease.map(QueueSetting::LeaseMs),
            self.grace.map(QueueSetting::GraceMs),
            self.ttl.map(|ttl| QueueSetting::TtlMs(ttl.0)),
            self.max_messages.map(|max| QueueSetting::MaxMessages(max.0)),
            self.max_bytes.map(|max| QueueSetting::MaxBytes(max.0)),
            self.overflow.map(|policy| QueueSetting::Overflow(policy.into())),
        ];
        own.into_iter().flatten().chain(self.retry.changes().into_iter().map(QueueSetting::Retry)).collect()
    }

    /// What the queue loses to a shorter TTL, or to a lower limit if it drops its oldest messages.
    async fn loss(&self, client: &Client, target: &Target) -> Result<Loss, Failure> {
        let info = target.of(client).info().await.context(target.cannot("change"))?;
        let (old, stats, mut loss) = (info.settings, info.stats, Loss::default());
        if self.ttl.and_then(|ttl| ttl.0).is_some_and(|ttl| stats.oldest_age_ms >= Some(ttl)) {
            loss = Loss::up_to(stats.held() - stats.in_flight);
        }
        let changes_limit = self.overflow.is_some() || self.max_messages.is_some() || self.max_bytes.is_some();
        if changes_limit && self.overflow.map_or(old.overflow, Into::into) == Overflow::DropOldest {
            let max_messages = self.max_messages.map_or(old.max_messages, |new| new.0);
            let limit = confirm::limit(client, max_messages, self.max_bytes.map_or(old.max_bytes, |new| new.0));
            loss = loss.max(Loss::beyond(&stats, limit.await));
        }
        Ok(loss)
    }
}

impl Queue {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        match &self.command {
            Command::Send { queue, message } => {
                Sender { args: message, to: Recipients::Queue(queue.clone()), mandatory: false }.run(connection).await
            }
            Command::Set { settings, .. } if settings.changes().is_empty() => {
                Err(Failure::new(Exit::Usage, "no setting was given").hint("See `restante queue set --help`."))
            }
            command => connection.with_client(async |client| command.execute(client).await).await,
        }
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
            Self::Create { target, settings } => {
                let created = target.of(client).create(settings.changes()).await;
                let text = match created.context(target.cannot("create"))? {
                    true => format!("created queue {}", target.queue),
                    false => format!("queue {} already exists", target.queue),
                };
                target.output.print(&target.info(client).await.context(&text)?, |_| text)
            }
            Self::Show(target) => target.output.print(&target.info(client).await?, view::show),
            Self::Set { target, settings, confirm } => {
                confirm.dropping(format!("changing queue {}", target.queue), settings.loss(client, target)).await?;
                target.of(client).update(settings.changes()).await.context(target.cannot("change"))?;
                let info = target.info(client).await.context(format_args!("changed queue {}", target.queue))?;
                target.output.print(&info, view::show_settings)
            }
            Self::Delete { target: target @ Target { queue, output }, confirm } => {
                let loss = async {
                    let stats = target.of(client).info().await.context(target.cannot("delete"))?.stats;
                    Ok(Loss::exactly(stats.held() + stats.delayed))
                };
                confirm.dropping(format!("deleting queue {queue}"), loss).await?;
                let removed = target.of(client).delete().await.context(target.cannot("delete"))?;
                output::print_removed(*output, removed, |messages| format!("deleted queue {queue} with {messages}"))
            }
            Self::Purge { target: target @ Target { queue, output }, confirm } => {
                let loss = async {
                    let stats = target.of(client).info().await.context(target.cannot("purge"))?.stats;
                    Ok(Loss::exactly(stats.held() - stats.in_flight))
                };
                confirm.dropping(format!("purging queue {queue}"), loss).await?;
                let removed = target.of(client).purge().await.context(target.cannot("purge"))?;
                output::print_removed(*output, removed, |messages| format!("purged {messages} from queue {queue}"))
            }
            Self::Pause(target) => {
                target.of(client).pause().await.context(target.cannot("pause"))?;
                target.print_action("paused")
            }
            Self::Resume(target) => {
                target.of(client).resume().await.context(target.cannot("resume"))?;
                target.print_action("resumed")
            }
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
            Self::Redrive { target, to } => target.redrive(client, to.as_deref()).await,
            Self::Subscribe { target: target @ Target { queue, output }, topic, when_full } => {
                let subscribed = target.of(client).subscribe(topic, (*when_full).into()).await;
                subscribed.context(format_args!("cannot subscribe queue {queue} to {topic}"))?;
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
                let rows = target.of(client).consumers().await.context(target.cannot("list the consumers of"))?;
                target.output.print(&json::QueueConsumers { consumers: rows, more: false }, |all| {
                    view::consumers(&target.queue, &all.consumers)
                })
            }
        }
    }
}

/// Converts the result of a command for the client `name`. If a queue has that name and no client does, the failure
/// suggests `command` instead of a registration.
pub async fn suggest_if_queue<T>(
    client: &Client,
    name: &Name,
    command: &str,
    result: Result<T, Error>,
) -> Result<T, Failure> {
    if matches!(result, Err(Error::Rejected(ErrorCode::NotRegistered))) && client.queue(name).info().await.is_ok() {
        let failure = Failure::new(Exit::Rejected, format!("{name} is a queue, not a client"));
        return Err(failure.hint(format!("For a queue, use `restante {command}`.")));
    }
    Ok(result?)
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

    /// Replaces the advice to create this queue if it is a dead-letter queue, which is created when it is needed.
    async fn explain_missing<T>(&self, client: &Client, result: Result<T, Error>) -> Result<T, Failure> {
        if matches!(result, Err(Error::Rejected(ErrorCode::NoSuchQueue)))
            // The missing queue may also be the destination of a redrive.
            && matches!(self.of(client).info().await, Err(Error::Rejected(ErrorCode::NoSuchQueue)))
            && let Some(origin) = self.dead_letter_origin(client).await
        {
            let hint = format!("It is the dead-letter queue of {origin}, and is created when it is first needed.");
            return Err(Failure::new(Exit::Rejected, "nothing has been dead-lettered to it yet").hint(hint));
        }
        Ok(result?)
    }

    /// Describes an inbox or a queue that dead-letters to this queue, if one can be found.
    async fn dead_letter_origin(&self, client: &Client) -> Option<String> {
        if let Some(name) = self.queue.strip_suffix(".inbox.dlq")
            && client.inbox_info(name).await.is_ok_and(|inbox| inbox.dead_letter_queue == self.queue)
        {
            return Some(format!("{name}'s inbox"));
        }
        let origin = client.queues().await.ok()?.into_iter().find(|queue| queue.dead_letter_queue == self.queue)?;
        Some(format!("queue {}", origin.name))
    }

    async fn peek(&self, client: &Client, mut after: Option<Bookmark>, count: u64) -> Result<(), Failure> {
        let mut remaining = count;
        loop {
            let page = self.of(client).peek(after, u32::try_from(remaining).unwrap_or(u32::MAX)).await;
            let page = self.explain_missing(client, page).await.context(self.cannot("peek at"))?;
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
                None if remaining == count && !self.output.json => return output::print("no messages\n"),
                None => return Ok(()),
            }
        }
    }

    async fn redrive(&self, client: &Client, to: Option<&str>) -> Result<(), Failure> {
        let redriven = self.of(client).redrive(to).await;
        let redriven = self.explain_missing(client, redriven).await.context(self.cannot("redrive"))?;
        let (moved, skipped) = (redriven.moved, redriven.skipped);
        self.output.print(&json::Redriven { moved, skipped }, |_| {
            let to = to.map_or(String::new(), |to| format!(" to queue {to}"));
            format!("redrove {} from queue {}{to}", counted(moved, "message"), self.queue)
        })?;
        if skipped == 0 {
            return Ok(());
        }
        let text = format!("{} stayed in queue {}", counted(skipped, "message"), self.queue);
        Err(Failure::new(Exit::Rejected, text).hint(
            "A message stays if its destination is full or gone, or if it was never dead-lettered. --to names another.",
        ))
    }
}
