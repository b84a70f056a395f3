//! Hashes and verifies passwords with Argon2id.

use argon2::{Algorithm, Argon2, Params, PasswordHasher, PasswordVerifier, Version};
use parking_lot::Mutex;
use rand::Rng as _;
use restante_proto::ErrorCode;
use restante_proto::auth::{AuthFailure, Login, Proof, Secret};
use restante_proto::limits::{PASSWORD_BYTES_MAX, PASSWORD_BYTES_MIN};
use restante_runtime as runtime;

use super::recent::{Key, Recent, key_of};
use super::throttle::{Attempt, Source, Throttle};
use super::workers::Workers;
use super::{catch_up, current, look_up, rejected};
use crate::config::auth::PasswordCost;
use crate::lifecycle::node::Node;
use crate::request_error::RequestError;

/// Maximum number of passwords that wait to be hashed. At the default cost, the last one waits for about a second.
const QUEUE_MAX: usize = 64;
/// With a memory limit of at least this many bytes, two passwords are hashed at a time instead of one.
const TWO_WORKERS_BYTES_MIN: u64 = 512 << 20;

pub(super) struct Passwords {
    cost: PasswordCost,
    workers: Workers,
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    throttle: Throttle,
    /// The last right password per user and address, so that HTTP Basic needs no slow hash per request.
    verified: Recent<Verified>,
    /// The last password per user and address that this server could not judge, because its state may be stale.
    undecided: Recent<Digest>,
}

struct Verified {
    /// Identifies the generation of the password.
    proof: Proof,
    password: Digest,
}

/// A fast, salted hash of a password.
struct Digest {
    salt: [u8; 16],
    digest: Key,
}

impl Digest {
    fn new(password: &Secret) -> Self {
        let salt = new_salt();
        Self { salt, digest: key_of(&[&salt, password.expose().as_bytes()]) }
    }

    /// The comparison need not take constant time, because the salt is secret.
    fn matches(&self, password: &Secret) -> bool {
        self.digest == key_of(&[&self.salt, password.expose().as_bytes()])
    }
}

/// One login. If its password was compared with anything and did not turn out right, it counts as a failure, even if
/// the client does not wait for the answer.
struct Guess<'a> {
    history: &'a Mutex<History>,
    attempt: Attempt,
    is_counted: bool,
    is_being_hashed: bool,
}

impl Guess<'_> {
    /// Applies the throttle, and returns whether the password is known to be right for `login`.
    fn check_history(&mut self, login: Option<&Login>, password: &Secret) -> Result<bool, AuthFailure> {
        if self.is_counted {
            return Ok(false);
        }
        let (History { throttle, verified, undecided }, now) = (&mut *self.history.lock(), runtime::now());
        let verified = verified.get(&self.attempt.pair);
        // The throttle comes first. Otherwise a cached password could be guessed at any rate.
        let delay = throttle.delay(&self.attempt, verified.is_some(), now);
        if !delay.is_zero() {
            runtime::probe(runtime::Probe::LoginThrottled);
            return Err(AuthFailure::Throttled { retry_after_ms: delay.as_millis() as u64 + 1 });
        }
        let Some(verified) = verified.filter(|known| login.is_some_and(|login| login.proof == known.proof)) else {
            return Ok(false);
        };
        let is_right = verified.password.matches(password);
        // The cached password may be stale too. The retry of an undecided one counts only once it proves wrong.
        if !is_right && !undecided.get(&self.attempt.pair).is_some_and(|last| last.matches(password)) {
            throttle.count_failure(&self.attempt, now);
            self.is_counted = true;
        }
        Ok(is_right)
    }

    /// Counts consecutive logins with `password` as one. A stale server tells its clients to retry, and their password
    /// may be right.
    fn count_once(&mut self, password: &Secret) {
        let undecided = &mut self.history.lock().undecided;
        self.is_counted |= undecided.get(&self.attempt.pair).is_some_and(|last| last.matches(password));
        undecided.insert(self.attempt.pair, Digest::new(password));
    }
}

impl Drop for Guess<'_> {
    fn drop(&mut self) {
        if self.is_being_hashed && !self.is_counted {
            self.history.lock().throttle.count_failure(&self.attempt, runtime::now());
        }
    }
}

impl Passwords {
    pub fn new(cost: PasswordCost, memory_limit: u64) -> Self {
        let slots = if memory_limit < TWO_WORKERS_BYTES_MIN { 1 } else { 2 };
        Self { cost, workers: Workers::new(slots, QUEUE_MAX), history: Mutex::default() }
    }

    pub async fn hash(&self, password: &Secret) -> Result<String, RequestError> {
        let invalid = |reason| RequestError::Rejected(ErrorCode::InvalidSetting(reason));
        if !(PASSWORD_BYTES_MIN..=PASSWORD_BYTES_MAX).contains(&password.expose().len()) {
            return Err(invalid(format!("a password must have {PASSWORD_BYTES_MIN} to {PASSWORD_BYTES_MAX} bytes")));
        }
        let (cost, password, salt) = (self.cost, password.clone(), new_salt());
        let hashed = self.workers.acquire(false).await?.run(move || hash(cost, &password, &salt)).await;
        hashed.map_err(|error| invalid(format!("cannot hash the password: {error}")))
    }

    pub async fn verify(
        &self,
        node: &Node,
        user: &str,
        password: &Secret,
        source: Source,
    ) -> Result<Login, RequestError> {
        let stored = || node.replica.store.state_machine.lock().login_with_password(user);
        let login = self.check(stored, catch_up(node), Attempt::new(user, source), password).await?;
        look_up(node, |state, now| current(state, login.clone(), now)).await
    }

    /// Checks `password` against the hash that `stored` reads, which is current once `catch_up` has succeeded.
    async fn check(
        &self,
        stored: impl Fn() -> Option<(String, Login)>,
        catch_up: impl Future<Output = Result<(), RequestError>>,
        attempt: Attempt,
        password: &Secret,
    ) -> Result<Login, RequestError> {
        let mut guess = Guess { history: &self.history, attempt, is_counted: false, is_being_hashed: false };
        let mut known_login = || {
            let login = stored().map(|(_, login)| login);
            guess.check_history(login.as_ref(), password).map(|is_right| login.filter(|_| is_right)).map_err(rejected)
        };
        if let Some(login) = known_login()? {
            return Ok(login);
        }
        let caught_up = catch_up.await;
        let has_failed_often = self.history.lock().throttle.has_failed_often(&attempt, runtime::now());
        let worker = self.workers.acquire(has_failed_often).await?;
        // The logins ahead in the queue may have verified this password, or used up the attempts.
        if let Some(login) = known_login()? {
            return Ok(login);
        }
        guess.is_being_hashed = true;
        if caught_up.is_err() {
            guess.count_once(password);
        }
        let (stored_hash, login) = stored().unzip();
        let (cost, given) = (self.cost, password.clone());
        let is_right = worker.run(move || is_right(cost, &given, stored_hash.as_deref())).await;
        let Some(login) = login.filter(|_| is_right) else {
            // Count the failure before the next login gets the worker.
            drop(guess);
            return Err(caught_up.err().unwrap_or(rejected(AuthFailure::WrongPassword)));
        };
        guess.is_being_hashed = false;
        let verified = Verified { proof: login.proof, password: Digest::new(password) };
        self.history.lock().verified.insert(attempt.pair, verified);
        Ok(login)
    }
}

fn new_salt() -> [u8; 16] {
    let mut salt = [0; 16];
    runtime::rng().fill_bytes(&mut salt);
    salt
}

fn hash(cost: PasswordCost, password: &Secret, salt: &[u8]) -> Result<String, argon2::password_hash::Error> {
    let min = PasswordCost::MIN;
    let params = Params::new(cost.memory_kib.max(min.memory_kib), cost.iterations.max(min.iterations), 1, None)?;
    let hasher = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    Ok(hasher.hash_password_with_salt(password.expose().as_bytes(), salt)?.to_string())
}

/// Without a stored hash it does the same work, so that the time does not show whether a user exists.
fn is_right(cost: PasswordCost, password: &Secret, stored: Option<&str>) -> bool {
    match stored {
        Some(stored) => Argon2::default().verify_password(password.expose().as_bytes(), stored).is_ok(),
        None => {
            let _ = std::hint::black_box(hash(cost, password, &[0; 16]));
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::sync::Arc;

    use futures::FutureExt;
    use futures::future::join_all;
    use restante_proto::auth::Subject;
    use restante_proto::{Name, NamespaceId};

    use super::*;

    const RIGHT: &str = "correct horse";

    fn passwords() -> Passwords {
        Passwords::new(PasswordCost::MIN, 0)
    }

    fn stored(password: &str, generation: u64) -> Option<(String, Login)> {
        let subject = Subject {
            namespace: NamespaceId::DEFAULT,
            name: Name::new("a").unwrap(),
            kind: restante_proto::auth::UserKind::Stored(1),
        };
        let login = Login { subject: Arc::new(subject), proof: Proof::Password { generation }, expires_at: None };
        Some((hash(PasswordCost::MIN, &Secret::new(password), &new_salt()).unwrap(), login))
    }

    fn from(remote: &str) -> Attempt {
        Attempt::new("a", Source::of(remote))
    }

    async fn check(passwords: &Passwords, password: &str, remote: &str) -> Result<Login, RequestError> {
        passwords.check(|| stored(RIGHT, 1), ready(Ok(())), from(remote), &Secret::new(password)).await
    }

    fn is_throttled(result: &Result<Login, RequestError>) -> bool {
        matches!(result, Err(RequestError::Rejected(ErrorCode::Unauthenticated(AuthFailure::Throttled { .. }))))
    }

    #[tokio::test]
    async fn hashes_are_salted_argon2id_and_lengths_are_checked() {
        let (passwords, password) = (passwords(), Secret::new(RIGHT));
        let hash = passwords.hash(&password).await.unwrap();
        assert!(hash.starts_with("$argon2id$v=19$") && hash != passwords.hash(&password).await.unwrap());
        assert!(is_right(PasswordCost::default(), &password, Some(&hash)), "a hash keeps its own cost");
        assert!(!is_right(PasswordCost::MIN, &password, None) && !is_right(PasswordCost::MIN, &password, Some("x")));
        for bytes in [PASSWORD_BYTES_MIN - 1, PASSWORD_BYTES_MAX + 1] {
            assert!(passwords.hash(&Secret::new("x".repeat(bytes))).await.is_err());
        }
    }

    #[tokio::test]
    async fn verified_password_needs_no_worker_or_leader_until_it_changes() {
        let (passwords, password) = (passwords(), Secret::new(RIGHT));
        check(&passwords, RIGHT, "h:1").await.unwrap();
        let worker = passwords.workers.acquire(false).await.unwrap();
        let cached = passwords.check(|| stored(RIGHT, 1), pending(), from("h:2"), &password).now_or_never();
        assert!(cached.is_some_and(|result| result.is_ok()));
        drop(worker);
        let changed = passwords.check(|| stored("another one", 2), ready(Ok(())), from("h:2"), &password).await;
        assert_eq!(changed, Err(rejected(AuthFailure::WrongPassword)));
    }

    #[tokio::test]
    async fn without_a_leader_a_password_is_right_or_unknown() {
        let (passwords, unavailable) = (passwords(), RequestError::Unavailable(ErrorCode::NoLeader));
        let check = async |password| {
            let no_leader = ready(Err(unavailable.clone()));
            passwords.check(|| stored(RIGHT, 1), no_leader, from("h:1"), &Secret::new(password)).await
        };
        assert_eq!(check("wrong").await, Err(unavailable.clone()));
        assert!(check(RIGHT).await.is_ok());
    }

    #[tokio::test]
    async fn stale_server_throttles_guesses_but_not_retries() {
        let (passwords, unavailable) = (passwords(), RequestError::Unavailable(ErrorCode::NoLeader));
        let check = async |password: &str| {
            passwords.check(|| None, ready(Err(unavailable.clone())), from("h:1"), &Secret::new(password)).await
        };
        for _ in 0..20 {
            assert_eq!(check(RIGHT).await, Err(unavailable.clone()));
        }
        let guesses = join_all((0..20).map(async |n| check(&format!("guess {n}")).await)).await;
        assert!(guesses.iter().any(is_throttled));
    }

    #[tokio::test]
    async fn stale_server_that_has_cached_the_old_password_does_not_throttle_the_new_one() {
        let (passwords, unavailable) = (passwords(), RequestError::Unavailable(ErrorCode::NoLeader));
        check(&passwords, RIGHT, "h:1").await.unwrap();
        for _ in 0..20 {
            let (no_leader, new) = (ready(Err(unavailable.clone())), Secret::new("another one"));
            let result = passwords.check(|| stored(RIGHT, 1), no_leader, from("h:1"), &new).await;
            assert_eq!(result, Err(unavailable.clone()));
        }
    }

    #[tokio::test]
    async fn concurrent_logins_succeed_but_concurrent_guesses_are_throttled() {
        let passwords = passwords();
        assert!(join_all((0..40).map(|_| check(&passwords, RIGHT, "cached:1"))).await.iter().all(Result::is_ok));
        check(&passwords, RIGHT, "owner:1").await.unwrap();
        for remote in ["cached:1", "stranger:1"] {
            let results = join_all((0..40).map(|_| check(&passwords, "wrong", remote))).await;
            assert!(results.iter().filter(|result| is_throttled(result)).count() >= 25, "{remote}");
        }
        assert!(check(&passwords, RIGHT, "owner:1").await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_guesses_at_a_cached_password_count() {
        let (passwords, wrong) = (passwords(), Secret::new("wrong"));
        check(&passwords, RIGHT, "h:1").await.unwrap();
        for _ in 0..10 {
            assert!(passwords.check(|| stored(RIGHT, 1), pending(), from("h:1"), &wrong).now_or_never().is_none());
        }
        assert!(is_throttled(&check(&passwords, RIGHT, "h:1").await));
    }
}
