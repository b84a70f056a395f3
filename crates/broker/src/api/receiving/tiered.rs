//! Reads the messages that a retained topic has in the object store.

use std::sync::Arc;

use restante_object_format::{ObjectError, ObjectErrorKind, ObjectName as _, TopicMessages, TopicName};
use restante_proto::messaging::retention::Bookmark;
use restante_proto::request::query::{Answer, Query};
use restante_proto::security::permission::Grants;
use restante_proto::{ErrorCode, Offset};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::{PendingRun, StateMachine, TieredPage};

use crate::api::session::RequestSession;
use crate::object_store::cache::{READ_AHEAD_OBJECTS, select};
use crate::object_store::ownership::was_unmounted;
use crate::request_error::RequestError;

/// The page, with the objects that follow its own.
type Plan = (TieredPage, Vec<TopicName>);

/// Plans a read, unless the state alone now answers or rejects it.
fn plan(state: &StateMachine, grants: &Grants, query: &Query) -> std::io::Result<Option<Plan>> {
    let page = match state.tiered_page(grants, query) {
        Ok(Some(page)) => page,
        Ok(None) | Err(restante_state::RequestError::Rejected(_)) => return Ok(None),
        Err(restante_state::RequestError::Read(error)) => return Err(error),
    };
    let mut ahead = Vec::new();
    let mut after = page.object.last;
    while ahead.len() < READ_AHEAD_OBJECTS
        && let Some(object) = state.object_after(page.log, after)?
    {
        ahead.push(TopicName { log: page.log, object });
        after = object.last;
    }
    Ok(Some((page, ahead)))
}

fn unavailable(reason: &str) -> RequestError {
    RequestError::Rejected(ErrorCode::ObjectStoreUnavailable { reason: reason.to_owned() })
}

/// Tells a client the cause, without the store's own words: those may name the bucket and the credentials.
fn to_request_error(error: &ObjectError) -> RequestError {
    tracing::warn!(%error, "cannot read tiered messages");
    match error.kind {
        ObjectErrorKind::Unavailable
        | ObjectErrorKind::Full
        | ObjectErrorKind::NoStore
        | ObjectErrorKind::WrongRegion
        | ObjectErrorKind::Untrusted => unavailable("the request failed"),
        kind => {
            let reason = format!("{}: {kind}. {}", error.name, kind.action());
            RequestError::Rejected(ErrorCode::ObjectUnreadable { reason })
        }
    }
}

impl RequestSession {
    /// Plans a read that starts in the object store, and waits for its object. Returns `None` for any other query, and if
    /// the query should be repeated.
    pub(in crate::api) async fn download(
        &self,
        grants: &Grants,
        query: &Query,
    ) -> Result<Option<(TieredPage, Arc<TopicMessages>)>, RequestError> {
        let Some((page, ahead)) = self.read_state(|state| plan(state, grants, query)).await?.flatten() else {
            return Ok(None);
        };
        let Some(objects) = &self.node.replica.objects else {
            let reason =
                format!("the server {} has no --object-store; give it that of the others", self.node.replica.me.name);
            return Err(RequestError::Rejected(ErrorCode::ObjectUnreadable { reason }));
        };
        let cache = &self.node.object_cache;
        let name = TopicName { log: page.log, object: page.object };
        let download = cache.fetch(&objects.store, name, &ahead).ok_or(RequestError::Busy)?;
        match self.with_deadline(download).await {
            Ok(Ok(object)) => Ok(Some((page, object))),
            Ok(Err(error)) if error.kind == ObjectErrorKind::Missing => {
                // The leader deletes an object after an entry that this server may not have applied yet.
                self.with_deadline(self.node.read_index.wait()).await.map_err(|_| RequestError::Busy)?;
                let again = self.read_state(|state| plan(state, grants, query)).await?.flatten();
                let is_needed = again.is_some_and(|(again, _)| again.object == page.object);
                if !is_needed {
                    return Ok(None);
                }
                match self.with_deadline(was_unmounted(&self.node.replica, objects, name)).await {
                    Ok(Ok(false)) => Err(to_request_error(&error)),
                    _ => Err(unavailable("the directory lacks the cluster's objects, and may not be mounted")),
                }
            }
            Ok(Err(error)) => Err(to_request_error(&error)),
            Err(_) if self.is_expired() => Err(unavailable("the download has not ended yet")),
            Err(_) => Err(RequestError::Unavailable(ErrorCode::NoLeader)),
        }
    }

    /// Answers a read that starts in the object store, with messages that take at most `max_bytes`. Returns `None` if the
    /// query should be repeated.
    pub(in crate::api) async fn read_tiered(
        &self,
        grants: &Grants,
        query: &Query,
        max_bytes: usize,
    ) -> Result<Option<(Answer, Vec<PendingRun>)>, RequestError> {
        let Some((page, object)) = self.download(grants, query).await? else { return Ok(None) };
        let name = TopicName { log: page.log, object: page.object };
        let runs = select(&object, &page.offsets, max_bytes).ok_or_else(|| {
            let detail = "it lacks a message".to_owned();
            to_request_error(&ObjectError { name: name.path(), kind: ObjectErrorKind::Damaged, detail })
        })?;
        let last = runs.last().map_or(Offset(0), |run| run.deliveries.last_offset());
        let is_whole = page.offsets.last().is_some_and(|range| range.end == last.0 + 1);
        if last == page.object.last {
            self.node.object_cache.set_spent(name);
        }
        runtime::probe(Probe::TieredMessagesRead);
        let next = if is_whole { page.next } else { Bookmark { after: last, ..page.next } };
        Ok(Some((Answer::Read { next, missed: page.missed, end: page.end }, runs)))
    }
}
