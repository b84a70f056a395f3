"""OpenTelemetry spans for tasks, by the semantic conventions for messaging. Install `restante[opentelemetry]`.

    from restante.tasks import tracing

    tracing.instrument()   # in the producers and in the workers

Enqueueing records a producer span, `send QUEUE`, and puts its context into the job's headers with the global
propagator. Each attempt records a consumer span, `process QUEUE`, which is that span's child and links to it.
"""

from __future__ import annotations

import importlib.metadata
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

try:
    from opentelemetry import context, propagate, trace
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("tracing needs OpenTelemetry: pip install 'restante[opentelemetry]'") from error

from .. import _native
from .._errors import Decline, Postpone
from . import _spans
from ._prepared import PreparedCall

__all__ = ["instrument", "uninstrument"]


def instrument(tracer_provider: trace.TracerProvider | None = None) -> None:
    """Records spans for all tasks of this process and of those that it forks. Default: with the global provider."""
    _spans.active = Spans(tracer_provider)


def uninstrument() -> None:
    """Undoes `instrument`."""
    _spans.active = None


def _attributes(operation: str, queue: str | None, task: str | None) -> dict[str, Any]:
    attributes = {
        "messaging.system": "restante",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": queue,
        "messaging.restante.task.name": task,
    }
    return {name: value for name, value in attributes.items() if value is not None}


def _only(values: set[str]) -> str | None:
    return next(iter(values)) if len(values) == 1 else None


def _record(span: trace.Span, error: BaseException | str) -> None:
    if isinstance(error, str):
        span.set_attribute("error.type", error)
        span.set_status(trace.StatusCode.ERROR)
    else:
        module = type(error).__module__
        name = type(error).__qualname__
        span.set_attribute("error.type", name if module == "builtins" else f"{module}.{name}")
        span.set_status(trace.StatusCode.ERROR, str(error))
        span.record_exception(error)


class Spans:
    def __init__(self, provider: trace.TracerProvider | None) -> None:
        self._provider = provider
        self._tracer = trace.get_tracer("restante", importlib.metadata.version("restante"), provider)

    @contextmanager
    def send(self, calls: Sequence[PreparedCall]) -> Iterator[tuple[list[_native.Message], Callable[[int], None]]]:
        """Yields the calls' messages with the span's context, and a function that records the id of a single job."""
        queue = _only({call.queue for call in calls})
        attributes = _attributes("send", queue, _only({call.task.name for call in calls}))
        if len(calls) > 1:
            attributes["messaging.batch.message_count"] = len(calls)
        with self._tracer.start_as_current_span(
            f"send {queue}" if queue else "send",
            kind=trace.SpanKind.PRODUCER,
            attributes=attributes,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            headers: dict[str, str] = {}
            propagate.inject(headers)
            try:
                messages = [call._encode(headers) for call in calls]
                yield messages, lambda id: span.set_attribute("messaging.message.id", str(id))
            except Exception as error:
                _record(span, error)
                raise

    def process(self, job: _native.Delivery, task: str | None) -> Callable[[BaseException | str | None], None]:
        """Starts a span in the job's own `contextvars.Context`. Returns a function that ends it with an error."""
        parent = propagate.extract(dict(job.headers), context.Context())
        producer = trace.get_current_span(parent).get_span_context()
        attributes = _attributes("process", job.queue, task)
        attributes |= {"messaging.message.id": str(job.id), "messaging.restante.message.attempt": job.attempt}
        links = [trace.Link(producer)] if producer.is_valid else []
        span = self._tracer.start_span(f"process {job.queue}", parent, trace.SpanKind.CONSUMER, attributes, links)
        context.attach(trace.set_span_in_context(span, parent))

        def end(error: BaseException | str | None) -> None:
            if error is not None and not isinstance(error, Postpone | Decline):
                _record(span, error)
            span.end()

        return end

    def flush(self) -> None:
        """Exports the ended spans, for a worker process that ends."""
        if flush := getattr(self._provider or trace.get_tracer_provider(), "force_flush", None):
            flush()
