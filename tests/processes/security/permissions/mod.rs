//! Every operation of every protocol, attempted by each kind of caller against a server with authentication.
//!
//! Each operation gets a [`Fixture`] of its own and a [`Rule`] that restates `docs/reference/permissions.md`. It must be
//! refused without credentials, with a revoked token, from another namespace, and to a user who has every permission but
//! one that it needs. None of that may change or reveal anything. Then it must succeed with only the permissions that it
//! needs. The lists of operations are checked against the OpenAPI document and the protocol's enums.

mod fixture;
mod http;
mod jobs;
mod native;
mod routes;

use self::fixture::{Fixture, SECRET, Server};

/// Stands for `admin` in the default namespace, which the administrator of another namespace lacks.
const CLUSTER_ADMIN: &str = "cluster admin";

/// What became of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Outcome {
    /// It succeeded, with this response.
    Done(String),
    /// It passed the gate, but failed with this response.
    Failed(String),
    /// It lacked this permission.
    Denied(String),
    /// It was an ack by id, whose denial does not name the inbox.
    AckDenied,
    Unauthenticated,
    /// The user may not act in the namespace that it asked for.
    OtherNamespace,
    /// No client may submit it.
    NotForClients,
}

/// Who makes an attempt.
#[derive(Debug, Clone, Copy, Default)]
struct Who<'a> {
    token: Option<&'a str>,
    namespace: Option<&'a str>,
}

impl<'a> Who<'a> {
    fn with(token: &'a str) -> Self {
        Self { token: Some(token), namespace: None }
    }
}

/// What an operation needs. Its texts may have the placeholders of [`Fixture::fill`].
#[derive(Debug, Clone, Default)]
struct Rule {
    needs: Vec<&'static str>,
    /// A permission that would do in place of `needs`.
    alternative: Option<&'static str>,
    /// For a listing: what it shows only to those who have `needs`. Others get a response without it.
    lists: Option<&'static str>,
    /// It names something that belongs to the fixture's user, and that no permission lets another user touch.
    is_owned: bool,
    /// The state machine checks `needs`, so a caller without them passes the gate and fails behind it.
    is_checked_late: bool,
    /// It is made to fail behind the gate, because it would disturb the server, or because no one answers it.
    may_fail: bool,
    /// It has no reply if it succeeds, which shows only in that something changes.
    is_silent: bool,
    /// Opening its connection attaches a consumer, which the attempt of the revoked caller does before the revocation.
    attaches: bool,
    /// Only servers may submit it.
    is_internal: bool,
}

/// A rule with these permissions, separated by commas.
fn needs(permissions: &'static str) -> Rule {
    Rule { needs: permissions.split(", ").filter(|text| !text.is_empty()).collect(), ..Rule::default() }
}

impl Rule {
    fn lists(self, shown: &'static str) -> Self {
        Self { lists: Some(shown), ..self }
    }

    fn unless(self, alternative: &'static str) -> Self {
        Self { alternative: Some(alternative), ..self }
    }

    fn owned(self) -> Self {
        Self { is_owned: true, ..self }
    }

    fn checked_late(self) -> Self {
        Self { is_checked_late: true, ..self }
    }

    fn may_fail(self) -> Self {
        Self { may_fail: true, ..self }
    }

    fn attaches(self) -> Self {
        Self { attaches: true, ..self }
    }

    fn silent(self) -> Self {
        Self { is_silent: true, ..self }
    }
}

/// Makes an attempt. It calls its second argument as late as it can before it submits the operation: after connecting, if
/// the protocol authenticates connections.
type Attempt<'a> = &'a dyn Fn(Who<'_>, &dyn Fn()) -> Outcome;

/// Attempts one operation as every kind of caller, and describes each outcome that breaks its rule.
fn violations(server: &Server, fixture: &Fixture, rule: &Rule, attempt: Attempt<'_>) -> Vec<String> {
    let mut found = Vec::new();
    let mut expect = |caller: &str, outcome: Outcome, is_right: &dyn Fn(&Outcome) -> bool| {
        if !is_right(&outcome) {
            found.push(format!("{caller}: {outcome:?}"));
        }
    };
    let by = |who: Who<'_>| attempt(who, &|| ());
    let needs: Vec<String> = rule.needs.iter().map(|need| fixture.fill(need)).collect();
    let granted: Vec<String> = needs.iter().map(|need| need.replace(CLUSTER_ADMIN, "admin")).collect();
    let shown = rule.lists.map(|shown| fixture.fill(shown));
    let reveals_nothing = |outcome: &Outcome| {
        let text = format!("{outcome:?}");
        !text.contains(SECRET) && shown.as_ref().is_none_or(|shown| !text.contains(shown))
    };
    let before = fixture.describe(server);

    expect("anonymous", by(Who::default()), &|outcome| *outcome == Outcome::Unauthenticated);

    fixture.set_permissions(server, &granted);
    let revoked = attempt(Who::with(&fixture.spare_token), &|| fixture.revoke_spare_token(server));
    expect("revoked", revoked, &|outcome| *outcome == Outcome::Unauthenticated);

    let intruder = by(Who { namespace: Some("default"), ..Who::with(&server.tenant_token) });
    expect("asking for another namespace", intruder, &|outcome| *outcome == Outcome::OtherNamespace);
    let is_about_cluster =
        rule.lists.is_none() && needs.iter().any(|need| need == CLUSTER_ADMIN || need == "monitor cluster");
    expect("in another namespace", by(Who::with(&server.tenant_token)), &|outcome| match outcome {
        Outcome::Denied(permission) => {
            is_about_cluster && permission.ends_with("(only for users of the default namespace)")
        }
        Outcome::Done(_) | Outcome::Failed(_) => !is_about_cluster && reveals_nothing(outcome),
        other => rule.is_internal && *other == Outcome::NotForClients,
    });

    if rule.is_owned {
        expect("another user", by(Who::with(&server.stranger_token)), &|outcome| {
            matches!(outcome, Outcome::Done(_) | Outcome::Failed(_) | Outcome::AckDenied)
                && reveals_nothing(outcome)
                && !format!("{outcome:?}").contains(&fixture.client)
        });
    }

    for lacking in &granted {
        // What the operation needs besides may be missing from the fixture's permissions.
        let others = granted.iter().filter(|other| *other != lacking).cloned();
        let mut permissions: Vec<_> = fixture.permissions_without(lacking).into_iter().chain(others).collect();
        permissions.retain(|permission| rule.alternative.is_none_or(|other| *permission != fixture.fill(other)));
        fixture.set_permissions(server, &permissions);
        expect(&format!("without `{lacking}`"), by(Who::with(&fixture.token)), &|outcome| match outcome {
            Outcome::Denied(permission) => permission == lacking && rule.lists.is_none(),
            Outcome::AckDenied => rule.is_silent,
            Outcome::Failed(_) if rule.is_checked_late => reveals_nothing(outcome),
            Outcome::Done(_) | Outcome::Failed(_) => rule.lists.is_some() && reveals_nothing(outcome),
            _ => false,
        });
    }

    if rule.is_internal {
        expect("administrator", by(Who::with(&server.admin_token)), &|outcome| *outcome == Outcome::NotForClients);
    }
    let after = fixture.describe(server);
    if !rule.is_internal {
        fixture.set_permissions(server, &granted);
        expect("allowed", by(Who::with(&fixture.token)), &|outcome| match outcome {
            Outcome::Done(text) => shown.as_ref().is_none_or(|shown| text.contains(shown)),
            Outcome::Failed(_) => rule.may_fail,
            _ => false,
        });
    }
    if rule.is_silent && fixture.describe(server) == after {
        found.push("allowed: nothing changed".to_owned());
    }
    let changes = before.iter().zip(&after).filter(|(before, after)| before != after && !rule.attaches);
    found.extend(changes.map(|(before, after)| format!("a refused attempt changed {before} to {after}")));
    found
}
