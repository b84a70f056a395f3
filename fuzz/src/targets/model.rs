//! Compares the state machine with its reference model over histories decoded from the input.

#[path = "../../../tests/post_office_model/model.rs"]
#[allow(missing_docs, clippy::module_inception, reason = "test code")]
mod model;
#[path = "../../../tests/post_office_model/operation.rs"]
#[allow(missing_docs, reason = "test code")]
mod operation;
#[path = "../../../tests/post_office_model/requests.rs"]
#[allow(missing_docs, reason = "test code")]
mod requests;
#[path = "../../../tests/post_office_model/run.rs"]
#[allow(missing_docs, reason = "test code")]
mod run;
#[path = "../../../tests/post_office_model/sharing.rs"]
#[allow(missing_docs, reason = "test code")]
mod sharing;

use arbitrary::{Arbitrary, Result, Unstructured};
use restante_proto::Quotas;

use self::operation::{AdminRequest, Batch, Destination, Step, opening};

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
fn near(u: &mut Unstructured<'_>) -> Result<i64> {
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
        inbox_bytes: u.int_in_range(5..=39)?,
        streams_per_client: u.int_in_range(1..=3)?,
        stream_window: u.int_in_range(1..=5)?,
        clients: u.int_in_range(1..=4)?,
        stream_idle_ms: u.int_in_range(20..=199)?,
    })
}

fn step(u: &mut Unstructured<'_>) -> Result<Step> {
    Ok(match u.int_in_range(0..=15)? {
        0 => Step::Take,
        1 => {
            let durable = bool::arbitrary(u)?;
            Step::Finish { durable, effective: durable || bool::arbitrary(u)? }
        }
        2 => Step::Release { keep: u.int_in_range(0..=255)? },
        3 => Step::Recovery,
        _ => {
            let later = u.int_in_range(0..=60)?;
            let mut batches = vec![batch(u)?];
            if u.ratio(1, 8)? {
                batches.push(batch(u)?);
            }
            Step::Entry { later, batches }
        }
    })
}

fn batch(u: &mut Unstructured<'_>) -> Result<Batch> {
    let (incarnation, boot_ahead, sequence_ahead) = match u.int_in_range(0..=15)? {
        // Usually the next batch of the same server.
        0..=11 => (1, 0, 0),
        12 => (u.int_in_range(1..=3)?, 0, 0),
        _ => (u.int_in_range(1..=3)?, u.int_in_range(-2..=2)?, u.int_in_range(-2..=2)?),
    };
    let count = u.int_in_range(0..=OPERATIONS_MAX)?;
    let operations = (0..count).map(|_| operation(u)).collect::<Result<_>>()?;
    Ok(Batch { incarnation, boot_ahead, sequence_ahead, operations })
}

fn operation(u: &mut Unstructured<'_>) -> Result<AdminRequest> {
    let name = |u: &mut Unstructured<'_>| u.int_in_range(0..=4usize);
    let client = |u: &mut Unstructured<'_>| u.int_in_range(0..=3usize);
    let stream = |u: &mut Unstructured<'_>| u.int_in_range(0..=4usize);
    let nonce = |u: &mut Unstructured<'_>| Ok::<u128, arbitrary::Error>(u.int_in_range(0..=3u8)?.into());
    if u.ratio(1, 4)? {
        return sharing(u);
    }
    Ok(match u.int_in_range(0..=25)? {
        0..=7 => AdminRequest::Send {
            stream: stream(u)?,
            ahead: near(u)?,
            confirmed: near(u)? - 1,
            to: name(u)?,
            content: u.int_in_range(0..=3)?,
        },
        8..=11 => {
            let ranges = u.int_in_range(0..=2)?;
            let range = |u: &mut Unstructured<'_>| Ok((u.int_in_range(-1..=3)?, u.int_in_range(-1..=2)?));
            AdminRequest::Ack {
                client: client(u)?,
                epoch: near(u)?,
                up_to: u.int_in_range(-1..=3)?,
                ranges: (0..ranges).map(|_| range(u)).collect::<Result<_>>()?,
            }
        }
        12 => AdminRequest::Confirm { stream: stream(u)?, confirmed: near(u)? },
        13 => AdminRequest::Register { nonce: nonce(u)?, name: name(u)?, home: name(u)? },
        14 => AdminRequest::Deregister {
            name: name(u)?,
            registration: Option::<u8>::arbitrary(u)?.map(|n| (n % 4).into()),
        },
        15 => AdminRequest::Open { nonce: nonce(u)?, name: name(u)? },
        16 => AdminRequest::Close { stream: stream(u)? },
        17 | 18 => AdminRequest::Attach {
            nonce: nonce(u)?,
            name: name(u)?,
            home: name(u)?,
            epoch: near(u)?,
            resumes: if bool::arbitrary(u)? { Some(Option::<u8>::arbitrary(u)?.map(|n| (n % 4).into())) } else { None },
            window: u.int_in_range(0..=3)?,
        },
        19 => {
            let delivered = if bool::arbitrary(u)? { Some(u.int_in_range(-1..=4)?) } else { None };
            AdminRequest::Detach { client: client(u)?, epoch: near(u)?, delivered }
        }
        20 => AdminRequest::ConsumerLost { client: client(u)?, epoch: near(u)?, home: name(u)? },
        21 => AdminRequest::Join { server: name(u)?, address: u.int_in_range(0..=2)?, disk: nonce(u)? },
        22 => AdminRequest::AddServer { nonce: nonce(u)? + 1, server: name(u)?, address: u.int_in_range(0..=2)? },
        23 => AdminRequest::RemoveServer { nonce: nonce(u)? + 1, server: name(u)? },
        24 => AdminRequest::SetDrained { nonce: nonce(u)? + 1, server: name(u)?, drained: bool::arbitrary(u)? },
        _ => match u.int_in_range(0..=3)? {
            0 => AdminRequest::SetQuotas(quotas(u)?),
            1 => {
                let count = u.int_in_range(0..=3u8)?;
                AdminRequest::Garbage((0..count).map(|_| u.arbitrary()).collect::<Result<_>>()?)
            }
            // This arm replaced a second `Tick` arm, so that existing corpus inputs keep their meaning.
            2 => apart(u)?,
            _ => AdminRequest::Tick,
        },
    })
}

fn sharing(u: &mut Unstructured<'_>) -> Result<AdminRequest> {
    let named = |u: &mut Unstructured<'_>| -> Result<usize> { Ok(u.int_in_range(0..=4u8)?.into()) };
    let channel = |u: &mut Unstructured<'_>| -> Result<usize> { Ok(u.int_in_range(0..=3u8)?.into()) };
    Ok(match u.int_in_range(0..=7)? {
        0..=3 => AdminRequest::SendWithOptions {
            stream: named(u)?,
            ahead: near(u)?,
            confirmed: near(u)? - 1,
            to: match u.int_in_range(0..=3)? {
                0 => Destination::Client(named(u)?),
                1 => Destination::Clients((0..=u.int_in_range(0..=2)?).map(|_| named(u)).collect::<Result<_>>()?),
                2 => Destination::Topic(channel(u)?),
                _ => Destination::ListClientsFuture,
            },
            receipt: bool::arbitrary(u)?,
            expires: if bool::arbitrary(u)? { u.int_in_range(1..=100)? } else { 0 },
            delay: if u.ratio(1, 3)? { u.int_in_range(1..=100)? } else { 0 },
            content: channel(u)?,
        },
        4 => AdminRequest::Collect { stream: named(u)?, up_to: near(u)? },
        5 => AdminRequest::CreateTopic { nonce: u.int_in_range(0..=3u8)?.into(), channel: channel(u)? },
        6 => AdminRequest::DeleteTopic { channel: channel(u)? },
        _ => AdminRequest::UpdateClient {
            nonce: u128::from(u.int_in_range(0..=3u8)?) + 1,
            name: named(u)?,
            ahead: near(u)?,
            change: named(u)?,
            what: named(u)?,
        },
    })
}

fn apart(u: &mut Unstructured<'_>) -> Result<AdminRequest> {
    let small = |u: &mut Unstructured<'_>| -> Result<usize> { Ok(u.int_in_range(0..=3u8)?.into()) };
    let named = |u: &mut Unstructured<'_>| -> Result<usize> { Ok(u.int_in_range(0..=4u8)?.into()) };
    Ok(match u.int_in_range(0..=3)? {
        0 => AdminRequest::AttachSessionless {
            nonce: u.int_in_range(0..=3u8)?.into(),
            name: named(u)?,
            registration: if u.ratio(1, 4)? { Some(small(u)?) } else { None },
            epoch: u.int_in_range(-1..=1)?,
            window: u.int_in_range(0..=3)?,
        },
        1 => AdminRequest::AckSessionless {
            client: small(u)?,
            name: if u.ratio(1, 8)? { Some(named(u)?) } else { None },
            epoch: u.int_in_range(-1..=1)?,
            up_to: u.int_in_range(-1..=3)?,
            ranges: if bool::arbitrary(u)? { vec![(u.int_in_range(-1..=3)?, u.int_in_range(-1..=2)?)] } else { vec![] },
        },
        2 => AdminRequest::AssignServer {
            name: named(u)?,
            home: named(u)?,
            instead_of: if bool::arbitrary(u)? { Some(named(u)?) } else { None },
        },
        _ => AdminRequest::ReassignClients {
            from: named(u)?,
            to: (0..u.int_in_range(0..=2)?).map(|_| named(u)).collect::<Result<_>>()?,
            later: u.int_in_range(-1..=30)?,
        },
    })
}
