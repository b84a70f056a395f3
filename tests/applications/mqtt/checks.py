"""Checks three MQTT applications against a cluster, before and after the leader, which is also their server, is killed.

    checks.py FOLDER

`run` starts this in new network and PID namespaces, so the ports are free and no process outlives it.

To show that a message does not arrive twice, a check awaits a later one on the same path, which a copy would have preceded.
"""

import collections
import concurrent.futures
import contextlib
import json
import os
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import harness
import paho.mqtt.client as paho
from harness import Cluster, Failure

FOLDER = Path(sys.argv[1])
PROXY_PORT = 1883
EDGE_PORT = 1884
TIMEOUT_SECONDS = 120

Message = collections.namedtuple("Message", "topic payload retain")

cluster = Cluster(directory=FOLDER / "cluster", timeout=TIMEOUT_SECONDS)
# The other processes that must be running, by the name of their log.
processes = {}


def start(name, *command):
    with open(FOLDER / f"{name}.log", "w") as log:
        processes[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=FOLDER)


def check_running():
    cluster.check_running()
    for name, process in processes.items():
        if process.poll() is not None:
            raise Failure(f"{name} exited with status {process.returncode}")


wait_until = partial(harness.wait_until, timeout=TIMEOUT_SECONDS, interval=0.1, check=check_running)


def expect_once(receiver, payloads, expected):
    counts = collections.Counter(payloads)
    if wrong := {payload: counts[payload] for payload in expected if counts[payload] != 1}:
        examples = dict(list(wrong.items())[:3])
        raise Failure(f"{receiver} did not get {len(wrong)} of {len(expected)} messages exactly once, such as {examples}")


def read_events(path):
    """Returns the JSON lines of a file, except for a last one that is still being written."""
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]]


class Client:
    """The other side of an application: a device, or a subscriber that records what it gets."""

    def __init__(self, port, topic_filter=None):
        self.messages = []
        grants = []
        self._paho = paho.Client(paho.CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5)
        self._paho.on_message = lambda _client, _data, it: self.messages.append(Message(it.topic, it.payload.decode(), it.retain))
        self._paho.on_subscribe = lambda _client, _data, _id, codes, _properties: grants.extend(codes)
        self._acks = {}
        self._paho.on_publish = lambda _client, _data, packet_id, code, _properties: self._acks.update({packet_id: code})
        self._paho.connect_async("127.0.0.1", port)
        self._paho.loop_start()
        wait_until(f"there is a connection to port {port}", self._paho.is_connected)
        if topic_filter:
            self._paho.subscribe(topic_filter, qos=1)
            if wait_until(f"the SUBACK for {topic_filter} arrives", lambda: grants)[0].is_failure:
                raise Failure(f"the subscription to {topic_filter} was refused: {grants[0]}")

    def close(self):
        self._paho.disconnect()
        self._paho.loop_stop()

    def publish(self, messages, qos=1, retain=False):
        """Publishes pairs of topic and payload, and waits until all are acked as a success."""
        sent = {self._paho.publish(topic, payload, qos, retain).mid: topic for topic, payload in messages}
        wait_until(f"{len(sent)} publishes are acked", lambda: all(packet_id in self._acks for packet_id in sent))
        for packet_id, topic in sent.items():
            if (code := self._acks.pop(packet_id)).is_failure:
                raise Failure(f"the publish to {topic} was rejected: {code}")

    def payloads(self):
        return [message.payload for message in self.messages]


def connect(port, topic_filter=None):
    return contextlib.closing(Client(port, topic_filter))


def probe(what, sender, topic, payload, has_arrived):
    """Publishes until a message arrives. The applications do not report when they have subscribed."""

    def attempt():
        sender.publish([(topic, payload)])
        return has_arrived()

    wait_until(what, attempt)


class HomeAssistant:
    name = "Home Assistant"
    # More than fit into one of its SUBSCRIBE packets, which have up to 500 filters.
    SENSORS = [f"sensor{number}" for number in range(600)]
    EVENTS = FOLDER / "home-assistant.jsonl"

    def __init__(self, hub_port):
        with connect(hub_port) as device:
            configs = {name: {"name": name, "unique_id": name, "state_topic": f"home/{name}/state"} for name in self.SENSORS}
            device.publish([(f"homeassistant/sensor/{name}/config", json.dumps(it)) for name, it in configs.items()], retain=True)
        self.EVENTS.touch()
        (FOLDER / "home-assistant").mkdir()
        (FOLDER / "home-assistant" / "configuration.yaml").touch()
        script = Path(__file__).resolve().with_name("home_assistant.py")
        start("home-assistant", sys.executable, script, FOLDER / "home-assistant", str(PROXY_PORT), self.EVENTS)

    def check(self, hub_port, phase):
        with connect(hub_port) as device:
            # The first value is retained, because Home Assistant may not have subscribed yet. The updates can only arrive live.
            for step, retain in (("first", True), ("second", False), ("third", False)):
                values = {name: f"{phase} {step} {name}" for name in self.SENSORS}
                device.publish([(f"home/{name}/state", value) for name, value in values.items()], retain=retain)
                self._await_values(step, values)
        return f"{len(self.SENSORS)} sensors and the listener on # got a value and two updates"

    def _await_values(self, step, values):
        def count():
            latest = {(source, name): value for source, name, value in read_events(self.EVENTS)}
            return {
                "sensors": sum(latest.get(("sensor", name)) == value for name, value in values.items()),
                "listener": sum(latest.get(("listener", f"home/{name}/state")) == value for name, value in values.items()),
            }

        wait_until(lambda: f"{len(values)} {step} values arrive; so far: {count()}", lambda: min(count().values()) == len(values))


class NodeRed:
    name = "Node-RED"
    TOPIC = "plant/boiler/temperature"
    # All match `TOPIC`. On MQTT 5, Node-RED routes a message to a node by its Subscription Identifier.
    FILTERS = ["plant/#", "plant/+/temperature", TOPIC]
    EVENTS = FOLDER / "node-red.jsonl"

    def __init__(self, _hub_port):
        broker = {"id": "broker", "type": "mqtt-broker", "broker": "127.0.0.1", "port": PROXY_PORT, "protocolVersion": "5"}
        nodes = [{"id": "file", "type": "file", "filename": str(self.EVENTS), "appendNewline": True, "overwriteFile": "false"}]
        for number, topic_filter in enumerate(self.FILTERS):
            source = {"id": f"in{number}", "type": "mqtt in", "broker": "broker", "topic": topic_filter, "qos": "2"}
            label = f"msg.payload = [{json.dumps(topic_filter)}, msg.payload]; return msg;"
            nodes.append(source | {"datatype": "utf8", "wires": [[f"label{number}"]]})
            nodes.append({"id": f"label{number}", "type": "function", "func": label, "outputs": 1, "wires": [["file"]]})
        flows = [{"id": "tab", "type": "tab"}, broker, *(node | {"z": "tab", "x": 0, "y": 0} for node in nodes)]
        self.EVENTS.touch()
        folder = FOLDER / "node-red"
        folder.mkdir()
        (folder / "flows.json").write_text(json.dumps(flows))
        start("node-red", "node-red", "--userDir", folder, "--no-telemetry", "flows.json")

    def check(self, hub_port, phase):
        messages = [f"{phase} {number}" for number in range(100)]
        ready = f"{phase} ready"
        last = f"{phase} last"
        with connect(hub_port) as device:
            probe(lambda: f"a message reaches the nodes {self._without(ready)}", device, self.TOPIC, ready, lambda: not self._without(ready))
            device.publish([(self.TOPIC, payload) for payload in [*messages, last]], qos=2)
        wait_until(lambda: f"the last message reaches the nodes {self._without(last)}", lambda: not self._without(last))
        for node in self.FILTERS:
            expect_once(f"the node {node}", self._payloads(node), messages)
        return f"{len(self.FILTERS)} overlapping nodes each fired once for each of {len(messages)} messages"

    def _payloads(self, node):
        return [payload for name, payload in read_events(self.EVENTS) if name == node]

    def _without(self, payload):
        return [node for node in self.FILTERS if payload not in self._payloads(node)]


class Bridge:
    name = "Mosquitto bridge"
    STATE = "$SYS/broker/connection/edge/state"
    # Without `user`, Mosquitto changes to an account that a user namespace does not have.
    CONFIG = f"""\
user root
listener {EDGE_PORT} 127.0.0.1
allow_anonymous true

connection hub
address 127.0.0.1:{PROXY_PORT}
remote_clientid edge
topic site/# both 1
"""

    def __init__(self, _hub_port):
        (FOLDER / "mosquitto.conf").write_text(self.CONFIG)
        start("mosquitto", "mosquitto", "-c", "mosquitto.conf")

    def check(self, hub_port, phase):
        with connect(hub_port, "site/#") as hub, connect(EDGE_PORT, "site/#") as edge:
            directions = (("up", edge, hub), ("down", hub, edge))
            for direction, sender, receiver in directions:
                ready = f"{phase} {direction} ready"
                probe(f"a message goes {direction}", sender, "site/probe", ready, lambda: ready in receiver.payloads())

            for direction, sender, receiver in directions:
                messages = [f"{phase} {direction} {number}" for number in range(100)]
                last = f"{phase} {direction} last"
                reply = f"{phase} {direction} reply"
                sender.publish([("site/data", payload) for payload in [*messages, last]])
                wait_until(f"the last message goes {direction}", lambda: last in receiver.payloads())
                receiver.publish([("site/data", reply)])
                wait_until("the reply arrives, which follows any echo", lambda: reply in sender.payloads())
                expect_once("the subscriber at the hub", hub.payloads(), messages)
                expect_once("the subscriber at the edge", edge.payloads(), messages)

            for value in (f"{phase} old", f"{phase} new"):
                hub.publish([("site/config", value)], retain=True)
                wait_until("the retained update reaches the edge", lambda: value in edge.payloads())
                self._expect_retained("the edge", EDGE_PORT, "site/config", value)

        # The bridge publishes its state before any other message of a connection, so the state is up to date here.
        self._expect_retained("the hub", hub_port, self.STATE, "1")
        return "100 messages each way without an echo, retained updates at the edge, state 1 at the hub"

    @staticmethod
    def _expect_retained(where, port, topic, payload):
        with connect(port, topic) as client:
            first = wait_until(f"there is a retained message on {topic} at {where}", lambda: client.messages)[0]
        if first != Message(topic, payload, True):
            raise Failure(f"{where} should retain {payload!r}, but a new subscriber got {first}")


def start_proxy(primary, backup):
    """Forwards every connection to `primary` while it serves, so that one kill hits all applications."""
    (FOLDER / "haproxy.cfg").write_text(f"""\
listen mqtt
    mode tcp
    bind 127.0.0.1:{PROXY_PORT}
    timeout connect 1s
    timeout client 1h
    timeout server 1h
    option httpchk GET /health/serving
    default-server check inter 1s fall 2 rise 1
    server {primary} {cluster[primary].address}
    server {backup} {cluster[backup].address} backup
""")
    start("haproxy", "haproxy", "-db", "-n", "100", "-f", "haproxy.cfg")


def check_all(applications, hub_port, phase, server):
    """Runs the checks concurrently, and reports each. Then verifies that the applications are connected to `server`."""
    failed = []
    with concurrent.futures.ThreadPoolExecutor() as pool:
        checks = {pool.submit(application.check, hub_port, phase): application.name for application in applications}
        started = time.monotonic()
        for check in concurrent.futures.as_completed(checks):
            try:
                print(f"ok     {checks[check]}: {check.result()} ({time.monotonic() - started:.0f} s)", flush=True)
            except Failure as failure:
                print(f"FAILED {checks[check]}: {failure}", flush=True)
                failed.append(checks[check])
    if failed:
        raise Failure(f"failed {phase} the kill: {', '.join(failed)}")
    if (connections := cluster.metrics(server)["mqtt_connections"]) != len(applications):
        raise Failure(f"server {server} has {connections} MQTT connections instead of {len(applications)}")


def main():
    # The checks' own clients use the third server, so every message also crosses the cluster.
    primary = cluster.leader()
    backup, third = (name for name in cluster.names if name != primary)
    start_proxy(primary, backup)
    applications = [application(cluster[third].port) for application in (HomeAssistant, NodeRed, Bridge)]
    check_all(applications, cluster[third].port, "before", primary)

    print(f"killing server {primary}", flush=True)
    cluster.kill(primary)
    check_all(applications, cluster[third].port, "after", backup)


if __name__ == "__main__":
    if os.getpid() != 1:
        sys.exit("use tests/applications/run, which isolates the applications from the network")
    try:
        with cluster:
            main()
    except Failure:
        for log in sorted(FOLDER.glob("*.log")):
            print(f"\n== {log.name}", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
        raise
