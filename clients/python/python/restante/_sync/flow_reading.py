# Generated from _async/flow_reading.py by generate_sync.py. Do not edit.
# fmt: off
"""Reads the values and the progress of a flow, and cancels it, starting from its last job."""

from __future__ import annotations

import graphlib
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import TypeAlias

from .. import _arguments
from .._background import Connection
from .._decode import decode
from .._errors import JobError, RejectedError, RestanteError, TimedOutError, UnreachableError, is_temporary, job_error
from .._flow_format import Returned, Value, continued_as, is_member, to_json
from .._jobs import Dependency, FlowProgress, JobDetails, WaitProgress
from .._types import ENDED_STATES, Duration, JobInfo, JobState
from .base import PAGE_SIZE, Handle
from .job import JobHandle

Key: TypeAlias = tuple[str, int]
"""A job's queue and id."""
_Seen: TypeAlias = tuple[JobState, bool]
"""The state of a job, and whether it is a barrier."""

# A job stays waiting when a dependency is dead-lettered, so a wait for its end looks for that this often.
_FAILURE_CHECK_SECONDS = 1.0
_JOBS_PER_READ = 64


def _is_held_by_failure(wait: WaitProgress | None) -> bool:
    return wait is not None and wait.failed > 0 and wait.on_failure != "run"


def _is_barrier(job: Dependency | JobDetails) -> bool:
    return job.wait is not None and job.wait.is_barrier


def _payload(job: Dependency | JobInfo) -> bytes:
    return job.result.payload if job.result else b""


def _error_of(job: Dependency) -> JobError:
    info = JobInfo(job.id, job.state, 0, job.error, None, None, None, None, None)
    return job_error(job.queue or "(deleted)", info, job.task)


class FlowReader(Handle):
    """Raises `TimeoutError` if a job whose value it needs has not ended within `timeout` of its creation."""

    def __init__(self, connection: Connection, timeout: Duration | None = None) -> None:
        super().__init__(connection)
        self._timeout = _arguments.seconds(timeout)
        self._started = time.monotonic()

    def _job(self, key: Key) -> JobHandle:
        return JobHandle(self._connection, *key)

    def _acked(self, key: Key) -> JobInfo:
        """Waits until a job is acked. Raises `JobError` once it has failed, or waits for a job that has."""
        job = self._job(key)
        may_wait = True
        while True:
            left = None if self._timeout is None else max(0.0, self._started + self._timeout - time.monotonic())
            is_last = not may_wait or (left is not None and left <= _FAILURE_CHECK_SECONDS)
            try:
                info = job._poll(left if is_last else _FAILURE_CHECK_SECONDS)
                if info.state == "acked":
                    return info
                details = job._details_if_supported() if info.state in ("waiting", "dead_lettered") else None
                if details and _is_held_by_failure(details.wait) and (cause := self._cause(key)):
                    raise cause
            except RestanteError as error:
                if is_last or not is_temporary(error):
                    raise
                continue
            if info.ended:
                raise job_error(job.queue, info)
            if is_last:
                raise job._still(info, self._timeout)
            may_wait = info.state == "waiting"

    def _cause(self, key: Key) -> JobError | None:
        """The first failure among the jobs that one waits for. There is none if that job has just been retried."""
        cause = None
        pending = [key]
        # The caller may not be allowed to read all of them.
        with suppress(RejectedError):
            while pending:
                for job in self._job(pending.pop()).dependencies(with_results=False):
                    if has_failed := job.state in ENDED_STATES and job.state != "acked":
                        cause = _error_of(job)
                    if job.queue and _is_held_by_failure(job.wait):
                        pending.append((job.queue, job.id))
                    if has_failed or pending:
                        break
        return cause

    def task_result(self, key: Key) -> bytes:
        """The value of a job that is no barrier, as JSON."""
        return to_json(self.expand(self._follow(Returned(None, _payload(self._acked(key))))))

    def resolve(self, key: Key) -> Returned | Key:
        """What a job has returned, or the barrier whose members make up its value."""
        info = self._acked(key)
        details = self._job((key[0], info.id)).details()
        if details.state != "acked":
            raise job_error(key[0], details)
        return key if _is_barrier(details) else self._follow(Returned(details.task, _payload(info)))

    def _follow(self, returned: Returned) -> Returned | Key:
        while key := continued_as(returned.json):
            returned = Returned(returned.task, _payload(self._acked(key)))
            if not returned.json and (job := self._job(key)._details_if_supported()) and _is_barrier(job):
                return key
        return returned

    def _resolve_dependency(self, job: Dependency) -> Returned | Key:
        if job.queue is None or (job.state in ENDED_STATES and job.state != "acked"):
            raise _error_of(job)
        if job.state != "acked":
            # Under the policy "run", it waits for a dead letter or has been retried since.
            return self.resolve((job.queue, job.id))
        return (job.queue, job.id) if _is_barrier(job) else self._follow(Returned(job.task, _payload(job)))

    def input(self, key: Key) -> Returned | Key:
        """Like `resolve`, for the first dependency of a job."""
        page = self._job(key)._call("dependencies", 0, 1, True)
        if not page["items"]:
            raise _no_dependencies(key)
        return self._resolve_dependency(decode(Dependency, page["items"][0]))

    def follow_dependencies(self, key: Key) -> None:
        """Waits for the jobs with which the dependencies of a job have continued, and applies its policy to them."""
        wait = (self._job(key).details()).wait
        for job in self._job(key).dependencies():
            try:
                if not isinstance(found := self._resolve_dependency(job), Returned):
                    self.follow_dependencies(found)
            except JobError:
                if wait is None or wait.on_failure != "run":
                    raise

    def expand(self, found: Returned | Key) -> Value:
        if isinstance(found, Returned):
            return found
        values = []
        for outcome in self.members(found):
            if isinstance(outcome, JobError):
                raise outcome
            values.append(outcome)
        return values

    def members(self, key: Key) -> Iterator[Value | JobError]:
        """Yields the value or the failure of each member of a barrier, or of a chord's last job."""
        count = 0
        for job in self._job(key).dependencies():
            count += 1
            if is_member(job, key[1]):
                outcome: Value | JobError
                try:
                    outcome = self.expand(self._resolve_dependency(job))
                except JobError as error:
                    outcome = error
                yield outcome
        if count == 0 and (self._job(key).details()).wait is None:
            raise _no_dependencies(key)

    def _walk(self, last: Key, with_results: bool) -> tuple[dict[Key, _Seen], graphlib.TopologicalSorter[Key]]:
        """Returns all jobs, and an order in which each precedes those that it waits for.

        Only its result shows that a job has continued with others.
        """
        seen: dict[Key, _Seen] = {}
        order = graphlib.TopologicalSorter[Key]({last: ()})
        continued: list[Key] = []
        starts: list[tuple[str, int, int]] = []

        def visit(key: Key, job: Dependency | JobDetails) -> None:
            if key not in seen:
                seen[key] = job.state, _is_barrier(job)
                if job.wait and job.wait.sent:
                    starts.append((*key, 0))
                with suppress(ValueError):
                    if step := continued_as(_payload(job)):
                        continued.append(step)
                        order.add(step, key)

        visit(last, self._job(last).details())
        while continued or starts:
            if continued:
                key = continued.pop()
                visit(key, self._job(key).details())
                continue
            batch = starts[-_JOBS_PER_READ:]
            starts[-_JOBS_PER_READ:] = []
            pages = self._request("dependencies_of", batch, PAGE_SIZE, with_results)
            for (queue, id, start), page in zip(batch, pages, strict=True):
                if page["more"]:
                    starts.append((queue, id, start + len(page["items"])))
                for job in decode(list[Dependency], page["items"]):
                    key = job.queue or "", job.id
                    order.add(key, (queue, id))
                    visit(key, job if job.queue else Dependency(job.position, None, job.id, state="forgotten"))
        return seen, order

    def progress(self, last: Key) -> FlowProgress:
        seen, _ = self._walk(last, with_results=False)
        states = Counter(state for state, is_barrier in seen.values() if not is_barrier)
        failed = sum(states[state] for state in ENDED_STATES) - states["acked"]
        return FlowProgress(states.total(), states["acked"], failed, dict(states))

    def cancel(self, last: Key) -> None:
        """Cancels dependents first, because the end of a job could release one whose policy is "run"."""
        seen, order = self._walk(last, with_results=True)
        order.prepare()
        errors: list[RestanteError] = []
        while ready := order.get_ready():
            by_queue: dict[str, list[int]] = {}
            for queue, id in ready:
                if seen[queue, id][0] not in ENDED_STATES:
                    by_queue.setdefault(queue, []).append(id)
            for queue, ids in by_queue.items():
                # A second call might not find these jobs, because a queue without results forgets their dependents.
                while True:
                    try:
                        self._request("queue_change_jobs", queue, "cancel", ids)
                    except RestanteError as error:
                        if isinstance(error, TimedOutError | UnreachableError):
                            continue
                        errors.append(error)
                    break
            order.done(*ready)
        if errors:
            raise errors[0]


def _no_dependencies(key: Key) -> ValueError:
    return ValueError(f"job {key[1]} of queue {key[0]} has no dependencies to read; it was copied or moved there")
