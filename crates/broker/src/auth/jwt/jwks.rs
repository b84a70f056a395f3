//! Fetches and caches the JSON Web Key Set of an identity provider.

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
use restante_runtime::{Instant, Network};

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
    /// When the last fetch started. It stays locked during a fetch.
    started_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
    fetched: Mutex<Fetched>,
}

#[derive(Default, Clone)]
struct Fetched {
    /// The last keys, and when they arrived.
    keys: Option<(JwtKeySet, Instant)>,
    /// When the last fetch ended, and whether it succeeded.
    outcome: Option<(Instant, bool)>,
}

impl Fetched {
    fn usable_keys(&self) -> Option<&JwtKeySet> {
        self.keys.as_ref().filter(|(_, at)| runtime::now() < *at + KEYS_AGE_MAX).map(|(keys, _)| keys)
    }

    fn has_key_for(&self, header: &Header) -> bool {
        self.usable_keys().is_some_and(|keys| keys.candidates(header).next().is_some())
    }
}

impl JwksCache {
    pub fn new(url: JwksUrl, network: Arc<dyn Network>) -> Self {
        Self { url, network, started_at: Arc::default(), fetched: Mutex::default() }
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
            if let Some(last) = *started_at {
                runtime::sleep_until(last + FETCH_INTERVAL_MIN).await;
            }
            *started_at = Some(runtime::now());
            let result = runtime::timeout(FETCH_TIMEOUT, cache.fetch()).await;
            cache.store(result.unwrap_or_else(|elapsed| Err(elapsed.into())));
        });
        let _ = fetch.await;
    }

    fn store(&self, result: Result<JwtKeySet, Box<dyn Error + Send + Sync>>) {
        let mut fetched = self.fetched.lock();
        let now = runtime::now();
        let had_failed = fetched.outcome.replace((now, result.is_ok())).is_some_and(|(_, succeeded)| !succeeded);
        // The URL's query may hold a secret.
        let address = self.url.address();
        let path = self.url.0.path();
        match result {
            Ok(keys) => {
                if had_failed || fetched.keys.as_ref().is_none_or(|(known, _)| *known != keys) {
                    tracing::info!(address, path, ?keys, "fetched the keys of the identity provider");
                }
                fetched.keys = Some((keys, now));
            }
            Err(_) if had_failed => {}
            Err(error) => {
                tracing::warn!(address, path, %error, "cannot fetch the keys of the identity provider; check --jwt-jwks-url");
            }
        }
    }

    async fn fetch(&self) -> Result<JwtKeySet, Box<dyn Error + Send + Sync>> {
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
        let body = Limited::new(response.into_body(), KEY_SET_BYTES_MAX).collect().await?;
        Ok(JwtKeySet::from_jwks(&body.to_bytes())?)
    }
}
