//! `restante policy`: arguments for all queues and exchanges whose names match a pattern.

use clap::{Args, Subcommand};
use restante_client::Client;
use restante_client::routing::{Policy as Stored, PolicyEffect, PolicyList, PolicyScope, QueueType, Value};
use restante_proto::Name;
use serde_json::{Value as Json, json};

use crate::common::confirm::Confirm;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{Output, counted, joined, printable};
use crate::common::table::{Align, render};
use crate::common::values;

/// Set TTLs, limits and dead-lettering for all queues or exchanges that match a pattern.
///
/// As in RabbitMQ, a policy covers present and future objects, and only the matching one with the highest priority applies. Between
/// a policy and a queue's own argument, the lower of two numbers wins, and otherwise the argument. `restante queue override` beats
/// both, and `restante queue show` says where each value comes from.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante policy set keep '^orders\\.' dead-letter-exchange=failed max-length=100000 --dry-run
  restante policy set strays '' alternate-exchange=unrouted --apply-to exchanges
  restante policy list
  restante policy default-queue-type quorum")]
pub struct Policy {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the policies of the namespace, the winning one first
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Add a policy, or replace the one with this name
    Set {
        /// The policy's name
        name: Name,
        /// A regular expression, which matches anywhere in a name unless it has ^ and $
        pattern: String,
        /// Values for message-ttl, expires, max-length, max-length-bytes, overflow, dead-letter-exchange, dead-letter-routing-key,
        /// delivery-limit, consumer-timeout or alternate-exchange. Times are in milliseconds
        #[arg(value_name = "KEY=VALUE", value_parser = values::argument)]
        definition: Vec<(String, Value)>,
        /// What it covers: all, queues, classic_queues, quorum_queues or exchanges
        #[arg(long, value_name = "KINDS", default_value = "all", value_parser = scope)]
        apply_to: PolicyScope,
        /// Of several matching policies, the one with the highest priority applies
        #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
        priority: i32,
        /// Also cover queues that were not declared over AMQP, including dead-letter queues, by changing their settings
        #[arg(long)]
        undeclared: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Delete a policy. Its queues get the next matching one, if there is any
    Delete {
        /// The policy's name
        name: Name,
        #[command(flatten)]
        change: Change,
    },
    /// Set the type of the durable, shared queues that are declared without x-queue-type from now on
    DefaultQueueType {
        /// classic or quorum
        #[arg(value_name = "TYPE", value_parser = queue_type)]
        queue_type: QueueType,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, Args)]
struct Change {
    /// Show which queues would change and what they would lose, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    output: Output,
}

fn scope(text: &str) -> Result<PolicyScope, String> {
    PolicyScope::named(text).ok_or_else(|| format!("use one of {}", joined(&PolicyScope::ALL.map(PolicyScope::name))))
}

fn queue_type(text: &str) -> Result<QueueType, &'static str> {
    QueueType::named(text).ok_or("use classic or quorum")
}

impl Policy {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Self::List { output } => {
                let list = client.routing().policies().await.context("cannot list the policies")?;
                output.print(&list_json(&list), |_| list_text(&list))
            }
            Self::Set { name, pattern, definition, apply_to, priority, undeclared, change } => {
                let policy = Stored {
                    name: name.clone(),
                    pattern: pattern.clone(),
                    scope: *apply_to,
                    priority: *priority,
                    definition: definition.iter().cloned().collect(),
                    covers_undeclared: *undeclared,
                };
                change.execute(client, name, Some(policy)).await
            }
            Self::Delete { name, change } => change.execute(client, name, None).await,
            Self::DefaultQueueType { queue_type, output } => {
                client
                    .routing()
                    .set_default_queue_type(*queue_type)
                    .await
                    .context("cannot set the default queue type")?;
                let name = queue_type.name();
                output
                    .print(&json!({ "default_queue_type": name }), |_| format!("the default queue type is now {name}"))
            }
        }
    }
}

impl Change {
    /// Replaces the policy `name` with `policy`, or deletes it.
    async fn execute(&self, client: &Client, name: &Name, policy: Option<Stored>) -> Result<(), Failure> {
        let routing = client.routing();
        let cannot = format!("cannot {} policy {name}", if policy.is_some() { "set" } else { "delete" });
        let effects = async { routing.policy_effects(name, policy.as_ref()).await.context(&cannot) };
        if self.dry_run {
            let effects = effects.await?;
            let queues = Vec::from_iter(effects.iter().map(effect_json));
            return self.output.print(&json!({ "dry_run": true, "queues": queues }), |_| effects_text(&effects));
        }
        self.confirm.ask(format!("changing policy {name}"), async { Ok(loss(&effects.await?)) }).await?;
        let action = match policy {
            Some(policy) => {
                if routing.set_policy(policy).await.context(&cannot)? {
                    "created"
                } else {
                    "replaced"
                }
            }
            None if routing.delete_policy(name).await.context(&cannot)? => "deleted",
            None => {
                let failure = Failure::new(Exit::Rejected, format!("{cannot}: there is no such policy"));
                return Err(failure.hint("`restante policy list` shows the policies."));
            }
        };
        self.output.print(&json!({ "action": action, "policy": name }), |_| format!("{action} policy {name}"))
    }
}

/// What the queues would lose with these effects, if anything.
pub fn loss(effects: &[PolicyEffect]) -> Option<String> {
    let removed: u64 = effects.iter().map(|it| it.removed).sum();
    let expiring = effects.iter().filter(|it| it.expires_with.is_some_and(|messages| messages > 0)).count() as u64;
    let losses = [
        (removed > 0).then(|| format!("remove up to {}", counted(removed, "message"))),
        (expiring > 0).then(|| format!("let {} with messages expire", counted(expiring, "unused queue"))),
    ];
    Some(Vec::from_iter(losses.into_iter().flatten()).join(", and ")).filter(|text| !text.is_empty())
}

fn value_json(value: &Value) -> Json {
    match value {
        Value::Void => Json::Null,
        Value::Bool(value) => json!(value),
        Value::Integer(value) => json!(value),
        Value::Text(text) | Value::Other(_, text) => json!(text),
    }
}

fn list_json(list: &PolicyList) -> Json {
    let policy = |it: &Stored| {
        json!({
            "name": it.name,
            "pattern": it.pattern,
            "apply_to": it.scope.name(),
            "priority": it.priority,
            "definition": Json::from_iter(it.definition.iter().map(|(key, value)| (key.clone(), value_json(value)))),
            "undeclared": it.covers_undeclared,
        })
    };
    let policies = Vec::from_iter(list.policies.iter().map(policy));
    json!({ "policies": policies, "default_queue_type": list.default_queue_type.name(), "applying": list.is_applying })
}

fn list_text(list: &PolicyList) -> String {
    let row = |it: &Stored| {
        let scope = format!("{}{}", it.scope.name(), if it.covers_undeclared { ", also undeclared" } else { "" });
        let definition = joined(&Vec::from_iter(it.definition.iter().map(|(key, value)| format!("{key}={value}"))));
        [
            it.name.to_string(),
            format!("'{}'", printable(&it.pattern)),
            scope,
            it.priority.to_string(),
            printable(&definition),
        ]
    };
    let columns = ["POLICY", "PATTERN", "APPLIES TO", "PRIORITY", "DEFINITION"].map(|title| (title, Align::Left));
    let table = match list.policies.is_empty() {
        true => "no policies; add one with `restante policy set`\n".to_owned(),
        false => render(columns, &Vec::from_iter(list.policies.iter().map(row))),
    };
    let applying = if list.is_applying { "\nsome queues have yet to get the last change" } else { "" };
    format!("{}\n\ndefault queue type: {}{applying}", table.trim_end(), list.default_queue_type.name())
}

fn effect_json(effect: &PolicyEffect) -> Json {
    let changes = effect.changes.iter().map(|(name, before, after)| {
        (name.clone(), json!({ "before": before.as_ref().map(value_json), "after": after.as_ref().map(value_json) }))
    });
    json!({
        "queue": effect.queue,
        "policy": effect.policy,
        "changes": Json::from_iter(changes),
        "removed_at_most": effect.removed,
        "dead_letters": effect.dead_letters,
        "expires_with_messages": effect.expires_with,
    })
}

fn effects_text(effects: &[PolicyEffect]) -> String {
    let row = |it: &PolicyEffect| {
        let show = |value: &Option<Value>| value.as_ref().map_or("none".to_owned(), |it| value_json(it).to_string());
        let changes =
            it.changes.iter().map(|(name, before, after)| format!("{name}: {} -> {}", show(before), show(after)));
        let verb = if it.dead_letters { "dead-letters" } else { "discards" };
        let losses = [
            (it.removed > 0).then(|| format!("{verb} up to {}", counted(it.removed, "message"))),
            it.expires_with.map(|count| format!("is deleted with {} unless it is used", counted(count, "message"))),
        ];
        let losses = joined(&Vec::from_iter(losses.into_iter().flatten()));
        [it.queue.to_string(), joined(it.policy.as_slice()), printable(&joined(&Vec::from_iter(changes))), losses]
    };
    let columns = ["QUEUE", "POLICY", "CHANGES", "LOSS"].map(|title| (title, Align::Left));
    let table = match effects.is_empty() {
        true => "no queue would change; exchanges are not listed\n".to_owned(),
        false => render(columns, &Vec::from_iter(effects.iter().map(row))),
    };
    format!("{}\n\nthis was a dry run: nothing has changed", table.trim_end())
}
