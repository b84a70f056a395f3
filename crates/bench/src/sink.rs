//! Verifies and counts what consumers receive.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use restante_runtime as runtime;
use tokio::sync::Notify;

use crate::common::{Common, Gap};
use crate::latency::Latency;
use crate::ledger::Ledger;

/// Undelivered messages count as lost after this long without any delivery. It exceeds the 30 s after which NATS
/// redelivers.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(35);

/// Receives the messages of one inbox.
#[derive(Debug)]
pub struct Sink {
    common: Arc<Common>,
    pub(crate) received: Mutex<Received>,
    arrived: Notify,
}

/// An inbox's statistics.
#[derive(Debug)]
pub(crate) struct Received {
    pub ledger: Ledger,
    /// Latency from scheduled send time to delivery, if it is measured.
    pub latency: Option<Latency>,
    /// Timing of deliveries.
    pub gap: Gap,
}

impl Sink {
    pub(crate) fn new(common: &Arc<Common>, ledger: Ledger, latency: Option<Latency>) -> Arc<Self> {
        let received = Mutex::new(Received { ledger, latency, gap: Gap::default() });
        Arc::new(Self { common: Arc::clone(common), received, arrived: Notify::new() })
    }

    /// Records one message.
    pub fn receive(&self, payload: &[u8]) {
        self.receive_all([payload]);
    }

    /// Records messages that arrived together.
    pub fn receive_all<'a>(&self, payloads: impl IntoIterator<Item = &'a [u8]>) {
        let now = self.common.clock.now();
        let Received { ledger, latency, gap } = &mut *self.received.lock();
        let before = ledger.delivered;
        for payload in payloads {
            match self.common.generator.read(payload) {
                Some((id, due)) => {
                    if let (true, Some(latency)) = (ledger.record(id), &mut *latency) {
                        latency.record(due, now);
                    }
                }
                None => ledger.altered += 1,
            }
        }
        if ledger.delivered > before {
            gap.hit(now);
            self.common.progress.deliveries.fetch_add(ledger.delivered - before, Relaxed);
            self.arrived.notify_one();
        }
    }

    /// Waits until `messages` have been delivered in total, or none has been for [`IDLE_TIMEOUT`].
    pub(crate) async fn wait_for(&self, messages: u64) {
        while self.received.lock().ledger.delivered < messages {
            if runtime::timeout(IDLE_TIMEOUT, self.arrived.notified()).await.is_err() {
                return;
            }
        }
    }
}
