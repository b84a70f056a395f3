//! `restante amqp import`: creates namespaces, exchanges, queues, bindings, policies and users from RabbitMQ's exported definitions.

mod apply;
mod definitions;
mod expression;
mod plan;
mod policies;
#[cfg(test)]
mod tests;
mod users;

use restante_proto::security::auth::DEFAULT_NAMESPACE;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::PathBuf;

use clap::Args;
use futures::{StreamExt as _, stream};
use restante_client::{Client, Error};
use restante_proto::Name;
use restante_proto::request::operation::Operation;
use restante_proto::security::access::AccessChange;
use serde::Serialize;

use self::apply::{Accounts, Status};
use self::plan::{Item, Plan};
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::files;
use crate::common::output::{Output, counted, printable};

/// Number of requests in flight. Concurrent changes share a log entry and its sync.
const IN_FLIGHT: usize = 64;
const STOPPED: &str = "the import is incomplete, and continues if you run it again";

/// Create exchanges, queues, bindings, policies and users from RabbitMQ's exported definitions
///
/// Each virtual host becomes a namespace, and / is the one that this command acts in. Users keep their passwords. Whatever
/// cannot be carried over exactly is reported. The rest is imported, and the exit code is then 1.
///
/// It is safe to interrupt the command and to run it again. It deletes and replaces nothing, and moves no messages.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The JSON from `rabbitmqctl export_definitions`, or from the management UI
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Report what would happen, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Default, Serialize)]
struct Counts {
    created: u64,
    unchanged: u64,
    skipped: u64,
}

#[derive(Default, Serialize)]
struct Report {
    dry_run: bool,
    /// By kind, in the plural.
    #[serde(flatten)]
    counts: BTreeMap<String, Counts>,
    problems: Vec<String>,
    notes: Vec<String>,
}

impl Report {
    fn record(&mut self, host: &str, kind: &str, name: impl Display, status: Status) {
        let counts =
            self.counts.entry(if kind == "policy" { "policies".to_owned() } else { format!("{kind}s") }).or_default();
        match status {
            Status::Created => counts.created += 1,
            Status::Unchanged => counts.unchanged += 1,
            Status::Skipped(reason) => {
                counts.skipped += 1;
                self.problems.push(format!("vhost {host}: {kind} {name} is skipped: {reason}"));
            }
        }
    }

    fn text(&self) -> String {
        let notes = self.notes.iter().map(|note| format!("note: {note}"));
        let counts = self.counts.iter().map(|(kind, Counts { created, unchanged, skipped })| {
            format!("{kind}: {created} created, {unchanged} unchanged, {skipped} skipped")
        });
        let dry_run = self.dry_run.then(|| "this was a dry run: nothing has changed".to_owned());
        let lines = self.problems.iter().cloned().chain(notes).chain(counts).chain(dry_run);
        lines.map(|line| printable(&line)).collect::<Vec<_>>().join("\n")
    }
}

impl ImportArgs {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let unreadable = |reason: &dyn Display| {
            Failure::new(Exit::Usage, format!("cannot import {}: {reason}", self.file.display()))
                .hint("Write the file with `rabbitmqctl export_definitions FILE`.")
        };
        // Translate before connecting, because a large file would block the connection's heartbeats.
        let plan = Plan::new(&serde_json::from_slice(&files::read(&self.file)?).map_err(|error| unreadable(&error))?);
        if plan.hosts.is_empty() {
            return Err(unreadable(&"it has no virtual hosts, exchanges or queues"));
        }
        let problems = plan.problems.clone();
        let notes = plan.notes.clone();
        let mut report = Report { dry_run: self.dry_run, problems, notes, ..Report::default() };
        let namespaces = connection
            .with_client(async |client| create_namespaces(client, &plan, &mut report).await.context(STOPPED))
            .await?;
        for (name, namespace) in namespaces {
            let host = &plan.hosts[&name];
            report.problems.extend(host.problems.iter().map(|it| format!("vhost {name}: {it}")));
            report.notes.extend(host.notes.iter().map(|it| format!("vhost {name}: {it}")));
            for (kind, item, reason) in &host.skipped {
                report.record(&name, kind, item, Status::Skipped(reason.clone()));
            }
            if namespace.is_none() {
                host.items.iter().for_each(|item| report.record(&name, item.kind(), item, Status::Created));
                continue;
            }
            let is_default = namespace.as_deref() == Some(DEFAULT_NAMESPACE);
            let mut connection = connection.clone();
            connection.security.namespace = namespace;
            connection
                .with_client(async |client| {
                    create_items(client, (&name, is_default), &host.items, &mut report).await.context(STOPPED)
                })
                .await?;
        }
        self.output.print(&report, Report::text)?;
        let verb = if self.dry_run { "would be" } else { "was" };
        match report.problems.len() as u64 {
            0 => Ok(()),
            count => Err(Failure::new(
                Exit::Failed,
                format!("{}; everything else {verb} imported", counted(count, "problem")),
            )),
        }
    }
}

/// Returns the virtual hosts that can be imported, each with its namespace unless a dry run has left that missing.
async fn create_namespaces(
    client: &Client,
    plan: &Plan,
    report: &mut Report,
) -> Result<Vec<(String, Option<Name>)>, Error> {
    let identity = client.access().identity().await?;
    if identity.user.is_none() {
        report.notes.push("authentication is off, so passwords and permissions have no effect yet".to_owned());
    }
    let existing = BTreeSet::from_iter(client.access().namespaces().await?.into_iter().map(|it| it.name));
    let mut namespaces = Vec::new();
    for host in plan.hosts.keys() {
        let namespace = plan.namespace_of(host, &identity.namespace).map_err(|reason| reason.to_string());
        let steps = namespace.clone().map(|namespace| match existing.contains(&namespace) {
            true => Vec::new(),
            false => vec![Operation::Access(AccessChange::CreateNamespace { namespace, quotas: Vec::new() })],
        });
        let status = apply::take(client, Ok(steps), report.dry_run).await?;
        match status {
            Status::Skipped(_) => {}
            Status::Created if report.dry_run => namespaces.push((host.clone(), None)),
            Status::Created | Status::Unchanged => namespaces.push((host.clone(), namespace.ok())),
        }
        report.record(host, "namespace", "with all its contents", status);
    }
    Ok(namespaces)
}

async fn create_items(
    client: &Client,
    (host, is_default): (&str, bool),
    items: &[Item],
    report: &mut Report,
) -> Result<(), Error> {
    let has_users = items.iter().any(|item| matches!(item, Item::User(_)));
    let accounts = &if has_users { Accounts::read(client, is_default).await? } else { Accounts::default() };
    let renamed =
        items.iter().find_map(|item| if let Item::User(user) = item { accounts.other_name(user) } else { None });
    report.notes.extend(renamed.map(|name| {
        format!("vhost {host}: user admin becomes {name}, and still logs in as admin over AMQP and at /api; its user_id is {name}")
    }));
    let dry_run = report.dry_run;
    for stage in items.chunk_by(|one, next| one.kind() == next.kind()) {
        let mut statuses = stream::iter(stage)
            .map(|item| async move {
                (item, apply::take(client, apply::steps(client, accounts, item).await, dry_run).await)
            })
            // Whether a policy would remove messages depends on the higher ones.
            .buffered(if let [Item::Policy(_), ..] = stage { 1 } else { IN_FLIGHT });
        while let Some((item, status)) = statuses.next().await {
            report.record(host, item.kind(), item, status?);
        }
    }
    Ok(())
}
