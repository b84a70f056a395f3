//! `restante backup`.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use restante_broker::backup::{Contents, FileError, Summary, check};
use restante_client::{BackupError, Client};
use restante_runtime as runtime;
use serde::Serialize;

use super::failure::{Exit, Failure, with_causes};
use super::files;
use super::interrupt::Interrupt;
use super::output::{Output, grouped, moment, size};
use super::reach::Reach;
use super::rescue;

const MAJORITY_LOST: &str = "\
If a majority of the servers is lost for good: --from DATA_DIR makes a backup out of what is left of one.";

/// Write everything that the cluster holds into a file, while it goes on serving.
///
/// Everything that was accepted before the command began is in the file, with whatever else the cluster knows as of one
/// moment: registrations, waiting messages, streams and the answers to their sends. It is read from a server that does
/// not lead, if one answers. The file is written under FILE.part, synced, and only then gets its name; one that exists is
/// never overwritten. `restante restore` makes a new cluster of it.
///
/// When a majority of the servers is lost for good, no cluster can be asked. Then --from makes the backup out of the
/// data directory of a server that is left and does not run; that stays as it is. docs/backup.md says what may lack.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante backup monday.restante
  restante backup --verify monday.restante             reads all of it, and says what is in it
  restante backup rescued.restante --from ./data       asks no cluster: reads what a server had")]
pub struct Backup {
    /// The file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Write nothing: read a backup to its end and say what is in it
    #[arg(long)]
    verify: bool,
    /// Ask no cluster: read the data directory of a server that does not run; of several, the one that is furthest
    #[arg(long, value_name = "DATA_DIR", conflicts_with = "verify")]
    from: Vec<PathBuf>,
    /// Where the log of a directory is damaged, do without what cannot be read of it, and all that came after it
    #[arg(long, requires = "from")]
    damaged: bool,
    #[command(flatten)]
    output: Output,
}

/// A backup, as JSON has it.
#[derive(Debug, Serialize)]
pub struct Row {
    file: String,
    cluster: String,
    server: String,
    applied_index: u64,
    time_ms: u64,
    made_unix_ms: u64,
    bytes: u64,
    records: u64,
    digest: String,
    software: String,
    #[serde(flatten)]
    contents: Option<State>,
}

#[derive(Debug, Serialize)]
struct State {
    clients: u64,
    streams: u64,
    waiting: u64,
    waiting_bytes: u64,
    state_digest: String,
}

impl Row {
    /// A backup that was written, or carried over.
    pub fn new(file: &std::path::Path, summary: &Summary) -> Self {
        let header = &summary.header;
        Self {
            file: file.display().to_string(),
            cluster: header.cluster.to_string(),
            server: header.server.to_string(),
            applied_index: header.applied,
            time_ms: header.time.0,
            made_unix_ms: header.made_unix_ms,
            bytes: summary.file_bytes,
            records: summary.records,
            digest: format!("{:032x}", summary.digest),
            software: header.software.clone(),
            contents: None,
        }
    }

    /// One that was read to its end.
    pub fn verified(file: &std::path::Path, contents: &Contents) -> Self {
        let Contents { summary, totals, state_digest } = contents;
        let state = State {
            clients: totals.clients,
            streams: totals.streams,
            waiting: totals.waiting,
            waiting_bytes: totals.waiting_bytes,
            state_digest: format!("{state_digest:016x}"),
        };
        Self { contents: Some(state), ..Self::new(file, summary) }
    }

    /// For people.
    pub fn text(&self) -> String {
        let made = moment(self.made_unix_ms).unwrap_or_else(|| "?".to_owned());
        let mut text = format!(
            "{}: {}, of cluster {} as of log index {}, made by {} at {made}\ndigest {}\n",
            self.file,
            size(self.bytes),
            self.cluster,
            grouped(self.applied_index),
            self.server,
            self.digest
        );
        if let Some(State { clients, streams, waiting, waiting_bytes, state_digest }) = &self.contents {
            text.push_str(&format!(
                "whole: {} clients, {} streams, {} messages wait ({}); state digest {state_digest}\n",
                grouped(*clients),
                grouped(*streams),
                grouped(*waiting),
                size(*waiting_bytes)
            ));
        }
        text
    }
}

impl Backup {
    /// Writes a backup, or reads one.
    ///
    /// # Errors
    /// The cluster did not give it, the file exists or cannot be written, or is no good backup.
    pub async fn run(&self, reach: &Reach) -> Result<(), Failure> {
        if self.verify {
            let file = files::open_to_read(&self.file)?;
            let contents = runtime::blocking(move || check(&file)).await;
            let contents = contents.map_err(|error| {
                Failure::new(Exit::BadData, format!("{}: {}", self.file.display(), with_causes(&error)))
            })?;
            return self.output.print(&Row::verified(&self.file, &contents), Row::text);
        }
        if !self.from.is_empty() {
            return rescue::run(&self.file, &self.from, self.damaged, self.output).await;
        }
        let (disk, name) = files::directory_of(&self.file)?;
        let mut interrupt = Interrupt::new()?;
        let client = interrupt.or(away_from_the_leader(reach)).await.map_err(or_from_a_disk)?;
        let bar = progress();
        let saved = {
            let saving = client.save_backup(disk, &name, |bytes| bar.set_position(bytes));
            futures::pin_mut!(saving);
            tokio::select! {
                biased;
                _ = interrupt.next() => None,
                saved = &mut saving => Some(saved),
            }
        };
        bar.finish_and_clear();
        let Some(saved) = saved else { return Err(Failure::interrupted()) };
        // What there is to tell is known by now: nobody has to wait for a farewell.
        tokio::select! {
            biased;
            _ = interrupt.next() => {}
            () = client.close() => {}
        }
        let summary = saved.map_err(Failure::from)?;
        self.output.print(&Row::new(&self.file, &summary), |row| format!("saved {}", row.text()))
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Client(error) => or_from_a_disk(Self::from(error).while_doing("no backup was made")),
            BackupError::File(error) => unwritten(&error),
            error @ BackupError::Damaged(_) => {
                Self::new(Exit::Failed, format!("no backup was made: {}", with_causes(&error)))
            }
        }
    }
}

/// Why a backup's file is not there.
pub fn unwritten(error: &FileError) -> Failure {
    match error {
        FileError::Exists { .. } | FileError::Unfinished { .. } => Failure::new(Exit::Usage, error.to_string()),
        FileError::Disk(_) => Failure::new(Exit::Failed, format!("no backup was made: {}", with_causes(error))),
    }
}

/// Whoever finds no cluster may have lost it.
fn or_from_a_disk(failure: Failure) -> Failure {
    if failure.exit != Exit::Unavailable {
        return failure;
    }
    let hint = match &failure.hint {
        Some(hint) => format!("{hint}\n{MAJORITY_LOST}"),
        None => MAJORITY_LOST.to_owned(),
    };
    failure.hint(hint)
}

/// A client of a server that does not lead: the leader has enough to do. If none is there, any will do.
async fn away_from_the_leader(reach: &Reach) -> Result<Client, Failure> {
    let client = reach.connect(None).await?;
    let status = client.status().await?;
    if status.leader.as_ref() != Some(&status.server) {
        return Ok(client);
    }
    let other = status.servers.iter().filter(|row| row.voter && row.reachable && row.server.name != status.server);
    let Some(other) = other.min_by_key(|row| row.lag).map(|row| row.server.clone()) else { return Ok(client) };
    let mut near = reach.clone();
    near.servers.0.insert(0, other.address);
    match near.connect(Some(other.name)).await {
        Ok(better) => {
            client.close().await;
            Ok(better)
        }
        Err(_) => Ok(client),
    }
}

/// Says how much of a backup is written, until it is dropped.
pub fn progress() -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    if let Ok(style) = ProgressStyle::with_template("{spinner} {bytes} written, {bytes_per_sec}, for {elapsed}") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}
