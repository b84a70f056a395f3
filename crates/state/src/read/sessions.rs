//! Answers the queries about sessions and last values.

use std::io;
use std::ops::Bound;

use restante_proto::permission::{Action, Grants, Kind};
use restante_proto::query::{LastValueInfo, Page, SessionInfo};
use restante_proto::{ErrorCode, Name, NamespaceId, Time};

use super::pages::{MessagePage, Reader, is_visible, page_of};
use super::views::PendingRun;
use crate::catalog::destination::{Destination, counted_bytes};
use crate::entry::context::RequestError;
use crate::index::log::{Located, Span};

impl Reader<'_> {
    pub(super) fn list_sessions(
        &self,
        grants: &Grants,
        after: Option<&Name>,
        limit: u32,
        now: Time,
    ) -> io::Result<Page<SessionInfo>> {
        let clients = self.catalog.destinations.clients_with_prefix(grants.namespace(), "", after);
        let sessions =
            clients.filter_map(|client| self.session_info(client, now).filter(|_| is_visible(grants, client)));
        page_of(sessions.map(Ok), limit)
    }

    fn session_info(&self, client: &Destination, now: Time) -> Option<SessionInfo> {
        let session = self.catalog.sessions.by_log.get(&client.log_id())?;
        Some(SessionInfo {
            client: client.name.clone(),
            server: client.inbox.connected_server().filter(|_| session.is_connected()).cloned(),
            expiry_ms: session.expiry_ms,
            expires_in_ms: session.due().map(|due| due.0.saturating_sub(now.0)),
            subscriptions: session.subscriptions.len() as u64,
            messages: client.inbox.backlog(),
            bytes: counted_bytes(client.inbox.used_slots(), client.inbox.used_bytes()),
            skipped: client.meter.counters().skipped,
        })
    }

    pub(super) fn list_last_values(
        &self,
        grants: &Grants,
        (branch, is_recursive): (&str, bool),
        after: Option<&Name>,
        limit: u32,
    ) -> Result<Page<LastValueInfo>, RequestError> {
        let prefix = branch.strip_suffix('>').filter(|it| !it.contains('*') && (it.is_empty() || it.ends_with('.')));
        let prefix = prefix
            .ok_or_else(|| ErrorCode::InvalidSetting("a branch ends in its only wildcard, as `home.>` does".into()))?;
        let next = |previous: Option<&Name>| {
            // A slash follows the dot in ASCII, so this is the first name after all topics of a branch.
            let beyond = previous.and_then(|it| it.strip_suffix(".>")).map(|parent| format!("{parent}/"));
            let from = beyond.as_deref().map(Bound::Included).or(previous.map(|it| Bound::Excluded(it.as_str())));
            let mut values =
                self.catalog.last_values.within(grants.namespace(), branch, from.unwrap_or(Bound::Unbounded));
            let (topic, value) = values.find(|(topic, _)| grants.allows(Action::Monitor, Kind::Topic, topic))?;
            let dot = topic[prefix.len()..].find('.').filter(|_| !is_recursive);
            // A filter that would be too long has just this topic, whose last level is empty.
            Some(match dot.and_then(|dot| Name::filter(&format!("{}>", &topic[..=prefix.len() + dot])).ok()) {
                Some(name) => LastValueInfo { name, bytes: None },
                None => LastValueInfo { name: topic.clone(), bytes: Some(value.bytes.into()) },
            })
        };
        Ok(page_of(std::iter::successors(next(after), |last| next(Some(&last.name))).map(Ok), limit)?)
    }

    pub(super) fn last_value(
        &self,
        namespace: NamespaceId,
        topic: &str,
        max_bytes: usize,
    ) -> Result<Vec<PendingRun>, RequestError> {
        let value = self.catalog.last_values.get(namespace, topic).ok_or(ErrorCode::NoLastValue)?;
        let mut page = MessagePage::answer(1, max_bytes);
        self.add_to_page(&mut page, &Located::new(0, Span::single(value.message)), false, None)?;
        Ok(page.runs)
    }
}
