# Generated from _async/bulk.py by generate_sync.py. Do not edit.
# fmt: off
"""Changes all jobs that match a filter."""

from __future__ import annotations

from .. import _native
from .._jobs import JobCount
from .waiting import wait


class BulkAction:
    """An action that `Queue.bulk` has prepared. It touches only the jobs that existed then.

    After an error, such as a timeout in a failover, `step` and `run` can safely be called again.

    Attributes:
        counts: The matching jobs by task, state and kind of error.
        total: Their number.
        changed: How many jobs it has changed so far.
        skipped: How many it could not change, for example because their state had changed or their queue was full.
    """

    def __init__(self, counts: list[JobCount], steps: _native.Stream) -> None:
        self.counts = counts
        self._steps = steps
        self._has_more = True
        self.total = sum(count.jobs for count in counts)
        self.changed = self.skipped = 0

    def __repr__(self) -> str:
        return f"<BulkAction total={self.total} changed={self.changed} skipped={self.skipped}>"

    def step(self) -> bool:
        """Changes a bounded number of jobs, and returns whether more may follow."""
        if self._has_more:
            self._has_more, self.changed, self.skipped = wait(self._steps.next())
        return self._has_more

    def run(self) -> int:
        """Takes all remaining steps, and returns `changed`."""
        while self.step():
            pass
        return self.changed
