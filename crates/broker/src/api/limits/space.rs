//! Judges a command by its net effect on the stored state. A full disk, backpressure and the rate quota all use this one
//! rule, so that none of them holds back what relieves it.
//!
//! The effect is estimated from the local state, before the command enters the log.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use restante_proto::messaging::consumer::{Attach, ConsumerSource};
use restante_proto::messaging::session::{SessionChange, Source};
use restante_proto::messaging::sharing::{Address, LastValue, Target};
use restante_proto::queue::{Settlement, Tags};
use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::routing::{QueueDeclaration, RoutingChange};
use restante_proto::security::access::{AccessChange, TokenKind};
use restante_proto::{ProducerId, RegistrationId, limits};

use crate::api::session::RequestSession;
use crate::metrics::limits::Limit;
use crate::pool::{Account, Shares};
use crate::registry::reserve::is_releasing;

/// A larger command that clears a last value counts as an ordinary send, because subscribers store its content.
const CLEAR_BYTES_MAX: u64 = 1024;

/// On a full disk, the wills of an existing client may take this many bytes before they count against the allowance.
const WILL_BYTES_PER_CLIENT: u64 = 2048;

/// The allowance is this fraction of the disk reserve, within the two bounds below.
const ALLOWANCE_DIVISOR: u64 = 64;
const ALLOWANCE_BYTES_MIN: u64 = 1 << 20;
const ALLOWANCE_BYTES_MAX: u64 = 4 << 20;

/// What a command does to the size of the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NetEffect {
    /// It removes more than it stores, or belongs to a consumer.
    Frees,
    /// It replaces something, or adds what ends with its connection or a timeout. Freeing space may depend on it.
    Neutral,
    /// It adds an object of about this many bytes.
    Adds(u64),
    /// It connects an existing client, with a will of about this many bytes.
    AddsWill(RegistrationId, u64),
    /// It stores messages.
    Stores,
}

/// What this server has let users add to the state since the disk became full.
#[derive(Default)]
pub(crate) struct DiskAllowance {
    /// Whether there are charges. It saves sends a lock.
    is_used: AtomicBool,
    charges: Mutex<Charges>,
}

#[derive(Default)]
struct Charges {
    shares: Shares,
    wills: BTreeMap<RegistrationId, u64>,
}

impl DiskAllowance {
    /// Charges `effect` to the share that `account` has of `capacity` bytes. Returns whether it fits.
    fn try_charge(&self, account: Account, effect: NetEffect, capacity: u64) -> bool {
        let (client, bytes) = match effect {
            NetEffect::Frees | NetEffect::Neutral => return true,
            NetEffect::Stores => return false,
            NetEffect::Adds(bytes) => (None, bytes),
            NetEffect::AddsWill(client, bytes) => (Some(client), bytes),
        };
        let Charges { shares, wills } = &mut *self.charges.lock();
        self.is_used.store(true, Ordering::Relaxed);
        match client.map(|client| wills.entry(client).or_default()) {
            Some(used) if *used + bytes <= WILL_BYTES_PER_CLIENT => *used += bytes,
            _ if bytes <= shares.available(account, capacity) => shares.add(account, bytes),
            _ => return false,
        }
        true
    }

    fn reset(&self) {
        if self.is_used.load(Ordering::Relaxed) {
            let mut charges = self.charges.lock();
            *charges = Charges::default();
            self.is_used.store(false, Ordering::Relaxed);
        }
    }
}

/// By how many bytes the results among `settlements` exceed the least that their acks free.
fn result_growth(settlements: &[(Tags, Settlement)]) -> u64 {
    let growth = |(_, settlement): &(Tags, Settlement)| match settlement {
        Settlement::Complete(result) => (result.len() as u64).saturating_sub(limits::MESSAGE_OVERHEAD_BYTES),
        _ => 0,
    };
    settlements.iter().map(growth).sum()
}

/// Whether an operation that frees nothing is [`NetEffect::Neutral`].
fn is_neutral(operation: &Operation) -> bool {
    if let Operation::Routing { change, .. } = operation {
        return matches!(
            **change,
            RoutingChange::OpenConnection { .. }
                | RoutingChange::TouchQueue(_)
                | RoutingChange::OverrideArguments { .. }
                | RoutingChange::DeclareQueue { declaration: QueueDeclaration { exclusive: true, .. }, .. }
        );
    }
    matches!(
        operation,
        Operation::OpenProducer { .. }
            | Operation::ReadClock
            | Operation::TakeDigest
            | Operation::Resume
            | Operation::AssignServer { .. }
            | Operation::UpdateQueue { .. }
            | Operation::RunNow { .. }
            | Operation::PauseQueue { .. }
            | Operation::MuteProblem { .. }
            | Operation::PauseSchedule { .. }
            // Workers repeat it, and must be able to start on a full disk. A user has a small, fixed number of releases.
            | Operation::AnnounceRelease(_)
            | Operation::UpdateInboxRetry { .. }
            | Operation::SetInbox { .. }
            | Operation::Membership(_)
            | Operation::Access(
                AccessChange::UpdateUser { .. }
                    | AccessChange::SetPasswordHash { .. }
                    | AccessChange::ImportPassword { .. }
                    | AccessChange::AddToken { kind: TokenKind::Session(_) | TokenKind::Ticket(_), .. }
            )
    )
}

impl RequestSession {
    /// The net effect of a command that has about `bytes` bytes with its content. It may lock the state, but not for an
    /// ordinary send or an ack.
    pub(super) fn net_effect(&self, command: &Command<'_>, bytes: usize) -> NetEffect {
        let namespace = self.namespace();
        let bytes = bytes as u64;
        let adds = NetEffect::Adds(limits::DESTINATION_COST_BYTES + bytes);
        match command {
            Command::SendWithOptions { to: Target::AckAndSend(operation), .. } if operation.results.is_empty() => {
                NetEffect::Frees
            }
            Command::SendWithOptions { to: Target::AckAndSend(operation), .. } => {
                match self.state().ack_and_send_growth(namespace, self.author().principal(), operation) {
                    Some(..0) => NetEffect::Frees,
                    Some(0) => NetEffect::Neutral,
                    _ => NetEffect::Stores,
                }
            }
            Command::SendWithOptions { to: Target::Position(_), .. } => NetEffect::Neutral,
            Command::SendWithOptions { to: Target::Topic(topic), options, .. }
                if options.last_value == Some(LastValue::Clear) && bytes <= CLEAR_BYTES_MAX =>
            {
                // Rejecting a repeated clear like a send would block the later ones of its producer.
                if self.state().has_last_value(namespace, topic) { NetEffect::Frees } else { adds }
            }
            Command::Send { .. } | Command::SendBatch { .. } | Command::SendWithOptions { .. } => NetEffect::Stores,
            Command::Attach(Attach { name, source: ConsumerSource::Session { expiry_ms, will, .. }, .. }) => {
                match (self.state().inbox_of(namespace, name), will) {
                    (Some(client), Some(_)) => NetEffect::AddsWill(client, limits::MESSAGE_OVERHEAD_BYTES + bytes),
                    (client, None) if client.is_some() || *expiry_ms == Some(0) => NetEffect::Neutral,
                    _ => adds,
                }
            }
            Command::Attach(Attach { name, source: ConsumerSource::Cursor { cursor, .. }, .. })
                if !self.state().has_cursor(namespace, name, cursor) =>
            {
                adds
            }
            Command::UpdateSession { producer, change: SessionChange::Subscribe { source, .. }, .. }
                if self.is_existing_source(*producer, source) =>
            {
                NetEffect::Neutral
            }
            Command::Operate { operation: Operation::Register { name, .. }, .. }
                if self.state().inbox_of(namespace, name).is_some() =>
            {
                NetEffect::Neutral
            }
            Command::Operate { operation: Operation::CreateQueue { queue, .. }, .. }
                if self.state().id_of(namespace, &Address::Queue(queue.clone())).is_some() =>
            {
                NetEffect::Neutral
            }
            Command::Operate { operation: Operation::SetRetention { topic, retention: Some(_) }, .. }
                if self.state().id_of(namespace, &Address::Topic(topic.clone())).is_some() =>
            {
                NetEffect::Neutral
            }
            Command::Operate { operation: Operation::RunSchedule { .. }, .. } => NetEffect::Stores,
            Command::Settle { settlements, .. } if let growth @ 1.. = result_growth(settlements) => {
                NetEffect::Adds(growth)
            }
            Command::Operate { operation, .. } if is_neutral(operation) => NetEffect::Neutral,
            Command::DenySends { .. } => NetEffect::Neutral,
            _ if is_releasing(command) => NetEffect::Frees,
            Command::Operate { operation: Operation::ChangeJobs(_), .. } => NetEffect::Neutral,
            Command::Operate { operation: operation @ Operation::ChangeRelease { .. }, .. }
                if operation.schedule().is_none() =>
            {
                NetEffect::Neutral
            }
            _ => adds,
        }
    }

    /// Whether the session of `producer` can subscribe to `source` without a new queue or filter.
    fn is_existing_source(&self, producer: ProducerId, source: &Source) -> bool {
        let state = self.state();
        let namespace = self.namespace();
        let Source::Topics(filter) = source else {
            return source
                .queue()
                .ok()
                .flatten()
                .is_some_and(|queue| state.id_of(namespace, &Address::Queue(queue)).is_some());
        };
        state.producer(producer).is_some_and(|open| state.has_filter(namespace, &open.name, filter))
    }

    /// Whether commands must pass [`Self::admit_on_full_disk`]. Otherwise it renews the allowance.
    pub(in crate::api) fn lacks_space(&self) -> bool {
        let is_full = self.node.replica.rejects_sends();
        if !is_full {
            self.broker().0.disk_allowance.reset();
        }
        is_full
    }

    /// Whether a command may use the disk reserve. What it adds is charged to the caller's allowance.
    pub(in crate::api) fn admit_on_full_disk(&self, command: &Command<'_>, bytes: usize) -> bool {
        let capacity = (self.node.replica.settings.disk_reserve_bytes / ALLOWANCE_DIVISOR)
            .clamp(ALLOWANCE_BYTES_MIN, ALLOWANCE_BYTES_MAX);
        let effect = self.net_effect(command, bytes);
        let is_admitted = self.has_log_space(command, effect)
            && self.broker().0.disk_allowance.try_charge(self.author().account(), effect, capacity);
        if !is_admitted {
            self.metrics().hit(Limit::Disk);
        }
        is_admitted
    }

    /// Whether the WAL of a full disk has space for a command. While no checkpoint fits, the WAL cannot be truncated, so its
    /// last quarter of a segment is for the commands that free space.
    fn has_log_space(&self, command: &Command<'_>, effect: NetEffect) -> bool {
        let replica = &self.node.replica;
        let is_running_out =
            || replica.store.is_postponed() && !replica.wal.has_space_for(replica.settings.segment_bytes / 4);
        self.has_space_for_results(command) && (effect == NetEffect::Frees || !is_running_out())
    }

    /// The results of an ack-and-send take space in the WAL and in memory until a checkpoint frees the acked message.
    /// They must leave half a WAL segment for plain acks, and wait while no checkpoint fits.
    fn has_space_for_results(&self, command: &Command<'_>) -> bool {
        let Command::SendWithOptions { to: Target::AckAndSend(operation), .. } = command else { return true };
        let replica = &self.node.replica;
        operation.results.is_empty()
            || (replica.wal.has_space_for(replica.settings.segment_bytes / 2) && !replica.store.is_waiting_for_space())
    }

    /// Whether a command may use the reserve of pending bytes. A large message would fill it, and so waits for its turn.
    pub(in crate::api) fn may_skip_backpressure(&self, command: &Command<'_>, bytes: usize) -> bool {
        (bytes <= limits::FRAME_SMALL_BYTES || command.first_send().is_none())
            && match self.net_effect(command, bytes) {
                effect @ (NetEffect::Frees | NetEffect::Neutral) => {
                    !self.lacks_space() || self.has_log_space(command, effect)
                }
                // On a full disk, these take the path that charges them.
                NetEffect::Adds(_) => is_releasing(command) && !self.lacks_space(),
                NetEffect::AddsWill(_, bytes) => bytes <= WILL_BYTES_PER_CLIENT && !self.lacks_space(),
                NetEffect::Stores => false,
            }
    }

    /// How many messages a command counts against the rate quota.
    pub(in crate::api) fn rated_messages(&self, command: &Command<'_>, bytes: usize) -> u64 {
        let is_run = matches!(command, Command::Operate { operation: Operation::RunSchedule { .. }, .. });
        let is_rated =
            (is_run || command.first_send().is_some()) && self.net_effect(command, bytes) != NetEffect::Frees;
        if is_rated { command.id_count().into() } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use restante_proto::messaging::sharing::{AckAndSend, Delivered, Recipients, ResultHeader, SendOptions};
    use restante_proto::{Id, Sequence, Tag};

    use super::*;
    use crate::api::tests::{LONG, Server, jobs, message, name};
    use crate::{Presented, ReceiveOptions};

    #[test]
    fn allowance_is_bounded_and_leaves_some_to_other_users_and_namespaces() {
        let allowance = DiskAllowance::default();
        let count = |namespace, user, effect| {
            (0..100).take_while(|_| allowance.try_charge(Account::numbered(namespace, user), effect, 64)).count()
        };
        assert_eq!(
            [(1, 1), (1, 2), (2, 3)].map(|(namespace, user)| count(namespace, user, NetEffect::Adds(1))),
            [36, 9, 12]
        );
        assert_eq!(
            [NetEffect::Frees, NetEffect::AddsWill(Id(1), 1000), NetEffect::Stores].map(|effect| count(1, 1, effect)),
            [100, 2, 0]
        );
        allowance.reset();
        assert_eq!(count(1, 1, NetEffect::Adds(1)), 36);
    }

    #[tokio::test(start_paused = true)]
    async fn ack_and_send_is_judged_by_its_net_effect() {
        let server = Server::start_with(None, Presented::nothing("127.0.0.1:2")).await;
        server.send(message(jobs(), "ab")).await;
        let options = ReceiveOptions { max_messages: 1, lease_ms: None, wait: LONG, label: Default::default() };
        let consumer = server.session().receive(&name("jobs"), options).await.unwrap().unwrap().consumer;
        let forward = |payload: &str| {
            let content_bytes = 1 + payload.len() as u32;
            let result =
                ResultHeader { to: Address::Queue(name("jobs")), options: SendOptions::default(), content_bytes };
            let operation = AckAndSend { ack: Delivered::Lease { consumer, tag: Tag(1) }, results: vec![result] };
            message(Recipients::AckAndSend(Arc::new(operation)), payload)
        };
        let effect =
            |payload| server.session().net_effect(&forward(payload).command(Id(0), Sequence(1), Sequence(0)), 0);
        assert_eq!(["a", "ab", "abc"].map(effect), [NetEffect::Frees, NetEffect::Neutral, NetEffect::Stores]);
        server.send(forward("abc")).await;
        assert_eq!(effect("abc"), NetEffect::Neutral, "a resend stores nothing");
    }
}
