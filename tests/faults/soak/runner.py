"""Runs programs, waits for conditions, and keeps the timeline. A failure is recorded, and the run goes on."""

import json
import os
import subprocess
import time
import traceback
from contextlib import contextmanager, suppress

import psutil
from checker import Checker
from harness import Failure, wait_until
from network import namespace

TIMEOUT_SECONDS = 240
FAILURES_MAX = 40


def on_host(host):
    """Returns the prefix that runs a command in the network namespace of a host."""
    return ["nsenter", f"--net=/run/netns/{namespace(host)}"]


class Program:
    """A server or a client that should keep running. `spawn` starts it, and returns its process."""

    def __init__(self, spawn):
        self._spawn = spawn
        self.start()

    def start(self):
        self.process = self._spawn()
        self.started = time.time()
        self.should_run = True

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


class Runner:
    def __init__(self, evidence):
        self.evidence = evidence
        self.history = evidence / "history.jsonl"
        self.programs = {}
        self.checker = Checker()
        self.failures = 0
        # By program: the error with which it may exit, and the position in its log up to which errors are accounted for.
        self._expected_exits = {}
        self.started = time.monotonic()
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
            self.fail(f"error in the runner: {traceback.format_exc()}")

    @contextmanager
    def expecting_exit(self, name, *errors):
        """Meanwhile, the program is restarted without a failure if it has logged one of these errors before it exits."""
        self._expected_exits[name] = (errors, self.log(name).stat().st_size)
        try:
            yield
        finally:
            del self._expected_exits[name]

    def _is_exit_expected(self, name):
        if name not in self._expected_exits:
            return False
        errors, position = self._expected_exits[name]
        log = self.log(name).read_bytes()
        self._expected_exits[name] = (errors, len(log))
        return any(error.encode() in log[position:] for error in errors)

    def start(self, name, command, host="clients", **variables):
        def spawn():
            with open(self.log(name), "ab") as log:
                words = [*on_host(host), *command.split()]
                return subprocess.Popen(
                    words, env=os.environ | variables, stdout=log, stderr=log, start_new_session=True
                )

        self.programs[name] = Program(spawn)

    def log(self, name):
        return self.evidence / "logs" / f"{name}.log"

    def stop(self, *names, ask=subprocess.Popen.terminate):
        """Asks programs to stop, and kills those that do not."""
        for name in names:
            self.programs[name].should_run = False
            ask(self.programs[name].process)
        with self.attempt():
            self.until_none("the programs stop", lambda: [name for name in names if self.programs[name].is_running()])
        for name in names:
            self.programs[name].kill()

    def sleep(self, seconds):
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            time.sleep(min(left, 0.5))
            self._supervise()

    def _supervise(self):
        """Follows the history, and restarts programs that have exited by themselves."""
        known = len(self.checker.violations)
        self.checker.read(self.history)
        for violation in self.checker.violations[known:FAILURES_MAX]:
            self.note("VIOLATION", violation)
        for name, program in self.programs.items():
            if program.should_run and not program.is_running():
                text = f"{name} exited with {program.process.returncode}; see logs/{name}.log"
                if self._is_exit_expected(name):
                    self.note("restart", text)
                else:
                    self.fail(text)
                program.start()

    def until(self, what, condition, seconds=TIMEOUT_SECONDS):
        wait_until(what, condition, timeout=seconds, interval=0.5, check=self._supervise)

    def until_none(self, what, remaining, seconds=TIMEOUT_SECONDS):
        """Waits until `remaining` returns an empty list."""
        self.until(lambda: f"{what}; remaining: {', '.join(remaining())}", lambda: not remaining(), seconds)
