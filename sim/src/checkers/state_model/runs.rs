//! Expands the effects of a run into those of its single messages, which is what the model produces.

/// Replaces each run's `Sent` and `Appended` effects by one such group per message. Effects are in their `Debug` form.
pub(super) fn expand<'a>(effects: impl Iterator<Item = &'a str>) -> Vec<String> {
    let (mut effects, mut expanded) = (effects.peekable(), Vec::new());
    while let Some(effect) = effects.next() {
        let count = count_of(effect);
        if count <= 1 {
            expanded.push(effect.to_owned());
            continue;
        }
        let mut group = vec![effect];
        let mut take = |kind| effects.next_if(|next| next.starts_with(kind) && count_of(next) == count);
        if effect.starts_with("Appended") {
            // A publish is reported after its copies.
            group.extend(std::iter::from_fn(|| take("Appended")));
            group.extend(take("Sent"));
        } else if effect.contains("Accepted(") {
            group.extend(take("Appended"));
        }
        for index in 0..count {
            expanded.extend(group.iter().map(|effect| nth(effect, index)));
        }
    }
    expanded
}

/// The number of messages that an effect covers.
fn count_of(effect: &str) -> u64 {
    let has_count = effect.starts_with("Sent ") || effect.starts_with("Appended ");
    has_count.then(|| split_at_number(effect, " count: ")).flatten().map_or(1, |(_, count, _)| count)
}

/// The effect of the message at `index` in a run.
fn nth(effect: &str, index: u64) -> String {
    let change = |text: String, label: &str, to: &dyn Fn(u64) -> u64| match split_at_number(&text, label) {
        Some((before, number, after)) => format!("{before}{label}{}{after}", to(number)),
        None => text,
    };
    let single = change(effect.to_owned(), " count: ", &|_| 1);
    ["Sequence(", "Offset("].into_iter().fold(single, |text, label| change(text, label, &|first| first + index))
}

/// Splits `text` into what precedes `label`, the number that follows it, and the rest.
fn split_at_number<'a>(text: &'a str, label: &str) -> Option<(&'a str, u64, &'a str)> {
    let (before, rest) = text.split_once(label)?;
    let (number, after) = rest.split_at(rest.find(|digit: char| !digit.is_ascii_digit())?);
    Some((before, number.parse().ok()?, after))
}
