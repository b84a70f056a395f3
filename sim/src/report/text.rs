//! Renders a run as text: the explanation of its failure, then a timeline of what each server and client saw.
//!
//! Calls and deliveries are summarized as counts, unless they are involved in a violation
//! or [`Options`] asks for them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::time::Duration;

use crate::plan::Plan;
use crate::recording::{Message, Recording};
use crate::run::Outcome;
use crate::timeline::{Kind, Moment, Timeline};
use crate::verdict::counted;

/// Selects the events to print.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Skip events before this time.
    pub from: Option<Duration>,
    /// Skip events after this time.
    pub to: Option<Duration>,
    /// Print only faults and this host's events, without summarizing.
    pub host: Option<String>,
    /// Also print the model's events and other [details](Kind::Detail).
    pub details: bool,
    /// Print every event and every network message.
    pub all: bool,
}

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
    let marked = write_failure(out, timeline)?;
    write_header(out, plan, outcome)?;
    let mut printer = Printer { out, timeline, marked, options, host, summary: Summary::default() };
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
    let Plan { seed, clients, operations, duration, .. } = plan;
    let clients = counted(clients, "client");
    let operations = counted(operations, "operation");
    let faults = if plan.faults.is_empty() { "without" } else { "with" };
    writeln!(out, "Seed {seed}: {servers}; {clients} with {operations}; {duration} {faults} faults.")?;
    writeln!(
        out,
        "{} events in {:.3} s, trace {:016x}.\n",
        outcome.events,
        outcome.simulated.as_secs_f64(),
        outcome.hash
    )
}

/// Writes the explanation and the state of the cluster. Returns the moments that the first failure concerns.
fn write_failure(out: &mut dyn Write, timeline: &Timeline) -> io::Result<BTreeSet<usize>> {
    writeln!(out, "{}", timeline.explanation)?;
    let Some(finding) = timeline.explanation.findings.first() else { return Ok(BTreeSet::new()) };
    let focus = timeline.focus(finding);
    writeln!(out, "Servers: {}", focus.servers)?;
    focus.cluster.iter().try_for_each(|n| write_line(out, ' ', timeline, &timeline.moments[*n]))?;
    writeln!(out)?;
    Ok(focus.involved)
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
    let at = moment.at.as_secs_f64();
    let ordinal = moment.ordinal;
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
    timeline: &'a Timeline,
    /// The moments that the first failure concerns.
    marked: BTreeSet<usize>,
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
        let is_marked = self.marked.contains(&n);
        if moment.kind == Kind::Detail && !(is_marked || self.options.details || self.options.all) {
            return Ok(());
        }
        let is_summarized = moment.kind.is_traffic() && !is_marked && !self.options.all && self.host.is_none();
        match moment.lane.filter(|_| is_summarized) {
            Some(lane) => {
                self.summary.moments.push(n);
                *self.summary.by_lane.entry(lane).or_default().entry(moment.kind).or_default() += 1;
                Ok(())
            }
            None => {
                self.flush_summary()?;
                write_line(self.out, if is_marked { '!' } else { ' ' }, self.timeline, moment)
            }
        }
    }

    fn message(&mut self, message: &Message) -> io::Result<()> {
        let is_host = |name: &str| self.host.is_none_or(|host| self.timeline.lanes[host].name == name);
        if !(is_host(&message.from) || is_host(&message.to)) || !self.is_in_range(message.sent) {
            return Ok(());
        }
        let delivery = message.read.map_or("never read".to_owned(), |(at, _)| format!("read {:.3}", at.as_secs_f64()));
        let at = message.sent.as_secs_f64();
        let ordinal = message.written;
        let from = &message.from;
        let to = &message.to;
        writeln!(self.out, " {at:>8.3} {ordinal:>8}  {from:<9} -> {to}: {} ({delivery})", message.summary.text)
    }

    fn flush_summary(&mut self) -> io::Result<()> {
        let Summary { moments, by_lane } = std::mem::take(&mut self.summary);
        if moments.len() <= SUMMARY_THRESHOLD {
            return moments
                .iter()
                .try_for_each(|n| write_line(self.out, ' ', self.timeline, &self.timeline.moments[*n]));
        }
        let last = moments.last().map_or(Duration::ZERO, |n| self.timeline.moments[*n].at);
        let parts: Vec<String> = by_lane
            .iter()
            .map(|(lane, counts)| {
                let mut counts: Vec<String> =
                    counts.iter().map(|(kind, count)| describe_count(*kind, *count)).collect();
                let at = |n: &&usize| {
                    (self.timeline.moments[**n].lane, self.timeline.moments[**n].kind) == (Some(*lane), Kind::Connected)
                };
                // Of a client's reconnections, print only the last.
                counts.extend(moments.iter().rfind(at).map(|n| self.timeline.moments[*n].text.clone()));
                counts.retain(|count| !count.is_empty());
                format!("{} {}", self.timeline.lanes[*lane].name, counts.join(", "))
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
        Kind::Rejected => format!("{count} failed"),
        Kind::Called => format!("made {count} other call{s}"),
        Kind::Connected if count > 1 => format!("reconnected {count} times"),
        Kind::Attached => format!("{count} consumer{s} began or ended"),
        Kind::Returned => format!("got {count} result{s}"),
        _ => String::new(),
    }
}
