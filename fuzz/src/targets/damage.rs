//! Damages one of a checkpoint's files while its process is down.

use arbitrary::Arbitrary;
use restante_storage::testing::FaultDisk;

/// A change to one file. `file` and `at` wrap around.
#[derive(Debug, Arbitrary)]
pub struct Damage {
    file: u8,
    at: u16,
    edit: Edit,
}

#[derive(Debug, Arbitrary)]
enum Edit {
    Flip(u8),
    Truncate,
    Zero(u8),
    Append(u8),
    Remove,
    /// Replaces the contents with those of another file.
    Copy(u8),
}

impl Damage {
    /// Kills the process that uses `disk`, and returns a copy in which a file with a wanted path is damaged.
    pub fn apply(self, disk: &FaultDisk, is_wanted: fn(&str) -> bool) -> FaultDisk {
        let mut files = disk.kill().files();
        let paths: Vec<String> = files.keys().filter(|path| is_wanted(path)).cloned().collect();
        let nth = |n: u8| paths.get(usize::from(n) % paths.len().max(1));
        if let Some((path, mut bytes)) = nth(self.file).and_then(|path| files.remove_entry(path)) {
            let at = usize::from(self.at) % bytes.len().max(1);
            match self.edit {
                Edit::Flip(bits) => bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= bits),
                Edit::Truncate => bytes.truncate(at),
                Edit::Zero(count) => bytes.iter_mut().skip(at).take(count.into()).for_each(|byte| *byte = 0),
                Edit::Append(count) => bytes.resize(bytes.len() + usize::from(count), count),
                Edit::Remove => return FaultDisk::with(&files),
                Edit::Copy(other) => bytes = nth(other).and_then(|other| files.get(other)).cloned().unwrap_or(bytes),
            }
            files.insert(path, bytes);
        }
        FaultDisk::with(&files)
    }
}
