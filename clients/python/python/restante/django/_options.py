"""A backend's entry in the setting `TASKS`."""

from datetime import timedelta
from typing import Any

import pydantic
from django.core.exceptions import ImproperlyConfigured

from .._outbox.records import MAX_AGE_DEFAULT, MAX_BYTES_DEFAULT


class _Section(pydantic.BaseModel, extra="forbid"):
    pass


class Records(_Section):
    topic: str = pydantic.Field(default="django.task-records", pattern=r"^[^*>]+$")
    max_age: timedelta = pydantic.Field(default=MAX_AGE_DEFAULT, gt=timedelta(0))
    max_bytes: pydantic.PositiveInt = MAX_BYTES_DEFAULT


class Options(_Section):
    CLIENT: dict[str, Any] = {}
    QUEUE_SETTINGS: dict[str, dict[str, Any]] = {}
    IMPORTS: list[str] = []
    RECORDS: Records | None = Records()
    OUTBOX: pydantic.StrictBool | list[str] = False
    OUTBOX_SCHEMA: str | None = pydantic.Field(default=None, min_length=1)
    TASK_OPTIONS: dict[str, dict[str, Any]] = {}
    OWN_QUEUE_ONLY: pydantic.StrictBool | None = None
    NEGATIVE_PRIORITIES: bool = False
    APPLICATION: str | None = None
    RELEASE: str | None = None


class Settings(_Section):
    BACKEND: str
    QUEUES: list[str] = ["default"]
    OPTIONS: Options = Options()


def parse(alias: str, params: object) -> Settings:
    """Raises `ImproperlyConfigured` with the keys that are wrong. The text has no values, which may be secret."""
    try:
        settings = Settings.model_validate(params)
    except pydantic.ValidationError as error:
        problems = (
            f"{place(alias, *it['loc'])}: {'unknown key' if it['type'] == 'extra_forbidden' else it['msg']}"
            for it in error.errors()
        )
        raise ImproperlyConfigured("; ".join(problems)) from None
    for queue in settings.OPTIONS.QUEUE_SETTINGS:
        if settings.QUEUES and queue not in settings.QUEUES:
            raise ImproperlyConfigured(f"{place(alias, 'OPTIONS', 'QUEUE_SETTINGS', queue)}: add this queue to QUEUES")
    return settings


def place(alias: str, *keys: object) -> str:
    return "TASKS" + "".join(f"[{key!r}]" for key in (alias, *keys))
