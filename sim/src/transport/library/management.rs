//! Operations and queries through the library's handles and builders, wherever those can express them.

use std::time::Duration;

use futures::TryStreamExt as _;
use restante_client::{Client, Delivery, Error, QueueOptions, RetentionOptions, RetryOptions};
use restante_proto::job::search::JobAction;
use restante_proto::limits::usage::{UsageAnswer, UsageQuery};
use restante_proto::messaging::retention::{Bookmark, Retention};
use restante_proto::messaging::sharing::Address;
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::queue::{QueueSetting, RetrySetting};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Page, Query, Scheduled};
use restante_proto::security::access::{AccessAnswer, AccessChange, AccessQuery, AlsoDeleted, ListChange};
use restante_proto::security::permission::Permission;
use restante_proto::{ErrorCode, Name, Offset, limits};
use serde_json::json;

use crate::history::Known;

/// The limit with which the library fetches a listing. No run has more than one such page.
const ALL: u32 = limits::QUERY_RESULTS_MAX as u32;

pub(super) async fn operate(client: &Client, operation: Operation) -> Result<Known<Outcome>, Error> {
    use Operation::*;

    let removed = |messages| Outcome::Removed { messages, more: false, as_of: None };
    Ok(Known::exactly(&match operation {
        CreateQueue { queue, settings } => match client.queue(&queue).create(queue_options(settings)).await? {
            true => Outcome::Created,
            false => Outcome::Done,
        },
        DeleteQueue { queue } => removed(client.queue(&queue).delete().await?),
        Purge(Address::Inbox(name)) => removed(client.purge_inbox(&name).await?),
        Purge(Address::Queue(name)) => removed(client.queue(&name).purge().await?),
        Purge(Address::Topic(name)) => removed(client.topic(&name).purge().await?),
        CancelScheduled { to, id } => removed(client.cancel_scheduled(to, id).await?),
        DeleteLastValues { filter } => removed(client.delete_last_values(&filter).await?),
        DeleteObjects { user, resource, key, .. } => {
            removed(client.delete_objects(user.as_ref(), resource, key).await?)
        }
        Redrive { queue, to, from: Offset(0), up_to: None } => {
            let total = client.queue(&queue).redrive(to.as_deref()).await?;
            Outcome::Redriven { moved: total.moved, skipped: total.skipped, next: None }
        }
        MoveCursor { topic, name, to } => {
            let bookmark = client.topic(&topic).move_cursor(&name, to).await?;
            return Ok(Known::partly(json!({ "Cursor": { "bookmark": bookmark } })));
        }
        Register { name, .. } => Outcome::Registered { registration: client.register(&name).await?.id },
        RunNow { queue, job: None } => Outcome::Readied { jobs: client.queue(&queue).run_retries_now().await? },
        RunNow { queue, job: Some(id) } => {
            Outcome::Readied { jobs: client.queue(&queue).job(id).run_now().await?.into() }
        }
        ChangeJobs(change) if change.states.is_empty() && change.as_of.is_none() => {
            let queue = client.queue(&change.queue);
            if let (JobAction::Requeue, [id]) = (change.action, &change.jobs[..]) {
                let is_changed = queue.job(*id).requeue().await?;
                Outcome::Changed { changed: is_changed.into(), skipped: (!is_changed).into() }
            } else {
                let total = queue.change_jobs(change.action, &change.jobs).await?;
                Outcome::Changed { changed: total.changed as u32, skipped: total.skipped as u32 }
            }
        }
        DisconnectConsumer { queue, consumer } => {
            let changed = client.queue(&queue).disconnect(consumer).await?;
            return Ok(Known::partly(json!({ "Changed": { "changed": changed } })));
        }
        PutSchedule { name, schedule } => match client.schedule(&name).put(*schedule).await? {
            true => Outcome::Created,
            false => Outcome::Done,
        },
        RunSchedule { name } => Outcome::Sent(client.schedule(&name).run_now().await?),
        AnnounceRelease(announcement) => Outcome::Announced(client.announce_release(*announcement).await?),
        operation @ (TakeDigest | Routing { .. }) => client.operate(operation).await?,
        Resume => client.admin().resume().await.map(|()| Outcome::Done)?,
        ReadClock => Outcome::Clock(client.elapsed_time().await?),
        DeleteMessage { queue, id: Some(log), offset } => {
            client.queue(&queue).delete_message(Bookmark { log, after: offset }).await?;
            return Ok(Known::partly(json!({ "$any": ["Done", "Removed"] })));
        }
        other => change(client, other).await?,
    }))
}

/// The operations whose methods return nothing, and those that have no method.
async fn change(client: &Client, operation: Operation) -> Result<Outcome, Error> {
    use Address::{Inbox, Queue};
    use Operation::*;

    match operation {
        UpdateQueue { queue, settings } => match settings[..] {
            [QueueSetting::Paused(true)] => client.queue(&queue).pause().await,
            [QueueSetting::Paused(false)] => client.queue(&queue).resume().await,
            _ => client.queue(&queue).update(queue_options(settings)).await,
        },
        SetSubscription { subscriber: Inbox(name), filter, when_full: None } => client.subscribe(&name, &filter).await,
        SetSubscription { subscriber: Inbox(name), filter, when_full: Some(when_full) } => {
            client.subscribe_with(&name, &filter, when_full).await
        }
        SetSubscription { subscriber: Queue(name), filter, when_full } => {
            client.queue(&name).subscribe(&filter, when_full).await
        }
        Unsubscribe { subscriber: Inbox(name), filter } => client.unsubscribe(&name, &filter).await,
        Unsubscribe { subscriber: Queue(name), filter } => client.queue(&name).unsubscribe(&filter).await,
        UpdateInboxRetry { client: name, settings } => client.set_inbox_retry(&name, retry_options(settings)).await,
        SetRetention { topic, retention: Some(limits) } => client.topic(&topic).retain(retention_options(limits)).await,
        SetRetention { topic, retention: None } => client.topic(&topic).stop_retaining().await,
        DeleteCursor { topic, name } => client.topic(&topic).delete_cursor(&name).await,
        CancelJob { queue, job } => client.queue(&queue).job(job).cancel().await,
        PauseQueue { queue, duration_ms } => client.queue(&queue).pause_for(Duration::from_millis(duration_ms)).await,
        PauseJobs { queue, target, paused: true } => client.queue(&queue).pause_jobs(target).await,
        PauseJobs { queue, target, paused: false } => client.queue(&queue).resume_jobs(target).await,
        MuteProblem { queue, problem, muted: true, duration_ms } => {
            client.queue(&queue).mute(problem, duration_ms.map(Duration::from_millis)).await
        }
        MuteProblem { queue, problem, muted: false, duration_ms: None } => client.queue(&queue).unmute(problem).await,
        PauseSchedule { name, paused: true } => client.schedule(&name).pause().await,
        PauseSchedule { name, paused: false } => client.schedule(&name).resume().await,
        DeleteSchedule { name } => client.schedule(&name).delete().await,
        UpdateQuotas(changes) => client.admin().update_quotas(&changes).await,
        Access(change) => change_access(client, change).await,
        Deregister { name, registration: None } => client.deregister(&name).await,
        Deregister { name, registration: Some(id) } => {
            client.deregister_exactly(&restante_client::Registration { server: name.clone(), name, id }).await
        }
        SetInbox { client: name, settings } => client.set_inbox(&name, settings).await,
        CreateTopic { topic } => client.topic(&topic).create().await,
        DeleteTopic { topic } => client.topic(&topic).delete().await,
        EndSession { client: name } => client.end_mqtt_session(&name).await,
        other => return client.operate(other).await,
    }
    .map(|()| Outcome::Done)
}

fn strs<T: std::ops::Deref<Target = str>>(items: &[T]) -> Vec<&str> {
    items.iter().map(|item| &**item).collect()
}

async fn change_access(client: &Client, change: AccessChange) -> Result<(), Error> {
    use AccessChange::*;

    let access = client.access();
    let texts = |list: Vec<Permission>| Vec::from_iter(list.iter().map(Permission::to_string));
    match change {
        CreateUser { user, roles } => access.create_user(&user, &strs(&roles)).await,
        UpdateUser { user, roles: Some(change), disabled: None } => match change {
            ListChange::Replace(roles) => access.set_roles(&user, &strs(&roles)).await,
            ListChange::Add(roles) => access.add_roles(&user, &strs(&roles)).await,
            ListChange::Remove(roles) => access.remove_roles(&user, &strs(&roles)).await,
        },
        UpdateUser { user, roles: None, disabled: Some(disabled) } => access.set_disabled(&user, disabled).await,
        DeleteUser { user, also } if also == AlsoDeleted::default() => access.delete_user(&user).await,
        DeleteUser { user, also } => access.delete_user_with(&user, also).await,
        CreateRole { role, permissions } => access.create_role(&role, &strs(&texts(permissions))).await,
        UpdateRole { role, permissions } => match permissions {
            ListChange::Replace(list) => access.set_permissions(&role, &strs(&texts(list))).await,
            ListChange::Add(list) => access.grant(&role, &strs(&texts(list))).await,
            ListChange::Remove(list) => access.revoke(&role, &strs(&texts(list))).await,
        },
        ImportUser { user, roles, hash } => access.import_user(&user, &strs(&roles), &hash).await,
        ImportPassword { user, hash } => access.import_password(&user, &hash).await,
        DeleteRole { role } => access.delete_role(&role).await,
        RevokeToken { token } => access.revoke_token(token).await,
        CreateNamespace { namespace, quotas } => access.create_namespace(&namespace, &quotas).await,
        UpdateNamespace { namespace, quotas } => access.set_quotas(&namespace, &quotas).await,
        SetTopicCrossing { namespace, enabled } => access.set_topic_crossing(&namespace, enabled).await,
        DeleteNamespace { namespace, with_contents: false } => access.delete_namespace(&namespace).await,
        DeleteNamespace { namespace, with_contents: true } => access.delete_namespace_with_contents(&namespace).await,
        other => client.operate(Operation::Access(other)).await.map(drop),
    }
}

/// The argument of a setting's method in [`QueueOptions`], by its kind.
macro_rules! argument {
    (Lease, $value:expr) => {
        Duration::from_millis($value)
    };
    (Delay, $value:expr) => {
        Duration::from_millis($value)
    };
    (Duration, $value:expr) => {
        $value.map(Duration::from_millis)
    };
    ($other:ident, $value:expr) => {
        $value
    };
}

macro_rules! queue_options {
    ($($doc:tt $variant:ident $field:ident $kind:ident $option:ident;)*) => {
        fn queue_options(settings: Vec<QueueSetting>) -> QueueOptions {
            settings.into_iter().fold(QueueOptions::new(), |options, setting| match setting {
                $(QueueSetting::$variant(value) => options.$option(argument!($kind, value)),)*
                QueueSetting::Retry(setting) => match setting {
                    RetrySetting::MaxAttempts(attempts) => options.max_attempts(attempts),
                    RetrySetting::BackoffMs(ms) => options.backoff(Duration::from_millis(ms)),
                    RetrySetting::MaxBackoffMs(ms) => options.max_backoff(Duration::from_millis(ms)),
                    RetrySetting::JitterPercent(percent) => options.jitter_percent(percent),
                    RetrySetting::DeadLetterQueue(queue) => options.dead_letter_queue(queue.as_deref()),
                },
            })
        }
    };
}

restante_proto::with_queue_setting_names!(queue_options);

fn retry_options(settings: Vec<RetrySetting>) -> RetryOptions {
    settings.into_iter().fold(RetryOptions::new(), |options, setting| match setting {
        RetrySetting::JitterPercent(percent) => options.jitter_percent(percent),
        RetrySetting::MaxAttempts(attempts) => options.max_attempts(attempts),
        RetrySetting::BackoffMs(ms) => options.backoff(Duration::from_millis(ms)),
        RetrySetting::MaxBackoffMs(ms) => options.max_backoff(Duration::from_millis(ms)),
        RetrySetting::DeadLetterQueue(queue) => options.dead_letter_queue(queue.as_deref()),
    })
}

fn retention_options(Retention { max_age_ms, max_messages, max_bytes, last_per_key }: Retention) -> RetentionOptions {
    let options = RetentionOptions::new();
    let options = max_age_ms.map(Duration::from_millis).into_iter().fold(options, RetentionOptions::max_age);
    let options = max_messages.into_iter().fold(options, RetentionOptions::max_messages);
    let options = max_bytes.into_iter().fold(options, RetentionOptions::max_bytes);
    if last_per_key { options.last_per_key() } else { options }
}

fn page<T>(items: Vec<T>) -> Page<T> {
    Page { items, more: false }
}

pub(super) async fn query(client: &Client, query: Query, wait: Duration) -> Result<(Answer, Vec<Delivery>), Error> {
    use Query::*;

    let answer = match query {
        Queues { after: None, limit: ALL } => Answer::Queues(page(client.queues().await?)),
        Queue(name) => Answer::Queue(client.queue(&name).info().await?.into()),
        Consumers { queue, after: None, limit: ALL } => {
            Answer::Consumers(page(client.queue(&queue).consumers().await?))
        }
        Job { queue, id } if wait.is_zero() => Answer::Job(client.queue(&queue).job(id).info().await?.into()),
        Job { queue, id } => Answer::Job(client.queue(&queue).job(id).wait_for(wait).await?.into()),
        JobDetails(job) => Answer::JobDetails(client.queue(&job.queue).job(job.id).details().await?.into()),
        Dependencies { job, from, limit, with_results } => {
            Answer::Dependencies(client.queue(&job.queue).job(job.id).dependencies(from, limit, with_results).await?)
        }
        Tasks(queue) => Answer::Tasks(client.queue(&queue).tasks().await?),
        Why(WhySubject::Queue(queue)) => Answer::Why(client.queue(&queue).why().await?),
        Why(WhySubject::Job(job)) => Answer::Why(client.queue(&job.queue).job(job.id).why().await?),
        Why(WhySubject::Inbox(name)) => Answer::Why(client.why_inbox(&name).await?),
        Why(WhySubject::Bridge(name)) => Answer::Why(client.bridge(&name).why().await?),
        Bridge(name) => Answer::Bridge(client.bridge(&name).info().await?.into()),
        Bridges { after: None, limit: ALL } => Answer::Bridges(page(client.bridges().await?)),
        Remotes => Answer::Remotes(client.remotes().await?),
        Workers { after: None, limit: ALL } => {
            let all = client.workers().await?;
            Answer::Workers { consumers: page(all.consumers), pollers: all.pollers }
        }
        Schedules { after: None, limit: ALL } => Answer::Schedules(page(client.schedules().await?)),
        Releases { after: None, limit: ALL } => Answer::Releases(page(client.releases().await?)),
        Schedule(name) => Answer::Schedule(client.schedule(&name).info().await?.into()),
        LastWithKey { topic, key } => {
            let last = client.topic(&topic).last_with_key(&key).await?.ok_or(Error::Rejected(ErrorCode::NoSuchKey))?;
            return Ok((Answer::LastWithKey, vec![last]));
        }
        Inbox(name) => Answer::Inbox(client.inbox_info(&name).await?.into()),
        Topic(name) => Answer::Topic(client.topic(&name).info().await?.into()),
        Subscriptions { ref of, after: None, limit: ALL } => Answer::Subscriptions(page(match of {
            Address::Inbox(name) => client.subscriptions(name).await?,
            Address::Queue(name) => client.queue(name).subscriptions().await?,
            Address::Topic(name) => client.topic(name).subscriptions().await?,
            Address::Broadcast => return client.query_messages(query, wait).await,
        })),
        Cursors { topic, after: None, limit: ALL } => Answer::Cursors(page(client.topic(&topic).cursors().await?)),
        Cursor { topic, name } => Answer::Cursor(client.topic(&topic).cursor_info(&name).await?),
        Access(query) => query_access(client, query).await?,
        Overview(query) => Answer::Overview(client.overview(query).await?),
        History { subject, points } => Answer::History(client.history(subject, points).await?),
        Quotas => Answer::Quotas(client.admin().quotas().await?),
        Usage(UsageQuery::Namespace) => Answer::Usage(UsageAnswer::Namespace(client.usage().await?)),
        Usage(UsageQuery::Accounts { after: None, limit: ALL }) => {
            Answer::Usage(UsageAnswer::Accounts(page(client.accounts().await?)))
        }
        Usage(UsageQuery::Objects { user, resource, after: None, limit: ALL }) => {
            Answer::Usage(UsageAnswer::Objects(page(client.objects(user.as_ref(), resource).await?)))
        }
        Sessions { after: None, limit: ALL } => Answer::Sessions(page(client.mqtt_sessions().await?)),
        LastValues { branch, recursive, after: None, limit: ALL } => {
            Answer::LastValues(page(client.last_values(&branch, recursive).await?))
        }
        LastValue(topic) => return Ok((Answer::LastValue, vec![client.last_value(&topic).await?])),
        NamespaceStatus => Answer::NamespaceStatus(client.namespace_status().await?),
        Clients { after: None, limit: ALL } => Answer::Clients(page(client.clients().await?)),
        Topics { after: None, limit: ALL } => Answer::Topics(page(client.topics().await?)),
        other => return query_messages(client, other, wait).await,
    };
    Ok((answer, Vec::new()))
}

async fn query_messages(client: &Client, query: Query, wait: Duration) -> Result<(Answer, Vec<Delivery>), Error> {
    match query.clone() {
        Query::Backlog { client: name, after: Offset(0), limit } => {
            let page = client.peek(&name, None, limit).await?;
            Ok((
                Answer::Backlog { registration: page.registration, remaining: page.remaining.unwrap_or(0) },
                page.messages,
            ))
        }
        Query::Retained { client: name, after: Offset(0), limit } => {
            let page = client.retained(&name, None, limit).await?;
            Ok((Answer::Retained { registration: page.registration, more: page.next.is_some() }, page.messages))
        }
        Query::Peek { queue, after: Offset(0), limit } => {
            let page = client.queue(&queue).peek(None, limit).await?;
            // An empty page does not show the queue's id.
            let Some(id) = page.messages.first().map(|it| it.bookmark.log) else {
                return client.query_messages(query, wait).await;
            };
            let (items, messages) = page.messages.into_iter().map(|it| (it.state, it.message)).unzip();
            Ok((Answer::Peek { id, states: Page { items, more: page.next.is_some() } }, messages))
        }
        Query::Scheduled { to, after: None, limit: ALL } => {
            let all =
                client.scheduled(to).map_ok(|it| (Scheduled { id: it.id, to: it.to, due: it.due.into() }, it.message));
            all.try_collect().await.map(|(items, messages)| (Answer::Scheduled { items, next: None }, messages))
        }
        _ => client.query_messages(query, wait).await,
    }
}

async fn query_access(client: &Client, query: AccessQuery) -> Result<Answer, Error> {
    use AccessQuery::*;

    let access = client.access();
    Ok(Answer::Access(match query {
        Users { after: None, limit: ALL } => AccessAnswer::Users(page(access.users().await?)),
        User(name) => AccessAnswer::User(access.user(&name).await?),
        Roles { after: None, limit: ALL } => AccessAnswer::Roles(page(access.roles().await?)),
        Role(name) => AccessAnswer::Role(access.role(&name).await?),
        Tokens { user, after: None, limit: ALL } => {
            AccessAnswer::Tokens(page(access.tokens(user.as_ref().map(Name::as_str)).await?))
        }
        Namespaces { after: None, limit: ALL } => AccessAnswer::Namespaces(page(access.namespaces().await?)),
        Namespace(name) => AccessAnswer::Namespace(access.namespace(&name).await?),
        Identity => AccessAnswer::Identity(access.identity().await?),
        HasPasswordHash { user, hash } => AccessAnswer::Check(access.has_password_hash(&user, &hash).await?),
        Check { user: None, permission } => AccessAnswer::Check(access.can(&permission.to_string()).await?),
        Check { user: Some(user), permission } => {
            AccessAnswer::Check(access.user_can(&user, &permission.to_string()).await?)
        }
        other => return client.query(Query::Access(other)).await,
    }))
}
