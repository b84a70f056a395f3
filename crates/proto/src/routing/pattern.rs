//! The regular expressions with which RabbitMQ selects names.

use regex_lite::Regex;

use super::arguments::invalid;
use super::{Policy, RoutingError};

/// Matching takes memory for each pair of a state and a capturing group, so a pattern may have only this many of those.
const GROUPS_MAX: usize = 16;

/// A compiled regular expression. Matching takes time linear in the length of the name.
#[derive(Debug, Clone)]
pub struct NamePattern {
    required: Regex,
    excluded: Option<Regex>,
}

impl NamePattern {
    /// Returns `None` for syntax that `regex_lite` lacks, or reads differently than RabbitMQ's PCRE does, and for more
    /// than 16 capturing groups.
    ///
    /// The only supported lookaround is a leading `^(?!…)`, the usual way to say "all except", as in `^(?!amq\.).*`.
    pub fn new(expression: &str) -> Option<Self> {
        if ["*+", "++", "?+", "}+", r"\<", r"\>", r"\b{"].iter().any(|it| expression.contains(it))
            || expression.matches('(').count() - expression.matches("(?:").count() > GROUPS_MAX
        {
            return None;
        }
        let lookahead = expression.strip_prefix("^(?!").and_then(|rest| rest.split_once(')'));
        let at_start = |part: &str| Regex::new(&format!("^(?:{part})")).ok();
        Some(match lookahead.filter(|(_, rest)| !rest.contains('|')) {
            Some((excluded, rest)) => Self { required: at_start(rest)?, excluded: Some(at_start(excluded)?) },
            None => Self { required: Regex::new(expression).ok()?, excluded: None },
        })
    }

    /// Like [`Self::new`], for the pattern of a policy.
    ///
    /// # Errors
    /// [`RoutingError::InvalidArgument`] for unsupported syntax.
    pub fn of_policy(policy: &Policy) -> Result<Self, RoutingError> {
        let reason = "it must be a regular expression with at most 16 groups, no backreference, and no lookaround except a leading ^(?!…)";
        Self::new(&policy.pattern).ok_or_else(|| invalid("pattern", reason))
    }

    /// Whether the expression matches anywhere in `name`.
    pub fn matches(&self, name: &str) -> bool {
        self.required.is_match(name) && !self.excluded.as_ref().is_some_and(|it| it.is_match(name))
    }
}
