//! Answers the queries about sessions and last values.

use std::ops::Bound;

use restante_proto::request::query::{LastValueInfo, Page, SessionInfo};
use restante_proto::security::permission::Grants;
use restante_proto::{ErrorCode, Name, NamespaceId, Time};

use super::pages::{MessagePage, Reader, capped};
use super::scan::{PartialPage, Scan};
use super::views::PendingRun;
use crate::catalog::destination::{Destination, counted_bytes};
use crate::entry::context::RequestError;
use crate::entry::work::WorkBudget;
use crate::index::log::{Located, Span};

pub(super) fn list<'a>(grants: &'a Grants, after: &Option<Name>, limit: u32, now: Time) -> Scan<'a, Page<SessionInfo>> {
    let mut page = PartialPage::new(after, capped(limit));
    Scan::new(move |reader, step| {
        let after = page.after();
        let clients = reader.catalog.destinations.clients_with_prefix(grants.namespace(), "", after.as_ref());
        page.fill(step, clients.map(|it| (it.name.clone(), it)), |client, step| {
            Ok(reader.session_info(client, now.max(reader.catalog.time)).filter(|_| step.shows(grants, client)))
        })
    })
}

pub(super) fn last_values<'a>(
    grants: &'a Grants,
    (branch, is_recursive): (&'a str, bool),
    after: &Option<Name>,
    limit: u32,
) -> Scan<'a, Page<LastValueInfo>> {
    let mut page = PartialPage::new(after, capped(limit));
    Scan::new(move |reader, step| {
        let prefix = branch.strip_suffix('>').filter(|it| !it.contains('*') && (it.is_empty() || it.ends_with('.')));
        let prefix = prefix
            .ok_or_else(|| ErrorCode::InvalidSetting("a branch ends in its only wildcard, as `home.>` does".into()))?;
        let values_after = |previous: Option<Name>| {
            // A slash follows the dot in ASCII, so this is the first name after all topics of a branch.
            let beyond = previous.as_ref().and_then(|it| it.strip_suffix(".>")).map(|parent| format!("{parent}/"));
            let from = beyond.as_deref().map(Bound::Included).or(previous.as_deref().map(Bound::Excluded));
            reader.catalog.last_values.within(grants.namespace(), branch, from.unwrap_or(Bound::Unbounded))
        };
        let mut values = values_after(page.after());
        while let Some((topic, value)) = values.next() {
            step.begin_item()?;
            if !step.shows_topic(grants, topic) {
                page.pass(topic.clone(), None);
                continue;
            }
            step.spend(WorkBudget::ROW);
            let dot = topic[prefix.len()..].find('.').filter(|_| !is_recursive);
            // A filter that would be too long has just this topic, whose last level is empty.
            let item = match dot.and_then(|dot| Name::filter(&format!("{}>", &topic[..=prefix.len() + dot])).ok()) {
                Some(name) => LastValueInfo { name, bytes: None },
                None => LastValueInfo { name: topic.clone(), bytes: Some(value.bytes.into()) },
            };
            if let Some(full) = page.pass(item.name.clone(), Some(item)) {
                return Ok(full);
            }
            values = values_after(page.after());
        }
        Ok(page.take(false))
    })
}

impl Reader<'_> {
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
