//! Users, roles, permissions, credentials and namespaces. No draw touches the administrator or its token.

use restante_broker::hash_token;
use restante_model::Namespace;
use restante_proto::Name;
use restante_proto::request::samples::PASSWORD_HASHES;
use restante_proto::security::access::{
    ADMIN, APP, AccessChange, AlsoDeleted, ListChange, MONITOR, NamespaceQuota, TokenKind,
};
use restante_proto::security::auth::{Credentials, DEFAULT_NAMESPACE, Secret, TokenHash, TokenId};
use restante_proto::security::ownership::SharedObject;
use restante_proto::security::permission::{self, Kind, Permission};

use super::Draw;
use crate::history::{Action, Connect, Observation, Reply};
use crate::plan::Feature::{AccessChanges, Amqp, Deletion, Namespaces, Quotas, StaleHandles, Users};
use crate::plan::Protocol;
use crate::workload::{admin_token, is_mqtt, name};

impl<'a> Draw<'a> {
    fn tenant(&self) -> Option<&'a Namespace> {
        self.model.namespaces.get(&self.namespace)
    }

    pub(super) fn user(&mut self) -> Name {
        if self.chance(0.9) { self.pick(&self.swarm.users) } else { name("guest") }
    }

    /// Mostly the role that the setup gives to the user of the same name.
    pub(super) fn role(&mut self) -> Name {
        if self.chance(0.8) { self.user() } else { name(self.pick(&[APP, APP, MONITOR, ADMIN])) }
    }

    pub(super) fn namespace_name(&mut self) -> Name {
        if self.uses(Namespaces, 0.3) { name("spare") } else { self.pick(&self.swarm.namespaces) }
    }

    /// The id of a token of any namespace.
    pub(super) fn token_id(&mut self) -> TokenId {
        self.any(self.model.tokens.keys_where(|it| it.subject.name.as_str() != ADMIN)).unwrap_or(TokenId(1))
    }

    pub(in crate::workload) fn password(&mut self) -> Secret {
        Secret::new(if self.chance(0.8) { "password" } else { self.usually(&["pass: wörd"], &["7 bytes"]) })
    }

    pub(super) fn password_hash(&mut self) -> String {
        self.usually(&PASSWORD_HASHES.map(|(_, hash)| hash), &["$7$0$$"]).to_owned()
    }

    pub(super) fn access_change(&mut self) -> AccessChange {
        let changes = self.on(AccessChanges);
        let namespaces = self.on(Namespaces);
        let forgeries = changes * self.on(StaleHandles);
        let user = self.user();
        let role = self.role();
        let namespace = self.namespace_name();
        let stored = self.model.user(self.namespace, &user);
        let is_disabled = stored.is_some_and(|it| it.disabled);
        let grants = self.tenant().and_then(|it| it.roles.get(&role));
        // A settlement is denied only if its consumer has lost this permission since the delivery.
        let action = self.pick(&["consume", ""]);
        let permissions = grants.into_iter().flatten().map(|grant| grant.permission.clone());
        let held = self.any(permissions.filter(|permission| permission.to_string().starts_with(action)));
        let held_role = stored.and_then(|it| self.any(&it.roles)).cloned();
        variant!(self, AccessChange {
            changes * if stored.is_some() { 1 } else { 60 } => CreateUser {
                user,
                roles: self.several(1..=2, Self::role),
            },
            changes * if is_disabled { 60 } else { 8 } => UpdateUser {
                user,
                roles: self.maybe(0.7, |it| it.list_change(held_role, Self::role, |it| it.several(0..=2, Self::role))),
                disabled: self.maybe(if is_disabled { 0.9 } else { 0.3 }, |_| !is_disabled),
            },
            changes * if stored.is_some() { 1 } else { 30 } => ImportUser {
                user,
                roles: self.several(1..=2, Self::role),
                hash: self.password_hash(),
            },
            5 * changes => ImportPassword { user, hash: self.password_hash() },
            3 * changes => DeleteUser {
                user,
                also: AlsoDeleted { objects: self.chance(0.5), delayed_messages: self.chance(0.3) },
            },
            changes * if grants.is_some() { 1 } else { 30 } => CreateRole { role, permissions: self.permissions() },
            20 * changes => UpdateRole {
                role,
                permissions: self.list_change(held, Self::permission, Self::permissions),
            },
            2 * changes => DeleteRole { role },
            4 * changes => RevokeToken { token: self.token_id() },
            3 * namespaces => CreateNamespace { quotas: self.namespace_quotas(&namespace), namespace },
            5 * self.on(Quotas) => UpdateNamespace { quotas: self.namespace_quotas(&namespace), namespace },
            3 * namespaces * self.on(Deletion) => DeleteNamespace { namespace, with_contents: self.chance(0.3) },
            4 * self.on(Amqp) => SetTopicCrossing { namespace, enabled: self.chance(0.6) },
            6 * changes => HandOver { objects: self.several(0..=3, Self::shared_object).into_iter().flatten().collect(), from: user, to: self.user() },
            forgeries => SetPasswordHash { user, hash: None },
            forgeries => AddToken {
                hash: TokenHash([1; 32]),
                kind: TokenKind::Api { user, description: String::new() },
                expires_at: None,
            },
            forgeries => InstallAdminToken { hash: TokenHash([2; 32]) },
        })
    }

    pub(super) fn shared_object(&mut self) -> Option<SharedObject> {
        let all = self.tenant().map(|_| self.model.shared_objects(self.namespace));
        self.any(all.unwrap_or_default())
    }

    /// A change to a list that has the item `held`. `one` draws an item, and `all` a whole list.
    fn list_change<T>(
        &mut self,
        held: Option<T>,
        one: fn(&mut Self) -> T,
        all: fn(&mut Self) -> Vec<T>,
    ) -> ListChange<T> {
        variant!(self, ListChange {
            2 => Replace(all(self)),
            2 => Add(self.several(1..=2, one)),
            3 => Remove(vec![held.filter(|_| self.chance(0.9)).unwrap_or_else(|| one(self))]),
        })
    }

    /// Sets the lowest rate quota if the namespace has several running schedules, because no other rate holds them back.
    pub(super) fn rate_for_schedules(&self) -> Option<AccessChange> {
        let running =
            self.model.schedules.values().filter(|it| it.owner.namespace == self.namespace && it.due.is_some());
        let tenant = self.tenant().filter(|it| it.quotas.messages_per_second.is_none() && running.count() > 1)?;
        let quotas = vec![NamespaceQuota::MessagesPerSecond(Some(1))];
        Some(AccessChange::UpdateNamespace { namespace: tenant.name.clone(), quotas })
    }

    fn namespace_quotas(&mut self, namespace: &Name) -> Vec<NamespaceQuota> {
        let quota = |draw: &mut Self| {
            variant!(draw, NamespaceQuota {
                3 => StorageBytes(draw.maybe(0.7, |it| it.storage_limit(Some(namespace)).max(1))),
                1 => Connections(draw.maybe(0.7, |it| it.usually(&[3, 100], &[0]))),
                1 => MessagesPerSecond(draw.maybe(0.7, |it| it.usually(&[30, 1000], &[0]))),
            })
        };
        self.option(Quotas, 0.9, |draw| draw.several(1..=2, quota)).unwrap_or_default()
    }

    /// The permissions of a role. Most lack or narrow only a few, so that a denial hinges on a single check.
    pub(in crate::workload) fn permissions(&mut self) -> Vec<Permission> {
        let mut permissions = self.several(0..=1, Self::permission);
        let broad_share = self.pick(&[0.4, 0.7, 0.7, 0.85]);
        for action in permission::Action::ALL {
            for kind in &self.kinds(action) {
                match self.chance(if action == permission::Action::Monitor { 0.25 } else { broad_share }) {
                    true => permissions.push(Permission::on_all(action, *kind)),
                    false => permissions.extend(self.several(0..=2, |it| Permission::Rule(it.rule(action, *kind)))),
                }
            }
        }
        if self.has_acls() {
            permissions.extend(self.several(1..=6, Self::acl_rule));
            permissions.extend(self.maybe(0.5, |_| Permission::KeepSessions));
            permissions.extend(self.maybe(0.4, |_| Permission::SilenceDenials));
        }
        permissions
    }

    /// What `action` can be permitted on in this run.
    pub(in crate::workload) fn kinds(&self, action: permission::Action) -> Vec<Kind> {
        action.kinds().iter().copied().filter(|kind| *kind != Kind::Exchange || self.on(Amqp) > 0).collect()
    }

    fn has_acls(&self) -> bool {
        self.plan.mix.acls > 0
    }

    fn acl_rule(&mut self) -> Permission {
        let prefix = self.pick(&["", "deny ", "fallback ", "fallback deny "]);
        let action = self.pick(&["publish", "subscribe"]);
        let on = self.pick(&[
            "topic:jobs.eu",
            "topic:${client_id}",
            "mqtt:#",
            "mqtt:+/eu",
            "mqtt:jobs/#",
            "mqtt:${client_id}/#",
            "mqtt:jobs/${client_id}/+",
            "mqtt:jobs/${user}n/#",
        ]);
        format!("{prefix}{action} {on}").parse().expect("the pools have only valid patterns")
    }

    pub(super) fn permission(&mut self) -> Permission {
        if self.has_acls() && self.chance(0.4) {
            return self.acl_rule();
        }
        let acls = u32::from(self.has_acls());
        let action = self.pick(&permission::Action::ALL);
        let kind = self.pick(&self.kinds(action));
        variant!(self, Permission {
            1 => Admin,
            2 => MonitorCluster,
            10 => Rule(self.rule(action, kind)),
            acls => KeepSessions,
            acls => SilenceDenials,
        })
    }

    fn rule(&mut self, action: permission::Action, kind: Kind) -> permission::Rule {
        let pattern = match (kind, self.chance(0.6)) {
            // A pattern is shorter than the longest topics.
            (Kind::Topic, true) => Some(self.filter()).filter(|it| Name::is_valid(it)).unwrap_or_else(|| name(">")),
            (Kind::Topic, false) => name(self.pick(&["${user}", "jobs.${user}.>", "jobs.>", "*"])),
            (Kind::Queue, true) if self.chance(0.2) => self.dead_letter_queue(),
            (Kind::Queue, true) => self.pick(&self.swarm.queues),
            (Kind::Exchange, true) => self.exchange(),
            (Kind::Client, true) => self.pick(&self.swarm.clients),
            (_, false) => name(self.pick(&["${user}", "${user}/*", "an*", "jobs*", "jobs.*", "$share/*", "*"])),
        };
        match format!("{} {}:{pattern}", action.name(), kind.name()).parse() {
            Ok(Permission::Rule(rule)) => rule,
            other => unreachable!("the pools have only valid patterns: {other:?}"),
        }
    }

    /// How to connect over `protocol`. Most credentials are valid.
    pub(in crate::workload) fn connect(&mut self, protocol: Protocol) -> Connect {
        let home = if self.is_odd() { self.namespace_name() } else { self.swarm.namespace(self.rng) };
        self.namespace = self.model.namespace_id(&home).unwrap_or_default();
        let own = self.option(Users, 0.9, |it| it.credentials(&home)).flatten();
        let is_implied = own.is_some() || home.as_str() == DEFAULT_NAMESPACE;
        let credentials = own.or_else(|| Some(Credentials::Token(admin_token())));
        Connect {
            protocol,
            credentials: credentials.filter(|_| self.plan.has(Users) && !self.is_odd()),
            namespace: match self.uses(Namespaces, 0.08) {
                true => Some(self.namespace_name()),
                false => (!is_implied || self.chance(0.2)).then_some(home),
            },
            session: is_mqtt(protocol).then(|| self.session()),
        }
    }

    fn credentials(&mut self, home: &str) -> Option<Credentials> {
        let model = self.model;
        let namespace = self.namespace;
        let may_fail = self.chance(0.1);
        let is_valid = |token: &&Secret| {
            model.login_with_token(hash_token(token), model.now.utc).is_ok_and(|it| it.subject.namespace == namespace)
        };
        let tokens = self.history.entries.iter().filter_map(|entry| match &entry.observation {
            Observation::Returned(_, Ok(Reply::Token(token))) => Some(token),
            _ => None,
        });
        let token = self.any(tokens.filter(|token| may_fail || is_valid(token)));
        let user = self.any(self.tenant()?.users.keys_where(|it| may_fail || (it.password.is_some() && !it.disabled)));
        let password = self.actions().find_map(|action| match action {
            Action::SetPassword { user: of, password } if Some(of) == user.as_ref() && !may_fail => password.clone(),
            _ => None,
        });
        let stored = user.as_ref().and_then(|user| model.user(namespace, user)?.password.as_ref());
        let imported =
            PASSWORD_HASHES.into_iter().find(|(_, hash)| !may_fail && stored.is_some_and(|it| it.0 == *hash));
        let password = imported.map(|(password, _)| Secret::new(password)).or(password);
        let prefix = if home == DEFAULT_NAMESPACE && self.chance(0.7) { String::new() } else { format!("{home}/") };
        Some(variant!(self, Credentials {
            2 * u32::from(token.is_some() || user.is_none()) => Token(token?.clone()),
            u32::from(user.is_some()) => Password {
                user: prefix + &user?,
                password: password.unwrap_or_else(|| self.password()),
            },
        }))
    }
}
