//! Draws commands that make routes hold their copies, and that release those again.

use bytes::Bytes;
use restante_proto::messaging::sharing::{Address, SendOptions, Target};
use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::request::run::SendGroup;
use restante_proto::security::access::AccessChange;
use restante_proto::{Id, Name};

use super::commands::encode;
use super::draw::Draw;
use crate::Owner;

impl Draw<'_> {
    /// Follows one cycle: a user subscribes and is disabled, messages are published, and the held copies are released or ended.
    pub(super) fn suspension_command(&self) -> Option<Bytes> {
        let model = self.model;
        let namespace = self.actor.namespace;
        let destinations = model.destinations.values().filter(|it| it.namespace == namespace);
        let subscribed = destinations.flat_map(|of| of.subscriptions.values().map(|it| &it.by));
        let bound = model.bindings.values().map(|it| &it.owner).filter(|it| it.namespace == namespace);
        let name = |owner: &Owner| Some(owner.user.as_ref()?.name.clone());
        let Some(user) = self.dice.choose(subscribed.chain(bound).filter_map(name)).filter(|_| !self.dice.one_in(6))
        else {
            let subscriber = self.address();
            let filter = self.dice.name(&[">", "a"]);
            return self.operate(Operation::SetSubscription { subscriber, filter, when_full: None });
        };
        let is_disabled = model.user(namespace, &user).is_some_and(|it| it.disabled);
        let holder = self.dice.choose(model.held_copies.keys());
        let holder = holder.and_then(|(log, _)| model.destinations.get(&model.id_base.apply(Id(*log))));
        let set_disabled = |user: Name, disabled| {
            Operation::Access(AccessChange::UpdateUser { user, roles: None, disabled: Some(disabled) })
        };
        self.operate(match (self.dice.below(10), holder.map(|it| it.place().address)) {
            (0..3, None) if !is_disabled => set_disabled(user, true),
            (0 | 1, Some(_)) => set_disabled(user, false),
            (2, Some(address)) => match (self.dice.below(4), address) {
                (0, address) => Operation::Purge(address),
                (1, subscriber) => Operation::Unsubscribe { subscriber, filter: self.dice.name(&[">", "a"]) },
                (_, Address::Queue(queue)) => Operation::DeleteQueue { queue },
                (_, address) => Operation::Deregister { name: address.name()?.clone(), registration: None },
            },
            _ => return self.publish_run(),
        })
    }

    fn publish_run(&self) -> Option<Bytes> {
        let (producer, sequence, confirmed) = self.numbering()?;
        let contents = Vec::from_iter((0..self.dice.pick(&[1, 4, 9])).map(|_| self.content()));
        let options = self.dice.rarely(|| Box::new(SendOptions { ttl_ms: 50, ..SendOptions::default() }));
        let groups =
            vec![SendGroup { to: Target::Topic("a"), count: contents.len() as u32, options, keys: Vec::new() }];
        let sizes = contents.iter().map(|it| it.len() as u32).collect();
        encode(Command::SendBatch { producer, sequence, confirmed, groups, sizes }, &contents)
    }
}
