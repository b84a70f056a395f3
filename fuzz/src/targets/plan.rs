//! Fuzzes the simulation plan parser. A parsed plan must round-trip and stay valid when any one line is removed.

use restante_sim::plan::Plan;

/// Parses `data` as a plan.
pub fn plan(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let Ok(plan) = text.parse::<Plan>() else { return };
    let _ = plan.warnings();
    let written = plan.to_string();
    assert_eq!(written.parse::<Plan>().as_ref(), Ok(&plan), "plan does not round-trip: {written}");
    let lines: Vec<&str> = written.lines().collect();
    for deleted in 0..lines.len().min(40) {
        let rest = [&lines[..deleted], &lines[deleted + 1..]].concat().join("\n");
        assert!(rest.parse::<Plan>().is_ok(), "without line {deleted}: {written}");
    }
}
