"""`restante-worker`, which is also `python -m restante.tasks`."""

import argparse
import importlib
import importlib.metadata
import logging
import os
import re
import sys
from collections.abc import Sequence

from .._errors import RestanteError
from . import _reload
from ._plan import CONCURRENCY_DEFAULT, GRACE_SECONDS_DEFAULT, KILL_AFTER_SECONDS_DEFAULT
from ._registry import Tasks

_UNITS = {"ms": 0.001, "s": 1, "": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}
_SIZES = {"kb": 10**3, "mb": 10**6, "gb": 10**9, "kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30}
# The arguments of `run_worker` that only it can check.
_FLAGS = {"weights": "--weight", "health": "--health"}
_LOG_FORMAT = "%(asctime)s %(levelname)s [%(process)d] %(name)s: %(message)s"


def _duration(text: str) -> float:
    if not (parts := re.fullmatch(r"(\d+(?:\.\d+)?)(ms|s|m|min|h|d|)", text)):
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration; write 500ms, 30s, 5m or 2h")
    return float(parts[1]) * _UNITS[parts[2]]


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"expected a number of at least 1, not {text!r}")
    return int(text)


def _size(text: str) -> int:
    if not (parts := re.fullmatch(r"(\d+(?:\.\d+)?)([kmg]i?b)", text.lower())):
        raise argparse.ArgumentTypeError(f"{text!r} is not a size; write 500MiB or 2GB")
    return int(float(parts[1]) * _SIZES[parts[2]])


def _weight(text: str) -> tuple[str, int]:
    queue, _, weight = text.rpartition("=")
    if not queue:
        raise argparse.ArgumentTypeError(f"{text!r} is not QUEUE=WEIGHT; write urgent=3")
    return queue, _count(weight)


def _folder(text: str) -> str:
    if not os.path.isdir(text):
        raise argparse.ArgumentTypeError(f"there is no folder {text}")
    return text


def _with_flag(message: str) -> str:
    """Names the flag in place of the argument of `run_worker`."""
    for argument, flag in _FLAGS.items():
        message = re.sub(rf"^argument '{argument}(\[.*?\])?'", f"argument {flag}", message)
    return message


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="restante-worker",
        description="Runs the tasks of a Python application.",
        epilog="SIGTERM, SIGHUP or Ctrl-C lets the running jobs finish. "
        "A second SIGTERM or Ctrl-C, or SIGQUIT, gives them back at once. "
        "The application's client chooses the cluster, by default from RESTANTE_SERVERS and RESTANTE_TOKEN.",
    )
    add = parser.add_argument
    add("app", metavar="MODULE:NAME", help="the restante.Tasks object, such as app:tasks; NAME defaults to tasks")
    add("-q", "--queue", action="append", help="serve this queue; may be repeated (default: the queues of all tasks)")
    add(
        "--weight",
        type=_weight,
        action="append",
        metavar="QUEUE=N",
        help="this queue's share of the job starts while several have a backlog; may be repeated (default: 1)",
    )
    add(
        "-c",
        "--concurrency",
        type=_count,
        metavar="N",
        help=f"jobs at once in each process (default: {CONCURRENCY_DEFAULT})",
    )
    add(
        "-p",
        "--processes",
        type=lambda text: 0 if text == "0" else _count(text),
        metavar="N",
        help="fork N processes, and replace those that die or hang; with 0, run the jobs in this process "
        "(default: 1; on macOS, 0)",
    )
    add("--timeout", type=_duration, metavar="DURATION", help="the timeout of tasks that have none, such as 30s")
    add(
        "--grace",
        type=_duration,
        metavar="DURATION",
        help=f"wait this long for running jobs when stopping (default: {GRACE_SECONDS_DEFAULT:g}s)",
    )
    add(
        "--kill-after",
        type=_duration,
        metavar="DURATION",
        help=f"let an interrupted task clean up for this long (default: {KILL_AFTER_SECONDS_DEFAULT:g}s)",
    )
    add("--max-jobs", type=_count, metavar="N", help="replace a process after N jobs; with --processes 0, exit")
    add(
        "--max-memory",
        type=_size,
        metavar="SIZE",
        help="replace a process whose resident memory exceeds this, such as 500MiB",
    )
    add(
        "--lease",
        type=_duration,
        metavar="DURATION",
        help="how long a lease lasts between extensions (default: the queue's)",
    )
    add("--health", metavar="[HOST:]PORT", help="answer GET /health/live and /health/ready there")
    add("--reload", action="store_true", help="restart when a Python file changes; for development")
    add(
        "--reload-dir",
        type=_folder,
        action="append",
        metavar="FOLDER",
        help="like --reload, and watch this folder instead of the current one; may be repeated",
    )
    add("--name", help="the name under which the cluster lists this worker (default: MODULE:NAME)")
    add("--log-level", choices=["debug", "info", "warning", "error"], type=str.lower, help="(default: info)")
    add("--version", action="version", version=f"%(prog)s {importlib.metadata.version('restante')}")
    return parser


def _load(app: str) -> Tasks:
    """Raises `_WrongApp` if `app` is wrong. An error in the application's own code keeps its traceback."""
    module_name, _, name = app.partition(":")
    name = name or "tasks"
    if module_name.endswith(".py") or not all(part.isidentifier() for part in f"{module_name}.{name}".split(".")):
        raise _WrongApp(f"{app!r} is not MODULE:NAME; for `tasks` in shop/jobs.py, write shop.jobs:tasks")
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        found: object = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if not f"{module_name}.".startswith(f"{error.name}."):
            raise
        raise _WrongApp(f"there is no module {module_name} in {os.getcwd()} or on the Python path") from None
    candidates = [f"{module_name}:{key}" for key, value in vars(found).items() if isinstance(value, Tasks)]
    advice = f"try {' or '.join(candidates)}" if candidates else "create one with restante.Tasks()"
    for part in name.split("."):
        if not hasattr(found, part):
            raise _WrongApp(f"module {module_name} has no attribute {name}; {advice}")
        found = getattr(found, part)
    if not isinstance(found, Tasks):
        raise _WrongApp(f"{module_name}:{name} is a {type(found).__name__}, not a restante.Tasks; {advice}")
    return found


class _WrongApp(Exception):
    """The argument does not lead to a `Tasks`."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Exits with 0 after a graceful shutdown, 1 after a failure or a forced shutdown, and 2 for wrong arguments."""
    parser = _parser()
    options = parser.parse_args(arguments)
    level = (options.log_level or "info").upper()
    if (options.reload or options.reload_dir) and not _reload.follow_reloader():
        logging.basicConfig(level=level, format=_LOG_FORMAT)
        sys.exit(_reload.run(sys.argv[1:] if arguments is None else arguments, options.reload_dir or ["."]))
    try:
        tasks = _load(options.app)
    except _WrongApp as error:
        parser.exit(2, f"{parser.prog}: error: {error}\n")
    # This does nothing if the application has configured logging.
    logging.basicConfig(level=level, format=_LOG_FORMAT)
    if options.log_level:
        logging.getLogger("restante").setLevel(level)
    if tasks._implemented:
        logging.getLogger("restante.tasks").info("tasks: %s", ", ".join(sorted(tasks._implemented)))
    # On macOS, system libraries may crash after a fork.
    if options.processes is None and sys.platform != "darwin":
        options.processes = 1
    try:
        tasks.run_worker(
            options.queue,
            processes=options.processes or None,
            concurrency=options.concurrency,
            timeout=options.timeout,
            grace=options.grace,
            max_jobs=options.max_jobs,
            max_memory=options.max_memory,
            lease=options.lease,
            kill_after=options.kill_after,
            weights=dict(options.weight or ()),
            health=options.health,
            name=options.name or options.app,
        )
    except RestanteError as error:
        parser.exit(1, f"{parser.prog}: error: {_with_flag(str(error))}\n")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
