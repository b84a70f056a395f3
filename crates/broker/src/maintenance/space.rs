//! Watches the free disk space, which other programs can take at any time, and keeps the ballast at its size.

use std::sync::Arc;
use std::time::Duration;

use restante_proto::monitoring::cluster::Severity::{Info, Warning};
use restante_runtime as runtime;

use crate::config::settings::Settings;
use crate::replica::Replica;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the free space periodically, until the task is aborted.
pub(crate) async fn watch_space(replica: Arc<Replica>) {
    loop {
        let ballast = replica.store.ballast.clone();
        let bytes = replica.store.wanted_ballast_bytes().min(replica.settings.ballast_bytes);
        let disk = replica.disk.files.clone();
        let free = runtime::blocking(move || {
            ballast.resize(bytes);
            disk.free_bytes()
        });
        // A disk that cannot tell its free space also fails the next allocation of a segment.
        if let Ok(free) = free.await {
            replica.wal.observe_free_space(free);
            report_low_space(&replica, free);
        }
        runtime::sleep(CHECK_INTERVAL).await;
    }
}

fn report_low_space(replica: &Replica, free: u64) {
    let name = &replica.me.name;
    let was_low = replica.disk.is_low();
    let is_low = is_low(&replica.settings, free, was_low);
    replica.disk.set_low(is_low);
    // A disk that has filled at once is reported as full.
    if is_low && !was_low && free >= replica.settings.disk_reserve_bytes {
        let path = replica.disk.files.describe();
        let reserve = replica.settings.disk_reserve_bytes >> 20;
        let message = format!(
            "the disk of {name} ran low on space: {path} has {} MiB free, and sends are rejected below {reserve} MiB",
            free >> 20
        );
        replica.record(Warning, "disk_low", name, message);
    } else if was_low && !is_low {
        replica.record(Info, "disk_recovered", name, format!("the disk of {name} was no longer low on space"));
    }
}

/// Whether `free` bytes are so close to the reserve that the log of one checkpoint interval could reach it. The condition ends
/// only with half as much again to spare, because the WAL keeps growing and shrinking.
fn is_low(settings: &Settings, free: u64, was_low: bool) -> bool {
    let margin = settings.checkpoint_interval_bytes.min(settings.disk_reserve_bytes);
    free.saturating_sub(settings.disk_reserve_bytes) < if was_low { margin + margin / 2 } else { margin }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_low_before_the_reserve_and_does_not_flap() {
        let mut settings = Settings::new(restante_proto::Name::new("a").unwrap(), "a:8080".to_owned(), Vec::new());
        settings.fit_volume(128 << 20).unwrap();
        let mut was_low = false;
        let answers = [48, 47, 55, 56, 0].map(|mib| {
            was_low = is_low(&settings, mib << 20, was_low);
            was_low
        });
        assert_eq!(answers, [false, true, true, false, true]);
    }
}
