//! Listings that are searched and sorted.

use std::cmp::Reverse;

use restante_proto::monitoring::overview::{
    ClientDetails, DeadLetters, Details, Item, Listing, Overview, OverviewQuery, QueueDetails, Sort, TopicDetails,
};
use restante_proto::security::auth::Actor;
use restante_proto::wire::client::ClientInfo;
use restante_proto::{Name, NamespaceId, limits};

use crate::answers::page;
use crate::{Destination, Model, Role, covers};

fn is_selected(query: &OverviewQuery, item: &Item) -> bool {
    let is_dead_letter_queue = matches!(&item.details, Details::Queue(queue) if queue.is_dead_letter_queue);
    query.name.as_ref().is_none_or(|name| *name == item.name)
        && item.name.to_ascii_lowercase().contains(&query.search.to_ascii_lowercase())
        && (!query.has_backlog || item.stats.held() > 0)
        && query.is_dead_letter_queue.is_none_or(|wanted| wanted == is_dead_letter_queue)
}

fn sort_value(sort: Sort, item: &Item) -> Option<u64> {
    match (sort, &item.details) {
        (Sort::Depth, _) => Some(item.stats.held()),
        (Sort::Age, _) => item.stats.oldest_age_ms,
        (Sort::Stall, Details::Queue(queue)) => queue.stalled_consumer.as_ref().map(|consumer| consumer.stalled_ms),
        (Sort::Lag, Details::Topic(topic)) => Some(topic.lag()),
        (Sort::Name | Sort::Rate | Sort::Stall | Sort::Lag, _) => None,
    }
}

impl Model {
    pub(super) fn overview(&self, actor: &Actor, query: &OverviewQuery) -> Overview {
        let mut items: Vec<Item> = match query.listing {
            Listing::Queues => self.visible(actor, Role::Queue, None).map(|it| self.item(actor, it)).collect(),
            Listing::Clients => self.visible(actor, Role::Client, None).map(|it| self.item(actor, it)).collect(),
            Listing::Topics => self.visible_topics(actor).map(|name| self.topic_item(actor.namespace, name)).collect(),
        };
        items.retain(|item| is_selected(query, item));
        match (query.sort, query.descending) {
            (Sort::Name, true) => items.reverse(),
            (sort, true) => items.sort_by_key(|item| Reverse(sort_value(sort, item))),
            (sort, false) => items.sort_by_key(|item| sort_value(sort, item)),
        }
        let total = items.len() as u64;
        let depth = items.iter().map(|item| item.stats.held()).sum();
        let items = page(items.into_iter().skip(query.offset as usize), query.limit, limits::QUERY_RESULTS_MAX).items;
        Overview { total, depth, items, ..Overview::default() }
    }

    fn item(&self, actor: &Actor, of: &Destination) -> Item {
        let queue = self.dead_letter_queue(of);
        let visible = self.find(of.namespace, Role::Queue, &queue).filter(|queue| self.is_visible(actor, queue));
        let dead_letters = DeadLetters { queue, messages: visible.map_or(0, |queue| queue.messages.count()) };
        let details = if of.role == Role::Queue {
            Details::Queue(self.queue_details(of, dead_letters))
        } else {
            let ClientInfo { server, online, last_seen, producers, .. } = self.client_info(of.id);
            let idle_ms = self.now.elapsed.0 - last_seen.0;
            let sent_per_minute = 0;
            Details::Client(ClientDetails {
                server,
                online,
                last_seen,
                idle_ms,
                sent_per_minute,
                producers,
                dead_letters,
            })
        };
        Item { name: of.name.clone(), id: of.id, stats: self.stats(of), details }
    }

    fn queue_details(&self, queue: &Destination, dead_letters: DeadLetters) -> QueueDetails {
        let chose_it = |it: &Destination| {
            it.namespace == queue.namespace && it.retry().dead_letter_queue.as_ref() == Some(&queue.name)
        };
        let consumers = self.consumers_of(queue.id).into_iter().map(|id| self.consumer_info(id));
        let used = self.used(queue.id);
        let limit = self.limit(queue.id);
        QueueDetails {
            paused: self.is_paused(queue),
            is_dead_letter_queue: queue.name.ends_with(".dlq") || self.destinations.values().any(chose_it),
            dead_letters,
            stalled_consumer: consumers.filter(|it| it.in_flight > 0).max_by_key(|it| it.stalled_ms),
            suspects: queue.suspects().len() as u64,
            declined: queue.declined().concat().len() as u64,
            declined_by_all: self.declined_by_all(queue).concat().len() as u64,
            dead_letter_percent: self.dead_letter_percent(queue.id),
            results: queue.queue.results().count() as u64,
            result_bytes: queue.queue.result_bytes(),
            limited_by: self.limited_by(queue),
            waiting: self.scheduled_for(queue.id).filter(|it| it.is_waiting).count() as u64,
            max_messages: limit.messages,
            max_bytes: limit.bytes,
            fullness_ppm: (used.messages * 1_000_000 / limit.messages).max(used.bytes * 1_000_000 / limit.bytes),
        }
    }

    fn topic_item(&self, namespace: NamespaceId, name: &Name) -> Item {
        let log = self.find(namespace, Role::Topic, name);
        let cursors =
            log.iter().flat_map(|log| log.topic.cursors.keys().filter_map(|name| self.cursor_info(log, name)));
        let subscribers = self.destinations.values().filter(|it| it.namespace == namespace);
        let filters = subscribers.flat_map(|subscriber| subscriber.subscriptions.keys());
        let details = Details::Topic(TopicDetails {
            subscriptions: filters.filter(|(filter, _)| covers(filter, name)).count() as u64,
            retained: log.is_some(),
            cursors: log.map_or(0, |log| log.topic.cursors.count()),
            slowest_cursor: cursors.min_by_key(|cursor| cursor.bookmark.after).map(Box::new),
        });
        let stats = log.map(|log| self.stats(log)).unwrap_or_default();
        Item { name: name.clone(), id: self.namespaces[&namespace].topics[name], stats, details }
    }
}
