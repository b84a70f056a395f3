//! Describes bridges.

use std::io;

use restante_proto::bridge::{BridgeInfo, BridgeSource, DestinationStatus, END_PREFIX, SourceStatus, end_name};
use restante_proto::messaging::retention::Bookmark;
use restante_proto::request::query::{Page, Rates};
use restante_proto::security::permission::Grants;
use restante_proto::{ErrorCode, Name, Offset, Time};

use super::pages::{Reader, capped};
use super::scan::{PartialPage, Scan};
use crate::catalog::destination::{Destination, counted_bytes};
use crate::catalog::messaging::bridge_end::SourceEnd;
use crate::catalog::messaging::bridges::bridge_name;
use crate::entry::context::RequestError;
use crate::index::store::inconsistent;

/// Answers `Query::Bridges`.
pub(super) fn list<'a>(grants: &'a Grants, after: &Option<Name>, limit: u32, now: Time) -> Scan<'a, Page<BridgeInfo>> {
    let after = after.as_ref().and_then(|name| Name::of_any_kind(&format!("{END_PREFIX}{name}")).ok());
    let mut page = PartialPage::new(&after, capped(limit));
    Scan::new(move |reader, step| {
        let after = page.after();
        let ends = reader.catalog.destinations.clients_with_prefix(grants.namespace(), END_PREFIX, after.as_ref());
        page.fill(step, ends.map(|end| (end.name.clone(), end)), |end, step| {
            let is_listed = end.bridge().is_some() && step.shows(grants, end);
            is_listed.then(|| reader.bridge_info(end, now.max(reader.catalog.time))).transpose()
        })
    })
}

/// The milliseconds until a log that has `held` messages of `bytes` bytes reaches a limit, if it keeps growing at `rates`.
fn time_until_full(held: u64, bytes: u64, (max_messages, max_bytes): (u64, u64), rates: Rates) -> Option<u64> {
    let average = bytes.checked_div(held)?.max(1);
    match (max_bytes.saturating_sub(bytes) / average).min(max_messages.saturating_sub(held)) {
        0 => Some(0),
        room => {
            room.saturating_mul(60_000).checked_div(rates.received_per_minute.saturating_sub(rates.acked_per_minute))
        }
    }
}

impl Reader<'_> {
    /// Answers `Query::Bridge`.
    pub(super) fn find_bridge(&self, grants: &Grants, name: &str, now: Time) -> Result<BridgeInfo, RequestError> {
        let key = self.catalog.destinations.client_key_of(grants.namespace(), &end_name(name)?);
        let end = key.map(|key| self.catalog.destinations.get(key)).filter(|end| end.bridge().is_some());
        Ok(self.bridge_info(end.ok_or(ErrorCode::NoSuchBridge)?, now)?)
    }

    pub(crate) fn bridge_info(&self, client: &Destination, now: Time) -> io::Result<BridgeInfo> {
        let end = client.bridge().ok_or_else(|| inconsistent("a client is not the end of a bridge"))?;
        let name = bridge_name(client);
        let run = end.run.as_ref();
        let wait = run.filter(|run| run.pause.is_none()).and_then(|run| run.wait.as_ref());
        let dead_letters = self.backlog_of_queue(client.namespace, &self.catalog.dead_letter_queue(client));
        let log = end.source().and_then(|source| Some((source, self.source_log(client, source)?)));
        let source = match end.source() {
            Some(source) => Some(SourceStatus { dead_letters, ..self.source_status(client, source, now)? }),
            None => run.and_then(|run| run.source).map(|(source, at)| source.aged(now.0.saturating_sub(at.0))),
        };
        let first = log.map(|(_, log)| log.first_after(self.index, 0)).transpose()?.flatten();
        let is_subscribed =
            |filter: &Name| client.config.as_ref().is_some_and(|config| config.filters.contains_key(filter.as_str()));
        let namespace = self.catalog.access.namespaces.get(&client.namespace);
        let rate_quota = namespace.and_then(|it| it.record.quotas.messages_per_second);
        Ok(BridgeInfo {
            name: name.ok_or_else(|| inconsistent("the end of a bridge has an invalid name"))?,
            id: client.id,
            site: self.catalog.id_base.0 ^ u64::from(client.namespace.0).rotate_right(16),
            owner: self.owner_name(client.account),
            definition: run.map(|run| run.definition.clone()),
            remote_end: run.map(|run| run.remote_end.clone()),
            feed: end.source().map(|source| source.feed.clone()),
            pause: run.and_then(|run| run.pause),
            is_deleting: run.is_some_and(|run| run.is_deleting) || end.source().is_some_and(|it| it.is_stopped),
            is_copying: end.source().is_some_and(|source| !source.uncopied.is_empty()),
            is_unsubscribed: end
                .source()
                .is_some_and(|it| !it.is_stopped && !it.feed.source.filters().iter().all(is_subscribed)),
            wait: wait.map(|(wait, _)| wait.clone()),
            waiting_ms: wait.map_or(0, |(_, since)| now.0.saturating_sub(since.0)),
            source,
            destination: end
                .destination()
                .map(|it| DestinationStatus { rate_quota, ..it.status })
                .or(run.and_then(|run| run.destination)),
            position: end.destination().and_then(|it| it.position),
            committed: log.map(|(source, log)| Bookmark {
                log: log.id,
                after: Offset(source.committed_in(log.log_id()).unwrap_or(0)),
            }),
            inherited: Offset(
                log.and_then(|(source, log)| source.inherited.filter(|(of, _)| *of == log.log_id()))
                    .map_or(0, |(_, offset)| offset),
            ),
            first_offset: Offset(first.map_or(0, |first| first.offset)),
            last_offset: Offset(log.map_or(0, |(_, log)| log.inbox.end())),
            missed: end.source().map_or(0, |source| source.missed),
            dead_letters,
            last_gap: run.and_then(|run| run.last_gap),
            incidents: run.map(|run| run.incidents.clone()).unwrap_or_default(),
        })
    }

    /// The log that the bridge reads, unless its retained topic or its queue is missing.
    fn source_log<'a>(&'a self, client: &'a Destination, source: &SourceEnd) -> Option<&'a Destination> {
        let destinations = &self.catalog.destinations;
        match &source.feed.source {
            BridgeSource::Retained(topic) => {
                destinations.topic_key(client.namespace, topic).map(|key| destinations.get(key))
            }
            // The buffer may still have messages of a deleted queue.
            BridgeSource::Queue(_) if !source.is_stopped && client.inbox.backlog() == 0 => {
                destinations.feeding_queue(client).map(|_| client)
            }
            BridgeSource::Queue(_) | BridgeSource::Topics(_) => Some(client),
        }
    }

    fn source_status(&self, client: &Destination, source: &SourceEnd, now: Time) -> io::Result<SourceStatus> {
        let destinations = &self.catalog.destinations;
        let buffer = self.buffer_status(client, 0, now)?;
        match &source.feed.source {
            BridgeSource::Retained(topic) if let Some(key) = destinations.topic_key(client.namespace, topic) => {
                self.retained_status(key, source, now)
            }
            BridgeSource::Queue(_) if let Some(key) = destinations.feeding_queue(client) => {
                let ready = self.catalog.ordinary(key)?;
                let ends = destinations.bridges_of(destinations.get(key));
                let taken = ends.map(|end| destinations.get(end).meter.rates(now).received_per_minute);
                let queue = self.buffer_status(destinations.get(key), taken.fold(0, u64::saturating_add), now)?;
                // The oldest message of a queue may be one that a local worker has, or that stays for one.
                let is_all_ready = ready > 0 && ready == queue.buffered;
                Ok(SourceStatus {
                    unsent: buffer.unsent.saturating_add(ready),
                    oldest_age_ms: buffer.oldest_age_ms.max(queue.oldest_age_ms.filter(|_| is_all_ready)),
                    bytes: queue.bytes,
                    max_bytes: queue.max_bytes,
                    full_in_ms: queue.full_in_ms,
                    ..buffer
                })
            }
            _ => Ok(buffer),
        }
    }

    fn limits_of(&self, log: &Destination) -> (u64, u64) {
        let limits = self.catalog.destinations.any_key(log.id).map(|key| self.catalog.limits(key));
        limits.map_or((u64::MAX, u64::MAX), |limits| (limits.max_messages, limits.max_bytes))
    }

    /// The status of an inbox or a queue, as if it were a bridge's buffer. Besides its acks, it loses `taken_per_minute` to bridges.
    fn buffer_status(&self, log: &Destination, taken_per_minute: u64, now: Time) -> io::Result<SourceStatus> {
        let counters = log.meter.counters();
        let held = log.inbox.backlog();
        let bytes = counted_bytes(held, log.inbox.backlog_bytes());
        let limits = self.limits_of(log);
        let mut rates = log.meter.rates(now);
        rates.acked_per_minute = rates.acked_per_minute.saturating_add(taken_per_minute);
        Ok(SourceStatus {
            unsent: held,
            buffered: held,
            oldest_age_ms: self.age_after(log, 0, now)?,
            bytes,
            max_bytes: limits.1,
            full_in_ms: time_until_full(held, bytes, limits, rates),
            forwarded: counters.acked,
            dropped: counters.dropped.saturating_add(counters.purged),
            skipped: counters.skipped,
            expired: counters.expired,
            dead_letters: 0,
        })
    }

    fn retained_status(&self, key: u32, source: &SourceEnd, now: Time) -> io::Result<SourceStatus> {
        let topic = self.catalog.destinations.get(key);
        let committed = source.committed_in(topic.log_id());
        let after = committed.unwrap_or(0);
        let unsent = topic.count_after(self.index, after)?;
        let total_bytes =
            counted_bytes(topic.messages(), topic.inbox.backlog_bytes().saturating_add(topic.tier().bytes));
        let bytes = total_bytes.checked_div(topic.messages()).unwrap_or(0).saturating_mul(unsent);
        let oldest_age_ms = self.age_after(topic, after, now)?;
        let limits = self.limits_of(topic);
        let max_age_ms = topic.topic().and_then(|it| it.retention.max_age_ms);
        let until_too_old = max_age_ms.zip(oldest_age_ms).map(|(max, age)| max.saturating_sub(age));
        Ok(SourceStatus {
            unsent,
            oldest_age_ms,
            bytes,
            max_bytes: limits.1,
            full_in_ms: time_until_full(unsent, bytes, limits, topic.meter.rates(now))
                .into_iter()
                .chain(until_too_old)
                .min(),
            forwarded: after.saturating_sub(source.missed),
            dropped: source.missed.saturating_add(committed.map_or(0, |after| topic.missed_after(after))),
            ..SourceStatus::default()
        })
    }
}
