//! Classifies failures, ignoring details such as the message, index or server involved.
//!
//! Shrinking must preserve the failure kind, and a search groups its failures by [`symptom`].

use crate::guarantee::Guarantee;
use crate::run::Verdict;

/// The class of a failure.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum FailureKind {
    /// This guarantee was violated.
    #[display("safety: the guarantee \"{_0}\" was violated")]
    Violation(Guarantee),
    /// Servers disagree about this subject.
    #[display("safety: servers disagree about {_0}")]
    Disagreement(String),
    /// A liveness bound expired.
    #[display("liveness: a time limit expired")]
    Liveness,
    /// A panic or unexpected exit, with its normalized message.
    #[display("crash: {_0}")]
    Crash(String),
    /// A simulator error, with its normalized message.
    #[display("harness: {_0}")]
    Harness(String),
}

impl FailureKind {
    /// The first failure kind in `verdict`, or `None` if it passed.
    pub fn of(verdict: &Verdict) -> Option<Self> {
        Self::all(verdict).into_iter().next()
    }

    /// All failure kinds in `verdict`.
    fn all(verdict: &Verdict) -> Vec<Self> {
        match verdict {
            Verdict::Passed => Vec::new(),
            Verdict::Safety(violations) => {
                violations.iter().map(|violation| Self::Violation(violation.guarantee)).collect()
            }
            Verdict::Disagreement(text) => {
                // Keep only the subject. The values after it, such as hexadecimal digests, differ between runs.
                let end = [" is ", " and digest "].into_iter().filter_map(|marker| text.find(marker)).min();
                vec![Self::Disagreement(mask_numbers(&text[..end.unwrap_or(text.len())]))]
            }
            Verdict::Liveness(_) => vec![Self::Liveness],
            Verdict::Crash(text) => vec![Self::Crash(mask_numbers(strip_host_prefix(text)))],
            Verdict::Harness(text) => vec![Self::Harness(mask_numbers(text))],
        }
    }

    /// Whether `verdict` includes this kind of failure.
    pub fn matches(&self, verdict: &Verdict) -> bool {
        Self::all(verdict).contains(self)
    }

    /// A short name for use in file names.
    pub fn slug(&self) -> String {
        match self {
            Self::Violation(guarantee) => guarantee.to_string(),
            Self::Disagreement(_) => "disagreement".to_owned(),
            Self::Liveness => "liveness".to_owned(),
            Self::Crash(_) => "crash".to_owned(),
            Self::Harness(_) => "harness".to_owned(),
        }
    }
}

/// Like the kind of a failure, with the rule that was broken: the start of its description, without numbers and ids.
pub fn symptom(verdict: &Verdict) -> Option<String> {
    const WORDS_MAX: usize = 16;
    let violation = match verdict {
        Verdict::Safety(violations) => violations.first()?,
        Verdict::Liveness(violation) => violation,
        _ => return FailureKind::of(verdict).map(|kind| kind.to_string()),
    };
    let words = violation.text.split(": ").next()?.split(" (").next()?.split_whitespace().take(WORDS_MAX);
    let words: Vec<&str> = words.map(|word| if word.contains(char::is_numeric) { "#" } else { word }).collect();
    Some(format!("{}: {}", violation.guarantee, words.join(" ")))
}

/// Strips the runner's "a task of HOST panicked: " or "HOST ended: " prefix.
fn strip_host_prefix(text: &str) -> &str {
    let parts = ["panicked: ", "ended: "].into_iter().filter_map(|word| text.split_once(word));
    parts.min_by_key(|(before, _)| before.len()).map_or(text, |(_, message)| message)
}

/// Returns the first line of `text` with each number replaced by `#`.
fn mask_numbers(text: &str) -> String {
    let mut out = String::new();
    for c in text.lines().next().unwrap_or_default().chars() {
        if !c.is_ascii_digit() {
            out.push(c);
        } else if !out.ends_with('#') {
            out.push('#');
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guarantee::Violation;

    fn safety(guarantees: &[Guarantee]) -> Verdict {
        let violation = |guarantee: &Guarantee| Violation::new(*guarantee, "");
        Verdict::Safety(guarantees.iter().map(violation).collect())
    }

    #[test]
    fn matches_guarantee_among_other_violations() {
        let once = FailureKind::of(&safety(&[Guarantee::Deduplicated])).unwrap();
        assert!(once.matches(&safety(&[Guarantee::Durable, Guarantee::Deduplicated])));
        assert!(!once.matches(&safety(&[Guarantee::Durable])));
        assert!(!once.matches(&Verdict::Passed));
        assert_eq!(FailureKind::of(&Verdict::Passed), None);
    }

    #[test]
    fn symptom_is_the_rule_without_its_details() {
        let verdict = Verdict::Safety(vec![Violation::new(Guarantee::Durable, "m17 was lost: it was in inbox x")]);
        assert_eq!(symptom(&verdict).as_deref(), Some("durable: # was lost"));
    }

    #[test]
    fn crash_kind_ignores_host_and_numbers() {
        let of = |text: &str| FailureKind::of(&Verdict::Crash(text.to_owned())).unwrap();
        let one = of("a task of a panicked: index 12 is out of bounds for 3");
        assert_eq!(one, of("a task of client17 panicked: index 4 is out of bounds for 201\nand more"));
        assert_ne!(one, of("a task of a panicked: overflow"));
        assert_eq!(of("b ended: the log is damaged"), of("c ended: the log is damaged"));
        assert_eq!(of("c ended: a task panicked: no"), FailureKind::Crash("a task panicked: no".to_owned()));
        assert_ne!(of("b ended: no disk"), FailureKind::of(&Verdict::Harness("no disk".to_owned())).unwrap());
    }

    #[test]
    fn disagreement_kind_depends_on_subject() {
        let of = |text: &str| FailureKind::of(&Verdict::Disagreement(text.to_owned())).unwrap();
        assert_eq!(
            of("the state at index=7 is x for a and y for b"),
            of("the state at index=90 is q for c and y for a")
        );
        assert_eq!(of("entry 7 has term 2 and digest 0a1f on a"), of("entry 90 has term 3 and digest ffe2 on c"));
        assert_ne!(
            of("the state at index=7 is x for a and y for b"),
            of("the leader of term=7 is x for a and y for b")
        );
    }
}
