//! Whether this server is in touch with the leader. If not, it serves nobody.

use std::time::Duration;

use openraft_rt::Instant as _;
use openraft_rt::watch::WatchReceiver as _;

use crate::node::Node;
use restante_proto::Refusal;
use restante_runtime as runtime;
use restante_runtime::Instant;

/// A leader whose entries were refused for want of room tries again within this time.
const REFUSED: Duration = Duration::from_secs(2);
/// The least time after which a follower that applies what is committed too late counts as out of touch. A disk may
/// well take a second for a sync while others write to it.
const LATE: Duration = Duration::from_secs(2);
/// The least time after which a home counts as out of touch that hears the leader and does not reach it. It may have to
/// look for it at several addresses.
const OUT_OF_REACH: Duration = Duration::from_secs(4);

/// A home that has not heard of a leader for too long may be behind without knowing: it delivers nothing more and sends
/// its clients elsewhere. So does one whose disk hangs, is too slow, or has no room for a leader's entries: it hears
/// the leader, and falls behind none the less; and one that hears the leader and finds no way to it.
#[derive(Debug, Default)]
pub(super) struct Touch {
    /// When it last heard of a leader, or a majority answered it. Kept over a change of leader: who led until now has
    /// heard of no leader for long, and who leads since now has not yet had an answer.
    last: Option<Instant>,
    lag: Lag,
    alone: Alone,
}

impl Touch {
    /// Serves clients or sends them elsewhere, also if this server `idles` for another reason.
    pub fn look(&mut self, node: &Node, idles: bool) {
        let patience = node.settings.patience();
        let (acknowledged, alone, leads) = {
            let metrics = node.raft.metrics();
            let metrics = metrics.borrow_watched();
            let leads = metrics.current_leader == Some(node.me.incarnation);
            let voters = metrics.membership_config.membership().voter_ids().count();
            (
                metrics.last_quorum_acked.filter(|_| leads).map(|at| runtime::now() - at.elapsed()),
                leads && voters == 1,
                leads,
            )
        };
        self.last = self.last.max(node.heard.last()).max(acknowledged).max(alone.then(runtime::now));
        let in_touch = self.last.is_some_and(|at| runtime::now().saturating_duration_since(at) <= patience);
        let is_alone = self.alone.is_for_long(leads && !in_touch, runtime::now(), patience.max(LATE));
        node.raft.runtime_config().heartbeat(!is_alone);
        let left_behind =
            node.health.refused().is_some_and(|at| runtime::now().saturating_duration_since(at) <= REFUSED);
        let committed = node.heard.committed();
        let applied = if leads { committed } else { node.office.applied().0.map_or(0, |id| id.index) };
        let late = self.lag.is_late(committed, applied, runtime::now(), patience.max(LATE));
        // While it leads, the way to the leader before means nothing.
        let lost_way = node.heard.out_of_reach().filter(|_| !leads);
        let lost_way =
            lost_way.is_some_and(|since| runtime::now().saturating_duration_since(since) > patience.max(OUT_OF_REACH));
        let in_touch = in_touch && !left_behind && !late && !lost_way && !node.health.hangs();
        let closed = node.hub.lock().closed_for.clone();
        let close_for = match (in_touch, idles) {
            (false, _) => Some(Refusal::NoLeader),
            (true, true) => Some(Refusal::Drained),
            (true, false) => None,
        };
        // A server that stops does so for good.
        if closed == close_for || closed == Some(Refusal::Stopping) {
            return;
        }
        match &close_for {
            None if closed == Some(Refusal::Drained) => tracing::info!("serving clients again"),
            None => runtime::probe("a home in touch again"),
            Some(Refusal::Drained) => {
                runtime::probe("a home drained");
                tracing::info!("this server is drained or damaged: clients are sent elsewhere");
            }
            Some(_) => {
                runtime::probe("a home out of touch");
                tracing::warn!(
                    left_behind,
                    late,
                    lost_way,
                    hangs = node.health.hangs(),
                    "out of touch with the leader, behind it, or without a disk: clients are sent elsewhere"
                );
            }
        }
        node.hub.close_for(close_for);
    }
}

/// How long a follower takes to apply what it was told is committed. With a slow disk it hears the leader, and falls
/// behind none the less.
#[derive(Debug, Default)]
struct Lag {
    /// An index that was committed, and when that was heard.
    target: Option<(u64, Instant)>,
    late: bool,
}

impl Lag {
    /// Whether it takes longer than `patience`, or did so the last time that it got there.
    fn is_late(&mut self, committed: u64, applied: u64, now: Instant, patience: Duration) -> bool {
        match self.target {
            Some((target, since)) if applied < target => self.late |= now.saturating_duration_since(since) > patience,
            reached => {
                self.late &= reached.is_some_and(|(_, since)| now.saturating_duration_since(since) > patience);
                self.target = (applied < committed).then_some((committed, now));
            }
        }
        self.late
    }
}

/// A leader whom no majority answers. After a while it falls silent. Whoever hears it serves clients in vain, and votes
/// for nobody else: a majority that needs that vote would have no leader.
#[derive(Debug, Default)]
struct Alone {
    since: Option<Instant>,
}

impl Alone {
    /// Whether it has been so for longer than `patience`. A time in which this server stood still does not count.
    fn is_for_long(&mut self, cut_off: bool, now: Instant, patience: Duration) -> bool {
        self.since = if cut_off { self.since.or(Some(now)) } else { None };
        self.since.is_some_and(|since| now.saturating_duration_since(since) > patience)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_is_late_until_it_has_caught_up_in_time() {
        let begin = runtime::now();
        let mut lag = Lag::default();
        let mut is_late = |seconds, committed, applied| {
            lag.is_late(committed, applied, begin + Duration::from_secs(seconds), Duration::from_secs(3))
        };
        assert!(!is_late(0, 10, 10));
        assert!(!is_late(1, 20, 10));
        assert!(!is_late(4, 30, 19), "it has three seconds");
        assert!(is_late(5, 40, 19));
        assert!(is_late(6, 40, 20), "it has come to 20 too late, and 40 is the next");
        assert!(is_late(8, 50, 39));
        assert!(!is_late(9, 50, 40), "that took no longer than it may");
        assert!(!is_late(10, 50, 50));
        assert!(!is_late(99, 51, 50), "nothing was to be applied until now");
        assert!(!is_late(102, 51, 50));
        assert!(is_late(103, 51, 50));
        assert!(is_late(104, 51, 51), "the last time it was late");
        assert!(!is_late(105, 51, 51));
    }

    #[test]
    fn a_leader_is_alone_for_long_only_while_it_is_awake() {
        let begin = runtime::now();
        let (mut alone, patience) = (Alone::default(), Duration::from_secs(2));
        let mut long = |cut_off, seconds| alone.is_for_long(cut_off, begin + Duration::from_secs(seconds), patience);
        assert!(!long(false, 0));
        assert!(!long(true, 99), "it stood still, and the others may answer in a moment");
        assert!(!long(true, 101));
        assert!(long(true, 102));
        assert!(!long(false, 103));
        assert!(!long(true, 104));
    }
}
