//! Histories on which the state machine once failed, and that are rarely generated.

use bytes::BytesMut;
use restante_model::Model;
use restante_model::conformance::follow;
use restante_proto::batch::{Batch, BatchHeader, encode_entry};
use restante_proto::command::Command;
use restante_proto::consumer::{Attach, ConsumerSource, Transport};
use restante_proto::operation::Operation;
use restante_proto::queue::Nack;
use restante_proto::session::{Replay, SessionChange, SessionSubscription, Source};
use restante_proto::sharing::{LastValue, SendOptions, Target, WhenFull};
use restante_proto::{Epoch, FeatureLevel, Id, IdBase, Name, Offset, Origin, Scope, Sequence, Time};
use restante_state::{MemoryStore, StateMachine};

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// Applies each command as an entry, 10 ms after the previous one.
fn check(commands: &[Command<'_>]) -> (StateMachine, Model) {
    let (mut state, mut model) = (StateMachine::new(), Model::new(IdBase(0)));
    let members = [(1, name("a"), "a:1".to_owned())];
    model.bootstrap(members.clone(), None);
    state.bootstrap(members.into_iter(), None);
    for (index, command) in (1..).zip(commands) {
        let (mut frames, mut effects) = (BytesMut::new(), Vec::new());
        command.put(&mut frames, &[]);
        let (origin, bytes, formed_at) = (Origin { replica_id: 1, boot: 1 }, frames.len() as u32, Some(Time(0)));
        let header = BatchHeader { scope: Scope::DEFAULT, origin, sequence: index, bytes, commands: 1, formed_at };
        let entry = encode_entry(Time(10 * index), &[Batch { header, frames: frames.freeze() }]);
        state.apply_entry(index, &entry, &mut |effect| effects.push(format!("{effect:?}"))).unwrap();
        follow(&mut model, index, &entry, &effects).unwrap_or_else(|mismatch| panic!("{mismatch}"));
    }
    (state, model)
}

/// Replays a last value into an inbox twice, nacks both copies, and waits for 20 ms.
fn nack_two_copies(ttl_ms: u64, delay_ms: u64) -> (StateMachine, Model) {
    let (level, id) = (FeatureLevel::SESSIONS, Id::at(3, 0));
    let session = ConsumerSource::Session { is_clean: true, expiry_ms: None, will: None };
    let (to, options) =
        (Target::Topic("news"), SendOptions { ttl_ms, last_value: Some(LastValue::Set), ..SendOptions::default() });
    let subscription =
        SessionSubscription { includes_parent: false, when_full: WhenFull::Skip, is_at_most_once: false, options: 0 };
    let change =
        SessionChange::Subscribe { source: Source::Topics(name("news")), subscription, replay: Replay::Always };
    let nack = |offset| {
        let nack = Nack::Retry { delay_ms: Some(delay_ms), error: None };
        Operation::NackInbox { client: name("bob"), registration: id, epoch: Epoch(1), offset, nack }
    };
    check(&[
        Command::DeclareFeatureLevel { supported: level },
        Command::RaiseFeatureLevel { level },
        Attach::new(1, "bob", session, Transport::Push("a"), 5).at(Epoch(0)),
        Command::SendWithOptions { producer: id, sequence: Sequence(1), confirmed: Sequence(0), to, options },
        Command::UpdateSession { request_id: 2, producer: id, change: change.clone() },
        Command::UpdateSession { request_id: 3, producer: id, change },
        nack(Offset(1)).command(4),
        nack(Offset(2)).command(5),
        Command::Tick,
        Command::Tick,
    ])
}

#[test]
fn nack_of_one_copy_keeps_the_ttl_of_another() {
    let (_, model) = nack_two_copies(50, 0);
    assert_eq!(model.counters.expired, 2);
}

#[test]
fn retry_of_one_copy_replaces_that_of_another() {
    let (state, model) = nack_two_copies(0, 20);
    assert_eq!((state.totals().backlog, state.totals().scheduled, model.counters.cancelled), (1, 0, 1));
}

#[test]
fn session_record_with_a_huge_number_of_subscriptions_is_rejected() {
    let store = MemoryStore::default();
    store.apply(&nack_two_copies(0, 0).0.take_changes().unwrap());
    let records = store.records().into_iter().map(|(key, value)| {
        // The encoding of one subscription to the topic starts like this.
        match value.windows(7).position(|bytes| bytes == b"\x01\x00\x04news") {
            Some(at) => (key, [&value[..at], &[0xff; 6], &value[at..]].concat().into()),
            None => (key, value),
        }
    });
    assert!(StateMachine::verify(store.records().into_iter()).is_ok() && StateMachine::verify(records).is_err());
}
