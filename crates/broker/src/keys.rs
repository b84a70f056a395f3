//! Idempotency keys: which streams hold them.
//!
//! A send with a key is number 1 of a stream whose nonce is made of sender and key. The stream is replicated, so a
//! repeat gets the first outcome from any server, and through failovers; it holds until the stream is closed, which the
//! cluster does once it was silent for long. Streams are few (a quota of each client's), so that keys may take half of
//! a sender's, shared among the servers alike: beyond, of those that came by this server the one makes room that was
//! last used longest ago, once it has held for [`limits::IDEMPOTENCY_WINDOW_MIN`] since. So does that of all senders'
//! where there are [`limits::IDEMPOTENCY_KEYS_MAX`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use restante_proto::limits;
use restante_proto::{Name, Nonce, StreamId};
use restante_runtime::Instant;

/// What this server knows of keys.
#[derive(Debug, Default)]
pub(super) struct Keys {
    senders: BTreeMap<Name, VecDeque<Held>>,
    /// Whose each is, over all senders, the oldest first.
    ages: BTreeMap<(Instant, Nonce), Name>,
}

#[derive(Debug)]
struct Held {
    nonce: Nonce,
    stream: Option<StreamId>,
    /// When it was last used here.
    since: Instant,
}

/// Whether a key may be used.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// It may; and these streams are to be closed for it.
    Yes {
        /// The oldest ones.
        close: Vec<StreamId>,
        /// The nonces of those of which nobody heard whether they opened: whoever asked was gone before.
        unheard: Vec<Nonce>,
    },
    /// Too many are held, all of them too young to go.
    Full,
}

impl Keys {
    /// A key of that sender is to be used, of whose keys `most` may be held here. `idle` is how long a stream lives
    /// without being used.
    pub fn admit(&mut self, sender: &Name, nonce: Nonce, most: usize, idle: Duration, now: Instant) -> Admission {
        // The cluster has closed those by itself.
        while self.age_of_oldest(now) > idle {
            self.take_oldest();
        }
        let age = |held: &Held| now.saturating_duration_since(held.since);
        let (mut close, mut unheard) = (Vec::new(), Vec::new());
        let mut none = VecDeque::new();
        let keys = self.senders.get_mut(sender).unwrap_or(&mut none);
        if let Some(known) = keys.iter().position(|held| held.nonce == nonce) {
            // Its stream is used again, and whoever asks again may do so once more.
            if let Some(held) = keys.remove(known) {
                self.ages.remove(&(held.since, nonce));
                self.ages.insert((now, nonce), sender.clone());
                keys.push_back(Held { since: now, ..held });
            }
            return Admission::Yes { close, unheard };
        }
        // More than one where a sender's share has become smaller. All of them or none: whose key is forgotten is closed by nobody.
        let over = (keys.len() + 1).saturating_sub(most.max(1));
        if keys.iter().take(over).any(|held| age(held) < limits::IDEMPOTENCY_WINDOW_MIN) {
            return Admission::Full;
        }
        for held in keys.drain(..over) {
            self.ages.remove(&(held.since, held.nonce));
            match held.stream {
                Some(stream) => close.push(stream),
                None => unheard.push(held.nonce),
            }
        }
        if self.ages.len() >= limits::IDEMPOTENCY_KEYS_MAX {
            if self.age_of_oldest(now) < limits::IDEMPOTENCY_WINDOW_MIN {
                return Admission::Full;
            }
            // One of which nobody heard whether it opened is closed once it was silent for long.
            close.extend(self.take_oldest().and_then(|held| held.stream));
        }
        self.ages.insert((now, nonce), sender.clone());
        self.senders.entry(sender.clone()).or_default().push_back(Held { nonce, stream: None, since: now });
        debug_assert_eq!(
            self.ages.len(),
            self.senders.values().map(VecDeque::len).sum::<usize>(),
            "keys are counted as they are"
        );
        Admission::Yes { close, unheard }
    }

    /// How long the oldest of all is held; no time if there is none.
    fn age_of_oldest(&self, now: Instant) -> Duration {
        self.ages.keys().next().map_or(Duration::ZERO, |(since, _)| now.saturating_duration_since(*since))
    }

    /// Forgets the oldest of all.
    fn take_oldest(&mut self) -> Option<Held> {
        let ((_, nonce), sender) = self.ages.pop_first()?;
        let keys = self.senders.get_mut(&sender)?;
        let place = keys.iter().position(|held| held.nonce == nonce)?;
        let held = keys.remove(place);
        if keys.is_empty() {
            self.senders.remove(&sender);
        }
        held
    }

    /// A key's stream is open.
    pub fn opened(&mut self, sender: &Name, nonce: Nonce, stream: StreamId) {
        let held = self.senders.get_mut(sender).and_then(|keys| keys.iter_mut().find(|held| held.nonce == nonce));
        if let Some(held) = held {
            held.stream = Some(stream);
        }
    }

    /// A key's stream could not be opened.
    pub fn failed(&mut self, sender: &Name, nonce: Nonce) {
        let Some(keys) = self.senders.get_mut(sender) else { return };
        let ages = &mut self.ages;
        keys.retain(|held| {
            let stays = held.nonce != nonce || held.stream.is_some();
            if !stays {
                ages.remove(&(held.since, held.nonce));
            }
            stays
        });
        if keys.is_empty() {
            self.senders.remove(sender);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::Id;

    #[test]
    fn keys_have_a_share_and_the_oldest_makes_room_once_it_has_held_long_enough() {
        let begin = restante_runtime::now();
        let (alice, hour) = (Name::new("alice").unwrap(), Duration::from_secs(3600));
        let mut keys = Keys::default();
        let admit =
            |keys: &mut Keys, nonce, seconds| keys.admit(&alice, nonce, 2, hour, begin + Duration::from_secs(seconds));
        let yes =
            |close: &[u64]| Admission::Yes { close: close.iter().map(|id| Id(*id)).collect(), unheard: Vec::new() };
        assert_eq!(admit(&mut keys, 1, 0), yes(&[]));
        keys.opened(&alice, 1, Id(11));
        assert_eq!(admit(&mut keys, 1, 1), yes(&[]), "the same key again");
        assert_eq!(admit(&mut keys, 2, 2), yes(&[]));
        keys.opened(&alice, 2, Id(12));
        assert_eq!(admit(&mut keys, 3, 3), Admission::Full);
        assert_eq!(admit(&mut keys, 3, 301), yes(&[11]));
        keys.failed(&alice, 3);
        assert_eq!(admit(&mut keys, 4, 302), yes(&[]));
        assert_eq!(admit(&mut keys, 5, 303), yes(&[12]));
        assert_eq!(admit(&mut keys, 4, 600), yes(&[]), "it is asked again, and holds from then on");
        assert_eq!(admit(&mut keys, 6, 605), Admission::Yes { close: Vec::new(), unheard: vec![5] });
        assert_eq!(admit(&mut keys, 7, 10_000), yes(&[]), "the cluster has closed them all");
        assert_eq!(keys.ages.len(), 1);
    }

    #[test]
    fn where_all_senders_together_have_too_many_the_oldest_of_all_makes_room() {
        let (begin, hour) = (restante_runtime::now(), Duration::from_secs(3600));
        let names: Vec<Name> = (0..256).map(|n| Name::new(&format!("s{n}")).unwrap()).collect();
        let mut keys = Keys::default();
        let most = limits::IDEMPOTENCY_KEYS_MAX;
        let yes = |close| Admission::Yes { close, unheard: Vec::new() };
        for n in 0..most {
            let (sender, nonce, at) = (&names[n % names.len()], n as Nonce, Duration::from_millis(n as u64));
            assert_eq!(keys.admit(sender, nonce, most, hour, begin + at), yes(Vec::new()));
            keys.opened(sender, nonce, Id(n as u64));
        }
        let alice = Name::new("alice").unwrap();
        let mut admit = |seconds| keys.admit(&alice, Nonce::MAX, most, hour, begin + Duration::from_secs(seconds));
        assert_eq!(admit(100), Admission::Full);
        assert_eq!(admit(300), yes(vec![Id(0)]));
        assert_eq!(admit(301), yes(Vec::new()), "the same key again");
        assert_eq!((keys.ages.len(), keys.senders.len()), (most, names.len() + 1));
    }
}
