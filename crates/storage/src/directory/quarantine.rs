//! Quarantine: moves unusable data out of the way. Only an operator deletes it.
//!
//! All files must move together, or a server could restart with its identity but without its WAL and vote twice. A
//! durable marker file exists during the move, and the next startup resumes from it.

use std::io;

use super::{PREPARED_FILE, addresses, secured};
use crate::small_file;
use restante_proto::wire::client::QuarantineInfo;
use restante_runtime::{Disk, OpenMode};

pub(super) const DIRECTORY: &str = "quarantine";
const MARKER_FILE: &str = "setting-aside";
const REASON_FILE: &str = "reason.txt";
/// Entries that are never moved.
const NOT_MOVED: [&str; 8] = [
    "lock",
    PREPARED_FILE,
    DIRECTORY,
    MARKER_FILE,
    addresses::FILE,
    addresses::TEMPORARY_FILE,
    secured::FILE,
    secured::TEMPORARY_FILE,
];
/// Entries that a file system creates at the root of a volume.
pub const IGNORED: [&str; 1] = ["lost+found"];

/// The only files in a quarantine taken before the server joined any cluster.
const PRE_CLUSTER_FILES: [&str; 3] = ["manifest", REASON_FILE, secured::FILE];

/// Returns the path of the latest quarantined data that may have belonged to a cluster.
///
/// # Errors
/// Fails on an I/O error.
pub fn latest(disk: &dyn Disk) -> io::Result<Option<String>> {
    let mut latest = None;
    for directory in disk.list(DIRECTORY)? {
        let path = format!("{DIRECTORY}/{directory}");
        let names = match disk.list(&path) {
            // A stray file may be all that is left of a quarantined directory, so treat it as an empty one.
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => Vec::new(),
            names => names?,
        };
        // An empty directory has lost its contents, which may have been cluster data.
        if names.is_empty() || names.iter().any(|name| !PRE_CLUSTER_FILES.contains(&name.as_str())) {
            latest = latest.max(Some((number(&directory), path)));
        }
    }
    Ok(latest.map(|(_, path)| path))
}

/// Returns whether `path` has the form that [`move_all`] generates.
fn is_quarantine_path(path: &str) -> bool {
    let name = path.strip_prefix(DIRECTORY).and_then(|rest| rest.strip_prefix('/'));
    name.is_some_and(|name| name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-') && number(name).is_some())
}

/// Parses a quarantine directory's number, which gives the order of creation.
fn number(directory: &str) -> Option<u64> {
    directory.split('-').next().and_then(|number| number.parse().ok())
}

/// Lists the quarantined data, oldest first.
///
/// # Errors
/// Fails on an I/O error.
pub fn list(disk: &dyn Disk) -> io::Result<Vec<QuarantineInfo>> {
    let mut all = Vec::new();
    for directory in disk.list(DIRECTORY)? {
        let unix_ms = directory.split('-').nth(1).and_then(|part| part.parse().ok());
        let reason = first_line(disk, &format!("{DIRECTORY}/{directory}/{REASON_FILE}")).unwrap_or_default();
        all.push((number(&directory), QuarantineInfo { directory, unix_ms, reason }));
    }
    all.sort_by_key(|(number, _)| *number);
    Ok(all.into_iter().map(|(_, info)| info).collect())
}

fn first_line(disk: &dyn Disk, path: &str) -> io::Result<String> {
    let file = disk.open(path, OpenMode::Existing)?;
    let mut text = vec![0; file.len()?.min(4096) as usize];
    file.read_at(0, &mut text)?;
    Ok(String::from_utf8_lossy(&text).lines().next().unwrap_or_default().to_owned())
}

/// Moves all data to a new quarantine directory and stores `reason` there as `reason.txt`.
///
/// # Errors
/// After an I/O error, call [`finish`] before any other use of the directory.
pub fn move_all(disk: &dyn Disk, unix_ms: u64, reason: &str) -> io::Result<()> {
    crate::ballast::discard(disk);
    finish(disk)?;
    disk.create_directory(DIRECTORY)?;
    disk.sync_directory("")?;
    let last = disk.list(DIRECTORY)?.iter().filter_map(|name| number(name)).max().unwrap_or(0);
    // Write the marker before creating the destination. Otherwise a crash could leave an empty directory that looks
    // like lost cluster data.
    let marker = format!("{DIRECTORY}/{}-{unix_ms}\n{reason}\n", last + 1);
    small_file::write_plain(disk, "", MARKER_FILE, marker.as_bytes())?;
    finish(disk)
}

/// Returns whether a move to quarantine was interrupted.
///
/// # Errors
/// Fails on an I/O error.
pub fn is_unfinished(disk: &dyn Disk) -> io::Result<bool> {
    Ok(disk.list("")?.iter().any(|name| name == MARKER_FILE))
}

/// Completes an interrupted move to quarantine, if there is one.
///
/// # Errors
/// Fails on an I/O error.
pub fn finish(disk: &dyn Disk) -> io::Result<()> {
    let top = disk.list("")?;
    if top.iter().any(|name| *name == small_file::temporary(MARKER_FILE)) {
        disk.remove(&small_file::temporary(MARKER_FILE))?;
        disk.sync_directory("")?;
    }
    if !top.iter().any(|name| name == MARKER_FILE) {
        return Ok(());
    }
    let marker = disk.open(MARKER_FILE, OpenMode::Existing)?;
    let mut bytes = vec![0; marker.len()?.min(4096) as usize];
    marker.read_at(0, &mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let text: &str = &text;
    let (to, reason) = text.split_once('\n').unwrap_or((text, ""));
    let to = if is_quarantine_path(to) { to.to_owned() } else { format!("{DIRECTORY}/0-unreadable") };
    disk.create_directory(&to)?;
    disk.sync_directory(DIRECTORY)?;
    if !disk.list(&to)?.iter().any(|name| name == REASON_FILE) {
        small_file::write_plain(disk, &to, &format!("{to}/{REASON_FILE}"), reason.as_bytes())?;
    }
    // A backup can be made from the quarantined data.
    secured::copy_to(disk, &to)?;
    let names = disk.list(&to)?;
    for name in disk.list("")? {
        if NOT_MOVED.contains(&name.as_str()) || IGNORED.contains(&name.as_str()) {
            continue;
        }
        // If the name was moved before, this is a different file: add a suffix rather than overwrite.
        let candidates = (0..).map(|i| if i == 0 { name.clone() } else { format!("{name}.{i}") });
        let Some(candidates) = candidates.into_iter().find(|candidate| !names.contains(candidate)) else { continue };
        disk.rename(&name, &format!("{to}/{candidates}"))?;
    }
    // Sync the destination before the source, so that a crash can duplicate a file but never lose it.
    disk.sync_directory(&to)?;
    disk.sync_directory("")?;
    disk.remove(MARKER_FILE)?;
    disk.sync_directory("")
}
