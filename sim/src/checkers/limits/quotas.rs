//! Checks that a new cluster gets the quotas that its bootstrap server was configured with.
//!
//! The reference model then verifies for every command that each quota rejects at its limit and never before. It takes
//! the quotas from the log, so it would not notice wrong ones.

use restante_proto::wire::peer::InitialSettings;
use restante_runtime::Event;

use crate::plan::Plan;

/// Checks one event from a server.
///
/// # Errors
/// Fails if the first membership entry has other quotas than the plan.
pub(in crate::checkers) fn read(plan: &Plan, host: &str, event: &Event) -> Result<(), String> {
    let Event::MembershipApplying { applied: 0, settings, .. } = event else { return Ok(()) };
    let found =
        settings.as_deref().and_then(|bytes| postcard::from_bytes::<InitialSettings>(bytes).ok()).map(|it| it.quotas);
    let configured = plan.quotas();
    match found {
        Some(found) if found == configured => Ok(()),
        _ => Err(format!("{host} starts with the quotas {found:?}, but {configured:?} were configured")),
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::Quotas;
    use restante_proto::wire::frame;

    use super::*;

    #[test]
    fn cluster_starts_with_the_configured_quotas() {
        let plan: Plan = "max-clients 7\ninbox-messages 5".parse().unwrap();
        let read = |applied, quotas: Option<Quotas>| {
            let settings =
                quotas.map(|quotas| frame::encode(&InitialSettings { quotas, ..Default::default() }).to_vec());
            read(&plan, "a", &Event::MembershipApplying { applied, id_base: 0, settings, members: Vec::new() })
        };
        assert_eq!(read(0, Some(Quotas { clients: 7, inbox_messages: 5, ..plan.quotas() })), Ok(()));
        assert!(read(0, Some(Quotas::default())).is_err());
        assert!(read(0, None).is_err());
        assert_eq!(read(9, None), Ok(()), "a later membership change");
    }
}
