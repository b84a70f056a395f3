//! Coverage probes: named situations that the test suite must reach.
//!
//! A passing suite says nothing about code that it never ran. Every run counts the [`PROBES`] that its events match,
//! without affecting the trace hash. `search` reports the counts, and the fixed-seed suite fails if it misses a required
//! probe. Rare probes have saved plans that must reach them.
//!
//! To add a probe, call `restante_runtime::probe` in the product code. Add it to `LISTED` if the fixed seeds must reach it.
//! If an existing event reveals the situation, a line in `LISTED` is enough.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use restante_runtime::Probe as Explicit;
use rustc_hash::FxHashMap;

use crate::trace::Event;

/// A situation whose occurrences are counted.
#[derive(Debug, Clone, Copy)]
pub struct Probe {
    /// A unique name, as used in the `# Reaches:` lines of plans.
    pub name: &'static str,
    kind: &'static str,
    /// Text that the event's subject or text must contain.
    pattern: &'static str,
    /// Whether the fixed-seed suite must reach this probe.
    pub required: bool,
}

/// The kind of the events that [`restante_runtime::probe()`] makes.
const PROBE_KIND: &str = "probe";
/// The kind of the events about held copies. They are derived from the ledger after a run, and are not in its trace.
pub(crate) const HELD_KIND: &str = "held_copy";

/// A probe that the product code reports itself.
const fn explicit(probe: Explicit) -> Probe {
    let name = probe.name();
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

    fn matches(&self, event: &Event<'_>) -> bool {
        event.text.contains(self.pattern) || event.subject.contains(self.pattern)
    }
}

/// All coverage probes. A probe of the product that is not in `LISTED` is rare.
pub static PROBES: LazyLock<Vec<Probe>> = LazyLock::new(|| {
    let unlisted = Explicit::ALL.iter().filter(|probe| LISTED.iter().all(|listed| listed.name != probe.name()));
    LISTED.iter().copied().chain(unlisted.map(|probe| explicit(*probe).rare())).collect()
});

const LISTED: &[Probe] = &[
    // Bootstrap, joins and elections.
    explicit(Explicit::ClusterBootstrapped),
    explicit(Explicit::ReplicaJoined),
    explicit(Explicit::ReplicaIdAssigned),
    explicit(Explicit::LeaderElected),
    explicit(Explicit::FormerLeaderCampaigned),
    explicit(Explicit::LeaderRefusedConnection),
    explicit(Explicit::LeaderStalled),
    explicit(Explicit::LeaderSteppedDown),
    inferred("VoteCast", "vote", "elected=false"),
    inferred("LearnerAdded", "membership", "AddLearner"),
    inferred("LearnerPromoted", "membership", "Promote"),
    inferred("VoterRemoved", "membership", "RemoveVoter").rare(),
    inferred("VotersDemoted", "membership", "Demote"),
    inferred("LostVoterReplaced", "membership", "ReplaceLost").rare(),
    inferred("VotersSpread", "membership", "Spread").rare(),
    inferred("JointMembershipFinished", "membership", "FinishJoint").rare(),
    inferred("LearnersRemoved", "membership", "RemoveLearners").rare(),
    explicit(Explicit::JointMembership),
    // The log, the checkpoint and snapshots.
    explicit(Explicit::LogTruncated),
    explicit(Explicit::WalSegmentReused),
    explicit(Explicit::WalSegmentRecycled).rare(),
    explicit(Explicit::BallastUsed).rare(),
    explicit(Explicit::CheckpointWritten),
    explicit(Explicit::CheckpointForFastRestart),
    explicit(Explicit::MessageSegmentRead),
    explicit(Explicit::RunReadInPart),
    explicit(Explicit::MessageSegmentCompacted),
    explicit(Explicit::MessageSegmentRemoved),
    explicit(Explicit::SortedBlockRead),
    explicit(Explicit::SortedFilesMerged),
    explicit(Explicit::AppendDeferred),
    explicit(Explicit::LogPurged),
    explicit(Explicit::SnapshotSent),
    explicit(Explicit::SnapshotInstalled),
    explicit(Explicit::PayloadsLoaded),
    // Several pages, blocks, parts or levels.
    explicit(Explicit::WalScanContinued),
    explicit(Explicit::LogReadContinued),
    explicit(Explicit::EffectsRoutedInParts),
    explicit(Explicit::RecordsWrittenInParts),
    explicit(Explicit::SortedIndexHasSeveralBlocks),
    explicit(Explicit::SortedFilterHasSeveralPages),
    explicit(Explicit::MergeContinued),
    explicit(Explicit::TombstoneKeptForOlderLevel),
    explicit(Explicit::CatalogRewriteContinued),
    explicit(Explicit::SnapshotContinued),
    explicit(Explicit::BackupContinued),
    explicit(Explicit::BackupSnapshotContinued),
    explicit(Explicit::TieredReadContinued),
    explicit(Explicit::ScanContinued),
    explicit(Explicit::ScanReadUnlocked).rare(),
    explicit(Explicit::PresenceEventEvicted),
    // Disks.
    inferred("ApplyFailed", "apply.failed", "").rare(),
    // Recovery checks on disk copies.
    inferred("RecoveryChecked", "restart", "recovered after two power cuts"),
    inferred("InterruptedRecoveryChecked", "restart", "recovered after an interrupted recovery"),
    inferred("RecoveryDetectedBitFlip", "restart", "bit flip detected"),
    // Upgrades.
    explicit(Explicit::EffectHashVerified),
    // Batch forwarding.
    explicit(Explicit::DuplicateBatchNotProposed),
    explicit(Explicit::BatchesResentToNewLeader),
    explicit(Explicit::BatchesResentAfterTimeout),
    // Sends.
    explicit(Explicit::SendDeduplicated),
    explicit(Explicit::WorkSpansEntries),
    explicit(Explicit::SendToUnknownClient),
    explicit(Explicit::RequestRejected),
    inferred("SendOutcomeUnknown", "client.returned", "Err(Unknown("),
    inferred("AttachOutcomeUnknown", "client.returned", "interrupted while attaching").rare(),
    // Fan-out, TTL and delay.
    explicit(Explicit::FanoutAccepted),
    explicit(Explicit::DeliveryReceiptIssued),
    explicit(Explicit::MessageExpired),
    explicit(Explicit::MessageDelayed),
    // Suspended routes and gaps.
    inferred("CopyHeld", HELD_KIND, "held").rare(),
    inferred("HeldCopyReleased", HELD_KIND, "released").rare(),
    inferred("HeldCopyEndedAsGap", HELD_KIND, "gap").rare(),
    inferred("GapReported", "client.received", r#""missed":1"#).rare(),
    // Unique jobs, dependencies and bulk actions.
    inferred("JobMerged", "client.returned", r#""Merged""#).rare(),
    inferred("JobReplaced", "client.returned", r#""Replaced""#).rare(),
    inferred("JobWaiting", "client.returned", r#""outcome":"Waiting""#).rare(),
    inferred("DependencyNotExpected", "client.returned", "NotExpecting").rare(),
    inferred("DependencyCycleRejected", "client.returned", r#""Cycle""#).rare(),
    inferred("JobsChanged", "client.returned", r#""changed":1"#).rare(),
    // Requests and replies.
    inferred("RequestReplied", "client.returned", "Replied(Some"),
    inferred("RequestTimedOut", "client.returned", "Replied(None"),
    // Producers and consumers.
    explicit(Explicit::ProducerClosed),
    explicit(Explicit::ConsumerFenced),
    explicit(Explicit::ConsumerDetached),
    explicit(Explicit::StaleConsumerDetached),
    explicit(Explicit::QueueAckLingered),
    explicit(Explicit::ReceiveWoken),
    explicit(Explicit::BlockedPublisherKeptWaiting),
    explicit(Explicit::BlockedPublisherResumed),
    inferred("Redelivered", "client.received", r#""redelivered":true"#),
    inferred("ClientConnected", "client_connection", ""),
    // Assigned servers.
    explicit(Explicit::LeaderContactLost),
    explicit(Explicit::ServiceResumed),
    explicit(Explicit::ClientsReassignedFromDownServer),
    // HTTP requests.
    explicit(Explicit::ClientBackpressured),
    explicit(Explicit::ServerDrained),
    // Authentication, permissions and namespaces.
    inferred("LoginRejected", "client.returned", "Unauthenticated"),
    inferred("NamespaceQuotaReached", "client.returned", "QuotaExceeded"),
    inferred("ShareExceeded", "client.returned", "ShareExceeded"),
    // Environment faults.
    inferred("ProcessKilled", "host.killed", ""),
    inferred("PowerCut", "host.power_cut", ""),
    inferred("ClientDied", "client.died", ""),
    inferred("ConnectionRefused", "net.refused", ""),
    inferred("ConnectionReset", "net.reset", ""),
    inferred("ConnectionReadToEnd", "net.end", ""),
];

/// The index into [`PROBES`] of each probe that the product code reports, by its name.
static BY_NAME: LazyLock<FxHashMap<&'static str, usize>> = LazyLock::new(|| {
    let explicit = PROBES.iter().enumerate().filter(|(_, probe)| probe.kind == PROBE_KIND);
    explicit.map(|(index, probe)| (probe.name, index)).collect()
});

/// The indexes into [`PROBES`] of the inferred probes, by event kind.
static BY_KIND: LazyLock<FxHashMap<&'static str, Vec<usize>>> = LazyLock::new(|| {
    let mut by_kind: FxHashMap<&'static str, Vec<usize>> = FxHashMap::default();
    for (index, probe) in PROBES.iter().enumerate().filter(|(_, probe)| probe.kind != PROBE_KIND) {
        by_kind.entry(probe.kind).or_default().push(index);
    }
    by_kind
});

/// Hit counts for all probes, over one or more runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Coverage {
    /// In the order of [`PROBES`].
    counts: Vec<u64>,
    /// The routes and options of HTTP that clients have sent.
    pub options: BTreeSet<&'static str>,
}

impl Default for Coverage {
    fn default() -> Self {
        Self { counts: vec![0; PROBES.len()], options: BTreeSet::new() }
    }
}

impl Coverage {
    /// Counts the probes that `event` matches.
    pub fn record(&mut self, event: &Event<'_>) {
        if event.kind == PROBE_KIND
            && let Some(&index) = BY_NAME.get(event.text)
        {
            self.counts[index] += 1;
        }
        for &index in BY_KIND.get(event.kind).into_iter().flatten() {
            self.counts[index] += u64::from(PROBES[index].matches(event));
        }
    }

    /// Adds the counts of other runs.
    pub fn merge(&mut self, other: &Self) {
        self.options.extend(&other.options);
        for (count, other) in self.counts.iter_mut().zip(&other.counts) {
            *count += other;
        }
    }

    /// The number of hits of the probe called `name`.
    pub fn hits(&self, name: &str) -> u64 {
        PROBES.iter().zip(&self.counts).filter(|(probe, _)| probe.name == name).map(|(_, count)| count).sum()
    }

    /// The number of probes hit at least once.
    pub fn probes_hit(&self) -> usize {
        self.counts.iter().filter(|count| **count > 0).count()
    }

    /// The names of required probes that were never hit.
    pub fn missed(&self) -> Vec<&'static str> {
        let missed = PROBES.iter().zip(&self.counts).filter(|(probe, count)| probe.required && **count == 0);
        missed.map(|(probe, _)| probe.name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event<'a>(kind: &'a str, text: &'a str) -> Event<'a> {
        Event { kind, subject: "", fields: &[], text }
    }

    #[test]
    fn counts_hits() {
        let mut one = Coverage::default();
        one.record(&event("probe", "DuplicateBatchApplied"));
        one.record(&event("probe", "DuplicateBatchApplied"));
        one.record(&event("probe", "DuplicateBatchAppliedTwice"));
        one.record(&event("vote", "term=1 for=2 elected=true"));
        assert_eq!(one.hits("DuplicateBatchApplied"), 2);
        assert_eq!(one.hits("VoteCast"), 0);
        let mut both = one.clone();
        both.merge(&one);
        assert_eq!(both.hits("DuplicateBatchApplied"), 4);
        assert!(!both.missed().contains(&"DuplicateBatchApplied"));
        assert!(both.missed().contains(&"SnapshotSent"));
    }

    #[test]
    fn probe_names_are_unique() {
        let names: BTreeSet<&str> = PROBES.iter().map(|probe| probe.name).collect();
        assert_eq!(names.len(), PROBES.len());
    }
}
