//! Creates, opens and removes the message segments and sorted files of a checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::error::StorageError;
use super::inventory::Inventory;
use super::record::{FileId, RecordWriter};
use super::{CheckpointSettings, DIRECTORY, SUPERSEDED};
use restante_runtime as runtime;
use restante_runtime::{Disk, File, OpenMode, Probe};

/// The message segments and sorted files of a checkpoint directory.
#[derive(Debug)]
pub struct Files {
    disk: Arc<dyn Disk>,
    pub settings: CheckpointSettings,
    /// The open files, most recently used last.
    handles: Mutex<Vec<(FileId, Arc<dyn File>)>>,
    /// Locked while files are created, renamed or removed. Reads never lock it.
    names: Mutex<Names>,
    /// Set while `names` is locked. The directory may have a new owner.
    released: AtomicBool,
    damage: Mutex<Option<String>>,
}

#[derive(Debug, Default)]
struct Names {
    next: u64,
    /// The inventories that readers may be using.
    in_use: Vec<Weak<Inventory>>,
    /// The inventories of snapshot readers, which unlike other readers can last for hours.
    exported: Vec<Weak<Inventory>>,
    /// The length of each file that no durable checkpoint refers to, and that is yet to be removed.
    retired: BTreeMap<FileId, u64>,
    incoming: Option<Incoming>,
}

/// The files of the snapshot that is being received.
#[derive(Debug)]
struct Incoming {
    snapshot: u64,
    files: BTreeSet<FileId>,
    segment_bytes: u64,
    sorted_bytes: u64,
}

impl Names {
    fn incoming(&mut self, snapshot: u64) -> Result<&mut Incoming, StorageError> {
        let incoming = self.incoming.as_mut().filter(|incoming| incoming.snapshot == snapshot);
        incoming.ok_or(StorageError::BadChunk(SUPERSEDED))
    }
}

impl Files {
    /// Checks that the files of `inventory` are complete, without reading them. Then removes what else was left by a
    /// crash: the uncommitted tails of segments, and the other files among `found`.
    pub fn open(
        disk: Arc<dyn Disk>,
        mut settings: CheckpointSettings,
        inventory: &Inventory,
        found: &[FileId],
    ) -> Result<Self, StorageError> {
        let next = found.iter().map(|id| id.number() + 1);
        let listed = inventory.files();
        let retired = found.iter().filter(|id| !listed.contains_key(id)).map(|id| (*id, 0)).collect();
        // A pointer has 32 bits for the offset.
        settings.segment_bytes = settings.segment_bytes.clamp(1, u32::MAX.into());
        settings.sorted_file_bytes = settings.sorted_file_bytes.clamp(1, (u32::MAX / 4).into());
        let files = Self {
            disk,
            settings,
            handles: Mutex::default(),
            names: Mutex::new(Names {
                next: next.fold(inventory.next_file.max(1), u64::max),
                retired,
                ..Names::default()
            }),
            released: AtomicBool::new(false),
            damage: Mutex::default(),
        };
        let mut tails = Vec::new();
        for (id, committed) in listed {
            let bytes = files.open_file(id)?.len()?;
            if bytes < committed {
                return Err(id.damaged(&format!("has {bytes} bytes instead of {committed}")));
            }
            if bytes > committed {
                tails.push((id, committed));
            }
        }
        for (id, bytes) in tails {
            files.truncate(id, bytes)?;
        }
        files.remove_retired()?;
        Ok(files)
    }

    /// Dead bytes up to this many in a segment are not worth any work.
    pub fn slack_bytes(&self) -> u64 {
        self.settings.segment_bytes / 64
    }

    /// Returns the first damage that was passed to [`Self::track`].
    pub fn damage(&self) -> Option<String> {
        self.damage.lock().clone()
    }

    /// Remembers `error` if it is damage, and returns it.
    pub fn track(&self, error: StorageError) -> StorageError {
        if let StorageError::Damaged { .. } = error {
            self.damage.lock().get_or_insert_with(|| error.to_string());
        }
        error
    }

    /// Stops opening, creating and removing files.
    pub fn release(&self) {
        let _names = self.names.lock();
        self.released.store(true, Ordering::SeqCst);
    }

    pub fn is_released(&self) -> bool {
        self.released.load(Ordering::SeqCst)
    }

    /// Opens a file that must exist.
    pub fn open_file(&self, id: FileId) -> Result<Arc<dyn File>, StorageError> {
        let opened = self.disk.open(&id.path(), OpenMode::Existing);
        match opened {
            _ if self.is_released() => Err(StorageError::Detached),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(id.damaged("is missing")),
            opened => Ok(opened?),
        }
    }

    /// Like [`Self::open_file`], but keeps the recently used files open.
    pub fn handle(&self, id: FileId) -> Result<Arc<dyn File>, StorageError> {
        let cached = {
            let mut handles = self.handles.lock();
            handles.iter().rposition(|(open, _)| *open == id).map(|at| {
                let file = handles[at].1.clone();
                handles[at..].rotate_left(1);
                file
            })
        };
        if let Some(file) = cached {
            return Ok(file);
        }
        let file = self.open_file(id)?;
        let mut handles = self.handles.lock();
        if handles.len() >= self.settings.open_files.max(1) {
            handles.remove(0);
        }
        handles.push((id, file.clone()));
        Ok(file)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.disk.sync_directory(DIRECTORY)
    }

    /// Returns a number that is higher than that of any file so far.
    pub fn next_number(&self) -> u64 {
        self.names.lock().next
    }

    /// Removes an uncommitted tail. This only frees space: the tail is never read, and appending overwrites it.
    pub fn truncate(&self, id: FileId, bytes: u64) -> Result<(), StorageError> {
        match self.open_file(id)?.set_len(bytes) {
            Err(error) if crate::is_full(&error) => Ok(()),
            truncated => Ok(truncated?),
        }
    }

    /// Keeps the files of `inventory` on disk until the result is dropped.
    pub fn pin(&self, inventory: Inventory) -> Arc<Inventory> {
        let inventory = Arc::new(inventory);
        let mut names = self.names.lock();
        names.in_use.retain(|inventory| inventory.strong_count() > 0);
        names.in_use.push(Arc::downgrade(&inventory));
        inventory
    }

    /// Lists the segments of `inventory` in [`Self::exported`] until the result is dropped.
    pub fn export(&self, inventory: &Inventory) -> Arc<Inventory> {
        let inventory = Arc::new(inventory.clone());
        let mut names = self.names.lock();
        names.exported.retain(|inventory| inventory.strong_count() > 0);
        names.exported.push(Arc::downgrade(&inventory));
        inventory
    }

    /// Returns the numbers of the files that snapshot readers keep on disk.
    pub fn exported(&self) -> BTreeSet<u64> {
        let inventories: Vec<_> = self.names.lock().exported.iter().filter_map(Weak::upgrade).collect();
        inventories.iter().flat_map(|inventory| inventory.files().into_keys()).map(FileId::number).collect()
    }

    /// Marks files, given with their lengths, for removal. No durable checkpoint may refer to them.
    pub fn retire(&self, files: impl IntoIterator<Item = (FileId, u64)>) {
        self.names.lock().retired.extend(files);
    }

    /// Removes the retired files that no reader has pinned.
    pub fn remove_retired(&self) -> Result<(), StorageError> {
        let mut names = self.names.lock();
        if names.retired.is_empty() || self.is_released() {
            return Ok(());
        }
        let in_use: Vec<_> = names.in_use.iter().filter_map(Weak::upgrade).map(|it| it.files()).collect();
        let is_unused = |id: &FileId| !in_use.iter().any(|files| files.contains_key(id));
        let unused: Vec<FileId> = names.retired.keys().copied().filter(is_unused).collect();
        if unused.is_empty() {
            return Ok(());
        }
        let removed = unused.into_iter().try_for_each(|id| {
            // The space is free only once the file is closed, too.
            self.handles.lock().retain(|(open, _)| *open != id);
            remove_if_present(&*self.disk, &id.path())?;
            if let FileId::Segment(_) = id {
                runtime::probe(Probe::MessageSegmentRemoved);
            }
            names.retired.remove(&id);
            Ok(())
        });
        match removed.and_then(|()| self.sync_directory()) {
            // Some file systems need space to remove a file. The next call tries again.
            Err(error) if crate::is_full(&error) => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// Returns the files that are retired or belong to an incoming snapshot.
    pub fn unreferenced(&self) -> Unreferenced {
        let names = self.names.lock();
        let (segment_bytes, sorted_bytes) =
            names.incoming.as_ref().map_or((0, 0), |it| (it.segment_bytes, it.sorted_bytes));
        let mut total = Unreferenced { segment_bytes, sorted_bytes, ..Unreferenced::default() };
        let incoming = names.incoming.iter().flat_map(|incoming| &incoming.files).map(|id| (id, &0));
        for (id, length) in names.retired.iter().chain(incoming) {
            let (count, bytes) = match id {
                FileId::Segment(_) => (&mut total.segments, &mut total.segment_bytes),
                FileId::Sorted(_) => (&mut total.sorted_files, &mut total.sorted_bytes),
            };
            *count += 1;
            *bytes += length;
        }
        total
    }

    /// Abandons the incoming snapshot, if any, and makes `next` the incoming one. `remove_catalog` must remove the
    /// abandoned catalog file. Does nothing after [`Self::release`].
    pub fn replace_incoming(
        &self,
        next: Option<u64>,
        remove_catalog: impl FnOnce() -> io::Result<()>,
    ) -> Result<(), StorageError> {
        {
            let mut names = self.names.lock();
            if self.is_released() {
                return next.map_or(Ok(()), |_| Err(StorageError::BadChunk(SUPERSEDED)));
            }
            let next =
                next.map(|snapshot| Incoming { snapshot, files: BTreeSet::new(), segment_bytes: 0, sorted_bytes: 0 });
            if let Some(abandoned) = std::mem::replace(&mut names.incoming, next) {
                names.retired.extend(abandoned.files.into_iter().map(|id| (id, 0)));
            }
            remove_catalog()?;
        }
        self.remove_retired()
    }

    /// Records the total lengths of the files of the incoming snapshot.
    pub fn set_incoming_bytes(&self, snapshot: u64, segment_bytes: u64, sorted_bytes: u64) -> Result<(), StorageError> {
        let mut names = self.names.lock();
        let incoming = names.incoming(snapshot)?;
        incoming.segment_bytes = segment_bytes;
        incoming.sorted_bytes = sorted_bytes;
        Ok(())
    }

    /// Renames the catalog file at `from` to `to`. With `snapshot`, the file belongs to that incoming snapshot, whose
    /// files become the checkpoint's unless the disk is full.
    pub fn install(
        &self,
        from: &str,
        to: &str,
        snapshot: Option<u64>,
        inventory: &Inventory,
    ) -> Result<(), StorageError> {
        let mut names = self.names.lock();
        if self.is_released() {
            return Err(StorageError::BadChunk(SUPERSEDED));
        }
        if let Some(snapshot) = snapshot {
            names.incoming(snapshot)?;
        }
        let renamed = self.disk.rename(from, to);
        // A rename that fails on a full disk changes nothing. After any other error the files may be needed.
        if !renamed.as_ref().is_err_and(crate::is_full)
            && let Some(installed) = names.incoming.take_if(|_| snapshot.is_some())
        {
            let listed = inventory.files();
            names.retired.extend(installed.files.into_iter().filter(|id| !listed.contains_key(id)).map(|id| (id, 0)));
        }
        Ok(renamed?)
    }
}

pub fn remove_if_present(disk: &dyn Disk, path: &str) -> io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// The numbers and total lengths of the files that the current commit does not refer to.
#[derive(Debug, Clone, Copy, Default)]
pub struct Unreferenced {
    pub segments: u64,
    pub segment_bytes: u64,
    pub sorted_files: u64,
    pub sorted_bytes: u64,
}

/// The files that one commit or one incoming snapshot creates.
#[derive(Debug)]
pub struct NewFiles {
    pub files: Arc<Files>,
    /// The number of the incoming snapshot that they belong to.
    snapshot: Option<u64>,
    created: Vec<FileId>,
}

impl NewFiles {
    pub fn new(files: Arc<Files>, snapshot: Option<u64>) -> Self {
        Self { files, snapshot, created: Vec::new() }
    }

    pub fn settings(&self) -> &CheckpointSettings {
        &self.files.settings
    }

    /// Creates a file of one `kind`. Its name is durable after [`Self::sync_names`].
    pub fn create(&mut self, kind: fn(u64) -> FileId) -> Result<RecordWriter, StorageError> {
        let mut names = self.files.names.lock();
        if self.files.is_released() {
            return Err(self.snapshot.map_or(StorageError::Detached, |_| StorageError::BadChunk(SUPERSEDED)));
        }
        let id = kind(names.next);
        if let Some(snapshot) = self.snapshot {
            names.incoming(snapshot)?.files.insert(id);
        }
        names.next += 1;
        let file = self.files.disk.open(&id.path(), OpenMode::CreateNew)?;
        self.created.push(id);
        Ok(RecordWriter::new(id.number(), file, 0, self.settings()))
    }

    pub fn sync_names(&self) -> io::Result<()> {
        if self.created.is_empty() { Ok(()) } else { self.files.sync_directory() }
    }

    /// Retires those that are not part of `durable`.
    pub fn retire_unused(&self, durable: &Inventory) {
        if !self.created.is_empty() {
            let listed = durable.files();
            self.files.retire(self.created.iter().filter(|id| !listed.contains_key(id)).map(|id| (*id, 0)));
        }
    }
}
