//! Hashes new passwords with Argon2id, and verifies passwords.
//!
//! A slow hash waits for one of a few workers. A fast one, as generated and most imported passwords have, is computed in the
//! caller's task, so a right password never waits for a slow hash. A wrong password costs a slow hash in either case, so that the
//! time does not show whether a user exists.

use argon2::{Algorithm, Argon2, Params, PasswordHasher, Version};
use parking_lot::Mutex;
use rand::Rng as _;
use restante_proto::ErrorCode;
use restante_proto::limits::{PASSWORD_BYTES_MAX, PASSWORD_BYTES_MIN};
use restante_proto::security::auth::{AuthFailure, Login, Proof, Secret};
use restante_proto::security::password_hash::{PasswordHash, Scheme};
use restante_runtime as runtime;

use super::hashes::is_hash_of;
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
/// Number of wrong passwords per user and address whose repetitions count as no further guess.
const FAILED_PASSWORDS_KEPT: usize = 8;
/// Maximum number of iterations of a fast hash, and of all fast hashes between two turns of the other tasks.
const FAST_ITERATIONS_MAX: u32 = 5000;

pub(super) struct Passwords {
    cost: PasswordCost,
    workers: Workers,
    /// The iterations of fast hashes since the other tasks last had a turn.
    fast_iterations: tokio::sync::Mutex<u32>,
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    throttle: Throttle,
    /// The last right password per user and address, so that HTTP Basic needs no slow hash per request.
    verified: Recent<Verified>,
    /// The last passwords per user and address that were not accepted, newest first.
    failed: Recent<Vec<Failed>>,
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
        Self { salt, digest: key_of(&[&salt, password.as_bytes()]) }
    }

    /// The comparison need not take constant time, because the salt is secret.
    fn matches(&self, password: &Secret) -> bool {
        self.digest == key_of(&[&self.salt, password.as_bytes()])
    }
}

/// A password that has counted as a guess.
struct Failed {
    password: Digest,
    /// What it has proved wrong for: a generation of the user's password, or none. `None` until it has been hashed.
    wrong_for: Option<Option<Proof>>,
    /// The generation whose fast hash it does not match. It is rejected only after a slow hash, which sets `wrong_for`.
    mismatches: Option<Proof>,
}

impl History {
    fn find_failed(&mut self, attempt: &Attempt, password: &Secret) -> Option<&mut Failed> {
        self.failed.get_mut(&attempt.pair)?.iter_mut().find(|it| it.password.matches(password))
    }

    fn is_mismatch(&mut self, attempt: &Attempt, password: &Secret, proof: Proof) -> bool {
        self.find_failed(attempt, password).is_some_and(|it| it.mismatches == Some(proof))
    }

    /// Counts a failure, unless this user has recently failed with the same password from this address. A repetition tells
    /// an attacker nothing, and devices that have missed a change of password repeat theirs for ever.
    fn count_failure(&mut self, attempt: &Attempt, password: &Secret) {
        let mut failed = self.failed.remove(&attempt.pair).unwrap_or_default();
        let known = failed.iter().position(|it| it.password.matches(password)).map(|at| failed.remove(at));
        if known.is_none() {
            self.throttle.count_failure(attempt, runtime::now());
            failed.truncate(FAILED_PASSWORDS_KEPT - 1);
        }
        failed.insert(
            0,
            known.unwrap_or_else(|| Failed { password: Digest::new(password), wrong_for: None, mismatches: None }),
        );
        self.failed.insert(attempt.pair, failed);
    }

    /// Applies the throttle, and returns whether the password is known to be right for `login`.
    fn check(&mut self, attempt: &Attempt, login: Option<&Login>, password: &Secret) -> Result<bool, AuthFailure> {
        let verified = self.verified.get(&attempt.pair);
        // The throttle comes first. Otherwise a cached password could be guessed at any rate.
        let delay = self.throttle.delay(attempt, verified.is_some(), runtime::now());
        if !delay.is_zero() {
            return Err(AuthFailure::Throttled { retry_after_ms: delay.as_millis() as u64 + 1 });
        }
        let Some(verified) = verified.filter(|known| login.is_some_and(|login| login.proof == known.proof)) else {
            return Ok(false);
        };
        let is_right = verified.password.matches(password);
        if !is_right {
            self.count_failure(attempt, password);
        }
        Ok(is_right)
    }
}

/// A password that is being hashed. Unless it turns out right, it counts as a failure.
struct Guess<'a> {
    history: &'a Mutex<History>,
    attempt: Attempt,
    password: &'a Secret,
    /// `None` until the hash is known.
    is_right: Option<bool>,
}

impl Drop for Guess<'_> {
    fn drop(&mut self) {
        match self.is_right {
            Some(true) => {}
            Some(false) => self.history.lock().count_failure(&self.attempt, self.password),
            // The client has not waited. A repetition would be hashed again, so each one counts.
            None => self.history.lock().throttle.count_failure(&self.attempt, runtime::now()),
        }
    }
}

impl Passwords {
    pub fn new(cost: PasswordCost, memory_limit: u64) -> Self {
        let slots = if memory_limit < TWO_WORKERS_BYTES_MIN { 1 } else { 2 };
        Self {
            cost,
            workers: Workers::new(slots, QUEUE_MAX),
            fast_iterations: Default::default(),
            history: Mutex::default(),
        }
    }

    pub async fn hash(&self, password: &Secret) -> Result<String, RequestError> {
        let invalid = |reason| RequestError::Rejected(ErrorCode::InvalidSetting(reason));
        if !(PASSWORD_BYTES_MIN..=PASSWORD_BYTES_MAX).contains(&password.expose().len()) {
            return Err(invalid(format!("a password must have {PASSWORD_BYTES_MIN} to {PASSWORD_BYTES_MAX} bytes")));
        }
        let cost = self.cost;
        let password = password.clone();
        let salt = new_salt();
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
        loop {
            let login = self.check(stored, catch_up(node), Attempt::new(user, source), password).await?;
            let result = look_up(node, |state, now| current(state, login.clone(), now)).await;
            // The password may have been set meanwhile, even to the same value, which ends the logins with the old one.
            if result.is_ok() || stored().is_none_or(|(_, newest)| newest.proof == login.proof) {
                return result;
            }
            runtime::probe(runtime::Probe::PasswordSetDuringLogin);
        }
    }

    /// Checks `password` against the hash that `stored` reads, which is current once `catch_up` has succeeded.
    async fn check(
        &self,
        stored: impl Fn() -> Option<(String, Login)>,
        catch_up: impl Future<Output = Result<(), RequestError>>,
        attempt: Attempt,
        password: &Secret,
    ) -> Result<Login, RequestError> {
        let known_login = || {
            let login = stored().map(|(_, login)| login);
            let is_right = self.history.lock().check(&attempt, login.as_ref(), password).map_err(rejected)?;
            Ok::<_, RequestError>(login.filter(|_| is_right))
        };
        if let Some(login) = known_login()? {
            return Ok(login);
        }
        if let Some(login) = self.check_fast(stored(), &attempt, password).await? {
            return Ok(login);
        }
        let failure = catch_up.await.err().unwrap_or(rejected(AuthFailure::WrongPassword));
        if let Some(login) = self.check_fast(stored(), &attempt, password).await? {
            return Ok(login);
        }
        // Repetitions are not throttled, so they must not cost a hash.
        let is_known_wrong = || {
            let proof = stored().map(|(_, login)| login.proof);
            self.history.lock().find_failed(&attempt, password).is_some_and(|it| it.wrong_for == Some(proof))
        };
        if is_known_wrong() {
            return Err(failure);
        }
        let has_failed_often = self.history.lock().throttle.has_failed_often(&attempt, runtime::now());
        let worker = self.workers.acquire(has_failed_often).await?;
        // The logins ahead in the queue may have judged this password, or used up the attempts.
        if is_known_wrong() {
            return Err(failure);
        }
        // A mismatch of a fast hash has been counted, and must not be throttled by its own failure.
        let is_counted =
            stored().is_some_and(|(_, login)| self.history.lock().is_mismatch(&attempt, password, login.proof));
        if !is_counted && let Some(login) = known_login()? {
            return Ok(login);
        }
        let mut guess = Guess { history: &self.history, attempt, password, is_right: None };
        let (stored_hash, login) = stored().unzip();
        let cost = self.cost;
        let given = password.clone();
        let proof = login.as_ref().map(|login| login.proof);
        guess.is_right = Some(worker.run(move || is_right(cost, &given, stored_hash.as_deref())).await);
        let login = login.filter(|_| guess.is_right == Some(true));
        // Count a failure before the next login gets the worker.
        drop(guess);
        let mut history = self.history.lock();
        let Some(login) = login else {
            history.find_failed(&attempt, password).into_iter().for_each(|it| it.wrong_for = Some(proof));
            return Err(failure);
        };
        history.verified.insert(attempt.pair, Verified { proof: login.proof, password: Digest::new(password) });
        Ok(login)
    }

    /// Returns the login if the stored hash is a fast one, and is that of `password`.
    async fn check_fast(
        &self,
        stored: Option<(String, Login)>,
        attempt: &Attempt,
        password: &Secret,
    ) -> Result<Option<Login>, RequestError> {
        let Some((hash, login)) = stored else { return Ok(None) };
        let Some(hash) = PasswordHash::parse(&hash) else { return Ok(None) };
        let Some(iterations) = fast_iterations(&hash) else { return Ok(None) };
        // A fleet waits for this lock instead of in the runtime's queue, where it would delay heartbeats.
        let mut spent = self.fast_iterations.lock().await;
        if *spent + iterations > FAST_ITERATIONS_MAX {
            tokio::task::yield_now().await;
            *spent = 0;
        }
        let mut history = self.history.lock();
        if history.is_mismatch(attempt, password, login.proof) {
            return Ok(None);
        }
        // The logins ahead may have verified this password, or used up the attempts.
        if history.check(attempt, Some(&login), password).map_err(rejected)? {
            return Ok(Some(login));
        }
        *spent += iterations;
        if is_hash_of(password, &hash) {
            history.verified.insert(attempt.pair, Verified { proof: login.proof, password: Digest::new(password) });
            return Ok(Some(login));
        }
        // It counts at once, because a client can tell from the delay that it was wrong.
        history.count_failure(attempt, password);
        history.find_failed(attempt, password).into_iter().for_each(|it| it.mismatches = Some(login.proof));
        Ok(None)
    }
}

/// The number of iterations of a hash, if it is a fast one.
fn fast_iterations(hash: &PasswordHash) -> Option<u32> {
    match hash.scheme {
        Scheme::Sha512 | Scheme::RabbitMq => Some(1),
        Scheme::Pbkdf2(iterations) => (iterations.get() <= FAST_ITERATIONS_MAX).then_some(iterations.get()),
        Scheme::Argon2id { .. } => None,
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
    Ok(hasher.hash_password_with_salt(password.as_bytes(), salt)?.to_string())
}

/// Computes a slow hash even if none is stored, so that the time does not show whether a user exists.
fn is_right(cost: PasswordCost, password: &Secret, stored: Option<&str>) -> bool {
    let stored = stored.and_then(PasswordHash::parse);
    if stored.as_ref().is_none_or(|stored| fast_iterations(stored).is_some()) {
        let _ = std::hint::black_box(hash(cost, password, &[0; 16]));
    }
    stored.is_some_and(|stored| is_hash_of(password, &stored))
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::sync::Arc;

    use futures::FutureExt;
    use futures::future::join_all;
    use restante_proto::security::auth::Subject;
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
            kind: restante_proto::security::auth::UserKind::Stored(1),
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
        let passwords = passwords();
        let password = Secret::new(RIGHT);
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
        let passwords = passwords();
        let password = Secret::new(RIGHT);
        check(&passwords, RIGHT, "h:1").await.unwrap();
        let worker = passwords.workers.acquire(false).await.unwrap();
        let cached = passwords.check(|| stored(RIGHT, 1), pending(), from("h:2"), &password).now_or_never();
        assert!(cached.is_some_and(|result| result.is_ok()));
        drop(worker);
        let changed = passwords.check(|| stored("another one", 2), ready(Ok(())), from("h:2"), &password).await;
        assert_eq!(changed, Err(rejected(AuthFailure::WrongPassword)));
    }

    /// A user with a fast hash of the password `1234`.
    fn imported() -> Option<(String, Login)> {
        stored(RIGHT, 1).map(|(_, login)| (restante_proto::request::samples::PASSWORD_HASHES[0].1.to_owned(), login))
    }

    #[tokio::test]
    async fn fleet_with_fast_hashes_needs_no_worker_or_leader_and_lets_other_tasks_run() {
        let passwords = passwords();
        let password = Secret::new("1234");
        let _worker = passwords.workers.acquire(false).await.unwrap();
        let log_in =
            |n: usize| passwords.check(imported, pending(), Attempt::new(&n.to_string(), Source::of("h:1")), &password);
        assert!((0..60).any(|n| log_in(n).now_or_never().is_none()));
        assert!(join_all((100..200).map(log_in)).await.iter().all(Result::is_ok));
    }

    #[tokio::test]
    async fn wrong_password_for_a_fast_hash_waits_for_a_slow_one_and_counts_at_once() {
        let passwords = passwords();
        let check =
            async |password: &str| passwords.check(imported, ready(Ok(())), from("h:1"), &Secret::new(password)).await;
        assert_eq!(check("wrong").await, Err(rejected(AuthFailure::WrongPassword)));
        let _worker = passwords.workers.acquire(false).await.unwrap();
        for guess in 0..9 {
            assert!(check(&guess.to_string()).now_or_never().is_none());
        }
        assert!(is_throttled(&check("1234").await));
    }

    #[tokio::test]
    async fn without_a_leader_a_password_is_right_or_unknown() {
        let passwords = passwords();
        let unavailable = RequestError::Unavailable(ErrorCode::NoLeader);
        let check = async |password| {
            let no_leader = ready(Err(unavailable.clone()));
            passwords.check(|| stored(RIGHT, 1), no_leader, from("h:1"), &Secret::new(password)).await
        };
        assert_eq!(check("wrong").await, Err(unavailable.clone()));
        assert!(check(RIGHT).await.is_ok());
    }

    #[tokio::test]
    async fn stale_server_throttles_guesses_but_not_retries() {
        let passwords = passwords();
        let unavailable = RequestError::Unavailable(ErrorCode::NoLeader);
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
        let passwords = passwords();
        let unavailable = RequestError::Unavailable(ErrorCode::NoLeader);
        check(&passwords, RIGHT, "h:1").await.unwrap();
        for _ in 0..20 {
            let no_leader = ready(Err(unavailable.clone()));
            let new = Secret::new("another one");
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
            let results = join_all((0..40).map(async |n| check(&passwords, &format!("guess {n}"), remote).await)).await;
            assert!(results.iter().filter(|result| is_throttled(result)).count() >= 25, "{remote}");
        }
        assert!(check(&passwords, RIGHT, "owner:1").await.is_ok());
    }

    #[tokio::test]
    async fn repeated_wrong_passwords_count_once_and_cost_no_hash() {
        let passwords = passwords();
        let wrong = Err(rejected(AuthFailure::WrongPassword));
        for _ in 0..20 {
            assert_eq!(check(&passwords, "the old password", "h:1").await, wrong);
            assert_eq!(check(&passwords, "an older one", "h:2").await, wrong);
            assert!(check(&passwords, RIGHT, "h:3").await.is_ok());
        }
        let worker = passwords.workers.acquire(false).await.unwrap();
        assert_eq!(check(&passwords, "the old password", "h:1").now_or_never(), Some(wrong));
        drop(worker);
        let old = Secret::new("the old password");
        let set_again = passwords.check(|| stored(old.expose(), 2), ready(Ok(())), from("h:1"), &old).await;
        assert!(set_again.is_ok());
    }

    #[test]
    fn every_abandoned_hash_counts() {
        // The only blocking thread is busy, so that no hash finishes before it is abandoned.
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        let passwords = passwords();
        for _ in 0..10 {
            runtime.block_on(async {
                let (resume, paused) = std::sync::mpsc::channel::<()>();
                let mut busy = Box::pin(runtime::blocking(move || paused.recv()));
                assert!(futures::poll!(&mut busy).is_pending());
                assert!(check(&passwords, "wrong", "h:1").now_or_never().is_none());
                drop(resume);
                passwords.workers.acquire(false).await.unwrap();
            });
        }
        assert!(is_throttled(&runtime.block_on(check(&passwords, "wrong", "h:1"))));
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_guesses_at_a_cached_password_count() {
        let passwords = passwords();
        check(&passwords, RIGHT, "h:1").await.unwrap();
        for wrong in (0..10).map(|n| Secret::new(format!("guess {n}"))) {
            assert!(passwords.check(|| stored(RIGHT, 1), pending(), from("h:1"), &wrong).now_or_never().is_none());
        }
        assert!(is_throttled(&check(&passwords, RIGHT, "h:1").await));
    }
}
