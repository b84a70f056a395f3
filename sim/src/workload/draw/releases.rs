//! The releases of applications and their declarations.

use restante_proto::Id;
use restante_proto::job::declaration::{Announcement, ReleaseChange, ReleaseName};

use super::Draw;
use crate::plan::Feature::Schedules;
use crate::workload::name;

impl Draw<'_> {
    pub(super) fn announcement(&mut self) -> Box<Announcement> {
        let application = self.maybe(0.8, |it| name(it.pick(&["shop", "shop", "shop", "blog"])));
        let release = name(self.pick(&["1", "2", "3"]));
        let queues = if self.is_odd() { Vec::new() } else { self.several(1..=2, Self::queue) };
        Box::new(Announcement { name: ReleaseName { application, release }, queues })
    }

    /// Usually the id of a release.
    pub(super) fn release(&mut self) -> Id {
        let known = self.model.releases.iter().filter(|(_, it)| it.owner.namespace == self.namespace);
        let ids = Vec::from_iter(known.map(|(id, _)| *id));
        if ids.is_empty() || self.is_odd() { Id(7) } else { self.pick(&ids) }
    }

    pub(super) fn release_change(&mut self) -> Box<ReleaseChange> {
        let name = self.new_schedule_name();
        Box::new(variant!(self, ReleaseChange {
            5 * self.on_queues() => Queue {
                queue: self.queue(),
                settings: self.queue_settings(),
                defaults: self.maybe(0.7, Self::queue_settings),
            },
            6 * self.on(Schedules) => Schedule { schedule: self.schedule(&name), name },
            4 => Finish { is_complete: self.chance(0.8) },
            2 => Activate,
            1 => Delete,
        }))
    }
}
