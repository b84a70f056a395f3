//! Buckets of S3-compatible services.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, RetryConfig};

use crate::Client;

/// The server repeats what fails, and reports it meanwhile. So these retries only cover a brief error.
const RETRIES_MAX: usize = 2;
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Builds a client for `BUCKET/PREFIX`. The error says what is wrong with it.
pub(crate) fn client(location: &str, endpoint: Option<&str>) -> Result<Client, String> {
    let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
    if bucket.is_empty() || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) {
        return Err("expected s3://BUCKET/PREFIX, with the credentials in the AWS_* environment variables".to_owned());
    }
    let prefix = Path::parse(prefix).map_err(|error| error.to_string())?;
    // An error means that a provider is installed already.
    #[allow(deprecated, reason = "the server's own TLS also uses ring, which is far smaller to build than aws-lc-rs")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let retry = RetryConfig { max_retries: RETRIES_MAX, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    let mut builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry);
    let from_environment = || {
        let keys = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
        keys.iter().find_map(|key| builder.get_config_value(key))
    };
    if let Some(endpoint) = endpoint.map(str::to_owned).or_else(from_environment) {
        let url = reqwest::Url::parse(&endpoint).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
        let url = url.ok_or_else(|| format!("the endpoint {endpoint} must be a URL such as https://HOST:PORT"))?;
        builder = builder
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp), (url.scheme() == "http").to_string())
            .with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
    }
    Ok(Arc::new(PrefixStore::new(builder.build().map_err(|error| error.to_string())?, prefix)))
}
