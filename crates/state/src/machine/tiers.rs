//! Queries about the messages that retained topics keep in the object store.

use std::io;

use restante_proto::permission::Grants;
use restante_proto::query::Query;
use restante_proto::retention::TieredObject;
use restante_proto::{Id, Offset};

use super::state::StateMachine;
use crate::entry::context::RequestError;
use crate::index::log::LogId;
use crate::read::tiers::{TieredPage, TopicStorage};
use crate::read::views::PendingRun;

impl StateMachine {
    /// Lists the retained topics of all namespaces.
    pub fn topic_storage(&self) -> impl Iterator<Item = TopicStorage> {
        self.catalog.destinations.retained_topics().filter_map(|topic| topic.storage())
    }

    /// The size of the contents of all tiered messages, in bytes.
    pub fn tiered_bytes(&self) -> u64 {
        self.catalog.destinations.retained_topics().map(|topic| topic.tier().bytes).fold(0, u64::saturating_add)
    }

    /// Whether uploading the messages on disk of the topic `log` takes work for each message, because some have keys.
    pub fn has_keys(&self, log: Id) -> bool {
        let topic = self.catalog.owner_of(LogId(log.0)).map(|key| self.catalog.destinations.get(key));
        topic.is_some_and(|topic| topic.details().annotated.count > 0)
    }

    /// Returns whole runs from the disk that follow `after` in the topic `log`, until there are `max_runs` or they count
    /// `max_bytes` against its size limit.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn local_runs(&self, log: Id, after: Offset, max_runs: usize, max_bytes: u64) -> io::Result<Vec<PendingRun>> {
        self.check_usable()?;
        self.reader().local_runs(log, after, max_runs, max_bytes)
    }

    /// Plans a [`Query::Read`] whose first message is in the object store. Returns `None` for any other query, which
    /// [`Self::answer`] answers.
    ///
    /// # Errors
    /// As for [`Self::answer`].
    pub fn tiered_page(&self, grants: &Grants, query: &Query) -> Result<Option<TieredPage>, RequestError> {
        self.check_usable()?;
        self.reader().tiered_page(grants, query)
    }

    /// The object with the first tiered message after `after` in the topic `log`, if there is one.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn object_after(&self, log: Id, after: Offset) -> io::Result<Option<TieredObject>> {
        self.check_usable()?;
        let row = self.index.tiered.first([log.0, after.0.saturating_add(1)], [log.0, u64::MAX])?;
        Ok(row.map(|(_, row)| row.object).filter(|_| self.catalog.owner_of(LogId(log.0)).is_some()))
    }
}
