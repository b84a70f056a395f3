//! W2: one message at a time.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{DELIVERY_TIMEOUT, SETTLE_TIME, attach_consumers, create_inboxes, open_producers};
use crate::ledger::{Latency, Ledger, Sink};
use crate::meter::Meter;
use crate::options::Options;
use crate::target::Target;

pub async fn run(target: &dyn Target, options: &Options) -> Result<Value> {
    let inboxes = create_inboxes(target, 1).await?;
    let ledger = Ledger::new(options.messages, options.payload_bytes);
    let (_consumers, sinks) = attach_consumers(target, 1, &inboxes, &ledger).await?;
    let mut producer = open_producers(target, 1, &inboxes).await?.remove(0);
    sleep(SETTLE_TIME).await;

    let meter = Meter::start(target.cluster().pids());
    let mut latency = Latency::default();
    let deadline = ledger.now() + options.duration;
    for id in (0..options.messages).take_while(|_| ledger.now() < deadline) {
        let sent_at = ledger.now();
        let ack = producer.send(&inboxes[0], id, ledger.payload(id, sent_at)).await?;
        ack.await.with_context(|| format!("message {id} got no publish ack"))?;
        latency.record(ledger.now() - sent_at);
        let delivery = timeout(DELIVERY_TIMEOUT, ledger.wait_for_message(id)).await;
        delivery.with_context(|| format!("message {id} was not delivered"))?;
    }
    Ok(json!({
        "publish_ack_latency": latency.json(),
        "delivery_latency": Sink::latency(&sinks).json(),
        "duplicates": ledger.duplicates(),
        "usage": meter.stop().json(),
    }))
}
