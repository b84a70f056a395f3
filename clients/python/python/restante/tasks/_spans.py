"""Where the modules `tracing` and `sentry` plug in. While one is not in use, it costs a comparison per job."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .sentry import Reporter
    from .tracing import Spans

active: Spans | None = None
sentry: Reporter | None = None
