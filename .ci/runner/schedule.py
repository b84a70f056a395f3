"""Runs shell commands in parallel, in the order of their dependencies, and measures each."""

import os
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

POLL_SECONDS = 0.1
# How long a step may clean up after SIGTERM, before it gets SIGKILL.
GRACE_SECONDS = 10


@dataclass(frozen=True)
class Pool:
    """A group of steps, of which at most `slots` run at once."""

    name: str
    slots: int
    niceness: int = 0


@dataclass(frozen=True)
class Step:
    """A Bash script that starts once the steps named in `needs` have passed."""

    name: str
    pool: Pool
    script: str
    needs: tuple[str, ...] = ()


@dataclass(frozen=True)
class Result:
    """How a step ended. `failure` is None if it passed, and `log` is None if it never started."""

    name: str
    failure: str | None
    log: Path | None = None
    wall_seconds: float = 0
    # Includes every descendant that its parent has waited for. It is 0 for a step that was stopped.
    cpu_seconds: float = 0


class RunningStep:
    def __init__(self, step: Step, logs: Path) -> None:
        self.step = step
        self.log = logs / f"{step.name}.log"
        self.started = time.monotonic()
        command = ["nice", "-n", str(step.pool.niceness), "bash", "-euo", "pipefail", "-c", step.script]
        # A process group can be stopped as a whole. It is not a new session, because Linux compares niceness only
        # within one.
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, process_group=0)

    def poll(self) -> Result | None:
        """Returns the result if the step has ended, and then ends what it has left running."""
        pid, status, usage = os.wait4(self.process.pid, os.WNOHANG | os.WUNTRACED)
        if pid == 0:
            return None
        if os.WIFSTOPPED(status):
            # The kernel suspends a background process group that prompts on the terminal.
            return self.stop("needs the terminal; if sudo asks for a password, run `sudo --validate` first")
        self.process.returncode = os.waitstatus_to_exitcode(status)
        self.send_signal(signal.SIGKILL)
        failure = f"exited with status {self.process.returncode}" if self.process.returncode else None
        wall_seconds = time.monotonic() - self.started
        return Result(self.step.name, failure, self.log, wall_seconds, usage.ru_utime + usage.ru_stime)

    def stop(self, failure: str) -> Result:
        """Ends the step, which has then failed whatever its exit status is."""
        self.send_signal(signal.SIGTERM)
        self.send_signal(signal.SIGCONT)
        deadline = time.monotonic() + GRACE_SECONDS
        # The step's shell may exit at once, while its children still remove their files.
        while time.monotonic() < deadline and (self.process.poll() is None or self.send_signal(0)):
            time.sleep(POLL_SECONDS)
        self.send_signal(signal.SIGKILL)
        self.process.wait()
        return Result(self.step.name, failure, self.log, time.monotonic() - self.started)

    def send_signal(self, number: int) -> bool:
        """Returns whether any process of the step was left to receive the signal."""
        try:
            os.killpg(self.process.pid, number)
        except (ProcessLookupError, PermissionError):
            return False
        return True


def with_needs(steps: list[Step], names: list[str]) -> list[Step]:
    """Returns the named steps and all that they need. A step must be listed after those that it needs."""
    selected = set(names)
    for step in reversed(steps):
        if step.name in selected:
            selected.update(step.needs)
    return [step for step in steps if step.name in selected]


def run_steps(
    steps: list[Step],
    logs: Path,
    reason_to_stop: Callable[[], str | None],
    on_start: Callable[[Step], None],
    on_result: Callable[[Result], None],
) -> list[Result]:
    """Returns a result for each step. A failure holds up only the steps that need the failed one.

    Once `reason_to_stop` returns a reason, all steps that have not ended fail with it.
    """
    waiting = list(steps)
    running: list[RunningStep] = []
    results: dict[str, Result] = {}

    def record(result: Result) -> None:
        results[result.name] = result
        on_result(result)

    def unmet_needs(step: Step) -> list[str]:
        return [name for name in step.needs if name not in results or results[name].failure]

    reason = None
    try:
        while (reason := reason_to_stop()) is None:
            for job in list(running):
                if result := job.poll():
                    running.remove(job)
                    record(result)
            for step in list(waiting):
                has_slot = sum(job.step.pool == step.pool for job in running) < step.pool.slots
                if has_slot and not unmet_needs(step):
                    waiting.remove(step)
                    running.append(RunningStep(step, logs))
                    on_start(step)
            if not running:
                break
            time.sleep(POLL_SECONDS)
    finally:
        stopped = [job.stop(f"was stopped: {reason}") for job in running]
    for result in stopped:
        record(result)
    for step in waiting:
        record(Result(step.name, f"did not run: {reason or 'it needs ' + ', '.join(unmet_needs(step))}"))
    return [results[step.name] for step in steps]
