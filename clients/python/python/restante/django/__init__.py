"""A backend for Django's Tasks API, in Django 6.0 and later, or in Django 5.2 with the package `django-tasks`.

    TASKS = {"default": {"BACKEND": "restante.django.RestanteBackend"}}

Its worker is `restante-worker restante.django.worker`. The guide is docs/how-to/use-django.md.
"""

from ._backend import RestanteBackend, prepare, step
from ._task import JobOptions, with_options

__all__ = ["JobOptions", "RestanteBackend", "prepare", "step", "with_options"]
