//! A consumer that nacks, dead-letters and acks-and-sends the messages of an inbox.

use std::pin::pin;

use futures::future::{Either, select};
use rand::RngExt;
use restante_client::{Client, Consumer, Delivery, Error};

use super::Recorder;
use super::worker::{draw_action, draw_leaving, nack_of, record_delivery, results};
use crate::history::{JobAction, JobEvent, Place};
use crate::scenario::{ClientContext, Stage};
use crate::workloads::calls::{outcome_of, persist};
use crate::workloads::client::until_leaving;

pub(super) async fn run(mut ctx: ClientContext, client: Client) -> Result<(), String> {
    let (stages, recorder) = (ctx.stages.clone(), Recorder::new(&ctx));
    while !stages.have_reached(Stage::Stop) {
        let id = recorder.start(|consumer| JobEvent::Consuming { consumer, lease_ms: 0, extends: false });
        let prefetch = ctx.rng.random_range(1..=4);
        let mut consumer = persist("consuming an inbox", || client.consume(Place::Inbox.name(), prefetch)).await?;
        let leaves = draw_leaving(&mut ctx);
        loop {
            let delivery = match select(pin!(until_leaving(&stages, leaves)), pin!(consumer.next())).await {
                // A delayed request of an earlier consumer can take the inbox over.
                Either::Left(_) | Either::Right((Some(Err(Error::Fenced { .. })), _)) => break,
                Either::Right((Some(Ok(delivery)), _)) => delivery,
                Either::Right((end, _)) => return Err(format!("the consumer of {} ended: {end:?}", Place::Inbox)),
            };
            let lease = record_delivery(&recorder, id, Place::Inbox, &delivery);
            // Only a new consumer gets a message again that was not settled.
            if !settle(&mut ctx, &consumer, &delivery, lease).await {
                break;
            }
        }
        recorder.write(JobEvent::Closing { consumer: id });
        outcome_of(&consumer.close().await);
    }
    Ok(())
}

/// Returns whether the message is known to be settled.
async fn settle(ctx: &mut ClientContext, consumer: &Consumer, delivery: &Delivery, lease: u64) -> bool {
    let (recorder, action) = (Recorder::new(ctx), draw_action(ctx, Place::Inbox, delivery));
    let call = recorder.start(|call| JobEvent::Settling { call, lease, action });
    let result = match (action, nack_of(action, lease)) {
        (_, Some(nack)) => delivery.nack(nack).await,
        (JobAction::Drop, _) => return false,
        (JobAction::AckAndSend, _) => delivery.ack_and_send(results(ctx, call)).await,
        _ => {
            delivery.ack();
            consumer.flush().await
        }
    };
    // A consumer that is fenced does not learn whether its last command was applied.
    recorder
        .finish(call, &result.map_err(|error| if let Error::Fenced { .. } = error { Error::Forgotten } else { error }))
}
