"""What the tests of `deploy/` share."""

import subprocess
import sys
import time

CHART = "deploy/helm/restante"


def run(*command, check=True, **options):
    """Returns the output of a command, or with `check=False` the completed process."""
    if "input" not in options:
        options["stdin"] = subprocess.DEVNULL
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, timeout=300, **options)
    if check and done.returncode != 0:
        sys.exit(f"{' '.join(map(str, command))} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout if check else done


def until(what, condition, seconds=180):
    """Returns the first true value of `condition`. `what` describes it, and may be a function."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {what() if callable(what) else what}")
        time.sleep(0.3)
    return value
