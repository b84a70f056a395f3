//! Tests of flushing acks.
use restante_proto::messaging::consumer::ConsumerLink;

use super::*;

#[test]
fn flush_of_ack_ranges_waits_for_a_barrier() {
    let mut harness = Harness::up(settings());
    let consumer = harness.consumer(100);
    harness.deliver(1, 1..=50);
    harness.take(consumer);
    harness.session.ack_up_to(consumer, Offset(1));
    harness.sent();
    // With an ack in flight, further acks linger until a flush forces them out.
    harness.session.ack_one(consumer, Offset(3));
    assert_eq!(harness.commands(), []);
    let token = harness.token();
    harness.session.flush(harness.now, consumer, token);
    let sent = harness.commands();
    let [Sent::Ack { up_to: 1, ranges: 1, .. }, Sent::Other { request_id, what: "Barrier" }] = sent[..] else {
        panic!("{sent:?}")
    };
    // After a reconnect, the acks and the barrier are resent once the consumer has reattached.
    harness.session.disconnected(harness.now, "gone");
    harness.connect();
    let sent = harness.commands();
    let [Sent::Attach { request_id: attach, .. }] = sent[..] else { panic!("{sent:?}") };
    harness.attached(attach, 1, 0);
    let sent = harness.commands();
    let again = Sent::Other { request_id, what: "Barrier" };
    assert_eq!(sent, [Sent::Ack { epoch: 1, up_to: 1, ranges: 1 }, again]);
    let answered = |harness: &mut Harness| harness.take_outputs().iter().any(|o| matches!(o, Output::Response { .. }));
    harness.reply(&Reply::Acked { registration: Id(2), epoch: Epoch(1), up_to: Offset(1) });
    assert!(!answered(&mut harness), "the ack floor does not cover the range");
    harness.reply(&Reply::Done { request_id });
    assert!(answered(&mut harness));
}

#[test]
fn reattach_completes_flush_whose_reply_was_lost() {
    let mut harness = Harness::up(settings());
    let consumer = harness.consumer(100);
    harness.deliver(1, 1..=3);
    harness.take(consumer);
    let flush = |harness: &mut Harness, offset| {
        harness.session.ack_up_to(consumer, Offset(offset));
        let token = harness.token();
        harness.session.flush(harness.now, consumer, token);
        harness.sent();
        token
    };
    let first = flush(&mut harness, 2);
    let second = flush(&mut harness, 3);
    harness.take_outputs();
    // The first ack was applied, but its reply was lost with the connection.
    harness.session.disconnected(harness.now, "gone");
    harness.connect();
    let sent = harness.commands();
    let [Sent::Attach { request_id, .. }] = sent[..] else { panic!("{sent:?}") };
    harness.attached(request_id, 1, 2);
    let answered = |harness: &mut Harness| {
        let outputs = harness.take_outputs();
        let tokens = outputs.into_iter().filter_map(|output| match output {
            Output::Response { token, result: Ok(Response::Done) } => Some(token),
            _ => None,
        });
        tokens.collect::<Vec<_>>()
    };
    assert_eq!(answered(&mut harness), [first]);
    // The `Flush` request is repeated on the new connection.
    assert_eq!(harness.commands(), [Sent::Ack { epoch: 1, up_to: 3, ranges: 0 }, Sent::Flush]);
    harness.reply(&Reply::Acked { registration: Id(2), epoch: Epoch(1), up_to: Offset(3) });
    assert_eq!(answered(&mut harness), [second]);
}

#[test]
fn flush_fails_if_the_consumer_was_fenced_while_it_had_no_link() {
    let mut harness = Harness::up(settings());
    let consumer = harness.consumer(10);
    harness.deliver(1, 1..=3);
    harness.take(consumer);
    harness.session.ack_one(consumer, Offset(3));
    let token = harness.token();
    harness.session.flush(harness.now, consumer, token);
    let [_, Sent::Other { request_id, what: "Barrier" }] = harness.commands()[..] else { panic!("no barrier") };
    harness.reply(&Reply::ConsumerDetached(ConsumerLink { consumer: Id(2), epoch: Epoch(1), connection: 2 }));
    assert!(matches!(harness.commands()[..], [Sent::Attach { expected: 1, resumes: Some(Id(2)), .. }]));
    let error_code = ErrorCode::EpochMismatch { current: Epoch(2) };
    harness.reply(&Reply::Rejected { request_id: Some(request_id), error_code });
    let fenced = |o: &Output| matches!(o, Output::Response { result: Err(Error::Fenced { .. }), .. });
    assert!(harness.take_outputs().iter().any(fenced));
}

#[test]
fn flush_reports_fencing() {
    let mut harness = Harness::up(settings());
    let consumer = harness.consumer(10);
    harness.deliver(1, [1]);
    harness.take(consumer);
    harness.reply(&Reply::Fenced { registration: Id(2), epoch: Epoch(1), by: Some(Epoch(2)) });
    let token = harness.token();
    harness.session.flush(harness.now, consumer, token);
    let outputs = harness.take_outputs();
    let fenced = |o: &Output| matches!(o, Output::Response { result: Err(Error::Fenced { .. }), .. });
    assert!(outputs.last().is_some_and(fenced), "{outputs:?}");
}
