//! Declined jobs. One is not given to a build that has declined it, and times out only while no connected consumer may take it.

use std::collections::{BTreeSet, VecDeque};

use restante_proto::queue::LeaseStatus;
use restante_proto::{ConsumerId, Id, Offset, Time, limits};

use crate::rules::delivery::retries::shortened;
use crate::state::later;
use crate::{Destination, Model, Stored, Work};

fn times_out_at(of: &Destination, offset: Offset) -> Time {
    let (since, _) = of.messages[&offset].declined.as_ref().expect("the job was declined");
    later(of.queue.taker_left_at.max(*since), of.queue.settings.effective_decline_timeout_ms())
}

impl Model {
    /// Whether a consumer may be given a job that these builds have declined.
    pub(super) fn may_take(&self, id: ConsumerId, builds: Option<&BTreeSet<u64>>) -> bool {
        !builds
            .into_iter()
            .flatten()
            .any(|build| [Some(self.log_of(id)), self.consumers[&id].build].contains(&Some(*build)))
    }

    /// Without a build, or with too many of them, the job is postponed for as long as it has waited.
    pub(in crate::rules) fn decline(
        &mut self,
        id: Id,
        offset: Offset,
        build: Option<u64>,
        reason: &str,
    ) -> LeaseStatus {
        let was_suspect = self.destinations[&id].messages[&offset].history.is_suspect;
        let earlier = self.destinations[&id].messages[&offset].declined.clone();
        let (since, mut builds) = earlier.unwrap_or((self.now.elapsed, BTreeSet::new()));
        self.fail_delivery(id, offset, Some(shortened(reason, limits::SHORT_ERROR_BYTES)));
        self.refund(id, offset);
        builds.extend(build);
        let has_taker = self.connected(id).any(|(id, _)| self.may_take(*id, Some(&builds)));
        self.destinations[&id].messages[&offset].history.is_suspect = was_suspect && has_taker;
        let of = &self.destinations[&id];
        let waited_ms = self.now.elapsed.0 - since.0;
        let job = &of.messages[&offset];
        let lanes = of.declined();
        let is_alike = |it: &Stored| (it.message.priority, it.declined_by()) == (job.message.priority, Some(&builds));
        let has_lane =
            lanes.len() < limits::DECLINED_LANES_MAX || lanes.iter().any(|it| is_alike(&of.messages[&it[0]]));
        let mut delay_ms = 0;
        if build.is_none() || builds.len() > limits::DECLINING_BUILDS_MAX || !has_lane {
            if waited_ms >= of.queue.settings.effective_decline_timeout_ms()
                && !has_taker
                && self.can_dead_letter(id, job)
            {
                self.dead_letter(id, offset);
                return LeaseStatus::DeadLettered;
            }
            builds = BTreeSet::new();
            delay_ms = waited_ms.clamp(limits::POSTPONE_MS.0, limits::POSTPONE_MS.1);
        }
        let job = &mut self.destinations[&id].messages[&offset];
        job.declined = Some((since, builds));
        job.backoff_from = None;
        self.give_back(id, offset, delay_ms);
        LeaseStatus::Released
    }

    /// Deals the declined jobs of at least this priority to the consumers that may take them, one at a time.
    pub(in crate::rules) fn dispatch_declined(&mut self, queue: Id, priority: u8, draining: Option<ConsumerId>) {
        for lane in self.destinations[&queue].declined() {
            let of = &self.destinations[&queue];
            let mut takers = VecDeque::from(self.in_turn(queue));
            let first = &of.messages[&lane[0]];
            if first.message.priority < priority {
                return;
            }
            takers.retain(|id| Some(*id) != draining && self.may_take(*id, first.declined_by()));
            for offset in self.within_limits(of, lane) {
                let Some(id) = takers.pop_front() else { break };
                if self.withholds(queue, offset) {
                    return;
                }
                self.lease(id, offset);
                takers.extend((self.consumers[&id].credit() > 0).then_some(id));
            }
        }
    }

    /// The time of the declined jobs starts again when a consumer leaves that might have taken one.
    pub(in crate::rules) fn lose_taker(&mut self, id: ConsumerId) {
        let consumer = &self.consumers[&id];
        let of = &self.destinations[&consumer.queue.id];
        let has_lane = of.declined().iter().any(|it| self.may_take(id, of.messages[&it[0]].declined_by()));
        if consumer.attachment.server.is_some() && (has_lane || !consumer.leases.is_empty()) {
            self.destinations[&consumer.queue.id].queue.taker_left_at = self.now.elapsed;
        }
    }

    /// The lanes that every connected consumer has declined, if there is one.
    pub(crate) fn declined_by_all(&self, of: &Destination) -> Vec<Vec<Offset>> {
        let mut lanes = of.declined();
        lanes.retain(|lane| {
            self.connected(of.id).map(|(id, _)| self.may_take(*id, of.messages[&lane[0]].declined_by())).max()
                == Some(false)
        });
        lanes
    }

    pub(in crate::rules) fn declined_review(&self, of: &Destination) -> Option<Time> {
        let first = self.declined_by_all(of).iter().map(|lane| times_out_at(of, lane[0])).min()?;
        of.purge.is_none().then_some(first.max(self.now.elapsed))
    }

    /// The jobs of a lane time out in their order.
    pub(in crate::rules) fn dead_letter_declined(&mut self, id: Id) {
        let of = self.destinations[&id].clone();
        let now = self.now.elapsed;
        for lane in self.declined_by_all(&of).into_iter().filter(|_| of.purge.is_none()) {
            for offset in lane.into_iter().take_while(|offset| times_out_at(&of, *offset) <= now) {
                if self.stops_at(Work::Redrive, self.log_of(id), (0, offset.0, 0)) {
                    return;
                }
                self.retry_or_dead_letter(id, offset, true, Some(limits::POSTPONE_MS.1));
            }
        }
    }
}
