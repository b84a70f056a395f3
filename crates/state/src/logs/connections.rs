//! Ends connections.

use restante_proto::Id;

use super::work::Logs;
use crate::catalog::changes::DirtyKey;
use crate::catalog::queuing::consumers::Life;
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::effect::Effect;

impl Logs<'_> {
    /// Ends an open connection, and returns the number of objects that this has changed. It only marks the consumers and
    /// exclusive queues. Their messages are returned or deleted from the end of the entry on, within its budget.
    pub(crate) fn end_connection(&mut self, id: Id, emit: EffectSink<'_>) -> usize {
        let connection = self.catalog.id_base.apply(id);
        let now = self.catalog.time;
        self.catalog.connections.remove(id);
        self.catalog.changes.record_removed(id, DirtyKey::Connection(id));
        emit(Effect::ConnectionEnded { connection });
        if let Some(producer) = self.catalog.producers.key(connection) {
            self.close_producer(producer, emit);
        }
        let consumers = Vec::from_iter(self.catalog.consumers.of_connection(id));
        for consumer in &consumers {
            let Some(mut taken) = self.catalog.consumers.take(*consumer) else { continue };
            taken.consumer.unsubscribe();
            self.catalog.unlink(&mut taken, Life::ENDING, emit);
            self.put_consumer(taken);
        }
        let queues = self.catalog.lifetimes.exclusive_to(id).clone();
        for queue in &queues {
            let Some(key) = self.catalog.owner_of(*queue) else { continue };
            self.catalog.change_declared(key, |it| it.abandon(now));
        }
        self.work.has_ended_connection = true;
        let marked = consumers.len() + queues.len();
        self.budget.spend_units(Task::Release, marked as u64);
        1 + marked
    }
}
