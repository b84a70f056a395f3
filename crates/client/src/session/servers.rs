//! Which servers there are, which one is next, and how long to wait before it is tried.

use std::time::Duration;

use rand::{Rng, rngs::StdRng};

use restante_proto::{Name, ServerAddress};

/// One server that may be tried.
#[derive(Debug, Clone)]
struct Candidate {
    address: String,
    /// Where servers said that it is instead: it may have moved, or they may tell an old address, or one that is of no use from here. All are
    /// tried in turn until one of them answers.
    elsewhere: Vec<String>,
    /// Which of them is next.
    turn: usize,
    /// Where it is by the last list that named it.
    told_at: Option<String>,
    /// What it called itself, or what another server calls it.
    name: Option<Name>,
    /// From the settings: it stays, whatever the servers say.
    configured: bool,
    /// In the last list that a server told.
    told: bool,
}

impl Candidate {
    fn new(address: &str, name: Option<&Name>, configured: bool) -> Self {
        let (address, name) = (address.to_owned(), name.cloned());
        Self { address, elsewhere: Vec::new(), turn: 0, told_at: None, name, configured, told: !configured }
    }

    fn next_address(&self) -> &str {
        match self.turn % (self.elsewhere.len() + 1) {
            0 => &self.address,
            other => &self.elsewhere[other - 1],
        }
    }

    /// A server says where it is.
    fn is_said_to_be_at(&mut self, address: &str) {
        self.told = true;
        self.told_at = Some(address.to_owned());
        if self.address != address && !self.elsewhere.iter().any(|known| known == address) {
            if self.elsewhere.len() == ADDRESSES_MAX {
                self.elsewhere.remove(0);
            }
            self.elsewhere.push(address.to_owned());
        }
    }

    /// What was told last is right.
    fn settle(&mut self) {
        let Some(told) = self.told_at.take() else { return };
        let (here, configured) = (self.next_address().to_owned(), self.configured);
        self.elsewhere.retain(|known| *known == told);
        if !configured && !self.elsewhere.is_empty() {
            self.address = self.elsewhere.remove(0);
        }
        self.turn = usize::from(here != self.address && self.elsewhere.contains(&here));
    }
}

/// The servers, in the order in which they are tried.
#[derive(Debug)]
pub(super) struct Servers {
    candidates: Vec<Candidate>,
    current: usize,
    /// Whether the server at hand has answered.
    answered: bool,
    /// Attempts since the client was last attached for good.
    attempts: u32,
    /// Since when it is not, and how long that was when the last attempt or attachment ended.
    lost_at: Option<Duration>,
    outage: Duration,
    backoff_min: Duration,
    backoff_max: Duration,
}

/// The longest pause in the first seconds of an outage: a failover must be short.
const PAUSE_AT_FIRST: Duration = Duration::from_millis(250);
/// Later the longest pause is this part of the outage. When all servers were down, all clients come to the first that
/// are back, and would keep them from electing a leader.
const OUTAGE_PARTS: u32 = 16;
/// A server that moves again and again is looked for at the last so many places.
const ADDRESSES_MAX: usize = 4;
/// No cluster has more servers; whoever lists more gets no more of our memory.
const LEARNED_MAX: usize = restante_proto::limits::SERVERS_MAX;

impl Servers {
    pub(super) fn new(addresses: &[String], backoff_min: Duration, backoff_max: Duration) -> Self {
        let mut candidates: Vec<Candidate> = Vec::new();
        for address in addresses {
            if !candidates.iter().any(|c| c.address == *address) {
                candidates.push(Candidate::new(address, None, true));
            }
        }
        let outage = Duration::ZERO;
        Self { candidates, current: 0, answered: false, attempts: 0, lost_at: None, outage, backoff_min, backoff_max }
    }

    pub(super) fn address(&self) -> &str {
        self.candidates[self.current].next_address()
    }

    /// All addresses, for a message to a person.
    pub(super) fn list(&self) -> String {
        let all = self.candidates.iter().flat_map(|c| std::iter::once(&c.address).chain(&c.elsewhere));
        all.map(String::as_str).collect::<Vec<_>>().join(", ")
    }

    /// The server at hand said its name and who the others are. Nobody is forgotten for that: a server that has only just
    /// started, or was left behind, tells an old list. What it tells counts for good once it has served for a while
    /// ([`Servers::settled`]).
    pub(super) fn learn(&mut self, name: &Name, servers: &[ServerAddress]) {
        self.answered = true;
        self.candidates[self.current].name = Some(name.clone());
        self.candidates.iter_mut().for_each(|c| c.told = false);
        for server in servers.iter().take(LEARNED_MAX) {
            let known = |c: &Candidate| c.address == server.address || c.name.as_ref() == Some(&server.name);
            match self.candidates.iter_mut().find(|c| known(c)) {
                Some(known) => {
                    known.name = Some(server.name.clone());
                    known.is_said_to_be_at(&server.address);
                }
                None => self.candidates.push(Candidate::new(&server.address, Some(&server.name), false)),
            }
        }
        if self.candidates.iter().filter(|c| !c.configured).count() > LEARNED_MAX {
            self.forget_untold();
        }
    }

    /// Forgets whom neither the settings nor the last list names. The server at hand stays.
    fn forget_untold(&mut self) {
        let here = self.candidates[self.current].address.clone();
        self.candidates.retain(|c| c.configured || c.told || c.address == here);
        self.current = self.candidates.iter().position(|c| c.address == here).unwrap_or(0);
    }

    /// Makes the server of that name the one to try next.
    pub(super) fn choose(&mut self, name: &Name) -> bool {
        match self.candidates.iter().position(|c| c.name.as_ref() == Some(name)) {
            Some(found) => {
                (self.current, self.answered) = (found, false);
                true
            }
            None => false,
        }
    }

    /// The attachment held for a while: the next loss starts from the shortest pause again, and who is not in the list of
    /// that server belongs to the cluster no more.
    pub(super) fn settled(&mut self) {
        self.attempts = 0;
        self.lost_at = None;
        self.candidates.iter_mut().for_each(Candidate::settle);
        self.forget_untold();
    }

    /// An attempt or an attachment has ended.
    pub(super) fn lost(&mut self, now: Duration) {
        self.outage = now.saturating_sub(*self.lost_at.get_or_insert(now));
    }

    /// Goes on to the next server; returns how long to wait before it is tried. The pause doubles each time all were
    /// tried, and up to half of it is left to chance so that a server's clients do not all come at once.
    pub(super) fn advance(&mut self, rng: &mut StdRng) -> Duration {
        let here = &mut self.candidates[self.current];
        if !std::mem::take(&mut self.answered) {
            here.turn += 1;
        }
        self.current = (self.current + 1) % self.candidates.len();
        let rounds = (self.attempts / self.candidates.len() as u32).min(16);
        self.attempts = self.attempts.saturating_add(1);
        let longest = PAUSE_AT_FIRST.max(self.outage / OUTAGE_PARTS).max(self.backoff_min).min(self.backoff_max);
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
    fn the_pause_doubles_per_round_up_to_its_bound() {
        let (mut servers, mut rng) = (servers(), StdRng::from_seed([7; 32]));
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
            assert!(within(pause, longest), "{pause:?} after {seconds} s, of which 100 were good");
        }
        servers.settled();
        assert!(within(pause_at(&mut servers, 200), 10));
    }

    #[test]
    fn learned_servers_join_the_round_once_and_follow_their_addresses() {
        let (mut servers, mut rng) = (servers(), StdRng::from_seed([7; 32]));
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
    fn a_server_of_the_settings_that_has_moved_is_found_where_the_others_say() {
        let (mut servers, mut rng) = (servers(), StdRng::from_seed([7; 32]));
        let [a, b] = ["a", "b"].map(|name| Name::new(name).unwrap());
        let mut next = |servers: &mut Servers| {
            servers.advance(&mut rng);
            servers.address().to_owned()
        };
        servers.learn(&a, &[named("a", "h:1"), named("b", "h:2")]);
        assert_eq!(next(&mut servers), "h:2");
        // From here that address is of no use; or it was its old one.
        servers.learn(&b, &[named("a", "new:1"), named("b", "h:2")]);
        assert_eq!(next(&mut servers), "h:1");
        assert_eq!((next(&mut servers), next(&mut servers)), ("h:2".to_owned(), "new:1".to_owned()));
        servers.learn(&a, &[named("a", "new:1"), named("b", "h:2")]);
        assert_eq!(
            (next(&mut servers), next(&mut servers)),
            ("h:2".to_owned(), "new:1".to_owned()),
            "it answered there"
        );
        // It has only just started, and tells an old list.
        servers.learn(&a, &[named("a", "h:1"), named("b", "h:2")]);
        assert_eq!((next(&mut servers), next(&mut servers)), ("h:2".to_owned(), "new:1".to_owned()));
        servers.learn(&a, &[named("a", "new:1"), named("b", "h:2")]);
        servers.settled();
        assert_eq!((next(&mut servers), next(&mut servers)), ("h:2".to_owned(), "new:1".to_owned()));
        servers.learn(&a, &[named("a", "h:1"), named("b", "h:2")]);
        servers.settled();
        assert_eq!(servers.list(), "h:1, h:2", "it is back");
    }

    #[test]
    fn an_old_list_makes_it_forget_nobody_until_that_server_has_served_for_a_while() {
        let mut servers = servers();
        let [a, v] = ["a", "v"].map(|name| Name::new(name).unwrap());
        servers.learn(&a, &[named("a", "h:1"), named("v", "h:9")]);
        // It was removed, starts again, and tells what stands on its command line.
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
