//! The status, the problems and the metrics of the object store.

use std::sync::atomic::Ordering;

use prometheus_client::registry::Unit;
use restante_proto::limits::BACKUP_LAG_MAX;
use restante_proto::monitoring::cluster::{ObjectStoreStatus, Severity};

use crate::metrics::page::MetricsPage;
use crate::replica::Replica;
use crate::replica::objects::{Failure, Work};

/// The characters shown of a public key. A post-quantum one has about 2,000, and ends with a checksum of them all.
const KEY_SUFFIX_LENGTH: usize = 12;

pub(super) fn status(replica: &Replica) -> Option<ObjectStoreStatus> {
    let objects = replica.objects.as_ref()?;
    let key = replica.settings.object_store.keys.as_ref().and_then(|keys| keys.public().first());
    let tiered_bytes = replica.store.state_machine.lock().tiered_bytes();
    Some(ObjectStoreStatus {
        location: objects.location.clone(),
        key_suffix: key.map(|key| key.chars().skip(key.len().saturating_sub(KEY_SUFFIX_LENGTH)).collect()),
        tiered_bytes,
        backup_lag_ms: replica.backed_up().map(|_| objects.lag().as_millis() as u64),
    })
}

/// Calls `add` with the severity, the code, the message and the action of each problem.
pub(super) fn find_problems(replica: &Replica, add: &mut dyn FnMut(Severity, &'static str, String, &str)) {
    let name = &replica.me.name;
    let Some(objects) = &replica.objects else {
        if replica.store.state_machine.lock().tiered_bytes() > 0 {
            let message = format!("{name} has no object store, so it cannot read the tiered messages of topics");
            add(Severity::Warning, "object_store_not_set", message, "Start it with the --object-store of the cluster.");
        } else if replica.is_backup_stopped {
            let message = format!("{name} has no object store any more, so nothing is backed up while it leads");
            let action = "Start it with the --object-store of the cluster, or with `--backup-retention off`.";
            add(Severity::Warning, "object_store_not_set", message, action);
        }
        return;
    };
    if let Some((work, Failure { cause, action })) = objects.failures.lock().first_key_value() {
        let what = match work {
            Work::Announce | Work::Share => "write to",
            Work::Tier => "move messages of topics to",
            Work::UploadLog => "back up the log to",
            Work::UploadSnapshot => "back up a snapshot to",
            Work::Collect => "maintain",
        };
        let message = format!("{name} cannot {what} the object store {}: {cause}", objects.location);
        add(Severity::Warning, "object_store_failing", message, action);
    }
    if objects.ownership.lock().has_conditional_writes == Some(false) && replica.raft.is_leader() {
        let message = format!(
            "the object store {} has no conditional writes, so a second cluster that is started from a copy of these disks \
             could overwrite the backup, and the parts of an interrupted snapshot stay until the retention has passed",
            objects.location
        );
        let action = "Never start a copy of the disks with this store, or use one that honors `If-None-Match: *`.";
        add(Severity::Info, "object_store_overwrites", message, action);
    }
    let lag = objects.lag();
    // Followers report it too, because a leader without a store would not.
    if lag > BACKUP_LAG_MAX {
        let message = format!("as far as {name} knows, the continuous backup is {} s behind", lag.as_secs());
        let action = "Check the object store and the network to it, and that the leader has an --object-store.";
        add(Severity::Warning, "backup_behind", message, action);
    }
    let findings = objects.findings.lock().clone();
    if let Some(first) = findings.first_missing {
        let count = findings.missing;
        let noun = if findings.missing == 1 { "object" } else { "objects" };
        let message = format!(
            "the object store {} lacks {count} {noun} with messages of topics, such as {first}",
            objects.location
        );
        let action = "Check that --object-store is right. If so, put them back from a copy or an earlier version of the \
                      bucket. Reads of their messages fail until then.";
        add(Severity::Critical, "objects_missing", message, action);
    }
    if findings.has_unused_backup {
        let message = format!(
            "{name} has --backup-retention off, and deletes no objects of topics while {} has an earlier backup that needs them",
            objects.location
        );
        let action =
            "Turn the backup on again, or delete `manifests`, `snapshots` and `log` in the cluster's folder there.";
        add(Severity::Warning, "backup_unused", message, action);
    }
    if findings.inherited > 0 {
        let message = format!(
            "{} objects have yet to be copied from the cluster that this one was restored from",
            findings.inherited
        );
        add(Severity::Info, "objects_inherited", message, "Keep that cluster's objects until this has ended.");
    }
}

pub(super) fn put_metrics(page: &mut MetricsPage, replica: &Replica) {
    let Some(objects) = &replica.objects else { return };
    let transferred = objects.store.transferred();
    let bytes = [("uploaded", &transferred.uploaded), ("downloaded", &transferred.downloaded)]
        .map(|(direction, count)| (vec![("direction", direction.to_owned())], count.load(Ordering::Relaxed)));
    page.counters(
        "object_store",
        "What this server has transferred to and from the object store.",
        Some(Unit::Bytes),
        bytes,
    );
    let failures = transferred.failures.load(Ordering::Relaxed);
    page.counter("object_store_failures", "Requests to the object store that failed.", failures);
    let tiered = replica.store.state_machine.lock().tiered_bytes();
    page.gauge(
        "tiered",
        "The contents of the messages that topics have in the object store.",
        Some(Unit::Bytes),
        tiered,
    );
    let findings = objects.findings.lock().clone();
    let help = "Objects of topics that the store lacks. Only the leader counts them.";
    page.gauge("objects_missing", help, None, findings.missing);
    let help = "Objects of topics that a restored cluster has yet to copy. Only the leader counts them.";
    page.gauge("objects_inherited", help, None, findings.inherited);
    if replica.backed_up().is_some() {
        let help = "Age of the oldest entry that the continuous backup cannot restore yet.";
        page.float_gauges("backup_lag", help, Some(Unit::Seconds), [(Vec::new(), objects.lag().as_secs_f64())]);
        page.counter(
            "backup_gaps",
            "Gaps that this server has left in the continuous backup.",
            objects.gaps.load(Ordering::Relaxed),
        );
    }
}
