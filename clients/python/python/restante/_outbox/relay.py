"""The thread that moves rows to the cluster.

A process runs it from a commit until the table is empty, and a worker runs it all the time. Leases keep relays from
repeating each other's work, and idempotency keys make that harmless where a lease has expired. No database transaction
is open while a relay waits for the cluster.
"""

from __future__ import annotations

import atexit
import dataclasses
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack

from .. import _background, _native
from ..tasks import Tasks
from .batch import Batch, log
from .records import RecordTopic
from .table import OutboxStatus, Table

_POLL_SECONDS = 1.0
_EXIT_SECONDS_MAX = 2.0
_WARN_EVERY_SECONDS = 60.0
_SEARCH_EVERY_SECONDS = 600.0


class _State:
    """The thread of one process. `changed` guards the other attributes."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.thread: threading.Thread | None = None
        self.workers = 0
        self.is_woken = self.is_closing = False


class Relay:
    """Relays one table through the client of `tasks`.

    Args:
        connect: Opens a database connection that only the calling thread uses.
        recover: The name of the function with which the application's operator recovers stranded rows.
    """

    def __init__(
        self,
        tasks: Tasks,
        connect: Callable[[], AbstractContextManager[Table]],
        records: RecordTopic | None,
        recover: str,
    ) -> None:
        self._tasks = tasks
        self._connect = connect
        self._records = records
        # By `_native.forks()`, because a child inherits the lock in any state, and not the thread.
        self._states: dict[int, _State] = {}
        self._warn_at = self._search_at = 0.0
        self._recover = recover
        # The schemas of whose stranded rows this process has warned.
        self._reported = set[str]()

    @property
    def _state(self) -> _State:
        return self._states.get(_native.forks()) or self._states.setdefault(_native.forks(), _State())

    def run_in_workers(self) -> None:
        def start_outbox_relay() -> None:
            with self._state.changed:
                self._state.workers += 1
            self.wake()

        def stop_outbox_relay() -> None:
            with self._state.changed:
                remaining = self._state.workers = max(0, self._state.workers - 1)
            if not remaining:
                self.close()

        self._tasks.on_process_start(start_outbox_relay)
        self._tasks.on_process_stop(stop_outbox_relay)

    def wake(self) -> None:
        """Has the thread read the table now. It neither waits nor raises, since the caller has already committed."""
        state = self._state
        with state.changed:
            state.is_woken = True
            state.is_closing = False
            state.changed.notify()
            if state.thread is None:
                state.thread = threading.Thread(target=self._run, args=[state], name="restante-outbox", daemon=True)
                try:
                    state.thread.start()
                    _background.join_at_exit(state.thread)
                except RuntimeError as error:
                    state.thread = None
                    log.warning("cannot start the outbox's relay, so a worker will send its jobs: %s", error)
                _started.add(self)

    def close(self) -> None:
        """Gives the thread a moment to send what this process has committed, and has it stop then."""
        state = self._state
        with state.changed:
            state.is_closing = True
            thread = state.thread
            state.changed.notify()
        if thread:
            thread.join(_EXIT_SECONDS_MAX)

    def flush(self) -> int:
        """Sends what is due on the calling thread, and returns the number of jobs."""
        with self._connect() as table:
            total = 0
            last = table.last_id() or 0
            while True:
                sent, was_contended = self._send_up_to(table, last)
                total += sent
                if not sent and not was_contended:
                    return total

    def with_advice(self, status: OutboxStatus) -> OutboxStatus:
        if not status.stranded:
            return status
        problem = f"jobs are stranded outside the outbox's schema ({sum(status.stranded.values())} in all)"
        call = f"{self._recover}({list(status.stranded)!r})"
        return dataclasses.replace(status, advice=f"{problem}; if they are this application's, send them with {call}")

    def _run(self, state: _State) -> None:
        while state.thread is threading.current_thread():
            try:
                with self._connect() as table:
                    while self._step(state, table):
                        pass
            except Exception as error:
                if time.monotonic() >= self._warn_at:
                    self._warn_at = time.monotonic() + _WARN_EVERY_SECONDS
                    log.warning("cannot relay the outbox, which keeps its jobs; retrying: %r", error)
                with state.changed:
                    is_closing = state.changed.wait_for(lambda: state.is_closing, _POLL_SECONDS)
                    if state.thread is threading.current_thread() and (is_closing or self._tasks._connection.closed):
                        state.thread = None

    def _step(self, state: _State, table: Table) -> bool:
        """Makes one pass over the table, and waits until the next is due. Returns whether there is to be one."""
        with state.changed:
            was_woken = state.is_woken
            state.is_woken = False
        if state.workers and time.monotonic() >= self._search_at:
            self._search_at = time.monotonic() + _SEARCH_EVERY_SECONDS
            status = self.with_advice(table.status())
            if not self._reported.issuperset(status.stranded):
                self._reported.update(status.stranded)
                log.warning("%s", status.advice)
        last = table.last_id()
        sent, was_contended = (0, False) if last is None else self._send_up_to(table, last)
        with state.changed:
            state.is_woken |= was_contended
            state.changed.wait_for(lambda: sent or state.is_woken or state.is_closing, _POLL_SECONDS)
            is_idle = last is None and not was_woken and not state.workers
            if not state.is_woken and (is_idle or state.is_closing):
                state.thread = None
            return state.thread is not None

    def _send_up_to(self, table: Table, last: int) -> tuple[int, bool]:
        """Tries each row at most once, so that any number of rejected rows cannot starve the later ones.

        Returns the number of jobs sent, and whether another relay took a part of a batch, whose rest is then still due.
        """
        sent = 0
        was_contended = False
        producer = None
        with ExitStack() as stack:
            for ids in table.batches(last):
                if producer is None:
                    # This needs the cluster, so a relay that cannot reach it leases nothing.
                    producer = self._tasks.client.producer()
                    stack.callback(producer._close_in_background)
                if rows := table.lease(ids):
                    batch = Batch(self._tasks, producer, self._records)
                    try:
                        batch.send(rows)
                    finally:
                        table.settle(rows, batch.sent, batch.rejected)
                    sent += len(batch.sent)
                else:
                    was_contended = True
        return sent, was_contended


_started: set[Relay] = set()


@atexit.register
def close_all() -> None:
    """Runs before the clients are closed, whose exit handler was registered earlier."""
    for relay in list(_started):
        relay.close()
