#!/usr/bin/env python3
"""Measures how fast a backlog crosses a long line: a bridge against a JetStream source over a leaf node.

Each side is one server that syncs before it acks. The line is a TCP proxy that delays both directions. The source is
filled first, and the rate is taken from a tenth of the backlog to its end. The ratio is to the best of the NATS
configurations. See README.md.
"""

import argparse
import contextlib
import json
import os
import queue
import signal
import socket
import statistics
import sys
import tempfile
import threading
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import Cluster, alternating, free_port, is_listening, ratios, running_program, summary, wait_until

PEERS_HOME = Path(os.environ.get("PEERS_HOME") or Path(tempfile.gettempdir()) / "peers")
PAYLOAD_BYTES = 256


class Line:
    """Relays connections to `port`, with this round trip in seconds."""

    def __init__(self, port, round_trip):
        self._target = port
        self._delay = round_trip / 2
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                far = socket.create_connection(("127.0.0.1", self._target))
                for source, sink in ((near, far), (far, near)):
                    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    in_flight = queue.SimpleQueue()
                    threading.Thread(target=self._read, args=[source, in_flight], daemon=True).start()
                    threading.Thread(target=self._write, args=[sink, in_flight], daemon=True).start()

    def _read(self, source, in_flight):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                in_flight.put((time.monotonic() + self._delay, data))
        in_flight.put(None)

    def _write(self, sink, in_flight):
        with contextlib.suppress(OSError):
            for due, data in iter(in_flight.get, None):
                time.sleep(max(0, due - time.monotonic()))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_RDWR)


def payloads(count):
    """Random text, so that no compression gains more than it would on real data."""
    return (os.urandom(PAYLOAD_BYTES // 2).hex() for _ in range(count))


def rate_of(arrived, messages):
    """Polls `arrived`, and returns the messages per second from a tenth of `messages` to all of them."""

    def sample(least):
        count = wait_until(f"{least} messages have arrived", lambda: (now := arrived()) >= least and now, timeout=900)
        return count, time.monotonic()

    first, start = sample(messages // 10)
    last, end = sample(messages)
    return (last - first) / (end - start)


@contextlib.contextmanager
def restante_sites(round_trip):
    """Yields an edge and its hub. The bridge `up` is paused, and feeds the hub's queue `readings`."""
    with Cluster("a") as hub, contextlib.closing(Line(hub["a"].port, round_trip)) as line:
        with Cluster("a", arguments=[f"--remote=name=hub,url=restante://127.0.0.1:{line.port}"]) as edge:
            hub.run("queue", "create", "readings")
            hub.run("queue", "subscribe", "readings", "sensors.>")
            edge.run("bridge", "create", "up", "--from", "topic:sensors.>", "--to", "hub")
            edge.run("bridge", "pause", "up")
            yield edge, hub


def fill(edge, messages):
    edge.run("publish", "sensors.heat", "--lines", input="".join(f"{payload}\n" for payload in payloads(messages)))


def readings(hub):
    return hub.api("GET", "queues/readings")["stats"]["ready"]


def measure_restante(options):
    with restante_sites(options.round_trip) as (edge, hub):
        fill(edge, options.messages)
        edge.api("POST", "bridges/up/resume")
        return rate_of(lambda: readings(hub), options.messages)


class Nats:
    """The little of NATS's text protocol that this needs."""

    def __init__(self, port):
        wait_until("NATS listens", lambda: is_listening(port))
        self._socket = socket.create_connection(("127.0.0.1", port))
        self._input = self._socket.makefile("rb")
        # The leaf node would also pass replies to a client of the other server.
        self._inbox = f"replies.{port}"
        self._socket.sendall(f'CONNECT {{"verbose":false}}\r\nSUB {self._inbox} 1\r\n'.encode())

    def requests(self, subject, bodies):
        """Sends all requests, and then returns their answers."""
        self._socket.sendall(
            "".join(f"PUB {subject} {self._inbox} {len(body)}\r\n{body}\r\n" for body in bodies).encode()
        )
        return [self._answer() for _ in bodies]

    def api(self, subject, body=None):
        return self.requests(f"$JS.API.{subject}", [json.dumps(body) if body else ""])[0]

    def _answer(self):
        while not (line := self._input.readline()).startswith(b"MSG"):
            if not line or line.startswith(b"-ERR"):
                raise SystemExit(f"NATS has failed: {line!r}")
            if line.startswith(b"PING"):
                self._socket.sendall(b"PONG\r\n")
        answer = json.loads(self._input.read(int(line.split()[-1]) + 2))
        if "error" in answer:
            raise SystemExit(f"NATS has refused a request: {answer}")
        return answer


def start_nats(stack, directory, domain, leafnodes):
    port = free_port()
    configuration = directory / f"{domain}.conf"
    configuration.write_text(f"""
        listen: 127.0.0.1:{port}
        server_name: {domain}
        max_pending: 256MB
        jetstream {{ domain: {domain}, store_dir: "{directory / domain}", sync_interval: always }}
        leafnodes {{ {leafnodes} }}
    """)
    stack.enter_context(
        running_program([PEERS_HOME / "bin/nats-server", "-c", configuration], directory / f"{domain}.log")
    )
    return Nats(port)


def measure_nats(options, compression):
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        leaf_port = free_port()
        hub = start_nats(stack, directory, "hub", f"listen: 127.0.0.1:{leaf_port}, compression: {compression}")
        line = stack.enter_context(contextlib.closing(Line(leaf_port, options.round_trip)))
        remote = f'url: "nats://127.0.0.1:{line.port}", compression: {compression}'
        edge = start_nats(stack, directory, "edge", f"remotes: [{{ {remote} }}]")
        edge.api("STREAM.CREATE.sensors", {"name": "sensors", "subjects": ["sensors.>"]})
        for _ in range(options.nats_messages // 1000):
            edge.requests("sensors.heat", list(payloads(1000)))
        source = {"name": "sensors", "external": {"api": "$JS.edge.API"}}
        hub.api("STREAM.CREATE.readings", {"name": "readings", "sources": [source]})
        return rate_of(
            lambda: hub.api("STREAM.INFO.readings")["state"]["messages"], options.nats_messages // 1000 * 1000
        )


def measure_memory(options):
    """Prints the edge's memory while its backlog grows behind a destination that is full, and while it catches up."""
    with restante_sites(options.round_trip) as (edge, hub):
        hub.run("queue", "set", "readings", "--max-messages", 1)
        hub.run("queue", "subscribe", "readings", "sensors.>", "--when-full", "reject")
        edge.run("bridge", "resume", "up")
        megabytes = lambda: edge.proc_values("status", "RssAnon")["a"] >> 10  # noqa: E731
        for step in range(1, 11):
            fill(edge, 100_000)
            print(f"backlog of {step * 100_000:>9,}: {megabytes()} MiB", flush=True)
        hub.run("queue", "set", "readings", "--max-messages", 2_000_000)
        samples = []
        wait_until(
            "the backlog has crossed", lambda: samples.append(megabytes()) or readings(hub) == 1_000_000, timeout=900
        )
        print(f"while it catches up: at most {max(samples)} MiB")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=300_000, help="of Restante; default: %(default)s")
    parser.add_argument(
        "--nats-messages", type=int, default=30_000, help="which take longer to store; default: %(default)s"
    )
    parser.add_argument("--round-trip", type=float, default=0.1, help="in seconds; default: %(default)s")
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--memory", action="store_true", help="measure the memory for a million messages instead")
    options = parser.parse_args()
    # Only the usual cleanup ends the servers.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if options.memory:
        return measure_memory(options)

    targets = {
        "restante": measure_restante,
        "nats": lambda options: measure_nats(options, "s2_auto"),
        "nats-uncompressed": lambda options: measure_nats(options, '"off"'),
    }
    rates = {name: [] for name in targets}
    for order in alternating(targets, options.rounds):
        for name in order:
            rates[name].append(targets[name](options))
            print(f"{name}: {rates[name][-1]:,.0f}/s", file=sys.stderr, flush=True)
    for name, values in rates.items():
        print(f"{name:<18} {summary(values, ',.0f')} messages per second")
    best = max((name for name in targets if name != "restante"), key=lambda name: statistics.median(rates[name]))
    print(f"ratio to {best}: {summary(ratios(rates['restante'], rates[best]))}")


if __name__ == "__main__":
    main()
