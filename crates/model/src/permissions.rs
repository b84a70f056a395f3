//! What users may do. See `docs/reference/permissions.md`.

use std::borrow::Cow;
use std::collections::BTreeSet;

use restante_proto::bridge::is_end_name;
use restante_proto::messaging::internal::{ANONYMOUS, requester_of};
use restante_proto::messaging::mqtt_topic::{bridge_of, respell};
use restante_proto::messaging::session::{
    Source, client_id_of, group_filter, is_assigned_name, is_private_to, private_name,
};
use restante_proto::messaging::sharing::WhenFull;
use restante_proto::messaging::topic::{Spelling, escape_level};
use restante_proto::queue::{default_dead_letter_queue, kept_prefix};
use restante_proto::routing::{BindingTarget, is_reply_queue};
use restante_proto::security::auth::{Actor, Subject, UserKind};
use restante_proto::security::permission::{Action, Kind, Permission};
use restante_proto::{ErrorCode, MessageId, Name, NamespaceId};

use crate::filters::{overlap, with_parent};
use crate::state::{ensure, malformed, valid_name};
use crate::{Destination, Handling, Model, Need, Owner, Role, Subscribed, Table, covers, needs};

/// One permission of a role.
#[derive(Debug, Clone)]
pub struct Grant {
    /// The permission.
    pub permission: Permission,
    /// Its words and its pattern as they are written, if it has a pattern.
    rule: Option<(Action, Kind, Words, String)>,
}

/// The further words of a permission on topics.
#[derive(Debug, Clone, Copy, Default)]
struct Words {
    fallback: bool,
    deny: bool,
    mqtt: bool,
}

impl Grant {
    pub(crate) fn new(permission: Permission) -> Self {
        let rule = permission.to_string().split_once(':').and_then(|(head, pattern)| {
            let has = |word: &str| head.split(' ').any(|it| it == word);
            let action = Action::ALL.into_iter().find(|it| has(it.name()))?;
            let kind = [Kind::Client, Kind::Queue, Kind::Exchange]
                .into_iter()
                .find(|it| has(it.name()))
                .unwrap_or(Kind::Topic);
            let words = Words { fallback: has("fallback"), deny: has("deny"), mqtt: has("mqtt") };
            Some((action, kind, words, pattern.to_owned()))
        });
        Self { permission, rule }
    }

    /// The rule with the name of the actor's user and the client id filled in, if it applies to them.
    fn rule_for(&self, actor: &Actor, client_id: Option<&str>) -> Option<Rule<'_>> {
        let &(action, kind, words, ref pattern) = self.rule.as_ref()?;
        if words.fallback && client_id.is_some_and(|id| id.contains(['+', '#'])) {
            return None;
        }
        let prefix = pattern.strip_suffix('*').filter(|_| kind != Kind::Topic);
        let suffix = pattern.strip_prefix('*').filter(|_| kind != Kind::Topic && prefix.is_none());
        let stem = prefix.or(suffix).unwrap_or(pattern);
        let stem: Cow<'_, str> = match actor.subject.as_ref().filter(|_| stem.contains('$')) {
            Some(user) if kind == Kind::Topic => fill_topics(stem, words, &user.name, client_id)?.into(),
            Some(user) => stem.replace("${user}", &as_segment(&user.name)).into(),
            None => stem.into(),
        };
        let stem = if words.mqtt { Cow::Owned(respell(&stem, Spelling::Mqtt).ok()?) } else { stem };
        Some(Rule { action, kind, words, stem, is_prefix: prefix.is_some(), is_suffix: suffix.is_some() })
    }
}

/// Fills in a pattern of topics. Without a usable value there is no grant, and a deny has a wildcard at that level.
fn fill_topics(pattern: &str, words: Words, user: &str, client_id: Option<&str>) -> Option<String> {
    let (separator, any) = if words.mqtt { ("/", "+") } else { (".", "*") };
    let unusable: &[char] = if words.deny { &['+', '#'] } else { &['+', '#', '/'] };
    let spell =
        |it: &str| if words.mqtt { (!it.contains(unusable)).then(|| it.to_owned()) } else { Some(escape_level(it)) };
    // No name has control characters, so no value is mistaken for these marks.
    let marked = pattern.replace("${user}", "\u{1}").replace("${client_id}", "\u{2}");
    let levels = marked.split(separator).map(|level| {
        let parts = level.chars().map(|it| match it {
            '\u{1}' => spell(user),
            '\u{2}' => client_id.and_then(spell),
            other => Some(other.to_string()),
        });
        parts.collect::<Option<String>>().or_else(|| words.deny.then(|| any.to_owned()))
    });
    let filled = levels.collect::<Option<Vec<_>>>()?.join(separator);
    let may_add_dollar = words.deny || marked.starts_with('$') || (!words.mqtt && marked.starts_with('\u{1}'));
    (may_add_dollar || !filled.starts_with('$')).then_some(filled)
}

/// A native filter, and whether it has MQTT's rule that a leading wildcard matches no `$`.
type Topics<'a> = (&'a str, bool);

fn has_dollar_topics((filter, is_mqtt): Topics<'_>) -> bool {
    filter.starts_with('$') || (!is_mqtt && filter.starts_with(['*', '>']))
}

fn contains(one: Topics<'_>, other: Topics<'_>) -> bool {
    covers(one.0, other.0) && (has_dollar_topics(one) || !has_dollar_topics(other))
}

fn intersect(one: Topics<'_>, other: Topics<'_>) -> bool {
    let needs_dollar = one.0.starts_with('$') || other.0.starts_with('$');
    overlap(one.0, other.0) && (!needs_dollar || (has_dollar_topics(one) && has_dollar_topics(other)))
}

/// The topics that the denies among `rules` take from `grant`.
fn denied<'a>(rules: &'a [Rule<'_>], grant: &Rule<'_>) -> Vec<Topics<'a>> {
    let denies = rules.iter().filter(|it| it.words.deny && it.action == grant.action);
    denies.filter(|it| grant.words.fallback || !it.words.fallback).flat_map(|it| it.topics()).collect()
}

/// Whether one of `rules` grants `action` on all the `wanted` topics. Denies within `except` do not count.
fn gives(rules: &[Rule<'_>], action: Action, wanted: Topics<'_>, except: &[Topics<'_>]) -> bool {
    let is_harmless = |deny: Topics<'_>| !intersect(deny, wanted) || except.iter().any(|it| contains(*it, deny));
    rules.iter().filter(|rule| rule.grants(action, Kind::Topic)).any(|rule| {
        rule.topics().into_iter().any(|it| contains(it, wanted)) && denied(rules, rule).into_iter().all(is_harmless)
    })
}

/// What `${user}` stands for in the name of a client or a queue.
fn as_segment(user: &str) -> String {
    let reserved_dot = user.rfind('.').filter(|_| user.ends_with(".dlq") || requester_of(user).is_some());
    let is_escaped = |at, it| matches!((at, it), (_, '%' | '/') | (0, '$')) || Some(at) == reserved_dot;
    user.char_indices()
        .map(|(at, it)| if is_escaped(at, it) { format!("%{:X}", it as u8) } else { it.into() })
        .collect()
}

/// An action on a name, on all names with a prefix or a suffix, or on the topics of a filter.
struct Rule<'a> {
    action: Action,
    kind: Kind,
    words: Words,
    stem: Cow<'a, str>,
    is_prefix: bool,
    is_suffix: bool,
}

impl<'a> Rule<'a> {
    fn plain(action: Action, kind: Kind, stem: &'a str, is_prefix: bool) -> Self {
        Self { action, kind, words: Words::default(), stem: stem.into(), is_prefix, is_suffix: false }
    }

    fn grants(&self, action: Action, kind: Kind) -> bool {
        let includes_monitor = !matches!(self.action, Action::Send | Action::Publish);
        !self.words.deny
            && self.kind == kind
            && (self.action == action || (action == Action::Monitor && includes_monitor))
    }

    fn topics(&self) -> Vec<Topics<'_>> {
        with_parent(&self.stem, self.words.mqtt).into_iter().map(|filter| (filter, self.words.mqtt)).collect()
    }

    /// Whether it allows all that a rule on clients or queues does.
    fn includes(&self, other: &Rule<'_>) -> bool {
        match self.grants(other.action, other.kind) {
            false => false,
            _ if self.is_suffix => !other.is_prefix && other.stem.ends_with(&*self.stem),
            _ if other.is_suffix => self.is_prefix && self.stem.is_empty(),
            _ if self.is_prefix => other.stem.starts_with(&*self.stem),
            _ => !other.is_prefix && self.stem == other.stem,
        }
    }
}

const BUILT_IN_ROLES: [(&str, &[&str]); 3] = [
    ("admin", &["admin"]),
    (
        "app",
        &[
            "send client:*",
            "send queue:*",
            "publish topic:>",
            "publish exchange:*",
            "consume client:*",
            "consume queue:*",
            "subscribe topic:>",
            "subscribe exchange:*",
            "manage client:*",
            "manage queue:*",
            "manage topic:>",
            "manage exchange:*",
        ],
    ),
    ("monitor", &["monitor cluster", "monitor client:*", "monitor queue:*", "monitor topic:>", "monitor exchange:*"]),
];

pub(crate) fn built_in_roles() -> Table<Name, Vec<Grant>> {
    let mut roles = Table::default();
    for (name, permissions) in BUILT_IN_ROLES {
        let grants = permissions.iter().map(|text| Grant::new(text.parse().expect("a valid permission")));
        roles.put(valid_name(name), grants.collect());
    }
    roles
}

pub(crate) fn is_built_in(role: &str) -> bool {
    BUILT_IN_ROLES.iter().any(|(name, _)| *name == role)
}

impl Model {
    /// The roles of a user. One that is disabled or deleted has none.
    pub fn roles<'a>(&'a self, subject: &'a Subject) -> &'a [Name] {
        match self.user(subject.namespace, &subject.name) {
            Some(user) if user.disabled => &[],
            Some(user) if subject.kind == UserKind::Stored(user.id.0) => &user.roles,
            _ => subject.claimed_roles().unwrap_or_default(),
        }
    }

    /// The permissions of the actor's user, if that belongs to `namespace`.
    fn grants<'a>(&'a self, actor: &'a Actor, namespace: NamespaceId) -> impl Iterator<Item = &'a Grant> {
        let roles = actor.subject.iter().filter(move |it| it.namespace == namespace).flat_map(|it| self.roles(it));
        roles.filter_map(move |role| self.namespaces.get(&namespace)?.roles.get(role)).flatten()
    }

    fn rules<'a>(&'a self, actor: &'a Actor, session: Option<&'a str>) -> impl Iterator<Item = Rule<'a>> {
        let client_id = session.and_then(client_id_of);
        // The names of a stored user are not those of an identity provider's user who is called the same.
        let is_name_taken =
            actor.subject.iter().any(|it| it.is_external() && self.user(it.namespace, &it.name).is_some());
        let applies = move |grant: &&Grant| !(is_name_taken && grant.permission.grants_by_user_name());
        self.grants(actor, actor.namespace)
            .filter(applies)
            .filter_map(move |grant| grant.rule_for(actor, client_id.as_deref()))
    }

    /// Without authentication, an actor has every permission.
    fn has(&self, actor: &Actor, namespace: NamespaceId, permission: Permission) -> bool {
        actor.subject.is_none() || self.grants(actor, namespace).any(|grant| grant.permission == permission)
    }

    /// Whether the actor may do everything in the namespace that it acts in.
    pub fn is_admin(&self, actor: &Actor) -> bool {
        [actor.namespace, NamespaceId::DEFAULT].into_iter().any(|home| self.has(actor, home, Permission::Admin))
    }

    fn has_rule(&self, actor: &Actor, wanted: &Rule<'_>) -> bool {
        self.is_admin(actor) || self.rules(actor, None).any(|rule| rule.includes(wanted))
    }

    fn has_destination(&self, actor: &Actor) -> bool {
        self.is_admin(actor)
            || self
                .rules(actor, None)
                .any(|rule| !rule.words.deny && matches!(rule.action, Action::Send | Action::Publish))
    }

    /// Whether the actor has `action` on a name, or on a whole topic filter.
    pub fn permits(&self, actor: &Actor, action: Action, kind: Kind, name: &str) -> bool {
        self.permits_in(actor, None, action, kind, name)
    }

    /// Like [`Self::permits`], within the MQTT session with this name.
    pub fn permits_in(&self, actor: &Actor, session: Option<&str>, action: Action, kind: Kind, name: &str) -> bool {
        // The queues of a shared subscription also need every topic that can feed them.
        let filter = group_filter(name).filter(|_| kind == Kind::Queue);
        let on_topics = if action == Action::Monitor { action } else { Action::Subscribe };
        let mut topics = filter.iter().flat_map(|filter| with_parent(filter, true));
        // The state topic of a bridge belongs to its client id.
        let bridge = bridge_of(name).filter(|_| (action, kind) == (Action::Publish, Kind::Topic));
        let rules = || Vec::from_iter(self.rules(actor, session));
        let has_topics =
            |action, it: &str| self.is_admin(actor) || gives(&rules(), action, (it, session.is_some()), &[]);
        if kind != Kind::Topic {
            return self.permits_name(actor, action, kind, name) && topics.all(|it| has_topics(on_topics, it));
        }
        has_topics(action, name)
            || (bridge.is_some_and(|client| self.permits_name(actor, Action::Manage, Kind::Client, &client))
                && !denied(&rules(), &Rule::plain(action, kind, name, false))
                    .into_iter()
                    .any(|it| contains(it, (name, false))))
    }

    fn may_subscribe_within(&self, actor: &Actor, session: Option<&str>, filter: &str) -> bool {
        let rules = Vec::from_iter(self.rules(actor, session));
        let wanted = (filter, session.is_some());
        self.is_admin(actor)
            || self.silences_denials(actor)
            || rules.iter().filter(|rule| rule.grants(Action::Subscribe, Kind::Topic)).any(|rule| {
                rule.topics().into_iter().any(|it| intersect(it, wanted))
                    && !denied(&rules, rule).into_iter().any(|it| contains(it, wanted))
            })
    }

    /// Whether the actor's sessions under private names may outlive their connections.
    pub fn keeps_sessions(&self, actor: &Actor) -> bool {
        self.is_admin(actor) || self.has(actor, actor.namespace, Permission::KeepSessions)
    }

    /// Whether the actor has `silence denials`, which `admin` does not include.
    pub fn silences_denials(&self, actor: &Actor) -> bool {
        actor.subject.is_some() && self.has(actor, actor.namespace, Permission::SilenceDenials)
    }

    /// The client name of an MQTT session with this client id and expiry.
    pub fn session_name(&self, actor: &Actor, id: &Name, expiry_ms: Option<u64>) -> Name {
        let may_use = [Action::Manage, Action::Consume].into_iter().all(|it| self.permits(actor, it, Kind::Client, id));
        match &actor.subject {
            Some(user) if (expiry_ms == Some(0) || self.keeps_sessions(actor)) && !may_use && !is_assigned_name(id) => {
                private_name(user, id)
            }
            _ => id.clone(),
        }
    }

    fn permits_name(&self, actor: &Actor, action: Action, kind: Kind, name: &str) -> bool {
        // A user who may manage the end of a bridge may read its buffer and fill its dead-letter queue.
        let is_of_end = kind == Kind::Client && is_end_name(name) && matches!(action, Action::Send | Action::Consume);
        let action = if is_of_end { Action::Manage } else { action };
        let wanted = Rule::plain(action, kind, name, false);
        let (Kind::Queue, Some(origin)) = (kind, name.strip_suffix(".dlq")) else {
            return self.has_rule(actor, &wanted);
        };
        // A default dead-letter queue has the permissions of its origin, and those that name it without a wildcard.
        let (kind, origin) = origin.strip_suffix(".inbox").map_or((Kind::Queue, origin), |it| (Kind::Client, it));
        let inherits = match kept_prefix(origin) {
            Some(prefix) => self.has_rule(actor, &Rule::plain(action, kind, prefix, true)),
            None => self.permits_name(actor, action, kind, origin),
        };
        inherits || self.rules(actor, None).any(|rule| !rule.is_prefix && !rule.is_suffix && rule.includes(&wanted))
    }

    /// Whether the actor may do everything that `permission` allows.
    pub fn includes(&self, actor: &Actor, permission: &Permission) -> bool {
        let grant = Grant::new(permission.clone());
        match (permission, grant.rule_for(actor, None)) {
            (Permission::MonitorCluster, _) => self.meets(actor, &Need::MonitorCluster),
            (Permission::KeepSessions, _) => self.keeps_sessions(actor),
            (Permission::SilenceDenials, _) => self.silences_denials(actor),
            (_, None) => self.is_admin(actor),
            (_, Some(rule)) if rule.words.deny => false,
            (_, Some(rule)) if rule.words.mqtt => {
                let rules = Vec::from_iter(self.rules(actor, None));
                self.is_admin(actor) || rule.topics().into_iter().all(|it| gives(&rules, rule.action, it, &[]))
            }
            (_, Some(rule)) if rule.is_prefix || rule.is_suffix => self.has_rule(actor, &rule),
            (_, Some(rule)) => self.permits(actor, rule.action, rule.kind, &rule.stem),
        }
    }

    /// Whether the actor lacks a permission that it had in `earlier`, or its denials have become silent. Its connection, which may
    /// be that of an MQTT `session`, then ends.
    pub fn has_lost_permission(&self, earlier: &Self, actor: &Actor, session: Option<&str>) -> bool {
        let before = Vec::from_iter(earlier.rules(actor, session));
        let now = Vec::from_iter(self.rules(actor, session));
        let is_kept = |rule: &Rule<'_>| match rule.kind {
            _ if rule.words.deny || self.is_admin(actor) => true,
            Kind::Topic => rule.topics().into_iter().all(|it| gives(&now, rule.action, it, &denied(&before, rule))),
            _ => self.has_rule(actor, rule),
        };
        [Need::Admin, Need::MonitorCluster].iter().any(|need| earlier.meets(actor, need) && !self.meets(actor, need))
            || (earlier.keeps_sessions(actor) && !self.keeps_sessions(actor))
            || earlier.silences_denials(actor) != self.silences_denials(actor)
            || !before.iter().all(is_kept)
    }

    /// Whether the actor has one of the things that a request [needs](crate::needs).
    pub fn meets(&self, actor: &Actor, need: &Need) -> bool {
        self.meets_in(actor, None, need)
    }

    /// Like [`Self::meets`], within the MQTT session with this name.
    pub fn meets_in(&self, actor: &Actor, session: Option<&str>, need: &Need) -> bool {
        let in_default = |permission| self.has(actor, NamespaceId::DEFAULT, permission);
        let on_client = |action, name: &str| self.permits_on_client(actor, action, name);
        let is_user = |name: &Name| actor.subject.as_ref().is_some_and(|it| it.name == *name && !it.is_external());
        let namespace = actor.namespace;
        let owner = Owner::of(actor);
        match need {
            Need::Server => false,
            Need::ClusterAdmin => in_default(Permission::Admin),
            Need::MonitorCluster => in_default(Permission::Admin) || in_default(Permission::MonitorCluster),
            _ if self.is_admin(actor) => true,
            Need::Admin => false,
            Need::On(action, Kind::Client, name) => on_client(*action, name),
            Need::On(action, kind, name) => self.permits_in(actor, session, *action, *kind, name),
            Need::Will(topic) => {
                self.silences_denials(actor) || self.permits_in(actor, session, Action::Publish, Kind::Topic, topic)
            }
            Need::Cancel(queue) => {
                self.permits(actor, Action::Manage, Kind::Queue, queue)
                    || self.permits(actor, Action::Send, Kind::Queue, queue)
            }
            Need::Jobs(queue) => {
                [Action::Send, Action::Consume].into_iter().any(|it| self.permits(actor, it, Kind::Queue, queue))
            }
            Need::Any(kind, name) => Action::ALL.into_iter().any(|it| self.permits(actor, it, *kind, name)),
            Need::AnyDestination => self.has_destination(actor),
            Need::SubscribeWithin(filter) => self.may_subscribe_within(actor, session, filter),
            &Need::OnAll(action, kind) => self.has_rule(actor, &Rule::plain(action, kind, "", true)),
            Need::Sender(name) => self.may_send_as(actor, name),
            Need::ReplyTo(name) | Need::PrivateName(name) if actor.subject.iter().any(|it| is_private_to(name, it)) => {
                true
            }
            Need::KeptName(name) if self.keeps_sessions(actor) => self.meets(actor, &Need::PrivateName(name.clone())),
            Need::PrivateName(name) | Need::KeptName(name) => {
                on_client(Action::Manage, name) && on_client(Action::Consume, name)
            }
            Need::ReplyOn(_) if self.silences_denials(actor) => true,
            Need::ReplyOn(topic) => [Action::Publish, Action::Subscribe]
                .into_iter()
                .any(|it| self.permits_in(actor, session, it, Kind::Topic, topic)),
            Need::ReplyTo(name) => on_client(Action::Send, name) || on_client(Action::Manage, name),
            Need::Producer(id) => self.own_producer(&owner, *id).is_none_or(|producer| {
                let name = &self.destinations[&producer.sender].name;
                (is_assigned_name(name) && producer.request_id.is_none()) || self.may_send_as(actor, name)
            }),
            Need::Inbox(id) => self
                .registration(namespace, *id)
                .is_none_or(|inbox| is_assigned_name(&inbox.name) || on_client(Action::Consume, &inbox.name)),
            Need::Consumer(id) => {
                let queue = self.own_consumer(&owner, *id).and_then(|it| self.destinations.get(&it.queue.id));
                let queue = queue.filter(|it| !is_reply_queue(&it.name));
                queue.is_none_or(|queue| self.permits_in(actor, session, Action::Consume, Kind::Queue, &queue.name))
            }
            Need::Cursor(topic, name) => {
                let cursor = self.find(namespace, Role::Topic, topic).and_then(|log| log.topic.cursors.get(name));
                let permits = |action| self.permits(actor, action, Kind::Topic, topic);
                permits(Action::Manage)
                    || (permits(Action::Subscribe) && cursor.is_none_or(|it| owner.may_use(&it.owner)))
            }
            Need::User(name) => is_user(name),
            Need::UserId(id) => actor.subject.iter().any(|user| {
                let home = self.namespaces.get(&user.namespace);
                id == user.name.as_str() || home.is_some_and(|it| *id == format!("{}/{}", it.name, user.name))
            }),
            Need::Token(id) => {
                self.tokens.get(id).is_none_or(|it| it.subject.namespace != namespace || is_user(&it.subject.name))
            }
        }
    }

    /// Checks everything that a request needs.
    ///
    /// # Errors
    /// [`ErrorCode::PermissionDenied`] with the first need that is not met, in other words than a server's.
    pub fn authorize(&self, actor: &Actor, needs: &[Need]) -> Result<(), ErrorCode> {
        self.authorize_in(actor, None, needs)
    }

    /// Like [`Self::authorize`], within the MQTT session with this name.
    ///
    /// # Errors
    /// As for [`Self::authorize`].
    pub fn authorize_in(&self, actor: &Actor, session: Option<&str>, needs: &[Need]) -> Result<(), ErrorCode> {
        // No request may publish under `$SYS`, except for the state of a bridge.
        let is_reserved = |need: &Need| match need {
            Need::Will(_) if self.silences_denials(actor) => false,
            Need::On(Action::Publish, Kind::Topic, it) | Need::Will(it) => {
                it.split('.').next() == Some("$SYS") && bridge_of(it).is_none()
            }
            _ => false,
        };
        let Some(missing) = needs.iter().find(|need| is_reserved(need) || !self.meets_in(actor, session, need)) else {
            return Ok(());
        };
        ensure(*missing != Need::Server, malformed("only servers may propose the command"))?;
        let user = actor.subject.as_ref().map(|it| it.name.to_string()).unwrap_or_default();
        Err(ErrorCode::PermissionDenied { user, permission: format!("{missing:?}") })
    }

    /// Anyone may send to a reply inbox. A user who may send under its requester's name may open it.
    fn permits_on_client(&self, actor: &Actor, action: Action, name: &str) -> bool {
        match (requester_of(name), action) {
            (Some(_), Action::Send) => true,
            (Some(requester), Action::Manage | Action::Consume) => self.may_send_as(actor, requester),
            _ => self.permits(actor, action, Kind::Client, name),
        }
    }

    fn may_send_as(&self, actor: &Actor, name: &str) -> bool {
        name == ANONYMOUS || self.permits(actor, Action::Manage, Kind::Client, name)
    }

    /// Whether the actor may add a binding, and whether one that it owns is in effect.
    pub fn may_bind(&self, actor: &Actor, source: &str, target: &BindingTarget) -> bool {
        needs::bind(source, target).iter().all(|need| self.meets(actor, need))
    }

    /// Whether the actor may publish to an exchange with this routing key.
    pub fn may_publish(&self, actor: &Actor, exchange: &str, key: &str) -> bool {
        needs::publish(exchange, key).is_none_or(|need| self.meets(actor, &need))
    }

    /// Whether listings show a binding to the actor.
    pub fn may_see_binding(&self, actor: &Actor, source: &str, target: &BindingTarget) -> bool {
        self.permits(actor, Action::Monitor, Kind::Exchange, source)
            && self.permits(actor, Action::Monitor, target.kind(), target.name())
    }

    /// Whether listings show a destination to the actor.
    pub fn is_visible(&self, actor: &Actor, destination: &Destination) -> bool {
        destination.namespace == actor.namespace
            && !matches!(destination.role, Role::ReplyInbox | Role::Anonymous)
            && !(destination.role == Role::Queue && restante_proto::routing::is_reply_queue(&destination.name))
            && self.permits(actor, Action::Monitor, destination.kind(), &destination.name)
    }

    /// Whether an actor that may follow the jobs of a queue sees the job `id` from this sender.
    pub fn shows_job(&self, actor: &Actor, of: &Destination, id: MessageId, sender: Option<&Owner>) -> bool {
        self.is_own_job(&Owner::of(actor), self.job_key(of.id, id), sender) || self.shows_all_jobs(actor, of)
    }

    pub(crate) fn shows_all_jobs(&self, actor: &Actor, of: &Destination) -> bool {
        !of.queue.settings.private_jobs
            || [Action::Consume, Action::Manage].into_iter().any(|it| self.permits(actor, it, Kind::Queue, &of.name))
    }

    /// The actor for which a subscription, a dead-letter route or a schedule of `owner` acts. A JWT's roles end with it.
    pub(crate) fn standing_actor(&self, owner: &Owner) -> Option<&Actor> {
        let actor = &self.accounts[owner];
        let claims = actor.subject.as_ref().and_then(|subject| subject.claims());
        claims.is_none_or(|it| self.now.utc < it.expires_at).then_some(actor)
    }

    /// Whether a user is disabled or its JWT has expired, so that its routes hold their copies.
    pub(crate) fn is_dormant(&self, actor: &Actor) -> bool {
        let stored = actor.subject.as_ref().and_then(|it| self.user(it.namespace, &it.name));
        !self.is_before_0_5()
            && !self.is_deleted(actor)
            && (!self.is_current(actor) || stored.is_some_and(|it| it.disabled))
    }

    /// The state in which `actor` is enabled, and so has the permissions for which its routes hold copies.
    pub(crate) fn with_enabled(&self, actor: &Actor) -> Cow<'_, Self> {
        let mut model = Cow::Borrowed(self);
        if let Some(subject) = &actor.subject
            && self.user(subject.namespace, &subject.name).is_some_and(|user| user.disabled)
        {
            model.to_mut().namespaces[&subject.namespace].users[&subject.name].disabled = false;
        }
        model
    }

    /// What a route does at a full target if it has not chosen to skip, and may not make publishers wait.
    pub(crate) fn without_waiting(&self) -> Handling {
        if self.is_before_0_5() { Handling::Skip } else { Handling::Keep }
    }

    /// The policy that listings show. The default of a queue counts as skipping while no owner may manage the filter.
    pub(crate) fn shown_policy(&self, it: &Subscribed, filter: &str) -> WhenFull {
        let mut owners = self.acting_for((&it.by, &it.co_owners, &[])).into_iter();
        let is_default = !it.is_of_session && !it.is_stated && !self.is_before_0_5();
        let waits = !is_default || owners.any(|actor| self.permits(actor, Action::Manage, Kind::Topic, filter));
        if waits { it.when_full } else { WhenFull::Skip }
    }

    /// How a subscription takes `topic`, or `None` if no owner has the permission. That of a shared group acts for any of its members.
    pub fn policy(&self, subscription: &Subscribed, subscriber: &Destination, topic: &str) -> Option<Handling> {
        let is_shared = subscriber.role == Role::Queue && subscription.by.user.is_none();
        let is_group = |it: &Source| matches!((it, it.queue()), (Source::Group { .. }, Ok(Some(queue))) if queue == subscriber.name);
        let sessions = self.sessions.iter().filter(|(_, it)| is_shared && it.owner.namespace == subscriber.namespace);
        let members = sessions.filter(|(_, it)| it.subscriptions.keys().any(is_group));
        let mut owners = Vec::from_iter(members.map(|(id, it)| (&it.owner, Some(self.destinations[id].name.as_str()))));
        if owners.is_empty() {
            owners.push((&subscription.by, self.sessions.get(&subscriber.id).map(|_| subscriber.name.as_str())));
        }
        let session = self.sessions.get(&subscriber.id).map(|_| subscriber.name.as_str());
        let first = owners.iter().filter_map(|(owner, session)| Some((self.standing_actor(owner)?, *session)));
        let others = subscription.co_owners.iter().filter(|it| self.is_current(it)).map(|it| (it, session));
        let mut actors = Vec::from_iter(first.chain(others));
        actors.retain(|(actor, session)| self.permits_in(actor, *session, Action::Subscribe, Kind::Topic, topic));
        let may_reject = actors.iter().any(|(actor, _)| self.permits(actor, Action::Manage, Kind::Topic, topic));
        let all = owners.iter().map(|(owner, session)| (&self.accounts[owner], *session));
        let mut all = all.chain(subscription.co_owners.iter().map(|it| (it, session)));
        let holds = |(actor, session): (&Actor, _)| {
            self.is_dormant(actor)
                && self.with_enabled(actor).permits_in(actor, session, Action::Subscribe, Kind::Topic, topic)
        };
        match subscription.when_full {
            _ if actors.is_empty() => all.any(holds).then_some(Handling::Hold),
            WhenFull::Reject if may_reject => Some(Handling::Wait),
            WhenFull::Skip if subscription.is_stated => Some(Handling::Skip),
            _ => Some(self.without_waiting()),
        }
    }

    /// Whether a subscription's owner may no longer read `filter`. For a session, that means none of its topics.
    pub fn is_suspended(&self, subscription: &Subscribed, subscriber: &Destination, filter: &str) -> bool {
        let reads_a_part = self.sessions.contains_key(&subscriber.id)
            && self
                .standing_actor(&subscription.by)
                .is_some_and(|actor| self.may_subscribe_within(actor, Some(subscriber.name.as_str()), filter));
        self.policy(subscription, subscriber, filter).is_none_or(|it| it == Handling::Hold) && !reads_a_part
    }

    /// Whether the actor may move the dead letters of a destination to the queue that was chosen for them.
    pub(crate) fn may_use_dead_letter_queue(&self, actor: &Actor, of: &Destination) -> bool {
        of.retry().dead_letter_queue.iter().all(|to| {
            self.permits(actor, Action::Consume, of.kind(), &of.name)
                && self.permits(actor, Action::Send, Kind::Queue, to)
        })
    }

    /// Whether none of the users who chose a dead-letter queue may still move messages there.
    pub fn is_route_suspended(&self, of: &Destination) -> bool {
        of.routed_by.as_ref().filter(|_| of.retry().dead_letter_queue.is_some()).is_some_and(|by| {
            !self
                .acting_for((by, &of.route_co_owners, &of.route_editors))
                .iter()
                .any(|it| self.may_use_dead_letter_queue(it, of))
        })
    }

    /// Checks that the queue `name` is not an exclusive one of another user, unless the actor is an administrator.
    pub(crate) fn check_exclusive_user(&self, actor: &Actor, name: &str) -> Result<(), ErrorCode> {
        let Ok(of) = self.queue(actor.namespace, name) else { return Ok(()) };
        let is_exclusive = of.queue.amqp.as_ref().is_some_and(|it| it.declaration.exclusive);
        let server = of.queue.exclusive_to().map(|id| self.connections[&id].server.clone());
        let is_allowed = !is_exclusive || of.account == Owner::of(actor) || self.is_admin(actor);
        ensure(is_allowed, restante_proto::routing::RoutingError::Locked { server }.into())
    }

    /// The name of a destination's dead-letter queue, which may not exist.
    pub fn dead_letter_queue(&self, of: &Destination) -> Name {
        let chosen = of.retry().dead_letter_queue.clone().filter(|_| !self.is_route_suspended(of));
        chosen.unwrap_or_else(|| default_dead_letter_queue(&of.name, of.is_inbox()))
    }

    /// Returns `client`, unless it has the session or the bridge of another user and the actor is not an administrator.
    ///
    /// # Errors
    /// [`ErrorCode::NotOwner`] in that case.
    pub fn usable_inbox<'a>(&self, actor: &Actor, client: &'a Destination) -> Result<&'a Destination, ErrorCode> {
        let is_own = self.sessions.get(&client.id).is_none_or(|session| Owner::of(actor).may_use(&session.owner));
        ensure(is_own || self.is_admin(actor), ErrorCode::NotOwner)?;
        self.check_bridge_owner(actor, client).map(|()| client)
    }

    /// Checks that `client` is not the end of another owner's bridge, unless the actor is an administrator. One that was made without
    /// authentication has every permission, so it is not open to users either.
    pub(crate) fn check_bridge_owner(&self, actor: &Actor, client: &Destination) -> Result<(), ErrorCode> {
        let is_own = client.bridge.is_none() || Owner::of(actor) == client.account;
        ensure(is_own || self.is_admin(actor), ErrorCode::NotOwner)
    }

    /// The actor's permissions as text, in alphabetical order.
    pub(crate) fn describe_permissions(&self, actor: &Actor) -> Vec<String> {
        let describe = |rule: Rule<'_>| {
            let word = |is_set: bool, word: &'static str| if is_set { word } else { "" };
            let on = match rule.words.mqtt {
                true => format!("mqtt:{}", respell(&rule.stem, Spelling::Native).unwrap_or_default()),
                false if rule.is_suffix => format!("{}:*{}", rule.kind.name(), rule.stem),
                false => format!("{}:{}{}", rule.kind.name(), rule.stem, word(rule.is_prefix, "*")),
            };
            format!(
                "{}{}{} {on}",
                word(rule.words.fallback, "fallback "),
                word(rule.words.deny, "deny "),
                rule.action.name()
            )
        };
        let mut all: BTreeSet<String> = self.rules(actor, None).map(describe).collect();
        let held = self.grants(actor, actor.namespace).map(|grant| &grant.permission);
        all.extend(
            held.filter(|it| matches!(it, Permission::KeepSessions | Permission::SilenceDenials))
                .map(Permission::to_string),
        );
        all.extend(self.is_admin(actor).then(|| "admin".into()));
        all.extend(self.has(actor, NamespaceId::DEFAULT, Permission::MonitorCluster).then(|| "monitor cluster".into()));
        all.into_iter().collect()
    }
}
