"""Finds the `restante` program that was installed with this package."""

from importlib.metadata import distribution
from pathlib import Path

__all__ = ["find_program"]


def find_program() -> Path:
    """Returns the absolute path of the program. The environment that has it need not be activated.

    Raises:
        FileNotFoundError: The program was removed after the installation.
    """
    candidates = [
        Path(file.locate()) for file in distribution("restante-server").files or [] if file.name == "restante"
    ]
    # `pip install --target` moves the program after it has recorded its path.
    candidates.append(Path(__file__).parents[1] / "bin/restante")
    for candidate in candidates:
        if candidate.is_file():
            return candidate.resolve()
    raise FileNotFoundError("the program of restante-server is missing; reinstall that package")
