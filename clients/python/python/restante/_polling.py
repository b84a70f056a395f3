"""Waits for an operation on the calling thread."""

from __future__ import annotations

import threading
import time
from types import EllipsisType
from typing import TypeVar

from . import _arguments, _native
from ._types import Duration

T = TypeVar("T")

# Python runs signal handlers on the main thread, and only while that is not in native code.
_SIGNAL_CHECK_SECONDS = 0.05
_SLEEP_SECONDS_MAX = 3600.0


def wait(operation: _native.Operation[T], timeout: Duration | None = None) -> T:
    """Returns the result. A timeout or an interruption cancels the operation."""
    result = operation.poll()
    if result is not ...:
        return result
    try:
        limit = _arguments.seconds(timeout)
        deadline = float("inf") if limit is None else time.monotonic() + limit
        longest = _SIGNAL_CHECK_SECONDS if threading.current_thread() is threading.main_thread() else _SLEEP_SECONDS_MAX
        while True:
            left = deadline - time.monotonic()
            result = operation.poll_or_sleep(min(left, longest))
            if not isinstance(result, EllipsisType):
                return result
            if left <= 0:
                raise TimeoutError(f"no result within {limit} s")
    finally:
        operation.cancel()
