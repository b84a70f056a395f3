//! An open file on a simulated disk.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use rand::RngExt;
use restante_runtime::File;

use super::content::{self, SECTOR_BYTES};
use super::directory::{FileNode, Node};
use super::{Access, SimDisk, digest, injected_error, power_loss_error};
use crate::plan::Files;

#[derive(Debug)]
pub(super) struct SimFile {
    pub(super) disk: SimDisk,
    pub(super) path: String,
    pub(super) node: Arc<FileNode>,
}

impl SimFile {
    fn finish<T>(&self, kind: &str, fields: &[(&str, u64)], result: io::Result<T>) -> io::Result<T> {
        self.disk.trace(kind, &self.path, fields, &result);
        result.map_err(|error| self.disk.with_context(error, kind, &self.path))
    }
}

impl File for SimFile {
    fn len(&self) -> io::Result<u64> {
        let result = self.disk.begin(Access::Read).map(|_| self.node.content.lock().len());
        let len = result.as_ref().map_or(0, |len| *len);
        self.finish("disk.len", &[("bytes", len)], result)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let result = self.disk.begin(Access::Read).and_then(|(mut state, _)| {
            let probability = state.faults.read_error;
            if state.fails(probability) {
                state.failed_reads += 1;
                return Err(injected_error());
            }
            self.node.content.lock().read(offset, buffer)
        });
        let digest = if let Ok(false) = result { digest(buffer) } else { 0 };
        let fields = [("offset", offset), ("bytes", buffer.len() as u64), ("digest", digest)];
        self.finish("disk.read", &fields, result.map(drop))
    }

    fn evict_cache(&self, offset: u64, bytes: u64) {
        if self.disk.begin(Access::Read).is_ok() {
            self.node.change(|content| content.evict_clean(offset, bytes));
        }
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let result = self.disk.begin(Access::Change).and_then(|(mut state, cut)| {
            let probability = state.faults.write_error;
            if self.node.content.lock().growth(offset, bytes.len()) > state.free() {
                state.full = true;
                return Err(ErrorKind::StorageFull.into());
            }
            if cut || state.fails(probability) {
                // Sector writes are atomic, so an interrupted write ends at a sector boundary.
                let end = offset + state.rng.random_range(0..=bytes.len()) as u64;
                let part = (end - end % SECTOR_BYTES).saturating_sub(offset) as usize;
                self.node.change(|content| content.write(offset, &bytes[..part]));
                return Err(if cut { power_loss_error() } else { injected_error() });
            }
            self.node.change(|content| content.write(offset, bytes));
            Ok(())
        });
        let fields = [("offset", offset), ("bytes", bytes.len() as u64), ("digest", digest(bytes))];
        self.finish("disk.write", &fields, result)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let result = self.disk.begin(Access::Change).and_then(|(_state, cut)| {
            if cut {
                return Err(power_loss_error());
            }
            self.node.change(|content| content.set_len(bytes));
            Ok(())
        });
        self.finish("disk.resize", &[("bytes", bytes)], result)
    }

    fn sync(&self) -> io::Result<()> {
        let result = self.disk.begin(Access::Sync).and_then(|(mut state, cut)| {
            if cut {
                return Err(power_loss_error());
            }
            let probability = state.faults.sync_error;
            if state.fails(probability) {
                self.node.change(content::Content::sync_failed);
                return Err(injected_error());
            }
            state.sync(Node::File(self.node.clone()));
            if Files::Checkpoint.include(&self.path) {
                state.add_checkpoint_delay();
            }
            Ok(())
        });
        self.finish("disk.sync", &[], result)
    }
}
