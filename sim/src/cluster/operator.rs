//! The operator: carries out what the plan wants of the cluster's membership, through the client library, asking again
//! until it is so or its time is over.

use std::time::Duration;

use futures::future::{Either, select};
use restante_client::{Client, ClientSettings, Error};
use restante_proto::{Name, Refusal};
use restante_runtime as runtime;
use restante_runtime::BoxFuture;

use super::{address, addresses};
use crate::history::What;
use crate::scenario::{OperatorSeat, Order, Stage, Wish};

/// The pause before something is asked again.
const PAUSE: Duration = Duration::from_millis(100);

/// See `start_server` for why it is boxed here.
pub(super) fn start(seat: OperatorSeat) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(run(seat))
}

async fn run(seat: OperatorSeat) -> Result<(), String> {
    let begun = runtime::now();
    let mut under_way = Vec::new();
    loop {
        let next = select(Box::pin(seat.orders.next()), Box::pin(seat.stages.reached(Stage::Stop))).await;
        let Either::Left((order, _)) = next else { break };
        // One does not wait for the other: operators do not talk to each other either.
        let until = begun + order.until;
        let one: BoxFuture<'static, _> = Box::pin(carry_out(seat.clone(), order, until));
        under_way.push(runtime::spawn(one));
    }
    for order in under_way {
        order.await.map_err(|error| error.to_string())??;
    }
    Ok(())
}

async fn carry_out(seat: OperatorSeat, order: Order, until: restante_runtime::Instant) -> Result<(), String> {
    seat.journal.write(&seat.process, What::Ordered { what: order.wish.to_string() });
    let how = match select(Box::pin(insist(&seat, &order.wish)), Box::pin(runtime::sleep_until(until))).await {
        Either::Left((how, _)) => how?,
        Either::Right(_) => "given up".to_owned(),
    };
    seat.journal.write(&seat.process, What::CarriedOut { what: order.wish.to_string(), how });
    Ok(())
}

/// Asks until there is an answer that will not change by itself.
async fn insist(seat: &OperatorSeat, wish: &Wish) -> Result<String, String> {
    let settings =
        ClientSettings::new(seat.plan.server_hosts().iter().flat_map(|server| addresses(&seat.plan, server)));
    let name = Name::new(wish.server()).map_err(|error| error.to_string())?;
    let client = loop {
        match Client::start(settings.clone(), seat.host.clone()).await {
            Ok(client) => break client,
            Err(Error::Unreachable { .. }) => runtime::sleep(PAUSE).await,
            Err(error) => return Err(format!("the operator cannot connect: {error}")),
        }
    };
    loop {
        let asked = match wish {
            Wish::Add(_) => client.add_server(&name, address(&name)).await,
            Wish::Remove(_) => client.remove_server(&name).await,
            Wish::Transfer(_) => client.transfer_leadership(&name).await,
            Wish::Drain(_) => client.drain_server(&name).await,
            Wish::Undrain(_) => client.undrain_server(&name).await,
        };
        match asked {
            Ok(()) => {
                client.close().await;
                return Ok("done".to_owned());
            }
            // The rest may be up in a moment, or somebody else be added.
            Err(
                Error::TimedOut { .. }
                | Error::Unreachable { .. }
                | Error::Refused(
                    Refusal::WouldLoseQuorum { .. }
                    | Refusal::LastServer
                    | Refusal::CannotLead
                    | Refusal::NoSuchServer
                    | Refusal::NobodyElseServes { .. }
                    | Refusal::DrainedCannotLead
                    | Refusal::NoLeader,
                ),
            ) => runtime::sleep(PAUSE).await,
            // It has moved, and whoever answers has not heard so.
            Err(Error::Refused(Refusal::ServerElsewhere { .. })) if seat.plan.mix.moves > 0 => {
                runtime::sleep(PAUSE).await
            }
            Err(error) => return Err(format!("{wish}: {error}")),
        }
    }
}
