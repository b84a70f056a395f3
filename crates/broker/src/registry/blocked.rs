//! The connections whose next message is blocked by a quota, in the order in which they began to wait.
//!
//! Sending a blocked message again would write it to the log again, on every server. So it waits here until the local state has
//! room for it. [`crate::replication::blocked`] finds that out.

use std::collections::BTreeMap;
use std::ops::Bound;

use parking_lot::Mutex;
use restante_proto::messaging::sharing::Recipients;
use restante_proto::routing::ConnectionId;
use restante_proto::security::auth::Actor;
use tokio::sync::{Notify, oneshot};

use crate::message::OutgoingMessage;

/// A blocked message, and who sends it.
pub(crate) struct Blocked {
    pub actor: Actor,
    pub connection: ConnectionId,
    pub message: OutgoingMessage,
    /// Dropped when the message may be sent again.
    _resume: oneshot::Sender<()>,
}

#[derive(Default)]
struct Line {
    last_number: u64,
    waiting: BTreeMap<u64, Blocked>,
}

/// All blocked publishers of a server. Its lock may be taken while the state is locked.
#[derive(Default)]
pub(crate) struct BlockedPublishers {
    line: Mutex<Line>,
    /// Notified when a publisher begins to wait.
    pub arrived: Notify,
}

/// Removes a publisher from the line when it is dropped.
struct Place<'a> {
    publishers: &'a BlockedPublishers,
    number: u64,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.publishers.line.lock().waiting.remove(&self.number);
    }
}

impl BlockedPublishers {
    /// Waits until `message` may be sent again. Cancelling it gives up the place in the line.
    pub async fn wait_for_room(&self, actor: Actor, connection: ConnectionId, message: OutgoingMessage) {
        let (resume, resumed) = oneshot::channel();
        let _place = {
            let mut line = self.line.lock();
            line.last_number += 1;
            let number = line.last_number;
            line.waiting.insert(number, Blocked { actor, connection, message, _resume: resume });
            Place { publishers: self, number }
        };
        self.arrived.notify_one();
        let _ = resumed.await;
    }

    /// Who has sent the blocked message of `connection`, and to whom.
    pub fn find(&self, connection: ConnectionId) -> Option<(Actor, Recipients)> {
        let line = self.line.lock();
        let blocked = line.waiting.values().find(|it| it.connection == connection)?;
        Some((blocked.actor.clone(), blocked.message.to.clone()))
    }

    pub fn is_empty(&self) -> bool {
        self.line.lock().waiting.is_empty()
    }

    /// Resumes the first publisher after the number `after` if `has_room` says so. Returns its number, or `None` if there is none.
    pub fn review_next(&self, after: u64, has_room: impl FnOnce(&Blocked) -> bool) -> Option<u64> {
        let waiting = &mut self.line.lock().waiting;
        let (&number, blocked) = waiting.range((Bound::Excluded(after), Bound::Unbounded)).next()?;
        if has_room(blocked) {
            waiting.remove(&number);
        }
        Some(number)
    }
}
