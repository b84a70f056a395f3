//! Routes a message for a dry run. It takes the same steps as a publish, records the routes that match, and changes nothing.

use restante_proto::SendRejection;
use restante_proto::routing::arguments::HeaderMatch;
use restante_proto::routing::dry_run::DryRunStatus;
use restante_proto::routing::{Arguments, ExchangeKind};

use super::bindings::{has_header, matches_headers, matches_pattern};
use super::find::{Crossing, Routed, add_subscribed, complete_publish, through_bindings};
use super::subscriptions;
use super::targets::Found;
use crate::catalog::amqp::exchanges::StoredBinding;
use crate::catalog::objects::Catalog;
use crate::entry::actor::Acting;
use crate::entry::work::WorkBudget;

/// Like [`super::for_topic`].
pub(crate) fn for_topic(catalog: &Catalog, topic: &str, routed: Routed<'_>) -> Found {
    let mut found = subscriptions::trace(catalog, routed.namespace, topic, routed.sender, routed.is_at_most_once);
    complete_publish(catalog, &mut found, topic, routed, true);
    found
}

/// Like [`super::for_exchange`].
pub(crate) fn for_exchange(
    catalog: &Catalog,
    exchange: &str,
    acting: &Acting,
    routed: Routed<'_>,
) -> Result<Found, SendRejection> {
    let (mut found, crossing) = through_bindings(catalog, exchange, acting, routed, true)?;
    if let Some(Crossing { topic, path }) = crossing {
        let subscribed = subscriptions::trace(catalog, routed.namespace, topic, routed.sender, routed.is_at_most_once);
        add_subscribed(catalog, &mut found, subscribed, path);
    }
    Ok(found)
}

/// Why a binding of an exchange of this kind does not match a message with these routing keys and this header table, and which of
/// its arguments are unmatched. Returns `None` if it matches, or if `work` does not suffice.
pub(crate) fn mismatch(
    stored: &StoredBinding,
    kind: ExchangeKind,
    keys: &[String],
    table: &Arguments,
    work: &mut WorkBudget,
) -> Option<(DryRunStatus, Arguments)> {
    let binding = &*stored.binding;
    match kind {
        ExchangeKind::Fanout => None,
        ExchangeKind::Direct => {
            work.spend(keys.len() as u64 / 8);
            (!keys.contains(&binding.key)).then(|| (DryRunStatus::KeyMismatch, Arguments::new()))
        }
        ExchangeKind::Topic => {
            let may_match = keys.iter().any(|key| matches_pattern(&binding.key, key, work) || work.is_spent());
            (!may_match).then(|| (DryRunStatus::PatternMismatch, Arguments::new()))
        }
        ExchangeKind::Headers if matches_headers(stored, table) => None,
        ExchangeKind::Headers => {
            let compared = stored.compared_arguments(HeaderMatch::of(&binding.arguments).ok()?);
            let unmatched = compared.filter(|argument| !has_header(table, *argument));
            Some((DryRunStatus::HeaderMismatch, unmatched.map(|(name, value)| (name.clone(), value.clone())).collect()))
        }
    }
}
