"""Identifies a worker's code, so that the cluster does not offer it a job that the same code has declined."""

from __future__ import annotations

import functools
import hashlib
import inspect
from collections.abc import Iterable, Iterator
from pathlib import Path

# These entries of a pydantic schema differ between processes, and do not affect which arguments are accepted.
_IGNORED_KEYS = frozenset({"ref", "schema_ref", "metadata", "default", "serialization"})


def fingerprint(parts: Iterable[object]) -> str:
    """Hashes plain values and pydantic schemas. A function or a class stands for the file that defines it."""

    @functools.cache
    def digest(path: str) -> str:
        return hashlib.sha256(Path(path).read_bytes()).hexdigest()

    def texts(part: object) -> Iterator[str]:
        if isinstance(part, dict):
            is_schema = isinstance(part.get("type"), str)
            yield from texts([entry for entry in part.items() if not (is_schema and entry[0] in _IGNORED_KEYS)])
        elif isinstance(part, list | tuple):
            for member in part:
                yield from texts(member)
        elif isinstance(part, functools.partial):
            yield from texts(part.func)
        elif callable(part):
            try:
                yield digest(inspect.getfile(inspect.unwrap(part)))
            except (TypeError, ValueError, OSError):
                yield getattr(part, "__qualname__", type(part).__qualname__)
        elif isinstance(part, str | bytes | int | float | None):
            yield repr(part)

    return hashlib.sha256(ascii(list(texts(list(parts)))).encode()).hexdigest()[:32]
