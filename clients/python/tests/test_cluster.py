"""Failover, administration and backups."""

from datetime import timedelta
from pathlib import Path

import pytest
from harness import free_port
from support import Cluster, eventually

import restante
from restante import Client, Queue


def test_nothing_is_lost_or_repeated_when_the_server_dies(
    three_servers: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    with three_servers.connect() as admin:
        leader = admin.admin.status().leader
    with three_servers.connect(preferred_server=leader) as client:
        inbox = client.ensure_registered("bob")
        with client.producer() as producer, inbox.consume(10_000) as messages:
            for number in range(6000):
                producer.send(inbox, str(number))
                if number == 3000:
                    assert messages.receive().text == "0"
                    eventually(lambda: client.server)
                    assert client.server
                    three_servers.kill(client.server.name)
            assert [messages.receive().text for _ in range(1, 6000)] == [str(number) for number in range(1, 6000)]
        assert inbox.info().stats.counters.received == 6000
    eventually(lambda: "lost server" in caplog.text)


def test_send_without_a_quorum_has_an_unknown_outcome(three_servers: Cluster) -> None:
    with three_servers.connect(send_timeout=0.2, close_timeout=0.1) as client, client.producer() as producer:
        three_servers.kill("b")
        three_servers.kill("c")
        with pytest.raises(restante.OutcomeUnknownError) as unknown:
            producer.send(client.topic("t"), "x").result()
        assert not isinstance(unknown.value, restante.RejectedError)
        client.close()


def test_flush_raises_an_unknown_outcome_before_an_earlier_rejection(three_servers: Cluster) -> None:
    with three_servers.connect(send_timeout=3, close_timeout=0.1) as client, client.producer() as producer:
        eventually(producer.send("missing", "x").done)
        three_servers.kill("b")
        three_servers.kill("c")
        producer.send(client.topic("t"), "x")
        with pytest.raises(restante.OutcomeUnknownError, match="unknown 1, rejected 1, not sent 0"):
            producer.flush()
        client.close()


def test_membership_changes(three_servers: Cluster) -> None:
    with three_servers.connect() as client:
        admin = client.admin
        admin.transfer_leadership("b")
        admin.drain_server("c")
        eventually(lambda: [info.server.name for info in admin.status().servers if info.drained] == ["c"])
        admin.undrain_server("c")
        for force in [False, True]:
            admin.add_server("d", f"127.0.0.1:{free_port()}")
            eventually(lambda: len(admin.status().servers) == 4)
            admin.remove_server("d", force=force)
        with pytest.raises(restante.NotFoundError):
            admin.transfer_leadership("z")


def test_status_and_cluster_settings(cluster: Cluster, client: Client) -> None:
    client.admin.set_inbox_quota(1 << 30, 1_000_000)
    client.set_idempotency_window(timedelta(hours=2))
    assert client.totals().idempotency_window == timedelta(hours=2)
    status = client.admin.status(disk=True, digest=True)
    assert (status.role, status.inbox_quota) == ("leader", restante.InboxQuota(1 << 30, 1_000_000))
    assert status.disk and (status.disk.condition, status.disk.damage) == ("healthy", None)
    assert status.servers[0].server == restante.ServerAddress("a", cluster.servers)
    cluster.connect(cluster=status.cluster).connect().close()
    with pytest.raises(restante.ClosedError, match="belongs to cluster"):
        cluster.connect(cluster="1").connect()


def test_backups(cluster: Cluster, client: Client, queue: Queue, tmp_path: Path) -> None:
    queue.send("needle-in-the-backup")
    file = tmp_path / "backup"
    progress = list[int]()
    summary = client.admin.save_backup(file, progress.append)
    assert summary.file_bytes == file.stat().st_size and progress == sorted(progress) != []
    assert summary.cluster == client.admin.status().cluster
    with pytest.raises(restante.BackupError):
        client.admin.save_backup(file)
    with client.admin.backup() as backup:
        contents = b"".join(backup)
    assert backup.summary and backup.summary.file_bytes == len(contents) and b"needle-in-the-backup" in contents
    with pytest.raises(ZeroDivisionError):
        client.admin.save_backup(tmp_path / "interrupted", lambda written: 1 / 0)
    eventually(lambda: list(tmp_path.iterdir()) == [file])
