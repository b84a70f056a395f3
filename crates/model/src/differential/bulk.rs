//! Draws commands that affect many messages at once, so that histories with a small budget leave work unfinished.

use bytes::Bytes;
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::limits::usage::Resource;
use restante_proto::messaging::retention::Retention;
use restante_proto::messaging::session::{Replay, SessionChange, SessionSubscription, Source};
use restante_proto::messaging::sharing::{Address, InboxSettings, LastValue, Overflow, SendOptions, Target};
use restante_proto::queue::QueueSetting;
use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::request::run::SendGroup;

use super::commands::encode;
use super::draw::Draw;
use crate::{Destination, Role};

impl Draw<'_> {
    pub(super) fn bulk_command(&self) -> Option<Bytes> {
        if !self.model.held_copies.is_empty() && self.flag() {
            return self.suspension_command();
        }
        match self.dice.below(10) {
            0..3 => self.send_burst(),
            3 => self.set_last_value(),
            4 => self.replay_all().or_else(|| self.set_last_value()),
            5 => self.ack_all(),
            6 => self.operate(self.end_delayed()?),
            _ => self.operate(self.shrink(self.fullest()?)),
        }
    }

    fn fullest(&self) -> Option<&Destination> {
        let all = self.model.all(self.actor.namespace, self.dice.pick(&[Role::Client, Role::Queue, Role::Topic]));
        all.max_by_key(|it| it.messages.size() + it.inbox.retained.size())
    }

    /// Messages that are due, or expire, together.
    fn send_burst(&self) -> Option<Bytes> {
        let (producer, sequence, confirmed) = self.numbering()?;
        let address = self.fullest()?.place().address;
        let [delay_ms, ttl_ms] = [(); 2].map(|()| self.dice.pick(&[0, 0, 20, 100]));
        let options =
            Some(Box::new(SendOptions { delay_ms, ttl_ms, receipt: self.dice.one_in(4), ..SendOptions::default() }));
        let contents = Vec::from_iter((0..5).map(|_| self.content()));
        let groups = vec![SendGroup { to: address.target(), count: 5, options, keys: Vec::new() }];
        let sizes = contents.iter().map(|content| content.len() as u32).collect();
        encode(Command::SendBatch { producer, sequence, confirmed, groups, sizes }, &contents)
    }

    fn set_last_value(&self) -> Option<Bytes> {
        let (producer, sequence, confirmed) = self.numbering()?;
        let topic = self.topic();
        let ttl_ms = self.dice.pick(&[0, 3000]);
        let last_value = Some(LastValue::Set);
        let to = Target::Topic(&topic);
        let options = SendOptions { ttl_ms, last_value, ..SendOptions::default() };
        encode(Command::SendWithOptions { producer, sequence, confirmed, to, options }, &[self.content()])
    }

    fn replay_all(&self) -> Option<Bytes> {
        let producer = self.dice.choose(self.model.sessions.values().filter(|it| it.is_connected))?.producer;
        let source = Source::Topics(self.dice.name(&[">", "a.>"]));
        let when_full = self.when_full();
        let subscription = SessionSubscription { includes_parent: true, when_full, is_at_most_once: false, options: 0 };
        let change = SessionChange::Subscribe { source, subscription, replay: Replay::Always };
        encode(Command::UpdateSession { request_id: self.request_id(), producer, change }, &[])
    }

    /// Fills the acked messages that an inbox retains.
    fn ack_all(&self) -> Option<Bytes> {
        let client = self.inbox()?;
        let registration = client.id;
        let epoch = client.inbox.epoch;
        let up_to = client.end;
        let name = Some(client.name.as_str());
        encode(Command::Ack { registration, epoch, up_to, ranges: Vec::new(), request_id: None, name }, &[])
    }

    fn end_delayed(&self) -> Option<Operation> {
        let delayed = self.dice.choose(self.model.scheduled.values())?.clone();
        Some(match (self.dice.below(3), delayed.to) {
            (0, _) => Operation::DeleteObjects {
                user: delayed.owner?.user,
                resource: Resource::DelayedMessages,
                key: None,
                as_of: None,
            },
            (1, Address::Topic(topic)) => Operation::DeleteTopic { topic },
            (1, Address::Queue(queue)) => Operation::RunNow { queue, job: Some(delayed.stored.message.id) },
            (_, to) => Operation::CancelScheduled { to, id: None },
        })
    }

    fn shrink(&self, of: &Destination) -> Operation {
        let dice = self.dice;
        let name = of.name.clone();
        match (dice.below(12), of.role) {
            (0, _) => Operation::UpdateQuotas(vec![ClusterQuota::InboxMessages(dice.rarely(|| 4))]),
            (1 | 2, _) => Operation::Purge(of.place().address),
            (3 | 4, Role::Queue) => {
                Operation::Redrive { queue: name, to: Some(self.queue()), from: of.floor(), up_to: None }
            }
            (_, Role::Queue) => Operation::UpdateQueue {
                queue: name,
                settings: vec![QueueSetting::TtlMs(dice.maybe(|| dice.pick(&[20, 100])))],
            },
            (_, Role::Topic) => {
                let max_age_ms = dice.rarely(|| 100);
                let last_per_key = !of.topic.retention.last_per_key;
                let retention =
                    Retention { max_age_ms, max_messages: dice.rarely(|| 2), max_bytes: None, last_per_key };
                Operation::SetRetention { topic: name, retention: Some(retention) }
            }
            _ => {
                let retain_messages = dice.pick(&[1, 100, 100, 100]);
                let retain_ms = dice.pick(&[0, 50, 100, 3000]);
                let overflow = Overflow::DropOldest;
                let max_bytes = dice.one_in(3).then_some(800);
                Operation::SetInbox {
                    client: name,
                    settings: InboxSettings { overflow, retain_messages, retain_ms, max_bytes },
                }
            }
        }
    }
}
