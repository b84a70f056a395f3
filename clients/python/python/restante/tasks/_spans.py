"""Where `restante.tasks.tracing` plugs in. While it is not in use, this costs one comparison per job."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .tracing import Spans

active: Spans | None = None
