//! Topic filters, in the native spelling.

/// Whether `filter` matches the topic `other`, or every topic that the filter `other` matches.
pub fn covers(filter: &str, other: &str) -> bool {
    let covers_level = |own: &str, other: &str| own == other || (own == "*" && other != ">");
    match (filter.split_once('.'), other.split_once('.')) {
        _ if filter == ">" => true,
        (Some((own, own_rest)), Some((other, rest))) => covers_level(own, other) && covers(own_rest, rest),
        (None, None) => covers_level(filter, other),
        _ => false,
    }
}

/// Whether some topic matches both filters.
pub(crate) fn overlap(one: &str, other: &str) -> bool {
    let level_overlaps = |one: &str, other: &str| one == other || one == "*" || other == "*";
    match (one.split_once('.'), other.split_once('.')) {
        _ if one == ">" || other == ">" => true,
        (Some((one, one_rest)), Some((other, rest))) => level_overlaps(one, other) && overlap(one_rest, rest),
        (None, None) => level_overlaps(one, other),
        _ => false,
    }
}

/// The filters that a session's subscription stands for: MQTT's `a/#` is both `a.>` and its parent `a`.
pub(crate) fn with_parent(filter: &str, includes_parent: bool) -> Vec<&str> {
    match filter.strip_suffix(".>") {
        Some(parent) if includes_parent && !parent.is_empty() => vec![filter, parent],
        _ => vec![filter],
    }
}
