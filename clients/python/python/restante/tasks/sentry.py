"""Reports the errors of tasks to Sentry. Install `restante[sentry]`.

    from restante.tasks.sentry import RestanteIntegration

    sentry_sdk.init(dsn, integrations=[RestanteIntegration()])   # in the producers and in the workers

It supports versions 2 and 3 of the SDK.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

try:
    import sentry_sdk
    from sentry_sdk.integrations import Integration
    from sentry_sdk.integrations import logging as sentry_logging
    from sentry_sdk.utils import capture_internal_exceptions, event_from_exception
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("the integration needs Sentry's SDK: pip install 'restante[sentry]'") from error

from .. import _native
from . import _spans
from ._log import log
from ._outcome import FAILURES, Outcome

__all__ = ["RestanteIntegration"]

_IS_VERSION_2 = sentry_sdk.VERSION.startswith("2.")
_OPERATION = "queue.process"
_ORIGIN = "auto.queue.restante"


class RestanteIntegration(Integration):
    """Gives each attempt its own scope and span in the producer's trace, and reports its failure.

    Events have the task's name as their transaction, the tags `restante.task` and `restante.queue`, and the context
    `restante` with the job's id and attempt. The integration does not add the task's arguments.
    """

    identifier = "restante"

    @staticmethod
    def setup_once() -> None:
        # The worker also logs each failure, which would make a second event.
        getattr(sentry_logging, "ignore_logger_for_events", sentry_logging.ignore_logger)(log.name)
        _spans.sentry = Reporter()


def _is_enabled() -> bool:
    return sentry_sdk.get_client().get_integration(RestanteIntegration) is not None


def _span(name: str, job: _native.Delivery) -> Any:
    sdk: Any = sentry_sdk
    headers = dict(job.headers)
    if parent := re.fullmatch(r"00-(\w{32})-(\w{16})-([0-9a-f]{2})", headers.get("traceparent", "")):
        headers.setdefault("sentry-trace", f"{parent[1]}-{parent[2]}-{int(parent[3], 16) & 1}")
    attributes = {
        "messaging.system": "restante",
        "messaging.destination.name": job.queue,
        "messaging.message.id": str(job.id),
        "messaging.message.retry.count": job.attempt - 1,
    }
    if _IS_VERSION_2:
        span = sdk.continue_trace(headers, op=_OPERATION, name=name, source="task", origin=_ORIGIN)
        for key, value in attributes.items():
            span.set_data(key, value)
        return sdk.start_transaction(span)
    sdk.continue_trace(headers)
    attributes |= {"sentry.op": _OPERATION, "sentry.origin": _ORIGIN}
    return sdk.start_span(name=name, attributes=attributes, parent_span=None)


class Reporter:
    def __init__(self) -> None:
        # A job starts in an empty `contextvars.Context`, and would lack the tags that the application sets on import.
        self._application_scope = sentry_sdk.get_isolation_scope()

    def add_headers(self, headers: dict[str, str], has_key: bool) -> None:
        """Adds what continues the current trace to the headers of a job, which may have an idempotency key."""
        own = dict(sentry_sdk.get_current_scope().iter_trace_propagation_headers()) if _is_enabled() else {}
        if not has_key:
            if "baggage" in own and "baggage" in headers:
                own["baggage"] += f",{headers['baggage']}"
            headers.update(own)
        elif "sentry-trace" in own:
            # Unlike `traceparent`, Sentry's own headers would make a repeated call a different message.
            trace, span, *sampled = own["sentry-trace"].split("-")
            headers.setdefault("traceparent", f"00-{trace}-{span}-0{int(sampled == ['1'])}")

    def process(
        self, job: _native.Delivery, task: str | None
    ) -> Callable[[Outcome, BaseException | None], None] | None:
        """Sets up the job's own `contextvars.Context`. Returns a function that ends the attempt."""
        if not _is_enabled():
            return None
        name = task or "unknown task"
        scope = self._application_scope.fork()
        span = None
        with capture_internal_exceptions():
            sentry_sdk.Scope.set_isolation_scope(scope)
            scope.clear_breadcrumbs()
            scope.set_new_propagation_context()
            scope.set_tags({"restante.task": name, "restante.queue": job.queue})
            scope.set_context("restante", {"task": name, "queue": job.queue, "job": job.id, "attempt": job.attempt})
            span = _span(name, job).__enter__()
            sentry_sdk.get_current_scope().set_transaction_name(name, "task")

        def end(outcome: Outcome, error: BaseException | None) -> None:
            failure = error if outcome in FAILURES else None
            if failure is not None:
                self.capture(failure)
            if span is not None:
                with capture_internal_exceptions():
                    span.__exit__(None if failure is None else type(failure), failure, None)

        return end

    def capture(self, error: BaseException) -> None:
        if _is_enabled():
            with capture_internal_exceptions():
                options: dict[str, Any] = {"client_options": sentry_sdk.get_client().options} if _IS_VERSION_2 else {}
                event, hint = event_from_exception(error, mechanism={"type": "restante", "handled": False}, **options)
                sentry_sdk.capture_event(event, hint)

    def report(self, problem: str) -> None:
        if _is_enabled():
            sentry_sdk.capture_message(problem, "error")
