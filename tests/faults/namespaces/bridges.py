"""The cases that `tests/faults/namespaces/bridges` runs: bridges.py [CASE...].

Each case starts an edge server and a cluster of three in network namespaces, 100 ms apart. As behind NAT, only the edge can open
connections. The bridge `up` carries topics to the cluster's queue `up`, and the bridge `down` moves the cluster's queue `down` to the
edge. In the end each queue must hold every message that had a publish ack, exactly once and in order.
"""

import contextlib
import json
import shutil
import sys
import time

from harness import Cluster, Failure
from network import Network, namespace, run_cases

HUB = ("a", "b", "c")
EDGE = "edge"
PORT = 9400
TIMEOUT_SECONDS = 90
PAYLOAD_BYTES = 256


class Sites:
    def __init__(self, stack):
        self.network = Network(stack, [*HUB, EDGE, "client"], delay=0.05, distant=EDGE)
        self.edge_syns = 0
        self.network.drops = [self._is_blocked]
        self.is_cut = False
        self.hub = stack.enter_context(self._cluster(HUB, []))
        urls = "".join(f",url=restante://{address}" for address in self.hub.addresses.values())
        self.edge = stack.enter_context(self._cluster([EDGE], [f"--remote=name=hub{urls}"]))
        self.sent = {"up": 0, "down": 0}
        self.hub.run("queue", "create", "up")
        self.hub.run("queue", "subscribe", "up", "site1.>", "--when-full", "reject")
        for cluster in (self.hub, self.edge):
            cluster.run("queue", "create", "down")
        self.edge.run("bridge", "create", "up", "--from", "topic:sensors.>", "--to", "hub", "--prefix", "site1")
        self.edge.run("bridge", "create", "down", "--from", "hub/queue:down", "--to", "queue:down")

    def _cluster(self, names, arguments):
        addresses = {name: f"{self.network.ips[name]}:{PORT}" for name in names}
        cluster = Cluster(names, addresses=addresses, arguments=["--insecure", *arguments], timeout=TIMEOUT_SECONDS)
        for name in names:
            cluster[name].wrapper = ["ip", "netns", "exec", namespace(name)]
        return cluster

    def _is_blocked(self, packet):
        is_outbound = packet.source == EDGE and packet.destination in HUB
        is_inbound = packet.source in HUB and packet.destination == EDGE
        self.edge_syns += is_outbound and packet.is_syn
        return (is_inbound and packet.is_syn) or (self.is_cut and (is_outbound or is_inbound))

    def _lines(self, bridge, count):
        first = self.sent[bridge]
        self.sent[bridge] += count
        return "".join(f"{number} ".ljust(PAYLOAD_BYTES, "x") + "\n" for number in range(first, first + count))

    def send(self, up, down):
        """Sends this many messages in each direction."""
        self.edge.run("publish", "sensors.heat", "--lines", input=self._lines("up", up))
        self.hub.run("queue", "send", "down", "--lines", input=self._lines("down", down))

    def destination(self, bridge):
        return self.hub if bridge == "up" else self.edge

    def arrived(self, bridge):
        return self.destination(bridge).query("queue", "show", bridge)["stats"]["ready"]

    def await_arrivals(self, bridge, count):
        self.edge.wait_until(
            lambda: f"{count} messages have crossed: {self.edge.run('bridge', 'show', bridge).stdout}",
            lambda: self.arrived(bridge) >= count,
        )

    def await_wait(self, bridge, reason):
        """Waits until the bridge waits for `reason`, or runs if that is `None`."""
        def current():
            return (self.edge.query("bridge", "show", bridge).get("wait") or {}).get("reason")
        self.edge.wait_until(lambda: f"{bridge} waits for {reason}, not {current()}", lambda: current() == reason)

    def check(self, bridge, expected=None):
        """Waits for the bridge, and compares its queue with the `expected` numbers, by default all."""
        expected = list(range(self.sent[bridge]) if expected is None else expected)
        self.await_arrivals(bridge, len(expected))
        output = self.destination(bridge).run("export", "--queue", bridge).stdout
        numbers = [int(line["payload"].split()[0]) for line in map(json.loads, output.splitlines()) if "payload" in line]
        if numbers != expected:
            at = next((at for at, pair in enumerate(zip(numbers, expected)) if pair[0] != pair[1]), len(expected))
            raise Failure(f"{bridge} has {numbers[at:at + 5]} at position {at}, and should have {expected[at:at + 5]}")

    def check_both(self):
        for bridge in self.sent:
            self.check(bridge)
        return f"{self.sent['up']} and {self.sent['down']} messages crossed once and in order"


def cuts(sites):
    """The line drops every packet in the middle of a transfer, for longer than the heartbeat timeout."""
    for _ in range(3):
        before = sites.sent["up"]
        sites.send(10_000, 3000)
        sites.await_arrivals("up", before + 1)
        sites.is_cut = True
        sites.send(1000, 1000)
        for bridge in sites.sent:
            sites.await_wait(bridge, "unreachable")
        sites.is_cut = False
    return sites.check_both()


def kills(sites):
    """The edge, the cluster's leader and the whole cluster are killed in the middle of a transfer."""
    for cluster, names in ((sites.edge, [EDGE]), (sites.hub, [sites.hub.leader()]), (sites.hub, HUB)):
        before = sites.sent["up"]
        sites.send(10_000, 3000)
        sites.await_arrivals("up", before + 1)
        cluster.kill(*names)
        cluster.start()
        cluster.wait_until_ready()
    return sites.check_both()


def long_outage(sites):
    """The outage lasts until `status` reports it."""
    sites.is_cut = True
    sites.send(50_000, 10_000)
    def problems():
        return {problem["code"] for problem in sites.edge.status()["problems"]}
    sites.edge.wait_until("the edge reports the outage", lambda: "bridge_waiting" in problems(), interval=1)
    sites.is_cut = False
    summary = sites.check_both()
    sites.edge.wait_until("the problem has ended", lambda: "bridge_waiting" not in problems(), interval=1)
    return summary


def full_and_deleted_destination(sites):
    sites.hub.run("queue", "set", "up", "--max-messages", 100)
    sites.edge.run("queue", "delete", "down", "--yes")
    sites.send(5000, 5000)
    sites.await_wait("up", "full")
    sites.await_wait("down", "missing")
    sites.hub.run("queue", "set", "up", "--max-messages", 100_000)
    sites.edge.run("queue", "create", "down")
    return sites.check_both()


def oversized_message(sites):
    sites.hub.kill(*HUB)
    for name in HUB:
        sites.hub[name].arguments += ["--max-payload", "1KiB"]
    sites.hub.start()
    sites.send(100, 1)
    sites.edge.run("publish", "sensors.image", "x" * 2000)
    sites.send(100, 1)
    summary = sites.check_both()
    if (count := sites.edge.query("queue", "show", "$bridge/up.inbox.dlq")["stats"]["ready"]) != 1:
        raise Failure(f"there are {count} dead letters instead of 1")
    return summary


def restored_origin(sites):
    """The new messages of the restored edge take offsets that the cluster has already passed."""
    backup = sites.edge.directory / "backup"
    sites.send(20, 1)
    sites.await_arrivals("up", 20)
    sites.edge.wait_until("the buffer is empty", lambda: sites.edge.query("bridge", "show", "up")["source"]["unsent"] == 0)
    sites.edge.run("backup", backup)
    sites.send(50, 1)
    sites.await_arrivals("up", 70)
    sites.edge.kill(EDGE)
    shutil.rmtree(sites.edge[EDGE].data)
    sites.edge.run("restore", backup, "--data", sites.edge[EDGE].data)
    sites.edge.start()
    sites.send(80, 1)
    if (state := sites.edge.query("bridge", "show", "up")["state"]) != "paused":
        raise Failure(f"the restored bridge is {state}")
    sites.edge.api("POST", "bridges/up/resume")
    sites.check("up")
    return "none of 80 new messages was skipped"


def slow_line(sites):
    """Each bridge in turn fills a line of 64 kbit/s for half a minute. Neither may open another connection."""
    rate = 8000
    count = 30 * rate // PAYLOAD_BYTES
    for bridge in sites.sent:
        sites.await_wait(bridge, None)
    for name in HUB:
        sites.network.limit(EDGE, name, rate)
    syns = sites.edge_syns
    shares = []
    for bridge, counts in (("up", (count, 0)), ("down", (0, count))):
        start = time.monotonic()
        sites.send(*counts)
        sites.await_arrivals(bridge, count)
        shares.append(f"{count * PAYLOAD_BYTES / rate / (time.monotonic() - start):.0%}")
    if sites.edge_syns != syns:
        raise Failure("a bridge has lost its connection")
    return f"{sites.check_both()}; their payloads took {' and '.join(shares)} of the line"


CASES = (cuts, kills, long_outage, full_and_deleted_destination, oversized_message, restored_origin, slow_line)


def run(case):
    with contextlib.ExitStack() as stack:
        return case(Sites(stack))


if __name__ == "__main__":
    run_cases(CASES, run, sys.argv[1:])
