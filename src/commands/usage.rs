//! `restante usage`: shows what holds the space, and lists and deletes it.

use std::cmp::Reverse;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use restante_client::usage::{self, AccountUsage, Resource, StoredObject};
use restante_client::{AlsoDeleted, Client, Error, NamespaceInfo};
use restante_http::json;
use restante_proto::Name;
use serde_json::json;

use crate::commands::delayed;
use crate::common::confirm::Confirm;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{Output, counted, grouped, human_size};
use crate::common::table::Align::{Left, Right};
use crate::common::table::render;

/// Number of accounts that have a row of their own. The JSON has all.
const ACCOUNT_ROWS: usize = 20;

/// Show what the namespace stores, by kind and by user, and list or delete it.
///
/// An object is charged to the user who created it, and a message to the inbox, queue or retained topic that holds it.
/// Only an administrator sees what other users hold, and can delete. Without --namespace, an administrator of the
/// cluster also sees the totals of all namespaces.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante usage
  restante usage --namespace acme --user ann
  restante usage list queues                        largest first
  restante usage delete sessions sensor-17
  restante usage delete cursors orders billing      the cursor billing of the topic orders
  restante usage delete last-values --user ann      all of them")]
pub struct Usage {
    #[command(subcommand)]
    command: Option<Command>,
    /// Only what is charged to a user of this name
    #[arg(long, value_name = "NAME", global = true)]
    user: Option<Name>,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the objects of one kind, largest first
    List {
        /// The kind of object
        #[arg(value_parser = kind_parser())]
        kind: Resource,
    },
    /// Delete objects of one kind, with their messages
    Delete(Delete),
}

#[derive(Debug, Args)]
struct Delete {
    /// The kind of object
    #[arg(value_parser = kind_parser())]
    kind: Resource,
    /// Only those with this NAME in `restante usage list`. Required for users, roles and tokens
    #[arg(value_parser = Name::of_any_kind)]
    name: Option<Name>,
    /// Only those with this DETAIL: a subscription's filter, a cursor's name, a route's target, or an id from
    /// `restante token list`
    #[arg(value_parser = Name::of_any_kind)]
    detail: Option<Name>,
    #[command(flatten)]
    confirm: Confirm,
}

/// Accepts the kinds that can be listed.
fn kind_parser() -> impl TypedValueParser<Value = Resource> {
    let kinds = Resource::ALL.into_iter().filter(|kind| *kind != Resource::OperationResults);
    PossibleValuesParser::new(kinds.map(Resource::name))
        .try_map(|name| Resource::ALL.into_iter().find(|kind| kind.name() == name).ok_or("no such kind"))
}

impl Usage {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let lists_namespaces = connection.security.namespace.is_none() && self.user.is_none();
        connection.with_client(async |client| self.execute(client, lists_namespaces).await).await
    }

    async fn execute(&self, client: &Client, lists_namespaces: bool) -> Result<(), Failure> {
        let output = Output { json: self.json };
        let cannot = "cannot read the usage";
        let mut accounts = client.accounts().await.context(cannot)?;
        accounts.retain(|account| self.user.is_none() || user_name(account) == self.user.as_ref());
        accounts.sort_by_key(|account| Reverse(account.usage.stored_bytes));
        match &self.command {
            None => {
                let report = Report::read(client, accounts, lists_namespaces).await.context(cannot)?;
                output.print(&report.json(), |_| report.text(self.user.as_ref()))
            }
            Some(Command::List { kind: Resource::DelayedMessages }) => match self.user {
                Some(_) => Err(Failure::new(Exit::Usage, "delayed messages cannot be listed by user; omit --user")),
                None => delayed::list(client, None, u64::MAX, output).await,
            },
            Some(Command::List { kind }) => {
                list(*kind, &objects(client, &accounts, *kind).await.context(cannot)?, output)
            }
            Some(Command::Delete(delete)) => {
                let removed = delete.execute(client, &accounts).await?;
                output.print(&json::DeletedObjects { removed }, |_| format!("deleted {}", amount(removed, delete.kind)))
            }
        }
    }
}

/// Formats a number of objects: `1 reply inbox`, `2 last values`.
pub fn amount(count: u64, kind: Resource) -> String {
    let plural = kind.name().replace('-', " ");
    match (count, kind) {
        (1, Resource::ReplyInboxes) => "1 reply inbox".to_owned(),
        _ => counted(count, plural.strip_suffix('s').unwrap_or(&plural)),
    }
}

fn user_name(account: &AccountUsage) -> Option<&Name> {
    account.user.as_ref().map(|user| &user.name)
}

fn owner(account: &AccountUsage) -> String {
    let Some(user) = &account.user else { return "(namespace)".to_owned() };
    let notes =
        [(user.id.is_none(), " (JWT)"), (user.is_foreign, " (cluster admin)"), (account.is_deleted, " (deleted)")];
    notes.into_iter().filter(|(applies, _)| *applies).fold(user.name.to_string(), |text, (_, note)| text + note)
}

fn held(account: &AccountUsage, kind: Resource) -> Option<&usage::ResourceUsage> {
    account.usage.kinds.iter().find(|held| held.kind == kind)
}

fn or_dash(value: Option<u64>, format: fn(u64) -> String) -> String {
    value.map_or("-".to_owned(), format)
}

/// What `restante usage` prints without a subcommand.
struct Report {
    namespace: Name,
    total: usage::Usage,
    /// Largest first.
    accounts: Vec<AccountUsage>,
    /// Largest first.
    namespaces: Vec<NamespaceInfo>,
}

impl Report {
    async fn read(client: &Client, accounts: Vec<AccountUsage>, lists_namespaces: bool) -> Result<Self, Error> {
        let total = client.usage().await?;
        let access = client.access();
        let mut namespaces = if lists_namespaces { access.namespaces().await? } else { Vec::new() };
        namespaces.sort_by_key(|namespace| Reverse(namespace.stored_bytes));
        Ok(Self { namespace: access.identity().await?.namespace, total, accounts, namespaces })
    }

    fn json(&self) -> serde_json::Value {
        json!({
            "namespace": self.namespace,
            "stored_bytes": self.total.stored_bytes,
            "storage_limit": self.total.storage_limit,
            "kinds": self.total.kinds,
            "accounts": self.accounts.iter().map(json::Account::from).collect::<Vec<_>>(),
            "namespaces": self.namespaces,
        })
    }

    fn text(&self, user: Option<&Name>) -> String {
        let mut parts = Vec::new();
        match user {
            Some(user) if self.accounts.is_empty() => parts.push(format!("nothing is listed for user {user}")),
            Some(_) => parts.extend(self.accounts.iter().map(|it| by_kind(&format!("user {}", owner(it)), &it.usage))),
            None => parts.extend([by_kind(&format!("namespace {}", self.namespace), &self.total), self.by_user()]),
        }
        parts.extend((self.namespaces.len() > 1).then(|| self.by_namespace()));
        parts.join("\n")
    }

    fn by_user(&self) -> String {
        let suspended = |account: &AccountUsage| account.suspended_objects + account.suspended_messages;
        let mut rows = Vec::new();
        let mut rest = self.total.stored_bytes;
        for account in &self.accounts {
            if rows.len() < ACCOUNT_ROWS || suspended(account) > 0 {
                let usage::Usage { stored_bytes, storage_limit, kinds } = &account.usage;
                let largest = kinds.iter().max_by_key(|held| (held.bytes, held.count));
                rest = rest.saturating_sub(*stored_bytes);
                rows.push([
                    owner(account),
                    human_size(*stored_bytes),
                    or_dash(*storage_limit, human_size),
                    grouped(suspended(account)),
                    largest.map_or_else(String::new, |held| amount(held.count, held.kind)),
                ]);
            }
        }
        let sum =
            |title: &str, bytes| [title.to_owned(), human_size(bytes), String::new(), String::new(), String::new()];
        rows.extend((rest > 0).then(|| sum("(others)", rest)));
        rows.push(sum("total", self.total.stored_bytes));
        render(
            [("USER", Left), ("STORED", Right), ("LIMIT", Right), ("SUSPENDED", Right), ("LARGEST KIND", Left)],
            &rows,
        )
    }

    fn by_namespace(&self) -> String {
        let row = |it: &NamespaceInfo| {
            [it.name.to_string(), human_size(it.stored_bytes), or_dash(it.quotas.storage_bytes, human_size)]
        };
        let mut rows: Vec<_> = self.namespaces.iter().map(row).collect();
        let total = self.namespaces.iter().map(|namespace| namespace.stored_bytes).sum();
        rows.push(["total".to_owned(), human_size(total), String::new()]);
        render([("NAMESPACE", Left), ("STORED", Right), ("QUOTA", Right)], &rows)
    }
}

fn by_kind(holder: &str, usage: &usage::Usage) -> String {
    let mut kinds = usage.kinds.clone();
    kinds.sort_by_key(|held| Reverse(held.bytes));
    let row = |held: usage::ResourceUsage| {
        [held.kind.name().to_owned(), human_size(held.bytes), grouped(held.count), or_dash(held.limit, grouped)]
    };
    let mut rows: Vec<_> = kinds.into_iter().map(row).collect();
    let total = human_size(usage.stored_bytes);
    rows.push(["total".to_owned(), total.clone(), String::new(), String::new()]);
    let limit = usage.storage_limit.map_or_else(String::new, |limit| format!(" of {}", human_size(limit)));
    let table = render([("KIND", Left), ("STORED", Right), ("COUNT", Right), ("MAX COUNT", Right)], &rows);
    format!("{holder} stores {total}{limit}\n\n{table}")
}

type Owned<'a> = (&'a AccountUsage, StoredObject);

/// The objects of one kind in `accounts`, largest first.
async fn objects<'a>(client: &Client, accounts: &'a [AccountUsage], kind: Resource) -> Result<Vec<Owned<'a>>, Error> {
    let mut all = Vec::new();
    for account in accounts.iter().filter(|account| held(account, kind).is_some()) {
        all.extend(client.objects(account.user.as_ref(), kind).await?.into_iter().map(|object| (account, object)));
    }
    all.sort_by_key(|(_, object)| Reverse(object.bytes));
    Ok(all)
}

fn list(kind: Resource, objects: &[Owned<'_>], output: Output) -> Result<(), Failure> {
    let with_user = |(account, object): &Owned<'_>| {
        let mut object = json!(json::StoredObject::from(object));
        object["user"] = json!(user_name(account));
        object
    };
    let row = |(account, object): &Owned<'_>| {
        let detail = object.detail.as_ref().map_or("-".to_owned(), Name::to_string);
        let state = if object.is_suspended { "suspended" } else { "active" };
        [object.name.to_string(), detail, owner(account), human_size(object.bytes), state.to_owned()]
    };
    let columns = [("NAME", Left), ("DETAIL", Left), ("USER", Left), ("STORED", Right), ("STATE", Left)];
    output.print(&json!({ "objects": objects.iter().map(with_user).collect::<Vec<_>>() }), |_| match objects {
        [] => format!("no {}", kind.name()),
        _ => render(columns, &objects.iter().map(row).collect::<Vec<_>>()),
    })
}

impl Delete {
    /// Returns the number of objects that were deleted.
    async fn execute(&self, client: &Client, accounts: &[AccountUsage]) -> Result<u64, Failure> {
        let kind = self.kind;
        let mut removed = 0;
        let cannot = |removed| match removed {
            0 => format!("cannot delete {}", kind.name()),
            _ => format!("deleted {}, but cannot delete the rest", amount(removed, kind)),
        };
        let Some(name) = &self.name else {
            if !kind.is_deletable() {
                let text = format!("deleting all {} would lock all users out; give a NAME", kind.name());
                return Err(Failure::new(Exit::Usage, text));
            }
            let all = || accounts.iter().filter_map(|account| held(account, kind));
            self.ask(all().map(|held| held.count).sum(), all().map(|held| held.bytes).sum()).await?;
            for account in accounts.iter().filter(|account| held(account, kind).is_some()) {
                removed += client.delete_objects(account.user.as_ref(), kind, None).await.context(cannot(removed))?;
            }
            return Ok(removed);
        };
        if kind == Resource::DelayedMessages {
            return Err(Failure::new(Exit::Usage, "delayed messages have no names")
                .hint("Cancel those of one destination with `restante delayed cancel`."));
        }
        let access = client.access();
        if kind == Resource::Tokens {
            let mut tokens = access.tokens(Some(name)).await.context(cannot(0))?;
            tokens.retain(|token| self.detail.as_ref().is_none_or(|id| id.as_str() == token.id.to_string()));
            self.ask(tokens.len() as u64, 0).await?;
            for token in tokens {
                access.revoke_token(token.id).await.context(cannot(removed))?;
                removed += 1;
            }
            return Ok(removed);
        }
        let mut found = objects(client, accounts, kind).await.context(cannot(0))?;
        found.retain(|(_, object)| object.name == *name && (self.detail.is_none() || object.detail == self.detail));
        self.ask(found.len() as u64, found.iter().map(|(_, object)| object.bytes).sum()).await?;
        for (account, object) in found {
            let deleted = match kind {
                Resource::Users => {
                    // The question has named the objects.
                    let also = AlsoDeleted { objects: true, delayed_messages: false };
                    access.delete_user_with(name, also).await.map(|()| 1)
                }
                Resource::Roles => access.delete_role(name).await.map(|()| 1),
                _ => client.delete_objects(account.user.as_ref(), kind, Some(object.key)).await,
            };
            removed += deleted.context(cannot(removed))?;
        }
        Ok(removed)
    }

    /// Confirms the deletion of `count` objects that hold `bytes`. Fails if a name was given that matches none.
    async fn ask(&self, count: u64, bytes: u64) -> Result<(), Failure> {
        let kind = self.kind.name();
        if let Some(name) = self.name.as_ref().filter(|_| count == 0) {
            let failure = Failure::new(Exit::Rejected, format!("no {kind} match {name}"));
            return Err(Failure { is_not_found: true, ..failure.hint(format!("See `restante usage list {kind}`.")) });
        }
        let contents = match (self.kind, bytes) {
            (Resource::Users, _) => {
                " with its tokens, sessions and cursors, and the subscriptions, bindings and schedules that it alone owns".to_owned()
            }
            (_, 0) => String::new(),
            _ => format!(" holding {}", human_size(bytes)),
        };
        let effect = (count > 0).then(|| format!("delete {}{contents}", amount(count, self.kind)));
        self.confirm.ask("this".to_owned(), std::future::ready(Ok(effect))).await
    }
}
