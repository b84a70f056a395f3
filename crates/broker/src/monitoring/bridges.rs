//! The problems, the explanation and the metrics of bridges, all from their descriptions.

use std::cmp::Reverse;

use prometheus_client::registry::Unit;
use restante_proto::bridge::{
    BridgeInfo, BridgePause, BridgeSource, BridgeState, BridgeWait, BridgeWaitReason, BufferPolicy, Direction,
    END_PREFIX, SourceStatus,
};
use restante_proto::limits::{METRIC_LABELS_MAX, QUERY_RESULTS_MAX, STANDSTILL_MS};
use restante_proto::monitoring::cluster::{Problem, Severity};
use restante_proto::monitoring::explanation::{Advice, Cause, Explanation, Step, Wait};
use restante_proto::request::query::{Answer, Query};
use restante_proto::security::permission::Grants;
use restante_proto::{Name, Timestamp};
use restante_state::Scan;

use crate::metrics::page::{Labels, MetricsPage, each, each_by};
use crate::monitoring::explanation::{Commands, counted, duration, into_sentences, manual};
use crate::monitoring::health::shell_word;
use crate::monitoring::scan::{ScanError, Scanner};

/// A buffer that is not being emptied is reported this many milliseconds before it is full.
const FULL_WARNING_MS: u64 = 3_600_000;
/// An incident or a gap is reported for this many milliseconds. The bridge's description keeps it.
const RECENT_MS: u64 = 3_600_000;

/// Calls `visit` for each bridge and each end of another cluster's bridge that `grants` may see.
pub(super) async fn visit_bridges(
    scanner: &mut Scanner<'_>,
    grants: &Grants,
    mut visit: impl FnMut(BridgeInfo),
) -> Result<(), ScanError> {
    let mut after = None;
    loop {
        let query = Query::Bridges { after, limit: QUERY_RESULTS_MAX as u32 };
        let now = scanner.replica.estimated_time();
        let (Answer::Bridges(page), _) = scanner.run(Scan::query(grants, &query, now, 0)).await? else { return Ok(()) };
        after = page.items.last().filter(|_| page.more).map(|last| last.name.clone());
        page.items.into_iter().for_each(&mut visit);
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Puts the state of one bridge into words.
struct Words<'a> {
    bridge: &'a BridgeInfo,
    source: SourceStatus,
    /// The bridge's name, quoted for a shell.
    name: String,
    commands: Commands<'a>,
}

impl<'a> Words<'a> {
    fn new(bridge: &'a BridgeInfo, commands: Commands<'a>) -> Self {
        Self { bridge, source: bridge.source.unwrap_or_default(), name: shell_word(&bridge.name), commands }
    }

    fn age_ms(&self) -> u64 {
        self.source.oldest_age_ms.unwrap_or(0)
    }

    fn backlog(&self) -> String {
        format!("{} unsent, the oldest for {}", counted(self.source.unsent, "message"), duration(self.age_ms()))
    }

    fn is_outbound(&self) -> bool {
        self.bridge.definition.as_ref().is_some_and(|it| it.direction == Direction::Outbound)
    }

    fn source_kind(&self) -> Option<&BridgeSource> {
        let of_definition = self.bridge.definition.as_ref().map(|it| &it.source);
        of_definition.or(self.bridge.feed.as_ref().map(|feed| &feed.source))
    }

    /// What the bridge is doing, as the end of a sentence about it, and what helps.
    fn state(&self) -> (String, Vec<Advice>) {
        let name = &self.name;
        let resume = |text| self.commands.advise(text, format!("bridge resume {name}"));
        match (self.bridge.pause, &self.bridge.wait) {
            (Some(BridgePause::Requested), _) => ("is paused".to_owned(), vec![resume("Resume it")]),
            (Some(BridgePause::Restored), _) => (
                "is paused, because the cluster was restored from a backup".to_owned(),
                vec![resume("If this cluster replaces the original, and is not a copy beside it, resume the bridge")],
            ),
            (None, Some(wait)) => {
                let time = duration(self.bridge.waiting_ms);
                (format!("has waited for {time}: {}", wait.text), vec![self.remedy(wait)])
            }
            _ if self.bridge.definition.is_none() => (
                "is run by another cluster".to_owned(),
                vec![
                    manual("Run `restante why --bridge` in that cluster, with the name before the @"),
                    self.commands.advise(
                        "If that bridge no longer exists, see what its end holds",
                        format!("bridge show {name}"),
                    ),
                ],
            ),
            _ if let Some(rate) = self.bridge.destination.and_then(|it| it.rate_quota) => (
                format!("is running, and its destination takes at most {rate} messages per second"),
                vec![manual(
                    "If it falls behind, raise the quota of messages per second of the destination's namespace",
                )],
            ),
            _ => {
                (
                    "is running".to_owned(),
                    Vec::from_iter((self.age_ms() >= STANDSTILL_MS).then(|| {
                        manual("If it does not catch up, its line or its destination is slower than its source")
                    })),
                )
            }
        }
    }

    fn remedy(&self, wait: &BridgeWait) -> Advice {
        match wait.reason {
            BridgeWaitReason::Starting => manual("If this lasts, check that the cluster has a leader"),
            BridgeWaitReason::Configuration => self.commands.advise(
                "Have an operator correct the remote on every server: its files are read at the next attempt, and --remote at a restart. See what this server grants",
                "bridge remotes",
            ),
            BridgeWaitReason::Unreachable => manual("Check the line and the remote. The bridge continues by itself"),
            BridgeWaitReason::Login => manual(
                "Replace the file with the secret, the certificate or the CA, which the bridge reads at its next attempt. Also check the remote's user, its ca-file, and whether its URL needs TLS",
            ),
            BridgeWaitReason::Permission => manual("Grant the permission on that side. The bridge continues by itself"),
            BridgeWaitReason::Missing => manual("Create it on that side. The bridge continues by itself"),
            BridgeWaitReason::Full => manual("Consume the messages there, or raise the limit. The bridge continues by itself"),
            BridgeWaitReason::Quota => manual("Free what the quota counts, or raise it. The bridge continues by itself"),
            BridgeWaitReason::Conflict => {
                manual("If a restored copy of this cluster runs the same bridge, pause it there")
            }
        }
    }

    /// What happens when the buffer is full, if that is so or will soon be. A full queue has its own problem.
    fn fullness(&self) -> Option<(String, Advice)> {
        let is_stuck = self.age_ms() >= STANDSTILL_MS;
        let left_ms = self.source.full_in_ms.filter(|left| *left == 0 || (is_stuck && *left < FULL_WARNING_MS))?;
        let policy = self.bridge.definition.as_ref().map(|it| it.when_full);
        let (effect, advice) = match (self.source_kind()?, policy.or(self.bridge.feed.as_ref().map(|it| it.when_full))?)
        {
            (BridgeSource::Queue(_), _) => return None,
            (BridgeSource::Retained(_), _) => {
                ("its retained topic removes unsent messages", manual("To gain time, raise the topic's retention"))
            }
            (BridgeSource::Topics(_), policy) => (
                match policy {
                    BufferPolicy::Reject => "publishes are rejected",
                    BufferPolicy::DropOldest => "the oldest messages are dropped",
                    BufferPolicy::DropNewest => "new messages are skipped",
                },
                match self.is_outbound() {
                    true => self.commands.advise(
                        "To gain time, enlarge the buffer",
                        format!("bridge set {} --max-bytes SIZE", self.name),
                    ),
                    false => {
                        manual("To gain time, raise the limit of the inbox of the bridge's end in the source's cluster")
                    }
                },
            ),
        };
        let text = match left_ms {
            0 => format!("is full, so {effect}"),
            _ => format!("will be full in {}, and then {effect}", duration(left_ms)),
        };
        Some((text, advice))
    }
}

/// The problems of a bridge at the instant `now`.
pub(super) fn problems(bridge: &BridgeInfo, namespace: &Name, now: Timestamp) -> Vec<Problem> {
    let commands = Commands { namespace };
    let words = Words::new(bridge, commands);
    let subject = format!("the bridge {} in namespace {namespace}", bridge.name);
    let show = || commands.advise("See its counters and its incidents", format!("bridge show {}", words.name));
    let mut problems = Vec::new();
    let mut add = |severity, code, message: String, advice: Vec<Advice>| {
        problems.push(Problem::new(severity, code, message, into_sentences(advice)));
    };

    let (state, advice) = words.state();
    let backlog = if words.source.unsent > 0 { format!("; it has {}", words.backlog()) } else { String::new() };
    let message = format!("{subject} {state}{backlog}");
    // These reasons do not pass without a person.
    let needs_repair = |wait: &BridgeWait| {
        use BridgeWaitReason::{Configuration, Login, Missing, Permission};
        matches!(wait.reason, Configuration | Login | Permission | Missing)
    };
    let is_old = words.age_ms() >= STANDSTILL_MS;
    match (bridge.pause, &bridge.wait) {
        (Some(BridgePause::Restored), _) => add(Severity::Warning, "bridge_paused", message, advice),
        (Some(BridgePause::Requested), _) => {}
        (None, Some(wait)) if needs_repair(wait) || is_old || bridge.waiting_ms >= STANDSTILL_MS => {
            add(Severity::Warning, "bridge_waiting", message, advice);
        }
        (None, None) if is_old => add(Severity::Warning, "bridge_behind", message, advice),
        (None, _) => {}
    }

    if let Some((text, advice)) = words.fullness() {
        let why = commands.advise("See why its messages wait", format!("why --bridge {}", words.name));
        add(Severity::Warning, "bridge_buffer_full", format!("the buffer of {subject} {text}"), vec![why, advice]);
    }
    if let Some(feed) = bridge.feed.as_ref().filter(|_| bridge.is_unsubscribed) {
        let restore = match bridge.definition {
            Some(_) => commands.advise(
                "Hand it over if its owner was deleted. Otherwise subscribe it again",
                format!("bridge set {} --when-full {}", words.name, feed.when_full.name()),
            ),
            None => {
                manual("Hand it over if its owner was deleted. It subscribes again when the other cluster connects")
            }
        };
        add(
            Severity::Warning,
            "bridge_unsubscribed",
            format!("{subject} misses publishes, because a subscription was deleted"),
            vec![restore],
        );
    }
    let is_recent = |at: Timestamp| now.0.saturating_sub(at.0) < RECENT_MS;
    if let Some((at, incident)) = bridge.incidents.last().filter(|(at, _)| is_recent(*at)) {
        let advice = vec![manual("Check the messages around that time. The bridge continues by itself"), show()];
        add(Severity::Warning, "bridge_incident", format!("{subject} has found a break at {at}: {incident}"), advice);
    }
    if let Some((gaps, at)) = bridge.last_gap.filter(|(_, at)| is_recent(*at)) {
        let message =
            format!("{subject} has gaps: {} dropped or skipped in all, the last before {at}", counted(gaps, "message"));
        add(Severity::Warning, "bridge_gap", message, vec![show()]);
    }
    // A dead-letter queue in this cluster has its own problem.
    if bridge.feed.is_none() && words.source.dead_letters > 0 {
        let queue = format!("{END_PREFIX}{}.inbox.dlq", bridge.remote_end.as_ref().unwrap_or(&bridge.name));
        let message = format!("{subject} has {} at its remote", counted(words.source.dead_letters, "dead letter"));
        let advice = manual(format!("Run `restante queue peek {}` there for their reasons", shell_word(&queue)));
        add(Severity::Warning, "bridge_dead_letters", message, vec![advice]);
    }
    problems
}

/// Explains the unsent messages of a bridge. One that cannot forward is explained even if it knows of no message.
pub(crate) fn explain(bridge: &BridgeInfo, commands: Commands<'_>) -> Explanation {
    let words = Words::new(bridge, commands);
    if words.source.unsent == 0 && bridge.wait.is_none() && bridge.pause.is_none() {
        return Explanation::default();
    }
    let (state, mut advice) = words.state();
    let mut texts = vec![format!("the bridge {state}")];
    if words.source.unsent > 0 {
        texts.push(format!("it has {}", words.backlog()));
    }
    if let Some((text, enlarge)) = words.fullness() {
        texts.push(format!("its buffer {text}"));
        advice.push(enlarge);
    } else if let Some(left_ms) = words.source.full_in_ms {
        texts.push(format!("at the recent rate, its buffer is full in {}", duration(left_ms)));
    }
    let steps = texts.into_iter().map(|text| Step { text, ..Step::new(Cause::Bridge, None) }).collect();
    let wait = Wait { reason: Cause::Bridge.reason(), messages: words.source.unsent, steps, advice };
    Explanation { waits: vec![wait], is_estimate: false }
}

/// Adds the series of the bridges in `scopes`, which are namespaces with what the scraper may see there. Those with the oldest backlog
/// get series of their own. Returns the number of the others.
pub(super) async fn put_bridges(
    page: &mut MetricsPage,
    scanner: &mut Scanner<'_>,
    scopes: &[(Name, Grants)],
) -> Result<usize, ScanError> {
    let source = |bridge: &BridgeInfo| bridge.source.unwrap_or_default();
    let mut bridges: Vec<(Labels, BridgeInfo)> = Vec::new();
    let mut total = 0;
    let keep_most_urgent = |bridges: &mut Vec<(Labels, BridgeInfo)>| {
        let magnitude =
            |it: &BridgeInfo| source(it).oldest_age_ms.and_then(|age| (age / STANDSTILL_MS).checked_ilog2());
        bridges.sort_by_key(|(_, it)| (Reverse(magnitude(it)), it.definition.is_none(), it.id));
        bridges.truncate(METRIC_LABELS_MAX);
    };
    for (namespace, grants) in scopes {
        let add = |bridge: BridgeInfo| {
            total += 1;
            bridges.push((vec![("namespace", namespace.to_string()), ("bridge", bridge.name.to_string())], bridge));
            if bridges.len() >= 2 * METRIC_LABELS_MAX {
                keep_most_urgent(&mut bridges);
            }
        };
        visit_bridges(scanner, grants, add).await?;
    }
    keep_most_urgent(&mut bridges);
    bridges.sort_by(|a, b| a.0.cmp(&b.0));

    let seconds = |millis: u64| millis as f64 / 1000.0;
    let states =
        each_by(&bridges, "state", |it| BridgeState::ALL.map(|state| (state.name(), u64::from(it.state() == state))));
    page.gauges("bridge_state", "1 for the state that a bridge is in, and 0 for the others.", None, states);
    let help = "Messages that a bridge has yet to forward.";
    page.gauges("bridge_unsent_messages", help, None, each(&bridges, |it| source(it).unsent));
    let ages = each(&bridges, |it| seconds(source(it).oldest_age_ms.unwrap_or(0)));
    page.float_gauges("bridge_oldest_age", "Age of the oldest of those messages.", Some(Unit::Seconds), ages);
    let left = bridges.iter().filter_map(|(labels, it)| Some((labels.clone(), seconds(source(it).full_in_ms?))));
    let help = "Time until a bridge's buffer is full. It has no series while it is not filling.";
    page.float_gauges("bridge_full_in", help, Some(Unit::Seconds), left);
    let outcomes = each_by(&bridges, "outcome", |it| {
        let SourceStatus { forwarded, dropped, skipped, expired, .. } = source(it);
        let destination = it.destination.unwrap_or_default();
        [
            ("forwarded", it.destination.map_or(forwarded, |it| it.accepted)),
            ("dropped", dropped),
            ("skipped", skipped),
            ("expired", expired),
            ("skipped_at_destination", destination.skipped),
            ("unroutable_at_destination", destination.unroutable),
        ]
    });
    page.counters("bridge_messages", "Messages of a bridge, by what has become of them.", None, outcomes);
    Ok(total - bridges.len())
}
