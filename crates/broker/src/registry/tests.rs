use futures::FutureExt;
use restante_proto::messaging::consumer::{Attach, Attached, ConsumerSource, Transport};
use restante_proto::messaging::sharing::Target;
use restante_proto::queue::Tags;
use restante_proto::request::command::Command;
use restante_proto::request::operation::Outcome;
use restante_proto::request::samples;
use restante_proto::wire::client::{OutcomeRun, SendFailure};
use restante_proto::wire::frame;
use restante_proto::{Epoch, Id, Offset, RequestId, SendAck, SendOutcome, Sequence, Tag};
use restante_state::{Effect, Principal, Response, StateMachine};

use super::*;
use crate::registry::producer_pool::InternalProducer;

const ORIGIN: Origin = Origin { replica_id: 1, boot: 1 };
const OTHER: Origin = Origin { replica_id: 2, boot: 1 };
const INBOX: Id = Id(7);
const REQUEST_ID: RequestId = 5;

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

/// The registry of server `a`, with one session that has requested an attach.
fn attaching_session() -> (SessionRegistry, SessionId) {
    let registry = SessionRegistry::new(ORIGIN, name("a"), 1 << 20, usize::MAX, BatchLimits::default());
    let (id, _) = registry.open_session(ClusterId(1), Author::SERVER).expect("server is available");
    request_attach(&registry, id);
    assert!(matches!(replies(&registry, id)[..], [Reply::Welcome { .. }]));
    (registry, id)
}

fn submit(registry: &SessionRegistry, id: SessionId, command: &Command<'_>) {
    let mut registry = registry.lock();
    registry.submit(id, Author::SERVER, &(command.clone(), &frame::encode(command)), &mut None);
    registry.note_pending(id, 0, 1);
}

/// Starts to apply all batches, so that the effects of their commands can follow. Returns the commands not yet drained.
fn apply(registry: &SessionRegistry) -> Vec<String> {
    let commands = proposed(registry);
    let batcher = &mut registry.lock().batcher;
    batcher.applied_up_to(batcher.next_sequence() - 1);
    commands
}

fn request_attach(registry: &SessionRegistry, id: SessionId) {
    let request_id = REQUEST_ID;
    let expected = Epoch(0);
    submit(registry, id, &Attach::inbox(request_id, "bob", "a", 1).at(expected));
    apply(registry);
}

fn attached(origin: Origin, epoch: u64) -> Effect {
    let answer = Response::Attached(Attached::exclusive(INBOX, Epoch(epoch), 0, Offset(0)));
    Effect::Responded { origin, principal: Principal(0), request_id: REQUEST_ID, response: answer }
}

fn link(epoch: u64) -> ConsumerLink {
    ConsumerLink { consumer: INBOX, epoch: Epoch(epoch), connection: 0 }
}

fn left(server: &str, epoch: u64) -> Effect {
    Effect::ConsumerDetached { link: link(epoch), server: name(server) }
}

/// Drains the session's outbox.
fn replies(registry: &SessionRegistry, id: SessionId) -> Vec<Reply> {
    registry.lock().drain(id).events.into_iter().map(|event| event.reply).collect()
}

/// Drains the commands waiting to be forwarded.
fn proposed(registry: &SessionRegistry) -> Vec<String> {
    let now = restante_runtime::now() + std::time::Duration::from_secs(1);
    let mut commands = Vec::new();
    while let Some(mut batch) = registry.next_batch(now) {
        while let Some(frame) = frame::split_bytes(&mut batch.frames).expect("whole frames") {
            let (command, _) = frame::take::<Command<'_>>(&frame.payload).expect("a command");
            commands.push(format!("{command:?}"));
        }
    }
    commands
}

#[test]
fn consumer_attached_after_its_session_closed_is_reported_lost() {
    let (registry, id) = attaching_session();
    registry.close_session(id);
    assert_eq!(proposed(&registry), [] as [String; 0]);
    registry.lock().effect(&attached(ORIGIN, 3));
    let commands = proposed(&registry);
    assert!(
        matches!(&commands[..], [one] if one.starts_with("ConsumerLost") && one.contains("epoch: Epoch(3)")),
        "{commands:?}"
    );
}

#[test]
fn losing_the_leader_abandons_the_pending_requests() {
    for (reason, is_abandoned) in [(ErrorCode::NoLeader, true), (ErrorCode::Drained, false)] {
        let (registry, id) = attaching_session();
        submit(&registry, id, &samples::register(6, "bob", "a"));
        registry.set_unavailable(Some(reason));
        let batch = registry.next_batch(restante_runtime::now()).unwrap();
        assert_eq!(batch.header.formed_at.is_none(), is_abandoned);
    }
}

#[test]
fn only_the_local_copy_of_an_attach_takes_effect() {
    let (registry, id) = attaching_session();
    registry.lock().effect(&attached(OTHER, 1));
    assert_eq!(replies(&registry, id), []);
    assert!(registry.lock().consumers.is_empty(), "the attach went through another server");
    registry.lock().effect(&attached(ORIGIN, 1));
    assert!(matches!(
        replies(&registry, id)[..],
        [Reply::Attached {
            request_id: REQUEST_ID,
            attached: Attached { link: ConsumerLink { epoch: Epoch(1), .. }, .. }
        }]
    ));
    assert!(registry.lock().consumers.contains_key(&INBOX));
    registry.lock().effect(&attached(ORIGIN, 1));
    assert_eq!(replies(&registry, id), [], "answered only once");
}

#[test]
fn stale_attach_does_not_take_the_inbox_from_a_newer_session() {
    let (registry, old) = attaching_session();
    let (new, _) = registry.open_session(ClusterId(1), Author::SERVER).expect("server is available");
    replies(&registry, new);
    // The client reconnected and retried before its request on the old connection was read.
    request_attach(&registry, new);
    (0..2).for_each(|_| registry.lock().effect(&attached(ORIGIN, 1)));
    assert!(matches!(
        replies(&registry, new)[..],
        [Reply::Attached { attached: Attached { link: ConsumerLink { epoch: Epoch(1), .. }, .. }, .. }]
    ));
    request_attach(&registry, old);
    let response = Response::Rejected(ErrorCode::AttachedElsewhere);
    registry.lock().effect(&Effect::Responded {
        origin: ORIGIN,
        principal: Principal(0),
        request_id: REQUEST_ID,
        response,
    });
    assert_eq!(replies(&registry, new), [], "the rejection belongs to the stale copy");
    assert_eq!(registry.lock().consumers[&INBOX].session, new);
    registry.close_session(old);
    assert_eq!(registry.lock().consumers[&INBOX].session, new, "closing the old session keeps the consumer");
}

#[test]
fn fetch_for_an_older_session_is_discarded() {
    let (registry, old) = attaching_session();
    registry.lock().effect(&attached(ORIGIN, 1));
    assert!(registry.lock().consumer_on(link(1), old).is_some());
    // The connection died before the client read the answer. It retries and gets the same epoch.
    let (new, _) = registry.open_session(ClusterId(1), Author::SERVER).expect("server is available");
    request_attach(&registry, new);
    registry.lock().effect(&attached(ORIGIN, 1));
    assert!(registry.lock().consumer_on(link(1), old).is_none());
    assert!(registry.lock().consumer_on(link(1), new).is_some());
    assert!(registry.lock().consumer_on(link(2), new).is_none());
}

#[test]
fn newer_epoch_wins_over_newer_session() {
    let (registry, old) = attaching_session();
    let (new, _) = registry.open_session(ClusterId(1), Author::SERVER).expect("server is available");
    request_attach(&registry, new);
    (0..2).for_each(|_| registry.lock().effect(&attached(ORIGIN, 1)));
    request_attach(&registry, old);
    registry.lock().effect(&attached(ORIGIN, 2));
    assert!(matches!(
        replies(&registry, old)[..],
        [_, Reply::Attached { attached: Attached { link: ConsumerLink { epoch: Epoch(2), .. }, .. }, .. }]
    ));
    assert_eq!(registry.lock().consumers[&INBOX].session, old);
}

#[test]
fn consumer_that_left_this_server_is_told_to_resume() {
    let (registry, id) = attaching_session();
    registry.lock().effect(&attached(ORIGIN, 2));
    replies(&registry, id);
    registry.lock().effect(&left("b", 2));
    registry.lock().effect(&left("a", 1));
    assert_eq!(replies(&registry, id), [], "different server or epoch");
    assert!(registry.lock().consumers.contains_key(&INBOX));
    registry.lock().effect(&left("a", 2));
    assert!(registry.lock().consumers.is_empty());
    assert_eq!(replies(&registry, id), [Reply::ConsumerDetached(link(2))]);
    registry.close_session(id);
    assert!(
        registry.next_batch(restante_runtime::now()).is_none(),
        "the consumer already left, so it is not reported lost"
    );
}

#[test]
fn ack_wakes_inbox_watchers() {
    let (registry, _) = attaching_session();
    let wake = registry.lock().watchers.watch(INBOX);
    let mut changed = std::pin::pin!(wake.notified());
    changed.as_mut().enable();
    registry.lock().effect(&Effect::Acked { registration: INBOX, epoch: Epoch(1), up_to: Offset(1) });
    assert!(FutureExt::now_or_never(changed).is_some());
}

#[test]
fn delivery_receipt_wakes_only_watchers_of_its_producer() {
    let (registry, _) = attaching_session();
    let wakes = [8, 9].map(|producer| registry.lock().watchers.watch(Id(producer)));
    let mut changed = wakes.each_ref().map(|wake| Box::pin(wake.notified()));
    for changed in &mut changed {
        changed.as_mut().enable();
    }
    registry.lock().effect(&Effect::DeliveryReceipt {
        principal: Principal(0),
        producer: Id(8),
        receipt_index: 1,
        sequence: Sequence(1),
        outcome: Default::default(),
    });
    let woken = changed.map(|changed| FutureExt::now_or_never(changed).is_some());
    assert_eq!(woken, [true, false]);
}

const PRODUCER: Id = Id(9);

fn run_of(sequence: u64, count: u32) -> Command<'static> {
    let to = Target::Client("bob");
    let sizes = vec![0; count as usize];
    Command::plain_run(PRODUCER, Sequence(sequence), Sequence(0), to, sizes)
}

fn accepted(offset: u64) -> SendAck {
    SendAck::new(SendOutcome::Accepted(Offset(offset)), Id(offset))
}

fn sent(origin: Origin, sequence: u64, count: u32, result: Result<SendAck, SendFailure>) -> Effect {
    let principal = Principal(0);
    let sequence = Sequence(sequence);
    Effect::Sent { origin, principal, producer: PRODUCER, sequence, count, result, duplicate: false }
}

#[test]
fn each_copy_of_a_send_gets_its_own_result() {
    let (registry, id) = attaching_session();
    let mut first = registry.propose(Author::SERVER, &run_of(1, 3));
    submit(&registry, id, &run_of(1, 1));
    apply(&registry);
    registry.lock().effect(&sent(OTHER, 1, 1, Err(SendFailure::AlreadyConfirmed)));
    registry.lock().effect(&sent(ORIGIN, 1, 1, Ok(accepted(4))));
    registry.lock().effect(&sent(ORIGIN, 2, 2, Ok(accepted(7))));
    let reason = SendFailure::ContentMismatch;
    registry.lock().effect(&sent(ORIGIN, 1, 1, Err(reason.clone())));
    let results: Vec<_> = std::iter::from_fn(|| first.next_send().now_or_never()?).collect();
    assert_eq!(results, [4, 7, 8].map(|offset| Ok((accepted(offset), false))));
    assert_eq!(replies(&registry, id), [Reply::SendFailed { producer: PRODUCER, sequence: Sequence(1), reason }]);
    assert!(registry.lock().routes.is_empty());
}

#[test]
fn outcomes_covered_by_a_snapshot_become_unknown() {
    let (registry, _) = attaching_session();
    let mut hidden = registry.propose(Author::SERVER, &run_of(1, 1));
    proposed(&registry);
    let mut later = registry.propose(Author::SERVER, &run_of(1, 1));
    registry.lock().on_snapshot_installed(2, &StateMachine::new());
    assert_eq!(hidden.next_send().now_or_never(), Some(None));
    apply(&registry);
    registry.lock().effect(&sent(ORIGIN, 1, 1, Ok(accepted(1))));
    assert_eq!(later.next_send().now_or_never(), Some(Some(Ok((accepted(1), false)))));
}

#[test]
fn publish_acks_of_consecutive_runs_share_an_event() {
    let (registry, id) = attaching_session();
    for (sequence, offset, count) in [(1, 5, 3), (4, 8, 2), (6, 20, 1), (4, 8, 1)] {
        submit(&registry, id, &run_of(sequence, count));
        apply(&registry);
        registry.lock().effect(&sent(ORIGIN, sequence, count, Ok(accepted(offset))));
    }
    let run = |offset, count| OutcomeRun { first: accepted(offset), count };
    let acks = |first, outcomes| Reply::PublishAcks { producer: PRODUCER, first: Sequence(first), outcomes };
    assert_eq!(replies(&registry, id), [acks(1, vec![run(5, 5), run(20, 1)]), acks(4, vec![run(8, 1)])]);
}

#[tokio::test(start_paused = true)]
async fn abandoned_producer_is_closed_once_opened() {
    let registry = Arc::new(attaching_session().0);
    let next_commands = async || {
        restante_runtime::timeout(std::time::Duration::from_secs(60), registry.forward.notified())
            .await
            .expect("a command");
        apply(&registry)
    };
    drop(InternalProducer::open(&registry, Author::SERVER, &name("alice")));
    let open = next_commands().await;
    registry.lock().on_snapshot_installed(2, &StateMachine::new());
    assert_eq!(next_commands().await, open, "the snapshot hid the response");
    let request = registry.lock().routes[0].request().expect("a request");
    registry.lock().route_response(
        request,
        &Response::Operated(Outcome::ProducerOpened { producer: PRODUCER, registration: INBOX }),
    );
    let commands = next_commands().await;
    assert!(matches!(&commands[..], [one] if one.contains("CloseProducer") && one.contains("Id(9)")), "{commands:?}");
}

#[test]
fn pooled_sends_are_limited_and_confirm_the_applied_ones() {
    let (registry, _) = attaching_session();
    let mut sends = producer_pool::Sends::default();
    let mut send = || {
        let (sequence, confirmed) = sends.next(&registry, 2)?;
        sends.in_flight.push_back(registry.lock().batcher.push(&Command::Tick));
        Some((sequence.0, confirmed.0))
    };
    assert_eq!([send(), send(), send()], [Some((1, 0)), Some((2, 0)), None]);
    apply(&registry);
    assert_eq!(send(), Some((3, 2)));
}

const CONSUMER: Id = Id(11);

/// Submits a copy of one consumer's `Attach` command on a new session.
fn consuming_session(registry: &SessionRegistry, connection: u32) -> SessionId {
    let (id, _) = registry.open_session(ClusterId(1), Author::SERVER).expect("server is available");
    replies(registry, id);
    let request_id = 6;
    let queue = "jobs";
    let server = "a";
    let resumes = None;
    let lease_ms = None;
    let command = Command::Attach(Attach {
        resumes,
        connection,
        ..Attach::new(
            request_id,
            queue,
            ConsumerSource::Queue {
                lease_ms,
                reports_starts: true,
                shares_process: false,
                confirms_stops: false,
                label: Default::default(),
            },
            Transport::Push(server),
            1,
        )
    });
    submit(registry, id, &command);
    id
}

/// Applies the open batch, with an answer to each of its `copies` of a `Attach` command.
fn answer_consumes(registry: &SessionRegistry, copies: usize) {
    assert_eq!(apply(registry).len(), copies);
    for connection in 1..=copies as u32 {
        let response = Response::Attached(Attached::queue(CONSUMER, connection, 1));
        registry.lock().effect(&Effect::Responded { origin: ORIGIN, principal: Principal(0), request_id: 6, response });
    }
}

fn lost(connection: u32, closed_by_client: bool) -> String {
    format!(
        "{:?}",
        Command::ConsumerLost {
            link: ConsumerLink { consumer: CONSUMER, epoch: Epoch(0), connection },
            server: "a",
            closed_by_client
        }
    )
}

#[test]
fn each_copy_of_an_attach_links_its_own_connection() {
    let (registry, _) = attaching_session();
    let [old, new] = [1, 2].map(|connection| consuming_session(&registry, connection));
    answer_consumes(&registry, 2);
    for session in [old, new] {
        assert!(matches!(
            replies(&registry, session)[..],
            [Reply::Attached { attached: Attached { link: ConsumerLink { consumer: CONSUMER, .. }, .. }, .. }]
        ));
    }
    registry.lock().effect(&Effect::ConsumerDetached {
        link: ConsumerLink { consumer: CONSUMER, epoch: Epoch(0), connection: 1 },
        server: name("a"),
    });
    registry.close_session(old);
    assert_eq!((replies(&registry, new), proposed(&registry)), (vec![], vec![]));
    registry.close_session(new);
    assert_eq!(proposed(&registry), [lost(2, false)]);
}

#[test]
fn queue_consumer_added_after_its_client_left_is_reported_lost() {
    let (registry, _) = attaching_session();
    let id = consuming_session(&registry, 1);
    registry.lock().session(id).expect("it is open").closed_by_client = true;
    registry.close_session(id);
    answer_consumes(&registry, 1);
    assert_eq!(proposed(&registry), [lost(1, true)]);
}

#[test]
fn only_delivered_leases_get_a_notice_of_their_expiry() {
    let (registry, _) = attaching_session();
    let id = consuming_session(&registry, 1);
    answer_consumes(&registry, 1);
    replies(&registry, id);
    registry.lock().consumers.get_mut(&CONSUMER).expect("it is attached").next = 2;
    for tag in [1, 2] {
        registry.lock().effect(&Effect::LeasesExpired { consumer: CONSUMER, tags: Tag(tag).into(), cancelled: false });
    }
    assert_eq!(
        replies(&registry, id),
        [Reply::LeasesExpired { consumer: CONSUMER, tags: Tags::from(Tag(1)), cancelled: false }]
    );
}

/// A client that remembered the id of a cluster which never formed would reject the one that does.
#[test]
fn cluster_id_is_reported_only_with_a_leader() {
    let registry = SessionRegistry::new(ORIGIN, name("a"), 1 << 20, usize::MAX, BatchLimits::default());
    for (unavailable, expected) in [(Some(ErrorCode::NoLeader), None), (None, Some(ClusterId(1)))] {
        let mut registry = registry.lock();
        registry.unavailable = unavailable;
        assert!(matches!(registry.welcome(ClusterId(1)), Reply::Welcome { cluster, .. } if cluster == expected));
    }
}
