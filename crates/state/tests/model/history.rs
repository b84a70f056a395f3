//! Proptest strategies for histories. Value ranges are small so that commands collide.

use proptest::prelude::*;
use restante_proto::Quotas;
use restante_proto::limits::MESSAGE_OVERHEAD_BYTES;

use super::operation::{Batch, Delay, Destination, Operation, Step, opening};

/// Relative weights of the kinds of operation in a history.
#[derive(Debug, Clone, Copy)]
pub struct Mix {
    pub sends: u32,
    pub acks: u32,
    pub consumers: u32,
    pub others: u32,
    pub checkpoints: u32,
    pub sharing: u32,
}

/// A small number, mostly 0.
fn near() -> impl Strategy<Value = i64> {
    prop_oneof![8 => Just(0i64), 3 => -2i64..=2, 1 => -5i64..=5]
}

fn name() -> impl Strategy<Value = usize> {
    prop_oneof![12 => 0usize..3, 2 => Just(3), 1 => Just(4), 1 => Just(5)]
}

fn delay() -> impl Strategy<Value = Delay> {
    prop_oneof![4 => time().prop_map(Delay::For), 1 => (-20i64..120).prop_map(Delay::Until)]
}

/// A TTL or delay in milliseconds, usually 0 (none).
fn time() -> impl Strategy<Value = u64> {
    prop_oneof![3 => Just(0u64), 2 => 1u64..120]
}

fn quotas() -> impl Strategy<Value = Quotas> {
    // The contents decide whether the last message fits.
    let inbox_bytes = (1u64..14, 0u64..40).prop_map(|(messages, bytes)| messages * MESSAGE_OVERHEAD_BYTES + bytes);
    (1u64..12, inbox_bytes, 1u32..4, 1u32..9, 1u64..5, 20u64..200).prop_map(
        |(inbox_messages, inbox_bytes, producers_per_client, producer_prefetch, clients, producer_idle_ms)| Quotas {
            inbox_messages,
            inbox_bytes,
            producers_per_client,
            producer_max_in_flight: producer_prefetch,
            clients,
            producer_idle_ms,
            idempotency_window_ms: 220 - producer_idle_ms,
        },
    )
}

fn operation(mix: Mix) -> impl Strategy<Value = Operation> {
    let send = (0usize..5, near(), near(), name(), 0usize..4).prop_map(|(producer, ahead, confirmed, to, content)| {
        // Most clients confirm slightly behind their last send.
        Operation::Send { producer, ahead, confirmed: confirmed - 1, to, content }
    });
    let run = (0usize..3, near(), near(), name(), 0usize..5, prop::bool::weighted(0.3)).prop_map(
        |(producer, ahead, confirmed, to, run, publishes)| Operation::SendBatch {
            producer,
            ahead,
            confirmed,
            to,
            run,
            publishes,
        },
    );
    let ack = (0usize..4, near(), 0i64..5, prop::collection::vec((-1i64..4, -1i64..3), 0..3)).prop_map(
        |(client, epoch, up_to, mut ranges)| {
            // Make most range lists well-formed.
            if up_to > 1 {
                ranges.iter_mut().for_each(|(gap, length)| (*gap, *length) = (gap.abs(), length.abs()));
            }
            Operation::Ack { client, epoch, up_to: up_to - 1, ranges }
        },
    );
    let attach = || {
        let other = || prop::option::weighted(0.2, 0usize..4);
        (0u128..3, name(), name(), near(), prop::option::weighted(0.3, other()), other(), 0usize..4, 0u32..3, 0u32..4)
            .prop_map(|(request_id, name, server, epoch, resumes, registration, transport, connection, prefetch)| {
                Operation::Attach {
                    request_id,
                    name,
                    server,
                    epoch,
                    resumes,
                    registration,
                    transport,
                    connection,
                    prefetch,
                }
            })
    };
    let detach = (0usize..4, near(), prop::option::of(-1i64..5))
        .prop_map(|(client, epoch, delivered)| Operation::Detach { client, epoch, delivered });
    let consumer_lost = (0usize..4, near(), near(), name())
        .prop_map(|(client, connection, epoch, server)| Operation::ConsumerLost { client, connection, epoch, server });
    let sessionless = prop_oneof![
        4 => attach(),
        3 => (0usize..4, prop::option::weighted(0.1, name()), near(), 0i64..4, prop::collection::vec((0i64..3, 0i64..3), 0..2))
            .prop_map(|(client, name, epoch, up_to, ranges)| Operation::AckByName {
                client,
                name,
                epoch,
                up_to,
                ranges
            }),
        2 => (name(), name(), prop::option::of(name()))
            .prop_map(|(name, server, instead_of)| Operation::AssignServer { name, server, instead_of }),
        1 => (name(), prop::collection::vec(name(), 0..3), -1i64..30)
            .prop_map(|(from, to, later)| Operation::ReassignClients { from, to, later }),
    ];
    let destination = prop_oneof![
        2 => name().prop_map(Destination::Client),
        4 => prop::collection::vec(name(), 1..4).prop_map(Destination::Clients),
        5 => prop_oneof![6 => Just(1usize), 1 => 0usize..4].prop_map(Destination::Topic),
        2 => Just(Destination::Broadcast),
    ];
    let options = (any::<bool>(), time(), delay(), prop::option::weighted(0.1, 0u8..4), prop::bool::weighted(0.1));
    let with_options = (0usize..5, near(), near(), destination, options, 0usize..4).prop_map(
        |(producer, ahead, confirmed, to, (receipt, expires, delay, key, mandatory), content)| {
            let confirmed = confirmed - 1;
            Operation::SendWithOptions {
                producer,
                ahead,
                confirmed,
                to,
                receipt,
                expires,
                delay,
                key,
                mandatory,
                content,
            }
        },
    );
    // These vary little, so that a key is often repeated with the same message.
    let keyed = (0usize..3, 0u8..3, 0usize..2).prop_map(|(producer, key, content)| Operation::SendWithOptions {
        producer,
        ahead: 0,
        confirmed: 0,
        to: Destination::Client(1),
        receipt: false,
        expires: 0,
        delay: Delay::For(0),
        key: Some(key),
        mandatory: false,
        content,
    });
    let sharing = prop_oneof![
        10 => with_options,
        2 => keyed,
        3 => (0usize..5, -2i64..2).prop_map(|(producer, up_to)| Operation::Collect { producer, up_to }),
        2 => (0u128..2, 0usize..4).prop_map(|(request_id, topic)| Operation::CreateTopic { request_id, topic }),
        1 => (0usize..4).prop_map(|topic| Operation::DeleteTopic { topic }),
        5 => (0u128..4, name(), 0usize..8, 0usize..5).prop_map(|(request_id, name, change, what)| {
            Operation::UpdateClient { request_id: request_id + 1, name, change, what }
        }),
    ];
    let confirm = (0usize..5, near()).prop_map(|(producer, confirmed)| Operation::Confirm { producer, confirmed });
    let others = prop_oneof![
        4 => confirm,
        6 => (0u128..2, name(), name()).prop_map(|(request_id, name, server)| Operation::Register { request_id, name, server }),
        2 => (name(), prop::option::of(0usize..4))
            .prop_map(|(name, registration)| Operation::Deregister { name, registration }),
        6 => (0u128..4, name()).prop_map(|(request_id, name)| Operation::Open { request_id, name }),
        2 => (0usize..5).prop_map(|producer| Operation::Close { producer }),
        2 => (name(), 0usize..3, 0u128..4)
            .prop_map(|(server, address, disk)| Operation::Join { server, address, disk }),
        2 => (0u128..3, name(), 0usize..3)
            .prop_map(|(request_id, server, address)| Operation::AddServer { request_id: request_id + 1, server, address }),
        2 => (0u128..3, name()).prop_map(|(request_id, server)| Operation::RemoveServer { request_id: request_id + 1, server }),
        2 => (0u128..3, name(), any::<bool>())
            .prop_map(|(request_id, server, drained)| Operation::SetDrained { request_id: request_id + 1, server, drained }),
        2 => quotas().prop_map(Operation::SetQuotas),
        1 => (0u128..2, 1u64..12).prop_map(|(request_id, max_messages)| Operation::SetInboxQuota { request_id, max_messages }),
        4 => Just(Operation::Tick),
        1 => prop::collection::vec(any::<u8>(), 0..4).prop_map(Operation::Garbage),
    ];
    prop_oneof![
        mix.sends => prop_oneof![send, run],
        mix.acks => ack,
        mix.consumers * 2 => attach(),
        mix.consumers => detach,
        mix.consumers => consumer_lost,
        mix.consumers => sessionless,
        mix.sharing => sharing,
        mix.others => others,
    ]
}

fn batch(mix: Mix) -> impl Strategy<Value = Batch> {
    let mostly_next = || prop_oneof![20 => Just(0i64), 2 => -2i64..0, 1 => 1i64..3];
    (1u64..4, mostly_next(), mostly_next(), prop::collection::vec(operation(mix), 0..8)).prop_map(
        |(replica_id, boot_ahead, sequence_ahead, operations)| Batch {
            replica_id,
            boot_ahead,
            sequence_ahead,
            operations,
        },
    )
}

/// Generates a history with the given mix of operations.
pub fn history(mix: Mix) -> impl Strategy<Value = Vec<Step>> {
    let entry = (0u64..40, prop::collection::vec(batch(mix), 1..3));
    let utc_step = prop_oneof![9 => Just(0i64), 1 => -100i64..100];
    let entry = (entry, utc_step).prop_map(|((elapsed_ms, batches), utc_step_ms)| Step::Entry {
        elapsed_ms,
        utc_step_ms,
        batches,
    });
    let step = prop_oneof![
        20 => entry,
        mix.checkpoints * 3 => Just(Step::Take),
        mix.checkpoints * 3 => (any::<bool>(), any::<bool>())
            .prop_map(|(durable, effective)| Step::Finish { durable, effective: durable || effective }),
        mix.checkpoints => (0u32..6).prop_map(|after| Step::FailReads { after }),
        mix.checkpoints => Just(Step::Restart),
    ];
    (quotas(), prop::collection::vec(step, 1..30)).prop_map(|(quotas, mut steps)| {
        steps.insert(0, opening(quotas));
        steps
    })
}
