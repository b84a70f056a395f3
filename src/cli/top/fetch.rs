//! What the servers say of themselves, by HTTP.

use std::time::Duration;

use futures::future::join_all;
use serde::Deserialize;

use super::super::http;
use restante_runtime as runtime;

/// Largest answer that is taken, in bytes.
const ANSWER: usize = 1 << 20;

/// What of a status is shown. See `/v1/docs` for the rest.
#[derive(Debug, Clone, Deserialize)]
pub struct Status {
    pub server: String,
    pub version: String,
    pub role: String,
    pub leader: Option<String>,
    pub term: u64,
    pub applied_index: u64,
    pub clients: u64,
    pub waiting: u64,
    pub waiting_bytes: u64,
    pub sessions: u64,
    pub log_bytes: u64,
    pub disk: Option<Disk>,
    pub servers: Vec<Server>,
    pub problems: Vec<String>,
    pub counts: Counts,
}

/// See [`Status`].
#[derive(Debug, Clone, Deserialize)]
pub struct Disk {
    pub condition: String,
    pub free_bytes: Option<u64>,
    pub checkpoint_bytes: u64,
}

/// See [`Status`].
#[derive(Debug, Clone, Deserialize)]
pub struct Server {
    pub name: String,
    pub address: String,
    pub lag: Option<u64>,
    pub drained: bool,
}

/// See [`Status`].
#[derive(Debug, Clone, Default, Deserialize)]
pub struct Counts {
    pub uptime_ms: u64,
    pub accepted: u64,
    pub delivered: u64,
    pub acknowledged: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

/// What came of asking a server.
pub type Answer = Result<Status, String>;

/// Asks all of them at once.
pub async fn fetch_all(addresses: &[String], patience: Duration) -> Vec<(String, Answer)> {
    let each = addresses.iter().map(|address| async move {
        let answer = match runtime::timeout(patience, fetch(address)).await {
            Ok(answer) => answer,
            Err(_) => Err("does not answer".to_owned()),
        };
        (address.clone(), answer)
    });
    join_all(each).await
}

async fn fetch(address: &str) -> Answer {
    let (status, body) = http::get(address, "/v1/status", ANSWER).await?;
    if !status.is_success() {
        return Err(format!("answers {status}"));
    }
    serde_json::from_slice(&body).map_err(|error| format!("is of another version: {error}"))
}
