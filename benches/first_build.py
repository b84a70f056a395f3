#!/usr/bin/env python3
"""Measures the CPU time of the README's two commands, and checks it against their budgets.

    benches/first_build.py [--rounds N]

The commands run in the README's order in a fresh clone, after its dependencies are downloaded. They share one build, so
the figure for `cargo test` includes that of the demo. HEAD may take 1.15 times the CPU time of release 0.3.0.

A round takes about 30 minutes on two cores, and needs an idle machine with ports 8080 to 8082 free. The speed of a
virtual machine can change by more than the budget within one round, so judge by the median of several.

Needs only Python 3, Git and Rust. Prints one JSON object per measurement, and exits with 1 if a command fails or a median
exceeds its budget.
"""

import argparse
import os
import resource
import subprocess
import sys
import tempfile
import time

from common import REPOSITORY, alternating, ratios, report, spread

BASELINE = "5ce99e8e"
COMMANDS = ["cargo run -- demo", "cargo test"]
# This is the allowance for all of release 0.4. Do not raise it.
BUDGET = 1.15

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


def measure(commit):
    """Runs the commands in a fresh clone of `commit`, and yields each with the CPU seconds up to its end."""
    with tempfile.TemporaryDirectory(prefix="restante-clone-") as clone:
        run(["git", "clone", str(REPOSITORY), "."], clone)
        run(["git", "checkout", "--detach", commit], clone)
        run(["cargo", "fetch", "--locked"], clone)
        total = 0
        for command in COMMANDS:
            cpu_seconds, seconds = run(command.split(), clone)
            report(command, commit=commit, cpu_seconds=cpu_seconds, seconds=seconds)
            total += cpu_seconds
            yield command, total


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="rounds of all measurements, in alternation (default: 3)")
    rounds = parser.parse_args().rounds
    if rounds < 1:
        parser.error("--rounds must be positive")
    totals = {command: {BASELINE: [], "HEAD": []} for command in COMMANDS}
    for order in alternating([BASELINE, "HEAD"], rounds):
        for commit in order:
            for command, total in measure(commit):
                totals[command][commit].append(total)
    exceeded = []
    for command, by_commit in totals.items():
        ratio = spread(ratios(by_commit["HEAD"], by_commit[BASELINE]))
        report(command, ratio=ratio)
        if ratio["median"] > BUDGET:
            exceeded.append(f"`{command}` takes {ratio['median']:.2f} of the baseline's CPU time; its budget is {BUDGET}")
    if exceeded:
        sys.exit("\n".join(exceeded))


if __name__ == "__main__":
    main()
