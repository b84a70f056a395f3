//! Checks that no defence against a misbehaving server is ever triggered.
//!
//! A client drops a connection that breaks the protocol, for example by exceeding the prefetch, and resumes on a new
//! one. The state machine skips a malformed command. Both recover so well that no history would show the bug.

use restante_runtime::Event;

/// Checks one event from a host.
///
/// # Errors
/// Fails if a server sent something invalid to a client or to the log.
pub(in crate::checkers) fn read(host: &str, event: &Event) -> Result<(), String> {
    match event {
        Event::ClientProtocolViolation { reason } => Err(format!("{host} dropped its connection: {reason}")),
        Event::EntryEffects(entry) => match entry.effects.iter().find(|effect| effect.starts_with("Skipped")) {
            Some(effect) => Err(format!("entry {} contains a malformed command: {effect}", entry.index)),
            None => Ok(()),
        },
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::Origin;
    use restante_runtime::event::EntryEffects;
    use restante_state::Effect;

    use super::*;

    #[test]
    fn servers_send_nothing_that_is_discarded_as_invalid() {
        let reason = "more deliveries than the prefetch allows".to_owned();
        assert!(read("client1", &Event::ClientProtocolViolation { reason }).is_err_and(|why| why.contains("prefetch")));
        let entry = |effects| Event::EntryEffects(Box::new(EntryEffects { effects, ..EntryEffects::default() }));
        let skipped = Effect::Skipped { origin: Origin { replica_id: 1, boot: 1 }, reason: "trailing bytes" };
        assert!(read("a", &entry(vec![format!("{skipped:?}")])).is_err_and(|why| why.contains("trailing bytes")));
        assert_eq!(read("a", &entry(Vec::new())), Ok(()));
    }
}
