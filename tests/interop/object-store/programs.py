"""Runs commands and servers, for these checks and for `tests/operations/drills`."""

import os
import subprocess
import time


def restante(*arguments, text=None, **variables):
    """Runs a command, with more environment variables."""
    command = ["restante", *arguments]
    return subprocess.run(command, input=text, env=os.environ | variables, capture_output=True, text=True, timeout=300)


def ok(*arguments, **options):
    ran = restante(*arguments, **options)
    assert ran.returncode == 0, f"{arguments}: {ran.stderr}"
    return ran.stdout


def fails(cause, *arguments, **options):
    ran = restante(*arguments, **options)
    assert ran.returncode != 0 and cause in ran.stderr, f"{arguments} should fail with {cause!r}: {ran.stderr}"


def wait_for(what, condition):
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}\n{restante('status').stdout}"
        time.sleep(0.1)
    print(f"ok: {what}", flush=True)


class Group:
    """A program and its children."""

    def __init__(self, *command, **variables):
        with open("programs.log", "ab") as log:
            environment = os.environ | variables
            self.process = subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True)

    def signal(self, number):
        os.killpg(self.process.pid, number)

    def stop(self):
        self.process.terminate()
        self.process.wait()
