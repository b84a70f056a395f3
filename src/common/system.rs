//! Limits that the operating system sets.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// `OPEN_MAX` of macOS, the only system on which the hard limit of open files can be unlimited.
const OPEN_FILES_FALLBACK: u64 = 10_240;

/// Reads a number from the kernel of macOS, which has no `/proc`. Returns `None` on other systems.
pub fn macos_sysctl(name: &str) -> Option<u64> {
    if !cfg!(target_os = "macos") {
        return None;
    }
    let output = std::process::Command::new("/usr/sbin/sysctl").args(["-n", name]).output().ok()?;
    str::from_utf8(&output.stdout).ok()?.trim().parse().ok()
}

/// Raises the limit of open files as far as possible, and returns it.
pub fn raise_open_file_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let highest = open_files_max(limit.maximum, macos_sysctl("kern.maxfilesperproc"));
    match setrlimit(Resource::Nofile, Rlimit { current: Some(highest), ..limit }) {
        Ok(()) => highest,
        Err(_) => limit.current.unwrap_or(highest),
    }
}

/// macOS accepts a limit above `kernel_limit`, but does not open that many files.
fn open_files_max(hard_limit: Option<u64>, kernel_limit: Option<u64>) -> u64 {
    hard_limit.into_iter().chain(kernel_limit).min().unwrap_or(OPEN_FILES_FALLBACK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_files_are_never_unlimited() {
        assert_eq!(open_files_max(Some(500_000), None), 500_000);
        assert_eq!(open_files_max(None, Some(61_440)), 61_440);
        assert_eq!(open_files_max(Some(1024), Some(61_440)), 1024);
        assert_eq!(open_files_max(None, None), OPEN_FILES_FALLBACK);
    }

    #[test]
    fn sysctl_answers_on_macos() {
        for name in ["hw.memsize", "kern.maxfilesperproc"] {
            assert_eq!(macos_sysctl(name).is_some(), cfg!(target_os = "macos"), "{name}");
        }
    }
}
