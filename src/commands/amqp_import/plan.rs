//! Decides what each namespace should contain. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Context as _, Result, bail, ensure};
use restante_proto::Name;
use restante_proto::routing::arguments::QUEUE_TYPE;
use restante_proto::routing::{
    Arguments, BUILT_IN_EXCHANGES, Binding, BindingTarget, DeclaredQueueInfo, ExchangeDeclaration, Policy,
    QueueDeclaration, QueueRules, QueueType, RESERVED_PREFIX, TOPIC_EXCHANGE, Value,
};
use restante_proto::security::auth::DEFAULT_NAMESPACE;
use restante_proto::security::permission::Permission;

use super::definitions::{self, Definitions, Resource, Scoped, Table, is_empty, within};
use super::policies::{self, value_of};
use super::users::{self, Names};

const GUEST: &str = "guest";

/// A user with the one role that holds its permissions.
#[derive(Clone)]
pub struct User {
    pub name: Name,
    pub role: Name,
    /// The built-in roles that its tags stand for.
    pub tag_roles: Vec<Name>,
    pub permissions: BTreeSet<Permission>,
    pub hash: Option<String>,
}

/// Something to create.
pub enum Item {
    Exchange(Name, ExchangeDeclaration),
    Policy(Policy),
    DefaultQueueType(QueueType),
    Queue(Name, QueueDeclaration),
    Binding(Binding),
    User(User),
}

impl Item {
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Exchange(..) => "exchange",
            Self::Policy(_) => "policy",
            Self::DefaultQueueType(_) => "default",
            Self::Queue(..) => "queue",
            Self::Binding(_) => "binding",
            Self::User(_) => "user",
        }
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exchange(name, _)
            | Self::Queue(name, ..)
            | Self::User(User { name, .. })
            | Self::Policy(Policy { name, .. }) => name.fmt(f),
            Self::DefaultQueueType(queue_type) => write!(f, "queue type {}", queue_type.name()),
            Self::Binding(Binding {
                source,
                target: BindingTarget::Queue(to) | BindingTarget::Exchange(to),
                key,
                ..
            }) => {
                write!(f, "'{key}' from {source} to {to}")
            }
        }
    }
}

/// What becomes of one virtual host.
#[derive(Default)]
pub struct Host {
    /// Grouped by kind. An item depends only on those of earlier kinds.
    pub items: Vec<Item>,
    /// The kind and the name of each item that is left out, and the reason.
    pub skipped: Vec<(&'static str, String, String)>,
    pub problems: Vec<String>,
    pub notes: Vec<String>,
}

#[derive(Default)]
pub struct Plan {
    pub hosts: BTreeMap<String, Host>,
    pub problems: Vec<String>,
    pub notes: Vec<String>,
}

impl Plan {
    pub fn new(file: &Definitions) -> Self {
        let mut hosts = BTreeSet::from_iter(file.vhosts.iter().map(|it| it.name.as_str()));
        hosts.extend(file.queues.iter().chain(&file.exchanges).map(Scoped::host));
        hosts.extend(file.bindings.iter().map(Scoped::host).chain(file.permissions.iter().map(Scoped::host)));
        hosts.extend(file.policies.iter().map(Scoped::host).chain(file.parameters.iter().map(Scoped::host)));
        let permitted = hosts.iter().flat_map(|host| within(&file.permissions, host)).map(|it| &it.user);
        let permitted = BTreeSet::from_iter(permitted);
        let mut plan = Self::default();
        let is_only_monitor = |user: &&definitions::User| {
            user.name != GUEST && !permitted.contains(&user.name) && users::monitors_cluster(user)
        };
        let monitors = Vec::from_iter(file.users.iter().filter(is_only_monitor));
        hosts.extend((!monitors.is_empty()).then_some("/"));
        for user @ definitions::User { name, limits, .. } in &file.users {
            if name == GUEST {
                plan.notes.push("the user guest is never imported".to_owned());
            } else if !permitted.contains(name) && !users::monitors_cluster(user) {
                plan.problems.push(format!("user {name} is skipped: it has no permissions in any virtual host"));
            } else if !is_empty(limits) {
                plan.problems.push(format!("user {name}: the limits {limits} are left out"));
            }
        }
        for name in file.global_parameters.iter().map(|it| &it.name) {
            let describes_cluster = name.contains("cluster_") || name.starts_with("imported_definition");
            let list = if describes_cluster { &mut plan.notes } else { &mut plan.problems };
            list.push(format!("the global parameter {name} is left out"));
        }
        let sections =
            file.other.iter().filter(|(key, value)| (value.is_array() || *key == "limits") && !is_empty(value));
        plan.problems.extend(sections.map(|(key, _)| format!("the section {key} is left out")));
        plan.hosts = hosts.into_iter().map(|host| (host.to_owned(), Host::new(file, host))).collect();
        if let Some(host) = plan.hosts.get_mut("/") {
            monitors
                .into_iter()
                .for_each(|user| host.add_user(user, Default::default(), users::translate_tags(user, None, false)));
        }
        plan
    }

    /// The namespace that AMQP clients reach as `host`. `home` is the one that the command acts in.
    pub fn namespace_of(&self, host: &str, home: &Name) -> Result<Name> {
        if host == "/" {
            return Ok(home.clone());
        }
        let name = Name::new(host.strip_prefix('/').unwrap_or(host))?;
        ensure!(!name.contains('/'), "the name of a namespace cannot contain a slash; rename it in the file");
        // The users of one virtual host would get the queues of another.
        let is_shared = (self.hosts.contains_key("/") && (name == *home || name.as_str() == DEFAULT_NAMESPACE))
            || (host.starts_with('/') && self.hosts.contains_key(name.as_str()));
        ensure!(!is_shared, "another virtual host has the namespace {name}; rename it in the file");
        Ok(name)
    }
}

impl Host {
    fn new(file: &Definitions, name: &str) -> Self {
        let mut host = Self::default();
        let mut names = Names::default();
        let built_in = BUILT_IN_EXCHANGES.map(|(name, _)| name);
        names.exchanges.extend(built_in.into_iter().flat_map(Name::new));
        for given in within(&file.exchanges, name) {
            // RabbitMQ 4.2.5 also exports its own `amq.rabbitmq.log`. A binding to that is still reported.
            if !given.name.is_empty() && !given.name.starts_with(RESERVED_PREFIX) {
                let item = exchange(given, &mut names, &mut host.notes);
                host.add("exchange", &given.name, item);
            }
        }
        let settings = file.vhosts.iter().find(|it| it.name == name);
        if settings.is_some_and(|it| !is_empty(&it.limits)) {
            host.problems.push("its limits are left out; set quotas with `restante namespace`".to_owned());
        }
        let implies_quorum = settings
            .is_some_and(|it| it.default_queue_type == "quorum" || it.metadata["default_queue_type"] == "quorum");
        let default_type = if implies_quorum { QueueType::Quorum } else { QueueType::Classic };
        host.items.extend(implies_quorum.then_some(Item::DefaultQueueType(default_type)));
        policies::add(&mut host, within(&file.policies, name));
        for given in within(&file.queues, name) {
            let item = queue(given, default_type, &mut names, &mut host.notes);
            host.add("queue", &given.name, item);
        }
        if host.items.iter().any(|it| matches!(it, Item::Queue(_, it) if it.queue_type() == QueueType::Quorum)) {
            host.notes.push(
                "a message that reaches the default delivery limit of a quorum queue is not discarded; without a dead-letter \
                 route, it goes to the back of its queue"
                    .to_owned(),
            );
        }
        if within(&file.bindings, name).iter().any(|it| it.source == TOPIC_EXCHANGE) {
            host.notes.push(format!(
                "the bindings of {TOPIC_EXCHANGE} get MQTT messages only if the namespace crosses topics; see `restante namespace show`"
            ));
        }
        for given in within(&file.bindings, name).into_iter().filter(|it| !it.source.is_empty()) {
            let label = format!("'{}' from {} to {}", given.routing_key, given.source, given.destination);
            host.add("binding", &label, binding(given, &names));
        }
        let accounts = BTreeMap::from_iter(file.users.iter().map(|user| (&user.name, user)));
        let topics = within(&file.topic_permissions, name);
        for given in within(&file.permissions, name).into_iter().filter(|it| it.user != GUEST) {
            let topics = Vec::from_iter(topics.iter().copied().filter(|it| it.user == given.user));
            match accounts.get(&given.user) {
                Some(user) => {
                    let tagged = users::translate_tags(user, Some(given), !topics.is_empty());
                    host.add_user(user, users::translate(given, &topics, &names), tagged);
                }
                None => host.add("user", &given.user, Err(anyhow::anyhow!("the file does not define it"))),
            }
        }
        for given in within(&file.parameters, name) {
            host.problems.push(format!("the {} parameter {} is left out", given.component, given.name));
        }
        host
    }

    fn add_user(
        &mut self,
        given: &definitions::User,
        (mut permissions, mut problems): (BTreeSet<Permission>, Vec<String>),
        mut tagged: users::Tagged,
    ) {
        permissions.extend(tagged.permissions);
        problems.append(&mut tagged.problems);
        let user = user(given, permissions, &tagged.roles);
        if let Ok(User { name, hash, .. }) = &user {
            if hash.is_none() {
                problems.push("it gets no password, because it has none, and no SHA-256 or SHA-512 hash".to_owned());
            }
            self.problems.extend(problems.iter().map(|problem| format!("user {name}: {problem}")));
        }
        self.add("user", &given.name, user.map(Item::User));
    }

    pub fn add(&mut self, kind: &'static str, name: &str, item: Result<Item>) {
        match item {
            Ok(item) => self.items.push(item),
            Err(reason) => self.skipped.push((kind, name.to_owned(), reason.to_string())),
        }
    }
}

fn unreserved(name: &str) -> Result<Name> {
    ensure!(!name.starts_with(RESERVED_PREFIX), "names that start with {RESERVED_PREFIX} belong to the broker");
    Ok(Name::new(name)?)
}

fn arguments(table: &Table) -> Result<Arguments> {
    let mut arguments = Arguments::new();
    for (key, json) in table {
        let Some(value) = value_of(json) else {
            bail!("the file does not give the AMQP type of its argument {key}; let the application declare it")
        };
        arguments.insert(key.clone(), value);
    }
    Ok(arguments)
}

fn exchange(given: &Resource, names: &mut Names, notes: &mut Vec<String>) -> Result<Item> {
    let name = unreserved(&given.name)?;
    let kind = given.kind.as_deref().unwrap_or("direct");
    let scalars = given.arguments.iter().filter_map(|(key, json)| Some((key.clone(), value_of(json)?)));
    let typed = ExchangeDeclaration::of_type(kind, &scalars.collect());
    let declaration = ExchangeDeclaration {
        durable: given.durable.unwrap_or(true),
        auto_delete: given.auto_delete,
        internal: given.internal,
        ..typed.map_err(|error| anyhow::anyhow!("its type is {kind}, and {error}"))?
    };
    let known = declaration.arguments();
    let ignored = given.arguments.keys().filter(|key| !known.contains_key(*key));
    notes.extend(ignored.map(|key| format!("exchange {name}: the argument {key} is ignored")));
    names.exchanges.insert(name.clone());
    Ok(Item::Exchange(name, declaration))
}

fn queue(given: &Resource, default_type: QueueType, names: &mut Names, notes: &mut Vec<String>) -> Result<Item> {
    let name = unreserved(&given.name)?;
    let mut declaration = QueueDeclaration {
        durable: given.durable.unwrap_or(true),
        auto_delete: given.auto_delete,
        exclusive: false,
        arguments: arguments(&given.arguments)?,
    };
    // Some exports have the type only beside the arguments.
    if let Some(kind) = given.kind.as_ref().filter(|kind| *kind != default_type.name()) {
        declaration.arguments.entry(QUEUE_TYPE.to_owned()).or_insert(Value::Text(kind.clone()));
    }
    let declaration = declaration.with_default_type(default_type, None);
    QueueRules::of(&declaration, &Arguments::new())?;
    let queue = DeclaredQueueInfo { declaration: Some(declaration.clone()), ..DeclaredQueueInfo::default() };
    notes.extend(queue.ignored_arguments().iter().map(|key| format!("queue {name}: the argument {key} is ignored")));
    names.queues.insert(name.clone());
    Ok(Item::Queue(name, declaration))
}

fn binding(given: &definitions::Binding, names: &Names) -> Result<Item> {
    let find = |known: &BTreeSet<Name>, name: &str| {
        known.get(name).cloned().with_context(|| format!("{name} is not imported"))
    };
    let target = match given.destination_type.as_str() {
        "exchange" => BindingTarget::Exchange(find(&names.exchanges, &given.destination)?),
        _ => BindingTarget::Queue(find(&names.queues, &given.destination)?),
    };
    let source = find(&names.exchanges, &given.source)?;
    let arguments = arguments(&given.arguments)?;
    Ok(Item::Binding(Binding { source, target, key: given.routing_key.clone(), arguments }))
}

fn user(given: &definitions::User, permissions: BTreeSet<Permission>, tag_roles: &[&str]) -> Result<User> {
    ensure!(
        !given.name.contains('/'),
        "a login with a slash names a namespace; rename it in the file and in its clients"
    );
    let name = Name::new(&given.name)?;
    let role = Name::new(&format!("rabbitmq-{}", given.name))?;
    let tag_roles = tag_roles.iter().flat_map(|role| Name::new(role)).collect();
    Ok(User { name, role, tag_roles, permissions, hash: users::password_hash(given) })
}
