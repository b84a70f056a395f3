"""How the blocking API waits."""

from collections.abc import Callable
from typing import Any, Generic, TypeVar

from .. import _native
from .._errors import RestanteError
from .._polling import wait as wait
from .._types import Duration

T = TypeVar("T")


class Pending(Generic[T]):
    """The result of something that is already queued, and that proceeds whether or not anyone waits for it."""

    __slots__ = ("_convert", "_outcome", "_reported")

    def __init__(self, outcome: _native.Outcome, convert: Callable[[Any], T]) -> None:
        self._outcome = outcome
        self._convert = convert
        self._reported = False

    def done(self) -> bool:
        """Whether `result` would return or raise at once."""
        return self._outcome.succeeded() is not None

    def result(self, timeout: Duration | None = None) -> T:
        """Waits for the result. It can be called any number of times, from any thread.

        Raises:
            TimeoutError: There is no result yet. Nothing is cancelled.
            RestanteError: The operation failed.
        """
        try:
            return self._convert(wait(self._outcome.wait(), timeout))
        except RestanteError:
            self._reported = True
            raise
