"""Runs the scenarios of the drill against one cluster, each on a thread.

main.py WORK [SCENARIO...]
"""

import logging
import sys
import threading
import traceback
from pathlib import Path

from harness import Cluster
from look_alikes import LOOK_ALIKES
from scene import Monitor, Scene
from standstills import STANDSTILLS

WORK = Path(sys.argv[1])
CHOSEN = sys.argv[2:]


def play(scenario, scene, failures):
    try:
        with scene:
            scenario(scene)
        print(f"ok      {scene.name}{scene.summary}", flush=True)
    except BaseException:
        print(f"FAILED  {scene.name}\n{traceback.format_exc()}{scene.report()}\n", flush=True)
        failures.append(scene.name)


def main():
    logging.basicConfig(filename=WORK / "workers.log", level=logging.WARNING)
    everything = STANDSTILLS + LOOK_ALIKES
    assert set(CHOSEN) <= {it.__name__ for it in everything}, f"some of these are no scenarios: {CHOSEN}"
    scenarios = [it for it in everything if not CHOSEN or it.__name__ in CHOSEN]
    failures = []
    with Cluster(auth=True, directory=WORK / "cluster") as cluster, Monitor(cluster) as monitor:
        scenes = [Scene(it.__name__, cluster, monitor, WORK) for it in scenarios]
        threads = [
            threading.Thread(target=play, args=[*it, failures], daemon=True)
            for it in zip(scenarios, scenes, strict=True)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        # This is the check of the look-alikes, which expect nothing.
        for problem in monitor.seen.values():
            if not any(scene.expects(problem) for scene in scenes):
                print(f"FALSE ALARM  {problem['code']}: {problem['message']}")
                failures.append(f"the false alarm {problem['code']}")
        assert not failures, f"failed: {', '.join(failures)}"
        monitor.wait_until("the work is healthy", lambda status: status["work_health"] == "healthy")
    standstills = sum(it in STANDSTILLS for it in scenarios)
    print(f"{standstills} standstills were resolved, and {len(scenarios) - standstills} look-alikes raised nothing")


main()
