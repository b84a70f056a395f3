"""The job and the producer of the Python frameworks. See frameworks.py."""

import os
import sys
import time
import traceback
from pathlib import Path


def record(event, name):
    with open("journal", "a") as journal:
        journal.write(f"{event} {name} {os.environ['WORKER']}\n")


def run(name):
    record("start", name)
    while os.path.exists("hold"):
        time.sleep(0.05)
    if name.startswith("retry") and not os.path.exists(name):
        Path(name).touch()
        raise ValueError("the first attempt fails")
    record("done", name)


def produce(send):
    """Calls `send` with each name and its delay in seconds."""
    for name in map(str.strip, sys.stdin):
        try:
            send(name, 2 if name.startswith("delayed") else None)
            print(name, flush=True)
        except Exception:
            traceback.print_exc()
