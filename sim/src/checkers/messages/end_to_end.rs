//! P2 to P4 from the journal alone, so that they hold even if the model shares a mistake with the state machine.

use std::collections::{BTreeMap, BTreeSet};

use restante_model::{Arrival, Event, Removal};
use restante_proto::messaging::session;
use restante_proto::messaging::sharing::{Address, Recipients};
use restante_proto::request::command::MESSAGE_KEY;

use super::sends::outgoing;
use crate::checkers::audit::{Audit, Checked, Record, ensure};
use crate::guarantee::{Guarantee, Subject};
use crate::history::{Action, Delivery, Label, Received, Reply, Sender, Source};

fn is_first_delivery(seen: &Delivery) -> bool {
    seen.metadata.pattern()["redelivered"] == false
}

/// An MQTT session moves the QoS 2 messages of its queues into its inbox, in the order of their leases.
fn is_fed_by_queue(audit: &Audit<'_>, source: &Source) -> bool {
    let Source::Inbox { client, .. } = source else { return matches!(source, Source::Queue { .. }) };
    // A private name ends in the client id, with its slashes escaped.
    let is_id = |id: &str| {
        id == client.as_str()
            || (session::is_private_name(client) && client.ends_with(&format!("/{}", id.replace('/', "%2F"))))
    };
    audit.calls().any(|it| {
        matches!(it.action, Action::Subscribe(session::Source::Queue(_) | session::Source::Group { .. }, options) if options.qos == 2)
            && it.connect.session.as_ref().is_some_and(|session| session.client.as_deref().is_none_or(is_id))
    })
}

/// Whether a delivery is the copy of a last value that the inbox's MQTT session has asked for.
fn is_last_value(audit: &Audit<'_>, consumer: &Record<'_>, seen: &Delivery) -> bool {
    consumer.links.iter().flat_map(|link| audit.log.events_of(link.id)).any(|(_, event)| {
        matches!(event, Event::Stored { offset, cause: Arrival::Replayed, .. } if seen.metadata.pattern()["offset"] == offset.0)
    })
}

/// The messages that were held for the inbox of `consumer`. Those that took other routes may have overtaken them.
fn held_messages(audit: &Audit<'_>, consumer: &Record<'_>) -> BTreeSet<Label> {
    let events = consumer.links.iter().flat_map(|link| audit.log.events_of(link.id));
    BTreeSet::from_iter(events.filter_map(|(_, event)| match event {
        Event::Held { message, .. } => Label::of_content(&message.content),
        _ => None,
    }))
}

/// No consumer gets a message twice without a mark, and that of an inbox or a topic gets a producer's in order. A message that was
/// held keeps its place among the producer's publishes to its topic.
pub(in crate::checkers) fn check_order(audit: &Audit<'_>) -> Checked {
    let mut sends = BTreeMap::new();
    for record in audit.judged() {
        let unkeyed =
            outgoing(record).into_iter().enumerate().filter(|(_, (_, it))| it.options.idempotency_key.is_none());
        sends.extend(
            unkeyed.filter_map(|(index, (_, it))| Some((Label::of(&it.payload)?, (record, index, it.options)))),
        );
    }
    // A redrive can bring a second copy of a publish into a queue.
    for consumer in audit.judged().filter(|it| it.source().is_some_and(|source| !is_fed_by_queue(audit, source))) {
        let mut labels = BTreeSet::new();
        let mut latest = BTreeMap::new();
        let held = held_messages(audit, consumer);
        for (at, received) in consumer.received().take_while(|(_, it)| !matches!(it, Received::Moved(_))) {
            let Received::Message(_, seen) = received else { continue };
            let sent = Label::of(&seen.payload)
                .filter(|_| is_first_delivery(seen) && !is_last_value(audit, consumer, seen))
                .and_then(|label| sends.get_key_value(&label));
            let Some((label, (send, index, options))) = sent else { continue };
            let violation =
                |guarantee, rule| consumer.violation(guarantee, rule).at(at.at).about(Subject::Message(label.0));
            ensure(labels.insert(label), || {
                violation(Guarantee::Deduplicated, "a message arrived twice without a mark")
            })?;
            if let (Action::Send { from: Sender::Producer(producer), to, .. }, 0, None) =
                (send.action, options.delay_ms, options.deliver_at)
            {
                let mut follows = |topic| latest.insert((producer, topic), (send.id, index)) < Some((send.id, index));
                let is_ordered = (held.contains(label) || follows(None))
                    && if let Recipients::Topic(topic) = to { follows(Some(topic)) } else { true };
                ensure(is_ordered, || {
                    violation(Guarantee::Ordered, "the messages of a producer arrived out of order")
                })?;
            }
        }
    }
    Ok(())
}

/// The messages that an inbox has dead-lettered. The guarantee of order per key (P3) excludes them.
fn dead_letters_of_inboxes(audit: &Audit<'_>) -> BTreeSet<Label> {
    let labels = audit.log.events_between(0, audit.end.known).iter().filter_map(|(_, event)| match event {
        Event::Removed { place, stored, cause: Removal::DeadLettered, .. }
            if matches!(place.address, Address::Inbox(_)) =>
        {
            Label::of_content(&stored.message.content)
        }
        _ => None,
    });
    labels.collect()
}

/// A first settlement that succeeds proves that its lease was running. No later message of its key was leased by then.
pub(in crate::checkers) fn check_keys(audit: &Audit<'_>) -> Checked {
    let mut settlements = BTreeMap::new();
    let unordered = dead_letters_of_inboxes(audit);
    let is_ordered = |seen: &Delivery| Label::of(&seen.payload).is_none_or(|label| !unordered.contains(&label));
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    for record in audit.judged() {
        match (record.action, record.namespace()) {
            (Action::Settle { delivery, .. }, _) => _ = settlements.entry(*delivery).or_insert(record),
            (Action::Consume(Source::Queue { queue, .. }), Some(namespace)) => {
                for (at, id, seen) in
                    record.deliveries().filter(|(.., seen)| is_first_delivery(seen) && is_ordered(seen))
                {
                    if let Some((_, key)) = seen.headers.iter().flatten().find(|(name, _)| name == MESSAGE_KEY) {
                        by_key.entry((namespace, queue, key)).or_default().push((
                            at,
                            id,
                            seen.metadata.pattern()["offset"].as_u64(),
                        ));
                    }
                }
            }
            _ => {}
        }
    }
    for leases in by_key.values() {
        for (since, id, offset) in leases {
            let Some(settle): Option<&&Record<'_>> =
                settlements.get(id).filter(|it| it.outcome == Some(&Ok(Reply::Done)))
            else {
                continue;
            };
            ensure(!leases.iter().any(|(at, _, other)| (*since..settle.start).contains(at) && other > offset), || {
                settle.violation(Guarantee::Exclusive, "two messages with one key were processed at once")
            })?;
        }
    }
    Ok(())
}
