//! Permissions, and the check of an action against those of a user.
//!
//! A permission is written `ACTION KIND:PATTERN`, such as `send queue:jobs`. A few have no pattern, such as `admin`.
//! Nothing is allowed unless a permission allows it.
//!
//! | kind | pattern |
//! |---|---|
//! | `client` | a name, or a prefix followed by `*` |
//! | `queue`, `exchange` | the same, or `*` followed by a suffix |
//! | `topic` | a topic filter, such as `orders.*.eu` or `orders.>` |
//! | `mqtt` | topics, by an MQTT filter with MQTT's rules, such as `orders/#` |
//!
//! `${user}` in a pattern stands for the user's name. It must be a whole level of a topic, or a whole segment between
//! the slashes of another name. The separator is escaped in the user's name, so the names of two users never overlap.
//!
//! `publish` and `subscribe` on topics may follow `deny`, which overrides grants, and `fallback` or `fallback deny`, which apply only where no
//! other permission does. In their patterns, `${client_id}` stands for the id of an MQTT client.

mod delivery;
mod topics;
mod wildcard;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use self::delivery::{Delivery, DeliveryClass, TopicRights};
pub use self::wildcard::Wildcard;
use crate::bridge::is_end_name;
use crate::messaging::internal::escape_segment;
use crate::messaging::mqtt_topic::{bridge_of, respell};
use crate::messaging::session::{group_filter, plain_filters};
use crate::messaging::sharing::{Address, WhenFull};
use crate::messaging::topic::{self, Spelling};
use crate::queue::kept_prefix;
use crate::release::Release;
use crate::security::auth::{Actor, Subject, TokenId};
use crate::types::{ConsumerId, ErrorCode, Name, NamespaceId, ProducerId, RegistrationId};

/// The placeholder for the user's name.
const USER: &str = "${user}";
/// The placeholder for the id of an MQTT client.
const CLIENT_ID: &str = "${client_id}";

/// What a permission allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Send to a client's inbox or to a queue.
    Send,
    /// Publish to a topic or an exchange.
    Publish,
    /// Receive, peek at and ack the messages of an inbox or a queue.
    Consume,
    /// Subscribe to a topic, and read its retained messages. For an exchange, bind from it.
    Subscribe,
    /// Create, change, purge and delete. For a client, also send under its name.
    Manage,
    /// See in listings, presence and metrics. `Consume`, `Subscribe` and `Manage` include it.
    Monitor,
}

impl Action {
    /// Every action.
    pub const ALL: [Self; 6] = [Self::Send, Self::Publish, Self::Consume, Self::Subscribe, Self::Manage, Self::Monitor];

    /// The action's name in a permission.
    pub fn name(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Publish => "publish",
            Self::Consume => "consume",
            Self::Subscribe => "subscribe",
            Self::Manage => "manage",
            Self::Monitor => "monitor",
        }
    }

    /// The kinds of name that the action applies to.
    pub fn kinds(self) -> &'static [Kind] {
        match self {
            Self::Send | Self::Consume => &[Kind::Client, Kind::Queue],
            Self::Publish | Self::Subscribe => &[Kind::Topic, Kind::Exchange],
            Self::Manage | Self::Monitor => &[Kind::Client, Kind::Queue, Kind::Topic, Kind::Exchange],
        }
    }

    fn includes(self, other: Self) -> bool {
        self == other || (other == Self::Monitor && matches!(self, Self::Consume | Self::Subscribe | Self::Manage))
    }
}

/// What a name in a permission stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A client with its inbox.
    Client,
    /// A queue.
    Queue,
    /// A topic.
    Topic,
    /// An exchange.
    Exchange,
}

impl Kind {
    /// The kind's name in a permission.
    pub fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Queue => "queue",
            Self::Topic => "topic",
            Self::Exchange => "exchange",
        }
    }
}

/// An action on the names that match a pattern.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    action: Action,
    kind: Kind,
    /// A topic filter, or else a name, a prefix or a suffix without its `*`.
    pattern: Arc<str>,
    wildcard: Wildcard,
    form: Form,
}

/// What only a rule for `publish` or `subscribe` can have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Form {
    is_fallback: bool,
    is_deny: bool,
    /// Whether the pattern is written and matched as in MQTT. It is held in the native spelling.
    is_mqtt: bool,
    has_client_id: bool,
}

impl Rule {
    /// Whether the pattern matches every client or queue that `pattern` does.
    fn covers(&self, pattern: &str, wildcard: Wildcard) -> bool {
        (wildcard == Wildcard::None || wildcard == self.wildcard || self.pattern.is_empty())
            && self.wildcard.matches(&self.pattern, pattern)
    }

    /// The rule as it applies to `user` outside an MQTT session, if it does.
    fn for_user(&self, user: &str) -> Option<Self> {
        match self.kind {
            _ if !self.pattern.contains("${") => Some(self.clone()),
            _ if self.form.has_client_id && !self.form.is_deny => None,
            Kind::Topic => self.fill_topics(user, None),
            _ => Some(Self { pattern: self.pattern.replace(USER, &escape_segment(user)).into(), ..*self }),
        }
    }
}

/// One permission of a role. It is displayed, parsed and encoded as the [text](self) that users write.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    /// Everything in the user's namespace, including its users, roles and tokens. In the default namespace, also
    /// servers, backups and all other namespaces.
    Admin,
    /// The status and metrics of the servers. It has no effect outside the default namespace.
    MonitorCluster,
    /// An action on some names.
    Rule(Rule),
    /// Persistent MQTT sessions with any client id, under [private names](crate::messaging::session::private_name).
    KeepSessions,
    /// An MQTT client keeps its connection after a forbidden publish, and may name any filter, will and Response Topic.
    /// It gives no topic.
    SilenceDenials,
}

impl Permission {
    /// The permission for `action` on exactly one name, or on a topic filter.
    pub fn on(action: Action, kind: Kind, name: &str) -> Self {
        Self::Rule(Rule { action, kind, pattern: name.into(), wildcard: Wildcard::None, form: Form::default() })
    }

    /// The permission for `action` on all names of a kind.
    pub fn on_all(action: Action, kind: Kind) -> Self {
        let (pattern, wildcard) = if kind == Kind::Topic { (">", Wildcard::None) } else { ("", Wildcard::Trailing) };
        Self::Rule(Rule { action, kind, pattern: pattern.into(), wildcard, form: Form::default() })
    }

    /// Whether it is a grant whose pattern contains `${user}`.
    pub fn grants_by_user_name(&self) -> bool {
        matches!(self, Self::Rule(rule) if !rule.form.is_deny && rule.pattern.contains(USER))
    }

    /// Whether its effect can differ between the MQTT sessions of one user.
    pub fn depends_on_client_id(&self) -> bool {
        matches!(self, Self::Rule(rule) if rule.form.has_client_id || rule.form.is_fallback)
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Admin => f.write_str("admin"),
            Self::MonitorCluster => f.write_str("monitor cluster"),
            Self::KeepSessions => f.write_str("keep sessions"),
            Self::SilenceDenials => f.write_str("silence denials"),
            Self::Rule(Rule { action, kind, pattern, wildcard, form }) => {
                f.write_str(if form.is_fallback { "fallback " } else { "" })?;
                f.write_str(if form.is_deny { "deny " } else { "" })?;
                if form.is_mqtt
                    && let Ok(pattern) = respell(pattern, Spelling::Native)
                {
                    return write!(f, "{} mqtt:{pattern}", action.name());
                }
                write!(f, "{} {}:{}", action.name(), kind.name(), wildcard.join(pattern))
            }
        }
    }
}

/// What to do about the lack of `permission`. `show` and `grant` name the requests that show and add permissions.
pub fn denial_advice(permission: &str, show: &str, grant: &str) -> String {
    let rest = permission.strip_prefix("publish ").or_else(|| permission.strip_prefix("subscribe "));
    if rest.is_some_and(|rest| !rest.starts_with("exchange:")) {
        format!("an administrator can add it with {grant}, unless {show} shows a matching deny")
    } else {
        format!("an administrator can add it to one of the user's roles with {grant}")
    }
}

/// A string that is not a permission.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid permission {given:?}: {advice}")]
pub struct BadPermission {
    /// The rejected string, truncated to 80 characters.
    pub given: String,
    /// How to correct it.
    pub advice: &'static str,
}

impl FromStr for Permission {
    type Err = BadPermission;

    fn from_str(text: &str) -> Result<Self, BadPermission> {
        match text {
            "admin" => Ok(Self::Admin),
            "monitor cluster" => Ok(Self::MonitorCluster),
            "keep sessions" => Ok(Self::KeepSessions),
            "silence denials" => Ok(Self::SilenceDenials),
            _ => parse_rule(text)
                .map(Self::Rule)
                .map_err(|advice| BadPermission { given: text.chars().take(80).collect(), advice }),
        }
    }
}

fn parse_rule(text: &str) -> Result<Rule, &'static str> {
    const SYNTAX: &str = "write ACTION KIND:PATTERN, such as `send queue:jobs`, or `monitor cluster`, or `admin`";
    let (is_fallback, text) = text.strip_prefix("fallback ").map_or((false, text), |rest| (true, rest));
    let (is_deny, text) = text.strip_prefix("deny ").map_or((false, text), |rest| (true, rest));
    let (action, rest) = text.split_once(' ').ok_or(SYNTAX)?;
    let (kind, pattern) = rest.split_once(':').ok_or(SYNTAX)?;
    let action = (Action::ALL.into_iter().find(|known| known.name() == action))
        .ok_or("the actions are send, publish, consume, subscribe, manage and monitor")?;
    let form = Form { is_fallback, is_deny, is_mqtt: kind == "mqtt", has_client_id: pattern.contains(CLIENT_ID) };
    if form != Form::default() && (kind == "exchange" || !matches!(action, Action::Publish | Action::Subscribe)) {
        return Err("only publish and subscribe can have deny, fallback, mqtt: or ${client_id}, and only on topics");
    }
    let kind = *action.kinds().iter().find(|known| form.is_mqtt || known.name() == kind).ok_or(
        "send and consume apply to `client` and `queue`, publish and subscribe to `topic` and `exchange`, and manage and \
         monitor to all four",
    )?;
    let (stem, wildcard) = if kind == Kind::Topic { (pattern, Wildcard::None) } else { Wildcard::split(pattern) };
    let is_delimited =
        |separator: char| pattern.split(separator).all(|part| matches!(part, USER | CLIENT_ID) || !part.contains("${"));
    let users = pattern.matches(USER).count();
    let client_ids = pattern.matches(CLIENT_ID).count();
    Err(match kind {
        _ if !Name::is_valid(pattern) => "a pattern has 1 to 255 bytes and no control characters",
        _ if pattern.matches("${").count() > users + client_ids => "the placeholders are ${user} and ${client_id}",
        _ if users.max(client_ids) > 2 => "a placeholder may occur at most twice",
        _ if form.is_mqtt => {
            return Ok(Rule {
                action,
                kind,
                pattern: topics::parse_mqtt_pattern(pattern)?.into(),
                wildcard: Wildcard::None,
                form,
            });
        }
        Kind::Topic if !topic::is_filter(pattern) => {
            "in a topic pattern, * is a whole level and > the whole last level"
        }
        Kind::Client | Kind::Queue | Kind::Exchange if stem.contains('*') || stem == ">" || stem.ends_with(".>") => {
            "the only wildcard here is one * at the end, as in jobs.*, or for queues and exchanges at the start"
        }
        // Listings find the clients that a user may see as ranges of names.
        Kind::Client if wildcard == Wildcard::Leading => "a pattern of clients can have a * only at the end",
        Kind::Queue if wildcard == Wildcard::Leading && matches!(stem.rsplit_once('.'), Some((_, "dlq"))) => {
            "a wildcard matches no default dead-letter queue; name it in full, or grant the permission on its origin"
        }
        Kind::Topic if !is_delimited('.') => {
            "a placeholder must be a whole level, as in devices.${user}.>, or it could match the topics of another user"
        }
        Kind::Client | Kind::Queue | Kind::Exchange if !is_delimited('/') => {
            "only a slash may be next to ${user}, as in ${user}/* or jobs/${user}. Other characters occur in user \
             names: ${user}.* would give john the names of john.smith"
        }
        _ => return Ok(Rule { action, kind, pattern: stem.into(), wildcard, form }),
    })
}

impl Permission {
    /// The release that added its words. The schema tests cannot see into the text, so this match has no wildcard.
    pub fn since(&self) -> Release {
        use Action::{Consume, Manage, Monitor, Publish, Send, Subscribe};
        match self {
            Self::Admin
            | Self::MonitorCluster
            | Self::Rule(Rule {
                action: Send | Publish | Consume | Subscribe | Manage | Monitor,
                kind: Kind::Client | Kind::Queue | Kind::Topic,
                pattern: _,
                wildcard: Wildcard::None | Wildcard::Trailing,
                form: Form { is_fallback: false, is_deny: false, is_mqtt: false, has_client_id: false },
            }) => Release::V0_2,
            Self::KeepSessions
            | Self::SilenceDenials
            | Self::Rule(Rule {
                action: Send | Publish | Consume | Subscribe | Manage | Monitor,
                kind: Kind::Client | Kind::Queue | Kind::Topic | Kind::Exchange,
                ..
            }) => Release::V0_3,
        }
    }
}

impl Serialize for Permission {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_newtype_struct(self.since().label(), &self.to_string())
    }
}

impl<'de> Deserialize<'de> for Permission {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(crate::release::invalid)
    }
}

/// What one actor may do: the permissions of its roles, with its name filled in.
///
/// A check takes time linear in the number of those permissions, whatever the number of users.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Grants {
    actor: Actor,
    is_admin: bool,
    monitors_cluster: bool,
    keeps_sessions: bool,
    silences_denials: bool,
    /// Whether they are those of an MQTT session.
    is_session: bool,
    /// The rules that grant.
    rules: Vec<Rule>,
    denies: Vec<Rule>,
    /// The rules with `${client_id}` as they are written, for [`Self::in_session`].
    per_client: Vec<Rule>,
}

impl Grants {
    /// Allows everything, for a server's own work and while authentication is off.
    pub fn unrestricted(namespace: NamespaceId) -> Self {
        Self { actor: Actor { namespace, subject: None }, is_admin: true, monitors_cluster: true, ..Self::default() }
    }

    /// The grants of `subject` in `namespace`, given the permissions of its roles. Outside its own namespace, only an
    /// administrator of the cluster has any.
    pub fn new<'a>(
        namespace: NamespaceId,
        subject: Arc<Subject>,
        permissions: impl IntoIterator<Item = &'a Permission>,
    ) -> Self {
        let is_at_home = subject.namespace == namespace;
        let is_in_default = subject.namespace == NamespaceId::DEFAULT;
        let mut grants = Self::default();
        for permission in permissions {
            match permission {
                Permission::Admin => grants.is_admin = is_at_home || is_in_default,
                Permission::MonitorCluster => grants.monitors_cluster = is_in_default,
                Permission::KeepSessions => grants.keeps_sessions = is_at_home,
                Permission::SilenceDenials => grants.silences_denials = is_at_home,
                Permission::Rule(rule) if is_at_home => {
                    grants.per_client.extend(rule.form.has_client_id.then(|| rule.clone()));
                    grants.add(rule.for_user(&subject.name));
                }
                Permission::Rule(_) => {}
            }
        }
        Self { actor: Actor { namespace, subject: Some(subject) }, ..grants }
    }

    fn add(&mut self, rule: Option<Rule>) {
        match rule {
            Some(deny) if deny.form.is_deny => self.denies.push(deny),
            grant => self.rules.extend(grant),
        }
    }

    /// Who has these grants, and where.
    pub fn actor(&self) -> &Actor {
        &self.actor
    }

    /// The namespace in which the actor's names are resolved.
    pub fn namespace(&self) -> NamespaceId {
        self.actor.namespace
    }

    /// Whether the actor may do everything in its namespace.
    pub fn is_admin(&self) -> bool {
        self.is_admin
    }

    /// Whether the actor may administer servers, backups and namespaces.
    pub fn is_cluster_admin(&self) -> bool {
        self.is_admin && self.actor.subject.as_ref().is_none_or(|subject| subject.namespace == NamespaceId::DEFAULT)
    }

    /// Whether the actor may see the status and metrics of the servers.
    pub fn monitors_cluster(&self) -> bool {
        self.monitors_cluster || self.is_cluster_admin()
    }

    /// Whether the actor may send or publish to anything.
    pub fn has_destination(&self) -> bool {
        let sends = [Action::Send, Action::Publish].into_iter();
        self.is_admin
            || sends
                .flat_map(|action| action.kinds().iter().flat_map(move |kind| self.rules_for(action, *kind)))
                .next()
                .is_some()
    }

    /// Whether the actor has [`Permission::KeepSessions`].
    pub fn keeps_sessions(&self) -> bool {
        self.keeps_sessions || self.is_admin
    }

    /// Whether the actor has [`Permission::SilenceDenials`].
    pub fn silences_denials(&self) -> bool {
        self.silences_denials
    }

    /// Whether `action` is allowed on `name`. For topics, `name` may be a filter, which one pattern must cover and no deny
    /// may overlap.
    ///
    /// A default dead-letter queue holds the messages of another queue or of an inbox. So it has the permissions of that
    /// origin, and otherwise only those that name it without a wildcard.
    ///
    /// The queue of a shared subscription holds the messages of topics, so it also needs a permission on those.
    ///
    /// A user who may manage a client may also publish to the [state topic](bridge_of) of a bridge with that id.
    pub fn allows(&self, action: Action, kind: Kind, name: &str) -> bool {
        self.is_admin
            || (self.has_rule_for(action, kind, name) && self.missing_on_topics(action, kind, name).is_none())
            || ((action, kind) == (Action::Publish, Kind::Topic)
                && bridge_of(name).is_some_and(|client| self.has_rule_for(Action::Manage, Kind::Client, &client))
                && !self.denies_publish(name))
    }

    /// The work of one call of [`Self::allows`] for `name`: one unit for each permission, and more for a long name.
    pub fn check_units(&self, name: &str) -> u64 {
        ((self.rules.len() + self.denies.len()) * (1 + name.len().min(2 * crate::limits::NAME_BYTES_MAX) / 24)) as u64
    }

    /// The permission on topics that is missing, if `name` is the queue of a shared subscription or its dead-letter queue.
    fn missing_on_topics(&self, action: Action, kind: Kind, name: &str) -> Option<Permission> {
        let filter = group_filter(name).filter(|_| kind == Kind::Queue)?;
        let action = if action == Action::Monitor { action } else { Action::Subscribe };
        let missing = plain_filters(&filter, true).find(|filter| !self.has_rule_for(action, Kind::Topic, filter))?;
        Some(Permission::on(action, Kind::Topic, missing))
    }

    fn has_rule_for(&self, action: Action, kind: Kind, name: &str) -> bool {
        // A bridge must read its buffer and fill its dead-letter queue, so one permission covers its end.
        if kind == Kind::Client && matches!(action, Action::Send | Action::Consume) && is_end_name(name) {
            return self.has_rule_for(Action::Manage, kind, name);
        }
        let mut rules = self.rules_for(action, kind);
        match name.strip_suffix(".dlq").filter(|_| kind == Kind::Queue) {
            None if kind == Kind::Topic => self.allows_topics(action, self.topics(name)),
            None => rules.any(|rule| rule.covers(name, Wildcard::None)),
            Some(origin) => {
                let (kind, origin) = origin.strip_suffix(".inbox").map_or((kind, origin), |name| (Kind::Client, name));
                let inherits = match kept_prefix(origin) {
                    // The origin may be any name with this prefix.
                    Some(prefix) => self.rules_for(action, kind).any(|rule| rule.covers(prefix, Wildcard::Trailing)),
                    None => self.has_rule_for(action, kind, origin),
                };
                inherits || rules.any(|rule| rule.wildcard == Wildcard::None && rule.covers(name, Wildcard::None))
            }
        }
    }

    /// Whether everything that `permission` allows is allowed. It is false for a deny.
    pub fn includes(&self, permission: &Permission) -> bool {
        match permission {
            Permission::Admin => self.is_admin,
            Permission::MonitorCluster => self.monitors_cluster(),
            Permission::KeepSessions => self.keeps_sessions(),
            Permission::SilenceDenials => self.silences_denials,
            Permission::Rule(rule) if rule.form.is_deny => false,
            Permission::Rule(rule) => {
                match self.actor.subject.as_ref().map_or(Some(rule.clone()), |subject| rule.for_user(&subject.name)) {
                    None => self.is_admin,
                    Some(rule) if rule.form.is_mqtt => {
                        self.is_admin || rule.topics().all(|topics| self.allows_topics(rule.action, topics))
                    }
                    Some(Rule { action, kind, pattern, wildcard, .. }) if wildcard != Wildcard::None => {
                        self.is_admin || self.rules_for(action, kind).any(|rule| rule.covers(&pattern, wildcard))
                    }
                    Some(rule) => self.allows(rule.action, rule.kind, &rule.pattern),
                }
            }
        }
    }

    /// Whether these grants allow everything that `earlier` did, and report denials alike. If not, connections must end.
    pub fn includes_all(&self, earlier: &Self) -> bool {
        let has = |rule: &Rule| {
            rule.kind == Kind::Topic
                || self.rules_for(rule.action, rule.kind).any(|own| own.covers(&rule.pattern, rule.wildcard))
        };
        // Most changes concern other users, and comparing rule by rule takes quadratic time.
        self == earlier
            || ((self.is_admin || (!earlier.is_admin && earlier.rules.iter().all(has) && self.keeps_topics(earlier)))
                && (self.monitors_cluster() || !earlier.monitors_cluster())
                && (self.keeps_sessions() || !earlier.keeps_sessions)
                && self.silences_denials == earlier.silences_denials)
    }

    /// Like [`Self::allows`].
    ///
    /// # Errors
    /// [`ErrorCode::PermissionDenied`], which names the missing permission.
    pub fn require(&self, action: Action, kind: Kind, name: &str) -> Result<(), ErrorCode> {
        if self.allows(action, kind, name) {
            return Ok(());
        }
        let on_topics = self.missing_on_topics(action, kind, name).filter(|_| self.has_rule_for(action, kind, name));
        Err(self.denial(&on_topics.unwrap_or_else(|| Permission::on(action, kind, name))))
    }

    /// The error for an operation that needs `permission`.
    pub fn denial(&self, permission: &Permission) -> ErrorCode {
        let user = self.actor.subject.as_ref().map_or_else(String::new, |subject| subject.name.to_string());
        ErrorCode::PermissionDenied { user, permission: permission.to_string() }
    }

    /// The clients that the actor may see, as pairs of a name or prefix and whether it is a prefix. They may overlap.
    pub fn visible_clients(&self) -> impl Iterator<Item = (&str, bool)> {
        let rules = self.rules_for(Action::Monitor, Kind::Client).filter(|_| !self.is_admin);
        rules
            .map(|rule| (&*rule.pattern, rule.wildcard == Wildcard::Trailing))
            .chain(self.is_admin.then_some(("", true)))
    }

    /// The actor's permissions as text, with its name filled in. Denies come first, so that a truncated list overstates
    /// nothing.
    pub fn describe(&self) -> Vec<String> {
        let fixed = [
            (self.is_admin, Permission::Admin),
            (self.monitors_cluster, Permission::MonitorCluster),
            (self.keeps_sessions, Permission::KeepSessions),
            (self.silences_denials, Permission::SilenceDenials),
        ];
        let fixed = fixed.into_iter().filter_map(|(has, permission)| has.then_some(permission));
        // A rule that was filled in can read like one that was written so.
        let plain =
            |rule: &Rule| Permission::Rule(Rule { form: Form { has_client_id: false, ..rule.form }, ..rule.clone() });
        let denies = BTreeSet::from_iter(self.denies.iter().map(plain));
        let others = BTreeSet::from_iter(fixed.chain(self.rules.iter().map(plain)));
        denies.iter().chain(&others).map(Permission::to_string).collect()
    }

    fn rules_for(&self, action: Action, kind: Kind) -> impl Iterator<Item = &Rule> {
        self.rules.iter().filter(move |rule| rule.kind == kind && rule.action.includes(action))
    }
}

/// One thing that a caller must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need<'a> {
    /// A permission on a name or a topic filter. A reply inbox has rules of its own.
    On(Action, Kind, &'a str),
    /// `subscribe` on some of the topics that match a filter.
    SubscribeWithin(&'a str),
    /// `send` or `consume` on a queue.
    Jobs(&'a str),
    /// Cancelling jobs of a queue needs the `manage` permission. From feature level 4, `send` is enough, and the state
    /// machine then checks that the jobs are the caller's own.
    Cancel(&'a str),
    /// Any permission on a queue, a topic or an exchange. A denial names `monitor`.
    Any(Kind, &'a str),
    /// A permission on all clients.
    OnAllClients(Action),
    /// A permission on all queues.
    OnAllQueues(Action),
    /// `send` or `publish` on anything. A denial names `send` on all queues.
    AnyDestination,
    /// The right to send under this name.
    Sender(&'a str),
    /// [`Self::Sender`] for the name of this producer, if it is the caller's.
    Producer(ProducerId),
    /// `consume` on this inbox, if it is in the caller's namespace.
    Inbox(RegistrationId),
    /// `consume` on the queue of this consumer, if it is the caller's.
    Consumer(ConsumerId),
    /// `manage` on the topic, or else `subscribe` if no other user owns the cursor.
    Cursor {
        /// The retained topic.
        topic: &'a str,
        /// The cursor's name.
        name: &'a str,
    },
    /// To be this user, or an administrator.
    User(&'a Name),
    /// Like [`Self::User`], for the user of this token.
    TokenUser(TokenId),
    /// Like [`Self::User`], but the user must have logged in with a password.
    PasswordLogin(&'a Name),
    /// Like [`Self::PasswordLogin`], or with a certificate.
    PrimaryLogin(&'a Name),
    /// To administer the caller's namespace.
    Admin,
    /// To administer the cluster.
    ClusterAdmin,
    /// `monitor cluster`.
    MonitorCluster,
}

/// Decides whether one caller has what a request needs.
pub trait Authorizer {
    /// Checks one need.
    ///
    /// # Errors
    /// [`ErrorCode::PermissionDenied`] if the caller lacks it.
    fn require(&mut self, need: Need<'_>) -> Result<(), ErrorCode>;
}

/// The error for a command that only servers may propose, whatever the caller's permissions.
pub fn not_for_clients() -> ErrorCode {
    ErrorCode::Malformed("clients may not send this command".to_owned())
}

/// `action` on an inbox, a queue or all inboxes, or `on_topic` on a topic.
pub fn on_address(address: &Address, action: Action, on_topic: Action) -> Need<'_> {
    match address {
        Address::Inbox(client) => Need::On(action, Kind::Client, client),
        Address::Queue(queue) => Need::On(action, Kind::Queue, queue),
        Address::Topic(topic) => Need::On(on_topic, Kind::Topic, topic),
        Address::Broadcast => Need::OnAllClients(action),
    }
}

/// A subscription that rejects publishes can stop the topic for all other subscribers, so it also needs `manage`.
///
/// # Errors
/// As for [`Authorizer::require`].
pub fn check_subscription(checker: &mut dyn Authorizer, filter: &str, when_full: WhenFull) -> Result<(), ErrorCode> {
    checker.require(Need::On(Action::Subscribe, Kind::Topic, filter))?;
    match when_full {
        WhenFull::Skip => Ok(()),
        WhenFull::Reject => checker.require(Need::On(Action::Manage, Kind::Topic, filter)),
    }
}

#[cfg(test)]
mod tests {
    use super::Action::*;
    use super::Kind::*;
    use super::*;

    fn grants_in(namespace: u32, home: u32, user: &str, permissions: &[&str]) -> Grants {
        let subject = Subject {
            namespace: NamespaceId(home),
            name: Name::new(user).unwrap(),
            kind: crate::security::auth::UserKind::Stored(1),
        };
        let permissions: Vec<Permission> = permissions.iter().map(|text| text.parse().unwrap()).collect();
        Grants::new(NamespaceId(namespace), subject.into(), &permissions)
    }

    pub(super) fn grants(user: &str, permissions: &[&str]) -> Grants {
        grants_in(0, 0, user, permissions)
    }

    #[test]
    fn text_form_round_trips_and_mistakes_are_rejected() {
        for text in ["admin", "monitor cluster", "send client:*", "consume queue:a b:c", "publish topic:d.${user}.>"] {
            assert_eq!(text.parse::<Permission>().unwrap().to_string(), text);
        }
        for bad in ["", "send", "send jobs", "send topic:a", "read queue:a", "send queue:", "send queue:a.>"] {
            assert!(bad.parse::<Permission>().is_err(), "{bad}");
        }
        for bad in ["send queue:a.*.eu", "send queue:${user}*", "send queue:${name}", "publish topic:a*"] {
            assert!(bad.parse::<Permission>().is_err(), "{bad}");
        }
    }

    #[test]
    fn user_name_is_never_a_wildcard_or_several_levels() {
        let permissions = ["consume queue:${user}", "subscribe topic:d.${user}.>"];
        let star = grants("*", &permissions);
        assert!(star.allows(Consume, Queue, "*") && !star.allows(Consume, Queue, "jobs"));
        assert!(star.allows(Subscribe, Topic, "d.%2A.x") && !star.allows(Subscribe, Topic, "d.bob.x"));
        let dotted = grants("a.b", &permissions);
        assert!(dotted.allows(Subscribe, Topic, "d.a%2Eb.x") && !dotted.allows(Subscribe, Topic, "d.a.b.x"));
    }

    #[test]
    fn placeholder_never_covers_the_names_of_another_user() {
        for bad in
            ["queue:${user}.*", "queue:${user}-in", "client:dev-${user}", "queue:${user}${user}", "topic:${user}-in"]
        {
            assert!(format!("manage {bad}").parse::<Permission>().is_err(), "{bad}");
        }
        let users = [
            ("john", "john"),
            ("john.smith@example.com", "john.smith@example.com"),
            ("john/mail", "john%2Fmail"),
            ("john%2Fmail", "john%252Fmail"),
            ("john.dlq", "john%2Edlq"),
            ("john.replies-0123456789abcdef", "john%2Ereplies-0123456789abcdef"),
            ("$share", "%24share"),
        ];
        for (user, _) in users {
            let grants = grants(user, &["consume queue:${user}", "consume queue:${user}/*"]);
            for (owner, segment) in users {
                for queue in ["", ".dlq", "/mail", "/mail.dlq"].map(|suffix| format!("{segment}{suffix}")) {
                    assert_eq!(grants.allows(Consume, Queue, &queue), user == owner, "{user} on {queue}");
                }
            }
        }
    }

    #[test]
    fn queue_of_a_shared_subscription_needs_its_topics() {
        let on_queues = ["consume queue:*", "send queue:*", "manage queue:*", "consume queue:$share/g/hr.dlq"];
        let grants = grants("a", &[&on_queues[..], &["subscribe topic:news.>", "subscribe topic:log"]].concat());
        for action in [Consume, Send, Manage, Monitor] {
            for queue in ["$share/g/news/+", "$share/g/news/eu/#", "$share/g/log.dlq.dlq"] {
                assert!(grants.allows(action, Queue, queue), "{queue}");
            }
            for queue in ["$share/g/hr", "$share/g/hr.dlq", "$share/g/news/#", "$share/g/log.dlq#", "$share/g"] {
                assert!(!grants.allows(action, Queue, queue), "{queue}");
            }
        }
        let denial = grants.denial(&Permission::on(Subscribe, Topic, "news"));
        assert_eq!(grants.require(Consume, Queue, "$share/g/news/#"), Err(denial));
    }

    #[test]
    fn shortened_dead_letter_queue_is_not_mistaken_for_that_of_another_origin() {
        let of = |queue: String| crate::queue::default_dead_letter_queue(&Name::new(&queue).unwrap(), false);
        let queue = of("x".repeat(255));
        assert!(grants("a", &["consume queue:x*"]).allows(Consume, Queue, &queue));
        assert!(!grants(queue.trim_end_matches(".dlq"), &["consume queue:${user}"]).allows(Consume, Queue, &queue));
        let queue = of(format!("$share/g/{}/pay", "x".repeat(242)));
        assert!(!grants("a", &["consume queue:*", "subscribe topic:*"]).allows(Consume, Queue, &queue));
    }

    #[test]
    fn filter_is_allowed_only_if_all_its_topics_are() {
        let grants = grants("a", &["subscribe topic:orders.*.eu", "subscribe topic:logs.>"]);
        for filter in ["orders.new.eu", "orders.*.eu", "logs.>", "logs.*", "logs.a.>"] {
            assert!(grants.allows(Subscribe, Topic, filter), "{filter}");
        }
        for filter in [">", "orders.>", "orders.*.*", "orders.new.>", "*.new.eu", "logs"] {
            assert!(!grants.allows(Subscribe, Topic, filter), "{filter}");
        }
    }

    #[test]
    fn dead_letter_queue_has_the_permissions_of_its_origin() {
        assert!(grants("a", &["consume queue:jobs"]).allows(Consume, Queue, "jobs.dlq.dlq"));
        assert!(grants("a", &["consume client:bob"]).allows(Consume, Queue, "bob.inbox.dlq"));
        assert!(!grants("a", &["consume queue:*"]).allows(Consume, Queue, "bob.inbox.dlq"));
        assert!(!grants("a", &["consume queue:jobs.*"]).allows(Consume, Queue, "jobs.dlq"));
        assert!(grants("a", &["consume queue:jobs.dlq"]).allows(Consume, Queue, "jobs.dlq"));
    }

    #[test]
    fn only_the_default_namespace_reaches_the_cluster_and_other_namespaces() {
        let tenant = grants_in(1, 1, "a", &["admin", "monitor cluster"]);
        assert!(tenant.is_admin() && !tenant.is_cluster_admin() && !tenant.monitors_cluster());
        assert!(!grants_in(2, 1, "a", &["admin", "send queue:*"]).allows(Send, Queue, "jobs"));
        assert!(!grants_in(2, 0, "a", &["send queue:*"]).allows(Send, Queue, "jobs"));
        assert!(grants_in(2, 0, "a", &["admin"]).is_cluster_admin());
    }

    #[test]
    fn losing_any_permission_is_a_revocation() {
        let narrow = grants("a", &["monitor queue:jobs"]);
        let wide = grants("a", &["consume queue:j*"]);
        assert!(wide.includes_all(&narrow) && !narrow.includes_all(&wide));
        assert!(!wide.includes_all(&grants("a", &["admin"])) && !wide.includes_all(&grants("a", &["monitor cluster"])));
    }
}
