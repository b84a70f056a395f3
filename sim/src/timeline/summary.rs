//! The few facts about a failure that `explain` and the report page open with.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{FaultSpan, Focus, Kind, SpanKind, Timeline};

/// Maximum number of a violation's own events in a summary.
const INVOLVED_MAX: usize = 8;
/// Number of preceding events of the cluster in a summary.
const CONTEXT_MAX: usize = 4;
/// Maximum number of sends named in a summary.
const SENDS_MAX: usize = 4;
/// How far back the period of a safety violation reaches to include its earlier events.
const LEAD_UP: Duration = Duration::from_millis(1500);

/// What went wrong, who was involved, and what led up to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// One sentence that says what went wrong.
    pub sentence: String,
    /// Labelled one-line facts: the messages and hosts involved, and the faults and servers at that time.
    pub facts: Vec<(&'static str, String)>,
    /// The last relevant events, as ascending indexes into [`Timeline::moments`].
    pub events: Vec<usize>,
    /// The lanes of the hosts involved, ascending.
    pub lanes: Vec<usize>,
    /// The start of the period that shows the failure. It ends at [`Focus::at`].
    pub from: Duration,
}

impl Timeline {
    /// Summarizes one of the timeline's violations.
    pub fn summarize(&self, focus: &Focus) -> Summary {
        let lanes: BTreeSet<usize> = focus.moments.iter().filter_map(|n| self.moments[*n].lane).collect();
        let mut facts = Vec::new();
        if !focus.sends.is_empty() {
            facts.push(("Messages", list(focus.sends.iter().take(SENDS_MAX).map(ToString::to_string), ", ")));
        }
        if !lanes.is_empty() {
            facts.push(("Hosts", list(lanes.iter().map(|lane| self.lanes[*lane].name.clone()), ", ")));
        }
        facts.push(("Faults", self.describe_faults(focus.at)));
        facts.extend(self.describe_servers(focus.at).map(|servers| ("Servers", servers)));

        let involved = focus.moments.iter().map(|n| self.moments[*n].at).filter(|at| *at <= focus.at);
        let mut from = involved.clone().find(|at| *at + LEAD_UP >= focus.at).or(involved.max()).unwrap_or(focus.at);
        if focus.is_stall() {
            let progress = self.last(focus.at, |kind| kind == Kind::PublishAck).next().map(|n| self.moments[n].at);
            let text = progress.map_or_else(|| "none".to_owned(), |at| format!("at {}", seconds(at)));
            facts.push(("Last publish ack", text));
            from = from.min(progress.unwrap_or_default());
        }

        let own = focus.moments.iter().rev().take(INVOLVED_MAX).copied();
        let events: BTreeSet<usize> = own.chain(self.last(focus.at, Kind::changes_cluster).take(CONTEXT_MAX)).collect();
        let (events, lanes) = (events.into_iter().collect(), lanes.into_iter().collect());
        Summary { sentence: sentence(focus), facts, events, lanes, from }
    }

    /// The moments of the wanted kinds up to `at`, newest first, without the first start of each host.
    fn last(&self, at: Duration, is_wanted: impl Fn(Kind) -> bool) -> impl Iterator<Item = usize> {
        (0..self.moments.len()).rev().filter(move |n| {
            let moment = &self.moments[*n];
            !moment.at.is_zero() && moment.at <= at && is_wanted(moment.kind)
        })
    }

    fn describe_faults(&self, at: Duration) -> String {
        let started = self.faults.iter().filter(|fault| fault.from <= at);
        let (active, ended): (Vec<&FaultSpan>, Vec<&FaultSpan>) = started.partition(|fault| fault.to >= at);
        if !active.is_empty() {
            return list(active.iter().map(|fault| format!("{} since {}", fault.text, seconds(fault.from))), "; ");
        }
        match ended.iter().max_by_key(|fault| fault.to) {
            Some(last) => format!("none active; the last, {}, ended at {}", last.text, seconds(last.to)),
            None => "none so far".to_owned(),
        }
    }

    /// What each server was doing at `at`. Returns `None` if nothing is known about any.
    fn describe_servers(&self, at: Duration) -> Option<String> {
        let describe = |lane: usize| {
            let span = self.spans.iter().find(|span| span.lane == lane && (span.from..=span.to).contains(&at));
            let view = self.leadership.iter().rfind(|view| view.lane == lane && view.from <= at);
            let state = match (span.map(|span| span.kind), view.map(|view| (view.leader, view.term))) {
                (Some(SpanKind::Down), _) => "is down".to_owned(),
                (Some(SpanKind::Paused), _) => "is paused".to_owned(),
                (None, Some((Some(leader), term))) if leader == lane => format!("won term {term}"),
                (None, Some((Some(leader), term))) => format!("follows {} in term {term}", self.lanes[leader].name),
                (None, Some((None, term))) => format!("has no leader in term {term}"),
                (None, None) => return None,
            };
            Some(format!("{} {state}", self.lanes[lane].name))
        };
        let servers = (0..self.lanes.len()).filter(|lane| self.lanes[*lane].is_server);
        Some(list(servers.filter_map(describe), "; ")).filter(|text| !text.is_empty())
    }
}

fn sentence(focus: &Focus) -> String {
    let text = focus.text.trim_end_matches('.');
    match focus.guarantee.as_str() {
        "agreement" => format!("Servers contradict each other: {text}."),
        "liveness" => format!("The cluster did not make progress in time: {}.", text.trim_start_matches("available: ")),
        "crash" => format!("A process crashed: {text}."),
        "harness" => format!("The simulator itself failed: {text}."),
        guarantee => format!("The guarantee \"{guarantee}\" was violated: {text}."),
    }
}

fn list(items: impl Iterator<Item = String>, separator: &str) -> String {
    items.collect::<Vec<_>>().join(separator)
}

fn seconds(at: Duration) -> String {
    format!("{:.3} s", at.as_secs_f64())
}
