//! Explains a failure by the history of what it concerns.
//!
//! A [`Violation`] names its subjects. Its explanation has the last lines of the [`Transcript`] that concern them, what
//! else happened to the destinations and users in those lines, and the faults.

mod transcript;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use restante_model::Model;

use self::transcript::Tag;
pub use self::transcript::{Line, Origin, Transcript};
use crate::guarantee::{Subject, Violation};
use crate::history::{CallId, History, Label};
use crate::run::{Outcome, Verdict};

/// Maximum number of lines about the first subject. Each further subject gets half as many.
const SUBJECT_LINES: usize = 20;
/// Maximum number of lines of each kind of context.
const CONTEXT_LINES: usize = 6;
/// Maximum number of lines from after the violation.
const LATER_LINES: usize = 3;
/// Maximum number of destinations that become subjects because an entry touched them.
const TOUCHED_MAX: usize = 3;
/// A longer line is cut off, and one that the failure is about at thrice this length. The transcript has all of it.
const LINE_CHARS: usize = 360;
/// Maximum number of violations that are explained.
const VIOLATIONS_MAX: usize = 6;

/// One thing that went wrong, with what led to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The violated guarantee, or the kind of failure.
    pub kind: String,
    /// What went wrong.
    pub sentence: String,
    /// When it went wrong.
    pub at: Duration,
    /// Labelled facts: the model's answer, the actual one, the subjects and the faults.
    pub facts: Vec<(&'static str, String)>,
    /// The lines of the transcript that concern its subjects.
    pub involved: BTreeSet<usize>,
    /// The lines to show, which include `involved`.
    pub shown: BTreeSet<usize>,
}

/// What went wrong in a run. It displays the first finding in full, and one line for each of the others.
#[derive(Debug, Clone)]
pub struct Explanation {
    /// The whole run.
    pub transcript: Transcript,
    /// The first failure of each rule, up to a few. Empty if the run passed.
    pub findings: Vec<Finding>,
}

impl Explanation {
    /// Explains the verdict of a run.
    pub fn new(outcome: &Outcome) -> Self {
        let transcript = Transcript::new(&outcome.history);
        let run = Run { lines: &transcript.lines, history: &outcome.history, end: outcome.simulated };
        let at_end = |kind, sentence| {
            let mut finding = run.finding(kind, sentence, run.end, &[]);
            finding.shown.extend(with_parents(run.lines, run.last(run.end, CONTEXT_LINES, |_| true).into_iter()));
            vec![finding]
        };
        let findings = match &outcome.verdict {
            Verdict::Passed => Vec::new(),
            Verdict::Safety(violations) => {
                let mut rules = BTreeSet::new();
                let distinct = violations.iter().filter(|it| rules.insert(it.text.split(": ").next()));
                distinct.take(VIOLATIONS_MAX).map(|it| run.explain(it)).collect()
            }
            Verdict::Liveness(violation) => vec![run.explain(violation)],
            Verdict::Disagreement(text) => vec![run.explain_disagreement(text)],
            Verdict::Crash(text) => at_end("crash", format!("A process crashed: {text}")),
            Verdict::Harness(text) => at_end("harness", format!("The simulator itself failed: {text}")),
        };
        Self { transcript, findings }
    }

    /// Sets of the plan's operations that may be enough for the first failure, largest first: those that began before
    /// it, and those of them that concern its subjects or set up the names in its history.
    pub fn needed_operations(&self) -> Vec<BTreeSet<u32>> {
        let Some(finding) = self.findings.first() else { return Vec::new() };
        let lines = &self.transcript.lines;
        let names = names_in(lines, &finding.shown);
        let earlier = (0..lines.len()).filter(|n| lines[*n].at <= finding.at);
        let sets_up = |line: &Line| line.labels().next().is_none() && !line.tags.is_disjoint(&names);
        let related = earlier.clone().filter(|n| finding.shown.contains(n) || sets_up(&lines[*n]));
        let operations = |set: BTreeSet<usize>| set.into_iter().filter_map(|n| lines[n].operation).collect();
        vec![operations(earlier.collect()), operations(with_parents(lines, related))]
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((first, others)) = self.findings.split_first() else { return writeln!(f, "All guarantees held.") };
        writeln!(f, "FAILED at {}. {}\n", seconds(first.at), first.sentence)?;
        for (label, text) in &first.facts {
            writeln!(f, "  {:<8}{text}", format!("{label}:"))?;
        }
        let lines = &self.transcript.lines;
        let (before, after): (Vec<usize>, Vec<usize>) = first.shown.iter().partition(|n| lines[**n].at <= first.at);
        for (heading, part) in [("History (! marks what the failure is about)", before), ("Afterwards", after)] {
            if !part.is_empty() {
                writeln!(f, "\n{heading}:")?;
            }
            for n in part {
                let (mark, limit) = if first.involved.contains(&n) { ('!', 3 * LINE_CHARS) } else { (' ', LINE_CHARS) };
                let line = lines[n].to_string();
                let more = if line.chars().count() > limit { "…" } else { "" };
                writeln!(f, "{mark}{line:.limit$}{more}")?;
            }
        }
        if !others.is_empty() {
            writeln!(f, "\nFurther violations:")?;
        }
        others.iter().try_for_each(|other| writeln!(f, "  At {}. {}", seconds(other.at), other.sentence))
    }
}

struct Run<'a> {
    lines: &'a [Line],
    history: &'a History,
    end: Duration,
}

impl Run<'_> {
    fn explain(&self, Violation { guarantee, text, at, subjects, answers }: &Violation) -> Finding {
        let sentence = format!("The guarantee \"{guarantee}\" was violated: {text}");
        let at = at.map_or(self.end, |at| at.min(self.end));
        let subjects =
            if let [Subject::Entry(index)] = subjects[..] { self.touched_by(index) } else { subjects.clone() };
        let mut finding = self.finding(&guarantee.to_string(), sentence, at, &subjects);
        if let Some((model, actual)) = answers.as_deref().cloned() {
            finding.facts.splice(0..0, [("Model", model), ("Actual", actual)]);
        }
        finding
    }

    /// Servers usually diverge when one loads its state, so this adds the last faults of each server that `text` names.
    fn explain_disagreement(&self, text: &str) -> Finding {
        let words = Vec::from_iter(text.split([' ', ',']));
        let after = |word: &'static str| words.windows(2).filter(move |pair| pair[0] == word).map(|pair| pair[1]);
        let index = after("entry").find_map(|index| index.parse().ok());
        let subjects = index.map(|index| self.touched_by(index)).unwrap_or_default();
        let mut finding =
            self.finding("agreement", format!("Servers contradict each other: {text}"), self.end, &subjects);
        for server in after("on") {
            let hits = |line: &Line| line.origin == Origin::Runner && line.text.split(' ').any(|word| word == server);
            finding.shown.extend(self.last(self.end, CONTEXT_LINES, hits));
        }
        finding
    }

    /// The entry `index`, and the first destinations that it touched.
    fn touched_by(&self, index: u64) -> Vec<Subject> {
        let steps = self.history.ledger.iter().filter(|applied| applied.index == index).flat_map(|it| &it.steps);
        let places = steps.flat_map(|step| &step.events).filter_map(|event| Some(event.place()?.id));
        let mut seen = BTreeSet::new();
        let objects = places.filter(|id| seen.insert(*id)).take(TOUCHED_MAX).map(Subject::Object);
        [Subject::Entry(index)].into_iter().chain(objects).collect()
    }

    fn finding(&self, kind: &str, sentence: String, at: Duration, subjects: &[Subject]) -> Finding {
        let mut involved = BTreeSet::new();
        let mut about = Vec::new();
        for (rank, subject) in subjects.iter().enumerate() {
            let (name, tags) = self.resolve(subject);
            let concerns = |line: &Line| !line.tags.is_disjoint(&tags);
            involved.extend(self.lines.iter().position(concerns));
            involved.extend(self.last(at, if rank == 0 { SUBJECT_LINES } else { SUBJECT_LINES / 2 }, concerns));
            let later = (0..self.lines.len()).filter(|n| self.lines[*n].at > at && concerns(&self.lines[*n]));
            involved.extend(later.take(if rank == 0 { LATER_LINES } else { 0 }));
            about.push(name);
        }
        // A failure of the servers themselves has no subjects, or is a disagreement. Its sentence names the servers.
        let mut events = Vec::new();
        if subjects.is_empty() || kind == "agreement" {
            let words = BTreeSet::from_iter(sentence.split([' ', ',', ':']).map(|word| Tag::Server(word.to_owned())));
            involved.extend(self.last(at, SUBJECT_LINES, |line| !line.tags.is_disjoint(&words)));
            events = self.last(at, SUBJECT_LINES / 2, |line| matches!(line.tags.first(), Some(Tag::Server(_))));
        }
        let shown = with_parents(self.lines, involved.iter().copied().chain(events).chain(self.context(at, &involved)));
        let mut facts = vec![("About", about.join("; ")), ("Faults", self.faults_at(at))];
        facts.retain(|(_, text)| !text.is_empty());
        Finding { kind: kind.to_owned(), sentence, at, facts, involved, shown }
    }

    /// The last faults, and the last changes and messages of the names in the `involved` lines.
    fn context(&self, at: Duration, involved: &BTreeSet<usize>) -> Vec<usize> {
        let names = names_in(self.lines, involved);
        let is_related = |line: &Line| line.origin == Origin::Ledger && !line.tags.is_disjoint(&names);
        // The decisions about a call are tagged with its connection.
        let calls = BTreeSet::from_iter(
            with_parents(self.lines, involved.iter().copied()).into_iter().flat_map(|n| self.lines[n].tags.clone()),
        );
        let is_decision = |line: &Line| matches!(line.tags.first(), Some(tag @ Tag::Call(_)) if line.origin == Origin::Server && calls.contains(tag));
        let parts = [
            self.last(at, CONTEXT_LINES, is_decision),
            self.last(at, CONTEXT_LINES, |line| line.origin == Origin::Runner),
            self.last(at, CONTEXT_LINES, |line| is_related(line) && line.labels().next().is_none()),
            self.last(at, CONTEXT_LINES, is_related),
        ];
        parts.concat()
    }

    /// The last `count` wanted lines up to the time `at`.
    fn last(&self, at: Duration, count: usize, is_wanted: impl Fn(&Line) -> bool) -> Vec<usize> {
        let lines = self.lines.iter().enumerate().rev();
        lines.filter(|(_, line)| line.at <= at && is_wanted(line)).map(|(n, _)| n).take(count).collect()
    }

    /// Returns the name of a subject, and the tags of the lines that concern it.
    fn resolve(&self, subject: &Subject) -> (String, BTreeSet<Tag>) {
        let mut states = self.history.ledger.iter().map(|applied| &applied.state);
        match subject {
            Subject::Message(label) => (format!("message {}", Label(*label)), [Tag::Message(Label(*label))].into()),
            Subject::Call(id) => {
                let tag = Tag::Call(CallId(*id));
                let call = self.lines.iter().find(|line| line.tags.contains(&tag));
                let messages = call.into_iter().flat_map(Line::labels).map(Tag::Message);
                (format!("call {}", CallId(*id)), messages.chain([tag]).collect())
            }
            Subject::Object(id) => {
                let name = states.find_map(|state| Some(state.destinations.get(id)?.place().address.to_string()));
                (format!("{} ({id})", name.as_deref().unwrap_or("consumer")), [Tag::Object(*id)].into())
            }
            Subject::User(namespace, name) => {
                let roles =
                    states.clone().filter_map(|state| state.user(*namespace, name)).flat_map(|user| &user.roles);
                // A revocation names only the token, so it is found by the entry in which one of the user's disappears.
                let tokens = |state: &Model| {
                    state.tokens.keys_where(|it| it.subject.namespace == *namespace && it.subject.name == *name).len()
                };
                let revocations =
                    states.clone().zip(states.skip(1)).filter(|(before, after)| tokens(after) < tokens(before));
                let tags = roles.chain([name]).map(|name| Tag::Access(*namespace, name.to_string()));
                let tags = tags.chain(revocations.map(|(_, after)| Tag::Entry(after.applied)));
                (format!("user {name} of namespace {}", namespace.0), tags.collect())
            }
            Subject::Entry(index) => (format!("log entry {index}"), [Tag::Entry(*index)].into()),
        }
    }

    fn faults_at(&self, at: Duration) -> String {
        let started = self.history.faults.iter().filter(|started| started.during.start <= at);
        let active = started.clone().filter(|started| started.during.end >= at);
        let active: Vec<String> = active.map(|it| format!("{} since {}", it.fault, seconds(it.during.start))).collect();
        match started.max_by_key(|started| started.during.end) {
            None => "none so far".to_owned(),
            Some(last) if active.is_empty() => {
                format!("none active; the last, {}, ended at {}", last.fault, seconds(last.during.end))
            }
            Some(_) => active.join("; "),
        }
    }
}

fn names_in(lines: &[Line], selected: &BTreeSet<usize>) -> BTreeSet<Tag> {
    selected.iter().flat_map(|n| &lines[*n].tags).filter(|tag| matches!(tag, Tag::Name(..))).cloned().collect()
}

fn with_parents(lines: &[Line], selected: impl Iterator<Item = usize>) -> BTreeSet<usize> {
    let mut all = BTreeSet::new();
    let mut pending = Vec::from_iter(selected);
    while let Some(n) = pending.pop() {
        if all.insert(n) {
            pending.extend(&lines[n].parents);
        }
    }
    all
}

fn seconds(at: Duration) -> String {
    format!("{:.3} s", at.as_secs_f64())
}
