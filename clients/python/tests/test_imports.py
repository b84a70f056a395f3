"""The modules of the package form no import cycle, counting imports in functions and under `TYPE_CHECKING`."""

import ast
import graphlib
from collections.abc import Iterator
from importlib.util import resolve_name
from pathlib import Path

import pytest

SOURCES = Path(__file__).parents[1] / "python"
MODULES = {
    ".".join(file.relative_to(SOURCES).with_suffix("").parts).removesuffix(".__init__"): file
    for file in sorted(SOURCES.rglob("*"))
    if file.suffix in (".py", ".pyi")
}


def imported_modules(file: Path) -> Iterator[str]:
    package = ".".join(file.parent.relative_to(SOURCES).parts)
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = resolve_name("." * node.level + (node.module or ""), package)
            for alias in node.names:
                submodule = f"{module}.{alias.name}"
                yield submodule if submodule in MODULES else module


def test_imports_form_no_cycle() -> None:
    imports = {module: list(imported_modules(file)) for module, file in MODULES.items()}
    assert "restante.tasks" in imports["restante"]
    try:
        graphlib.TopologicalSorter(imports).prepare()
    except graphlib.CycleError as error:
        cycle = " -> ".join(reversed(error.args[1]))
        pytest.fail(f"import cycle: {cycle}. Move what these modules share into a module that imports none of them")
