//! Holds the dead letters of declared queues until they are routed.
//!
//! They wait in the order of their deaths, and count against their queue's quota. Only the first is ever examined, so a wait
//! costs the same however many there are.

use std::io;

use restante_proto::queue::{DeadLetter, History};
use restante_proto::routing::DeathReason;

use super::work::Logs;
use crate::catalog::amqp::declared::Declared;
use crate::index::annotations::Annotation;
use crate::index::letters::WaitingLetter;
use crate::index::log::{CopyKind, Located, LogId, Span};
use crate::index::store::inconsistent;

impl Logs<'_> {
    pub(super) fn rule_state(&mut self, key: u32) -> io::Result<&mut Declared> {
        self.catalog.queue_mut(key)?.amqp.as_deref_mut().ok_or_else(|| inconsistent("a queue has no declaration"))
    }

    /// Keeps a dead letter for each of the messages that are leaving the log at `key`, if that has a dead-letter exchange.
    pub(super) fn hold_letters(&mut self, key: u32, leaving: &Located, reason: DeathReason) -> io::Result<()> {
        if self.catalog.destinations.get(key).dead_letter_exchange().is_none() {
            return Ok(());
        }
        for message in leaving.offsets().filter_map(|offset| leaving.clone().clamp(offset, offset)) {
            // A message that a purge covers must not escape it by expiring.
            if reason != DeathReason::Expired || !self.awaits_purge(key, message.first) {
                self.hold_letter(key, &message, reason)?;
            }
        }
        Ok(())
    }

    fn hold_letter(&mut self, key: u32, message: &Located, reason: DeathReason) -> io::Result<()> {
        let queue = self.catalog.destinations.get(key);
        let log = queue.log_id();
        let old = queue.annotation(self.index, message.first)?.unwrap_or_default().into_owned();
        let labels = old.labels();
        let Annotation { history, failures, lacks_dependencies, .. } = old;
        let History { attempts, last_error, rerouted, .. } = *history.unwrap_or_default();
        let error = last_error.or_else(|| Some(reason.name().to_owned()));
        let dead_letter = Some(DeadLetter { origin: queue.address(), attempts, error, at: self.catalog.utc });
        let history = Some(Box::new(History { dead_letter, rerouted, ..History::default() }));
        let annotation = Annotation { history, failures, lacks_dependencies, ..Annotation::default() };

        self.index.add_copy(message, CopyKind::Moved)?;
        self.reserve_for_letter(key, self.index.bytes_of(message)?, &annotation)?;
        self.catalog.waiting_letters.set_unrouted(log, true);
        let declared = self.rule_state(key)?;
        let number = declared.letters().end;
        declared.waiting_dead_letters = declared.waiting_dead_letters.saturating_add(1);
        let span = Span { copy: CopyKind::Moved, ..message.span };
        self.index.jobs.letters.insert([log.0, number], WaitingLetter { span, labels, reason, annotation });
        self.review_later(key);
        Ok(())
    }

    /// Counts a dead letter whose content has `bytes` bytes against the queue at `key`.
    pub(super) fn reserve_for_letter(&mut self, key: u32, bytes: u64, annotation: &Annotation) -> io::Result<()> {
        self.catalog.destination_mut(key).inbox.reserve(1, bytes as u32);
        let charged = &mut self.catalog.queue_mut(key)?.error_bytes;
        *charged = charged.saturating_add(annotation.error_bytes());
        self.index.changed_text_bytes += annotation.error_bytes();
        self.work.headroom = None;
        Ok(())
    }

    /// Undoes [`Self::reserve_for_letter`].
    pub(super) fn unreserve_for_letter(&mut self, key: u32, bytes: u64, annotation: &Annotation) -> io::Result<()> {
        self.catalog.destination_mut(key).inbox.unreserve(1, bytes as u32);
        let charged = &mut self.catalog.queue_mut(key)?.error_bytes;
        *charged = charged.saturating_sub(annotation.error_bytes());
        Ok(())
    }

    /// Ends the wait of the first dead letter of a log, whose queue may be deleted.
    pub(super) fn release_letter(&mut self, log: LogId, number: u64) -> io::Result<()> {
        let letter = self.index.jobs.letters.remove([log.0, number])?;
        let letter = letter.ok_or_else(|| inconsistent("a dead letter is missing"))?;
        let bytes = self.index.release(letter.span, None)?;
        let Some(key) = self.catalog.owner_of(log) else { return Ok(()) };
        self.unreserve_for_letter(key, bytes, &letter.annotation)?;
        let declared = self.rule_state(key)?;
        declared.waiting_dead_letters = declared.waiting_dead_letters.saturating_sub(1);
        declared.first_letter = number.saturating_add(1);
        declared.blocked = None;
        let has_more = declared.waiting_dead_letters > 0;
        self.catalog.waiting_letters.set_unrouted(log, has_more);
        Ok(())
    }
}
