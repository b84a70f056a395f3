//! Locates a finding in the timeline, and adds what only a recording shows: the state of the servers.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Kind, SpanKind, Timeline};
use crate::explanation::Finding;

/// Number of preceding events of the cluster that are shown with a finding.
const CLUSTER_EVENTS: usize = 6;

/// The moments of a finding, as indexes into [`Timeline::moments`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Focus {
    /// Those that concern its subjects.
    pub involved: BTreeSet<usize>,
    /// Those of its history, which include `involved`.
    pub shown: BTreeSet<usize>,
    /// The last faults, restarts, elections and other changes of the cluster before it.
    pub cluster: BTreeSet<usize>,
    /// What each server was doing at its time.
    pub servers: String,
}

impl Timeline {
    /// Locates one of the findings of [`Self::explanation`].
    pub fn focus(&self, finding: &Finding) -> Focus {
        let moments = || self.moments.iter().enumerate();
        let of_lines = |lines: &BTreeSet<usize>| -> BTreeSet<usize> {
            let is_among = |line: Option<usize>| line.is_some_and(|line| lines.contains(&line));
            moments().filter(|(_, it)| is_among(it.line) || it.kind == Kind::Panic).map(|(n, _)| n).collect()
        };
        let changes = moments().filter(|(_, it)| it.kind.changes_cluster() && !it.at.is_zero() && it.at <= finding.at);
        let servers = (0..self.lanes.len()).filter(|lane| self.lanes[*lane].is_server);
        Focus {
            involved: of_lines(&finding.involved),
            shown: of_lines(&finding.shown),
            cluster: changes.rev().take(CLUSTER_EVENTS).map(|(n, _)| n).collect(),
            servers: servers.map(|lane| self.describe_server(lane, finding.at)).collect::<Vec<_>>().join("; "),
        }
    }

    fn describe_server(&self, lane: usize, at: Duration) -> String {
        let span = self.spans.iter().find(|span| span.lane == lane && (span.from..=span.to).contains(&at));
        let view = self.leadership.iter().rfind(|view| view.lane == lane && view.from <= at);
        let state = match (span.map(|span| span.kind), view.map(|view| (view.leader, view.term))) {
            (Some(SpanKind::Down), _) => "is down".to_owned(),
            (Some(SpanKind::Paused), _) => "is paused".to_owned(),
            (None, Some((Some(leader), term))) if leader == lane => format!("won term {term}"),
            (None, Some((Some(leader), term))) => format!("follows {} in term {term}", self.lanes[leader].name),
            (None, Some((None, term))) => format!("has no leader in term {term}"),
            (None, None) => "has not voted yet".to_owned(),
        };
        format!("{} {state}", self.lanes[lane].name)
    }
}
