//! The parser for plan text.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::str::FromStr;

use restante_proto::Name;
use strum::VariantArray;

use super::{Fault, Interval, LEADER, Millis, Plan};

/// The most operations that a plan may have.
const OPERATIONS_MAX: u32 = 100_000;
/// The most clients that a plan may have. Each is a simulated host.
const CLIENTS_MAX: u32 = 1_000;

/// The settings apart from those of the mix, for error messages.
const SETTINGS: &str = "seed servers spares voters zones clients features protocols topology neighbour operations \
    skip payload payload-cache retain-entries segment-bytes cache-bytes election-timeout latency blocking-delay \
    sync-time tick duration core";

/// A syntax or range error in plan text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} of the plan, {text:?}: {reason}")]
pub struct ParsePlanError {
    /// The line number, from 1.
    pub line: usize,
    /// The text of the line.
    pub text: String,
    /// What is wrong with the line.
    pub reason: String,
}

impl FromStr for Plan {
    type Err = ParsePlanError;

    fn from_str(text: &str) -> Result<Self, ParsePlanError> {
        let mut plan = Self::default();
        let mut seen: Vec<&str> = Vec::new();
        for (index, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let invalid = |reason: String| ParsePlanError { line: index + 1, text: line.to_owned(), reason };
            let (word, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
            if word != "at" {
                if seen.contains(&word) {
                    return Err(invalid(format!("`{word}` is set twice")));
                }
                seen.push(word);
            }
            plan.read_line(word, rest.trim()).map_err(invalid)?;
        }
        Ok(plan)
    }
}

impl Plan {
    fn read_line(&mut self, word: &str, rest: &str) -> Result<(), String> {
        match word {
            "seed" => self.seed = number(rest)?,
            "servers" => {
                self.servers = names(rest)?;
                if self.servers.iter().any(|name| name == LEADER) {
                    return Err(format!("`{LEADER}` is reserved for the current leader and cannot name a server"));
                }
            }
            "spares" => self.spares = names(rest)?,
            "voters" => self.voters = rest.parse()?,
            "zones" => self.zones = groups(rest)?,
            "clients" => match number(rest)? {
                count @ ..=CLIENTS_MAX => self.clients = count,
                _ => return Err(format!("a plan has at most {CLIENTS_MAX} clients")),
            },
            "features" => self.features = variants(rest)?,
            "protocols" if rest.is_empty() => return Err("expected at least one protocol".to_owned()),
            "protocols" => self.protocols = variants(rest)?,
            "topology" => self.topology = Some(variant(rest)?),
            "neighbour" => self.neighbour = Some(rest.parse()?),
            "operations" => self.operations = operation(rest)?,
            "skip" => {
                for word in rest.split_whitespace() {
                    self.skip.extend(if word.contains("..") {
                        range(word, operation)?
                    } else {
                        operation(word).map(|n| n..=n)?
                    });
                }
            }
            "payload" => self.payload = range(rest, number)?,
            "payload-cache" => self.payload_cache = number(rest)?,
            "retain-entries" => self.retain_entries = number(rest)?,
            "segment-bytes" => match number(rest)? {
                bytes if (4096..=1 << 30).contains(&bytes) => self.segment_bytes = bytes,
                _ => return Err("`segment-bytes` must be between 4096 and 1073741824".to_owned()),
            },
            "cache-bytes" => self.cache_bytes = number(rest)?,
            "election-timeout" if rest == "default" => self.election_timeout = None,
            "election-timeout" => match range(rest, positive)? {
                range if range.start() < range.end() => self.election_timeout = Some(range),
                _ => return Err("the election timeout must be a range, or elections could tie for ever".to_owned()),
            },
            "latency" => self.latency = range(rest, millis)?,
            "blocking-delay" => self.blocking_delay = range(rest, millis)?,
            "sync-time" => self.sync_time = range(rest, millis)?,
            "tick" => self.tick = positive(rest)?,
            "duration" => self.duration = positive(rest)?,
            "core" => self.core = names(rest)?,
            "at" => self.faults.push(interval(rest)?),
            word if self.mix.read_line(word, rest)? => {}
            other => {
                let mix = Vec::from_iter(self.mix.settings().into_iter().map(|(name, ..)| name)).join(" ");
                return Err(format!("unknown setting `{other}`: expected `at` or one of `{SETTINGS} {mix}`"));
            }
        }
        Ok(())
    }
}

/// Parses the names of features or protocols, or `all`.
fn variants<T: VariantArray + ToString + Copy + Ord>(text: &str) -> Result<BTreeSet<T>, String> {
    if text == "all" {
        return Ok(T::VARIANTS.iter().copied().collect());
    }
    let parse =
        |word| variant(word).map_err(|_| format!("unknown `{word}`: expected `all` or some of `{}`", known::<T>()));
    text.split_whitespace().map(parse).collect()
}

/// Parses the name of one variant.
pub(super) fn variant<T: VariantArray + ToString + Copy>(word: &str) -> Result<T, String> {
    let found = T::VARIANTS.iter().find(|it| it.to_string() == word);
    found.copied().ok_or_else(|| format!("unknown `{word}`: expected one of `{}`", known::<T>()))
}

fn known<T: VariantArray + ToString>() -> String {
    T::VARIANTS.iter().map(T::to_string).collect::<Vec<_>>().join(" ")
}

fn operation(text: &str) -> Result<u32, String> {
    match number(text)? {
        count @ ..=OPERATIONS_MAX => Ok(count),
        _ => Err(format!("a plan has at most {OPERATIONS_MAX} operations")),
    }
}

fn interval(text: &str) -> Result<Interval, String> {
    let usage = || "expected `at TIME for TIME KIND ARGS`".to_owned();
    let (at, rest) = text.split_once(" for ").ok_or_else(usage)?;
    let (lasts, rest) = rest.trim().split_once(' ').ok_or_else(usage)?;
    let (kind, who) = rest.trim().split_once(' ').unwrap_or((rest.trim(), ""));
    Ok(Interval { at: millis(at)?, duration: millis(lasts)?, fault: Fault::parse(kind, who.trim())? })
}

pub(super) fn groups(text: &str) -> Result<Vec<Vec<String>>, String> {
    let groups = text.split('|').map(names).collect::<Result<Vec<_>, _>>()?;
    if groups.len() < 2 {
        return Err("expected at least two groups, separated by `|`".to_owned());
    }
    check_unique(groups.iter().flatten())?;
    Ok(groups)
}

pub(super) fn names(text: &str) -> Result<Vec<String>, String> {
    let names = text.split_whitespace().map(name).collect::<Result<Vec<_>, _>>()?;
    if names.is_empty() {
        return Err("expected a host name".to_owned());
    }
    check_unique(names.iter())?;
    Ok(names)
}

pub(super) fn check_unique<'a>(names: impl Iterator<Item = &'a String>) -> Result<(), String> {
    let mut names: Vec<&String> = names.collect();
    names.sort();
    match names.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(format!("`{}` is listed twice", pair[0])),
        None => Ok(()),
    }
}

pub(super) fn name(text: &str) -> Result<String, String> {
    let text = text.trim();
    Name::new(text).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

pub(super) fn number<T: FromStr>(text: &str) -> Result<T, String> {
    text.trim().parse().map_err(|_| format!("invalid number {text:?}: expected an integer in the setting's range"))
}

pub(super) fn range<T: PartialOrd>(
    text: &str,
    parse_bound: impl Fn(&str) -> Result<T, String>,
) -> Result<RangeInclusive<T>, String> {
    let (from, to) = text.split_once("..").ok_or("expected a range `FROM..TO`")?;
    let from = parse_bound(from)?;
    let to = parse_bound(to)?;
    if from > to { Err("the range ends before it begins".to_owned()) } else { Ok(from..=to) }
}

fn positive(text: &str) -> Result<Millis, String> {
    match millis(text)? {
        Millis(0) => Err("the duration must be greater than zero".to_owned()),
        some => Ok(some),
    }
}

impl FromStr for Millis {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        millis(text)
    }
}

/// Parses a duration such as `250ms`, `2s` or `2.25s`.
pub(super) fn millis(text: &str) -> Result<Millis, String> {
    let text = text.trim();
    let invalid = || format!("invalid time {text:?}: expected a value like `250ms`, `2s` or `2.25s`");
    if let Some(number) = text.strip_suffix("ms") {
        return number.parse().map(Millis).map_err(|_| invalid());
    }
    let seconds = text.strip_suffix('s').ok_or_else(invalid)?;
    let (whole, fraction) = seconds.split_once('.').unwrap_or((seconds, "0"));
    let digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    if !digits(whole) || !digits(fraction) || fraction.len() > 3 {
        return Err(invalid());
    }
    let whole: u64 = whole.parse().map_err(|_| invalid())?;
    let fraction: u64 = format!("{fraction:0<3}").parse().map_err(|_| invalid())?;
    whole.checked_mul(1000).and_then(|ms| ms.checked_add(fraction)).map(Millis).ok_or_else(invalid)
}
