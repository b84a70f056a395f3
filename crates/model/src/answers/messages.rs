//! The queries that return messages. None of them is a delivery.

use bytes::Bytes;
use restante_proto::messaging::retention::Bookmark;
use restante_proto::messaging::sharing::Address;
use restante_proto::request::command::message_key;
use restante_proto::request::query::{Answer, MessageState, Page, Scheduled};
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::Action;
use restante_proto::wire::client::Delivery;
use restante_proto::{ErrorCode, Offset, Stamp, limits};

use crate::answers::page;
use crate::{Deadline, Delayed, Destination, Kept, Messages, Model, Status, Stored, needs};

impl Destination {
    fn messages_after(&self, after: Offset) -> impl Iterator<Item = (Delivery, Bytes)> {
        let following = self.messages.iter().filter(move |(offset, _)| **offset > after);
        following.filter_map(|(offset, stored)| Some((self.delivery(*offset)?, stored.message.content.clone())))
    }

    pub(super) fn peek(&self, after: Offset, limit: u32, now: Stamp) -> (Answer, Messages) {
        let Page { items, more } = page(self.messages_after(after), limit, limits::QUERY_RESULTS_MAX);
        let ready = self.ready();
        let states = items.iter().map(|(Delivery { offset, .. }, _)| match self.messages[offset].status {
            Status::Leased(..) => MessageState::InFlight,
            Status::Retrying(at) => MessageState::Retrying { at: Deadline::Elapsed(at).utc(now) },
            Status::Waiting if ready.contains(offset) => MessageState::Ready,
            Status::Waiting => MessageState::Blocked,
        });
        (Answer::Peek { id: self.id, states: Page { items: states.collect(), more } }, items)
    }

    pub(super) fn read(&self, after: Offset, limit: u32) -> (Answer, Messages) {
        let Page { items, more } = page(self.messages_after(after), limit, limits::READ_MESSAGES_MAX);
        let last = items.last().filter(|_| more).map_or(self.end, |(delivery, _)| delivery.offset);
        let next = Bookmark { log: self.id, after: last };
        let missed = self.topic.trimmed.0.saturating_sub(after.0);
        (Answer::Read { next, missed, end: self.end }, items)
    }

    pub(super) fn last_with_key(&self, key: &str) -> Result<(Answer, Messages), ErrorCode> {
        let with_key =
            self.messages_after(Offset(0)).filter(|(_, content)| message_key(content) == Some(key.as_bytes()));
        let on_disk = with_key.last().filter(|(delivery, _)| !self.messages[&delivery.offset].is_tiered);
        let may_be_tiered = self.tiered().any(|(_, stored)| stored.key.is_some());
        let missing = if may_be_tiered { ErrorCode::Tiered } else { ErrorCode::NoSuchKey };
        Ok((Answer::LastWithKey, vec![on_disk.ok_or(missing)?]))
    }

    pub(crate) fn backlog(&self, after: Offset, limit: u32) -> (Answer, Messages) {
        let items = page(self.messages_after(after), limit, limits::HTTP_INBOX_MESSAGES_MAX).items;
        let remaining = (self.messages.keys().filter(|offset| **offset > after).count() - items.len()) as u64;
        (Answer::Backlog { registration: self.id, remaining }, items)
    }

    pub(super) fn retained(&self, after: Offset, limit: u32) -> (Answer, Messages) {
        let following = self.inbox.retained.iter().filter(|(offset, _)| **offset > after);
        let messages = following.map(|(offset, Kept { message, .. })| {
            (Stored::new(message.clone()).delivery(*offset), message.content.clone())
        });
        let Page { items, more } = page(messages, limit, limits::HTTP_INBOX_MESSAGES_MAX);
        (Answer::Retained { registration: self.id, more }, items)
    }
}

impl Model {
    /// Lists inboxes and queues by age, and then publishes. The order of their topics is not specified, so a listing of
    /// all
    /// destinations is predicted only up to the first page that ends among the publishes.
    pub(super) fn list_scheduled(
        &self,
        actor: &Actor,
        to: Option<&Address>,
        start: Option<(u64, u64)>,
        limit: u32,
    ) -> Result<(Answer, Messages), ErrorCode> {
        if let Some(to @ (Address::Inbox(_) | Address::Queue(_))) = to {
            self.resolve(actor.namespace, to)?;
        }
        let position =
            |it: &Delayed| (it.destination.map_or(PUBLISHES, |id| self.id_base.strip(id).0), it.stored.message.id.0);
        let mut listed = Vec::from_iter(self.scheduled.values().filter(|it| {
            it.namespace == actor.namespace
                && !it.is_waiting
                && it.exchange.is_none()
                && to.is_none_or(|to| *to == it.to)
                && start.is_none_or(|(group, id)| position(it) >= (group.min(PUBLISHES), id))
                && it
                    .destination
                    .is_none_or(|id| self.destinations.get(&id).is_some_and(|of| self.is_visible(actor, of)))
                && self.meets(actor, &needs::on_address(Action::Consume, &it.to))
        }));
        listed.sort_by_key(|delayed| position(delayed));
        let described = listed.iter().map(|Delayed { to, due, stored, .. }| {
            let item = Scheduled { id: stored.message.id, to: to.clone(), due: due.utc(self.now) };
            (item, (stored.delivery(Offset(0)), stored.message.content.clone()))
        });
        let (items, messages): (Vec<_>, _) =
            page(described, limit, limits::QUERY_RESULTS_MAX).items.into_iter().unzip();
        Ok((Answer::Scheduled { next: listed.get(items.len()).map(|delayed| position(delayed)), items }, messages))
    }
}

/// In the listing of scheduled messages, the positions of publishes and broadcasts start here.
pub(crate) const PUBLISHES: u64 = 1 << 63;
