//! The relations and details of jobs, searches, bulk actions and the statistics of tasks.

use restante_proto::job::dependencies::{JobTarget, UniqueMode, Wait};
use restante_proto::job::search::{JobAction, JobChange, JobCursor, JobFilter, JobSearch};
use restante_proto::job::statistics::{AttemptCounts, Durations};
use restante_proto::monitoring::explanation::Cause;
use serde_json::{Value, json};

use super::api::Api;
use super::decode::{self, Decoded, each, hexadecimal, instant, items, optional, parse, pick, require, text};
use super::jobs;
use super::request::{Request, compact, merge, route};
use crate::transport::unique_key;

/// The query parameters with which a raw payload is unique or debounced.
pub(super) fn unique_parameters(api: &Api, job: &JobTarget) -> Value {
    let Some(unique) = &job.unique else { return json!({}) };
    match (unique_key(unique), unique.mode) {
        (key, UniqueMode::UntilStarted) => json!({ "unique": key, "unique_until": api.maybe("started") }),
        (key, UniqueMode::UntilEnded) => json!({ "unique": key, "unique_until": "ended" }),
        (key, UniqueMode::Debounce { max_wait_ms }) => json!({ "debounce": key, "max_wait_ms": max_wait_ms }),
    }
}

/// The destination and the relations in a JSON message.
pub(super) fn target_fields(api: &Api, job: &JobTarget) -> Value {
    let unique = unique_parameters(api, job);
    let default = Wait::default();
    let wait = job.wait.clone().map(|Wait { depends_on, expects, timeout_ms, on_failure, is_barrier }| {
        compact(json!({
            "depends_on": api.unless(default.depends_on, depends_on),
            "expects": api.unless(default.expects, expects),
            "timeout_ms": api.unless(default.timeout_ms, timeout_ms),
            "on_failure": api.unless(default.on_failure, on_failure),
            "is_barrier": api.unless(default.is_barrier, is_barrier),
        }))
    });
    json!({
        "to": { "queue": job.queue },
        "unique": unique.get("unique").map(|_| compact(pick(&unique, "key=unique until=unique_until"))),
        "debounce": unique.get("debounce").map(|_| pick(&unique, "key=debounce max_wait_ms")),
        "wait": wait,
        "awaited_by": job.awaited_by,
    })
}

pub(super) fn search_request(JobSearch { queue, filter, from, limit }: &JobSearch) -> Request {
    let JobFilter { states, task, since, until, error, text, group, key, unique_key, priority, reason } = filter;
    let request = match limit {
        0 => route!("GET /v1/queues/{queue}/job-counts", queue),
        _ => route!("GET /v1/queues/{queue}/jobs", queue).query(json!({ "limit": limit })),
    };
    request.query(json!({
        "state": (!states.is_empty()).then(|| Vec::from_iter(states.iter().map(|state| state.name())).join(",")),
        "task": task,
        "since": since.map(|at| at.to_string()),
        "until": until.map(|at| at.to_string()),
        "error": error,
        "text": text,
        "group": group,
        "key": key,
        "unique_key": unique_key.map(|hash| format!("{hash:032x}")),
        "priority": priority,
        "reason": reason,
        "cursor": from.map(|cursor| cursor.to_string()),
    }))
}

/// The request for a bulk action. `is_terse` chooses the route for one job, if that can express it.
pub(super) fn change_request(JobChange { queue, action, jobs, as_of, .. }: &JobChange, is_terse: bool) -> Request {
    let cursor = as_of.map(|as_of| JobCursor::start(as_of).to_string());
    match (action, &jobs[..], is_terse && cursor.is_none()) {
        (JobAction::Requeue, [job], true) => route!("POST /v1/queues/{queue}/jobs/{job}/requeue", queue, job.0),
        (JobAction::Retry, [job], true) => route!("POST /v1/queues/{queue}/jobs/{job}/retry", queue, job.0),
        _ => route!("POST /v1/queues/{queue}/job-actions", queue)
            .body(json!({ "action": action, "jobs": jobs, "cursor": cursor })),
    }
}

/// The JSON of a `JobPage`, with placeholders for what the model does not predict.
pub(super) fn page(json: &Value) -> Decoded<Value> {
    let total: u64 = items(&json["counts"]).iter().filter_map(|count| count["jobs"].as_u64()).sum();
    require(json["total"].as_u64().unwrap_or(0) == total, "`total` is the sum of the counts", json)?;
    Ok(json!({
        "jobs": optional(&json["jobs"], |jobs| each(jobs, details))?.unwrap_or_default(),
        "counts": items(&json["counts"]),
        "as_of": 0,
        "next": json["next"].is_string().then(JobCursor::default),
    }))
}

/// The JSON of a `JobDetails`.
pub(super) fn details(json: &Value) -> Decoded<Value> {
    let arguments = decode::payload(json, "payload")?;
    let is_truncated = arguments.len() < parse::<usize>(&json["payload_bytes"])?;
    require(json["payload_truncated"] == is_truncated, "`payload_truncated` follows from the sizes", json)?;
    let last = items(&json["history"]).last().cloned().unwrap_or_default();
    require(json["worker"] == last["worker"], "`worker` is that of the last attempt", json)?;
    let reason = parse::<Option<Cause>>(&json["cause"])?.and_then(Cause::reason);
    require(json["reason"] == json!(reason), "`reason` follows from the cause", json)?;
    let attempt = |it: &Value| {
        let started_at = instant(&it["started_at"])?;
        let ended_at = optional(&it["ended_at"], instant)?;
        Ok(merge(it.clone(), json!({ "started_at": started_at, "ended_at": ended_at })))
    };
    let decoded = json!({
        "info": jobs::job(json)?,
        "arguments": arguments,
        "sent_at": optional(&json["sent_at"], instant)?,
        "history": each(&json["history"], attempt)?,
        // The whole hash is too large for a JSON number, and only its presence is compared.
        "unique_key": optional(&json["unique_key"], |hash| hexadecimal(text(hash).get(16..).unwrap_or_default()))?,
        "retry_until": optional(&json["retry_until"], instant)?,
        "affected": json["affected"].as_u64().unwrap_or(0),
    });
    Ok(merge(pick(json, "task payload_bytes wait dependents replaced_by cause priority group key"), decoded))
}

/// The JSON of a `Dependency`.
pub(super) fn dependency(json: &Value) -> Decoded<Value> {
    Ok(merge(pick(json, "position queue id task state error wait"), json!({ "result": jobs::result(json)? })))
}

/// The JSON of a `TaskStats`, with placeholders for the recent attempts.
pub(super) fn statistics(json: &Value) -> Decoded<Value> {
    for shown in [&json["waiting"], &json["running"]] {
        let durations: Durations = parse(shown)?;
        let adds_up = shown["count"] == durations.count() && shown["mean_ms"].as_u64() == durations.mean_ms();
        require(adds_up, "a histogram adds up", shown)?;
    }
    let recent = [AttemptCounts::default(); 2];
    Ok(merge(json.clone(), json!({ "attempts": pick(json, "acked failed"), "recent": recent, "period": 0 })))
}
