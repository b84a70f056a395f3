"""TLS, credentials, and the management of users and namespaces."""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from support import Cluster

import restante
from restante import Client


@pytest.fixture
def admin(secure_cluster: Cluster) -> Iterator[Client]:
    with secure_cluster.connect() as client:
        yield client


def test_wrong_tls_or_credentials_are_named(secure_cluster: Cluster) -> None:
    for tls in [False, True, restante.Tls(ca="missing.pem"), restante.Tls(secure_cluster.ca, server_name="other")]:
        with pytest.raises(restante.TlsError):
            secure_cluster.connect(tls=tls).connect()
    for token in [None, "rst_" + "0" * 64]:
        with pytest.raises(restante.AuthenticationError):
            secure_cluster.connect(token=token).queues()
    with pytest.raises(ValueError, match="both a user and a password"):
        secure_cluster.connect(token=None, user="alice")


def test_empty_credential_is_an_error(secure_cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RESTANTE_TOKEN", "")
    ways: list[dict[str, object]] = [{}, {"token": ""}, {"user": "admin", "password": ""}]
    for way in ways:
        with pytest.raises(ValueError, match="is empty"):
            secure_cluster.connect(**{"token": None, **way})


def test_every_kind_of_credential(
    secure_cluster: Cluster, admin: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin.access.create_user(name, "app")
    admin.access.set_password(name, "correct horse")
    token = admin.access.create_token(name)
    assert token.secret not in repr(token)
    secure_cluster.run("cert", "issue", "client", name, "--dir", secure_cluster.init_directory)
    files = secure_cluster.init_directory
    ca = files / "server-ca.pem"
    cert = files / f"clients/{name}.pem"
    key = files / f"clients/{name}.key"
    monkeypatch.setenv("RESTANTE_TOKEN", token.secret)
    ways: list[dict[str, object]] = [
        {},
        {"token": lambda: token.secret},
        {"user": name, "password": "correct horse"},
        {"tls": restante.Tls(str(ca), cert, key)},
        {"tls": restante.Tls(ca.read_bytes(), cert.read_bytes(), key.read_bytes())},
    ]
    for way in ways:
        with secure_cluster.connect(**{"token": None, **way}) as client:
            assert client.access.identity().user == name


def test_environment_supplies_what_is_not_given(
    secure_cluster: Cluster, admin: Client, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin.access.create_namespace(name)
    (tmp_path / "token").write_text(admin.access.create_token("admin").secret + "\n")
    monkeypatch.setenv("RESTANTE_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("RESTANTE_CA", str(secure_cluster.ca))
    monkeypatch.setenv("RESTANTE_NAMESPACE", name)
    assert admin.server
    with restante.connect(admin.server.address) as client:
        assert client.access.identity().namespace == name
    with restante.connect(admin.server.address, namespace="default") as client:
        assert client.access.identity().namespace == "default"
    with pytest.raises(restante.TlsError):
        restante.connect(admin.server.address, tls=False).connect()
    monkeypatch.setenv("RESTANTE_ALLOW_PLAINTEXT", "never")
    with pytest.raises(ValueError, match="true or false"):
        restante.connect()


def test_permissions_and_revocation(secure_cluster: Cluster, admin: Client, name: str) -> None:
    access = admin.access
    expiry = datetime(2100, 1, 1, tzinfo=UTC)
    admin.queue(name).create()
    access.create_role(name, f"consume queue:{name}")
    access.create_user(name, [name])
    token = access.create_token(name, "test", expires_at=expiry)
    assert [(info.id, info.description, info.expires_at) for info in access.tokens(name)] == [
        (token.id, "test", expiry)
    ]
    assert access.can(f"consume queue:{name}", user=name)
    with secure_cluster.connect(token=token.secret) as client:
        assert not client.access.can("admin")
        with pytest.raises(restante.PermissionDeniedError, match=f"send queue:{name}"):
            client.queue(name).send("x")
        with pytest.raises(restante.PermissionDeniedError):
            client.access.users()
        jobs = client.queue(name).consume()
        access.revoke_token(token.id)
        with pytest.raises(restante.AuthenticationError):
            jobs.receive()


@pytest.mark.parametrize("many", [False, True])
def test_client_recovers_from_rejected_credentials(
    secure_cluster: Cluster, admin: Client, name: str, many: bool
) -> None:
    admin.access.create_user(name, "app")
    token = admin.access.create_token(name)
    with secure_cluster.connect(token=lambda: token.secret) as client:
        tasks = restante.Tasks(client)
        call = tasks.declare("task", queue=name).prepare()
        call.enqueue()
        jobs = client.queue(name).consume()
        admin.access.revoke_token(token.id)
        with pytest.raises(restante.AuthenticationError):
            list(jobs)
        enqueue: Callable[[], object] = (lambda: tasks.enqueue_many([call])) if many else call.enqueue
        with pytest.raises(restante.AuthenticationError):
            enqueue()
        token = admin.access.create_token(name)
        enqueue()


def test_users_and_roles(admin: Client, name: str) -> None:
    access = admin.access
    access.create_role(name)
    access.set_permissions(name, ["send queue:a", "send queue:b"])
    access.grant(name, "publish topic:>")
    access.revoke(name, "send queue:a")
    assert sorted(access.role(name).permissions) == ["publish topic:>", "send queue:b"]
    with pytest.raises(restante.InvalidArgumentError, match="ACTION KIND:PATTERN"):
        access.grant(name, "everything")
    access.create_user(name)
    access.set_roles(name, ["app", "monitor"])
    access.add_roles(name, name)
    access.remove_roles(name, ["app", "monitor"])
    access.set_disabled(name, True)
    user = access.user(name)
    assert (user.roles, user.disabled, user.has_password) == ([name], True, False) and user in access.users()
    access.delete_user(name)
    access.delete_role(name)
    assert name not in [role.name for role in access.roles()]
    with pytest.raises(restante.NotFoundError):
        access.user(name)


def test_namespaces_are_separate(secure_cluster: Cluster, admin: Client, name: str) -> None:
    admin.access.create_namespace(name, storage_bytes=1 << 20, connections=10)
    admin.access.set_quotas(name, connections=None, messages_per_second=100)
    assert admin.access.namespace(name).quotas == restante.NamespaceQuotas(1 << 20, None, 100)
    with secure_cluster.connect(namespace=name) as tenant:
        tenant.queue(name).create()
        with pytest.raises(restante.NotFoundError):
            admin.queue(name).info()
        assert [info.queues for info in admin.access.namespaces() if info.name == name] == [1]
        tenant.queue(name).delete()
    admin.access.delete_namespace(name)
