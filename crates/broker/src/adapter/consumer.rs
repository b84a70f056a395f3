//! The settlements of one consumer of a queue, and the renewal of its leases.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use restante_proto::queue::{PrefetchChange, Settlement, Tags};
use restante_proto::request::command::Command;
use restante_proto::wire::frame;
use restante_proto::{ConsumerId, Epoch, RequestId, Tag, limits};
use restante_runtime::Instant;

/// A lease is renewed this often within its duration, so that one slow commit does not let it expire.
const RENEWALS_PER_LEASE: u32 = 3;
/// The shortest interval between renewals.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// A lease is first renewed after this time at the latest. That records its start, which a queue's timeout and the search for stuck
/// jobs count from, even if the lease is very long and the client settles nothing.
const FIRST_RENEWAL_MAX: Duration = Duration::from_secs(10);

/// Collects what an attached consumer has to tell its queue, and encodes that as commands.
#[derive(Debug)]
pub struct AdapterConsumer {
    id: ConsumerId,
    /// The last lease that was sent to the client.
    pub started: Tag,
    /// The settlements that are in no command yet, by their first tag and with their last.
    settlements: BTreeMap<Tag, (Tag, Settlement)>,
    /// The last change of the prefetch. Commands may overtake each other, so each one that can free a lease carries it.
    prefetch: Option<PrefetchChange>,
    is_prefetch_new: bool,
    renewal: Option<Box<Renewal>>,
}

#[derive(Debug, Default)]
struct Renewal {
    /// The open leases, each with the time from which the client could have worked on it.
    open: BTreeMap<Tag, Instant>,
    /// The last lease that the broker has passed on.
    last_arrived: u64,
    /// The first lease that was closed since the last call of [`AdapterConsumer::renew`].
    first_closed: Option<Tag>,
    /// Since when the connection has had no room for further leases, without one arriving.
    withheld_since: Option<Instant>,
    lease_ms: u64,
    due: Option<Instant>,
}

impl Renewal {
    fn interval(&self) -> Duration {
        (Duration::from_millis(self.lease_ms) / RENEWALS_PER_LEASE).max(RENEWAL_INTERVAL_MIN)
    }
}

impl AdapterConsumer {
    /// A consumer whose leases need no renewal. It joins settlements into ranges, which a log entry may reject as too much work.
    pub(super) fn new(id: ConsumerId) -> Self {
        Self {
            id,
            started: Tag(0),
            settlements: BTreeMap::new(),
            prefetch: None,
            is_prefetch_new: false,
            renewal: None,
        }
    }

    /// A consumer that renews leases of `lease_ms` for a client that cannot. It settles single tags, which are never rejected as
    /// too much work, so the replies to its commands can be ignored.
    pub fn renewing(id: ConsumerId, lease_ms: u64) -> Self {
        Self { renewal: Some(Box::new(Renewal { lease_ms, ..Renewal::default() })), ..Self::new(id) }
    }

    /// Ends leases. Each tag may be settled once.
    pub fn settle(&mut self, tags: impl Into<Tags>, settlement: Settlement) {
        let Tags { first, last } = tags.into();
        if self.renewal.is_some() {
            for tag in (first.0..=last.0).map(Tag) {
                self.stop_renewing(tag);
                self.settlements.insert(tag, (tag, settlement.clone()));
            }
            return;
        }
        match self.settlements.range_mut(..first).next_back() {
            Some((_, (end, same))) if end.0 + 1 == first.0 && *same == settlement => *end = last,
            _ => _ = self.settlements.insert(first, (last, settlement)),
        }
    }

    /// Changes the limit of leases. With 0, the queue leases no more.
    pub fn set_prefetch(&mut self, prefetch: u32) {
        let revision = self.prefetch.map_or(1, |last| last.revision + 1);
        self.prefetch = Some(PrefetchChange { revision, prefetch });
        self.is_prefetch_new = true;
    }

    /// Whether a settlement or a change of the prefetch is in no command yet.
    pub fn has_changes(&self) -> bool {
        self.is_prefetch_new || !self.settlements.is_empty()
    }

    /// Takes as many changes as fit one command. It may overtake sends.
    pub fn take_command(&mut self, request_id: RequestId) -> Bytes {
        let mut settlements = Vec::new();
        let mut bytes = 0;
        while let Some(entry) = self.settlements.first_entry().filter(|_| settlements.len() < limits::SETTLEMENTS_MAX) {
            bytes += entry.get().1.bytes();
            if bytes > limits::SETTLE_BYTES_MAX && !settlements.is_empty() {
                break;
            }
            let (first, (last, settlement)) = entry.remove_entry();
            settlements.push((Tags { first, last }, settlement));
        }
        self.is_prefetch_new = false;
        let Self { id: consumer, started, prefetch, .. } = *self;
        frame::encode(&Command::Settle { request_id, consumer, started, settlements, prefetch })
    }

    /// The command that ends the consumer and returns its unsettled messages. It must follow the settlements.
    pub fn detach(&self, request_id: RequestId) -> Bytes {
        let delivered = Some(self.started.0);
        frame::encode(&Command::Detach { request_id, consumer: self.id, epoch: Epoch(0), delivered })
    }

    /// Returns a final command that records which messages a dead or hung client was sent. The consumer then ends with its
    /// connection, so the queue treats them as possible causes of a crash. A detach would count a failed attempt for each.
    pub fn abandon(self, request_id: RequestId) -> Bytes {
        Self { started: self.started, ..Self::new(self.id) }.take_command(request_id)
    }

    /// Starts to renew a new lease that lasts for `lease_ms`.
    pub fn on_leased(&mut self, tag: Tag, lease_ms: u64, now: Instant) {
        let Some(renewal) = &mut self.renewal else { return };
        renewal.open.insert(tag, now);
        renewal.last_arrived = tag.0;
        renewal.lease_ms = lease_ms;
        renewal.withheld_since = None;
        let due = now + renewal.interval().min(FIRST_RENEWAL_MAX);
        renewal.due = Some(renewal.due.map_or(due, |at| at.min(due)));
    }

    /// Forgets leases that the queue has ended.
    pub fn on_expired(&mut self, tags: Tags) {
        let Some(renewal) = &mut self.renewal else { return };
        renewal.open.retain(|tag, _| !(tags.first..=tags.last).contains(tag));
    }

    /// Stops renewing a lease that another command ends.
    pub fn stop_renewing(&mut self, tag: Tag) {
        let Some(renewal) = &mut self.renewal else { return };
        renewal.open.remove(&tag);
        renewal.first_closed = Some(renewal.first_closed.map_or(tag, |first| first.min(tag)));
    }

    /// Whether a lease that was passed to [`Self::on_leased`] has not ended.
    pub fn has_open_leases(&self) -> bool {
        self.renewal.as_ref().is_some_and(|renewal| !renewal.open.is_empty())
    }

    /// When [`Self::renew`] must be called at the latest.
    pub fn deadline(&self) -> Option<Instant> {
        self.renewal.as_ref()?.due
    }

    /// Queues the renewals that are due. A lease is renewed for up to `max` after it has arrived or an earlier one was
    /// closed. The broker may hold up to `withheld` further leases that the connection has no room for yet.
    pub fn renew(&mut self, max: Duration, withheld: u64, now: Instant) {
        let Some(renewal) = &mut self.renewal else { return };
        if let Some(closed) = renewal.first_closed.take() {
            renewal.open.range_mut(closed..).for_each(|(_, since)| *since = now);
        }
        let withheld_since = renewal.withheld_since.unwrap_or(now);
        renewal.withheld_since = (withheld > 0).then_some(withheld_since);
        let is_due = renewal.due.take_if(|at| *at <= now).is_some();
        if renewal.open.is_empty() && withheld == 0 {
            return;
        }
        renewal.due = renewal.due.or(Some(now + renewal.interval()));
        if !is_due {
            return;
        }
        let unseen = (1..=withheld).map(|ahead| (Tag(renewal.last_arrived + ahead), withheld_since));
        let all = renewal.open.iter().map(|(tag, since)| (*tag, *since)).chain(unseen);
        for (tag, _) in all.filter(|(_, since)| now.saturating_duration_since(*since) < max) {
            self.settlements.entry(tag).or_insert((tag, Settlement::Extend { lease_ms: Some(renewal.lease_ms) }));
        }
    }
}
