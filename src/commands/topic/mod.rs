//! `restante topic`: manages topics, their subscriptions and their retention, and reads retained topics.

pub mod read;

use restante_client::ObjectOwner;
use std::time::Duration;

use clap::{Args, Subcommand};
use restante_client::{Address, Client, Error, ErrorCode, WhenFull};
use restante_http::json;
use restante_proto::messaging::retention::{Retention, Start};
use restante_proto::messaging::topic::is_topic;
use restante_proto::request::query::{Answer, Page, Query, Subscription, TopicDetails, TopicLog};
use restante_proto::{Name, Timestamp};
use restante_runtime as runtime;
use serde_json::json;

use crate::commands::queue::suggest_if_queue;
use crate::commands::{consume, delayed};
use crate::common::confirm::{self, Confirm, Loss};
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{self, Output, counted, exact_duration, grouped, human_size};
use crate::common::settings::{self, Optional, WhenFullPolicy};
use crate::common::table::{Align, render};
use crate::common::{stats, values};

/// Manage topics, subscriptions and retention, and read retained topics.
///
/// A message published to a topic is delivered once to every inbox and queue that subscribes to it, including those of
/// offline clients. All subscribers see the same order. A topic need not be created first.
///
/// A topic name consists of levels separated by dots. A filter may use * to match one level, and a trailing > to match
/// one or more. A subscriber with several matching subscriptions receives each message once.
///
/// A retained topic also stores its messages, so that readers can start at any point in its past. Retaining a
/// filter makes a family: one history of all matching topics, which the other commands take under the filter as its name.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante topic subscribe alice orders.new.eu
  restante topic subscribe bob 'orders.*.eu' --when-full reject
  restante queue subscribe billing 'orders.>'
  restante publish orders.new.eu '3 chairs'
  restante topic subscriptions orders.new.eu
  restante topic retain orders.new.eu --max-age 7d
  restante topic read orders.new.eu --follow
  restante topic retain 'orders.>' --max-age 7d
  restante topic read 'orders.>' --from 1h
  restante topic get prices chair")]
pub struct Topic {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a topic. Subscribing and retaining also do that
    Create {
        /// Topic name
        #[arg(value_parser = Name::topic)]
        topic: Name,
        #[command(flatten)]
        output: Output,
    },
    /// Delete a topic with its history, cursors and subscriptions. Messages in inboxes and queues stay
    Delete {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Subscribe a client's inbox to a topic or a filter. For a queue, see `restante queue subscribe`
    Subscribe {
        #[command(flatten)]
        subscription: SubscriptionArgs,
        /// What a publish does if the inbox is full
        ///
        /// Without it, a subscription that exists keeps its policy, and a new one skips.
        #[arg(long, value_name = "POLICY")]
        when_full: Option<WhenFullPolicy>,
    },
    /// Remove a client's subscription
    Unsubscribe(SubscriptionArgs),
    /// List topics with their numbers of subscribers and stored messages
    List {
        #[command(flatten)]
        output: Output,
    },
    /// List the subscriptions that match a topic, including filters
    Subscriptions {
        /// Topic name
        #[arg(value_parser = Name::topic)]
        topic: Name,
        #[command(flatten)]
        output: Output,
    },
    /// Make a topic or a family store its messages, or change which it keeps. Omitted settings keep their values
    Retain(Retain),
    /// Show a topic's retention, offsets and totals
    Show(Target),
    Read(read::Read),
    /// Print the last message with a key in a retained topic
    Get {
        #[command(flatten)]
        target: Target,
        /// The key that the message was published with
        key: String,
    },
    /// Remove the messages of a retained topic. Readers are told how many they missed
    Purge {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
struct Target {
    /// Topic name, or a filter such as 'orders.>' for a family of topics
    #[arg(value_parser = values::filter)]
    topic: Name,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
struct SubscriptionArgs {
    /// Client name
    name: Name,
    /// Topic name, or a filter such as 'orders.*.eu' or 'orders.>'
    #[arg(value_parser = values::filter)]
    topic: Name,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
struct Retain {
    #[command(flatten)]
    target: Target,
    /// Remove a message this long after it was published, e.g. 7d, or `none`
    #[arg(long, value_name = "DURATION", value_parser = settings::millis_or_none)]
    max_age: Option<Optional<u64>>,
    /// Remove the oldest messages beyond this number. With `default`, publishes are rejected at the cluster's inbox quota
    #[arg(long, value_name = "N", value_parser = settings::number_or_default)]
    max_messages: Option<Optional<u64>>,
    /// Remove the oldest messages beyond this size, e.g. 10GiB. With `default`, publishes are rejected at the cluster's inbox quota
    #[arg(long, value_name = "SIZE", value_parser = settings::size_or_default)]
    max_bytes: Option<Optional<u64>>,
    /// Keep only the last message of each key
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    last_per_key: Option<bool>,
    /// Stop retaining, and delete the topic's history and the cursors
    #[arg(long, conflicts_with_all = ["max_age", "max_messages", "max_bytes", "last_per_key"])]
    off: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl Topic {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Self::Create { topic, output } => {
                client.topic(topic).create().await.context(format_args!("cannot create topic {topic}"))?;
                let created = json::CreateTopicResponse { name: topic.to_string(), created: true };
                output.print(&created, |_| format!("created topic {topic}"))
            }
            Self::Delete { target: target @ Target { topic, output }, confirm } => {
                let loss = async {
                    let retained = target.retained_messages(client).await?.unwrap_or(0);
                    // Nothing is sent to a family by its name.
                    if !is_topic(topic) {
                        return Ok(Loss::exactly(retained));
                    }
                    let delayed = match delayed::count(client, &Address::Topic(topic.clone())).await {
                        // The deletion reports a missing topic, and does not need the permission to list.
                        Err(Error::Rejected(_)) => 0,
                        count => count.context(target.cannot("delete"))?,
                    };
                    Ok(Loss::exactly(retained + delayed))
                };
                let others = async {
                    let all = client.topic(topic).subscriptions().await.unwrap_or_default();
                    // A subscription to a filter outlasts the topics that it matches.
                    let subscriptions = all.iter().filter(|it| it.filter == *topic && is_topic(topic)).count() as u64;
                    vec![(subscriptions, "subscription"), target.cursors(client).await]
                };
                confirm.dropping_with(format!("deleting topic {topic}"), loss, others).await?;
                let retained = target.retained_messages(client).await?;
                client.topic(topic).delete().await.context(target.cannot("delete"))?;
                let done = json!({ "action": "deleted", "topic": topic, "removed": retained.unwrap_or(0) });
                let with = retained.map_or(String::new(), |count| format!(" with {}", counted(count, "message")));
                output.print(&done, |_| format!("deleted topic {topic}{with}"))
            }
            Self::Subscribe { subscription: SubscriptionArgs { name, topic, output }, when_full } => {
                let subscribed = client.subscribe_with(name, topic, when_full.map(WhenFull::from)).await;
                let subscribed = suggest_if_queue(client, name, "queue subscribe", subscribed).await;
                subscribed.context(format_args!("cannot subscribe {name} to {topic}"))?;
                values::warn_of_mqtt_spelling(topic);
                let done = json!({ "action": "subscribed", "name": name, "topic": topic });
                output.print(&done, |_| format!("subscribed {name} to {topic}"))
            }
            Self::Unsubscribe(SubscriptionArgs { name, topic, output }) => {
                let unsubscribed = client.unsubscribe(name, topic).await;
                let unsubscribed = suggest_if_queue(client, name, "queue unsubscribe", unsubscribed).await;
                unsubscribed.context(format_args!("cannot unsubscribe {name} from {topic}"))?;
                let done = json!({ "action": "unsubscribed", "name": name, "topic": topic });
                output.print(&done, |_| format!("unsubscribed {name} from {topic}"))
            }
            Self::List { output } => {
                let topics = client.topics().await?.into_iter().map(json::Topic::from).collect();
                output.print(&json::Topics { topics, more: false }, |all| list(&all.topics))
            }
            Self::Subscriptions { topic, output } => {
                let rows = client.topic(topic).subscriptions().await;
                let rows = rows.context(format_args!("cannot list the subscriptions of topic {topic}"))?;
                print_subscriptions(&rows, *output)
            }
            Self::Retain(retain) => retain.execute(client).await,
            Self::Show(target) => target.output.print(&target.info(client).await?, show),
            Self::Read(read) => read.execute(client).await,
            Self::Get { target: Target { topic, output }, key } => {
                let found = client.topic(topic).last_with_key(key).await;
                let missing =
                    || Failure::new(Exit::Rejected, format!("topic {topic} retains no message with the key {key:?}"));
                let message = found.context(format_args!("cannot read topic {topic}"))?.ok_or_else(missing)?;
                output::print(&(consume::line(&message, *output) + "\n"))
            }
            Self::Purge { target: target @ Target { topic, output }, confirm } => {
                confirm.dropping(format!("purging topic {topic}"), target.all_retained(client)).await?;
                let removed = client.topic(topic).purge().await.context(target.cannot("purge"))?;
                output::print_removed(*output, removed, |messages| format!("purged {messages} from topic {topic}"))
            }
        }
    }
}

impl Target {
    fn cannot(&self, verb: &str) -> String {
        format!("cannot {verb} topic {}", self.topic)
    }

    async fn info(&self, client: &Client) -> Result<TopicDetails, Failure> {
        client.topic(&self.topic).info().await.context(self.cannot("read"))
    }

    /// The topic's log, or `None` if the topic is missing or not retained.
    async fn log(&self, client: &Client) -> Result<Option<TopicLog>, Failure> {
        match client.topic(&self.topic).info().await {
            Err(Error::Rejected(ErrorCode::NoSuchTopic)) => Ok(None),
            details => Ok(details.context(self.cannot("read"))?.log),
        }
    }

    async fn retained_messages(&self, client: &Client) -> Result<Option<u64>, Failure> {
        Ok(self.log(client).await?.map(|log| log.stats.ready))
    }

    /// The number of cursors, for a confirmation. It is 0 if the topic is not retained, or the user may not list them.
    async fn cursors(&self, client: &Client) -> (u64, &'static str) {
        (client.topic(&self.topic).cursors().await.map_or(0, |all| all.len() as u64), "cursor")
    }

    async fn all_retained(&self, client: &Client) -> Result<Loss, Failure> {
        Ok(Loss::exactly(self.retained_messages(client).await?.unwrap_or(0)))
    }
}

impl Retain {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        let target @ Target { topic, output } = &self.target;
        if self.off {
            let action = format!("ending the retention of topic {topic}");
            let cursors = async { vec![target.cursors(client).await] };
            self.confirm.dropping_with(action, target.all_retained(client), cursors).await?;
            let removed = target.retained_messages(client).await?.unwrap_or(0);
            client.topic(topic).stop_retaining().await.context(target.cannot("stop retaining"))?;
            let text = |messages| format!("topic {topic} is no longer retained; deleted {messages}");
            return output::print_removed(*output, removed, text);
        }
        let log = target.log(client).await?;
        let old = log.as_ref().map(|log| log.retention).unwrap_or_default();
        let retention = Retention {
            max_age_ms: self.max_age.map_or(old.max_age_ms, |new| new.0),
            max_messages: self.max_messages.map_or(old.max_messages, |new| new.0),
            max_bytes: self.max_bytes.map_or(old.max_bytes, |new| new.0),
            last_per_key: self.last_per_key.unwrap_or(old.last_per_key),
        };
        if let Some(log) = &log {
            let loss = async { Ok(loss(log, client, topic, retention).await) };
            self.confirm.dropping(format!("changing the retention of topic {topic}"), loss).await?;
        }
        client.topic(topic).retain(retention).await.context(target.cannot("retain"))?;
        values::warn_of_mqtt_spelling(topic);
        output.print(&target.info(client).await?, title)
    }
}

/// What the `log` of `topic` loses when its retention changes to `new`.
async fn loss(log: &TopicLog, client: &Client, topic: &Name, new: Retention) -> Loss {
    let old = log.retention;
    let stats = &log.stats;
    let mut loss = Loss::default();
    if (new.max_messages, new.max_bytes) != (old.max_messages, old.max_bytes) {
        loss = Loss::beyond(stats, confirm::limit(client, new.max_messages, new.max_bytes).await);
    }
    if let Some(age) =
        new.max_age_ms.filter(|age| new.max_age_ms != old.max_age_ms && stats.oldest_age_ms >= Some(*age))
    {
        let cutoff = Timestamp(runtime::unix_millis().saturating_sub(age));
        let before = offset_before(client, topic, Start::Time(cutoff)).await;
        let expired = before.map(|last| (last + 1).saturating_sub(log.first.0));
        loss = loss.max(match expired {
            // Replaced messages leave gaps in the offsets.
            Some(expired) if !old.last_per_key => Loss::exactly(expired.min(stats.ready)),
            _ => Loss::up_to(expired.unwrap_or(u64::MAX).min(stats.ready)),
        });
    }
    if new.last_per_key && !old.last_per_key {
        loss = loss.max(Loss::up_to(stats.ready.saturating_sub(1)));
    }
    loss
}

/// The offset after which a read of `topic` from `start` begins, or `None` if that read fails.
pub async fn offset_before(client: &Client, topic: &Name, start: Start) -> Option<u64> {
    let query = Query::Read { topic: topic.clone(), start, cursor: None, limit: 1 };
    match client.query_messages(query, Duration::ZERO).await.ok()? {
        (Answer::Read { end, .. }, messages) => {
            Some(messages.first().map_or(end.0, |first| first.offset.0.saturating_sub(1)))
        }
        _ => None,
    }
}

fn title(topic: &TopicDetails) -> String {
    let Some(TopicLog { retention, .. }) = &topic.log else { return format!("topic {} is not retained", topic.name) };
    let which = if retention.last_per_key { "the last message of each key" } else { "its messages" };
    let age = retention.max_age_ms.map_or(String::new(), |age| format!(" for {}", exact_duration(age)));
    let limit = settings::limit_text(retention.max_messages, retention.max_bytes);
    format!("topic {} retains {which}{age}, up to {limit}", topic.name)
}

fn show(topic: &TopicDetails) -> String {
    let Some(TopicLog { first, end, stats, tiered_messages, tiered_bytes, .. }) = &topic.log else {
        return title(topic);
    };
    let offsets = match stats.ready {
        0 => format!("the next is {}", grouped(first.0)),
        _ => format!("{} to {}", grouped(first.0), grouped(end.0)),
    };
    let size = match tiered_messages {
        0 => human_size(stats.bytes),
        _ => format!("{}, of which {} are in the object store", human_size(stats.bytes), human_size(*tiered_bytes)),
    };
    let lines = [
        ("messages", grouped(stats.ready)),
        ("offsets", offsets),
        ("size", size),
        ("oldest", stats::age(stats.oldest_age_ms)),
        ("rate", format!("{}/s received", stats::per_second(stats.rates.received_per_minute))),
        ("totals", stats::totals(stats)),
    ];
    stats::describe(&title(topic), &lines)
}

fn list(topics: &[json::Topic]) -> String {
    if topics.is_empty() {
        return "no topics; one is listed once it is retained or has a subscription without wildcards\n".to_owned();
    }
    let row =
        |row: &json::Topic| [row.name.clone(), grouped(row.subscribers), row.retained.map_or("-".to_owned(), grouped)];
    let columns = [("TOPIC", Align::Left), ("SUBSCRIBERS", Align::Right), ("RETAINED", Align::Right)];
    render(columns, &topics.iter().map(row).collect::<Vec<_>>())
}

/// Prints the subscriptions of a topic, an inbox or a queue.
pub fn print_subscriptions(subscriptions: &[Subscription], output: Output) -> Result<(), Failure> {
    output.print(&json::SubscriptionPage::from(Page { items: subscriptions.to_vec(), more: false }), |_| {
        if subscriptions.is_empty() {
            return "no subscriptions".to_owned();
        }
        let row = |row: &Subscription| {
            // Only for a queue does it matter whether the policy was chosen.
            let is_default = !row.is_stated && matches!(row.subscriber, Address::Queue(_));
            let default = if is_default { " (not stated)" } else { "" };
            // A queue skips at its own limits only if that was stated.
            let policy = if is_default && row.when_full == WhenFull::Skip { "keep" } else { row.when_full.name() };
            let state = if row.suspended { " (suspended: no owner may subscribe)" } else { "" };
            [
                row.subscriber.to_string(),
                row.filter.to_string(),
                format!("{policy}{default}{state}"),
                ObjectOwner::list(&row.owners),
            ]
        };
        let columns = ["SUBSCRIBER", "TOPIC", "WHEN FULL", "OWNERS"].map(|title| (title, Align::Left));
        render(columns, &subscriptions.iter().map(row).collect::<Vec<_>>())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_empty_and_non_empty_lists() {
        let rows = [json::Topic { name: "orders.new".to_owned(), subscribers: 10_000, retained: None }];
        assert_eq!(list(&rows), "TOPIC       SUBSCRIBERS  RETAINED\norders.new       10,000         -\n");
        assert!(list(&[]).contains("no topics"));
    }
}
