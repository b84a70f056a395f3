//! Compares the users and roles of an import with those of the cluster, and decides what to change.

use std::collections::{BTreeMap, BTreeSet};

use restante_proto::Name;
use restante_proto::limits::ROLES_PER_USER_MAX;
use restante_proto::security::access::{ADMIN, AccessChange, IMPORTED_ADMIN, ListChange};
use restante_proto::security::permission::Permission;
use serde::Serialize;

use super::acl::{SUSPENDED_ROLE, Translation, is_imported_role};
use super::passwords::PasswordFile;

const OWN_ROLES_NOTE: &str = "some users keep roles that no import has given them; `restante user list` shows them";
const NO_ACL_NOTE: &str = "without --acl-file, existing users keep their roles, and new users may use all topics";

/// What the cluster has before the import.
#[derive(Default)]
pub struct Existing {
    pub roles: BTreeMap<Name, Vec<Permission>>,
    /// The roles of each user.
    pub users: BTreeMap<Name, Vec<Name>>,
    /// The users that already have the hash of the password file.
    pub same_password: BTreeSet<Name>,
    /// The users that have any password.
    pub with_password: BTreeSet<Name>,
    pub namespaces: BTreeSet<Name>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Counts {
    pub created: u64,
    pub updated: u64,
    pub unchanged: u64,
    pub skipped: u64,
}

#[derive(Default)]
pub struct Plan {
    pub users: Counts,
    pub roles: Counts,
    /// The changes of each [`Stage`]. Those of one stage are independent of each other.
    pub stages: BTreeMap<Stage, Vec<AccessChange>>,
    /// Each with its line of the password file, if it has one.
    pub problems: Vec<(Option<usize>, String)>,
    /// Says why some users have other roles than the files give them.
    pub note: Option<&'static str>,
}

/// The order of the changes. Wherever an import stops, a user has its old topics, its new topics or none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Writes [`SUSPENDED_ROLE`], if a user needs it.
    Begin,
    /// Takes the imported roles from the users whose update needs several changes, or is skipped although their roles change.
    Suspend,
    /// Writes roles, and the passwords of existing users.
    Prepare,
    /// Creates users, and gives existing ones their roles.
    Grant,
}

/// The name that a user of Mosquitto has in the cluster.
pub fn stored_name(user: &Name) -> Name {
    if user.as_str() == ADMIN { Name::new(IMPORTED_ADMIN).expect("a valid name") } else { user.clone() }
}

/// The name that a user of the cluster has in Mosquitto.
fn original_name(user: &Name) -> &str {
    if user.as_str() == IMPORTED_ADMIN { ADMIN } else { user.as_str() }
}

impl Existing {
    /// The roles of `user` that no import has given it.
    fn own_roles(&self, user: &Name) -> Vec<Name> {
        let roles = self.users.get(user).into_iter().flatten();
        roles.filter(|role| !is_imported_role(role, original_name(user))).cloned().collect()
    }
}

fn set_roles(user: &Name, roles: Vec<Name>) -> AccessChange {
    AccessChange::UpdateUser { user: user.clone(), roles: Some(ListChange::Replace(roles)), disabled: None }
}

fn is_same_set<T: Ord>(one: &[T], other: &[T]) -> bool {
    BTreeSet::from_iter(one) == BTreeSet::from_iter(other)
}

impl Plan {
    pub fn new(wanted: &Translation, passwords: &PasswordFile, existing: &Existing, overwrite: bool) -> Self {
        let mut plan = Self::default();
        let is_admin = |role: &Name| existing.roles.get(role).is_some_and(|it| it.contains(&Permission::Admin));
        let mut updated = BTreeSet::new();
        let mut skipped = BTreeSet::new();
        for (name, permissions) in &wanted.roles {
            let role = name.clone();
            let permissions = permissions.clone();
            let obstacle = match existing.roles.get(name) {
                Some(current) if is_same_set(current, &permissions) => {
                    plan.roles.unchanged += 1;
                    continue;
                }
                Some(_) if is_admin(name) => "it exists with the permission admin",
                Some(_) if !wanted.has_acl_file => {
                    "it exists with other permissions, and its users would get all topics"
                }
                Some(_) if !overwrite => "it exists with other permissions; --overwrite replaces them",
                Some(_) => {
                    plan.roles.updated += 1;
                    updated.insert(name);
                    plan.add(
                        Stage::Prepare,
                        AccessChange::UpdateRole { role, permissions: ListChange::Replace(permissions) },
                    );
                    continue;
                }
                None => {
                    plan.roles.created += 1;
                    plan.add(Stage::Prepare, AccessChange::CreateRole { role, permissions });
                    continue;
                }
            };
            plan.roles.skipped += 1;
            skipped.insert(name);
            plan.problems.push((None, format!("role {name} is skipped: {obstacle}")));
        }

        let mut imported = BTreeSet::new();
        for (original, translated) in &wanted.users {
            let user = &stored_name(original);
            let entry = passwords.users.get(original);
            let current = existing.users.get(user);
            let new_hash = entry.and_then(|it| it.hash.clone()).filter(|_| !existing.same_password.contains(user));
            let roles = &match current {
                Some(current) if !wanted.has_acl_file => current.clone(),
                _ => [translated.clone(), existing.own_roles(user)].concat(),
            };
            let has_other_roles = current.is_some_and(|current| !is_same_set(current, roles));
            let namespace = user.split_once('/').map(|(namespace, _)| namespace);
            let obstacle = if entry.is_some_and(|it| it.hash.is_none()) {
                // The password file has reported it.
                None
            } else if original.as_str() == IMPORTED_ADMIN {
                Some("the name is reserved for Mosquitto's user admin".to_owned())
            } else if current.is_some_and(|roles| roles.iter().any(is_admin)) {
                Some("an administrator has this name, and is never changed; give its clients another user".to_owned())
            } else if let Some(namespace) = namespace.filter(|it| entry.is_none() || existing.namespaces.contains(*it))
            {
                Some(format!("a login with this name would be one to the namespace {namespace}"))
            } else if let Some(role) = roles.iter().find(|role| skipped.contains(role))
                && (wanted.has_acl_file || current.is_none())
            {
                Some(format!("it needs the role {role}"))
            } else if roles.len() > ROLES_PER_USER_MAX {
                Some(format!("with the roles that it keeps, it would have more than {ROLES_PER_USER_MAX}"))
            } else if !overwrite && current.is_some() && (has_other_roles || new_hash.is_some()) {
                let what = if new_hash.is_some() { "without this password hash" } else { "with other roles" };
                Some(format!("it exists {what}; --overwrite replaces its password and imported roles"))
            } else {
                imported.insert(user.clone());
                if !is_same_set(roles, translated) {
                    plan.note = Some(if wanted.has_acl_file { OWN_ROLES_NOTE } else { NO_ACL_NOTE });
                }
                // `mosquitto_passwd -D` revokes a password, but leaves the user's lines in the ACL file.
                if overwrite && entry.is_none() && !passwords.users.is_empty() && existing.with_password.contains(user)
                {
                    let advice = "is not in the password file, but keeps its password; delete it if it is obsolete";
                    plan.problems.push((None, format!("user {user} {advice}")));
                }
                match current {
                    None => plan.create_user(user.clone(), roles.clone(), new_hash),
                    Some(current) => {
                        let updated_roles = current.iter().filter(|role| updated.contains(role)).count();
                        plan.update_user(existing, user, roles, new_hash, has_other_roles, updated_roles);
                    }
                }
                continue;
            };
            plan.users.skipped += 1;
            plan.problems
                .extend(obstacle.map(|why| (entry.map(|it| it.line), format!("user {user} is skipped: {why}"))));
        }

        for (user, roles) in existing.users.iter().filter(|(user, _)| overwrite && !imported.contains(*user)) {
            let effect = if let Some(role) = roles.iter().find(|role| updated.contains(role)) {
                // A skipped user would get new grants without the new denies that limit them.
                if wanted.users.contains_key(original_name(user)) && !roles.iter().any(is_admin) {
                    plan.suspend(existing, user);
                    format!("it loses its topics, because {role} changes")
                } else {
                    format!("its permissions change with its role {role}")
                }
            } else if let Some(role) = roles.iter().find(|role| wanted.roles.contains_key(*role)) {
                format!("it keeps the role {role}")
            } else {
                continue;
            };
            plan.problems
                .push((None, format!("user {user} is not imported, but {effect}; delete it if it is obsolete")));
        }
        plan
    }

    fn add(&mut self, stage: Stage, change: AccessChange) {
        self.stages.entry(stage).or_default().push(change);
    }

    /// Takes all topics from `user`. Its own roles stay, because an import that is run again could not restore them.
    fn suspend(&mut self, existing: &Existing, user: &Name) {
        let mut roles = existing.own_roles(user);
        if !roles.is_empty() {
            let role = Name::new(SUSPENDED_ROLE).expect("a valid name");
            roles.push(role.clone());
            let denies = ["deny publish topic:>", "deny subscribe topic:>"];
            let permissions = Vec::from(denies.map(|it| it.parse::<Permission>().expect("a valid permission")));
            let change = match existing.roles.contains_key(&role) {
                true => AccessChange::UpdateRole { role, permissions: ListChange::Replace(permissions) },
                false => AccessChange::CreateRole { role, permissions },
            };
            self.stages.insert(Stage::Begin, vec![change]);
        }
        self.add(Stage::Suspend, set_roles(user, roles));
    }

    fn create_user(&mut self, user: Name, roles: Vec<Name>, hash: Option<String>) {
        self.users.created += 1;
        let change = match hash {
            Some(hash) => AccessChange::ImportUser { user, roles, hash },
            None => AccessChange::CreateUser { user, roles },
        };
        self.add(Stage::Grant, change);
    }

    /// `updated_roles` counts the user's current roles whose permissions change.
    fn update_user(
        &mut self,
        existing: &Existing,
        user: &Name,
        roles: &[Name],
        new_hash: Option<String>,
        has_other_roles: bool,
        updated_roles: usize,
    ) {
        let changes = usize::from(new_hash.is_some()) + usize::from(has_other_roles) + updated_roles;
        match changes {
            0 => self.users.unchanged += 1,
            _ => self.users.updated += 1,
        }
        if changes > 1 {
            self.suspend(existing, user);
        }
        if let Some(hash) = new_hash {
            self.add(Stage::Prepare, AccessChange::ImportPassword { user: user.clone(), hash });
        }
        if changes > 1 || has_other_roles {
            self.add(Stage::Grant, set_roles(user, roles.to_vec()));
        }
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::request::samples::PASSWORD_HASHES;

    use super::super::acl::translate;
    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    fn files(users: &[&str]) -> (Translation, PasswordFile) {
        let lines = Vec::from_iter(users.iter().map(|user| format!("{user}:{}", PASSWORD_HASHES[0].1)));
        let passwords = PasswordFile::parse(lines.join("\n").as_bytes());
        (translate(None, &passwords.users.keys().cloned().collect(), None), passwords)
    }

    #[test]
    fn repeated_import_does_only_what_is_missing() {
        let (wanted, passwords) = files(&["a", "b"]);
        let existing = Existing {
            roles: wanted.roles.clone(),
            users: [(name("a"), wanted.users["a"].clone())].into(),
            same_password: [name("a")].into(),
            ..Existing::default()
        };
        let plan = Plan::new(&wanted, &passwords, &existing, false);
        assert_eq!(plan.users, Counts { created: 1, unchanged: 1, ..Counts::default() });
        assert_eq!((plan.stages.values().flatten().count(), plan.problems.len()), (1, 0));
    }

    #[test]
    fn existing_users_need_overwrite_and_administrators_never_change() {
        let (wanted, passwords) = files(&["admin", "ann", "bob"]);
        let existing = Existing {
            roles: [(name("ops"), vec![Permission::Admin])].into(),
            users: [(name("ann"), vec![name("ops")]), (name("bob"), vec![name("app")])].into(),
            ..Existing::default()
        };
        let plan = Plan::new(&wanted, &passwords, &existing, false);
        assert_eq!(Vec::from_iter(plan.problems.iter().map(|it| it.0)), [Some(2), Some(3)]);
        assert!(plan.stages.values().flatten().all(|it| match it {
            AccessChange::ImportUser { user, .. } => user.as_str() == IMPORTED_ADMIN,
            other => matches!(other, AccessChange::CreateRole { .. }),
        }));
        let plan = Plan::new(&wanted, &passwords, &existing, true);
        assert_eq!(plan.users, Counts { created: 1, updated: 1, skipped: 1, ..Counts::default() });
        assert_eq!(plan.note, Some(NO_ACL_NOTE));
    }

    /// Imports the user `a` with a password and one pattern, and plans to overwrite that with these files.
    fn second_import(passwords: &PasswordFile, acl: &str) -> Plan {
        let users = BTreeSet::from([name("a")]);
        let first = translate(Some(b"pattern x".as_slice()), &users, None);
        let wanted = translate(Some(acl.as_bytes()), &users, None);
        let existing = Existing { roles: first.roles, users: first.users, with_password: users, ..Existing::default() };
        Plan::new(&wanted, passwords, &existing, true)
    }

    #[test]
    fn skipped_user_gets_no_new_patterns_without_its_new_denies() {
        let plan = second_import(&PasswordFile::parse(b"a:plain"), "pattern #\nuser a\ntopic deny y");
        assert_eq!(plan.stages[&Stage::Suspend].len(), 1);
        assert!(!plan.stages.contains_key(&Stage::Grant));
    }

    #[test]
    fn password_that_has_left_the_file_is_reported() {
        let plan = second_import(&files(&["b"]).1, "pattern x\nuser a");
        assert!(plan.problems.iter().any(|(_, text)| text.contains("keeps its password")));
    }

    #[test]
    fn nobody_gets_an_existing_role_with_other_permissions() {
        let (wanted, passwords) = files(&["a"]);
        let roles = wanted.roles.keys().map(|role| (role.clone(), vec![Permission::MonitorCluster])).collect();
        let plan = Plan::new(&wanted, &passwords, &Existing { roles, ..Existing::default() }, false);
        assert!(plan.stages.is_empty() && plan.users.skipped == 1);
    }

    #[test]
    fn overwrite_without_an_acl_file_changes_only_passwords() {
        let (wanted, passwords) = files(&["a", "b"]);
        let existing = Existing {
            roles: [(name("mosquitto-all"), vec![Permission::KeepSessions])].into(),
            users: [(name("a"), vec![name("mosquitto")]), (name("b"), vec![name("mosquitto-all")])].into(),
            ..Existing::default()
        };
        let plan = Plan::new(&wanted, &passwords, &existing, true);
        assert_eq!(plan.users.updated, 2);
        assert!(plan.stages.values().flatten().all(|it| matches!(it, AccessChange::ImportPassword { .. })));
    }

    #[test]
    fn roles_granted_by_hand_stay_in_every_stage() {
        let user = name("a");
        let own = name("mosquitto-user-limits");
        let wanted = translate(Some(b"user a".as_slice()), &BTreeSet::new(), None);
        for old in ["mosquitto-all", "mosquitto-user2-a", "mosquitto-patterns", "mosquitto-patterns-a", SUSPENDED_ROLE]
        {
            let existing =
                Existing { users: [(user.clone(), vec![name(old), own.clone()])].into(), ..Existing::default() };
            let plan = Plan::new(&wanted, &files(&["a"]).1, &existing, true);
            assert_eq!(plan.stages[&Stage::Begin].len(), 1);
            assert_eq!(plan.stages[&Stage::Suspend], [set_roles(&user, vec![own.clone(), name(SUSPENDED_ROLE)])]);
            assert_eq!(plan.stages[&Stage::Grant], [set_roles(&user, vec![name("mosquitto"), own.clone()])]);
        }
    }
}
