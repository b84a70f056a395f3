"""The results of a group, read in pages."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Generic, TypeVar, get_args

from pydantic_core import core_schema

from .._async.flow_reading import FlowReader as AsyncFlowReader
from .._background import Connection
from .._errors import JobError
from .._flow_format import Value
from .._sync.flow_reading import FlowReader, Key
from .._types import Duration

T = TypeVar("T", covariant=True)


class Results(Generic[T]):
    """The results of a group's members, in order. Only one page of them is in memory at a time.

    A task gets this instead of a list if its first parameter is annotated `Results[T]`. Iterate with `for` or
    `async for`, any number of times. That raises the `JobError` of a member that has failed.

    Args:
        outcomes: The results or errors to yield, for calling a task in a unit test.
    """

    def __init__(self, outcomes: Iterable[T | JobError] = ()) -> None:
        self._outcomes = list(outcomes)

    def outcomes(self) -> Iterator[T | JobError]:
        """Yields the error of a failed member instead of raising it. That suits `on_failure="run"`."""
        return iter(self._outcomes)

    async def aoutcomes(self) -> AsyncIterator[T | JobError]:
        """Like `outcomes`, for asyncio."""
        for outcome in self._outcomes:
            yield outcome

    def __iter__(self) -> Iterator[T]:
        for outcome in self.outcomes():
            if isinstance(outcome, JobError):
                raise outcome
            yield outcome

    async def __aiter__(self) -> AsyncIterator[T]:
        async for outcome in self.aoutcomes():
            if isinstance(outcome, JobError):
                raise outcome
            yield outcome

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> Any:
        """As an ordinary argument, it travels as a list."""
        items = core_schema.list_schema(handler.generate_schema(next(iter(get_args(source)), Any)))
        return core_schema.json_or_python_schema(
            core_schema.no_info_after_validator_function(cls, items),
            core_schema.is_instance_schema(cls),
            serialization=core_schema.plain_serializer_function_ser_schema(list, return_schema=items),
        )


class StoredResults(Results[Any]):
    """Reads the members of the job `key`.

    Args:
        timeout: How long to wait for the jobs with which members have continued.
        guard: Surrounds the reads, to translate their errors.
    """

    def __init__(
        self,
        connection: Connection,
        key: Key,
        decode: Callable[[Value], Any],
        timeout: Duration | None,
        guard: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._connection = connection
        self._key = key
        self._decode = decode
        self._timeout = timeout
        self._guard = guard

    def outcomes(self) -> Iterator[Any]:
        with self._guard():
            for outcome in FlowReader(self._connection, self._timeout).members(self._key):
                yield outcome if isinstance(outcome, JobError) else self._decode(outcome)

    async def aoutcomes(self) -> AsyncIterator[Any]:
        with self._guard():
            async for outcome in AsyncFlowReader(self._connection, self._timeout).members(self._key):
                yield outcome if isinstance(outcome, JobError) else self._decode(outcome)
