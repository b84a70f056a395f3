"""Tasks: functions that a worker runs in the background.

    tasks = restante.Tasks()

    @tasks.task(queue="math", timeout=30)
    def add(a: int, b: int) -> int:
        return a + b

    print(add.enqueue(1, 2).result(timeout=10))   # while `restante-worker app:tasks` runs

A task's job is an ordinary message in a queue: the header `task` has the task's name, and the payload is a JSON object
of its named arguments. So any client can enqueue it, or implement it.

A framework with its own registry of tasks enqueues with `Tasks.declare`, and calls `Tasks.run_worker` with a `lookup`.
For OpenTelemetry, see `restante.tasks.tracing`, and for Sentry `restante.tasks.sentry`.
"""

from .._jobs import FlowProgress
from ._current import current_async_job, current_job
from ._flows import Flow, Runnable, Step
from ._handle import FlowHandle, TaskHandle
from ._hooks import TaskRun
from ._options import FlowOptions, Lookup, TaskDefinition, TaskOptions, TaskSettings, TaskWorkerOptions
from ._registry import Tasks
from ._results import Results
from ._task import AsyncTask, Call, SyncTask, Task

__all__ = [
    "AsyncTask",
    "Call",
    "Flow",
    "FlowHandle",
    "FlowOptions",
    "FlowProgress",
    "Lookup",
    "Results",
    "Runnable",
    "Step",
    "SyncTask",
    "Task",
    "TaskDefinition",
    "TaskHandle",
    "TaskOptions",
    "TaskRun",
    "TaskSettings",
    "TaskWorkerOptions",
    "Tasks",
    "current_async_job",
    "current_job",
]
