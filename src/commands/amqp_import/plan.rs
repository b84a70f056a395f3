//! Decides what each namespace should contain. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Context as _, Result, bail, ensure};
use restante_proto::Name;
use restante_proto::routing::{
    Arguments, BUILT_IN_EXCHANGES, Binding, BindingTarget, ExchangeDeclaration, ExchangeKind, QueueDeclaration,
    QueueRules, RESERVED_PREFIX,
};
use restante_proto::security::access::ADMIN;
use restante_proto::security::auth::DEFAULT_NAMESPACE;
use restante_proto::security::permission::Permission;

use super::definitions::{self, Definitions, Resource, Scoped, Table, is_empty, within};
use super::policies::{Policies, value_of};
use super::users::{self, Names};

const GUEST: &str = "guest";

/// A user with the one role that holds its permissions.
pub struct User {
    pub name: Name,
    pub role: Name,
    pub permissions: BTreeSet<Permission>,
    pub hash: Option<String>,
}

/// Something to create.
pub enum Item {
    Exchange(Name, ExchangeDeclaration),
    /// With its overrides.
    Queue(Name, QueueDeclaration, Arguments),
    Binding(Binding),
    User(User),
}

impl Item {
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Exchange(..) => "exchange",
            Self::Queue(..) => "queue",
            Self::Binding(_) => "binding",
            Self::User(_) => "user",
        }
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exchange(name, _) | Self::Queue(name, ..) | Self::User(User { name, .. }) => name.fmt(f),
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
        for definitions::User { name, tags, limits, .. } in &file.users {
            if name == GUEST {
                plan.notes.push("the user guest is never imported".to_owned());
            } else if !permitted.contains(name) {
                plan.problems.push(format!("user {name} is skipped: it has no permissions in any virtual host"));
            } else {
                let lost = [("tags", tags), ("limits", limits)].into_iter().filter(|(_, value)| !is_empty(value));
                plan.problems.extend(lost.map(|(what, value)| format!("user {name}: the {what} {value} are left out")));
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
                host.add("exchange", &given.name, exchange(given, &mut names));
            }
        }
        let settings = file.vhosts.iter().find(|it| it.name == name);
        if settings.is_some_and(|it| !is_empty(&it.limits)) {
            host.problems.push("its limits are left out; set quotas with `restante namespace`".to_owned());
        }
        let implies_quorum = settings
            .is_some_and(|it| it.default_queue_type == "quorum" || it.metadata["default_queue_type"] == "quorum");
        if implies_quorum {
            host.problems.push(
                "its default queue type is left out, so its queues are imported without x-queue-type; delete those \
                 whose application declares that argument"
                    .to_owned(),
            );
        }
        let policies = Policies::new(within(&file.policies, name));
        policies.report(&mut host.problems, &mut host.notes);
        for given in within(&file.queues, name) {
            host.add("queue", &given.name, queue(given, implies_quorum, &policies, &mut names));
        }
        for given in within(&file.bindings, name).into_iter().filter(|it| !it.source.is_empty()) {
            let label = format!("'{}' from {} to {}", given.routing_key, given.source, given.destination);
            host.add("binding", &label, binding(given, &names));
        }
        let accounts = BTreeMap::from_iter(file.users.iter().map(|user| (&user.name, user)));
        let topics = within(&file.topic_permissions, name);
        for given in within(&file.permissions, name).into_iter().filter(|it| it.user != GUEST) {
            let topics = Vec::from_iter(topics.iter().copied().filter(|it| it.user == given.user));
            let (permissions, mut problems) = users::translate(given, &topics, &names);
            let user =
                accounts.get(&given.user).context("the file does not define it").and_then(|it| user(it, permissions));
            if let Ok(User { name, hash, .. }) = &user {
                if hash.is_none() {
                    problems.push("it gets no password, because it has no SHA-256 or SHA-512 hash".to_owned());
                }
                host.problems.extend(problems.iter().map(|problem| format!("user {name}: {problem}")));
            }
            host.add("user", &given.user, user.map(Item::User));
        }
        for given in within(&file.parameters, name) {
            host.problems.push(format!("the {} parameter {} is left out", given.component, given.name));
        }
        host
    }

    fn add(&mut self, kind: &'static str, name: &str, item: Result<Item>) {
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

fn exchange(given: &Resource, names: &mut Names) -> Result<Item> {
    let name = unreserved(&given.name)?;
    let kind = given.kind.as_deref().unwrap_or("direct");
    let Some(kind) = ExchangeKind::ALL.into_iter().find(|it| it.name() == kind) else {
        bail!("the type {kind} is not supported")
    };
    let declaration = ExchangeDeclaration {
        kind,
        durable: given.durable.unwrap_or(true),
        auto_delete: given.auto_delete,
        internal: given.internal,
        alternate: given.arguments.get("alternate-exchange").and_then(|it| it.as_str()).map(str::to_owned),
    };
    names.exchanges.insert(name.clone());
    Ok(Item::Exchange(name, declaration))
}

fn queue(given: &Resource, implies_quorum: bool, policies: &Policies<'_>, names: &mut Names) -> Result<Item> {
    let name = unreserved(&given.name)?;
    let kind =
        given.arguments.get("x-queue-type").and_then(|it| it.as_str()).or(given.kind.as_deref()).unwrap_or("classic");
    ensure!(matches!(kind, "classic" | "quorum"), "the type {kind} is not supported");
    let mut declaration = QueueDeclaration {
        durable: given.durable.unwrap_or(true),
        auto_delete: given.auto_delete,
        exclusive: false,
        arguments: arguments(&given.arguments)?,
    };
    // RabbitMQ has added the argument, and an application that declares the queue without it would be refused here.
    if implies_quorum {
        declaration.arguments.remove("x-queue-type");
    }
    let overrides = policies.overrides(&name, kind == "quorum", &declaration.arguments);
    QueueRules::of(&declaration, &overrides)?;
    names.queues.insert(name.clone());
    Ok(Item::Queue(name, declaration, overrides))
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

fn user(given: &definitions::User, permissions: BTreeSet<Permission>) -> Result<User> {
    ensure!(given.name != ADMIN, "the administrator has this name; rename it in the file and in its clients");
    ensure!(
        !given.name.contains('/'),
        "a login with a slash names a namespace; rename it in the file and in its clients"
    );
    let name = Name::new(&given.name)?;
    let role = Name::new(&format!("rabbitmq-{}", given.name))?;
    Ok(User { name, role, permissions, hash: users::password_hash(given) })
}
