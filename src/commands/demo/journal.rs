//! Records what each demo client observed, and checks the delivery guarantees against those records.
//!
//! The counts use only the clients' own observations, never the cluster's statistics. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use serde::Serialize;

/// A client's index in the list of journals.
pub type PlayerId = usize;

/// One client's observations. Times are relative to the start of the demo.
#[derive(Debug, Clone, Default)]
pub struct Journal {
    /// Sends in order, with sequences starting at 1.
    pub sent: Vec<Sent>,
    /// Publish acks in arrival order.
    pub publish_acks: Vec<Accepted>,
    /// Number of sends that returned an error.
    pub failed: u64,
    /// Deliveries in arrival order.
    pub deliveries: Vec<Delivered>,
    /// Number of deliveries whose payload does not match their sender and sequence.
    pub corrupted: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sent {
    pub to: PlayerId,
    pub sequence: u64,
    /// When the message was passed to the producer.
    pub at: Duration,
}

/// A publish ack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Accepted {
    /// The sequence of the acked send.
    pub sequence: u64,
    /// The offset that the publish ack reported.
    pub offset: u64,
    pub at: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Delivered {
    pub from: PlayerId,
    pub sequence: u64,
    pub offset: u64,
    pub at: Duration,
}

/// Totals over all journals.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    pub sent: u64,
    /// Sends that received a publish ack.
    pub accepted: u64,
    /// Sends that reached their recipient.
    pub delivered: u64,
    /// Accepted sends that were never delivered.
    pub lost: u64,
    /// Repeated deliveries of the same send.
    pub duplicated: u64,
    /// Deliveries that arrived after a higher offset, or after a later send from the same sender.
    pub out_of_order: u64,
    /// Deliveries whose payload, recipient or offset differs from the sender's record.
    pub corrupted: u64,
    /// Lost messages per recipient. Recipients with no loss are omitted.
    #[serde(skip)]
    pub lost_by: BTreeMap<PlayerId, u64>,
    /// The longest pause of any client during the traffic phase.
    pub longest_pause: Option<Pause>,
}

/// A period in which a client expected a publish ack or delivery and received none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Pause {
    #[serde(skip)]
    pub player: PlayerId,
    /// The kind of event that ended the pause.
    pub waited_for: Awaited,
    /// Serialized in milliseconds.
    #[serde(rename = "ms", serialize_with = "as_millis")]
    pub length: Duration,
    #[serde(skip)]
    pub from: Duration,
}

/// The kind of event that a paused client is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Awaited {
    PublishAck,
    Delivery,
}

fn as_millis<S: serde::Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(duration.as_millis() as u64)
}

impl Counts {
    /// Whether every message was accepted and delivered exactly once, intact and in order.
    pub fn is_clean(&self) -> bool {
        let all = self.sent == self.accepted && self.accepted == self.delivered;
        all && self.lost == 0 && self.duplicated == 0 && self.out_of_order == 0 && self.corrupted == 0
    }
}

/// Cross-checks the journals. Pauses are measured only within `traffic`.
pub fn count(journals: &[Journal], traffic: Range<Duration>) -> Counts {
    let mut counts = Counts::default();
    // Maps (sender, sequence) to the recipient and the offset from the publish ack.
    let mut sends: BTreeMap<(PlayerId, u64), (PlayerId, Option<u64>)> = BTreeMap::new();
    for (player, journal) in journals.iter().enumerate() {
        counts.sent += journal.sent.len() as u64;
        sends.extend(journal.sent.iter().map(|sent| ((player, sent.sequence), (sent.to, None))));
        for publish_ack in &journal.publish_acks {
            match sends.get_mut(&(player, publish_ack.sequence)) {
                Some((_, offset @ None)) => {
                    *offset = Some(publish_ack.offset);
                    counts.accepted += 1;
                }
                // A duplicate publish ack, or one for a message that was never sent.
                _ => counts.corrupted += 1,
            }
        }
    }
    let mut arrived = BTreeSet::new();
    for (player, journal) in journals.iter().enumerate() {
        counts.corrupted += journal.corrupted;
        let mut last_sequence: BTreeMap<PlayerId, u64> = BTreeMap::new();
        let mut last_offset = 0;
        for delivery in &journal.deliveries {
            let send = (delivery.from, delivery.sequence);
            match sends.get(&send) {
                Some((to, offset)) if *to == player && offset.is_none_or(|p| p == delivery.offset) => {}
                // The same send at a second offset is a duplicate, which is counted below.
                Some((to, _)) if *to == player && arrived.contains(&send) => {}
                _ => {
                    counts.corrupted += 1;
                    continue;
                }
            }
            if !arrived.insert(send) {
                counts.duplicated += 1;
                continue;
            }
            counts.delivered += 1;
            let last = last_sequence.entry(delivery.from).or_default();
            if delivery.sequence < *last || delivery.offset <= last_offset {
                counts.out_of_order += 1;
            }
            *last = delivery.sequence.max(*last);
            last_offset = last_offset.max(delivery.offset);
        }
    }
    for (send, (to, offset)) in &sends {
        if offset.is_some() && !arrived.contains(send) {
            counts.lost += 1;
            *counts.lost_by.entry(*to).or_default() += 1;
        }
    }
    counts.longest_pause = longest_pause(journals, &counts.lost_by, &traffic);
    counts
}

fn longest_pause(journals: &[Journal], lost_by: &BTreeMap<PlayerId, u64>, traffic: &Range<Duration>) -> Option<Pause> {
    let mut longest: Option<Pause> = None;
    for (player, journal) in journals.iter().enumerate() {
        let mut scan = |waited_for, start: Option<Duration>, times: Vec<Duration>, end: Option<Duration>| {
            let Some(mut from) = start else { return };
            for at in times.into_iter().filter(|at| traffic.contains(at)).chain(end) {
                let length = at.saturating_sub(from);
                if longest.is_none_or(|pause| length > pause.length) {
                    longest = Some(Pause { player, waited_for, length, from });
                }
                from = at;
            }
        };
        let first_send = journal.sent.iter().map(|sent| sent.at).find(|at| traffic.contains(at));
        // A client that is still waiting is paused until the end of the traffic.
        let end = |waits: bool| waits.then_some(traffic.end);
        let publish_acks = journal.publish_acks.iter().map(|publish_ack| publish_ack.at).collect();
        scan(Awaited::PublishAck, first_send, publish_acks, end(journal.publish_acks.len() < journal.sent.len()));
        let first_delivery = journal.deliveries.iter().map(|delivery| delivery.at).find(|at| traffic.contains(at));
        let deliveries = journal.deliveries.iter().map(|delivery| delivery.at).collect();
        scan(Awaited::Delivery, first_delivery, deliveries, end(lost_by.contains_key(&player)));
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL_TIME: Range<Duration> = Duration::ZERO..Duration::MAX;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// A clean history: client 0 sends five messages to client 1, 10 ms apart.
    fn good() -> Vec<Journal> {
        let mut journals = vec![Journal::default(), Journal::default()];
        for sequence in 1..=5 {
            journals[0].sent.push(Sent { to: 1, sequence, at: ms(sequence * 10) });
            journals[0].publish_acks.push(Accepted { sequence, offset: sequence, at: ms(sequence * 10 + 2) });
            let at = ms(sequence * 10 + 3);
            journals[1].deliveries.push(Delivered { from: 0, sequence, offset: sequence, at });
        }
        journals
    }

    fn counted(change: impl FnOnce(&mut Vec<Journal>)) -> Counts {
        let mut journals = good();
        change(&mut journals);
        count(&journals, ALL_TIME)
    }

    #[test]
    fn clean_history_passes() {
        let counts = counted(|_| ());
        assert_eq!((counts.sent, counts.accepted, counts.delivered), (5, 5, 5));
        assert!(counts.is_clean(), "{counts:?}");
        assert_eq!(counts.longest_pause.unwrap().length, ms(10));
    }

    #[test]
    fn loss_is_counted() {
        let counts = counted(|j| {
            j[1].deliveries.remove(2);
        });
        assert_eq!(
            (counts.lost, counts.delivered, counts.duplicated, counts.out_of_order, counts.corrupted),
            (1, 4, 0, 0, 0)
        );
        assert!(!counts.is_clean());
    }

    #[test]
    fn loss_of_last_message_is_counted() {
        assert_eq!(counted(|j| j[1].deliveries.truncate(4)).lost, 1);
    }

    #[test]
    fn unacked_send_fails_but_is_not_a_loss() {
        let counts = counted(|j| {
            j[0].publish_acks.pop();
            j[1].deliveries.pop();
        });
        assert_eq!((counts.lost, counts.accepted, counts.delivered), (0, 4, 4));
        assert!(!counts.is_clean());
        let delivered_unacked = counted(|j| j[0].publish_acks.truncate(4));
        assert_eq!((delivered_unacked.accepted, delivered_unacked.delivered), (4, 5));
        assert!(!delivered_unacked.is_clean());
    }

    #[test]
    fn duplicate_is_counted_once_at_any_offset() {
        let same_offset = counted(|j| {
            let again = j[1].deliveries[1];
            j[1].deliveries.push(again);
        });
        assert_eq!((same_offset.duplicated, same_offset.out_of_order, same_offset.corrupted), (1, 0, 0));
        let other_offset = counted(|j| {
            let again = Delivered { offset: 6, ..j[1].deliveries[1] };
            j[1].deliveries.push(again);
        });
        assert_eq!((other_offset.duplicated, other_offset.corrupted), (1, 0));
        assert!(!same_offset.is_clean() && !other_offset.is_clean());
    }

    #[test]
    fn reordering_is_counted() {
        let counts = counted(|j| {
            // Offsets still ascend and match the publish acks; only the sequences are swapped.
            j[1].deliveries.swap(1, 2);
            j[1].deliveries[1].offset = 2;
            j[1].deliveries[2].offset = 3;
            j[0].publish_acks[1].offset = 3;
            j[0].publish_acks[2].offset = 2;
        });
        assert_eq!((counts.out_of_order, counts.lost, counts.duplicated, counts.corrupted), (1, 0, 0, 0));
        assert!(!counts.is_clean());
    }

    #[test]
    fn offsets_must_ascend() {
        assert_eq!(counted(|j| j[1].deliveries.swap(3, 4)).out_of_order, 1);
    }

    #[test]
    fn order_is_checked_per_sender() {
        let counts = counted(|j| {
            let mut third = Journal::default();
            third.sent.push(Sent { to: 1, sequence: 1, at: ms(1) });
            third.publish_acks.push(Accepted { sequence: 1, offset: 6, at: ms(60) });
            j.push(third);
            j[1].deliveries.push(Delivered { from: 2, sequence: 1, offset: 6, at: ms(61) });
        });
        assert!(counts.is_clean(), "{counts:?}");
    }

    #[test]
    fn unexpected_deliveries_count_as_corrupted() {
        let never_sent = Delivered { from: 0, sequence: 9, offset: 6, at: ms(70) };
        assert_eq!(counted(|j| j[1].deliveries.push(never_sent)).corrupted, 1);
        let to_another = counted(|j| {
            let stray = j[1].deliveries.pop().unwrap();
            j[0].deliveries.push(stray);
        });
        assert_eq!((to_another.corrupted, to_another.lost), (1, 1));
        assert_eq!(counted(|j| j[1].corrupted = 1).corrupted, 1);
        assert_eq!(counted(|j| j[0].publish_acks[4].offset = 7).corrupted, 1);
        let again = |j: &mut Vec<Journal>| {
            let publish_ack = j[0].publish_acks[0];
            j[0].publish_acks.push(publish_ack);
        };
        assert_eq!(counted(again).corrupted, 1);
    }

    #[test]
    fn longest_pause_is_attributed() {
        let pause = counted(|j| {
            j[0].publish_acks[3].at = ms(400);
            j[0].publish_acks[4].at = ms(401);
        })
        .longest_pause
        .unwrap();
        assert_eq!(
            (pause.player, pause.waited_for, pause.length, pause.from),
            (0, Awaited::PublishAck, ms(368), ms(32))
        );
        let pause = counted(|j| j[1].deliveries[4].at = ms(900)).longest_pause.unwrap();
        assert_eq!((pause.player, pause.waited_for, pause.length), (1, Awaited::Delivery, ms(857)));
    }

    #[test]
    fn missing_publish_ack_extends_pause_to_the_end() {
        let mut journals = good();
        journals[0].publish_acks.truncate(2);
        let pause = count(&journals, ms(0)..ms(1000)).longest_pause.unwrap();
        assert_eq!((pause.waited_for, pause.length), (Awaited::PublishAck, ms(978)));
    }

    #[test]
    fn lost_message_extends_recipient_pause_to_the_end() {
        let mut journals = good();
        journals[1].deliveries.truncate(2);
        let counts = count(&journals, ms(0)..ms(1000));
        let pause = counts.longest_pause.unwrap();
        assert_eq!((pause.player, pause.waited_for, pause.length), (1, Awaited::Delivery, ms(977)));
        assert_eq!(counts.lost_by, BTreeMap::from([(1, 3)]));
    }

    #[test]
    fn gaps_before_traffic_are_ignored() {
        let mut journals = good();
        journals[0].sent[0].at = ms(0);
        journals[0].publish_acks[0].at = ms(0);
        journals[1].deliveries[0].at = ms(0);
        assert_eq!(count(&journals, ms(15)..ms(1000)).longest_pause.unwrap().length, ms(10));
    }
}
