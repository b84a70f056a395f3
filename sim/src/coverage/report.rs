//! Compares what was executed with what is possible.

use std::collections::BTreeSet;
use std::fmt;

use strum::VariantArray as _;

use super::operations::{Class, OPERATIONS};
use super::{Aspect, Executed};
use crate::history::RequiredTime;
use crate::plan::{Feature, Plan, Protocol};
use crate::trace::coverage::PROBES;

/// The plans of this many seeds have every kind of fault that seeds generate.
const SAMPLED_SEEDS: u64 = 500;
/// Number of missing items that a summary names in each section.
const MISSING_LISTED: usize = 4;

/// The coverage of a search. It displays as a summary, and with `{:#}` in full.
#[derive(Debug, Clone)]
pub struct Report {
    /// The runs with each feature, protocol and kind of fault.
    pub aspects: Section,
    /// The runs with each pair of those.
    pub pairs: Section,
    /// The calls of each kind that succeeded, were rejected and were denied, where that is possible.
    pub results: Section,
    /// The results that are impossible, each with the reason.
    pub impossible: Section,
    /// The routes and options of HTTP: 1 for those that were sent.
    pub http: Section,
    /// The hits of each probe.
    pub probes: Section,
    /// The time in which progress was required, within the fault phases.
    pub fault_time: RequiredTime,
    /// The same for the whole runs.
    pub run_time: RequiredTime,
}

/// Named items, and how often each occurred.
#[derive(Debug, Clone, Default)]
pub struct Section(Vec<(String, u64)>);

impl Section {
    /// The items that never occurred.
    pub fn missing(&self) -> Vec<&str> {
        self.0.iter().filter(|(_, count)| *count == 0).map(|(name, _)| name.as_str()).collect()
    }

    /// The items that occurred.
    pub fn occurred(&self) -> Vec<&str> {
        self.0.iter().filter(|(_, count)| *count > 0).map(|(name, _)| name.as_str()).collect()
    }
}

impl Executed {
    /// Compares this coverage with all that is possible, which includes the `http_options`.
    pub fn report(&self, http_options: &BTreeSet<&str>) -> Report {
        let all = all_aspects();
        let runs = |one: &Aspect, other: &Aspect| self.pairs.get(&(*one, *other)).copied().unwrap_or(0);
        let pairs = all.iter().flat_map(|one| all.range(one..).skip(1).map(move |other| (one, other)));
        let mut results = Section::default();
        let mut impossible = Section::default();
        for (name, exceptions) in OPERATIONS {
            for class in Class::VARIANTS {
                let count = self.results.get(&(*name, *class)).copied().unwrap_or(0);
                match exceptions.iter().find(|(classes, _)| classes.contains(class)) {
                    Some((_, reason)) => impossible.0.push((format!("{name}: {class} ({reason})"), count)),
                    None => results.0.push((format!("{name}: {class}"), count)),
                }
            }
        }
        Report {
            aspects: Section(all.iter().map(|aspect| (aspect.to_string(), runs(aspect, aspect))).collect()),
            pairs: Section(pairs.map(|(one, other)| (format!("{one} + {other}"), runs(one, other))).collect()),
            results,
            impossible,
            http: Section(
                http_options.iter().map(|it| (it.to_string(), self.probes.options.contains(*it).into())).collect(),
            ),
            probes: Section(PROBES.iter().map(|probe| (probe.name.to_owned(), self.probes.hits(probe.name))).collect()),
            fault_time: self.fault_time,
            run_time: self.run_time,
        }
    }
}

fn all_aspects() -> BTreeSet<Aspect> {
    let faults = (0..SAMPLED_SEEDS).flat_map(|seed| Plan::from_seed(seed).faults);
    let mut all: BTreeSet<Aspect> = faults.map(|interval| Aspect::Fault(interval.fault.kind())).collect();
    all.extend(Feature::VARIANTS.iter().copied().map(Aspect::Feature));
    all.extend(Protocol::VARIANTS.iter().copied().map(Aspect::Protocol));
    all
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sections = [
            ("features, protocols and faults", &self.aspects),
            ("pairs of them", &self.pairs),
            ("results of operations", &self.results),
            ("HTTP routes and options", &self.http),
            ("probes", &self.probes),
        ];
        for (title, section) in sections {
            write!(f, "{:>5} of {:>4} {title}", section.occurred().len(), section.0.len())?;
            match &section.missing()[..] {
                [] => writeln!(f)?,
                few if few.len() <= MISSING_LISTED => writeln!(f, "; missing {}", few.join(", "))?,
                many => writeln!(f, "; missing {}, …", many[..MISSING_LISTED].join(", "))?,
            }
        }
        for result in self.impossible.occurred() {
            writeln!(f, "listed as impossible, but occurred: {result}")?;
        }
        writeln!(f, "progress required in the fault phases: {}", self.fault_time)?;
        writeln!(f, "progress required in the whole runs: {}", self.run_time)?;
        if f.alternate() {
            for (title, section) in sections.into_iter().chain([("impossible results", &self.impossible)]) {
                writeln!(f, "\n# {title}, rarest first")?;
                let mut items: Vec<_> = section.0.iter().collect();
                items.sort_by_key(|(_, count)| count);
                items.into_iter().try_for_each(|(name, count)| writeln!(f, "{count:>8}  {name}"))?;
            }
        }
        Ok(())
    }
}
