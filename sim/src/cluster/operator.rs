//! The simulated operator. It performs the plan's membership changes through the client library or over HTTP,
//! retrying each until it succeeds or its time is up.

use std::time::Duration;

use futures::future::{Either, select};
use rand::RngExt;
use restante_client::{Client, Error};
use restante_proto::ErrorCode;
use restante_proto::security::auth::DEFAULT_NAMESPACE;
use restante_runtime as runtime;
use restante_runtime::BoxFuture;

use crate::history::{Failure, Observation};
use crate::plan::Protocol;
use crate::rng::{SeededRng, seeded_rng};
use crate::scenario::{AdminAction, AdminQueue, AdminTask, ClientContext, Stage, address};
use crate::transport::{client_settings, http};
use crate::workload::{admin_login, wait_for_admin_token};

/// Delay before a retry.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Share of the tasks that use HTTP.
const HTTP_SHARE: f64 = 0.25;
/// Share of the removals that skip the check that a quorum remains.
const FORCED_SHARE: f64 = 0.2;

/// Starts the operator process.
pub(super) fn start(ctx: ClientContext, queue: AdminQueue) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(run(ctx, queue))
}

async fn run(ctx: ClientContext, queue: AdminQueue) -> Result<(), String> {
    let started = runtime::now();
    let mut tasks = Vec::new();
    loop {
        let next = select(Box::pin(queue.next()), Box::pin(ctx.stages.reached(Stage::Stop))).await;
        let Either::Left((order, _)) = next else { break };
        // Orders run concurrently, as if issued by independent operators.
        let until = started + order.deadline;
        let one: BoxFuture<'static, _> = Box::pin(execute(ctx.clone(), order, until));
        tasks.push(runtime::spawn(one));
    }
    for order in tasks {
        order.await.map_err(|error| error.to_string())??;
    }
    Ok(())
}

async fn execute(ctx: ClientContext, order: AdminTask, until: restante_runtime::Instant) -> Result<(), String> {
    ctx.journal.write(&ctx.process, Observation::AdminRequested { what: order.action.to_string() });
    let outcome =
        match select(Box::pin(execute_with_retry(&ctx, &order.action)), Box::pin(runtime::sleep_until(until))).await {
            Either::Left((outcome, _)) => outcome?,
            Either::Right(_) => "given up".to_owned(),
        };
    ctx.journal.write(&ctx.process, Observation::AdminFinished { what: order.action.to_string(), how: outcome });
    Ok(())
}

/// Retries until the operation succeeds or fails permanently.
async fn execute_with_retry(ctx: &ClientContext, action: &AdminAction) -> Result<String, String> {
    wait_for_admin_token(&ctx.plan, &ctx.journal).await;
    let mut rng = seeded_rng(ctx.plan.seed, &format!("operator: {action}"));
    let force = rng.random_bool(FORCED_SHARE);
    if rng.random_bool(HTTP_SHARE) {
        return execute_over_http(ctx, action, force, rng).await;
    }
    let settings = client_settings(&ctx.plan, admin_login(&ctx.plan, Protocol::Library, DEFAULT_NAMESPACE));
    let client = loop {
        match Client::start(settings.clone(), ctx.host.clone()).await {
            Ok(client) => break client,
            Err(Error::Unreachable { .. }) => runtime::sleep(RETRY_INTERVAL).await,
            Err(error) => return Err(format!("the operator cannot connect: {error}")),
        }
    };
    loop {
        let result = match action {
            AdminAction::Add(name) => client.admin().add_server(name, address(name)).await,
            AdminAction::Remove(name) if force => client.admin().remove_server_by_force(name).await,
            AdminAction::Remove(name) => client.admin().remove_server(name).await,
            AdminAction::Transfer(name) => client.admin().transfer_leadership(name).await,
            AdminAction::Drain(name) => client.admin().drain_server(name).await,
            AdminAction::Undrain(name) => client.admin().undrain_server(name).await,
            AdminAction::SetVoters(count) => client.admin().set_voters(*count).await,
        };
        match result {
            Ok(()) => {
                client.close().await;
                return Ok("done".to_owned());
            }
            Err(error @ Error::Rejected(ErrorCode::WouldLoseQuorum { .. })) if force => {
                return Err(format!("{action} by force: {error}"));
            }
            // These errors can clear when a server recovers or is added.
            Err(
                Error::TimedOut { .. }
                | Error::Unreachable { .. }
                | Error::Rejected(
                    ErrorCode::WouldLoseQuorum { .. }
                    | ErrorCode::LastServer
                    | ErrorCode::CannotLead(_)
                    | ErrorCode::NoSuchServer
                    | ErrorCode::NoOtherServer { .. }
                    | ErrorCode::DrainedCannotLead
                    | ErrorCode::NoLeader,
                ),
            ) => runtime::sleep(RETRY_INTERVAL).await,
            // The server changed its address, and the responding server does not know yet.
            Err(Error::Rejected(ErrorCode::AddressMismatch { .. })) if ctx.plan.mix.port_change > 0 => {
                runtime::sleep(RETRY_INTERVAL).await
            }
            Err(error) => return Err(format!("{action}: {error}")),
        }
    }
}

/// Like [`execute_with_retry`], with the admin routes of `/v1`.
async fn execute_over_http(
    ctx: &ClientContext,
    action: &AdminAction,
    force: bool,
    rng: SeededRng,
) -> Result<String, String> {
    let mut client = ClientContext { rng, ..ctx.clone() };
    let credentials = admin_login(&ctx.plan, Protocol::Http, DEFAULT_NAMESPACE).credentials;
    let mut temporary = vec!["LastServer", "CannotLead", "NoSuchServer", "NoOtherServer", "NoLeader"];
    temporary.extend((!force).then_some("WouldLoseQuorum"));
    temporary.extend((ctx.plan.mix.port_change > 0).then_some("AddressMismatch"));
    loop {
        match http::administer(client.fork(), credentials.clone(), action, force).await {
            Ok(()) => return Ok("done".to_owned()),
            Err(Failure::Unknown(_) | Failure::Unavailable(_)) => {}
            Err(Failure::Rejected(code)) if temporary.iter().any(|name| code.pattern().to_string().contains(name)) => {}
            Err(failure) => return Err(format!("{action} over HTTP: {failure}")),
        }
        runtime::sleep(RETRY_INTERVAL).await;
    }
}
