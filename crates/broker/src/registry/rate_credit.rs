//! Keeps a send that a log entry had no budget for from counting twice against the rate quota.

use std::collections::BTreeMap;

use restante_proto::wire::client::SendFailure;
use restante_proto::{ErrorCode, ProducerId, Sequence};

/// The number of sends behind one `Busy` that earn credit, so that a client cannot fill the log with gaps for free.
const FOLLOWERS_MAX: u64 = 4096;
/// The number of a session's producers whose failures are followed at a time.
const PRODUCERS_MAX: usize = 64;

/// The messages that one session has paid for, and must send again.
#[derive(Debug, Default)]
pub(crate) struct RateCredit {
    messages: u64,
    /// The sends that were exempt from the quota. As many failures earn no credit.
    exempt: u64,
    /// For each producer, the send that failed with `Busy`, and the last one that has failed because of it.
    failed: BTreeMap<ProducerId, (Sequence, Sequence)>,
}

impl RateCredit {
    pub fn on_failure(&mut self, producer: ProducerId, sequence: Sequence, failure: &SendFailure) {
        let first = match (failure, self.failed.get(&producer)) {
            (SendFailure::Unavailable(ErrorCode::Busy), _) => sequence,
            (SendFailure::Gap { expected }, Some(&(first, last)))
                if *expected == first && sequence > last && sequence.0.saturating_sub(first.0) < FOLLOWERS_MAX =>
            {
                first
            }
            _ => return,
        };
        self.failed.insert(producer, (first, sequence));
        if self.failed.len() > PRODUCERS_MAX {
            self.failed.pop_first();
        }
        match self.exempt.checked_sub(1) {
            Some(exempt) => self.exempt = exempt,
            None => self.messages += 1,
        }
    }

    /// How many of `rated` messages the credit covers.
    pub fn covers(&self, rated: u64) -> u64 {
        rated.min(self.messages)
    }

    /// Records a command with `covered` messages that the credit has paid for, and `exempt` ones that cost nothing.
    pub fn on_admitted(&mut self, covered: u64, exempt: u64) {
        self.messages = self.messages.saturating_sub(covered);
        self.exempt += exempt;
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::Id;

    use super::*;

    #[test]
    fn only_paid_sends_behind_a_spent_budget_earn_credit() {
        let mut credit = RateCredit::default();
        let gap = SendFailure::Gap { expected: Sequence(5) };
        credit.on_admitted(0, 1);
        credit.on_failure(Id(1), Sequence(6), &gap);
        credit.on_failure(Id(1), Sequence(5), &SendFailure::Unavailable(ErrorCode::Busy));
        [6, 7, 7].into_iter().for_each(|sequence| credit.on_failure(Id(1), Sequence(sequence), &gap));
        assert_eq!(credit.covers(9), 2);
        credit.on_admitted(2, 0);
        assert_eq!(credit.covers(9), 0);
    }
}
