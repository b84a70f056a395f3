"""What the benchmark scripts share: the harness of the tests, load, readings of processes, and statistics."""

import contextlib
import json
import os
import re
import resource
import signal
import statistics
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/harness"))
import harness
from harness import NETWORK_ERRORS as NETWORK_ERRORS
from harness import REPOSITORY as REPOSITORY
from harness import RESTANTE as RESTANTE
from harness import free_port as free_port
from harness import is_listening as is_listening
from harness import wait_until as wait_until

# A server with a large backlog, or under valgrind, takes longer than the tests allow.
TIMEOUT_SECONDS = 600


class Cluster(harness.Cluster):
    """A cluster of tests/harness, with load and readings."""

    def __init__(self, names="abc", **options):
        super().__init__(names, timeout=TIMEOUT_SECONDS, **options)

    def running_bench(self, *arguments, server=None):
        """Like the function `running_bench`, against the server of that name or against all."""
        return running_bench(self.binary, *arguments, "--servers", self.addresses[server] if server else self.servers)

    def bench(self, *arguments, server=None):
        """Runs one workload of `restante bench`, and returns its result."""
        with self.running_bench(*arguments, server=server) as bench:
            return result_of(bench)

    def wait_for_status(self, what, condition):
        """Returns the first report of `restante status` for which `condition` holds."""
        return self.wait_until(what, lambda: condition(status := self.status()) and status, interval=0.02)

    def wait_for_leader(self):
        """Returns the first report of `restante status` that names a leader."""
        return self.wait_for_status("there is a leader", lambda status: status.get("leader"))

    def cpu_seconds(self):
        """The CPU time of each server so far, by its name."""
        return {name: cpu_seconds(process) for name, process in self.processes.items()}

    def proc_values(self, file, key):
        """The number after `key` in /proc/PID/`file` of each server, by its name."""
        texts = {name: Path(f"/proc/{process.pid}/{file}").read_text() for name, process in self.processes.items()}
        return {name: int(re.search(rf"^{key}:\s*(\d+)", text, re.MULTILINE)[1]) for name, text in texts.items()}


@contextlib.contextmanager
def running_bench(binary, *arguments):
    """Runs one workload of `restante bench` until the end of the block. Yields its process, for `result_of`."""
    command = [binary, "bench", "--json", *map(str, arguments)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as bench:
        try:
            yield bench
        finally:
            bench.terminate()


def result_of(bench):
    """Waits for a process from `running_bench` and returns its result. Exits if the benchmark failed."""
    output, errors = bench.communicate()
    if bench.returncode:
        raise SystemExit(f"restante bench exited with {bench.returncode}:\n{errors}")
    return json.loads(output.splitlines()[-1])


def local_bench(*arguments, binary=RESTANTE):
    """Returns the result of one workload on three servers that `restante bench` itself starts, kills and measures."""
    with running_bench(binary, "--local", 3, *arguments) as bench:
        return result_of(bench)


@contextlib.contextmanager
def running_program(command, log, **options):
    """Runs a client or another broker, and kills its process group at the end. `options` are those of `Popen`."""
    with open(log, "wb") as file:
        options = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file, "process_group": 0, **options}
        started = subprocess.Popen([*map(str, command)], **options)
    with started:
        try:
            yield started
        except Exception as error:
            error.add_note(f"{log}: {log.read_text()[-1000:]}")
            raise
        finally:
            if started.poll() is None:
                os.killpg(started.pid, signal.SIGKILL)


def cpu_seconds(process):
    """The CPU time of all threads of a process so far, including those that have exited."""
    # This is the clock id that `clock_getcpuclockid` returns on Linux. Python lacks that function.
    return time.clock_gettime(~process.pid << 3 | 2)


def seconds_of(function, *arguments):
    """Calls the function, and returns the elapsed time."""
    start = time.monotonic()
    function(*arguments)
    return time.monotonic() - start


def raise_open_file_limit():
    """Raises the limit of open files to its maximum, and returns that. Servers that start later inherit it."""
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    return files


def alternating(cases, rounds):
    """Yields the order of the cases for each round. It alternates, because a run may be slowed by the one before it."""
    order = list(cases)
    for _ in range(rounds):
        yield order
        order = order[::-1]


def ratios(numerators, denominators):
    """The ratio within each round."""
    return [one / other for one, other in zip(numerators, denominators, strict=True)]


def spread(values):
    return {"median": statistics.median(values), "min": min(values), "max": max(values)}


def summary(values, form=".2f"):
    """The text `MEDIAN (MIN to MAX)`. `form` is a format specification, or a function that formats a number."""
    texts = (form(value) if callable(form) else format(value, form) for value in spread(values).values())
    return "{} ({} to {})".format(*texts)


def report(what, **values):
    """Prints one measurement as a JSON object."""
    print(json.dumps({"what": what, **_rounded(values)}), flush=True)


def report_ratio(numerators, denominators):
    """Prints the ratio of the medians, and the spread of the rounds' own ratios."""
    of_medians = statistics.median(numerators) / statistics.median(denominators)
    report("ratio", ratio_of_medians=of_medians, **spread(ratios(numerators, denominators)))


def _rounded(value):
    if isinstance(value, dict):
        return {key: _rounded(member) for key, member in value.items()}
    return round(value, 3) if isinstance(value, float) else value
