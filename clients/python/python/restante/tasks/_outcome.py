"""How an attempt of a task can end."""

from typing import Literal, TypeAlias

Outcome: TypeAlias = Literal[
    "succeeded", "failed", "postponed", "declined", "timed_out", "cancelled", "shutdown", "lease_lost"
]
FAILURES = ("failed", "timed_out")
