//! Stops a server whose data directory is no longer at its path.
//!
//! The server reaches its files through a handle, so it would run on without harming the other directory. But its next
//! start would not find what it has acked meanwhile.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use restante_runtime as runtime;
use restante_runtime::RealDisk;

use crate::common::failure::{Exit, Failure};

/// No portable notification covers mounts, renames and symbolic links in all parts of a path, so it is polled.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Watches the path of a server's data directory.
pub struct PathWatch {
    disk: Arc<RealDisk>,
    /// The first change that was seen. It stands even if the path changes back.
    change: OnceLock<String>,
}

impl PathWatch {
    pub fn new(disk: Arc<RealDisk>) -> Arc<Self> {
        Arc::new(Self { disk, change: OnceLock::new() })
    }

    /// Returns when the path no longer leads to the directory, and says why.
    pub async fn changed(&self) -> Failure {
        loop {
            runtime::sleep(CHECK_INTERVAL).await;
            if let Err(failure) = self.check().await {
                return failure;
            }
        }
    }

    /// Fails if the path leads elsewhere, or did at an earlier check.
    pub async fn check(&self) -> Result<(), Failure> {
        let disk = self.disk.clone();
        if let Err(error) = runtime::blocking(move || disk.check_path()).await {
            self.change.get_or_init(|| error.to_string());
        }
        self.result()
    }

    /// Fails if a check has failed.
    pub fn result(&self) -> Result<(), Failure> {
        let Some(change) = self.change.get() else { return Ok(()) };
        let text = format!("the data directory is no longer at its path: {change}");
        Err(Failure::new(Exit::BadData, text).hint(
            "A volume was mounted or unmounted, or a directory or a symbolic link was moved, replaced or deleted.\n\
             The server has written only to the directory on which it started. Put that back, and start the server again.\n\
             If it started before its volume was mounted, what it has stored since lies under the mount point: see\n\
             \"A volume was not mounted\" in the guide \"Troubleshoot a cluster\".",
        ))
    }
}
