//! Tests of nacks in an inbox.

use restante_proto::queue::{LeaseStatus, Nack};
use restante_proto::request::operation::Outcome;

use super::*;

/// Takes the offsets 1 to 3, nacks the second and acks all. Returns the consumer and the nack's request id.
fn nacking(harness: &mut Harness) -> (usize, RequestId) {
    let consumer = harness.consumer(100);
    harness.deliver(1, 1..=3);
    harness.take(consumer);
    let hold = harness.session.hold(consumer, Offset(2)).unwrap();
    let token = harness.token();
    harness.session.nack(hold, Nack::Release, token);
    harness.session.ack_up_to(consumer, Offset(3));
    let sent = harness.commands();
    let [Sent::Ack { up_to: 1, ranges: 1, .. }, Sent::Other { request_id, what: "Operate" }] = sent[..] else {
        panic!("{sent:?}")
    };
    (consumer, request_id)
}

fn released(request_id: RequestId) -> Reply {
    Reply::Operated { request_id, outcome: Outcome::Nacked(LeaseStatus::Released) }
}

#[test]
fn acks_and_detach_wait_for_a_nack() {
    let mut harness = Harness::up(settings());
    let (consumer, request_id) = nacking(&mut harness);
    assert_eq!(harness.session.hold(consumer, Offset(2)).unwrap_err(), Error::Unsettled { offset: Offset(2) });
    assert_eq!(harness.session.hold(consumer, Offset(3)).unwrap_err(), ErrorCode::NoSuchMessage.into());
    harness.session.detach(consumer, None);
    assert_eq!(harness.commands(), []);
    harness.reply(&released(request_id));
    let sent = harness.commands();
    assert!(matches!(sent[..], [Sent::Ack { up_to: 3, ranges: 0, .. }, Sent::Detach { .. }]), "{sent:?}");
}

#[test]
fn nack_is_repeated_after_resuming() {
    let mut harness = Harness::up(settings());
    let (_, first) = nacking(&mut harness);
    harness.session.disconnected(harness.now, "gone");
    harness.connect();
    let sent = harness.commands();
    let [Sent::Attach { request_id: attach, .. }] = sent[..] else { panic!("{sent:?}") };
    harness.attached(attach, 1, 0);
    let again = Sent::Other { request_id: first, what: "Operate" };
    assert_eq!(harness.commands(), [Sent::Ack { epoch: 1, up_to: 1, ranges: 1 }, again]);
    harness.reply(&released(first));
    let outputs = harness.take_outputs();
    assert!(matches!(outputs.last(), Some(Output::Response { result: Ok(Response::Operated(_)), .. })), "{outputs:?}");
}

#[test]
fn fencing_fails_a_nack() {
    let mut harness = Harness::up(settings());
    nacking(&mut harness);
    harness.reply(&Reply::Fenced { registration: Id(2), epoch: Epoch(1), by: Some(Epoch(2)) });
    let outputs = harness.take_outputs();
    let fenced = |output: &Output| matches!(output, Output::Response { result: Err(Error::Fenced { .. }), .. });
    assert!(outputs.iter().any(fenced), "{outputs:?}");
}

#[test]
fn nack_has_an_unknown_outcome_if_its_consumer_cannot_resume() {
    let mut harness = Harness::up(settings());
    nacking(&mut harness);
    harness.session.disconnected(harness.now, "gone");
    harness.connect();
    let sent = harness.commands();
    let [Sent::Attach { request_id, .. }] = sent[..] else { panic!("{sent:?}") };
    let error_code = ErrorCode::EpochMismatch { current: Epoch(2) };
    harness.reply(&Reply::Rejected { request_id: Some(request_id), error_code });
    let outputs = harness.take_outputs();
    let unknown = |output: &Output| matches!(output, Output::Response { result: Err(Error::Unknown { .. }), .. });
    assert!(outputs.iter().any(unknown), "{outputs:?}");
}
