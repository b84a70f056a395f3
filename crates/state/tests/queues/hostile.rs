//! Continues a history with extreme numbers in its commands or in its checkpoint. The model cannot follow that, but
//! nothing may panic, and commands must leave the replicas consistent and equal.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use restante_proto::command::{self, Command};
use restante_proto::permission::Grants;
use restante_proto::query::Query;
use restante_proto::retention::Start;
use restante_proto::sharing::Address;
use restante_proto::{NamespaceId, Offset, Tag, Time, Timestamp, frame};
use restante_state::{MemoryStore, StateMachine, check_command};

use super::cluster::entry;
use super::history::{Dice, KINDS};
use super::run::Run;

const EXTREMES: [u64; 10] = [0, 1, 2, 5, 255, 65_535, u32::MAX as u64, 1 << 63, u64::MAX - 1, u64::MAX];

/// Replaces one of the varints in `bytes`, other than the first, by an extreme number.
fn distort(bytes: &[u8], dice: &mut Dice) -> Vec<u8> {
    let mut varints: Vec<&[u8]> = bytes.split_inclusive(|byte| *byte < 0x80).collect();
    let mut extreme = BytesMut::new();
    frame::put_postcard(&mut extreme, &dice.pick(&EXTREMES));
    if varints.len() > 1 {
        let index = 1 + dice.below(varints.len() as u64 - 1) as usize;
        varints[index] = &extreme;
    }
    varints.concat()
}

/// A command that suits the history so far, and the next sequence of its producer.
fn command(run: &mut Run, state: Option<&StateMachine>, dice: &mut Dice) -> Option<(Command<'static>, Bytes)> {
    let producer = state.unwrap_or(&run.cluster.state).producer(run.model.base.apply(run.clients.producer));
    run.clients.sequence = producer.map_or(0, |producer| producer.last.0);
    run.clients.command(dice.pick(&KINDS).0, dice, &run.model)
}

/// Runs the first half of `steps` as a history, and the rest as commands with extreme arguments.
///
/// # Panics
/// If the replicas disagree or a checkpoint is inconsistent.
pub fn commands(mix: u128, steps: &[u128]) {
    let (history, rest) = steps.split_at(steps.len() / 2);
    let mut run = Run::of(mix, history);
    for step in rest {
        let Some((command, content)) = command(&mut run, None, &mut Dice(*step)) else { continue };
        let (mut dice, mut header) = (Dice(step.reverse_bits()), BytesMut::new());
        frame::put_postcard(&mut header, &command);
        let payload = [distort(&header, &mut dice), content.to_vec()].concat();
        // Like a leader, admit only what is well-formed and within the cluster's feature level.
        let distorted = check_command(command::KIND, &payload)
            .ok()
            .filter(|(command, _)| command.feature_level() <= run.cluster.state.feature_level())
            .map(|(command, rest)| (command, Bytes::copy_from_slice(rest)));
        run.cluster.time += dice.pick(&[0, 0, 10, 50]);
        run.cluster.apply(&[distorted.unwrap_or((command, content))]);
        if dice.one_in(8) {
            run.cluster.flush();
            run.cluster.restart();
            queries(&run).for_each(|query| _ = run.cluster.query(&query));
        }
    }
    run.cluster.advance(u64::from(u32::MAX));
    run.cluster.flush();
    run.cluster.restart();
}

/// Runs the first half of `steps` as a history. Each further group of steps corrupts one record of its checkpoint, and
/// applies commands to what is loaded from that.
pub fn records(mix: u128, steps: &[u128]) {
    let (history, rest) = steps.split_at(steps.len() / 2);
    let mut run = Run::of(mix, history);
    run.cluster.flush();
    let intact = run.cluster.disk.records.records();
    for steps in rest.chunks(8) {
        let (mut records, mut dice) = (intact.clone(), Dice(steps[0].reverse_bits()));
        // The first two records hold the log index, the time and the batch sequence, which entries depend on.
        let kind =
            dice.pick(&Vec::from_iter(std::collections::BTreeSet::from_iter(records.keys().skip(2).map(|key| key[2]))));
        let key = dice.pick(&Vec::from_iter(records.keys().filter(|key| key[2] == kind).cloned()));
        records.insert(key.clone(), distort(&intact[&key], &mut dice).into());
        let _ = StateMachine::verify(records.clone().into_iter());
        let Ok(mut state) = StateMachine::load(Arc::new(MemoryStore::from_iter(records))) else { continue };
        for query in queries(&run) {
            let _ = state.answer(&Grants::unrestricted(NamespaceId::DEFAULT), &query, Time(0), 1 << 20);
        }
        for consumer in &run.model.consumers {
            let _ = state.leased(run.model.base.apply(consumer.id), Tag(0), 100, 1 << 20);
        }
        for (step, delay_ms) in steps.iter().zip([0, 0, 0, 0, 10, 100, 100, 100_000]) {
            let commands = Vec::from_iter(command(&mut run, Some(&state), &mut Dice(*step)));
            let entry = entry(&state, run.cluster.time + delay_ms, &commands);
            let _ = state.apply_entry(state.applied() + 1, &entry, &mut |_| {});
        }
        let _ = state.take_changes();
    }
}

fn queries(run: &Run) -> impl Iterator<Item = Query> {
    let (after, limit) = (Offset(0), 100);
    let of_log = move |address: &Address| match address.clone() {
        Address::Queue(queue) => {
            vec![Query::Peek { queue: queue.clone(), after, limit }, Query::Consumers { queue, after: None, limit }]
        }
        Address::Topic(topic) => vec![
            Query::Read { topic: topic.clone(), start: Start::Time(Timestamp(50)), cursor: None, limit },
            Query::Cursors { topic: topic.clone(), after: None, limit },
            Query::Topic(topic),
        ],
        inbox => Vec::from_iter(inbox.name().cloned().map(Query::Inbox)),
    };
    let subscriptions = move |of: &Address| Query::Subscriptions { of: of.clone(), after: None, limit };
    let listings = [Query::Queues { after: None, limit }, Query::Scheduled { to: None, after: None, limit }];
    run.model.logs.keys().flat_map(of_log).chain(run.model.logs.keys().map(subscriptions)).chain(listings)
}
