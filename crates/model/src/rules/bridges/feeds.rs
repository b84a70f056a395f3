//! What enters a bridge's buffer: publishes, last values and their deletions, and the jobs that a queue's own consumers leave.

use std::sync::Arc;

use restante_proto::bridge::{BufferPolicy, Feed};
use restante_proto::messaging::sharing::{InboxSettings, Overflow, WhenFull};
use restante_proto::queue::History;
use restante_proto::request::operation::Outcome;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{ErrorCode, Id, Name, NamespaceId, Offset, limits};

use crate::rules::destinations::capacity::Load;
use crate::state::{Rest, ensure, invalid};
use crate::{
    Applied, Arrival, Binding, Destination, Handling, Message, Model, Removal, Role, Stored, Subscribed, Uncopied,
    Work, covers,
};

/// Bridges decline a job under this build.
const BUILD: u64 = 0;
/// The error that such a job shows.
const STAYS: &str = "a bridge leaves a job with dependencies or dependents to the workers of this cluster";

impl Model {
    /// A stopped feed stays as it is. Any other gets back the subscriptions that were deleted.
    pub(super) fn change_feed(&mut self, call: &Applied, id: Id, new: Option<Feed>) -> Result<(), ErrorCode> {
        let end = &self.destinations[&id];
        ensure(end.source_end().is_some() == new.is_some(), invalid("the end has another direction"))?;
        let Some((old, new)) = end.source_end().filter(|it| !it.is_stopped).zip(new) else { return Ok(()) };
        let subscribed = Vec::from_iter(end.subscriptions.keys().map(|(filter, _)| filter.clone()));
        if old.feed == new && new.source.filters().iter().all(|filter| subscribed.contains(filter)) {
            return Ok(());
        }
        ensure(old.feed.source.can_become(&new.source), invalid("the end has another source"))?;
        if let added @ 1.. = new.source.filters().len().saturating_sub(subscribed.len()) {
            self.check_storage(call, added as u64 * limits::OBJECT_COST_BYTES)?;
        }
        let copied = if old.feed.has_last_values { subscribed } else { Vec::new() };
        self.start_feed(call, id, &copied, new);
        Ok(())
    }

    /// Starts to copy the last values of all filters but the `copied` ones.
    pub(super) fn start_feed(&mut self, call: &Applied, id: Id, copied: &[Name], feed: Feed) {
        let overflow = if feed.when_full == BufferPolicy::DropOldest { Overflow::DropOldest } else { Overflow::Reject };
        let settings = InboxSettings { overflow, max_bytes: feed.max_bytes, ..InboxSettings::default() };
        let source = self.destinations[&id].source_end_mut().expect("the end is a source");
        let filters = feed.source.filters();
        source.uncopied.retain(|it| copied.contains(&it.filter));
        for filter in filters.iter().rev().filter(|filter| !copied.contains(filter)) {
            source.uncopied.push(Uncopied { filter: filter.clone(), added_by: call.id, from: None });
        }
        source.uncopied.retain(|it| feed.has_last_values && filters.contains(&it.filter));
        source.feed = feed;
        self.subscribe_buffer(id);
        self.refill(id);
        self.set_inbox(id, settings).expect("a buffer retains nothing");
    }

    /// An end has exactly the subscriptions of its feed. They belong to its owner, whoever changes them, and create no topics.
    pub(in crate::rules) fn subscribe_buffer(&mut self, id: Id) {
        let end = &mut self.destinations[&id];
        end.subscriptions = Default::default();
        let Some(feed) = end.source_end().filter(|it| !it.is_stopped).map(|it| it.feed.clone()) else { return };
        let when_full = if feed.when_full == BufferPolicy::Reject { WhenFull::Reject } else { WhenFull::Skip };
        for filter in feed.source.filters() {
            let by = end.account.clone();
            let subscribed = Subscribed {
                when_full,
                by,
                co_owners: Vec::new(),
                is_of_session: false,
                is_at_most_once: false,
                is_stated: false,
            };
            end.subscriptions.put((filter.clone(), Binding::Filter), subscribed);
        }
    }

    pub(super) fn stop_feed(&mut self, id: Id) {
        if let Some(source) = self.destinations[&id].source_end_mut() {
            source.is_stopped = true;
            source.uncopied.clear();
        }
        self.subscribe_buffer(id);
    }

    /// One step copies from one filter what the end's owner may read.
    pub(super) fn copy_last_values(&mut self, id: Id) -> Result<Outcome, ErrorCode> {
        let owner = self.standing_actor(&self.destinations[&id].account).ok_or(ErrorCode::NotOwner)?.clone();
        let before = self.destinations[&id].end;
        if let Some(copy) = self.destinations[&id].source_end_mut().and_then(|it| it.uncopied.pop()) {
            let is_wanted = |topic: &str, value: &Message| covers(&copy.filter, topic) && value.id < copy.added_by;
            let next = self.replay_where(id, &owner, is_wanted, copy.from.as_deref().unwrap_or_default());
            let source = self.destinations[&id].source_end_mut().expect("the end is a source");
            source.uncopied.extend(next.map(|topic| Uncopied { from: Some(topic), ..copy }));
        }
        let end = &self.destinations[&id];
        let left = end.source_end().map_or(0, |it| it.uncopied.len());
        Ok(Outcome::Changed { changed: (end.end.0 - before.0) as u32, skipped: left as u32 })
    }

    /// The buffers that carry a last value which an operator deletes get a marked copy of it, even if they are full.
    pub(in crate::rules) fn delete_last_value(&mut self, namespace: NamespaceId, topic: &Name) {
        let value = self.namespaces.get(&namespace).map(|it| it.last_values[topic].message.clone());
        value.into_iter().for_each(|value| self.announce_deletion(namespace, topic, &value));
        self.set_last_value(namespace, topic.clone(), None);
    }

    fn announce_deletion(&mut self, namespace: NamespaceId, topic: &Name, value: &Arc<Message>) {
        let carries = |end: &&Destination| {
            end.source_end().is_some_and(|it| it.feed.has_last_values)
                && end.subscriptions.iter().any(|((filter, _), subscribed)| {
                    covers(filter, topic) && self.policy(subscribed, end, topic).is_some_and(|it| it != Handling::Hold)
                })
        };
        for id in Vec::from_iter(self.all(namespace, Role::Client).filter(carries).map(|end| end.id)) {
            let history = History { is_cleared: true, ..History::default() };
            let copy = Stored { history, is_moved: true, entered_at: self.now.elapsed, ..Stored::new(value.clone()) };
            self.append(id, copy, Arrival::Cleared);
        }
    }

    /// Records that the destination has confirmed the buffer of `id` up to `offset`, if that is a source end.
    pub(in crate::rules) fn confirm_buffer(&mut self, id: Id, offset: Offset) {
        let log = self.log_of(id);
        let offset = offset.min(self.destinations[&id].end);
        if let Some(source) = self.destinations[&id].source_end_mut().filter(|it| !it.reads_topic()) {
            source.committed = Some((log, offset.max(source.committed_in(log).unwrap_or_default())));
        }
    }

    /// Has the queue that feeds the buffer of `id` reviewed, if there is one.
    pub(in crate::rules) fn refill(&mut self, id: Id) {
        let queue = self.feeding_queue(&self.destinations[&id]).map(|it| it.id);
        self.entry.to_review.extend(queue);
    }

    /// Has every queue that feeds a bridge reviewed, because the owner of that may have regained a permission.
    pub(in crate::rules) fn refill_all(&mut self) {
        self.destinations.keys_where(|it| it.bridge.is_some()).into_iter().for_each(|id| self.refill(id));
    }

    /// Whether a buffer takes jobs from its queue: it has a connected consumer, and its owner may consume that queue.
    pub fn takes_jobs(&self, end: &Destination, queue: &Destination) -> bool {
        let owner = self.standing_actor(&end.account);
        end.connected_to().is_some()
            && owner.is_some_and(|actor| self.permits(actor, Action::Consume, Kind::Queue, &queue.name))
    }

    /// Moves the ordinary ready jobs of a queue in the order and within the limits of leases, each to the emptiest buffer. A buffer
    /// that has no room for one gets no later one in this review. An empty one has room for any.
    pub(in crate::rules) fn forward(&mut self, queue: Id) {
        let of = &self.destinations[&queue];
        let mut ends = Vec::from_iter(self.bridges_of(of).filter(|end| self.takes_jobs(end, of)).map(|end| end.id));
        while !ends.is_empty()
            && let of = &self.destinations[&queue]
            && let Some(&offset) = self.within_limits(of, of.ordinary()).first()
        {
            let job = of.messages[&offset].clone();
            let held = |id: &Id| self.destinations[id].messages.count();
            let load = Load::of(&job.message);
            let has_room = |id: &Id| {
                held(id) < limits::BRIDGE_JOBS_MAX
                    && self.has_capacity(*id, load)
                    && self.admits_move(queue, *id, load.bytes)
            };
            ends.retain(|id| held(id) == 0 || has_room(id));
            let Some(end) = ends.iter().copied().min_by_key(held) else { return };
            if self.withholds(queue, offset) {
                return;
            }
            if self.stops_at(Work::Forwarding, self.log_of(queue), (0, offset.0, 0)) {
                return self.leave(Work::Review, self.log_of(queue), Some(Rest::All));
            }
            self.entry.work.has_progressed = true;
            self.destinations[&queue].end_turn(&job);
            if self.has_relations(queue, job.message.id) {
                self.decline(queue, offset, Some(BUILD), STAYS);
                continue;
            }
            self.spend(queue, Some(offset), |limit| limit.per_ms);
            self.remove(queue, offset, Removal::Forwarded);
            let copy = Stored { is_moved: job.expires().is_none(), is_claimed: true, ..Stored::new(job.message) };
            self.append(end, copy, Arrival::Forwarded);
            self.issue_receipts();
        }
    }

    /// Whether a job reads the results of others, or others wait for it. No result crosses a bridge.
    fn has_relations(&self, queue: Id, job: Id) -> bool {
        let job = self.job_key(queue, job);
        self.nodes.get(&job).is_some_and(|node| {
            let has_dependencies = node.waiter.as_ref().is_some_and(|it| it.progress().total > 0);
            has_dependencies || node.is_awaited || node.continues.is_some() || !self.dependents(job).is_empty()
        })
    }
}
