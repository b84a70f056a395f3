"""What the tests of `deploy/` share."""

import subprocess
import sys
from functools import partial

import harness

CHART = "deploy/helm/restante"

wait_until = partial(harness.wait_until, timeout=180, interval=0.3)


def run(*command, check=True, **options):
    """Returns the output of a command, or with `check=False` the completed process."""
    if "input" not in options:
        options["stdin"] = subprocess.DEVNULL
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, timeout=300, **options)
    if check and done.returncode != 0:
        sys.exit(f"{' '.join(map(str, command))} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout if check else done
