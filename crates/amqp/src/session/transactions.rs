//! The class `tx`: a channel holds its publishes and settlements back until `tx.commit`.
//!
//! A commit is not atomic. It submits the publishes in order, and the settlements once those have their outcomes. A failure in
//! between leaves some first publishes stored and the deliveries unacked, so the work is repeated and not lost.

use amq_protocol::protocol::{AMQPClass, tx};

use super::Shared;
use super::channel::Channel;
use super::errors::not_for_clients;
use super::publishing::Message;
use crate::failure::{Code, Failure};

/// The open transactions of one connection may hold this many times the payload limit, or times [`PAYLOAD_BYTES_MIN`].
const HELD_PAYLOADS_MAX: usize = 4;
const PAYLOAD_BYTES_MIN: usize = 4 << 20;
/// Memory that a held message takes besides its content, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 256;

/// The class and method ids of `tx.commit`.
pub(super) const COMMIT: (u16, u16) = (90, 20);

/// The publishes of a channel since its last commit or rollback.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    messages: Vec<Message>,
    /// Their part of [`Shared::transaction_bytes`].
    bytes: usize,
}

impl Transaction {
    pub fn hold(&mut self, shared: &mut Shared, message: Message) -> Result<(), Failure> {
        let bytes = message.bytes() + MESSAGE_OVERHEAD_BYTES;
        let limit = HELD_PAYLOADS_MAX * shared.terms.max_payload.max(PAYLOAD_BYTES_MIN);
        if shared.transaction_bytes + bytes > limit {
            let reason = format_args!(
                "the open transactions of this connection exceed {limit} bytes; commit more often, or use publisher confirms"
            );
            return Err(Failure::new(Code::PreconditionFailed, reason));
        }
        shared.transaction_bytes += bytes;
        self.bytes += bytes;
        self.messages.push(message);
        Ok(())
    }

    fn take(&mut self, shared: &mut Shared) -> Vec<Message> {
        shared.transaction_bytes -= std::mem::take(&mut self.bytes);
        std::mem::take(&mut self.messages)
    }
}

impl Channel {
    pub fn on_tx(&mut self, shared: &mut Shared, method: tx::AMQPMethod) -> Result<(), Failure> {
        use tx::AMQPMethod::{Commit, CommitOk, Rollback, RollbackOk, Select, SelectOk};
        let refused = |reason| Err(Failure::new(Code::PreconditionFailed, reason));
        match (method, &mut self.transaction) {
            (Select(_), _) if self.confirms.is_some() => return refused("cannot switch from confirm to tx mode"),
            (Select(_), transaction) => {
                transaction.get_or_insert_default();
                self.send(shared, AMQPClass::Tx(SelectOk(tx::SelectOk {})));
            }
            (Commit(_) | Rollback(_), None) => return refused("channel is not transactional"),
            (Commit(_), Some(transaction)) => {
                transaction.take(shared).into_iter().for_each(|message| self.submit(shared, message));
                self.deliveries.commit(shared);
                self.reply_after_commit(Some(AMQPClass::Tx(CommitOk(tx::CommitOk {}))));
            }
            (Rollback(_), Some(_)) => {
                self.roll_back(shared);
                self.send(shared, AMQPClass::Tx(RollbackOk(tx::RollbackOk {})));
            }
            _ => return Err(not_for_clients()),
        }
        Ok(())
    }

    /// Discards the publishes of the open transaction, if there is one. The deliveries that it has settled are unacked again.
    pub fn roll_back(&mut self, shared: &mut Shared) {
        self.transaction.iter_mut().for_each(|transaction| drop(transaction.take(shared)));
        self.deliveries.roll_back();
    }
}
