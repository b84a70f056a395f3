"""Sends the jobs of a flow in rounds, each of which needs the ids from earlier ones."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Protocol

from .. import _errors, _native
from .._errors import BatchError, NotFoundError, RestanteError
from .enqueuing import Enqueuer
from .waiting import wait

_BATCH_JOBS = 1000


class Node(Protocol):
    """One job of a flow."""

    queue: str
    id: int
    """0 until the job is stored."""
    last_member: int
    """The id of the job that was last sent as awaited by this one."""

    @property
    def dependent(self) -> Node | None:
        """The job that awaits this one."""

    def message(self) -> _native.Message: ...


async def send_flow(enqueuer: Enqueuer, rounds: Sequence[Sequence[Node]]) -> None:
    """Sets the `id` of each node. One producer sends them all, so that the members of a group keep their order."""
    queues = {node.queue for nodes in rounds for node in nodes}
    for queue in queues - enqueuer._declared:
        await enqueuer.declare(queue)
    producer = await enqueuer._run(lambda it: it.producer("anonymous"))
    try:
        for nodes in rounds:
            await _send_round(producer, [node for node in nodes if node.dependent is None or node.dependent.id])
    except NotFoundError:
        # A queue was deleted after its declaration.
        enqueuer._declared -= queues
        raise
    finally:
        producer.close().detach()


async def _send_round(producer: _native.Producer, nodes: Sequence[Node]) -> None:
    batches = []
    for queue, run in itertools.groupby(nodes, lambda node: node.queue):
        while batch := list(itertools.islice(run, _BATCH_JOBS)):  # noqa: B031
            batches.append((batch, await wait(producer.send_batch(("queue", queue), [it.message() for it in batch]))))
    for batch, sent in batches:
        outcomes: list[int | RestanteError]
        try:
            outcomes = [ack[0] for ack in await wait(sent.wait())]
        except BatchError as error:
            outcomes = [it if isinstance(it, RestanteError) else it.id for it in error.outcomes]
        for node, outcome in zip(batch, outcomes, strict=True):
            _record(node, outcome)


def _record(node: Node, outcome: int | RestanteError) -> None:
    if isinstance(outcome, RestanteError):
        # A job that expects no more has already failed or was cancelled, which the flow's handle reports.
        if outcome.code != "not_expecting":
            raise outcome
        return
    node.id = outcome
    if dependent := node.dependent:
        if node.id < dependent.last_member:
            problem = "some of its members were rejected, so resuming it would change the order of their results"
            raise _errors.build("rejected", "KeyReused", f"send the flow with a new idempotency key: {problem}", [])
        dependent.last_member = node.id
