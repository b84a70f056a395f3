//! Answers [`OverviewQuery`]s: ranks all items by what is in memory, and then describes those on the page.

use std::cmp::Reverse;

use restante_proto::monitoring::overview::{Overview, OverviewQuery, Sort};
use restante_proto::security::permission::Grants;
use restante_proto::{Name, Time, limits};
use restante_state::{Oldest, Scan, Summary, WorkBudget};

use crate::monitoring::scan::{ScanError, Scanner, Smallest};

/// An item whose age must still be read, with the last timestamp that is known of it.
type Unread = (Option<Time>, Name);

/// An item's place in the order. Smaller ones come first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Ascending(u64, Name),
    Descending(Reverse<u64>, Name),
    NameDescending(Reverse<Name>),
}

impl Rank {
    fn new(query: &OverviewQuery, value: u64, name: Name) -> Self {
        match (query.descending, query.sort) {
            (false, _) => Self::Ascending(value, name),
            (true, Sort::Name) => Self::NameDescending(Reverse(name)),
            (true, _) => Self::Descending(Reverse(value), name),
        }
    }

    fn name(&self) -> &Name {
        match self {
            Self::Ascending(_, name) | Self::Descending(_, name) | Self::NameDescending(Reverse(name)) => name,
        }
    }
}

/// The value by which an age is sorted. It is 0 only for an empty item.
fn age_value(oldest: Oldest, now: Time) -> u64 {
    match oldest {
        Oldest::None => 0,
        Oldest::Unknown => 1,
        Oldest::At(time) | Oldest::After(time) => now.0.saturating_sub(time.0).saturating_add(1),
    }
}

fn contains_ignoring_case(name: &str, part: &str) -> bool {
    part.is_empty() || name.as_bytes().windows(part.len()).any(|window| window.eq_ignore_ascii_case(part.as_bytes()))
}

/// The state of an overview while the items are examined.
struct Ranking<'a> {
    query: &'a OverviewQuery,
    now: Time,
    sums: Overview,
    first: Smallest<Rank>,
    /// The items whose age is to be read, with the time that is known. Those with the oldest knowledge are preferred, so
    /// that successive queries get to all of them.
    to_read: Smallest<Unread>,
}

impl<'a> Ranking<'a> {
    fn new(query: &'a OverviewQuery, count: usize, now: Time) -> Self {
        let first = Smallest::new(count);
        let to_read = Smallest::new(limits::OVERVIEW_AGE_READS_MAX);
        Self { query, now, sums: Overview::default(), first, to_read }
    }

    fn add(&mut self, item: &Summary<'_>) {
        let Self { query, now, sums, first, to_read } = self;
        let is_match = (item.depth > 0 || !query.has_backlog)
            && query.is_dead_letter_queue.is_none_or(|wanted| wanted == item.is_dead_letter_queue)
            && contains_ignoring_case(item.name, &query.search);
        if !is_match {
            return;
        }
        let received = item.rates.received_per_minute;
        let acked = item.rates.acked_per_minute;
        sums.total += 1;
        sums.depth = sums.depth.saturating_add(item.depth);
        sums.rates.received_per_minute = sums.rates.received_per_minute.saturating_add(received);
        sums.rates.acked_per_minute = sums.rates.acked_per_minute.saturating_add(acked);
        let value = match (query.sort, item.oldest) {
            (Sort::Name, _) => 0,
            (Sort::Depth, _) => item.depth,
            (Sort::Rate, _) => received.saturating_add(acked).saturating_add(item.sent_per_minute),
            (Sort::Stall, _) => item.stalled_ms,
            (Sort::Lag, _) => item.lag(),
            (Sort::Age, Oldest::None | Oldest::At(_)) => age_value(item.oldest, *now),
            (Sort::Age, Oldest::After(_) | Oldest::Unknown) => {
                let known = if let Oldest::After(time) = item.oldest { Some(time) } else { None };
                return to_read.push_or((known, item.name.clone()), |unread| {
                    sums.is_approximate = true;
                    first.push(estimate(query, unread, *now));
                });
            }
        };
        first.push(Rank::new(query, value, item.name.clone()));
    }

    /// The sums, the first items so far, and the items that join them once their ages are read.
    fn finish(self) -> (Overview, Smallest<Rank>, Vec<Unread>) {
        let Self { query, now, mut sums, mut first, mut to_read } = self;
        to_read.shrink(|unread| {
            sums.is_approximate = true;
            first.push(estimate(query, unread, now));
        });
        (sums, first, to_read.into_sorted())
    }
}

/// The rank of an item whose age is not read.
fn estimate(query: &OverviewQuery, (known, name): Unread, now: Time) -> Rank {
    Rank::new(query, age_value(known.map_or(Oldest::Unknown, Oldest::After), now), name)
}

/// Answers an overview from the local state.
pub(in crate::api) async fn overview(
    scanner: &mut Scanner<'_>,
    grants: &Grants,
    query: &OverviewQuery,
    now: Time,
) -> Result<Overview, ScanError> {
    let listing = query.listing;
    let offset = query.offset.min(limits::OVERVIEW_OFFSET_MAX) as usize;
    let limit = (query.limit as usize).clamp(1, limits::QUERY_RESULTS_MAX);
    let mut ranking = Ranking::new(query, offset + limit, now);
    scanner.run(Scan::summaries(grants, listing, query.name.as_ref(), now, |item| ranking.add(&item))).await?;
    let (mut overview, mut first, to_read) = ranking.finish();
    for (_, name) in to_read {
        let read = scanner.item(|state, step| {
            step.spend(2 * WorkBudget::ROW);
            state.read_oldest(grants.namespace(), listing, &name)
        });
        let oldest = read.await?.map_or(Oldest::None, Oldest::At);
        first.push(Rank::new(query, age_value(oldest, now), name));
    }
    for rank in first.into_sorted_from(offset) {
        overview.items.extend(scanner.run(Scan::overview_item(grants, listing, rank.name(), now)).await?);
    }
    Ok(overview)
}

#[cfg(test)]
mod tests {
    use restante_proto::Id;
    use restante_proto::monitoring::overview::Listing;
    use restante_proto::request::query::Rates;

    use super::*;

    fn summary(name: &Name, oldest: Oldest) -> Summary<'_> {
        Summary {
            name,
            id: Id(1),
            depth: u64::from(oldest != Oldest::None),
            received: 0,
            rates: Rates::default(),
            sent_per_minute: 0,
            oldest,
            is_dead_letter_queue: false,
            stalled_ms: 0,
            limited_by: None,
            suspects: 0,
            declined: 0,
            declined_by_all: 0,
            dead_letter_percent: 0,
            waiting_dead_letters: 0,
            parked_dead_letters: 0,
            result_bytes: 0,
            waiting: 0,
            tasks: 0,
            cursors: Vec::new(),
        }
    }

    #[test]
    fn search_ignores_ascii_case() {
        assert!(contains_ignoring_case("Orders.é", "ders.é") && contains_ignoring_case("Orders", "oRD"));
        assert!(contains_ignoring_case("a", "") && !contains_ignoring_case("a", "ab"));
    }

    #[test]
    fn sorting_by_age_reads_a_bounded_number_and_prefers_the_least_known() {
        let query = OverviewQuery::new(Listing::Queues, Sort::Age);
        let mut ranking = Ranking::new(&query, 1, Time(1_000_000));
        for n in 0..100_000 {
            let oldest = match n {
                5 => Oldest::At(Time(1)),
                99_999 => Oldest::Unknown,
                _ if n % 2 == 0 => Oldest::None,
                _ => Oldest::After(Time(n + 10)),
            };
            ranking.add(&summary(&Name::new(&format!("q{n}")).unwrap(), oldest));
        }
        let (sums, first, to_read) = ranking.finish();
        assert_eq!((sums.total, sums.depth, sums.is_approximate), (100_000, 50_000, true));
        assert_eq!((to_read.len(), to_read[0].1.as_str()), (limits::OVERVIEW_AGE_READS_MAX, "q99999"));
        assert_eq!(first.into_sorted()[0].name().as_str(), "q5");
    }
}
