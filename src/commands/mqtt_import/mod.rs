//! `restante mqtt import`: creates users and roles from Mosquitto's password and ACL files, and bridges from its configuration.

mod acl;
mod bridges;
mod config;
mod connections;
mod passwords;
mod plan;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use futures::{StreamExt as _, stream};
use restante_client::{Client, Error};
use restante_proto::Name;
use restante_proto::request::operation::Operation;
use restante_proto::security::auth::DEFAULT_NAMESPACE;
use serde::Serialize;

use self::bridges::{BridgeArgs, Mode, NeededRemote};
use self::passwords::PasswordFile;
use self::plan::{Counts, Existing, Plan, stored_name};
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::files;
use crate::common::output::{Output, counted, print_stderr, printable};

/// Number of requests in flight. Concurrent changes share a log entry and its sync.
const IN_FLIGHT: usize = 64;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("input").required(true).multiple(true)))]
pub struct Import {
    /// Mosquitto's password_file
    #[arg(long, value_name = "FILE", group = "input")]
    password_file: Option<PathBuf>,
    /// Mosquitto's acl_file. Without it, new users may use all topics, and existing users keep their roles
    #[arg(long, value_name = "FILE", group = "input")]
    acl_file: Option<PathBuf>,
    /// The version that has read the ACL file. It decides what %c and %u mean within a topic level
    #[arg(long, value_name = "VERSION")]
    mosquitto_version: Option<acl::Version>,
    /// A further user without a password, such as the common name of a client certificate; can be repeated
    #[arg(long = "user", value_name = "NAME", group = "input")]
    users: Vec<Name>,
    /// A file with one such name on each line
    #[arg(long, value_name = "FILE", group = "input")]
    users_file: Option<PathBuf>,
    #[command(flatten)]
    bridges: BridgeArgs,
    /// Report what would happen, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Replace the passwords of existing users and, with --acl-file, their imported roles. Administrators never change. With
    /// --config-file, replace existing bridges and password files
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Default, Serialize)]
struct Report {
    dry_run: bool,
    users: Counts,
    roles: Counts,
    #[serde(skip_serializing_if = "Option::is_none")]
    bridges: Option<Counts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remotes: Option<Vec<NeededRemote>>,
    problems: Vec<Problem>,
    notes: Vec<Note>,
}

/// A difference that does not change the exit code.
#[derive(Serialize)]
struct Note {
    /// The lines of the ACL file that it concerns.
    lines: BTreeSet<usize>,
    message: String,
}

impl Note {
    fn new(message: impl Into<String>) -> Self {
        Self { lines: BTreeSet::new(), message: message.into() }
    }
}

/// Something that is not carried over exactly.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Problem {
    file: Option<String>,
    line: Option<usize>,
    message: String,
}

impl Problem {
    fn new(file: Option<&Path>, line: Option<usize>, message: String) -> Self {
        Self { file: line.and(file).map(|path| path.display().to_string()), line, message }
    }
}

fn read(path: Option<&Path>) -> Result<Option<Vec<u8>>, Failure> {
    path.map(files::read).transpose()
}

impl Import {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let has_users = [&self.password_file, &self.acl_file, &self.users_file].iter().any(|file| file.is_some())
            || !self.users.is_empty();
        let mut report = if has_users { self.import_users(connection).await? } else { Report::default() };
        report.dry_run = self.dry_run;
        let mode = Mode { dry_run: self.dry_run, overwrite: self.overwrite };
        if let Some(outcome) = self.bridges.import(connection, mode).await? {
            report.bridges = Some(outcome.counts);
            report.remotes = Some(outcome.remotes);
            report.problems.extend(outcome.problems);
            report.notes.extend(outcome.notes.into_iter().map(Note::new));
        }
        report.problems.sort();
        self.output.print(&report, |report| report_text(report, has_users))?;
        let verb = if self.dry_run { "would be" } else { "was" };
        match report.problems.len() as u64 {
            0 => Ok(()),
            count => Err(Failure::new(
                Exit::Failed,
                format!("{}; everything else {verb} imported", counted(count, "problem")),
            )),
        }
    }

    async fn import_users(&self, connection: &Connection) -> Result<Report, Failure> {
        // Translate before connecting, because a large file would block the connection's heartbeats.
        let password_file = self.password_file.as_deref();
        let acl_file = self.acl_file.as_deref();
        let passwords = PasswordFile::parse(&read(password_file)?.unwrap_or_default());
        let mut problems = Vec::new();
        let mut users = self.further_users(&mut problems)?;
        users.extend(passwords.users.keys().cloned());
        let wanted = acl::translate(read(acl_file)?.as_deref(), &users, self.mosquitto_version);

        let existing = connection.with_client(async |client| {
            read_existing(client, &passwords).await.context("cannot read the users and roles")
        });
        let plan = Plan::new(&wanted, &passwords, &existing.await?, self.overwrite);
        if !self.dry_run {
            let stopped = "the import is incomplete, and continues if you run it again";
            connection.with_client(async |client| apply(client, &plan).await.context(stopped)).await?;
        }

        let of_users = passwords.problems.into_iter().map(|(line, reason)| (Some(line), reason)).chain(plan.problems);
        problems.extend(of_users.map(|(line, reason)| Problem::new(password_file, line, reason)));
        problems.extend(wanted.reports.into_iter().map(|it| Problem::new(acl_file, Some(it.line), it.reason)));
        let of_acl = wanted.notes.into_iter().map(|it| Note { lines: it.lines, ..Note::new(it.message) });
        let notes = of_acl.chain(plan.note.map(Note::new)).collect();
        Ok(Report { users: plan.users, roles: plan.roles, problems, notes, ..Report::default() })
    }

    /// The names of `--user` and `--users-file`.
    fn further_users(&self, problems: &mut Vec<Problem>) -> Result<BTreeSet<Name>, Failure> {
        let mut users = BTreeSet::from_iter(self.users.iter().cloned());
        let file = self.users_file.as_deref();
        let text = String::from_utf8(read(file)?.unwrap_or_default())
            .map_err(|error| Failure::new(Exit::Usage, format!("cannot read --users-file: {error}")))?;
        for (line, name) in (1..).zip(text.lines().map(str::trim)).filter(|(_, name)| !name.is_empty()) {
            match Name::new(name) {
                Ok(name) => _ = users.insert(name),
                Err(error) => problems.push(Problem::new(file, Some(line), error.to_string())),
            }
        }
        Ok(users)
    }
}

async fn read_existing(client: &Client, passwords: &PasswordFile) -> Result<Existing, Error> {
    let access = &client.access();
    let identity = access.identity().await?;
    if identity.user.is_none() {
        print_stderr("note: authentication is off, so passwords and permissions have no effect yet");
    }
    if identity.namespace.as_str() != DEFAULT_NAMESPACE {
        print_stderr(&format!("note: the users of this namespace log in as {}/USER", identity.namespace));
    }
    let users = access.users().await?;
    let mut existing = Existing {
        with_password: users.iter().filter(|user| user.has_password).map(|user| user.name.clone()).collect(),
        roles: access.roles().await?.into_iter().map(|role| (role.name, role.permissions)).collect(),
        users: users.into_iter().map(|user| (user.name, user.roles)).collect(),
        namespaces: access.namespaces().await?.into_iter().map(|namespace| namespace.name).collect(),
        same_password: BTreeSet::new(),
    };
    let mut questions = Vec::new();
    for (user, entry) in &passwords.users {
        let user = stored_name(user);
        if let Some(hash) = entry.hash.clone().filter(|_| existing.users.contains_key(&user)) {
            questions.push((user, hash));
        }
    }
    let mut answers = stream::iter(questions)
        .map(|(user, hash)| async move {
            let is_same = access.has_password_hash(&user, &hash).await?;
            Ok::<_, Error>(is_same.then_some(user))
        })
        .buffer_unordered(IN_FLIGHT);
    while let Some(answer) = answers.next().await {
        existing.same_password.extend(answer?);
    }
    Ok(existing)
}

async fn apply(client: &Client, plan: &Plan) -> Result<(), Error> {
    for changes in plan.stages.values() {
        let requests = stream::iter(changes.clone()).map(|change| client.operate(Operation::Access(change)));
        let mut outcomes = requests.buffer_unordered(IN_FLIGHT);
        while let Some(outcome) = outcomes.next().await {
            outcome?;
        }
    }
    Ok(())
}

fn report_text(report: &Report, has_users: bool) -> String {
    let problems = report.problems.iter().map(|it| match it.file.as_ref().zip(it.line) {
        Some((file, line)) => printable(&format!("{file}:{line}: {}", it.message)),
        None => printable(&it.message),
    });
    let notes = report.notes.iter().map(|it| match Vec::from_iter(it.lines.iter().map(usize::to_string)).join(", ") {
        lines if lines.is_empty() => printable(&format!("note: {}", it.message)),
        lines => format!("note: {} (ACL lines: {lines})", it.message),
    });
    let remotes = report.remotes.iter().flatten().filter(|remote| !remote.exists).map(|remote| {
        printable(&format!("start every server with: --remote '{}'", remote.settings.replace('\'', r"'\''")))
    });
    let counts = [("users", report.users), ("roles", report.roles)].into_iter().filter(|_| has_users);
    let counts = counts.chain(report.bridges.map(|counts| ("bridges", counts))).map(|(kind, counts)| {
        let Counts { created, updated, unchanged, skipped } = counts;
        format!("{kind}: {created} created, {updated} updated, {unchanged} unchanged, {skipped} skipped")
    });
    let dry_run = report.dry_run.then(|| "this was a dry run: nothing has changed".to_owned());
    problems.chain(notes).chain(remotes).chain(counts).chain(dry_run).collect::<Vec<_>>().join("\n")
}
