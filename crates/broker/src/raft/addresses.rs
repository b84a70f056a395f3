//! Finds the current address of each peer.
//!
//! A server may restart at a new address. It announces that through the log, which needs a leader, and there is none if
//! a majority has moved. So each peer is tried in turn at the address in the replicated state, the one it last
//! announced, the one in the Raft membership and the one in the local configuration. The handshake rejects any server
//! with the wrong cluster or replica id.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;

use super::link::{Link, LinkError};
use super::types::Member;
use restante_proto::peer::Hello;
use restante_proto::{Name, ServerAddress};
use restante_runtime as runtime;
use restante_runtime::{Instant, Network};

/// The round trip to a peer is the shortest of this many measurements, because load only ever lengthens one.
const ROUND_TRIP_SAMPLES: usize = 3;
/// Minimum time between log lines about one misconfigured peer, which is dialed many times per second.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The candidate addresses of every peer, and the round trip to it.
#[derive(Debug, Default)]
pub struct AddressBook(Mutex<BTreeMap<Name, Candidates>>);

#[derive(Debug, Default)]
struct Candidates {
    configured: Option<String>,
    listed: Option<String>,
    announced: Option<String>,
    /// Index of the candidate to try next, modulo their number.
    attempt: usize,
    /// The round trips measured by the latest connections, newest last.
    round_trips: VecDeque<Duration>,
    /// When a misconfiguration was last logged.
    warned_at: Option<Instant>,
}

impl Candidates {
    fn next<'a>(&'a self, member: &'a Member) -> &'a str {
        let all = [
            self.listed.as_deref(),
            self.announced.as_deref(),
            Some(member.address.as_str()),
            self.configured.as_deref(),
        ];
        let mut distinct: Vec<&str> = Vec::with_capacity(all.len());
        for address in all.into_iter().flatten() {
            if !distinct.contains(&address) {
                distinct.push(address);
            }
        }
        distinct[self.attempt % distinct.len()]
    }
}

impl AddressBook {
    /// Creates an address book from the local configuration.
    pub fn new(configured: Vec<ServerAddress>) -> Self {
        let known = |server: ServerAddress| {
            (server.name, Candidates { configured: Some(server.address), ..Candidates::default() })
        };
        Self(Mutex::new(configured.into_iter().map(known).collect()))
    }

    /// Records the addresses listed in the replicated state.
    pub fn set_listed(&self, servers: &[ServerAddress]) {
        let mut known = self.0.lock();
        for server in servers {
            let known = known.entry(server.name.clone()).or_default();
            if known.listed.as_ref() != Some(&server.address) {
                (known.listed, known.attempt) = (Some(server.address.clone()), 0);
            }
        }
    }

    /// Records the address that a peer announced.
    pub fn set_announced(&self, server: &ServerAddress) {
        let mut known = self.0.lock();
        if let Some(known) =
            known.get_mut(&server.name).filter(|known| known.announced.as_ref() != Some(&server.address))
        {
            (known.announced, known.attempt) = (Some(server.address.clone()), 0);
        }
    }

    /// Returns the address to try next for `member`.
    pub fn next_address(&self, member: &Member) -> String {
        self.0.lock().entry(member.name.clone()).or_default().next(member).to_owned()
    }

    /// Returns the most distant peer and the round trip to it.
    pub fn slowest_link(&self) -> Option<(Name, Duration)> {
        let known = self.0.lock();
        let links = known.iter().filter_map(|(name, known)| Some((name, *known.round_trips.iter().min()?)));
        links.max_by_key(|(_, round_trip)| *round_trip).map(|(name, round_trip)| (name.clone(), round_trip))
    }

    fn record_round_trip(&self, member: &Member, round_trip: Duration) {
        let mut known = self.0.lock();
        let samples = &mut known.entry(member.name.clone()).or_default().round_trips;
        if samples.len() == ROUND_TRIP_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(round_trip);
    }

    /// Moves on to the next candidate after `address` failed.
    fn record_failure(&self, member: &Member, address: &str) {
        let mut known = self.0.lock();
        let known = known.entry(member.name.clone()).or_default();
        // Another connection may already have moved past this address.
        if known.next(member) == address {
            known.attempt = known.attempt.wrapping_add(1);
        }
    }

    fn warn(&self, member: &Member, address: &str, error: &LinkError) {
        let (mut known, now) = (self.0.lock(), runtime::now());
        let warned_at = &mut known.entry(member.name.clone()).or_default().warned_at;
        if warned_at.is_none_or(|at| now >= at + WARNING_INTERVAL) {
            *warned_at = Some(now);
            tracing::warn!(server = %member.name, address, %error, "cannot connect to another server");
        }
    }

    /// Connects to `member` at its next candidate address.
    ///
    /// # Errors
    /// Fails if the connection or handshake fails or takes longer than `timeout`. The next call tries another
    /// candidate.
    pub async fn dial(
        &self,
        network: &dyn Network,
        member: &Member,
        hello: &Hello,
        timeout: Duration,
    ) -> Result<Link, LinkError> {
        let (address, started) = (self.next_address(member), runtime::now());
        let opened = runtime::timeout(timeout, Link::open(network, &member.name, &address, hello)).await;
        let opened = opened.unwrap_or_else(|_| {
            let text = format!(
                "timed out connecting to {} at {address} after {timeout:?}; if it is running and reachable, \
                 raise --election-timeout to five round trips",
                member.name
            );
            Err(LinkError::Io(std::io::Error::new(std::io::ErrorKind::TimedOut, text)))
        });
        // Cap the measurement in case this process was paused: it determines how long heartbeat replies are awaited.
        let opened_in = runtime::now().saturating_duration_since(started).min(timeout);
        match opened {
            Ok(_) => self.record_round_trip(member, opened_in / 2),
            Err(_) => self.record_failure(member, &address),
        }
        if let Err(error) = &opened
            && error.is_misconfiguration()
        {
            self.warn(member, &address, error);
        }
        opened.map(|link| Link { connect_time: opened_in, ..link })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotates_through_candidate_addresses() {
        let server = |address: &str| ServerAddress { name: Name::new("a").unwrap(), address: address.to_owned() };
        let member = Member { name: Name::new("a").unwrap(), address: "old:1".to_owned(), quotas: None };
        let addresses = AddressBook::new(vec![server("new:1")]);
        addresses.set_listed(&[server("old:1")]);
        assert_eq!(addresses.next_address(&member), "old:1");
        addresses.record_failure(&member, "old:1");
        assert_eq!(addresses.next_address(&member), "new:1");
        addresses.record_failure(&member, "old:1");
        assert_eq!(addresses.next_address(&member), "new:1", "a stale failure does not advance the candidate");
        addresses.record_failure(&member, "new:1");
        assert_eq!(addresses.next_address(&member), "old:1");
        addresses.set_announced(&server("heard:1"));
        addresses.record_failure(&member, "old:1");
        assert_eq!(addresses.next_address(&member), "heard:1");
        addresses.set_listed(&[server("newer:1")]);
        assert_eq!(addresses.next_address(&member), "newer:1");
        let unknown = Member { name: Name::new("b").unwrap(), address: "b:1".to_owned(), quotas: None };
        addresses.record_failure(&unknown, "b:1");
        assert_eq!(addresses.next_address(&unknown), "b:1", "there is only one candidate");
    }
}
