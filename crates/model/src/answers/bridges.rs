//! Descriptions of bridges. The time until a buffer is full depends on rates, and is left out.

use restante_proto::bridge::{BridgeInfo, BridgeSource, DestinationStatus, END_PREFIX, SourceStatus};
use restante_proto::messaging::retention::Bookmark;
use restante_proto::security::auth::Actor;
use restante_proto::{Name, Offset};

use crate::state::valid_name;
use crate::{Destination, Model, Role, SourceEnd};

fn total_cost(of: &Destination) -> u64 {
    of.messages.values().map(|it| it.message.cost()).sum()
}

impl Model {
    pub(super) fn list_bridges(&self, actor: &Actor, after: Option<&Name>) -> Vec<BridgeInfo> {
        let all = self.visible(actor, Role::Client, None).filter_map(|client| self.bridge_info(client));
        all.filter(|it| Some(&it.name) > after).collect()
    }

    /// Describes a client, if it is the end of a bridge.
    pub fn bridge_info(&self, client: &Destination) -> Option<BridgeInfo> {
        let end = client.bridge.as_ref()?;
        let now = self.now.elapsed.0;
        let run = end.run.as_ref();
        let wait = run.filter(|it| it.pause.is_none()).and_then(|it| it.wait.clone());
        let source = end.source.as_ref();
        let log = source.and_then(|it| self.forwarded_log(client, it));
        let dead_letters =
            self.queue(client.namespace, &self.dead_letter_queue(client)).map_or(0, |it| it.messages.count());
        let reported = run.and_then(|it| it.source).map(|(status, at)| status.aged(now - at.0));
        let rate_quota = self.namespaces.get(&client.namespace).and_then(|it| it.quotas.messages_per_second);
        let destination = end.destination.as_ref();
        Some(BridgeInfo {
            name: valid_name(client.name.strip_prefix(END_PREFIX)?),
            id: client.id,
            site: self.id_base.0 ^ u64::from(client.namespace.0).rotate_right(16),
            owner: client.account.user.as_ref().map(|user| user.name.clone()),
            definition: run.map(|it| it.definition.clone()),
            remote_end: run.map(|it| it.remote_end.clone()),
            feed: source.map(|it| it.feed.clone()),
            pause: run.and_then(|it| it.pause),
            is_deleting: run.is_some_and(|it| it.is_deleting) || source.is_some_and(|it| it.is_stopped),
            is_copying: source.is_some_and(|it| !it.uncopied.is_empty()),
            waiting_ms: wait.as_ref().map_or(0, |(_, since)| now - since.0),
            wait: wait.map(|(wait, _)| wait),
            source: source.map(|it| SourceStatus { dead_letters, ..self.source_status(client, it) }).or(reported),
            destination: destination
                .map(|it| DestinationStatus { rate_quota, ..it.status })
                .or(run.and_then(|it| it.destination)),
            position: destination.and_then(|it| it.position),
            committed: source.zip(log).map(|(source, log)| Bookmark {
                log: log.id,
                after: source.committed_in(self.log_of(log.id)).unwrap_or_default(),
            }),
            inherited: source
                .zip(log)
                .and_then(|(source, log)| source.inherited.filter(|(of, _)| *of == self.log_of(log.id)))
                .map_or(Offset(0), |(_, offset)| offset),
            first_offset: log.and_then(|it| it.messages.iter().next()).map_or(Offset(0), |(offset, _)| *offset),
            is_unsubscribed: source.is_some_and(|it| {
                let is_subscribed = |filter| client.subscriptions.keys().any(|(known, _)| known == filter);
                !it.is_stopped && !it.feed.source.filters().iter().all(is_subscribed)
            }),
            last_offset: log.map_or(Offset(0), |it| it.end),
            missed: source.map_or(0, |it| it.missed),
            dead_letters,
            incidents: run.map_or(Vec::new(), |it| it.incidents.clone()),
            last_gap: run.and_then(|it| it.last_gap),
        })
    }

    /// The retained topic or the buffer. An empty buffer counts as missing while its queue is.
    fn forwarded_log<'a>(&'a self, client: &'a Destination, source: &SourceEnd) -> Option<&'a Destination> {
        if let BridgeSource::Retained(topic) = &source.feed.source {
            return self.topic_log(client.namespace, topic).ok();
        }
        let lacks_queue = client.source_queue().is_some() && self.feeding_queue(client).is_none();
        (!lacks_queue || !client.messages.is_empty()).then_some(client)
    }

    fn source_status(&self, client: &Destination, source: &SourceEnd) -> SourceStatus {
        if let Some(log) = self.forwarded_log(client, source).filter(|it| it.role == Role::Topic) {
            return self.retained_status(log, source);
        }
        let counters = client.counters;
        let mut status = SourceStatus {
            unsent: client.messages.count(),
            buffered: client.messages.count(),
            oldest_age_ms: self.age_after(client, Offset(0)),
            bytes: total_cost(client),
            max_bytes: self.limit(client.id).bytes,
            forwarded: counters.acked,
            dropped: counters.dropped + counters.purged,
            skipped: counters.skipped,
            expired: counters.expired,
            ..SourceStatus::default()
        };
        if let Some(queue) = self.feeding_queue(client) {
            let ready = queue.ordinary().len() as u64;
            status.unsent += ready;
            status.bytes = total_cost(queue);
            status.max_bytes = self.limit(queue.id).bytes;
            // Otherwise the queue's oldest message may not be one that the bridge can take.
            if ready == queue.messages.count() {
                status.oldest_age_ms = status.oldest_age_ms.max(self.age_after(queue, Offset(0)));
            }
        }
        status
    }

    /// The unsent messages count with the topic's average size.
    fn retained_status(&self, log: &Destination, source: &SourceEnd) -> SourceStatus {
        let committed = source.committed_in(self.log_of(log.id));
        let after = committed.unwrap_or_default();
        let unsent = log.count_after(after);
        let overtaken = committed.map_or(0, |it| log.topic.trimmed.0.saturating_sub(it.0));
        SourceStatus {
            unsent,
            oldest_age_ms: self.age_after(log, after),
            bytes: total_cost(log).checked_div(log.messages.count()).unwrap_or(0) * unsent,
            max_bytes: self.limit(log.id).bytes,
            forwarded: after.0.saturating_sub(source.missed),
            dropped: source.missed.saturating_add(overtaken),
            ..SourceStatus::default()
        }
    }
}
