//! The demo's final report.

use restante_proto::wire::client::Status;
use serde::Serialize;

use super::jobs::JobCounts;
use super::journal::{Awaited, Counts};
use super::scenario::Outage;
use crate::common::failure::{Exit, Failure};
use crate::common::output::{grouped, human_duration};
use crate::common::table::{Align, render};
use crate::local::process::Server;

/// Maximum number of errors in the text report.
const MAX_ERRORS_SHOWN: usize = 5;

/// The outcome of the demo.
#[derive(Debug, Serialize)]
pub struct Report {
    ok: bool,
    counts: Counts,
    /// The 1-based number of the client with the longest pause.
    longest_pause_of: Option<usize>,
    killed: Killed,
    queue: JobCounts,
    servers: Vec<ServerState>,
    /// Errors that the clients reported.
    errors: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Killed {
    server: String,
    pid: u32,
    successor: String,
    leaderless_ms: u64,
    caught_up_ms: u64,
    clients_moved: usize,
}

#[derive(Debug, Serialize)]
struct ServerState {
    name: String,
    port: u16,
    applied_index: u64,
    /// In hexadecimal.
    digest: String,
}

impl Report {
    pub fn new(
        counts: Counts,
        queue: JobCounts,
        outage: Outage,
        servers: &[Server],
        states: &[Status],
        mut errors: Vec<String>,
    ) -> Self {
        // Include the servers' backlog, which distinguishes lost messages from late ones.
        let backlog = states.iter().map(|status| status.backlog).max().unwrap_or(0);
        errors.extend(counts.lost_by.iter().map(|(player, lost)| {
            let player = player + 1;
            let lost = grouped(*lost);
            let backlog = grouped(backlog);
            format!(
                "client {player} did not receive {lost} accepted messages; the servers report {backlog} \
                 pending in total"
            )
        }));
        let state = |(server, status): (&Server, &Status)| ServerState {
            name: server.name.to_string(),
            port: server.port,
            applied_index: status.applied_index,
            digest: status.digest.map_or_else(|| "unknown".to_owned(), |digest| format!("{digest:016x}")),
        };
        let servers: Vec<ServerState> = servers.iter().zip(states).map(state).collect();
        let equal = servers.iter().all(|server| server.digest == servers[0].digest);
        Self {
            ok: counts.is_clean() && queue.is_clean() && equal && errors.is_empty(),
            longest_pause_of: counts.longest_pause.map(|pause| pause.player + 1),
            counts,
            killed: Killed {
                server: outage.killed.to_string(),
                pid: outage.pid,
                successor: outage.successor.to_string(),
                leaderless_ms: outage.leaderless.as_millis() as u64,
                caught_up_ms: outage.caught_up.as_millis() as u64,
                clients_moved: outage.moved,
            },
            queue,
            servers,
            errors,
        }
    }

    pub fn text(&self) -> String {
        let counts = &self.counts;
        let (pause, whose) = match counts.longest_pause {
            None => ("none".to_owned(), String::new()),
            Some(pause) => {
                let what = match pause.waited_for {
                    Awaited::PublishAck => "a publish ack",
                    Awaited::Delivery => "a delivery",
                };
                (human_duration(pause.length), format!("  client {} waited for {what}", pause.player + 1))
            }
        };
        let mut text = "\nResults, as recorded by the clients:\n\n".to_owned();
        let rows = [
            ("sent", counts.sent, None),
            ("accepted", counts.accepted, Some(counts.sent)),
            ("delivered", counts.delivered, Some(counts.accepted)),
            ("lost", counts.lost, Some(0)),
            ("duplicated", counts.duplicated, Some(0)),
            ("out of order", counts.out_of_order, Some(0)),
            ("corrupted", counts.corrupted, Some(0)),
        ];
        text.push_str(&count_lines(&rows));
        text.push_str(&format!("  {:<14}{pause:>10}{whose}\n\n", "longest pause"));
        let queue = &self.queue;
        text.push_str("The queue, after the death of a worker and of the leader:\n\n");
        text.push_str(&count_lines(&[
            ("jobs", queue.jobs, None),
            ("retried", queue.retried, None),
            ("results", queue.results, Some(queue.jobs)),
            ("missing", queue.missing, Some(0)),
            ("duplicated", queue.duplicated, Some(0)),
            ("out of order", queue.out_of_order, Some(0)),
            ("corrupted", queue.corrupted, Some(0)),
        ]));
        text.push('\n');
        let rows: Vec<_> = self
            .servers
            .iter()
            .map(|s| [format!("  {}", s.name), s.port.to_string(), s.applied_index.to_string(), s.digest.clone()])
            .collect();
        let columns = [
            ("  SERVER", Align::Left),
            ("PORT", Align::Right),
            ("APPLIED", Align::Right),
            ("STATE DIGEST", Align::Left),
        ];
        text.push_str(&render(columns, &rows));
        if !self.errors.is_empty() {
            text.push('\n');
            for error in self.errors.iter().take(MAX_ERRORS_SHOWN) {
                text.push_str(&format!("  {error}\n"));
            }
            if let Some(more) = self.errors.len().checked_sub(MAX_ERRORS_SHOWN).filter(|more| *more > 0) {
                text.push_str(&format!("  and {more} more\n"));
            }
        }
        if self.ok {
            text.push_str("\nNo messages were lost, duplicated or reordered, and all servers have the same state.\n");
            text.push_str("Each job's result appeared exactly once.\n");
        }
        text
    }

    /// Fails if a count is wrong, the digests differ, or a client reported an error.
    pub fn check(&self) -> Result<(), Failure> {
        verdict(self.ok)
    }
}

/// Fails unless the verification of a demo has succeeded.
pub fn verdict(is_ok: bool) -> Result<(), Failure> {
    if is_ok {
        return Ok(());
    }
    Err(Failure::new(Exit::VerificationFailed, "verification failed. This is a bug in Restante; please report it"))
}

/// Formats one line per label and count. A count that differs from the expected one is flagged.
pub fn count_lines(rows: &[(&str, u64, Option<u64>)]) -> String {
    let line = |&(what, count, expected): &(&str, u64, Option<u64>)| {
        let wrong = expected.filter(|expected| *expected != count);
        let flag = wrong.map_or(String::new(), |expected| format!("  expected {}", grouped(expected)));
        format!("  {what:<14}{:>10}{flag}\n", grouped(count))
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Duration;

    use restante_proto::Name;

    use super::super::journal::Pause;
    use super::*;
    use crate::common::status_query::fixtures;

    fn report(counts: Counts) -> Report {
        report_of(counts, JobCounts::default(), [0xabc; 3])
    }

    fn report_of(counts: Counts, queue: JobCounts, digests: [u64; 3]) -> Report {
        let name = |text| Name::new(text).unwrap();
        let outage = Outage {
            killed: name("b"),
            pid: 4711,
            successor: name("c"),
            leaderless: Duration::from_millis(310),
            caught_up: Duration::from_millis(900),
            moved: 2,
        };
        let servers: Vec<Server> = ["a", "b", "c"]
            .into_iter()
            .zip(8080..)
            .map(|(letter, port)| Server { name: name(letter), port, data: PathBuf::new() })
            .collect();
        let state = |digest| Status { digest: Some(digest), ..fixtures::status("a", "follower", Some("c"), &[]) };
        let states = digests.map(state);
        Report::new(counts, queue, outage, &servers, &states, Vec::new())
    }

    fn good() -> Counts {
        let longest_pause = Some(Pause {
            player: 2,
            waited_for: Awaited::PublishAck,
            length: Duration::from_millis(384),
            from: Duration::from_secs(1),
        });
        Counts { sent: 12_006, accepted: 12_006, delivered: 12_006, longest_pause, ..Counts::default() }
    }

    #[test]
    fn clean_counts_pass() {
        let report = report(good());
        assert!(report.check().is_ok());
        let text = report.text();
        assert!(text.contains("  sent              12,006\n"), "{text}");
        assert!(text.contains("  lost                   0\n"), "{text}");
        assert!(text.contains("  longest pause     0.38 s  client 3 waited for a publish ack\n"), "{text}");
        assert!(text.contains("  b       8081       11  0000000000000abc\n"), "{text}");
        assert!(text.contains("No messages were lost"), "{text}");
    }

    #[test]
    fn wrong_count_is_flagged_and_fails() {
        for counts in [
            Counts { lost: 1, delivered: 12_005, ..good() },
            Counts { duplicated: 1, ..good() },
            Counts { out_of_order: 1, ..good() },
            Counts { corrupted: 1, ..good() },
            Counts { accepted: 12_005, ..good() },
        ] {
            let report = report(counts);
            assert_eq!(report.check().unwrap_err().exit, Exit::VerificationFailed);
            assert!(report.text().contains("expected"), "{}", report.text());
        }
    }

    #[test]
    fn duplicated_result_fails() {
        let report = report_of(good(), JobCounts { duplicated: 1, ..JobCounts::default() }, [1; 3]);
        assert!(report.check().is_err() && report.text().contains("expected 0"));
    }

    #[test]
    fn differing_digests_fail() {
        assert!(report_of(good(), JobCounts::default(), [1, 1, 1]).check().is_ok());
        assert!(report_of(good(), JobCounts::default(), [1, 2, 1]).check().is_err());
    }

    #[test]
    fn json_is_flat_enough_for_jq() {
        let json = serde_json::to_value(report(good())).unwrap();
        assert_eq!(json["ok"], true);
        assert_eq!(json["counts"]["lost"], 0);
        assert_eq!(json["counts"]["longest_pause"]["ms"], 384);
        assert_eq!(json["longest_pause_of"], 3);
        assert_eq!(json["killed"]["pid"], 4711);
        assert_eq!(json["servers"][2]["digest"], "0000000000000abc");
    }
}
