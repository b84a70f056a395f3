//! The one gate between clients and the broker.
//!
//! An operation from any protocol is first checked by [`check`], which authorizes and validates it, and then admitted:
//! sends are rejected on a full disk, and commands wait while too many bytes are pending. Commands that release
//! resources have a reserve of their own. Commands that were admitted are not checked again when they are applied.

use bytes::Bytes;
use restante_proto::client::{Reply, SendFailure};
use restante_proto::command::Command;
use restante_proto::internal::is_internal_request_id;
use restante_proto::operation;
use restante_proto::sharing::Target;
use restante_proto::{ErrorCode, Id, ProducerId, RequestId, Sequence, frame};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::Response;

use crate::api::access::{Action, Operation, Resource};
use crate::api::error::RequestError;
use crate::api::pipeline::{Overtake, SubmitError};
use crate::api::session::Session;
use crate::api::validate::{decode_command, validate_arguments, validate_resource};
use crate::message::{OutgoingMessage, describe, first_send};
use crate::metrics::limits::Limit;
use crate::metrics::sampler::Sender;
use crate::registry::SessionId;
use crate::registry::batcher::is_replay_unsafe;
use crate::registry::cancel::CancelOnDrop;
use crate::registry::commands::EncodedCommand;
use crate::registry::reserve::may_overtake;
use crate::trace;

/// Authorizes and validates an operation.
pub(crate) fn check(operation: Operation<'_>) -> Result<(), ErrorCode> {
    let (action, resource) = operation.access();
    if action == Action::Internal {
        return Err(not_for_clients());
    }
    validate_resource(resource)?;
    match operation {
        Operation::Command(command, content) => validate_arguments(command, content),
        Operation::Query(_) | Operation::Admin(_) | Operation::Backup => Ok(()),
    }
}

/// Decodes and checks a command submitted to a pipeline on the server named `this_server`.
fn check_encoded<'a>(encoded: &'a [u8], this_server: &str) -> Result<Command<'a>, ErrorCode> {
    let (command, content) = decode_command(encoded)?;
    check(Operation::Command(&command, content))?;
    match command {
        // Reject an attach that names another server: our disconnect notice would not match it, so the consumer would
        // stay online.
        Command::Attach { server, .. } | Command::Consume { server, .. } if server != this_server => {
            Err(ErrorCode::Malformed(format!(
                "a consumer must attach to the server it is connected to, which is {this_server}, not {server}"
            )))
        }
        // Only the `Session` methods may build these, because they check the state first.
        Command::AssignServer { .. }
        | Command::AttachSessionless { .. }
        | Command::AckSessionless { .. }
        | Command::Receive { .. } => Err(not_for_clients()),
        Command::OpenProducer { request_id, .. } if is_internal_request_id(request_id) => Err(not_for_clients()),
        command => Ok(command),
    }
}

fn not_for_clients() -> ErrorCode {
    ErrorCode::Malformed("clients may not send this command".to_owned())
}

/// Extracts the producer and the first or only destination of a send, for the flow sampler.
fn flow_sample(command: &Command<'_>) -> Option<(ProducerId, String)> {
    match command {
        Command::Send { producer, to, .. } => Some((*producer, (*to).to_owned())),
        Command::SendWithOptions { producer, to: Target::Clients(names), .. } => {
            Some((*producer, (*names.first()?).to_owned()))
        }
        Command::SendBatch { producer, to, .. } | Command::SendWithOptions { producer, to, .. } => {
            Some((*producer, describe(to)))
        }
        _ => None,
    }
}

/// Whether a command is safe to propose again. One that names its target only by name could hit a newer object of that
/// name.
fn is_retry_safe(command: &Command<'_>) -> bool {
    !matches!(command, Command::Deregister { registration: None, .. } | Command::DeleteTopic { .. })
}

/// Whether a rejection of a repeated command shows that its first copy had no effect either.
fn is_first_result(command: &Command<'_>, code: &ErrorCode) -> bool {
    match command {
        Command::Operate { operation, .. } => !matches!(operation, operation::Operation::CommitCursor { .. }),
        _ => matches!(code, ErrorCode::AlreadyRegistered { .. }),
    }
}

impl Session {
    /// Runs [`check`], and rejects a command above the cluster's feature level, which would halt the state machine.
    fn check_command(&self, command: &Command<'_>, content: &[u8]) -> Result<(), ErrorCode> {
        check(Operation::Command(command, content))?;
        // The state machine would skip a malformed command without an answer. A plain send has nothing more to check.
        if !matches!(command, Command::Send { .. }) {
            decode_command(&[&frame::encode(command)[..], content].concat())?;
        }
        self.node.replica.check_feature_level(command.feature_level())
    }

    /// Like [`Self::check_command`], for a command submitted to a pipeline.
    fn check_encoded<'a>(&self, encoded: &'a [u8]) -> Result<Command<'a>, ErrorCode> {
        let command = check_encoded(encoded, &self.node.replica.me.name)?;
        self.node.replica.check_feature_level(command.feature_level()).map(|()| command)
    }

    /// Admits a read of `resource`, and waits until this server has applied every operation acked before the request,
    /// and the earlier commands of the same pipeline. A read adds no pending bytes, so backpressure does not delay it.
    pub(crate) async fn read_barrier(&self, resource: Resource<'_>) -> Result<(), RequestError> {
        check(Operation::Query(resource)).map_err(RequestError::Rejected)?;
        let (registry, read_index) = (&self.node.registry, &self.node.read_index);
        let current = async {
            // Requests that were received together share one round, although a pipeline executes them in turn.
            if !self.position.is_some_and(|position| read_index.is_current_as_of(position.received)) {
                read_index.wait().await;
            }
            if let Some(position) = self.position {
                registry.batch_applied(position.last_batch).await;
            }
        };
        let stopped = registry.stopped_serving.notified();
        tokio::select! {
            biased;
            Ok(()) = self.with_deadline(current) => return Ok(()),
            _ = self.with_deadline(stopped) => {}
        }
        Err(RequestError::Unavailable(registry.lock().unavailable.clone().unwrap_or(ErrorCode::NoLeader)))
    }

    /// Proposes a command and waits for its answer. Retries are deduplicated by request id.
    pub(crate) async fn propose(&self, request_id: RequestId, command: &Command<'_>) -> Result<Response, RequestError> {
        self.check_command(command, &[]).map_err(RequestError::Rejected)?;
        if !self.node.registry.lock().fits_reserve(command) {
            self.wait_for_capacity().await?;
        }
        let mut cancel =
            CancelOnDrop { registry: &self.node.registry, request_id: is_replay_unsafe(command).then_some(request_id) };
        let mut retried = false;
        loop {
            let answered = self.with_deadline(self.node.registry.propose(request_id, command)).await;
            if matches!(answered, Ok(Ok(_))) {
                cancel.request_id = None;
            }
            match answered {
                // The first attempt may have succeeded, with the rejection caused by later changes.
                Ok(Ok(Response::Rejected(code))) if retried && !is_first_result(command, &code) => {
                    return Err(RequestError::Unknown);
                }
                Ok(Ok(Response::Rejected(ErrorCode::Busy))) => return Err(RequestError::Busy),
                Ok(Ok(Response::Rejected(code))) => return Err(RequestError::Rejected(code)),
                Ok(Ok(answer)) => return Ok(answer),
                // A snapshot replaced the state, so the answer was lost.
                Ok(Err(_)) if !self.is_expired() && is_retry_safe(command) => retried = true,
                Ok(Err(_)) | Err(_) => return Err(RequestError::Unknown),
            }
        }
    }

    /// Proposes a small command that frees resources. It skips backpressure, and its outcome is not reported.
    pub(crate) fn propose_and_forget(&self, command: &Command<'_>) {
        if self.check_command(command, &[]).is_ok() {
            self.node.registry.propose_and_forget(command);
        }
    }

    /// Checks and admits the messages of one command. Only sends are rejected on a full disk, because consuming and
    /// acking free space.
    pub(crate) async fn admit_sends(&self, messages: &[OutgoingMessage]) -> Result<(), RequestError> {
        let is_disk_full = self.node.replica.is_disk_full();
        let mut is_rejected = false;
        for message in messages {
            // The producer and sequence number are assigned after admission, and the check does not use them.
            let command = message.command(Id(0), Sequence(0), Sequence(0));
            self.check_command(&command, &message.content).map_err(RequestError::Rejected)?;
            is_rejected |= is_disk_full && !self.is_admitted_on_full_disk(&command);
        }
        if is_rejected {
            runtime::probe(Probe::DiskFullRejectedHttpSend);
            self.metrics().hit(Limit::Disk);
            return Err(RequestError::Unavailable(ErrorCode::DiskFull));
        }
        self.wait_for_capacity().await
    }

    /// Whether a send may use the disk's reserve. A worker that forwards its results atomically has no other way to
    /// ack, so rejecting it would keep the backlog that fills the disk. Results can be larger than what they free, so
    /// they stop while the WAL still has half a segment for plain acks.
    fn is_admitted_on_full_disk(&self, send: &Command<'_>) -> bool {
        let Command::SendWithOptions { to: Target::AckAndSend(operation), .. } = send else { return false };
        let replica = &self.node.replica;
        operation.results.is_empty()
            || (replica.wal.has_space_for(replica.settings.segment_bytes / 2) && !replica.store.is_waiting_for_space())
    }

    /// Checks a run of encoded commands from the pipeline `id`, and batches them in order as capacity allows.
    pub(crate) async fn admit_run(&self, id: SessionId, run: &[Bytes]) -> Result<(), SubmitError> {
        self.wait_for_reader(id).await;
        // Decode outside the registry's lock. The commands before an invalid one are still submitted.
        let mut commands = Vec::with_capacity(run.len());
        let checked = run.iter().try_for_each(|encoded| {
            commands.push((self.check_encoded(encoded)?, &encoded[..]));
            Ok(())
        });
        commands.retain(|(command, _)| !self.skip_empty_poll(id, command));
        let mut rest = &commands[..];
        while !rest.is_empty() {
            let count = self.node.registry.count_within_window(id, rest);
            if count == 0 {
                self.metrics().hit(Limit::Pending);
                self.node.registry.wait_for_window(id).await;
                continue;
            }
            self.admit_commands(id, &rest[..count]).await?;
            rest = &rest[count..];
            if !rest.is_empty() {
                self.wait_for_reader(id).await;
            }
        }
        checked.map_err(SubmitError::Rejected)
    }

    /// Waits until the client of the pipeline `id` has read enough of its events for more input to be accepted.
    pub(crate) async fn wait_for_reader(&self, id: SessionId) {
        let registry = &self.node.registry;
        if registry.is_keeping_up(id) {
            return;
        }
        self.metrics().hit(Limit::Pending);
        loop {
            let drained = registry.outbox_drained.notified();
            if registry.is_keeping_up(id) {
                return;
            }
            drained.await;
        }
    }

    /// Batches checked commands in order as capacity allows.
    async fn admit_commands(&self, id: SessionId, mut rest: &[EncodedCommand<'_>]) -> Result<(), SubmitError> {
        while !rest.is_empty() {
            if !self.node.registry.has_capacity() {
                if self.node.registry.submit_to_reserve(id, &rest[0]) {
                    rest = &rest[1..];
                    continue;
                }
                self.metrics().hit(Limit::Pending);
                self.node.registry.wait_for_capacity().await;
            }
            rest = &rest[self.batch_commands(id, rest)?..];
        }
        Ok(())
    }

    /// Offers a command of the pipeline `id` the chance to overtake earlier ones that wait under backpressure.
    pub(crate) fn admit_early(&self, id: SessionId, encoded: &[u8]) -> Overtake {
        let registry = &self.node.registry;
        match self.check_encoded(encoded) {
            Ok(command) if may_overtake(&command) => {
                let submitted = registry.is_keeping_up(id) && registry.submit_to_reserve(id, &(command, encoded));
                if submitted { Overtake::Submitted } else { Overtake::Blocks }
            }
            // These change which inbox or queue a later command refers to.
            Ok(
                Command::Register { .. }
                | Command::Deregister { .. }
                | Command::Operate { operation: operation::Operation::CreateQueue { .. }, .. },
            )
            | Err(_) => Overtake::Blocks,
            Ok(_) => Overtake::Waits,
        }
    }

    /// Whether `command` polls for delivery receipts and would change nothing. Such a poll only needs to route future
    /// receipts to the pipeline `id`, which this does.
    fn skip_empty_poll(&self, id: SessionId, command: &Command<'_>) -> bool {
        let Command::CollectReceipts { producer, up_to } = *command else { return false };
        // Route first, so that a receipt is either pushed to the pipeline or found in the state.
        self.node.registry.lock().route_producer(producer, id);
        self.is_empty_poll(producer, up_to)
    }

    /// Batches commands under one lock, so that they are forwarded together, until the pending bytes exceed their
    /// limit. Returns how many it took, which is at least one.
    fn batch_commands(&self, id: SessionId, commands: &[EncodedCommand<'_>]) -> Result<usize, SubmitError> {
        let (replica, metrics) = (&self.node.replica, self.metrics());
        // Decided before the registry is locked. Empty unless the disk is full.
        let on_full_disk = if replica.is_disk_full() { commands } else { &[] };
        let is_admitted: Vec<_> =
            on_full_disk.iter().map(|(command, _)| self.is_admitted_on_full_disk(command)).collect();
        let mut registry = self.node.registry.lock();
        if registry.session(id).is_none_or(|outbox| outbox.ending) {
            return Err(SubmitError::Closed);
        }
        let pending_before = registry.batcher.bytes();
        let (mut taken, mut replies, mut routed) = (0, 0, None);
        for entry @ (command, encoded) in commands {
            taken += 1;
            if is_admitted.get(taken - 1) == Some(&false)
                && let Some((producer, sequence)) = first_send(command)
            {
                runtime::probe(Probe::DiskFullRejectedSend);
                metrics.hit(Limit::Disk);
                // A run fails as a whole, so only its first sequence is reported.
                let reason = SendFailure::Unavailable(ErrorCode::DiskFull);
                registry.reply(id, Reply::SendFailed { producer, sequence, reason });
                continue;
            }
            trace::received(command);
            // Sample one message per call.
            if replies == 0
                && metrics.sampler.is_watched()
                && let Some((producer, to)) = flow_sample(command)
            {
                metrics.sampler.record(Sender::Producer(producer), &to, encoded.len() / command.id_count() as usize);
            }
            registry.submit(id, entry, &mut routed);
            replies += command.id_count() as usize;
            if registry.batcher.bytes() > replica.settings.max_pending_bytes {
                break;
            }
        }
        if replies > 0 {
            let added = registry.batcher.bytes() - pending_before;
            registry.note_pending(id, added, replies);
            metrics.batch_started(registry.batcher.next_sequence(), runtime::now());
        }
        let can_forward = registry.batcher.can_forward();
        registry.wake();
        drop(registry);
        // At the in-flight limit, the forwarder is woken when an earlier batch is applied.
        if can_forward {
            self.node.registry.forward.notify_one();
        }
        Ok(taken)
    }

    /// Waits until the pending commands are below their byte limit.
    async fn wait_for_capacity(&self) -> Result<(), RequestError> {
        if self.node.registry.has_capacity() {
            return Ok(());
        }
        self.metrics().hit(Limit::Pending);
        self.with_deadline(self.node.registry.wait_for_capacity()).await.map_err(|_| RequestError::Busy)
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use restante_proto::{Epoch, FeatureLevel, command, limits};

    use super::*;

    fn error_for(headers: &command::Headers, payload_bytes: usize) -> Option<String> {
        let content = command::encode_content(headers, &vec![0; payload_bytes]);
        error_for_content(&content)
    }

    fn error_for_content(content: &[u8]) -> Option<String> {
        let mut frame = BytesMut::new();
        let send = Command::Send { producer: Id(1), sequence: Sequence(1), confirmed: Sequence(0), to: "bob" };
        send.put(&mut frame, content);
        let payload = frame.freeze().slice(frame::HEADER_BYTES..);
        check_encoded(&payload, "a").err().map(|code| code.to_string())
    }

    #[test]
    fn payload_and_header_limits_are_exact() {
        let headers = |bytes: usize| vec![(String::new(), "v".repeat(bytes - 4))];
        assert_eq!(command::encode_content(&headers(limits::HEADERS_BYTES_MAX), b"").len(), limits::HEADERS_BYTES_MAX);
        let (payload_bytes, max) = (limits::PAYLOAD_BYTES_MAX, limits::HEADERS_BYTES_MAX);
        assert_eq!(error_for(&Vec::new(), payload_bytes), None);
        assert_eq!(error_for(&headers(max), 0), None);
        assert_eq!(error_for(&headers(max), payload_bytes), None);
        assert!(error_for(&Vec::new(), payload_bytes + 1).is_some_and(|reason| reason.contains("the payload has")));
        assert!(error_for(&headers(max + 1), 10).is_some_and(|reason| reason.contains("the headers")));
        assert!(error_for_content(b"").is_some(), "even empty headers take one byte");
    }

    #[test]
    fn every_content_of_a_run_is_checked() {
        let is_valid = |contents: &[&[u8]]| {
            let sizes = contents.iter().map(|content| content.len() as u32).collect();
            let (producer, sequence, confirmed) = (Id(1), Sequence(1), Sequence(0));
            let header =
                frame::encode(&Command::SendBatch { producer, sequence, confirmed, to: Target::Client("bob"), sizes });
            check_encoded(&[&header[..], &contents.concat()].concat(), "a").is_ok()
        };
        let with_headers = command::encode_content(&vec![("a".to_owned(), "b".to_owned())], b"x");
        assert!(is_valid(&[b"\0a", &with_headers, b"\0"]));
        assert!(!is_valid(&[b"\0a", b"", b"\0"]), "even empty headers take one byte");
        assert!(!is_valid(&[b"\0a", &with_headers[..3], b"\0\0\0"]), "headers cannot extend into the next message");
    }

    #[test]
    fn unknown_command_does_not_reach_the_log() {
        assert!(matches!(check_encoded(&frame::encode(&1000u32), "a"), Err(ErrorCode::Malformed(_))));
    }

    #[test]
    fn pipelines_cannot_submit_server_commands() {
        let error_for = |command: Command<'_>| check_encoded(&frame::encode(&command), "a").err();
        let attach = |server| Command::Attach {
            request_id: 1,
            name: "bob",
            server,
            expected: Epoch(0),
            resumes: None,
            prefetch: 1,
        };
        assert_eq!(error_for(attach("a")), None);
        assert!(error_for(attach("b")).is_some());
        for command in [
            Command::Tick,
            Command::Receive { request_id: 1, queue: "jobs", max_messages: 1, max_bytes: 1, lease_ms: None },
            Command::QueueConsumerLost { consumer: Id(1), connection: 1, closed_by_client: true },
            Command::DeclareFeatureLevel { supported: FeatureLevel(2) },
            Command::RaiseFeatureLevel { level: FeatureLevel(2) },
            Command::OpenProducer { request_id: RequestId::MAX, name: "bob" },
            Command::RemoveServer { request_id: 1, server: "b" },
            Command::AssignServer { request_id: 1, name: "bob", server: "b", instead_of: None },
        ] {
            assert_eq!(error_for(command), Some(not_for_clients()));
        }
    }
}
