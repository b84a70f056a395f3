"""Puts the `restante` program into the wheel. README.md describes the environment variables."""

import json
import os
import re
import subprocess
import sysconfig
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class ProgramHook(BuildHookInterface[Any]):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        program = os.environ.get("RESTANTE_WHEEL_PROGRAM") or compile_program(Path(self.root).parents[2])
        if not (os.path.isabs(program) and os.path.isfile(program) and os.access(program, os.X_OK)):
            raise ValueError(f"RESTANTE_WHEEL_PROGRAM must be the absolute path of an executable file, not {program}")
        platform = os.environ.get("RESTANTE_WHEEL_PLATFORM") or re.sub(r"[-.]", "_", sysconfig.get_platform())
        build_data.update(pure_python=False, tag=f"py3-none-{platform}", shared_scripts={program: "restante"})


def compile_program(workspace: Path) -> str:
    """Builds the program for this machine, and returns its path."""
    command = ["cargo", "build", "--release", "--locked", "--package=restante"]
    command.append("--message-format=json-render-diagnostics")
    try:
        output = subprocess.run(command, cwd=workspace, stdout=subprocess.PIPE, check=True).stdout
    except FileNotFoundError:
        raise RuntimeError(
            "cargo is not installed: get Rust from https://rustup.rs, or set RESTANTE_WHEEL_PROGRAM to a built server"
        ) from None
    (program,) = filter(None, (json.loads(line).get("executable") for line in output.splitlines()))
    return str(program)
