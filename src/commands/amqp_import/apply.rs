//! Compares one item with the cluster, and creates what is missing.

use crate::commands::policy::loss;
use std::collections::{BTreeMap, BTreeSet};

use restante_client::{Client, Error};
use restante_proto::Name;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{Answer, Query};
use restante_proto::routing::{
    Arguments, DeclaredQueueInfo, Policy, QueueDeclaration, QueueRules, RoutingAnswer, RoutingChange, RoutingQuery,
};
use restante_proto::security::access::{ADMIN, AccessChange, IMPORTED_AMQP_ADMIN};
use restante_proto::security::permission::Permission;

use super::plan::{Item, User};

/// The operations that complete an item, in order, or why it is skipped.
pub type Steps = Result<Vec<Operation>, String>;

/// What has become of an item.
pub enum Status {
    Created,
    Unchanged,
    Skipped(String),
}

/// The users and roles of a namespace before the import.
#[derive(Default)]
pub struct Accounts {
    pub users: BTreeMap<Name, Vec<Name>>,
    pub roles: BTreeMap<Name, BTreeSet<Permission>>,
    /// Whether it is the default namespace, in which `admin` is the cluster's administrator.
    pub is_default_namespace: bool,
}

impl Accounts {
    pub async fn read(client: &Client, is_default_namespace: bool) -> Result<Self, Error> {
        let users = client.access().users().await?;
        let roles = client.access().roles().await?;
        Ok(Self {
            is_default_namespace,
            users: users.into_iter().map(|user| (user.name, user.roles)).collect(),
            roles: roles.into_iter().map(|role| (role.name, role.permissions.into_iter().collect())).collect(),
        })
    }

    /// The name that `user` gets, if its own belongs to the cluster's administrator.
    pub fn other_name(&self, user: &User) -> Option<Name> {
        Name::new(IMPORTED_AMQP_ADMIN).ok().filter(|_| self.is_default_namespace && user.name.as_str() == ADMIN)
    }

    pub fn steps(&self, User { name, role, tag_roles, permissions, hash }: &User) -> Steps {
        let mut changes = Vec::new();
        match (self.users.get(name), self.roles.get(role)) {
            (_, Some(current)) if current != permissions => {
                return Err(format!("the role {role} exists with other permissions"));
            }
            (Some(roles), _) if roles.contains(role) => return Ok(Vec::new()),
            (Some(_), _) => return Err("it exists with other roles".to_owned()),
            (None, Some(_)) => {}
            (None, None) => changes.push(AccessChange::CreateRole {
                role: role.clone(),
                permissions: permissions.iter().cloned().collect(),
            }),
        }
        let user = name.clone();
        let roles = [std::slice::from_ref(role), tag_roles].concat();
        changes.push(match hash.clone() {
            Some(hash) => AccessChange::ImportUser { user, roles, hash },
            None => AccessChange::CreateUser { user, roles },
        });
        Ok(changes.into_iter().map(Operation::Access).collect())
    }
}

fn routing(change: RoutingChange) -> Operation {
    Operation::Routing { connection: None, change: Box::new(change) }
}

fn queue_steps(name: &Name, declaration: &QueueDeclaration, current: Option<DeclaredQueueInfo>) -> Steps {
    match current {
        None => Ok(vec![routing(RoutingChange::DeclareQueue { name: name.clone(), declaration: declaration.clone() })]),
        Some(DeclaredQueueInfo { exclusive_to: Some(_), .. }) => Err("it exists as an exclusive queue".to_owned()),
        Some(DeclaredQueueInfo { declaration: Some(current), .. }) => {
            current.check_equivalent(declaration).map(|()| Vec::new()).map_err(|it| it.to_string())
        }
        Some(_)
            if !declaration.auto_delete
                && QueueRules::of(declaration, &Arguments::new()) == Ok(QueueRules::default()) =>
        {
            Ok(Vec::new())
        }
        Some(_) => Err("it exists without these arguments".to_owned()),
    }
}

/// An import deletes and replaces nothing, so it adds no policy that would remove messages or arguments of existing queues.
async fn policy_steps(client: &Client, policy: &Policy) -> Result<Steps, Error> {
    let current = client.routing().policies().await?.policies.into_iter().find(|it| it.name == policy.name);
    Ok(match current {
        Some(current) if current == *policy => Ok(Vec::new()),
        Some(_) => Err("it exists with another pattern or definition".to_owned()),
        None => {
            let effects = client.routing().policy_effects(&policy.name, Some(policy)).await?;
            let replaced = effects.iter().find(|it| it.changes.iter().any(|(_, before, _)| before.is_some()));
            match loss(&effects).or(replaced.map(|it| format!("replace arguments of the queue {}", it.queue))) {
                Some(effect) => Err(format!("it would {effect}; add it with `restante policy set`")),
                None => Ok(vec![routing(RoutingChange::SetPolicy(policy.clone()))]),
            }
        }
    })
}

/// Reads what exists of `item`, and returns the steps for the rest.
pub async fn steps(client: &Client, accounts: &Accounts, item: &Item) -> Result<Steps, Error> {
    let read = |query| async move {
        let answer = client.query(Query::Routing(Box::new(query))).await?;
        Ok::<_, Error>(if let Answer::Routing(answer) = answer { Some(*answer) } else { None })
    };
    Ok(match item {
        Item::Exchange(name, declaration) => match read(RoutingQuery::Exchange(name.clone())).await? {
            Some(RoutingAnswer::Exchange(Some(current))) => {
                current.declaration.check_equivalent(declaration).map(|()| Vec::new()).map_err(|it| it.to_string())
            }
            _ => Ok(vec![routing(RoutingChange::DeclareExchange {
                name: name.clone(),
                declaration: declaration.clone(),
            })]),
        },
        Item::Policy(policy) => policy_steps(client, policy).await?,
        Item::DefaultQueueType(queue_type) => {
            let differs = client.routing().policies().await?.default_queue_type != *queue_type;
            Ok(Vec::from_iter(differs.then(|| routing(RoutingChange::SetDefaultQueueType(*queue_type)))))
        }
        Item::Queue(name, declaration) => {
            let answer = read(RoutingQuery::Queue(name.clone())).await?;
            let current = if let Some(RoutingAnswer::Queue(current)) = answer { current } else { None };
            queue_steps(name, declaration, current)
        }
        Item::Binding(binding) => match read(RoutingQuery::IsBound(binding.clone())).await? {
            Some(RoutingAnswer::IsBound(true)) => Ok(Vec::new()),
            _ => Ok(vec![routing(RoutingChange::Bind(binding.clone()))]),
        },
        Item::User(user) => {
            let user = &User { name: accounts.other_name(user).unwrap_or(user.name.clone()), ..user.clone() };
            match user.hash.as_ref().filter(|_| accounts.users.contains_key(&user.name)) {
                Some(hash) if !client.access().has_password_hash(&user.name, hash).await? => {
                    Err("it exists without this password hash".to_owned())
                }
                _ => accounts.steps(user),
            }
        }
    })
}

/// Takes the steps. A rejection skips only this item, while any other error stops the import.
pub async fn take(client: &Client, steps: Result<Steps, Error>, dry_run: bool) -> Result<Status, Error> {
    let taken = async {
        match steps? {
            Err(reason) => Ok(Status::Skipped(reason)),
            Ok(steps) if steps.is_empty() => Ok(Status::Unchanged),
            Ok(steps) => {
                for step in steps.into_iter().filter(|_| !dry_run) {
                    client.operate(step).await?;
                }
                Ok(Status::Created)
            }
        }
    };
    match taken.await {
        Err(Error::Rejected(code)) => Ok(Status::Skipped(code.to_string())),
        result => result,
    }
}
