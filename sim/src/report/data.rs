//! The report page's data, in columns with interned strings.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::time::Duration;

use base64::Engine as _;
use flate2::Compression;
use flate2::write::DeflateEncoder;
use serde::Serialize;
use strum::VariantNames as _;

use crate::explanation::Finding;
use crate::history::Label;
use crate::plan::Plan;
use crate::recording::{Message, Recording};
use crate::run::{Outcome, Verdict};
use crate::scenario::Traffic;
use crate::timeline::{Focus, Kind, Timeline};

/// Maximum number of network messages in a report.
const MESSAGES_MAX: usize = 300_000;
/// Maximum number of trace lines in a report.
const LINES_MAX: usize = 500_000;
/// Trace lines per compressed chunk. The page decompresses chunks on demand.
const LINES_PER_CHUNK: usize = 1000;
/// How far before a violation the page opens, to include its earlier events.
const LEAD_UP: Duration = Duration::from_millis(1500);

/// The JSON embedded in the page. Times are in microseconds, and columns of times and ordinals are delta-encoded.
#[derive(Debug, Serialize)]
pub(super) struct Data {
    verdict: &'static str,
    seed: u64,
    hash: String,
    events: u64,
    end: u64,
    plan: String,
    command: String,
    lanes: Vec<(String, bool)>,
    faults: Vec<(u64, u64, String, String, Vec<usize>, bool)>,
    spans: Vec<(usize, u64, u64, &'static str)>,
    leadership: Vec<(usize, u64, u64, u64, Option<usize>)>,
    categories: &'static [&'static str],
    kinds: &'static [&'static str],
    texts: Vec<String>,
    sends: Vec<String>,
    messages: Messages,
    moments: Moments,
    focuses: Vec<FocusData>,
    trace: Lines,
    left_out: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
struct Messages {
    sent: Vec<u64>,
    /// Time until the message was read; -1 if it was lost, -2 if the run ended first.
    took: Vec<i64>,
    from: Vec<usize>,
    to: Vec<usize>,
    category: Vec<usize>,
    text: Vec<usize>,
    sends: Vec<Vec<usize>>,
    wire: Vec<usize>,
    offset: Vec<u64>,
    bytes: Vec<u64>,
    written: Vec<u64>,
    read: Vec<u64>,
}

#[derive(Debug, Default, Serialize)]
struct Moments {
    at: Vec<u64>,
    lane: Vec<i64>,
    kind: Vec<usize>,
    text: Vec<usize>,
    send: Vec<i64>,
    ordinal: Vec<u64>,
}

#[derive(Debug, Serialize)]
struct FocusData {
    guarantee: String,
    sentence: String,
    facts: Vec<(&'static str, String)>,
    from: u64,
    at: u64,
    lanes: BTreeSet<usize>,
    events: BTreeSet<usize>,
    moments: Vec<usize>,
    sends: BTreeSet<usize>,
}

impl FocusData {
    fn new(timeline: &Timeline, finding: &Finding, sends: &mut Interner<Label>) -> Self {
        let Focus { involved, shown, cluster, servers } = timeline.focus(finding);
        let is_drawn = |n: &usize| timeline.moments[*n].lane.is_some() && timeline.moments[*n].at <= finding.at;
        let marked: Vec<usize> =
            if involved.is_empty() { &cluster } else { &involved }.iter().copied().filter(is_drawn).collect();
        let moments = || marked.iter().map(|n| &timeline.moments[*n]);
        let first = moments().find(|moment| moment.at + LEAD_UP >= finding.at).or(moments().next_back());
        Self {
            guarantee: finding.kind.clone(),
            sentence: finding.sentence.clone(),
            facts: finding.facts.iter().cloned().chain([("Servers", servers)]).collect(),
            from: micros(first.map_or(finding.at, |moment| moment.at)),
            at: micros(finding.at),
            lanes: moments().filter_map(|moment| moment.lane).collect(),
            events: &shown | &cluster,
            sends: moments().filter_map(|moment| Some(sends.intern(moment.send?))).collect(),
            moments: marked,
        }
    }
}

/// Trace lines in chunks of [`LINES_PER_CHUNK`], deflated and base64-encoded.
#[derive(Debug, Default, Serialize)]
struct Lines {
    first: u64,
    per_chunk: usize,
    chunks: Vec<String>,
}

/// Assigns consecutive indexes to distinct values.
#[derive(Debug)]
struct Interner<T>(BTreeMap<T, usize>);

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Ord> Interner<T> {
    fn intern(&mut self, value: T) -> usize {
        let next = self.0.len();
        *self.0.entry(value).or_insert(next)
    }

    fn in_order(self, text: impl Fn(T) -> String) -> Vec<String> {
        let mut all: Vec<(usize, T)> = self.0.into_iter().map(|(value, number)| (number, value)).collect();
        all.sort_by_key(|(number, _)| *number);
        all.into_iter().map(|(_, value)| text(value)).collect()
    }
}

/// Delta-encodes a non-decreasing sequence.
#[derive(Debug, Default)]
struct DeltaEncoder(u64);

impl DeltaEncoder {
    fn encode(&mut self, value: u64) -> u64 {
        let difference = value.saturating_sub(self.0);
        self.0 = self.0.max(value);
        difference
    }
}

fn micros(at: Duration) -> u64 {
    u64::try_from(at.as_micros()).unwrap_or(u64::MAX)
}

impl Data {
    pub(super) fn new(plan: &Plan, outcome: &Outcome, record: &Recording, timeline: &Timeline, command: &str) -> Self {
        let mut texts = Interner::<&str>::default();
        let mut sends = Interner::<Label>::default();
        let mut left_out = Vec::new();
        let focus_at = timeline.explanation.findings.first().map(|finding| finding.at);
        let shown = select_messages(record, focus_at, &mut left_out);
        // Messages sent after this time may still have been in flight when the run ended.
        let expected =
            outcome.simulated.saturating_sub(Duration::from(*plan.latency.end()) + Duration::from_millis(20));
        let mut messages = Messages::default();
        let mut sent = DeltaEncoder::default();
        let mut written = DeltaEncoder::default();
        for message in shown {
            let (Some(from), Some(to)) = (timeline.lane(&message.from), timeline.lane(&message.to)) else { continue };
            let took = message.read.map(|(at, _)| micros(at.saturating_sub(message.sent)));
            let never = if message.sent > expected { -2 } else { -1 };
            messages.sent.push(sent.encode(micros(message.sent)));
            messages.took.push(took.map_or(never, |took| i64::try_from(took).unwrap_or(i64::MAX)));
            messages.from.push(from);
            messages.to.push(to);
            messages.category.push(message.summary.traffic as usize);
            messages.text.push(texts.intern(&message.summary.text));
            messages.sends.push(message.summary.sends.iter().map(|send| sends.intern(*send)).collect());
            messages.wire.push(texts.intern(&message.connection));
            messages.offset.push(message.offset);
            messages.bytes.push(message.bytes);
            messages.written.push(written.encode(message.written));
            messages.read.push(message.read.map_or(0, |(_, ordinal)| ordinal.saturating_sub(message.written)));
        }
        let mut moments = Moments::default();
        let mut at = DeltaEncoder::default();
        let mut ordinal = DeltaEncoder::default();
        for moment in &timeline.moments {
            moments.at.push(at.encode(micros(moment.at)));
            moments.lane.push(moment.lane.map_or(-1, |lane| lane as i64));
            moments.kind.push(moment.kind as usize);
            moments.text.push(texts.intern(&moment.text));
            moments.send.push(moment.send.as_ref().map_or(-1, |send| sends.intern(*send) as i64));
            moments.ordinal.push(ordinal.encode(moment.ordinal));
        }
        let focuses = timeline.explanation.findings.iter().map(|it| FocusData::new(timeline, it, &mut sends)).collect();
        let trace = lines(record, focus_at, &mut left_out);
        Self {
            verdict: verdict_name(&outcome.verdict),
            seed: plan.seed,
            hash: format!("{:016x}", outcome.hash),
            events: outcome.events,
            end: micros(outcome.simulated),
            plan: plan.to_string(),
            command: command.to_owned(),
            lanes: timeline.lanes.iter().map(|lane| (lane.name.clone(), lane.is_server)).collect(),
            faults: timeline
                .faults
                .iter()
                .map(|f| (micros(f.from), micros(f.to), f.kind.clone(), f.text.clone(), f.lanes.clone(), f.is_link))
                .collect(),
            spans: timeline.spans.iter().map(|s| (s.lane, micros(s.from), micros(s.to), s.kind.into())).collect(),
            leadership: timeline
                .leadership
                .iter()
                .map(|r| (r.lane, micros(r.from), micros(r.to), r.term, r.leader))
                .collect(),
            categories: Traffic::VARIANTS,
            kinds: Kind::VARIANTS,
            texts: texts.in_order(str::to_owned),
            sends: sends.in_order(|label| label.to_string()),
            messages,
            moments,
            focuses,
            trace,
            left_out,
        }
    }
}

fn verdict_name(verdict: &Verdict) -> &'static str {
    match verdict {
        Verdict::Passed => "passed",
        Verdict::Safety(_) | Verdict::Disagreement(_) => "safety",
        Verdict::Liveness(_) => "liveness",
        Verdict::Crash(_) => "crash",
        Verdict::Harness(_) => "harness",
    }
}

/// Selects at most [`MESSAGES_MAX`] messages. Drops heartbeats first, then messages far from `focus`.
fn select_messages<'a>(record: &'a Recording, focus: Option<Duration>, left_out: &mut Vec<String>) -> Vec<&'a Message> {
    let mut messages: Vec<&Message> = record.messages.iter().collect();
    if messages.len() <= MESSAGES_MAX {
        return messages;
    }
    messages.retain(|message| message.summary.traffic != Traffic::Heartbeat);
    left_out.push(format!("{} heartbeats", record.messages.len() - messages.len()));
    if messages.len() > MESSAGES_MAX {
        let middle = focus.map_or(messages.len(), |at| messages.partition_point(|message| message.sent <= at));
        let range = window_around(middle, messages.len(), MESSAGES_MAX);
        let from = messages[range.start].sent.as_secs_f64();
        let to = messages[range.end - 1].sent.as_secs_f64();
        left_out.push(format!("{} messages before {from:.3} s or after {to:.3} s", messages.len() - range.len()));
        messages = messages[range].to_vec();
    }
    messages
}

/// A range of at most `max` of `all` indexes. `middle` is near its end, since causes matter more than consequences.
fn window_around(middle: usize, all: usize, max: usize) -> std::ops::Range<usize> {
    let end = (middle + max / 5).clamp(max.min(all), all);
    end.saturating_sub(max)..end
}

fn lines(record: &Recording, focus: Option<Duration>, left_out: &mut Vec<String>) -> Lines {
    let all = record.events.len();
    let middle = focus.map_or(all, |at| record.events.partition_point(|event| event.at <= at));
    let range = window_around(middle, all, LINES_MAX);
    if range.len() < all {
        left_out.push(format!("{} trace lines far from the failure", all - range.len()));
    }
    let first = range.start as u64 + 1;
    let ordinals: Vec<u64> = (first..first + range.len() as u64).collect();
    let packed: io::Result<Vec<String>> = ordinals.chunks(LINES_PER_CHUNK).map(|part| pack(record, part)).collect();
    // Compressing into memory cannot fail.
    Lines { first, per_chunk: LINES_PER_CHUNK, chunks: packed.unwrap_or_default() }
}

fn pack(record: &Recording, ordinals: &[u64]) -> io::Result<String> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
    for ordinal in ordinals {
        let Some(event) = record.event(*ordinal) else { continue };
        encoder.write_all(event.line(*ordinal).replace('\n', " ").as_bytes())?;
        encoder.write_all(b"\n")?;
    }
    Ok(base64::engine::general_purpose::STANDARD.encode(encoder.finish()?))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;
    use crate::recording::Recorder;
    use crate::scenario::SizeDecoder;
    use crate::trace::{Event, Trace, TraceOutput, TraceSink as _};

    #[test]
    fn window_surrounds_the_focus() {
        assert_eq!(window_around(100, 1000, 2000), 0..1000);
        assert_eq!(window_around(500, 1000, 100), 420..520);
        assert_eq!(window_around(1000, 1000, 100), 900..1000);
        assert_eq!(window_around(0, 1000, 100), 0..100);
    }

    #[test]
    fn packed_lines_match_trace() {
        let recorder = Recorder::new(Box::new(SizeDecoder));
        let mut trace = Trace::new(TraceOutput::ring(usize::MAX));
        for n in 0..=2 * LINES_PER_CHUNK as u64 {
            let at = Duration::from_millis(n);
            let fields = [("offset", n)];
            recorder.add(at, "a", &Event::new("disk.write", "log", &fields));
            trace.add(at, "a", &Event::new("disk.write", "log", &fields));
        }
        let record = recorder.take();
        let packed = lines(&record, None, &mut Vec::new());
        let mut unpacked = String::new();
        for chunk in &packed.chunks {
            let bytes = base64::engine::general_purpose::STANDARD.decode(chunk).unwrap();
            flate2::read::DeflateDecoder::new(&bytes[..]).read_to_string(&mut unpacked).unwrap();
        }
        assert_eq!(unpacked.lines().map(str::to_owned).collect::<Vec<_>>(), trace.finish().unwrap());
    }
}
