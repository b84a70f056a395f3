//! Checks that a cluster rejects the cursors and ids that clients obtained from an earlier one.
//!
//! The clients of the earlier cluster are assumed to have made progress that the new one lacks, so accepting one of
//! their acks or sends would delete or duplicate a message.

use std::collections::BTreeSet;

use bytes::BytesMut;
use restante_proto::batch::{Batch, BatchHeader, encode_entry};
use restante_proto::client::SendFailure;
use restante_proto::command::Command;
use restante_proto::{Epoch, ErrorCode, Name, Offset, Origin, ProducerId, RegistrationId, Sequence};
use restante_state::{Effect, Response, StateMachine};

/// No server has this replica id, so its batches are never taken for duplicates.
const ORIGIN: Origin = Origin { replica_id: 999, boot: 1 };

/// What the clients of one cluster hold.
#[derive(Debug)]
pub(crate) struct Held {
    /// Each inbox's name, registration, epoch and last offset.
    cursors: Vec<(Name, RegistrationId, Epoch, Offset)>,
    /// Each producer of a pending message, if it is open.
    producers: BTreeSet<ProducerId>,
}

impl Held {
    /// Registers a client and opens a producer in `state`, as may happen after a backup, and collects all cursors.
    pub(crate) fn after_progress(state: &mut StateMachine) -> Self {
        apply(state, &Command::Register { request_id: 1, name: "late", server: "a" });
        let mut producers = BTreeSet::new();
        if let Some(Ok(Response::ProducerOpened { producer, .. })) =
            apply(state, &Command::OpenProducer { request_id: 2, name: "late" })
        {
            producers.insert(producer);
        }
        let mut cursors = Vec::new();
        for client in state.list_clients(None, usize::MAX).0 {
            let Some(inbox) = state.consumer(client.registration) else { continue };
            let backlog = state.backlog(client.registration, Offset(1), usize::MAX, usize::MAX);
            let backlog = backlog.expect("the state's records were verified");
            producers.extend(backlog.iter().map(|run| run.deliveries.first.producer));
            cursors.push((client.name, client.registration, inbox.epoch, inbox.end));
        }
        producers.retain(|producer| state.producer(*producer).is_some());
        Self { cursors, producers }
    }

    /// Presents every cursor and producer id to `state`.
    ///
    /// # Errors
    /// Describes the first one that is not rejected with the documented error.
    pub(crate) fn check_rejected_by(&self, state: &mut StateMachine) -> Result<(), String> {
        for &(ref name, registration, epoch, up_to) in &self.cursors {
            let ack = Command::AckSessionless { request_id: 3, name, registration, epoch, up_to, ranges: Vec::new() };
            match apply(state, &ack) {
                Some(Ok(Response::Rejected(ErrorCode::RegistrationEnded))) => {}
                other => return Err(format!("an ack for {name} from an earlier cluster got {other:?}: {ack:?}")),
            }
        }
        for &producer in &self.producers {
            let send = Command::Send { producer, sequence: Sequence(1), confirmed: Sequence(0), to: "late" };
            if apply(state, &send) != Some(Err(SendFailure::ProducerClosed)) {
                return Err(format!("producer {producer} of an earlier cluster is still open"));
            }
        }
        Ok(())
    }
}

/// Applies `command` as the next entry. Returns its response, or the failure of a send.
fn apply(state: &mut StateMachine, command: &Command<'_>) -> Option<Result<Response, SendFailure>> {
    let mut frames = BytesMut::new();
    command.put(&mut frames, b"");
    let sequence = state.last_sequence(ORIGIN) + 1;
    let header =
        BatchHeader { scope: Default::default(), origin: ORIGIN, sequence, bytes: frames.len() as u32, commands: 1 };
    let entry = encode_entry(state.stamp(), &[Batch { header, frames: frames.freeze() }]);
    let mut result = None;
    let mut record = |effect: Effect<'_>| match effect {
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
    }
}
