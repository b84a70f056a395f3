//! Draws the releases of applications and their declarations.

use restante_proto::Id;
use restante_proto::job::declaration::{Announcement, ReleaseChange, ReleaseName};
use restante_proto::request::operation::Operation;

use super::draw::Draw;
use crate::Owner;

impl Draw<'_> {
    /// Mostly a release of the actor, and often its latest.
    pub(super) fn release(&self) -> Option<Id> {
        let all = self.model.releases.iter().filter(|(_, it)| it.owner == Owner::of(self.actor) || self.dice.one_in(8));
        if self.flag() { all.max_by_key(|(_, it)| it.epoch) } else { self.dice.choose(all) }.map(|(id, _)| *id)
    }

    pub(super) fn release_operation(&self) -> Operation {
        let dice = self.dice;
        let Some(release) = self.release().filter(|_| !dice.one_in(4)) else {
            let application = (!dice.one_in(4)).then(|| dice.name(&["shop", "shop", "shop", "blog"]));
            let name = ReleaseName { application, release: dice.name(&["1", "2", "3"]) };
            let queues = if dice.one_in(4) { dice.some(|| self.queue()) } else { vec![self.queue()] };
            return Operation::AnnounceRelease(Box::new(Announcement { name, queues }));
        };
        let settings = || dice.some(|| self.queue_setting());
        let change = match dice.below(16) {
            0 => ReleaseChange::Delete,
            1 | 2 => ReleaseChange::Activate,
            3..6 => ReleaseChange::Finish { is_complete: !dice.one_in(4) },
            6..11 => ReleaseChange::Queue { queue: self.queue(), settings: settings(), defaults: dice.maybe(settings) },
            _ => {
                let name = self.schedule_name();
                let old = self.model.find_schedule(self.actor.namespace, &name).filter(|_| self.flag());
                let same = old.map(|(_, it)| it.claim.as_ref().map_or(&it.schedule, |(_, declared)| declared).clone());
                ReleaseChange::Schedule { name, schedule: Box::new(same.unwrap_or_else(|| self.schedule())) }
            }
        };
        Operation::ChangeRelease { release, change: Box::new(change) }
    }
}
