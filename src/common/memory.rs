//! The memory that a server may use, and returning freed memory to the operating system.

use std::path::Path;
use std::time::Duration;

use restante_proto::limits;
use restante_runtime as runtime;

/// Assumed if the size of the machine's memory is unknown.
const UNKNOWN_MEMORY_BYTES: u64 = 2 << 30;
const RELEASE_INTERVAL: Duration = Duration::from_secs(3);

/// Returns the default memory limit: half of the memory of this process's cgroup or machine. The other half is for the
/// catalog and the page cache.
#[expect(clippy::disallowed_methods, reason = "the simulator does not run the command line")]
pub fn default_limit() -> u64 {
    let available = available_bytes(&|path| std::fs::read_to_string(path).ok());
    let available = available.or_else(|| super::system::macos_sysctl("hw.memsize"));
    (available.unwrap_or(UNKNOWN_MEMORY_BYTES) / 2).max(limits::MEMORY_LIMIT_MIN)
}

/// Returns the lowest of the machine's memory and the limits of this process's cgroup and its ancestors. A container
/// may see its own cgroup as the root, which is why the ancestors are searched even if a directory is missing.
fn available_bytes(read: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| {
        let kib = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?.trim().strip_suffix("kB")?;
        kib.trim().parse::<u64>().ok()?.checked_mul(1024)
    });
    let mut found = Vec::from_iter(machine);
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let Some((controllers, group)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(":/")) else {
            continue;
        };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let limits = Path::new(group).ancestors().filter_map(|group| read(&Path::new(root).join(group).join(file)));
        // A cgroup without a limit has the text `max`.
        found.extend(limits.filter_map(|text| text.trim().parse::<u64>().ok()));
    }
    found.into_iter().min()
}

/// Has the allocator return its free pages to the operating system, until the task is dropped.
pub async fn release_periodically() {
    loop {
        runtime::sleep(RELEASE_INTERVAL).await;
        runtime::blocking(allocator::release).await;
    }
}

pub use allocator::limit_arenas;

/// glibc keeps freed memory unless it is at the top of a heap, and keeps a heap for every thread.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "the standard library has no interface to the allocator's settings")]
mod allocator {
    use std::ffi::c_int;

    const M_ARENA_MAX: c_int = -8;

    // SAFETY: these are glibc's signatures, and both functions take no pointers and lock what they change.
    unsafe extern "C" {
        safe fn malloc_trim(pad: usize) -> c_int;
        safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
    }

    pub fn release() {
        malloc_trim(0);
    }

    /// Makes all threads share `count` heaps. Each disk I/O thread would otherwise keep the buffers that it has freed,
    /// because [`release`] shortens only the first heap. Call it before starting threads.
    pub fn limit_arenas(count: usize) {
        mallopt(M_ARENA_MAX, c_int::try_from(count).unwrap_or(c_int::MAX));
    }
}

/// Other allocators return memory by themselves.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
mod allocator {
    pub fn release() {}

    pub fn limit_arenas(_count: usize) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    fn available(files: &[(&str, &str)]) -> Option<u64> {
        available_bytes(&|path| files.iter().find(|file| Path::new(file.0) == path).map(|file| file.1.to_owned()))
    }

    #[test]
    fn lowest_limit_of_machine_and_cgroups_applies() {
        let machine = ("/proc/meminfo", "MemTotal:       1000 kB\nMemFree: 1 kB\n");
        assert_eq!((available(&[]), available(&[machine])), (None, Some(1_024_000)));
        let v2 = ("/proc/self/cgroup", "0::/a/b\n");
        let unlimited = ("/sys/fs/cgroup/a/b/memory.max", "max\n");
        assert_eq!(available(&[machine, v2, unlimited]), Some(1_024_000));
        assert_eq!(available(&[machine, v2, unlimited, ("/sys/fs/cgroup/a/memory.max", "500\n")]), Some(500));
        let v1 = ("/proc/self/cgroup", "5:cpu:/\n4:memory:/docker/1\n0::/\n");
        assert_eq!(available(&[machine, v1, ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "7\n")]), Some(7));
    }
}
