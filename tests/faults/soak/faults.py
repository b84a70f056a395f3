"""The faults. Each is a context manager that injects one, yields a description, and repairs it."""

import os
import shutil
import signal
import time
from contextlib import contextmanager

from cluster import EDGE, MORTAL, SERVERS
from traffic import WORKERS

# Below the disk reserve, so sends are rejected.
FULL_DISK_FREE_BYTES = 24 << 20


class Faults:
    def __init__(self, cluster, random):
        self.cluster = cluster
        self.programs = cluster.runner.programs
        self.random = random
        # By P6, messages must flow during these.
        self.tolerated = [
            self.kill_leader,
            self.kill_two,
            self.lose_disk,
            self.freeze_leader,
            self.partition,
            self.deafen_leader,
            self.cut_off_clients,
            self.cut_off_store,
            self.slow_disks,
            self.hang_disk,
            self.fill_disk,
            self.kill_task_processes,
            self.kill_edge,
            self.cut_off_edge,
        ]
        self.outages = [self.kill_workers, self.kill_majority, self.fill_all_disks]

    def shuffled(self):
        faults = self.tolerated + self.outages
        return self.random.sample(faults, len(faults))

    def kill_all(self):
        return self._killed(SERVERS)

    def kill_leader(self):
        return self._killed([self._leader(MORTAL)])

    def kill_two(self):
        return self._killed(self.random.sample(MORTAL, 2))

    def kill_majority(self):
        return self._killed(MORTAL)

    def kill_edge(self):
        return self._killed([EDGE])

    def kill_workers(self):
        return self._killed(WORKERS)

    @contextmanager
    def kill_task_processes(self):
        self._await_burst()
        for name in ["python-worker", "node-worker"]:
            self.programs[name].kill(only_children=True)
        yield "their supervisors stay"

    @contextmanager
    def lose_disk(self):
        name = self.random.choice(MORTAL)
        with self._killed([name]):
            shutil.rmtree(self.cluster.data(name))
            yield name

    @contextmanager
    def freeze_leader(self):
        name = self._leader()
        self._await_burst()
        self.programs[name].process.send_signal(signal.SIGSTOP)
        try:
            yield name
        finally:
            self.programs[name].process.send_signal(signal.SIGCONT)

    def partition(self):
        minority = self._leader_and_follower()
        return self._cut(minority, sorted(set(SERVERS) - set(minority)))

    def deafen_leader(self):
        return self._cut(SERVERS, [self._leader()], both_ways=False)

    def cut_off_clients(self):
        return self._cut(["clients"], self._leader_and_follower())

    def cut_off_store(self):
        return self._cut(["store"], SERVERS)

    def cut_off_edge(self):
        return self._cut([EDGE], SERVERS)

    def slow_disks(self):
        return self._impaired(self._leader_and_follower(), "slow")

    def hang_disk(self):
        return self._impaired([self._leader()], "hang")

    def fill_disk(self):
        return self._filled([self._leader()])

    def fill_all_disks(self):
        return self._filled(SERVERS)

    def _leader(self, among=SERVERS):
        return self.cluster.lead(self.random.choice(among))

    def _leader_and_follower(self):
        leader, follower = self.random.sample(SERVERS, 2)
        return [self.cluster.lead(leader), follower]

    def _await_burst(self):
        """Waits until many messages are in flight. The senders start theirs at even seconds."""
        time.sleep(-time.time() % 2 + self.random.uniform(0, 0.15))

    @contextmanager
    def _killed(self, names):
        self._await_burst()
        for name in names:
            self.programs[name].kill()
        try:
            yield " ".join(names)
        finally:
            for name in names:
                self.programs[name].start()

    @contextmanager
    def _cut(self, sources, destinations, both_ways=True):
        links = {(source, destination) for source in sources for destination in destinations if source != destination}
        if both_ways:
            links |= {link[::-1] for link in links}
        self._await_burst()
        for link in links:
            self.cluster.network.cut(*link)
        try:
            yield f"{' '.join(sources)} | {' '.join(destinations)}"
        finally:
            for link in links:
                self.cluster.network.repair(*link)

    @contextmanager
    def _impaired(self, names, how):
        try:
            for name in names:
                self.cluster.disk_faults(name).write_text(how)
            yield " ".join(names)
        finally:
            for name in names:
                self.cluster.disk_faults(name).unlink(missing_ok=True)

    @contextmanager
    def _filled(self, names):
        fillers = [self.cluster.volume(name) / "filler" for name in names]
        try:
            for filler in fillers:
                with open(filler, "wb") as file:
                    os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(filler).free - FULL_DISK_FREE_BYTES)

            def has_noticed():
                full = [self.cluster.metrics(name).get('disk_condition{condition="full"}', 0) for name in names]
                return sum(full) > len(names) / 2

            self.cluster.runner.until("the servers notice their full disks", has_noticed)
            yield " ".join(names)
        finally:
            for filler in fillers:
                filler.unlink(missing_ok=True)
