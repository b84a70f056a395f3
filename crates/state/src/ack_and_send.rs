//! Acks a delivery and sends its results atomically.
//!
//! Everything that can fail is checked first, and nothing is changed until all checks have passed.

use std::io;

use restante_proto::limits::FANOUT_MAX;
use restante_proto::queue::LeaseStatus;
use restante_proto::sharing::{AckAndSend, Delivered};
use restante_proto::{Id, Offset, SendOutcome, SendRejection};

use super::StateMachine;
use super::apply::{CommandContext, EffectSink};
use super::fanout::{Claims, NotSent, Outgoing, too_many};
use super::queue::Ending;

impl StateMachine {
    /// `send` has the contents of all results.
    pub(super) fn ack_and_send(
        &mut self,
        send: &Outgoing<'_>,
        operation: &AckAndSend,
        emit: EffectSink<'_>,
    ) -> Result<SendOutcome, NotSent> {
        match self.delivery_status(send.context, &operation.ack)? {
            LeaseStatus::Leased => {}
            ended => return Err(SendRejection::DeliveryEnded(ended).into()),
        }
        let (mut claims, mut results, mut contents) = (Claims::default(), Vec::new(), send.contents);
        let (mut inboxes, mut full) = (0, 0);
        for (id, header) in (send.context.id.0..).zip(&operation.results) {
            let content;
            (content, contents) = contents.split_at(header.content_bytes as usize);
            let mut result = Outgoing {
                to: header.to.target(),
                options: header.options,
                sizes: std::slice::from_ref(&header.content_bytes),
                contents: content,
                ..*send
            };
            result.context.id = Id(id);
            let route = self.route(&result, content.len() as u64, &claims)?;
            claims.add(&route, content.len() as u64);
            (inboxes, full) = (inboxes + route.recipients.len() as u32, full + route.skipped.len() as u32);
            if inboxes + full > FANOUT_MAX as u32 {
                return Err(too_many(inboxes + full));
            }
            results.push((result, route));
        }
        self.ack_delivery(send.context, &operation.ack, emit)?;
        for (result, route) in results {
            self.store(&result, &route, emit)?;
        }
        Ok(SendOutcome::Reached { inboxes, full })
    }

    /// [`LeaseStatus::Leased`] if the delivery can be acked, or else why not.
    fn delivery_status(&self, context: CommandContext<'_>, delivered: &Delivered) -> io::Result<LeaseStatus> {
        Ok(match delivered {
            Delivered::Lease { consumer, tag } => self.lease_status(context.principal(), *consumer, *tag),
            Delivered::Inbox { client, registration, epoch, offset: Offset(offset) } => {
                let client = self.registry.key_of(context.namespace(), client).map(|key| self.registry.get(key));
                let client = client.filter(|client| client.id == *registration && context.acting.may_use(client.owner));
                match client.map(|client| &client.inbox) {
                    Some(inbox) if inbox.epoch() != *epoch => LeaseStatus::Expired,
                    Some(inbox) if !(1..=inbox.end()).contains(offset) => LeaseStatus::NotGranted,
                    Some(inbox) if inbox.log.first(&self.messages.spans, *offset, *offset)?.is_some() => {
                        LeaseStatus::Leased
                    }
                    // An inbox does not record how a message has left it.
                    Some(_) => LeaseStatus::Forgotten,
                    None => LeaseStatus::Expired,
                }
            }
            Delivered::Cursor { cursor, offset } => match self.check_cursor(context.acting, cursor) {
                Ok((_, position)) if offset.0 <= position => LeaseStatus::Acked,
                Ok((key, _)) if offset.0 > self.registry.get(key).inbox.end() => LeaseStatus::NotGranted,
                Ok(_) => LeaseStatus::Leased,
                Err(_) => LeaseStatus::Expired,
            },
        })
    }

    /// Acks a delivery whose status is [`LeaseStatus::Leased`].
    fn ack_delivery(
        &mut self,
        context: CommandContext<'_>,
        delivered: &Delivered,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        match delivered {
            Delivered::Lease { consumer, tag } => {
                if let Some(mut taken) = self.consumers.take(self.id_base.strip(*consumer)) {
                    self.end_leases(&mut taken, tag.0..tag.0 + 1, Ending::Ack, emit)?;
                    self.put_consumer(taken);
                }
            }
            Delivered::Inbox { registration, offset, .. } => {
                if let Some(key) = self.registry.key(*registration) {
                    self.apply_ack(key, Offset(0), &[(*offset, *offset)], emit)?;
                }
            }
            Delivered::Cursor { cursor, offset } => drop(self.commit_cursor(context, cursor, *offset, false)),
        }
        Ok(())
    }
}
