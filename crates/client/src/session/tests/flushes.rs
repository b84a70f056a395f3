//! Whoever waits until what it has acknowledged is durable.

use super::*;

#[test]
fn flushing_ranges_waits_for_an_answer_that_comes_after_them() {
    let mut bench = Bench::up(settings());
    let inbox = bench.inbox(100);
    bench.deliver(1, 1..=50);
    bench.take(inbox);
    bench.session.acknowledge(inbox, Position(1));
    bench.sent();
    // One is on its way, so others would wait; but not if somebody waits for them.
    bench.session.acknowledge_one(inbox, Position(3));
    assert_eq!(bench.commands(), []);
    let token = bench.token();
    bench.session.flush(bench.now, inbox, token);
    let sent = bench.commands();
    let [Sent::Acknowledge { up_to: 1, ranges: 1, .. }, Sent::Other { nonce, what: "CloseStream" }] = sent[..] else {
        panic!("{sent:?}")
    };
    // On another connection all of it goes again, behind the attachment.
    bench.session.disconnected(bench.now, "gone");
    bench.connect();
    let sent = bench.commands();
    let [Sent::Attach { nonce: attach, .. }] = sent[..] else { panic!("{sent:?}") };
    bench.attached(attach, 2, 0);
    let sent = bench.commands();
    let again = Sent::Other { nonce, what: "CloseStream" };
    assert_eq!(sent, [Sent::Acknowledge { epoch: 2, up_to: 1, ranges: 1 }, again]);
    let answered = |bench: &mut Bench| bench.take_outputs().iter().any(|o| matches!(o, Output::Answered { .. }));
    bench.reply(&Reply::Acknowledged { registration: Id(2), epoch: Epoch(2), up_to: Position(1) });
    assert!(!answered(&mut bench), "that says nothing of the range");
    bench.reply(&Reply::StreamClosed { nonce });
    assert!(answered(&mut bench));
}

#[test]
fn a_flush_is_answered_by_the_attachment_that_follows_a_lost_answer() {
    let mut bench = Bench::up(settings());
    let inbox = bench.inbox(100);
    bench.deliver(1, 1..=3);
    bench.take(inbox);
    let flush = |bench: &mut Bench, position| {
        bench.session.acknowledge(inbox, Position(position));
        let token = bench.token();
        bench.session.flush(bench.now, inbox, token);
        bench.sent();
        token
    };
    let (first, second) = (flush(&mut bench, 2), flush(&mut bench, 3));
    bench.take_outputs();
    // The first one took effect, but the answer to it died with the connection.
    bench.session.disconnected(bench.now, "gone");
    bench.connect();
    let sent = bench.commands();
    let [Sent::Attach { nonce, .. }] = sent[..] else { panic!("{sent:?}") };
    bench.attached(nonce, 2, 2);
    let answered = |bench: &mut Bench| {
        let outputs = bench.take_outputs();
        let tokens = outputs.into_iter().filter_map(|output| match output {
            Output::Answered { token, result: Ok(Answer::Done) } => Some(token),
            _ => None,
        });
        tokens.collect::<Vec<_>>()
    };
    assert_eq!(answered(&mut bench), [first]);
    // It says again that somebody waits.
    assert_eq!(bench.commands(), [Sent::Acknowledge { epoch: 2, up_to: 3, ranges: 0 }, Sent::Hurry]);
    bench.reply(&Reply::Acknowledged { registration: Id(2), epoch: Epoch(2), up_to: Position(3) });
    assert_eq!(answered(&mut bench), [second]);
}

#[test]
fn a_flush_says_that_another_reader_took_over() {
    let mut bench = Bench::up(settings());
    let inbox = bench.inbox(10);
    bench.deliver(1, [1]);
    bench.take(inbox);
    bench.reply(&Reply::Fenced { registration: Id(2), epoch: Epoch(1), by: Some(Epoch(2)) });
    let token = bench.token();
    bench.session.flush(bench.now, inbox, token);
    let outputs = bench.take_outputs();
    let fenced = |o: &Output| matches!(o, Output::Answered { result: Err(Error::Fenced { .. }), .. });
    assert!(outputs.last().is_some_and(fenced), "{outputs:?}");
}
