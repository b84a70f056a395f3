//! Coverage probes: named situations that the test suite must reach.
//!
//! A passing suite says nothing about code that it never ran. Every run counts the [`PROBES`] that its events match,
//! without affecting the trace hash. `search` prints the counts, and the fixed-seed suite fails if it misses a required
//! probe. Rare probes have plans in `sim/coverage/` that must reach them.
//!
//! To add a probe, add a line to [`PROBES`]. If no existing event reveals the situation, call `restante_runtime::probe`
//! in the product code and list it with [`explicit`].

use std::fmt;
use std::sync::LazyLock;

use rustc_hash::FxHashMap;

use crate::trace::Event;

/// A situation whose occurrences are counted.
#[derive(Debug, Clone, Copy)]
pub struct Probe {
    /// A short description, unique among probes.
    pub name: &'static str,
    kind: &'static str,
    /// Text that the event's subject or text must contain.
    pattern: &'static str,
    /// Whether the fixed-seed suite must reach this probe.
    pub required: bool,
}

/// The kind of the events that [`restante_runtime::runtime::probe`] makes.
const PROBE_KIND: &str = "place";

/// A probe that the product code reports itself.
const fn explicit(name: &'static str) -> Probe {
    Probe { name, kind: PROBE_KIND, pattern: name, required: true }
}

/// A probe inferred from events of `kind` whose subject or text contains `pattern`.
const fn inferred(name: &'static str, kind: &'static str, pattern: &'static str) -> Probe {
    Probe { name, kind, pattern, required: true }
}

impl Probe {
    /// Marks a probe as too rare for the fixed seeds. A plan in `sim/coverage/` must reach it, unless the suite lists
    /// an exemption.
    const fn rare(self) -> Self {
        Self { required: false, ..self }
    }

    /// Whether the product code reports this probe itself.
    pub fn is_explicit(&self) -> bool {
        self.kind == PROBE_KIND
    }

    fn matches(&self, event: &Event<'_>) -> bool {
        match self.kind {
            PROBE_KIND => event.text == self.pattern,
            _ => event.text.contains(self.pattern) || event.subject.contains(self.pattern),
        }
    }
}

/// All coverage probes.
pub const PROBES: &[Probe] = &[
    // Bootstrap, joins and elections.
    explicit("a cluster founded"),
    explicit("a cluster founded with a backup's state").rare(),
    explicit("a backup made").rare(),
    explicit("a backup that was too slow").rare(),
    explicit("a cluster joined with a new disk"),
    explicit("an incarnation given"),
    explicit("a leader elected"),
    explicit("a leader that is back asked for votes"),
    explicit("a leader stepped down"),
    inferred("a vote asked for or given", "vote", "committed=false"),
    inferred("a disk taken in as a learner", "membership", "TakeIn"),
    inferred("a learner made a voter", "membership", "Vote {"),
    inferred("a server removed from the voters", "membership", "Remove {").rare(),
    inferred("a membership change finished that was left half-way", "membership", "Settle").rare(),
    inferred("learners dropped", "membership", "Drop {").rare(),
    inferred("a leader that was removed handed over", "membership", "HandOver").rare(),
    explicit("two memberships at once"),
    // The log, the checkpoint and snapshots.
    explicit("entries that were not committed cut off").rare(),
    explicit("a torn tail cut").rare(),
    explicit("a checkpoint taken"),
    explicit("a checkpoint for a quick start"),
    explicit("a checkpoint compacted").rare(),
    explicit("the log purged"),
    explicit("a snapshot sent"),
    explicit("a snapshot installed"),
    explicit("a snapshot found no room").rare(),
    explicit("bodies read back from the checkpoint"),
    explicit("what was read back waited no more").rare(),
    // Disks.
    explicit("a write of the log failed").rare(),
    explicit("the disk is full").rare(),
    explicit("a full disk refused a send").rare(),
    explicit("a full disk held an entry back").rare(),
    explicit("leadership handed over for a full disk").rare(),
    explicit("a checkpoint put off").rare(),
    explicit("damaged data set aside").rare(),
    explicit("a damaged directory set aside").rare(),
    explicit("a damaged checkpoint when it was needed").rare(),
    explicit("a snapshot asked of a checkpoint that cannot be read").rare(),
    // Recovery checks on disk copies.
    inferred("a restart tried on a copy", "restart", "all there after two ends"),
    inferred("a restart tried after an interrupted one", "restart", "all there after an interrupted start"),
    inferred("a flipped bit noticed at a restart", "restart", "a flipped bit noticed"),
    explicit("the log kept for a server that catches up").rare(),
    explicit("a server without a vote heard that it was removed").rare(),
    // Batch forwarding.
    explicit("a batch that was known already left out"),
    explicit("a batch repeated").rare(),
    explicit("a batch after a gap"),
    explicit("batches forwarded again to a new leader"),
    explicit("batches forwarded again for lack of news"),
    // Sends.
    explicit("a repeated send got its first outcome"),
    explicit("a send to nobody refused"),
    explicit("a send after a gap").rare(),
    explicit("a send on a closed stream").rare(),
    explicit("a send whose answer was confirmed").rare(),
    explicit("a full window refused a send").rare(),
    explicit("a full inbox refused a send").rare(),
    explicit("a request refused"),
    inferred("an outcome unknown to its sender", "client.unknown", "").rare(),
    // Fan-out, TTL and delay.
    explicit("a message went to many"),
    explicit("a full inbox was passed over").rare(),
    explicit("a recipient was missing").rare(),
    explicit("a delivered receipt told"),
    explicit("a message expired"),
    explicit("a message was accepted for later"),
    explicit("a message made room for a later one").rare(),
    // Requests and replies.
    inferred("a request replied to", "client.replied", ""),
    inferred("a request without a reply in time", "client.not_replied", ""),
    inferred("a reply refused", "client.reply_refused", "").rare(),
    explicit("a reply to an earlier request passed over"),
    explicit("a forgotten client for replies ended").rare(),
    // Producers and consumers.
    explicit("a stream closed"),
    explicit("a reader fenced"),
    explicit("a reader detached"),
    explicit("a reader's registration ended").rare(),
    explicit("a reader gone that nobody knew of").rare(),
    inferred("a delivery marked as repeated", "client.delivered", "redelivered: true"),
    inferred("a client found a server", "client_attached", ""),
    // Assigned servers.
    explicit("a home out of touch"),
    explicit("a home in touch again"),
    explicit("clients moved away from a home that is down"),
    explicit("clients moved away from a home that is drained").rare(),
    // HTTP requests.
    explicit("a stream of the server's own opened again").rare(),
    explicit("a client was told to wait for room").rare(),
    explicit("sends let in slowly").rare(),
    explicit("a full disk refused a send by HTTP").rare(),
    explicit("an inbox read over a WebSocket").rare(),
    explicit("an inbox read as events").rare(),
    explicit("there was no room for the rest of a batch").rare(),
    explicit("the rest of a batch sent again").rare(),
    explicit("a home drained"),
    explicit("a drained leader serves, since nobody else could").rare(),
    // Environment faults.
    inferred("a process killed", "host.killed", ""),
    inferred("a machine without power", "host.power_cut", ""),
    inferred("a client's process gone", "client.died", ""),
    inferred("a connection refused", "net.refused", ""),
    inferred("a connection reset", "net.reset", ""),
    inferred("a connection that was closed read to its end", "net.end", ""),
];

/// Indexes into [`PROBES`], by event kind.
static BY_KIND: LazyLock<FxHashMap<&'static str, Vec<usize>>> = LazyLock::new(|| {
    let mut by_kind: FxHashMap<&'static str, Vec<usize>> = FxHashMap::default();
    for (index, probe) in PROBES.iter().enumerate() {
        by_kind.entry(probe.kind).or_default().push(index);
    }
    by_kind
});

/// Hit counts for all probes, over one or more runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Coverage {
    /// In the order of [`PROBES`].
    counts: Vec<Count>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Count {
    hits: u64,
    /// Number of runs with at least one hit.
    runs: u64,
}

impl Default for Coverage {
    fn default() -> Self {
        Self { counts: vec![Count::default(); PROBES.len()] }
    }
}

impl Coverage {
    /// Counts the probes that `event` matches.
    pub fn record(&mut self, event: &Event<'_>) {
        let Some(probes) = BY_KIND.get(event.kind) else { return };
        for &index in probes {
            if PROBES[index].matches(event) {
                let count = &mut self.counts[index];
                (count.hits, count.runs) = (count.hits + 1, 1);
            }
        }
    }

    /// Adds the counts of other runs.
    pub fn merge(&mut self, other: &Self) {
        for (count, other) in self.counts.iter_mut().zip(&other.counts) {
            (count.hits, count.runs) = (count.hits + other.hits, count.runs + other.runs);
        }
    }

    /// The number of hits of the probe called `name`.
    pub fn hits(&self, name: &str) -> u64 {
        PROBES.iter().zip(&self.counts).filter(|(probe, _)| probe.name == name).map(|(_, count)| count.hits).sum()
    }

    /// The number of probes hit at least once.
    pub fn probes_hit(&self) -> usize {
        self.counts.iter().filter(|count| count.hits > 0).count()
    }

    /// The names of required probes that were never hit.
    pub fn missed(&self) -> Vec<&'static str> {
        let missed = PROBES.iter().zip(&self.counts).filter(|(probe, count)| probe.required && count.hits == 0);
        missed.map(|(probe, _)| probe.name).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "reached {} of {} probes", self.probes_hit(), PROBES.len())?;
        writeln!(f, "  {:<52} {:>10} {:>8}", "", "times", "runs")?;
        for (probe, count) in PROBES.iter().zip(&self.counts) {
            let never = if count.hits == 0 { "  never" } else { "" };
            writeln!(f, "  {:<52} {:>10} {:>8}{never}", probe.name, count.hits, count.runs)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn event<'a>(kind: &'a str, text: &'a str) -> Event<'a> {
        Event { kind, subject: "", fields: &[], text }
    }

    #[test]
    fn counts_hits_and_runs() {
        let mut one = Coverage::default();
        one.record(&event("place", "a batch repeated"));
        one.record(&event("place", "a batch repeated"));
        one.record(&event("place", "a batch repeated twice"));
        one.record(&event("vote", "term=1 for=2 committed=true"));
        one.record(&event("client.delivered", "Delivered { redelivered: true }"));
        assert_eq!(one.hits("a batch repeated"), 2);
        assert_eq!(one.hits("a vote asked for or given"), 0);
        assert_eq!(one.hits("a delivery marked as repeated"), 1);
        let mut both = one.clone();
        both.merge(&one);
        assert_eq!(
            both.counts[PROBES.iter().position(|probe| probe.name == "a batch repeated").unwrap()],
            Count { hits: 4, runs: 2 }
        );
        assert!(!both.missed().contains(&"a batch repeated"));
        assert!(both.missed().contains(&"a snapshot sent"));
        assert!(both.to_string().contains("a torn tail cut"));
    }

    #[test]
    fn probe_names_are_unique() {
        let names: BTreeSet<&str> = PROBES.iter().map(|probe| probe.name).collect();
        assert_eq!(names.len(), PROBES.len());
    }
}
