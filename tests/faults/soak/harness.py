"""Runs programs, waits for conditions, and keeps the timeline. A failure is recorded, and the run goes on."""

import json
import os
import subprocess
import time
import traceback
from contextlib import contextmanager, suppress

import psutil
from checker import Checker
from network import namespace

TIMEOUT_SECONDS = 240
FAILURES_MAX = 40


class Failure(Exception):
    """The system under test has not done what it should."""


class Program:
    def __init__(self, command, variables, log):
        self._command, self._variables, self._log = command, variables, log
        self.start()

    def start(self):
        with open(self._log, "ab") as log:
            environment = os.environ | self._variables
            self.process = subprocess.Popen(
                self._command, env=environment, stdout=log, stderr=log, start_new_session=True
            )
        self.started, self.should_run = time.time(), True

    def is_running(self):
        return self.process.poll() is None

    def tree(self):
        """Returns the process and then its descendants."""
        with suppress(psutil.NoSuchProcess):
            if self.is_running():
                parent = psutil.Process(self.process.pid)
                return [parent, *parent.children(recursive=True)]
        return []

    def kill(self, only_children=False):
        for process in self.tree()[1 if only_children else 0 :]:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        if not only_children:
            self.should_run = False
            self.process.wait()


class Harness:
    def __init__(self, evidence):
        self.evidence, self.history = evidence, evidence / "history.jsonl"
        self.programs, self.checker, self.failures, self.started = {}, Checker(), 0, time.monotonic()
        (evidence / "logs").mkdir()
        (evidence / "samples.jsonl").touch()
        self.history.touch()

    def elapsed(self):
        return time.monotonic() - self.started

    def append(self, file, **entry):
        with open(self.evidence / file, "a") as lines:
            lines.write(json.dumps({"time": round(time.time(), 3), **entry}) + "\n")

    def note(self, kind, text):
        self.append("timeline.jsonl", kind=kind, text=text)
        print(f"{time.strftime('%H:%M:%S')} {self.elapsed() / 60:5.1f} min  {kind}: {text}", flush=True)

    def fail(self, text):
        self.note("FAILURE", text)
        self.failures += 1
        if self.failures == FAILURES_MAX:
            raise SystemExit(f"giving up after {FAILURES_MAX} failures")

    @contextmanager
    def attempt(self):
        """Records an exception as a failure, so that one bad step does not waste the rest of the run."""
        try:
            yield
        except Failure as failure:
            self.fail(str(failure))
        except Exception:
            self.fail(f"error in the harness: {traceback.format_exc()}")

    def start(self, name, command, host="clients", **variables):
        command = ["nsenter", f"--net=/run/netns/{namespace(host)}", *command.split()]
        self.programs[name] = Program(command, variables, self.evidence / "logs" / f"{name}.log")

    def stop(self, *names, ask=subprocess.Popen.terminate):
        """Asks programs to stop, and kills those that do not."""
        for name in names:
            self.programs[name].should_run = False
            ask(self.programs[name].process)
        with self.attempt():
            self.until_none("still running", lambda: [name for name in names if self.programs[name].is_running()])
        for name in names:
            self.programs[name].kill()

    def sleep(self, seconds):
        """Meanwhile follows the history, and restarts programs that have exited by themselves."""
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            time.sleep(min(left, 0.5))
            known = len(self.checker.violations)
            self.checker.read(self.history)
            for violation in self.checker.violations[known:FAILURES_MAX]:
                self.note("VIOLATION", violation)
            for name, program in self.programs.items():
                if program.should_run and not program.is_running():
                    self.fail(f"{name} exited with {program.process.returncode}; see logs/{name}.log")
                    program.start()

    def until_none(self, problem, remaining, seconds=TIMEOUT_SECONDS):
        """Waits until `remaining` returns an empty list."""
        deadline = time.monotonic() + seconds
        while left := remaining():
            if time.monotonic() > deadline:
                raise Failure(f"{problem} after {seconds} s: {', '.join(left)}")
            self.sleep(0.5)

    def until(self, what, condition):
        self.until_none("still waiting", lambda: [] if condition() else [what])
