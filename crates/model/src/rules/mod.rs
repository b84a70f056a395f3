//! What commands and timers do. A function that fails has changed nothing, unless it says otherwise.

mod access;
mod accounts;
mod attachments;
mod capacity;
mod clients;
mod cursors;
mod delays;
mod entries;
mod inboxes;
mod last_values;
mod leases;
mod logs;
mod producers;
mod queues;
mod receipts;
mod requests;
mod restore;
mod retries;
mod sends;
mod servers;
mod session_changes;
mod sessions;
mod settings;
mod timers;
mod topics;
mod validation;
