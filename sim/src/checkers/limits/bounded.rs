//! P7 (bounded): servers stay within their configured limits.

use restante_runtime::Event;
use restante_state::WorkBudget;

use crate::observed::Observed;

/// Checks one event from a server.
///
/// # Errors
/// Fails if a resource exceeds its limit or is miscounted.
pub(crate) fn read(observed: &Observed) -> Result<(), String> {
    let Observed { host, event, open_connections: open, .. } = observed;
    match *event {
        Event::PendingBytes { bytes, limit } if bytes > limit => {
            Err(format!("{host} holds {bytes} bytes of pending commands, but the limit is {limit}"))
        }
        // A step may finish the item that it has begun. No item of a simulation is worth a step of the shipped size.
        Event::ScanStep { spent, last_item, budget } if spent - last_item >= budget || last_item > WorkBudget::STEP => {
            Err(format!("a step of a scan on {host} exceeds its budget: {event}"))
        }
        // Admission uses these counters, so a leak would eventually make the server reject everything.
        Event::ConnectionAccepted { counted } if counted > *open => {
            Err(format!("{host} counts {counted} connections, but only {open} are open"))
        }
        Event::ConnectionClosed { connections, http, push, amqp, body_bytes }
            if http + amqp > connections || push > http || (http + amqp == 0 && body_bytes > 0) =>
        {
            Err(format!("{host} leaks resources of closed connections: {event}"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::fixtures::observed;

    #[test]
    fn a_server_holds_no_more_than_its_limits() {
        let accepts = |event| read(&observed(event)).is_ok();
        assert!(accepts(Event::PendingBytes { bytes: 4, limit: 4 }));
        assert!(!accepts(Event::PendingBytes { bytes: 5, limit: 4 }));
        assert!(accepts(Event::ConnectionAccepted { counted: 2 }));
        assert!(!accepts(Event::ConnectionAccepted { counted: 3 }));
        let step = |spent, last_item| accepts(Event::ScanStep { spent, last_item, budget: 8 });
        assert!(step(12, 5) && !step(12, 4) && !step(1 << 20, 1 << 20));
        let closed =
            |http, push, amqp, body_bytes| Event::ConnectionClosed { connections: 2, http, push, amqp, body_bytes };
        assert!(accepts(closed(1, 1, 0, 7)));
        assert!(accepts(closed(0, 0, 1, 7)), "the answer to a `basic.get` uses the same pool");
        assert!(!accepts(closed(2, 0, 1, 0)));
        assert!(!accepts(closed(1, 2, 0, 0)));
        assert!(!accepts(closed(0, 0, 0, 1)));
    }
}
