"""Gives equal sets equal JSON.

The order of a set differs between processes, but unique keys, idempotency keys and chains compare payloads.
"""

import json
from collections import deque
from typing import Any


def has_set(schema: object) -> bool:
    """Whether a core schema of pydantic has a set at any depth."""
    if isinstance(schema, dict):
        kind = schema.get("type")
        return (isinstance(kind, str) and kind in ("set", "frozenset")) or any(map(has_set, schema.values()))
    return isinstance(schema, list | tuple) and any(map(has_set, schema))


def sort_sets(value: object, payload: bytes) -> bytes:
    """Sorts the arrays that stand for sets in `payload`, which is the JSON of `value`."""
    written = json.loads(payload)
    _sort(value, written)
    return _text(written).encode()


def _sort(value: object, written: Any) -> None:
    if isinstance(written, list) and isinstance(value, list | tuple | deque | set | frozenset):
        for member, item in zip(value, written, strict=False):
            _sort(member, item)
        if isinstance(value, set | frozenset):
            written.sort(key=_text)
    elif isinstance(written, dict) and isinstance(value, dict):
        # The keys have become strings, and have kept their order.
        for member, item in zip(value.values(), written.values(), strict=False):
            _sort(member, item)
    elif isinstance(written, dict):
        for name, item in written.items():
            _sort(getattr(value, name, None), item)


def _text(written: object) -> str:
    return json.dumps(written, separators=(",", ":"), ensure_ascii=False)
