"""The part of an application through which its tasks and flows are enqueued."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from .._async import enqueuing as async_enqueuing
from .._async import flow_sending as async_flow_sending
from .._background import Connection
from .._sync import enqueuing, flow_sending
from .._types import QueueOptions
from ._codec import Codec
from ._flow_plan import FlowPlan
from ._handle import FlowHandle
from ._hooks import Hook

QUEUE_DEFAULTS: QueueOptions = {"result_ttl": timedelta(hours=1)}


class Sender:
    """A base of `Tasks`. It has the connection, and declares each queue with its settings before the first send."""

    def __init__(self, connection: Connection, before_enqueue: list[Hook]) -> None:
        self._connection = connection
        self._before_enqueue = before_enqueue
        self._codecs: dict[str, Codec] = {}
        self._settings: dict[str, QueueOptions] = {}
        self._declared = connection.declarations()
        self._enqueuer = enqueuing.Enqueuer(connection, self._settings, QUEUE_DEFAULTS, self._declared)
        self._async_enqueuer = async_enqueuing.Enqueuer(connection, self._settings, QUEUE_DEFAULTS, self._declared)

    def _send_flow(self, plan: FlowPlan, handle: FlowHandle[Any]) -> None:
        with plan.encoded():
            flow_sending.send_flow(self._enqueuer, plan.rounds)
        handle._last = plan.last.queue, plan.last.id

    async def _asend_flow(self, plan: FlowPlan, handle: FlowHandle[Any]) -> None:
        with plan.encoded():
            await async_flow_sending.send_flow(self._async_enqueuer, plan.rounds)
        handle._last = plan.last.queue, plan.last.id
