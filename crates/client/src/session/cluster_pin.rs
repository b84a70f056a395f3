//! Keeps a client with one cluster.
//!
//! A server that has started without its data can form a second cluster at one of the client's addresses. So the client
//! stays with the first cluster that it reaches. It moves only to a cluster that was restored from its own, once its own
//! has stopped answering.

use std::time::Duration;

use restante_proto::ClusterId;

/// For how long only a restored cluster must have answered before the client moves to it. A copy may run beside its
/// origin, which must get time to restart.
const FOLLOW_AFTER: Duration = Duration::from_secs(5);
/// Maximum number of ids in each list, which bounds memory whatever the servers say.
const IDS_MAX: usize = 16;

/// The client's cluster, and what the client knows about others.
#[derive(Debug)]
pub(super) struct ClusterPin {
    id: Option<ClusterId>,
    /// Whether the application has named the cluster, so that no other will do.
    is_fixed: bool,
    /// The clusters whose backups continue this client's data.
    lineage: Vec<ClusterId>,
    /// Restored clusters that have run while the client's own did.
    copies: Vec<ClusterId>,
    successor: Option<Successor>,
}

/// A restored cluster that has answered since the client's own last did.
#[derive(Debug)]
struct Successor {
    id: ClusterId,
    /// Where and when it first answered. The client moves only on returning to this address, so that it has tried
    /// all others first.
    address: String,
    since: Duration,
}

fn remember(ids: &mut Vec<ClusterId>, id: ClusterId) {
    if !ids.contains(&id) {
        if ids.len() == IDS_MAX {
            ids.remove(0);
        }
        ids.push(id);
    }
}

impl ClusterPin {
    pub(super) fn new(fixed: Option<ClusterId>) -> Self {
        Self { id: fixed, is_fixed: fixed.is_some(), lineage: Vec::new(), copies: Vec::new(), successor: None }
    }

    /// The cluster that the client expects, once it has one.
    pub(super) fn id(&self) -> Option<ClusterId> {
        self.id
    }

    /// Records a welcome from the cluster `id`, which is the expected one or the first.
    pub(super) fn on_welcome(&mut self, id: ClusterId, restored_from: Option<ClusterId>) {
        self.id = Some(id);
        restored_from.into_iter().chain([id]).for_each(|id| remember(&mut self.lineage, id));
        if let Some(successor) = self.successor.take() {
            remember(&mut self.copies, successor.id);
        }
    }

    /// Records a welcome from a server without a leader. It may be of the client's cluster, which is then not gone.
    pub(super) fn on_leaderless_welcome(&mut self) {
        self.successor = None;
    }

    /// Records that the server at `address` belongs to the other cluster `id`. Returns whether that cluster may succeed
    /// the client's own. If the time has come, the client expects it from now on.
    pub(super) fn on_other(
        &mut self,
        now: Duration,
        address: &str,
        id: ClusterId,
        restored_from: Option<ClusterId>,
    ) -> bool {
        // A server that has joined a restored cluster later does not know its origin.
        let is_known = self.successor.as_ref().is_some_and(|successor| successor.id == id);
        let is_restored = is_known || restored_from.is_some_and(|origin| self.lineage.contains(&origin));
        if self.is_fixed || !is_restored || self.copies.contains(&id) {
            return false;
        }
        match &self.successor {
            Some(successor) if successor.id == id && successor.address == address => {
                if now >= successor.since + FOLLOW_AFTER {
                    self.id = Some(id);
                    self.successor = None;
                }
            }
            // The first address may have gone silent.
            Some(successor) if now < successor.since + 2 * FOLLOW_AFTER => {}
            _ => self.successor = Some(Successor { id, address: address.to_owned(), since: now }),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: ClusterId = ClusterId(1);
    const RESTORED: ClusterId = ClusterId(2);

    /// Lets `RESTORED` answer at each of the `seconds`, and returns the cluster that the client then expects.
    fn after(pin: &mut ClusterPin, origin: Option<ClusterId>, seconds: &[u64]) -> Option<ClusterId> {
        for at in seconds {
            pin.on_other(Duration::from_secs(*at), "a:1", RESTORED, origin);
        }
        pin.id()
    }

    fn pinned(fixed: Option<ClusterId>) -> ClusterPin {
        let mut pin = ClusterPin::new(fixed);
        pin.on_welcome(OWN, Some(ClusterId(9)));
        pin
    }

    #[test]
    fn only_a_restore_of_the_same_data_is_followed() {
        assert_eq!(after(&mut pinned(None), Some(OWN), &[0, 4]), Some(OWN));
        assert_eq!(after(&mut pinned(None), Some(OWN), &[0, 5]), Some(RESTORED));
        assert_eq!(after(&mut pinned(None), Some(ClusterId(9)), &[0, 5]), Some(RESTORED), "the same backup again");
        assert_eq!(after(&mut pinned(None), Some(ClusterId(8)), &[0, 5]), Some(OWN));
        assert_eq!(after(&mut pinned(None), None, &[0, 5]), Some(OWN));
        assert_eq!(after(&mut pinned(Some(OWN)), Some(OWN), &[0, 5]), Some(OWN));
    }

    #[test]
    fn copy_that_runs_beside_its_origin_is_not_followed() {
        let mut pin = pinned(None);
        after(&mut pin, Some(OWN), &[0]);
        pin.on_leaderless_welcome();
        assert_eq!(after(&mut pin, Some(OWN), &[5]), Some(OWN));
        pin.on_welcome(OWN, None);
        assert_eq!(after(&mut pin, Some(OWN), &[10, 20]), Some(OWN));
    }
}
