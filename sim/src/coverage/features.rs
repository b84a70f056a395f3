//! Decides from a history which features have really taken effect.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use restante_model::{Cause, Event, Removal, Role};
use restante_proto::bridge::is_end_name;
use restante_proto::messaging::session;
use restante_proto::messaging::sharing::{Address, Recipients, is_filter};
use restante_proto::queue::QueueSetting;
use restante_proto::request::command::{Command, message_group, task_and_payload};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{Query, QueueLimit};
use restante_proto::security::access::AccessChange;
use restante_proto::{ErrorCode, NamespaceId, SendOutcome};

use crate::history::{Action, Applied, Call, Closing, Failure, History, Observation, Reply, Settle};
use crate::plan::{BYSTANDER, Feature, GREEDY};

/// A consumer is slow if it takes this long to ask for its next message.
const SLOW: Duration = Duration::from_millis(100);

/// Whether `feature` took effect in `history`, whose successful calls are `succeeded`.
pub(super) fn has_occurred(feature: Feature, history: &History, succeeded: &[&Call]) -> bool {
    let is_scripted = |it: &&Arc<Applied>| [GREEDY, BYSTANDER].iter().any(|name| it.state.namespace_id(name).is_some());
    let (before, with_tenants) =
        history.ledger.split_at(history.ledger.iter().take_while(|it| !is_scripted(it)).count());
    let event = |is: fn(&Event) -> bool| before.iter().flat_map(|it| &it.steps).flat_map(|it| &it.events).any(is);
    let commands = || {
        let causes = before.iter().flat_map(|it| &it.steps).map(|step| &step.cause);
        causes.filter_map(|cause| if let Cause::Command(applied) = cause { Some(applied) } else { None })
    };
    let seen = |is: fn(&Observation) -> bool| history.entries.iter().any(|entry| is(&entry.observation));
    let call = |is: fn(&Action) -> bool| succeeded.iter().any(|call| is(&call.action));
    // The setup and the final stages use some features even if they are off.
    let drawn = |is: fn(&Action) -> bool| succeeded.iter().any(|call| call.operation.is_some() && is(&call.action));
    match feature {
        Feature::Queues => event(|it| matches!(it, Event::Leased { .. })),
        Feature::Topics => event(|it| it.message().is_some_and(|message| message.topic.is_some())),
        Feature::Retention => {
            event(|it| matches!(it, Event::Stored { place, .. } if matches!(place.address, Address::Topic(_))))
        }
        Feature::Multicast => {
            call(|it| matches!(it, Action::Send { to: Recipients::Clients(_) | Recipients::Broadcast, .. }))
        }
        Feature::Batches => call(|it| matches!(it, Action::Send { messages, .. } if messages.len() > 1)),
        Feature::Ordering => event(
            |it| matches!(it, Event::Stored { stored, .. } if stored.key.is_some() || stored.message.priority > 0),
        ),
        Feature::IdempotencyKeys => history.ledger.iter().any(|applied| applied.state.keys.count() > 0),
        Feature::Delays => event(|it| matches!(it, Event::Scheduled { delayed } if !delayed.is_retry())),
        Feature::Expiry => event(|it| matches!(it, Event::Removed { cause: Removal::Expired, .. })),
        Feature::Receipts => event(|it| matches!(it, Event::Receipt { .. })),
        Feature::Requests => call(|it| matches!(it, Action::Request { .. })),
        Feature::Retries => call(|it| matches!(it, Action::Settle { settle: Settle::Nack(_), .. })),
        Feature::AckAndSend => call(|it| matches!(it, Action::Settle { settle: Settle::AckAndSend { .. }, .. })),
        Feature::Jobs => call(|it| {
            matches!(
                it,
                Action::Query { query: Query::Job { .. }, .. } | Action::Settle { settle: Settle::Complete(_), .. }
            )
        }),
        Feature::QueueLimits => before.iter().any(|applied| {
            let mut queues = applied.state.destinations.values().filter(|it| it.role == Role::Queue);
            queues.any(|it| matches!(applied.state.limited_by(it), Some(QueueLimit::Rate | QueueLimit::Concurrency)))
        }),
        Feature::MessageGroups => {
            event(|it| matches!(it, Event::Leased { stored, .. } if message_group(&stored.message.content) > 0))
        }
        Feature::Workers => commands().any(|it| matches!(it.command().0, Command::Settle { prefetch: Some(_), .. })),
        Feature::Schedules => before.iter().any(|it| it.state.schedules.values().any(|it| it.status.sent > 0)),
        Feature::Releases => before.iter().any(|it| !it.state.releases.is_empty()),
        Feature::Tasks => event(
            |it| matches!(it, Event::Leased { stored, .. } if task_and_payload(&stored.message.content).0.is_some()),
        ),
        Feature::Dependencies => event(|it| matches!(it, Event::Sent { result: Ok(SendOutcome::Waiting), .. })),
        Feature::Families => event(
            |it| matches!(it, Event::Stored { place, .. } if matches!(&place.address, Address::Topic(log) if is_filter(log))),
        ),
        Feature::Wills => event(|it| matches!(it, Event::WillPublished { .. })),
        Feature::LastValues => event(|it| matches!(it, Event::LastValue { .. })),
        Feature::Groups => call(|it| matches!(it, Action::Subscribe(session::Source::Group { .. }, _))),
        Feature::Deletion => drawn(|it| matches!(it, Action::Operate(operation) if deletes(operation))),
        Feature::Quotas => drawn(|it| matches!(it, Action::Operate(operation) if sets_limit(operation))),
        Feature::Queries => drawn(|it| matches!(it, Action::Query { .. } | Action::Status)),
        Feature::Backups => call(|it| matches!(it, Action::Backup)),
        Feature::Users => call(|it| matches!(it, Action::Connect(connect) if connect.credentials.is_some())),
        Feature::AccessChanges => drawn(|it| {
            matches!(
                it,
                Action::Operate(Operation::Access(AccessChange::UpdateUser { .. } | AccessChange::UpdateRole { .. }))
            )
        }),
        Feature::Namespaces => {
            event(|it| matches!(it, Event::Stored { place, .. } if place.namespace != NamespaceId::DEFAULT))
        }
        Feature::StaleHandles => {
            seen(|it| matches!(it, Observation::Returned(_, Ok(Reply::DeliveryEnded(_)) | Err(Failure::Closed(_)))))
        }
        Feature::GreedyTenant => with_tenants
            .iter()
            .flat_map(|it| &it.steps)
            .flat_map(|it| &it.events)
            .any(|it| matches!(it, Event::Responded { result: Err(ErrorCode::ShareExceeded(_)), .. })),
        Feature::Amqp => seen(|it| matches!(it, Observation::Amqp(_, event) if event.message().is_some())),
        Feature::Bridges => event(|it| matches!(it, Event::Stored { stored, .. } if is_end_name(&stored.message.from))),
        Feature::SlowConsumers => has_slow_consumer(history),
        Feature::Churn => seen(
            |it| matches!(it, Observation::Called(call) if matches!(call.action, Action::Close(_, Closing::Abrupt))),
        ),
    }
}

fn deletes(operation: &Operation) -> bool {
    use Operation::{DeleteMessage, DeleteObjects, DeleteQueue, DeleteTopic, Deregister, Purge};
    matches!(
        operation,
        Deregister { .. }
            | DeleteQueue { .. }
            | DeleteTopic { .. }
            | DeleteMessage { .. }
            | DeleteObjects { .. }
            | Purge(_)
    )
}

fn sets_limit(operation: &Operation) -> bool {
    let is_limit =
        |it: &QueueSetting| matches!(it, QueueSetting::MaxMessages(Some(_)) | QueueSetting::MaxBytes(Some(_)));
    match operation {
        Operation::UpdateQuotas(_) | Operation::Access(AccessChange::UpdateNamespace { .. }) => true,
        Operation::SetInbox { settings, .. } => settings.max_bytes.is_some(),
        Operation::CreateQueue { settings, .. } | Operation::UpdateQueue { settings, .. } => {
            settings.iter().any(is_limit)
        }
        _ => false,
    }
}

fn has_slow_consumer(history: &History) -> bool {
    let mut received = BTreeMap::new();
    for entry in &history.entries {
        match &entry.observation {
            Observation::Received(consumer, _) => drop(received.insert(consumer, entry.at)),
            Observation::Receiving(consumer) if received.remove(consumer).is_some_and(|at| at + SLOW <= entry.at) => {
                return true;
            }
            _ => {}
        }
    }
    false
}
