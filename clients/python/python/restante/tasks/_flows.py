"""Chains, groups and chords, before they are enqueued."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Generic, TypeVar, Unpack, cast, get_args, overload

from .. import _native
from .._errors import RejectedError
from .._flow_format import continuation
from .._jobs import OnFailure
from ._flow_plan import FlowPlan, GroupStage, Stage
from ._handle import FlowHandle
from ._options import FlowOptions
from ._results import Results
from ._sender import Sender

In = TypeVar("In", contravariant=True)
R = TypeVar("R", covariant=True)
A = TypeVar("A")
B = TypeVar("B")
S = TypeVar("S")
T = TypeVar("T")


class Step(Generic[In, R]):
    """A part of a flow that takes an `In` from the part before it, and has the result `R`. See `Task.step`."""

    __slots__ = ("_stages", "_tasks")

    def __init__(self, tasks: Sender, stages: Sequence[Stage]) -> None:
        self._tasks = tasks
        self._stages = stages

    def _parts(self) -> tuple[Sender, Sequence[Stage]]:
        return self._tasks, self._stages

    @overload
    def then(self, step: Step[R, S], /) -> Step[In, S]: ...
    @overload
    def then(self: Step[In, list[T]], step: Step[Results[T], S], /) -> Step[In, S]: ...

    def then(self, step: Step[Any, Any], /) -> Step[Any, Any]:
        """Returns the **chain** of this and `step`, which starts when this has succeeded.

        Args:
            step: `task.step(...)` gets this one's result, and `task.prepare(...)` does not. In a group, each member
                that is a step gets it.
        """
        tasks, stages = self._parts()
        return (Flow if isinstance(self, Runnable) else Step)(tasks, [*stages, *_stages_of("step", step)])


class Runnable(Step[object, R]):
    """A `Call` or a `Flow`. It needs no input, so it can start a flow, and a task can return it to continue with it."""

    __slots__ = ()
    _is_continuation = True

    if TYPE_CHECKING:

        @overload
        def then(self, step: Step[R, S], /) -> Flow[S]: ...
        @overload
        def then(self: Step[object, list[T]], step: Step[Results[T], S], /) -> Flow[S]: ...
        def then(self, step: Step[Any, Any], /) -> Flow[Any]: ...

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> Any:
        """The result of a task that returns `Call[R]` or `Flow[R]` is an `R`."""
        return handler.generate_schema(next(iter(get_args(source)), Any))

    def _enqueue_after(self, job: _native.Delivery) -> bytes:
        """Enqueues what `job` has returned, once even if that runs again. Returns the result for `job`."""
        raise NotImplementedError


class Flow(Runnable[R]):
    """A chain, a group or a chord that is ready to be enqueued, or to be part of another. It can be reused."""

    __slots__ = ()

    def enqueue(self, **options: Unpack[FlowOptions]) -> FlowHandle[R]:
        """Enqueues all jobs, and waits until they are durable. Like a `Producer`, it waits through outages.

        No job starts before all are stored. If the process dies first, those that it has sent are dead-lettered after
        the `expect_timeout`. If one is rejected, they are cancelled, unless an `idempotency_key` can complete them.

        In a transaction, a flow of the Django backend is enqueued when that commits.

        Raises:
            TypeError, InvalidArgumentError: An option is not valid, or a job is unique. The text names it.
            RejectedError: A job was not stored, for example because its queue is full.
        """
        plan = FlowPlan(self._stages, self._tasks._scoped_flow(options))
        handle = self._handle(plan)
        self._tasks._send_flow(plan, handle)
        return handle

    async def aenqueue(self, **options: Unpack[FlowOptions]) -> FlowHandle[R]:
        """Like `enqueue`, for asyncio."""
        plan = FlowPlan(self._stages, self._tasks._scoped_flow(options))
        handle = self._handle(plan)
        await self._tasks._asend_flow(plan, handle)
        return handle

    def _handle(self, plan: FlowPlan) -> FlowHandle[R]:
        codecs = {node.call.task.name: node.call.task._codec for node in plan.nodes if node.call}
        return FlowHandle(self._tasks._connection, {**self._tasks._codecs, **codecs}, None)

    def _enqueue_after(self, job: _native.Delivery) -> bytes:
        identity = hashlib.sha256(repr((job.queue, job.id, job.producer, job.sequence)).encode())
        for node in FlowPlan(self._stages, {}).nodes:
            call = node.call and (node.call.task.name, node.call.payload)
            identity.update(repr((node.queue, len(node.awaits), call)).encode())
        try:
            plan = self._send_after(job, {"idempotency_key": identity.hexdigest()[:32]})
            if not plan.is_abandoned:
                return continuation(plan.last)
        except RejectedError as error:
            if error.code not in ("key_reused", "no_such_job"):
                raise
        # What an earlier attempt has sent is incomplete, and cannot be resumed.
        return continuation(self._send_after(job, {}).last)

    def _send_after(self, job: _native.Delivery, options: FlowOptions) -> FlowPlan:
        plan = FlowPlan(self._stages, options, continues=job)
        self._tasks._send_flow(plan, self._handle(plan))
        return plan


def _stages_of(argument: str, step: object) -> Sequence[Stage]:
    if not isinstance(step, Step):
        expected = "task.prepare(...), task.step(...) or a flow"
        raise TypeError(f"argument '{argument}': expected {expected}, not {type(step).__name__}")
    return step._parts()[1]


class Flows(Sender):
    """The methods of `Tasks` that build flows."""

    @overload
    def group(
        self, members: Iterable[Runnable[T]], *, on_failure: OnFailure | None = ..., queue: str | None = ...
    ) -> Flow[list[T]]: ...
    @overload
    def group(
        self, members: Iterable[Step[S, T]], *, on_failure: OnFailure | None = ..., queue: str | None = ...
    ) -> Step[S, list[T]]: ...

    def group(
        self, members: Iterable[Step[Any, Any]], *, on_failure: OnFailure | None = None, queue: str | None = None
    ) -> Step[Any, Any]:
        """Returns a **group**: its members run in parallel, and its result is the list of theirs, in order.

        Args:
            members: Calls, steps or flows, in any queues. There may be none, or 100,000.
            on_failure: What the failure of a member does. Default: what `Flow.enqueue` is given.
            queue: The queue of the barrier that joins them, unless a task reads them. Default: the first member's.
        """
        members = list(members)
        if queue is not None:
            _native.check_queue(queue, {})
        if on_failure is not None:
            _native.Message(b"", {"on_failure": on_failure})
        stage = GroupStage([_stages_of("members", member) for member in members], queue, on_failure)
        return (Flow if all(isinstance(it, Runnable) for it in members) else Step)(self, [stage])

    @overload
    def chord(self, members: Iterable[Runnable[T]], callback: Step[list[T], S]) -> Flow[S]: ...
    @overload
    def chord(self, members: Iterable[Runnable[T]], callback: Step[Results[T], S]) -> Flow[S]: ...

    def chord(self, members: Iterable[Runnable[Any]], callback: Step[Any, Any]) -> Flow[Any]:
        """Returns a **chord**, which is `group(members).then(callback)`."""
        return cast(Flow[Any], self.group(members).then(callback))

    @overload
    def chain(self, first: Runnable[A], b: Step[A, T], /) -> Flow[T]: ...
    @overload
    def chain(self, first: Runnable[A], b: Step[A, B], c: Step[B, T], /) -> Flow[T]: ...
    @overload
    def chain(self, first: Runnable[A], b: Step[A, B], c: Step[B, S], d: Step[S, T], /) -> Flow[T]: ...
    @overload
    def chain(self, first: Runnable[T], /, *steps: Step[T, T]) -> Flow[T]: ...

    def chain(self, first: Runnable[Any], /, *steps: Step[Any, Any]) -> Flow[Any]:
        """Returns a **chain**, which is `first.then(b).then(c)`. That form keeps its types beyond four steps."""
        if not isinstance(first, Runnable):
            raise TypeError(f"argument 'first': expected task.prepare(...) or a flow, not {type(first).__name__}")
        return Flow(self, [stage for step in (first, *steps) for stage in _stages_of("steps", step)])
