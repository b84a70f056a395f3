//! Calls with uncertain outcomes, and the values that a setting may have had because of them.

use std::fmt;

use crate::history::{CallOutcome, Entry, History};

/// The position and true time of a journal entry. Moments are ordered as the journal is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Moment {
    index: usize,
    pub ms: u64,
}

impl Moment {
    pub(super) const START: Self = Self { index: 0, ms: 0 };
    pub(super) const NEVER: Self = Self { index: usize::MAX, ms: u64::MAX };

    /// The entries of a history with their moments.
    pub(super) fn of_entries(history: &History) -> impl Iterator<Item = (Self, &Entry)> {
        (1..).zip(&history.entries).map(|(index, entry)| (Self { index, ms: entry.at.as_millis() as u64 }, entry))
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3} s", self.ms as f64 / 1000.0)
    }
}

/// A call. If it takes effect, it does so between `invoked` and `confirmed`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Call {
    pub invoked: Moment,
    /// When it returned successfully, or [`Moment::NEVER`].
    pub confirmed: Moment,
    pub is_rejected: bool,
}

impl Call {
    pub(super) fn new(invoked: Moment) -> Self {
        Self { invoked, confirmed: Moment::NEVER, is_rejected: false }
    }

    pub(super) fn finish(&mut self, now: Moment, outcome: &CallOutcome) {
        match outcome {
            CallOutcome::Done => self.confirmed = now,
            CallOutcome::Rejected(_) => self.is_rejected = true,
            CallOutcome::Unknown => {}
        }
    }

    pub(super) fn is_done(self) -> bool {
        self.confirmed != Moment::NEVER
    }

    /// Whether it may have taken effect before `moment`.
    pub(super) fn may_precede(self, moment: Moment) -> bool {
        self.invoked < moment && !self.is_rejected
    }
}

/// A value that calls overwrite.
#[derive(Debug)]
pub(super) struct Register<T> {
    /// Each write, the moment after which a confirmed write certainly replaces it, and its value.
    writes: Vec<(Call, Moment, T)>,
}

impl<T: Copy> Register<T> {
    pub(super) fn new(initial: T) -> Self {
        let call = Call { invoked: Moment::START, confirmed: Moment::START, is_rejected: false };
        Self { writes: vec![(call, Moment::START, initial)] }
    }

    /// Adds a write. Unless it was confirmed, it may take effect at any later time.
    pub(super) fn write(&mut self, call: Call, value: T) {
        self.writes.push((call, call.confirmed, value));
    }

    /// Adds a write that cannot take effect once a write that was invoked later has.
    pub(super) fn write_fenced(&mut self, call: Call, value: T) {
        self.writes.push((call, call.invoked, value));
    }

    /// The values that it may have had at some time between `from` and `to`.
    pub(super) fn possible(&self, from: Moment, to: Moment) -> impl Iterator<Item = T> {
        let earlier = self.writes.iter().filter(|(call, ..)| call.confirmed < from);
        let last = earlier.map(|(call, ..)| call.invoked).max().unwrap_or(Moment::START);
        self.writes.iter().filter(move |(call, until, _)| call.may_precede(to) && *until >= last).map(|write| write.2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: usize) -> Moment {
        Moment { index, ms: 0 }
    }

    #[test]
    fn unconfirmed_write_stays_possible_unless_it_is_fenced() {
        let mut register = Register::new('a');
        register.write(Call::new(at(1)), 'b');
        register.write_fenced(Call::new(at(2)), 'c');
        register.write(Call { confirmed: at(6), ..Call::new(at(4)) }, 'd');
        register.write(Call { is_rejected: true, ..Call::new(at(7)) }, 'e');
        let possible = |from, to| register.possible(at(from), at(to)).collect::<String>();
        assert_eq!([possible(3, 3), possible(5, 9), possible(8, 9)], ["abc", "abcd", "bd"]);
    }
}
