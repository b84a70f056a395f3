#!/usr/bin/env python3
"""Compares the CPU time that one server and one Mosquitto need when a fleet reconnects after a restart.

    cargo build --release -p restante
    benches/mqtt_reconnect.py [--devices 10000] [--rounds 5] [--credentials imported|generated|token] [--clean] [--subscribe]

Every device has its own user and password. In each round both brokers are stopped with the fleet connected and started again,
in alternating order. The time is that of all threads, from when the broker is ready until 2 s after the last CONNACK.
Prints one JSON object per broker, then the ratio of the medians, which should be at most 2, and the spread of the rounds' own
ratios. Needs Linux, Python 3 and `mosquitto`, or its path in MOSQUITTO.
"""

import argparse
import base64
import concurrent.futures
import contextlib
import getpass
import hashlib
import http.client
import json
import os
import pathlib
import resource
import selectors
import socket
import statistics
import struct
import subprocess
import tempfile
import time

from authentication import spread
from cluster import BINARY, TIMEOUT_SECONDS, free_ports, report
from mqtt_idle import packet, string


def password_file(passwords, iterations):
    """The text of a password file. Without iterations it has one SHA-512 per password, which is how generated ones are stored."""
    lines = []
    for name, password in passwords.items():
        salt = os.urandom(12)
        if iterations:
            scheme, digest = f"7${iterations}", hashlib.pbkdf2_hmac("sha512", password.encode(), salt, iterations)
        else:
            scheme, digest = "6", hashlib.sha512(password.encode() + salt).digest()
        lines.append(f"{name}:${scheme}${base64.b64encode(salt).decode()}${base64.b64encode(digest).decode()}\n")
    return "".join(lines)


class Broker:
    def __init__(self, directory, options):
        self.directory, self.options, [self.port] = directory, options, free_ports(1)
        self.passwords = {f"device-{index:06}": os.urandom(12).hex() for index in range(options.devices)}
        self.process, self.links, self.seconds, self.start_seconds = None, [], [], []

    def start(self):
        with open(self.directory / "log", "a") as log:
            self.process = subprocess.Popen(self.command(), stdout=log, stderr=log)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self.process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                if self.is_ready():
                    return
            time.sleep(0.05)
        raise SystemExit("the broker did not start:\n" + (self.directory / "log").read_text()[-2000:])

    def stop(self):
        if self.process:
            self.process.terminate()
            self.process.wait()
        while self.links:
            self.links.pop().close()

    def cpu_seconds(self):
        fields = pathlib.Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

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
                    subscribe = packet(0x82, b"\x00\x01" + string(f"commands/{name}") + b"\x01") if self.options.subscribe else b""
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
        before = self.cpu_seconds()
        self.connect_all()
        # Work that a broker does after its answers counts too.
        time.sleep(2)
        self.start_seconds.append(before)
        self.seconds.append(self.cpu_seconds() - before)
        self.stop()


class Mosquitto(Broker):
    def command(self):
        return [os.environ.get("MOSQUITTO", "mosquitto"), "-c", self.directory / "conf"]

    def is_ready(self):
        socket.create_connection(("127.0.0.1", self.port)).close()
        return True

    def set_up(self):
        (self.directory / "passwords").write_text(password_file(self.passwords, self.options.iterations))
        (self.directory / "conf").write_text(
            f"user {getpass.getuser()}\nlistener {self.port} 127.0.0.1\npassword_file {self.directory}/passwords\n"
            f"persistence true\npersistence_location {self.directory}/\n")
        self.start()


class Restante(Broker):
    token = None

    def command(self):
        return [BINARY, "serve", "--name", "a", "--cluster", f"a=127.0.0.1:{self.port}", "--data", self.directory / "data", "--auth",
                f"--connections={self.options.devices + 100}"]

    def call(self, method, path, body=None):
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {self.token}"} if body else {}
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port)) as connection:
            connection.request(method, path, body and json.dumps(body), headers)
            answer = connection.getresponse()
            return answer.status, answer.read()

    def is_ready(self):
        return self.call("GET", "/health/ready")[0] == 200

    def create_token(self, name):
        self.call("POST", "/v1/users", {"name": name, "roles": ["app"]})
        return json.loads(self.call("POST", "/v1/tokens", {"user": name})[1])["token"]

    def set_up(self):
        self.start()
        self.token = subprocess.check_output([BINARY, "auth", "recover", "--data", self.directory / "data"], text=True,
                                             stderr=subprocess.DEVNULL).strip()
        if self.options.credentials == "token":
            with concurrent.futures.ThreadPoolExecutor(32) as pool:
                self.passwords = dict(zip(self.passwords, pool.map(self.create_token, self.passwords)))
            return
        file = self.directory / "passwords"
        file.write_text(password_file(self.passwords, self.options.iterations if self.options.credentials == "imported" else 0))
        subprocess.run([BINARY, "mqtt", "import", "--password-file", file, "--servers", f"127.0.0.1:{self.port}"],
                       env={**os.environ, "RESTANTE_TOKEN": self.token}, stdout=subprocess.DEVNULL, check=True)


def main():
    kinds = {"restante": Restante, "mosquitto": Mosquitto}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--devices", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--credentials", choices=["imported", "generated", "token"], default="imported", help="those of Restante")
    parser.add_argument("--iterations", type=int, default=101, help="of PBKDF2: Mosquitto 2.0 writes 101, and 2.1 writes 1000")
    parser.add_argument("--at-once", type=int, default=100, help="unanswered CONNECTs; Mosquitto's listen backlog is 100")
    parser.add_argument("--clean", action="store_true", help="use clean sessions instead of persistent ones")
    parser.add_argument("--subscribe", action="store_true", help="subscribe to one topic after each CONNECT")
    parser.add_argument("--only", choices=kinds)
    options = parser.parse_args()
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    brokers = []
    with contextlib.ExitStack() as stack:
        for name in [options.only] if options.only else kinds:
            broker = kinds[name](pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="restante-bench-"))), options)
            stack.callback(broker.stop)
            broker.set_up()
            broker.connect_all()
            broker.stop()
            brokers.append(broker)
        for number in range(options.rounds):
            for broker in reversed(brokers) if number % 2 else brokers:
                broker.measure()
    for broker in brokers:
        report(f"CPU seconds of {type(broker).__name__}", devices=options.devices, **spread(broker.seconds),
               until_ready=statistics.median(broker.start_seconds))
    if not options.only:
        ours, theirs = (broker.seconds for broker in brokers)
        ratios = [one / other for one, other in zip(ours, theirs)]
        report("ratio", ratio_of_medians=statistics.median(ours) / statistics.median(theirs), **spread(ratios))


if __name__ == "__main__":
    main()
