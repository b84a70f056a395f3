"""Prints the progress of a run, the times of its steps, and what has failed."""

import re
import shutil
import tempfile
import time

from schedule import Result, Step

# The totals of Rust's test harness, pytest and Node's test runner.
TOTALS = re.compile(r"test result: ok\. [1-9]|\d+ passed|[ℹ#] pass \d")
# The lines in which they, and unittest, name a test that has failed.
FAILED_TEST = re.compile(r"---- .* stdout ----|test .* \.\.\. FAILED|(FAILED|ERROR|FAIL:|ERROR:) \S|\s*(✖|not ok) ")
# Lines that would push a failure out of the end of a log.
PROGRESS = re.compile(r"test .* \.\.\. (ok|ignored.*)$|\s*(Compiling|Checking|Downloaded|Executable|✔) |\s*$")
REPEATED_LINES = 80


def minutes(seconds: float) -> str:
    return f"{int(seconds) // 60}:{int(seconds) % 60:02}"


def log_lines(result: Result) -> list[str]:
    return result.log.read_text(errors="replace").splitlines() if result.log else []


def failed_tests(lines: list[str]) -> list[str]:
    """Returns the lines that name a failed test, or a Rust test that has never ended."""
    slow = [line.split()[1] for line in lines if re.match(r"test \S+ has been running for over", line)]
    ended = {line.split()[1] for line in lines if re.match(r"test \S+ \.\.\. ", line)}
    hung = [f"test {name} did not end" for name in slow if name not in ended]
    return list(dict.fromkeys(line.strip() for line in lines if FAILED_TEST.match(line))) + hung


class Report:
    def __init__(self) -> None:
        self.started = time.monotonic()

    def elapsed_seconds(self) -> float:
        return time.monotonic() - self.started

    def print_event(self, text: str) -> None:
        print(f"[{minutes(self.elapsed_seconds()):>5}] {text}")

    def print_start(self, step: Step) -> None:
        self.print_event(f"{step.name} started")

    def print_result(self, result: Result) -> None:
        times = f"wall {minutes(result.wall_seconds)}, CPU {minutes(result.cpu_seconds)}"
        self.print_event(f"{result.name} {result.failure or 'passed'} ({times})")
        for line in log_lines(result):
            if result.failure or TOTALS.match(line):
                print(line)
        if result.failure and result.log:
            # A server rejects sends below its disk reserve, so a full disk shows as timeouts in the tests.
            print(f"({shutil.disk_usage(tempfile.gettempdir()).free >> 20} MiB are free for temporary files)")

    def print_summary(self, results: list[Result]) -> None:
        """Prints the failures last, because the end of a long output is what gets read."""
        print(f"\n{'step':28}{'wall':>8}{'CPU':>8}")
        for result in results:
            times = f"{minutes(result.wall_seconds):>8}{minutes(result.cpu_seconds):>8}"
            print(f"{result.name:28}{times}  {result.failure or 'passed'}")
        cpu_seconds = sum(result.cpu_seconds for result in results)
        print(f"{'the whole run':28}{minutes(self.elapsed_seconds()):>8}{minutes(cpu_seconds):>8}")

        failures = [result for result in results if result.failure and result.log]
        for result in failures:
            lines = [line for line in log_lines(result) if not PROGRESS.match(line)]
            print(f"\n== The end of {result.log}", *lines[-REPEATED_LINES:], sep="\n")
        for result in failures:
            print(f"\n== {result.name} {result.failure}. Repeat it with `.ci/run {result.name}`.")
            for line in failed_tests(log_lines(result)):
                print(f"   {line}")
        failed = sum(result.failure is not None for result in results)
        print(f"\nsteps: {len(results) - failed} passed, {failed} failed")
