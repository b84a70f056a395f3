"""Where the modules `tracing` and `sentry` plug in. While one is not in use, it costs a comparison per job."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from .. import _native

if TYPE_CHECKING:
    from ._task import Call
    from .sentry import Reporter
    from .tracing import Spans

active: Spans | None = None
sentry: Reporter | None = None


@contextmanager
def messages(calls: list[Call[Any]]) -> Iterator[list[_native.Message]]:
    """Encodes calls. If tracing is on, the block is the span of their send."""
    if active is None or not calls:
        yield [call._encode() for call in calls]
    else:
        with active.send(calls) as (encoded, _):
            yield encoded
