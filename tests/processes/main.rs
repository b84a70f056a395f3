//! End-to-end tests that run servers and clients as real processes, with real sockets and disks.
//!
//! `tests/slow` runs them. They form one test binary to save link time. Filter by module, as in
//! `cargo test --profile checked --test processes corruption`.
#![expect(clippy::disallowed_methods, reason = "these tests observe real processes in real time")]

mod amqp;
mod authentication;
mod backup;
mod bench;
mod bucket;
mod cli;
mod cli_access;
mod cli_chat;
mod cli_cluster;
mod cli_confirmation;
mod cli_documents;
mod cli_job_search;
mod cli_jobs;
mod cli_json;
mod cli_long_running;
mod cli_operations;
mod cli_queues;
mod cli_routing;
mod cli_workers;
mod client_job_search;
mod client_jobs;
mod client_queues;
mod client_topics;
mod corruption;
mod cursors;
mod data_directory;
mod disk_faults;
mod divergence;
mod export;
mod failover;
mod features;
mod formats;
mod full_disk;
mod http_api;
mod http_auth;
mod http_inbox;
mod http_jobs;
mod http_payloads;
mod http_queue_socket;
mod http_queues;
mod http_tasks;
mod http_topics;
mod incidents;
mod isolation;
mod join_failover;
mod log_cost;
mod membership;
mod misbehaving_clients;
mod mqtt;
mod object_store;
mod observability;
mod offline_backup;
mod overview;
mod permissions;
mod proxies;
mod queue_failover;
mod released_data;
mod retention;
mod runs;
mod rust_examples;
mod safe_defaults;
mod schedules;
mod serve;
mod slow_links;
mod space;
#[path = "../support/mod.rs"]
mod support;
mod tls;
mod topics;
#[path = "../smoke/unoptimized.rs"]
mod unoptimized;
mod upgrade;
mod usage;
mod voters;
