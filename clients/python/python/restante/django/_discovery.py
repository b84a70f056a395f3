"""Finds tasks by name. Anyone who can send to a queue chooses that name, so nothing is ever imported because of it."""

from __future__ import annotations

import importlib
import pkgutil
import sys
from collections.abc import Iterable
from typing import Any

from django.apps import apps
from django.conf import settings
from django.urls import get_resolver
from django.utils.module_loading import module_has_submodule

from ._api import Task


def import_tasks(modules: Iterable[str]) -> None:
    """Imports `modules`, the `tasks` of each installed app with their submodules, and the URLconf with its views."""
    of_apps = [f"{app.name}.tasks" for app in apps.get_app_configs() if module_has_submodule(app.module, "tasks")]
    for name in [*modules, *of_apps]:
        path = getattr(importlib.import_module(name), "__path__", [])
        for submodule in pkgutil.walk_packages(path, f"{name}."):
            if not submodule.name.endswith(".__main__"):
                importlib.import_module(submodule.name)
    if getattr(settings, "ROOT_URLCONF", None):
        _ = get_resolver().url_patterns


def find_task(name: str) -> Task[..., Any] | None:
    """Returns the object that `@task` has made of the function `name`, if its module is imported."""
    module = sys.modules.get(name.rpartition(".")[0])
    # `isinstance` would evaluate the module's lazy objects.
    tasks = (value for value in list(getattr(module, "__dict__", {}).values()) if issubclass(type(value), Task))
    return next((task for task in tasks if task.module_path == name), None)
