"""Writes the blocking API, `restante._sync`, from the asyncio API, `restante._async`.

Run `python generate_sync.py` after changing the latter. A test fails if the result is out of date.
"""

import re
from pathlib import Path

PACKAGE = Path(__file__).parent / "python" / "restante"
WRITTEN_BY_HAND = {"__init__.py", "running.py", "waiting.py"}
REPLACEMENTS = [
    (r"    def __await__.*\n.*\n\n", ""),
    (r"\bGenerator, (.*\n.*\nfrom typing import )Any, ", r"\1"),
    (r"\b(async|await) ", ""),
    (r"__a(enter|exit|iter|next)__", r"__\1__"),
    (r"\b_async_enqueuer\b", "_enqueuer"),
    (r"\bAsyncIterator\b", "Iterator"),
    (r"\bStopAsyncIteration\b", "StopIteration"),
    (r" *@opening\n", ""),
    (r"\bopening, (?=wait\n)", ""),
    (r"\brestante\.aio\.connect\b", "restante.connect"),
]


def generate() -> dict[Path, str]:
    """Returns the text of each generated file."""
    files = {}
    for source in sorted((PACKAGE / "_async").glob("*.py")):
        if source.name not in WRITTEN_BY_HAND:
            text = source.read_text()
            for pattern, replacement in REPLACEMENTS:
                text = re.sub(pattern, replacement, text)
            notice = f"# Generated from _async/{source.name} by generate_sync.py. Do not edit.\n# fmt: off\n"
            files[PACKAGE / "_sync" / source.name] = notice + text
    return files


if __name__ == "__main__":
    for path, text in generate().items():
        path.write_text(text)
