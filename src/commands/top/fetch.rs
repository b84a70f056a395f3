//! Fetches each server's status over HTTP.

use std::time::Duration;

use futures::future::join_all;
use serde::Deserialize;

use crate::common::connection::Security;
use crate::common::http;
use restante_runtime as runtime;

const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The fields of `GET /v1/status` that `top` shows.
#[derive(Debug, Clone, Deserialize)]
pub struct Status {
    pub server: String,
    pub version: String,
    pub role: String,
    pub leader: Option<String>,
    pub term: u64,
    pub applied_index: u64,
    pub clients: u64,
    pub backlog: u64,
    pub backlog_bytes: u64,
    pub sessions: u64,
    pub log_bytes: u64,
    pub disk: Option<Disk>,
    pub servers: Vec<Server>,
    pub problems: Vec<String>,
    pub counts: Counts,
}

#[derive(Debug, Clone, Deserialize)]
pub struct Disk {
    pub condition: String,
    pub free_bytes: Option<u64>,
    pub checkpoint_bytes: u64,
}

#[derive(Debug, Clone, Deserialize)]
pub struct Server {
    pub name: String,
    pub address: String,
    pub lag: Option<u64>,
    pub drained: bool,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub struct Counts {
    pub uptime_ms: u64,
    pub accepted: u64,
    pub delivered: u64,
    pub acked: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

/// A server's status, or the reason why the request failed.
pub type FetchResult = Result<Status, String>;

/// Queries all addresses concurrently.
pub async fn fetch_all(security: &Security, addresses: &[String], timeout: Duration) -> Vec<(String, FetchResult)> {
    let each = addresses.iter().map(|address| async move {
        let answer = match runtime::timeout(timeout, fetch(security, address)).await {
            Ok(answer) => answer,
            Err(_) => Err("timed out".to_owned()),
        };
        (address.clone(), answer)
    });
    join_all(each).await
}

async fn fetch(security: &Security, address: &str) -> FetchResult {
    let (status, body) = http::get(security, address, "/v1/status", RESPONSE_BYTES_MAX).await?;
    if !status.is_success() {
        return Err(format!("returned {status}"));
    }
    serde_json::from_slice(&body).map_err(|error| format!("invalid response, possibly from another version: {error}"))
}
