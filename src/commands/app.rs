//! `restante app`: gives the producers and the workers of a task application the permissions that they need, and no others.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use restante_client::{Access, Client, Error, QueueOptions};
use restante_proto::messaging::retention::Retention;
use restante_proto::queue::QueueSetting;
use restante_proto::{ErrorCode, Name};
use serde::Serialize;

use crate::commands::token::ExpiryArg;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::files;
use crate::common::output::{Output, joined};
use crate::common::values::strs;

/// How long a new queue keeps results. The task clients have the same default.
const RESULT_TTL: Duration = Duration::from_secs(3600);
const RECORDS_RETENTION: Retention = Retention {
    max_age_ms: Some(7 * 24 * 3600 * 1000),
    max_messages: None,
    max_bytes: Some(1 << 30),
    last_per_key: true,
};

/// Set up the users of a task application.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante app create shop                                  for the queue `default`
  restante app create shop --queue billing --queue search --outbox
  restante app create shop --queue 'shop.*' --dir secrets   for all queues with this prefix")]
pub struct App {
    #[command(subcommand)]
    command: Command,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create the users APP-producer and APP-worker, each with a role of the same name and a token in a file
    ///
    /// A producer may enqueue, and follow and cancel what it has enqueued. A worker may also run jobs, and declare the settings of the
    /// queues and their schedules. Missing queues are created. Run it again to add queues; it removes nothing, and keeps the tokens.
    Create(Create),
}

#[derive(Debug, Args)]
struct Create {
    /// The application's name
    name: Name,
    /// A queue of the application, or a prefix followed by *; can be repeated
    #[arg(long = "queue", value_name = "QUEUE", default_value = "default")]
    queues: Vec<String>,
    /// Let both users relay an outbox, which records its jobs in this topic
    #[arg(long, value_name = "TOPIC", num_args = 0..=1, default_missing_value = "outbox.records")]
    outbox: Option<Name>,
    /// The directory for the files APP-producer.token and APP-worker.token
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// When the tokens expire: a duration, a timestamp in RFC 3339, or `never`
    #[arg(long, value_name = "WHEN", default_value = "never")]
    expires: ExpiryArg,
    /// Leave the queues' `private_jobs` as it is. Otherwise it is turned off, so that a producer can follow or replace a unique job that
    /// a worker has enqueued. Then everyone who may send to a queue can read its results
    #[arg(long)]
    keep_private_jobs: bool,
}

#[derive(Serialize)]
struct Created {
    app: Name,
    queues: Vec<CreatedQueue>,
    users: Vec<CreatedUser>,
}

#[derive(Serialize)]
struct CreatedQueue {
    queue: Name,
    is_new: bool,
    keeps_results: bool,
    private_jobs: bool,
}

#[derive(Serialize)]
struct CreatedUser {
    user: Name,
    permissions: Vec<String>,
    /// `None` if the user already has a token.
    token_file: Option<PathBuf>,
}

impl App {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let Command::Create(create) = &self.command;
        let created = connection.with_client(async |client| create.execute(client).await).await?;
        Output { json: self.json }.print(&created, describe)
    }
}

/// Whether the thing was created, as opposed to being there already.
fn unless_exists(created: Result<(), Error>) -> Result<bool, Error> {
    match created {
        Err(Error::Rejected(ErrorCode::AlreadyExists { .. })) => Ok(false),
        created => created.map(|()| true),
    }
}

/// Retains the topic of an outbox's records as the outbox would, unless it is retained already.
async fn retain_records(client: &Client, name: &Name) -> Result<(), Error> {
    let topic = client.topic(name);
    topic.create().await.or_else(|error| match error {
        Error::Rejected(ErrorCode::TopicExists) => Ok(()),
        error => Err(error),
    })?;
    match topic.info().await?.log {
        Some(_) => Ok(()),
        None => topic.retain(RECORDS_RETENTION).await,
    }
}

impl Create {
    async fn execute(&self, client: &Client) -> Result<Created, Failure> {
        let usage =
            |what: &str, error: &dyn std::fmt::Display| Failure::new(Exit::Usage, format!("invalid {what}: {error}"));
        if self.name.contains('/') {
            return Err(usage("application name", &"it must not contain a slash; choose a namespace with --namespace"));
        }
        let named = self.queues.iter().filter(|queue| !queue.contains('*'));
        let named: Vec<Name> =
            named.map(|it| Name::new(it).map_err(|error| usage("queue", &error))).collect::<Result<_, _>>()?;
        let mut users = Vec::new();
        for (kind, actions) in [("producer", &["send"][..]), ("worker", &["send", "consume", "manage"])] {
            let user =
                Name::new(&format!("{}-{kind}", self.name)).map_err(|error| usage("application name", &error))?;
            let permissions =
                self.queues.iter().flat_map(|queue| actions.iter().map(move |it| format!("{it} queue:{queue}")));
            let of_outbox =
                self.outbox.iter().flat_map(|topic| ["publish", "subscribe"].map(|it| format!("{it} topic:{topic}")));
            users.push(self.create_user(&client.access(), user, permissions.chain(of_outbox).collect()).await?);
        }
        let mut queues = Vec::new();
        for queue in named {
            let created = self.create_queue(client, queue.clone()).await;
            queues.push(created.context(format_args!("cannot set up queue {queue}"))?);
        }
        if let Some(topic) = &self.outbox {
            retain_records(client, topic).await.context(format_args!("cannot retain topic {topic}"))?;
        }
        Ok(Created { app: self.name.clone(), queues, users })
    }

    async fn create_queue(&self, client: &Client, name: Name) -> Result<CreatedQueue, Error> {
        let queue = client.queue(&name);
        let is_new = queue.create(QueueOptions::new()).await?;
        let mut changes =
            Vec::from_iter(is_new.then_some(QueueSetting::ResultTtlMs(Some(RESULT_TTL.as_millis() as u64))));
        changes.extend((!self.keep_private_jobs).then_some(QueueSetting::PrivateJobs(false)));
        queue.update(changes).await?;
        let settings = queue.info().await?.settings;
        Ok(CreatedQueue {
            queue: name,
            is_new,
            keeps_results: settings.result_ttl_ms.is_some(),
            private_jobs: settings.private_jobs,
        })
    }

    async fn create_user(&self, access: &Access, user: Name, permissions: Vec<String>) -> Result<CreatedUser, Failure> {
        let cannot = |what: &str| format!("cannot create the {what} {user}");
        if !unless_exists(access.create_role(&user, &strs(&permissions)).await).context(cannot("role"))? {
            access.grant(&user, &strs(&permissions)).await.context(cannot("role"))?;
        }
        if !unless_exists(access.create_user(&user, &[&user]).await).context(cannot("user"))? {
            access.add_roles(&user, &[&user]).await.context(cannot("user"))?;
        }
        let mut token_file = None;
        if access.tokens(Some(&user)).await.context(cannot("token of"))?.is_empty() {
            let file = self.dir.join(format!("{user}.token"));
            self.create_token(access, &user, &file).await?;
            token_file = Some(file);
        }
        let role = access.role(&user).await.context(format_args!("cannot read the role {user}"))?;
        Ok(CreatedUser { user, permissions: role.permissions.iter().map(ToString::to_string).collect(), token_file })
    }

    async fn create_token(&self, access: &Access, user: &Name, file: &Path) -> Result<(), Failure> {
        if file.exists() {
            return Err(Failure::new(Exit::Usage, format!("{user} needs a token, but {} exists", file.display()))
                .hint("Remove that file or choose another directory with --dir, and run the command again."));
        }
        let created = access.create_token(user, "restante app create", self.expires.instant()).await;
        let created = created.context(format_args!("cannot create a token for {user}"))?;
        let written = files::replace(file, &format!("{}\n", created.secret.expose()), files::Access::Owner);
        if written.is_err() {
            // A token that is in no file would keep the next attempt from creating one.
            access.revoke_token(created.id).await.context(format_args!("cannot revoke the unsaved token of {user}"))?;
        }
        written
    }
}

fn describe(created: &Created) -> String {
    let queues = created.queues.iter().map(|CreatedQueue { queue, is_new, keeps_results, private_jobs }| {
        let state = if *is_new { "created, keeps results for 1h" } else { "exists" };
        let jobs = if *private_jobs { "each sender sees only its own jobs" } else { "its senders see all jobs" };
        let advice =
            format!("\n  it keeps no results; to read them, run `restante queue set {queue} --keep-results 1h`");
        format!("queue {queue}: {state}; {jobs}{}", if *keeps_results { "" } else { &advice })
    });
    let users = created.users.iter().map(|CreatedUser { user, permissions, token_file }| {
        let token = match token_file {
            Some(file) => format!("RESTANTE_TOKEN_FILE={}", file.display()),
            None => format!("kept; for another one, run `restante token create {user}`"),
        };
        format!("user {user}: {}\n  token: {token}", joined(permissions))
    });
    Vec::from_iter(queues.chain(users)).join("\n")
}
