"""Finds the values that pydantic silently changes on their way through JSON."""

from __future__ import annotations

import dataclasses
import math
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import pydantic

MASK = b"**********"
"""What pydantic writes in place of a secret."""

_SECRETS = (pydantic.Secret, pydantic.SecretStr, pydantic.SecretBytes)
_Place = tuple[object, ...]


def losses(sent: object, received: object, *, only_secrets: bool = False) -> Iterator[tuple[str, str]]:
    """Yields the place and a description of each loss. It names no values, which may be secret.

    A mere difference is no loss: an `Any` arrives as plain JSON, and a serializer may round or omit on purpose.
    """
    for place, before, after in _differences((), sent, received):
        loss = _secret_loss(before, after) or (None if only_secrets else _type_loss(before, after))
        if loss:
            yield ".".join(map(str, place)), loss


def _secret_loss(sent: object, received: object) -> str | None:
    text = received.get_secret_value() if isinstance(received, _SECRETS) else received
    if isinstance(sent, _SECRETS) and isinstance(text, str | bytes) and text in (MASK, MASK.decode()):
        return f"a {type(sent).__name__} would arrive as asterisks; pass the secret's id, or its get_secret_value()"
    return None


def _type_loss(sent: object, received: object) -> str | None:
    if isinstance(sent, float) and not math.isfinite(sent) and not isinstance(received, float):
        advice = "annotate it as float, and in a model set ser_json_inf_nan='strings'"
        return f"{sent} would arrive as {received!r}; {advice}"
    kinds = type(sent), type(received)
    if kinds == (str, bytes) or (_is_record(sent) and _is_record(received) and _class(sent) is not _class(received)):
        advice = "annotate its own class, and give the members of a union a discriminator"
        return f"this {kinds[0].__name__} would arrive as {kinds[1].__name__}; {advice}"
    return None


def _is_record(value: object) -> bool:
    return isinstance(value, pydantic.BaseModel) or dataclasses.is_dataclass(value)


def _class(record: object) -> object:
    """`Page` and `Page[int]` are different classes if `Page` is a generic model."""
    return getattr(record, "__pydantic_generic_metadata__", {}).get("origin") or type(record)


def _differences(place: _Place, sent: object, received: object) -> Iterator[tuple[_Place, object, object]]:
    if _are_equal(sent, received):
        return
    yield place, sent, received
    members = _members(sent)
    arrived = _members(received)
    if isinstance(members, Mapping) and isinstance(arrived, Mapping):
        # The keys of an `Any` arrive as strings.
        arrived = {str(key): value for key, value in arrived.items()}
        pairs = [(key, member, arrived[str(key)]) for key, member in members.items() if str(key) in arrived]
    elif isinstance(members, list) and isinstance(arrived, list):
        pairs = [(index, *pair) for index, pair in enumerate(zip(members, arrived, strict=False))]
    else:
        return
    for key, before, after in pairs:
        yield from _differences((*place, key), before, after)


def _are_equal(sent: object, received: object) -> bool:
    try:
        return bool(sent == received)
    except (TypeError, ValueError):
        # An array has no truth value.
        return False


def _members(value: object) -> Mapping[Any, object] | list[object] | None:
    if isinstance(value, pydantic.RootModel):
        return _members(value.root)
    if isinstance(value, pydantic.BaseModel):
        return {**vars(value), **(value.model_extra or {})}
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    if isinstance(value, list | tuple | set | frozenset | deque):
        return list(value)
    return value if isinstance(value, Mapping) else None
