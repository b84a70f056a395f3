//! The model's queue consumers and leases.

use restante_proto::limits::CLOSED_GRACE_MS;
use restante_proto::queue::{LeaseStatus, Nack, Settlement, Tags};
use restante_proto::sharing::Address;
use restante_proto::{Id, RequestId};

use super::model::{End, Model};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attachment {
    Connected,
    Lost { until: u64 },
    Sessionless,
    Ended { at: u64 },
}

#[derive(Debug, Clone, Copy)]
pub struct Lease {
    pub offset: u64,
    pub deadline: u64,
    pub status: LeaseStatus,
}

#[derive(Debug, Clone)]
pub struct Consumer {
    pub id: Id,
    pub request_id: RequestId,
    pub queue: Address,
    pub attachment: Attachment,
    pub connection: u32,
    pub prefetch: u32,
    pub lease_ms: Option<u64>,
    pub reports_starts: bool,
    pub started: u64,
    /// Every lease that it was ever granted. Index 0 is tag 1.
    pub leases: Vec<Lease>,
    /// The earliest deadline since its leases were last checked. It decides which consumer's leases expire first.
    pub check_at: Option<u64>,
}

impl Consumer {
    /// The running leases, with their tags.
    pub fn running(&self) -> Vec<(u64, Lease)> {
        (1..).zip(self.leases.iter().copied()).filter(|(_, lease)| lease.status == LeaseStatus::Leased).collect()
    }

    pub fn status(&self, tag: u64) -> LeaseStatus {
        self.leases.get(tag as usize - 1).map_or(LeaseStatus::NotGranted, |lease| lease.status)
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.attachment, Attachment::Ended { .. })
    }

    pub fn has_credit(&self) -> bool {
        self.attachment == Attachment::Connected && self.running().len() < self.prefetch as usize
    }

    /// Whether the state is sure to know how all of its leases have ended.
    pub fn is_remembered(&self, now: u64) -> bool {
        self.leases.iter().filter(|lease| lease.status != LeaseStatus::Acked).count() <= 64
            && !matches!(self.attachment, Attachment::Ended { at } if at + 10 * 60 * 1000 < now)
    }

    fn grace_end(&self) -> Option<u64> {
        if let Attachment::Lost { until } = self.attachment { Some(until) } else { None }
    }

    pub fn due(&self) -> Option<u64> {
        self.running().iter().map(|(_, lease)| lease.deadline).chain(self.grace_end()).min()
    }

    fn set_deadline(&mut self, tag: u64, deadline: u64) {
        self.leases[tag as usize - 1].deadline = deadline;
        self.check_at = Some(self.check_at.map_or(deadline, |at| at.min(deadline)));
    }

    fn report_started(&mut self, started: u64) {
        self.started = self.started.max(started.min(self.leases.len() as u64));
    }
}

impl Model {
    /// The index of the consumer with an id as clients know it.
    pub fn consumer_index(&self, id: Id) -> usize {
        self.consumers.iter().position(|consumer| self.base.apply(consumer.id) == id).expect("a known consumer")
    }

    pub fn lease_ms(&self, index: usize) -> u64 {
        let consumer = &self.consumers[index];
        if consumer.has_ended() { 0 } else { consumer.lease_ms.unwrap_or(self.logs[&consumer.queue].settings.lease_ms) }
    }

    /// Leases the next message to a consumer, and returns its tag and offset.
    pub fn grant(&mut self, index: usize) -> (u64, u64) {
        let (queue, deadline) = (self.consumers[index].queue.clone(), self.time + self.lease_ms(index));
        let offset = self.logs[&queue].next_to_lease().expect("a message is ready");
        self.message(&queue, offset).is_leased = true;
        let consumer = &mut self.consumers[index];
        consumer.leases.push(Lease { offset, deadline, status: LeaseStatus::Leased });
        let tag = consumer.leases.len() as u64;
        consumer.set_deadline(tag, deadline);
        consumer.report_started(if consumer.reports_starts { 0 } else { tag });
        (tag, offset)
    }

    /// Ends a running lease with the status that `end` returns, given the queue and the message's offset.
    fn end_lease(&mut self, index: usize, tag: u64, end: impl FnOnce(&mut Self, &Address, u64) -> LeaseStatus) {
        let (queue, offset) =
            (self.consumers[index].queue.clone(), self.consumers[index].leases[tag as usize - 1].offset);
        self.message(&queue, offset).is_leased = false;
        self.consumers[index].leases[tag as usize - 1].status = end(self, &queue, offset);
    }

    /// Ends a lease that the consumer has not settled. `unstarted` applies to a message that it has not started.
    fn lapse(&mut self, index: usize, tag: u64, error: &str, unstarted: Option<Nack>) {
        let failure = Nack::Retry { delay_ms: None, error: Some(error.to_owned()) };
        let nack = if tag <= self.consumers[index].started { Some(failure) } else { unstarted };
        self.end_lease(index, tag, |model, queue, offset| {
            match nack {
                Some(nack) => _ = model.nack(queue, offset, &nack),
                None => model.give_back(queue, offset, 0),
            }
            LeaseStatus::Expired
        });
    }

    /// Ends a sessionless consumer with its last lease.
    pub fn tidy(&mut self, index: usize) {
        let consumer = &mut self.consumers[index];
        if consumer.running().is_empty() {
            consumer.check_at = None;
            if consumer.attachment == Attachment::Sessionless {
                consumer.attachment = Attachment::Ended { at: self.time };
            }
        }
    }

    pub fn settle(
        &mut self,
        index: usize,
        started: u64,
        settlements: &[(Tags, Settlement)],
    ) -> Vec<(Tags, LeaseStatus)> {
        self.consumers[index].report_started(started);
        let mut statuses = Vec::new();
        for (tags, settlement) in settlements {
            for tag in tags.first.0..=tags.last.0 {
                match settlement {
                    _ if self.consumers[index].status(tag) != LeaseStatus::Leased => {}
                    Settlement::Ack => self.end_lease(index, tag, |model, queue, offset| {
                        model.remove(queue, offset, End::Acked);
                        LeaseStatus::Acked
                    }),
                    Settlement::Nack(nack) => {
                        self.end_lease(index, tag, |model, queue, offset| model.nack(queue, offset, nack))
                    }
                    Settlement::Extend { lease_ms } => {
                        let deadline = self.time + lease_ms.unwrap_or(self.lease_ms(index));
                        self.consumers[index].set_deadline(tag, deadline);
                    }
                }
                statuses.push((restante_proto::Tag(tag).into(), self.consumers[index].status(tag)));
            }
        }
        self.tidy(index);
        statuses
    }

    pub fn close_consumer(&mut self, index: usize, started: u64) {
        if !self.consumers[index].has_ended() {
            self.consumers[index].report_started(started);
            for (tag, _) in self.consumers[index].running() {
                self.lapse(index, tag, "the consumer closed without an ack", None);
            }
            self.consumers[index].attachment = Attachment::Ended { at: self.time };
            self.tidy(index);
        }
    }

    pub fn lose_consumer(&mut self, index: usize, closed_by_client: bool) {
        let consumer = &mut self.consumers[index];
        if consumer.attachment == Attachment::Connected {
            let grace_ms = self.logs[&consumer.queue].settings.grace_ms;
            let grace_ms = if closed_by_client { grace_ms.min(CLOSED_GRACE_MS) } else { grace_ms };
            consumer.attachment = Attachment::Lost { until: self.time + grace_ms };
        }
    }

    /// Ends the consumers of a queue that is being deleted.
    pub fn end_consumers(&mut self, queue: &Address) {
        for consumer in self.consumers.iter_mut().filter(|consumer| consumer.queue == *queue && !consumer.has_ended()) {
            for (tag, _) in consumer.running() {
                consumer.leases[tag as usize - 1].status = LeaseStatus::Expired;
            }
            (consumer.attachment, consumer.check_at) = (Attachment::Ended { at: self.time }, None);
        }
    }

    pub fn expire_leases(&mut self) {
        let now = self.time;
        let due = |(index, consumer): (usize, &Consumer)| {
            Some((consumer.check_at.into_iter().chain(consumer.grace_end()).min().filter(|at| *at <= now)?, index))
        };
        while let Some((_, index)) = self.consumers.iter().enumerate().filter_map(due).min() {
            let is_dead = self.consumers[index].grace_end().is_some_and(|until| until <= now);
            for (tag, lease) in self.consumers[index].running() {
                if is_dead {
                    self.lapse(index, tag, "the consumer died or lost its connection", Some(Nack::Release));
                } else if lease.deadline <= now {
                    self.expired_leases.insert((self.base.apply(self.consumers[index].id), tag));
                    self.lapse(index, tag, "the lease expired", Some(Nack::Release));
                }
            }
            let consumer = &mut self.consumers[index];
            if is_dead {
                consumer.attachment = Attachment::Ended { at: now };
            }
            consumer.check_at = consumer.running().iter().map(|(_, lease)| lease.deadline).min();
            self.tidy(index);
        }
    }
}
