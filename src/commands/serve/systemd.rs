//! Reports a server's state to systemd. Without `NOTIFY_SOCKET`, nothing is sent.

use std::convert::Infallible;
use std::time::Duration;

use restante_broker::Broker;
use restante_runtime as runtime;
use sd_notify::NotifyState;

use crate::common::output::printable;

/// How often the status line is updated.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify the service manager through NOTIFY_SOCKET");
    }
}

/// Reports that the ports are bound, or that a reload has ended.
///
/// This does not wait for a leader. Bootstrap needs every server, so units that start one after another would deadlock.
pub fn ready() {
    notify(&[NotifyState::Ready]);
}

pub fn reloading() {
    let states = [NotifyState::Reloading].into_iter().chain(NotifyState::monotonic_usec_now().ok());
    notify(&states.collect::<Vec<_>>());
}

pub fn stopping() {
    notify(&[NotifyState::Stopping]);
}

/// Keeps the unit's status line current and feeds its watchdog. Reading the status takes the server's locks, so a
/// deadlock starves the watchdog.
pub async fn report(broker: &Broker) -> Infallible {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return std::future::pending().await;
    }
    let watchdog = sd_notify::watchdog_enabled();
    let interval = watchdog.map_or(STATUS_INTERVAL, |timeout| (timeout / 2).min(STATUS_INTERVAL));
    let mut reported = String::new();
    loop {
        let status =
            broker.readiness().map_or_else(|reason| format!("not ready: {}", printable(&reason)), |()| "ready".into());
        if status != reported {
            notify(&[NotifyState::Status(&status)]);
            reported = status;
        }
        if watchdog.is_some() {
            notify(&[NotifyState::Watchdog]);
        }
        runtime::sleep(interval).await;
    }
}
