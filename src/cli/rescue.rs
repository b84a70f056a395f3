//! `restante backup --from`: a backup out of what is left of a cluster that cannot be asked for one.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use restante_broker::backup::{Survivor, Unfinished, Untouched, check};
use restante_broker::raft::LogId;
use restante_broker::{ServerError, Settings, StartError, Stored};
use restante_runtime as runtime;
use restante_runtime::{Disk, RealDisk};
use restante_storage::{DataDirectory, Identity, OpenError};
use serde::Serialize;

use super::backup::{Row, progress, unwritten};
use super::failure::{Exit, Failure, with_causes};
use super::files;
use super::interrupt::Interrupt;
use super::output::{Output, aside, grouped};

const STILL_RUNS: &str = "\
As long as the cluster serves, `restante backup FILE` makes a backup of it, and nothing has to stop.
If it serves no more and never will again, stop this server first.";
const DAMAGED: &str = "\
With --damaged as well it counts as far as it can be read. Leave no directory out for that:
of several the one that is furthest is taken all the same.";
const ROOM: &str = "\
If there is no room: what the log has behind the last checkpoint takes some where the backup is to be.";
const HALF_SET_ASIDE: &str = "\
Copy the directory. In the copy, the file `setting-aside` names a directory. If that is there, move what is in it
back to the top. Then remove the file, and give the copy.";

/// Writes a backup out of that directory in `from` which is furthest. They stay as they are.
///
/// # Errors
/// One of them is in use, is none of a server, is damaged, or of another cluster; the file exists or cannot be written.
pub async fn run(file: &Path, from: &[PathBuf], damaged: bool, output: Output) -> Result<(), Failure> {
    let (disk, name) = files::directory_of(file)?;
    let rescue = Rescue { file, from, damaged, disk, name };
    let mut interrupt = Interrupt::new()?;
    output.print(&interrupt.or(rescue.save()).await?, Saved::text)
}

/// What came of it, as JSON has it.
#[derive(Debug, Serialize)]
struct Saved {
    #[serde(flatten)]
    backup: Row,
    term: u64,
    /// Disks that voted.
    voters: usize,
    /// Those of them that are whole here.
    voters_here: usize,
    /// They are a majority: nothing that got a receipt is missing.
    complete: bool,
    from: Vec<Source>,
}

/// A directory that was read.
#[derive(Debug, Serialize)]
struct Source {
    directory: String,
    server: String,
    incarnation: u64,
    last_index: u64,
    last_term: u64,
    /// What is damaged, if it could not be read whole: what came later may be missing.
    damage: Option<String>,
    /// The backup is made of it.
    taken: bool,
}

impl Saved {
    fn text(&self) -> String {
        let mut text = format!("saved {}", self.backup.text());
        for source in &self.from {
            let verdict = match source.taken {
                _ if self.from.len() == 1 => "",
                true => "; taken, since its last entry is the latest",
                false => "; left out",
            };
            let damage = source.damage.as_ref().map(|why| format!("; what came later may be missing: {why}"));
            text.push_str(&format!(
                "{} (server {}): as of log index {}, term {}{verdict}{}\n",
                source.directory,
                source.server,
                grouped(source.last_index),
                source.last_term,
                damage.unwrap_or_default()
            ));
        }
        let are = if self.voters_here == 1 { "is" } else { "are" };
        text.push_str(&format!("Of the {} disks that voted {} {are} here, ", self.voters, self.voters_here));
        text.push_str(if self.complete {
            "a majority: everything that got a receipt is in the backup.\n\
             If their servers can be started with these directories, do that instead: a majority goes on by itself.\n"
        } else {
            "which is no majority: what only the others had is lost, also if it got a receipt.\n\
             If the data of another server can still be read, begin again with one more --from and another FILE.\n"
        });
        text
    }
}

/// What is left of one server.
struct Left {
    identity: Identity,
    state: Survivor,
    last: LogId,
    damage: Option<String>,
    /// As long as this is there no server can start with it.
    _directory: DataDirectory,
}

struct Rescue<'a> {
    file: &'a Path,
    from: &'a [PathBuf],
    damaged: bool,
    /// Where the file is to be, and its name there.
    disk: Arc<dyn Disk>,
    name: String,
}

impl Rescue<'_> {
    async fn save(&self) -> Result<Saved, Failure> {
        if let Some(around) = self.from.iter().find(|directory| is_inside(self.file, directory)) {
            let text = format!("{} would be in {}, which is to stay as it is", self.file.display(), around.display());
            return Err(Failure::new(Exit::Usage, text).hint("Give the backup a place elsewhere."));
        }
        let unfinished = Unfinished::create(self.disk.clone(), &self.name).await;
        let unfinished = unfinished.map_err(|error| unwritten(&error))?;
        let (mut sources, mut disks) = (Vec::new(), BTreeSet::new());
        let mut furthest: Option<(usize, Left)> = None;
        for path in self.from {
            aside(&format!("reading {}", path.display()));
            let left = self.open(path).await?;
            if let Some((_, other)) = &furthest
                && other.identity.cluster != left.identity.cluster
            {
                let text = format!("{} is of another cluster than those before it", path.display());
                return Err(Failure::new(Exit::Usage, text));
            }
            if left.damage.is_none() {
                disks.insert(left.identity.incarnation);
            }
            sources.push(Source {
                directory: path.display().to_string(),
                server: left.identity.name.to_string(),
                incarnation: left.identity.incarnation,
                last_index: left.last.index,
                last_term: left.last.leader_id.term,
                damage: left.damage.clone(),
                taken: false,
            });
            if furthest.as_ref().is_none_or(|(_, other)| left.last > other.last) {
                furthest = Some((sources.len() - 1, left));
            }
        }
        let Some((taken, left)) = furthest else { return Err(Failure::new(Exit::Usage, "--from names nothing")) };
        sources[taken].taken = true;
        let voters = left.state.voters();
        let (term, complete) = (left.last.leader_id.term, left.state.is_majority(&disks));
        let backup = self.write(left, unfinished).await?;
        let voters_here = voters.intersection(&disks).count();
        Ok(Saved { backup, term, voters: voters.len(), voters_here, complete, from: sources })
    }

    /// Opens a directory as its server would, on a disk that keeps to itself what is written.
    async fn open(&self, path: &Path) -> Result<Left, Failure> {
        let original = RealDisk::read_only(path).map_err(|error| Failure::new(Exit::Usage, error.to_string()))?;
        let original: Arc<dyn Disk> = Arc::new(original);
        let disk = self.untouched(&original)?;
        if DataDirectory::is_half_set_aside(&*disk).map_err(|error| failed(&error))? {
            let text = format!("{}: its server died while it moved everything there to quarantine", path.display());
            return Err(Failure::new(Exit::BadData, text).hint(HALF_SET_ASIDE));
        }
        let opened = disk.clone();
        let directory = runtime::blocking(move || DataDirectory::open_to_read(opened)).await;
        let directory = directory.map_err(|error| unopened(path, &error))?;
        let also = self.set_aside(path, &*disk)?;
        let nothing = |why: &str| {
            let failure = Failure::new(Exit::BadData, format!("{} {why}", path.display()));
            if also.is_empty() { failure } else { failure.hint(format!("Data was set aside there once: try {also}")) }
        };
        let Some(identity) = directory.identity().cloned() else {
            return Err(nothing(match directory.seed() {
                Some(_) => "holds a restored backup, and no cluster was founded with it: take that backup",
                None => "belongs to no cluster: there is nothing in it",
            }));
        };
        let (state, damage) = self.read(path, &original, &directory, &identity).await?;
        let Some(last) = state.last() else {
            return Err(nothing("holds nothing yet: its server had only just joined; leave it out"));
        };
        if !also.is_empty() {
            aside(&format!("data was set aside there once, which may be further if little came since: {also}"));
        }
        Ok(Left { identity, state, last, damage, _directory: directory })
    }

    /// The options that would have what was set aside in a directory read as well.
    fn set_aside(&self, path: &Path, disk: &dyn Disk) -> Result<String, Failure> {
        let mut also = Vec::new();
        for set_aside in DataDirectory::quarantine(disk).map_err(|error| failed(&error))? {
            let path = path.join("quarantine").join(set_aside.directory);
            if !self.from.contains(&path) {
                also.push(format!("--from {}", path.display()));
            }
        }
        Ok(also.join(" "))
    }

    /// The state in a directory, and what is damaged there if it may not be all.
    async fn read(
        &self,
        path: &Path,
        original: &Arc<dyn Disk>,
        directory: &DataDirectory,
        identity: &Identity,
    ) -> Result<(Survivor, Option<String>), Failure> {
        let mut damage = None;
        let unread =
            |why: &str| Failure::new(Exit::Failed, format!("{} cannot be read: {why}", path.display())).hint(ROOM);
        for (log, checkpoint) in [(true, true), (true, false), (false, true), (false, false)] {
            if !log && !self.damaged {
                break;
            }
            let disk = self.untouched(original)?;
            if !checkpoint {
                // As long as the log was never cleaned, it has everything that the checkpoint had.
                remove_checkpoint(&*disk).map_err(|error| failed(&error))?;
            }
            let state = if log {
                whole(disk, directory, identity).await
            } else {
                Survivor::open_damaged(disk).await.map_err(StartError::from)
            };
            match state {
                Ok(state) if log => return Ok((state, None)),
                Ok(state) if state.last().is_some() => return Ok((state, damage)),
                Ok(_) => {}
                Err(StartError::Damaged(why)) => {
                    // The advice in it is for a server among others.
                    let why = why.strip_suffix(". Set the data aside and join anew").unwrap_or(&why);
                    damage.get_or_insert_with(|| why.to_owned());
                }
                Err(StartError::Other(ServerError::Disk(why))) => return Err(unread(&why)),
                Err(StartError::Other(ServerError::Data(OpenError::Io(error)))) => {
                    return Err(unread(&error.to_string()));
                }
                Err(error) => {
                    let text = format!("{} cannot be read: {}", path.display(), with_causes(&error));
                    return Err(Failure::new(Exit::BadData, text));
                }
            }
        }
        let why = damage.unwrap_or_default();
        let failure = Failure::new(Exit::BadData, format!("{} cannot be read whole: {why}", path.display()));
        Err(if self.damaged { failure } else { failure.hint(DAMAGED) })
    }

    fn untouched(&self, original: &Arc<dyn Disk>) -> Result<Arc<dyn Disk>, Failure> {
        let disk = Untouched::new(original.clone(), self.disk.clone(), &format!("{}.scratch", self.name));
        Ok(Arc::new(disk.map_err(|error| failed(&error))?))
    }

    /// Writes the file, reads it again, and gives it its name.
    async fn write(&self, left: Left, unfinished: Unfinished) -> Result<Row, Failure> {
        let bar = progress();
        let (cluster, server, file) = (left.identity.cluster, left.identity.name.clone(), unfinished.file());
        let written = left.state.write(cluster, server, file.clone(), |bytes| bar.set_position(bytes)).await;
        written.map_err(|error| failed(&error))?;
        bar.finish_and_clear();
        // The state need not be in memory twice.
        drop(left);
        let contents = runtime::blocking(move || check(&*file)).await.map_err(|error| {
            let text = format!("no backup was made: what was written does not read back: {}", with_causes(&error));
            Failure::new(Exit::Failed, text)
        })?;
        let published = unfinished.publish().await;
        published.map_err(|error| {
            unwritten(&error).hint(format!("What was written is whole, and stays: {}", unfinished.keep()))
        })?;
        Ok(Row::verified(self.file, &contents))
    }
}

/// The state that a server would come to that starts with this disk, if all of its log were committed.
async fn whole(disk: Arc<dyn Disk>, directory: &DataDirectory, identity: &Identity) -> Result<Survivor, StartError> {
    let mut settings = Settings::new(identity.name.clone(), "", Vec::new());
    // Next to nothing is written to that log, and nobody needs it afterwards.
    (settings.segment_bytes, settings.disk_reserve_bytes) = (1 << 20, 0);
    let founding = identity.founding.clone();
    let stored = Stored::open(disk.clone(), &settings, directory.seed(), founding).await?;
    let Stored { log, checkpoint, post_office, .. } = stored;
    Ok(Survivor::open(disk, checkpoint, post_office, log).await?)
}

fn remove_checkpoint(disk: &dyn Disk) -> io::Result<()> {
    disk.list("checkpoint")?.iter().try_for_each(|name| disk.remove(&format!("checkpoint/{name}")))
}

fn is_inside(file: &Path, directory: &Path) -> bool {
    let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    match (parent.canonicalize(), directory.canonicalize()) {
        (Ok(parent), Ok(directory)) => parent.starts_with(directory),
        _ => false,
    }
}

fn failed(error: &io::Error) -> Failure {
    Failure::new(Exit::Failed, format!("no backup was made: {error}"))
}

/// Why a directory is none that can be read.
fn unopened(path: &Path, error: &OpenError) -> Failure {
    let path = path.display();
    match error {
        OpenError::InUse { .. } => {
            Failure::new(Exit::DirectoryInUse, format!("a server runs with {path}")).hint(STILL_RUNS)
        }
        OpenError::NotOurs { example, .. } => {
            Failure::new(Exit::Usage, format!("{path} is no server's data directory: there is {example} in it"))
        }
        OpenError::Damaged { file } => {
            Failure::new(Exit::BadData, format!("{path} cannot be read: {file}, which says whose it is, is damaged"))
        }
        OpenError::Io(error) => failed(error),
        error => Failure::new(Exit::BadData, format!("{path} cannot be read: {}", with_causes(error))),
    }
}
