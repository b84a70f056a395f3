//! `restante user`: manages the users of a namespace.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use restante_broker::generate_password;
use restante_client::{Address, AlsoDeleted, Client, Credentials, Error, ErrorCode, ObjectOwner, Ownership, UserInfo};
use restante_http::json;
use restante_proto::limits::usage::Resource;
use restante_proto::routing::{Binding, BindingTarget};
use restante_proto::security::ownership::{SharedObject, ShownObject};
use restante_proto::{Name, limits};
use serde_json::json;

use crate::commands::login::TokensBefore;
use crate::commands::usage;
use crate::common::confirm::Confirm;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{Output, counted, joined, print_stderr, printable};
use crate::common::table::{Align, render};
use crate::common::values::strs;
use crate::common::{secrets, stats};

/// Manage users.
///
/// A user belongs to one namespace, and may do what its roles permit. It authenticates with a token, a password or a
/// client certificate. Taking a role away, disabling or deleting a user affects its open connections too.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante user create resizer --role worker
  restante user create alice --role admin --password        prompt for a password
  restante user create lamp --role app --generate-password  print a password for a device
  restante user create bob --role app --namespace acme
  restante user grant alice monitor
  restante user password                                    change your own password
  restante user disable alice
  restante user objects alice                               what she owns
  restante user delete alice --hand-over-to billing         keep her subscriptions and schedules")]
pub struct User {
    #[command(subcommand)]
    command: Command,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a user
    Create {
        /// User name
        name: Name,
        /// A role to give it; can be repeated. The built-in ones are admin, app and monitor
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<Name>,
        /// Prompt for a password
        #[arg(long)]
        password: bool,
        /// Read a password from stdin
        #[arg(long)]
        password_stdin: bool,
        /// Print a random password. Logins with it need no slow hash, so use it for devices
        #[arg(long, conflicts_with_all = ["password", "password_stdin"])]
        generate_password: bool,
    },
    /// List the users
    List,
    /// Show a user
    Show(Target),
    /// Give a user roles
    Grant(Roles),
    /// Take roles from a user
    Revoke(Roles),
    /// Set or remove a user's password. That ends its other logins; tokens from `token create` stay valid
    Password {
        /// User name. Without it, change your own password, which asks for the current one
        name: Option<Name>,
        /// Read the password from stdin. For your own, give the current and the new one on two lines
        #[arg(long)]
        password_stdin: bool,
        /// Remove the password
        #[arg(long, requires = "name", conflicts_with = "password_stdin")]
        remove: bool,
        /// Print a random password. Logins with it need no slow hash, so use it for devices
        #[arg(long, requires = "name", conflicts_with_all = ["remove", "password_stdin"])]
        generate: bool,
    },
    /// List the subscriptions, bindings, schedules, dead-letter routes, exchanges, queues and topics that a user owns
    Objects(Target),
    /// Put another user in a user's place among the owners of all its objects
    HandOver {
        #[command(flatten)]
        target: Target,
        /// The user who takes them. It must have the permissions that they need
        #[arg(long, value_name = "USER")]
        to: Name,
    },
    /// Lock a user out at once, but keep its roles and credentials. Names the objects that stop
    Disable(Target),
    /// Let a disabled user back in
    Enable(Target),
    /// Delete a user with its tokens, and end whatever acts for it
    ///
    /// Its MQTT sessions, producers, consumers, reply inboxes and cursors end. So do the subscriptions, bindings, schedules and
    /// dead-letter routes that it alone owns, if you confirm that and do not hand them over. Its clients, queues and topics stay.
    ///
    /// Its delayed messages are still delivered, also those that wait for a permission, unless you pass --cancel-delayed.
    Delete {
        #[command(flatten)]
        target: Target,
        /// First hand its objects to this user
        #[arg(long, value_name = "USER")]
        hand_over_to: Option<Name>,
        /// Cancel the delayed messages and jobs that it has sent
        #[arg(long)]
        cancel_delayed: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
struct Target {
    /// User name
    name: Name,
}

#[derive(Debug, Args)]
struct Roles {
    /// User name
    name: Name,
    /// Role names
    #[arg(value_name = "ROLE", required = true)]
    roles: Vec<Name>,
}

/// The roles, the state, whether there is a password, and the creation time.
fn cells(user: &UserInfo) -> [String; 4] {
    let state = if user.disabled { "disabled" } else { "enabled" };
    let password = if user.has_password { "yes" } else { "no" };
    [joined(&user.roles), state.to_owned(), password.to_owned(), user.created_at.to_string()]
}

/// Rejects `NAMESPACE/USER`, which is how a user logs in, as the name of a new user. A name may still have a slash if
/// another namespace is chosen explicitly.
fn check_not_login_name(name: &Name, chosen: Option<&Name>) -> Result<(), Failure> {
    match name.split_once('/') {
        Some((namespace, user)) if chosen.is_none_or(|chosen| chosen.as_str() == namespace) => Err(Failure::new(
            Exit::Usage,
            format!("{name} looks like NAMESPACE/USER, but would be the user's whole name"),
        )
        .hint(format!(
            "To create {user} in the namespace {namespace}: restante user create {user} --namespace {namespace}\n\
                 To create a user with a slash in its name, choose its namespace with --namespace."
        ))),
        _ => Ok(()),
    }
}

impl User {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        if let Command::Create { name, .. } = &self.command {
            check_not_login_name(name, connection.security.namespace.as_ref())?;
        }
        // Ask before connecting, because a prompt blocks the connection's heartbeats.
        let password = match &self.command {
            Command::Password { name: None, password_stdin, .. } => {
                let name = change_own_password(connection, *password_stdin).await?;
                return self.report("password_set", &name, format!("set the password of {name}"));
            }
            Command::Create { password: false, password_stdin: false, .. }
            | Command::Password { remove: true, .. }
            | Command::Password { generate: true, .. } => None,
            Command::Create { password_stdin, .. } | Command::Password { password_stdin, .. } => {
                Some(check_length(secrets::new_password(*password_stdin)?)?)
            }
            _ => None,
        };
        connection.with_client(async |client| self.execute(client, connection, password.as_deref()).await).await
    }

    async fn execute(&self, client: &Client, connection: &Connection, password: Option<&str>) -> Result<(), Failure> {
        let access = &client.access();
        let output = Output { json: self.json };
        let cannot = |verb: &str, name: &Name| format!("cannot {verb} user {name}");
        match &self.command {
            Command::Create { name, roles, generate_password: true, .. } => {
                let (password, hash) = generate_password();
                access.import_user(name, &strs(roles), &hash).await.context(cannot("create", name))?;
                self.report_generated("created", name, password.expose())
            }
            Command::Password { name: Some(name), generate: true, .. } => {
                let (password, hash) = generate_password();
                let tokens = TokensBefore::list(client, connection, name).await;
                let tokens = tokens.context(cannot("change the password of", name))?;
                access.import_password(name, &hash).await.context(cannot("change the password of", name))?;
                // The password is shown even if the rest fails, because it cannot be read again.
                self.report_generated("password_set", name, password.expose())?;
                end_other_logins(&tokens, client, connection, name).await
            }
            Command::Create { name, roles, .. } => {
                access.create_user(name, &strs(roles)).await.context(cannot("create", name))?;
                if password.is_some() {
                    let set = access.set_password(name, password).await;
                    set.context(format_args!("created user {name}, but cannot set its password"))?;
                }
                let user = access.user(name).await.context(format_args!("created user {name}, but cannot read it"))?;
                output.print(&user, |_| format!("created user {name}; roles: {}", joined(roles)))
            }
            Command::List => {
                let users = access.users().await.context("cannot list the users")?;
                output.print(&json::Users { users, more: false }, |all| list(&all.users))
            }
            Command::Show(Target { name }) => {
                let user = access.user(name).await.context(cannot("read", name))?;
                let lines: Vec<_> = ["roles", "state", "password", "created"].into_iter().zip(cells(&user)).collect();
                output.print(&user, |_| stats::describe(&format!("user {name}"), &lines))
            }
            Command::Grant(Roles { name, roles }) => {
                access.add_roles(name, &strs(roles)).await.context(cannot("change", name))?;
                self.report("granted", name, format!("granted {} to {name}", joined(roles)))
            }
            Command::Revoke(Roles { name, roles }) => {
                access.remove_roles(name, &strs(roles)).await.context(cannot("change", name))?;
                self.report("revoked", name, format!("revoked {} from {name}", joined(roles)))
            }
            Command::Password { name: None, .. } => unreachable!("one's own password is changed on another connection"),
            Command::Password { name: Some(name), .. } => {
                let tokens = TokensBefore::list(client, connection, name).await;
                let tokens = tokens.context(cannot("change the password of", name))?;
                access.set_password(name, password).await.context(cannot("change the password of", name))?;
                end_other_logins(&tokens, client, connection, name).await?;
                let verb = if password.is_some() { "set" } else { "removed" };
                self.report(&format!("password_{verb}"), name, format!("{verb} the password of {name}"))
            }
            Command::Disable(Target { name }) => {
                access.set_disabled(name, true).await.context(cannot("disable", name))?;
                let owned = access
                    .objects(name)
                    .await
                    .context(format_args!("disabled user {name}, but cannot list its objects"))?;
                let stopped = Vec::from_iter(owned.into_iter().filter(|it| !it.works_without(name)));
                let text = match stopped.is_empty() {
                    true => format!("disabled user {name}"),
                    false => format!(
                        "disabled user {name}; these stop until it is enabled, or `restante user hand-over {name} --to USER`:{}",
                        bullets(&stopped)
                    ),
                };
                let stopped = Vec::from_iter(stopped.into_iter().map(ShownObject::from));
                output.print(&json!({ "action": "disabled", "user": name, "stopped": stopped }), |_| text)
            }
            Command::Objects(Target { name }) => {
                let owned = access.objects(name).await.context(cannot("list the objects of", name))?;
                let objects = Vec::from_iter(owned.iter().cloned().map(ShownObject::from));
                output.print(&json!({ "objects": objects }), |_| list_objects(name, &owned))
            }
            Command::HandOver { target: Target { name }, to } => {
                let count = access.hand_over(name, to).await.context(cannot("hand over the objects of", name))?;
                let value = json!({ "action": "handed_over", "user": name, "to": to, "objects": count });
                output.print(&value, |_| format!("handed {} of {name} to {to}", counted(count, "object")))
            }
            Command::Enable(Target { name }) => {
                access.set_disabled(name, false).await.context(cannot("enable", name))?;
                self.report("enabled", name, format!("enabled user {name}"))
            }
            Command::Delete { target: Target { name }, hand_over_to, cancel_delayed, confirm } => {
                let mut stopped = access.objects(name).await.context(cannot("delete", name))?;
                stopped.retain(|it| hand_over_to.is_none() && !it.works_without(name));
                let held = holdings(client, name).await.context(cannot("delete", name))?;
                let effect = async {
                    let user = access.user(name).await.context(cannot("delete", name))?;
                    let tokens = access.tokens(Some(name)).await.context(cannot("delete", name))?.len() as u64;
                    let password = user.has_password.then(|| "its password".to_owned());
                    let lost: Vec<_> =
                        password.into_iter().chain((tokens > 0).then(|| counted(tokens, "token"))).collect();
                    let revoked = (!lost.is_empty()).then(|| format!("revoke {}", lost.join(" and ")));
                    let ended = ends_with_user(&held, hand_over_to.is_some() || !stopped.is_empty());
                    let delayed = held.iter().find(|(kind, count)| *kind == Resource::DelayedMessages && *count > 0);
                    let delayed = delayed.map(|(kind, count)| usage::amount(*count, *kind));
                    let (cancelled, remark) = match delayed {
                        Some(delayed) if *cancel_delayed => (Some(format!("cancel {delayed}")), String::new()),
                        Some(delayed) => (
                            None,
                            format!("\nIts {delayed} will still be delivered, unless you pass --cancel-delayed."),
                        ),
                        None => (None, String::new()),
                    };
                    let stops = (!stopped.is_empty())
                        .then(|| format!("stop these, unless you pass --hand-over-to USER:{}", bullets(&stopped)));
                    let effects = Vec::from_iter([revoked, cancelled, ended, stops].into_iter().flatten());
                    let copies = held_copies_remark(client, &stopped).await;
                    Ok((!effects.is_empty()).then(|| effects.join(", and ") + &copies + &remark))
                };
                let ended = ends_with_user(&held, true);
                confirm.ask(format!("deleting user {name}"), effect).await?;
                if let Some(to) = hand_over_to {
                    access.hand_over(name, to).await.context(cannot("hand over the objects of", name))?;
                }
                // An answer confirms the end of objects only if the question has listed some.
                let objects = hand_over_to.is_none() && (confirm.is_given() || !stopped.is_empty());
                let deleted =
                    access.delete_user_with(name, AlsoDeleted { objects, delayed_messages: *cancel_delayed }).await;
                let is_last_owner = matches!(deleted, Err(Error::Rejected(ErrorCode::InUse { .. })));
                deleted.context(cannot("delete", name)).map_err(|failure| match is_last_owner {
                    true => failure.hint("To delete its objects too, pass --yes without --hand-over-to."),
                    false => failure,
                })?;
                let text = match hand_over_to {
                    Some(to) => format!("deleted user {name}; {to} has its objects"),
                    None if stopped.is_empty() => format!("deleted user {name}"),
                    None => format!("deleted user {name}; these have stopped:{}", bullets(&stopped)),
                };
                if let Some(ended) = ended {
                    print_stderr(&format!("note: deleting {name} had to {ended}, which cannot be handed over"));
                }
                self.report("deleted", name, text)
            }
        }
    }

    /// The text is the password alone, so that a script can capture it.
    fn report_generated(&self, action: &str, name: &Name, password: &str) -> Result<(), Failure> {
        let value = json!({ "action": action, "user": name, "password": password });
        Output { json: self.json }.print(&value, |_| password.to_owned())
    }

    fn report(&self, action: &str, name: &Name, text: String) -> Result<(), Failure> {
        Output { json: self.json }.print(&json!({ "action": action, "user": name }), |_| text)
    }
}

async fn end_other_logins(
    tokens: &TokensBefore,
    client: &Client,
    connection: &Connection,
    name: &Name,
) -> Result<(), Failure> {
    let ended = tokens.end_other_logins(client, connection, name).await;
    ended.context(format_args!("changed the password of {name}, but cannot end its other logins"))
}

/// Warns that the copies which are held for the routes among `stopped` are lost. It counts them in the first few targets.
async fn held_copies_remark(client: &Client, stopped: &[Ownership]) -> String {
    const TARGETS_MAX: usize = 16;
    if !stopped.iter().any(|it| matches!(it.object, SharedObject::Subscription { .. } | SharedObject::Binding(_))) {
        return String::new();
    }
    let targets = BTreeSet::from_iter(stopped.iter().filter_map(|it| match &it.object {
        SharedObject::Subscription { subscriber, .. } => Some(subscriber.clone()),
        SharedObject::Binding(Binding { target: BindingTarget::Queue(name), .. }) => Some(Address::Queue(name.clone())),
        _ => None,
    }));
    let mut held = 0;
    for target in targets.iter().take(TARGETS_MAX) {
        held += match target {
            Address::Queue(name) => client.queue(name).info().await.map_or(0, |it| it.stats.suspended),
            Address::Inbox(name) => client.inbox_info(name).await.map_or(0, |it| it.stats.suspended),
            _ => 0,
        };
    }
    let count = if held > 0 {
        format!(" Their targets have at least {}.", counted(held, "held message"))
    } else {
        String::new()
    };
    format!("\nAny copies that are held for these routes end as a gap, and are never delivered.{count}")
}

/// One indented line for each object.
fn bullets(objects: &[Ownership]) -> String {
    objects.iter().map(|it| format!("\n  {}", printable(&it.object.to_string()))).collect()
}

fn list_objects(user: &Name, objects: &[Ownership]) -> String {
    if objects.is_empty() {
        return format!("user {user} owns nothing");
    }
    let row = |it: &Ownership| {
        let without = if it.works_without(user) { "works" } else { "stops" };
        [printable(&it.object.to_string()), ObjectOwner::list(&it.owners), without.to_owned()]
    };
    let columns = ["OBJECT", "OWNERS", "WITHOUT THE USER"].map(|title| (title, Align::Left));
    render(columns, &Vec::from_iter(objects.iter().map(row)))
}

/// The number of objects of each kind that the stored user `name` is charged for.
async fn holdings(client: &Client, name: &Name) -> Result<Vec<(Resource, u64)>, Failure> {
    let own = client.accounts().await?.into_iter().filter(|account| {
        !account.is_deleted
            && account.user.as_ref().is_some_and(|it| it.name == *name && it.id.is_some() && !it.is_foreign)
    });
    Ok(own.flat_map(|account| account.usage.kinds).map(|held| (held.kind, held.count)).collect())
}

/// Describes which of its [`holdings`] end with a user, as in `end 1 session, 2 subscriptions`.
fn ends_with_user(held: &[(Resource, u64)], omits_shared: bool) -> Option<String> {
    let is_shared = |kind| matches!(kind, Resource::Subscriptions | Resource::Schedules | Resource::DeadLetterRoutes);
    let kinds = held.iter().filter(|(kind, _)| kind.ends_with_user() && !(omits_shared && is_shared(*kind)));
    let ended: Vec<_> = kinds.map(|(kind, count)| usage::amount(*count, *kind)).collect();
    (!ended.is_empty()).then(|| format!("end {}", joined(&ended)))
}

/// Checks a new password early, so that `create` does not leave a user without it.
fn check_length(password: String) -> Result<String, Failure> {
    let min = limits::PASSWORD_BYTES_MIN;
    let max = limits::PASSWORD_BYTES_MAX;
    match (min..=max).contains(&password.len()) {
        true => Ok(password),
        false => Err(Failure::new(Exit::Usage, format!("a password must have {min} to {max} bytes"))),
    }
}

/// Changes the caller's password, and keeps it logged in. Returns the user's name.
async fn change_own_password(connection: &Connection, from_stdin: bool) -> Result<Name, Failure> {
    let mut connection = connection.clone();
    connection.security.namespace = None;
    let (user, tokens, client) =
        replace_password(&connection, from_stdin).await.context("cannot change the password")?;
    let client = client.context(format_args!("changed the password of {user}, but cannot log in with it"))?;
    let finished = async {
        let renewed = tokens.renew_own_login(&client).await;
        renewed.context(format_args!("changed the password of {user}, but cannot store a new token"))?;
        end_other_logins(&tokens, &client, &connection, &user).await
    };
    let finished = finished.await;
    client.close().await;
    finished.map(|()| user)
}

/// Changes the caller's password over a connection that logs in with the current one. Returns the user's name, its earlier
/// tokens, and the result of a login with the new password.
async fn replace_password(
    connection: &Connection,
    from_stdin: bool,
) -> Result<(Name, TokensBefore, Result<Client, Error>), Failure> {
    let identity = connection.with_client(async |client| Ok(client.access().identity().await?)).await?;
    let user = identity.user.ok_or_else(|| Failure::new(Exit::Usage, "authentication is off, so name the user"))?;
    let given = secrets::password(from_stdin, "Current password")?;
    let (current, new) = match given.split_once('\n') {
        Some((current, new)) => (current.trim_end_matches('\r'), new.to_owned()),
        None if from_stdin => {
            return Err(Failure::new(Exit::Usage, "stdin must hold the current and the new password, on two lines"));
        }
        None => (given.as_str(), secrets::new_password(false)?),
    };
    let new = check_length(new)?;
    let login = format!("{}/{user}", identity.namespace);
    let log_in = async |password: &str| {
        let mut settings = connection.settings(None);
        settings.credentials = Some(Credentials::password(&login, password));
        Client::connect_with(settings).await
    };
    let tokens = connection.with_client(async |client| TokensBefore::list(client, connection, &user).await).await?;
    let client = log_in(current).await?;
    let changed = client.access().set_password(&user, Some(&new)).await;
    client.close().await;
    match changed {
        Ok(()) => Ok((user, tokens, log_in(&new).await)),
        // The change ends the login, which may happen before its reply is sent.
        Err(Error::Unknown { .. }) => Ok((user, tokens, Ok(log_in(&new).await?))),
        Err(error) => Err(error.into()),
    }
}

fn list(users: &[UserInfo]) -> String {
    if users.is_empty() {
        return "no users; create one with `restante user create NAME`".to_owned();
    }
    let row = |user: &UserInfo| {
        let [roles, state, password, created] = cells(user);
        [user.name.to_string(), roles, state, password, created]
    };
    let columns = ["USER", "ROLES", "STATE", "PASSWORD", "CREATED"].map(|title| (title, Align::Left));
    render(columns, &users.iter().map(row).collect::<Vec<_>>())
}
