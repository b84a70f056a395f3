"""TLS, credentials, and the management of users and namespaces."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import pytest
from support import Cluster, eventually

import restante
from restante import Client


@pytest.fixture
def admin(secure_cluster: Cluster) -> Iterator[Client]:
    with secure_cluster.connect() as client:
        yield client


def test_wrong_tls_or_credentials_are_named(secure_cluster: Cluster) -> None:
    for tls in [False, True, restante.Tls(ca="missing.pem"), restante.Tls(secure_cluster.ca, server_name="other")]:
        with pytest.raises(restante.TlsError, match="RESTANTE_CA.* tls"):
            secure_cluster.connect(tls=tls).connect()
    for token in [None, "rst_" + "0" * 64]:
        with pytest.raises(restante.AuthenticationError, match="RESTANTE_TOKEN.* token"):
            secure_cluster.connect(token=token).queues()
        with pytest.raises(restante.AuthenticationError, match="RESTANTE_TOKEN.* token"):
            secure_cluster.connect(token=token).queue("any").send("")
    with pytest.raises(restante.AuthenticationError, match="user and password"):
        secure_cluster.connect(token=None, user="alice", password="wrong").queues()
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


@pytest.mark.parametrize("content", [None, "\n"])
def test_token_file_is_needed_at_first_and_retried_later(
    secure_cluster: Cluster,
    admin: Client,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    content: str | None,
) -> None:
    file = tmp_path / "token"
    secret = admin.access.create_token("admin").secret
    monkeypatch.setenv("RESTANTE_TOKEN_FILE", str(file))
    file.write_text(secret)
    assert admin.server
    client = restante.connect(admin.server.address, tls=restante.Tls(secure_cluster.ca), timeout=60)
    if content is None:
        file.unlink()
    else:
        file.write_text(content)
    for create in restante.connect, restante.Tasks:
        with pytest.raises(restante.InvalidArgumentError, match=f"RESTANTE_TOKEN_FILE.*{file}"):
            create()
    restante.connect(token=secret)
    with ThreadPoolExecutor() as pool:
        connecting = pool.submit(client.connect)
        eventually(lambda: "RESTANTE_TOKEN_FILE" in caplog.text)
        file.write_text(secret)
        with connecting.result():
            assert client.access.identity().user == "admin"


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


def test_worker_names_the_permissions_that_it_lacks(
    secure_cluster: Cluster, admin: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    admin.access.create_role(name, f"consume queue:{name}.*")
    admin.access.create_user(name, [name])
    plain, tuned, missing = (f"{name}.{it}" for it in ("plain", "tuned", "missing"))
    admin.queue(plain).create()
    admin.queue(tuned).create()
    with secure_cluster.connect(token=admin.access.create_token(name).secret) as client:
        tasks = restante.Tasks(client)
        tasks.queue(tuned, max_attempts=9)
        tasks.task(name="elsewhere", queue=missing)(lambda: None)
        tasks.task(name="tuned", queue=tuned)(lambda: None)
        tasks.schedule(name, tasks.task(name="plain", queue=plain)(lambda: None), every=3600)
        with tasks.background_worker([plain, tuned]):
            warnings = [it.getMessage() for it in caplog.records if it.levelname == "WARNING"]
    lacking = [f"manage queue:{tuned}", f"manage queue:{missing}", f"send queue:{plain}"]
    assert len(warnings) == 3 and all(it in warning for it, warning in zip(lacking, warnings, strict=True)), warnings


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


def test_subscription_of_a_leaving_user_ends_only_on_request(secure_cluster: Cluster, admin: Client, name: str) -> None:
    queue = admin.queue(name)
    queue.create()
    admin.access.create_user(name, "app")
    with secure_cluster.connect(token=admin.access.create_token(name).secret) as client:
        client.queue(name).subscribe(name)
        client.queue(name).send("later", delay=3600)
    admin.access.set_disabled(name, True)
    admin.topic(name).publish("held")
    stats = queue.info().stats
    assert (stats.ready, stats.suspended, stats.delayed) == (0, 1, 1)

    with pytest.raises(restante.RejectedError, match="last owner"):
        admin.access.delete_user(name)
    admin.access.delete_user(name, objects=True, delayed_messages=True)
    eventually(lambda: not queue.subscriptions() and queue.info().stats.delayed == 0)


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
