//! Readers that a server has by all accounts, and does not know of: they were attached to the process that it was before it
//! stopped, or by a copy of their request that came late. Who came back has another epoch by now, or another home; of the others
//! nobody would ever say that they are gone.

use std::time::Duration;

use super::node::Node;
use restante_proto::{Id, RegistrationId};
use restante_runtime as runtime;
use restante_runtime::Instant;

/// How often this server looks, and how long readers have to come back to it after it has started.
const ROUND: Duration = Duration::from_secs(1);
/// How many of its clients it looks at each time.
const CLIENTS: usize = 1000;

/// How far the search has come.
pub(super) struct Ghosts {
    looked: Instant,
    after: RegistrationId,
    /// What was said last of those who are gone.
    said: u64,
}

impl Ghosts {
    /// Begins with the first client.
    pub fn new() -> Self {
        Self { looked: runtime::now(), after: Id(0), said: 0 }
    }

    /// Says of some of those who are not here that they are gone, if it is time to look.
    pub fn look(&mut self, node: &Node) {
        // A state that is behind lists readers who have moved on.
        if node.hub.lock().closed_for.is_some() {
            self.looked = runtime::now();
        }
        if runtime::now().saturating_duration_since(self.looked) < ROUND {
            return;
        }
        self.looked = runtime::now();
        // Entries are applied under this lock, and the books are told of them under it: neither is ahead of the other.
        let office = node.office.post_office.lock();
        let (attached, next) = office.readers_at(&node.me.name, self.after, CLIENTS);
        self.after = next.unwrap_or(Id(0));
        if node.hub.end_ghosts(&mut self.said, &attached) {
            runtime::probe("a reader gone that nobody knew of");
        }
    }
}
