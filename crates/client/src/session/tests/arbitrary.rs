//! Property test of the session against a server that sends arbitrary replies.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use restante_proto::messaging::consumer::Attached;
use restante_proto::request::operation::Outcome;
use restante_proto::wire::client::SendFailure;

#[derive(Debug, Clone)]
enum Step {
    Advance(u64),
    Connect,
    Disconnect,
    OpenProducer,
    CloseProducer(usize),
    Send(usize),
    SendBatch(usize, usize),
    Attach,
    Detach(usize),
    Take(usize),
    Ack(usize, u64),
    AckOne(usize, u64),
    Flush(usize),
    Register,
    Close,
    Transmit,
    /// A server reply. Its request id is chosen by index from those the session has sent.
    Reply(ArbitraryReply),
}

#[derive(Debug, Clone)]
enum ArbitraryReply {
    Redirect,
    Rejected(usize, ErrorCode),
    Opened(usize, u64),
    Closed(usize),
    Attached(usize, u64, u64),
    PublishAcks(u64, u64, Vec<SendOutcome>),
    Failed(u64, u64, SendFailure),
    Deliver(u64, Vec<u64>),
    Acked(u64, u64),
    Fenced(u64, Option<u64>),
    Garbage(Vec<u8>),
}

fn error_code() -> impl Strategy<Value = ErrorCode> {
    prop_oneof![
        Just(ErrorCode::NotRegistered),
        Just(ErrorCode::RegistrationEnded),
        Just(ErrorCode::NoLeader),
        Just(ErrorCode::DiskFull),
        (0u64..5).prop_map(|e| ErrorCode::EpochMismatch { current: Epoch(e) }),
    ]
}

fn arbitrary_reply() -> impl Strategy<Value = ArbitraryReply> {
    let outcome = prop_oneof![
        4 => (1u64..9).prop_map(|p| SendOutcome::Accepted(Offset(p))),
        1 => Just(SendOutcome::Rejected(SendRejection::InboxFull)),
    ];
    let failure = prop_oneof![
        4 => (0u64..9).prop_map(|n| SendFailure::Gap { expected: Sequence(n) }),
        1 => Just(SendFailure::ProducerClosed),
        1 => Just(SendFailure::ContentMismatch),
        1 => Just(SendFailure::AlreadyConfirmed),
        1 => (0u32..5).prop_map(|max_in_flight| SendFailure::TooManyInFlight { max_in_flight }),
        1 => error_code().prop_map(SendFailure::Unavailable),
    ];
    prop_oneof![
        1 => Just(ArbitraryReply::Redirect),
        2 => (any::<usize>(), error_code()).prop_map(|(n, r)| ArbitraryReply::Rejected(n, r)),
        4 => (any::<usize>(), 1u64..4).prop_map(|(n, s)| ArbitraryReply::Opened(n, s)),
        2 => any::<usize>().prop_map(ArbitraryReply::Closed),
        4 => (any::<usize>(), 0u64..4, 0u64..6).prop_map(|(n, e, a)| ArbitraryReply::Attached(n, e, a)),
        8 => (1u64..4, 0u64..8, prop::collection::vec(outcome, 0..4)).prop_map(|(s, f, o)| ArbitraryReply::PublishAcks(s, f, o)),
        4 => (1u64..4, 0u64..9, failure).prop_map(|(s, n, f)| ArbitraryReply::Failed(s, n, f)),
        6 => (0u64..4, prop::collection::vec(0u64..12, 0..5)).prop_map(|(e, mut p)| {
            p.sort_unstable();
            ArbitraryReply::Deliver(e, p)
        }),
        3 => (0u64..4, 0u64..12).prop_map(|(e, p)| ArbitraryReply::Acked(e, p)),
        1 => (0u64..4, prop::option::of(0u64..4)).prop_map(|(e, b)| ArbitraryReply::Fenced(e, b)),
        1 => prop::collection::vec(any::<u8>(), 0..20).prop_map(ArbitraryReply::Garbage),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (0u64..400).prop_map(Step::Advance),
        6 => Just(Step::Connect),
        1 => Just(Step::Disconnect),
        2 => Just(Step::OpenProducer),
        1 => (0usize..3).prop_map(Step::CloseProducer),
        10 => (0usize..3).prop_map(Step::Send),
        2 => (0usize..3, 1usize..8).prop_map(|(i, n)| Step::SendBatch(i, n)),
        2 => Just(Step::Attach),
        1 => (0usize..3).prop_map(Step::Detach),
        3 => (0usize..3).prop_map(Step::Take),
        3 => (0usize..3, 0u64..12).prop_map(|(i, p)| Step::Ack(i, p)),
        2 => (0usize..3, 0u64..12).prop_map(|(i, p)| Step::AckOne(i, p)),
        1 => (0usize..3).prop_map(Step::Flush),
        1 => Just(Step::Register),
        1 => prop::bool::weighted(0.05).prop_map(|close| if close { Step::Close } else { Step::Transmit }),
        10 => Just(Step::Transmit),
        20 => arbitrary_reply().prop_map(Step::Reply),
    ]
}

/// Tracks the session's inputs and outputs and checks invariants.
#[derive(Default)]
struct Checker {
    /// Request ids that the session has sent.
    request_ids: Vec<RequestId>,
    /// Tokens of all submitted operations.
    waiting: BTreeSet<usize>,
    answered: BTreeSet<usize>,
    /// Publish acks the server has sent, as `(producer, sequence, offset)`.
    reported: BTreeSet<(u64, u64, u64)>,
    /// `(producer, sequence)` pairs that got a final answer and need not be resent.
    settled: BTreeSet<(u64, u64)>,
    /// Each producer's last sequence number sent on this connection.
    last: BTreeMap<u64, u64>,
    taken: BTreeMap<usize, u64>,
    producers: Vec<usize>,
    consumers: Vec<usize>,
}

impl Checker {
    fn outputs(&mut self, harness: &mut Harness) {
        for output in harness.take_outputs() {
            match output {
                Output::Response { token, result } => {
                    assert!(self.waiting.contains(&token) && self.answered.insert(token), "answered twice");
                    match result {
                        Ok(Response::ProducerOpened(key)) => self.producers.push(key),
                        Ok(Response::ConsumerAttached(key)) => {
                            self.taken.remove(&key);
                            self.consumers.push(key);
                        }
                        _ => {}
                    }
                }
                Output::PublishAck { token, sequence, result } => {
                    let token = token.expect("no send has a timeout here");
                    assert!(self.waiting.contains(&token) && self.answered.insert(token), "send completed twice");
                    if let Ok(receipt) = result {
                        let fits = |producer| self.reported.contains(&(producer, sequence.0, receipt.offset.0));
                        assert!((1..4).any(fits), "the server never acked {sequence}");
                    }
                }
                _ => {}
            }
        }
    }

    fn sent(&mut self, sent: Vec<Sent>) {
        for sent in sent {
            match sent {
                Sent::Other { request_id, .. } | Sent::Attach { request_id, .. } | Sent::Detach { request_id, .. } => {
                    self.request_ids.push(request_id);
                }
                Sent::Send { producer, sequence, .. } => {
                    let last = self.last.insert(producer, sequence).unwrap_or(0);
                    for between in last + 1..sequence {
                        assert!(
                            self.settled.contains(&(producer, between)),
                            "{sequence} of {producer} before {between}"
                        );
                    }
                }
                _ => {}
            }
        }
    }

    fn request_id(&self, index: usize) -> RequestId {
        // Prefer recent ids, which are likely to be outstanding.
        let back = index % 4;
        self.request_ids.get(self.request_ids.len().wrapping_sub(1 + back)).copied().unwrap_or(0)
    }

    fn reply(&mut self, harness: &mut Harness, arbitrary_reply: ArbitraryReply) {
        let reply = match arbitrary_reply {
            ArbitraryReply::Redirect => Reply::Redirect { reason: ErrorCode::Stopping },
            ArbitraryReply::Rejected(n, error_code) => {
                Reply::Rejected { request_id: Some(self.request_id(n)), error_code }
            }
            ArbitraryReply::Opened(n, producer) => Reply::Operated {
                request_id: self.request_id(n),
                outcome: Outcome::ProducerOpened { producer: Id(producer), registration: Id(1) },
            },
            ArbitraryReply::Closed(n) => Reply::Operated { request_id: self.request_id(n), outcome: Outcome::Done },
            ArbitraryReply::Attached(n, epoch, acked) => Reply::Attached {
                request_id: self.request_id(n),
                attached: Attached::exclusive(Id(2), Epoch(epoch), 0, Offset(acked)),
            },
            ArbitraryReply::PublishAcks(producer, first, outcomes) => {
                for (sequence, outcome) in (first..).zip(&outcomes) {
                    self.settled.insert((producer, sequence));
                    if let SendOutcome::Accepted(offset) = outcome {
                        self.reported.insert((producer, sequence, offset.0));
                    }
                }
                let mut runs = Vec::new();
                outcomes.into_iter().for_each(|outcome| client::OutcomeRun::from(ack_of(outcome)).append_to(&mut runs));
                Reply::PublishAcks { producer: Id(producer), first: Sequence(first), outcomes: runs }
            }
            ArbitraryReply::Failed(producer, sequence, reason) => {
                if matches!(reason, SendFailure::ContentMismatch | SendFailure::AlreadyConfirmed) {
                    self.settled.insert((producer, sequence));
                }
                Reply::SendFailed { producer: Id(producer), sequence: Sequence(sequence), reason }
            }
            ArbitraryReply::Deliver(epoch, offsets) => return harness.deliver(epoch, offsets),
            ArbitraryReply::Acked(epoch, up_to) => {
                Reply::Acked { registration: Id(2), epoch: Epoch(epoch), up_to: Offset(up_to) }
            }
            ArbitraryReply::Fenced(epoch, by) => {
                Reply::Fenced { registration: Id(2), epoch: Epoch(epoch), by: by.map(Epoch) }
            }
            ArbitraryReply::Garbage(payload) => {
                let frame = Frame { kind: REPLY_KIND, payload: payload.into() };
                harness.session.received(harness.now, &frame);
                return;
            }
        };
        harness.reply(&reply);
    }

    fn step(&mut self, harness: &mut Harness, step: Step) {
        let pick = |keys: &[usize], n: usize| keys.get(n % keys.len().max(1)).copied();
        let now = harness.now;
        match step {
            Step::Advance(millis) => harness.advance(Duration::from_millis(millis)),
            Step::Connect => {
                if harness.session.ended.is_none() && !harness.session.link.is_up() {
                    self.outputs(harness);
                    harness.session.disconnected(now, "reconnecting");
                    // A closing session may end before it reconnects.
                    harness.try_connect();
                    self.last.clear();
                }
            }
            Step::Disconnect => harness.session.disconnected(now, "gone"),
            Step::OpenProducer => {
                let token = harness.token();
                self.waiting.insert(token);
                harness.session.open_producer(now, &name("alice"), token);
            }
            Step::CloseProducer(n) => {
                if let Some(key) = pick(&self.producers, n) {
                    self.producers.retain(|k| *k != key);
                    let token = harness.token();
                    self.waiting.insert(token);
                    harness.session.close_producer(now, key, Some(token));
                }
            }
            Step::Send(n) => {
                if let Some(key) = pick(&self.producers, n)
                    && let SendAttempt::Sent(_) = harness.send(key, "x")
                {
                    self.waiting.insert(harness.next_token);
                }
            }
            Step::SendBatch(n, count) => {
                let token = harness.token();
                let messages = vec![Message::from("x"); count];
                if let Some(key) = pick(&self.producers, n)
                    && harness.session.send_batch(now, key, name("bob"), &messages, token).is_ok()
                {
                    self.waiting.insert(token);
                }
            }
            Step::Attach => {
                let token = harness.token();
                self.waiting.insert(token);
                harness.session.attach(now, &name("bob"), 3, token);
            }
            Step::Detach(n) => {
                if let Some(key) = pick(&self.consumers, n) {
                    self.consumers.retain(|k| *k != key);
                    let token = harness.token();
                    self.waiting.insert(token);
                    harness.session.detach(key, Some(token));
                }
            }
            Step::Take(n) => {
                if let Some(key) = pick(&self.consumers, n) {
                    let taken = harness.take(key);
                    assert!(taken.len() <= 3, "prefetch exceeded");
                    for offset in taken {
                        let before = self.taken.insert(key, offset);
                        assert!(before.is_none_or(|before| before < offset), "delivered twice");
                    }
                }
            }
            Step::Ack(n, p) => {
                if let Some(key) = pick(&self.consumers, n) {
                    harness.session.ack_up_to(key, Offset(p));
                }
            }
            Step::AckOne(n, p) => {
                if let Some(key) = pick(&self.consumers, n) {
                    harness.session.ack_one(key, Offset(p));
                }
            }
            Step::Flush(n) => {
                if let Some(key) = pick(&self.consumers, n) {
                    let token = harness.token();
                    self.waiting.insert(token);
                    harness.session.flush(now, key, token);
                }
            }
            Step::Register => {
                let token = harness.token();
                self.waiting.insert(token);
                harness.session.register(now, &name("x"), token);
            }
            Step::Close => harness.session.close(now),
            Step::Transmit => {
                let sent = harness.sent();
                self.sent(sent);
            }
            Step::Reply(arbitrary_reply) => self.reply(harness, arbitrary_reply),
        }
        self.outputs(harness);
        assert!(harness.session.control.len() < 64 << 10, "the control buffer is bounded");
        assert!(harness.session.pending_bytes() < 64 << 10);
    }
}

fn check_arbitrary_replies(cases: u32) {
    proptest!(ProptestConfig::with_cases(cases), |(steps in prop::collection::vec(step(), 1..150))| {
        let mut small = settings();
        small.max_in_flight = 5;
        let mut harness = Harness::up(small);
        let mut checker = Checker::default();
        for step in steps {
            checker.step(&mut harness, step);
        }
        // After closing, every submitted operation must have completed.
        harness.session.close(harness.now);
        harness.advance(Duration::from_secs(60));
        harness.advance(Duration::from_secs(60));
        checker.outputs(&mut harness);
        prop_assert_eq!(&checker.waiting, &checker.answered);
        prop_assert_eq!(harness.session.pending_bytes(), 0);
    });
}

#[test]
fn session_keeps_invariants_against_arbitrary_replies() {
    check_arbitrary_replies(100);
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn session_keeps_invariants_against_many_arbitrary_replies() {
    check_arbitrary_replies(2000);
}
