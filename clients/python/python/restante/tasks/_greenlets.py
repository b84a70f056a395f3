"""Reaches the greenlets with which gevent and eventlet replace threads. Neither library is a dependency."""

from __future__ import annotations

import threading
from collections.abc import Callable
from importlib import import_module
from typing import Any


def current() -> Any:
    """Returns the caller's greenlet, or `None` if threads are not monkey-patched."""
    is_patched = threading.get_ident.__module__.startswith(("gevent.", "eventlet."))
    return import_module("greenlet").getcurrent() if is_patched else None


def call_from_hub(function: Callable[[], None]) -> None:
    """Schedules a call that may switch to a greenlet. A caller other than the hub would never be resumed."""
    if threading.get_ident.__module__.startswith("gevent."):
        import_module("gevent").get_hub().loop.run_callback(function)
    else:
        import_module("eventlet.hubs").get_hub().schedule_call_global(0, function)
