//! The policies of a namespace, and which of them applies to a name.

use std::sync::OnceLock;

use restante_proto::Name;
use restante_proto::limits::{PATTERNS_SIZE_MAX, POLICIES_MAX};
use restante_proto::routing::{NamePattern, Policy, PolicySubject, QueueType, RoutingError};
use serde::{Deserialize, Serialize};

/// The compiled pattern of each policy. It is derived from the policies when it is first needed.
#[derive(Debug, Clone, Default)]
struct Compiled(OnceLock<Vec<Option<NamePattern>>>);

impl PartialEq for Compiled {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Compiled {}

/// Which queues have yet to get a change of the policies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PolicySweep {
    /// The last queue that has got it.
    pub after: Option<Name>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Policies {
    /// By [`Policy::precedence`].
    list: Vec<Policy>,
    pub default_queue_type: QueueType,
    pub sweep: Option<PolicySweep>,
    #[serde(skip)]
    compiled: Compiled,
}

impl Policies {
    pub fn all(&self) -> &[Policy] {
        &self.list
    }

    /// The policy that applies to the object `name`.
    pub fn find(&self, name: &str, subject: PolicySubject) -> Option<&Policy> {
        let patterns =
            self.compiled.0.get_or_init(|| self.list.iter().map(|it| NamePattern::new(&it.pattern)).collect());
        let mut covering = self.list.iter().zip(patterns).filter(|(policy, _)| policy.covers(subject));
        covering.find(|(_, pattern)| pattern.as_ref().is_some_and(|it| it.matches(name))).map(|(policy, _)| policy)
    }

    /// The steps of matching that [`Self::find`] takes in the worst case.
    pub fn steps(&self, name: &str, subject: PolicySubject) -> u64 {
        let size: u64 = self.list.iter().filter(|it| it.covers(subject)).map(Policy::pattern_size).sum();
        size * (name.len() as u64 + 1)
    }

    /// Whether any policy sets an alternate exchange.
    pub fn has_alternates(&self) -> bool {
        self.list.iter().any(|it| it.covers(PolicySubject::Exchange) && it.alternate_exchange().is_some())
    }

    /// Replaces the policy `name` with `new`, or deletes it. Returns whether it existed.
    ///
    /// # Errors
    /// The policy is invalid, or exceeds a limit of the namespace. Nothing was changed.
    pub fn replace(&mut self, name: &str, new: Option<Policy>) -> Result<bool, RoutingError> {
        let others = || self.list.iter().filter(|it| *it.name != *name);
        if let Some(policy) = &new {
            policy.check()?;
            NamePattern::of_policy(policy)?;
            if others().count() >= POLICIES_MAX {
                return Err(RoutingError::TooMany { objects: "policies".into(), limit: POLICIES_MAX as u64 });
            }
            if others().chain([policy]).map(Policy::pattern_size).sum::<u64>() > PATTERNS_SIZE_MAX {
                return Err(RoutingError::TooMany { objects: "bytes of patterns".into(), limit: PATTERNS_SIZE_MAX });
            }
        }
        let old = self.list.iter().position(|it| *it.name == *name).map(|position| self.list.remove(position));
        if old != new {
            self.sweep = Some(PolicySweep::default());
        }
        self.list.extend(new);
        self.list.sort_by(|a, b| a.precedence().cmp(&b.precedence()));
        self.compiled = Compiled::default();
        Ok(old.is_some())
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::routing::{PolicyScope, Value};

    use super::*;

    fn policy(name: &str, pattern: &str, priority: i32) -> Policy {
        Policy {
            name: Name::new(name).unwrap(),
            pattern: pattern.to_owned(),
            scope: PolicyScope::All,
            priority,
            definition: [("max-length".to_owned(), Value::Integer(1))].into(),
            covers_undeclared: false,
        }
    }

    #[test]
    fn matching_policy_with_the_highest_priority_applies() {
        let mut policies = Policies::default();
        for policy in [policy("all", r"^(?!amq\.).*", 0), policy("b", "orders", 1), policy("a", "^eu", 1)] {
            assert_eq!(policies.replace(&policy.name.clone(), Some(policy)), Ok(false));
        }
        let found = |name, subject| policies.find(name, subject).map(|it| it.name.as_str());
        let classic = PolicySubject::Declared(QueueType::Classic);
        let names = ["eu.orders", "us.orders", "mail", "amq.gen-1"].map(|name| found(name, classic));
        assert_eq!(names, [Some("a"), Some("b"), Some("all"), None]);
        assert_eq!(found("mail", PolicySubject::Undeclared), None);
    }

    #[test]
    fn patterns_of_a_namespace_are_bounded() {
        let mut policies = Policies::default();
        let mut set =
            |number: u64, pattern| policies.replace(&number.to_string(), Some(policy(&number.to_string(), pattern, 0)));
        assert!(matches!(set(0, "(a{100}){100}"), Err(RoutingError::InvalidArgument { .. })));
        assert!(matches!(set(0, "(unclosed"), Err(RoutingError::InvalidArgument { .. })));
        let refused = (0..100).map(|number| set(number, "a{500}")).find(Result::is_err);
        assert!(matches!(refused, Some(Err(RoutingError::TooMany { .. }))));
        assert!(policies.steps("", PolicySubject::Exchange) <= PATTERNS_SIZE_MAX);
    }
}
