//! The simulated operator. It performs the plan's membership changes through the client library, retrying each until it
//! succeeds or its time is up.

use std::time::Duration;

use futures::future::{Either, select};
use restante_client::{Client, ClientSettings, Error};
use restante_proto::{ErrorCode, Name};
use restante_runtime as runtime;
use restante_runtime::BoxFuture;

use super::{address, addresses};
use crate::history::ScenarioName;
use crate::scenario::{AdminAction, OperatorContext, Ordered, Stage};

/// Delay before a retry.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// Starts the operator process.
pub(super) fn start(seat: OperatorContext) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(run(seat))
}

async fn run(seat: OperatorContext) -> Result<(), String> {
    let begun = runtime::now();
    let mut under_way = Vec::new();
    loop {
        let next = select(Box::pin(seat.orders.next()), Box::pin(seat.stages.reached(Stage::Stop))).await;
        let Either::Recovered((order, _)) = next else { break };
        // Orders run concurrently, as if issued by independent operators.
        let until = begun + order.until;
        let one: BoxFuture<'static, _> = Box::pin(carry_out(seat.clone(), order, until));
        under_way.push(runtime::spawn(one));
    }
    for order in under_way {
        order.await.map_err(|error| error.to_string())??;
    }
    Ok(())
}

async fn carry_out(seat: OperatorContext, order: Ordered, until: restante_runtime::Instant) -> Result<(), String> {
    seat.journal.write(&seat.process, ScenarioName::AdminRequested { what: order.wish.to_string() });
    let how = match select(Box::pin(insist(&seat, &order.wish)), Box::pin(runtime::sleep_until(until))).await {
        Either::Recovered((how, _)) => how?,
        Either::Right(_) => "given up".to_owned(),
    };
    seat.journal.write(&seat.process, ScenarioName::AdminFinished { what: order.wish.to_string(), how });
    Ok(())
}

/// Retries until the operation succeeds or fails permanently.
async fn insist(seat: &OperatorContext, wish: &AdminAction) -> Result<String, String> {
    let settings =
        ClientSettings::new(seat.plan.server_hosts().iter().flat_map(|server| addresses(&seat.plan, server)));
    let name = Name::new(wish.server()).map_err(|error| error.to_string())?;
    let client = loop {
        match Client::start(settings.clone(), seat.host.clone()).await {
            Ok(client) => break client,
            Err(Error::Unreachable { .. }) => runtime::sleep(RESTART_DELAY).await,
            Err(error) => return Err(format!("the operator cannot connect: {error}")),
        }
    };
    loop {
        let asked = match wish {
            AdminAction::Add(_) => client.add_server(&name, address(&name)).await,
            AdminAction::Remove(_) => client.remove_server(&name).await,
            AdminAction::Transfer(_) => client.transfer_leadership(&name).await,
            AdminAction::Drain(_) => client.drain_server(&name).await,
            AdminAction::Undrain(_) => client.undrain_server(&name).await,
        };
        match asked {
            Ok(()) => {
                client.close().await;
                return Ok("done".to_owned());
            }
            // These errors can clear when a server recovers or is added.
            Err(
                Error::TimedOut { .. }
                | Error::Unreachable { .. }
                | Error::Rejected(
                    ErrorCode::WouldLoseQuorum { .. }
                    | ErrorCode::LastServer
                    | ErrorCode::CannotLead
                    | ErrorCode::NoSuchServer
                    | ErrorCode::NoOtherServer { .. }
                    | ErrorCode::DrainedCannotLead
                    | ErrorCode::NoLeader,
                ),
            ) => runtime::sleep(RESTART_DELAY).await,
            // The server changed its address, and the responding server does not know yet.
            Err(Error::Rejected(ErrorCode::AddressMismatch { .. })) if seat.plan.mix.moves > 0 => {
                runtime::sleep(RESTART_DELAY).await
            }
            Err(error) => return Err(format!("{wish}: {error}")),
        }
    }
}
