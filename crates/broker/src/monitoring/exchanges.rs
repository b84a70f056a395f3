//! The Prometheus series of exchanges. The [`METRIC_LABELS_MAX`] with most traffic, by order of magnitude, have their own.

use std::cmp::Reverse;

use restante_proto::limits::{METRIC_LABELS_MAX, QUERY_BYTES_MAX, QUERY_RESULTS_MAX};
use restante_proto::request::query::{Answer, Query};
use restante_proto::routing::{ExchangeInfo, RESERVED_PREFIX, RoutingAnswer, RoutingQuery};
use restante_proto::security::permission::Grants;
use restante_proto::{Name, Time};
use restante_state::Scan;

use crate::metrics::page::{MetricsPage, each};
use crate::monitoring::scan::{ScanError, Scanner, Smallest};

/// Adds the series of the exchanges that are visible in `scopes`. Returns how many have none of their own.
pub(super) async fn put_exchanges(
    page: &mut MetricsPage,
    scanner: &mut Scanner<'_>,
    scopes: &[(Name, Grants)],
) -> Result<usize, ScanError> {
    let mut best = Smallest::new(METRIC_LABELS_MAX);
    let mut total = 0_usize;
    let mut all_bindings = 0;
    for (namespace, grants) in scopes {
        let mut after = None;
        loop {
            let query = Query::Routing(Box::new(RoutingQuery::Exchanges { after, limit: QUERY_RESULTS_MAX as u32 }));
            let (Answer::Routing(answer), _) =
                scanner.run(Scan::query(grants, &query, Time(0), QUERY_BYTES_MAX)).await?
            else {
                break;
            };
            let RoutingAnswer::Exchanges(exchanges, has_more) = *answer else { break };
            after = exchanges.last().filter(|_| has_more).map(|last| last.name.clone());
            for ExchangeInfo { name, bindings, published, unroutable, .. } in exchanges {
                // Every namespace has the built-in exchanges, and few use them.
                if bindings > 0 || published > 0 || !name.starts_with(RESERVED_PREFIX) {
                    total += 1;
                    all_bindings += bindings;
                    best.push((
                        Reverse(published.checked_ilog10()),
                        namespace,
                        name,
                        [bindings, published, unroutable],
                    ));
                }
            }
            if after.is_none() {
                break;
            }
        }
    }
    page.gauge("exchanges", "Exchanges, without the built-in ones that are unused.", None, total as u64);
    page.gauge("bindings", "Bindings.", None, all_bindings);
    let chosen = Vec::from_iter(best.into_sorted().into_iter().map(|(_, namespace, name, counts)| {
        (vec![("namespace", namespace.to_string()), ("exchange", name.to_string())], counts)
    }));
    let help = "Bindings of which an exchange is the source.";
    page.gauges("exchange_bindings", help, None, each(&chosen, |[bindings, ..]| *bindings));
    let help = "Messages that were published or dead-lettered to an exchange.";
    page.counters("exchange_messages_published", help, None, each(&chosen, |[_, published, _]| *published));
    let help = "Messages of an exchange that matched no queue.";
    page.counters("exchange_messages_unroutable", help, None, each(&chosen, |[.., unroutable]| *unroutable));
    Ok(total - chosen.len())
}
