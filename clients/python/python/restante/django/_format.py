"""Converts between a call of a Django task and a message in the shared task format."""

from __future__ import annotations

import inspect
import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from inspect import Parameter
from typing import Any

import pydantic

from ._api import Task, normalize_json

HEADER = "django-task"


class Header(pydantic.BaseModel):
    """What Django knows of a call beyond the shared format. A message from another producer has none of it."""

    id: str = pydantic.Field(max_length=63)
    priority: int = pydantic.Field(default=0, ge=-100, le=100)
    run_after: datetime | None = None
    positional: int = pydantic.Field(default=0, ge=0)
    """How many arguments were passed by position."""


def queue_priority(priority: int) -> int:
    """Maps -100..100 to 0..3. The default is 1, so that negative priorities have a level below it."""
    return 0 if priority < 0 else 1 if priority == 0 else 2 if priority < 50 else 3


def to_json(value: object) -> Any:
    """Returns the value as its reader will see it. Raises `TypeError` or `ValueError` if JSON cannot represent it."""
    return json.loads(json.dumps(normalize_json(value), allow_nan=False))


def _signature(task: Task[..., Any]) -> inspect.Signature:
    signature = inspect.signature(task.func)
    return signature.replace(parameters=list(signature.parameters.values())[task.takes_context :])


def name_arguments(task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the payload. The values of `*args` are a list under the name of that parameter.

    Raises:
        TypeError: The arguments do not fit the parameters.
        TypeError, ValueError: JSON cannot represent an argument.
    """
    signature = _signature(task)
    try:
        # This names a misspelt argument, where `bind` would only miss the right one.
        signature.bind_partial(*args, **kwargs)
        arguments = dict(signature.bind(*args, **kwargs).arguments)
    except TypeError as error:
        raise TypeError(f"task {task.module_path}: {error}") from None
    others: dict[str, Any] = {}
    for name, parameter in signature.parameters.items():
        if parameter.kind == Parameter.VAR_KEYWORD:
            others = arguments.pop(name, {})
        elif parameter.kind in (Parameter.POSITIONAL_ONLY, Parameter.VAR_POSITIONAL) and name in kwargs:
            raise TypeError(f"task {task.module_path}: keyword argument '{name}' has the name of a positional one")
    named = {}
    for name, value in {**arguments, **others}.items():
        try:
            named[name] = to_json(value)
        except (TypeError, ValueError) as error:
            raise type(error)(f"task {task.module_path}: argument '{name}' is not JSON: {error}") from None
    return named


def split_arguments(
    task: Task[..., Any], named: Mapping[str, Any], positional: int
) -> tuple[list[Any], dict[str, Any]]:
    """The inverse of `name_arguments`. Raises `TypeError` if the arguments do not fit the parameters."""
    signature, kwargs = _signature(task), dict(named)
    parameters = [it for it in signature.parameters.values() if it.kind <= Parameter.VAR_POSITIONAL]
    for number, parameter in enumerate(parameters, 1):
        if parameter.kind != Parameter.POSITIONAL_OR_KEYWORD and parameter.name in kwargs:
            positional = max(positional, number)
    args: list[Any] = []
    for parameter in parameters[:positional]:
        if parameter.kind == Parameter.VAR_POSITIONAL:
            if not isinstance(values := kwargs.pop(parameter.name, []), list):
                raise TypeError(f"argument '{parameter.name}' is not a list")
            args += values
        elif (value := kwargs.pop(parameter.name, parameter.default)) is not Parameter.empty:
            args.append(value)
        else:
            raise TypeError(f"missing a required argument: '{parameter.name}'")
    signature.bind(*args, **kwargs)
    return args, kwargs
