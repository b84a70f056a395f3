//! Builds a timeline from a recording: hosts, their events, faults, leadership and violations.
//!
//! [`crate::report::text`] prints the timeline and [`crate::report`] draws it.

mod clients;
mod focus;
mod servers;

use std::time::Duration;

use crate::explanation::Explanation;
use crate::history::Label;
use crate::plan::{Fault, Plan};
use crate::recording::Recording;
use crate::run::Outcome;

pub use self::focus::Focus;
pub use self::servers::{Leadership, Span, SpanKind};

/// The displayable content of one run.
#[derive(Debug, Clone)]
pub struct Timeline {
    /// The hosts, servers first, in the plan's order.
    pub lanes: Vec<Lane>,
    /// The events to display, in order.
    pub moments: Vec<Moment>,
    /// The faults that were injected.
    pub faults: Vec<FaultSpan>,
    /// The periods in which hosts were down or paused.
    pub spans: Vec<Span>,
    /// Each server's view of the leader over time.
    pub leadership: Vec<Leadership>,
    /// What went wrong.
    pub explanation: Explanation,
}

/// One host's row in the timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lane {
    /// The host name.
    pub name: String,
    /// False for clients and the operator.
    pub is_server: bool,
}

/// An injected fault with its actual start and end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FaultSpan {
    /// Start time.
    pub from: Duration,
    /// End time.
    pub to: Duration,
    /// The fault's keyword in plan text.
    pub kind: String,
    /// The plan's line, without its times.
    pub text: String,
    /// The lanes of the hosts that it names, or of all servers if it names none.
    pub lanes: Vec<usize>,
    /// Whether it affects the links between the hosts, not the hosts themselves.
    pub is_link: bool,
}

/// One displayed event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moment {
    /// The simulated time.
    pub at: Duration,
    /// The trace event's ordinal. For a log line, that of the preceding event.
    pub ordinal: u64,
    /// The host's lane; `None` for events of the whole run.
    pub lane: Option<usize>,
    /// The category.
    pub kind: Kind,
    /// The description.
    pub text: String,
    /// The first message involved, if any.
    pub send: Option<Label>,
    /// Its line in the transcript, if it comes from the journal or the ledger.
    pub line: Option<usize>,
}

impl Moment {
    fn new(at: Duration, ordinal: u64, lane: Option<usize>, kind: Kind, text: String) -> Self {
        Self { at, ordinal, lane, kind, text, send: None, line: None }
    }
}

/// The category of a moment. Reports show its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::VariantNames)]
#[strum(serialize_all = "lowercase")]
pub enum Kind {
    /// The run enters a phase.
    Phase,
    /// A fault begins.
    #[strum(serialize = "fault begins")]
    FaultBegins,
    /// A fault ends.
    #[strum(serialize = "fault ends")]
    FaultEnds,
    /// A process starts.
    Start,
    /// A process ends.
    Down,
    /// A task panicked.
    Panic,
    /// A server starts an election.
    Candidate,
    /// A server becomes the leader.
    Leader,
    /// A server follows or votes for another.
    Follows,
    /// The voters or learners change.
    Members,
    /// A snapshot is sent or installed.
    Snapshot,
    /// Files are quarantined.
    Damage,
    /// An `INFO` log line.
    #[strum(serialize = "log")]
    Logged,
    /// A `WARN` or `ERROR` log line.
    #[strum(serialize = "warning")]
    Warned,
    /// Any other event that a server reports.
    #[strum(serialize = "event")]
    Observed,
    /// A client makes a call that has no kind of its own.
    #[strum(serialize = "call")]
    Called,
    /// Such a call succeeds.
    #[strum(serialize = "result")]
    Returned,
    /// A client connects to a server or loses its connection.
    #[strum(serialize = "connection")]
    Connected,
    /// A consumer attaches or detaches.
    #[strum(serialize = "consumer")]
    Attached,
    /// A client sends messages.
    #[strum(serialize = "send")]
    Sent,
    /// A send received its publish ack.
    #[strum(serialize = "publish-ack")]
    PublishAck,
    /// A call failed, or its outcome is unknown.
    #[strum(serialize = "rejection")]
    Rejected,
    /// A message was delivered.
    #[strum(serialize = "delivery")]
    Delivered,
    /// A consumer acks, nacks or extends a delivery.
    #[strum(serialize = "ack")]
    Acked,
    /// That call succeeds.
    #[strum(serialize = "confirmation")]
    Confirmed,
    /// An event of the model, a coverage probe, or other bookkeeping. Shown only on request.
    Detail,
    /// Any other client observation.
    Client,
}

impl Kind {
    /// Whether moments of this kind change what the cluster can do, and so may explain a later failure.
    pub fn changes_cluster(self) -> bool {
        use Kind::{Damage, Down, FaultBegins, FaultEnds, Leader, Members, Phase, Snapshot, Start};
        matches!(self, Phase | FaultBegins | FaultEnds | Start | Down | Leader | Members | Snapshot | Damage)
    }

    /// Whether moments of this kind are frequent enough to be summarized as counts.
    pub fn is_traffic(self) -> bool {
        (Self::Called..=Self::Confirmed).contains(&self)
    }
}

impl Timeline {
    /// Builds the timeline of a recorded run.
    pub fn new(plan: &Plan, outcome: &Outcome, record: &Recording) -> Self {
        let lanes = lanes(plan, record);
        let end = outcome.simulated;
        let mut moments = servers::moments(&lanes, record);
        let explanation = Explanation::new(outcome);
        moments.extend(clients::moments(&lanes, &outcome.history, &explanation.transcript, record));
        let faults = faults(&lanes, record, end, &mut moments);
        moments.sort_by_key(|moment| moment.ordinal);
        let spans = servers::spans(&lanes, record, &faults, end);
        let leadership = servers::leadership(&lanes, record, end);
        Self { lanes, moments, faults, spans, leadership, explanation }
    }

    /// The lane index of the host called `name`.
    pub fn lane(&self, name: &str) -> Option<usize> {
        find(&self.lanes, name)
    }
}

fn find(lanes: &[Lane], name: &str) -> Option<usize> {
    lanes.iter().position(|lane| lane.name == name)
}

/// Creates lanes for the plan's servers and clients, and for any other host that started.
fn lanes(plan: &Plan, record: &Recording) -> Vec<Lane> {
    let lane = |is_server| move |name: &String| Lane { name: name.clone(), is_server };
    let clients = plan.client_names();
    let mut lanes: Vec<Lane> = plan.servers.iter().map(lane(true)).chain(clients.iter().map(lane(false))).collect();
    let starts = record.events.iter().filter(|event| *event.kind == *"host.start");
    let mut late: Vec<String> = starts.map(|event| event.host.to_string()).collect();
    late.retain(|name| find(&lanes, name).is_none());
    late.sort();
    late.dedup();
    // Spares are recognized as servers because they lock a data directory.
    let is_server = |name: &str| record.events.iter().any(|event| *event.host == *name && *event.kind == *"disk.lock");
    let (servers, others): (Vec<String>, Vec<String>) = late.into_iter().partition(|name| is_server(name));
    let at = plan.servers.len();
    lanes.splice(at..at, servers.iter().map(lane(true)));
    lanes.extend(others.iter().map(lane(false)));
    lanes
}

/// Pairs `fault.begin` and `fault.end` events by their plan line, and adds a moment for each.
fn faults(lanes: &[Lane], record: &Recording, end: Duration, moments: &mut Vec<Moment>) -> Vec<FaultSpan> {
    let mut faults: Vec<(FaultSpan, String, bool)> = Vec::new();
    for (ordinal, event) in (1..).zip(&record.events) {
        let kind = match &*event.kind {
            "fault.begin" => Kind::FaultBegins,
            "fault.end" => Kind::FaultEnds,
            "fault.none" => Kind::Observed,
            _ => continue,
        };
        let interval = event.text.parse::<Plan>().ok().and_then(|mut plan| plan.faults.pop());
        let text = interval.as_ref().map_or_else(|| event.text.to_string(), |interval| interval.fault.to_string());
        let lasts = interval.as_ref().map_or_else(String::new, |interval| format!(", for {}", interval.duration));
        let label = if kind == Kind::FaultBegins { text.clone() + &lasts } else { text.clone() };
        moments.push(Moment::new(event.at, ordinal, None, kind, label));
        match (kind, interval) {
            (Kind::FaultBegins, Some(interval)) => {
                let named: Vec<usize> = interval.fault.hosts().iter().filter_map(|name| find(lanes, name)).collect();
                let servers = || (0..lanes.len()).filter(|lane| lanes[*lane].is_server).collect();
                let fault = FaultSpan {
                    from: event.at,
                    to: end,
                    kind: interval.fault.kind().to_owned(),
                    text,
                    lanes: if named.is_empty() { servers() } else { named },
                    is_link: matches!(interval.fault, Fault::Network(_)),
                };
                faults.push((fault, event.text.to_string(), true));
            }
            (Kind::FaultEnds, _) => {
                let began = faults.iter_mut().find(|(_, line, open)| *open && *line == *event.text);
                if let Some((fault, _, open)) = began {
                    fault.to = event.at;
                    *open = false;
                }
            }
            _ => {}
        }
    }
    faults.into_iter().map(|(fault, ..)| fault).collect()
}
