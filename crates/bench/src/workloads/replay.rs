//! Fills a retained topic with the load of W4, then reads it from the start.

use std::sync::Arc;

use futures::FutureExt as _;
use restante_client::{Recipients, Retention, Start, TopicEvent};
use restante_proto::sharing::Address;
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::super::ledger::Ledger;
use super::super::meter::Meter;
use super::super::traffic::{BATCH_SIZE, Route, Shape};
use super::super::{Bench, Cluster};
use super::{Counts, IDLE_TIMEOUT, extend, per_second, tenths};

impl<C: Cluster> Bench<'_, C> {
    pub(in super::super) async fn replay(&mut self) -> Result<Value, C::Error> {
        self.progress.phase("replay: registering");
        let (client, name) = (self.connect(1).await?, self.name("topic")?);
        self.created.push(Address::Topic(name.clone()));
        let topic = client.topic(&name);
        topic.retain(Retention::default()).await?;
        let (from, to) = (self.register("s", self.plan.senders).await?, Arc::new(vec![name.clone()]));
        let senders = self.open(&from, |_| Route::One(0, Arc::clone(&to))).await?;
        let shape = Shape { to: Recipients::Topic, ..Shape::default() };
        let senders = senders.into_iter().map(|sender| sender.with_shape(shape)).collect();

        self.progress.phase("replay: publishing");
        let meter = Meter::begin(&self.cluster.pids());
        let fill_start = self.clock.now();
        let sent = self.closed_loops(senders, u64::MAX, self.plan.backlog).done().await;
        let (mut counts, mut ledger) = (Counts::of(&sent, &[]), Ledger::new(sent.len()));

        self.progress.phase("replay: reading");
        let (common, read_start) = (self.common(), self.clock.now());
        let mut reader = topic.read(Start::Earliest).await?;
        while ledger.delivered < counts.accepted
            && let Ok(Some(first)) = runtime::timeout(IDLE_TIMEOUT, reader.next()).await
        {
            let ready = std::iter::from_fn(|| reader.next().now_or_never().flatten());
            for event in std::iter::once(first).chain(ready).take(BATCH_SIZE) {
                if let TopicEvent::Message(message) = event? {
                    common.verify([&message.payload[..]], &mut ledger, |_, _| {});
                }
            }
        }
        let (read_end, usage) = (self.clock.now(), meter.end());
        drop(reader);
        client.close().await;
        counts.add_inbox(&sent, 0, &ledger);
        Ok(extend(
            counts.json("replay"),
            json!({
                "fill_per_s": per_second(counts.accepted, fill_start, counts.acks.last),
                "read_per_s": per_second(counts.delivered, read_start, read_end),
                "peak_rss_mb": tenths(usage.peak_rss_mb), "usage": usage,
            }),
        ))
    }
}
