"""The application for `restante-worker`. Importing it sets Django up, from `DJANGO_SETTINGS_MODULE`.

restante-worker restante.django.worker            # the backend `default`
restante-worker restante.django.worker:reports    # the backend `reports`
"""

import os

import django
from django.conf import settings
from django.core.management import call_command
from django.core.management.base import SystemCheckError

from ..tasks import Tasks
from ._api import task_backends
from ._backend import RestanteBackend

if not settings.configured and not os.environ.get("DJANGO_SETTINGS_MODULE"):
    raise SystemExit("restante-worker: error: set DJANGO_SETTINGS_MODULE to the project's settings, as manage.py does")
django.setup()
try:
    call_command("check", verbosity=0)
except SystemCheckError as error:
    raise SystemExit(str(error)) from None

_backends = {alias: task_backends[alias] for alias in task_backends}
_found: dict[str, Tasks] = {alias: it.tasks for alias, it in _backends.items() if isinstance(it, RestanteBackend)}
if not _found:
    raise SystemExit('restante-worker: error: no entry of the setting TASKS has "restante.django.RestanteBackend"')
# `restante-worker` looks for `tasks` by default, and suggests the other attributes if that is missing.
globals().update({"tasks": _found["default"], **_found} if "default" in _found else _found)
