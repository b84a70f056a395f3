//! Links each violation to the timeline moments that it involves.
//!
//! A violation is free text. This module extracts the sends (`client1.1.2`), offsets (`offset 7 of client3`) and hosts
//! that it mentions, and looks them up in the timeline.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Kind, Lane, Moment, find};
use crate::history::{Observation, SendKey};
use crate::recording::Recording;
use crate::run::{Outcome, Verdict};

/// A violation and the moments that it involves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Focus {
    /// The violated guarantee, or the kind of failure.
    pub guarantee: String,
    /// The violation's message.
    pub text: String,
    /// When it happened: the time given in the message, else that of its last moment, else the end of the run.
    pub at: Duration,
    /// Indexes into [`super::Timeline::moments`], ascending.
    pub moments: Vec<usize>,
    /// The sends involved.
    pub sends: Vec<SendKey>,
}

impl Focus {
    /// Whether something failed to happen in time, so that the failure is a period instead of an event.
    pub fn is_stall(&self) -> bool {
        self.guarantee == "liveness"
    }
}

/// Number of last moments of each mentioned host that stand in for a violation without moments of its own.
const LAST_MOMENTS: usize = 3;

/// The sends, offsets and hosts that a violation's message mentions.
#[derive(Debug, Default)]
struct Mentions {
    sends: BTreeSet<SendKey>,
    offsets: BTreeSet<(String, u64)>,
    hosts: BTreeSet<usize>,
}

pub(super) fn focuses(lanes: &[Lane], moments: &[Moment], outcome: &Outcome, record: &Recording) -> Vec<Focus> {
    let failure = |guarantee: &str, text: &String| vec![(guarantee.to_owned(), text.clone())];
    let failures = match &outcome.verdict {
        Verdict::Passed => Vec::new(),
        Verdict::Safety(violations) => violations.iter().map(|v| (v.guarantee.to_string(), v.text.clone())).collect(),
        Verdict::Disagreement(text) => failure("agreement", text),
        Verdict::Liveness(text) => failure("liveness", text),
        Verdict::Crash(text) => failure("crash", text),
        Verdict::Harness(text) => failure("harness", text),
    };
    failures.into_iter().map(|(guarantee, text)| focus(lanes, moments, outcome, record, guarantee, text)).collect()
}

fn focus(
    lanes: &[Lane],
    moments: &[Moment],
    outcome: &Outcome,
    record: &Recording,
    guarantee: String,
    text: String,
) -> Focus {
    let mut mentions = find_mentions(lanes, &text);
    // Add the sends that were delivered at the mentioned offsets.
    for entry in &outcome.history.entries {
        if let Observation::Delivered { inbox, offset, send: Some(send), .. } = &entry.observation
            && mentions.offsets.contains(&(inbox.clone(), *offset))
        {
            mentions.sends.insert(send.clone());
        }
    }
    let mut found: Vec<usize> = (0..moments.len())
        .filter(|n| moments[*n].send.as_ref().is_some_and(|send| mentions.sends.contains(send)))
        .collect();
    found.extend(sessions(moments, &found));
    found.extend(acks(moments, &mentions.offsets));
    if found.is_empty() {
        found.extend(claims(moments, record, &text));
    }
    if found.is_empty() {
        found.extend(moments.iter().position(|moment| moment.kind == Kind::Panic));
    }
    // Without events of its own, a failure is placed where it ended the run. So is a timeout, whose sends are older.
    let ended_run = found.is_empty() || guarantee == "liveness";
    let stated = mentioned_time(&text).filter(|time| *time <= outcome.simulated);
    if found.is_empty() {
        let until = stated.unwrap_or(outcome.simulated);
        for host in &mentions.hosts {
            let is_shown = |moment: &Moment| moment.lane == Some(*host) && moment.kind != Kind::Detail;
            let own = (0..moments.len()).rev().filter(|n| moments[*n].at <= until && is_shown(&moments[*n]));
            found.extend(own.take(LAST_MOMENTS));
        }
    }
    found.sort_unstable();
    found.dedup();
    let at = stated
        .filter(|time| ended_run || found.iter().any(|n| moments[*n].at == *time))
        .or(ended_run.then_some(outcome.simulated))
        .or_else(|| found.iter().rfind(|n| moments[**n].kind != Kind::Attached).map(|last| moments[*last].at))
        .or_else(|| found.last().map(|last| moments[*last].at))
        .unwrap_or(outcome.simulated);
    // Attach and detach events after the violation are irrelevant.
    found.retain(|n| moments[*n].kind != Kind::Attached || moments[*n].at <= at);
    Focus { guarantee, text, at, moments: found, sends: mentions.sends.into_iter().collect() }
}

/// Parses the last `at 1.234 s` in `text`.
fn mentioned_time(text: &str) -> Option<Duration> {
    let words: Vec<&str> = text.split_whitespace().map(|word| word.trim_end_matches([',', '.'])).collect();
    let mut times = words.windows(3).filter(|three| three[0] == "at" && three[2] == "s");
    let seconds: f64 = times.next_back()?[1].parse().ok()?;
    Some(Duration::from_millis((seconds * 1000.0).round() as u64))
}

fn find_mentions(lanes: &[Lane], text: &str) -> Mentions {
    let mut mentions = Mentions::default();
    let clean = |word: &str| word.trim_matches(|c: char| ",;:()".contains(c)).trim_end_matches('.').to_owned();
    let raw: Vec<&str> = text.split_whitespace().collect();
    let words: Vec<String> = raw.iter().copied().map(clean).collect();
    for (at, word) in words.iter().enumerate() {
        if let Some(send) = parse_send_key(word) {
            mentions.sends.insert(send);
        }
        // Punctuation never follows the article.
        let is_name = raw[at] != "a" || is_server_name(&words, at);
        mentions.hosts.extend(find(lanes, word).filter(|_| is_name));
        if word == "offset"
            && let [raw_offset, of, inbox, ..] = &words[at + 1..]
            && let (Ok(raw_offset), "of") = (raw_offset.parse(), of.as_str())
        {
            mentions.offsets.insert((inbox.clone(), raw_offset));
        }
    }
    mentions
}

/// Guesses from the neighbouring words whether `a` is a server name or the English article.
fn is_server_name(words: &[String], at: usize) -> bool {
    at.checked_sub(1).is_some_and(|before| ["of", "for", "and", "to", "at"].contains(&words[before].as_str()))
        || words.get(at + 1).is_some_and(|after| ["ended", "is", "has", "and"].contains(&after.as_str()))
}

/// Parses a key such as `client1.2.3`.
fn parse_send_key(word: &str) -> Option<SendKey> {
    let (rest, sequence) = word.rsplit_once('.')?;
    let (sender, producer) = rest.rsplit_once('.')?;
    Some(SendKey { sender: sender.to_owned(), producer: producer.parse().ok()?, sequence: sequence.parse().ok()? })
}

/// Finds the attach and detach moments of the consumer sessions that received the deliveries in `found`.
fn sessions(moments: &[Moment], found: &[usize]) -> Vec<usize> {
    let session = |moment: &Moment| {
        let (_, rest) = moment.text.split_once("(session ")?;
        Some(rest.split_once(')')?.0.to_owned())
    };
    let wanted: BTreeSet<String> = found
        .iter()
        .map(|n| &moments[*n])
        .filter(|moment| moment.kind == Kind::Delivered)
        .filter_map(session)
        .collect();
    let of_wanted = |moment: &Moment| {
        moment.kind == Kind::Attached && session(moment).is_some_and(|session| wanted.contains(&session))
    };
    (0..moments.len()).filter(|n| of_wanted(&moments[*n])).collect()
}

/// Finds the first ack and the first confirmation that cover each of `offsets`.
fn acks(moments: &[Moment], offsets: &BTreeSet<(String, u64)>) -> Vec<usize> {
    let first = |kind: Kind, inbox: &str, offset: u64| {
        moments.iter().position(|moment| {
            let about = |text: &str| text.contains(&format!(" {inbox} ")) || text.contains(&format!("of {inbox} "));
            moment.kind == kind && about(&moment.text) && up_to(&moment.text).is_some_and(|to| to >= offset)
        })
    };
    let kinds = [Kind::Acked, Kind::Confirmed];
    let covering = |(inbox, offset): &(String, u64)| kinds.map(|kind| first(kind, inbox, *offset));
    offsets.iter().flat_map(covering).flatten().collect()
}

fn up_to(text: &str) -> Option<u64> {
    let (_, rest) = text.split_once("up to ")?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Locates the two sides of a disagreement of the form `… is X for HOST and Y for OTHER`. Routine events such as
/// applies have no moment, so the preceding moment is used.
fn claims(moments: &[Moment], record: &Recording, text: &str) -> Vec<usize> {
    let Some((_, claims)) = text.split_once(" is ") else { return Vec::new() };
    let parts = claims.split(" and ").filter_map(|claim| claim.rsplit_once(" for "));
    let ordinals = parts.filter_map(|(claim, host)| {
        let claims = |event: &crate::recording::RecordedEvent| *event.host == *host && event.text.contains(claim);
        record.events.iter().rposition(claims).map(|at| at as u64 + 1)
    });
    ordinals
        .filter_map(|ordinal| {
            moments.iter().rposition(|moment| moment.ordinal <= ordinal && moment.kind != Kind::Detail)
        })
        .collect()
}
