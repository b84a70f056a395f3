//! Tests of runs: coalesced sends, batches, and replies that cover many messages.

use super::*;
use restante_proto::wire::client::{DeliveryRun, OutcomeRun, SendFailure};

/// Transmits everything, and returns the number of messages in each frame with sends.
fn runs(harness: &mut Harness) -> Vec<usize> {
    harness.sent();
    std::mem::take(&mut harness.runs)
}

fn send_batch(harness: &mut Harness, producer: usize, messages: &[Message]) -> Result<usize, SendAttempt> {
    let token = harness.token();
    harness.session.send_batch(harness.now, producer, name("bob"), messages, token).map(|(_, count)| count)
}

/// Takes the offset or error of each message of the completed batches.
fn batch_outcomes(harness: &mut Harness) -> Vec<Result<u64, SendError>> {
    let outcomes = harness.take_outputs().into_iter().flat_map(|output| match output {
        Output::Response { result: Ok(Response::Batch(outcomes)), .. } => outcomes,
        _ => Vec::new(),
    });
    outcomes.map(|outcome| outcome.map(|ack| ack.offset.0)).collect()
}

#[test]
fn waiting_sends_form_a_run_and_resends_are_regrouped() {
    let mut harness = Harness::up(settings());
    let producer = harness.producer(5);
    harness.send(producer, "1");
    assert_eq!(runs(&mut harness), [1], "a lone send does not wait");
    for to in ["bob", "bob", "carol", "bob", "bob"] {
        harness.session.send(harness.now, producer, to, &Message::from("x").header("k", "v"), 0);
    }
    let expiring = Message::from("x").ttl(ms(5));
    send_batch(&mut harness, producer, &["x".into(), expiring, "x".into()]).unwrap();
    assert_eq!(runs(&mut harness), [8], "a run spans recipients and options");
    harness.publish_acks(5, 6..=6);
    harness.reconnect();
    assert_eq!(runs(&mut harness), [5, 3], "a run does not span an answered send");
}

#[test]
fn sends_to_queues_topics_and_clients_share_a_run() {
    let mut harness = Harness::up(settings());
    let producer = harness.producer(5);
    for kind in [DestinationKind::Queue, DestinationKind::Topic, DestinationKind::Client] {
        for key in ["a", "b", "c"] {
            harness.session.send_plain(harness.now, producer, kind, "same", &Message::from("x").key(key), 0);
        }
    }
    assert_eq!(runs(&mut harness), [9]);
    let large = Message::new(vec![0; limits::RUN_BYTES_MAX]);
    harness.session.send_plain(harness.now, producer, DestinationKind::Queue, "same", &large, 0);
    assert!(matches!(harness.commands()[..], [Sent::SendWithOptions { sequence: 10, .. }]));
}

#[test]
fn runs_keep_to_the_protocol_limits() {
    let mut harness = Harness::up(settings());
    let producer = harness.producer(5);
    for _ in 0..1030 {
        harness.send(producer, "x");
    }
    assert_eq!(runs(&mut harness), [1024, 6]);
    let half = "x".repeat(limits::RUN_BYTES_MAX / 2 - 1);
    for payload in [half.as_str(), &half, "", &"x".repeat(limits::PAYLOAD_BYTES_MAX), ""] {
        harness.send(producer, payload);
    }
    assert_eq!(runs(&mut harness), [2, 1, 1, 1]);
}

#[test]
fn batch_is_queued_in_whole_parts_within_the_in_flight_limit() {
    let mut harness = Harness::up(ClientSettings { max_in_flight: 4, ..settings() });
    let producer = harness.producer(5);
    let messages = vec![Message::from("x"); 7];
    assert_eq!(send_batch(&mut harness, producer, &messages).unwrap(), 4);
    assert_eq!(runs(&mut harness), [4]);
    harness.publish_acks(5, 1..=2);
    assert!(matches!(send_batch(&mut harness, producer, &messages[4..]), Err(SendAttempt::InFlightLimit)));
    harness.publish_acks(5, 3..=3);
    assert!(harness.take_outputs().iter().any(|output| matches!(output, Output::Capacity(Some(_)))));
    assert_eq!(send_batch(&mut harness, producer, &messages[4..]).unwrap(), 3);
}

#[test]
fn batch_reports_the_outcome_of_each_message() {
    let mut harness = Harness::up(ClientSettings { send_timeout: Some(ms(100)), ..settings() });
    let producer = harness.producer(5);
    send_batch(&mut harness, producer, &vec![Message::from("x"); 4]).unwrap();
    harness.sent();
    let stored = OutcomeRun { first: ack_of(SendOutcome::Accepted(Offset(8))), count: 2 };
    let outcomes = vec![stored, SendAck::from(SendRejection::InboxFull).into()];
    harness.reply(&Reply::PublishAcks { producer: Id(5), first: Sequence(1), outcomes });
    assert_eq!(batch_outcomes(&mut harness), []);
    harness.advance(ms(100));
    let timed_out = SendError::Unknown(AbortReason::TimedOut { timeout: ms(100), last_error: String::new() });
    assert_eq!(batch_outcomes(&mut harness), [Ok(8), Ok(9), Err(SendRejection::InboxFull.into()), Err(timed_out)]);
    harness.publish_acks(5, 4..=4);
    assert_eq!((batch_outcomes(&mut harness), harness.session.pending_bytes()), (Vec::new(), 0));
}

#[test]
fn run_that_is_turned_away_is_retried_even_if_its_first_send_was_answered() {
    let mut harness = Harness::up(settings());
    let producer = harness.producer(5);
    send_batch(&mut harness, producer, &vec![Message::from("x"); 3]).unwrap();
    harness.sent();
    harness.publish_acks(5, 1..=1);
    let reason = SendFailure::Unavailable(ErrorCode::DiskFull);
    harness.reply(&Reply::SendFailed { producer: Id(5), sequence: Sequence(1), reason });
    harness.advance(ms(50));
    assert_eq!(sequences(&harness.commands()), [2, 3]);
}

#[test]
fn hostile_counts_are_protocol_violations() {
    let acks = |first, count| {
        let outcomes = vec![OutcomeRun { first: ack_of(SendOutcome::Accepted(Offset(1))), count }; 2];
        Reply::PublishAcks { producer: Id(5), first: Sequence(first), outcomes }
    };
    let deliver = |offset, rest| {
        let deliveries = vec![DeliveryRun { first: delivery(offset, 0), rest }];
        Reply::Deliver { registration: Id(2), epoch: Epoch(1), deliveries }
    };
    for reply in [
        acks(1, u32::MAX),
        acks(u64::MAX, 1),
        deliver(1, vec![u32::MAX]),
        deliver(1, vec![0; 100_000]),
        deliver(u64::MAX, vec![0]),
    ] {
        let mut harness = Harness::up(settings());
        let producer = harness.producer(5);
        harness.consumer(10);
        harness.send(producer, "x");
        harness.sent();
        harness.reply(&reply);
        assert!(!harness.session.link.is_up() && harness.results().is_empty());
    }
}

#[test]
fn delivery_run_is_unpacked_and_overlaps_are_skipped() {
    let mut harness = Harness::up(settings());
    let consumer = harness.consumer(10);
    harness.deliver(1, [1]);
    harness.take(consumer);
    let deliveries = vec![DeliveryRun { first: delivery(1, 2), rest: vec![3, 1] }];
    harness.reply_with(&Reply::Deliver { registration: Id(2), epoch: Epoch(1), deliveries }, b"\0a\0bc\0");
    for (offset, payload) in [(2, "bc"), (3, "")] {
        let Next::Delivery(message) = harness.session.next_delivery(harness.now, consumer) else { panic!() };
        assert_eq!((message.offset.0, message.sequence.0, message.payload), (offset, offset, payload.into()));
    }
}

#[test]
fn acks_linger_after_a_bulk_ack_even_if_none_is_in_flight() {
    let mut harness = Harness::up(settings());
    let consumer = harness.consumer(1000);
    harness.deliver(1, 1..=100);
    harness.take(consumer);
    let mut ack = |first, last, now| {
        harness.advance(now - harness.now);
        harness.session.ack_range(consumer, Offset(first), Offset(last));
        let sent = !harness.commands().is_empty();
        if sent {
            harness.reply(&Reply::Acked { registration: Id(2), epoch: Epoch(1), up_to: Offset(last) });
        }
        sent
    };
    assert!(ack(1, 1, ms(0)) && ack(2, 40, ms(0)), "acks of few messages do not delay the next");
    assert!(!ack(41, 42, ms(10)));
    assert!(ack(43, 43, ms(60)) && ack(44, 44, ms(60)));
}
