//! Finds the job that kills its consumers, at little cost to the other jobs.
//!
//! One death says nothing about a job. A **suspect** is a job with which consumers have died repeatedly. It is **isolated**: an
//! idle consumer gets a group of suspects, and nothing else until it has settled them. Each death halves the group, so the job at
//! fault ends up alone, where a death counts an attempt.
//!
//! At most a quarter of a queue's consumers isolate at once, and the other messages have a turn between two groups. If every
//! consumer is busy, the one with the fewest leases gets no new ones. A queue's only consumer is drained for at most the
//! duration of a lease, so that one long job does not stop the queue. Then it gets the suspects like other messages.

use std::collections::BTreeSet;
use std::io;

use restante_proto::limits::{ISOLATING_CONSUMERS_DIVISOR, ISOLATION_REVIEW_MS};
use restante_proto::{Id, Time};

use super::work::Logs;
use crate::catalog::queuing::consumers::Taken;
use crate::entry::context::EffectSink;

/// How far a queue's consumers are occupied with suspects.
struct Isolation {
    /// Number of further consumers that may isolate.
    free: usize,
    /// The consumers whose process isolates the suspects of another queue.
    elsewhere: BTreeSet<Id>,
}

impl Logs<'_> {
    fn isolation(&self, key: u32) -> Isolation {
        let consumers = &self.catalog.consumers;
        let mut elsewhere = BTreeSet::new();
        if !self.catalog.rules().isolates_by_halving() {
            return Isolation { free: usize::MAX, elsewhere };
        }
        let processes = BTreeSet::from_iter(consumers.isolating().filter_map(|it| it.process()));
        let mut connected = 0;
        let mut isolating = 0;
        for (id, consumer) in consumers.connected(self.catalog.destinations.get(key).log_id()) {
            connected += 1;
            if consumer.is_isolating {
                isolating += 1;
            } else if consumer.process().is_some_and(|process| processes.contains(&process)) {
                elsewhere.insert(id);
            }
        }
        let allowed = usize::max(connected / ISOLATING_CONSUMERS_DIVISOR, 1);
        Isolation { free: allowed.saturating_sub(isolating + elsewhere.len()), elsewhere }
    }

    /// The connected consumers whose builds have declined the first suspect. If all have, one must decline it again, which ends
    /// its isolation.
    fn unable_to_isolate(&mut self, key: u32) -> io::Result<BTreeSet<Id>> {
        let (_, offsets) = self.first_ready(key, true)?;
        let queue = self.catalog.destinations.get(key);
        let annotation = queue.annotation(self.index, offsets.start)?;
        let Some(declined) = annotation.as_ref().and_then(|it| it.declined.as_ref()) else {
            return Ok(BTreeSet::new());
        };
        let (able, unable): (Vec<_>, Vec<_>) =
            self.catalog.consumers.connected(queue.log_id()).partition(|(id, it)| it.may_take(*id, &declined.builds));
        Ok(unable.into_iter().filter(|_| !able.is_empty()).map(|(id, _)| id).collect())
    }

    /// Whether ordinary messages are ready, and go before the next suspect.
    pub(crate) fn is_turn_of_others(&self, key: u32) -> io::Result<bool> {
        Ok(self.catalog.queue(key)?.has_served_suspect && self.catalog.ordinary(key)? > 0)
    }

    /// Like [`Self::withholds`], for the first suspect.
    pub(crate) fn withholds_suspect(&mut self, key: u32) -> io::Result<bool> {
        let (_, offsets) = self.first_ready(key, true)?;
        self.withholds(key, offsets.start)
    }

    fn can_lease_suspect(&self, key: u32) -> io::Result<bool> {
        Ok(self.catalog.queue(key)?.suspects > 0 && self.catalog.leasable(key)? > 0)
    }

    /// Gives a group of suspects to each idle consumer that may isolate, in turn.
    pub(super) fn isolate_suspects(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        if !self.can_lease_suspect(key)? || self.is_turn_of_others(key)? {
            return Ok(());
        }
        let unable = self.unable_to_isolate(key)?;
        let consumers = &self.catalog.consumers;
        let Isolation { free, elsewhere } = self.isolation(key);
        let in_turn = self.catalog.takers(key).map(|(_, id)| id);
        let idle = in_turn.filter(|id| consumers.get(*id).is_some_and(|it| it.held == 0) && !elsewhere.contains(id));
        for id in Vec::from_iter(idle.filter(|id| !unable.contains(id)).take(free)) {
            if !self.can_lease_suspect(key)? || self.withholds_suspect(key)? {
                break;
            }
            let mut taken = self.take_consumer(id)?;
            self.grant_suspects(key, &mut taken, emit)?;
            self.put_consumer(taken);
            self.catalog.queue_mut(key)?.last_served = id;
        }
        Ok(())
    }

    /// Leases the first suspect to a consumer that holds nothing, and with it as many as each of them allows: half of those that
    /// it last died with. A consumer that polls has no credit, and so gets one.
    pub(crate) fn grant_suspects(&mut self, key: u32, taken: &mut Taken, emit: EffectSink<'_>) -> io::Result<()> {
        let mut size = taken.consumer.credit();
        while self.can_lease_suspect(key)? {
            let (lane, offsets) = self.first_ready(key, true)?;
            let annotation = self.catalog.destinations.get(key).annotation(self.index, offsets.start)?;
            size = size.min(annotation.map_or(0, |annotation| annotation.died_among / 2).into());
            if taken.consumer.held > 0 && (taken.consumer.held >= size || self.withholds(key, offsets.start)?) {
                break;
            }
            self.grant(key, taken, lane, offsets.start..offsets.start + 1, emit)?;
        }
        taken.consumer.is_isolating = true;
        let now = self.catalog.time;
        let queue = self.catalog.queue_mut(key)?;
        queue.suspects_since = now;
        queue.has_served_suspect = true;
        Ok(())
    }

    /// Whether the ready suspects wait for an idle consumer, and which consumer is drained for them. That is the one with the
    /// fewest leases, unless one isolates and so will be idle next.
    pub(super) fn hold_back_suspects(&mut self, key: u32) -> io::Result<(bool, Option<Id>)> {
        if self.catalog.queue(key)?.suspects == 0 {
            return Ok((false, None));
        }
        let Isolation { free, elsewhere } = self.isolation(key);
        let unable = self.unable_to_isolate(key)?;
        let connected = self.catalog.consumers.connected(self.catalog.destinations.get(key).log_id());
        let receiving = Vec::from_iter(connected.filter(|(id, it)| it.is_receiving() && !elsewhere.contains(id)));
        let has_others = receiving.len() > 1 && self.catalog.rules().isolates_by_halving();
        let holds_back = has_others || free == 0 || !unable.is_empty() || self.drain_deadline(key)?.is_some();
        let drains = holds_back && free > 0 && !self.is_turn_of_others(key)?;
        let next_idle = receiving
            .into_iter()
            .filter(|(id, _)| !unable.contains(id))
            .min_by_key(|(_, it)| (!it.is_isolating, it.held));
        Ok((holds_back, next_idle.map(|(id, _)| id).filter(|_| drains)))
    }

    /// Until when a queue's only consumer is drained, if that is still ahead.
    fn drain_deadline(&self, key: u32) -> io::Result<Option<Time>> {
        let queue = self.catalog.queue(key)?;
        let deadline = Time(queue.suspects_since.0.saturating_add(queue.settings.lease_ms));
        Ok((deadline > self.catalog.time).then_some(deadline))
    }

    /// When the ready suspects may get a consumer without a command for their queue.
    pub(super) fn suspects_review(&self, key: u32) -> io::Result<Option<Time>> {
        if self.catalog.queue(key)?.suspects == 0 {
            return Ok(None);
        }
        if self.isolation(key).elsewhere.is_empty() {
            return self.drain_deadline(key);
        }
        Ok(Some(Time((self.catalog.time.0 / ISOLATION_REVIEW_MS + 1).saturating_mul(ISOLATION_REVIEW_MS))))
    }
}
