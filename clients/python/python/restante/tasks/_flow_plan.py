"""Turns a flow into jobs that wait for each other, and decides in which order to send them.

A job is sent before those that it awaits, so none can end before its dependent exists. A job has only one such
dependent, so the jobs form trees. The members of a group instead name the step before them with `depends_on`. That step
is the root of an earlier tree, and is **held**: it expects an empty barrier, which is sent last.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

from .. import _arguments, _native
from .._errors import invalid
from .._flow_format import Input, step_payload
from .._jobs import OnFailure
from . import _options, _spans
from ._options import FlowOptions
from ._prepared import PreparedCall

_NOT_IN_FLOWS = frozenset({"unique", "debounce", "depends_on", "idempotency_key"})


class TaskStage(NamedTuple):
    call: PreparedCall
    into: str | None
    """The parameter that takes the previous stage's result."""


class GroupStage(NamedTuple):
    members: list[Sequence[Stage]]
    queue: str | None
    on_failure: OnFailure | None


Stage: TypeAlias = TaskStage | GroupStage


@dataclass(slots=True, eq=False)
class Node:
    """One job. Without a `call` it is a barrier."""

    queue: str
    options: dict[str, Any]
    call: PreparedCall | None = None
    awaits: Sequence[Node] = ()
    depends_on: Node | None = None
    dependent: Node | None = None
    is_held: bool = False
    is_read: bool = False
    continues: bool = False
    """Whether it can be acked before its value is there, because a task returns a call or a flow."""
    level: int = 0
    """Exceeds the level of each held job that this one, or one that it awaits, depends on."""
    encoded: _native.Message = _native.Message(b"", {})
    id: int = 0
    last_member: int = 0
    """The id of the job that was last sent as awaited by this one."""

    @property
    def inputs(self) -> Sequence[Node]:
        return [self.depends_on] if self.depends_on else self.awaits

    def message(self) -> _native.Message:
        options: dict[str, Any] = {}
        if self.awaits or self.is_held or self.depends_on or self.call is None:
            options = {**self.options, "expects": len(self.awaits) + self.is_held, "barrier": self.call is None}
        if self.depends_on:
            options["depends_on"] = [(self.depends_on.queue, self.depends_on.id)]
        if self.dependent:
            options["awaited_by"] = self.dependent.queue, self.dependent.id
        return self.encoded.related(options)


class FlowPlan:
    """Raises `TypeError` or `InvalidArgumentError` if the flow cannot be sent.

    Attributes:
        last: The job that waits for all others.
        rounds: The jobs that can be in flight together, in order.
    """

    def __init__(self, stages: Sequence[Stage], options: FlowOptions) -> None:
        _options.check_names(options, FlowOptions)
        self._options = _arguments.without_none(options)
        _native.Message(b"", self._options)
        key = self._options.pop("idempotency_key", None)
        self._key = None if key is None else _arguments.text("idempotency_key", key)
        self._queue = next(_queues(stages), _options.DEFAULT_QUEUE)
        self._roots: list[Node] = []
        self.last = self._add_chain(stages, None)
        self.rounds = [nodes for nodes in self._rounds() if nodes]
        self.nodes = [node for nodes in self.rounds for node in nodes]

    def _node(self, queue: str, awaits: Sequence[Node], depends_on: Node | None) -> Node:
        node = Node(queue, self._options, None, awaits, depends_on, level=depends_on.level + 1 if depends_on else 0)
        for other in awaits:
            other.dependent = node
            node.level = max(node.level, other.level)
        node.continues = any(other.continues for other in node.inputs)
        return node

    def _add_chain(self, stages: Sequence[Stage], source: Node | None) -> Node:
        """Returns the last job of a chain that starts after the held job `source`."""
        node = None
        for stage in stages:
            if isinstance(stage, TaskStage):
                node = self._add_task(stage, node, source)
                policy = stage.call._options.get("on_failure")
            else:
                if node:
                    source = node
                    node.is_held = True
                    self._roots.append(node)
                node = self._add_group(stage, source)
                policy = stage.on_failure
            if policy:
                node.options = {**node.options, "on_failure": policy}
        assert node is not None
        return node

    def _add_group(self, group: GroupStage, source: Node | None) -> Node:
        if members := [self._add_chain(member, source) for member in group.members]:
            return self._node(group.queue or members[0].queue, members, None)
        # Holding it distinguishes it from a barrier that releases a job.
        node = self._node(group.queue or self._queue, (), source)
        node.is_held = True
        return node

    def _add_task(self, stage: TaskStage, previous: Node | None, source: Node | None) -> Node:
        call, into = stage
        if wrong := _NOT_IN_FLOWS.intersection(call._options):
            name = min(wrong)
            raise invalid(f"task {call.task.name}: a job of a flow cannot have {name}; use options({name}=None)")
        if previous is None:
            node = self._node(call.queue, (), source)
        elif previous.call is None and previous.awaits:
            # The task takes the place of the group's barrier.
            node = previous
            previous.queue = call.queue
        else:
            node = self._node(call.queue, [previous], None)
        node.call = call
        if into is not None or node.continues:
            node.call = call._with(step_payload(call.payload, Input(into, node is previous, node.continues)))
            _move_barriers(node.inputs, call.queue)
        node.continues = call.task._codec.continues
        return node

    def _rounds(self) -> Iterator[list[Node]]:
        levels: dict[int, list[Node]] = {}
        for root in [*self._roots, self.last]:
            levels.setdefault(root.level, []).append(root)
        releases: list[Node] = []
        for _, nodes in sorted(levels.items()):
            yield nodes
            while nodes:
                releases += (Node(node.queue, {}, dependent=node) for node in nodes if node.is_held)
                awaited = [other for node in nodes for other in node.awaits]
                if self._key is None:
                    yield awaited
                else:
                    # A group that is resumed must stay incomplete until the order of its members has been checked.
                    yield [other for node in nodes for other in node.awaits[:-1]]
                    yield [other for node in nodes for other in node.awaits[-1:]]
                nodes = awaited
        yield releases

    @contextmanager
    def encoded(self) -> Iterator[None]:
        """Runs the hooks for all jobs before any is sent. The block is the span of the send."""
        for number, node in enumerate(self.nodes if self._key is not None else ()):
            key = {"idempotency_key": f"{self._key}/{number}"}
            if node.call:
                node.call = node.call._with(node.call.payload, **key)
            else:
                node.encoded = _native.Message(b"", key)
        with _spans.messages([node.call for node in self.nodes if node.call]) as messages:
            for node, message in zip((node for node in self.nodes if node.call), messages, strict=True):
                node.encoded = message
            yield


def _move_barriers(nodes: Sequence[Node], queue: str) -> None:
    """Puts barriers into the queue of the first task that reads their members, whose worker may consume that."""
    for node in nodes:
        if node.call is None and not node.is_read:
            node.queue = queue
            node.is_read = True
            _move_barriers(node.awaits, queue)


def _queues(stages: Sequence[Stage]) -> Iterator[str]:
    for stage in stages:
        if isinstance(stage, TaskStage):
            yield stage.call.queue
        else:
            for member in stage.members:
                yield from _queues(member)
