//! Topics and topic filters, and how they are spelled natively and in MQTT.
//!
//! A topic is a list of levels. A level is any text without control characters, and may be empty. A filter may also
//! have wildcard levels.
//!
//! | [`Spelling`] | separator | any one level | the remaining levels | their escapes |
//! |---|---|---|---|---|
//! | native | `.` | `*` | `>` | `%2E`, `%2A`, `%3E` |
//! | MQTT | `/` | `+` | `#` | `%2F`, `%2B`, `%23` |
//!
//! Only these three escapes exist in each spelling, in upper case. Text that would read as an escape is spelled with
//! an extra `25` after its `%`: natively, `%2E` is a dot, `%252E` is the text `%2E`, and `%25252E` is the text `%252E`.
//! Every other `%` stands for itself. So no escape is invalid, and each topic has exactly one spelling of each kind.
//!
//! Commands and the state hold the native spelling, which can be compared and split at dots without unescaping.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::ops::Bound;

use crate::limits;
use crate::types::{BadName, Name, NameKind, is_printable};

/// A way to write topics and filters as strings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spelling {
    /// `orders.*.eu` and `orders.>`: the native protocol, HTTP and the CLI.
    Native,
    /// `orders/+/eu` and `orders/#`.
    Mqtt,
}

impl Spelling {
    /// The separator, the wildcard for one level and the wildcard for the rest, each with the digits of its escape.
    fn reserved(self) -> [(char, &'static str); 3] {
        match self {
            Self::Native => [('.', "2E"), ('*', "2A"), ('>', "3E")],
            Self::Mqtt => [('/', "2F"), ('+', "2B"), ('#', "23")],
        }
    }

    /// Whether `text`, which follows a `%`, is any number of `25` and then the digits of an escape.
    fn continues_escape(self, text: &str) -> bool {
        let rest = text.trim_start_matches("25");
        self.reserved().iter().any(|(_, digits)| rest.starts_with(digits))
    }

    fn escape(self, level: &str, to: &mut String) {
        for (at, character) in level.char_indices() {
            match self.reserved().iter().find(|(reserved, _)| *reserved == character) {
                Some((_, digits)) => to.extend(["%", digits]),
                None if character == '%' && self.continues_escape(&level[at + 1..]) => to.push_str("%25"),
                None => to.push(character),
            }
        }
    }

    fn unescape(self, text: &str) -> String {
        let mut parts = text.split('%');
        let mut level = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let escape = self.reserved().into_iter().find(|(_, digits)| part.starts_with(digits));
            level.push(escape.map_or('%', |(character, _)| character));
            level.push_str(if self.continues_escape(part) { &part[2..] } else { part });
        }
        level
    }
}

/// One level of a topic or filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Level {
    /// Exactly this text, unescaped.
    Text(String),
    /// Any one level.
    AnyOne,
    /// One or more levels. Only the last level may be this.
    ///
    /// MQTT's `#` also matches no level, so an MQTT subscription to `a/#` takes the filters `a.>` and `a`.
    AnyRest,
}

/// A valid topic filter, as levels. One without wildcards names a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Levels(Vec<Level>);

impl Levels {
    /// Validates a list of levels.
    ///
    /// # Errors
    /// [`BadName`] unless their native spelling is a [filter](is_filter).
    pub fn new(levels: Vec<Level>) -> Result<Self, BadName> {
        let levels = Self(levels);
        NameKind::Filter.check(&levels.spell(Spelling::Native)).map(|()| levels)
    }

    /// Parses a topic or filter.
    ///
    /// # Errors
    /// [`BadName`] if a wildcard is not a whole level, and as for [`Self::new`].
    pub fn parse(text: &str, spelling: Spelling) -> Result<Self, BadName> {
        let [(separator, _), (one, _), (rest, _)] = spelling.reserved();
        let level = |level: &str| match level {
            _ if level.chars().eq([one]) => Ok(Level::AnyOne),
            _ if level.chars().eq([rest]) => Ok(Level::AnyRest),
            _ if level.contains([one, rest]) => Err(BadName::new(NameKind::Filter, text)),
            _ => Ok(Level::Text(spelling.unescape(level))),
        };
        // A valid filter has fewer levels than that, so longer input need not be parsed to be rejected.
        Self::new(text.split(separator).take(limits::TOPIC_BYTES_MAX + 2).map(level).collect::<Result<_, _>>()?)
    }

    /// The levels, of which there is at least one.
    pub fn levels(&self) -> &[Level] {
        &self.0
    }

    /// Writes the levels as a string. [`Self::parse`] is the inverse.
    pub fn spell(&self, spelling: Spelling) -> String {
        let [(separator, _), (one, _), (rest, _)] = spelling.reserved();
        let mut text = String::new();
        for level in &self.0 {
            match level {
                Level::Text(level) => spelling.escape(level, &mut text),
                Level::AnyOne => text.push(one),
                Level::AnyRest => text.push(rest),
            }
            text.push(separator);
        }
        text.pop();
        text
    }

    /// The name of the topic with these levels.
    ///
    /// # Errors
    /// [`BadName`] if there is a wildcard, or more than [`limits::TOPIC_LEVELS_MAX`] levels.
    pub fn to_topic(&self) -> Result<Name, BadName> {
        Name::topic(&self.spell(Spelling::Native))
    }
}

/// Whether `text` is the native spelling of a topic: a [filter](is_filter) without wildcards that has at most
/// [`limits::TOPIC_LEVELS_MAX`] levels.
pub fn is_topic(text: &str) -> bool {
    let has_few_levels =
        || text.len() < limits::TOPIC_LEVELS_MAX || text.split('.').count() <= limits::TOPIC_LEVELS_MAX;
    is_valid_text(text) && !text.contains(['*', '>']) && has_few_levels()
}

/// Whether `text` is the native spelling of a topic filter: 1 to [`limits::TOPIC_BYTES_MAX`] bytes without control
/// characters, in which `*` is only a whole level, and `>` only the whole last level.
pub fn is_filter(text: &str) -> bool {
    let mut levels = text.rsplit('.');
    let is_level = |level: &str| level == "*" || !level.contains(['*', '>']);
    is_valid_text(text) && levels.next().is_some_and(|last| last == ">" || is_level(last)) && levels.all(is_level)
}

fn is_valid_text(text: &str) -> bool {
    let escapes = || text.split('%').skip(1).filter(|rest| Spelling::Native.continues_escape(rest)).count();
    (1..=limits::SPELLED_TOPIC_BYTES_MAX).contains(&text.len())
        && (text.len() <= limits::TOPIC_BYTES_MAX || text.len() - 2 * escapes() <= limits::TOPIC_BYTES_MAX)
        && is_printable(text)
}

/// The bytes by which the native spelling of a topic or filter is longer than other names may be. Whatever stores it counts
/// these against quotas, in addition to its fixed cost.
pub fn excess_bytes(topic: &str) -> u64 {
    topic.len().saturating_sub(limits::NAME_BYTES_MAX) as u64
}

/// Whether `topic` matches `filter`, both in the native spelling. Takes time linear in their lengths.
pub fn matches_filter(topic: &str, filter: &str) -> bool {
    let mut levels = topic.split('.');
    let mut wanted = filter.split('.');
    loop {
        match (levels.next(), wanted.next()) {
            (Some(_), Some(">")) | (None, None) => return true,
            (Some(level), Some(want)) if want == "*" || want == level => {}
            _ => return false,
        }
    }
}

/// Calls `visit` for each of `filters` that matches `topic`, all in the native spelling. With `includes_parents`, a filter
/// such as `a.>` also matches `a`. Returns the number of prefixes visited. It visits only those at which filters part, so that
/// is at most twice the number of filters, however many levels they have.
pub fn visit_filters<'a, K: Borrow<str> + Ord, V>(
    filters: &'a BTreeMap<K, V>,
    topic: &str,
    includes_parents: bool,
    visit: &mut dyn FnMut(&'a str, &'a V),
) -> usize {
    let (Some(first), Some(last)) = (filters.first_key_value(), filters.last_key_value()) else { return 0 };
    Search { filters, includes_parents, visit, prefix: String::with_capacity(topic.len() + 2) }
        .walk(topic, [first, last])
}

/// The first and the last filter with some prefix. They answer most lookups without a search of the map.
type Ends<'a, K, V> = [(&'a K, &'a V); 2];

/// The state of [`visit_filters`].
struct Search<'a, 'v, K, V> {
    filters: &'a BTreeMap<K, V>,
    includes_parents: bool,
    visit: &'v mut dyn FnMut(&'a str, &'a V),
    prefix: String,
}

/// The first level of `topic`, and the others if it has more.
fn split_level(topic: &str) -> (&str, Option<&str>) {
    topic.split_once('.').map_or((topic, None), |(level, more)| (level, Some(more)))
}

impl<'a, K: Borrow<str> + Ord, V> Search<'a, '_, K, V> {
    /// Visits the filters that start with the prefix and match `rest`, the remaining levels of the topic. It may leave
    /// the prefix longer.
    fn walk(&mut self, mut rest: &str, outer: Ends<'a, K, V>) -> usize {
        let Some(ends) = self.narrow(outer) else { return 0 };
        let shared = self.shared_levels(ends);
        for wanted in shared.split_terminator('.') {
            let (level, more) = split_level(rest);
            if wanted != "*" && wanted != level {
                return 1;
            }
            self.prefix.extend([wanted, "."]);
            let Some(more) = more else {
                if self.includes_parents {
                    self.visit_with(">", ends);
                }
                return 1;
            };
            rest = more;
        }
        let (level, more) = split_level(rest);
        let length = self.prefix.len();
        let mut prefixes_visited = 1;
        self.visit_with(">", ends);
        for level in [level, "*"] {
            self.prefix.push_str(level);
            if let Some(more) = more {
                self.prefix.push('.');
                prefixes_visited += self.walk(more, ends);
            } else {
                self.visit_with("", ends);
                if self.includes_parents {
                    self.visit_with(".>", ends);
                }
            }
            self.prefix.truncate(length);
        }
        prefixes_visited
    }

    /// The ends of the filters with the prefix, given those for a shorter one. `None` if there is no such filter.
    fn narrow(&mut self, [mut first, mut last]: Ends<'a, K, V>) -> Option<Ends<'a, K, V>> {
        if first.0.borrow() < &*self.prefix && &*self.prefix <= last.0.borrow() {
            first = self.filters.range::<str, _>((Bound::Included(&*self.prefix), Bound::Unbounded)).next()?;
        }
        first.0.borrow().strip_prefix(&self.prefix)?;
        if !last.0.borrow().starts_with(&self.prefix) {
            // The prefix ends with a dot, which a slash follows in ASCII.
            self.prefix.pop();
            self.prefix.push('/');
            let found = self.filters.range::<str, _>((Bound::Unbounded, Bound::Excluded(&*self.prefix))).next_back();
            self.prefix.pop();
            self.prefix.push('.');
            last = found?;
        }
        Some([first, last])
    }

    /// The levels that all filters with the prefix have after it, each with its dot.
    fn shared_levels(&self, ends: Ends<'a, K, V>) -> &'a str {
        let [first, last] = ends.map(|(filter, _)| &filter.borrow()[self.prefix.len()..]);
        let same = first.bytes().zip(last.bytes()).take_while(|(one, other)| one == other).count();
        &first[..first.as_bytes()[..same].iter().rposition(|byte| *byte == b'.').map_or(0, |dot| dot + 1)]
    }

    fn visit_with(&mut self, suffix: &str, [first, last]: Ends<'a, K, V>) {
        self.prefix.push_str(suffix);
        let wanted = &*self.prefix;
        let found = match first.0.borrow() < wanted && wanted < last.0.borrow() {
            true => self.filters.get_key_value(wanted),
            false => [first, last].into_iter().find(|&(filter, _)| filter.borrow() == wanted),
        };
        if let Some((filter, value)) = found {
            (self.visit)(filter.borrow(), value);
        }
        self.prefix.truncate(self.prefix.len() - suffix.len());
    }
}

/// Whether every topic that matches `filter` also matches `cover`. Both are in the native spelling.
pub fn covers_filter(cover: &str, filter: &str) -> bool {
    let mut levels = filter.split('.');
    let mut covering = cover.split('.');
    loop {
        match (levels.next(), covering.next()) {
            (Some(_), Some(">")) | (None, None) => return true,
            (Some(level), Some(cover)) if level != ">" && (cover == "*" || cover == level) => {}
            _ => return false,
        }
    }
}

/// Whether some topic matches both filters, which are in the native spelling.
pub fn filters_overlap(one: &str, other: &str) -> bool {
    let mut levels = one.split('.');
    let mut others = other.split('.');
    loop {
        match (levels.next(), others.next()) {
            (Some(">"), Some(_)) | (Some(_), Some(">")) | (None, None) => return true,
            (Some(level), Some(other)) if level == "*" || other == "*" || level == other => {}
            _ => return false,
        }
    }
}

/// The native spelling of one level that consists of exactly `text`.
pub fn escape_level(text: &str) -> String {
    let mut level = String::with_capacity(text.len());
    Spelling::Native.escape(text, &mut level);
    level
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::Spelling::{Mqtt, Native};
    use super::*;

    #[test]
    fn topic_levels_may_be_empty_but_not_wildcards() {
        for valid in ["orders", "orders.new.eu", ".", "orders.", "a..b", "a b/ü+#", "50%", &"x".repeat(4096)] {
            assert!(is_topic(valid), "{valid}");
        }
        for bad in ["", "a.*", "a.>", "a*", "a\n", &"x".repeat(4097)] {
            assert!(!is_topic(bad), "{bad}");
        }
        assert!(is_topic(&["x"; 128].join(".")) && !is_topic(&["x"; 129].join(".")) && !is_topic(&".".repeat(128)));
        assert!(is_topic(&"%2E".repeat(4096)) && !is_topic(&("%2E".repeat(4096) + "x")));
    }

    #[test]
    fn search_of_deep_filters_takes_time_by_their_number() {
        let filter =
            |bits: u32| Vec::from_iter((0..128).map(|at| if at < 8 && bits >> at & 1 == 1 { "*" } else { "x" }));
        let filters = BTreeMap::from_iter((0..256).map(|bits| (filter(bits).join("."), ())));
        let mut found = 0;
        let visited = visit_filters(&filters, &["x"; 128].join("."), true, &mut |_, _| found += 1);
        assert!(found == 256 && visited < 512, "found {found} in {visited} steps");
    }

    #[test]
    fn filter_wildcards_are_whole_levels() {
        for valid in ["*", ">", "orders.*.eu", "orders.>", "*.*", "*.>", "orders", "a..b", ".>"] {
            assert!(is_filter(valid), "{valid}");
        }
        for bad in ["", "orders.>.eu", "or*", "a.>b", ">.", "**", &"x.".repeat(2049)] {
            assert!(!is_filter(bad), "{bad}");
            assert!(Levels::parse(bad, Native).is_err(), "{bad}");
        }
        assert!(Levels::parse(&"/".repeat(255), Mqtt).is_ok() && Levels::parse(&"/".repeat(9999), Mqtt).is_err());
    }

    #[test]
    fn wildcards_match_one_or_all_remaining_levels() {
        for filter in ["orders.*.eu", "orders.>", "*.*.*", ">", "orders.new.eu"] {
            assert!(matches_filter("orders.new.eu", filter), "{filter}");
        }
        for filter in ["orders.*", "*", "orders.new.eu.>", "orders.*.eu.fr", "order.>", "orders..eu"] {
            assert!(!matches_filter("orders.new.eu", filter), "{filter}");
        }
        assert!(matches_filter("a..b", "a.*.b") && matches_filter("a.", "a.>") && !matches_filter("a%2Eb", "a.*"));
    }

    #[test]
    fn documented_spellings_correspond() {
        for (native, mqtt) in [
            ("orders.*.eu.>", "orders/+/eu/#"),
            (".a.", "/a/"),
            ("example%2Ecom.%2A%3E", "example.com/*>"),
            ("a/b.c+#", "a%2Fb/c%2B%23"),
            ("50%.%25.%2e", "50%/%25/%2e"),
            ("%252E.%2F", "%2E/%252F"),
        ] {
            assert_eq!(Levels::parse(native, Native).unwrap().spell(Mqtt), mqtt);
            assert_eq!(Levels::parse(mqtt, Mqtt).unwrap().spell(Native), native);
        }
    }

    /// Short text that is dense in reserved characters and near-escapes.
    const TEXT: &str = "([./*+>#%aé]|%2[35ABEFe]|%3E|2[35EF]){0,4}";

    fn levels() -> impl Strategy<Value = Vec<Level>> {
        let level = prop_oneof![4 => TEXT.prop_map(Level::Text), 1 => Just(Level::AnyOne)];
        (vec(level, 1..4), any::<bool>()).prop_map(|(mut levels, has_rest)| {
            levels.extend(has_rest.then_some(Level::AnyRest));
            levels
        })
    }

    proptest! {
        #[test]
        fn search_finds_what_a_scan_finds(
            filters in vec("([a*]?\\.|ab\\.|a-\\.){0,4}([a*>]|ab|)", 0..12),
            topic in "(a?\\.|ab\\.){0,4}(a|ab|)",
            includes_parents: bool,
        ) {
            let filters = BTreeMap::from_iter(filters.into_iter().filter(|it| is_filter(it)).map(|it| (it, ())));
            let mut found = Vec::new();
            prop_assume!(is_topic(&topic));
            visit_filters(&filters, &topic, includes_parents, &mut |filter, _| found.push(filter));
            found.sort_unstable();
            let matches = |filter: &&str| crate::messaging::session::matches_subscription(&topic, filter, includes_parents);
            prop_assert_eq!(found, Vec::from_iter(filters.keys().map(String::as_str).filter(matches)));
        }

        #[test]
        fn levels_survive_both_spellings(list in levels()) {
            prop_assume!(list != [Level::Text(String::new())]);
            let levels = Levels::new(list).unwrap();
            for spelling in [Native, Mqtt] {
                prop_assert_eq!(&Levels::parse(&levels.spell(spelling), spelling).unwrap(), &levels);
            }
            let has_wildcard = levels.levels().iter().any(|level| !matches!(level, Level::Text(_)));
            prop_assert_eq!(levels.to_topic().is_err(), has_wildcard);
        }

        #[test]
        fn every_accepted_spelling_is_canonical(parts in vec(TEXT, 0..3)) {
            let text = parts.concat();
            prop_assert_eq!(Levels::parse(&text, Native).is_ok(), is_filter(&text));
            prop_assert!(Levels::parse(&text, Mqtt).is_ok() || text.is_empty() || text.contains(['+', '#']));
            for spelling in [Native, Mqtt] {
                if let Ok(levels) = Levels::parse(&text, spelling) {
                    prop_assert_eq!(&levels.spell(spelling), &text);
                }
            }
        }

        #[test]
        fn matching_spellings_is_matching_levels(filter in levels(), others in vec(TEXT, 4), keep in any::<[bool; 4]>()) {
            let level = |(at, other): (usize, String)| match filter.get(at) {
                Some(Level::Text(text)) if keep[at] => Level::Text(text.clone()),
                _ => Level::Text(other),
            };
            let topic: Vec<_> = others.into_iter().enumerate().map(level).take(filter.len()).collect();
            let expected = filter.iter().zip(&topic).all(|(want, has)| want == has || !matches!(want, Level::Text(_)));
            let topic = Levels(topic).spell(Native);
            let filter = Levels(filter).spell(Native);
            prop_assert_eq!(matches_filter(&topic, &filter), expected);
        }
    }
}
