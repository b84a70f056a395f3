//! The listings of MQTT sessions and of last values.

use restante_proto::request::query::{LastValueInfo, SessionInfo};
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{ErrorCode, Name};

use crate::state::{ensure, invalid, valid_name};
use crate::{Destination, Model, covers};

impl Model {
    pub(super) fn session_info(&self, client: &Destination) -> Option<SessionInfo> {
        let session = self.sessions.get(&client.id)?;
        let info = self.client_info(client.id);
        Some(SessionInfo {
            client: info.name,
            server: (info.online && !session.is_offline()).then_some(info.server),
            expiry_ms: session.expiry_ms,
            expires_in_ms: session.due.map(|due| due.0.saturating_sub(self.now.elapsed.0)),
            subscriptions: session.subscriptions.count(),
            messages: info.backlog,
            bytes: self.used(client.id).bytes,
            skipped: client.counters.skipped,
        })
    }

    /// Unless it is recursive, the listing has one item for all topics that share their next level and go on after it.
    pub(super) fn list_last_values(
        &self,
        actor: &Actor,
        branch: &str,
        is_recursive: bool,
        after: Option<&Name>,
    ) -> Result<Vec<LastValueInfo>, ErrorCode> {
        let is_branch = (branch == ">" || branch.ends_with(".>")) && !branch.contains('*');
        ensure(is_branch, invalid("a branch ends in its only wildcard, as `home.>` does"))?;
        let follows = |topic: &Name| match after {
            Some(after) if after.ends_with(".>") => topic > after && !topic.starts_with(after.trim_end_matches('>')),
            after => Some(topic) > after,
        };
        let depth = branch.split('.').count();
        let mut items = Vec::new();
        for (topic, kept) in self.namespaces[&actor.namespace].last_values.iter() {
            if covers(branch, topic) && follows(topic) && self.permits(actor, Action::Monitor, Kind::Topic, topic) {
                let levels = Vec::from_iter(topic.split('.'));
                items.push(match is_recursive || levels.len() == depth {
                    true => LastValueInfo { name: topic.clone(), bytes: Some(kept.message.bytes()) },
                    false => LastValueInfo { name: valid_name(&(levels[..depth].join(".") + ".>")), bytes: None },
                });
            }
        }
        items.dedup();
        Ok(items)
    }
}
