//! Compares a server's state counters and next timer with the model. Clients notice neither a slow leak nor a timer
//! that is missing but not yet due.

use restante_runtime::event::{EntryEffects, StateCounters};

use super::model::Model;
use crate::checkers::{Guarantee, Violation};

/// Checks the counters and the next timer that a server reported with an entry.
///
/// # Errors
/// Fails if a counter differs from the model, or the timer is later than the model's.
pub(super) fn verify(host: &str, entry: &EntryEffects, model: &Model) -> Result<(), Violation> {
    let mut expected = counters(model);
    // The messages of a published run may count until the last copy of any of them has ended.
    if entry.counters.messages > expected.messages {
        expected.messages = entry.counters.messages.min(model.messages_at_most());
    }
    for ((name, counted), (_, expected)) in named(entry.counters).into_iter().zip(named(expected)) {
        if counted != expected {
            let guarantee = if counted > expected { Guarantee::Bounded } else { Guarantee::Honest };
            let text = format!("{host} reports {name}={counted}, but the model has {expected}");
            return Err(Violation { guarantee, text });
        }
    }
    if let Some(due) = model.due().filter(|due| entry.next_timer_ms.is_none_or(|next| next > *due)) {
        let text = format!("a timer is due at {due}, but the next timer of {host} is {:?}", entry.next_timer_ms);
        return Err(Violation { guarantee: Guarantee::Available, text });
    }
    Ok(())
}

fn counters(model: &Model) -> StateCounters {
    let (messages, ttl_timers, retention_timers) = model.messages();
    StateCounters {
        clients: model.clients.len() as u64,
        producers: model.producers.len() as u64,
        topics: model.topics.len() as u64,
        backlog: model.clients.iter().map(|client| client.backlog().len() as u64).sum(),
        backlog_bytes: model.clients.iter().map(|client| client.backlog_bytes()).sum(),
        messages,
        tracked: model.tracked.len() as u64,
        delayed: model.delayed.len() as u64,
        ttl_timers,
        retention_timers,
    }
}

fn named(counters: StateCounters) -> [(&'static str, u64); 10] {
    [
        ("clients", counters.clients),
        ("producers", counters.producers),
        ("topics", counters.topics),
        ("backlog", counters.backlog),
        ("backlog_bytes", counters.backlog_bytes),
        ("messages", counters.messages),
        ("tracked", counters.tracked),
        ("delayed", counters.delayed),
        ("ttl_timers", counters.ttl_timers),
        ("retention_timers", counters.retention_timers),
    ]
}

#[cfg(test)]
mod tests {
    use restante_proto::command::Command;
    use restante_proto::sharing::{SendOptions, Target};
    use restante_proto::{Id, Origin, Sequence, samples};

    use super::super::model::Effects;
    use super::*;

    /// A model with two clients and one pending message that has a TTL.
    fn model() -> Model {
        let (mut model, mut reported) = (Model::default(), Effects::new());
        let (producer, sequence, confirmed) = (Id::at(3, 0), Sequence(1), Sequence(0));
        let options = SendOptions { ttl_ms: 50, ..SendOptions::default() };
        let commands = [
            samples::register(1, "alice", "a"),
            samples::register(2, "bob", "a"),
            samples::open_producer(3, "alice"),
            Command::SendWithOptions { producer, sequence, confirmed, to: Target::Client("bob"), options },
        ];
        for (index, command) in (1..).zip(commands) {
            model.command(Origin { replica_id: 1, boot: 1 }, Id::at(index, 0), &command, b"hello", &mut reported);
        }
        model
    }

    #[test]
    fn counters_and_next_timer_must_match_the_model() {
        let model = model();
        let right = StateCounters {
            clients: 2,
            producers: 1,
            backlog: 1,
            backlog_bytes: 5,
            messages: 1,
            ttl_timers: 1,
            ..StateCounters::default()
        };
        let check = |counters, next_timer_ms| {
            let entry = EntryEffects { counters, next_timer_ms, ..EntryEffects::default() };
            verify("a", &entry, &model).map_err(|violation| violation.guarantee)
        };
        assert_eq!(check(right, Some(50)), Ok(()));
        assert_eq!(check(right, Some(40)), Ok(()), "an early tick is allowed");
        assert_eq!(check(right, Some(51)), Err(Guarantee::Available));
        assert_eq!(check(right, None), Err(Guarantee::Available));
        assert_eq!(check(StateCounters { ttl_timers: 2, ..right }, Some(50)), Err(Guarantee::Bounded));
        assert_eq!(check(StateCounters { producers: 2, ..right }, Some(50)), Err(Guarantee::Bounded));
        assert_eq!(check(StateCounters { messages: 0, ..right }, Some(50)), Err(Guarantee::Honest));
        assert_eq!(check(StateCounters { backlog_bytes: 4, ..right }, Some(50)), Err(Guarantee::Honest));
    }
}
