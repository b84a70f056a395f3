//! Directories, which may be on a network file system.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use object_store::local::LocalFileSystem;
use restante_runtime::Misconfigured;

use crate::Client;

/// No upload takes this long, so a staged file of this age was left by a process that was killed.
pub(crate) const STAGED_AGE_MAX: Duration = Duration::from_secs(3600);

/// Creates a directory for its owner alone, unless it exists. Blocks.
pub(crate) fn create(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(|error| failed(path, &error))
}

/// Hides the kind `NotFound`, which would stand for a missing object.
fn failed(path: &Path, error: &io::Error) -> io::Error {
    let text = format!("cannot open {}: {error}", path.display());
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => io::Error::other(Misconfigured::Location(text)),
        io::ErrorKind::PermissionDenied => io::Error::new(error.kind(), text),
        _ => io::Error::other(text),
    }
}

/// Opens a directory that exists. Blocks.
pub(crate) fn client(path: &Path) -> io::Result<Client> {
    fs::read_dir(path).map_err(|error| failed(path, &error))?;
    let files = LocalFileSystem::new_with_prefix(path).map_err(io::Error::other)?;
    Ok(Arc::new(files.with_fsync(true).with_automatic_cleanup(true)))
}

/// Removes the old staged files below `path`. object_store writes an object as `NAME#NUMBER` and then links it. Blocks.
pub(crate) fn remove_staged(path: &Path) -> io::Result<()> {
    let remove = |entry: io::Result<fs::DirEntry>| {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            return remove_staged(&entry.path());
        }
        let name = entry.file_name();
        let is_staged = name.to_string_lossy().rsplit_once('#').is_some_and(|(_, end)| end.parse::<u64>().is_ok());
        let is_old = || entry.metadata().and_then(|it| it.modified()).map(|at| at.elapsed().unwrap_or_default());
        if is_staged && is_old()? > STAGED_AGE_MAX { fs::remove_file(entry.path()) } else { Ok(()) }
    };
    match fs::read_dir(path).and_then(|mut entries| entries.try_for_each(remove)) {
        // Files and directories come and go meanwhile.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
