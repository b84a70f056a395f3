//! Installs the first admin token, and those that an operator leaves in the data directory to regain access.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::security::access::AccessChange;
use restante_proto::security::auth::TokenHash;
use restante_runtime as runtime;
use restante_runtime::{Disk, OpenMode, Probe};
use restante_storage::ADMIN_TOKEN_FILE;

use crate::audit_text::{AUDIT_TARGET, describe};
use crate::random::new_request_id;
use crate::registry::SessionRegistry;
use crate::replica::Replica;
use crate::replica::clock::SKEW_WARNING_MS;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// More than a hash and a line break, in bytes.
const FILE_BYTES_MAX: u64 = 128;

/// Commits a no-op to learn the cluster's time, by which credentials expire. A server reads that time from the
/// timestamps of log entries, and an idle cluster writes none.
async fn synchronize_clock(replica: &Replica, registry: &SessionRegistry) {
    let mut tolerance_ms = SKEW_WARNING_MS;
    loop {
        let proposed = runtime::now();
        propose(registry, &Command::Tick).await;
        // A server that is catching up applies the entry late, and its clock would lag by that much until the next entry.
        let waited_ms = runtime::now().saturating_duration_since(proposed).as_millis() as u64;
        let behind_ms = runtime::unix_millis().saturating_sub(replica.clock.recent_utc().0);
        if waited_ms.min(behind_ms) <= tolerance_ms {
            return replica.clock.set_synchronized();
        }
        runtime::probe(Probe::ClockSynchronizationRepeated);
        // The tolerance grows so that the loop also ends on slow disks, where every commit is late.
        tolerance_ms = tolerance_ms.saturating_mul(2);
    }
}

/// Runs while authentication is on.
pub(crate) async fn install_admin_tokens(replica: Arc<Replica>, registry: Arc<SessionRegistry>) {
    let Some(auth) = &replica.settings.auth else { return };
    synchronize_clock(&replica, &registry).await;
    if let Some(hash) = auth.admin_token_hash {
        install_admin_token(&replica, &registry, hash).await;
    }
    let mut has_warned = false;
    loop {
        let result = install_from_file(&replica, &registry).await;
        if let (Err(error), false) = (&result, has_warned) {
            tracing::warn!(file = ADMIN_TOKEN_FILE, %error, "cannot install the admin token from the data directory");
        }
        has_warned = result.is_err();
        runtime::sleep(POLL_INTERVAL).await;
    }
}

async fn install_from_file(replica: &Replica, registry: &SessionRegistry) -> io::Result<()> {
    let disk = replica.disk.files.clone();
    let Some(hash) = runtime::blocking(move || read_hash(&*disk)).await? else { return Ok(()) };
    install_admin_token(replica, registry, hash).await;
    let disk = replica.disk.files.clone();
    // The file may have been replaced while the cluster had no leader.
    runtime::blocking(move || if read_hash(&*disk)? == Some(hash) { disk.remove(ADMIN_TOKEN_FILE) } else { Ok(()) })
        .await
}

fn read_hash(disk: &dyn Disk) -> io::Result<Option<TokenHash>> {
    let file = match disk.open(ADMIN_TOKEN_FILE, OpenMode::Existing) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut text = vec![0; file.len()?.min(FILE_BYTES_MAX) as usize];
    file.read_at(0, &mut text)?;
    String::from_utf8_lossy(&text).trim().parse().map(Some).map_err(io::Error::other)
}

/// Proposes the token unless the cluster has seen it, and waits until that is applied here.
pub(crate) async fn install_admin_token(replica: &Replica, registry: &SessionRegistry, hash: TokenHash) {
    if replica.store.state_machine.lock().is_admin_token_installed(hash) {
        return;
    }
    let change = AccessChange::InstallAdminToken { hash };
    tracing::info!(target: AUDIT_TARGET, event = "admin", action = describe(&change), outcome = "proposed", "administration");
    propose(registry, &Command::Operate { request_id: new_request_id(), operation: Operation::Access(change) }).await;
}

async fn propose(registry: &SessionRegistry, command: &Command<'_>) {
    let mut batch = 0;
    registry.propose_unless_pending(&mut batch, command);
    registry.batch_applied(batch).await;
}
