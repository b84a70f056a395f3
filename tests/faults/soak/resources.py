"""Decides whether the servers' use of resources levels off during the calm phase."""

from statistics import median
from typing import NamedTuple

MIB = 1 << 20
# The cluster remembers ended consumers for 15 minutes, so the faults affect memory for that long.
SETTLING_SECONDS = 16 * 60
# A server keeps an hour of statistics in memory, and an hour of request results on disk. Both grow until then.
WARM_UP_SECONDS = 61 * 60
SHORTEST_WINDOW_SECONDS = 15 * 60


class Resource(NamedTuple):
    title: str
    unit: int
    # By how many units the median may rise from the first third of the window to the last.
    allowance: float
    # Whether it moves between the servers with their clients, so that only the sum can be judged.
    is_summed: bool = False


RESOURCES = {
    "memory": Resource("Anonymous memory, MiB", MIB, 2),
    "descriptors": Resource("Descriptors, without those of data files", 1, 12, is_summed=True),
    "files": Resource("Open data files", 1, 16),
    "disk": Resource("Disk, MiB", MIB, 12),
    "catalog": Resource("Catalog, KiB", 1024, 128),
    "objects": Resource("Clients, producers, consumers, queues, topics, exchanges and bindings", 1, 50),
}


class Trend(NamedTuple):
    resource: str
    server: str
    # The median of each third of the window.
    thirds: list[float]
    is_judged: bool

    @property
    def verdict(self):
        if not self.is_judged:
            return "not judged"
        return "rising" if self.thirds[-1] - self.thirds[0] > RESOURCES[self.resource].allowance else "level"


def window(samples, calm_start, calm_end):
    """Returns the start and the end of the time to judge, or `None` if the run is too short."""
    starts = [it["started"] for it in samples if "server" in it and calm_start <= it["time"] <= calm_end]
    start = max(calm_start + SETTLING_SECONDS, min(starts, default=calm_end) + WARM_UP_SECONDS)
    return (start, calm_end) if calm_end - start >= SHORTEST_WINDOW_SECONDS else None


def trends(samples, calm_start, calm_end):
    judged = window(samples, calm_start, calm_end)
    start, end = judged or (calm_start, calm_end)
    samples = [it for it in samples if "server" in it and start <= it["time"] < end]
    for name, resource in RESOURCES.items():
        found = []
        for server in sorted({it["server"] for it in samples}):
            own = [it for it in samples if it["server"] == server and name in it]
            thirds = [[], [], []]
            for sample in own:
                thirds[int(3 * (sample["time"] - start) / (end - start))].append(sample[name] / resource.unit)
            if all(thirds):
                is_warm = name != "memory" or start - own[-1]["started"] >= 3600
                found.append(Trend(name, server, [median(third) for third in thirds], bool(judged) and is_warm))
        if resource.is_summed and found:
            found = [Trend(name, "all", [sum(it.thirds[third] for it in found) for third in range(3)], bool(judged))]
        yield from found


def failures(samples, calm_start, calm_end):
    if not window(samples, calm_start, calm_end):
        return []
    judged = [trend for trend in trends(samples, calm_start, calm_end) if trend.is_judged]
    unmeasured = RESOURCES.keys() - {trend.resource for trend in judged}
    return [f"rising: {it.resource} of {it.server}" for it in judged if it.verdict == "rising"] + [
        f"not measured: {name}" for name in sorted(unmeasured)
    ]
