import os
import signal
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import Cluster

import restante

for variable in [variable for variable in os.environ if variable.startswith("RESTANTE_")]:
    del os.environ[variable]
# A shell starts a background job with SIGINT ignored, which child processes would inherit.
signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One server, for the tests that need no failover."""
    with Cluster(tmp_path_factory.mktemp("cluster"), 1) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def secure_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("secure"), 1, secure=True) as cluster:
        yield cluster


@pytest.fixture
def three_servers(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster that the test may damage."""
    with Cluster(tmp_path, 3) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[restante.Client]:
    with cluster.connect() as client:
        yield client


@pytest.fixture
def name() -> str:
    return f"n{uuid.uuid4().hex[:12]}"


@pytest.fixture
def inbox(client: restante.Client, name: str) -> restante.Inbox:
    return client.ensure_registered(name)


@pytest.fixture
def queue(client: restante.Client, name: str) -> restante.Queue:
    queue = client.queue(name)
    queue.create(max_attempts=2, backoff=0.01, result_ttl=3600)
    return queue
