"""OpenTelemetry spans."""

import asyncio
from collections.abc import Iterator

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

import restante
from restante.tasks import tracing


@pytest.fixture
def exporter() -> InMemorySpanExporter:
    return InMemorySpanExporter()


@pytest.fixture
def provider(exporter: InMemorySpanExporter) -> Iterator[TracerProvider]:
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracing.instrument(provider)
    yield provider
    tracing.uninstrument()


@pytest.mark.parametrize("is_async", [False, True])
def test_trace_leads_from_the_request_into_the_task(
    client: restante.Client, name: str, provider: TracerProvider, exporter: InMemorySpanExporter, is_async: bool
) -> None:
    tasks = restante.Tasks(client)
    tracer = provider.get_tracer("test")

    def query() -> None:
        tracer.start_span("query").end()

    async def async_query() -> None:
        await asyncio.sleep(0)
        query()

    task = tasks.task(name="work", queue=name)(async_query if is_async else query)
    with tracer.start_as_current_span("request"):
        handle = asyncio.run(task.aenqueue()) if is_async else task.enqueue()
    with tasks.background_worker():
        handle.wait()

    send, request, inner, process = exporter.get_finished_spans()
    assert [(span.name, span.kind) for span in (send, process)] == [
        (f"send {name}", SpanKind.PRODUCER),
        (f"process {name}", SpanKind.CONSUMER),
    ]
    parents = [span.parent and span.parent.span_id for span in (send, process, inner)]
    assert parents == [span.context.span_id for span in (request, send, process)]
    assert [link.context.span_id for link in process.links] == [send.context.span_id]
    for span, operation in [(send, "send"), (process, "process")]:
        assert {
            "messaging.system": "restante",
            "messaging.operation.name": operation,
            "messaging.operation.type": operation,
            "messaging.destination.name": name,
            "messaging.message.id": str(handle.id),
        }.items() <= dict(span.attributes or {}).items()


@pytest.mark.usefixtures("provider")
def test_batches_and_failures(client: restante.Client, name: str, exporter: InMemorySpanExporter) -> None:
    tasks = restante.Tasks(client)
    tasks.queue(name, max_attempts=1, max_messages=2)

    @tasks.task(queue=name)
    def invert(number: int) -> float:
        return 1 / number

    handles = tasks.enqueue_many([invert.prepare(1), invert.prepare(0)])
    with pytest.raises(restante.LimitExceededError):
        invert.enqueue(2)
    with tasks.background_worker(concurrency=1):
        handles[1].wait()

    batch, rejected, good, bad = spans = exporter.get_finished_spans()
    assert (batch.attributes or {})["messaging.batch.message_count"] == 2
    assert [span.links[0].context.span_id for span in (good, bad)] == [batch.context.span_id] * 2
    assert [span for span in spans if span.status.status_code == StatusCode.ERROR] == [rejected, bad]
    assert (bad.attributes or {})["error.type"] == "ZeroDivisionError"
