use bytes::BytesMut;

use super::*;
use restante_proto::{Id, frame};

const ORIGIN: Origin = Origin { incarnation: 1, boot: 1 };
const OTHER: Origin = Origin { incarnation: 2, boot: 1 };
const INBOX: RegistrationId = Id(7);
const NONCE: Nonce = 5;

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

/// The books of server `a` with a session that has asked to attach.
fn asked() -> (Hub, SessionId) {
    let hub = Hub::new(ORIGIN, name("a"), 1 << 20, usize::MAX, Portions::default());
    let (id, _) = hub.open_session(ClusterId(1)).expect("it is open");
    hub.lock().route_nonce(NONCE, id);
    assert!(matches!(told(&hub, id)[..], [Reply::Welcome { .. }]));
    (hub, id)
}

fn attached(origin: Origin, epoch: u64) -> Effect<'static> {
    let answer = Answer::Attached { registration: INBOX, epoch: Epoch(epoch), acknowledged: Position(0) };
    Effect::Answered { origin, nonce: NONCE, answer }
}

fn left(home: &str, epoch: u64) -> Effect<'static> {
    Effect::Left { registration: INBOX, epoch: Epoch(epoch), home: name(home) }
}

/// What the session's client is told, since it was asked last.
fn told(hub: &Hub, id: SessionId) -> Vec<Reply> {
    let mut bytes = hub.outgoing(id, BytesMut::new()).bytes.freeze();
    let mut replies = Vec::new();
    while let Some(frame) = frame::split_bytes(&mut bytes).expect("whole frames") {
        replies.push(frame::take(&frame.payload).expect("a reply").0);
    }
    replies
}

/// The commands that are to go to the leader.
fn proposed(hub: &Hub) -> Vec<String> {
    let now = restante_runtime::now() + std::time::Duration::from_secs(1);
    let mut commands = Vec::new();
    while let Some(mut batch) = hub.next_batch(now) {
        while let Some(frame) = frame::split_bytes(&mut batch.frames).expect("whole frames") {
            let (command, _) = frame::take::<Command<'_>>(&frame.payload).expect("a command");
            commands.push(format!("{command:?}"));
        }
    }
    commands
}

#[test]
fn a_reader_whose_session_went_before_it_was_attached_is_said_to_be_gone() {
    let (hub, id) = asked();
    hub.close_session(id);
    assert_eq!(proposed(&hub), [] as [String; 0]);
    hub.effect(&attached(ORIGIN, 3));
    let said = proposed(&hub);
    assert!(matches!(&said[..], [one] if one.starts_with("Vanished") && one.contains("epoch: Epoch(3)")), "{said:?}");
}

#[test]
fn a_stream_that_opens_when_nobody_waits_for_it_any_more_is_closed_again() {
    let (hub, _) = asked();
    let open = |nonce| drop(hub.ask(nonce, &Command::OpenStream { nonce, name: "alice" }));
    let opened = |nonce| {
        let answer = Answer::StreamOpened { stream: Id(nonce as u64), registration: INBOX };
        hub.effect(&Effect::Answered { origin: ORIGIN, nonce, answer });
    };
    [8, 9].into_iter().for_each(open);
    hub.close_once_opened(&name("alice"), 9, 10);
    assert_eq!(proposed(&hub).len(), 2);
    // A snapshot may have hidden the answer, or whoever asked was gone before it heard that: it is asked for again.
    hub.lock().installed(1, &PostOffice::new());
    assert!(matches!(&proposed(&hub)[..], [one] if one.starts_with("OpenStream") && one.contains("nonce: 9")));
    [8, 9].into_iter().for_each(opened);
    let said = proposed(&hub);
    assert!(matches!(&said[..], [one] if one.starts_with("CloseStream") && one.contains("9")), "{said:?}");
    hub.close_once_opened(&name("alice"), 8, 11);
    assert!(matches!(&proposed(&hub)[..], [one] if one.starts_with("OpenStream") && one.contains("nonce: 8")));
    open(8);
    proposed(&hub);
    [8, 8].into_iter().for_each(opened);
    assert_eq!(proposed(&hub), [] as [String; 0], "it is wanted after all");
}

#[test]
fn a_home_without_a_leader_takes_back_what_its_sessions_ask_for_elsewhere() {
    let (hub, id) = asked();
    let register = |nonce| Command::Register { nonce, name: "bob", home: "a" };
    hub.lock().route_nonce(6, id);
    hub.lock().batches.push(&register(6));
    let _waits = hub.ask(7, &register(7));
    // Late, it would end whoever reads at that epoch, though its client may be gone.
    let (expected, resumes) = (Epoch(4), None);
    hub.lock().batches.push(&Command::Attach { nonce: NONCE, name: "bob", home: "a", expected, resumes, window: 1 });
    hub.close_for(Some(Refusal::NoLeader));
    assert_eq!(proposed(&hub), [Command::Tick, register(7), Command::Tick].map(|command| format!("{command:?}")));
    hub.take_back(7);
    hub.rewind();
    assert_eq!(proposed(&hub), ["Tick", "Tick", "Tick"]);
}

#[test]
fn an_attachment_is_here_once_the_copy_that_came_through_here_was_applied() {
    let (hub, id) = asked();
    hub.effect(&attached(OTHER, 1));
    assert_eq!(told(&hub, id), []);
    assert!(hub.lock().readers.is_empty(), "the other one is its home");
    hub.effect(&attached(ORIGIN, 1));
    assert!(matches!(told(&hub, id)[..], [Reply::Attached { nonce: NONCE, epoch: Epoch(1), .. }]));
    assert!(hub.lock().readers.contains_key(&INBOX));
    hub.effect(&attached(ORIGIN, 1));
    assert_eq!(told(&hub, id), [], "it is answered once");
}

#[test]
fn what_an_older_session_asked_does_not_take_the_inbox_from_a_newer_one_that_has_it() {
    let (hub, old) = asked();
    let (new, _) = hub.open_session(ClusterId(1)).expect("it is open");
    told(&hub, new);
    // The client moved on to a new connection and has asked again there, before what it sent on the old one was read.
    hub.lock().route_nonce(NONCE, new);
    hub.effect(&attached(ORIGIN, 1));
    assert!(matches!(told(&hub, new)[..], [Reply::Attached { epoch: Epoch(1), .. }]));
    hub.lock().route_nonce(NONCE, old);
    hub.effect(&attached(ORIGIN, 1));
    assert_eq!(told(&hub, old), [], "nobody is there to be told");
    assert_eq!(hub.lock().readers[&INBOX].session, new);
    hub.close_session(old);
    assert_eq!(hub.lock().readers[&INBOX].session, new, "the inbox is not the old one's to lose");
}

#[test]
fn what_was_read_from_disk_for_an_older_session_is_not_for_the_newer_one() {
    let (hub, old) = asked();
    hub.effect(&attached(ORIGIN, 1));
    assert!(hub.lock().reader_on(INBOX, old, Epoch(1)).is_some());
    // The connection died before the client had read the answer: it asks again on the next one, and has the same epoch.
    let (new, _) = hub.open_session(ClusterId(1)).expect("it is open");
    hub.lock().route_nonce(NONCE, new);
    hub.effect(&attached(ORIGIN, 1));
    assert!(hub.lock().reader_on(INBOX, old, Epoch(1)).is_none());
    assert!(hub.lock().reader_on(INBOX, new, Epoch(1)).is_some());
    assert!(hub.lock().reader_on(INBOX, new, Epoch(2)).is_none());
}

#[test]
fn a_reader_that_took_over_has_the_inbox_though_its_session_is_the_older_one() {
    let (hub, old) = asked();
    let (new, _) = hub.open_session(ClusterId(1)).expect("it is open");
    hub.lock().route_nonce(NONCE, new);
    hub.effect(&attached(ORIGIN, 1));
    hub.lock().route_nonce(NONCE, old);
    hub.effect(&attached(ORIGIN, 2));
    assert!(matches!(told(&hub, old)[..], [Reply::Attached { epoch: Epoch(2), .. }]));
    assert_eq!(hub.lock().readers[&INBOX].session, old);
}

#[test]
fn a_sends_outcome_is_every_copys_and_a_failure_is_of_the_copy_that_came_through_here() {
    let (hub, id) = asked();
    let stream = Id(9);
    hub.lock().route_stream(stream, id);
    let sent = |origin, result| Effect::Sent { origin, stream, number: Number(1), result, repeated: false };
    let failure = SendFailure::WindowFull { window: 2 };
    hub.effect(&sent(OTHER, Err(failure.clone())));
    assert_eq!(told(&hub, id), []);
    hub.effect(&sent(ORIGIN, Err(failure.clone())));
    assert_eq!(told(&hub, id), [Reply::SendFailed { stream, number: Number(1), reason: failure }]);
    let outcome = SendOutcome::Accepted(Position(1));
    hub.effect(&sent(OTHER, Ok(outcome)));
    hub.lock().wake();
    assert_eq!(told(&hub, id), [Reply::Receipts { stream, first: Number(1), outcomes: vec![outcome] }]);
}

#[test]
fn a_reader_that_everybody_knows_elsewhere_or_gone_gets_nothing_more_and_its_client_comes_again() {
    let (hub, id) = asked();
    hub.effect(&attached(ORIGIN, 2));
    told(&hub, id);
    hub.effect(&left("b", 2));
    hub.effect(&left("a", 1));
    assert_eq!(told(&hub, id), [], "another home, or another epoch");
    assert!(hub.lock().readers.contains_key(&INBOX));
    hub.effect(&left("a", 2));
    assert!(hub.lock().readers.is_empty());
    assert_eq!(told(&hub, id), [Reply::Move { reason: Refusal::ReadElsewhere }]);
    assert!(hub.outgoing(id, BytesMut::new()).ending);
    hub.close_session(id);
    assert!(hub.next_batch(restante_runtime::now()).is_none(), "it did not vanish from here: nobody is to be told so");
}

#[test]
fn whoever_waits_for_an_inbox_hears_of_room_in_its_window() {
    let (hub, _) = asked();
    let wake = hub.lock().apart.watch(INBOX);
    let mut changed = std::pin::pin!(wake.notified());
    changed.as_mut().enable();
    hub.effect(&Effect::Acknowledged { registration: INBOX, epoch: Epoch(1), up_to: Position(1) });
    assert!(futures::FutureExt::now_or_never(changed).is_some());
}

#[test]
fn a_delivered_receipt_wakes_those_who_wait_for_that_stream_and_nobody_else() {
    let (hub, _) = asked();
    let wakes = [8, 9].map(|stream| hub.lock().apart.watch(Id(stream)));
    let mut changed = wakes.each_ref().map(|wake| Box::pin(wake.notified()));
    for changed in &mut changed {
        changed.as_mut().enable();
    }
    hub.effect(&Effect::Delivered { stream: Id(8), sequence: 1, number: Number(1), fate: Default::default() });
    let woken = changed.map(|changed| futures::FutureExt::now_or_never(changed).is_some());
    assert_eq!(woken, [true, false]);
}

#[test]
fn a_stream_of_the_servers_own_that_is_of_no_use_any_more_is_closed() {
    let (hub, _) = asked();
    let (sender, to) = (name("alice"), restante_proto::sharing::Recipients::Client(name("bob")));
    let outgoing = super::super::clients::Outgoing { to, terms: Default::default(), content: Default::default() };
    let send = || hub.send_for(&sender, &outgoing, 4, [8, 9]);
    assert!(matches!(send(), OwnSend::Opening(_)));
    let answer = Answer::StreamOpened { stream: Id(7), registration: INBOX };
    hub.effect(&Effect::Answered { origin: ORIGIN, nonce: 8, answer });
    assert!(matches!((send(), send()), (OwnSend::Sent(..), OwnSend::Sent(..))));
    assert_eq!(proposed(&hub).len(), 3);
    let failed = |number, failure| {
        let result = Err(failure);
        hub.effect(&Effect::Sent { origin: ORIGIN, stream: Id(7), number: Number(number), result, repeated: false });
    };
    failed(1, SendFailure::Unavailable(Refusal::Busy));
    failed(2, SendFailure::Gap { expected: Number(1) });
    let said = proposed(&hub);
    assert!(matches!(&said[..], [one] if one.starts_with("CloseStream") && one.contains("Id(7)")), "{said:?}");
    assert!(matches!(send(), OwnSend::Opening(_)), "the next one has another");
}
