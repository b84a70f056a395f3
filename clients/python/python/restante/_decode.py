"""Makes dataclasses of the dictionaries that the native module returns.

A field is read from the key of its name, or from that followed by `_ms`, unless it is `Annotated` with a function that
reads it from the whole dictionary. Durations arrive in milliseconds, and instants in milliseconds or RFC 3339.
"""

import dataclasses
import functools
import re
import types
import typing
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar

T = TypeVar("T")

_EPOCH = datetime.fromtimestamp(0, UTC)


def decode(result_type: type[T], data: Any) -> T:
    result: T = _decoder(typing.cast(Any, result_type))(data)
    return result


def snake_case(variant: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", variant).lower().replace("-", "_")


def variant(data: str | dict[str, Any]) -> tuple[str, Any]:
    """Splits a value of a Rust enum into its name in snake case and its contents."""
    name, contents = (data, None) if isinstance(data, str) else next(iter(data.items()))
    return snake_case(name), contents


def hexadecimal(number: int | None, digits: int) -> str | None:
    return None if number is None else f"{number:0{digits}x}"


def _duration(milliseconds: int) -> timedelta:
    return timedelta(milliseconds=min(milliseconds, timedelta.max.days * 86_400_000))


@functools.cache
def _decoder(annotation: Any) -> Callable[[Any], Any]:
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if annotation is timedelta:
        return _duration
    if annotation is datetime:
        return lambda data: datetime.fromisoformat(data) if isinstance(data, str) else _EPOCH + _duration(data)
    if origin is typing.Literal:
        return lambda data: variant(data)[0]
    if origin is list:
        item = _decoder(arguments[0])
        return lambda data: [item(each) for each in data]
    if origin in (types.UnionType, typing.Union):
        present = _decoder(arguments[0])
        return lambda data: None if data is None else present(data)
    if hasattr(annotation, "_decode"):
        return typing.cast(Callable[[Any], Any], annotation._decode)
    if isinstance(annotation, type) and dataclasses.is_dataclass(annotation):
        fields = [_field_decoder(field) for field in dataclasses.fields(annotation)]
        return lambda data: annotation(*(field(data) for field in fields))
    return lambda data: data


def _field_decoder(field: dataclasses.Field[Any]) -> Callable[[Any], Any]:
    name = field.name
    annotation = typing.cast(Any, field.type)
    if typing.get_origin(annotation) is typing.Annotated:
        annotation, read = typing.get_args(annotation)
        return lambda data: _decoder(annotation)(read(data))
    return lambda data: _decoder(annotation)(data[name if name in data else f"{name}_ms"])
