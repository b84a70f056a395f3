//! Renders a run as text: a summary of its failure, then a timeline of what each server and client saw.
//!
//! Frequent events (sends, publish acks, deliveries) are summarized as counts, unless they are involved in a violation
//! or [`Options`] asks for them.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::Duration;

use crate::plan::Plan;
use crate::recording::{Message, Recording};
use crate::run::Outcome;
use crate::timeline::{Kind, Moment, Timeline};

/// Selects the events to print.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Skip events before this time.
    pub from: Option<Duration>,
    /// Skip events after this time.
    pub to: Option<Duration>,
    /// Print only faults and this host's events, without summarizing.
    pub host: Option<String>,
    /// Also print coverage probes and other [details](Kind::Detail).
    pub details: bool,
    /// Print every event and every network message.
    pub all: bool,
}

/// Maximum number of violations listed after the first.
const VIOLATIONS_SHOWN: usize = 3;
/// Maximum width of a summary line.
pub const COLUMNS: usize = 118;
/// Runs of up to this many events are printed instead of summarized.
const SUMMARY_THRESHOLD: usize = 3;

/// Writes the timeline to `out`.
///
/// # Errors
/// Errors from `out`, or [`io::ErrorKind::InvalidInput`] if `options.host` is not a host of the run.
pub fn write(
    out: &mut dyn Write,
    plan: &Plan,
    outcome: &Outcome,
    record: &Recording,
    timeline: &Timeline,
    options: &Options,
) -> io::Result<()> {
    let host = match &options.host {
        Some(name) => Some(timeline.lane(name).ok_or_else(|| {
            let names: Vec<&str> = timeline.lanes.iter().map(|lane| lane.name.as_str()).collect();
            let text = format!("unknown host {name:?}; the hosts are {}", names.join(", "));
            io::Error::new(io::ErrorKind::InvalidInput, text)
        })?),
        None => None,
    };
    write_failure(out, timeline)?;
    write_header(out, plan, outcome)?;
    let mut printer = Printer { out, story: timeline, options, host, summary: Summary::default() };
    writeln!(printer.out, "     time    event  host      description")?;
    let mut messages = record.messages.iter().filter(|_| options.all).peekable();
    for (n, moment) in timeline.moments.iter().enumerate() {
        while let Some(message) = messages.next_if(|message| message.written < moment.ordinal) {
            printer.message(message)?;
        }
        printer.moment(n, moment)?;
    }
    messages.try_for_each(|message| printer.message(message))?;
    printer.flush_summary()?;
    writeln!(out, "{:>9.3}           -         the run ends", outcome.simulated.as_secs_f64())
}

fn write_header(out: &mut dyn Write, plan: &Plan, outcome: &Outcome) -> io::Result<()> {
    let servers = match &plan.servers[..] {
        [one] => format!("server {one}"),
        [rest @ .., last] => format!("servers {} and {last}", rest.join(", ")),
        [] => "no server".to_owned(),
    };
    let (clients, messages, duration) = (plan.clients, plan.messages, plan.duration);
    writeln!(out, "Seed {}: {servers}; {clients} clients with {messages} messages each; {duration} with", plan.seed)?;
    writeln!(
        out,
        "faults, then up to {} without. {} events in {:.3} s, trace {:016x}.\n",
        plan.liveness,
        outcome.events,
        outcome.simulated.as_secs_f64(),
        outcome.hash
    )
}

/// Writes the summary of the first violation, and a line for each of the next few.
fn write_failure(out: &mut dyn Write, timeline: &Timeline) -> io::Result<()> {
    let Some((first, others)) = timeline.focuses.split_first() else { return writeln!(out, "All guarantees held.\n") };
    let summary = timeline.summarize(first);
    writeln!(out, "FAILED at {:.3} s. {}\n", first.at.as_secs_f64(), summary.sentence)?;
    let width = summary.facts.iter().map(|(label, _)| label.len() + 1).max().unwrap_or_default();
    for (label, text) in &summary.facts {
        writeln!(out, "  {:<width$} {text}", format!("{label}:"))?;
    }
    writeln!(out, "\nLast relevant events (! marks those involved):")?;
    for n in &summary.events {
        write_line(out, if first.moments.contains(n) { '!' } else { ' ' }, timeline, &timeline.moments[*n])?;
    }
    if !others.is_empty() {
        writeln!(out, "\nFurther violations: {}", others.len())?;
    }
    for focus in others.iter().take(VIOLATIONS_SHOWN) {
        writeln!(out, "  {}: {}", focus.guarantee, focus.text)?;
    }
    writeln!(out)
}

fn write_line(out: &mut dyn Write, mark: char, timeline: &Timeline, moment: &Moment) -> io::Result<()> {
    let host = moment.lane.map_or("-", |lane| &timeline.lanes[lane].name);
    let text = match moment.kind {
        Kind::FaultBegins => format!("fault begins: {}", moment.text),
        Kind::FaultEnds => format!("fault ends: {}", moment.text),
        Kind::Logged => format!("logs: {}", moment.text),
        Kind::Warned => format!("warns: {}", moment.text),
        _ => moment.text.clone(),
    };
    let (at, ordinal) = (moment.at.as_secs_f64(), moment.ordinal);
    writeln!(out, "{mark}{at:>8.3} {ordinal:>8}  {host:<9} {text}")
}

/// Frequent events accumulated since the last printed line.
#[derive(Default)]
struct Summary {
    moments: Vec<usize>,
    by_lane: BTreeMap<usize, BTreeMap<Kind, usize>>,
}

struct Printer<'a> {
    out: &'a mut dyn Write,
    story: &'a Timeline,
    options: &'a Options,
    host: Option<usize>,
    summary: Summary,
}

impl Printer<'_> {
    fn is_in_range(&self, at: Duration) -> bool {
        self.options.from.is_none_or(|from| at >= from) && self.options.to.is_none_or(|to| at <= to)
    }

    fn moment(&mut self, n: usize, moment: &Moment) -> io::Result<()> {
        // Faults and phases have no lane, and are printed for every host.
        let is_other_host = moment.lane.is_some() && self.host.is_some_and(|host| moment.lane != Some(host));
        if is_other_host || !self.is_in_range(moment.at) {
            return Ok(());
        }
        let is_marked = self.story.focuses.iter().any(|focus| focus.moments.binary_search(&n).is_ok());
        if moment.kind == Kind::Detail && !(self.options.details || self.options.all) {
            return Ok(());
        }
        let is_frequent = moment.kind.is_traffic() || matches!(moment.kind, Kind::Connected | Kind::Rejected);
        let is_summarized = is_frequent && !is_marked && !self.options.all && self.host.is_none();
        match moment.lane.filter(|_| is_summarized) {
            Some(lane) => {
                self.summary.moments.push(n);
                *self.summary.by_lane.entry(lane).or_default().entry(moment.kind).or_default() += 1;
                Ok(())
            }
            None => {
                self.flush_summary()?;
                write_line(self.out, if is_marked { '!' } else { ' ' }, self.story, moment)
            }
        }
    }

    fn message(&mut self, message: &Message) -> io::Result<()> {
        let is_host = |name: &str| self.host.is_none_or(|host| self.story.lanes[host].name == name);
        if !(is_host(&message.from) || is_host(&message.to)) || !self.is_in_range(message.sent) {
            return Ok(());
        }
        let delivery = message.read.map_or("never read".to_owned(), |(at, _)| format!("read {:.3}", at.as_secs_f64()));
        let (at, ordinal, from, to) = (message.sent.as_secs_f64(), message.written, &message.from, &message.to);
        writeln!(self.out, " {at:>8.3} {ordinal:>8}  {from:<9} -> {to}: {} ({delivery})", message.summary.text)
    }

    fn flush_summary(&mut self) -> io::Result<()> {
        let Summary { moments, by_lane } = std::mem::take(&mut self.summary);
        if moments.len() <= SUMMARY_THRESHOLD {
            return moments.iter().try_for_each(|n| write_line(self.out, ' ', self.story, &self.story.moments[*n]));
        }
        let last = moments.last().map_or(Duration::ZERO, |n| self.story.moments[*n].at);
        let parts: Vec<String> = by_lane
            .iter()
            .map(|(lane, counts)| {
                let mut counts: Vec<String> =
                    counts.iter().map(|(kind, count)| describe_count(*kind, *count)).collect();
                let at = |n: &&usize| {
                    (self.story.moments[**n].lane, self.story.moments[**n].kind) == (Some(*lane), Kind::Connected)
                };
                // Of a client's reconnections, print only the last.
                counts.extend(moments.iter().rfind(at).map(|n| self.story.moments[*n].text.clone()));
                counts.retain(|count| !count.is_empty());
                format!("{} {}", self.story.lanes[*lane].name, counts.join(", "))
            })
            .collect();
        let until = format!("… until {:.3} s: ", last.as_secs_f64());
        let indent = 20 + until.chars().count();
        write!(self.out, "{:>20}{until}", "")?;
        let mut column = indent;
        for (n, part) in parts.iter().enumerate() {
            let width = part.chars().count() + 2;
            if n > 0 {
                write!(self.out, ";")?;
                if column + width > COLUMNS {
                    write!(self.out, "\n{:>indent$}", "")?;
                    column = indent;
                } else {
                    write!(self.out, " ")?;
                }
            }
            write!(self.out, "{part}")?;
            column += width;
        }
        writeln!(self.out)?;
        Ok(())
    }
}

fn describe_count(kind: Kind, count: usize) -> String {
    let s = if count == 1 { "" } else { "s" };
    match kind {
        Kind::Sent => format!("sent {count}"),
        Kind::PublishAck => format!("got {count} publish ack{s}"),
        Kind::Delivered => format!("received {count}"),
        Kind::Acked => format!("acked {count} time{s}"),
        Kind::Confirmed => format!("{count} confirmed"),
        Kind::Rejected => format!("{count} rejected or unknown"),
        Kind::Connected if count > 1 => format!("reconnected {count} times"),
        Kind::Connected => String::new(),
        other => format!("{count} × {}", other.name()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recording::record;
    use crate::toy::{Flaw, Toy};

    fn explain(plan: &Plan, outcome: &Outcome, record: &Recording, options: &Options) -> String {
        let timeline = Timeline::new(plan, outcome, record);
        let mut out = Vec::new();
        write(&mut out, plan, outcome, record, &timeline, options).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn unknown_host_error_lists_hosts() {
        let plan: Plan = "seed 1\nclients 1\nmessages 1\nduration 1s".parse().unwrap();
        let (outcome, record) = record(&plan, &Toy::default());
        let timeline = Timeline::new(&plan, &outcome, &record);
        let options = Options { host: Some("zoe".to_owned()), ..Options::default() };
        let error = write(&mut Vec::new(), &plan, &outcome, &record, &timeline, &options).unwrap_err();
        assert!(error.to_string().contains("\"zoe\"") && error.to_string().contains("client1"), "{error}");
    }

    #[test]
    fn marks_events_of_a_violation() {
        let mut plan = Plan::from_seed(2);
        plan.faults.clear();
        let (outcome, record) = record(&plan, &Toy { flaw: Some(Flaw::NoOrder) });
        let text = explain(&plan, &outcome, &record, &Options::default());
        let opening: Vec<&str> = text.lines().take_while(|line| !line.starts_with("Seed 2")).collect();
        assert!(opening[0].starts_with("FAILED at ") && opening.len() <= 30, "{text}");
        for part in ["\" was violated: ", "Messages", "Hosts", "none so far", "receives"] {
            assert!(opening.iter().any(|line| line.contains(part)), "no {part:?} in\n{text}");
        }
        let marked = text.lines().filter(|line| line.starts_with('!'));
        assert!(marked.filter(|line| line.contains("receives")).count() >= 2, "{text}");
    }
}
