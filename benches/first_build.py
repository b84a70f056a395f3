#!/usr/bin/env python3
"""Measures the CPU time of the README's two commands, and checks it against their budgets.

    benches/first_build.py [--rounds N] [--baseline-seconds CPU_SECONDS]

Each command runs in a fresh clone of HEAD, after its dependencies are downloaded. Its CPU time is divided by that of
`cargo build --release` in release 0.2.0, commit 653179b7:

    cargo run -- demo     at most 0.72
    cargo test            at most 1.44

A round takes about 20 minutes on two cores, and needs an idle machine with ports 8080 to 8082 free.

Needs only Python 3, Git and Rust. Prints one JSON object per measurement, and exits with 1 if a command fails or a median
exceeds its budget.
"""

import argparse
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time

from common import REPOSITORY, report

BASELINE = "653179b7"
# They were 0.6 and 1.2 for the features of 0.2. Release 0.3 allows 20 % more for what it has added.
BUDGETS = {"cargo run -- demo": 0.72, "cargo test": 1.44}

# These variables would share a build between the clones, or change its profile.
BUILD_VARIABLES = ("CARGO_TARGET_DIR", "CARGO_BUILD_", "CARGO_INCREMENTAL", "CARGO_PROFILE_", "RUSTC_WRAPPER", "RUSTFLAGS")
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(BUILD_VARIABLES)}


def run(command, directory):
    """Runs a command, and returns its CPU and elapsed seconds. Exits with its output if it fails."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    start = time.monotonic()
    ran = subprocess.run(command, cwd=directory, env=ENVIRONMENT, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                         stderr=subprocess.STDOUT, text=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if ran.returncode != 0:
        sys.exit(f"{ran.stdout}\n`{' '.join(command)}` failed with exit code {ran.returncode}")
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, time.monotonic() - start


def measure(command, commit):
    """Runs a command in a fresh clone of `commit`, and returns its CPU seconds."""
    with tempfile.TemporaryDirectory(prefix="restante-clone-") as clone:
        run(["git", "clone", str(REPOSITORY), "."], clone)
        run(["git", "checkout", "--detach", commit], clone)
        run(["cargo", "fetch", "--locked"], clone)
        cpu_seconds, seconds = run(command.split(), clone)
    report(command, commit=commit, cpu_seconds=cpu_seconds, seconds=seconds)
    return cpu_seconds


def one_round(baseline_seconds):
    """Returns each command's CPU time as a ratio to the baseline's."""
    baseline_seconds = baseline_seconds or measure("cargo build --release", BASELINE)
    return {command: measure(command, "HEAD") / baseline_seconds for command in BUDGETS}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=1, help="rounds of all measurements, in alternation (default: 1)")
    parser.add_argument("--baseline-seconds", type=float, metavar="CPU_SECONDS",
                        help="the baseline's CPU time from an earlier run on this machine, instead of building it")
    arguments = parser.parse_args()
    if arguments.rounds < 1 or arguments.baseline_seconds is not None and arguments.baseline_seconds <= 0:
        parser.error("the rounds and the seconds must be positive")
    rounds = [one_round(arguments.baseline_seconds) for _ in range(arguments.rounds)]
    exceeded = []
    for name in rounds[0]:
        ratios = [ratios[name] for ratios in rounds]
        median = statistics.median(ratios)
        report(name, ratio=median, lowest=min(ratios), highest=max(ratios))
        if median > BUDGETS[name]:
            exceeded.append(f"`{name}` takes {median:.2f} of the baseline's CPU time; its budget is {BUDGETS[name]}")
    if exceeded:
        sys.exit("\n".join(exceeded))


if __name__ == "__main__":
    main()
