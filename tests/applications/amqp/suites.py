"""Runs the test suites of AMQP client libraries. Restante must pass every test that RabbitMQ passes, except those in OUT_OF_SCOPE.

    suites.py SOURCES [SUITE...]

SOURCES has the unpacked packages. RabbitMQ's results are cached there.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import xml.etree.ElementTree as xml
from contextlib import closing
from pathlib import Path

from brokers import RabbitMQ, restante_cluster

PORT = 5672
SOURCES = Path(sys.argv[1])

# Patterns of test names, and the feature that they need.
OUT_OF_SCOPE = {
    r"::test_wrong_credentials": "a refused login on a cluster that runs without --auth",
    # With another name, these check nothing and leak their connection.
    r"^Test(IntegrationRecoverNotImplemented|RabbitMQQueueTTLGet|RabbitMQQueueNackMultipleRequeue)$": "the product name RabbitMQ",
}

# Replaces the module through which aio-pika's tests start their broker.
DOCKER_CLIENT = f"""
from types import SimpleNamespace
ContainerInfo = DockerHostInfo = SimpleNamespace
DockerNotAvailableError, check_docker_available = OSError, SimpleNamespace
class DockerClient:
    def __init__(self, _):
        self.run = lambda *_, **__: SimpleNamespace(id="", host="127.0.0.1", ports={{"5672/tcp": {PORT}}})
"""


def pytest(package, *arguments):
    """Returns the failure of each test that was not skipped, or None if it passed."""
    with tempfile.NamedTemporaryFile() as report:
        command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "--timeout=120", f"--junitxml={report.name}", *arguments]
        run = subprocess.run(command, cwd=next(SOURCES.glob(f"{package}-*/")), capture_output=True, text=True)
        assert run.returncode in (0, 1), run.stdout + run.stderr
        results = {}
        for case in xml.parse(report.name).iter("testcase"):
            if case.find("skipped") is None:
                failures = [part.text or part.tag for part in case if part.tag in ("failure", "error")]
                results[f"{case.get('classname')}::{case.get('name')}"] = "\n".join(failures) or None
        return results


def aio_pika():
    next(SOURCES.glob("aio_pika-*/tests/docker_client.py")).write_text(DOCKER_CLIENT)
    return pytest("aio_pika", "tests/test_amqp.py", "tests/test_rpc.py", "tests/test_master.py", "tests/test_nowait.py")


def amqp091():
    """Each test has a process of its own, because a panic or a timeout ends all tests of a process."""
    program = SOURCES / "amqp091.test"
    results = {}
    environment = os.environ | {"AMQP_URL": f"amqp://guest:guest@127.0.0.1:{PORT}/"}
    for name in subprocess.check_output([program, "-test.list=^Test"], text=True).split():
        command = [program, f"-test.run=^{name}$", "-test.timeout=300s"]
        run = subprocess.run(command, env=environment, capture_output=True, text=True, errors="replace")
        results[name] = (run.stdout + run.stderr)[:1500] if run.returncode else None
    return results


SUITES = {
    "py-amqp": lambda: pytest("amqp", "t/integration/test_rmq.py", "-k", "not tls"),
    "kombu": lambda: pytest("kombu", "t/integration/test_py_amqp.py"),
    "amqp091": amqp091,
    "aio-pika": aio_pika,
}


def main():
    references = {suite: SOURCES / f"{suite}.rabbitmq.json" for suite in sys.argv[2:] or SUITES}
    if missing := [suite for suite, path in references.items() if not path.exists()]:
        with closing(RabbitMQ(PORT)):
            for suite in missing:
                references[suite].write_text(json.dumps(SUITES[suite]()))
    failures = 0
    for suite, path in references.items():
        expected = [name for name, failure in json.loads(path.read_text()).items() if failure is None]
        assert expected, f"RabbitMQ has passed no test: see {path}, and then delete it"
        with restante_cluster(PORT):
            results = SUITES[suite]()
        failed = {name: failure for name in expected if (failure := results.get(name, "it did not run"))}
        for name, failure in failed.items():
            feature = next((feature for pattern, feature in OUT_OF_SCOPE.items() if re.search(pattern, name)), None)
            print(f"out of scope ({feature}): {name}" if feature else f"FAILED: {name}\n{failure[-1500:]}")
            failures += not feature
        print(f"{suite}: Restante passes {len(expected) - len(failed)} of the {len(expected)} tests that RabbitMQ passes", flush=True)
    sys.exit(failures > 0)


main()
