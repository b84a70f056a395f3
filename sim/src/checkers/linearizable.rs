//! Checks that reads are linearizable: a server must have applied every entry that any server had applied when the read
//! arrived.
//!
//! Clients only notice a stale read if it concerns data that has just changed. This checker inspects every read barrier
//! instead.

use std::collections::BTreeMap;

use super::raft::field;

/// The newest entry that any server has applied.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Newest {
    /// The id of the cluster that the entry belongs to.
    pub cluster: String,
    /// The entry's index, or 0 if there is none.
    pub index: u64,
    /// The server that applied it first.
    pub host: String,
}

/// Tracks applied indexes and pending read barriers.
#[derive(Debug, Default)]
pub(crate) struct LinearizabilityChecker {
    newest: Newest,
    /// The last index that each server's current process has applied.
    applied: BTreeMap<String, u64>,
    /// The newest entry at the start of each read barrier, by server and barrier id.
    asked: BTreeMap<(String, String), Newest>,
}

impl LinearizabilityChecker {
    /// Checks one event from a host.
    ///
    /// # Errors
    /// Fails if a server serves a read from a stale state.
    pub(crate) fn read(&mut self, host: &str, kind: &str, detail: &str) -> Result<(), String> {
        match kind {
            "node" => self.started(host, field(detail, "cluster").unwrap_or_default()),
            "apply" => {
                let index = field(detail, "index").and_then(|index| index.parse().ok()).unwrap_or(0);
                self.applied.insert(host.to_owned(), index);
                if index > self.newest.index {
                    (self.newest.index, self.newest.host) = (index, host.to_owned());
                }
            }
            "look.asked" => {
                self.asked.insert((host.to_owned(), detail.to_owned()), self.newest.clone());
            }
            "look.ready" => {
                let asked = self.asked.remove(&(host.to_owned(), detail.to_owned()));
                let here = self.applied.get(host).copied().unwrap_or(0);
                if let Some(Newest { index, host: other, .. }) = asked.filter(|newest| here < newest.index) {
                    return Err(format!(
                        "{host} served a read at entry {here}, but {other} had applied entry {index} \
                             before the read arrived"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The newest entry whose effects a client may have seen.
    pub(crate) fn newest(&self) -> &Newest {
        &self.newest
    }

    fn started(&mut self, host: &str, cluster: &str) {
        // If an initial server loses its disk before the first commit, a different cluster is bootstrapped.
        if self.newest.cluster != cluster {
            *self = Self::default();
            self.newest.cluster = cluster.to_owned();
        }
        self.applied.remove(host);
        self.asked.retain(|(of, _), _| of != host);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds events to a new checker.
    fn read(lines: &[&str]) -> Result<(), String> {
        let mut checker = LinearizabilityChecker::default();
        lines.iter().try_for_each(|line| {
            let (host, rest) = line.split_once(' ').unwrap();
            let (kind, detail) = rest.split_once(' ').unwrap();
            checker.read(host, kind, detail)
        })
    }

    const SETUP: [&str; 4] =
        ["a node cluster=1", "b node cluster=1", "a apply index=7 term=1 digest=0", "b apply index=5 term=1 digest=0"];

    fn rejects(lines: &[&str]) {
        let error = read(&[&SETUP, lines].concat()).expect_err("it is stale");
        assert!(error.contains("before the read arrived"), "{error}");
    }

    #[test]
    fn stale_read_is_rejected() {
        rejects(&["b look.asked 0", "b look.ready 0"]);
        rejects(&["b look.asked 0", "b apply index=6 term=1 digest=0", "b look.ready 0"]);
        // A restart resets the applied index.
        rejects(&["b apply index=7 term=1 digest=0", "b node cluster=1", "b look.asked 0", "b look.ready 0"]);
    }

    #[test]
    fn up_to_date_read_is_accepted() {
        let good: [&[&str]; 4] = [
            &["a look.asked 0", "a look.ready 0"],
            &["b look.asked 0", "b apply index=7 term=1 digest=0", "b look.ready 0"],
            // Entries applied after the read arrived are not required.
            &["a look.asked 0", "b apply index=8 term=1 digest=0", "a look.ready 0"],
            // Entries of a different cluster are not required.
            &["b node cluster=2", "b look.asked 0", "b look.ready 0"],
        ];
        for lines in good {
            assert_eq!(read(&[&SETUP, lines].concat()), Ok(()));
        }
    }
}
