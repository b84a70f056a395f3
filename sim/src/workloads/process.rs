//! One client process. It registers, produces and consumes, and runs the other workloads that the plan's mix enables.

use std::sync::Arc;

use futures::future::try_join_all;
use rand::RngExt;
use restante_runtime as runtime;
use restante_runtime::BoxFuture;

use super::client::{IdleTracker, Profile, connect, connect_as, fork_context};
use super::login::{self, Login};
use super::{
    backups, consumer, failover, fanout, fuzz, health, http, http_consumer, inbox_viewer, jobs, keyed_sends, presence,
    producer, queries, quota_changes, raw_protocol, read_your_writes, request_reply, reregister, retained,
    slow_clients,
};
use crate::scenario::ClientContext;

/// Starts a client process.
pub(super) fn start(ctx: ClientContext) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(run(ctx))
}

async fn run(mut ctx: ClientContext) -> Result<(), String> {
    let (profile, asked) = Profile::new(&ctx)?;
    let profile = Arc::new(profile);
    let (plan, mix) = (ctx.plan.clone(), ctx.plan.mix.clone());
    login::set_up(&ctx).await?;
    let client = connect(&mut ctx).await?;
    profile.register(&client).await?;
    let changes_quotas = profile.checks_health && mix.quota_changes > 0;
    let admin = match mix.auth > 0 && (profile.runs_queries || profile.takes_backups || changes_quotas) {
        true => Some(connect_as(&mut ctx, Login::admin(&plan)).await?),
        false => None,
    };
    let checks_read_your_writes = profile.checks_health && mix.read_your_writes > 0;
    let has_slow_clients = profile.checks_health && mix.slow_clients > 0;
    let others = [
        has_slow_clients,
        changes_quotas,
        profile.sends_raw,
        profile.sends_keyed,
        profile.uses_http,
        profile.fans_out,
        profile.sends_requests,
        profile.fuzzes,
        profile.runs_queries,
        profile.views_inbox,
        profile.checks_health,
        checks_read_your_writes,
        mix.jobs > 0,
        mix.retained > 0,
    ];
    let programs = mix.producers + others.into_iter().map(u64::from).sum::<u64>();
    let idle = Arc::new(IdleTracker::new(programs, &ctx));
    let mut tasks = Vec::new();
    for program in 0..mix.producers {
        // The first producer shares the consumer's connection, and others may. Producers on one connection compete for
        // its capacity, and their publish acks interleave.
        let shared = program == 0 || ctx.rng.random_bool(0.5);
        let own = if shared && !profile.quits { client.clone() } else { connect(&mut ctx).await? };
        let share = u64::from(ctx.plan.messages) / mix.producers;
        let messages = if program == 0 { u64::from(ctx.plan.messages) - share * (mix.producers - 1) } else { share };
        tasks.push(boxed(producer::run(fork_context(&mut ctx), own, profile.clone(), idle.clone(), messages)));
    }
    if profile.uses_http {
        tasks.push(boxed(http_consumer::run(fork_context(&mut ctx), profile.clone())));
        tasks.push(boxed(http::run(fork_context(&mut ctx), profile.clone(), idle.clone())));
    } else {
        tasks.push(boxed(consumer::run(fork_context(&mut ctx), client.clone(), profile.clone())));
    }
    for n in 2..=mix.inboxes {
        let other = Arc::new(profile.other_inbox(n)?);
        other.register(&client).await?;
        tasks.push(boxed(consumer::run(fork_context(&mut ctx), client.clone(), other)));
    }
    if profile.fans_out {
        let own = if ctx.rng.random_bool(0.5) { client.clone() } else { connect(&mut ctx).await? };
        tasks.push(boxed(fanout::run(fork_context(&mut ctx), own, profile.clone(), idle.clone())));
    }
    if profile.sends_raw {
        tasks.push(boxed(raw_protocol::run(fork_context(&mut ctx), profile.clone(), idle.clone())));
    }
    if profile.sends_keyed {
        tasks.push(boxed(keyed_sends::run(fork_context(&mut ctx), client.clone(), profile.clone(), idle.clone())));
    }
    if profile.fuzzes {
        tasks.push(boxed(fuzz::run(fork_context(&mut ctx), idle.clone())));
    }
    if profile.reregisters {
        tasks.push(boxed(reregister::run(fork_context(&mut ctx), client.clone(), profile.clone())));
    }
    if profile.runs_queries {
        let admin = admin.as_ref().unwrap_or(&client).clone();
        tasks.push(boxed(queries::run(fork_context(&mut ctx), client.clone(), admin, idle.clone())));
    }
    if changes_quotas {
        let admin = admin.as_ref().unwrap_or(&client).clone();
        tasks.push(boxed(quota_changes::run(fork_context(&mut ctx), admin, idle.clone())));
    }
    if profile.views_inbox {
        tasks.push(boxed(inbox_viewer::run(fork_context(&mut ctx), profile.clone(), idle.clone())));
    }
    if profile.checks_health {
        tasks.push(boxed(health::run(fork_context(&mut ctx), profile.clone(), idle.clone())));
    }
    if checks_read_your_writes {
        tasks.push(boxed(read_your_writes::run(fork_context(&mut ctx), client.clone(), profile.clone(), idle.clone())));
    }
    if profile.checks_health && mix.failover > 0 {
        tasks.push(boxed(failover::run(fork_context(&mut ctx))));
    }
    if has_slow_clients {
        tasks.push(boxed(slow_clients::run(fork_context(&mut ctx), idle.clone())));
    }
    if mix.jobs > 0 {
        tasks.push(boxed(jobs::run(fork_context(&mut ctx), client.clone(), profile.checks_health, idle.clone())));
    }
    if mix.retained > 0 {
        tasks.push(boxed(retained::run(fork_context(&mut ctx), client.clone(), idle.clone())));
    }
    if profile.takes_backups {
        tasks.push(boxed(backups::run(fork_context(&mut ctx), admin.as_ref().unwrap_or(&client).clone())));
    }
    if profile.sends_requests {
        let own = if ctx.rng.random_bool(0.5) { client.clone() } else { connect(&mut ctx).await? };
        tasks.push(boxed(request_reply::ask(fork_context(&mut ctx), own, profile.clone(), idle)));
    }
    if mix.request_reply > 0 {
        tasks.push(boxed(request_reply::reply(fork_context(&mut ctx), client.clone(), profile.clone(), asked)));
    }
    if profile.sends_v1 && (profile.runs_queries || profile.uses_http) {
        tasks.push(boxed(presence::run(fork_context(&mut ctx))));
    }
    // Fail on the first task error. Otherwise the follow-up failures of other tasks would hide the cause.
    let ends = |part| async { runtime::spawn(part).await.map_err(|error| error.to_string())? };
    try_join_all(tasks.into_iter().map(ends)).await?;
    client.close().await;
    if let Some(admin) = admin {
        admin.close().await;
    }
    Ok(())
}

fn boxed(part: impl Future<Output = Result<(), String>> + Send + 'static) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(part)
}
