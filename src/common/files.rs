//! File system helpers for user-supplied files and directories.
#![expect(
    clippy::disallowed_methods,
    reason = "these are the user's files, not a server's disk, and the simulator never accesses them"
)]

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use restante_proto::Name;
use restante_runtime::{Disk, File, RealDisk};
use restante_storage::{PREPARED_FILE, Preparation};

use crate::common::failure::{Exit, Failure};

pub fn open(path: &Path) -> Result<fs::File, Failure> {
    fs::File::open(path).map_err(|error| io_failure("read", path, &error))
}

pub fn read_text(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| {
        let failure = io_failure("read", path, &error);
        Failure { exit: Exit::Usage, ..failure }
    })
}

pub fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    fs::read(path).map_err(|error| Failure { exit: Exit::Usage, ..io_failure("read", path, &error) })
}

/// Who may read a file.
#[derive(Debug, Clone, Copy)]
pub enum Access {
    Owner = 0o600,
    Everyone = 0o644,
}

/// Creates or replaces a file, and creates its directory. A reader sees either the old or the new contents.
pub fn replace(path: &Path, text: &str, access: Access) -> Result<(), Failure> {
    replace_with(path, text, |file| file.set_permissions(fs::Permissions::from_mode(access as u32)))
}

/// Like [`replace`], for a file that only the owner of the file `peer` may access. Only root can do that for another user.
pub fn replace_for_owner_of(path: &Path, text: &str, peer: &Path) -> Result<(), Failure> {
    replace_with(path, text, |file| match peer.metadata()?.uid() {
        owner if owner == file.metadata()?.uid() => Ok(()),
        owner => std::os::unix::fs::fchown(file, Some(owner), None),
    })
}

/// Calls `prepare` on the new file, which has the mode 0600, before it gets its name.
fn replace_with(path: &Path, text: &str, prepare: impl Fn(&fs::File) -> io::Result<()>) -> Result<(), Failure> {
    let directory = parent_of(path);
    let write = || {
        fs::create_dir_all(directory)?;
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(text.as_bytes())?;
        prepare(file.as_file())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        fs::File::open(directory)?.sync_all()
    };
    write().map_err(|error| io_failure("write", path, &error))
}

/// Fails if `path` leads to a file whose name differs in case, as it can on macOS. Users and servers with such names are
/// distinct, and one must not get the other's key.
pub fn check_case(path: &Path) -> Result<(), Failure> {
    let (Some(name), Ok(found)) = (path.file_name(), path.metadata()) else { return Ok(()) };
    let is_alias = |entry: &fs::DirEntry| {
        let other = entry.file_name();
        other != name && other.eq_ignore_ascii_case(name) && entry.metadata().is_ok_and(|it| it.ino() == found.ino())
    };
    let Some(other) = fs::read_dir(parent_of(path)).into_iter().flatten().flatten().find(is_alias) else {
        return Ok(());
    };
    let text = format!("cannot write {}: it is the same as {}", path.display(), other.path().display());
    Err(Failure::new(Exit::Usage, text)
        .hint("Choose names that differ in more than case, or a case-sensitive file system."))
}

/// Opens a file for appending. If it is new, only its owner can read it.
pub fn open_private_log(path: &Path) -> Result<fs::File, Failure> {
    let opened = fs::OpenOptions::new().create(true).append(true).mode(Access::Owner as u32).open(path);
    opened.map_err(|error| io_failure("write", path, &error))
}

/// Creates a directory that only its owner can enter. An existing one is kept as it is, but must be empty.
pub fn create_private(path: &Path) -> Result<(), Failure> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| io_failure("create", path, &error))?;
    create_empty(path)
}

/// Takes all access to a data directory and its contents away from other users, and warns if they keep some.
pub fn make_private(directory: &Path) {
    if !restrict(directory) {
        tracing::warn!(
            "other users may be able to read files in {}, whose modes this user cannot change; run `chmod -R go=` on it",
            directory.display()
        );
    }
}

/// Returns whether the files at or below `path` are now closed to other users.
///
/// The root of a volume often belongs to another user, and a sticky directory such as /tmp is meant to be shared. Both
/// keep their modes, and their contents are protected one by one.
fn restrict(path: &Path) -> bool {
    const STICKY: u32 = 0o1000;
    let Ok(metadata) = path.metadata() else { return true };
    let mode = metadata.mode();
    let is_own = metadata.uid() == rustix::process::geteuid().as_raw();
    let is_closed = mode & 0o077 == 0
        || (is_own
            && mode & STICKY == 0
            && fs::set_permissions(path, fs::Permissions::from_mode(mode & 0o7700)).is_ok());
    let mut are_contents_closed = metadata.is_dir();
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        if entry.file_name() != "lost+found" && entry.file_type().is_ok_and(|kind| !kind.is_symlink()) {
            are_contents_closed &= restrict(&entry.path());
        }
    }
    is_closed || are_contents_closed
}

/// Creates a directory for data that only its owner can enter. An existing one keeps its mode unless it is empty,
/// because it may have other uses.
pub fn create_for_data(path: &Path) -> Result<(), Failure> {
    create(path)?;
    if is_unused(path) {
        make_private(path);
    }
    Ok(())
}

/// Marks the data directory at `path` as prepared, and creates it if needed.
///
/// The server may run as another user than this command, so the mark is open to the directory's owner and group.
pub fn prepare_data(path: &Path, preparation: &Preparation) -> Result<(), Failure> {
    create_for_data(path)?;
    replace_with(&path.join(PREPARED_FILE), &preparation.to_string(), |file| {
        let directory = path.metadata()?;
        // Only root can give a file away. Any other user who can write to the directory is the server's, or shares its group.
        let _ = std::os::unix::fs::fchown(file, Some(directory.uid()), Some(directory.gid()));
        file.set_permissions(fs::Permissions::from_mode(0o660))
    })
}

/// The file that prepares the data directory `data` for one start. It lies beside the directory, so that no mount hides it.
fn first_start_file(data: &Path) -> PathBuf {
    let mut name = data.file_name().unwrap_or_default().to_owned();
    name.push("-prepared");
    data.with_file_name(name)
}

/// Leaves `preparation` for the first start of the server whose config file names the directory `data`.
pub fn prepare_first_start(data: &Path, preparation: &Preparation) -> Result<(), Failure> {
    replace(&first_start_file(data), &preparation.to_string(), Access::Everyone)
}

/// Removes and returns what [`prepare_first_start`] has left for `server`. A file that cannot be removed does not count,
/// because it would allow every later start.
pub fn take_first_start(data: &Path, server: &Name) -> Option<Preparation> {
    let path = first_start_file(data);
    let preparation = Preparation::parse(&fs::read_to_string(&path).ok()?).filter(|it| it.server == *server)?;
    fs::remove_file(&path).and_then(|()| fs::File::open(parent_of(&path))?.sync_all()).ok()?;
    Some(preparation)
}

/// The directory at which the file system of `path` is mounted. A bind mount within one file system is not noticed.
pub fn mount_point_of(path: &Path) -> Option<PathBuf> {
    let path = path.canonicalize().ok()?;
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    path.ancestors().take_while(|ancestor| device(ancestor) == device(&path)).last().map(Path::to_owned)
}

/// Whether users other than a file's owner have any access to it.
pub fn is_shared(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o077 != 0)
}

pub fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Locks the directory of `path` until the result is dropped. A missing directory is created for its owner only.
pub fn lock_directory_of(path: &Path) -> Result<fs::File, Failure> {
    let directory = parent_of(path);
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
    created.map_err(|error| io_failure("create", directory, &error))?;
    let opened = open(directory)?;
    opened.lock().map_err(|error| io_failure("lock", directory, &error))?;
    Ok(opened)
}

/// Returns the last `lines` lines of a file, or none if it cannot be read.
pub fn tail(path: &Path, lines: usize) -> Vec<String> {
    let text = fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].iter().map(|line| (*line).to_owned()).collect()
}

/// Creates a directory and its parents. Fails if it exists and is not empty.
fn create_empty(path: &Path) -> Result<(), Failure> {
    match fs::read_dir(path) {
        Ok(mut entries) => match entries.next() {
            None => Ok(()),
            Some(_) => Err(Failure::new(Exit::DirectoryInUse, format!("{} is not empty", path.display())).hint(
                "It may contain data from an earlier run. Remove it, or choose another directory with \
                     --data.",
            )),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            fs::create_dir_all(path).map_err(|error| io_failure("create", path, &error))
        }
        Err(error) => Err(io_failure("read", path, &error)),
    }
}

/// Creates a directory and its parents if they do not exist.
pub fn create(path: &Path) -> Result<(), Failure> {
    fs::create_dir_all(path).map_err(|error| io_failure("create", path, &error))
}

/// Deletes a file, or a directory with its contents.
pub fn remove(path: &Path) -> Result<(), Failure> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.map_err(|error| io_failure("delete", path, &error))
}

/// If root has filled `directory`, gives it with its contents to the user who owns it, or else to the owner of `parent`.
pub fn give_to_owner(directory: &Path, parent: &Path) -> Result<(), Failure> {
    fn give(directory: &Path, owner: &fs::Metadata) -> io::Result<()> {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            match entry.file_type()?.is_dir() {
                _ if entry.file_name() == "lost+found" => {}
                true => give(&entry.path(), owner)?,
                false => lchown(entry.path(), Some(owner.uid()), Some(owner.gid()))?,
            }
        }
        // The directory goes last, so that its new owner cannot replace the contents meanwhile.
        lchown(directory, Some(owner.uid()), Some(owner.gid()))
    }
    let owner = [directory, parent].into_iter().filter_map(|path| path.metadata().ok()).find(|it| it.uid() != 0);
    let Some(owner) = owner.filter(|_| rustix::process::geteuid().is_root()) else { return Ok(()) };
    give(directory, &owner).map_err(|error| io_failure("change the owner of", directory, &error))
}

/// Prepares a data directory for local servers: `explicit`, which must be empty, or else a temporary directory that is
/// removed when the returned guard is dropped.
pub fn data_directory(explicit: Option<&Path>, prefix: &str) -> Result<(PathBuf, Option<tempfile::TempDir>), Failure> {
    if let Some(path) = explicit {
        create_empty(path)?;
        make_private(path);
        return Ok((path.to_owned(), None));
    }
    let created = temporary_directory(&std::env::temp_dir(), prefix)?;
    Ok((created.path().to_owned(), Some(created)))
}

/// Creates a directory in `parent` that only its owner can enter, and that is removed when the result is dropped.
pub fn temporary_directory(parent: &Path, prefix: &str) -> Result<tempfile::TempDir, Failure> {
    let created =
        tempfile::Builder::new().prefix(prefix).permissions(fs::Permissions::from_mode(0o700)).tempdir_in(parent);
    created.map_err(|error| io_failure("create a directory in", parent, &error))
}

/// Returns the path of this executable, for spawning servers.
pub fn current_executable() -> Result<PathBuf, Failure> {
    let path = std::env::current_exe()
        .map_err(|error| Failure::new(Exit::Failed, format!("cannot locate the restante executable: {error}")))?;
    // Linux appends " (deleted)" when the executable was replaced. The file now at that path is the upgrade.
    let replaced = path.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(PathBuf::from);
    Ok(replaced.filter(|path| path.exists()).unwrap_or(path))
}

/// A read-only implementation of the runtime's `File` trait.
#[derive(Debug)]
pub struct ReadOnly(fs::File);

impl File for ReadOnly {
    fn len(&self) -> io::Result<u64> {
        self.0.metadata().map(|metadata| metadata.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_at(&self, _offset: u64, _bytes: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn set_len(&self, _bytes: u64) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Opens a file for random-access reads.
pub fn open_to_read(path: &Path) -> Result<ReadOnly, Failure> {
    open(path).map(ReadOnly)
}

/// Splits `path` into its directory, as a `Disk`, and its file name. The directory must exist.
pub fn directory_of(path: &Path) -> Result<(Arc<dyn Disk>, String), Failure> {
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else {
        return Err(Failure::new(Exit::Usage, format!("{} is not a file name", path.display())));
    };
    let directory = parent_of(path);
    if !directory.is_dir() {
        return Err(Failure::new(Exit::Usage, format!("{} is not a directory; create it first", directory.display())));
    }
    let disk = RealDisk::new(directory).map_err(|error| io_failure("write to", directory, &error))?;
    Ok((Arc::new(disk), name.to_owned()))
}

/// Whether a directory is empty, ignoring `lock` and `lost+found`.
fn is_unused(path: &Path) -> bool {
    let is_ignored = |entry: fs::DirEntry| ["lock", "lost+found"].iter().any(|name| entry.file_name() == *name);
    fs::read_dir(path).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_ignored)))
}

pub fn io_failure(verb: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::new(Exit::Failed, format!("cannot {verb} {}: {error}", path.display()))
}
