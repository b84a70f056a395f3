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
    module, _, attribute = name.rpartition(".")
    # The module may also have copies with other options, from `using`.
    found = {key: task for key, task in _tasks_in(module).items() if task.module_path == name}
    return found.get(attribute) or next(iter(found.values()), None)


def all_tasks() -> list[Task[..., Any]]:
    """Returns what `find_task` can find now, sorted by name."""
    names = {task.module_path for module in list(sys.modules) for task in _tasks_in(module).values()}
    return [task for name in sorted(names) if (task := find_task(name))]


def _tasks_in(module: str) -> dict[str, Task[..., Any]]:
    members = dict(getattr(sys.modules.get(module), "__dict__", {}))
    # `isinstance` would evaluate the module's lazy objects.
    return {key: value for key, value in members.items() if issubclass(type(value), Task)}
