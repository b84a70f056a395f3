//! The server list, failover order and reconnect backoff.

mod gateways;

use std::collections::BTreeSet;
use std::time::Duration;

use rand::{Rng, rngs::StdRng};

use self::gateways::{Gateways, REJECTIONS_MAX};
use crate::error::Error;
use restante_proto::security::auth::AuthFailure;
use restante_proto::{Name, ServerAddress};

/// One server that may be tried.
#[derive(Debug, Clone)]
struct Candidate {
    address: String,
    /// Other addresses advertised for this server. Any of them may be stale or unreachable from here, so all are tried
    /// in turn.
    alternates: Vec<String>,
    /// Selects the address to try next: 0 for `address`, and from 1 for `alternates`.
    turn: usize,
    /// The address in the most recent list that named this server.
    advertised_at: Option<String>,
    /// The server's name, from its handshake or from a server list.
    name: Option<Name>,
    /// The address comes from the settings and is never forgotten.
    configured: bool,
    /// The server is in the most recently received list.
    advertised: bool,
    /// Several servers have answered at this configured address, so it has no name and no alternates.
    is_balancer: bool,
}

impl Candidate {
    fn new(address: &str, name: Option<&Name>, configured: bool) -> Self {
        let address = address.to_owned();
        let name = name.cloned();
        Self {
            address,
            alternates: Vec::new(),
            turn: 0,
            advertised_at: None,
            name,
            configured,
            advertised: !configured,
            is_balancer: false,
        }
    }

    fn next_address(&self) -> &str {
        self.address_at(self.turn)
    }

    fn address_at(&self, turn: usize) -> &str {
        match turn {
            0 => &self.address,
            other => &self.alternates[other - 1],
        }
    }

    /// Records an advertised address.
    fn advertise(&mut self, address: &str) {
        self.advertised = true;
        self.advertised_at = Some(address.to_owned());
        if self.address != address && !self.alternates.iter().any(|known| known == address) {
            if self.alternates.len() == ADDRESSES_MAX {
                self.alternates.remove(0);
            }
            self.alternates.push(address.to_owned());
        }
    }

    /// Trusts the most recently advertised address and drops the other learned ones.
    fn settle(&mut self) {
        let Some(advertised) = self.advertised_at.take() else { return };
        let here = self.next_address().to_owned();
        let configured = self.configured;
        self.alternates.retain(|known| *known == advertised);
        if !configured && !self.alternates.is_empty() {
            self.address = self.alternates.remove(0);
        }
        self.turn = usize::from(here != self.address && self.alternates.contains(&here));
    }
}

/// The servers, in the order in which they are tried.
#[derive(Debug)]
pub(super) struct Servers {
    candidates: Vec<Candidate>,
    current: usize,
    /// Whether the current server has responded.
    answered: bool,
    /// Connection attempts since the last stable connection.
    attempts: u32,
    /// When the current outage began. `outage` is its length at the most recent failure.
    lost_at: Option<Duration>,
    outage: Duration,
    backoff_min: Duration,
    backoff_max: Duration,
    round: Option<Round>,
    /// A member has ended the login of an established connection, and none has accepted the client since.
    pub(super) is_revoked: bool,
    reach: Reach,
    gateways: Gateways,
}

/// At which addresses servers have answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reach {
    Unknown,
    /// Only at configured addresses that the cluster does not advertise.
    Gateways,
    /// At an advertised address, at least once.
    Direct,
}

/// One attempt at every address, which starts when a server fails the client permanently. A member that accepts the
/// client ends it.
#[derive(Debug)]
struct Round {
    /// The first permanent error.
    error: Error,
    tried: BTreeSet<String>,
    /// The indexes of the candidates that failed permanently.
    failed: BTreeSet<usize>,
    /// The members among them that found the credential [revoked](is_revocation).
    confirmed: BTreeSet<usize>,
    /// The number of permanent errors. Each one at a load balancer may come from another server.
    rejections: u32,
}

/// Whether `failure` follows from the cluster's state. An expiry or a certificate depends on one server's clock or settings.
pub(super) fn is_revocation(failure: &AuthFailure) -> bool {
    matches!(failure, AuthFailure::UnknownToken | AuthFailure::WrongPassword)
}

/// Backoff cap early in an outage, which keeps failovers fast.
const INITIAL_BACKOFF_CAP: Duration = Duration::from_millis(250);
/// In a long outage, the backoff cap is the outage's length divided by this. Otherwise all clients would flood the
/// first servers to restart and delay their election.
const OUTAGE_DIVISOR: u32 = 16;
/// Maximum number of alternate addresses per server.
const ADDRESSES_MAX: usize = 4;
/// Maximum number of learned servers, which bounds memory if a server sends an oversized list.
const LEARNED_MAX: usize = restante_proto::limits::SERVERS_MAX;

impl Servers {
    pub(super) fn new(addresses: &[String], backoff_min: Duration, backoff_max: Duration) -> Self {
        let mut candidates: Vec<Candidate> = Vec::new();
        for address in addresses {
            if !candidates.iter().any(|c| c.address == *address) {
                candidates.push(Candidate::new(address, None, true));
            }
        }
        Self {
            candidates,
            current: 0,
            answered: false,
            attempts: 0,
            lost_at: None,
            outage: Duration::ZERO,
            backoff_min,
            backoff_max,
            round: None,
            is_revoked: false,
            reach: Reach::Unknown,
            gateways: Gateways::default(),
        }
    }

    pub(super) fn address(&self) -> &str {
        self.candidates[self.current].next_address()
    }

    /// The number of known servers, which is at least 1.
    pub(super) fn count(&self) -> u32 {
        self.candidates.len() as u32
    }

    fn addresses(&self) -> impl Iterator<Item = &str> {
        self.candidates.iter().flat_map(|c| std::iter::once(&c.address).chain(&c.alternates)).map(String::as_str)
    }

    /// All known addresses, for error messages.
    pub(super) fn list(&self) -> String {
        self.addresses().collect::<Vec<_>>().join(", ")
    }

    /// Whether the cluster is reached directly, and does not list the current server, whose errors then say nothing about it.
    pub(super) fn is_outside_cluster(&self) -> bool {
        self.reach == Reach::Direct && !self.candidates[self.current].advertised
    }

    /// Records that the current server failed with an error that retrying will not resolve.
    pub(super) fn failed_permanently(&mut self, error: Error) {
        if self.is_on_detour() {
            return;
        }
        // Reset the backoff: the cluster is reachable, and the client reports the error only after several rejections.
        if self.round.is_none() && self.reach == Reach::Gateways {
            self.attempts = 0;
        }
        let confirms = self.candidates[self.current].advertised
            && matches!(&error, Error::Unauthenticated { failure, .. } if is_revocation(failure));
        let tried = Default::default();
        let failed = Default::default();
        let confirmed = Default::default();
        let round = self.round.get_or_insert(Round { error, tried, failed, confirmed, rejections: 0 });
        round.failed.insert(self.current);
        round.confirmed.extend(confirms.then_some(self.current));
        round.rejections += 1;
    }

    /// Records that an attempt at the current server has ended. Returns the error to shut down with if every address was
    /// tried in vain, and at least half of the cluster's servers failed permanently, so that the others are no quorum.
    /// Before the first welcome, one is enough, and so it is after a revocation, which it only has to confirm.
    ///
    /// So a lagging or misconfigured server does not end a client that another one accepts, or will accept after an outage.
    /// Only a revocation that most members confirm ends it at once: a member that still accepts the credential has
    /// missed that change, and cannot serve the client.
    pub(super) fn conclude_attempt(&mut self) -> Option<Error> {
        let mut round = self.round.take()?;
        round.tried.insert(self.address().to_owned());
        let has_gateways = self.reach == Reach::Gateways;
        let members = self.candidates.iter().filter(|c| c.advertised).count();
        if !has_gateways && 2 * round.confirmed.len() > members {
            return Some(round.error);
        }
        let is_early = has_gateways && round.rejections < REJECTIONS_MAX;
        if is_early || !self.addresses().all(|address| round.tried.contains(address)) {
            self.round = Some(round);
            return None;
        }
        (has_gateways || self.is_revoked || 2 * round.failed.len() >= members).then_some(round.error)
    }

    /// Records that a server in contact with the cluster has accepted the client. Any other may have missed a revocation.
    pub(super) fn accepted(&mut self) {
        self.round = None;
        self.is_revoked = false;
    }

    /// Merges the current server's name and server list. Unlisted servers are kept until [`Servers::settled`], because
    /// a lagging or newly started server may send a stale list.
    pub(super) fn learn(&mut self, name: &Name, servers: &[ServerAddress]) {
        self.answered = true;
        self.classify_address(name, servers);
        self.candidates.iter_mut().for_each(|c| c.advertised = false);
        for server in servers.iter().take(LEARNED_MAX) {
            let known = |c: &Candidate| c.address == server.address || c.name.as_ref() == Some(&server.name);
            match self.candidates.iter_mut().find(|c| known(c)) {
                Some(known) => {
                    known.name = Some(server.name.clone());
                    known.advertise(&server.address);
                }
                None => self.candidates.push(Candidate::new(&server.address, Some(&server.name), false)),
            }
        }
        if self.candidates.iter().filter(|c| !c.configured).count() > LEARNED_MAX {
            self.forget_unadvertised();
        }
    }

    /// Removes servers that are neither configured nor in the latest list, except the current one.
    fn forget_unadvertised(&mut self) {
        let here = self.candidates[self.current].address.clone();
        self.candidates.retain(|c| c.configured || c.advertised || c.address == here);
        self.current = self.candidates.iter().position(|c| c.address == here).unwrap_or(0);
    }

    /// Makes the named server the next to try. Returns `false` if it is unknown.
    pub(super) fn choose(&mut self, name: &Name) -> bool {
        match self.candidates.iter().position(|c| c.name.as_ref() == Some(name)) {
            Some(found) => {
                self.current = found;
                self.answered = false;
                true
            }
            None => false,
        }
    }

    /// Makes `address` the current one again, because an earlier attempt at it has progressed.
    pub(super) fn return_to(&mut self, address: &str) {
        let route = self.candidates.iter().enumerate().find_map(|(index, candidate)| {
            Some((index, (0..=candidate.alternates.len()).find(|turn| candidate.address_at(*turn) == address)?))
        });
        if let Some(route) = route {
            self.select(route);
        }
    }

    /// Whether a server has failed the client permanently, so that the client ends unless another one accepts it.
    pub(super) fn is_in_round(&self) -> bool {
        self.round.is_some()
    }

    /// Called after a stable connection: resets the backoff and trusts that server's list.
    pub(super) fn settled(&mut self) {
        self.attempts = 0;
        self.round = None;
        self.lost_at = None;
        self.gateways.turn_began = None;
        self.candidates.iter_mut().for_each(Candidate::settle);
        self.forget_unadvertised();
    }

    /// Records a failed attempt or a lost connection.
    pub(super) fn lost(&mut self, now: Duration) {
        self.outage = now.saturating_sub(*self.lost_at.get_or_insert(now));
    }

    /// The candidate and the turn of the next address that the current [`Round`] lacks.
    fn next_untried(&self) -> Option<(usize, usize)> {
        let round = self.round.as_ref()?;
        let count = self.candidates.len();
        (1..=count).map(|ahead| (self.current + ahead) % count).find_map(|index| {
            let candidate = &self.candidates[index];
            let mut turns = [candidate.turn].into_iter().chain(0..=candidate.alternates.len());
            Some((index, turns.find(|turn| !round.tried.contains(candidate.address_at(*turn)))?))
        })
    }

    /// Moves to the next server and returns the delay before trying it. The delay doubles after each full round and has
    /// up to 50% jitter, so that clients do not reconnect simultaneously.
    pub(super) fn advance(&mut self, rng: &mut StdRng) -> Duration {
        if self.reach == Reach::Gateways {
            self.advance_through_gateways();
        } else if let Some((index, turn)) = self.next_untried() {
            // The application's calls wait for the end of the round, so it neither repeats an address nor backs off.
            self.current = index;
            self.candidates[index].turn = turn;
            self.answered = false;
            return self.backoff_min;
        } else {
            let here = &mut self.candidates[self.current];
            here.turn = (here.turn + usize::from(!std::mem::take(&mut self.answered))) % (here.alternates.len() + 1);
            self.current = (self.current + 1) % self.candidates.len();
        }
        let rounds = (self.attempts / self.candidates.len() as u32).min(16);
        self.attempts = self.attempts.saturating_add(1);
        let longest = INITIAL_BACKOFF_CAP.max(self.outage / OUTAGE_DIVISOR).max(self.backoff_min).min(self.backoff_max);
        let pause = self.backoff_min.saturating_mul(1 << rounds).min(longest);
        let half = pause / 2;
        half + Duration::from_nanos(rng.next_u64() % (half.as_nanos() as u64 + 1))
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn servers() -> Servers {
        let addresses = ["h:1".to_owned(), "h:2".to_owned(), "h:1".to_owned()];
        Servers::new(&addresses, Duration::from_millis(10), Duration::from_millis(500))
    }

    fn named(name: &str, address: &str) -> ServerAddress {
        ServerAddress { name: Name::new(name).unwrap(), address: address.into() }
    }

    #[test]
    fn backoff_doubles_per_round_up_to_the_cap() {
        let mut servers = servers();
        let mut rng = StdRng::from_seed([7; 32]);
        let pauses: Vec<Duration> = (0..40).map(|_| servers.advance(&mut rng)).collect();
        let within = |d: Duration, ms| d >= Duration::from_millis(ms) / 2 && d <= Duration::from_millis(ms);
        assert!(within(pauses[0], 10) && within(pauses[1], 10), "{pauses:?}");
        assert!(within(pauses[2], 20) && within(pauses[3], 20), "{pauses:?}");
        assert!(within(pauses[39], 250), "{pauses:?}");
        let mut pause_at = |servers: &mut Servers, seconds| {
            servers.lost(Duration::from_secs(seconds));
            servers.advance(&mut rng)
        };
        for (seconds, longest) in [(100, 250), (104, 250), (106, 375), (200, 500)] {
            let pause = pause_at(&mut servers, seconds);
            assert!(within(pause, longest), "{pause:?} at {seconds} s, in an outage that began at 100 s");
        }
        servers.settled();
        assert!(within(pause_at(&mut servers, 200), 10));
    }

    #[test]
    fn learned_servers_are_added_once_and_track_address_changes() {
        let mut servers = servers();
        let mut rng = StdRng::from_seed([7; 32]);
        let a = Name::new("a").unwrap();
        servers.learn(&a, &[named("a", "10.0.0.1:1"), named("b", "h:2"), named("c", "h:3")]);
        assert_eq!(servers.list(), "h:1, 10.0.0.1:1, h:2, h:3", "a may be at either address");
        servers.learn(&a, &[named("a", "h:1"), named("b", "h:2"), named("c", "h:4")]);
        assert_eq!(servers.list(), "h:1, 10.0.0.1:1, h:2, h:3, h:4", "either list may be the old one");
        servers.settled();
        assert_eq!(servers.list(), "h:1, h:2, h:4");
        let order: Vec<String> = (0..4)
            .map(|_| {
                servers.advance(&mut rng);
                servers.address().to_owned()
            })
            .collect();
        assert_eq!(order, ["h:2", "h:4", "h:1", "h:2"]);
        assert!(servers.choose(&Name::new("c").unwrap()) && servers.address() == "h:4");
        assert!(!servers.choose(&Name::new("d").unwrap()));
    }

    #[test]
    fn configured_server_is_found_at_its_advertised_address() {
        let mut servers = servers();
        let mut rng = StdRng::from_seed([7; 32]);
        let [a, b] = ["a", "b"].map(|name| Name::new(name).unwrap());
        let mut next = |servers: &mut Servers| {
            servers.advance(&mut rng);
            servers.address().to_owned()
        };
        servers.learn(&a, &[named("a", "h:1"), named("b", "h:2")]);
        assert_eq!(next(&mut servers), "h:2");
        // The advertised address may be stale or unreachable, so the configured one is tried too.
        servers.learn(&b, &[named("a", "new:1"), named("b", "h:2")]);
        assert_eq!(next(&mut servers), "h:1");
        assert_eq!((next(&mut servers), next(&mut servers)), ("h:2".to_owned(), "new:1".to_owned()));
        servers.learn(&a, &[named("a", "new:1"), named("b", "h:2")]);
        assert_eq!(
            (next(&mut servers), next(&mut servers)),
            ("h:2".to_owned(), "new:1".to_owned()),
            "the address that responded is kept"
        );
        // Server a has just restarted and sends a stale list.
        servers.learn(&a, &[named("a", "h:1"), named("b", "h:2")]);
        assert_eq!((next(&mut servers), next(&mut servers)), ("h:2".to_owned(), "new:1".to_owned()));
        servers.learn(&a, &[named("a", "new:1"), named("b", "h:2")]);
        servers.settled();
        assert_eq!((next(&mut servers), next(&mut servers)), ("h:2".to_owned(), "new:1".to_owned()));
        servers.learn(&a, &[named("a", "h:1"), named("b", "h:2")]);
        servers.settled();
        assert_eq!(servers.list(), "h:1, h:2", "a is back at its configured address");
    }

    #[test]
    fn round_after_a_rejection_tries_each_address_once_without_backoff() {
        let mut servers = servers();
        let mut rng = StdRng::from_seed([7; 32]);
        let a = Name::new("a").unwrap();
        let list = [named("a", "h:1"), named("b", "h:2")];
        servers.learn(&a, &list);
        servers.learn(&a, &[named("a", "old:1"), named("b", "old:2")]);
        servers.failed_permanently(Error::Closed);
        let mut order = Vec::new();
        while servers.conclude_attempt().is_none() && servers.round.is_some() {
            assert_eq!(servers.advance(&mut rng), servers.backoff_min);
            order.push(servers.address().to_owned());
            // A server that answers, but has no leader, must not keep the round from its other addresses.
            servers.answered = true;
        }
        assert_eq!(order, ["h:2", "old:1", "old:2"]);
    }

    #[test]
    fn stale_list_removes_no_server_until_connection_is_stable() {
        let mut servers = servers();
        let [a, v] = ["a", "v"].map(|name| Name::new(name).unwrap());
        servers.learn(&a, &[named("a", "h:1"), named("v", "h:9")]);
        // Server a was removed and restarted, and sends the list from its command line.
        servers.learn(&a, &[named("a", "h:1")]);
        assert_eq!(servers.list(), "h:1, h:2, h:9");
        assert!(servers.choose(&v));
        servers.learn(&v, &[named("v", "h:9"), named("w", "h:8")]);
        assert_eq!(servers.list(), "h:1, h:2, h:9, h:8");
        assert!(servers.choose(&Name::new("w").unwrap()));
        servers.learn(&Name::new("w").unwrap(), &[named("w", "h:8")]);
        servers.settled();
        assert_eq!((servers.list().as_str(), servers.address()), ("h:1, h:2, h:8", "h:8"));
    }
}
