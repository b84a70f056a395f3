//! Fetches and caches the JSON Web Key Set of an identity provider, in memory and in the data directory.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::header::{ACCEPT, HOST, USER_AGENT};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use jsonwebtoken::Header;
use parking_lot::Mutex;
use restante_proto::ErrorCode;
use restante_runtime as runtime;
use restante_runtime::{Disk, Instant, Network};
use restante_storage::ProviderKeys;
use sha2::{Digest as _, Sha256};

use super::invalid;
use crate::config::jwt::JwksUrl;
use crate::config::jwt_keys::JwtKeySet;
use crate::request_error::RequestError;
use crate::task::AbortOnDrop;

/// The first login this long after a fetch fetches the keys again.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Keys are used for this long while the provider cannot be reached.
pub(super) const KEYS_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Minimum time between fetches, which anyone can cause with an unknown `kid`.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a login waits for a fetch, which then continues without it.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum size of a key set, in bytes.
const KEY_SET_BYTES_MAX: usize = 256 << 10;

pub(super) struct JwksCache {
    url: JwksUrl,
    network: Arc<dyn Network>,
    disk: Arc<dyn Disk>,
    /// When the last fetch started. It stays locked during a fetch.
    started_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
    fetched: Mutex<Fetched>,
}

#[derive(Default, Clone)]
struct Fetched {
    /// The last keys, and until when they may be used.
    keys: Option<(JwtKeySet, Instant)>,
    /// When the keys were last written to the data directory.
    saved_at: Option<Instant>,
    /// When the last fetch ended, and whether it succeeded.
    outcome: Option<(Instant, bool)>,
}

impl Fetched {
    fn usable_keys(&self) -> Option<&JwtKeySet> {
        self.keys.as_ref().filter(|(_, until)| runtime::now() < *until).map(|(keys, _)| keys)
    }

    fn has_key_for(&self, header: &Header) -> bool {
        self.usable_keys().is_some_and(|keys| keys.candidates(header).next().is_some())
    }
}

impl JwksCache {
    pub fn new(url: JwksUrl, network: Arc<dyn Network>, disk: Arc<dyn Disk>) -> Self {
        Self { url, network, disk, started_at: Arc::default(), fetched: Mutex::default() }
    }

    /// The keys to verify a token with. If none of them fits its header, they were fetched after the call.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] if no known key fits and the provider cannot be asked.
    pub async fn keys_for(self: &Arc<Self>, header: &Header) -> Result<JwtKeySet, RequestError> {
        let mut fetched = self.fetched.lock().clone();
        let is_due = fetched.outcome.is_none_or(|(at, _)| runtime::now() >= at + REFRESH_INTERVAL);
        let mut is_current = false;
        if is_due || !fetched.has_key_for(header) {
            let has_ended = runtime::timeout(WAIT_MAX, self.refresh()).await.is_ok();
            fetched = self.fetched.lock().clone();
            is_current = has_ended && fetched.outcome.is_some_and(|(_, has_succeeded)| has_succeeded);
        }
        fetched.usable_keys().filter(|_| is_current || fetched.has_key_for(header)).cloned().ok_or_else(|| {
            let reason = "the server cannot fetch the keys of the identity provider; see its log";
            RequestError::Unavailable(ErrorCode::Unauthenticated(invalid(reason)))
        })
    }

    /// Waits for the end of a fetch that starts after the call. Concurrent callers share one.
    async fn refresh(self: &Arc<Self>) {
        let called_at = runtime::now();
        let mut started_at = self.started_at.clone().lock_owned().await;
        if *started_at > Some(called_at) {
            return;
        }
        let cache = self.clone();
        let fetch = runtime::spawn(async move {
            match *started_at {
                Some(last) => runtime::sleep_until(last + FETCH_INTERVAL_MIN).await,
                None => cache.load().await,
            }
            *started_at = Some(runtime::now());
            let result = runtime::timeout(FETCH_TIMEOUT, cache.fetch()).await;
            if let Some(json) = cache.store(result.unwrap_or_else(|elapsed| Err(elapsed.into()))) {
                cache.save(json).await;
            }
        });
        let _ = fetch.await;
    }

    fn url_hash(&self) -> [u8; 32] {
        Sha256::digest(self.url.0.to_string()).into()
    }

    /// Takes the keys that an earlier process has fetched from the same URL, for the rest of their lifetime.
    async fn load(&self) {
        let disk = self.disk.clone();
        let saved = runtime::blocking(move || ProviderKeys::read(&*disk)).await;
        self.fetched.lock().keys = saved.filter(|saved| saved.url_hash == self.url_hash()).and_then(|saved| {
            let age = Duration::from_millis(runtime::unix_millis().abs_diff(saved.fetched_unix_ms));
            Some((JwtKeySet::from_provider(&saved.json).ok()?, runtime::now() + KEYS_AGE_MAX.checked_sub(age)?))
        });
    }

    async fn save(&self, json: Bytes) {
        let keys =
            ProviderKeys { url_hash: self.url_hash(), fetched_unix_ms: runtime::unix_millis(), json: json.into() };
        let disk = self.disk.clone();
        if let Err(error) = runtime::blocking(move || keys.write(&*disk)).await {
            tracing::warn!(%error, "cannot save the keys of the identity provider; after a restart, JWTs need the provider to be up");
        }
    }

    /// Records the result of a fetch. Returns the key set's text if the saved one is outdated.
    fn store(&self, result: Result<(JwtKeySet, Bytes), Box<dyn Error + Send + Sync>>) -> Option<Bytes> {
        let mut fetched = self.fetched.lock();
        let now = runtime::now();
        let had_failed = fetched.outcome.replace((now, result.is_ok())).is_some_and(|(_, succeeded)| !succeeded);
        // The URL's query may hold a secret.
        let address = self.url.address();
        let path = self.url.0.path();
        match result {
            Ok((keys, json)) => {
                let has_changed = fetched.keys.as_ref().is_none_or(|(known, _)| *known != keys);
                if had_failed || has_changed {
                    tracing::info!(address, path, ?keys, "fetched the keys of the identity provider");
                }
                fetched.keys = Some((keys, now + KEYS_AGE_MAX));
                // Anyone can cause a fetch, which must not cost a write each time.
                if has_changed || fetched.saved_at.is_none_or(|at| now >= at + REFRESH_INTERVAL) {
                    fetched.saved_at = Some(now);
                    return Some(json);
                }
            }
            Err(_) if had_failed => {}
            Err(error) => {
                tracing::warn!(address, path, %error, "cannot fetch the keys of the identity provider; check --jwt-jwks-url");
            }
        }
        None
    }

    async fn fetch(&self) -> Result<(JwtKeySet, Bytes), Box<dyn Error + Send + Sync>> {
        let url = &self.url.0;
        let connection = self.network.connect(&self.url.address()).await?;
        let stream = TokioIo::new(tokio::io::join(connection.reader, connection.writer));
        let (mut sender, driver) = hyper::client::conn::http1::handshake(stream).await?;
        let _driver = AbortOnDrop(runtime::spawn(driver));
        let request = Request::get(url.path_and_query().map_or("/", |path| path.as_str()))
            .header(HOST, url.authority().map_or("", |authority| authority.as_str()))
            .header(ACCEPT, "application/jwk-set+json, application/json")
            .header(USER_AGENT, concat!("restante/", env!("CARGO_PKG_VERSION")))
            .body(Empty::<Bytes>::new())?;
        let response = sender.send_request(request).await?;
        if response.status() != StatusCode::OK {
            return Err(format!("the provider answered {}; redirects are not followed", response.status()).into());
        }
        let body = Limited::new(response.into_body(), KEY_SET_BYTES_MAX).collect().await?.to_bytes();
        Ok((JwtKeySet::from_provider(&body)?, body))
    }
}
