//! Users, roles, tokens and namespaces.

use rand::Rng;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Page, Query};
use restante_proto::security::access::{
    AccessAnswer, AccessChange, AccessQuery, AlsoDeleted, Identity, ListChange, NamespaceInfo, NamespaceQuota,
    RoleInfo, TokenInfo, UserInfo,
};
use restante_proto::security::auth::{Secret, TokenId};
use restante_proto::security::ownership::Ownership;
use restante_proto::security::permission::Permission;
use restante_proto::{ErrorCode, Name, Timestamp, limits};
use restante_runtime as runtime;

use super::client::{Client, unexpected};
use super::manage::{PAGE_SIZE, mismatch};
use crate::error::Error;
use crate::session::{AdminRequest, Response};

/// Manages the users, roles and tokens of the client's namespace, and the cluster's namespaces. Created by
/// [`Client::access`].
///
/// Unless a method says otherwise, it needs the permission `admin`. Permissions are written as
/// [text](restante_proto::security::permission), such as `send queue:jobs`. Besides the errors that it lists, every method can fail
/// with [`Error::InvalidName`], with [`Error::Rejected`] and `PermissionDenied`, or with a timeout.
///
/// ```no_run
/// # async fn example(client: restante_client::Client) -> Result<(), restante_client::Error> {
/// let access = client.access();
/// access.create_role("worker", &["consume queue:jobs", "send queue:results"]).await?;
/// access.create_user("resizer", &["worker"]).await?;
/// let token = access.create_token("resizer", "production", None).await?;
/// println!("{}", token.secret.expose());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Access {
    client: Client,
}

/// An API token that was just created. The cluster stores only its hash, so this is the only copy.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewToken {
    /// Identifies the token in listings and revocations.
    pub id: TokenId,
    /// The token.
    pub secret: Secret,
}

impl Client {
    /// Returns a handle for users, roles, tokens and namespaces that shares this client's connection.
    pub fn access(&self) -> Access {
        Access { client: self.clone() }
    }
}

fn names(names: &[&str]) -> Result<Vec<Name>, Error> {
    names.iter().map(|name| Ok(Name::new(name)?)).collect()
}

fn parse(permissions: &[&str]) -> Result<Vec<Permission>, Error> {
    permissions.iter().map(|permission| Ok(permission.parse()?)).collect()
}

/// The contents of an [`AccessAnswer`] of the given variant.
macro_rules! answer {
    ($variant:ident) => {
        |answer| match answer {
            Answer::Access(AccessAnswer::$variant(contents)) => Ok(contents),
            other => Err(mismatch(&other)),
        }
    };
}

#[allow(clippy::missing_errors_doc, reason = "the common errors are listed on the type")]
impl Access {
    /// Returns who this client is, and what it may do. It needs no permission.
    pub async fn identity(&self) -> Result<Identity, Error> {
        self.get(AccessQuery::Identity, answer!(Identity)).await
    }

    /// Returns whether this client has a permission, without using it. It needs no permission.
    ///
    /// # Errors
    /// [`Error::InvalidPermission`].
    pub async fn can(&self, permission: &str) -> Result<bool, Error> {
        self.get(AccessQuery::Check { user: None, permission: permission.parse()? }, answer!(Check)).await
    }

    /// Returns whether a stored user has a permission.
    ///
    /// # Errors
    /// [`Error::InvalidPermission`], or `NotFound`.
    pub async fn user_can(&self, user: &str, permission: &str) -> Result<bool, Error> {
        let query = AccessQuery::Check { user: Some(Name::new(user)?), permission: permission.parse()? };
        self.get(query, answer!(Check)).await
    }

    /// Creates a user without a password or a token.
    ///
    /// # Errors
    /// `AlreadyExists`, `NotFound` for a role, or `TooMany`.
    pub async fn create_user(&self, user: &str, roles: &[&str]) -> Result<(), Error> {
        self.change(AccessChange::CreateUser { user: Name::new(user)?, roles: names(roles)? }).await
    }

    /// Gives a user more roles. Idempotent.
    ///
    /// # Errors
    /// `NotFound` for the user or a role.
    pub async fn add_roles(&self, user: &str, roles: &[&str]) -> Result<(), Error> {
        self.update_user(user, Some(ListChange::Add(names(roles)?)), None).await
    }

    /// Takes roles from a user.
    ///
    /// # Errors
    /// `NotFound` for the user, or for a role that the user does not have.
    pub async fn remove_roles(&self, user: &str, roles: &[&str]) -> Result<(), Error> {
        self.update_user(user, Some(ListChange::Remove(names(roles)?)), None).await
    }

    /// Replaces a user's roles. Idempotent.
    ///
    /// # Errors
    /// `NotFound` for the user or a role.
    pub async fn set_roles(&self, user: &str, roles: &[&str]) -> Result<(), Error> {
        self.update_user(user, Some(ListChange::Replace(names(roles)?)), None).await
    }

    /// Locks a user out and closes its connections, or lets it back in. Its credentials are kept. Idempotent.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn set_disabled(&self, user: &str, disabled: bool) -> Result<(), Error> {
        self.update_user(user, None, Some(disabled)).await
    }

    async fn update_user(
        &self,
        user: &str,
        roles: Option<ListChange<Name>>,
        disabled: Option<bool>,
    ) -> Result<(), Error> {
        self.change(AccessChange::UpdateUser { user: Name::new(user)?, roles, disabled }).await
    }

    /// Sets or removes a user's password, which closes the connections that used the old one, and revokes the user's tokens from
    /// `restante login`. A client that logged in with a password may change it without a permission.
    ///
    /// # Errors
    /// `NotFound`, or `InvalidSetting` unless the password has 8 to 1024 bytes.
    pub async fn set_password(&self, user: &str, password: Option<&str>) -> Result<(), Error> {
        let min = limits::PASSWORD_BYTES_MIN;
        let max = limits::PASSWORD_BYTES_MAX;
        if password.is_some_and(|password| !(min..=max).contains(&password.len())) {
            return Err(ErrorCode::InvalidSetting(format!("a password has {min} to {max} bytes")).into());
        }
        let request = AdminRequest::SetPassword { user: Name::new(user)?, password: password.map(Secret::new) };
        self.client.request(|session, now, token| session.admin_request(now, request, token)).await.map(drop)
    }

    /// Creates a user with a password that was [hashed elsewhere](restante_proto::security::password_hash), such as by Mosquitto.
    ///
    /// # Errors
    /// As for [`Access::create_user`], or `InvalidSetting` if the hash is malformed or too costly.
    pub async fn import_user(&self, user: &str, roles: &[&str], hash: &str) -> Result<(), Error> {
        self.change(AccessChange::ImportUser { user: Name::new(user)?, roles: names(roles)?, hash: hash.into() }).await
    }

    /// Replaces a user's password with one that was hashed elsewhere. That has the same effects as [`Access::set_password`].
    ///
    /// # Errors
    /// `NotFound`, or `InvalidSetting` if the hash is malformed or too costly.
    pub async fn import_password(&self, user: &str, hash: &str) -> Result<(), Error> {
        self.change(AccessChange::ImportPassword { user: Name::new(user)?, hash: hash.into() }).await
    }

    /// Returns whether exactly this hash is stored for a user.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn has_password_hash(&self, user: &str, hash: &str) -> Result<bool, Error> {
        self.get(AccessQuery::HasPasswordHash { user: Name::new(user)?, hash: hash.into() }, answer!(Check)).await
    }

    /// Deletes a user with its tokens, and closes its connections. The delayed messages that it has sent are still delivered.
    ///
    /// # Errors
    /// `NotFound`, or `InUse` if it is the last owner of a subscription, a binding or a schedule. Hand those over to another user
    /// first, or call [`Self::delete_user_with`].
    pub async fn delete_user(&self, user: &str) -> Result<(), Error> {
        self.delete_user_with(user, AlsoDeleted::default()).await
    }

    /// Like [`Self::delete_user`], and also ends what `also` states.
    ///
    /// # Errors
    /// The same as [`Self::delete_user`]. With [`AlsoDeleted::objects`], being a last owner is no error.
    pub async fn delete_user_with(&self, user: &str, also: AlsoDeleted) -> Result<(), Error> {
        self.change(AccessChange::DeleteUser { user: Name::new(user)?, also }).await
    }

    /// Describes a user.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn user(&self, user: &str) -> Result<UserInfo, Error> {
        self.get(AccessQuery::User(Name::new(user)?), answer!(User)).await
    }

    /// Lists the users, sorted by name.
    pub async fn users(&self) -> Result<Vec<UserInfo>, Error> {
        let query = |last: Option<&UserInfo>| AccessQuery::Users {
            after: last.map(|last| last.name.clone()),
            limit: PAGE_SIZE,
        };
        self.list(query, answer!(Users)).await
    }

    /// Creates a role.
    ///
    /// # Errors
    /// [`Error::InvalidPermission`], `AlreadyExists` or `TooMany`.
    pub async fn create_role(&self, role: &str, permissions: &[&str]) -> Result<(), Error> {
        self.change(AccessChange::CreateRole { role: Name::new(role)?, permissions: parse(permissions)? }).await
    }

    /// Adds permissions to a role. Idempotent.
    ///
    /// # Errors
    /// [`Error::InvalidPermission`], `NotFound`, `TooMany`, or `InUse` for a built-in role.
    pub async fn grant(&self, role: &str, permissions: &[&str]) -> Result<(), Error> {
        self.update_role(role, ListChange::Add(parse(permissions)?)).await
    }

    /// Removes permissions from a role. The role's users are disconnected, and reconnect with what remains.
    ///
    /// # Errors
    /// The same as [`Access::grant`]. `NotFound` also if the role lacks one of the permissions.
    pub async fn revoke(&self, role: &str, permissions: &[&str]) -> Result<(), Error> {
        self.update_role(role, ListChange::Remove(parse(permissions)?)).await
    }

    /// Replaces a role's permissions. Idempotent.
    ///
    /// # Errors
    /// The same as [`Access::grant`].
    pub async fn set_permissions(&self, role: &str, permissions: &[&str]) -> Result<(), Error> {
        self.update_role(role, ListChange::Replace(parse(permissions)?)).await
    }

    async fn update_role(&self, role: &str, permissions: ListChange<Permission>) -> Result<(), Error> {
        self.change(AccessChange::UpdateRole { role: Name::new(role)?, permissions }).await
    }

    /// Deletes a role.
    ///
    /// # Errors
    /// `NotFound`, or `InUse` if it is built in or a user has it.
    pub async fn delete_role(&self, role: &str) -> Result<(), Error> {
        self.change(AccessChange::DeleteRole { role: Name::new(role)? }).await
    }

    /// Describes a role.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn role(&self, role: &str) -> Result<RoleInfo, Error> {
        self.get(AccessQuery::Role(Name::new(role)?), answer!(Role)).await
    }

    /// Lists the roles, including the built-in ones, sorted by name.
    pub async fn roles(&self) -> Result<Vec<RoleInfo>, Error> {
        let query = |last: Option<&RoleInfo>| AccessQuery::Roles {
            after: last.map(|last| last.name.clone()),
            limit: PAGE_SIZE,
        };
        self.list(query, answer!(Roles)).await
    }

    /// Creates an API token that has all permissions of `user`. A client that logged in with a password or a certificate
    /// may create its own without a permission.
    ///
    /// The token is generated here, so a failover cannot create a second one.
    ///
    /// # Errors
    /// `NotFound`, `TooMany`, or `InvalidSetting` if the description exceeds 255 bytes.
    pub async fn create_token(
        &self,
        user: &str,
        description: &str,
        expires_at: Option<Timestamp>,
    ) -> Result<NewToken, Error> {
        let max = limits::DESCRIPTION_BYTES_MAX;
        if description.len() > max {
            return Err(ErrorCode::InvalidSetting(format!("a description has at most {max} bytes")).into());
        }
        let mut random = [0; 32];
        runtime::rng().fill_bytes(&mut random);
        let user = Name::new(user)?;
        let secret = Secret::token(random);
        let description = description.to_owned();
        let request = AdminRequest::CreateToken { user, token: secret.clone(), description, expires_at };
        match self.client.request(|session, now, token| session.admin_request(now, request, token)).await? {
            Response::Operated(Outcome::TokenCreated(id)) => Ok(NewToken { id, secret }),
            Response::Operated(other) => Err(mismatch(&other)),
            other => unexpected(&other),
        }
    }

    /// Revokes a token and closes its connections. A user may revoke its own without a permission.
    ///
    /// # Errors
    /// `NotFound`. Revoking this client's own token may fail with [`Error::Unknown`], because it closes the connection.
    pub async fn revoke_token(&self, token: TokenId) -> Result<(), Error> {
        self.change(AccessChange::RevokeToken { token }).await
    }

    /// Lists the API tokens of one user or of all, without their secrets. A user may list its own without a permission.
    pub async fn tokens(&self, user: Option<&str>) -> Result<Vec<TokenInfo>, Error> {
        let user = user.map(Name::new).transpose()?;
        let query = |last: Option<&TokenInfo>| AccessQuery::Tokens {
            user: user.clone(),
            after: last.map(|last| (last.user.clone(), last.id)),
            limit: PAGE_SIZE,
        };
        self.list(query, answer!(Tokens)).await
    }

    /// Creates a namespace. It needs `admin` in the default namespace. To add its first user, connect with
    /// [`ClientSettings::namespace`](crate::ClientSettings::namespace).
    ///
    /// # Errors
    /// `AlreadyExists`, `TooMany`, or `InvalidSetting` for a quota of 0.
    pub async fn create_namespace(&self, namespace: &str, quotas: &[NamespaceQuota]) -> Result<(), Error> {
        self.change(AccessChange::CreateNamespace { namespace: Name::server(namespace)?, quotas: quotas.to_vec() })
            .await
    }

    /// Changes some quotas of a namespace. It needs `admin` in the default namespace. Idempotent.
    ///
    /// # Errors
    /// `NotFound`, or `InvalidSetting` for a quota of 0.
    pub async fn set_quotas(&self, namespace: &str, quotas: &[NamespaceQuota]) -> Result<(), Error> {
        self.change(AccessChange::UpdateNamespace { namespace: Name::new(namespace)?, quotas: quotas.to_vec() }).await
    }

    /// Sets whether the topics of a namespace and the bindings of its exchange `amq.topic` get each other's messages. It needs
    /// `admin` in the default namespace. Idempotent.
    ///
    /// # Errors
    /// `NotFound`, or `FeatureLevel` until the cluster is upgraded to 0.4.
    pub async fn set_topic_crossing(&self, namespace: &str, enabled: bool) -> Result<(), Error> {
        self.change(AccessChange::SetTopicCrossing { namespace: Name::new(namespace)?, enabled }).await
    }

    /// Lists the subscriptions, bindings, schedules, dead-letter routes, exchanges, queues and topics that `user` owns, alone or
    /// with others. It needs `admin`, and a server of release 0.4.
    pub async fn objects(&self, user: &str) -> Result<Vec<Ownership>, Error> {
        let user = Name::new(user)?;
        let query = |last: Option<&Ownership>| AccessQuery::Objects {
            user: Some(user.clone()),
            after: last.map(|last| last.object.clone()),
            limit: PAGE_SIZE,
        };
        self.list(query, answer!(Objects)).await
    }

    /// Puts the user `to` in the place of `from` among the owners of all its [objects](Self::objects), and returns their number. It
    /// needs `admin`.
    ///
    /// # Errors
    /// `NotFound`, or `InvalidSetting` if an object would stop because `to` lacks a permission. Some objects may have been handed
    /// over by then; a repetition continues with the others.
    pub async fn hand_over(&self, from: &str, to: &str) -> Result<u64, Error> {
        let owned = self.objects(from).await?;
        for step in owned.chunks(limits::HANDED_OVER_MAX) {
            let objects = step.iter().map(|it| it.object.clone()).collect();
            self.change(AccessChange::HandOver { from: Name::new(from)?, to: Name::new(to)?, objects }).await?;
        }
        Ok(owned.len() as u64)
    }

    /// Deletes a namespace with its users, roles and tokens. It needs `admin` in the default namespace.
    ///
    /// # Errors
    /// `NotFound`, or `InUse` if it has clients, queues or topics.
    pub async fn delete_namespace(&self, namespace: &str) -> Result<(), Error> {
        self.change(AccessChange::DeleteNamespace { namespace: Name::new(namespace)?, with_contents: false }).await
    }

    /// Like [`Access::delete_namespace`], and also deletes its clients, queues and topics with all their messages.
    ///
    /// # Errors
    /// `NotFound`, or `InUse` for the default namespace.
    pub async fn delete_namespace_with_contents(&self, namespace: &str) -> Result<(), Error> {
        self.change(AccessChange::DeleteNamespace { namespace: Name::new(namespace)?, with_contents: true }).await
    }

    /// Describes a namespace that [`Access::namespaces`] would list.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn namespace(&self, namespace: &str) -> Result<NamespaceInfo, Error> {
        self.get(AccessQuery::Namespace(Name::new(namespace)?), answer!(Namespace)).await
    }

    /// Lists the client's own namespace, or all of them if it has `monitor cluster`, sorted by name.
    pub async fn namespaces(&self) -> Result<Vec<NamespaceInfo>, Error> {
        let query = |last: Option<&NamespaceInfo>| AccessQuery::Namespaces {
            after: last.map(|last| last.name.clone()),
            limit: PAGE_SIZE,
        };
        self.list(query, answer!(Namespaces)).await
    }

    async fn change(&self, change: AccessChange) -> Result<(), Error> {
        self.client.operate(Operation::Access(change)).await.map(drop)
    }

    async fn get<T>(&self, query: AccessQuery, contents: fn(Answer) -> Result<T, Error>) -> Result<T, Error> {
        contents(self.client.query(Query::Access(query)).await?)
    }

    async fn list<T>(
        &self,
        query: impl Fn(Option<&T>) -> AccessQuery,
        page: fn(Answer) -> Result<Page<T>, Error>,
    ) -> Result<Vec<T>, Error> {
        self.client.list(|last| Query::Access(query(last)), page).await
    }
}
