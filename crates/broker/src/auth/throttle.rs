//! Limits how fast passwords can be guessed.
//!
//! Failures are counted per user and address, per user, and per address. Tokens are never throttled: they cannot be
//! guessed, and so no one can lock out their owners.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use restante_proto::security::auth::{DEFAULT_NAMESPACE, split_login_name};
use restante_runtime::Instant;

use super::recent::{Key, Recent, key_of};

/// Failures of one user from one address.
const PER_PAIR: Rate = Rate { burst: 10, interval: Duration::from_secs(10) };
/// Failures of one user. One address alone cannot use them up.
const PER_USER: Rate = Rate { burst: 30, interval: Duration::from_secs(2) };
/// Failures from one address.
pub(super) const PER_SOURCE: Rate = Rate { burst: 60, interval: Duration::from_secs(1) };

/// Where a client connects from: its IPv4 address, or its IPv6 /64, which one host usually has to itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Source(pub Key);

impl Source {
    pub fn of(remote: &str) -> Self {
        let ip = remote.parse::<SocketAddr>().map(|address| address.ip()).or_else(|_| remote.parse::<IpAddr>());
        Self(match ip.map(|ip| ip.to_canonical()) {
            Ok(IpAddr::V4(ip)) => key_of(&[b"4", &ip.octets()]),
            Ok(IpAddr::V6(ip)) => key_of(&[b"6", &ip.octets()[..8]]),
            Err(_) => key_of(&[remote.rsplit_once(':').map_or(remote, |(host, _)| host).as_bytes()]),
        })
    }
}

/// Allows `burst` events at once, and then one per `interval`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rate {
    pub burst: u32,
    pub interval: Duration,
}

/// A token bucket per key, each stored as the instant at which it is full again.
pub(super) struct Buckets {
    rate: Rate,
    full_at: Recent<Instant>,
}

impl Buckets {
    pub fn new(rate: Rate) -> Self {
        Self { rate, full_at: Recent::default() }
    }

    fn time_until_full(&self, key: &Key, now: Instant) -> Duration {
        self.full_at.get(key).map_or(Duration::ZERO, |at| at.saturating_duration_since(now))
    }

    /// The time until the next event is allowed.
    fn delay(&self, key: &Key, now: Instant) -> Duration {
        self.time_until_full(key, now).saturating_sub(self.rate.interval * (self.rate.burst - 1))
    }

    pub fn is_empty(&self, key: &Key, now: Instant) -> bool {
        !self.delay(key, now).is_zero()
    }

    /// Counts an event, and returns whether it was allowed.
    pub fn take(&mut self, key: &Key, now: Instant) -> bool {
        let is_allowed = !self.is_empty(key, now);
        if is_allowed {
            self.full_at.insert(*key, now + self.time_until_full(key, now) + self.rate.interval);
        }
        is_allowed
    }
}

/// The keys under which a password login is counted. Names that do not exist are counted like those that do.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    pub pair: Key,
    user: Key,
    source: Source,
}

impl Attempt {
    pub fn new(login_name: &str, source: Source) -> Self {
        // `a/b` and `default/a/b` may be the same user.
        let (namespace, name) = match split_login_name(login_name) {
            (DEFAULT_NAMESPACE, name) => split_login_name(name),
            other => other,
        };
        let user = key_of(&[namespace.as_bytes(), name.as_bytes()]);
        Self { pair: key_of(&[&user, &source.0]), user, source }
    }
}

/// The recent failures of password logins on this server.
pub(super) struct Throttle {
    pairs: Buckets,
    users: Buckets,
    sources: Buckets,
}

impl Default for Throttle {
    fn default() -> Self {
        Self { pairs: Buckets::new(PER_PAIR), users: Buckets::new(PER_USER), sources: Buckets::new(PER_SOURCE) }
    }
}

impl Throttle {
    /// The time until `attempt` may be checked. `is_familiar` says that its user has logged in from its address, in
    /// which case only the failures of that pair count.
    ///
    /// An address with too many failures may be a proxy, so it is not locked out. It loses its burst instead.
    pub fn delay(&self, attempt: &Attempt, is_familiar: bool, now: Instant) -> Duration {
        let of_pair = match !is_familiar && self.has_failed_often(attempt, now) {
            true => self.pairs.time_until_full(&attempt.pair, now),
            false => self.pairs.delay(&attempt.pair, now),
        };
        if is_familiar { of_pair } else { of_pair.max(self.users.delay(&attempt.user, now)) }
    }

    /// Whether the attempt comes from an address with too many failures.
    pub fn has_failed_often(&self, attempt: &Attempt, now: Instant) -> bool {
        self.sources.is_empty(&attempt.source.0, now)
    }

    pub fn count_failure(&mut self, attempt: &Attempt, now: Instant) {
        self.pairs.take(&attempt.pair, now);
        self.users.take(&attempt.user, now);
        self.sources.take(&attempt.source.0, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(user: &str, host: u32) -> Attempt {
        Attempt::new(user, Source::of(&format!("10.0.0.{host}:1")))
    }

    /// Fails until throttled, and returns how often that was possible.
    fn guess(throttle: &mut Throttle, attempt: Attempt, now: Instant) -> u32 {
        let mut count = 0;
        while throttle.delay(&attempt, false, now).is_zero() {
            throttle.count_failure(&attempt, now);
            count += 1;
        }
        count
    }

    #[test]
    fn source_is_an_ipv4_address_or_an_ipv6_network() {
        let same = |a, b| Source::of(a) == Source::of(b);
        assert!(same("10.0.0.1:1", "10.0.0.1:2") && same("10.0.0.1:1", "[::ffff:10.0.0.1]:2"));
        assert!(same("[2001:db8::1]:1", "[2001:db8::ffff:2]:1") && same("host:1", "host:2"));
        assert!(!same("10.0.0.1:1", "10.0.0.2:1") && !same("[2001:db8::1]:1", "[2001:db8:0:1::1]:1"));
        assert!(!same("[::ffff:10.0.0.1]:1", "[::ffff:10.0.0.2]:1"));
    }

    #[test]
    fn one_address_cannot_lock_a_user_out_elsewhere() {
        let mut throttle = Throttle::default();
        let now = restante_runtime::now();
        assert_eq!(guess(&mut throttle, attempt("alice", 1), now), PER_PAIR.burst);
        assert_eq!(throttle.delay(&attempt("default/alice", 1), true, now), PER_PAIR.interval);
        for round in 1..100 {
            let later = now + PER_PAIR.interval * round;
            assert_eq!(guess(&mut throttle, attempt("alice", 1), later), 1);
            assert!(throttle.delay(&attempt("alice", 2), false, later).is_zero());
        }
    }

    #[test]
    fn many_addresses_share_the_budget_of_a_user_except_familiar_ones() {
        let mut throttle = Throttle::default();
        let now = restante_runtime::now();
        assert_eq!((1..100).map(|host| guess(&mut throttle, attempt("alice", host), now)).sum::<u32>(), PER_USER.burst);
        assert!(throttle.delay(&attempt("alice", 200), true, now).is_zero());
    }

    #[test]
    fn address_with_many_failures_gets_one_attempt_per_user() {
        let mut throttle = Throttle::default();
        let now = restante_runtime::now();
        for user in 0..PER_SOURCE.burst / PER_PAIR.burst {
            guess(&mut throttle, attempt(&user.to_string(), 1), now);
        }
        assert_eq!(guess(&mut throttle, attempt("alice", 1), now), 1);
        assert!(throttle.delay(&attempt("alice", 1), true, now).is_zero());
    }
}
