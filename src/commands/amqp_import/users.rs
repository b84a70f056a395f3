//! Translates the passwords, the tags and the permissions of RabbitMQ's users.

use restante_proto::routing::NamePattern;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use restante_proto::Name;
use restante_proto::limits::PERMISSIONS_PER_ROLE_MAX;
use restante_proto::security::access::{ADMIN, MONITOR};
use restante_proto::security::permission::{Action, Kind, Permission, Wildcard};

use super::definitions::{Permissions, TopicPermissions, User};
use super::expression::{Pattern, patterns};

/// The name under which RabbitMQ checks the default exchange.
const DEFAULT_EXCHANGE: &str = "amq.default";
const SALT_BYTES: usize = 4;

/// The queues and exchanges of one virtual host.
#[derive(Default)]
pub struct Names {
    pub queues: BTreeSet<Name>,
    pub exchanges: BTreeSet<Name>,
}

/// The user's hash in the stored format, if it has a plain password, or a hash of SHA-256 or SHA-512.
pub fn password_hash(user: &User) -> Option<String> {
    // RabbitMQ also prefers the plain password. The salt follows from the name, so that a repeated import finds the same hash. The
    // first login replaces the hash with a stronger one.
    if let Some(password) = user.password.as_ref().filter(|it| !it.is_empty()) {
        let salt = &Sha256::digest(&user.name)[..SALT_BYTES];
        let digest = Sha256::new().chain_update(salt).chain_update(password).finalize();
        return Some(format!("$rabbitmq${}${}", STANDARD.encode(salt), STANDARD.encode(digest)));
    }
    let bytes = STANDARD.decode(user.password_hash.as_ref()?).ok()?;
    let (salt, digest) = bytes.split_at_checked(SALT_BYTES)?;
    let is_known = matches!(
        (user.hashing_algorithm.as_deref(), digest.len()),
        (None | Some("rabbit_password_hashing_sha256"), 32) | (None | Some("rabbit_password_hashing_sha512"), 64)
    );
    is_known.then(|| format!("$rabbitmq${}${}", STANDARD.encode(salt), STANDARD.encode(digest)))
}

/// What the tags of a user stand for in one namespace.
#[derive(Default)]
pub struct Tagged {
    /// Built-in roles.
    pub roles: Vec<&'static str>,
    pub permissions: Vec<Permission>,
    pub problems: Vec<String>,
}

/// Whether the tags of `user` let it see a cluster in which it has no permissions.
pub fn monitors_cluster(user: &User) -> bool {
    user.tags().iter().any(|tag| matches!(*tag, "administrator" | "monitoring"))
}

/// Translates the tags of `user`, who has the permissions `given` in a virtual host. No role allows more than those and the tags did.
pub fn translate_tags(user: &User, given: Option<&Permissions>, has_topic_permissions: bool) -> Tagged {
    let allows_all =
        |expression: &String| !expression.is_empty() && patterns(expression).0.iter().any(|it| it.covers(""));
    let is_unrestricted = !has_topic_permissions
        && given.is_some_and(|it| [&it.configure, &it.write, &it.read].into_iter().all(allows_all));
    let mut tagged = Tagged::default();
    for tag in user.tags() {
        match tag {
            "administrator" if is_unrestricted => tagged.roles.push(ADMIN),
            "administrator" | "monitoring" => tagged.roles.push(MONITOR),
            "management" | "policymaker" => {
                let all = [Kind::Queue, Kind::Exchange].map(|kind| Permission::on_all(Action::Monitor, kind));
                tagged.permissions.extend(all);
            }
            _ => {}
        }
        let difference = match tag {
            "administrator" if !is_unrestricted => {
                "only lets it monitor, because the role admin would lift its other restrictions"
            }
            "policymaker" if !tagged.roles.contains(&ADMIN) => {
                "only lets it monitor, because setting a policy needs the role admin"
            }
            "impersonator" => "is left out, because only the role admin may publish with another user's user-id",
            _ => continue,
        };
        tagged.problems.push(format!("the tag {tag} {difference}"));
    }
    tagged.roles.sort_unstable();
    tagged.roles.dedup();
    tagged
}

fn permission(rule: &str, Pattern { stem, wildcard }: &Pattern) -> Option<Permission> {
    // These would be read as a wildcard and a placeholder.
    let is_literal = !stem.contains('*') && !stem.contains("${");
    format!("{rule}:{}", wildcard.join(stem)).parse().ok().filter(|_| is_literal)
}

/// Returns permissions on no more names than `given` and the user's `topics` allow, and says where they are fewer.
pub fn translate(
    given: &Permissions,
    topics: &[&TopicPermissions],
    names: &Names,
) -> (BTreeSet<Permission>, Vec<String>) {
    let mut granted = Vec::new();
    let mut by_name = Vec::new();
    let mut problems = Vec::new();
    let restricted_by = |keys: fn(&TopicPermissions) -> &str| {
        let allows_all = |keys: &str| !keys.is_empty() && patterns(keys).0.iter().any(|it| it.covers(""));
        Vec::from_iter(topics.iter().filter(|it| !allows_all(keys(it))).map(|it| it.exchange.as_str()))
    };
    // Writing to a queue only allows binding it, so it does not become `send`.
    for (right, expression, on_queues, on_exchanges, restricted) in [
        ("configure", &given.configure, Some("manage queue"), "manage exchange", Vec::new()),
        ("write", &given.write, None, "publish exchange", restricted_by(|it| &it.write)),
        ("read", &given.read, Some("consume queue"), "subscribe exchange", restricted_by(|it| &it.read)),
    ] {
        // To RabbitMQ, the empty expression matches nothing.
        if expression.is_empty() {
            continue;
        }
        let (patterns, mut is_exact) = patterns(expression);
        let matcher = NamePattern::new(expression);
        // RabbitMQ matches bytes, and the matcher characters.
        let matches = |name: &str| {
            patterns.iter().any(|it| it.covers(name))
                || (name.is_ascii() && expression.is_ascii() && matcher.as_ref().is_some_and(|it| it.matches(name)))
        };
        if right == "write" && matches(DEFAULT_EXCHANGE) {
            granted.extend(permission("send queue", &Pattern { stem: String::new(), wildcard: Wildcard::Trailing }));
        }
        let queues = on_queues.map(|rule| (rule, &names.queues, &[][..]));
        for (rule, known, restricted) in queues.into_iter().chain([(on_exchanges, &names.exchanges, &restricted[..])]) {
            let mut kept = Vec::new();
            for pattern in &patterns {
                match permission(rule, pattern).filter(|_| !restricted.iter().any(|name| pattern.covers(name))) {
                    Some(permission) => {
                        granted.push(permission);
                        kept.push(pattern);
                    }
                    None => is_exact = false,
                }
            }
            for name in known.iter().map(Name::as_str) {
                if !kept.iter().any(|it| it.covers(name)) && !restricted.contains(&name) && matches(name) {
                    by_name.extend(permission(rule, &Pattern { stem: name.to_owned(), wildcard: Wildcard::None }));
                }
            }
        }
        if !is_exact {
            problems.push(format!(
                "{right} '{expression}' is narrowed to prefixes, suffixes and names in the file; check it with `restante role show`"
            ));
        }
        problems.extend(restricted.iter().map(|exchange| {
            format!(
                "{right} on the exchange {exchange} is left out, because a permission cannot depend on routing keys"
            )
        }));
    }
    granted.extend(by_name);
    if granted.len() > PERMISSIONS_PER_ROLE_MAX {
        let excess = granted.split_off(PERMISSIONS_PER_ROLE_MAX).len();
        problems.push(format!("{excess} permissions do not fit its role; grant prefixes with `restante role grant`"));
    }
    (granted.into_iter().collect(), problems)
}
