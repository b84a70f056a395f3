//! Tests of plan parsing and formatting.

use proptest::prelude::*;

use super::*;

fn millis() -> impl Strategy<Value = Millis> + Clone {
    prop_oneof![0u64..5000, (0u64..100).prop_map(|s| s * 1000), any::<u32>().prop_map(u64::from)].prop_map(Millis)
}

fn positive() -> impl Strategy<Value = Millis> + Clone {
    (1u64..100_000).prop_map(Millis)
}

fn span<T: Ord + Clone + fmt::Debug>(
    one: impl Strategy<Value = T> + Clone,
) -> impl Strategy<Value = RangeInclusive<T>> {
    (one.clone(), one).prop_map(|(x, y)| x.clone().min(y.clone())..=x.max(y))
}

fn name() -> impl Strategy<Value = String> {
    "[A-Za-z0-9._-]{1,8}"
}

fn names(least: usize) -> impl Strategy<Value = Vec<String>> {
    prop::collection::btree_set(name(), least..6).prop_map(|names| names.into_iter().collect())
}

fn groups() -> impl Strategy<Value = Vec<Vec<String>>> {
    (names(2), any::<prop::sample::Index>()).prop_map(|(mut names, at)| {
        let rest = names.split_off(1 + at.index(names.len() - 1));
        vec![names, rest]
    })
}

fn rate(most: u32) -> impl Strategy<Value = Rate> {
    (0..=most).prop_map(Rate)
}

fn host_fault() -> impl Strategy<Value = HostFault> {
    prop_oneof![
        name().prop_map(HostFault::Crash),
        name().prop_map(HostFault::Bounce),
        name().prop_map(HostFault::Stop),
        Just(HostFault::PowerCut),
        name().prop_map(HostFault::Pause),
        name().prop_map(HostFault::Ambush),
        Just(HostFault::OldRelease("a".to_owned())),
    ]
}

fn network_fault() -> impl Strategy<Value = NetworkFault> {
    let delay = (rate(10_000), span(millis()), groups());
    prop_oneof![
        groups().prop_map(NetworkFault::Partition),
        groups().prop_map(NetworkFault::Bridge),
        groups().prop_map(|mut groups| NetworkFault::OneWay(groups.remove(0), groups.remove(0))),
        name().prop_map(NetworkFault::Isolate),
        groups().prop_map(NetworkFault::Hold),
        groups().prop_map(NetworkFault::Reset),
        name().prop_map(NetworkFault::ClosePort),
        (any::<usize>(), groups()).prop_map(|(bytes, groups)| NetworkFault::Mtu(bytes, groups)),
        (
            prop::sample::select(&[FilterAction::Drop, FilterAction::Reject][..]),
            prop::sample::select(Selector::ALL),
            groups()
        )
            .prop_map(|(action, selector, mut groups)| NetworkFault::Filter {
                action,
                selector,
                from: groups.remove(0),
                to: groups.remove(0)
            }),
        delay.prop_flat_map(|(rate, delay, groups)| prop_oneof![
            Just(NetworkFault::Loss(rate, groups.clone())),
            Just(NetworkFault::Delay(delay, groups)),
        ]),
    ]
}

fn disk_fault() -> impl Strategy<Value = DiskFault> {
    prop_oneof![
        name().prop_map(DiskFault::LostDisk),
        name().prop_map(DiskFault::PutBack),
        (name(), millis()).prop_map(|(host, by)| DiskFault::SlowSync(host, by)),
        name().prop_map(DiskFault::StuckSync),
        name().prop_map(DiskFault::LostWrite),
        (name(), rate(10_000)).prop_map(|(host, rate)| DiskFault::SyncErrors(host, rate)),
        (name(), prop::sample::select(Operation::ALL), rate(10_000))
            .prop_map(|(host, operation, rate)| DiskFault::IoErrors(host, operation, rate)),
        (name(), any::<u64>()).prop_map(|(host, kib)| DiskFault::FullDisk(host, kib)),
        (
            name(),
            prop::sample::select(Files::ALL),
            prop::sample::select(vec![
                DiskFault::Flip as fn(String, Files) -> DiskFault,
                DiskFault::Rot,
                DiskFault::Truncate,
                DiskFault::RemoveFile,
            ])
        )
            .prop_map(|(host, files, make)| make(host, files)),
        (name(), prop::sample::select(Directory::ALL))
            .prop_map(|(host, directory)| DiskFault::LostDirectory(host, directory)),
        name().prop_map(DiskFault::FlipSnapshot),
    ]
}

fn clock_fault() -> impl Strategy<Value = ClockFault> {
    prop_oneof![
        (name(), any::<bool>(), millis()).prop_map(|(host, behind, by)| ClockFault::Jump { host, behind, by }),
        (name(), any::<bool>(), rate(5000)).prop_map(|(host, slower, by)| ClockFault::Drift { host, slower, by }),
    ]
}

fn membership_fault() -> impl Strategy<Value = MembershipFault> {
    prop_oneof![
        name().prop_map(MembershipFault::Add),
        name().prop_map(MembershipFault::Remove),
        name().prop_map(MembershipFault::Transfer),
        name().prop_map(MembershipFault::Drain),
        Just(MembershipFault::RollingRestart),
    ]
}

fn fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        host_fault().prop_map(Fault::Host),
        network_fault().prop_map(Fault::Network),
        disk_fault().prop_map(Fault::Disk),
        clock_fault().prop_map(Fault::Clock),
        membership_fault().prop_map(Fault::Membership),
    ]
}

fn plan() -> impl Strategy<Value = Plan> {
    let interval = (millis(), millis(), fault()).prop_map(|(at, lasts, fault)| Interval { at, duration: lasts, fault });
    let values: Vec<_> = Mix::default().settings().into_iter().map(|(_, _, range)| range).collect();
    let (skip, faults) = (prop::collection::btree_set(0..30u32, 0..20), prop::collection::vec(interval, 0..8));
    (any::<u64>(), names(1), positive(), skip, values, faults).prop_map(
        |(seed, servers, duration, skip, values, faults)| {
            let mut plan = Plan { servers, duration, skip, faults, ..Plan::from_seed(seed) };
            plan.mix.settings().into_iter().zip(values).for_each(|((_, field, _), value)| *field = value);
            plan
        },
    )
}

proptest! {
    #[test]
    fn plan_text_round_trips(plan in plan()) {
        prop_assert_eq!(plan.to_string().parse::<Plan>(), Ok(plan));
    }

    #[test]
    fn deleting_any_line_leaves_a_plan(plan in plan(), at in any::<prop::sample::Index>()) {
        let text = plan.to_string();
        let lines: Vec<&str> = text.lines().collect();
        let deleted = at.index(lines.len());
        let rest: Vec<&str> = lines.iter().enumerate().filter(|(i, _)| *i != deleted).map(|(_, line)| *line).collect();
        prop_assert!(rest.join("\n").parse::<Plan>().is_ok());
    }

    #[test]
    fn parser_never_panics(text in "(at|for|seed|body|hold|loss|delay|one-way|clock-jump|flip|io-errors|read|>|%|a|\\||[0-9.]{1,24}|ms|s|\\.\\.| |\n){0,40}") {
        let _ = text.parse::<Plan>();
    }
}

#[test]
fn parses_handwritten_plan() {
    let text = "# the leader dies\n\nseed 7\n  at 2.1s for 1.3s crash a\nat 500ms for 2s partition a | b c\nat 1s for 0s power-cut\n";
    let plan: Plan = text.parse().unwrap();
    assert_eq!((plan.seed, plan.clients), (7, Plan::default().clients));
    assert_eq!(
        plan.faults[0],
        Interval { at: Millis(2100), duration: Millis(1300), fault: Fault::Host(HostFault::Crash("a".into())) }
    );
    assert_eq!(plan.faults[1].to_string(), "at 500ms for 2s partition a | b c");
    assert!(plan.warnings().is_empty());
}

#[test]
fn invalid_plan_error_names_the_line() {
    for (text, expected) in [
        ("sead 1", "unknown setting"),
        ("features hats", "some of `queues topics"),
        ("protocols", "at least one"),
        ("skip 0..4000000000", "at most"),
        ("balancer 2", "between 0 and 1"),
        ("seed x", "invalid number"),
        ("seed 1\nseed 2", "twice"),
        ("payload 9..3", "ends before"),
        ("latency 1..2", "invalid time"),
        ("tick 0s", "greater than zero"),
        ("at 1s crash a", "at TIME for TIME"),
        ("at 1s for 1s explode a", "unknown fault"),
        ("at 1s for 1s crash", "crash HOST"),
        ("at 1s for 1s partition a b", "at least two"),
        ("at 1s for 1s partition a | a", "twice"),
        ("at 1.2345s for 1s crash a", "invalid time"),
        ("servers a a", "twice"),
        ("servers a leader", "is reserved"),
        ("at 1s for 1s one-way a b", "one-way"),
        ("at 1s for 1s one-way a > a", "twice"),
        ("at 1s for 1s drop a > b", "one of `all|new|"),
        ("at 1s for 1s reject new a | b", "new A B > C"),
        ("at 1s for 1s mtu a | b", "invalid number"),
        ("at 1s for 1s loss 5 a | b", "invalid percentage"),
        ("at 1s for 1s loss 101% a | b", "at most 100%"),
        ("at 1s for 1s delay 5ms a | b", "a range"),
        ("at 1s for 1s io-errors a 5%", "HOST read|write 5%"),
        ("at 1s for 1s io-errors a append 5%", "one of `read|write`"),
        ("at 1s for 1s flip a", "HOST log|"),
        ("at 1s for 1s flip a everything", "one of `log|"),
        ("at 1s for 1s full-disk a 1KiB", "invalid number"),
        ("at 1s for 1s clock-jump a 5s", "ahead"),
        ("at 1s for 1s clock-drift a +51%", "at most 50%"),
    ] {
        let error = text.parse::<Plan>().unwrap_err();
        assert!(error.to_string().contains(expected), "{text:?}: {error}");
        assert_eq!(error.line, text.lines().count());
    }
}

#[test]
fn resolved_leader_is_in_one_group_only() {
    let plan: Plan = "at 1s for 1s partition leader | a b c\nat 2s for 1s crash leader".parse().unwrap();
    assert!(plan.warnings().is_empty());
    let with_b: Vec<String> = plan.faults.iter().map(|i| i.fault.with_leader("b").to_string()).collect();
    assert_eq!(with_b, ["partition b | a c", "crash b"]);
}

#[test]
fn warns_about_ineffective_faults() {
    let plan: Plan = "duration 5s\nat 1s for 1s crash z\nat 6s for 1s crash a".parse().unwrap();
    assert_eq!(plan.warnings().len(), 2);
}
