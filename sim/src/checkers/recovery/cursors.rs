//! Checks that a cluster rejects the cursors, bookmarks, leases and ids that clients obtained from an earlier one.
//!
//! The clients of the earlier cluster are assumed to have made progress that the new one lacks, so accepting one of
//! their acks or sends would delete or duplicate a message.

use std::collections::BTreeSet;

use bytes::BytesMut;
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::messaging::consumer::Attach;
use restante_proto::messaging::retention::{Bookmark, OpenCursor, Retention, Start};
use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::queue::{LeaseStatus, Settlement};
use restante_proto::request::command::Command;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::Query;
use restante_proto::request::samples;
use restante_proto::security::access::{AccessChange, NamespaceQuota};
use restante_proto::security::auth::DEFAULT_NAMESPACE;
use restante_proto::security::permission::Grants;
use restante_proto::storage::batch::{Batch, BatchHeader, encode_entry};
use restante_proto::wire::client::SendFailure;
use restante_proto::{
    ConsumerId, Epoch, ErrorCode, Id, Name, NamespaceId, Offset, Origin, ProducerId, RegistrationId, Sequence, Tag,
    Time,
};
use restante_state::{Effect, RequestError, Response, StateMachine};

use crate::checkers::calls::listings;

/// No server has this replica id, so its batches are never taken for duplicates.
const ORIGIN: Origin = Origin { replica_id: 999, boot: 1 };

/// The namespace of the names that are presented.
const NAMESPACE: NamespaceId = NamespaceId::DEFAULT;

/// The name of the client, queue, topic and cursor that are added after the backup.
const LATE: &str = "late";

/// What the clients of one cluster hold.
#[derive(Debug)]
pub(crate) struct Held {
    /// Each inbox's name, registration, epoch and last offset.
    cursors: Vec<(Name, RegistrationId, Epoch, Offset)>,
    /// Each producer of a pending message, if it is open.
    producers: BTreeSet<ProducerId>,
    /// Each queue's name and id.
    queues: Vec<(Name, Id)>,
    /// The last lease of each queue consumer.
    leases: Vec<(ConsumerId, Tag)>,
    /// An open cursor of each retained topic, with its bookmark.
    readers: Vec<(OpenCursor, Bookmark)>,
}

impl Held {
    /// Adds one of everything to `state`, as may happen after a backup, and collects what clients can hold.
    pub(crate) fn after_progress(state: &mut StateMachine) -> Self {
        lift_storage_limits(state);
        apply(state, &samples::register(1 << 100, LATE, "a"));
        let mut producers = BTreeSet::new();
        if let Some(Ok(Response::Operated(Outcome::ProducerOpened { producer, .. }))) =
            apply(state, &samples::open_producer(2, LATE))
        {
            producers.insert(producer);
            lease_a_message(state, producer);
        }
        let readers = open_cursors(state);
        let queues: Vec<_> =
            listings::queues(state, NAMESPACE).into_iter().map(|queue| (queue.name, queue.id)).collect();
        let consumers = queues.iter().flat_map(|(name, _)| listings::consumers(state, NAMESPACE, name));
        let leases = consumers.map(|consumer| (consumer.id, Tag(consumer.delivered.max(1)))).collect();
        let mut cursors = Vec::new();
        for client in listings::clients(state, NAMESPACE) {
            let Some(inbox) = state.consumer(client.registration) else { continue };
            let backlog = state.backlog(client.registration, Offset(1), usize::MAX, usize::MAX);
            let backlog = backlog.expect("the state's records were verified");
            producers.extend(backlog.iter().map(|run| run.deliveries.first.producer));
            cursors.push((client.name, client.registration, inbox.epoch, inbox.end));
        }
        producers.retain(|producer| state.producer(*producer).is_some());
        Self { cursors, producers, queues, leases, readers }
    }

    /// Presents everything to `state`.
    ///
    /// # Errors
    /// Describes the first one that is not rejected with the documented error.
    pub(crate) fn check_rejected_by(&self, state: &mut StateMachine) -> Result<(), String> {
        for &(ref name, registration, epoch, up_to) in &self.cursors {
            let ack =
                Command::Ack { registration, epoch, up_to, ranges: Vec::new(), request_id: Some(3), name: Some(name) };
            match apply(state, &ack) {
                Some(Ok(Response::Rejected(ErrorCode::RegistrationEnded))) => {}
                other => return Err(format!("an ack for {name} from an earlier cluster got {other:?}: {ack:?}")),
            }
        }
        for &producer in &self.producers {
            let send = Command::Send { producer, sequence: Sequence(1), confirmed: Sequence(0), to: LATE };
            if apply(state, &send) != Some(Err(SendFailure::ProducerClosed)) {
                return Err(format!("producer {producer} of an earlier cluster is still open"));
            }
        }
        self.check_queues(state)?;
        self.check_readers(state)
    }

    fn check_queues(&self, state: &mut StateMachine) -> Result<(), String> {
        for &(consumer, tag) in &self.leases {
            let settlements = vec![(tag.into(), Settlement::Ack)];
            match apply(state, &Command::Settle { request_id: 5, consumer, started: tag, settlements, prefetch: None })
            {
                Some(Ok(Response::Settled { statuses, .. }))
                    if matches!(statuses[..], [(_, LeaseStatus::NotGranted | LeaseStatus::Forgotten)]) => {}
                other => return Err(format!("an ack of a lease from an earlier cluster got {other:?}")),
            }
        }
        for (queue, id) in &self.queues {
            match operate(state, Operation::DeleteMessage { queue: queue.clone(), id: Some(*id), offset: Offset(1) }) {
                Some(Response::Rejected(ErrorCode::LogReplaced | ErrorCode::NoSuchQueue)) => {}
                other => return Err(format!("an offset of the queue {queue} in an earlier cluster got {other:?}")),
            }
        }
        Ok(())
    }

    fn check_readers(&self, state: &mut StateMachine) -> Result<(), String> {
        for (cursor, bookmark) in &self.readers {
            let topic = &cursor.topic;
            let read = Query::Read { topic: topic.clone(), start: Start::Bookmark(*bookmark), cursor: None, limit: 1 };
            match state.answer(&Grants::unrestricted(NAMESPACE), &read, state.stamp().elapsed, usize::MAX) {
                Err(RequestError::Rejected(ErrorCode::LogReplaced)) => {}
                other => return Err(format!("a bookmark of {topic} from an earlier cluster got {other:?}")),
            }
            match operate(
                state,
                Operation::CommitCursor { cursor: cursor.clone(), up_to: bookmark.after, close: false },
            ) {
                Some(Response::Rejected(ErrorCode::CursorTaken | ErrorCode::CursorMoved)) => {}
                other => return Err(format!("a commit for a cursor of {topic} in an earlier cluster got {other:?}")),
            }
        }
        Ok(())
    }
}

fn late() -> Name {
    Name::new(LATE).expect("it is a valid name")
}

/// A restore publishes wills, so a storage limit could admit a cursor in one cluster and reject it in the next.
fn lift_storage_limits(state: &mut StateMachine) {
    let namespace = Name::new(DEFAULT_NAMESPACE).expect("it is a valid name");
    let quotas = vec![NamespaceQuota::StorageBytes(None)];
    operate(state, Operation::Access(AccessChange::UpdateNamespace { namespace, quotas }));
    operate(state, Operation::UpdateQuotas(vec![ClusterQuota::StorageBytes(None)]));
}

/// Creates a queue, sends it a message and leases that.
fn lease_a_message(state: &mut StateMachine, producer: ProducerId) {
    operate(state, Operation::CreateQueue { queue: late(), settings: Vec::new() });
    let to = Target::Queue(LATE);
    let options = SendOptions::default();
    apply(state, &Command::SendWithOptions { producer, sequence: Sequence(1), confirmed: Sequence(0), to, options });
    apply(
        state,
        &Command::Receive {
            request_id: 4,
            queue: LATE,
            max_messages: 1,
            max_bytes: 1,
            connection: None,
            lease_ms: None,
            label: Default::default(),
        },
    );
}

/// Retains another topic, and opens a cursor of every retained topic.
fn open_cursors(state: &mut StateMachine) -> Vec<(OpenCursor, Bookmark)> {
    operate(state, Operation::SetRetention { topic: late(), retention: Some(Retention::default()) });
    let retained = listings::topics(state, NAMESPACE).into_iter().filter(|topic| topic.retained.is_some());
    let open = |topic: Name| {
        let attach = Attach::cursor(u128::from(state.applied()), &topic, late(), Start::Latest);
        let mut expected = Epoch(0);
        loop {
            match apply(state, &attach.clone().at(expected))?.ok()? {
                Response::Rejected(ErrorCode::EpochMismatch { current }) => expected = current,
                Response::Attached(it) => {
                    return Some((OpenCursor { topic, name: late(), epoch: it.link.epoch }, it.bookmark()));
                }
                _ => return None,
            }
        }
    };
    retained.map(|topic| topic.name).filter_map(open).collect()
}

/// Applies `operation` under a new request id.
fn operate(state: &mut StateMachine, operation: Operation) -> Option<Response> {
    let request_id = u128::from(state.applied()) << 64;
    apply(state, &Command::Operate { request_id, operation })?.ok()
}

/// Applies `command` as the next entry. Returns its response, or the failure of a send.
pub(crate) fn apply(state: &mut StateMachine, command: &Command<'_>) -> Option<Result<Response, SendFailure>> {
    let mut frames = BytesMut::new();
    command.put(&mut frames, b"");
    let sequence = state.last_sequence(ORIGIN) + 1;
    let header = BatchHeader {
        scope: Default::default(),
        origin: ORIGIN,
        sequence,
        bytes: frames.len() as u32,
        commands: 1,
        formed_at: Some(Time(u64::MAX)),
    };
    let entry = encode_entry(state.stamp(), &[Batch { header, frames: frames.freeze() }]);
    let mut result = None;
    let mut record = |effect: Effect| match effect {
        Effect::Responded { response, .. } => result = Some(Ok(response)),
        Effect::Sent { result: Err(failure), .. } => result = Some(Err(failure)),
        _ => {}
    };
    state.apply_entry(state.applied() + 1, &entry, &mut record).expect("the entry was just encoded");
    result
}

#[cfg(test)]
mod tests {
    use restante_proto::IdBase;

    use super::*;

    fn cluster(id_base: u64) -> (StateMachine, Held) {
        let mut state = StateMachine::new();
        state.init_id_base(IdBase(id_base));
        let held = Held::after_progress(&mut state);
        (state, held)
    }

    #[test]
    fn cluster_that_reuses_ids_is_caught() {
        let (_, mut held) = cluster(7);
        assert_eq!(held.check_rejected_by(&mut cluster(8).0), Ok(()));
        assert!(held.check_rejected_by(&mut cluster(7).0).is_err_and(|why| why.contains("an ack for late")));
        held.cursors.clear();
        assert!(held.check_rejected_by(&mut cluster(7).0).is_err_and(|why| why.contains("is still open")));
        held.producers.clear();
        assert!(held.check_rejected_by(&mut cluster(7).0).is_err_and(|why| why.contains("an ack of a lease")));
        held.leases.clear();
        assert!(held.check_rejected_by(&mut cluster(7).0).is_err_and(|why| why.contains("an offset of the queue")));
        held.queues.clear();
        assert!(held.check_rejected_by(&mut cluster(7).0).is_err_and(|why| why.contains("a bookmark")));
    }
}
