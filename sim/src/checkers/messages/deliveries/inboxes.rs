//! The consumer of an inbox gets its pending messages in order, within its prefetch, until it is fenced.

use restante_model::Destination;
use restante_proto::Offset;

use super::{Arrival, Owed, owed_to_consumer};
use crate::checkers::audit::{Audit, Checked, Record};
use crate::checkers::calls::links::{LoggedLink, highest_received};
use crate::guarantee::Guarantee;
use crate::history::DeliveryId;

pub(super) fn check(audit: &Audit<'_>, record: &Record<'_>) -> Checked {
    let results = record.links.iter().map(|link| follow(audit, record, link));
    results
        .max_by_key(|result| result.as_ref().map_or_else(|violation| (false, violation.at), |()| (true, None)))
        .unwrap_or(Ok(()))
}

/// The inbox of `link` in a state, unless the link is fenced.
fn inbox<'b>(audit: &'b Audit<'_>, link: &LoggedLink, state: usize) -> Option<&'b Destination> {
    audit.state(state).destinations.get(&link.id).filter(|it| it.inbox.epoch == link.epoch)
}

fn follow(audit: &Audit<'_>, record: &Record<'_>, link: &LoggedLink) -> Checked {
    let mut last = Offset(0);
    let mut since = link.state;
    for (at, id, seen) in record.deliveries() {
        let arrival = Arrival { audit, record, at, seen };
        let DeliveryId::Offset { log, offset, .. } = id else { continue };
        arrival.require(offset > last, Guarantee::Deduplicated, "a consumer got a message twice or out of order")?;
        let states = (since..=at.known).filter_map(|state| Some((state, inbox(audit, link, state)?)));
        let mut holding = states.filter(|(_, inbox)| inbox.messages.contains_key(&offset)).peekable();
        let is_held = holding.peek().is_some() && log.is_none_or(|log| log == link.id);
        arrival.require(is_held, Guarantee::Exclusive, "a consumer got a message that was not pending in its epoch")?;
        let (state, holder) = holding
            .find(|(_, inbox)| offset <= inbox.window_end())
            .ok_or_else(|| arrival.violation(Guarantee::Bounded, "a consumer got more than its prefetch"))?;
        let skips = |inbox: &Destination| {
            inbox.messages.range(Offset(last.0 + 1)..).next().is_some_and(|(next, _)| *next < offset)
        };
        let newest = audit.state(at.known).destinations.get(&link.id);
        arrival.require(!newest.is_some_and(skips), Guarantee::Ordered, "a consumer skipped a pending message")?;
        arrival.check_copy(
            &holder.messages[&offset],
            holder.delivery(offset).expect("the message is pending"),
            state,
        )?;
        last = offset;
        since = state;
    }
    Ok(())
}

pub(super) fn owed<'b, 'a>(audit: &Audit<'_>, record: &'b Record<'a>) -> Vec<Owed<'b, 'a>> {
    owed_to_consumer(audit, record, "a message of an inbox, or the end of its consumer", |index, state| {
        record.links.iter().all(|link| {
            let last = highest_received(record.receptions[..index].iter().filter_map(|it| it.received), link);
            inbox(audit, link, state).is_none_or(|inbox| {
                inbox.messages.range(Offset(last + 1)..).next().is_some_and(|(next, _)| *next <= inbox.window_end())
            })
        })
    })
}
