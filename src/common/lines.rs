//! The outcomes of input lines that are sent as messages, and the failure that summarizes them.

use std::collections::BTreeMap;

use restante_client::{AbortReason, PublishAck, PublishAckFuture, SendError};
use serde::Serialize;

use crate::common::failure::Failure;
use crate::common::output::{counted, grouped, print_stderr};

/// At most this many ranges of lines are held per outcome. Earlier ones are printed, because the input may be endless.
const RANGES_MAX: usize = 100;

/// What became of a line without a publish ack. The first variant that any line has decides the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Unknown,
    Rejected,
    NotSent,
}

impl Outcome {
    pub fn of(error: &SendError) -> Self {
        match error {
            SendError::Rejected(_) | SendError::PermissionDenied { .. } => Self::Rejected,
            SendError::NotSent(_) | SendError::Failed(_) => Self::NotSent,
            _ => Self::Unknown,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Rejected => "rejected",
            Self::NotSent => "not sent",
        }
    }
}

/// Stops waiting for a publish ack. The outcome is unknown unless it has already arrived.
pub fn abandon(pending: PublishAckFuture) -> Result<PublishAck, SendError> {
    futures::FutureExt::now_or_never(pending).unwrap_or(Err(SendError::Unknown(AbortReason::Closed)))
}

/// The lines that share an outcome.
struct Group {
    count: u64,
    /// The first and last line of each range that has not been printed.
    ranges: Vec<(u64, u64)>,
    /// Whether earlier ranges have been printed.
    is_continued: bool,
    first_failure: Failure,
}

impl Group {
    fn list(&self, outcome: Outcome) -> String {
        let range =
            |(first, last): &(u64, u64)| if first == last { first.to_string() } else { format!("{first}-{last}") };
        let ranges: Vec<_> = self.ranges.iter().map(range).collect();
        let continued = if self.is_continued { ", besides those listed above" } else { "" };
        format!("lines {}: {}{continued}", outcome.label(), ranges.join(", "))
    }
}

/// Counts lines by outcome, and remembers which of them got no publish ack.
#[derive(Default)]
pub struct LineOutcomes {
    accepted: u64,
    groups: BTreeMap<Outcome, Group>,
    last_line: u64,
}

impl LineOutcomes {
    /// The number of the last recorded line. Lines count from 1, and are recorded in order.
    pub fn last_line(&self) -> u64 {
        self.last_line
    }

    /// Records a line with a publish ack.
    pub fn accept(&mut self, line: u64) {
        self.last_line = line;
        self.accepted += 1;
    }

    /// Records a line without a publish ack. If it is the first with this outcome, returns its failure with its number.
    pub fn fail(&mut self, line: u64, outcome: Outcome, failure: Failure) -> Option<&Failure> {
        self.last_line = line;
        let group = self.groups.entry(outcome).or_insert_with(|| Group {
            count: 0,
            ranges: Vec::new(),
            is_continued: false,
            first_failure: failure.context(format_args!("line {line}")),
        });
        group.count += 1;
        if let Some((_, last)) = group.ranges.last_mut().filter(|(_, last)| *last + 1 == line) {
            *last = line;
        } else if group.ranges.len() < RANGES_MAX {
            group.ranges.push((line, line));
        } else {
            print_stderr(&group.list(outcome));
            group.ranges = vec![(line, line)];
            group.is_continued = true;
        }
        (group.count == 1).then_some(&group.first_failure)
    }

    /// The number of accepted, rejected and unknown lines.
    pub fn sent(&self) -> u64 {
        let count = |outcome| self.groups.get(&outcome).map_or(0, |group| group.count);
        self.accepted + count(Outcome::Unknown) + count(Outcome::Rejected)
    }

    /// Formats the counts: `accepted 2, unknown 20, rejected 1`.
    pub fn counts(&self) -> String {
        self.groups.iter().fold(format!("accepted {}", grouped(self.accepted)), |text, (outcome, group)| {
            format!("{text}, {} {}", outcome.label(), grouped(group.count))
        })
    }

    /// Returns the command's result. `stopped` is the reason if the input was not read to its end.
    pub fn finish(&self, stopped: Option<Failure>) -> Result<(), Failure> {
        let mut failures = self.groups.values().map(|group| &group.first_failure).chain(&stopped);
        let Some(failure) = failures.next() else { return Ok(()) };
        let mut notes = Vec::from_iter(failure.hint.clone());
        notes.extend(failures.map(|other| other.text.clone()));
        let total = self.accepted + self.groups.values().map(|group| group.count).sum::<u64>();
        notes.push(format!("{}: {}", counted(total, "line"), self.counts()));
        notes.extend(self.groups.iter().map(|(outcome, group)| group.list(*outcome)));
        if stopped.is_some() {
            notes.push(format!("Any input from line {} on was not sent.", self.last_line + 1));
        }
        if self.groups.contains_key(&Outcome::Unknown) {
            notes.push("Unknown lines may be delivered, so sending them again can create duplicates.".to_owned());
        }
        Err(failure.clone().hint(notes.join("\n")))
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::SendRejection;

    use super::*;
    use crate::common::failure::Exit;

    /// Records one line per letter: accepted, unknown, rejected or not sent.
    fn record(letters: &str) -> LineOutcomes {
        let mut outcomes = LineOutcomes::default();
        for (line, letter) in (1..).zip(letters.chars()) {
            let error = match letter {
                'u' => SendError::Unknown(AbortReason::Closed),
                'r' => SendError::Rejected(SendRejection::InboxFull),
                'n' => SendError::NotSent(AbortReason::Closed),
                _ => {
                    outcomes.accept(line);
                    continue;
                }
            };
            outcomes.fail(line, Outcome::of(&error), error.into());
        }
        outcomes
    }

    #[test]
    fn earlier_rejection_does_not_hide_unknown_lines() {
        let failure = record("aruuaun").finish(None).unwrap_err();
        assert_eq!(failure.exit, Exit::Unavailable);
        let expected = "7 lines: accepted 2, unknown 3, rejected 1, not sent 1\n\
                        lines unknown: 3-4, 6\nlines rejected: 2\nlines not sent: 7\n";
        assert!(failure.hint.as_ref().unwrap().contains(expected), "{failure:?}");
        assert!(record("aa").finish(None).is_ok());
    }

    #[test]
    fn early_stop_names_the_first_unsent_line_and_hides_no_outcome() {
        for (letters, exit) in [("aa", Exit::Interrupted), ("ar", Exit::Rejected), ("ua", Exit::Unavailable)] {
            let failure = record(letters).finish(Some(Failure::interrupted())).unwrap_err();
            assert_eq!(failure.exit, exit);
            assert!(failure.hint.unwrap().contains("from line 3 on was not sent"));
        }
    }

    #[test]
    fn ranges_are_bounded_and_counts_stay_exact() {
        let hint = record(&"ar".repeat(RANGES_MAX + 1)).finish(None).unwrap_err().hint.unwrap();
        assert!(hint.ends_with("rejected 101\nlines rejected: 202, besides those listed above"), "{hint}");
    }
}
