//! Builders for the checkers' hand-written histories, in which `client1` sends to `client2` through producer 1.

use std::time::Duration;

use crate::history::{Entry, Exchange, History, Observation, Process, SendKey};

pub(super) fn complete(ops: Vec<Observation>) -> History {
    let entries = ops.into_iter().enumerate().map(|(n, what)| {
        let client = match &what {
            Observation::Invoked { .. }
            | Observation::FanoutInvoked { .. }
            | Observation::FanoutAccepted { .. }
            | Observation::Scheduled { .. }
            | Observation::FanoutRejected { .. }
            | Observation::FanoutUnknown { .. }
            | Observation::ReceiptReceived { .. }
            | Observation::Resent { .. }
            | Observation::Accepted { .. }
            | Observation::Rejected { .. }
            | Observation::Unknown { .. }
            | Observation::Exchange(
                Exchange::Requested { .. } | Exchange::Replied { .. } | Exchange::TimedOut { .. },
            ) => "client1",
            _ => "client2",
        };
        let process = Process { client: client.to_owned(), generation: 1 };
        Entry { at: Duration::from_millis(n as u64), process, observation: what }
    });
    History { entries: entries.collect(), complete: true, stages: Vec::new() }
}

/// A history with two successive consumers that satisfies every guarantee.
pub(super) fn good() -> History {
    complete(vec![
        registering(),
        registered(),
        invoked(1),
        invoked(2),
        invoked(3),
        accepted(1, 1),
        accepted(2, 2),
        attaching(1),
        attached(1),
        delivered(1, 1, 1),
        acked(1, 1),
        confirmed(1, 1),
        delivered(1, 2, 2),
        attaching(2),
        attached(2),
        ended(1),
        as_redelivery(delivered(2, 2, 2)),
        delivered(2, 3, 3),
        acked(2, 3),
        accepted(3, 3),
        confirmed(2, 3),
        ended(2),
    ])
}

pub(super) fn key(sequence: u64) -> SendKey {
    SendKey { sender: "client1".into(), producer: 1, sequence }
}

pub(super) fn registering() -> Observation {
    Observation::Registering { name: "client2".into(), request: 1 }
}

pub(super) fn registered() -> Observation {
    registered_as(1)
}

pub(super) fn registered_as(registration: u64) -> Observation {
    Observation::Registered { name: "client2".into(), request: 1, registration }
}

pub(super) fn deregistering(registration: Option<u64>) -> Observation {
    Observation::Deregistering { name: "client2".into(), registration }
}

pub(super) fn deregistered(registration: Option<u64>) -> Observation {
    Observation::Deregistered { name: "client2".into(), registration }
}

pub(super) fn invoked(sequence: u64) -> Observation {
    Observation::Invoked { send: key(sequence), to: "client2".into(), digest: sequence }
}

pub(super) fn accepted(sequence: u64, offset: u64) -> Observation {
    Observation::Accepted { send: key(sequence), offset }
}

pub(super) fn attaching(session: u64) -> Observation {
    Observation::Attaching { session, inbox: "client2".into(), prefetch: 64 }
}

pub(super) fn attached(session: u64) -> Observation {
    attached_to(session, 1)
}

pub(super) fn attached_to(session: u64, registration: u64) -> Observation {
    Observation::Attached { session, inbox: "client2".into(), registration }
}

pub(super) fn detached(session: u64) -> Observation {
    Observation::Detached { session, inbox: "client2".into() }
}

pub(super) fn ended(session: u64) -> Observation {
    Observation::Ended { session, inbox: "client2".into() }
}

pub(super) fn delivered(session: u64, offset: u64, sequence: u64) -> Observation {
    Observation::Delivered {
        session,
        inbox: "client2".into(),
        offset,
        redelivered: false,
        from: "client1".into(),
        sequence,
        send: Some(key(sequence)),
        digest: sequence,
        message: sequence,
        topic: None,
        receipt: None,
        time: 0,
    }
}

/// Sets the redelivered flag on a delivery.
pub(super) fn as_redelivery(mut delivery: Observation) -> Observation {
    if let Observation::Delivered { redelivered, .. } = &mut delivery {
        *redelivered = true;
    }
    delivery
}

pub(super) fn acked(session: u64, to: u64) -> Observation {
    Observation::Acked { session, inbox: "client2".into(), from: 1, to }
}

/// An individual ack of one offset.
pub(super) fn acked_one(session: u64, offset: u64) -> Observation {
    Observation::Acked { session, inbox: "client2".into(), from: offset, to: offset }
}

pub(super) fn confirmed(session: u64, to: u64) -> Observation {
    Observation::Confirmed { session, inbox: "client2".into(), to }
}
