//! The inbox of a source end, which topics or a queue feed.

use std::time::Duration;

use async_trait::async_trait;
use restante_client::{Consumer, Error};
use restante_proto::bridge::{BridgeChange, BridgeInfo, BridgeWait, BridgeWaitReason};
use restante_proto::request::operation::Outcome;
use restante_proto::{ErrorCode, Offset};
use restante_runtime as runtime;
use restante_runtime::AbortOnDrop;

use super::end::{End, received};
use crate::side::{Received, Source};

/// The prefetch covers the destination's window, and the commits that are on their way to the source.
const PREFETCH_MAX: u64 = 12_288;
const PREFETCH_MIN: u64 = 8;
/// The prefetch is chosen so that its messages take about this much memory, in bytes.
const PREFETCH_BYTES: u64 = 16 << 20;
/// The consumer is replaced once its messages have turned out to need this many times as much.
const PREFETCH_TOLERANCE: u64 = 4;
const BATCH_MAX: usize = 1024;
/// The delays between the steps of a copy of last values that has no room in the buffer.
const COPY_DELAY_MIN: Duration = Duration::from_millis(10);
const COPY_DELAY_MAX: Duration = Duration::from_secs(10);

/// The recent average size of a bridge's payloads in bytes. A prefetch counts messages, so this turns it into a limit on memory.
#[derive(Default)]
pub(crate) struct SizeEstimate(u64);

impl SizeEstimate {
    /// Number of messages over which it averages, roughly.
    const WEIGHT: u64 = 64;

    fn record(&mut self, bytes: usize) {
        self.0 = (self.0 * (Self::WEIGHT - 1) + bytes as u64) / Self::WEIGHT;
    }

    fn prefetch(&self) -> u64 {
        (PREFETCH_BYTES / self.0.max(1)).clamp(PREFETCH_MIN, PREFETCH_MAX)
    }
}

pub(crate) struct Buffer<'a> {
    end: End,
    consumer: Consumer,
    prefetch: u64,
    size: &'a mut SizeEstimate,
    /// The bytes of payload that this consumer has received.
    received_bytes: u64,
    is_draining: bool,
    _copying: Option<AbortOnDrop<()>>,
}

impl<'a> Buffer<'a> {
    /// Attaches to the buffer that `info` describes. A queue starts to fill it now.
    pub async fn open(end: End, info: &BridgeInfo, size: &'a mut SizeEstimate) -> Result<Self, BridgeWait> {
        size.0 = size.0.max(info.source.and_then(|it| it.bytes.checked_div(it.unsent)).unwrap_or(0));
        let prefetch = size.prefetch();
        let consumer = end.client.consume(&end.client_name, prefetch as u32).await.map_err(|error| end.wait(error))?;
        if consumer.registration() != Some(info.id) {
            return Err(BridgeWait::new(
                BridgeWaitReason::Conflict,
                format_args!("the buffer at {} was replaced", end.place()),
            ));
        }
        let _copying = info.is_copying.then(|| AbortOnDrop(runtime::spawn(copy_last_values(end.clone()))));
        Ok(Self { end, consumer, prefetch, size, received_bytes: 0, is_draining: info.is_deleting, _copying })
    }

    /// Whether the prefetch takes far too much memory for the recent messages, or is far too small for them.
    fn needs_other_prefetch(&self) -> bool {
        let wanted = self.size.prefetch();
        // A new consumer gets the unconfirmed messages again, which must stay a small part of the traffic.
        self.received_bytes > PREFETCH_BYTES * PREFETCH_TOLERANCE
            && (wanted * PREFETCH_TOLERANCE < self.prefetch || self.prefetch * PREFETCH_TOLERANCE < wanted)
    }
}

/// Has the source copy its last values into the buffer, as fast as that makes room for them.
async fn copy_last_values(end: End) {
    let mut delay = COPY_DELAY_MIN;
    loop {
        match end.change(BridgeChange::CopyLastValues).await {
            Ok(Outcome::Changed { skipped: 0, .. }) => return,
            Ok(Outcome::Changed { changed: 1.., .. }) => delay = COPY_DELAY_MIN,
            _ => {
                runtime::sleep(delay).await;
                delay = COPY_DELAY_MAX.min(delay + delay / 4);
            }
        }
    }
}

#[async_trait]
impl Source for Buffer<'_> {
    async fn receive(&mut self) -> Result<Option<Vec<Received>>, BridgeWait> {
        if self.needs_other_prefetch() {
            return Err(BridgeWait::new(
                BridgeWaitReason::Starting,
                "the bridge reconnects for messages of another size",
            ));
        }
        let batch = tokio::select! {
            biased;
            batch = self.consumer.next_batch(BATCH_MAX) => batch.unwrap_or(Err(Error::Closed)),
            emptied = self.end.drained(|source| source.buffered), if self.is_draining => {
                return emptied.map(|()| None);
            }
        };
        let now = runtime::now();
        let messages = batch.map_err(|error| self.end.wait(error))?.into_iter().map(|mut delivery| {
            let message = received(&mut delivery, now);
            self.size.record(message.payload.len());
            self.received_bytes += message.payload.len() as u64;
            Received { is_new: !delivery.redelivered, delivery: Some(delivery), ..message }
        });
        Ok(Some(messages.collect()))
    }

    fn commit(&mut self, up_to: u64) {
        self.consumer.ack_up_to(Offset(up_to));
    }

    async fn removed_up_to(&mut self) -> u64 {
        // A request on a saturated line may time out, and is repeated at the next attempt.
        self.end.info().await.map_or(0, |info| info.first_offset.0.checked_sub(1).unwrap_or(info.last_offset.0))
    }

    async fn dead_letter(&mut self, message: &Received, reason: &str) -> Result<(), BridgeWait> {
        let Some(delivery) = &message.delivery else { return Ok(()) };
        match delivery.dead_letter(reason).await {
            // It has expired or was dropped meanwhile.
            Ok(()) | Err(Error::LeaseEnded(_) | Error::Rejected(ErrorCode::NoSuchMessage)) => Ok(()),
            Err(error) => Err(self.end.wait_for_dead_letters(&error)),
        }
    }
}
