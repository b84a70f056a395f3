//! The waits of a connection's task. Each is cancel-safe, and never completes while there is nothing to wait for, so that it can
//! be a branch of the task's `select!`.

use bytes::{Bytes, BytesMut};
use restante_runtime::BoxFuture;

use crate::api::broker::Broker;
use crate::api::pipeline::{EventBatch, Overtake, Pipeline, SubmitError};
use crate::pool::PoolPermit;

/// Completes the future in `slot` and empties that. Never completes if there is none. Cancel-safe.
pub async fn finish<T>(slot: &mut Option<BoxFuture<'_, T>>) -> T {
    let Some(future) = slot else { return std::future::pending().await };
    let output = future.await;
    *slot = None;
    output
}

/// Submits commands to a pipeline while its task goes on taking events, which backpressure may be waiting for.
pub struct Submitter<'a> {
    pipeline: &'a Pipeline,
    /// Commands that wait under backpressure, and those that could not overtake them.
    submitting: Option<BoxFuture<'a, Result<(), SubmitError>>>,
    queued: Vec<Bytes>,
}

impl<'a> Submitter<'a> {
    /// Creates one that has nothing to submit.
    pub fn new(pipeline: &'a Pipeline) -> Self {
        Self { pipeline, submitting: None, queued: Vec::new() }
    }

    /// Whether [`Self::submitted`] has something to wait for.
    pub fn is_busy(&self) -> bool {
        self.submitting.is_some()
    }

    /// Starts to submit the `overtaking` commands and then the `ordered` ones. If earlier commands still wait, the former go
    /// ahead of them as far as they can, and `ordered` is not called.
    pub fn submit(&mut self, overtaking: Vec<Bytes>, ordered: impl FnOnce() -> Vec<Bytes>) {
        let pipeline = self.pipeline;
        if self.is_busy() {
            return self
                .queued
                .extend(overtaking.into_iter().filter(|it| pipeline.overtake(it) != Overtake::Submitted));
        }
        let mut commands = std::mem::take(&mut self.queued);
        commands.extend(overtaking.into_iter().chain(ordered()));
        if !commands.is_empty() {
            self.submitting = Some(Box::pin(async move { pipeline.submit(&commands).await }));
        }
    }

    /// Drives the submission until it ends. Call [`Self::submit`] afterwards, for the commands that could not overtake it.
    ///
    /// # Errors
    /// The pipeline is closing, or a command is invalid.
    pub async fn submitted(&mut self) -> Result<(), SubmitError> {
        finish(&mut self.submitting).await
    }

    /// Submits all that waits, and then `last`. Cancelling it drops those commands.
    ///
    /// # Errors
    /// The pipeline is closing, or a command is invalid.
    pub async fn close(&mut self, last: Vec<Bytes>) -> Result<(), SubmitError> {
        let commands = Vec::from_iter(self.queued.drain(..).chain(last));
        if let Some(earlier) = self.submitting.take() {
            earlier.await?;
        }
        self.pipeline.submit(&commands).await
    }
}

/// The memory for input that exceeds a connection's [share](Pipeline::input_share). It is held until that input is answered.
pub struct InputPermit<'a> {
    broker: &'a Broker,
    /// Each permit with its size in bytes.
    permits: Vec<(PoolPermit, usize)>,
    reserving: Option<BoxFuture<'a, (PoolPermit, usize)>>,
}

impl<'a> InputPermit<'a> {
    /// Creates one that holds no memory. `broker` is the connection's handle.
    pub fn new(broker: &'a Broker) -> Self {
        Self { broker, permits: Vec::new(), reserving: None }
    }

    /// Reserves or releases memory. `needed` is the full size of the unfinished input in bytes, if that exceeds the share.
    /// `awaits_cluster` says whether finished input still uses the memory. Returns whether it was released.
    pub fn update(&mut self, needed: Option<usize>, awaits_cluster: bool) -> bool {
        match needed {
            // The wait is no fault of the client, so it must not be evicted for it.
            _ if awaits_cluster && self.is_held() => self.permits.iter().for_each(|(permit, _)| permit.pin()),
            None => {
                self.reserving = None;
                return !std::mem::take(&mut self.permits).is_empty();
            }
            Some(bytes) => {
                if bytes > self.reserved_bytes() {
                    self.permits.clear();
                }
                self.extend_to(bytes);
            }
        }
        false
    }

    /// Reserves what is missing to `bytes`. Unlike [`Self::update`], it keeps the earlier memory while it waits, which is right
    /// if the input that needed that is still unfinished.
    pub fn extend_to(&mut self, bytes: usize) {
        self.permits.iter().for_each(|(permit, _)| permit.keep_waiting());
        let broker = self.broker;
        let missing = bytes.saturating_sub(self.reserved_bytes());
        if missing > 0 && !self.is_waiting() {
            // The minimum bounds the number of permits.
            let bytes = missing.max(self.reserved_bytes() / 8);
            self.reserving = Some(Box::pin(async move { (broker.reserve_frame(bytes).await, bytes) }));
        }
    }

    fn reserved_bytes(&self) -> usize {
        self.permits.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Keeps the memory, but lets the connection be evicted like a slow transfer. Call it instead of [`Self::update`] while
    /// finished input waits for something that may never happen.
    pub fn stall(&mut self) {
        self.reserving = None;
        self.permits.iter().for_each(|(permit, _)| permit.keep_waiting());
    }

    /// Whether the connection must not read until the memory is [granted](Self::granted).
    pub fn is_waiting(&self) -> bool {
        self.reserving.is_some()
    }

    /// Whether it holds memory.
    pub fn is_held(&self) -> bool {
        !self.permits.is_empty()
    }

    /// Waits for the memory that [`Self::update`] has asked for.
    pub async fn granted(&mut self) {
        let permit = finish(&mut self.reserving).await;
        self.permits.push(permit);
    }
}

/// The memory for the large messages that a connection has not written yet.
#[derive(Default)]
pub struct OutputPermits(Vec<PoolPermit>);

impl OutputPermits {
    /// Takes the pipeline's events and keeps their permits. Also returns whether it may have more without being woken.
    ///
    /// `pulls` says whether the client can take deliveries, and so has been sent the earlier large ones in `output`.
    pub fn take_events<'p>(
        &mut self,
        pipeline: &'p Pipeline,
        pulls: bool,
        output: &mut BytesMut,
    ) -> (EventBatch<'p>, bool) {
        if pulls && !self.is_empty() {
            // The rest of the output would keep the whole buffer allocated.
            *output = output[..].into();
            self.0 = Vec::new();
        }
        let mut batch = if pulls { pipeline.take_events() } else { pipeline.take_replies() };
        self.0.append(&mut batch.permits);
        let may_have_more = !pulls || !batch.events.is_empty();
        (batch, may_have_more)
    }

    /// Keeps the permit of a message that was added to the output otherwise than by an event.
    pub fn hold(&mut self, permit: Option<PoolPermit>) {
        self.0.extend(permit);
    }

    /// Whether it holds no memory.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
