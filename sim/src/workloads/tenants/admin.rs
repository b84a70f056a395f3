//! The administrator of the tenants. It keeps its state in the journal, so that the next process of its client can
//! finish a change whose outcome is unknown.

use std::time::Duration;

use bytes::BytesMut;
use rand::RngExt;
use restante_broker::hash_token;
use restante_proto::access::{
    ADMIN, AccessAnswer, AccessChange, AccessQuery, ListChange, NamespaceQuota, NamespaceQuotas,
};
use restante_proto::auth::DEFAULT_NAMESPACE;
use restante_proto::client::{Reply, Request};
use restante_proto::limits::DESTINATION_COST_BYTES;
use restante_proto::operation::Operation;
use restante_proto::permission::{Kind, Permission};
use restante_proto::query::{Answer, Query};
use restante_proto::quota::ClusterQuota;
use restante_proto::{Name, RequestId, Timestamp};
use restante_runtime as runtime;

use super::native::{attempt_frame, listed_names};
use super::{
    BOSS, CLIENTS, NAMESPACES, POLL_INTERVAL, QUEUES, TOPICS, USERS, VICTIM_QUEUE, VICTIM_TOPIC, applied_by, changes,
    elapsed, pick, secret, write,
};
use crate::history::{AccessEvent, Attempt, Change, Observation, Resource, VICTIM};
use crate::plan::{EPOCH_MS, Plan};
use crate::rng::{SeededRng, seeded_rng};
use crate::scenario::{ClientContext, Stage};
use crate::workloads::client::fork;
use crate::workloads::login::{Administrator, name, operation_frame, request_frame};

/// The roles whose permissions change.
const ROLES: [&str; 2] = ["first", "second"];
/// What those roles may be granted. None of it manages what the victim uses, or reads its inboxes.
const PERMISSIONS: [&str; 26] = [
    "send client:*",
    "send client:${user}",
    "send client:desk",
    "consume client:${user}",
    "consume client:desk",
    "manage client:${user}",
    "manage client:desk",
    "monitor client:*",
    "send queue:*",
    "send queue:jobs",
    "send queue:jobs.${user}",
    "consume queue:jobs",
    "consume queue:jobs.*",
    "consume queue:jobs.${user}",
    "consume queue:work",
    "manage queue:jobs*",
    "manage queue:jobs.${user}",
    "monitor queue:*",
    "publish topic:news.>",
    "publish topic:news.${user}",
    "subscribe topic:news.${user}",
    "subscribe topic:news.*",
    "subscribe topic:news.>",
    "subscribe topic:log",
    "manage topic:news.*",
    "monitor cluster",
];
const VICTIM_PERMISSIONS: [&str; 6] = [
    "manage client:${user}/*",
    "send client:${user}/*",
    "consume client:${user}/*",
    "send queue:work",
    "consume queue:work",
    "subscribe topic:log",
];
/// How often the cleanup waits for a namespace's usage to fall.
const CLEANUP_ROUNDS: u32 = 30;

/// The changes with which every run starts.
fn initial_changes(plan: &Plan) -> Vec<(&'static str, Change)> {
    let (mut rng, mut all) = (seeded_rng(plan.seed, "roles of the tenants"), Vec::new());
    for namespace in NAMESPACES {
        let mut users = vec![(VICTIM, vec![VICTIM])];
        users.extend(USERS.into_iter().zip([ROLES.to_vec(), ROLES[1..].to_vec()]));
        let mut add = |change| all.push((namespace, change));
        if namespace != DEFAULT_NAMESPACE {
            add(Change::CreateNamespace);
            users.push((BOSS, vec![ADMIN]));
        }
        add(Change::CreateRole(VICTIM, VICTIM_PERMISSIONS.to_vec()));
        for role in ROLES {
            add(Change::CreateRole(role, PERMISSIONS.into_iter().filter(|_| rng.random_bool(0.45)).collect()));
        }
        for (user, roles) in users {
            add(Change::CreateUser(user, roles));
            add(Change::CreateToken(user, None));
        }
        let own = format!("only.{namespace}");
        for (kind, names) in [
            (Kind::Client, [&CLIENTS[..], &[own.as_str()]].concat()),
            (Kind::Queue, [&QUEUES[..], &[VICTIM_QUEUE, own.as_str()]].concat()),
            (Kind::Topic, [&TOPICS[..], &[VICTIM_TOPIC]].concat()),
        ] {
            names.into_iter().for_each(|name| add(Change::Create(Resource(kind, name.to_owned()))));
        }
    }
    if rng.random() {
        // A few messages more than the resources above take.
        let quotas = NamespaceQuotas { storage_bytes: Some(15_000), ..NamespaceQuotas::default() };
        all.push((NAMESPACES[2], Change::SetQuotas(quotas)));
    }
    all
}

/// Number of changes that have a result.
fn finished(ctx: &ClientContext) -> usize {
    let is_result = |observation: &Observation| matches!(observation, Observation::Access(AccessEvent::Changed { .. }));
    ctx.journal.read_from(0, |entries| entries.iter().filter(|entry| is_result(&entry.observation)).count())
}

/// Whether every user exists and has a credential.
pub(super) fn is_set_up(ctx: &ClientContext) -> bool {
    finished(ctx) >= initial_changes(&ctx.plan).len()
}

/// Makes the initial changes that are missing, and then random ones until it is cancelled.
pub(super) async fn change_forever(ctx: &mut ClientContext) {
    let mut rng = fork(&mut ctx.rng);
    let mut admin = resume(ctx).await;
    for (namespace, change) in initial_changes(&ctx.plan).into_iter().skip(finished(ctx)) {
        make(ctx, &mut admin, namespace, change).await;
    }
    loop {
        let namespace = pick(&mut rng, &NAMESPACES);
        for change in draw_changes(ctx, &mut rng, namespace) {
            runtime::sleep(Duration::from_millis(rng.random_range(0..300))).await;
            make(ctx, &mut admin, namespace, change).await;
        }
    }
}

/// Draws changes that leave every user with a way to log in.
fn draw_changes(ctx: &ClientContext, rng: &mut SeededRng, namespace: &str) -> Vec<Change> {
    let (user, role, permission) = (pick(rng, &USERS), pick(rng, &ROLES), pick(rng, &PERMISSIONS));
    let roles = pick(rng, &[&ROLES[..], &ROLES[..], &ROLES[..1], &ROLES[1..]]).to_vec();
    let token = Change::CreateToken(user, None);
    match rng.random_range(0..20) {
        0..4 => vec![Change::Grant(role, permission)],
        4..8 => vec![Change::Revoke(role, permission)],
        8 | 9 => vec![Change::SetRoles(user, roles)],
        10 => vec![Change::SetDisabled(user, true), Change::SetDisabled(user, false)],
        11 => vec![Change::DeleteUser(user), Change::CreateUser(user, roles), token],
        12 | 13 => vec![Change::SetPassword(user)],
        14 => vec![Change::CreateToken(user, Some(elapsed().as_millis() as u64 + rng.random_range(500..3000)))],
        15 | 16 if namespace != DEFAULT_NAMESPACE => {
            let mut limit = |range| rng.random_bool(0.3).then(|| rng.random_range(range));
            let (storage_bytes, connections) = (limit(14_000..20_000), limit(2..6));
            vec![Change::SetQuotas(NamespaceQuotas { storage_bytes, connections, messages_per_second: limit(1..10) })]
        }
        _ => {
            let is_token = |(of, change): &(&str, Change)| *of == namespace && *change == token;
            let newest = changes(ctx).iter().rposition(is_token).unwrap_or_default();
            vec![Change::RevokeToken(newest as u64 + 1), token]
        }
    }
}

/// Finishes the change that was cancelled, or that an earlier process has left.
async fn resume(ctx: &ClientContext) -> Administrator<'_> {
    let mut admin = Administrator::new(&ctx.host, &ctx.plan, &ctx.journal.next_request().to_string());
    if let Some((namespace, change)) = changes(ctx).get(finished(ctx)) {
        finish(ctx, &mut admin, namespace, change).await;
    }
    admin
}

async fn make(ctx: &ClientContext, admin: &mut Administrator<'_>, namespace: &'static str, change: Change) {
    write(ctx, AccessEvent::Changing { namespace, change: change.clone() });
    finish(ctx, admin, namespace, &change).await;
}

async fn finish(ctx: &ClientContext, admin: &mut Administrator<'_>, namespace: &str, change: &Change) {
    let is_outside = matches!(change, Change::CreateNamespace | Change::DeleteNamespace | Change::SetQuotas(_));
    let frame = change_frame(finished(ctx) as u64 + 1, name(namespace), change, &ctx.plan.servers[0]);
    let reply = admin.request((!is_outside).then(|| name(namespace)), &frame).await;
    let is_applied = !matches!(reply, Reply::Rejected { .. });
    write(ctx, AccessEvent::Changed { is_applied, index: applied_by(&ctx.plan.server_hosts()) });
}

/// The request for the change with this number, which is also its request id.
fn change_frame(number: u64, namespace: Name, change: &Change, server: &str) -> BytesMut {
    let request_id = RequestId::from(number);
    let names = |all: &[&str]| all.iter().map(|one| name(one)).collect();
    let parsed = |all: &[&str]| -> Vec<Permission> {
        all.iter().map(|one| one.parse().expect("the workload's permissions are valid")).collect()
    };
    let change = match *change {
        Change::Create(ref resource) => return attempt_frame(request_id, &Attempt::Create(resource.clone()), server),
        Change::SetPassword(user) => {
            return request_frame(&Request::SetPassword {
                request_id,
                user: name(user),
                password: Some(secret(number)),
            });
        }
        Change::CreateToken(user, expiry) => {
            let (user, token, expires_at) = (name(user), secret(number), expiry.map(|at| Timestamp(EPOCH_MS + at)));
            let description = "for a tenant".to_owned();
            return request_frame(&Request::CreateToken { request_id, user, token, description, expires_at });
        }
        Change::CreateNamespace => AccessChange::CreateNamespace { namespace, quotas: Vec::new() },
        Change::DeleteNamespace => AccessChange::DeleteNamespace { namespace },
        Change::SetQuotas(quotas) => {
            let quotas = vec![
                NamespaceQuota::StorageBytes(quotas.storage_bytes),
                NamespaceQuota::Connections(quotas.connections),
                NamespaceQuota::MessagesPerSecond(quotas.messages_per_second),
            ];
            AccessChange::UpdateNamespace { namespace, quotas }
        }
        Change::CreateRole(role, ref all) => AccessChange::CreateRole { role: name(role), permissions: parsed(all) },
        Change::Grant(role, one) => {
            AccessChange::UpdateRole { role: name(role), permissions: ListChange::Add(parsed(&[one])) }
        }
        Change::Revoke(role, one) => {
            AccessChange::UpdateRole { role: name(role), permissions: ListChange::Remove(parsed(&[one])) }
        }
        Change::CreateUser(user, ref roles) => AccessChange::CreateUser { user: name(user), roles: names(roles) },
        Change::SetRoles(user, ref roles) => AccessChange::UpdateUser {
            user: name(user),
            roles: Some(ListChange::Replace(names(roles))),
            disabled: None,
        },
        Change::SetDisabled(user, disabled) => {
            AccessChange::UpdateUser { user: name(user), roles: None, disabled: Some(disabled) }
        }
        Change::DeleteUser(user) => AccessChange::DeleteUser { user: name(user) },
        Change::RevokeToken(token) => AccessChange::RevokeToken { token: hash_token(&secret(token)).id() },
    };
    operation_frame(request_id, Operation::Access(change))
}

/// Waits for the other clients, then empties every namespace and deletes those that it has created.
///
/// # Errors
/// Describes an unexpected reply.
pub(super) async fn clean_up(ctx: &ClientContext) -> Result<(), String> {
    let is_done = |observation: &Observation| *observation == Observation::DoneSending { stage: Stage::Service };
    let done = || ctx.journal.read_from(0, |all| all.iter().filter(|entry| is_done(&entry.observation)).count());
    while done() + 1 < ctx.plan.clients as usize {
        runtime::sleep(POLL_INTERVAL).await;
    }
    let mut admin = resume(ctx).await;
    let forget_keys =
        operation_frame(admin.request_id(), Operation::UpdateQuotas(vec![ClusterQuota::IdempotencyWindowMs(1)]));
    admin.request(None, &forget_keys).await;
    for namespace in NAMESPACES {
        make(ctx, &mut admin, namespace, Change::SetQuotas(NamespaceQuotas::default())).await;
        let stored_bytes = empty(&mut admin, name(namespace)).await?;
        write(ctx, AccessEvent::Emptied { namespace, stored_bytes });
        make(ctx, &mut admin, namespace, Change::DeleteNamespace).await;
    }
    Ok(())
}

/// Deletes all resources of a namespace, and returns its remaining usage in bytes.
async fn empty(admin: &mut Administrator<'_>, namespace: Name) -> Result<u64, String> {
    let mut stored_bytes = 0;
    for _ in 0..CLEANUP_ROUNDS {
        for kind in [Kind::Client, Kind::Queue, Kind::Topic] {
            let list = attempt_frame(admin.request_id(), &Attempt::List(kind), "");
            for found in listed_names(&admin.request(Some(namespace.clone()), &list).await) {
                let delete = attempt_frame(admin.request_id(), &Attempt::Delete(Resource(kind, found.to_string())), "");
                admin.request(Some(namespace.clone()), &delete).await;
            }
        }
        let (request_id, query) = (admin.request_id(), Query::Access(AccessQuery::Namespace(namespace.clone())));
        let describe = request_frame(&Request::Query { request_id, query, wait_ms: 0 });
        let reply = admin.request(Some(namespace.clone()), &describe).await;
        let Reply::Answer { answer, .. } = &reply else { return Err(format!("describing {namespace}: {reply:?}")) };
        if let Answer::Access(AccessAnswer::Namespace(info)) = &**answer {
            stored_bytes = info.stored_bytes;
            if info.clients + info.queues + info.topics == 0 && stored_bytes <= DESTINATION_COST_BYTES {
                break;
            }
        }
        runtime::sleep(POLL_INTERVAL).await;
    }
    Ok(stored_bytes)
}
