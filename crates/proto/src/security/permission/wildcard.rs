//! The patterns of clients, queues and exchanges: a stem, and at most one `*`.

/// Where a pattern has its `*`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wildcard {
    /// The stem is a whole name.
    None,
    /// The stem is a prefix. It is empty in the pattern `*`.
    Trailing,
    /// The stem is a suffix, and not empty.
    Leading,
}

impl Wildcard {
    /// Splits a pattern into its stem and its wildcard.
    pub(super) fn split(pattern: &str) -> (&str, Self) {
        match (pattern.strip_suffix('*'), pattern.strip_prefix('*')) {
            (Some(stem), _) => (stem, Self::Trailing),
            (None, Some(stem)) => (stem, Self::Leading),
            (None, None) => (pattern, Self::None),
        }
    }

    /// The pattern with this wildcard and `stem`, as it is written.
    pub fn join(self, stem: &str) -> String {
        match self {
            Self::None => stem.to_owned(),
            Self::Trailing => format!("{stem}*"),
            Self::Leading => format!("*{stem}"),
        }
    }

    /// Whether the pattern with this wildcard and `stem` matches `name`.
    #[inline]
    pub fn matches(self, stem: &str, name: &str) -> bool {
        match self {
            Self::None => name == stem,
            Self::Trailing => name.starts_with(stem),
            Self::Leading => name.ends_with(stem),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::grants;
    use super::super::{Action, Kind, Permission};
    use crate::release::Release;

    #[test]
    fn suffix_round_trips_and_needs_the_new_release() {
        for (text, release) in [("send queue:*.pidbox", Release::V0_3), ("send queue:*", Release::V0_2)] {
            let permission: Permission = text.parse().unwrap();
            assert_eq!((permission.to_string().as_str(), Release::of(&permission)), (text, release));
        }
        for bad in ["queue:*a*", "queue:**", "queue:a*b", "queue:*${user}", "queue:*.dlq", "client:*a"] {
            assert!(format!("send {bad}").parse::<Permission>().is_err(), "{bad}");
        }
    }

    #[test]
    fn suffix_covers_its_names_and_their_dead_letters() {
        let grants = grants("a", &["consume queue:*.pidbox", "consume queue:*q"]);
        let names = ["7.reply.celery.pidbox", "a.pidbox.dlq", "a.pidbox.b", "jobs.dlq", "$share/g/a.pidbox"];
        assert_eq!(names.map(|it| grants.allows(Action::Consume, Kind::Queue, it)), [true, true, false, false, false]);
    }

    #[test]
    fn suffix_and_prefix_do_not_include_each_other() {
        let texts = ["send queue:*", "send queue:*a", "send queue:*ba", "send queue:a*", "send queue:a"];
        let included: [&[usize]; 5] = [&[0, 1, 2, 3, 4], &[1, 2, 4], &[2], &[3, 4], &[4]];
        for (held, included) in texts.into_iter().zip(included) {
            for (index, wanted) in texts.into_iter().enumerate() {
                let own = grants("a", &[held]);
                let found = [own.includes(&wanted.parse().unwrap()), own.includes_all(&grants("a", &[wanted]))];
                assert_eq!(found, [included.contains(&index); 2], "{held} and {wanted}");
            }
        }
    }
}
