//! `restante topic`: manages topics and subscriptions.

use clap::{Args, Subcommand};
use restante_client::Client;
use restante_proto::{BadName, Name, NameKind};
use serde::Serialize;

use crate::common::connection::ConnectArgs;
use crate::common::failure::{Context as _, Failure};
use crate::common::output::{Output, grouped};
use crate::common::table::{Align, render};

/// Manage topics and subscriptions.
///
/// A message published to a topic is delivered once to the inbox of every subscriber, including offline ones. All
/// subscribers see the same order. A subscription starts and ends at a definite point in that order.
///
/// A topic name consists of levels separated by dots. A filter may use * to match one level, and a trailing > to match
/// one or more. A client with several matching subscriptions receives each message once.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante topic create orders.new.eu
  restante topic subscribe alice orders.new.eu
  restante topic subscribe-filter bob 'orders.*.eu'
  restante topic subscribe-filter carol 'orders.>'
  restante send --from dave --topic orders.new.eu '3 chairs'
  restante topic list
  restante topic subscribers orders.new.eu --json | jq -r '.subscribers[].name'")]
pub struct Topic {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a topic
    Create {
        /// Topic name
        #[arg(value_parser = topic)]
        topic: Name,
        #[command(flatten)]
        output: Output,
    },
    /// Delete a topic. Messages already in inboxes are not affected
    Delete {
        /// Topic name
        #[arg(value_parser = topic)]
        topic: Name,
        #[command(flatten)]
        output: Output,
    },
    /// Subscribe a client to a topic
    Subscribe {
        /// Client name
        name: Name,
        /// Topic name
        #[arg(value_parser = topic)]
        topic: Name,
        #[command(flatten)]
        output: Output,
    },
    /// Unsubscribe a client from a topic
    Unsubscribe {
        /// Client name
        name: Name,
        /// Topic name
        #[arg(value_parser = topic)]
        topic: Name,
        #[command(flatten)]
        output: Output,
    },
    /// Subscribe a client to all topics that match a filter
    SubscribeFilter {
        /// Client name
        name: Name,
        /// Topic filter, e.g. 'orders.*.eu' or 'orders.>'
        #[arg(value_parser = filter)]
        filter: String,
        #[command(flatten)]
        output: Output,
    },
    /// Remove a client's filter subscription
    UnsubscribeFilter {
        /// Client name
        name: Name,
        /// Topic filter, exactly as passed to subscribe-filter
        #[arg(value_parser = filter)]
        filter: String,
        #[command(flatten)]
        output: Output,
    },
    /// List topics and their subscriber counts
    List {
        #[command(flatten)]
        output: Output,
    },
    /// List a topic's subscribers
    Subscribers {
        /// Topic name
        #[arg(value_parser = topic)]
        topic: Name,
        #[command(flatten)]
        output: Output,
    },
}

/// A completed change, as printed by `--json`.
#[derive(Serialize)]
struct Change<'a> {
    action: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    filter: Option<&'a str>,
}

#[derive(Serialize)]
struct TopicList {
    topics: Vec<TopicRow>,
}

#[derive(Serialize)]
struct TopicRow {
    name: String,
    subscribers: u64,
}

#[derive(Serialize)]
struct SubscriberList {
    subscribers: Vec<SubscriberRow>,
}

#[derive(Serialize)]
struct SubscriberRow {
    name: String,
    /// A string, because ids exceed JavaScript's safe integer range.
    registration: String,
}

impl Topic {
    pub async fn run(&self, connection: &ConnectArgs) -> Result<(), Failure> {
        let client = connection.connect(None).await?;
        let done = self.command.execute(&client).await;
        client.close().await;
        done
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        let (done, output, text) = match self {
            Self::Create { topic, output } => {
                client.create_topic(topic).await.context(format_args!("cannot create topic {topic}"))?;
                (Change::new("created", None, Some(topic), None), output, format!("created topic {topic}"))
            }
            Self::Delete { topic, output } => {
                client.delete_topic(topic).await.context(format_args!("cannot delete topic {topic}"))?;
                (Change::new("deleted", None, Some(topic), None), output, format!("deleted topic {topic}"))
            }
            Self::Subscribe { name, topic, output } => {
                client.subscribe(name, topic).await.context(format_args!("cannot subscribe {name} to {topic}"))?;
                (
                    Change::new("subscribed", Some(name), Some(topic), None),
                    output,
                    format!("subscribed {name} to {topic}"),
                )
            }
            Self::Unsubscribe { name, topic, output } => {
                client
                    .unsubscribe(name, topic)
                    .await
                    .context(format_args!("cannot unsubscribe {name} from {topic}"))?;
                (
                    Change::new("unsubscribed", Some(name), Some(topic), None),
                    output,
                    format!("unsubscribed {name} from {topic}"),
                )
            }
            Self::SubscribeFilter { name, filter, output } => {
                let result = client.subscribe_filter(name, filter).await;
                result.context(format_args!("cannot subscribe {name} to {filter}"))?;
                (
                    Change::new("subscribed", Some(name), None, Some(filter)),
                    output,
                    format!("subscribed {name} to {filter}"),
                )
            }
            Self::UnsubscribeFilter { name, filter, output } => {
                let result = client.unsubscribe_filter(name, filter).await;
                result.context(format_args!("cannot unsubscribe {name} from {filter}"))?;
                let text = format!("unsubscribed {name} from {filter}");
                (Change::new("unsubscribed", Some(name), None, Some(filter)), output, text)
            }
            Self::List { output } => {
                let rows = client.topics().await?;
                let rows =
                    rows.into_iter().map(|row| TopicRow { name: row.name.to_string(), subscribers: row.subscribers });
                return output.print(&TopicList { topics: rows.collect() }, topics);
            }
            Self::Subscribers { topic, output } => {
                let rows = client.subscribers(topic).await;
                let rows = rows.context(format_args!("cannot list the subscribers of {topic}"))?;
                let row = |row: restante_client::Subscriber| SubscriberRow {
                    name: row.name.to_string(),
                    registration: row.registration.to_string(),
                };
                let subscribers = SubscriberList { subscribers: rows.into_iter().map(row).collect() };
                return output.print(&subscribers, |subscribers| subscribers_text(subscribers, topic));
            }
        };
        output.print(&done, |_| text)
    }
}

impl<'a> Change<'a> {
    fn new(done: &'static str, name: Option<&'a str>, topic: Option<&'a str>, filter: Option<&'a str>) -> Self {
        Self { action: done, name, topic, filter }
    }
}

fn topics(topics: &TopicList) -> String {
    if topics.topics.is_empty() {
        return "no topics; create one with `restante topic create NAME`\n".to_owned();
    }
    let rows: Vec<_> = topics.topics.iter().map(|row| [row.name.clone(), grouped(row.subscribers)]).collect();
    render([("TOPIC", Align::Left), ("SUBSCRIBERS", Align::Right)], &rows)
}

fn subscribers_text(subscribers: &SubscriberList, topic: &Name) -> String {
    if subscribers.subscribers.is_empty() {
        return format!("{topic} has no subscribers\n");
    }
    subscribers.subscribers.iter().map(|subscriber| format!("{}\n", subscriber.name)).collect()
}

/// Parses a topic name argument.
pub fn topic(text: &str) -> Result<Name, BadName> {
    Name::topic(text)
}

fn filter(text: &str) -> Result<String, BadName> {
    NameKind::Filter.check(text).map(|()| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_names_and_filters_are_validated() {
        assert!(topic("orders.new").is_ok() && topic("orders.*").is_err() && topic("orders.").is_ok());
        assert!(filter("orders.*").is_ok() && filter("orders.>").is_ok() && filter("or>").is_err());
    }

    #[test]
    fn formats_empty_and_non_empty_lists() {
        let rows = vec![TopicRow { name: "orders.new".into(), subscribers: 10_000 }];
        assert_eq!(topics(&TopicList { topics: rows }), "TOPIC       SUBSCRIBERS\norders.new       10,000\n");
        assert!(topics(&TopicList { topics: vec![] }).contains("no topics"));
        let orders = Name::new("orders").expect("a name");
        assert_eq!(subscribers_text(&SubscriberList { subscribers: vec![] }, &orders), "orders has no subscribers\n");
    }
}
