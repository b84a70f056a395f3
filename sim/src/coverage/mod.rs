//! What runs have executed, according to their histories. What a plan only switches on does not count.

mod features;
mod held;
mod operations;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strum::VariantArray as _;

use self::operations::Class;
pub use self::report::{Report, Section};
use crate::history::{Action, Call, History, Observation, RequiredTime};
use crate::plan::{Feature, Plan, Protocol};
use crate::trace::coverage::Coverage;

/// Something that a seed switches on independently of all else.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
enum Aspect {
    Feature(Feature),
    Protocol(Protocol),
    Fault(&'static str),
}

/// The coverage of one or more runs.
#[derive(Debug, Clone, Default)]
pub struct Executed {
    /// The hits of the probes, and the HTTP options that were sent.
    pub probes: Coverage,
    /// Number of runs with both aspects, the lesser one first. An aspect is also paired with itself.
    pairs: BTreeMap<(Aspect, Aspect), u64>,
    /// Number of results of each kind of call.
    results: BTreeMap<(&'static str, Class), u64>,
    /// The time in which progress was required, within the fault phases.
    fault_time: RequiredTime,
    /// The same for the whole runs.
    run_time: RequiredTime,
}

impl Executed {
    /// The coverage of one run of `plan`.
    pub fn new(plan: &Plan, history: &History, probes: Coverage) -> Self {
        let mut executed = Self { probes, ..Self::default() };
        held::record(history, &mut executed.probes);
        let succeeded = executed.count_results(history);
        let features = Feature::VARIANTS.iter().filter(|it| features::has_occurred(**it, history, &succeeded));
        let mut aspects: BTreeSet<Aspect> = features.copied().map(Aspect::Feature).collect();
        // The administrator falls back to the library even if the plan does not have it.
        aspects.extend(protocols(&succeeded).filter(|it| plan.protocols.contains(it)).map(Aspect::Protocol));
        aspects.extend(history.faults.iter().map(|started| Aspect::Fault(started.fault.kind())));
        executed.pairs = aspects.iter().flat_map(|one| aspects.range(one..).map(|other| ((*one, *other), 1))).collect();
        executed.fault_time = history.health.required_time(plan, plan.duration.into());
        executed.run_time = history.health.required_time(plan, Duration::MAX);
        executed
    }

    /// Adds the coverage of other runs.
    pub fn merge(&mut self, other: &Self) {
        self.probes.merge(&other.probes);
        other.pairs.iter().for_each(|(pair, runs)| *self.pairs.entry(*pair).or_default() += runs);
        other.results.iter().for_each(|(result, count)| *self.results.entry(*result).or_default() += count);
        self.fault_time += other.fault_time;
        self.run_time += other.run_time;
    }

    /// Returns the calls that succeeded.
    fn count_results<'a>(&mut self, history: &'a History) -> Vec<&'a Call> {
        let mut open = BTreeMap::new();
        let mut succeeded = Vec::new();
        for entry in &history.entries {
            match &entry.observation {
                Observation::Called(call) => drop(open.insert(call.id, &**call)),
                Observation::Returned(id, outcome) => {
                    let Some(call) = open.remove(id) else { continue };
                    let classes = operations::classes(&call.action, outcome);
                    // HTTP does not confirm a connection; its calls show whether it works.
                    let is_connected = matches!((&call.action, outcome), (Action::Connect(_), Ok(_)));
                    succeeded.extend((is_connected || classes.contains(&Class::Succeeded)).then_some(call));
                    for class in classes {
                        *self.results.entry((operations::name(&call.action), class)).or_default() += 1;
                    }
                }
                _ => {}
            }
        }
        succeeded
    }
}

/// The protocols of the connections on which one of the plan's operations did more than connect and close.
fn protocols(succeeded: &[&Call]) -> impl Iterator<Item = Protocol> {
    let is_work =
        |call: &&&Call| call.operation.is_some() && !matches!(call.action, Action::Connect(_) | Action::Close(..));
    let used: BTreeSet<_> = succeeded.iter().filter(is_work).map(|call| call.connection).collect();
    succeeded.iter().filter_map(move |call| match &call.action {
        Action::Connect(connect) if used.contains(&call.id) => Some(connect.protocol),
        _ => None,
    })
}
