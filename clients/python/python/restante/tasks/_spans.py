"""Where the modules `tracing` and `sentry` plug in. While one is not in use, it costs a comparison per job."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol

from .. import _native
from ._outcome import Outcome
from ._prepared import PreparedCall


class Tracer(Protocol):
    """Records the spans of sends and attempts. `tracing.Spans` implements it."""

    def send(
        self, calls: Sequence[PreparedCall]
    ) -> AbstractContextManager[tuple[list[_native.Message], Callable[[int], None]]]: ...

    def process(self, job: _native.Delivery, task: str | None) -> Callable[[BaseException | str | None], None]: ...

    def flush(self) -> None: ...


class ErrorReporter(Protocol):
    """Reports the failures of attempts and workers. `sentry.Reporter` implements it."""

    def add_headers(self, headers: dict[str, str], has_key: bool) -> None: ...

    def process(
        self, job: _native.Delivery, task: str | None
    ) -> Callable[[Outcome, BaseException | None], None] | None: ...

    def capture(self, error: BaseException) -> None: ...

    def report(self, problem: str) -> None: ...


active: Tracer | None = None
sentry: ErrorReporter | None = None


@contextmanager
def messages(calls: Sequence[PreparedCall]) -> Iterator[list[_native.Message]]:
    """Encodes calls. If tracing is on, the block is the span of their send."""
    if active is None or not calls:
        yield [call._encode() for call in calls]
    else:
        with active.send(calls) as (encoded, _):
            yield encoded
