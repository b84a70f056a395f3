//! Checks a subscriber's permissions on one published topic. This runs for every subscriber, so it builds no [`Grants`](super::Grants).

use std::borrow::Cow;

use super::topics::Topics;
use super::{Action, Kind, Permission, Rule, USER};
use crate::messaging::mqtt_topic::respell;
use crate::messaging::session::{client_id_of, is_assigned_name};
use crate::messaging::topic::{Spelling, escape_level};
use crate::security::auth::Subject;
use crate::types::NamespaceId;

/// The delivery of a published topic to one subscriber.
#[derive(Debug)]
pub struct Delivery<'a> {
    topic: &'a str,
    client_id: Option<Cow<'a, str>>,
    is_id_in_topic: bool,
    class: DeliveryClass,
}

/// Deliveries of one topic to one user have the same [`TopicRights`] if they have the same class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct DeliveryClass {
    has_id: bool,
    has_wildcard: bool,
    has_fallbacks: bool,
}

/// What a subscriber may do on one topic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TopicRights {
    /// Whether it has [`Action::Subscribe`].
    pub subscribes: bool,
    /// Whether it has [`Action::Manage`].
    pub manages: bool,
}

impl TopicRights {
    /// The rights of an administrator.
    pub const ALL: Self = Self { subscribes: true, manages: true };
}

/// Whether `topic` contains `value` as a placeholder would spell it.
fn occurs_in(topic: &str, value: &str) -> bool {
    if !value.contains(['/', '.', '*', '>', '%']) {
        return topic.contains(value);
    }
    topic.contains(&escape_level(value)) || respell(value, Spelling::Mqtt).is_ok_and(|it| topic.contains(&it))
}

/// Like [`client_id_of`], but borrows an id that has no escapes.
fn borrow_client_id(session: &str) -> Option<Cow<'_, str>> {
    match session.rsplit_once('/').filter(|_| is_assigned_name(session)) {
        None => Some(Cow::Borrowed(session)),
        Some((_, id)) if !id.is_empty() && !id.contains(['%', '$']) => Some(Cow::Borrowed(id)),
        Some(_) => client_id_of(session).map(|id| Cow::Owned(id.as_str().to_owned())),
    }
}

impl<'a> Delivery<'a> {
    /// The delivery of `topic`, which has no wildcards, to the MQTT session with this name or to another subscriber.
    pub fn new(topic: &'a str, session: Option<&'a str>) -> Self {
        let client_id = session.and_then(borrow_client_id);
        let id = client_id.as_deref();
        let has_wildcard = id.is_some_and(|id| id.contains(['+', '#']));
        let has_fallbacks = !(has_wildcard && session.is_some_and(|name| name.contains(['+', '#'])));
        let class = DeliveryClass { has_id: id.is_some(), has_wildcard, has_fallbacks };
        let is_id_in_topic = id.is_some_and(|id| occurs_in(topic, id));
        Self { topic, client_id, is_id_in_topic, class }
    }

    /// Its class, or `None` if the topic contains the client id, so that a pattern may match for this client alone.
    pub fn class(&self) -> Option<DeliveryClass> {
        (!self.is_id_in_topic).then_some(self.class)
    }

    /// What [`Grants`](super::Grants) with these arguments would allow. Adds to `filled` the number of patterns that it had to fill in.
    pub fn rights<'p>(
        &self,
        namespace: NamespaceId,
        subject: &Subject,
        permissions: impl IntoIterator<Item = &'p Permission>,
        filled: &mut u64,
    ) -> TopicRights {
        let is_at_home = subject.namespace == namespace;
        let mut manages = false;
        // The first matching rule in this order decides: deny, grant, fallback deny, fallback grant.
        let mut deciding: Option<(bool, bool)> = None;
        for permission in permissions {
            match permission {
                Permission::Admin if is_at_home || subject.namespace == NamespaceId::DEFAULT => {
                    return TopicRights::ALL;
                }
                Permission::Rule(rule) if is_at_home && self.matches(rule, &subject.name, filled) => {
                    let rank = (rule.form.is_fallback, !rule.form.is_deny);
                    match rule.action {
                        Action::Manage => manages = true,
                        _ => deciding = Some(deciding.map_or(rank, |it| it.min(rank))),
                    }
                }
                _ => {}
            }
        }
        TopicRights { subscribes: deciding.is_some_and(|(_, is_grant)| is_grant), manages }
    }

    /// Whether `rule` is for subscribing to the topic or for managing it.
    fn matches(&self, rule: &Rule, user: &str, filled: &mut u64) -> bool {
        let is_relevant = rule.kind == Kind::Topic && matches!(rule.action, Action::Subscribe | Action::Manage);
        if !is_relevant || (rule.form.is_fallback && !self.class.has_fallbacks) {
            return false;
        }
        let covers = |rule: &Rule| rule.topics().any(|it| it.covers(Topics { filter: self.topic, is_mqtt: false }));
        if !rule.pattern.contains("${") {
            return covers(rule);
        }
        // A deny applies to every value in place of one that is missing or has a wildcard.
        let may_widen =
            rule.form.is_deny && (!self.class.has_id || self.class.has_wildcard || user.contains(['+', '#']));
        let lacks_value = (rule.form.has_client_id && !self.is_id_in_topic)
            || (rule.pattern.contains(USER) && !occurs_in(self.topic, user));
        if lacks_value && !may_widen {
            return false;
        }
        *filled += 1;
        rule.fill_topics(user, self.client_id.as_deref()).as_ref().is_some_and(covers)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::grants;
    use super::*;

    /// The rights, which must be those of `Grants`, and the number of patterns that were filled in.
    fn check(user: &str, texts: &[&str], session: Option<&str>, topic: &str) -> (TopicRights, u64) {
        let grants = grants(user, texts).in_session(session);
        let mut filled = 0;
        let permissions: Vec<Permission> = texts.iter().map(|it| it.parse().unwrap()).collect();
        let subject = grants.actor().subject.as_ref().unwrap();
        let rights = Delivery::new(topic, session).rights(grants.namespace(), subject, &permissions, &mut filled);
        let expected = [Action::Subscribe, Action::Manage].map(|it| grants.allows(it, Kind::Topic, topic));
        assert_eq!([rights.subscribes, rights.manages], expected, "{user} {texts:?} {session:?} {topic}");
        (rights, filled)
    }

    #[test]
    fn rights_are_those_of_grants_and_equal_within_a_class() {
        let texts = [
            "admin",
            "manage topic:d.${user}",
            "subscribe mqtt:#",
            "subscribe topic:d.${client_id}",
            "deny subscribe mqtt:d/${client_id}/#",
            "deny subscribe mqtt:d/${user}-${client_id}",
            "fallback subscribe topic:>",
            "fallback subscribe mqtt:${client_id}/#",
            "fallback deny subscribe mqtt:d/${user}",
        ];
        let sessions =
            ["a", "z", "a/b", "a.b", "+", "z#", "$s", "$auto-user/a/a", "$auto-user/a/a%2Fb", "$auto-user/a/$0"];
        for pair in texts.into_iter().flat_map(|one| texts.map(|other| [one, other])) {
            let topics = ["a", "d.a", "d.a.b", "d.a%2Eb", "d.a/b", "d.a-a", "d.+", "$s"];
            for (user, topic) in topics.into_iter().flat_map(|topic| [("a", topic), ("+", topic)]) {
                let mut seen = Vec::new();
                for session in sessions.into_iter().map(Some).chain([None]) {
                    let class = Delivery::new(topic, session).class();
                    let rights = check(user, &pair, session, topic).0;
                    seen.push((class, rights));
                    assert!(
                        class.is_none() || seen.iter().all(|it| it.0 != class || it.1 == rights),
                        "{pair:?} {topic}"
                    );
                }
            }
        }
    }

    #[test]
    fn broadcast_fills_in_no_pattern() {
        let texts = ["fallback subscribe mqtt:all/#", "subscribe mqtt:${user}/#", "deny subscribe mqtt:+/${client_id}"];
        let (rights, filled) = check("fleet", &texts, Some("$auto-user/fleet/d1"), "all.update");
        assert_eq!((rights.subscribes, filled), (true, 0));
        assert!(Delivery::new("all.update", Some("d1")).class().is_some());
    }
}
