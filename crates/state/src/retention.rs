//! Retention of acked messages.
//!
//! A retained message does not count against the inbox's quotas, is not delivered again and ignores its TTL. It is
//! evicted when the inbox exceeds its retention count or byte quota, when its retention time ends, or on
//! deregistration. Delivery receipts are not retained.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::StateMachine;
use super::checkpoint::DirtyKey;
use restante_proto::sharing::InboxSettings;
use restante_proto::{Offset, RegistrationId, Time};

/// Maximum number of retained messages that one entry evicts by age. The next entry continues with the rest.
const EVICTED_PER_ENTRY_MAX: usize = 65_536;

/// An inbox's retained messages, by offset.
#[derive(Debug, Default)]
pub(super) struct Retained {
    pub messages: BTreeMap<u64, RetainedMessage>,
    pub bytes: u64,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct RetainedMessage {
    pub key: u32,
    /// When the message is evicted; `None` if there is no time limit.
    pub until: Option<Time>,
}

/// The checkpoint record of a [`RetainedMessage`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RetainedRecord {
    pub message: restante_proto::MessageId,
    pub until: Option<Time>,
}

impl StateMachine {
    /// Adds just-acked messages to an inbox's retained set. The caller has already taken a retention reference on each.
    pub(super) fn retain(&mut self, key: u32, acked: &[(Offset, u32)]) {
        let settings = self.inbox_settings(key);
        let client = self.registry.get_mut(key);
        let registration = client.id;
        let Some(config) = &mut client.config else { return };
        let until = (settings.retain_ms > 0).then(|| Time(self.time.0.saturating_add(settings.retain_ms)));
        for (offset, message) in acked {
            config.retained.messages.insert(offset.0, RetainedMessage { key: *message, until });
            config.retained.bytes += u64::from(self.messages.get(*message).content_bytes);
            self.changes.touch(DirtyKey::Retained(registration, offset.0));
            if let Some(until) = until {
                self.retention_timers.insert((until, registration, offset.0));
            }
        }
        self.trim_retained(key, settings);
    }

    /// Evicts an inbox's oldest retained messages until it is within its limits.
    pub(super) fn trim_retained(&mut self, key: u32, settings: InboxSettings) {
        let max_bytes = self.quotas.inbox_bytes;
        loop {
            let client = self.registry.get(key);
            let Some(retained) = client.config.as_ref().map(|config| &config.retained) else { return };
            if retained.messages.len() <= settings.retain_messages as usize && retained.bytes <= max_bytes {
                return;
            }
            let Some((offset, _)) = retained.messages.first_key_value() else { return };
            self.evict_retained(key, *offset);
        }
    }

    /// Evicts the retained messages whose retention time has ended.
    pub(super) fn evict_expired_retained(&mut self) {
        for _ in 0..EVICTED_PER_ENTRY_MAX {
            match self.retention_timers.first() {
                Some((until, registration, offset)) if *until <= self.time => {
                    let (registration, offset) = (*registration, *offset);
                    self.retention_timers.pop_first();
                    if let Some(key) = self.registry.key(registration) {
                        self.evict_retained(key, offset);
                    }
                }
                _ => break,
            }
        }
    }

    /// Evicts all retained messages of a deregistering client.
    pub(super) fn evict_all_retained(&mut self, registration: RegistrationId, retained: Retained) {
        for (offset, message) in retained.messages {
            self.release_retained(registration, offset, message);
        }
    }

    fn evict_retained(&mut self, key: u32, offset: u64) {
        let client = self.registry.get_mut(key);
        let registration = client.id;
        let Some(config) = &mut client.config else { return };
        let Some(message) = config.retained.messages.remove(&offset) else { return };
        config.retained.bytes -= u64::from(self.messages.get(message.key).content_bytes);
        self.release_retained(registration, offset, message);
    }

    fn release_retained(&mut self, registration: RegistrationId, offset: u64, message: RetainedMessage) {
        let released = self.messages.release_retained(message.key);
        self.changes.message_removed(released);
        self.changes.touch(DirtyKey::Retained(registration, offset));
        if let Some(until) = message.until {
            self.retention_timers.remove(&(until, registration, offset));
        }
    }
}
