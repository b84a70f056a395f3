"""Finds and ends the processes that a job or a worker process has started.

A subprocess can leave its process group and outlive its parent, so it is recognized by an environment variable that
names its owner, besides by its ancestors. An owner is `WORKER` or `WORKER/JOB`.
"""

from __future__ import annotations

import ctypes
import functools
import os
import re
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NamedTuple

from . import _current
from ._log import log

OWNER_VARIABLE = "RESTANTE_PROCESS_OWNER"
_OWNER = re.compile(rb"(?:^|[\0 ])%s=([\w/-]+)" % OWNER_VARIABLE.encode())
_HAS_PROC = sys.platform == "linux" and os.path.exists("/proc/self/stat")
_PR_SET_CHILD_SUBREAPER = 36
# The position of `env` among the arguments of `Popen`.
_ENV_POSITION = 10
# A process in an uninterruptible system call outlives SIGKILL, and so does one of another user.
_KILL_SECONDS = 1.0


class Process(NamedTuple):
    pid: int
    parent: int
    started: float
    """By `time.monotonic`, rounded up."""
    owner: str


def _owner(environment: bytes) -> str:
    return found[1].decode() if (found := _OWNER.search(environment)) else ""


def _from_proc(since: float) -> Iterator[Process]:
    tick = 1 / os.sysconf("SC_CLK_TCK")
    uptime = float(Path("/proc/uptime").read_text().split()[0])
    boot = time.monotonic() - uptime
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError, IndexError):
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            started = boot + (int(fields[19]) + 1) * tick
            owner = ""
            if fields[0] not in (b"Z", b"X") and started >= since:
                with suppress(OSError):
                    owner = _owner(Path(f"/proc/{pid}/environ").read_bytes())
                yield Process(int(pid), int(fields[1]), started, owner)


def _from_ps(since: float) -> Iterator[Process]:
    columns = [word for name in ("pid", "ppid", "stat", "etime", "command") for word in ("-o", f"{name}=")]
    options = "-AEww" if sys.platform == "darwin" else "axeww"
    with subprocess.Popen(["/bin/ps", options, *columns], stdout=subprocess.PIPE) as ps:
        output = ps.communicate()[0]
        now = time.monotonic()
    for pid, parent, state, elapsed, command in re.findall(rb"(?m)^ *(\d+) +(\d+) +(\S+) +([\d:-]+) (.*)", output):
        parts = reversed(re.split(rb"[:-]", elapsed))
        started = now + 1 - sum(int(part) * unit for part, unit in zip(parts, (1, 60, 3600, 86400), strict=False))
        if not state.startswith(b"Z") and started >= since and int(pid) != ps.pid:
            yield Process(int(pid), int(parent), started, _owner(command))


def processes(since: float) -> list[Process]:
    """Lists the other live processes that have started since an instant of `time.monotonic`."""
    try:
        return [it for it in (_from_proc if _HAS_PROC else _from_ps)(since) if it.pid != os.getpid()]
    except OSError as error:
        log.warning("cannot list the processes, so subprocesses of tasks may be left running: %s", error)
        return []


def trees(table: list[Process], is_root: Callable[[Process], bool]) -> set[int]:
    """Returns the ids of the roots and of their descendants."""
    found = {it.pid for it in table if is_root(it)}
    while children := {it.pid for it in table if it.parent in found} - found:
        found |= children
    return found


def send(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def kill(since: float, worker: str, is_root: Callable[[Process], bool]) -> None:
    """Kills what `worker` or its jobs own, the roots, and all descendants, and waits until they are gone."""
    deadline = None
    killed = set[int]()
    while left := trees(processes(since), lambda it: it.pid in killed or it.owner.startswith(worker) or is_root(it)):
        # A parent that is killed last would see its child end, and continue with its next step.
        send(left, signal.SIGSTOP)
        send(left, signal.SIGKILL)
        killed.update(left)
        deadline = deadline or time.monotonic() + _KILL_SECONDS
        if time.monotonic() > deadline:
            return log.error("cannot kill the processes %s", sorted(left))
        time.sleep(0.005)


@functools.cache
def mark_subprocesses() -> None:
    """Makes `Popen`, asyncio and `multiprocessing` record the current job, if there is one, as the owner."""
    original: Callable[..., None] = subprocess.Popen.__init__
    original_start = BaseProcess.start

    @functools.wraps(original)
    def init(self: object, /, *args: Any, **kwargs: Any) -> None:
        if (execution := _current.execution.get(None)) and len(args) <= _ENV_POSITION:
            given = kwargs.get("env")
            kwargs["env"] = {**(os.environ if given is None else given), OWNER_VARIABLE: execution.owner}
        original(self, *args, **kwargs)

    @functools.wraps(original_start)
    def start(self: BaseProcess) -> None:
        original_start(self)
        if (execution := _current.execution.get(None)) and self.pid:
            execution.forks += (self.pid,)

    BaseProcess.start = start  # type: ignore[method-assign]
    subprocess.Popen.__init__ = init  # type: ignore[method-assign, assignment]


def adopt_orphans(enable: bool) -> None:
    """On Linux, makes this process the parent of its descendants whose own parent has ended."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (enable, 0, 0, 0)))


def resident_bytes() -> int:
    """This process's resident memory. Without /proc, it is the peak so far."""
    if _HAS_PROC:
        with suppress(OSError), open("/proc/self/statm", "rb", buffering=0) as file:
            return int(file.read(256).split()[1]) * resource.getpagesize()
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
