import os
import signal
import uuid
from collections.abc import Generator, Iterator

import pytest
from support import Cluster

import restante

for variable in [variable for variable in os.environ if variable.startswith("RESTANTE_")]:
    del os.environ[variable]
# A shell starts a background job with SIGINT ignored, which child processes would inherit.
signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Function) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the servers' logs to a failure. A fixture does not see the exception of its test."""
    report = yield
    if report.failed:
        for name, value in item.funcargs.items():
            if isinstance(value, Cluster):
                report.sections.append((f"Logs of {name}", value.logs()))
    return report


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    """One server, for the tests that need no failover."""
    with Cluster("a") as cluster:
        yield cluster


@pytest.fixture(scope="session")
def secure_cluster() -> Iterator[Cluster]:
    with Cluster("a", secure=True) as cluster:
        yield cluster


@pytest.fixture
def three_servers() -> Iterator[Cluster]:
    """A cluster that the test may damage."""
    with Cluster("abc") as cluster:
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
