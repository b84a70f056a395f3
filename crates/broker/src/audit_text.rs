//! The target of audit events, and how they describe changes.

use restante_proto::bridge::BridgeChange;
use restante_proto::job::declaration::ReleaseChange;
use restante_proto::job::search::JobAction;
use restante_proto::messaging::internal::is_reply_name;
use restante_proto::request::command::Command;
use restante_proto::request::operation::{MembershipChange, Operation};
use restante_proto::routing::{ConnectionId, RoutingChange, is_reply_queue};
use restante_proto::security::ownership::SharedObject;
use std::fmt::Display;

use restante_proto::security::access::{AccessChange, ListChange, NamespaceQuota, TokenKind};

/// The `tracing` target of audit events.
pub const AUDIT_TARGET: &str = "audit";

/// Describes a command if it is an administrative change, or destroys or stops work. The description has neither secrets nor
/// message contents.
///
/// The gate records whatever this describes. The matches are exhaustive on purpose: a new operation does not compile until it
/// is either described or listed as what applications do at every start or for every message.
pub(crate) fn describe_administration(command: &Command<'_>) -> Option<String> {
    let Command::Operate { operation, .. } = command else { return None };
    Some(match operation {
        Operation::Access(change) => describe(change),
        Operation::Membership(change) => describe_membership(change),
        Operation::Routing { connection, change } => describe_routing(*connection, change)?,
        Operation::Resume => "resume the cluster".to_owned(),
        Operation::UpdateQuotas(changes) => {
            let values = changes.iter().map(|change| format!(" {}={}", change.flag(), change.flag_value()));
            format!("set the quotas:{}", values.collect::<String>())
        }
        Operation::DeleteObjects { user, resource, key, .. } => {
            let owner = user.as_ref().map_or("the namespace".to_owned(), |user| format!("user {}", user.name));
            format!("delete {} {} of {owner}", if key.is_some() { "one of the" } else { "all" }, resource.name())
        }
        Operation::Purge(address) => format!("purge {address}"),
        Operation::UpdateQueue { queue, settings } => format!("update queue {queue}: {}", describe_settings(settings)),
        Operation::PauseQueue { queue, duration_ms } => format!("pause queue {queue} for {duration_ms} ms"),
        Operation::PauseJobs { queue, target, paused } => {
            format!("{} {target} of queue {queue}", if *paused { "pause" } else { "resume" })
        }
        Operation::MuteProblem { queue, problem, muted, duration_ms } => format!(
            "{} {} of queue {queue}{}",
            if *muted { "mute" } else { "unmute" },
            problem.map_or("all problems", |problem| problem.code()),
            duration_ms.filter(|_| *muted).map(|millis| format!(" for {millis} ms")).unwrap_or_default()
        ),
        Operation::DisconnectConsumer { queue, consumer } => format!("disconnect consumer {consumer} of queue {queue}"),
        Operation::DeleteQueue { queue } => format!("delete queue {queue}"),
        Operation::DeleteMessage { queue, offset, .. } => format!("delete message {} of queue {queue}", offset.0),
        Operation::Redrive { queue, to: Some(to), .. } => format!("redrive queue {queue} to queue {to}"),
        Operation::Redrive { queue, to: None, .. } => format!("redrive queue {queue}"),
        Operation::CancelJob { queue, job } => format!("cancel job {job} of queue {queue}"),
        Operation::RunNow { queue, job: Some(job) } => format!("run job {job} of queue {queue} now"),
        Operation::RunNow { queue, job: None } => format!("run the retrying jobs of queue {queue} now"),
        Operation::ChangeJobs(change) if change.jobs.is_empty() => return None,
        Operation::ChangeJobs(change) => {
            let action = match change.action {
                JobAction::Cancel => "cancel",
                JobAction::Delete => "delete",
                JobAction::Retry => "retry",
                JobAction::RunNow => "run",
                JobAction::Requeue => "requeue",
            };
            format!("{action} up to {} jobs of queue {}", change.jobs.len(), change.queue)
        }
        Operation::CancelScheduled { to, id: Some(id) } => format!("cancel delayed message {id} for {to}"),
        Operation::CancelScheduled { to, id: None } => format!("cancel all delayed messages for {to}"),
        Operation::Unsubscribe { subscriber, filter } => format!("unsubscribe {subscriber} from {filter}"),
        Operation::DeleteTopic { topic } => format!("delete topic {topic}"),
        Operation::SetRetention { topic, retention: None } => format!("delete the retained messages of topic {topic}"),
        Operation::SetRetention { topic, retention: Some(it) } => {
            format!("set the retention of topic {topic}: {}", describe_settings(it))
        }
        Operation::DeleteLastValues { filter } => format!("delete the last values of {filter}"),
        Operation::MoveCursor { topic, name, to } => {
            format!("move cursor {name} of topic {topic} to {}", describe_settings(to))
        }
        Operation::DeleteCursor { topic, name } => format!("delete cursor {name} of topic {topic}"),
        Operation::SetInbox { client, settings } => {
            format!("update the inbox of {client}: {}", describe_settings(settings))
        }
        Operation::UpdateInboxRetry { client, settings } => {
            format!("update the inbox of {client}: {}", describe_settings(settings))
        }
        Operation::Deregister { name, .. } if is_reply_name(name) => return None,
        Operation::Deregister { name, .. } => format!("deregister client {name}"),
        Operation::EndSession { client } => format!("end the session of {client}"),
        Operation::PutSchedule { name, schedule } => format!("set schedule {name} for {}", schedule.to),
        Operation::PauseSchedule { name, paused: true } => format!("pause schedule {name}"),
        Operation::PauseSchedule { name, paused: false } => format!("resume schedule {name}"),
        Operation::RunSchedule { name } => format!("run schedule {name}"),
        Operation::DeleteSchedule { name } => format!("delete schedule {name}"),
        Operation::Bridge { name, change } => match &**change {
            BridgeChange::Put(bridge) => {
                format!("set bridge {name} for {} and remote {}", bridge.source, bridge.remote)
            }
            BridgeChange::SetPaused(true) => format!("pause bridge {name}"),
            BridgeChange::SetPaused(false) => format!("resume bridge {name}"),
            BridgeChange::Delete { force: false } => format!("delete bridge {name}"),
            BridgeChange::Delete { force: true } => format!("delete bridge {name} with its buffer"),
            BridgeChange::OpenEnd(_)
            | BridgeChange::StopFeed
            | BridgeChange::CopyLastValues
            | BridgeChange::Commit { .. }
            | BridgeChange::Report(_) => return None,
        },
        Operation::ChangeRelease { release, change } => match **change {
            ReleaseChange::Activate => format!("activate release {release}"),
            ReleaseChange::Delete => format!("delete release {release}"),
            ReleaseChange::Queue { .. } | ReleaseChange::Schedule { .. } | ReleaseChange::Finish { .. } => return None,
        },
        Operation::AnnounceRelease(_)
        | Operation::AssignServer { .. }
        | Operation::CloseProducer { .. }
        | Operation::CommitCursor { .. }
        | Operation::CreateQueue { .. }
        | Operation::CreateTopic { .. }
        | Operation::NackInbox { .. }
        | Operation::OpenProducer { .. }
        | Operation::ReadClock
        | Operation::Register { .. }
        | Operation::Subscribe { .. }
        | Operation::SetSubscription { .. }
        | Operation::TakeDigest => return None,
    })
}

fn describe_membership(change: &MembershipChange) -> String {
    match change {
        MembershipChange::AddServer { server, address } => format!("add server {server} at {address}"),
        MembershipChange::RemoveServer { server, force: false } => format!("remove server {server}"),
        MembershipChange::RemoveServer { server, force: true } => format!("remove server {server} by force"),
        MembershipChange::SetDrained { server, drained: true } => format!("drain server {server}"),
        MembershipChange::SetDrained { server, drained: false } => format!("undrain server {server}"),
        MembershipChange::SetVoters(count) => format!("set the number of voters to {count}"),
    }
}

/// `connection` is the caller's own, if it has one.
fn describe_routing(connection: Option<ConnectionId>, change: &RoutingChange) -> Option<String> {
    Some(match change {
        RoutingChange::PurgeQueue(name) | RoutingChange::DeleteQueue { name, .. } if is_reply_queue(name) => {
            return None;
        }
        RoutingChange::PurgeQueue(name) => format!("purge queue {name}"),
        RoutingChange::DeleteQueue { name, .. } => format!("delete queue {name}"),
        RoutingChange::DeleteExchange { name, .. } => format!("delete exchange {name}"),
        RoutingChange::OverrideArguments { name, .. } => format!("override the arguments of queue {name}"),
        RoutingChange::SetPolicy(policy) => format!("set policy {}", policy.name),
        RoutingChange::DeletePolicy(name) => format!("delete policy {name}"),
        RoutingChange::SetDefaultQueueType(it) => format!("set the default queue type to {}", it.name()),
        RoutingChange::Unbind(binding) => format!("delete the {}", SharedObject::Binding(binding.clone())),
        RoutingChange::CloseConnection(id) if connection != Some(*id) => format!("close AMQP connection {id}"),
        RoutingChange::Bind(_)
        | RoutingChange::AnnounceAcks { .. }
        | RoutingChange::CancelConsumer(_)
        | RoutingChange::CloseConnection(_)
        | RoutingChange::DeclareExchange { .. }
        | RoutingChange::DeclareQueue { .. }
        | RoutingChange::OpenConnection { .. }
        | RoutingChange::TouchQueue(_) => return None,
    })
}

/// Describes a change for the audit log, without the hashes in it.
pub(crate) fn describe(change: &AccessChange) -> String {
    match change {
        AccessChange::CreateUser { user, roles } => format!("create user {user} with roles {}", list(roles)),
        AccessChange::UpdateUser { user, roles, disabled } => {
            let roles = roles.as_ref().map(|roles| describe_list("roles", roles));
            let state = disabled.map(|disabled| if disabled { "disable" } else { "enable" }.to_owned());
            format!("update user {user}: {}", roles.into_iter().chain(state).collect::<Vec<_>>().join("; "))
        }
        AccessChange::ImportUser { user, roles, .. } => {
            format!("create user {user} with a password hash and roles {}", list(roles))
        }
        AccessChange::ImportPassword { user, .. } => format!("set the password hash of user {user}"),
        AccessChange::DeleteUser { user, also } => {
            let objects = "the subscriptions, bindings and schedules that have no other owner";
            match (also.objects, also.delayed_messages) {
                (false, false) => format!("delete user {user}"),
                (true, false) => format!("delete user {user} with {objects}"),
                (false, true) => format!("delete user {user} with its delayed messages"),
                (true, true) => format!("delete user {user} with its delayed messages and {objects}"),
            }
        }
        AccessChange::CreateRole { role, permissions } => {
            format!("create role {role} with permissions {}", list(permissions))
        }
        AccessChange::UpdateRole { role, permissions } => {
            format!("update role {role}: {}", describe_list("permissions", permissions))
        }
        AccessChange::DeleteRole { role } => format!("delete role {role}"),
        AccessChange::RevokeToken { token } => format!("revoke token {token}"),
        AccessChange::CreateNamespace { namespace, quotas } => match quotas.as_slice() {
            [] => format!("create namespace {namespace}"),
            quotas => format!("create namespace {namespace}: {}", describe_quotas(quotas)),
        },
        AccessChange::UpdateNamespace { namespace, quotas } => {
            format!("update namespace {namespace}: {}", describe_quotas(quotas))
        }
        AccessChange::DeleteNamespace { namespace, with_contents } => {
            format!("delete namespace {namespace}{}", if *with_contents { " with its contents" } else { "" })
        }
        AccessChange::SetPasswordHash { user, hash: Some(_) } => format!("set the password of user {user}"),
        AccessChange::SetPasswordHash { user, hash: None } => format!("remove the password of user {user}"),
        AccessChange::AddToken { hash, kind, .. } => match kind {
            TokenKind::Api { user, .. } => format!("create token {} for user {user}", hash.id()),
            TokenKind::Session(_) => format!("create session {}", hash.id()),
            TokenKind::Ticket(_) => format!("create ticket {}", hash.id()),
        },
        AccessChange::SetTopicCrossing { namespace, enabled } => {
            format!("update namespace {namespace}: cross_topics={enabled}")
        }
        AccessChange::HandOver { from, to, objects } => format!("hand {} from user {from} to user {to}", list(objects)),
        AccessChange::InstallAdminToken { hash } => format!("install admin token {}", hash.id()),
    }
}

/// Describes settings as `name=value` pairs, by the names of their fields or variants.
fn describe_settings(settings: &impl serde::Serialize) -> String {
    use serde_json::Value;
    fn pairs(name: &str, value: &Value) -> Vec<String> {
        match value {
            Value::Array(items) => items.iter().flat_map(|item| pairs(name, item)).collect(),
            Value::Object(members) => members.iter().flat_map(|(name, value)| pairs(name, value)).collect(),
            value if name.is_empty() => vec![value.to_string()],
            value => vec![format!("{}={value}", heck::AsSnakeCase(name))],
        }
    }
    pairs("", &serde_json::to_value(settings).unwrap_or_default()).join(" ")
}

/// Describes a limit as `name=value`, or as `name=none` if there is no limit.
fn describe_limit(name: &str, limit: Option<u64>) -> String {
    limit.map_or_else(|| format!("{name}=none"), |limit| format!("{name}={limit}"))
}

fn describe_quotas(quotas: &[NamespaceQuota]) -> String {
    let describe = |quota: &NamespaceQuota| match *quota {
        NamespaceQuota::StorageBytes(limit) => describe_limit("storage_bytes", limit),
        NamespaceQuota::Connections(limit) => describe_limit("connections", limit),
        NamespaceQuota::MessagesPerSecond(limit) => describe_limit("messages_per_second", limit),
    };
    quotas.iter().map(describe).collect::<Vec<_>>().join(" ")
}

fn describe_list<T: Display>(what: &str, change: &ListChange<T>) -> String {
    match change {
        ListChange::Replace(items) => format!("set {what} {}", list(items)),
        ListChange::Add(items) => format!("add {what} {}", list(items)),
        ListChange::Remove(items) => format!("remove {what} {}", list(items)),
    }
}

fn list<T: Display>(items: &[T]) -> String {
    format!("[{}]", items.iter().map(T::to_string).collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use restante_proto::Name;
    use restante_proto::security::access::AlsoDeleted;
    use restante_proto::security::auth::TokenHash;

    use super::*;

    #[test]
    fn descriptions_hold_no_hashes() {
        let user = Name::new("alice").unwrap();
        let hash = TokenHash([0xab; 32]);
        let password = AccessChange::SetPasswordHash { user: user.clone(), hash: Some("$argon2id$".to_owned()) };
        assert_eq!(describe(&password), "set the password of user alice");
        let kind = TokenKind::Api { user, description: String::new() };
        let token = AccessChange::AddToken { hash, kind, expires_at: None };
        assert_eq!(describe(&token), "create token abababababababab for user alice");
    }

    #[test]
    fn deletion_of_a_user_names_what_else_it_deletes() {
        let text = |objects, delayed_messages| {
            let also = AlsoDeleted { objects, delayed_messages };
            describe(&AccessChange::DeleteUser { user: Name::new("alice").unwrap(), also })
        };
        assert_eq!(text(false, false), "delete user alice");
        assert_eq!(text(false, true), "delete user alice with its delayed messages");
        assert!(text(true, false).contains("schedules") && !text(true, false).contains("delayed"));
        assert!(text(true, true).contains("schedules") && text(true, true).contains("delayed"));
    }

    #[test]
    fn quotas_are_described_as_fields() {
        let quotas = vec![NamespaceQuota::StorageBytes(Some(1024)), NamespaceQuota::Connections(None)];
        let change = AccessChange::UpdateNamespace { namespace: Name::new("acme").unwrap(), quotas };
        assert_eq!(describe(&change), "update namespace acme: storage_bytes=1024 connections=none");
    }
}
