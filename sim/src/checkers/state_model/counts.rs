//! Compares a server's state counters and next timer with the model. Clients notice neither a slow leak nor a timer
//! that is missing but not yet due.

use super::field;
use super::model::Model;
use crate::checkers::{Guarantee, Violation};

/// Checks the counters and the next timer that a server reported with an entry.
///
/// # Errors
/// Fails if a counter differs from the model, or the timer is later than the model's.
pub(super) fn verify(host: &str, reported: &str, model: &Model) -> Result<(), Violation> {
    let number = |name: &str| field(reported, name)?.parse::<u64>().ok();
    for (name, expected) in counts(model) {
        let Some(counted) = number(name).filter(|counted| *counted != expected) else { continue };
        let guarantee = if counted > expected { Guarantee::Bounded } else { Guarantee::Honest };
        let text = format!("{host} reports {name}={counted}, but the model has {expected}");
        return Err(Violation { guarantee, text });
    }
    let due = model.due().unwrap_or(u64::MAX);
    if let Some(scheduled) = number("due").filter(|scheduled| *scheduled > due) {
        let text = format!("a timer is due at {due}, but {host} has scheduled its next tick for {scheduled}");
        return Err(Violation { guarantee: Guarantee::Available, text });
    }
    Ok(())
}

/// The model's values for the state machine's `Totals`.
fn counts(model: &Model) -> [(&'static str, u64); 10] {
    let (messages, expiring, keeping) = model.messages();
    [
        ("clients", model.clients.len() as u64),
        ("streams", model.producers.len() as u64),
        ("channels", model.topics.len() as u64),
        ("waiting", model.clients.iter().map(|client| client.backlog().len() as u64).sum()),
        ("bytes", model.clients.iter().map(|client| client.backlog_bytes()).sum()),
        ("messages", messages),
        ("tracked", model.tracked.len() as u64),
        ("scheduled", model.delayed.len() as u64),
        ("expiring", expiring),
        ("keeping", keeping),
    ]
}

#[cfg(test)]
mod tests {
    use restante_proto::command::Command;
    use restante_proto::sharing::{SendOptions, Target};
    use restante_proto::{Id, Origin, Sequence};

    use super::super::model::Effects;
    use super::*;

    /// A model with two clients and one pending message that has a TTL.
    fn model() -> Model {
        let (mut model, mut reported) = (Model::default(), Effects::new());
        let (producer, number, confirmed) = (Id::at(3, 0), Sequence(1), Sequence(0));
        let terms = SendOptions { receipt: false, ttl_ms: 50, delay_ms: 0 };
        let commands = [
            Command::Register { request_id: 1, name: "alice", server: "a" },
            Command::Register { request_id: 2, name: "bob", server: "a" },
            Command::OpenProducer { request_id: 3, name: "alice" },
            Command::SendWithOptions {
                producer,
                sequence: number,
                confirmed,
                to: Target::Client("bob"),
                options: terms,
            },
        ];
        for (index, command) in (1..).zip(commands) {
            model.command(Origin { replica_id: 1, boot: 1 }, Id::at(index, 0), &command, b"hello", &mut reported);
        }
        model
    }

    #[test]
    fn counters_and_next_timer_must_match_the_model() {
        let (model, right) = (model(), "index=4 clients=2 streams=1 waiting=1 bytes=5 messages=1 expiring=1 due=50");
        let verify = |reported: &str| super::verify("a", reported, &model).map_err(|violation| violation.guarantee);
        assert_eq!(verify(right), Ok(()));
        assert_eq!(verify("index=4"), Ok(()));
        assert_eq!(verify(&right.replace("due=50", "due=40")), Ok(()), "an early tick is allowed");
        for (from, to, guarantee) in [
            ("expiring=1", "expiring=2", Guarantee::Bounded),
            ("streams=1", "streams=2", Guarantee::Bounded),
            ("messages=1", "messages=0", Guarantee::Honest),
            ("bytes=5", "bytes=4", Guarantee::Honest),
            ("due=50", "due=51", Guarantee::Available),
            ("due=50", "due=18446744073709551615", Guarantee::Available),
        ] {
            assert_eq!(verify(&right.replace(from, to)), Err(guarantee), "{to}");
        }
    }
}
