# Generated from _async/access.py by generate_sync.py. Do not edit.
# fmt: off
"""Users, roles, tokens and namespaces."""

from collections.abc import Iterable
from datetime import datetime
from typing import Unpack

from .._arguments import instant, names
from .._decode import decode
from .._types import Identity, NamespaceInfo, NewToken, QuotaOptions, RoleInfo, SharedObject, TokenInfo, UserInfo
from .base import Handle


class Access(Handle):
    """Manages the users, roles and tokens of the client's namespace, and the cluster's namespaces.

    A permission is a text such as `"send queue:jobs"`. Unless a method says otherwise, it needs the permission `admin`.
    The methods raise `PermissionDeniedError`, `NotFoundError` and `AlreadyExistsError`.
    """

    def identity(self) -> Identity:
        """Returns who this client is, and what it may do. It needs no permission."""
        return decode(Identity, self._request("identity"))

    def can(self, permission: str, *, user: str | None = None) -> bool:
        """Returns whether this client, or else a stored user, has a permission. Asking about itself needs none."""
        if user is None:
            return bool(self._request("can", permission))
        return bool(self._request("user_can", user, permission))

    def users(self) -> list[UserInfo]:
        """Lists the users, sorted by name."""
        return decode(list[UserInfo], self._request("users"))

    def user(self, name: str) -> UserInfo:
        """Describes a user."""
        return decode(UserInfo, self._request("user", name))

    def create_user(self, name: str, roles: str | Iterable[str] = ()) -> None:
        """Creates a user without a password or a token. The built-in roles are `admin`, `app` and `monitor`."""
        self._request("create_user", name, names(roles))

    def add_roles(self, user: str, roles: str | Iterable[str]) -> None:
        """Gives a user more roles. Idempotent."""
        self._request("add_roles", user, names(roles))

    def remove_roles(self, user: str, roles: str | Iterable[str]) -> None:
        """Takes roles from a user, who must have all of them."""
        self._request("remove_roles", user, names(roles))

    def set_roles(self, user: str, roles: str | Iterable[str]) -> None:
        """Replaces a user's roles. Idempotent."""
        self._request("set_roles", user, names(roles))

    def set_disabled(self, user: str, disabled: bool) -> None:
        """Locks a user out and closes its connections, or lets it back in. Its credentials are kept."""
        self._request("set_disabled", user, disabled)

    def set_password(self, user: str, password: str | None) -> None:
        """Sets or removes a password of 8 to 1,024 bytes. A client that logged in with one may change its own.

        That closes the connections that used the old password, and revokes the user's tokens from `restante login`.
        """
        self._request("set_password", user, password)

    def delete_user(self, name: str, *, objects: bool = False, delayed_messages: bool = False) -> None:
        """Deletes a user with its tokens, and closes its connections.

        It is rejected if the user is the last owner of a subscription, a binding or a schedule. Call `hand_over` first
        to keep those, or pass `objects` to delete them too. The delayed messages and jobs that the user has sent are
        still delivered, unless `delayed_messages` cancels them.
        """
        self._request("delete_user", name, objects, delayed_messages)

    def objects(self, user: str) -> list[SharedObject]:
        """Lists the subscriptions, bindings, schedules, routes, exchanges, queues and topics that a user owns."""
        return decode(list[SharedObject], self._request("objects", user))

    def hand_over(self, user: str, to: str) -> int:
        """Makes `to` an owner of everything that `user` owns, in its place. Returns the number of objects.

        It is rejected if an object would stop for lack of a permission. Some may have been handed over by then.
        """
        return decode(int, self._request("hand_over", user, to))

    def roles(self) -> list[RoleInfo]:
        """Lists the roles, including the built-in ones, sorted by name."""
        return decode(list[RoleInfo], self._request("roles"))

    def role(self, name: str) -> RoleInfo:
        """Describes a role."""
        return decode(RoleInfo, self._request("role", name))

    def create_role(self, name: str, permissions: str | Iterable[str] = ()) -> None:
        """Creates a role."""
        self._request("create_role", name, names(permissions))

    def grant(self, role: str, permissions: str | Iterable[str]) -> None:
        """Adds permissions to a role. Idempotent."""
        self._request("grant", role, names(permissions))

    def revoke(self, role: str, permissions: str | Iterable[str]) -> None:
        """Removes permissions from a role, which must have all of them. Its users reconnect with what remains."""
        self._request("revoke", role, names(permissions))

    def set_permissions(self, role: str, permissions: str | Iterable[str]) -> None:
        """Replaces a role's permissions. Idempotent."""
        self._request("set_permissions", role, names(permissions))

    def delete_role(self, name: str) -> None:
        """Deletes a role that is not built in and that no user has."""
        self._request("delete_role", name)

    def tokens(self, user: str | None = None) -> list[TokenInfo]:
        """Lists the API tokens of one user or of all. A user may list its own."""
        return decode(list[TokenInfo], self._request("tokens", user))

    def create_token(self, user: str, description: str = "", *, expires_at: datetime | None = None) -> NewToken:
        """Creates an API token. A client that logged in with a password or a certificate may create its own."""
        return NewToken(
            *self._request("create_token", user, description, expires_at and instant(expires_at, "expires_at"))
        )

    def revoke_token(self, id: str) -> None:
        """Revokes a token and closes its connections. A user may revoke its own."""
        self._request("revoke_token", id)

    def namespaces(self) -> list[NamespaceInfo]:
        """Lists the client's own namespace, or all of them if it has `monitor cluster`."""
        return decode(list[NamespaceInfo], self._request("namespaces"))

    def namespace(self, name: str) -> NamespaceInfo:
        """Describes a namespace that `namespaces` would list."""
        return decode(NamespaceInfo, self._request("namespace", name))

    def create_namespace(self, name: str, **quotas: Unpack[QuotaOptions]) -> None:
        """Creates a namespace. To add its first user, connect with `namespace=name`.

        This and the other changes of namespaces need `admin` in the default namespace.
        """
        self._request("create_namespace", name, quotas)

    def set_quotas(self, namespace: str, **quotas: Unpack[QuotaOptions]) -> None:
        """Changes the given quotas of a namespace. Idempotent."""
        self._request("set_quotas", namespace, quotas)

    def set_topic_crossing(self, namespace: str, enabled: bool) -> None:
        """Sets whether the topics of a namespace and the bindings of `amq.topic` get each other's messages."""
        self._request("set_topic_crossing", namespace, enabled)

    def delete_namespace(self, name: str, *, with_contents: bool = False) -> None:
        """Deletes a namespace with its users, roles and tokens.

        With `with_contents`, its clients, queues and topics are deleted too. Otherwise it must have none.
        """
        self._request("delete_namespace", name, with_contents)
