//! Buckets of S3-compatible services.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, fmt, fs};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use md5::{Digest as _, Md5};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::client::HttpConnector as _;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientConfigKey, ClientOptions, PutMode, RetryConfig};
use reqwest::header::{HeaderMap, HeaderValue};

use crate::transport::{Connector, Shared};
use crate::{Client, profile};

/// A longer `AWS_TIMEOUT` is cut to this, so that its multiples do not overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// A prefix in a bucket.
pub(crate) struct Bucket {
    pub client: Client,
    /// Builds clients that share their credentials and their connections.
    builder: AmazonS3Builder,
    prefix: Path,
    /// Whether the service has rejected `If-None-Match` as not implemented.
    refuses_conditions: AtomicBool,
}

/// Leaves out the builder, which holds the credentials.
impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bucket").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

impl Bucket {
    /// Prepares to use `BUCKET/PREFIX`. The error says what is wrong with it or with the environment.
    pub fn new(location: &str, endpoint: Option<&str>) -> Result<Self, Box<dyn Error>> {
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        if bucket.is_empty() || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) {
            return Err("expected s3://BUCKET/PREFIX, with the credentials in the AWS_* environment variables".into());
        }
        let prefix = Path::parse(prefix)?;
        let profile = profile::read();
        // An error means that a provider is installed already.
        #[allow(
            deprecated,
            reason = "the server's own TLS also uses ring, which is far smaller to build than aws-lc-rs"
        )]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
        let mut builder =
            with_profile(AmazonS3Builder::from_env(), &profile).with_bucket_name(bucket).with_retry(retry);
        let mut options = client_options(&profile)?;
        let from_environment = || [Key::S3Endpoint, Key::Endpoint].iter().find_map(|key| builder.get_config_value(key));
        if let Some(endpoint) = endpoint.map(str::to_owned).or_else(from_environment) {
            let url = reqwest::Url::parse(&endpoint).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
            let url = url.ok_or_else(|| format!("the endpoint {endpoint} must be a URL such as https://HOST:PORT"))?;
            options = options.with_allow_http(url.scheme() == "http");
            builder = builder.with_config(Key::S3Endpoint, endpoint);
        }
        let timeout =
            humantime::parse_duration(&options.get_config_value(&ClientConfigKey::Timeout).unwrap_or_default());
        let connector = Connector(timeout.map_err(|error| format!("AWS_TIMEOUT: {error}"))?.min(TIMEOUT_MAX));
        let uploads = Shared(connector.connect(&options)?);
        let client = builder.clone().with_client_options(options).with_http_connector(connector).build()?;
        let builder = builder.with_credentials(client.credentials().clone()).with_http_connector(uploads);
        let client = Arc::new(PrefixStore::new(client, prefix.clone()));
        Ok(Self { client, builder, prefix, refuses_conditions: AtomicBool::new(false) })
    }

    /// Uploads an object with its checksum. A service that refuses conditional writes gets unconditional ones.
    pub async fn put(&self, path: &Path, bytes: Bytes, mode: PutMode) -> object_store::Result<()> {
        let client = self.client_for(&bytes)?;
        let put = |mode: PutMode| client.put_opts(path, bytes.clone().into(), mode.into());
        if mode == PutMode::Overwrite || self.refuses_conditions.load(Ordering::Relaxed) {
            return put(PutMode::Overwrite).await.map(drop);
        }
        match put(mode).await {
            Err(error) if ["501 Not Implemented", "NotImplemented"].iter().any(|it| error.to_string().contains(it)) => {
                put(PutMode::Overwrite).await.map(|_| self.refuses_conditions.store(true, Ordering::Relaxed))
            }
            result => result.map(drop),
        }
    }

    /// A client that sends the `Content-MD5` of `bytes`, unless the operator has chosen another checksum. That is the one
    /// which all services know, and which satisfies Object Lock. object_store signs extra headers only if they are a
    /// client's defaults.
    fn client_for(&self, bytes: &[u8]) -> object_store::Result<Client> {
        // Directory buckets lack MD5, and each client would open a session of its own.
        let is_express = self.builder.get_config_value(&Key::S3Express).is_some_and(|value| value != "false");
        if is_express || self.builder.get_config_value(&Key::Checksum).is_some() {
            return Ok(self.client.clone());
        }
        let mut headers = HeaderMap::new();
        let checksum = BASE64_STANDARD.encode(Md5::digest(bytes));
        headers.insert("content-md5", HeaderValue::from_str(&checksum).expect("base64 is valid in a header"));
        let builder = self.builder.clone().with_client_options(ClientOptions::new().with_default_headers(headers));
        Ok(Arc::new(PrefixStore::new(builder.build()?, self.prefix.clone())))
    }
}

/// Takes the region and the credentials from `profile` unless the environment has them.
fn with_profile(mut builder: AmazonS3Builder, profile: &BTreeMap<String, String>) -> AmazonS3Builder {
    let mut wanted = Vec::new();
    let lacks = |key| builder.get_config_value(&key).is_none();
    if lacks(Key::Region) {
        wanted.push(("region", Key::Region));
    }
    if lacks(Key::AccessKeyId) && lacks(Key::WebIdentityTokenFile) {
        wanted.extend([
            ("aws_access_key_id", Key::AccessKeyId),
            ("aws_secret_access_key", Key::SecretAccessKey),
            ("aws_session_token", Key::Token),
        ]);
    }
    for (key, value) in wanted.into_iter().filter_map(|(name, key)| Some((key, profile.get(name)?))) {
        builder = builder.with_config(key, value);
    }
    builder
}

/// The options in the `AWS_*` variables, which the builder does not give back, and the operator's CAs.
fn client_options(profile: &BTreeMap<String, String>) -> Result<ClientOptions, String> {
    let mut options = ClientOptions::new();
    for (name, value) in env::vars_os() {
        let name = name.to_str().filter(|name| name.starts_with("AWS_"));
        if let Some(Ok(Key::Client(key))) = name.map(|name| name.to_ascii_lowercase().parse()) {
            options = options.with_config(key, value.to_string_lossy());
        }
    }
    let path = env::var("AWS_CA_BUNDLE").ok().or_else(|| profile.get("ca_bundle").cloned());
    let Some(path) = path.filter(|path| !path.is_empty()) else { return Ok(options) };
    let pem = fs::read(&path).map_err(|error| format!("cannot read AWS_CA_BUNDLE, {path}: {error}"))?;
    let certificates = Certificate::from_pem_bundle(&pem).ok().filter(|all| !all.is_empty());
    let certificates = certificates.ok_or_else(|| format!("AWS_CA_BUNDLE, {path}, must hold certificates as PEM"))?;
    Ok(certificates.into_iter().fold(options, ClientOptions::with_root_certificate))
}
