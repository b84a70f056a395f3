"""The application of `test_sentry.py`."""

import logging
import os
import time
from typing import Any

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration

import restante
from restante.tasks import current_job
from restante.tasks.sentry import RestanteIntegration


def slow_for_hung_task(event: Any, hint: Any) -> Any:
    """The first event of a process lists the installed packages, which takes this long on a busy machine."""
    time.sleep(1.5 if event.get("transaction") == "hang" else 0)
    return event


sentry_sdk.init(
    before_send=slow_for_hung_task,
    integrations=[RestanteIntegration(), LoggingIntegration(event_level=logging.ERROR)],
    auto_enabling_integrations=False,
    traces_sample_rate=1.0,
    http_proxy="",
)
tasks = restante.Tasks()


@tasks.task(name="parent")
def parent() -> str:
    sentry_sdk.set_tag("customer", "lee")
    for _ in range(2):
        with sentry_sdk.start_span(name="request"):
            child.options(queue=current_job().queue, idempotency_key="once").enqueue()
    fail.options(queue=current_job().queue).enqueue()
    return str(sentry_sdk.get_traceparent()).split("-")[0]


@tasks.task(name="child", max_attempts=1)
async def child() -> None:
    raise KeyError


@tasks.task(name="fail", max_attempts=1)
def fail() -> None:
    sentry_sdk.set_tag("customer", "kim")
    raise restante.Postpone(0) if current_job().delivery_count == 1 else OSError


@tasks.task(name="retry")
def retry() -> None:
    raise restante.Retry


@tasks.task(name="hang", timeout=0.1, max_attempts=1)
def hang() -> None:
    time.sleep(3600)


@tasks.task(name="crash")
def crash() -> None:
    if current_job().delivery_count == 1:
        os._exit(3)
