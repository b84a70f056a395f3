//! Tracks the producers that servers open for sessionless senders. A server must close such a producer before dropping
//! it from its pool, because a leaked one counts against the sender's quota.

use std::collections::{BTreeMap, BTreeSet};

use restante_runtime::Event;

use super::model::Model;

/// For each server process: the producers now in its pool, and all that ever were.
#[derive(Debug, Default)]
pub(super) struct PooledProducers(BTreeMap<String, [BTreeSet<u64>; 2]>);

impl PooledProducers {
    /// Records one event from a host.
    pub fn read(&mut self, host: &str, event: &Event) {
        if let Event::ReplicaStarted { .. } = event {
            // The producers of a previous process stay open until their idle timeout.
            self.0.remove(host);
        } else if let Event::PooledProducers(ids) = event
            && (!ids.is_empty() || self.0.contains_key(host))
        {
            let [now, ever] = self.0.entry(host.to_owned()).or_default();
            *now = ids.iter().copied().collect();
            ever.extend(now.iter());
        }
    }

    /// Returns a producer that `host` dropped from its pool but that is still open.
    pub fn leaked(&self, host: &str, model: &Model) -> Option<u64> {
        let [now, ever] = self.0.get(host)?;
        let is_open = |producer: &&u64| model.producers.iter().any(|open| open.id.0 == **producer);
        ever.difference(now).find(is_open).copied()
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::command::Command;
    use restante_proto::operation::Operation;
    use restante_proto::{Id, Origin, samples};

    use super::super::model::Effects;
    use super::*;

    #[test]
    fn pooled_producer_is_closed_before_it_is_dropped() {
        let (mut model, mut effects) = (Model::default(), Effects::new());
        let mut apply = |model: &mut Model, index, command: Command<'_>| {
            model.command(Origin { replica_id: 1, boot: 1 }, Id::at(index, 0), &command, b"", &mut effects);
        };
        let producer = Id::at(2, 0);
        apply(&mut model, 1, samples::register(1, "alice", "a"));
        apply(&mut model, 2, samples::open_producer(2, "alice"));
        let mut pooled = PooledProducers::default();
        pooled.read("a", &Event::PooledProducers(Vec::new()));
        pooled.read("a", &Event::PooledProducers(vec![producer.0, 99]));
        assert_eq!(pooled.leaked("a", &model), None);
        pooled.read("a", &Event::PooledProducers(vec![99]));
        assert_eq!(pooled.leaked("a", &model), Some(producer.0));
        assert_eq!(pooled.leaked("b", &model), None);
        apply(&mut model, 3, Operation::CloseProducer { producer }.command(3));
        assert_eq!(pooled.leaked("a", &model), None);
        // A restarted server is not responsible for its earlier producers.
        apply(&mut model, 4, samples::open_producer(4, "alice"));
        pooled.read("a", &Event::PooledProducers(vec![Id::at(4, 0).0]));
        pooled.read("a", &Event::ReplicaStarted { replica_id: 1, boot: 2, cluster: 1 });
        pooled.read("a", &Event::PooledProducers(Vec::new()));
        assert_eq!(pooled.leaked("a", &model), None);
    }
}
