//! Translates the passwords and the permissions of RabbitMQ's users.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use restante_proto::Name;
use restante_proto::limits::PERMISSIONS_PER_ROLE_MAX;
use restante_proto::security::permission::{Permission, Wildcard};

use super::definitions::{Permissions, TopicPermissions, User};
use super::expression::{Matcher, Pattern, patterns};

/// The name under which RabbitMQ checks the default exchange.
const DEFAULT_EXCHANGE: &str = "amq.default";
const SALT_BYTES: usize = 4;

/// The queues and exchanges of one virtual host.
#[derive(Default)]
pub struct Names {
    pub queues: BTreeSet<Name>,
    pub exchanges: BTreeSet<Name>,
}

/// The user's hash in the stored format, if it is one of SHA-256 or SHA-512.
pub fn password_hash(user: &User) -> Option<String> {
    let bytes = STANDARD.decode(user.password_hash.as_ref()?).ok()?;
    let (salt, digest) = bytes.split_at_checked(SALT_BYTES)?;
    let is_known = matches!(
        (user.hashing_algorithm.as_deref(), digest.len()),
        (None | Some("rabbit_password_hashing_sha256"), 32) | (None | Some("rabbit_password_hashing_sha512"), 64)
    );
    is_known.then(|| format!("$rabbitmq${}${}", STANDARD.encode(salt), STANDARD.encode(digest)))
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
        let matcher = Matcher::new(expression);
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
