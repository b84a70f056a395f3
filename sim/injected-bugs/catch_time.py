#!/usr/bin/env python3
"""Measures the CPU time that generated seeds need to catch injected bugs.

SIMULATOR is a build with all patches, such as the `target/injected-bugs/restante-sim` that `run` leaves. The bugs are drawn at
random, so the same --draw compares two builds on the same bugs. A bug that is caught early is searched for again, up to five times
within a minute, and its time is the mean.
"""

import argparse
import math
import os
import random
import re
import resource
import statistics
import subprocess
import tempfile
from pathlib import Path

PATCHES = Path(__file__).parent
CATCHES_MAX = 5
REPEAT_SECONDS = 60


def children_cpu() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def search(simulator: str, bug: str, first_seed: int, seconds: float) -> tuple[float, int | None, int]:
    """Searches for at most `seconds` of CPU time. Returns the time used, the first failing seed if any, and the exit code."""
    limit = math.ceil(seconds)
    before = children_cpu()
    with tempfile.TemporaryDirectory() as save:
        ended = subprocess.run(
            [simulator, "search", "--seeds", f"{first_seed}..", "--jobs", "1", "--save", save],
            env={**os.environ, "RESTANTE_INJECTED_BUG": bug},
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_CPU, (limit, limit)),
            capture_output=True,
            encoding="utf-8",
            errors="replace",
        )
    failed = re.search(r"^seed (\d+) failed", ended.stdout, re.MULTILINE)
    return children_cpu() - before, int(failed[1]) if failed else None, ended.returncode


def is_catch(simulator: str, bug: str, seed: int, exit_code: int) -> bool:
    """Applies the rules of `run`: the seed passes without the bug, and a liveness failure counts only if the patch expects one."""
    expects_stall = "\nStalls: yes\n" in (PATCHES / f"{bug}.patch").read_text()
    if exit_code not in ((1, 2, 3) if expects_stall else (1, 3)):
        return False
    return subprocess.run([simulator, "run", "--seed", str(seed)], capture_output=True).returncode == 0


def measure(simulator: str, bug: str, seed: int, cap: float) -> tuple[float, list[int]]:
    """Returns the mean CPU seconds per catch, which is infinite for a miss, and the seeds that caught the bug."""
    spent = 0.0
    catches: list[int] = []
    while len(catches) < CATCHES_MAX and spent < (limit := min(cap, REPEAT_SECONDS) if catches else cap):
        seconds, failed, exit_code = search(simulator, bug, seed, limit - spent)
        spent += seconds
        if failed is None:
            break
        if is_catch(simulator, bug, failed, exit_code):
            catches.append(failed)
        seed = failed + 1
    return spent / len(catches) if catches else math.inf, catches


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("simulator")
    parser.add_argument("bugs", nargs="*", help="measure these instead of drawing any")
    parser.add_argument("--draw", type=int, default=0, help="the seed with which the bugs are drawn")
    parser.add_argument("--count", type=int, default=15, help="number of bugs to draw")
    parser.add_argument("--cap", type=float, default=300, help="CPU seconds after which a bug counts as missed")
    parser.add_argument("--first-seed", type=int, default=0)
    options = parser.parse_intermixed_args()
    names = sorted(patch.stem for patch in PATCHES.glob("*.patch") if patch.stem != "switch")
    times = []
    for bug in options.bugs or random.Random(options.draw).sample(names, options.count):
        seconds, catches = measure(options.simulator, bug, options.first_seed, options.cap)
        times.append(seconds)
        result = f"{seconds:6.1f} s, seeds {' '.join(map(str, catches))}" if catches else "missed"
        print(f"{bug:36} {result}", flush=True)
    print(f"median {statistics.median(times):.1f} CPU seconds; {times.count(math.inf)} of {len(times)} missed")


if __name__ == "__main__":
    main()
