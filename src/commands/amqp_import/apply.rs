//! Compares one item with the cluster, and creates what is missing.

use std::collections::{BTreeMap, BTreeSet};

use restante_client::{Client, Error};
use restante_proto::Name;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{Answer, Query};
use restante_proto::routing::{
    Arguments, DeclaredQueueInfo, QueueDeclaration, QueueRules, RoutingAnswer, RoutingChange, RoutingQuery,
};
use restante_proto::security::access::AccessChange;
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
}

impl Accounts {
    pub async fn read(client: &Client) -> Result<Self, Error> {
        let users = client.access().users().await?;
        let roles = client.access().roles().await?;
        Ok(Self {
            users: users.into_iter().map(|user| (user.name, user.roles)).collect(),
            roles: roles.into_iter().map(|role| (role.name, role.permissions.into_iter().collect())).collect(),
        })
    }

    pub fn steps(&self, User { name, role, permissions, hash }: &User) -> Steps {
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
        let roles = vec![role.clone()];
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

pub fn queue_steps(
    name: &Name,
    declaration: &QueueDeclaration,
    overrides: &Arguments,
    current: Option<DeclaredQueueInfo>,
) -> Steps {
    let mut steps = Vec::new();
    match &current {
        None => {
            steps.push(routing(RoutingChange::DeclareQueue { name: name.clone(), declaration: declaration.clone() }))
        }
        Some(DeclaredQueueInfo { exclusive_to: Some(_), .. }) => {
            return Err("it exists as an exclusive queue".to_owned());
        }
        Some(DeclaredQueueInfo { declaration: Some(current), .. }) => {
            current.check_equivalent(declaration).map_err(|it| it.to_string())?
        }
        Some(_) if !declaration.auto_delete && QueueRules::of(declaration, overrides) == Ok(QueueRules::default()) => {
            return Ok(steps);
        }
        Some(_) => return Err("it exists without these arguments".to_owned()),
    }
    let current = current.map(|it| it.overrides).unwrap_or_default();
    if !overrides.is_empty() && current != *overrides {
        if !current.is_empty() {
            return Err("it exists with other overrides than its policy gives".to_owned());
        }
        steps.push(routing(RoutingChange::OverrideArguments { name: name.clone(), overrides: overrides.clone() }));
    }
    Ok(steps)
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
        Item::Queue(name, declaration, overrides) => {
            let answer = read(RoutingQuery::Queue(name.clone())).await?;
            let current = if let Some(RoutingAnswer::Queue(current)) = answer { current } else { None };
            queue_steps(name, declaration, overrides, current)
        }
        Item::Binding(binding) => match read(RoutingQuery::IsBound(binding.clone())).await? {
            Some(RoutingAnswer::IsBound(true)) => Ok(Vec::new()),
            _ => Ok(vec![routing(RoutingChange::Bind(binding.clone()))]),
        },
        Item::User(user) => match user.hash.as_ref().filter(|_| accounts.users.contains_key(&user.name)) {
            Some(hash) if !client.access().has_password_hash(&user.name, hash).await? => {
                Err("it exists without this password hash".to_owned())
            }
            _ => accounts.steps(user),
        },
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
