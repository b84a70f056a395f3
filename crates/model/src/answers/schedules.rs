//! Descriptions of schedules. Their next occurrences are left out, because a server computes those from its zone data.

use restante_proto::job::schedule::ScheduleInfo;
use restante_proto::security::auth::Actor;
use restante_proto::security::ownership::SharedObject;
use restante_proto::{ErrorCode, Name};

use crate::{Model, StoredSchedule};

fn describe(model: &Model, stored: &StoredSchedule, shows_message: bool) -> ScheduleInfo {
    let StoredSchedule { name, mut schedule, status, .. } = stored.clone();
    if !shows_message {
        schedule.headers.clear();
        schedule.payload.clear();
    }
    let owners = model.owners_of(stored.owner.namespace, &SharedObject::Schedule(name.clone()));
    ScheduleInfo { name, schedule, status, next: Vec::new(), owners }
}

impl Model {
    pub(super) fn describe_schedule(&self, actor: &Actor, name: &Name) -> Result<ScheduleInfo, ErrorCode> {
        self.visible_schedule(actor, name)
            .map(|(_, stored)| describe(self, stored, self.may_change_schedule(actor, stored)))
    }

    pub(super) fn list_schedules(&self, actor: &Actor, after: Option<&Name>) -> Vec<ScheduleInfo> {
        let own = self.schedules.values().filter(|it| it.owner.namespace == actor.namespace && Some(&it.name) > after);
        let mut listed =
            Vec::from_iter(own.filter(|it| self.may_see_schedule(actor, it)).map(|it| describe(self, it, false)));
        listed.sort_by_key(|it| it.name.clone());
        listed
    }
}
