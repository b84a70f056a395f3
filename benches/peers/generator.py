"""Runs the load generator that setup.sh builds, for the other benchmark scripts."""

import json
import os
import subprocess
import sys

from .table import COUNTERS, field, warnings
from .tasks import HOME

PROGRAM = HOME / "target/release/peers"


def generate(binary, target, workload, *options):
    """Returns the result of one workload on new servers, with `cpu_us` as their CPU time per delivered message.

    `binary` is the Restante server. Raises `RuntimeError` if the run failed, or if any message did.
    """
    if not PROGRAM.exists():
        raise SystemExit(f"{PROGRAM} does not exist: set PEERS_HOME, and run `benches/peers/setup.sh mqtt`")
    # Writeback from the previous measurement must not overlap this one.
    os.sync()
    environment = {**os.environ, "RESTANTE": os.path.abspath(binary)}
    run = subprocess.run([PROGRAM, target, workload, *map(str, options)], env=environment, stdout=subprocess.PIPE)
    if not run.stdout:
        raise RuntimeError(f"{target}, {workload}: the load generator exited with {run.returncode} and no result")
    result = json.loads(run.stdout)
    problems = "; ".join(warnings(result))
    if run.returncode or any(field(result, counter) for counter in COUNTERS):
        raise RuntimeError(f"{target}, {workload}: {problems}")
    if problems:
        print(f"warning: {target}, {workload}: {problems}", file=sys.stderr)
    return {**result, "cpu_us": 1e6 * result["usage"]["broker_cpu_s"] / result["delivered"]}
