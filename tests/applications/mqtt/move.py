"""Moves a secured Mosquitto by running the code blocks of docs/how-to/move-from-mosquitto.md, while its clients keep running.

`run` starts this in new network, PID and mount namespaces. Each host of the guide has its own loopback address, in a private
`/etc/hosts`. A client is configured once, and finds Restante only by reconnecting to the same name.
"""

import os
import re
import socket
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import harness
import paho.mqtt.client as paho
from harness import REPOSITORY, Failure
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

GUIDE = REPOSITORY / "docs/how-to/move-from-mosquitto.md"
OLD = "127.0.0.2"
NEW = "127.0.0.3"
CLOUD = "127.0.0.4"
TIMEOUT_SECONDS = 120
EXPIRY_SECONDS = 3600
# More than Mosquitto queues for a bridge by default.
STOCK = [f"stock/{number}" for number in range(1500)]
PASSWORDS = {"backend": "a longer pässword", "dashboard": "view", "fleet": "1234", "legacy": "x"}
ACL = """\
pattern write sensors/%c/#
pattern read commands/%c
pattern write status/%u/%c

user backend
topic readwrite #

user dashboard
topic read sensors/#
topic deny sensors/+/secret
"""
# With OpenSSL 3.0, `meter-1` gets a certificate of version 1, because it has no extensions.
CERTIFICATES = """
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=devices -addext keyUsage=keyCertSign -keyout ca.key -out devices-ca.crt
issue() {
    openssl req -newkey rsa:2048 -nodes -subj "/CN=$1" -keyout "$1.key" |
        openssl x509 -req -CA devices-ca.crt -CAkey ca.key -out "$1.crt" "${@:2}"
}
issue mqtt -extfile <(echo subjectAltName=DNS:mqtt.example.com)
issue meter-1
issue meter-2 -extfile <(echo extendedKeyUsage=clientAuth)
printf 'meter-1\\nmeter-2\\n' >certificate-users
"""
# Otherwise Mosquitto changes to an account that a user namespace does not have.
AS_ROOT = "user root\n"

blocks = re.findall(r"^```\w+\n(.*?)^```", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
# The processes that must be running, by the name of their log.
processes = {}


def expect(what, actual, expected):
    if actual != expected:
        raise Failure(f"{what}: expected {expected!r}, got {actual!r}")


def block(text):
    """Takes the first of the guide's remaining code blocks that contains `text`."""
    for index, candidate in enumerate(blocks):
        if text in candidate:
            return blocks.pop(index)
    raise Failure(f"the guide has no code block with {text!r}")


def succeeds(script):
    with open("commands.log", "a") as log:
        return subprocess.run(["bash", "-exc", script], stdin=subprocess.DEVNULL, stdout=log, stderr=log).returncode == 0


def run(script):
    if not succeeds(script):
        raise Failure(f"this failed:\n{script}")


def append(path, text):
    with open(path, "a") as file:
        print(text, file=file)


def start(name, command, address):
    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(address) == 0

    with open(f"{name}.log", "a") as log:
        processes[name] = subprocess.Popen(command.split(), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    wait_until(f"{name} listens", listens)


def stop(name):
    process = processes.pop(name)
    process.terminate()
    process.wait()


def check_running():
    for name, process in processes.items():
        expect(f"the exit status of {name}", process.poll(), None)


wait_until = partial(harness.wait_until, timeout=TIMEOUT_SECONDS, check=check_running)


def point_name_at(address):
    Path("hosts").write_text(f"127.0.0.1 localhost\n{address} mqtt.example.com\n{NEW} mq1.example.com\n{CLOUD} cloud.example.com\n")


class Client:
    """Reconnects and subscribes on its own. `broker` is the address at which it has subscribed, or None.

    A device reports whether it is online, with a retained message and a will.
    """

    def __init__(self, name, topic_filter, user=None, password=None, certificate=None, version=5, device=False, host="mqtt.example.com"):
        self.name = name
        self.messages = []
        self.broker = None
        self.refused = False
        self.status = f"status/{user or certificate}/{name}"
        self.paho = paho.Client(paho.CallbackAPIVersion.VERSION2, name, None if version == 5 else False, protocol=version)
        if user:
            self.paho.username_pw_set(user, password or PASSWORDS[user])
        if certificate:
            self.paho.tls_set("devices-ca.crt", f"{certificate}.crt", f"{certificate}.key")
        if device:
            self.paho.will_set(self.status, "offline", 1, True)

        def on_connect(client, _data, _flags, code, _properties):
            self.refused = code.is_failure
            if device:
                client.publish(self.status, "online", 1, True)
            client.subscribe(topic_filter, 1)

        self.paho.on_connect = on_connect
        self.paho.on_subscribe = lambda client, *_: setattr(self, "broker", client.socket().getpeername()[0])
        self.paho.on_disconnect = lambda *_: setattr(self, "broker", None)
        self.paho.on_message = lambda _client, _data, message: self.messages.append(message)
        self.paho.reconnect_delay_set(1, 1)
        self.paho.connect_async(host, 8883 if certificate else 1883)
        self.paho.loop_start()

    def close(self):
        self.paho.disconnect()
        self.paho.loop_stop()

    def publish(self, topic, payload, retain=False, properties=None):
        self.paho.publish(topic, payload, 1, retain, properties).wait_for_publish(TIMEOUT_SECONDS)

    def topics(self, payload):
        return sorted(message.topic for message in self.messages if message.payload == payload.encode())

    def receive(self, payload):
        wait_until(f"{payload!r} reaches {self.name}", lambda: self.topics(payload))


class Site:
    """The clients that run throughout."""

    def __init__(self):
        self.backend = Client("backend-1", "sensors/#", "backend")
        self.dashboard = Client("wall", "#", "dashboard", version=4)
        self.cloud = Client("cloud", "sensors/#", host="cloud.example.com")
        logins = {
            "plug.1": {"user": "fleet"},
            "plug.2": {"user": "fleet", "version": 4},
            "boiler": {"user": "legacy", "version": 3},
            "gas": {"certificate": "meter-1", "version": 4},
            "water": {"certificate": "meter-2"},
        }
        self.devices = [Client(name, "commands/#", device=True, **login) for name, login in logins.items()]

    def await_clients(self, broker):
        wait_until("the cloud's client subscribes", lambda: self.cloud.broker)
        for client in [self.backend, self.dashboard, *self.devices]:
            wait_until(f"{client.name} subscribes at {broker}", lambda: client.broker == broker)

    def check(self, phase):
        """Checks who gets what. A forbidden message or a duplicate would arrive before the marker that follows it."""
        plug = self.devices[0]
        ready = f"{phase} ready"
        marker = f"{phase} marker"

        def is_bridged():
            plug.publish("sensors/plug.1/value", ready)
            self.cloud.publish("commands/plug.1", ready)
            return plug.topics(ready) and self.cloud.topics(ready)

        wait_until("the bridge to the cloud works", is_bridged)
        for device in self.devices:
            device.publish("sensors/another/value", phase)
            device.publish(f"sensors/{device.name}/value", phase)
            device.publish(f"sensors/{device.name}/secret", phase)
            self.cloud.publish(f"commands/{device.name}", phase)
        for device in self.devices:
            self.cloud.publish(f"commands/{device.name}", marker)
            device.receive(marker)
            expect(f"the commands of {device.name}", device.topics(phase), [f"commands/{device.name}"])
        plug.publish("sensors/plug.1/value", marker)
        for client, leaves in ((self.backend, ["secret", "value"]), (self.cloud, ["secret", "value"]), (self.dashboard, ["value"])):
            client.receive(marker)
            expected = sorted(f"sensors/{device.name}/{leaf}" for device in self.devices for leaf in leaves)
            expect(f"the readings at {client.name}", client.topics(phase), expected)

        statuses = {it.topic: it.payload for it in read_retained("status/#", len(self.devices))}
        expect("the statuses", statuses, {device.status: b"online" for device in self.devices})
        for login in ({}, {"user": "fleet", "password": "4321"}, {"user": "meter-1", "password": "x"}):
            stranger = Client("stranger", "#", **login)
            wait_until(f"the login {login} is refused", lambda: stranger.refused)
            stranger.close()
        print(f"ok     {phase}: logins, permissions, statuses and the bridge to the cloud", flush=True)


def read_retained(topic_filter, count):
    reader = Client("reader", topic_filter, "backend")
    wait_until(f"there are {count} retained messages on {topic_filter}", lambda: len(reader.messages) >= count)
    reader.close()
    return reader.messages


def store_stock(client):
    properties = Properties(PacketTypes.PUBLISH)
    properties.ContentType = "text/plain"
    properties.UserProperty = ("unit", "kg")
    client.publish(STOCK[0], STOCK[0], True, properties)
    properties.MessageExpiryInterval = EXPIRY_SECONDS
    for topic in STOCK[1:]:
        client.publish(topic, topic, True, properties)


def check_stock():
    messages = read_retained("stock/#", len(STOCK))
    expect("the missing retained messages", set(STOCK) - {it.topic for it in messages}, set())
    for message in messages:
        properties = message.properties.json()
        if message.topic != STOCK[0]:
            expect(f"{message.topic} is counting down", 0 < properties.pop("MessageExpiryInterval", 0) < EXPIRY_SECONDS, True)
        expected = (message.topic, True, {"ContentType": "text/plain", "UserProperty": [("unit", "kg")]})
        expect(message.topic, (message.payload.decode(), message.retain, properties), expected)
    print(f"ok     {len(STOCK)} retained messages kept their expiry, content type and user property", flush=True)


def install_mosquitto(bridge):
    run(CERTIFICATES)
    append("acl", ACL)
    Path("passwords").touch()
    for user, password in PASSWORDS.items():
        run(f"mosquitto_passwd {'-H sha512' if user == 'legacy' else ''} -b passwords {user} '{password}'")
    append("cloud.conf", f"{AS_ROOT}listener 1883 {CLOUD}\nallow_anonymous true")
    start("cloud", "mosquitto -c cloud.conf", (CLOUD, 1883))
    append("mosquitto.conf", AS_ROOT + block("password_file").replace("0.0.0.0", OLD) + bridge)
    start("mosquitto", "mosquitto -c mosquitto.conf", (OLD, 1883))


def prepare_restante():
    run(block("restante init"))
    append("restante-cluster/servers/a/restante.toml", block("[[listener]]").replace("0.0.0.0", NEW))
    serve = block("restante serve")
    start("restante", serve, (NEW, 8080))
    wait_until("the cluster is up", lambda: succeeds("restante user list"))
    run(block("--dry-run"))
    expect("the dry run has created a user", succeeds("restante user show fleet"), False)
    run(block("restante mqtt import"))
    expect("the first import of the bridges has succeeded", succeeds(block("--config-file")), False)
    remote = "--remote 'name=cloud,url=mqtt://cloud.example.com:1883'"
    expect("the import has printed the remote", remote in Path("commands.log").read_text(), True)
    append("restante-cluster/servers/a/restante.toml", block("[[remote]]"))
    stop("restante")
    start("restante", serve, (NEW, 8080))
    wait_until("the cluster is up again", lambda: succeeds("restante user list"))


def copy_retained(site):
    run(block("user create migration"))
    append("mosquitto.conf", block("connection migration").replace("TOKEN", Path("migration.token").read_text().strip()))
    stop("mosquitto")
    start("mosquitto", "mosquitto -c mosquitto.conf", (OLD, 1883))
    comparison = block("diff ")
    wait_until("the retained messages are equal", lambda: succeeds(comparison))
    site.await_clients(OLD)


def main():
    usage = subprocess.run(["mosquitto", "-h"], capture_output=True, text=True).stdout
    os.environ["VERSION"] = re.search(r"version (\d+\.\d+)", usage)[1]
    print(usage.splitlines()[0], flush=True)
    point_name_at(OLD)
    run("mount --bind hosts /etc/hosts")
    install_mosquitto(block("connection cloud"))
    site = Site()
    site.await_clients(OLD)
    store_stock(site.backend)
    site.check("before")

    prepare_restante()
    copy_retained(site)
    stop("mosquitto")
    run(block("--connection cloud"))
    point_name_at(NEW)
    site.await_clients(NEW)
    run(block("user delete migration"))
    expect("the code blocks that were not run", blocks, [])
    site.check("after")
    check_stock()

    run("restante bridge pause cloud-in; restante bridge pause cloud-out")
    site.devices[0].publish("sensors/plug.1/value", "waiting")
    site.cloud.publish("commands/plug.1", "waiting")
    run("restante bridge resume cloud-in; restante bridge resume cloud-out")
    site.cloud.receive("waiting")
    site.devices[0].receive("waiting")
    print("ok     messages in both directions waited for the paused bridges", flush=True)


if __name__ == "__main__":
    if os.getpid() != 1:
        sys.exit("use tests/applications/run, which isolates the brokers from the network")
    os.umask(0o077)
    os.chdir(tempfile.mkdtemp())
    # The guide's commands must neither use nor change the caller's contexts.
    environment = {"PATH": os.environ["PATH"], "HOME": os.getcwd(), "READER": "backend", "PASSWORD": PASSWORDS["backend"]}
    os.environ.clear()
    os.environ.update(environment)
    try:
        main()
    except Failure as failure:
        for log in sorted(Path().glob("*.log")):
            print(f"\n== {log.name}", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
        sys.exit(f"\n{failure}")
