"""`restante-worker --reload`: restarts the worker when its source files change."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress

from ._log import log
from ._process import STOP_SIGNALS, StopRequests, handling

# Has the reloader's pid in the worker that it starts.
_VARIABLE = "RESTANTE_RELOADER"
_POLL_SECONDS = 0.3
_SKIPPED_FOLDERS = ("__pycache__", "node_modules", "site-packages")


def _sources(folders: Sequence[str]) -> dict[str, tuple[int, int]]:
    """The time of modification and the size of each Python file."""
    found = {}
    for top in folders:
        for folder, children, files in os.walk(top):
            children[:] = [it for it in children if not it.startswith(".") and it not in _SKIPPED_FOLDERS]
            for path in (os.path.join(folder, it) for it in files if it.endswith(".py")):
                with suppress(OSError):
                    status = os.stat(path)
                    found[path] = status.st_mtime_ns, status.st_size
    return found


def follow_reloader() -> bool:
    """Returns whether a reloader has started this process, which then stops if that is killed."""
    if not (reloader := os.environ.pop(_VARIABLE, None)):
        return False

    def watch() -> None:
        while str(os.getppid()) == reloader:
            time.sleep(_POLL_SECONDS)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=watch, name="restante-reload", daemon=True).start()
    return True


def run(arguments: Sequence[str], folders: Sequence[str]) -> int:
    """Runs a worker with `arguments` until a stop signal, and returns its exit status."""
    # -B: cached bytecode would hide an edit that keeps a file's size within the same second.
    command = [sys.executable, "-B", "-m", "restante.tasks", *arguments]
    # An edit that is undone restores an earlier release, whose declarations must apply at once.
    environment = {**os.environ, _VARIABLE: str(os.getpid()), "RESTANTE_ACTIVATE_RELEASE": "1"}
    requests = StopRequests()
    status = 0
    with handling(STOP_SIGNALS, requests.add):
        while not requests.is_stopping:
            before = after = _sources(folders)
            # In the terminal's session, the worker would get Ctrl-C well before the copy that is forwarded.
            worker = subprocess.Popen(command, env=environment, start_new_session=True)
            while not requests.is_stopping and (after := _sources(folders)) == before:
                if worker.returncode is None and worker.poll() is not None:
                    log.error("the worker has exited with status %s; waiting for a change", worker.returncode)
                time.sleep(_POLL_SECONDS)
            if not requests.is_stopping:
                log.info("%s has changed; reloading", min(before.items() ^ after.items())[0])
                worker.terminate()
            forwarded = None
            while worker.poll() is None:
                number = signal.SIGQUIT if requests.is_forced else signal.SIGTERM
                if requests.is_stopping and number != forwarded:
                    worker.send_signal(number)
                    forwarded = number
                time.sleep(_POLL_SECONDS / 5)
            status = max(0, worker.wait())
    return status
