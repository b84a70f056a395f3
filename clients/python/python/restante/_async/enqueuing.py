"""The requests that `restante.tasks` makes to enqueue jobs. Like the rest of this package, it imports no pydantic."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

from .. import _errors, _native
from .._background import Connection, log
from .._errors import BatchError, NotFoundError, PermissionDeniedError, RestanteError
from .._types import QueueOptions
from .base import Handle
from .waiting import wait

Enqueued: TypeAlias = tuple[int, bool, bool, int | None]
"""The `id`, `duplicate`, `merged` and `replaced` of a `PublishAck`."""


class Enqueuer(Handle):
    """Sends to queues, and declares each before its first use.

    Args:
        settings: The settings that the application gives for each queue.
        defaults: Further settings for a queue that does not exist yet.
        declared: The queues that need no declaration any more. Both APIs share this set.
    """

    def __init__(
        self, connection: Connection, settings: Mapping[str, QueueOptions], defaults: QueueOptions, declared: set[str]
    ) -> None:
        super().__init__(connection)
        self._settings = settings
        self._defaults = defaults
        self._declared = declared

    async def declare(self, queue: str, level: int = logging.INFO) -> None:
        """Creates the queue, or applies its settings. If the user may not, that is logged at `level`."""
        settings = self._settings.get(queue, {})
        if dead_letters := settings.get("dead_letter_queue"):
            with suppress(PermissionDeniedError):
                await self._request("queue_create", dead_letters, await self.defaults_if_missing(dead_letters) or {})
        defaults = await self.defaults_if_missing(queue)
        try:
            await self._request("queue_create", queue, {**(defaults or {}), **settings})
        except PermissionDeniedError as error:
            if defaults is not None:
                log.log(level, "cannot create queue %s: %s", queue, error)
            elif settings:
                log.log(level, "cannot declare the settings of queue %s, so it is used as it is: %s", queue, error)
        self._declared.add(queue)

    async def defaults_if_missing(self, queue: str) -> QueueOptions | None:
        """The cluster would apply them to a queue that exists too. A user who may not see a queue cannot create it."""
        try:
            await self._request("queue_info", queue)
        except NotFoundError:
            return self._defaults
        except PermissionDeniedError:
            pass
        return None

    async def send(self, queue: str, message: _native.Message) -> Enqueued:
        if queue not in self._declared:
            await self.declare(queue)
        try:
            ack = await self._request("send", ("queue", queue), message)
        except NotFoundError:
            # The queue was deleted after its declaration.
            await self.declare(queue)
            ack = await self._request("send", ("queue", queue), message)
        return ack[0], ack[1], ack[8], ack[9]

    async def send_many(self, queues: Sequence[str], messages: Sequence[_native.Message]) -> list[Enqueued]:
        """Like `send` for each queue and message, with all of them in flight at once. Raises `BatchError`."""
        outcomes = await self._send_all(queues, messages)
        if set(map(type, outcomes)) != {tuple}:
            await self._resend_or_raise(queues, messages, outcomes)
        return [(ack[0], ack[1], ack[8], ack[9]) for ack in outcomes]

    async def _resend_or_raise(
        self, queues: Sequence[str], messages: Sequence[_native.Message], outcomes: list[Any]
    ) -> None:
        # A queue may be deleted after its declaration. If it took some of the jobs, resending would change their order.
        found = {queue for queue, it in zip(queues, outcomes, strict=True) if not isinstance(it, NotFoundError)}
        if missed := [index for index, queue in enumerate(queues) if queue not in found]:
            # An error here means that nothing more was sent, so the first outcomes still hold.
            with suppress(RestanteError):
                again = await self._send_all([queues[index] for index in missed], [messages[index] for index in missed])
                for index, outcome in zip(missed, again, strict=True):
                    outcomes[index] = outcome
        if errors := [outcome for outcome in outcomes if isinstance(outcome, RestanteError)]:
            text = f"{len(errors)} of {len(outcomes)} jobs got no publish ack; the first error: {errors[0]}"
            raise _errors.build("batch", "Batch", text, outcomes)

    async def _send_all(self, queues: Sequence[str], messages: Sequence[_native.Message]) -> list[Any]:
        """Returns the publish ack or the error of each message."""
        positions: dict[str, list[int]] = {}
        for queue, run in itertools.groupby(range(len(queues)), queues.__getitem__):
            positions.setdefault(queue, []).extend(run)
        for queue in positions.keys() - self._declared:
            await self.declare(queue)
        producer = await self._run(lambda it: it.producer("anonymous"))
        outcomes: list[Any] = [None] * len(messages)
        try:
            batches: list[tuple[str, _native.Outcome]] = []
            for queue, batch in positions.items():
                try:
                    sent = await wait(producer.send_batch(("queue", queue), [messages[index] for index in batch]))
                    batches.append((queue, sent))
                except RestanteError as error:
                    if not batches:
                        raise
                    # An error here means that none of the queue's messages was sent.
                    for index in batch:
                        outcomes[index] = _errors.build("not_sent", "NotSent", f"not sent: {error}", [])
            for queue, sent in batches:
                try:
                    results = await wait(sent.wait())
                except BatchError as error:
                    results = error.outcomes
                    self._declared.discard(queue)
                for index, result in zip(positions[queue], results, strict=True):
                    outcomes[index] = result
        finally:
            producer.close().detach()
        return outcomes
