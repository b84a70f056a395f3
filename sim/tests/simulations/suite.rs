//! The fixed seeds: every one passes, and together they come to every place that they must.

use std::collections::BTreeSet;
use std::path::Path;

use restante_sim::check::Checks;
use restante_sim::cluster::Cluster;
use restante_sim::plan::Plan;
use restante_sim::reach::{PLACES, Reach};
use restante_sim::run::{Verdict, run};
use restante_sim::search::{all, all_cores};
use restante_sim::trace::Lines;

use crate::cluster::plans_in;

/// How many there are, from 0 on.
const SEEDS: u32 = 60;
/// With so many seeds a plan is tried until it has reached what it names: after a change every run goes another way.
const TRIES: u64 = 60;

/// Places that no plan leads to, and why.
const OUT_OF_REACH: &[(&str, &str)] = &[
    ("a cluster founded with a backup's state", "that is done beside a run, where nothing is counted"),
    ("a backup that was too slow", "one seed in 2,000 comes there"),
    ("a snapshot asked of a checkpoint that cannot be read", "no seed in 2,000 comes there"),
    ("a forgotten client for replies ended", "it takes a day"),
    ("there was no room for the rest of a batch", "room has to run out in the middle of one, and stay away"),
    ("the rest of a batch sent again", "it takes more inboxes than one entry may reach"),
];

#[test]
fn every_seed_passes_and_every_place_is_reached() {
    let tally = Checks::new(&Cluster).seeds(0, SEEDS);
    println!("{tally}");
    assert_eq!(tally.reach.missed(), Vec::<&str>::new(), "places that {SEEDS} seeds never reached\n{tally}");
    // Every kind of fault that seeds may draw has begun.
    let drawn: BTreeSet<&str> =
        (0..500).flat_map(|seed| Plan::from_seed(seed).faults).map(|interval| interval.fault.kind()).collect();
    let begun: BTreeSet<&str> = tally.faults.keys().copied().collect();
    assert_eq!(drawn.difference(&begun).collect::<Vec<_>>(), Vec::<&&str>::new(), "faults that never began\n{tally}");
}

#[test]
fn rare_places_are_reached_by_the_plans_that_name_them() {
    let named = |text: &str| -> Vec<String> {
        text.lines().filter_map(|line| line.strip_prefix("# Reaches: ")).map(str::to_owned).collect()
    };
    let plans: Vec<_> = [plans_in("places"), plans_in("regressions")].concat();
    let mut expected: BTreeSet<String> = plans.iter().flat_map(|(_, text, _)| named(text)).collect();
    expected.extend(OUT_OF_REACH.iter().map(|(place, _)| (*place).to_owned()));
    let rare = PLACES.iter().filter(|place| !place.must).map(|place| place.name.to_owned());
    assert_eq!(rare.collect::<BTreeSet<_>>(), expected, "each rare place has a plan, or a reason why not");
    all(plans.iter(), all_cores(), |(path, text, plan)| {
        let (mut missed, mut reach) = (named(text), Reach::default());
        for seed in plan.seed..plan.seed + TRIES {
            if missed.is_empty() {
                break;
            }
            let outcome = run(&Plan { seed, ..plan.clone() }, &Cluster, Lines::Discard);
            assert_eq!(outcome.verdict, Verdict::Passed, "{} with seed {seed}", path.display());
            reach.add(&outcome.reach);
            missed.retain(|place| reach.times(place) == 0);
        }
        assert!(missed.is_empty(), "{} never reached {missed:?}", path.display());
    });
}

/// What the code tells of and the list of places are the same.
#[test]
fn places_that_the_code_tells_of_are_listed() {
    let mut told = BTreeSet::new();
    collect(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../src"), &mut told);
    let listed: BTreeSet<String> =
        PLACES.iter().filter(|place| place.is_told()).map(|place| place.name.to_owned()).collect();
    assert_eq!(told, listed);
}

/// The texts of `runtime::probe("…")`, and of the function that gives effects their names.
#[expect(clippy::disallowed_methods, reason = "a test reads the files of its repository")]
fn collect(directory: &Path, told: &mut BTreeSet<String>) {
    for entry in directory.read_dir().expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            collect(&path, told);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).expect("a source file");
            let quoted = |text: &str| text.split('"').next().unwrap_or_default().to_owned();
            told.extend(text.split("reached(\"").skip(1).map(quoted));
            let of_effects = text.split("fn place_of(").nth(1).and_then(|rest| rest.split("\n}\n").next());
            told.extend(of_effects.unwrap_or_default().split("=> \"").skip(1).map(quoted));
        }
    }
}
