//! What is set aside: files that must not be used any more, and that nobody deletes but a person.
//!
//! Everything moves, or the server could come back with its identity but without its log, and vote twice. So a durable
//! note stands at the top of the directory while things are moved, and the next start goes on where it stopped.

use std::io;

use super::small_file;
use restante_proto::client::SetAside;
use restante_runtime::{Disk, OpenMode};

const DIRECTORY: &str = "quarantine";
const MARK: &str = "setting-aside";
const REASON: &str = "reason.txt";
/// What stays where it is.
const STAYS: [&str; 3] = ["lock", DIRECTORY, MARK];
/// What a file system puts at the top of a disk by itself.
pub const IGNORED: [&str; 1] = ["lost+found"];

/// What may be set aside of a directory that never belonged to a cluster: it is made before anything else.
const BEFORE_ANY_CLUSTER: [&str; 2] = ["manifest", REASON];

/// Where that is what was set aside here last and may have belonged to a cluster, if there is anything.
///
/// # Errors
/// The disk's.
pub fn latest(disk: &dyn Disk) -> io::Result<Option<String>> {
    let mut latest = None;
    for directory in disk.list(DIRECTORY)? {
        let path = format!("{DIRECTORY}/{directory}");
        let there = match disk.list(&path) {
            // A person has put a file there. It may be all that is left of a directory.
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => Vec::new(),
            there => there?,
        };
        // With nothing in it, it has lost what it held.
        if there.is_empty() || there.iter().any(|name| !BEFORE_ANY_CLUSTER.contains(&name.as_str())) {
            latest = latest.max(Some((number(&directory), path)));
        }
    }
    Ok(latest.map(|(_, path)| path))
}

/// Whether that is the path of a directory as [`set_aside`] names them.
fn is_one_of_ours(path: &str) -> bool {
    let name = path.strip_prefix(DIRECTORY).and_then(|rest| rest.strip_prefix('/'));
    name.is_some_and(|name| name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-') && number(name).is_some())
}

/// They are numbered in the order in which they were made.
fn number(directory: &str) -> Option<u64> {
    directory.split('-').next().and_then(|number| number.parse().ok())
}

/// What was set aside here, the latest last.
///
/// # Errors
/// The disk's.
pub fn list(disk: &dyn Disk) -> io::Result<Vec<SetAside>> {
    let mut all = Vec::new();
    for directory in disk.list(DIRECTORY)? {
        let unix_ms = directory.split('-').nth(1).and_then(|part| part.parse().ok());
        let reason = first_line(disk, &format!("{DIRECTORY}/{directory}/{REASON}")).unwrap_or_default();
        all.push((number(&directory), SetAside { directory, unix_ms, reason }));
    }
    all.sort_by_key(|(number, _)| *number);
    Ok(all.into_iter().map(|(_, set_aside)| set_aside).collect())
}

fn first_line(disk: &dyn Disk, path: &str) -> io::Result<String> {
    let file = disk.open(path, OpenMode::Existing)?;
    let mut text = vec![0; file.len()?.min(4096) as usize];
    file.read_at(0, &mut text)?;
    Ok(String::from_utf8_lossy(&text).lines().next().unwrap_or_default().to_owned())
}

/// Moves everything to a new directory in quarantine, with `reason` in it as `reason.txt`.
///
/// # Errors
/// The disk's; then [`finish`] is to be called before anything else.
pub fn set_aside(disk: &dyn Disk, unix_ms: u64, reason: &str) -> io::Result<()> {
    finish(disk)?;
    disk.create_directory(DIRECTORY)?;
    disk.sync_directory("")?;
    let last = disk.list(DIRECTORY)?.iter().filter_map(|name| number(name)).max().unwrap_or(0);
    // The note comes first. If the process died between the two, an empty directory would look as if it had lost what
    // it held.
    let mark = format!("{DIRECTORY}/{}-{unix_ms}\n{reason}\n", last + 1);
    small_file::write_plain(disk, "", MARK, mark.as_bytes())?;
    finish(disk)
}

/// Whether a setting aside was interrupted: some things are there, and others still where they were.
///
/// # Errors
/// The disk's.
pub fn is_unfinished(disk: &dyn Disk) -> io::Result<bool> {
    Ok(disk.list("")?.iter().any(|name| name == MARK))
}

/// Goes on with a setting aside that was interrupted, if one was.
///
/// # Errors
/// The disk's.
pub fn finish(disk: &dyn Disk) -> io::Result<()> {
    let top = disk.list("")?;
    if top.iter().any(|name| *name == small_file::temporary(MARK)) {
        disk.remove(&small_file::temporary(MARK))?;
        disk.sync_directory("")?;
    }
    if !top.iter().any(|name| name == MARK) {
        return Ok(());
    }
    let mark = disk.open(MARK, OpenMode::Existing)?;
    let mut bytes = vec![0; mark.len()?.min(4096) as usize];
    mark.read_at(0, &mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let text: &str = &text;
    let (to, reason) = text.split_once('\n').unwrap_or((text, ""));
    let to = if is_one_of_ours(to) { to.to_owned() } else { format!("{DIRECTORY}/0-unreadable") };
    disk.create_directory(&to)?;
    disk.sync_directory(DIRECTORY)?;
    if !disk.list(&to)?.iter().any(|name| name == REASON) {
        small_file::write_plain(disk, &to, &format!("{to}/{REASON}"), reason.as_bytes())?;
    }
    let there = disk.list(&to)?;
    for name in disk.list("")? {
        if STAYS.contains(&name.as_str()) || IGNORED.contains(&name.as_str()) {
            continue;
        }
        // A name that is there already was moved before: what bears it now is another thing.
        let free = (0..).map(|i| if i == 0 { name.clone() } else { format!("{name}.{i}") });
        let Some(free) = free.into_iter().find(|candidate| !there.contains(candidate)) else { continue };
        disk.rename(&name, &format!("{to}/{free}"))?;
    }
    // First where things are now, then where they were: a crash between may show them twice, and never not at all.
    disk.sync_directory(&to)?;
    disk.sync_directory("")?;
    disk.remove(MARK)?;
    disk.sync_directory("")
}
