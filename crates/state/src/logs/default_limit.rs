//! The default delivery limit of a quorum queue, which never discards a message.
//!
//! RabbitMQ discards a message at that limit unless its queue has a dead-letter exchange. Here it starts over behind the others.

use std::io;

use restante_proto::Offset;
use restante_proto::limits::POSTPONE_MS;

use crate::index::annotations::Annotation;
use crate::index::log::Located;
use crate::logs::Logs;
use crate::logs::append::Arrival;

impl Logs<'_> {
    /// Whether a message that has used up its attempts must stay in the queue at `key`, because they were only the default and no
    /// dead-letter route takes it.
    pub(super) fn must_start_over(&mut self, key: u32, message: &Located) -> io::Result<bool> {
        let queue = self.catalog.destinations.get(key);
        if !queue.has_default_limit() || !queue.routes_dead_letters() {
            return Ok(false);
        }
        let has_own_limit = queue.annotation(self.index, message.first)?.is_some_and(|it| it.max_attempts.is_some());
        Ok(!has_own_limit && !self.has_letter_target(key, message)?)
    }

    /// Notes that the message at `offset` has reached the limit and stays, so that its queue is reported.
    fn note_exhaustion(&mut self, key: u32, offset: u64) {
        self.catalog.destinations.get_mut(key).observed.note_exhaustion(offset, self.catalog.time);
    }

    /// Gives a message whose lease has just been removed new attempts, and lets the other messages of its queue go first.
    ///
    /// It moves to the back, unless its place matters for its ordering key, the queue's TTL, a purge or a redrive. It then keeps
    /// that place, and the result is the time in milliseconds after which the caller must make it ready.
    pub(super) fn start_over(&mut self, key: u32, message: &Located) -> io::Result<Option<u64>> {
        let offset = message.first;
        self.history_mut(key, offset)?.attempts = 0;
        let annotation = self.annotate(key, offset)?;
        annotation.backoff_from = None;
        let old = annotation.clone();
        let is_dead_letter = old.history.as_ref().is_some_and(|it| it.dead_letter.is_some() && it.rerouted.is_none());
        let expires_at = self.index.run_of(message)?.expiry_of(message.span);
        let has_ttl = self.catalog.queue(key)?.settings.ttl_ms.is_some() || expires_at.is_some();
        if old.link.is_some() || has_ttl || is_dead_letter || self.awaits_purge(key, offset) {
            self.note_exhaustion(key, offset);
            return Ok(Some(POSTPONE_MS.0));
        }
        let labels = [old.labels()];
        let priority = self.index.run_of(message)?.priority();
        let arrival = Arrival { span: message.span, bytes: self.index.bytes_of(message)?, priority, labels: &labels };
        self.index.add_copy(message, message.span.copy)?;
        self.remove_first(key, offset, offset, None)?;
        let Offset(offset) = self.append(key, arrival)?;
        self.note_exhaustion(key, offset);
        let Annotation { mut history, failures, lacks_dependencies, moved_at, failed_in, .. } = old;
        // It was made ready among the ordinary messages.
        history.iter_mut().for_each(|history| history.is_suspect = false);
        self.history_mut(key, offset)?;
        self.change_annotation(key, offset, |moved| {
            moved.history = history;
            moved.failures = failures;
            moved.lacks_dependencies = lacks_dependencies;
            moved.moved_at = moved_at;
            moved.failed_in = failed_in;
        })?;
        Ok(None)
    }
}
