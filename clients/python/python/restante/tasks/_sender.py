"""The part of an application through which its tasks and flows are enqueued."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from .._async import enqueuing as async_enqueuing
from .._async import flow_sending as async_flow_sending
from .._background import Connection
from .._errors import invalid
from .._sync import enqueuing, flow_sending
from .._types import QueueOptions
from . import _keys
from ._codec import Codec
from ._flow_plan import FlowPlan
from ._handle import FlowHandle
from ._hooks import Hook
from ._options import FlowOptions
from ._settings import Settings

# These apply only to a queue that the client creates.
QUEUE_DEFAULTS: QueueOptions = {"result_ttl": timedelta(hours=1)}


class Sender:
    """A base of `Tasks`. It has the connection, and declares each queue with its settings before the first send."""

    _key_scope: Hook | None = None
    _own_queue_only: bool | None = None

    def __init__(self, connection: Connection, before_enqueue: list[Hook]) -> None:
        self._connection = connection
        self._before_enqueue = before_enqueue
        self._codecs: dict[str, Codec] = {}
        self._settings: dict[str, QueueOptions] = {}
        self._declared = connection.declarations()
        self._enqueuer = enqueuing.Enqueuer(connection, self._settings, QUEUE_DEFAULTS, self._declared)
        self._async_enqueuer = async_enqueuing.Enqueuer(connection, self._settings, QUEUE_DEFAULTS, self._declared)

    def _is_restricted(self, settings: Settings) -> bool | None:
        """Whether a task with these settings runs only in its own queue, or `None` if that was not chosen."""
        return self._own_queue_only if settings.own_queue_only is None else settings.own_queue_only

    def _current_scope(self) -> str:
        """Returns the caller's scope for keys, which is empty if there is none."""
        if (hook := self._key_scope) is None or (scope := hook.function()) is None:
            return ""
        if not isinstance(scope, str):
            raise TypeError(f"the {hook.name} must return a str or None, not {type(scope).__name__}")
        if not scope:
            raise invalid(f"the {hook.name} has returned an empty str; return None for no scope")
        return scope

    def _scoped_flow(self, options: FlowOptions) -> FlowOptions:
        """Returns the options of a flow with its idempotency key in the caller's scope."""
        if not isinstance(key := options.get("idempotency_key"), str):
            return options
        return {**options, "idempotency_key": _keys.scoped(self._current_scope(), key)}

    def _send_flow(self, plan: FlowPlan, handle: FlowHandle[Any]) -> None:
        with plan.encoded():
            flow_sending.send_flow(self._enqueuer, plan.rounds, plan.can_resume)
        handle._last = plan.last.queue, plan.last.id

    async def _asend_flow(self, plan: FlowPlan, handle: FlowHandle[Any]) -> None:
        with plan.encoded():
            await async_flow_sending.send_flow(self._async_enqueuer, plan.rounds, plan.can_resume)
        handle._last = plan.last.queue, plan.last.id
