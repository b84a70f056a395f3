"""An application's tasks, queues and schedules."""

from __future__ import annotations

import re
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from datetime import tzinfo
from typing import Any, ParamSpec, Protocol, TypeVar, Unpack, overload

from .. import _arguments, _native
from .._async import client as async_client
from .._errors import invalid
from .._jobs import JobReference
from .._sync.client import Client, connect
from .._sync.queue import Queue
from .._types import Duration, MissedPolicy, OverlapPolicy, QueueOptions
from . import _options, _process, _spans, _supervisor
from ._application import Application, checked_name
from ._declarations import name_option
from ._flows import Runnable
from ._handle import FlowHandle, TaskHandle
from ._hooks import Hook
from ._options import DEFAULT_QUEUE, TaskDefinition, TaskWorkerOptions
from ._plan import Plan
from ._task import AsyncTask, Call, SyncTask, Task, Transactions

P = ParamSpec("P")
R = TypeVar("R")
_ScopeHook = TypeVar("_ScopeHook", bound=Callable[[], str | None])


class _Decorator(Protocol):
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, Runnable[R]]], /) -> AsyncTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(self, function: Callable[P, Runnable[R]], /) -> SyncTask[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(self, function: Callable[P, R], /) -> SyncTask[P, R]: ...


class Tasks(Application):
    """An application's tasks, with the settings of their queues and their schedules.

    Creating it and declaring things on it does not contact the cluster, so do that at module level. It serves threads
    and event loops alike, also after a `fork`.

    Args:
        client: A client of either API. Default: `restante.connect()`.
        application: Names this program. When a new release omits a schedule or a queue setting, the schedule is then
            paused and the setting reset. Default: `RESTANTE_APPLICATION`, or none.
        release: A version or a commit. Workers of a release that the cluster saw earlier do not undo its declarations.
            Default: `RESTANTE_RELEASE`, or a hash of the declarations.
        complete: Pass `False` if some workers load only a part of the application's schedules and queue settings.
        own_queue_only: Workers decline a task's jobs in any queue but its own, so the permission to send to one queue
            does not reach the tasks of another. A task can override this. By default, they run such jobs and warn once.

    Attributes:
        client: The client, in the blocking API.
    """

    def __init__(
        self,
        client: Client | async_client.Client | None = None,
        *,
        application: str | None = None,
        release: str | None = None,
        complete: bool = True,
        own_queue_only: bool | None = None,
    ) -> None:
        if not isinstance(client, Client | async_client.Client | None):
            raise TypeError(f"argument 'client': expected the result of restante.connect, not {type(client).__name__}")
        flags = {"complete": complete, "own_queue_only": False if own_queue_only is None else own_queue_only}
        for name, flag in flags.items():
            if not isinstance(flag, bool):
                raise TypeError(f"argument '{name}': expected a bool, not {type(flag).__name__}")
        application = name_option("application", application)
        release = name_option("release", release)
        if not isinstance(client, Client):
            client = Client((client or connect())._connection)
        super().__init__(client, application, release, complete)
        self._own_queue_only = own_queue_only

    def key_scope(self, hook: _ScopeHook, /) -> _ScopeHook:
        """Puts the unique, debounce and idempotency keys of all tasks and flows into the scope that `hook()` returns.

        Calls in different scopes, such as those of two tenants, are never merged, replaced or taken for duplicates.
        The hook runs in the caller of `enqueue`, for each call that has such a key. If it returns `None`, the key stays
        as it is. If it raises, so does `enqueue`, and nothing is sent.

        Raises:
            TypeError: The hook is async, or takes arguments.
            InvalidArgumentError: The application has such a hook already.
        """
        if self._key_scope:
            raise invalid(f"there is already the {self._key_scope.name}; combine the scopes in one function")
        self._key_scope = Hook("key_scope", hook)
        return hook

    @overload
    def task(self, function: Callable[P, Coroutine[Any, Any, Runnable[R]]], /) -> AsyncTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def task(self, function: Callable[P, Runnable[R]], /) -> SyncTask[P, R]: ...
    @overload
    def task(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def task(self, function: Callable[P, R], /) -> SyncTask[P, R]: ...
    @overload
    def task(
        self, /, *, name: str | None = ..., queue: str = ..., **settings: Unpack[TaskDefinition]
    ) -> _Decorator: ...

    def task(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        name: str | None = None,
        queue: str = DEFAULT_QUEUE,
        **settings: Unpack[TaskDefinition],
    ) -> Any:
        """Makes a function, sync or async, a task. Use it as `@tasks.task` or `@tasks.task(queue="images")`.

        Arguments and results travel as JSON, and are converted by the function's annotations: any type that pydantic
        supports will do. A parameter without an annotation takes plain JSON values.

        A task that raises is retried. It can choose otherwise with `Retry`, `Postpone` or `PermanentFailure`.

        Args:
            name: Identifies the task in its jobs. Default: `MODULE.QUALIFIED_NAME`, which changes if the function
                moves.
            queue: The queue that its jobs go to.
            settings: Its timeout, its retry settings, and whether its jobs are unique. See `TaskDefinition`.

        Raises:
            TypeError: The function has `*args`, or an annotation that cannot be written as JSON.
            InvalidArgumentError: The name is taken, or an option is not valid.
        """

        def register(function: Callable[..., Any]) -> Task[..., Any]:
            task = self._implement(function, name, queue, **settings)
            if self._implemented.setdefault(task.name, task) is not task:
                raise invalid(f"there is already a task named {task.name}; pass another name=")
            self._codecs[task.name] = task._codec
            self._named_queues.add(queue)
            return task

        return register if function is None else register(function)

    def _declaring_handle(self, name: str) -> Queue:
        queue = self.client.queue(name)
        queue._tasks = self
        return queue

    @overload
    def declare(self, name: str, *, queue: str = ...) -> Task[..., Any]: ...
    @overload
    def declare(self, name: str, *, queue: str = ..., signature: Callable[P, R]) -> Task[P, R]: ...

    def declare(
        self, name: str, *, queue: str = DEFAULT_QUEUE, signature: Callable[..., Any] | None = None
    ) -> Task[..., Any]:
        """Returns a task that another program implements. This application's workers do not serve it.

        Args:
            signature: A function whose parameters and annotations describe the task. It is never called. Without it,
                the task takes any named arguments, and its result is plain JSON.
        """
        task: Task[..., Any] = Task(self, checked_name(name), queue, signature)
        if signature:
            self._codecs.setdefault(name, task._codec)
        self._named_queues.add(queue)
        return task

    def queue(self, name: str = DEFAULT_QUEUE, **settings: Unpack[QueueOptions]) -> Queue:
        """Sets how a queue is declared, and returns its handle: `tasks.queue("emails", max_attempts=10, rate_limit=5)`.

        Each process declares a queue before it first uses it, as `Queue.create` does, unless its user lacks the
        permission. A queue that it creates keeps results for an hour by default; `result_ttl=None` keeps none. In a
        queue that exists, only the given settings change. Once a worker has declared a setting, only a worker of the
        same or a newer release changes it.

        Raises:
            TypeError, InvalidArgumentError: The name or a setting is not valid. The text names it.
        """
        _native.check_queue(name, settings)
        if settings:
            self._settings[name] = {**self._settings.get(name, {}), **settings}
            self._declared.discard(name)
            _arguments.warn_if_backoff_is_capped(name, self._settings[name])
        return self._declaring_handle(name)

    def schedule(
        self,
        name: str,
        call: Call[Any] | Task[[], Any],
        *,
        cron: str | None = None,
        zone: str | tzinfo | None = None,
        every: Duration | None = None,
        missed: MissedPolicy = "latest",
        missed_after: Duration | None = None,
        overlap: OverlapPolicy = "allow",
    ) -> None:
        """Has the cluster enqueue a call regularly.

            tasks.schedule("sales-report", report.prepare("sales"), cron="0 9 * * MON-FRI", zone="Europe/Paris")

        A worker declares the schedule when it starts, logs its next times, and fails if the cluster rejects it. One
        that is removed from the code is paused if the `application` has a name, and otherwise stays.
        For the options, see `Schedule.put`.

        Args:
            name: Identifies the schedule in the cluster.
            call: The result of `Task.prepare`, or a task that needs no arguments.
        """
        if checked_name(name) in self._schedules:
            raise invalid(f"there is already a schedule named {name}")
        call = call.prepare() if isinstance(call, Task) else call
        if not isinstance(call, Call):
            raise TypeError(f"argument 'call': expected a task or task.prepare(...), not {type(call).__name__}")
        if (cron is None) == (every is None):
            raise invalid(f"schedule {name}: give either cron or every")
        options = call.task._native_options
        if unsupported := options.keys() & {"delay", "deliver_at", "idempotency_key", "depends_on", "on_failure"}:
            raise invalid(f"schedule {name}: a scheduled call cannot have the option {min(unsupported)}")
        for option in options.keys() & {"unique", "debounce"}:
            advice = f'use options({option}=None), and overlap="skip"'
            raise invalid(f"schedule {name}: a scheduled call cannot have the option {option}; {advice}")
        policies = {"missed": missed, "missed_after": missed_after, "overlap": overlap}
        self._schedules[name] = call, {"cron": cron, "zone": zone, "every": every, **policies, **options}

    def flow(self, id: str | JobReference) -> FlowHandle[Any]:
        """Returns the handle of a flow. It does not contact the cluster.

        Results are converted by the annotations of the tasks that this application has, and are otherwise plain JSON.

        Args:
            id: A `FlowHandle.id`, or the handle of a task that returns a flow.

        Raises:
            InvalidArgumentError: The text is not the id of a flow.
        """
        if not isinstance(id, str):
            job = _arguments.job("id", id, expected='a "QUEUE:ID" string, a job\'s handle or a JobRef')
            return FlowHandle(self._connection, self._codecs, job)
        if not (parts := re.fullmatch(r"(.+):([0-9]{1,20})", id)):
            raise invalid(f"argument 'id': expected QUEUE:ID, not {id[:200]!r}")
        return FlowHandle(self._connection, self._codecs, (parts[1], int(parts[2])))

    def enqueue_many(self, calls: Iterable[Call[R]]) -> list[TaskHandle[R]]:
        """Enqueues many calls at once, and waits until all are durable. The jobs of each queue keep their order.

            handles = tasks.enqueue_many(resize.prepare(image) for image in images)

        Nothing is sent before `calls` is exhausted, so a wrong argument enqueues none. It is not a transaction, though.
        Like a `Producer`, it waits through outages once it has begun to send.

        In a database transaction, a batch with a call of a Django task is enqueued when that commits.

        Raises:
            BatchError: Some jobs got no publish ack. Its `outcomes` say which, and the others were stored.
        """
        calls = _checked_calls(calls)
        if transactions := _transactions_of(calls):
            return transactions.defer(calls, lambda: self._send_many(calls))
        return self._send_many(calls)

    def _send_many(self, calls: list[Call[R]]) -> list[TaskHandle[R]]:
        with _spans.messages(calls) as messages:
            acks = self._enqueuer.send_many([call.task.queue for call in calls], messages) if calls else []
        return [call.task._handle(ack) for call, ack in zip(calls, acks, strict=True)]

    async def aenqueue_many(self, calls: Iterable[Call[R]]) -> list[TaskHandle[R]]:
        """Like `enqueue_many`, for asyncio."""
        calls = _checked_calls(calls)
        if transactions := _transactions_of(calls):
            return await transactions.adefer(calls, lambda: self._send_many(calls))
        with _spans.messages(calls) as messages:
            acks = await self._async_enqueuer.send_many([call.task.queue for call in calls], messages) if calls else []
        return [call.task._handle(ack) for call, ack in zip(calls, acks, strict=True)]

    def run_worker(
        self, queues: Iterable[str] | None = None, *, processes: int | None = None, **options: Unpack[TaskWorkerOptions]
    ) -> None:
        """Runs a worker on the main thread, as `restante-worker` does. It logs to the logger `restante.tasks`.

        The worker declares the queues and the schedules, and runs jobs until SIGTERM, SIGINT or SIGHUP. It then gives
        back the unstarted jobs, waits up to `grace` for the running ones, and returns. After `grace`, SIGQUIT, or a
        second SIGTERM or SIGINT at least 0.5 s after the first, it interrupts those, gives them back without counting
        their attempts, and ends the process with status 1.

        A framework with its own registry passes a `lookup`. That is called with the name of each task that is not
        registered here, from any thread, and its answer is kept unless it is `None`. The function that it returns is
        treated as if it were decorated, so `def run(**arguments)` receives the payload's members as plain JSON, and can
        use `current_job`. If `lookup` returns `None`, or raises an error such as `LookupError`, `ImportError` or
        `ValueError`, the job is left to another worker. One such as `OSError` fails the attempt. For `own_queue_only`,
        the queue of a plain function is `default`; return a task of any `Tasks` to name another.

            tasks.run_worker(["default"], processes=4, lookup=lambda name: registry.get(name))

        Args:
            queues: The queues to serve. Default: those of the registered tasks.
            processes: Forks this many processes and supervises them. One that dies is replaced, and so is one in which
                a task outlasts its interruption by `kill_after`. Close database connections first, since the processes
                inherit them. Default: the jobs run in this process, where a hung task keeps its thread and its lease.

        Raises:
            RestanteError: The worker could not start, or one of its queues was deleted. It waits through outages.
            SystemExit: With `processes`, one of those has happened in a process, which has logged it; or the shutdown
                was forced.
        """
        plan = Plan(self, queues, options)
        if processes is None:
            _process.run_alone(plan)
        else:
            _supervisor.supervise(plan, _options.count("processes", processes))

    @contextmanager
    def background_worker(
        self, queues: Iterable[str] | None = None, **options: Unpack[TaskWorkerOptions]
    ) -> Iterator[None]:
        """Runs a worker on threads of this process during a `with` block, as in a test. It handles no signals.

        The end of the block waits up to `grace` for the running jobs, and then interrupts them. A task that does not
        end then keeps its lease until it does. Unlike `run_worker`, it raises if no server answers at its start.
        """
        with _process.in_background(Plan(self, queues, options)):
            yield


def _transactions_of(calls: list[Call[R]]) -> Transactions | None:
    return next((call.task._transactions for call in calls if call.task._transactions), None)


def _checked_calls(calls: Iterable[Call[R]]) -> list[Call[R]]:
    calls = list(calls)
    if wrong := set(map(type, calls)) - {Call}:
        raise TypeError(f"argument 'calls': expected the results of task.prepare(...), not {wrong.pop().__name__}")
    return [call._scoped() for call in calls]
