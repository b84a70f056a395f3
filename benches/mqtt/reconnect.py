#!/usr/bin/env python3
"""Compares the CPU time that one server and one Mosquitto need when a fleet reconnects after a restart.

    cargo build --release -p restante
    benches/mqtt/reconnect.py [--devices 10000] [--rounds 5] [--credentials imported|generated|token]
                              [--clean] [--subscribe]

Every device has its own user and password. In each round both brokers are stopped with the fleet connected and started
again, in alternating order. The time is that of all threads, from when the broker is ready until 2 s after the last
CONNACK. Prints one JSON object per broker, then the ratio of the medians, which should be at most 2, and the spread of
the rounds' own ratios. Needs Linux, Python 3 and `mosquitto`, or its path in MOSQUITTO.
"""

import argparse
import base64
import concurrent.futures
import contextlib
import getpass
import hashlib
import os
import selectors
import socket
import statistics
import struct
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import (
    TIMEOUT_SECONDS,
    Cluster,
    alternating,
    cpu_seconds,
    free_port,
    is_listening,
    raise_open_file_limit,
    report,
    report_ratio,
    running_program,
    spread,
    wait_until,
)
from mqtt.devices import packet, string


def password_file(passwords, iterations):
    """The text of a password file. Without iterations, each is one SHA-512, as generated passwords are stored."""
    lines = []
    for name, password in passwords.items():
        salt = os.urandom(12)
        if iterations:
            scheme = f"7${iterations}"
            digest = hashlib.pbkdf2_hmac("sha512", password.encode(), salt, iterations)
        else:
            scheme = "6"
            digest = hashlib.sha512(password.encode() + salt).digest()
        lines.append(f"{name}:${scheme}${base64.b64encode(salt).decode()}${base64.b64encode(digest).decode()}\n")
    return "".join(lines)


class Broker:
    """A broker with its fleet. A subclass has `port` and `process`, and can `start` and `stop` that process."""

    def __init__(self, options):
        self.options = options
        self.passwords = {f"device-{index:06}": os.urandom(12).hex() for index in range(options.devices)}
        self.links = []
        self.seconds = []
        self.start_seconds = []

    def stop_and_disconnect(self):
        self.stop()
        while self.links:
            self.links.pop().close()

    def connect_all(self):
        expected = b"\x00\x90\x03\x00\x01\x01" if self.options.subscribe else b"\x00"
        header = string("MQTT") + (b"\x04\xc2" if self.options.clean else b"\x04\xc0") + struct.pack(">H", 3600)
        waiting = list(self.passwords.items())
        with selectors.DefaultSelector() as selector:
            while waiting or selector.get_map():
                while waiting and len(selector.get_map()) < self.options.at_once:
                    name, password = waiting.pop()
                    link = socket.create_connection(("127.0.0.1", self.port))
                    self.links.append(link)
                    subscribe = (
                        packet(0x82, b"\x00\x01" + string(f"commands/{name}") + b"\x01")
                        if self.options.subscribe
                        else b""
                    )
                    link.sendall(packet(0x10, header + string(name) * 2 + string(password)) + subscribe)
                    selector.register(link, selectors.EVENT_READ, name)
                ready = selector.select(TIMEOUT_SECONDS)
                if not ready:
                    raise SystemExit("timed out waiting for a CONNACK")
                for key, _ in ready:
                    answer = key.fileobj.recv(3 + len(expected), socket.MSG_WAITALL)
                    if answer[3:] != expected:
                        raise SystemExit(f"{key.data} was refused: {answer.hex()}")
                    selector.unregister(key.fileobj)

    def measure(self):
        self.start()
        before = cpu_seconds(self.process)
        self.connect_all()
        # Work that a broker does after its answers counts too.
        time.sleep(2)
        self.start_seconds.append(before)
        self.seconds.append(cpu_seconds(self.process) - before)
        self.stop_and_disconnect()


class Mosquitto(Broker):
    def __init__(self, options, stack):
        super().__init__(options)
        self.stack = stack
        self.port = free_port()
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="restante-bench-")))
        (self.directory / "passwords").write_text(password_file(self.passwords, options.iterations))
        (self.directory / "conf").write_text(
            f"user {getpass.getuser()}\nlistener {self.port} 127.0.0.1\npassword_file {self.directory}/passwords\n"
            f"persistence true\npersistence_location {self.directory}/\n"
        )
        self.start()

    def start(self):
        command = [os.environ.get("MOSQUITTO", "mosquitto"), "-c", self.directory / "conf"]
        self.process = self.stack.enter_context(running_program(command, self.directory / "log"))
        wait_until("Mosquitto listens", lambda: is_listening(self.port))

    def stop(self):
        self.process.terminate()
        self.process.wait()


class Restante(Broker):
    def __init__(self, options, stack):
        super().__init__(options)
        self.cluster = stack.enter_context(
            Cluster("a", auth=True, arguments=[f"--connections={options.devices + 100}"])
        )
        self.port = self.cluster["a"].port
        if options.credentials == "token":
            with concurrent.futures.ThreadPoolExecutor(32) as pool:
                self.passwords = dict(zip(self.passwords, pool.map(self.create_token, self.passwords), strict=True))
        else:
            file = self.cluster.directory / "passwords"
            file.write_text(
                password_file(self.passwords, options.iterations if options.credentials == "imported" else 0)
            )
            self.cluster.run("mqtt", "import", "--password-file", file)

    @property
    def process(self):
        return self.cluster.processes["a"]

    def start(self):
        self.cluster.start()
        self.cluster.wait_until_ready()

    def stop(self):
        self.cluster.stop("a")

    def create_token(self, name):
        self.cluster.api("POST", "users", {"name": name, "roles": ["app"]})
        return self.cluster.api("POST", "tokens", {"user": name})["token"]


def main():
    kinds = {"restante": Restante, "mosquitto": Mosquitto}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--devices", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--credentials", choices=["imported", "generated", "token"], default="imported", help="those of Restante"
    )
    parser.add_argument(
        "--iterations", type=int, default=101, help="of PBKDF2: Mosquitto 2.0 writes 101, and 2.1 writes 1000"
    )
    parser.add_argument(
        "--at-once", type=int, default=100, help="unanswered CONNECTs; Mosquitto's listen backlog is 100"
    )
    parser.add_argument("--clean", action="store_true", help="use clean sessions instead of persistent ones")
    parser.add_argument("--subscribe", action="store_true", help="subscribe to one topic after each CONNECT")
    parser.add_argument("--only", choices=kinds)
    options = parser.parse_args()
    raise_open_file_limit()
    brokers = []
    with contextlib.ExitStack() as stack:
        for name in [options.only] if options.only else kinds:
            broker = kinds[name](options, stack)
            broker.connect_all()
            broker.stop_and_disconnect()
            brokers.append(broker)
        for order in alternating(brokers, options.rounds):
            for broker in order:
                broker.measure()
    for broker in brokers:
        report(
            f"CPU seconds of {type(broker).__name__}",
            devices=options.devices,
            **spread(broker.seconds),
            until_ready=statistics.median(broker.start_seconds),
        )
    if not options.only:
        ours, theirs = (broker.seconds for broker in brokers)
        report_ratio(ours, theirs)


if __name__ == "__main__":
    main()
