//! Compares the state machine with its reference model over histories decoded from the input.

#[path = "../../../crates/state/tests/model/fanout.rs"]
#[allow(missing_docs, reason = "test code")]
mod fanout;
#[path = "../../../crates/state/tests/model/model.rs"]
#[allow(missing_docs, clippy::module_inception, reason = "test code")]
mod model;
#[path = "../../../crates/state/tests/model/operation.rs"]
#[allow(missing_docs, reason = "test code")]
mod operation;
#[path = "../../../crates/state/tests/model/requests.rs"]
#[allow(missing_docs, reason = "test code")]
mod requests;
#[path = "../../../crates/state/tests/model/run.rs"]
#[allow(missing_docs, reason = "test code")]
mod run;

use arbitrary::{Arbitrary, Result, Unstructured};
use restante_proto::Quotas;

use self::operation::{Batch, Delay, Destination, Operation, Step, opening};

/// Longer histories only slow the target down: the model compares the full state after each step.
const STEPS_MAX: usize = 60;
const OPERATIONS_MAX: u8 = 8;

/// Decodes `data` as a history and runs it against the state machine and the model.
pub fn model(data: &[u8]) {
    let mut input = Unstructured::new(data);
    // If the input ends in the middle of a step, run the steps decoded so far.
    let mut steps = Vec::new();
    if let Ok(quotas) = quotas(&mut input) {
        steps.push(opening(quotas));
    }
    while steps.len() < STEPS_MAX && !input.is_empty() {
        let Ok(step) = step(&mut input) else { break };
        steps.push(step);
    }
    run::check(&steps);
}

/// Draws a small signed number, usually 0.
fn small_delta(u: &mut Unstructured<'_>) -> Result<i64> {
    Ok(match u.int_in_range(0..=11)? {
        0..=7 => 0,
        8 => -1,
        9 => 1,
        10 => u.int_in_range(-2..=2)?,
        _ => u.int_in_range(-5..=5)?,
    })
}

fn quotas(u: &mut Unstructured<'_>) -> Result<Quotas> {
    Ok(Quotas {
        inbox_messages: u.int_in_range(1..=7)?,
        inbox_bytes: u.int_in_range(1..=8)? * restante_proto::limits::MESSAGE_OVERHEAD_BYTES
            + u.int_in_range(0..=39)?,
        producers_per_client: u.int_in_range(1..=3)?,
        producer_max_in_flight: u.int_in_range(1..=5)?,
        clients: u.int_in_range(1..=4)?,
        producer_idle_ms: u.int_in_range(20..=199)?,
        idempotency_window_ms: 100,
    })
}

fn step(u: &mut Unstructured<'_>) -> Result<Step> {
    Ok(match u.int_in_range(0..=15)? {
        0 => Step::Take,
        1 => {
            let durable = bool::arbitrary(u)?;
            Step::Finish { durable, effective: durable || bool::arbitrary(u)? }
        }
        2 => Step::FailReads { after: u.int_in_range(0..=15)? },
        3 => Step::Restart,
        _ => {
            let elapsed_ms = u.int_in_range(0..=60)?;
            let mut batches = vec![batch(u)?];
            if u.ratio(1, 8)? {
                batches.push(batch(u)?);
            }
            let utc_step_ms = if u.ratio(1, 10)? { u.int_in_range(-100..=100)? } else { 0 };
            Step::Entry { elapsed_ms, utc_step_ms, batches }
        }
    })
}

fn batch(u: &mut Unstructured<'_>) -> Result<Batch> {
    let (replica_id, boot_ahead, sequence_ahead) = match u.int_in_range(0..=15)? {
        // Usually the next batch of the same server.
        0..=11 => (1, 0, 0),
        12 => (u.int_in_range(1..=3)?, 0, 0),
        _ => (u.int_in_range(1..=3)?, u.int_in_range(-2..=2)?, u.int_in_range(-2..=2)?),
    };
    let count = u.int_in_range(0..=OPERATIONS_MAX)?;
    let operations = (0..count).map(|_| operation(u)).collect::<Result<_>>()?;
    Ok(Batch { replica_id, boot_ahead, sequence_ahead, operations })
}

fn operation(u: &mut Unstructured<'_>) -> Result<Operation> {
    let name = |u: &mut Unstructured<'_>| u.int_in_range(0..=5usize);
    let client = |u: &mut Unstructured<'_>| u.int_in_range(0..=3usize);
    let producer = |u: &mut Unstructured<'_>| u.int_in_range(0..=4usize);
    let request_id = |u: &mut Unstructured<'_>| Ok::<u128, arbitrary::Error>(u.int_in_range(0..=3u8)?.into());
    if u.ratio(1, 4)? {
        return fanout(u);
    }
    Ok(match u.int_in_range(0..=25)? {
        5..=7 => Operation::SendBatch {
            producer: producer(u)?,
            ahead: small_delta(u)?,
            confirmed: small_delta(u)? - 1,
            to: name(u)?,
            run: u.int_in_range(0..=4)?,
            publishes: u.ratio(1, 4)?,
        },
        0..=4 => Operation::Send {
            producer: producer(u)?,
            ahead: small_delta(u)?,
            confirmed: small_delta(u)? - 1,
            to: name(u)?,
            content: u.int_in_range(0..=3)?,
        },
        8..=11 => {
            let ranges = u.int_in_range(0..=2)?;
            let range = |u: &mut Unstructured<'_>| Ok((u.int_in_range(-1..=3)?, u.int_in_range(-1..=2)?));
            Operation::Ack {
                client: client(u)?,
                epoch: small_delta(u)?,
                up_to: u.int_in_range(-1..=3)?,
                ranges: (0..ranges).map(|_| range(u)).collect::<Result<_>>()?,
            }
        }
        12 => Operation::Confirm { producer: producer(u)?, confirmed: small_delta(u)? },
        13 => Operation::Register { request_id: request_id(u)?, name: name(u)?, server: name(u)? },
        14 => {
            Operation::Deregister { name: name(u)?, registration: Option::<u8>::arbitrary(u)?.map(|n| (n % 4).into()) }
        }
        15 => Operation::Open { request_id: request_id(u)?, name: name(u)? },
        16 => Operation::Close { producer: producer(u)? },
        17 | 18 => Operation::Attach {
            registration: if u.ratio(1, 4)? { Some(client(u)?) } else { None },
            transport: u.int_in_range(0..=3u8)?.into(),
            connection: u.int_in_range(0..=2)?,
            request_id: request_id(u)?,
            name: name(u)?,
            server: name(u)?,
            epoch: small_delta(u)?,
            resumes: if bool::arbitrary(u)? { Some(Option::<u8>::arbitrary(u)?.map(|n| (n % 4).into())) } else { None },
            prefetch: u.int_in_range(0..=3)?,
        },
        19 => {
            let delivered = if bool::arbitrary(u)? { Some(u.int_in_range(-1..=4)?) } else { None };
            Operation::Detach { client: client(u)?, epoch: small_delta(u)?, delivered }
        }
        20 => Operation::ConsumerLost {
            client: client(u)?,
            connection: small_delta(u)?,
            epoch: small_delta(u)?,
            server: name(u)?,
        },
        21 => Operation::Join { server: name(u)?, address: u.int_in_range(0..=2)?, disk: request_id(u)? },
        22 => {
            Operation::AddServer { request_id: request_id(u)? + 1, server: name(u)?, address: u.int_in_range(0..=2)? }
        }
        23 => Operation::RemoveServer { request_id: request_id(u)? + 1, server: name(u)? },
        24 => Operation::SetDrained { request_id: request_id(u)? + 1, server: name(u)?, drained: bool::arbitrary(u)? },
        _ => match u.int_in_range(0..=3)? {
            0 if u.ratio(1, 4)? => {
                Operation::SetInboxQuota { request_id: request_id(u)?, max_messages: u.int_in_range(1..=7)? }
            }
            0 => Operation::SetQuotas(quotas(u)?),
            1 => {
                let count = u.int_in_range(0..=3u8)?;
                Operation::Garbage((0..count).map(|_| u.arbitrary()).collect::<Result<_>>()?)
            }
            // This arm replaced a second `Tick` arm, so that existing corpus inputs keep their meaning.
            2 => sessionless(u)?,
            _ => Operation::Tick,
        },
    })
}

fn fanout(u: &mut Unstructured<'_>) -> Result<Operation> {
    let named = |u: &mut Unstructured<'_>| -> Result<usize> { Ok(u.int_in_range(0..=4u8)?.into()) };
    let topic = |u: &mut Unstructured<'_>| -> Result<usize> { Ok(u.int_in_range(0..=3u8)?.into()) };
    Ok(match u.int_in_range(0..=7)? {
        0..=3 => Operation::SendWithOptions {
            producer: named(u)?,
            ahead: small_delta(u)?,
            confirmed: small_delta(u)? - 1,
            to: match u.int_in_range(0..=3)? {
                0 => Destination::Client(named(u)?),
                1 => Destination::Clients((0..=u.int_in_range(0..=2)?).map(|_| named(u)).collect::<Result<_>>()?),
                2 => Destination::Topic(topic(u)?),
                _ => Destination::Broadcast,
            },
            receipt: bool::arbitrary(u)?,
            expires: if bool::arbitrary(u)? { u.int_in_range(1..=100)? } else { 0 },
            delay: match u.int_in_range(0..=5u8)? {
                0 => Delay::For(u.int_in_range(1..=100)?),
                1 => Delay::Until(u.int_in_range(-20..=100)?),
                _ => Delay::For(0),
            },
            key: if u.ratio(1, 4)? { Some(u.int_in_range(0..=2)?) } else { None },
            mandatory: u.ratio(1, 8)?,
            content: topic(u)?,
        },
        4 => Operation::Collect { producer: named(u)?, up_to: small_delta(u)? },
        5 => Operation::CreateTopic { request_id: u.int_in_range(0..=3u8)?.into(), topic: topic(u)? },
        6 => Operation::DeleteTopic { topic: topic(u)? },
        _ => Operation::UpdateClient {
            request_id: u128::from(u.int_in_range(0..=3u8)?) + 1,
            name: named(u)?,
            change: u.int_in_range(0..=7)?,
            what: named(u)?,
        },
    })
}

fn sessionless(u: &mut Unstructured<'_>) -> Result<Operation> {
    let small = |u: &mut Unstructured<'_>| -> Result<usize> { Ok(u.int_in_range(0..=3u8)?.into()) };
    let named = |u: &mut Unstructured<'_>| -> Result<usize> { Ok(u.int_in_range(0..=4u8)?.into()) };
    Ok(match u.int_in_range(1..=3)? {
        1 => Operation::AckByName {
            client: small(u)?,
            name: if u.ratio(1, 8)? { Some(named(u)?) } else { None },
            epoch: u.int_in_range(-1..=1)?,
            up_to: u.int_in_range(-1..=3)?,
            ranges: if bool::arbitrary(u)? { vec![(u.int_in_range(-1..=3)?, u.int_in_range(-1..=2)?)] } else { vec![] },
        },
        2 => Operation::AssignServer {
            name: named(u)?,
            server: named(u)?,
            instead_of: if bool::arbitrary(u)? { Some(named(u)?) } else { None },
        },
        _ => Operation::ReassignClients {
            from: named(u)?,
            to: (0..u.int_in_range(0..=2)?).map(|_| named(u)).collect::<Result<_>>()?,
            later: u.int_in_range(-1..=30)?,
        },
    })
}
