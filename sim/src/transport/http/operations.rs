//! The routes that change the state, other than by sending or consuming.

use std::collections::BTreeMap;

use restante_proto::job::declaration::ReleaseChange;
use restante_proto::job::search::JobAction;
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::messaging::sharing::Address;
use restante_proto::messaging::topic;
use restante_proto::queue::settings::DECLARATIONS;
use restante_proto::queue::{Nack, QueueSetting, RetrySetting, build_id};
use restante_proto::request::operation::{MembershipChange, Operation};
use restante_proto::security::access::{AccessChange, ListChange, NamespaceQuota};
use restante_proto::security::auth::{Credentials, Secret};
use restante_proto::{Name, Timestamp};
use serde_json::{Value, json};

use super::api::Api;
use super::decode::{pick, require, text};
use super::problem::Error;
use super::request::{Request, Retry, compact, destination, merge, place, route};
use super::{jobs, tasks};
use crate::history::{BUILDS, Failure, Known, Outcome, Reply};
use crate::scenario::{self, AdminAction, ClientContext};

/// A setting as a field of a request body. The number is its place in the command that a server makes of the body.
type Field = (u8, &'static str, Value);

fn queue_field(setting: &QueueSetting) -> Field {
    let place = DECLARATIONS.iter().position(|declaration| declaration.field == setting.field());
    let value = json!(setting).as_object().and_then(|variant| variant.values().next().cloned());
    setting.as_retry().map_or((place.unwrap_or(0) as u8, setting.field(), value.unwrap_or_default()), retry_field)
}

/// These follow all other settings of a queue.
fn retry_field(setting: &RetrySetting) -> Field {
    match setting {
        RetrySetting::MaxAttempts(value) => (100, "max_attempts", json!(value)),
        RetrySetting::BackoffMs(value) => (101, "backoff_ms", json!(value)),
        RetrySetting::MaxBackoffMs(value) => (102, "max_backoff_ms", json!(value)),
        RetrySetting::JitterPercent(value) => (103, "jitter_percent", json!(value)),
        RetrySetting::DeadLetterQueue(value) => (104, "dead_letter_queue", json!(value)),
    }
}

fn cluster_field(quota: &ClusterQuota) -> Field {
    match quota {
        ClusterQuota::InboxBytes(value) => (0, "inbox_bytes", json!(value)),
        ClusterQuota::InboxMessages(value) => (1, "inbox_messages", json!(value)),
        ClusterQuota::Clients(value) => (2, "clients", json!(value)),
        ClusterQuota::ProducersPerClient(value) => (3, "producers_per_client", json!(value)),
        ClusterQuota::ProducerMaxInFlight(value) => (4, "producer_max_in_flight", json!(value)),
        ClusterQuota::ProducerIdleMs(value) => (5, "producer_idle_ms", json!(value)),
        ClusterQuota::IdempotencyWindowMs(value) => (6, "idempotency_window_ms", json!(value)),
        ClusterQuota::StorageBytes(value) => (7, "storage_bytes", json!(value)),
        ClusterQuota::OfflineSessionBytes(value) => {
            (8, "offline_session_bytes", json!((*value != u64::MAX).then_some(value)))
        }
        ClusterQuota::OfflineBytes(value) => (9, "offline_bytes", json!(value)),
        ClusterQuota::OfflineWhenFull(value) => (10, "offline_when_full", json!(value)),
        ClusterQuota::OfflineQos0(value) => (11, "offline_qos0", json!(value)),
    }
}

fn namespace_field(quota: &NamespaceQuota) -> Field {
    match quota {
        NamespaceQuota::StorageBytes(value) => (0, "storage_bytes", json!(value)),
        NamespaceQuota::Connections(value) => (1, "connections", json!(value)),
        NamespaceQuota::MessagesPerSecond(value) => (2, "messages_per_second", json!(value)),
    }
}

fn object<T>(settings: &[T], field: fn(&T) -> Field) -> Value {
    settings.iter().map(field).map(|(_, name, value)| (name, value)).collect()
}

/// Keeps the last value of each setting, in the order of the fields.
fn sort<T>(settings: &mut Vec<T>, field: fn(&T) -> Field) {
    *settings = settings.drain(..).map(|it| (field(&it).0, it)).collect::<BTreeMap<_, _>>().into_values().collect();
}

pub(super) fn restrict(operation: &mut Operation) -> Option<()> {
    match operation {
        Operation::CreateQueue { settings, .. } | Operation::UpdateQueue { settings, .. } => {
            sort(settings, queue_field)
        }
        Operation::UpdateInboxRetry { settings, .. } => sort(settings, retry_field),
        Operation::ChangeJobs(change) => change.states.clear(),
        Operation::MuteProblem { muted: false, duration_ms, .. } => *duration_ms = None,
        Operation::PutSchedule { schedule, .. } => jobs::restrict(schedule),
        Operation::ChangeRelease { change, .. } => match &mut **change {
            ReleaseChange::Queue { queue, settings, defaults } => {
                for settings in defaults.iter_mut().chain([settings]) {
                    sort(settings, queue_field);
                    restrict(&mut Operation::UpdateQueue { queue: queue.clone(), settings: settings.clone() })?;
                }
            }
            ReleaseChange::Schedule { schedule, .. } => jobs::restrict(schedule),
            ReleaseChange::Finish { .. } | ReleaseChange::Activate | ReleaseChange::Delete => {}
        },
        Operation::UpdateQuotas(quotas) => sort(quotas, cluster_field),
        Operation::Access(
            AccessChange::CreateNamespace { quotas, .. } | AccessChange::UpdateNamespace { quotas, .. },
        ) => {
            sort(quotas, namespace_field);
        }
        _ => {}
    }
    let request = request(operation, false)?;
    (request.is_expressible() && request.json["max_attempts"].as_u64() <= Some(i32::MAX as u64)).then_some(())
}

fn release_request(id: u64, change: &ReleaseChange, is_terse: bool) -> Option<Request> {
    Some(match change {
        ReleaseChange::Queue { queue, settings, defaults } => {
            let defaults = defaults.as_ref().map(|it| object(it, queue_field));
            route!("PUT /v1/releases/{release}/queues/{queue}", id, queue)
                .exact_body(json!({ "settings": object(settings, queue_field), "defaults": defaults }))
        }
        ReleaseChange::Schedule { name, schedule } => {
            route!("PUT /v1/releases/{release}/schedules/{schedule}", id, name)
                .body(jobs::schedule_body(schedule, is_terse)?)
        }
        ReleaseChange::Finish { is_complete } => {
            route!("POST /v1/releases/{release}/finish", id).body(json!({ "complete": is_complete }))
        }
        ReleaseChange::Activate => route!("POST /v1/releases/{release}/activate", id),
        ReleaseChange::Delete => route!("DELETE /v1/releases/{release}", id),
    })
}

/// The request for `operation`. `is_terse` chooses between equivalent forms, and leaves out defaults.
pub(super) fn request(operation: &Operation, is_terse: bool) -> Option<Request> {
    use Operation::*;
    Some(match operation {
        CreateQueue { queue, settings } if settings.is_empty() && is_terse => route!("PUT /v1/queues/{queue}", queue),
        CreateQueue { queue, settings } => {
            route!("PUT /v1/queues/{queue}", queue).exact_body(object(settings, queue_field))
        }
        UpdateQueue { queue, settings } => {
            route!("PATCH /v1/queues/{queue}", queue).exact_body(object(settings, queue_field))
        }
        DeleteQueue { queue } => route!("DELETE /v1/queues/{queue}", queue),
        Purge(Address::Inbox(name)) => route!("DELETE /v1/clients/{name}/messages", name),
        Purge(Address::Queue(queue)) => route!("DELETE /v1/queues/{queue}/messages", queue),
        Purge(Address::Topic(topic)) => route!("DELETE /v1/topics/{topic}/messages", topic),
        DeleteMessage { queue, id, offset } => {
            route!("DELETE /v1/queues/{queue}/messages/{offset}", queue, offset.0).query(json!({ "queue_id": id }))
        }
        Redrive { queue, to, from, up_to } => route!("POST /v1/queues/{queue}/redrive", queue)
            .body(json!({ "to": to, "from": (from.0 > 0 || !is_terse).then_some(from), "up_to": up_to })),
        CancelJob { queue, job } => route!("POST /v1/queues/{queue}/jobs/{job}/cancel", queue, job.0),
        RunNow { queue, job: Some(job) } => route!("POST /v1/queues/{queue}/jobs/{job}/run", queue, job.0),
        RunNow { queue, job: None } => route!("POST /v1/queues/{queue}/retries/run", queue),
        ChangeJobs(change) => tasks::change_request(change, is_terse),
        PauseJobs { queue, target, paused } => match paused {
            true => route!("PUT /v1/queues/{queue}/pauses", queue),
            false => route!("DELETE /v1/queues/{queue}/pauses", queue),
        }
        .query(json!(target)),
        MuteProblem { queue, problem, muted, duration_ms } => match muted {
            true => route!("PUT /v1/queues/{queue}/mutes", queue).query(json!({ "duration_ms": duration_ms })),
            false => route!("DELETE /v1/queues/{queue}/mutes", queue),
        }
        .query(json!({ "problem": problem })),
        DisconnectConsumer { queue, consumer } => {
            route!("DELETE /v1/queues/{queue}/consumers/{consumer}", queue, consumer.0)
        }
        PauseQueue { queue, duration_ms } => {
            route!("POST /v1/queues/{queue}/pause", queue).body(json!({ "duration_ms": duration_ms }))
        }
        PutSchedule { name, schedule } => {
            route!("PUT /v1/schedules/{schedule}", name).body(jobs::schedule_body(schedule, is_terse)?)
        }
        AnnounceRelease(it) => route!("POST /v1/releases").body(merge(json!(it.name), json!({ "queues": it.queues }))),
        ChangeRelease { release, change } => release_request(release.0, change, is_terse)?,
        PauseSchedule { name, paused: true } => route!("POST /v1/schedules/{schedule}/pause", name),
        PauseSchedule { name, paused: false } => route!("POST /v1/schedules/{schedule}/resume", name),
        RunSchedule { name } => route!("POST /v1/schedules/{schedule}/run", name),
        DeleteSchedule { name } => route!("DELETE /v1/schedules/{schedule}", name),
        SetSubscription { subscriber, filter, when_full } => match subscriber {
            Address::Inbox(name) if is_terse && topic::is_topic(filter) => {
                route!("PUT /v1/topics/{topic}/subscribers/{name}", filter, name)
            }
            Address::Inbox(name) => route!("PUT /v1/clients/{name}/subscriptions/{filter}", name, filter),
            Address::Queue(queue) => route!("PUT /v1/queues/{queue}/subscriptions/{filter}", queue, filter),
            Address::Topic(_) | Address::Broadcast => return None,
        }
        .query(json!({ "when_full": when_full })),
        Unsubscribe { subscriber, filter } => match subscriber {
            Address::Inbox(name) if is_terse && topic::is_topic(filter) => {
                route!("DELETE /v1/topics/{topic}/subscribers/{name}", filter, name)
            }
            Address::Inbox(name) => route!("DELETE /v1/clients/{name}/subscriptions/{filter}", name, filter),
            Address::Queue(queue) => route!("DELETE /v1/queues/{queue}/subscriptions/{filter}", queue, filter),
            Address::Topic(_) | Address::Broadcast => return None,
        },
        UpdateInboxRetry { client, settings } => {
            route!("PATCH /v1/clients/{name}/inbox/retry", client).exact_body(object(settings, retry_field))
        }
        NackInbox { client, registration, epoch, offset, nack } => {
            route!("POST /v1/clients/{name}/messages/{offset}/nack", client, offset.0)
                .query(json!({ "consumer": format!("{}:{}", registration.0, epoch.0) }))
                .body(nack_body(nack, is_terse))
                .retry(Retry::Idempotent)
        }
        SetRetention { topic, retention: None } => route!("DELETE /v1/topics/{topic}/retention", topic),
        SetRetention { topic, retention } => route!("PUT /v1/topics/{topic}/retention", topic).body(json!(retention)),
        MoveCursor { topic, name, to } => {
            route!("PUT /v1/topics/{topic}/cursors/{cursor}", topic, name).body(place(to, is_terse))
        }
        CommitCursor { cursor, up_to, close } => {
            route!("POST /v1/topics/{topic}/cursors/{cursor}/commit", cursor.topic, cursor.name)
                .body(json!({ "epoch": cursor.epoch, "up_to": up_to, "close": (*close || !is_terse).then_some(close) }))
        }
        DeleteCursor { topic, name } => route!("DELETE /v1/topics/{topic}/cursors/{cursor}", topic, name),
        CancelScheduled { to, id } => route!("DELETE /v1/delayed").query(destination(to)).query(json!({ "id": id })),
        UpdateQuotas(quotas) => route!("PATCH /v1/quotas").exact_body(object(quotas, cluster_field)),
        DeleteObjects { user, resource, key, .. } => super::usage::deletion(user, *resource, key.as_ref()),
        Access(change) => access_request(change, is_terse)?,
        Register { name, server } => {
            route!("POST /v1/clients").body(json!({ "name": name, "server": (!is_terse).then_some(server) }))
        }
        Deregister { name, registration } => {
            route!("DELETE /v1/clients/{name}", name).query(json!({ "registration": registration }))
        }
        SetInbox { client, settings } => route!("PUT /v1/clients/{name}/inbox/settings", client).body(json!(settings)),
        OpenProducer { name } => route!("POST /v1/producers").body(json!({ "client": name })),
        CloseProducer { producer } => route!("DELETE /v1/producers/{producer}", producer.0),
        EndSession { client } => route!("DELETE /v1/mqtt/sessions/{name}", client),
        DeleteLastValues { filter } => route!("DELETE /v1/mqtt/retained").query(json!({ "filter": filter })),
        CreateTopic { topic } => route!("POST /v1/topics").body(json!({ "name": topic })),
        DeleteTopic { topic } => route!("DELETE /v1/topics/{topic}", topic),
        Membership(MembershipChange::RemoveServer { server, force }) => removal(server, *force),
        Membership(MembershipChange::SetDrained { server, drained }) => drain(server, *drained),
        Resume => route!("POST /v1/resume"),
        Purge(Address::Broadcast)
        | Subscribe { .. }
        | AssignServer { .. }
        | ReadClock
        | TakeDigest
        | Membership(_)
        | Routing { .. }
        | Bridge { .. } => {
            return None;
        }
    })
}

fn removal(server: &str, force: bool) -> Request {
    route!("DELETE /v1/servers/{server}", server).query(json!({ "force": force }))
}

fn drain(server: &str, is_drained: bool) -> Request {
    match is_drained {
        true => route!("PUT /v1/servers/{server}/drain", server),
        false => route!("DELETE /v1/servers/{server}/drain", server),
    }
}

fn access_request(change: &AccessChange, is_terse: bool) -> Option<Request> {
    use AccessChange::*;
    Some(match change {
        CreateUser { user, roles } => route!("POST /v1/users").body(json!({ "name": user, "roles": roles })),
        UpdateUser { user, roles, disabled } => {
            let roles = match roles {
                None => None,
                Some(ListChange::Replace(roles)) => Some(roles),
                Some(ListChange::Add(_) | ListChange::Remove(_)) => return None,
            };
            route!("PATCH /v1/users/{user}", user).body(json!({ "roles": roles, "disabled": disabled }))
        }
        ImportUser { user, roles, hash } => {
            route!("POST /v1/users").body(json!({ "name": user, "roles": roles, "password_hash": hash }))
        }
        ImportPassword { user, hash } => {
            route!("PUT /v1/users/{user}/password-hash", user).body(json!({ "password_hash": hash }))
        }
        DeleteUser { user, also } => route!("DELETE /v1/users/{user}", user).query(json!({
            "objects": (also.objects || !is_terse).then_some(also.objects),
            "delayed_messages": (also.delayed_messages || !is_terse).then_some(also.delayed_messages),
        })),
        CreateRole { role, permissions } => {
            route!("POST /v1/roles").body(json!({ "name": role, "permissions": permissions }))
        }
        UpdateRole { role, permissions } => {
            let (request, permissions) = match permissions {
                ListChange::Replace(list) => (route!("PATCH /v1/roles/{role}", role), list),
                ListChange::Add(list) => (route!("POST /v1/roles/{role}/grant", role), list),
                ListChange::Remove(list) => (route!("POST /v1/roles/{role}/revoke", role), list),
            };
            request.body(json!({ "permissions": permissions }))
        }
        DeleteRole { role } => route!("DELETE /v1/roles/{role}", role),
        RevokeToken { token } => route!("DELETE /v1/tokens/{id}", token),
        CreateNamespace { namespace, quotas } => {
            route!("POST /v1/namespaces").body(json!({ "name": namespace, "quotas": object(quotas, namespace_field) }))
        }
        UpdateNamespace { namespace, quotas } => {
            route!("PATCH /v1/namespaces/{namespace}/quotas", namespace).exact_body(object(quotas, namespace_field))
        }
        DeleteNamespace { namespace, with_contents } => route!("DELETE /v1/namespaces/{namespace}", namespace)
            .query(json!({ "with_contents": (*with_contents || !is_terse).then_some(with_contents) })),
        SetTopicCrossing { namespace, enabled } => {
            route!("PATCH /v1/namespaces/{namespace}", namespace).body(json!({ "crosses_topics": enabled }))
        }
        // The route hands over all objects of a user, in several operations.
        HandOver { .. } => return None,
        SetPasswordHash { .. } | AddToken { .. } | InstallAdminToken { .. } => return None,
    })
}

pub(super) fn nack_body(nack: &Nack, is_terse: bool) -> Value {
    compact(match nack {
        Nack::Release => json!({ "action": "release" }),
        Nack::Postpone { delay_ms } => json!({ "action": "postpone", "delay_ms": delay_ms }),
        Nack::Retry { delay_ms, error } => {
            json!({ "action": (!is_terse).then_some("retry"), "delay_ms": delay_ms, "reason": error })
        }
        Nack::DeadLetter { reason } => json!({ "action": "dead_letter", "reason": reason }),
        Nack::RetryUpTo { max_attempts, delay_ms, error } => {
            json!({ "action": "retry", "max_attempts": max_attempts, "delay_ms": delay_ms, "reason": error })
        }
        Nack::Decline { build, reason } => {
            let build = BUILDS.into_iter().find(|name| Some(build_id(name)) == *build);
            json!({ "action": "decline", "build": build, "reason": reason })
        }
    })
}

pub(super) async fn operate(api: &Api, operation: &Operation) -> Outcome {
    use Operation::*;
    let mut request = request(operation, api.chance(0.5)).expect("the operation was restricted");
    if matches!(operation, RunSchedule { .. }) && api.chance(0.5) {
        request = request.header("Idempotency-Key", api.below(usize::MAX).to_string()).retry(Retry::Idempotent);
    }
    let success = match api.send(request).await {
        Err(Error::Problem(it)) if matches!(operation, RunSchedule { .. }) && it.outcome() == "rejected" => {
            let rejection = it.rejection(None)?.outcome();
            return Err(Failure::Rejected(Known::partly(json!({ "NotSent": rejection.pattern()["Rejected"] }))));
        }
        // In both cases the operation was applied, and the read after it failed.
        Err(Error::Problem(it)) if it.outcome() == "unknown" && it.status() < 500 => return Ok(Reply::Done),
        Err(error) if matches!(operation, Unsubscribe { .. }) && error.code() == "no_such_topic" => {
            return Ok(Reply::Done);
        }
        // The routes for one job explain why it was skipped.
        Err(error)
            if matches!(operation, ChangeJobs(_))
                && ["job_skipped", "wrong_job_state", "no_such_job"].contains(&error.code()) =>
        {
            return Ok(Reply::Operated(Known::partly(json!({ "Changed": { "changed": 0, "skipped": 1 } }))));
        }
        result => result?,
    };
    let json = &success.json;
    let is_created = success.response.status == 201;
    let rejected = |code| Err(Failure::Rejected(Known::partly(code)));
    require(json.get("created").is_none_or(|it| *it == is_created), "`created` agrees with the status", json)?;
    Ok(Reply::Operated(Known::partly(match operation {
        RunNow { .. } => json!({ "Readied": pick(json, "jobs=readied") }),
        ChangeJobs(_) if json.is_object() => json!({ "Changed": pick(json, "changed skipped") }),
        // A requeue also succeeds if the job was stopping already.
        ChangeJobs(change) if change.action == JobAction::Retry => json!({ "Changed": { "changed": 1 } }),
        DisconnectConsumer { .. } => json!({ "Changed": pick(json, "changed=requeued") }),
        AnnounceRelease(_) => json!({ "Announced": json }),
        ChangeRelease { .. } if json["superseded"] == true => json!("Superseded"),
        ChangeRelease { .. } => json!({ "$any": ["Done", "Created", { "Removed": { "messages": json["paused"] } }] }),
        RunSchedule { .. } => json!({ "Sent": json["message_id"] }),
        CreateQueue { .. } | PutSchedule { .. } => json!(if is_created { "Created" } else { "Done" }),
        CreateTopic { .. } if !is_created => return rejected(json!("TopicExists")),
        Register { .. } if !is_created => return rejected(json!("AlreadyRegistered")),
        Register { .. } => json!("Registered"),
        DeleteQueue { .. } | Purge(_) | CancelScheduled { .. } | DeleteObjects { .. } | DeleteLastValues { .. } => {
            json!({ "Removed": pick(json, "messages=removed") })
        }
        Redrive { .. } => json!({ "Redriven": merge(pick(json, "moved skipped"), json!({ "next": null })) }),
        NackInbox { .. } => json!({ "Nacked": json["status"] }),
        OpenProducer { .. } => json!({ "ProducerOpened": pick(json, "producer registration") }),
        _ => return Ok(Reply::Done),
    })))
}

pub(super) async fn set_password(api: &Api, user: &Name, password: Option<Secret>) -> Outcome {
    let request = match password {
        Some(password) => route!("PUT /v1/users/{user}/password", user).body(json!({ "password": password.expose() })),
        None => route!("DELETE /v1/users/{user}/password", user),
    };
    api.send(request).await?;
    Ok(Reply::Done)
}

pub(super) async fn create_token(api: &Api, user: &Name, description: &str, expires_at: Option<Timestamp>) -> Outcome {
    let caller = match &api.credentials {
        Some(Credentials::Password { user, .. }) => restante_proto::security::auth::split_login_name(user).1,
        _ => "",
    };
    let named = api.unless(caller, user.as_str());
    let expires_at = json!(expires_at.map(|at| at.to_string()));
    let body = json!({ "user": named, "description": api.unless("", description), "expires_at": expires_at });
    let json = api.send(route!("POST /v1/tokens").body(body)).await?.json;
    require(json["user"] == user.as_str() && json["expires_at"] == expires_at, "a token is as requested", &json)?;
    Ok(Reply::Token(Secret::new(text(&json["token"]))))
}

/// Performs a task of the operator. `force` skips the check that a quorum remains after a removal.
pub(crate) async fn administer(
    ctx: ClientContext,
    credentials: Option<Credentials>,
    action: &AdminAction,
    force: bool,
) -> Result<(), Failure> {
    let mut request = match action {
        AdminAction::Add(name) => {
            route!("POST /v1/servers").body(json!({ "name": name, "address": scenario::address(name) }))
        }
        AdminAction::Remove(name) => removal(name, force),
        AdminAction::Transfer(name) => route!("PUT /v1/leader").body(json!({ "server": name })),
        AdminAction::Drain(name) => drain(name, true),
        AdminAction::Undrain(name) => drain(name, false),
        AdminAction::SetVoters(count) => route!("PUT /v1/voters").body(json!({ "max_voters": count.get() })),
    };
    request.wait = ctx.plan.liveness_bound();
    Api::new(ctx, None, credentials, None).send(request).await?;
    Ok(())
}
