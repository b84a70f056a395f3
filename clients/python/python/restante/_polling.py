"""Waits for an operation on the calling thread or greenlet."""

from __future__ import annotations

import functools
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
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
        poll = poller(operation)
        while True:
            left = deadline - time.monotonic()
            result = poll(min(left, longest))
            if not isinstance(result, EllipsisType):
                return result
            if left <= 0:
                raise TimeoutError(f"no result within {limit} s")
    finally:
        operation.cancel()


def poller(operation: _native.Operation[T]) -> Callable[[float], T | EllipsisType]:
    """Returns `operation.poll_or_sleep`, or its equivalent for a monkey-patched process."""
    if socket.socket.__module__.startswith(("gevent.", "eventlet.")):
        return functools.partial(_poll_or_switch, operation, _native.Notifier())
    return operation.poll_or_sleep


def _poll_or_switch(operation: _native.Operation[T], notifier: _native.Notifier, seconds: float) -> T | EllipsisType:
    """Like `Operation.poll_or_sleep`, but sleeps on a monkey-patched socket, which lets other greenlets run."""
    result = operation.poll_or_notify(notifier, 0)
    if result is ... and seconds > 0:
        forks = _native.forks()
        with socket.fromfd(notifier.fileno(), socket.AF_UNIX, socket.SOCK_STREAM) as reader, suppress(TimeoutError):
            reader.settimeout(seconds)
            reader.recv(1, socket.MSG_PEEK)
        # Unlike a thread, a greenlet survives a fork. Its copy in the child must leave the wakeup to the parent.
        if forks == _native.forks():
            notifier.take()
    return result
