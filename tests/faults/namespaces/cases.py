"""The network cases that `tests/faults/namespaces/run` runs: cases.py [CASE...].

Each case starts three servers with default settings, and then checks in turn that:

1. sends resume while its fault affects one server;
2. no server claims to be ready, and `restante status` fails, once a fault stops the whole cluster;
3. after healing, sends resume and every send that had a publish ack is in the inbox exactly once, in order.
"""

import contextlib
import http.client
import itertools
import json
import subprocess
import sys
import time

from harness import Cluster, Failure
from network import Network, namespace, run_cases

SERVERS = ("a", "b", "c")
CLIENT = "client"
PORT = 9400
# How long any one condition may take. A correct server needs a few seconds.
TIMEOUT_SECONDS = 30
# Larger than one packet, so that an MTU black hole stops every send.
PAYLOAD_BYTES = 3000


class RoutedCluster(Cluster):
    """Three servers in the namespaces of a `Network`, and a client `me` that sends to itself."""

    def __init__(self, network, delay):
        addresses = {server: f"{network.ips[server]}:{PORT}" for server in SERVERS}
        super().__init__(SERVERS, addresses=addresses, arguments=["--insecure"], timeout=TIMEOUT_SECONDS)
        for server in SERVERS:
            self[server].wrapper = ["ip", "netns", "exec", namespace(server)]
        self.network = network
        # A short timeout keeps a request that hangs from hiding the moment at which sends resume.
        self.request_timeout = 0.25 + 20 * delay
        self.acked = []
        self.numbers = itertools.count()

    def heal(self):
        self.network.drops = []
        self.start()

    def cli(self, *arguments, servers=SERVERS, timeout=TIMEOUT_SECONDS):
        addresses = ",".join(self.addresses[server] for server in servers)
        try:
            return self.run(*arguments, "--servers", addresses, check=False, timeout=timeout)
        except subprocess.TimeoutExpired:
            raise Failure(f"`restante {arguments[0]}` did not finish within {timeout} s") from None

    def try_request(self, server, path, body=None):
        """Returns the status code and the body of the response, or `None` and no bytes if there is none."""
        with contextlib.closing(http.client.HTTPConnection(self.addresses[server], timeout=self.request_timeout)) as connection:
            try:
                method, data = ("POST", json.dumps(body).encode()) if body else ("GET", None)
                connection.request(method, path, data, {"Content-Type": "application/json"})
                response = connection.getresponse()
                return response.status, response.read()
            except (OSError, http.client.HTTPException):
                return None, b""

    def readiness(self, server):
        return self.try_request(server, "/health/ready")[0]

    def leadership(self):
        """Waits until all servers are ready and agree, and returns the leader and its term."""
        def agreed():
            if any(self.readiness(server) != 200 for server in SERVERS):
                return None
            statuses = [json.loads(self.try_request(server, "/v1/status")[1] or "{}") for server in SERVERS]
            views = {(status.get("leader"), status.get("term")) for status in statuses}
            return views.pop() if len(views) == 1 and statuses[0].get("leader") else None
        return self.wait_until("all servers are ready and know the leader", agreed)

    def next_payload(self):
        return f"{next(self.numbers)} ".ljust(PAYLOAD_BYTES, "x")

    def send(self, server):
        """Sends one message over HTTP, and returns whether it has a publish ack."""
        payload = self.next_payload()
        is_acked = self.try_request(server, "/v1/messages", {"from": "me", "to": "me", "payload": payload})[0] == 201
        if is_acked:
            self.acked.append(payload)
        return is_acked

    def await_sends(self, servers):
        """Waits until each of `servers` accepts sends, twice in a row, and returns the seconds that this took."""
        start = time.monotonic()

        def all_accept():
            # Try every server even if one fails: a server notices some faults only when it has something to forward.
            return all([self.send(server) for server in servers])
        self.wait_until(f"{' and '.join(servers)} accept sends", lambda: all_accept() and all_accept())
        return time.monotonic() - start

    def await_unhealthy(self):
        """Keeps sending until every running server has reported that it is not ready, and `status` has failed."""
        ready = set(self.processes)

        def none_is_ready():
            for server in sorted(self.processes):
                if self.readiness(server) == 503:
                    ready.discard(server)
                else:
                    self.send(server)
            return not ready
        self.wait_until("every server of the stopped cluster reports 503 at /health/ready", none_is_ready)

        def status_fails():
            self.send(min(self.processes))
            return self.cli("status", "--timeout", "3s").returncode != 0
        self.wait_until("`restante status` fails for the stopped cluster", status_fails)

    def check_inbox(self):
        peek = self.cli("peek", "me", "--count", "1000000", "--json")
        if peek.returncode:
            raise Failure(f"cannot read the inbox: {peek.stderr}")
        acked = set(self.acked)
        stored = [payload for line in peek.stdout.splitlines() if (payload := json.loads(line)["payload"]) in acked]
        if stored != self.acked:
            numbers = [[payload.split()[0] for payload in payloads] for payloads in (self.acked, stored)]
            raise Failure(f"the sends {numbers[0]} had publish acks, but the inbox has {numbers[1]}")


def others(*servers):
    return [server for server in SERVERS if server not in servers]


def power_off(cluster, *servers):
    cluster.network.drops.append(lambda packet: packet.source in servers or packet.destination in servers)
    cluster.kill(*servers)


def survive(cluster, drops, after_drop=lambda: None):
    """Drops the packets for which `drops(packet, victim)` holds: first for the leader, then between all servers."""
    leader, _ = cluster.leadership()
    cluster.network.drops = [lambda packet: drops(packet, leader)]
    after_drop()
    seconds = cluster.await_sends(others(leader))
    cluster.network.drops = [
        lambda packet: CLIENT not in (packet.source, packet.destination) and drops(packet, packet.destination)
    ]
    after_drop()
    return f"sends resumed after {seconds:.1f} s"


def leader_port_closed(cluster):
    """All packets to the leader's port are dropped, while the connections that it opened live."""
    return survive(cluster, lambda packet, victim: packet.destination == victim and packet.port == PORT)


def new_connections_dropped(cluster):
    """The leader accepts no new connections, and the other servers need new ones because they restart."""
    restarted = [others(cluster.leadership()[0]), SERVERS]

    def restart():
        for server in restarted.pop(0):
            cluster.restart(server)
    return survive(cluster, lambda packet, victim: packet.destination == victim and packet.is_syn, restart)


def one_way_loss(cluster):
    """The leader's packets arrive, and all packets to it are lost."""
    return survive(cluster, lambda packet, victim: packet.destination == victim)


def mtu_black_hole(cluster):
    """Large packets from and to the leader vanish. Handshakes and heartbeats pass."""
    return survive(cluster, lambda packet, victim: victim in (packet.source, packet.destination) and packet.size > 1400)


def silent_leader(cluster):
    """The leader loses power, so nothing closes its connections or refuses new ones."""
    leader, _ = cluster.leadership()
    power_off(cluster, leader)
    seconds = cluster.await_sends(others(leader))
    power_off(cluster, others(leader)[0])
    return f"sends resumed after {seconds:.1f} s"


def long_round_trip(cluster):
    """With a round trip of 200 ms, the leader stays the same while sends continue."""
    return keep_leader(cluster)


def cpu_hogs(cluster):
    """Beside four processes that use all the CPU they get, the leader stays the same while sends continue."""
    with contextlib.ExitStack() as stack:
        for _ in range(4):
            stack.callback(stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"])).kill)
        return keep_leader(cluster)


def keep_leader(cluster):
    before = cluster.leadership()
    end = time.monotonic() + 20
    while time.monotonic() < end:
        cluster.await_sends(SERVERS)
    if (after := cluster.leadership()) != before:
        raise Failure(f"leader and term changed from {before} to {after} without a fault")
    power_off(cluster, *others(before[0]))
    return f"{before[0]} led term {before[1]} for 20 s"


def client_at_isolated_leader(cluster):
    """The leader is cut off from the other servers, but not from its client. That client must be sent elsewhere."""
    return leave_leader(cluster, lambda packet: True)


def client_at_leader_with_mtu_black_hole(cluster):
    """As above, but only large packets are lost, so the leader goes on as a follower."""
    return leave_leader(cluster, lambda packet: packet.size > 1400)


def leave_leader(cluster, is_lost):
    leader, _ = cluster.leadership()
    links = [{leader, other} for other in others(leader)]
    cluster.network.drops = [lambda packet: {packet.source, packet.destination} in links and is_lost(packet)]
    payload = cluster.next_payload()
    start = time.monotonic()
    if (sent := cluster.cli("send", "--to", "me", payload, servers=[leader, *others(leader)])).returncode:
        raise Failure(f"cannot send: {sent.stderr}")
    seconds = time.monotonic() - start
    cluster.acked.append(payload)
    power_off(cluster, others(leader)[0])
    return f"the send took {seconds:.1f} s"


def dead_first_server(cluster):
    """The first address of a client with a long --timeout is silent. It must skip that server quickly."""
    leader, _ = cluster.leadership()
    dead, alive = others(leader)
    if (registered := cluster.cli("register", "sender", "--server", leader)).returncode:
        raise Failure(f"cannot register: {registered.stderr}")
    power_off(cluster, dead)
    payload = cluster.next_payload()
    start = time.monotonic()
    send = ["send", "--from", "sender", "--to", "me", "--timeout", "300s", payload]
    if (sent := cluster.cli(*send, servers=[dead, alive, leader], timeout=15)).returncode:
        raise Failure(f"cannot send: {sent.stderr}")
    seconds = time.monotonic() - start
    cluster.acked.append(payload)
    power_off(cluster, alive)
    return f"the send took {seconds:.1f} s"


# Each case, with its one-way latency in seconds. It returns a summary, and leaves the cluster unable to commit.
CASES = {
    leader_port_closed: 0,
    new_connections_dropped: 0,
    one_way_loss: 0,
    mtu_black_hole: 0,
    silent_leader: 0,
    long_round_trip: 0.1,
    cpu_hogs: 0,
    client_at_isolated_leader: 0,
    client_at_leader_with_mtu_black_hole: 0,
    dead_first_server: 0,
}


def run(case):
    with contextlib.ExitStack() as stack:
        network = Network(stack, [*SERVERS, CLIENT], CASES[case])
        cluster = stack.enter_context(RoutedCluster(network, CASES[case]))
        cluster.leadership()
        cluster.wait_until("`me` is registered", lambda: cluster.cli("register", "me", "--if-not-exists").returncode == 0)
        cluster.await_sends(SERVERS)
        summary = case(cluster)
        cluster.await_unhealthy()
        cluster.heal()
        cluster.await_sends(SERVERS)
        cluster.check_inbox()
        return f"{summary}; {len(cluster.acked)} acked sends are stored"


if __name__ == "__main__":
    run_cases(CASES, run, sys.argv[1:])
