//! What users may do. See `docs/reference/permissions.md`.

use std::borrow::Cow;
use std::collections::BTreeSet;

use restante_proto::auth::{Actor, Subject, UserKind};
use restante_proto::internal::{ANONYMOUS, requester_of};
use restante_proto::mqtt_topic::bridge_of;
use restante_proto::permission::{Action, Kind, Permission};
use restante_proto::queue::{default_dead_letter_queue, kept_prefix};
use restante_proto::session::{Source, group_filter, is_assigned_name, is_private_to, private_name};
use restante_proto::sharing::WhenFull;
use restante_proto::topic::escape_level;
use restante_proto::{ErrorCode, Name, NamespaceId};

use crate::filters::{overlap, with_parent};
use crate::state::{ensure, malformed, valid_name};
use crate::{Destination, Model, Need, Owner, Role, Subscribed, Table, covers};

/// One permission of a role.
#[derive(Debug, Clone)]
pub struct Grant {
    /// The permission.
    pub permission: Permission,
    /// Its action, kind and pattern as they are written, unless it is `admin` or `monitor cluster`.
    rule: Option<(Action, Kind, String)>,
}

impl Grant {
    pub(crate) fn new(permission: Permission) -> Self {
        let rule = permission.to_string().split_once(':').and_then(|(head, pattern)| {
            let (action, kind) = head.split_once(' ')?;
            let action = Action::ALL.into_iter().find(|it| it.name() == action)?;
            let kind = [Kind::Client, Kind::Queue, Kind::Topic].into_iter().find(|it| it.name() == kind)?;
            Some((action, kind, pattern.to_owned()))
        });
        Self { permission, rule }
    }

    /// The rule with the name of the actor's user filled in.
    fn rule_for(&self, actor: &Actor) -> Option<Rule<'_>> {
        let &(action, kind, ref pattern) = self.rule.as_ref()?;
        let prefix = pattern.strip_suffix('*').filter(|_| kind != Kind::Topic);
        let stem = prefix.unwrap_or(pattern);
        let stem = match actor.subject.as_ref().filter(|_| stem.contains('$')) {
            Some(user) if kind == Kind::Topic => stem.replace("${user}", &escape_level(&user.name)).into(),
            Some(user) => stem.replace("${user}", &as_segment(&user.name)).into(),
            None => stem.into(),
        };
        Some(Rule { action, kind, stem, is_prefix: prefix.is_some() })
    }
}

/// What `${user}` stands for in the name of a client or a queue.
fn as_segment(user: &str) -> String {
    let reserved_dot = user.rfind('.').filter(|_| user.ends_with(".dlq") || requester_of(user).is_some());
    let is_escaped = |at, it| matches!((at, it), (_, '%' | '/') | (0, '$')) || Some(at) == reserved_dot;
    user.char_indices()
        .map(|(at, it)| if is_escaped(at, it) { format!("%{:X}", it as u8) } else { it.into() })
        .collect()
}

/// An action on a name, on all names with a prefix, or on the topics of a filter.
struct Rule<'a> {
    action: Action,
    kind: Kind,
    stem: Cow<'a, str>,
    is_prefix: bool,
}

impl Rule<'_> {
    fn includes(&self, other: &Rule<'_>) -> bool {
        let includes_monitor = !matches!(self.action, Action::Send | Action::Publish);
        let has_action = self.action == other.action || (other.action == Action::Monitor && includes_monitor);
        match self.kind {
            kind if kind != other.kind || !has_action => false,
            Kind::Topic => covers(&self.stem, &other.stem),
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
            "consume client:*",
            "consume queue:*",
            "subscribe topic:>",
            "manage client:*",
            "manage queue:*",
            "manage topic:>",
        ],
    ),
    ("monitor", &["monitor cluster", "monitor client:*", "monitor queue:*", "monitor topic:>"]),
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

    fn rules<'a>(&'a self, actor: &'a Actor) -> impl Iterator<Item = Rule<'a>> {
        // The names of a stored user are not those of an identity provider's user who is called the same.
        let is_name_taken =
            actor.subject.iter().any(|it| it.is_external() && self.user(it.namespace, &it.name).is_some());
        let applies = move |grant: &&Grant| !(is_name_taken && grant.permission.has_placeholder());
        self.grants(actor, actor.namespace).filter(applies).filter_map(|grant| grant.rule_for(actor))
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
        self.is_admin(actor) || self.rules(actor).any(|rule| rule.includes(wanted))
    }

    /// Whether the actor has `action` on a name, or on a whole topic filter.
    pub fn permits(&self, actor: &Actor, action: Action, kind: Kind, name: &str) -> bool {
        // The queues of a shared subscription also need every topic that can feed them.
        let filter = group_filter(name).filter(|_| kind == Kind::Queue);
        let on_topics = if action == Action::Monitor { action } else { Action::Subscribe };
        let mut topics = filter.iter().flat_map(|filter| with_parent(filter, true));
        // The state topic of a bridge belongs to its client id.
        let bridge = bridge_of(name).filter(|_| (action, kind) == (Action::Publish, Kind::Topic));
        bridge.is_some_and(|client| self.permits_name(actor, Action::Manage, Kind::Client, &client))
            || (self.permits_name(actor, action, kind, name)
                && topics.all(|it| self.permits_name(actor, on_topics, Kind::Topic, it)))
    }

    fn may_subscribe_within(&self, actor: &Actor, filter: &str) -> bool {
        let subscribes = |rule: &Rule<'_>| (rule.action, rule.kind) == (Action::Subscribe, Kind::Topic);
        self.is_admin(actor) || self.rules(actor).filter(subscribes).any(|rule| overlap(&rule.stem, filter))
    }

    /// The client name of an MQTT session with this client id and expiry.
    pub fn session_name(&self, actor: &Actor, id: &Name, expiry_ms: Option<u64>) -> Name {
        let may_use = [Action::Manage, Action::Consume].into_iter().all(|it| self.permits(actor, it, Kind::Client, id));
        match &actor.subject {
            Some(user) if expiry_ms == Some(0) && !may_use && !is_assigned_name(id) => private_name(user, id),
            _ => id.clone(),
        }
    }

    fn permits_name(&self, actor: &Actor, action: Action, kind: Kind, name: &str) -> bool {
        let wanted = Rule { action, kind, stem: name.into(), is_prefix: false };
        let (Kind::Queue, Some(origin)) = (kind, name.strip_suffix(".dlq")) else {
            return self.has_rule(actor, &wanted);
        };
        // A default dead-letter queue has the permissions of its origin, and those that name it without a wildcard.
        let (kind, origin) = origin.strip_suffix(".inbox").map_or((Kind::Queue, origin), |it| (Kind::Client, it));
        let inherits = match kept_prefix(origin) {
            Some(prefix) => self.has_rule(actor, &Rule { action, kind, stem: prefix.into(), is_prefix: true }),
            None => self.permits_name(actor, action, kind, origin),
        };
        inherits || self.rules(actor).any(|rule| !rule.is_prefix && rule.includes(&wanted))
    }

    /// Whether the actor may do everything that `permission` allows.
    pub fn includes(&self, actor: &Actor, permission: &Permission) -> bool {
        match Grant::new(permission.clone()).rule_for(actor) {
            Some(rule) if rule.is_prefix => self.has_rule(actor, &rule),
            Some(rule) => self.permits(actor, rule.action, rule.kind, &rule.stem),
            None if *permission == Permission::Admin => self.is_admin(actor),
            None => self.meets(actor, &Need::MonitorCluster),
        }
    }

    /// Whether the actor lacks a permission that it had in `earlier`. Its connections then end.
    pub fn has_lost_permission(&self, earlier: &Self, actor: &Actor) -> bool {
        [Need::Admin, Need::MonitorCluster].iter().any(|need| earlier.meets(actor, need) && !self.meets(actor, need))
            || earlier.rules(actor).any(|rule| !self.has_rule(actor, &rule))
    }

    /// Whether the actor has one of the things that a request [needs](crate::needs).
    pub fn meets(&self, actor: &Actor, need: &Need) -> bool {
        let in_default = |permission| self.has(actor, NamespaceId::DEFAULT, permission);
        let on_client = |action, name: &str| self.permits_on_client(actor, action, name);
        let is_user = |name: &Name| actor.subject.as_ref().is_some_and(|it| it.name == *name && !it.is_external());
        let (namespace, owner) = (actor.namespace, Owner::of(actor));
        match need {
            Need::Server => false,
            Need::ClusterAdmin => in_default(Permission::Admin),
            Need::MonitorCluster => in_default(Permission::Admin) || in_default(Permission::MonitorCluster),
            _ if self.is_admin(actor) => true,
            Need::Admin => false,
            Need::On(action, Kind::Client, name) => on_client(*action, name),
            Need::On(action, kind, name) => self.permits(actor, *action, *kind, name),
            Need::Jobs(queue) => {
                [Action::Send, Action::Consume].into_iter().any(|it| self.permits(actor, it, Kind::Queue, queue))
            }
            Need::SubscribeWithin(filter) => self.may_subscribe_within(actor, filter),
            &Need::OnAll(action, kind) => {
                self.has_rule(actor, &Rule { action, kind, stem: "".into(), is_prefix: true })
            }
            Need::Sender(name) => self.may_send_as(actor, name),
            Need::ReplyTo(name) | Need::PrivateName(name) if actor.subject.iter().any(|it| is_private_to(name, it)) => {
                true
            }
            Need::PrivateName(name) => on_client(Action::Manage, name) && on_client(Action::Consume, name),
            Need::ReplyOn(topic) => {
                [Action::Publish, Action::Subscribe].into_iter().any(|it| self.permits(actor, it, Kind::Topic, topic))
            }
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
                queue.is_none_or(|queue| self.permits(actor, Action::Consume, Kind::Queue, &queue.name))
            }
            Need::Cursor(topic, name) => {
                let cursor = self.find(namespace, Role::Topic, topic).and_then(|log| log.topic.cursors.get(name));
                let permits = |action| self.permits(actor, action, Kind::Topic, topic);
                permits(Action::Manage)
                    || (permits(Action::Subscribe) && cursor.is_none_or(|it| owner.may_use(&it.owner)))
            }
            Need::User(name) => is_user(name),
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
        // No request may publish under `$SYS`, except for the state of a bridge.
        let is_reserved = |need: &Need| match need {
            Need::On(Action::Publish, Kind::Topic, it) => {
                it.split('.').next() == Some("$SYS") && bridge_of(it).is_none()
            }
            _ => false,
        };
        let Some(missing) = needs.iter().find(|need| is_reserved(need) || !self.meets(actor, need)) else {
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

    /// Whether listings show a destination to the actor.
    pub fn is_visible(&self, actor: &Actor, destination: &Destination) -> bool {
        destination.namespace == actor.namespace
            && !matches!(destination.role, Role::ReplyInbox | Role::Anonymous)
            && self.permits(actor, Action::Monitor, destination.kind(), &destination.name)
    }

    /// Whether an actor that may follow the jobs of a queue sees one from this sender.
    pub fn shows_job(&self, actor: &Actor, of: &Destination, sender: Option<&Owner>) -> bool {
        !of.queue.settings.private_jobs
            || sender == Some(&Owner::of(actor))
            || [Action::Consume, Action::Manage].into_iter().any(|it| self.permits(actor, it, Kind::Queue, &of.name))
    }

    /// The actor for which a subscription, a dead-letter route or a schedule of `owner` acts. A JWT's roles end with it.
    pub(crate) fn standing_actor(&self, owner: &Owner) -> Option<&Actor> {
        let actor = &self.accounts[owner];
        let claims = actor.subject.as_ref().and_then(|subject| subject.claims());
        claims.is_none_or(|it| self.now.utc < it.expires_at).then_some(actor)
    }

    fn permits_standing(&self, owner: &Owner, action: Action, kind: Kind, name: &str) -> bool {
        self.standing_actor(owner).is_some_and(|actor| self.permits(actor, action, kind, name))
    }

    /// The policy with which a subscription receives `topic`, or `None` if it is suspended. That of a shared group acts
    /// for any of its members.
    pub fn policy(&self, subscription: &Subscribed, subscriber: &Destination, topic: &str) -> Option<WhenFull> {
        let is_shared = subscriber.role == Role::Queue && subscription.by.user.is_none();
        let is_group = |it: &Source| matches!((it, it.queue()), (Source::Group { .. }, Ok(Some(queue))) if queue == subscriber.name);
        let sessions = self.sessions.values().filter(|it| is_shared && it.owner.namespace == subscriber.namespace);
        let mut owners =
            Vec::from_iter(sessions.filter(|it| it.subscriptions.keys().any(is_group)).map(|it| &it.owner));
        if owners.is_empty() {
            owners.push(&subscription.by);
        }
        owners.retain(|owner| self.permits_standing(owner, Action::Subscribe, Kind::Topic, topic));
        let may_reject = owners.iter().any(|owner| self.permits_standing(owner, Action::Manage, Kind::Topic, topic));
        (!owners.is_empty()).then_some(if may_reject { subscription.when_full } else { WhenFull::Skip })
    }

    /// Whether a subscription's owner may no longer read `filter`. For a session, that means none of its topics.
    pub fn is_suspended(&self, subscription: &Subscribed, subscriber: &Destination, filter: &str) -> bool {
        let reads_a_part = self.sessions.contains_key(&subscriber.id)
            && self.standing_actor(&subscription.by).is_some_and(|actor| self.may_subscribe_within(actor, filter));
        self.policy(subscription, subscriber, filter).is_none() && !reads_a_part
    }

    /// Whether the user who chose a dead-letter queue may no longer move messages there.
    pub fn is_route_suspended(&self, of: &Destination) -> bool {
        of.routed_by.as_ref().zip(of.retry().dead_letter_queue.as_ref()).is_some_and(|(by, to)| {
            !self.permits_standing(by, Action::Consume, of.kind(), &of.name)
                || !self.permits_standing(by, Action::Send, Kind::Queue, to)
        })
    }

    /// The name of a destination's dead-letter queue, which may not exist.
    pub fn dead_letter_queue(&self, of: &Destination) -> Name {
        let chosen = of.retry().dead_letter_queue.clone().filter(|_| !self.is_route_suspended(of));
        chosen.unwrap_or_else(|| default_dead_letter_queue(&of.name, of.is_inbox()))
    }

    /// Returns `client`, unless it has the session of another user and the actor is not an administrator.
    ///
    /// # Errors
    /// [`ErrorCode::NotOwner`] in that case.
    pub fn usable_inbox<'a>(&self, actor: &Actor, client: &'a Destination) -> Result<&'a Destination, ErrorCode> {
        let is_own = self.sessions.get(&client.id).is_none_or(|session| Owner::of(actor).may_use(&session.owner));
        ensure(is_own || self.is_admin(actor), ErrorCode::NotOwner).map(|()| client)
    }

    /// The actor's permissions as text, in alphabetical order.
    pub(crate) fn describe_permissions(&self, actor: &Actor) -> Vec<String> {
        let describe = |rule: Rule<'_>| {
            format!(
                "{} {}:{}{}",
                rule.action.name(),
                rule.kind.name(),
                rule.stem,
                if rule.is_prefix { "*" } else { "" }
            )
        };
        let mut all: BTreeSet<String> = self.rules(actor).map(describe).collect();
        all.extend(self.is_admin(actor).then(|| "admin".into()));
        all.extend(self.has(actor, NamespaceId::DEFAULT, Permission::MonitorCluster).then(|| "monitor cluster".into()));
        all.into_iter().collect()
    }
}
