//! Streams that servers open for senders that have none of their own. A server closes one before it forgets it: nobody else ever would, and it
//! counts among its sender's.

use std::collections::{BTreeMap, BTreeSet};

use super::model::Model;

/// The streams that servers told of, each in its present life: those that it has now, and all that it ever had.
#[derive(Debug, Default)]
pub(super) struct Lent(BTreeMap<String, [BTreeSet<u64>; 2]>);

impl Lent {
    /// Reads what a host told.
    pub fn read(&mut self, host: &str, kind: &str, detail: &str) {
        if kind == "node" {
            // What it had before stays open until it has been silent for long.
            self.0.remove(host);
        } else if !detail.is_empty() || self.0.contains_key(host) {
            let [now, ever] = self.0.entry(host.to_owned()).or_default();
            *now = detail.split(' ').filter_map(|id| id.parse().ok()).collect();
            ever.extend(now.iter());
        }
    }

    /// A stream that a server has forgotten, and that is open.
    pub fn forgotten(&self, host: &str, model: &Model) -> Option<u64> {
        let [now, ever] = self.0.get(host)?;
        let is_open = |stream: &&u64| model.streams.iter().any(|open| open.id.0 == **stream);
        ever.difference(now).find(is_open).copied()
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::command::Command;
    use restante_proto::{Id, Origin};

    use super::super::model::Told;
    use super::*;

    #[test]
    fn a_stream_is_closed_before_it_is_forgotten() {
        let (mut model, mut told) = (Model::default(), Told::new());
        let mut apply = |model: &mut Model, index, command: Command<'_>| {
            model.command(Origin { incarnation: 1, boot: 1 }, Id::at(index, 0), &command, b"", &mut told);
        };
        let stream = Id::at(2, 0);
        apply(&mut model, 1, Command::Register { nonce: 1, name: "alice", home: "a" });
        apply(&mut model, 2, Command::OpenStream { nonce: 2, name: "alice" });
        let mut lent = Lent::default();
        lent.read("a", "own-streams", "");
        lent.read("a", "own-streams", &format!("{} 99", stream.0));
        assert_eq!(lent.forgotten("a", &model), None);
        lent.read("a", "own-streams", "99");
        assert_eq!(lent.forgotten("a", &model), Some(stream.0));
        assert_eq!(lent.forgotten("b", &model), None);
        apply(&mut model, 3, Command::CloseStream { nonce: 3, stream });
        assert_eq!(lent.forgotten("a", &model), None);
        // Whoever starts anew knows nothing of any.
        apply(&mut model, 4, Command::OpenStream { nonce: 4, name: "alice" });
        lent.read("a", "own-streams", &Id::at(4, 0).0.to_string());
        lent.read("a", "node", "incarnation=1 boot=2");
        lent.read("a", "own-streams", "");
        assert_eq!(lent.forgotten("a", &model), None);
    }
}
