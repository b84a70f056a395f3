//! Permissions on topics: denies, fallbacks, MQTT patterns and the client id.

use std::collections::{BTreeMap, BTreeSet};

use super::{Action, CLIENT_ID, Grants, Kind, Rule, USER};
use crate::messaging::mqtt_topic::respell;
use crate::messaging::session::{client_id_of, is_hidden, plain_filters};
use crate::messaging::topic::{Spelling, covers_filter, escape_level, filters_overlap};

/// A set of topics.
#[derive(Debug, Clone, Copy)]
pub(super) struct Topics<'a> {
    /// A topic or a filter, in the native spelling.
    pub filter: &'a str,
    /// Whether a leading wildcard leaves out the topics that start with `$`.
    pub is_mqtt: bool,
}

impl Topics<'_> {
    fn hides(self, filter: &str) -> bool {
        self.is_mqtt && is_hidden(filter, self.filter)
    }

    pub(super) fn covers(self, other: Topics<'_>) -> bool {
        let has_more = self.is_mqtt && !other.is_mqtt && other.filter.starts_with(['*', '>']);
        covers_filter(self.filter, other.filter) && !self.hides(other.filter) && !has_more
    }

    fn overlaps(self, other: Topics<'_>) -> bool {
        filters_overlap(self.filter, other.filter) && !self.hides(other.filter) && !other.hides(self.filter)
    }
}

/// Converts the pattern of an `mqtt:` permission to the native spelling.
pub(super) fn parse_mqtt_pattern(pattern: &str) -> Result<String, &'static str> {
    let may_form_escape = |level: &str| {
        let mut rests = level.split(USER).skip(1).chain(level.split(CLIENT_ID).skip(1));
        level.contains('%')
            || level.contains("}${")
            || rests.any(|rest| rest.starts_with(['2', '3', '5', 'A', 'B', 'E', 'F']))
    };
    if pattern.split('/').any(|level| level.contains("${") && may_form_escape(level)) {
        return Err("a placeholder could form an escape such as %2F with the rest of its level; make it a whole level");
    }
    respell(pattern, Spelling::Mqtt).map_err(|_| "in an MQTT pattern, + is a whole level and # the whole last level")
}

impl Rule {
    /// The topics of the pattern. MQTT's `a/#` is both `a.>` and `a`.
    pub(super) fn topics(&self) -> impl Iterator<Item = Topics<'_>> {
        let is_mqtt = self.form.is_mqtt;
        plain_filters(&self.pattern, is_mqtt).map(move |filter| Topics { filter, is_mqtt })
    }

    /// Fills in the placeholders of a pattern of topics. If a value is missing or could widen the pattern, a grant has
    /// no effect, and a deny applies to every value.
    pub(super) fn fill_topics(&self, user: &str, client_id: Option<&str>) -> Option<Self> {
        let is_deny = self.form.is_deny;
        let spell = |value: &str| match self.form.is_mqtt {
            false => Some(escape_level(value)),
            true if value.contains(['+', '#']) || (value.contains('/') && !is_deny) => None,
            true => respell(value, Spelling::Mqtt).ok(),
        };
        // One pass, because a value may itself look like a placeholder.
        let fill = |level: &str| {
            let mut parts = level.split("${");
            let mut filled = parts.next()?.to_owned();
            for part in parts {
                let (name, rest) = part.split_once('}')?;
                filled.push_str(&spell(if name == "user" { user } else { client_id? })?);
                filled.push_str(rest);
            }
            Some(filled)
        };
        let levels = self.pattern.split('.').map(|level| fill(level).or_else(|| is_deny.then(|| "*".to_owned())));
        let pattern = levels.collect::<Option<Vec<_>>>()?.join(".");
        // Otherwise a client could call itself `$SYS`.
        let starts_with_value =
            self.pattern.starts_with(CLIENT_ID) || (self.form.is_mqtt && self.pattern.starts_with(USER));
        let is_widened = starts_with_value && pattern.starts_with('$');
        (is_deny || !is_widened).then(|| Self { pattern: pattern.into(), ..*self })
    }
}

impl Grants {
    /// The grants of the MQTT session with this name, or unchanged grants for `None`. In a session, `${client_id}` has a value,
    /// and a filter with a leading wildcard asks for no topic that starts with `$`.
    #[must_use]
    pub fn in_session(mut self, session: Option<&str>) -> Self {
        let Some(session) = session else { return self };
        self.is_session = true;
        // A fallback is meant for all users, and Mosquitto gives none to an id with a wildcard.
        if session.contains(['+', '#']) && client_id_of(session).is_some_and(|id| id.contains(['+', '#'])) {
            for rules in [&mut self.rules, &mut self.denies, &mut self.per_client] {
                rules.retain(|rule| !rule.form.is_fallback);
            }
        }
        if let Some(subject) = self.actor.subject.clone().filter(|_| !self.per_client.is_empty()) {
            let id = client_id_of(session);
            self.denies.retain(|rule| !rule.form.has_client_id);
            for rule in std::mem::take(&mut self.per_client) {
                self.add(rule.fill_topics(&subject.name, id.as_deref()));
            }
        }
        self
    }

    /// Whether a session may subscribe to `filter`. That takes some of its topics, unless denials are silent.
    pub fn may_subscribe_within(&self, filter: &str) -> bool {
        let wanted = self.topics(filter);
        let gives_some = |rule: &Rule| {
            rule.topics().any(|it| it.overlaps(wanted)) && !self.denied_to(rule).any(|it| it.covers(wanted))
        };
        self.is_admin || self.silences_denials || self.rules_for(Action::Subscribe, Kind::Topic).any(gives_some)
    }

    /// The topics that the actor means by `filter`.
    pub(super) fn topics<'a>(&self, filter: &'a str) -> Topics<'a> {
        Topics { filter, is_mqtt: self.is_session }
    }

    /// Whether one grant covers all the `wanted` topics, and no deny takes any of them from it.
    pub(super) fn allows_topics(&self, action: Action, wanted: Topics<'_>) -> bool {
        self.covers_topics(action, wanted, |_| false)
    }

    /// Whether these grants allow all that `earlier` did on topics.
    pub(super) fn keeps_topics(&self, earlier: &Self) -> bool {
        let granted = BTreeSet::from_iter(&self.rules);
        let denied = BTreeSet::from_iter(&earlier.denies);
        let has_new_deny = self.denies.iter().any(|deny| !denied.contains(deny));
        // The denies that applied before are found once per action and rank. Once per grant, that takes cubic time.
        let mut applied: BTreeMap<(Action, bool), BTreeSet<(&str, bool)>> = BTreeMap::new();
        earlier.rules.iter().filter(|rule| rule.kind == Kind::Topic).all(|rule| {
            if !has_new_deny && granted.contains(rule) {
                return true;
            }
            let applied = applied.entry((rule.action, rule.form.is_fallback)).or_insert_with(|| {
                let denies = self.denies.iter().flat_map(|deny| deny.topics());
                let old = denies.filter(|topics| earlier.denied_to(rule).any(|it| it.covers(*topics)));
                old.map(|it| (it.filter, it.is_mqtt)).collect()
            });
            let applied = &*applied;
            rule.topics()
                .all(|wanted| self.covers_topics(rule.action, wanted, |it| applied.contains(&(it.filter, it.is_mqtt))))
        })
    }

    /// Whether a deny, other than a fallback, forbids publishing to `topic`.
    pub(super) fn denies_publish(&self, topic: &str) -> bool {
        self.denied(Action::Publish, false).any(|it| it.overlaps(self.topics(topic)))
    }

    fn covers_topics(&self, action: Action, wanted: Topics<'_>, ignores: impl Fn(Topics<'_>) -> bool) -> bool {
        // The same denies limit all grants with one action and rank, so a check examines them only once.
        let mut examined = Vec::new();
        self.rules_for(action, Kind::Topic).filter(|rule| rule.topics().any(|it| it.covers(wanted))).any(|rule| {
            let class = (rule.action, rule.form.is_fallback);
            if examined.contains(&class) {
                return false;
            }
            let is_denied = self.denied_to(rule).any(|it| it.overlaps(wanted) && !ignores(it));
            examined.extend(is_denied.then_some(class));
            !is_denied
        })
    }

    /// The topics that denies take from `grant`.
    fn denied_to(&self, grant: &Rule) -> impl Iterator<Item = Topics<'_>> {
        self.denied(grant.action, grant.form.is_fallback)
    }

    fn denied(&self, action: Action, with_fallbacks: bool) -> impl Iterator<Item = Topics<'_>> {
        let denies =
            self.denies.iter().filter(move |it| it.action == action && (with_fallbacks || !it.form.is_fallback));
        denies.flat_map(|deny| deny.topics())
    }
}

#[cfg(test)]
mod tests {
    use super::super::Permission;
    use super::super::tests::grants;
    use super::Action::*;
    use super::Kind::*;
    use crate::release::Release;

    #[test]
    fn new_words_round_trip_and_need_the_new_release() {
        for text in [
            "keep sessions",
            "silence denials",
            "deny publish topic:a.>",
            "fallback subscribe topic:a",
            "publish topic:a.${client_id}",
            "subscribe mqtt:v1.2/+/a b*/#",
            "fallback deny publish mqtt:dev-${client_id}/${user}",
        ] {
            let permission: Permission = text.parse().unwrap();
            assert_eq!((permission.to_string().as_str(), Release::of(&permission)), (text, Release::V0_3));
        }
        for bad in [
            "deny admin",
            "deny send queue:a",
            "deny manage topic:a",
            "send mqtt:a",
            "send queue:${client_id}",
            "publish topic:a${client_id}",
            "publish mqtt:a/#/b",
            "publish mqtt:%${client_id}",
            "publish mqtt:${client_${user}id}",
        ] {
            assert!(bad.parse::<Permission>().is_err(), "{bad}");
        }
    }

    #[test]
    fn deny_holds_for_filters_shared_queues_and_bridges() {
        let denies = ["deny subscribe mqtt:a/pay/#", "deny publish topic:>"];
        let grants = grants("u", &[&["subscribe topic:>", "consume queue:*", "manage client:*"][..], &denies].concat());
        for filter in ["a.pay", "a.pay.x", "a.*", "*.pay", ">"] {
            assert!(!grants.allows(Subscribe, Topic, filter) && !grants.allows(Monitor, Topic, filter), "{filter}");
        }
        assert!(grants.allows(Subscribe, Topic, "a.b.>") && grants.allows(Consume, Queue, "$share/g/b/#"));
        assert!(!grants.allows(Consume, Queue, "$share/g/a/+") && !grants.allows(Consume, Queue, "$share/g/a/+.dlq"));
        assert!(grants.may_subscribe_within(">") && !grants.may_subscribe_within("a.pay.*"));
        assert!(!grants.allows(Publish, Topic, "$SYS.broker.connection.b.state"));
    }

    #[test]
    fn mqtt_wildcard_gives_no_dollar_topics() {
        let grants = grants("u", &["subscribe mqtt:#"]);
        assert!(grants.allows(Subscribe, Topic, "a.>") && !grants.allows(Subscribe, Topic, "$a"));
        assert!(!grants.allows(Subscribe, Topic, ">"), "a native filter would match them");
        assert!(grants.in_session(Some("c")).allows(Subscribe, Topic, ">"));
    }

    #[test]
    fn client_id_never_widens_a_pattern() {
        for permission in ["subscribe topic:${client_id}.>", "subscribe mqtt:${client_id}/#"] {
            let of = |session| grants("a", &[permission]).in_session(session);
            assert!(of(Some("a")).allows(Subscribe, Topic, "a.b.c") && !of(None).allows(Subscribe, Topic, "a.b.c"));
            assert!(of(Some("$auto-user/a/x.dlq")).allows(Subscribe, Topic, "x%2Edlq.c"));
            for id in ["+", "#", "*", ">", "a/b", "a.b", "$SYS", "${user}"] {
                assert!(!["a.b.c", "$SYS.x"].iter().any(|it| of(Some(id)).allows(Subscribe, Topic, it)), "{id}");
            }
        }
        let denied = grants("a", &["publish topic:>", "deny publish topic:d.${client_id}"]);
        assert!(!denied.allows(Publish, Topic, "d.x") && denied.in_session(Some("y")).allows(Publish, Topic, "d.x"));
    }

    #[test]
    fn many_overlapping_grants_and_denies_are_compared() {
        let pair = |n| [format!("publish topic:a.*.{n}"), format!("deny publish topic:a.{n}.*")];
        let texts = Vec::from_iter((0..300).flat_map(pair));
        let with = |last: &'static str| grants("a", &Vec::from_iter(texts.iter().map(String::as_str).chain([last])));
        let earlier = with("deny publish topic:b");
        assert!(with("publish topic:b").includes_all(&earlier) && with("deny publish topic:c").includes_all(&earlier));
        assert!(!with("deny publish topic:a.x.0").includes_all(&earlier));
    }

    #[test]
    fn new_deny_is_a_revocation() {
        let all = grants("a", &["publish topic:>"]);
        let most = grants("a", &["publish topic:>", "deny publish topic:a"]);
        assert!(all.includes_all(&most) && !most.includes_all(&all));
        assert!(grants("a", &["publish topic:>", "deny publish topic:a", "send queue:q"]).includes_all(&most));
    }
}
