//! `restante export` and `restante import`: move one queue or topic as JSON lines.

mod format;
mod import;
mod input;
mod scan;

use std::cmp::Reverse;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use restante_client::{Address, Client, CursorInfo, Error, ErrorCode, Name, Timestamp};
use restante_runtime as runtime;

use self::format::{Line, Record, Subscription};
pub use self::import::Import;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure, stdout_failure};
use crate::common::interrupt::Interrupt;
use crate::common::output::{self, counted};
use crate::common::{files, values};

/// Write one queue or retained topic as JSON lines.
///
/// The export has the settings, and every message with its headers, key, group, priority, delay and expiry. That includes
/// leased and delayed messages. Nothing is leased or removed. `restante import` reads the result.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").args(["queue", "topic"]).required(true), after_long_help = "\
Examples:
  restante export --queue jobs jobs.jsonl
  restante export --topic 'orders.>' | gzip >orders.jsonl.gz
  restante export --queue jobs --context staging | restante import - --context production")]
pub struct Export {
    /// The queue to export
    #[arg(long)]
    queue: Option<Name>,
    /// The retained topic or family to export
    #[arg(long, value_parser = values::filter)]
    topic: Option<Name>,
    /// The file to create, or - for stdout
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
}

impl Export {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let source = address(&self.queue, &self.topic).expect("clap requires a source");
        let export = connection.with_client(async |client| match self.file == Path::new("-") {
            true => write(client, &source, io::stdout().lock(), stdout_failure).await,
            false => Interrupt::new()?.race(self.write_file(client, &source)).await,
        });
        let messages = export.await.context(format_args!("cannot export {source}"))?;
        output::print_stderr(&format!("exported {} from {source}", counted(messages, "message")));
        Ok(())
    }

    /// Gives the file its name only when it is complete.
    async fn write_file(&self, client: &Client, source: &Address) -> Result<u64, Failure> {
        if self.file.exists() && !(self.force && self.file.is_file()) {
            let failure = Failure::new(Exit::Usage, format!("{} already exists", self.file.display()));
            return Err(failure.hint("Choose another name, or pass --force to replace a regular file."));
        }
        let failed = |error: &io::Error| files::io_failure("write", &self.file, error);
        let directory = files::parent_of(&self.file);
        let file = tempfile::NamedTempFile::new_in(directory).map_err(|error| failed(&error))?;
        let messages = write(client, source, file.as_file(), failed).await?;
        file.as_file().sync_all().and_then(|()| Ok(file.persist(&self.file)?)).map_err(|error| failed(&error))?;
        files::open(directory)?.sync_all().map_err(|error| failed(&error))?;
        Ok(messages)
    }
}

fn address(queue: &Option<Name>, topic: &Option<Name>) -> Option<Address> {
    queue.clone().map(Address::Queue).or_else(|| topic.clone().map(Address::Topic))
}

fn now() -> Timestamp {
    Timestamp(runtime::unix_millis())
}

/// Writes all lines, and returns the number of messages.
async fn write(
    client: &Client,
    source: &Address,
    to: impl Write,
    failed: impl Fn(&io::Error) -> Failure,
) -> Result<u64, Failure> {
    let mut to = BufWriter::new(to);
    let mut messages = 0;
    let mut put = |line: Line| writeln!(to, "{}", output::json(&line)).map_err(|error| failed(&error));
    let (definition, mut cursors) = describe(client, source).await?;
    cursors.sort_by_key(|cursor| Reverse(cursor.bookmark.after));
    put(definition)?;
    let scanned = scan::scan(client, source, |message, due| {
        while let Some(cursor) = cursors.pop_if(|cursor| cursor.bookmark.after < message.offset) {
            put(Line::Cursor { name: cursor.name })?;
        }
        messages += 1;
        put(Line::Message(Record::new(message, due, now()).into()))
    });
    scanned.await?;
    cursors.into_iter().try_for_each(|cursor| put(Line::Cursor { name: cursor.name }))?;
    put(Line::End { messages })?;
    if let Address::Queue(queue) = source
        && let Ok(waiting @ 1..) = client.queue(queue).info().await.map(|queue| queue.waiting)
    {
        let jobs = counted(waiting, "waiting job");
        output::print_stderr(&format!(
            "warning: left out {jobs}, because an export has no dependencies; a backup does"
        ));
    }
    to.flush().map(|()| messages).map_err(|error| failed(&error))
}

/// The first line of an export, and the cursors of a topic.
async fn describe(client: &Client, source: &Address) -> Result<(Line, Vec<CursorInfo>), Error> {
    let name = source.name().expect("a queue or a topic").clone();
    if let Address::Topic(_) = source {
        let topic = client.topic(&name);
        let retention = topic.info().await?.log.ok_or(ErrorCode::NotRetained)?.retention;
        return Ok((Line::Topic { name, retention }, topic.cursors().await?));
    }
    let queue = client.queue(&name);
    let info = queue.info().await?;
    let subscriptions = queue.subscriptions().await?.into_iter();
    let subscriptions = subscriptions
        .map(|it| Subscription { topic: it.filter, when_full: it.is_stated.then_some(it.when_full) })
        .collect();
    Ok((Line::Queue { name, settings: Box::new(info.settings), subscriptions }, Vec::new()))
}
