"""Why messages wait."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Literal, TypeAlias

from ._types import ConsumerInfo, PauseTarget

WaitReason: TypeAlias = Literal[
    "no_consumer",
    "all_busy",
    "paused",
    "rate",
    "key",
    "group",
    "dependency",
    "retry",
    "full_target",
    "limit",
    "delay",
    "bridge",
]
"""The closed list of reasons for which a message waits."""


@dataclass(frozen=True, slots=True)
class Advice:
    """One thing that an operator can do."""

    text: str
    command: str | None
    """The shell command that does it. Words in capitals are to be replaced. No command discards a message."""


@dataclass(frozen=True, slots=True)
class WaitStep:
    """One job or queue in the chain of a wait. It has only what the caller may see."""

    cause: str
    """The exact condition, such as `"ordering_key"`, or a state that is no wait, such as `"running"`."""
    text: str
    """The step in words."""
    queue: str | None
    job: int | None
    task: str | None
    group: str | None
    key: str | None
    consumer: ConsumerInfo | None
    """The consumer that holds the job."""
    running: timedelta | None
    """How long that consumer has held it."""
    progress: str | None
    error: str | None
    due: datetime | None
    """When the delay, the backoff, the pause or the lease of a stopping job ends."""
    pauses: list[PauseTarget]


@dataclass(frozen=True, slots=True)
class Wait:
    """The messages that have one cause."""

    reason: WaitReason | None
    """`None` if they do not wait."""
    messages: int
    steps: list[WaitStep]
    """The first has their cause. Each further one is what the one before it waits for, and the last is the root."""
    advice: list[Advice]
    """What ends the wait at its root, the best first."""


@dataclass(frozen=True, slots=True)
class Explanation:
    """Why the messages of a queue or an inbox wait, or why one job does."""

    waits: list[Wait]
    """One for each cause that some message has, including that of the running jobs. A job has exactly one."""
    is_estimate: bool
    """Whether there were too many jobs to examine, so that the others count for the most likely cause."""
