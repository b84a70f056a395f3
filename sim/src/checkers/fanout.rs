//! The guarantees as they apply to fan-out and delivery receipts.
//!
//! * Durable: every certain recipient gets the message.
//! * Deduplicated: each inbox stores the message once, and the sender gets one delivery receipt.
//! * Ordered: all subscribers of a topic see its messages in the same order.
//! * Honest: only intended recipients get the message, a send to several clients is atomic, and a delivery receipt
//!   counts only acks that were made.

use std::collections::{BTreeMap, BTreeSet};

use restante_proto::sharing::matches_filter;

use super::Guarantee;
use super::names::NameHistory;
use crate::history::{ClientChange, FanoutRejection, History, Observation, Recipients, SendKey};

/// The history index of something that is not known to have happened.
const NEVER: usize = usize::MAX;

/// A client name and registration id.
type InboxId<'a> = (&'a str, u64);

#[derive(Debug)]
struct SubscriptionChange<'a> {
    change: &'a ClientChange,
    asked: usize,
    /// History index of the response, or `NEVER`.
    answered: usize,
}

impl SubscriptionChange<'_> {
    /// Returns whether this change adds (`true`) or removes (`false`) a subscription that matches `topic`, or `None` if
    /// it is unrelated.
    fn about(&self, topic: &str) -> Option<bool> {
        let (about, on) = match self.change {
            ClientChange::Subscribe(joined) => (joined == topic, true),
            ClientChange::Unsubscribe(left) => (left == topic, false),
            ClientChange::SubscribeFilter(filter) => (matches_filter(topic, filter), true),
            ClientChange::UnsubscribeFilter(filter) => (matches_filter(topic, filter), false),
            ClientChange::SetInbox { .. } => return None,
        };
        about.then_some(on)
    }

    /// Whether `other` removes the subscription that this change adds.
    fn is_undone_by(&self, other: &Self) -> bool {
        match (self.change, other.change) {
            (ClientChange::Subscribe(one), ClientChange::Unsubscribe(other))
            | (ClientChange::SubscribeFilter(one), ClientChange::UnsubscribeFilter(other)) => one == other,
            _ => false,
        }
    }
}

#[derive(Debug)]
struct Publication<'a> {
    to: &'a Recipients,
    digest: u64,
    expires: bool,
    delayed: bool,
    /// The due time of a delayed message, in Unix milliseconds.
    due: Option<u64>,
    posted: usize,
    answered: usize,
    reached: Option<(u32, u32)>,
    rejected: Option<&'a FanoutRejection>,
    /// The offset at which each inbox delivered the message.
    offsets: BTreeMap<InboxId<'a>, u64>,
    /// The history index at which each inbox's consumer acked the message.
    acked: BTreeMap<InboxId<'a>, usize>,
    receipts: Vec<(usize, u32, u32)>,
}

#[derive(Default)]
struct Check<'a> {
    /// The library may reopen an expired producer, which changes the sequences.
    producers_expire: bool,
    names: NameHistory<'a>,
    subscription_changes: BTreeMap<&'a str, Vec<SubscriptionChange<'a>>>,
    requests: BTreeMap<(&'a str, u64), usize>,
    publications: BTreeMap<&'a SendKey, Publication<'a>>,
    /// The offsets and sends of the fan-out deliveries to each attachment.
    delivered: BTreeMap<u64, Vec<(u64, &'a SendKey)>>,
    inbox_receipts: BTreeMap<(InboxId<'a>, u64), u64>,
    /// Whether any deregistration was requested.
    endings: bool,
    /// Inboxes that drop their oldest messages. If there are any, loss is not checked.
    dropping: BTreeSet<&'a str>,
    found: Vec<(Guarantee, String)>,
}

/// Returns the fan-out violations of `guarantee`.
pub(super) fn check(history: &History, guarantee: Guarantee, producers_expire: bool) -> Vec<String> {
    let shares = |what: &Observation| {
        matches!(what, Observation::FanoutInvoked { .. } | Observation::Delivered { receipt: Some(_), .. })
    };
    if !history.entries.iter().any(|entry| shares(&entry.observation)) {
        return Vec::new();
    }
    let mut check = Check {
        names: NameHistory::read(history),
        dropping: history.lossy_inboxes(),
        producers_expire,
        ..Check::default()
    };
    for (order, entry) in history.entries.iter().enumerate() {
        check.read(order, &entry.observation);
    }
    check.verify(history.complete);
    let found = check.found.into_iter().filter(|(broken, _)| *broken == guarantee);
    found.map(|(_, text)| text).collect()
}

impl<'a> Check<'a> {
    fn report(&mut self, guarantee: Guarantee, text: String) {
        self.found.push((guarantee, text));
    }

    fn read(&mut self, order: usize, what: &'a Observation) {
        match what {
            Observation::Deregistering { .. } => self.endings = true,
            Observation::Updating { name, request, change } => {
                let all = self.subscription_changes.entry(name).or_default();
                self.requests.insert((name, *request), all.len());
                all.push(SubscriptionChange { change, asked: order, answered: NEVER });
            }
            Observation::Updated { name, request } => {
                let at = self.requests.get(&(name.as_str(), *request)).copied();
                if let (Some(at), Some(all)) = (at, self.subscription_changes.get_mut(name.as_str())) {
                    all[at].answered = order;
                }
            }
            Observation::FanoutInvoked { send, to, digest, ttl_ms: expires, delayed, .. } => {
                let publication = Publication {
                    to,
                    digest: *digest,
                    expires: *expires > 0,
                    delayed: *delayed,
                    due: None,
                    posted: order,
                    answered: NEVER,
                    reached: None,
                    rejected: None,
                    offsets: BTreeMap::new(),
                    acked: BTreeMap::new(),
                    receipts: Vec::new(),
                };
                self.publications.insert(send, publication);
            }
            Observation::FanoutAccepted { send, inboxes, full } => {
                if let Some(publication) = self.publications.get_mut(send) {
                    (publication.answered, publication.reached) = (order, Some((*inboxes, *full)));
                }
            }
            Observation::Scheduled { send, due, .. } => {
                if let Some(publication) = self.publications.get_mut(send) {
                    (publication.answered, publication.due) = (order, Some(*due));
                }
            }
            Observation::FanoutRejected { send, reason: why } => {
                if let Some(publication) = self.publications.get_mut(send) {
                    (publication.answered, publication.rejected) = (order, Some(why));
                }
            }
            Observation::ReceiptReceived { send, acked, ended } => {
                if let Some(publication) = self.publications.get_mut(send) {
                    publication.receipts.push((order, *acked, *ended));
                }
            }
            Observation::Delivered { session, inbox, offset, message, receipt: Some(_), .. } => {
                let inbox_id = (inbox.as_str(), self.names.of_session(*session));
                let known = *self.inbox_receipts.entry((inbox_id, *message)).or_insert(*offset);
                if *message != 0 && known != *offset {
                    let text = format!("{inbox} got delivery receipts for one message at offsets {known} and {offset}");
                    self.report(Guarantee::Deduplicated, text);
                }
            }
            Observation::Delivered {
                session,
                inbox,
                offset,
                from,
                sequence,
                send: Some(send),
                digest,
                topic,
                message,
                ..
            } if send.is_fanout() => {
                let inbox_id = (inbox.as_str(), self.names.of_session(*session));
                self.delivered.entry(*session).or_default().push((*offset, send));
                let Some(publication) = self.publications.get_mut(send) else {
                    return self.report(Guarantee::Honest, format!("{send} was delivered to {inbox} but never sent"));
                };
                let known = *publication.offsets.entry(inbox_id).or_insert(*offset);
                let topic_is_right = match publication.to {
                    Recipients::Topic(sent_to) => *message == 0 || topic.as_ref() == Some(sent_to),
                    _ => topic.is_none(),
                };
                let sequence_matches = *sequence == send.sequence || self.producers_expire;
                let is_right = publication.digest == *digest && *from == send.sender && sequence_matches;
                if known != *offset {
                    let text = format!("{send} is at offsets {known} and {offset} of {inbox}");
                    self.report(Guarantee::Deduplicated, text);
                }
                if !is_right || !topic_is_right {
                    let text = format!(
                        "{send} was changed: {inbox} got it as sequence {sequence} of {from} on topic {topic:?}"
                    );
                    self.report(Guarantee::Honest, text);
                }
            }
            Observation::Acked { session, inbox, from, to } => {
                let inbox_id = (inbox.as_str(), self.names.of_session(*session));
                for (offset, send) in self.delivered.get(session).into_iter().flatten() {
                    if (from..=to).contains(&offset)
                        && let Some(publication) = self.publications.get_mut(send)
                    {
                        publication.acked.entry(inbox_id).or_insert(order);
                    }
                }
            }
            _ => {}
        }
    }

    fn verify(&mut self, complete: bool) {
        let publications = std::mem::take(&mut self.publications);
        for (send, publication) in &publications {
            self.verify_recipients(send, publication);
            self.verify_rejection(send, publication);
            self.verify_receipts(send, publication);
            if complete && !self.endings && self.dropping.is_empty() && !publication.expires {
                self.verify_loss(send, publication);
            }
        }
        self.verify_order(&publications);
    }

    /// Checks that only intended recipients got the message.
    fn verify_recipients(&mut self, send: &SendKey, publication: &Publication<'_>) {
        for (name, registration) in publication.offsets.keys() {
            let is_for_them = match publication.to {
                Recipients::Clients(names) => names.iter().any(|one| one == name),
                // A delayed message goes to the subscribers at its due time.
                Recipients::Topic(topic) if publication.delayed => self.may_get(name, topic, publication.posted, NEVER),
                Recipients::Topic(topic) => self.may_get(name, topic, publication.posted, publication.answered),
                Recipients::Broadcast => true,
            };
            if !is_for_them {
                let text = format!("{send} was sent to {:?} but delivered to {name} ({registration})", publication.to);
                self.report(Guarantee::Honest, text);
            }
        }
        if publication.rejected.is_some() && !publication.offsets.is_empty() {
            let names: Vec<&str> = publication.offsets.keys().map(|(name, _)| *name).collect();
            let text = format!("{send} was rejected but delivered to {}", names.join(", "));
            self.report(Guarantee::Honest, text);
        }
        if let Some((inboxes, _)) = publication.reached
            && publication.offsets.len() > inboxes as usize
        {
            let text =
                format!("{send} was accepted for {inboxes} inboxes, but delivered to {}", publication.offsets.len());
            self.report(Guarantee::Honest, text);
        }
    }

    /// Checks that a rejection was justified.
    fn verify_rejection(&mut self, send: &SendKey, publication: &Publication<'_>) {
        let (from, to) = (publication.posted, publication.answered);
        match (publication.rejected, publication.to) {
            (Some(FanoutRejection::BadRecipients { unknown, .. }), _) => {
                let there: Vec<_> =
                    unknown.iter().filter(|name| self.names.certain_holder(name, from, to).is_some()).collect();
                if !there.is_empty() {
                    let text = format!("{send} was rejected because {there:?} were not registered, but they were");
                    self.report(Guarantee::Honest, text);
                }
            }
            (Some(FanoutRejection::NoSubscribers), Recipients::Topic(topic)) => {
                // A deregistration ends subscriptions without an update.
                let mut names = self.subscription_changes.keys().filter(|_| !self.endings);
                if let Some(name) = names.find(|name| self.gets(name, topic, from, to)) {
                    let text = format!("{send} was rejected for lack of subscribers, but {name} subscribes to {topic}");
                    self.report(Guarantee::Honest, text);
                }
            }
            (Some(FanoutRejection::SubscriberFull), Recipients::Topic(topic)) => {
                let has_any = self.subscription_changes.keys().any(|name| self.may_get(name, topic, from, to));
                if !has_any {
                    self.report(
                        Guarantee::Honest,
                        format!("{send} was rejected by a subscriber, but {topic} has none"),
                    );
                }
            }
            (Some(why @ (FanoutRejection::NoSubscribers | FanoutRejection::SubscriberFull)), _) => {
                self.report(
                    Guarantee::Honest,
                    format!("{send} was rejected with {why:?}, but was not sent to a topic"),
                );
            }
            (Some(FanoutRejection::Other(why)), _) => {
                self.report(Guarantee::Honest, format!("{send} was rejected with an unexpected error: {why}"));
            }
            _ => {}
        }
    }

    /// Checks that there is at most one delivery receipt and that its counts are correct.
    fn verify_receipts(&mut self, send: &SendKey, publication: &Publication<'_>) {
        if publication.receipts.len() > 1 {
            let text = format!("{send} got {} delivery receipts", publication.receipts.len());
            self.report(Guarantee::Deduplicated, text);
        }
        for (order, acked, ended) in &publication.receipts {
            let made = publication.acked.values().filter(|at| *at < order).count();
            if made < *acked as usize {
                let text = format!("the delivery receipt for {send} reports {acked} acks, but only {made} were made");
                self.report(Guarantee::Honest, text);
            }
            if let Some((inboxes, _)) = publication.reached
                && acked + ended != inboxes
            {
                let text = format!(
                    "{send} was accepted for {inboxes} inboxes, but its delivery receipt reports \
                         {acked} acked and {ended} discarded"
                );
                self.report(Guarantee::Honest, text);
            }
        }
    }

    /// Checks that every certain recipient got the message.
    fn verify_loss(&mut self, send: &SendKey, publication: &Publication<'_>) {
        let inboxes = match (publication.reached, publication.due, publication.to) {
            (Some((inboxes, 0)), ..) => inboxes,
            // Other recipients of a delayed message are only determined when it is due.
            (None, Some(_), Recipients::Clients(names)) => names.iter().collect::<BTreeSet<_>>().len() as u32,
            _ => return,
        };
        let (from, to) = (publication.posted, publication.answered);
        let there: Vec<&str> = self.names.certainly_registered(from, to).map(|(name, _)| name).collect();
        let certain = there.into_iter().filter(|name| match publication.to {
            Recipients::Clients(names) => names.iter().any(|one| one == name),
            Recipients::Topic(topic) => self.gets(name, topic, from, to),
            Recipients::Broadcast => true,
        });
        let got: BTreeSet<&str> = publication.offsets.keys().map(|(name, _)| *name).collect();
        let lost: Vec<&str> = certain.filter(|name| !got.contains(name)).collect();
        if !lost.is_empty() {
            let text = format!("{send} was accepted for {inboxes} inboxes, but never delivered to {}", lost.join(", "));
            self.report(Guarantee::Durable, text);
        } else if publication.offsets.len() < inboxes as usize {
            let text =
                format!("{send} was accepted for {inboxes} inboxes, but delivered to {}", publication.offsets.len());
            self.report(Guarantee::Durable, text);
        }
    }

    /// Checks that all subscribers of a topic see its messages in the same order.
    fn verify_order(&mut self, publications: &BTreeMap<&'a SendKey, Publication<'a>>) {
        let mut inboxes: BTreeMap<(&str, InboxId<'a>), BTreeMap<u64, &SendKey>> = BTreeMap::new();
        for (send, publication) in publications {
            let Recipients::Topic(topic) = publication.to else { continue };
            for (inbox_id, offset) in &publication.offsets {
                inboxes.entry((topic, *inbox_id)).or_default().insert(*offset, send);
            }
        }
        let all: Vec<_> = inboxes.into_iter().collect();
        for (n, ((topic, (one, _)), first)) in all.iter().enumerate() {
            for ((_, (other, _)), second) in all[n + 1..].iter().filter(|((of, _), _)| of == topic) {
                let both = |of: &BTreeMap<u64, &'a SendKey>, with: &BTreeMap<u64, &'a SendKey>| {
                    let with: BTreeSet<_> = with.values().copied().collect();
                    of.values().copied().filter(|send| with.contains(send)).collect::<Vec<_>>()
                };
                let (ones, others) = (both(first, second), both(second, first));
                if let Some(at) = (0..ones.len()).find(|at| ones[*at] != others[*at]) {
                    let text = format!("on topic {topic}, {one} got {} where {other} got {}", ones[at], others[at]);
                    self.report(Guarantee::Ordered, text);
                }
            }
        }
    }

    /// Whether `name` was certainly subscribed to `topic` throughout `from..=to`.
    fn gets(&self, name: &str, topic: &str, from: usize, to: usize) -> bool {
        let Some(all) = self.subscription_changes.get(name) else { return false };
        all.iter().any(|on| {
            let undone =
                |off: &&SubscriptionChange<'_>| on.is_undone_by(off) && off.asked <= to && off.answered > on.asked;
            on.about(topic) == Some(true) && on.answered < from && all.iter().find(undone).is_none()
        })
    }

    /// Whether `name` may have been subscribed to `topic` at some point in `from..=to`.
    fn may_get(&self, name: &str, topic: &str, from: usize, to: usize) -> bool {
        let Some(all) = self.subscription_changes.get(name) else { return false };
        all.iter().any(|on| {
            let undone =
                |off: &&SubscriptionChange<'_>| on.is_undone_by(off) && off.asked > on.answered && off.answered < from;
            on.about(topic) == Some(true) && on.asked <= to && all.iter().find(undone).is_none()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::*;
    use super::*;

    fn key(sequence: u64) -> SendKey {
        SendKey { sender: "client1".into(), producer: SendKey::FANOUT_BASE + 1, sequence }
    }

    fn posted(sequence: u64, to: Recipients) -> Observation {
        Observation::FanoutInvoked {
            send: key(sequence),
            to,
            digest: sequence,
            receipt: true,
            ttl_ms: 0,
            delayed: false,
        }
    }

    fn to_topic(sequence: u64) -> Observation {
        posted(sequence, Recipients::Topic("news".into()))
    }

    fn to_both(sequence: u64) -> Observation {
        posted(sequence, Recipients::Clients(vec!["client2".into(), "client3".into()]))
    }

    fn reached(sequence: u64, inboxes: u32) -> Observation {
        Observation::FanoutAccepted { send: key(sequence), inboxes, full: 0 }
    }

    fn got(session: u64, inbox: &str, offset: u64, sequence: u64) -> Observation {
        Observation::Delivered {
            session,
            inbox: inbox.into(),
            offset,
            redelivered: false,
            from: "client1".into(),
            sequence,
            send: Some(key(sequence)),
            digest: sequence,
            message: 900 + sequence,
            topic: Some("news".into()),
            receipt: None,
            time: 0,
        }
    }

    fn without_topic(mut delivery: Observation) -> Observation {
        if let Observation::Delivered { topic, .. } = &mut delivery {
            *topic = None;
        }
        delivery
    }

    fn updating(name: &str, request: u64, change: ClientChange) -> [Observation; 2] {
        let name = name.to_owned();
        [Observation::Updating { name: name.clone(), request, change }, Observation::Updated { name, request }]
    }

    fn subscribe(name: &str, request: u64) -> [Observation; 2] {
        updating(name, request, ClientChange::Subscribe("news".into()))
    }

    fn registered(name: &str) -> Observation {
        Observation::Registered { name: name.into(), request: 1, registration: name.len() as u64 }
    }

    fn both_subscribed() -> Vec<Observation> {
        let there = vec![registered("client2"), registered("client3")];
        [there, subscribe("client2", 1).to_vec(), subscribe("client3", 1).to_vec()].concat()
    }

    fn broken(ops: Vec<Observation>, guarantee: Guarantee) -> Vec<String> {
        super::check(&complete([both_subscribed(), ops].concat()), guarantee, false)
    }

    fn passes(ops: Vec<Observation>) {
        for guarantee in Guarantee::ALL {
            assert_eq!(broken(ops.clone(), guarantee), Vec::<String>::new());
        }
    }

    fn assert_violation(ops: Vec<Observation>, guarantee: Guarantee, expected: &str) {
        let violations = broken(ops, guarantee);
        assert!(violations.iter().any(|text| text.contains(expected)), "{violations:?}");
    }

    #[test]
    fn subscriber_gets_messages_of_its_topic() {
        passes(vec![to_topic(1), reached(1, 2), got(1, "client2", 1, 1), got(2, "client3", 1, 1)]);
        let one = vec![to_topic(1), reached(1, 2), got(1, "client2", 1, 1)];
        assert_violation(one, Guarantee::Durable, "never delivered to client3");
        // A full inbox is skipped, and the publish ack reports it.
        passes(vec![
            to_topic(1),
            Observation::FanoutAccepted { send: key(1), inboxes: 1, full: 1 },
            got(1, "client2", 1, 1),
        ]);
        // A client that unsubscribes concurrently may or may not get the message.
        let leaves = updating("client3", 2, ClientChange::Unsubscribe("news".into()));
        let [asks, left] = leaves.clone();
        passes(vec![asks, to_topic(1), reached(1, 1), left, got(1, "client2", 1, 1)]);
        let unsubscribed = [leaves.to_vec(), vec![to_topic(1), reached(1, 2), got(2, "client3", 1, 1)]].concat();
        assert_violation(unsubscribed, Guarantee::Honest, "delivered to client3");
    }

    #[test]
    fn filters_count_as_subscriptions() {
        let swap = |request, change| updating("client3", request, change).to_vec();
        let left = swap(2, ClientChange::Unsubscribe("news".into()));
        let subscribed = [left.clone(), swap(3, ClientChange::SubscribeFilter(">".into()))].concat();
        let sent = vec![to_topic(1), reached(1, 2), got(1, "client2", 1, 1)];
        assert_violation([subscribed.clone(), sent.clone()].concat(), Guarantee::Durable, "never delivered to client3");
        let no_more = [subscribed, swap(4, ClientChange::UnsubscribeFilter(">".into()))].concat();
        let sent = vec![to_topic(1), reached(1, 1), got(1, "client2", 1, 1)];
        passes([no_more.clone(), sent.clone()].concat());
        assert_violation(
            [no_more, sent, vec![got(2, "client3", 1, 1)]].concat(),
            Guarantee::Honest,
            "delivered to client3",
        );
    }

    #[test]
    fn send_to_several_is_atomic() {
        let (two, three) = (without_topic(got(1, "client2", 1, 1)), without_topic(got(2, "client3", 1, 1)));
        passes(vec![to_both(1), reached(1, 2), two.clone(), three.clone()]);
        assert_violation(
            vec![to_both(1), reached(1, 2), two.clone()],
            Guarantee::Durable,
            "never delivered to client3",
        );
        let full = FanoutRejection::BadRecipients { unknown: vec![], full: vec!["client3".into()] };
        let rejected = |why| Observation::FanoutRejected { send: key(1), reason: why };
        assert_violation(vec![to_both(1), rejected(full), two], Guarantee::Honest, "rejected but delivered to client2");
        let unknown = FanoutRejection::BadRecipients { unknown: vec!["client3".into()], full: vec![] };
        assert_violation(vec![to_both(1), rejected(unknown)], Guarantee::Honest, "were not registered, but they were");
    }

    #[test]
    fn rejection_of_a_publish_agrees_with_the_subscriptions() {
        let rejected = |topic: &str, reason| {
            vec![posted(1, Recipients::Topic(topic.into())), Observation::FanoutRejected { send: key(1), reason }]
        };
        passes(rejected("other", FanoutRejection::NoSubscribers));
        passes(rejected("news", FanoutRejection::SubscriberFull));
        assert_violation(rejected("news", FanoutRejection::NoSubscribers), Guarantee::Honest, "client2 subscribes");
        assert_violation(rejected("other", FanoutRejection::SubscriberFull), Guarantee::Honest, "other has none");
    }

    #[test]
    fn message_is_stored_once_per_inbox_and_unchanged() {
        let twice = vec![to_topic(1), got(1, "client2", 1, 1), got(1, "client2", 2, 1)];
        assert_violation(twice, Guarantee::Deduplicated, "offsets 1 and 2 of client2");
        assert_violation(vec![to_topic(1), without_topic(got(1, "client2", 1, 1))], Guarantee::Honest, "changed");
        assert_violation(vec![to_both(1), got(1, "client2", 1, 1)], Guarantee::Honest, "changed");
    }

    #[test]
    fn delayed_message_reaches_the_recipients_at_its_due_time() {
        let later = |sequence, to| match posted(sequence, to) {
            Observation::FanoutInvoked { send, to, digest, receipt, ttl_ms: expires, .. } => {
                Observation::FanoutInvoked { send, to, digest, receipt, ttl_ms: expires, delayed: true }
            }
            other => other,
        };
        let both = Recipients::Clients(vec!["client2".into(), "client3".into()]);
        let scheduled = Observation::Scheduled { send: key(1), due: 5, after: 5 };
        let two = without_topic(got(1, "client2", 1, 1));
        let sent = vec![later(1, both), scheduled.clone(), two];
        assert_violation(sent.clone(), Guarantee::Durable, "never delivered to client3");
        passes([sent.clone(), vec![without_topic(got(2, "client3", 1, 1))]].concat());
        let drops = updating("client3", 5, ClientChange::SetInbox { drop_oldest: true, retain: 0 }).to_vec();
        passes([drops, sent].concat());
        let to_news = later(1, Recipients::Topic("news".into()));
        let leaves = updating("client3", 2, ClientChange::Unsubscribe("news".into())).to_vec();
        passes([vec![to_news.clone(), scheduled.clone()], leaves.clone(), vec![got(2, "client3", 1, 1)]].concat());
        assert_violation(
            [leaves, vec![to_news, scheduled, got(2, "client3", 1, 1)]].concat(),
            Guarantee::Honest,
            "client3",
        );
    }

    #[test]
    fn subscribers_see_one_order() {
        let sent = vec![to_topic(1), to_topic(2), got(1, "client2", 1, 1), got(1, "client2", 2, 2)];
        passes([sent.clone(), vec![got(2, "client3", 1, 1), got(2, "client3", 2, 2)]].concat());
        let other = [sent, vec![got(2, "client3", 1, 2), got(2, "client3", 2, 1)]].concat();
        assert_violation(other, Guarantee::Ordered, "client2 got");
    }

    #[test]
    fn delivery_receipt_is_unique_and_accurate() {
        let receipt = |acked, ended| Observation::ReceiptReceived { send: key(1), acked, ended };
        let acked = |session, inbox: &str| Observation::Acked { session, inbox: inbox.into(), from: 1, to: 1 };
        let sent = vec![to_topic(1), reached(1, 2), got(1, "client2", 1, 1), got(2, "client3", 1, 1)];
        let first = [sent, vec![acked(1, "client2")]].concat();
        let with = |more: &[Observation]| [first.clone(), more.to_vec()].concat();
        passes(with(&[acked(2, "client3"), receipt(2, 0)]));
        passes(with(&[receipt(1, 1)]));
        assert_violation(with(&[receipt(2, 0), acked(2, "client3")]), Guarantee::Honest, "only 1 were made");
        assert_violation(
            with(&[receipt(1, 0)]),
            Guarantee::Honest,
            "2 inboxes, but its delivery receipt reports 1 acked and 0 discarded",
        );
        assert_violation(with(&[receipt(1, 1), receipt(1, 1)]), Guarantee::Deduplicated, "2 delivery receipts");
        let inbox_receipt = |offset| Observation::Delivered {
            session: 3,
            inbox: "client1".into(),
            offset,
            redelivered: false,
            from: "client1".into(),
            sequence: 1,
            send: None,
            digest: 0,
            message: 77,
            topic: None,
            receipt: Some((1, 1)),
            time: 0,
        };
        passes(with(&[inbox_receipt(4)]));
        assert_violation(with(&[inbox_receipt(4), inbox_receipt(5)]), Guarantee::Deduplicated, "offsets 4 and 5");
    }
}
