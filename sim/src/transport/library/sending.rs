//! Sends, delivery receipts and requests.

use std::time::Duration;

use restante_client::{BatchAckFuture, Client, Error, Producer, PublishAckFuture, RequestError, Requester};
use restante_proto::Name;
use restante_proto::messaging::sharing::{Address, Recipients};
use restante_runtime as runtime;

use super::Library;
use super::translate::{self, failure, sent};
use crate::history::{Label, Message, Observation, Outcome, Reply};
use crate::transport::turns::{self, Turn};

/// Sends through the client's implicit producer.
pub(super) async fn send_one(client: &Client, to: Recipients, message: &Message) -> Reply {
    let message = translate::message(message);
    let result = match to {
        Recipients::Topic(topic) => client.publish(&topic, message).await,
        Recipients::Queue(queue) => client.queue(&queue).send(message).await,
        Recipients::Job(job) => client.queue(&job.queue).send(translate::related(message, &job)).await,
        to => client.send_to(to, message).await,
    };
    Reply::Sent(vec![sent(result)])
}

async fn queue_batch(producer: &Producer, to: Recipients, messages: &[Message]) -> Result<BatchAckFuture, Error> {
    let messages: Vec<_> = messages.iter().map(translate::message).collect();
    match to {
        Recipients::Client(name) => producer.send_batch(&name, messages).await,
        to => producer.send_batch_to(to, messages).await,
    }
}

impl Library {
    /// Queues the messages in the producer's turn, and then waits for their publish acks.
    pub(super) async fn send(&self, turn: Option<Turn<Producer>>, to: Recipients, messages: &[Message]) -> Outcome {
        let (producer, next) = turns::wait(turn).await?;
        if !messages.iter().any(|it| it.options.receipt) && self.chance(if messages.len() > 1 { 0.7 } else { 0.1 }) {
            let queued = queue_batch(&producer, to, messages).await;
            let _ = next.send(producer);
            let outcomes =
                queued.map_err(failure)?.await.map_or_else(|it| it.outcomes, |acks| acks.into_iter().map(Ok).collect());
            return Ok(Reply::Sent(outcomes.into_iter().map(|outcome| sent(outcome.map_err(Error::Send))).collect()));
        }
        let mut queued = Vec::new();
        let mut outcomes = Vec::new();
        for message in messages {
            queued.push(self.queue(&producer, to.clone(), message).await);
        }
        let _ = next.send(producer);
        for ack in queued {
            outcomes.push(sent(async { Ok(ack?.await?) }.await));
        }
        Ok(Reply::Sent(outcomes))
    }

    async fn queue(&self, producer: &Producer, to: Recipients, message: &Message) -> Result<PublishAckFuture, Error> {
        let built = translate::message(message);
        if let Some(label) = Label::of(&message.payload).filter(|_| message.options.receipt) {
            let tracked = producer.send_with_receipt(to, built).await?;
            let journal = self.ctx.journal.clone();
            let process = self.ctx.process.clone();
            runtime::spawn(async move {
                tracked.receipt.await.map(|it| journal.write(&process, Observation::Receipt(label, it)))
            });
            return Ok(tracked.ack);
        }
        match (self.chance(0.7), to) {
            (true, Recipients::Client(name)) => producer.send(&name, built).await,
            (true, Recipients::Queue(name)) => producer.send_to_queue(&name, built).await,
            (true, Recipients::Job(job)) => producer.send_to_queue(&job.queue, translate::related(built, &job)).await,
            (true, Recipients::Topic(name)) => producer.publish(&name, built).await,
            (_, to) => producer.send_to(to, built).await,
        }
    }

    /// Reuses an idle requester of the sender, so that late replies meet later requests.
    pub(super) async fn request(
        &self,
        client: &Client,
        from: Name,
        to: Address,
        message: &Message,
        timeout: Duration,
    ) -> Outcome {
        let mut requester = match self.with(|handles| handles.requesters.extract_if(.., |it| it.0 == from).next()) {
            Some((_, requester)) => requester,
            None => Requester::open(client, &from).await.map_err(failure)?,
        };
        let message = translate::message(message);
        let result = match to {
            Address::Inbox(name) => requester.request(&name, message, timeout).await,
            Address::Queue(name) => requester.request_queue(&name, message, timeout).await,
            to => requester.request_to(to, message, timeout).await,
        };
        if let Some(handles) = &mut *self.handles.lock() {
            handles.requesters.push((from, requester));
        }
        match result {
            Ok(reply) => Ok(Reply::Replied(Some(translate::delivery(&reply)))),
            Err(RequestError::NoReply { .. }) => Ok(Reply::Replied(None)),
            Err(RequestError::Send(error)) => Ok(Reply::Sent(vec![Ok(sent(Err(error.into()))?)])),
            Err(RequestError::Client(error)) => Err(failure(error)),
            Err(other) => unreachable!("the transport does not know the error {other:?}"),
        }
    }
}
