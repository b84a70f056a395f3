//! Goldens of credentials, and of changes to and reads of access control.

use restante_proto::security::ownership::{ObjectOwner, Ownership, SharedObject};
use std::sync::Arc;

use restante_proto::request::query::Page;
use restante_proto::security::access::{
    AccessAnswer, AccessChange, AccessQuery, AlsoDeleted, Identity, ListChange, NamespaceInfo, NamespaceQuota,
    NamespaceQuotas, RoleInfo, TokenInfo, TokenKind, UserInfo,
};
use restante_proto::security::auth::{
    Actor, AuthFailure, Credentials, Login, Proof, Secret, Subject, TokenHash, TokenId,
};
use restante_proto::security::permission::Permission;
use restante_proto::{NamespaceId, Timestamp};

use crate::queues::goldens;
use crate::{Golden, name, variants};

const INSTANT: Timestamp = Timestamp(1_700_000_000_000);
const HASH: TokenHash = TokenHash([7; 32]);
const TOKEN: TokenId = TokenId(300);

fn subject() -> Arc<Subject> {
    Arc::new(Subject {
        namespace: NamespaceId(2),
        name: name("alice"),
        kind: restante_proto::security::auth::UserKind::External(restante_proto::security::auth::Claims::permanent(
            vec![name("app")],
        )),
    })
}

pub fn actor() -> Actor {
    Actor { namespace: NamespaceId(300), subject: Some(subject()) }
}

fn permissions() -> Vec<Permission> {
    ["admin", "monitor cluster", "send queue:${user}/*"].map(|text| text.parse().expect("a permission")).into()
}

fn add_token(kind: fn(Login) -> TokenKind, proof: Proof) -> AccessChange {
    let kind = kind(Login { subject: subject(), proof, expires_at: Some(INSTANT) });
    AccessChange::AddToken { hash: HASH, kind, expires_at: None }
}

fn page<T>(item: T) -> Page<T> {
    Page { items: vec![item], more: true }
}

goldens!(credentials, "credentials.hex", Credentials: Token, Password; [
    Credentials::Token(Secret::new("token")),
    Credentials::Password { user: "acme/alice".to_owned(), password: Secret::new("password") },
]);

goldens!(failures, "auth-failures.hex", AuthFailure:
    Missing, WrongPassword, UnknownToken, Expired, Disabled, Revoked, InvalidJwt, UnknownCertificateUser, Throttled,
    OtherNamespace, Misplaced, CertificateTooOld;
    [
        AuthFailure::Missing,
        AuthFailure::WrongPassword,
        AuthFailure::UnknownToken,
        AuthFailure::Expired(INSTANT),
        AuthFailure::Disabled,
        AuthFailure::Revoked,
        AuthFailure::InvalidJwt("reason".to_owned()),
        AuthFailure::UnknownCertificateUser("alice".to_owned()),
        AuthFailure::Throttled { retry_after_ms: 300 },
        AuthFailure::OtherNamespace,
        AuthFailure::Misplaced("reason".to_owned()),
        AuthFailure::CertificateTooOld(Timestamp(300)),
    ]
);

fn shared_objects() -> Vec<SharedObject> {
    let queue = || restante_proto::messaging::sharing::Address::Queue(name("jobs"));
    vec![
        SharedObject::Subscription { subscriber: queue(), filter: name("events") },
        SharedObject::Binding(crate::routing::binding()),
        SharedObject::Schedule(name("nightly")),
        SharedObject::DeadLetterQueue(queue()),
        SharedObject::DeadLetterExchange(name("jobs")),
        SharedObject::Exchange(name("orders")),
        SharedObject::Queue(name("jobs")),
        SharedObject::Topic(name("events")),
    ]
}

goldens!(changes, "access-changes.hex", AccessChange:
    CreateUser, UpdateUser, DeleteUser, CreateRole, UpdateRole, DeleteRole, RevokeToken, CreateNamespace,
    UpdateNamespace, DeleteNamespace, SetPasswordHash, AddToken, InstallAdminToken, ImportUser, ImportPassword, SetTopicCrossing, HandOver;
    [
        AccessChange::CreateUser { user: name("alice"), roles: vec![name("app")] },
        AccessChange::UpdateUser { user: name("alice"), roles: Some(ListChange::Replace(vec![])), disabled: Some(true) },
        AccessChange::DeleteUser { user: name("alice"), also: AlsoDeleted::default() },
        AccessChange::CreateRole { role: name("ops"), permissions: permissions() },
        AccessChange::UpdateRole { role: name("ops"), permissions: ListChange::Add(permissions()) },
        AccessChange::UpdateRole { role: name("ops"), permissions: ListChange::Remove(permissions()) },
        AccessChange::DeleteRole { role: name("ops") },
        AccessChange::RevokeToken { token: TOKEN },
        AccessChange::CreateNamespace { namespace: name("acme"), quotas: vec![NamespaceQuota::StorageBytes(Some(300))] },
        AccessChange::UpdateNamespace {
            namespace: name("acme"),
            quotas: vec![NamespaceQuota::Connections(None), NamespaceQuota::MessagesPerSecond(Some(2))],
        },
        AccessChange::DeleteNamespace { namespace: name("acme"), with_contents: true },
        AccessChange::SetPasswordHash { user: name("alice"), hash: Some("$argon2id$".to_owned()) },
        AccessChange::AddToken {
            hash: HASH,
            kind: TokenKind::Api { user: name("alice"), description: "ci".to_owned() },
            expires_at: Some(INSTANT),
        },
        add_token(TokenKind::Session, Proof::Token(TOKEN)),
        add_token(TokenKind::Session, Proof::Password { generation: 300 }),
        add_token(TokenKind::Ticket, Proof::Certificate),
        add_token(TokenKind::Ticket, Proof::Jwt),
        AccessChange::InstallAdminToken { hash: HASH },
        AccessChange::ImportUser { user: name("alice"), roles: vec![name("app")], hash: "$7$".to_owned() },
        AccessChange::ImportPassword { user: name("alice"), hash: "$7$".to_owned() },
        AccessChange::SetTopicCrossing { namespace: name("acme"), enabled: true },
        AccessChange::HandOver { from: name("alice"), to: name("bob"), objects: shared_objects() },
        AccessChange::DeleteUser { user: name("alice"), also: AlsoDeleted { objects: true, delayed_messages: false } },
    ]
);

goldens!(queries, "access-queries.hex", AccessQuery: Users, User, Roles, Role, Tokens, Namespaces, Namespace, Identity, Check, HasPasswordHash, Objects; [
    AccessQuery::Objects { user: Some(name("alice")), after: shared_objects().pop(), limit: 300 },
    AccessQuery::Users { after: Some(name("alice")), limit: 300 },
    AccessQuery::User(name("alice")),
    AccessQuery::Roles { after: Some(name("app")), limit: 300 },
    AccessQuery::Role(name("app")),
    AccessQuery::Tokens { user: Some(name("alice")), after: Some((name("bob"), TOKEN)), limit: 2 },
    AccessQuery::Namespaces { after: Some(name("acme")), limit: 300 },
    AccessQuery::Namespace(name("acme")),
    AccessQuery::Identity,
    AccessQuery::Check { user: Some(name("alice")), permission: Permission::Admin },
    AccessQuery::HasPasswordHash { user: name("alice"), hash: "$7$".to_owned() },
]);

goldens!(answers, "access-answers.hex", AccessAnswer: Users, User, Roles, Role, Tokens, Namespaces, Namespace, Identity, Check, Objects; {
    let roles = vec![name("app")];
    let user = UserInfo { name: name("alice"), roles: roles.clone(), disabled: false, has_password: true, created_at: INSTANT };
    let role = RoleInfo { name: name("ops"), permissions: permissions(), built_in: true };
    let token = TokenInfo { id: TOKEN, user: name("alice"), description: "ci".to_owned(), created_at: INSTANT, expires_at: None };
    let quotas = NamespaceQuotas { storage_bytes: Some(1), connections: Some(2), messages_per_second: Some(3) };
    let namespace = NamespaceInfo { name: name("acme"), quotas, stored_bytes: 4, clients: 5, queues: 6, topics: 7, users: 8, crosses_topics: false, unroutable: 0 };
    let owners = vec![ObjectOwner { user: Some(name("alice")), is_active: true }];
    let identity = Identity { user: Some(name("alice")), namespace: name("acme"), roles, permissions: vec!["admin".to_owned()], monitors_cluster: true, administers_cluster: false };
    [
        AccessAnswer::Users(page(user.clone())),
        AccessAnswer::User(user),
        AccessAnswer::Roles(page(role.clone())),
        AccessAnswer::Role(role),
        AccessAnswer::Tokens(page(token)),
        AccessAnswer::Namespaces(page(namespace.clone())),
        AccessAnswer::Namespace(namespace.clone()),
        AccessAnswer::Namespace(NamespaceInfo { crosses_topics: true, ..namespace }),
        AccessAnswer::Objects(page(Ownership { object: SharedObject::Queue(name("jobs")), owners })),
        AccessAnswer::Identity(identity),
        AccessAnswer::Check(true),
    ]
});
