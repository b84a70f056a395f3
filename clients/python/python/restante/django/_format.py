"""Converts between a call of a Django task and a message in the shared task format."""

from __future__ import annotations

import inspect
import json
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from inspect import Parameter
from typing import Any

import pydantic
from django.utils import timezone

from ..tasks import _codec
from ._api import Task, normalize_json

HEADER = "django-task"
# The members of a payload whose arguments cannot all be named.
_ARGS = "*"
_KWARGS = "**"


class Header(pydantic.BaseModel):
    """What Django knows of a call beyond the shared format. A message from another producer has none of it."""

    id: str = pydantic.Field(max_length=63)
    priority: int = pydantic.Field(default=0, ge=-100, le=100)
    run_after: datetime | None = None
    positional: int = pydantic.Field(default=0, ge=0)
    """How many arguments were passed by position."""


def queue_priority(priority: int, has_negative: bool) -> int:
    """Maps -100..100 to 0..3. The default is that of all other producers, unless negative ones need that level."""
    return 0 if priority < 0 else int(has_negative) if priority == 0 else 2 if priority < 50 else 3


def run_after(task: Task[..., Any]) -> datetime | None:
    instant = task.run_after
    return timezone.make_aware(instant) if instant is not None and timezone.is_naive(instant) else instant


def to_json(value: object) -> Any:
    """Returns the value as its reader will see it. Raises `TypeError` or `ValueError` if JSON cannot represent it."""
    return json.loads(json.dumps(normalize_json(value), allow_nan=False))


def is_decorated(task: Task[..., Any]) -> bool:
    """A decorator may supply or consume arguments, so the parameters of the function under it prove nothing."""
    return hasattr(task.func, "__wrapped__")


def _signature(task: Task[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    signature = _codec.signature(task.func, follow_wrapped=follow_wrapped)
    parameters = list(signature.parameters.values())
    if task.takes_context and parameters and parameters[0].kind != Parameter.VAR_POSITIONAL:
        del parameters[0]
    return signature.replace(parameters=parameters)


def parameters(task: Task[..., Any]) -> list[str] | None:
    """The names of the task's parameters, or `None` if it takes any."""
    found = _signature(task).parameters
    return None if any(it.kind == Parameter.VAR_KEYWORD for it in found.values()) else list(found)


def defaults(task: Task[..., Any]) -> dict[str, Any]:
    """Like `Codec.defaults`. A decorator may supply other values, so the defaults under it do not count."""
    found = {}
    for name, parameter in _signature(task, follow_wrapped=False).parameters.items():
        if parameter.default is not Parameter.empty:
            with suppress(TypeError, ValueError):
                found[name] = to_json(parameter.default)
    return found


def are_named(arguments: Mapping[str, Any]) -> bool:
    return _ARGS not in arguments


def first_parameter(task: Task[..., Any]) -> str:
    """The parameter that takes the previous result in a flow."""
    first = next(iter(_signature(task).parameters.values()), None)
    if first is None or first.kind > Parameter.POSITIONAL_OR_KEYWORD:
        raise TypeError(f"task {task.module_path} has no first parameter for the previous result; use prepare")
    return first.name


def _check_call(task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    signature = _signature(task, follow_wrapped=False)
    # This names a misspelt argument, where `bind` would only miss the right one.
    signature.bind_partial(*args, **kwargs)
    signature.bind(*args, **kwargs)


def _by_name(task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any] | None:
    """Returns `None` unless each argument has a name of its own."""
    signature = _signature(task)
    try:
        arguments = dict(signature.bind(*args, **kwargs).arguments)
    except TypeError:
        return None
    for name, parameter in signature.parameters.items():
        if parameter.kind == Parameter.VAR_KEYWORD:
            arguments.update(arguments.pop(name, {}))
        elif parameter.kind in (Parameter.POSITIONAL_ONLY, Parameter.VAR_POSITIONAL) and name in kwargs:
            return None
    return None if _ARGS in arguments else arguments


def name_arguments(
    task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], *, has_header: bool
) -> dict[str, Any]:
    """Returns the payload. The values of `*args` are a list under the name of that parameter.

    Args:
        has_header: Whether a `Header` will say which arguments are positional, as a decorator may need to know.

    Raises:
        TypeError: The arguments do not fit the parameters.
        TypeError, ValueError: JSON cannot represent an argument.
    """
    try:
        _check_call(task, args, kwargs)
    except TypeError as error:
        raise TypeError(f"task {task.module_path}: {error}") from None
    arguments = _by_name(task, args, kwargs)
    if arguments is None or (args and is_decorated(task) and not has_header):
        arguments = {_ARGS: args, _KWARGS: kwargs}
    named = {}
    for name, value in arguments.items():
        try:
            named[name] = to_json(value)
        except (TypeError, ValueError) as error:
            raise type(error)(f"task {task.module_path}: argument '{name}' is not JSON: {error}") from None
    return named


def split_arguments(
    task: Task[..., Any], named: Mapping[str, Any], positional: int
) -> tuple[list[Any], dict[str, Any]]:
    """The inverse of `name_arguments`.

    Raises:
        TypeError: The arguments do not fit the parameters.
        ValueError: They would fit no function.
    """
    if _ARGS in named:
        args = named[_ARGS]
        kwargs = named.get(_KWARGS)
        if not (isinstance(args, list) and isinstance(kwargs, dict) and len(named) == 2):
            raise ValueError(f"expected only a list under '{_ARGS}' and an object under '{_KWARGS}'")
    else:
        args, kwargs = _split_named(task, named, positional)
    _check_call(task, args, kwargs)
    return args, kwargs


def is_misfit(task: Task[..., Any], error: TypeError) -> bool:
    """Whether a decorator could not call the task's function, because the arguments do not fit its parameters."""
    code = getattr(inspect.unwrap(task.func), "__code__", None)
    has_entered = any(frame.f_code is code for frame, _ in traceback.walk_tb(error.__traceback__))
    return not has_entered and str(error).startswith(f"{task.func.__qualname__}() ")


def _split_named(task: Task[..., Any], named: Mapping[str, Any], positional: int) -> tuple[list[Any], dict[str, Any]]:
    signature = _signature(task)
    kwargs = dict(named)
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
    return args, kwargs
