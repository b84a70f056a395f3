"""Runs commands and servers, for these checks and for `tests/operations/drills`."""

import os
import subprocess
from pathlib import Path

from harness import Cluster, wait_until

TIMEOUT_SECONDS = 300


def restante(*arguments, text=None, **variables):
    """Runs a command, with more environment variables."""
    command = ["restante", *arguments]
    return subprocess.run(command, input=text, env=os.environ | variables, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)


def ok(*arguments, **options):
    ran = restante(*arguments, **options)
    assert ran.returncode == 0, f"{arguments}: {ran.stderr}"
    return ran.stdout


def fails(cause, *arguments, **options):
    ran = restante(*arguments, **options)
    assert ran.returncode != 0 and cause in ran.stderr, f"{arguments} should fail with {cause!r}: {ran.stderr}"


def expect(what, condition):
    """Waits for a step of the test, and reports it."""
    wait_until(lambda: f"{what}\n{restante('status').stdout}", condition, timeout=TIMEOUT_SECONDS, interval=0.1)
    print(f"ok: {what}", flush=True)


def start_cluster(directory, **variables):
    """Starts a server for each address in RESTANTE_SERVERS. They keep as little of a topic on their disks as they can."""
    addresses = dict(zip("abc", (os.environ | variables)["RESTANTE_SERVERS"].split(",")))
    cluster = Cluster(
        list(addresses),
        addresses=addresses,
        directory=Path(directory),
        arguments=["--local-topic-bytes=1"],
        variables=variables,
        timeout=TIMEOUT_SECONDS,
    )
    cluster.start()
    cluster.wait_until_ready()
    return cluster


class Group:
    """A program and its children."""

    def __init__(self, *command, **variables):
        with open("programs.log", "ab") as log:
            environment = os.environ | variables
            self.process = subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)

    def signal(self, number):
        os.killpg(self.process.pid, number)
