//! The calls of a client that take plain arguments and return plain data, by name.

use restante_proto::security::ownership::ShownObject;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use pyo3::exceptions::PyLookupError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyTuple};
use restante_client::{
    Address, AlsoDeleted, Bookmark, Cursor, Id, InboxPage, InboxQuota, InboxSettings, JobAction, JobCursor, JobFilter,
    Message, MessageState, MissedPolicy, Name, NamespaceQuota, Overflow, OverlapPolicy, PauseTarget, QueueOptions,
    QueuePage, QueueProblem, QueueSetting, RateLimit, Recipients, Registration, Retention, RetrySetting, Schedule,
    ScheduleInfo, Start, StatusDetail, Timing, WhenFull,
};
use restante_proto::job::declaration::{Announcement, ReleaseName};
use restante_proto::queue::settings::{DECLARATIONS, Kind};
use serde::Serialize;

use crate::connection::Connection;
use crate::delivery::Delivery;
use crate::engine::Engine;
use crate::failure::Failure;
use crate::operation::Operation;
use crate::values::{Ack, Arg, Data, argument, duration, fold_keywords, in_argument, millis, one_of, optional};
use crate::{guard, jobs};

/// Matches on the name of a request. Each arm extracts its arguments, and evaluates its body in an [`Operation`].
macro_rules! dispatch {
    ($engine:ident, $connection:ident as $client:ident, $name:ident, $arguments:ident;
     $($request:ident($($argument:ident: $type:ty),*) => $body:expr,)*) => {
        match $name {
            $(stringify!($request) => {
                #[allow(unused_mut, unused_variables, reason = "some requests have no arguments")]
                let mut given = $arguments.iter();
                $(let $argument: $type = extract(given.next(), stringify!($argument))?;)*
                Ok(Operation::new($engine, async move {
                    let $client = $connection.client().await?;
                    Ok($body)
                }))
            })*
            other => Err(PyLookupError::new_err(format!("there is no request named {other}"))),
        }
    };
}

fn extract<'py, T: FromPyObjectOwned<'py>>(given: Option<Bound<'py, PyAny>>, name: &str) -> PyResult<T> {
    let given = given.ok_or_else(|| PyLookupError::new_err(format!("the argument '{name}' is missing")))?;
    let extracted: PyResult<T> = given.extract().map_err(Into::into);
    extracted.map_err(|error| match given.is_instance_of::<PyDict>() || given.is_instance_of::<PyTuple>() {
        // It bundles several of the caller's arguments, and the error names the right one.
        true => error,
        false => in_argument(error, name, &given),
    })
}

pub fn start(
    engine: &'static Engine,
    connection: Arc<Connection>,
    name: &str,
    given: &Bound<'_, PyTuple>,
) -> PyResult<Operation> {
    dispatch! { engine, connection as client, name, given;
        send(to: Arg<Recipients>, message: Arg<Message>) =>
            Ack(client.send_to(to.0.clone(), message.0).await.map_err(|error| Failure::of_send(&to.0, error))?),
        cancel_delayed(to: Arg<Address>, id: Option<u64>) => client.cancel_scheduled(to.0, id.map(Id)).await?,
        totals() => {
            let totals = client.totals().await?;
            (Data(totals.counters), totals.idempotency_keys, totals.idempotency_window)
        },
        set_idempotency_window(window: Arg<Duration>) => client.set_idempotency_window(window.0).await?,

        clients() => Data(client.clients().await?),
        register(name: String) => {
            let Registration { name, id, server } = client.register(&name).await?;
            Data((name, id, server))
        },
        ensure_registered(name: String) => client.ensure_registered(&name).await?,
        deregister(name: String) => client.deregister(&name).await?,
        deregister_exactly(name: String, id: u64, server: String) => {
            let registration = Registration { name: Name::new(&name)?, id: Id(id), server: Name::new(&server)? };
            client.deregister_exactly(&registration).await?
        },

        inbox_info(name: String) => Data(client.inbox_info(&name).await?),
        inbox_settings(name: String) => Data(client.inbox_settings(&name).await?),
        inbox_configure(
            name: String, overflow: Arg<Overflow>, max_bytes: Option<u64>, retain_messages: u32,
            retain_for: Option<Arg<Duration>>
        ) => {
            let retain_ms = retain_for.map_or(0, |time| millis(time.0));
            client.set_inbox(&name, InboxSettings { overflow: overflow.0, retain_messages, retain_ms, max_bytes }).await?
        },
        inbox_set_retry(name: String, options: Arg<Vec<RetrySetting>>) => client.set_inbox_retry(&name, options.0).await?,
        inbox_why(name: String) => Data(client.why_inbox(&name).await?),
        inbox_purge(name: String) => client.purge_inbox(&name).await?,
        inbox_peek(name: String, after: Option<Arg<Bookmark>>, limit: u32) =>
            inbox_page(engine, client.peek(&name, after.map(cursor), limit).await?),
        inbox_retained(name: String, after: Option<Arg<Bookmark>>, limit: u32) =>
            inbox_page(engine, client.retained(&name, after.map(cursor), limit).await?),
        inbox_subscribe(name: String, filter: String, when_full: Option<Arg<WhenFull>>) =>
            client.subscribe_with(&name, &filter, when_full.map(|it| it.0)).await?,
        inbox_unsubscribe(name: String, filter: String) => client.unsubscribe(&name, &filter).await?,
        inbox_subscriptions(name: String) => Data(client.subscriptions(&name).await?),

        settle_handed_over(line: String) => guard::settle_handed_over(&client, &line).await?,
        queues() => Data(client.queues().await?),
        queue_create(name: String, options: Arg<QueueOptions>) => client.queue(&name).create(options.0).await?,
        queue_update(name: String, options: Arg<QueueOptions>) => client.queue(&name).update(options.0).await?,
        queue_info(name: String) => Data(client.queue(&name).info().await?),
        queue_delete(name: String) => client.queue(&name).delete().await?,
        queue_purge(name: String) => client.queue(&name).purge().await?,
        queue_peek(name: String, after: Option<Arg<Bookmark>>, limit: u32) =>
            queue_page(engine, client.queue(&name).peek(after.map(|after| after.0), limit).await?),
        queue_dead_letters(name: String, after: Option<Arg<Bookmark>>, limit: u32) =>
            queue_page(engine, client.queue(&name).dead_letters(after.map(|after| after.0), limit).await?),
        queue_run_retries_now(name: String) => client.queue(&name).run_retries_now().await?,
        queue_delete_message(name: String, message: Arg<Bookmark>) =>
            client.queue(&name).delete_message(message.0).await?,
        queue_redrive(name: String, to: Option<String>) => {
            let redriven = client.queue(&name).redrive(to.as_deref()).await?;
            (redriven.moved, redriven.skipped)
        },
        queue_subscribe(name: String, filter: String, when_full: Option<Arg<WhenFull>>) =>
            client.queue(&name).subscribe(&filter, when_full.map(|it| it.0)).await?,
        queue_unsubscribe(name: String, filter: String) => client.queue(&name).unsubscribe(&filter).await?,
        queue_subscriptions(name: String) => Data(client.queue(&name).subscriptions().await?),
        queue_consumers(name: String) => Data(client.queue(&name).consumers().await?),
        queue_pause_for(name: String, duration: Arg<Duration>) => client.queue(&name).pause_for(duration.0).await?,
        queue_why(name: String) => Data(client.queue(&name).why().await?),
        queue_pause_jobs(name: String, target: Arg<PauseTarget>) => client.queue(&name).pause_jobs(target.0).await?,
        queue_resume_jobs(name: String, target: Arg<PauseTarget>) => client.queue(&name).resume_jobs(target.0).await?,
        queue_mute(name: String, problem: Option<Arg<QueueProblem>>, duration: Option<Arg<Duration>>) =>
            client.queue(&name).mute(problem.map(|it| it.0), duration.map(|it| it.0)).await?,
        queue_unmute(name: String, problem: Option<Arg<QueueProblem>>) =>
            client.queue(&name).unmute(problem.map(|it| it.0)).await?,
        queue_disconnect(name: String, consumer: u64) => client.queue(&name).disconnect(Id(consumer)).await?,
        workers() => {
            let workers = client.workers().await?;
            (Data(workers.consumers), Data(workers.pollers))
        },
        queue_tasks(name: String) => Data(client.queue(&name).tasks().await?),
        queue_search(name: String, filter: Arg<JobFilter>, cursor: Option<String>, limit: u32) => {
            let cursor = cursor.map(|cursor| cursor.parse::<JobCursor>()).transpose().map_err(Failure::invalid)?;
            let page = client.queue(&name).search(&filter.0, cursor, limit).await?;
            (Data(Vec::from_iter(page.jobs.into_iter().map(jobs::Details::from))), page.next.map(|next| next.to_string()))
        },
        queue_count(name: String, filter: Arg<JobFilter>) => Data(client.queue(&name).count(&filter.0).await?.groups),
        queue_bulk(name: String, action: Arg<JobAction>, filter: Arg<JobFilter>) => {
            let action = client.queue(&name).bulk(action.0, &filter.0).await?;
            (Data(action.counts().groups.clone()), jobs::steps(engine, action))
        },
        queue_change_jobs(name: String, action: Arg<JobAction>, ids: Vec<u64>) =>
            client.queue(&name).change_jobs(action.0, &Vec::from_iter(ids.into_iter().map(Id))).await?.changed,

        find_job(id: u64) =>
            Data(client.find_job(Id(id)).await?.iter().map(|job| job.to_ref()).collect::<Result<Vec<_>, _>>()?),
        dependencies_of(starts: Vec<(String, u64, u32)>, limit: u32, with_results: bool) =>
            Data(jobs::dependencies_of(client, starts, limit, with_results).await?),
        job_dependencies(queue: String, id: u64, start: u32, limit: u32, with_results: bool) =>
            Data(client.queue(&queue).job(Id(id)).dependencies(start, limit, with_results).await?),
        job_details(queue: String, id: u64) =>
            Data(jobs::Details::from(client.queue(&queue).job(Id(id)).details().await?)),
        job_retry(queue: String, id: u64) => client.queue(&queue).job(Id(id)).retry().await?,
        job_requeue(queue: String, id: u64) => client.queue(&queue).job(Id(id)).requeue().await?,
        job_why(queue: String, id: u64) => Data(client.queue(&queue).job(Id(id)).why().await?),
        job_delete(queue: String, id: u64) => client.queue(&queue).job(Id(id)).delete().await?,
        job_follow(queue: String, id: u64, timeout: Option<Arg<Duration>>) =>
            Data(client.queue(&queue).job(Id(id)).follow(timeout.map_or(Duration::MAX, |it| it.0)).await?),
        job_cancel(queue: String, id: u64) => client.queue(&queue).job(Id(id)).cancel().await?,
        job_run_now(queue: String, id: u64) => client.queue(&queue).job(Id(id)).run_now().await?,

        schedules() => Data(Vec::from_iter(client.schedules().await?.into_iter().map(DescribedSchedule::from))),
        schedule_put(name: String, schedule: Arg<Schedule>) => client.schedule(&name).put(schedule.0).await?,
        schedule_info(name: String) => Data(DescribedSchedule::from(client.schedule(&name).info().await?)),
        schedule_pause(name: String) => client.schedule(&name).pause().await?,
        schedule_resume(name: String) => client.schedule(&name).resume().await?,
        schedule_run_now(name: String) => client.schedule(&name).run_now().await?.0,
        schedule_delete(name: String) => client.schedule(&name).delete().await?,

        release_announce(application: Option<String>, release: String, queues: Vec<String>) => {
            let application = application.as_deref().map(Name::new).transpose()?;
            let name = ReleaseName { application, release: Name::new(&release)? };
            let queues = queues.iter().map(|queue| Name::new(queue)).collect::<Result<Vec<_>, _>>()?;
            Data(client.announce_release(Announcement { name, queues }).await?)
        },
        release_info(id: u64) => Data(client.release(Id(id)).info().await?),
        release_queue(id: u64, name: String, options: Arg<QueueOptions>, defaults: Option<Arg<QueueOptions>>) =>
            client.release(Id(id)).declare_queue(&name, options.0, defaults.map(|defaults| defaults.0)).await?,
        release_schedule(id: u64, name: String, schedule: Arg<Schedule>) =>
            client.release(Id(id)).declare_schedule(&name, schedule.0).await?,
        release_finish(id: u64, complete: bool) => client.release(Id(id)).finish(complete).await?,
        release_activate(id: u64) => client.release(Id(id)).activate().await?,

        topics() => Data(client.topics().await?),
        topic_create(name: String) => client.topic(&name).create().await?,
        topic_delete(name: String) => client.topic(&name).delete().await?,
        topic_retain(
            name: String, max_age: Option<Arg<Duration>>, max_messages: Option<u64>, max_bytes: Option<u64>,
            last_per_key: bool
        ) => {
            let max_age_ms = max_age.map(|age| millis(age.0));
            client.topic(&name).retain(Retention { max_age_ms, max_messages, max_bytes, last_per_key }).await?
        },
        topic_stop_retaining(name: String) => client.topic(&name).stop_retaining().await?,
        topic_info(name: String) => Data(client.topic(&name).info().await?),
        topic_last_with_key(name: String, key: String) =>
            client.topic(&name).last_with_key(&key).await?.map(|message| Delivery::new(engine, message)),
        topic_purge(name: String) => client.topic(&name).purge().await?,
        topic_subscriptions(name: String) => Data(client.topic(&name).subscriptions().await?),
        topic_cursors(name: String) => Data(client.topic(&name).cursors().await?),
        topic_cursor_info(name: String, cursor: String) => Data(client.topic(&name).cursor_info(&cursor).await?),
        topic_move_cursor(name: String, cursor: String, to: Arg<Start>) =>
            Data(client.topic(&name).move_cursor(&cursor, to.0).await?),
        topic_delete_cursor(name: String, cursor: String) => client.topic(&name).delete_cursor(&cursor).await?,

        status(disk: bool, digest: bool) => Data(client.admin().status_with(StatusDetail { disk, digest }).await?),
        add_server(name: String, address: String) => client.admin().add_server(&name, address).await?,
        remove_server(name: String) => client.admin().remove_server(&name).await?,
        remove_server_by_force(name: String) => client.admin().remove_server_by_force(&name).await?,
        transfer_leadership(name: String) => client.admin().transfer_leadership(&name).await?,
        drain_server(name: String) => client.admin().drain_server(&name).await?,
        undrain_server(name: String) => client.admin().undrain_server(&name).await?,
        resume() => client.admin().resume().await?,
        set_inbox_quota(max_bytes: u64, max_messages: Option<u64>) =>
            client.admin().set_inbox_quota(InboxQuota { max_bytes, max_messages }).await?,

        identity() => Data(client.access().identity().await?),
        can(permission: String) => client.access().can(&permission).await?,
        user_can(user: String, permission: String) => client.access().user_can(&user, &permission).await?,
        users() => Data(client.access().users().await?),
        user(name: String) => Data(client.access().user(&name).await?),
        create_user(name: String, roles: Vec<String>) => client.access().create_user(&name, &strs(&roles)).await?,
        add_roles(user: String, roles: Vec<String>) => client.access().add_roles(&user, &strs(&roles)).await?,
        remove_roles(user: String, roles: Vec<String>) => client.access().remove_roles(&user, &strs(&roles)).await?,
        set_roles(user: String, roles: Vec<String>) => client.access().set_roles(&user, &strs(&roles)).await?,
        set_disabled(user: String, disabled: bool) => client.access().set_disabled(&user, disabled).await?,
        set_password(user: String, password: Option<String>) =>
            client.access().set_password(&user, password.as_deref()).await?,
        delete_user(name: String, objects: bool, delayed_messages: bool) =>
            client.access().delete_user_with(&name, AlsoDeleted { objects, delayed_messages }).await?,
        objects(user: String) => Data(Vec::from_iter(client.access().objects(&user).await?.into_iter().map(ShownObject::from))),
        hand_over(from: String, to: String) => client.access().hand_over(&from, &to).await?,

        roles() => Data(client.access().roles().await?),
        role(name: String) => Data(client.access().role(&name).await?),
        create_role(name: String, permissions: Vec<String>) =>
            client.access().create_role(&name, &strs(&permissions)).await?,
        grant(role: String, permissions: Vec<String>) => client.access().grant(&role, &strs(&permissions)).await?,
        revoke(role: String, permissions: Vec<String>) => client.access().revoke(&role, &strs(&permissions)).await?,
        set_permissions(role: String, permissions: Vec<String>) =>
            client.access().set_permissions(&role, &strs(&permissions)).await?,
        delete_role(name: String) => client.access().delete_role(&name).await?,

        tokens(user: Option<String>) => Data(client.access().tokens(user.as_deref()).await?),
        create_token(user: String, description: String, expires_at: Option<SystemTime>) => {
            let token = client.access().create_token(&user, &description, expires_at.map(Into::into)).await?;
            (token.id.to_string(), token.secret.expose().to_owned())
        },
        revoke_token(id: String) => {
            let id = id.parse().map_err(|error| Failure::invalid(format_args!("invalid token id: {error}")))?;
            client.access().revoke_token(id).await?
        },

        namespaces() => Data(client.access().namespaces().await?),
        namespace(name: String) => Data(client.access().namespace(&name).await?),
        create_namespace(name: String, quotas: Arg<Vec<NamespaceQuota>>) =>
            client.access().create_namespace(&name, &quotas.0).await?,
        set_quotas(name: String, quotas: Arg<Vec<NamespaceQuota>>) => client.access().set_quotas(&name, &quotas.0).await?,
        set_topic_crossing(name: String, enabled: bool) => client.access().set_topic_crossing(&name, enabled).await?,
        delete_namespace(name: String, with_contents: bool) => match with_contents {
            true => client.access().delete_namespace_with_contents(&name).await?,
            false => client.access().delete_namespace(&name).await?,
        },
    }
}

/// Raises if the name of a queue, or the name or type of one of its options, is not valid.
#[pyfunction]
pub fn check_queue(name: &Bound<'_, PyAny>, options: &Bound<'_, PyAny>) -> PyResult<()> {
    let check = || -> PyResult<Name> { Ok(Name::new(name.extract()?).map_err(Failure::from)?) };
    check().map_err(|error| in_argument(error, "queue", name))?;
    changes(options, queue_setting).map(drop)
}

fn strs(strings: &[String]) -> Vec<&str> {
    strings.iter().map(String::as_str).collect()
}

/// Python has one type for positions in inboxes, queues and topics.
fn cursor(Arg(bookmark): Arg<Bookmark>) -> Cursor {
    Cursor { registration: bookmark.log, after: bookmark.after }
}

/// The messages, each with the id of its inbox, and whether more follow.
fn inbox_page(engine: &'static Engine, page: InboxPage) -> (Vec<(Delivery, u64)>, bool) {
    let messages = page.messages.into_iter().map(|message| (Delivery::new(engine, message), page.registration.0));
    (messages.collect(), page.next.is_some())
}

/// The messages, each with the id of its queue and its state, and whether more follow.
fn queue_page(engine: &'static Engine, page: QueuePage) -> (Vec<(Delivery, u64, Data<MessageState>)>, bool) {
    let messages = (page.messages.into_iter())
        .map(|found| (Delivery::new(engine, found.message), found.bookmark.log.0, Data(found.state)));
    (messages.collect(), page.next.is_some())
}

/// A schedule, with the reason why it is blocked as text, and the warnings about its cron expression.
#[derive(Serialize)]
struct DescribedSchedule {
    #[serde(flatten)]
    info: ScheduleInfo,
    blocked: Option<String>,
    warnings: Vec<String>,
}

impl From<ScheduleInfo> for DescribedSchedule {
    fn from(info: ScheduleInfo) -> Self {
        Self {
            blocked: info.status.blocked.map(|reason| reason.to_string()),
            warnings: info.schedule.timing.warnings(),
            info,
        }
    }
}

/// Converts a dictionary of keyword arguments to a list of changes. `change` returns `None` for an unknown name.
fn changes<T>(
    keywords: &Bound<'_, PyAny>,
    change: fn(&str, &Bound<'_, PyAny>) -> PyResult<Option<T>>,
) -> PyResult<Vec<T>> {
    fold_keywords(keywords, Vec::new(), |mut all, name, value| {
        Ok(change(name, value)?.map(|change| {
            all.push(change);
            all
        }))
    })
}

fn milliseconds(value: &Bound<'_, PyAny>) -> PyResult<u64> {
    duration(value).map(millis)
}

fn retry_setting(name: &str, value: &Bound<'_, PyAny>) -> PyResult<Option<RetrySetting>> {
    Ok(Some(match name {
        "max_attempts" => RetrySetting::MaxAttempts(value.extract()?),
        "backoff" => RetrySetting::BackoffMs(milliseconds(value)?),
        "max_backoff" => RetrySetting::MaxBackoffMs(milliseconds(value)?),
        "jitter_percent" => RetrySetting::JitterPercent(value.extract()?),
        "dead_letter_queue" => RetrySetting::DeadLetterQueue(optional(value, |name| {
            Ok(Name::new(name.extract()?).map_err(Failure::from)?)
        })?),
        _ => return Ok(None),
    }))
}

/// Python's `RateLimit`, or a number of jobs per second.
fn rate_limit(value: &Bound<'_, PyAny>) -> PyResult<RateLimit> {
    if !value.hasattr("per")? {
        return Ok(RateLimit::new(value.extract()?, 1000));
    }
    let limit = RateLimit::new(value.getattr("count")?.extract()?, milliseconds(&value.getattr("per")?)?);
    Ok(RateLimit { burst: value.getattr("burst")?.extract::<Option<u32>>()?.unwrap_or(limit.burst), ..limit })
}

fn queue_setting(name: &str, value: &Bound<'_, PyAny>) -> PyResult<Option<QueueSetting>> {
    let Some(declaration) = DECLARATIONS.iter().find(|declaration| declaration.option == name) else {
        return Ok(retry_setting(name, value)?.map(QueueSetting::Retry));
    };
    Ok(Some(match declaration.kind {
        Kind::Lease(new) | Kind::Delay(new) => new(milliseconds(value)?),
        Kind::Duration(new) => new(optional(value, milliseconds)?),
        Kind::Count(new) | Kind::Messages(new) | Kind::Bytes(new) => new(value.extract()?),
        Kind::Overflow(new) => new(value.extract::<Arg<Overflow>>()?.0),
        Kind::Switch(new) => new(value.extract()?),
        Kind::Rate(new) => new(optional(value, rate_limit)?),
        Kind::Task(new) => new(optional(value, |task| Ok(Name::new(task.extract()?).map_err(Failure::from)?))?),
    }))
}

fn namespace_quota(name: &str, value: &Bound<'_, PyAny>) -> PyResult<Option<NamespaceQuota>> {
    Ok(Some(match name {
        "storage_bytes" => NamespaceQuota::StorageBytes(value.extract()?),
        "connections" => NamespaceQuota::Connections(value.extract()?),
        "messages_per_second" => NamespaceQuota::MessagesPerSecond(value.extract()?),
        _ => return Ok(None),
    }))
}

argument!(Vec<RetrySetting>, |object| changes(&object, retry_setting)?);
argument!(QueueOptions, |object| changes(&object, queue_setting)?.into());
argument!(Vec<NamespaceQuota>, |object| changes(&object, namespace_quota)?);

argument!(QueueProblem, |object| object.extract::<String>()?.parse().map_err(Failure::invalid)?);

// A tuple of the task and the group.
argument!(PauseTarget, |object| match object.extract::<(Option<String>, Option<String>)>()? {
    (Some(task), None) => PauseTarget::Task(Name::new(&task).map_err(Failure::from)?),
    (None, Some(group)) => PauseTarget::Group(group),
    _ => return Err(Failure::invalid("give either a task or a group").into()),
});

// A tuple of the expression and the zone, or a duration.
argument!(Timing, |object| match object.is_instance_of::<PyTuple>() {
    true => object.extract().map(|(expression, zone)| Timing::Cron { expression, zone })?,
    false => Timing::Interval { every_ms: milliseconds(&object)? },
});

// A tuple of the timing, the destination, the message and the keyword arguments.
argument!(Schedule, |object| {
    let (timing, to, message, options): (Arg<Timing>, Arg<Address>, Arg<Message>, Bound<'_, PyAny>) =
        object.extract()?;
    let defaults = Schedule::new(timing.0, to.0, message.0.payload().clone());
    fold_keywords(
        &options,
        Schedule { headers: message.0.headers().clone(), ..defaults },
        |mut schedule, name, value| {
            match name {
                "priority" => schedule.priority = value.extract()?,
                "ttl" => schedule.ttl_ms = Some(milliseconds(value)?),
                "missed" => schedule.missed = missed_policy(value.extract()?)?,
                "missed_after" => schedule.missed_after_ms = milliseconds(value)?,
                "overlap" => schedule.overlap = overlap_policy(value.extract()?)?,
                _ => return Ok(None),
            }
            Ok(Some(schedule))
        },
    )?
});

fn missed_policy(name: &str) -> PyResult<MissedPolicy> {
    match name {
        "latest" => Ok(MissedPolicy::Latest),
        "all" => Ok(MissedPolicy::All),
        "skip" => Ok(MissedPolicy::Skip),
        other => Err(one_of(other, "\"latest\", \"all\" or \"skip\"")),
    }
}

fn overlap_policy(name: &str) -> PyResult<OverlapPolicy> {
    match name {
        "allow" => Ok(OverlapPolicy::Allow),
        "wait" => Ok(OverlapPolicy::Wait),
        "skip" => Ok(OverlapPolicy::Skip),
        other => Err(one_of(other, "\"allow\", \"wait\" or \"skip\"")),
    }
}
