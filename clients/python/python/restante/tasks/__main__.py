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
from ._registry import Tasks
from ._worker import CONCURRENCY_DEFAULT, GRACE_SECONDS_DEFAULT

_UNITS = {"ms": 0.001, "s": 1, "": 1, "m": 60, "h": 3600, "d": 86400}


def _duration(text: str) -> float:
    if not (parts := re.fullmatch(r"(\d+(?:\.\d+)?)(ms|s|m|h|d|)", text)):
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration; write 500ms, 30s, 5m or 2h")
    return float(parts[1]) * _UNITS[parts[2]]


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"expected a number of at least 1, not {text!r}")
    return int(text)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="restante-worker",
        description="Runs the tasks of a Python application.",
        epilog="SIGTERM or Ctrl-C lets the running jobs finish, and a second one gives them back at once. "
        "The application's client chooses the cluster, by default from RESTANTE_SERVERS and RESTANTE_TOKEN.",
    )
    add = parser.add_argument
    add("app", metavar="MODULE:NAME", help="the restante.Tasks object, such as app:tasks; NAME defaults to tasks")
    add("-q", "--queue", action="append", help="serve this queue; may be repeated (default: the queues of all tasks)")
    add(
        "-c",
        "--concurrency",
        type=_count,
        metavar="N",
        help=f"jobs at once in each process (default: {CONCURRENCY_DEFAULT})",
    )
    add("-p", "--processes", type=_count, metavar="N", help="run N processes, and replace those that die or hang")
    add("--timeout", type=_duration, metavar="DURATION", help="the timeout of tasks that have none, such as 30s")
    add(
        "--grace",
        type=_duration,
        metavar="DURATION",
        help=f"wait this long for running jobs when stopping (default: {GRACE_SECONDS_DEFAULT:g}s)",
    )
    add("--max-jobs", type=_count, metavar="N", help="stop after N jobs; with --processes, replace a process after N")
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
    try:
        tasks = _load(options.app)
    except _WrongApp as error:
        parser.exit(2, f"{parser.prog}: error: {error}\n")
    # This does nothing if the application has configured logging.
    level = (options.log_level or "info").upper()
    logging.basicConfig(level=level, format="%(asctime)s %(levelname)s [%(process)d] %(name)s: %(message)s")
    if options.log_level:
        logging.getLogger("restante").setLevel(level)
    if tasks._implemented:
        logging.getLogger("restante.tasks").info("tasks: %s", ", ".join(sorted(tasks._implemented)))
    try:
        tasks.run_worker(
            options.queue,
            processes=options.processes,
            concurrency=options.concurrency,
            timeout=options.timeout,
            grace=options.grace,
            max_jobs=options.max_jobs,
            name=options.name or options.app,
        )
    except RestanteError as error:
        parser.exit(1, f"{parser.prog}: error: {error}\n")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
