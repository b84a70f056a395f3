"""Bridges between a real server and a real Mosquitto. `mosquitto-bridges.sh` runs this.

To show that a message does not arrive, a test sends a later one and expects that first.
"""

import getpass
import json
import signal
import socket
import subprocess
import threading
import unittest
from contextlib import suppress

import wire
from harness import Cluster, free_port, is_listening, wait_until

# The options of a subscription: QoS 1 and Retain As Published.
QOS_1_WITH_RETAIN = 1 | 8
CERTIFICATES = """
key='-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes'
openssl req -x509 $key -subj /CN=ca -addext keyUsage=keyCertSign -keyout ca.key -out ca.crt
issue() {
    openssl req $key -subj "/CN=$1" -keyout "$1.key" |
        openssl x509 -req -CA ca.crt -CAkey ca.key -out "$1.crt" -extfile <(echo "$2")
}
issue broker subjectAltName=IP:127.0.0.1
issue site extendedKeyUsage=clientAuth
"""


class Line:
    """A TCP proxy. While it is cut, it accepts connections and closes them, as a load balancer does."""

    def __init__(self, target):
        self.target = target
        self.port = free_port()
        self.is_cut = False
        self.loses_data = False
        # The number of bytes after which the next connection ends, for each of the next connections.
        self.budgets = []
        # If set, it answers every CONNECT that is not plain MQTT 3.1.1, and the connection ends.
        self.rejection = None
        # If set, it answers data that contains `poison`, and the connection ends.
        self.verdict = None
        self.connections = 0
        self.sockets = []
        self.listener = socket.create_server(("127.0.0.1", self.port))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with suppress(OSError):
            while True:
                threading.Thread(target=self.serve, args=[self.listener.accept()[0]], daemon=True).start()

    def serve(self, client):
        with client, suppress(OSError), socket.create_connection(("127.0.0.1", self.target)) as broker:
            self.sockets += [client, broker]
            first = client.recv(4096)
            if self.is_cut:
                return
            if self.rejection is not None and b"MQTT\x04" not in first:
                return client.sendall(self.rejection)
            self.connections += 1
            broker.sendall(first)
            budget = self.budgets.pop() if self.budgets else float("inf")
            back = threading.Thread(target=self.copy, args=[broker, client, budget], daemon=True)
            back.start()
            self.copy(client, broker, budget)
            back.join()

    def copy(self, source, sink, budget):
        with suppress(OSError):
            while budget > 0 and (data := source.recv(min(budget, 65536))):
                budget -= len(data)
                if self.verdict and b"poison" in data:
                    source.sendall(self.verdict)
                    break
                if not self.loses_data:
                    sink.sendall(data)
        shut_down(source, sink)

    def cut(self):
        self.is_cut = True
        shut_down(*self.sockets)

    def restore(self):
        self.is_cut = False
        self.loses_data = False

    def close(self):
        shut_down(self.listener, *self.sockets)
        self.listener.close()


def shut_down(*sockets):
    for each in sockets:
        with suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)


class Client:
    """An MQTT 5 client. With a name, it has a persistent session."""

    def __init__(self, port, topic_filter=None, name=None):
        self.events = []
        self.connection = wire.Connection(("127.0.0.1", port), 5, self.events, {})
        self.connection.connect(name or f"client-{id(self)}", not name, [("session_expiry", 3600)] if name else [], None)
        if topic_filter:
            self.connection.subscribe([(topic_filter, QOS_1_WITH_RETAIN)])
        self.connection.receive_replies()
        self.had_session = "session present" in self.events[0].values

    def publish(self, topic, *payloads, qos=1, **options):
        for payload in payloads:
            self.connection.publish(topic, payload if isinstance(payload, bytes) else str(payload).encode(), qos, **options)
            self.connection.receive_until(lambda: len(self.connection.awaited) < 20)
        self.connection.receive_replies()
        assert self.connection.open, self.events[-3:]

    def until(self, last):
        """Takes the messages before the first with this payload, and that one."""
        messages = []
        while not messages or messages[-1].payload != str(last).encode():
            self.connection.receive_until(lambda: self.events)
            if isinstance(event := self.events.pop(0), wire.Message):
                messages.append(event)
        return messages

    def payloads(self, last):
        return [message.payload.decode() for message in self.until(last)]


def numbers(count):
    return [str(number) for number in range(count)]


def without_repeats(payloads):
    return list(dict.fromkeys(payloads))


class Sites(unittest.TestCase):
    """A server whose remote `hub` leads through a line to Mosquitto."""

    remote_keys = ""

    def setUp(self):
        self.port = free_port()
        self.line = Line(self.port)
        self.addCleanup(self.line.close)
        self.cluster = Cluster("a")
        self.addCleanup(self.cluster.close)
        self.folder = self.cluster.directory
        self.local_port = self.cluster["a"].port

    def start(self, config="", arguments=()):
        self.start_mosquitto(config)
        self.start_server(f"--remote=name=hub,url=mqtt://127.0.0.1:{self.line.port}{self.remote_keys}", *arguments)

    def start_server(self, *arguments):
        self.cluster["a"].arguments = list(arguments)
        self.restart_server()

    def restart_server(self):
        self.cluster.restart("a")
        self.cluster.wait_until_ready()

    def start_mosquitto(self, config=""):
        common = f"user {getpass.getuser()}\nlistener {self.port} 127.0.0.1\nallow_anonymous true\nmax_queued_messages 0\n"
        (self.folder / "mosquitto.conf").write_text(common + config + "\n")
        with open(self.folder / "mosquitto.log", "a") as log:
            self.mosquitto = subprocess.Popen(["mosquitto", "-c", "mosquitto.conf"], cwd=self.folder, stdout=log, stderr=log)
        self.addCleanup(self.kill_mosquitto)
        wait_until("Mosquitto listens", lambda: is_listening(self.port))

    def kill_mosquitto(self):
        self.mosquitto.kill()
        self.mosquitto.wait()

    def client(self, port, *arguments):
        client = Client(port, *arguments)
        self.addCleanup(client.connection.close)
        return client

    def here(self, *arguments):
        return self.client(self.local_port, *arguments)

    def there(self, *arguments):
        return self.client(self.port, *arguments)

    def until(self, bridge, condition):
        """Waits until the description of a bridge meets a condition, and returns it."""
        seen = {}

        def is_met():
            seen.update(self.cluster.api("GET", f"bridges/{bridge}"))
            return condition(seen)

        self.cluster.wait_until(lambda: f"this changes: {seen}\n{self.cluster.logs()}", is_met)
        return seen

    def runs(self, bridge):
        return self.until(bridge, lambda it: it["state"] == "running")

    def waits(self, bridge, reason):
        return self.until(bridge, lambda it: it["wait"] and it["wait"]["reason"] == reason)["wait"]["text"]

    def create(self, bridge, *arguments):
        self.cluster.run("bridge", "create", bridge, *arguments)
        self.runs(bridge)

    def create_both(self):
        self.create("up", "--from", "topic:up.>", "--to", "hub")
        self.create("down", "--from", "hub/topic:down.>")

    def dead_letters(self, bridge, count):
        queue = self.until(bridge, lambda it: it["dead_letters"] == count)["dead_letter_queue"]
        return self.cluster.run("queue", "peek", queue, "--json").stdout


class EitherVersion:
    def test_cuts_lose_and_reorder_nothing(self):
        self.start()
        self.create_both()
        for topic, publisher, reader in [("up/a", self.here(), self.there("up/#")), ("down/a", self.there(), self.here("down/#"))]:
            bridge = topic.partition("/")[0]
            self.cluster.run("bridge", "pause", bridge)
            publisher.publish(topic, *numbers(1500))
            self.line.budgets = [5000] * 3
            self.cluster.run("bridge", "resume", bridge)
            self.assertEqual(without_repeats(reader.payloads(1499)), numbers(1500))
            self.assertEqual(self.line.budgets, [])
        self.assertEqual(self.runs("down")["incidents"], [])

    def test_outage_and_kill_of_the_server_lose_nothing(self):
        self.start()
        self.create_both()
        self.here("down/#", "reader").connection.close()
        reader = self.there("up/#")
        self.line.cut()
        # That is more than Mosquitto keeps for its own bridges.
        self.here().publish("up/a", *numbers(3000))
        self.there().publish("down/a", *numbers(3000))
        self.waits("up", "unreachable")
        self.waits("down", "unreachable")
        self.line.restore()
        self.until("down", lambda it: it["destination"]["accepted"])
        self.restart_server()
        self.assertEqual(without_repeats(reader.payloads(2999)), numbers(3000))
        self.assertEqual(without_repeats(self.here(None, "reader").payloads(2999)), numbers(3000))

    def test_kill_of_mosquitto_keeps_unacked_messages_and_reports_the_lost_session(self):
        self.start()
        self.create_both()
        self.line.loses_data = True
        self.here().publish("up/a", *numbers(100))
        self.kill_mosquitto()
        self.line.cut()
        self.waits("down", "unreachable")
        self.start_mosquitto()
        reader = self.there("up/#")
        self.line.restore()
        self.assertEqual(reader.payloads(99), numbers(100))
        self.assertEqual([it["kind"] for it in self.runs("down")["incidents"]], ["session_lost"])
        reader = self.here("down/#")
        self.there().publish("down/a", "again")
        reader.until("again")

    def test_full_or_deleted_target_waits_on_one_connection(self):
        self.start()
        self.cluster.run("queue", "create", "jobs", "--max-bytes", "2MiB")
        self.create("down", "--from", "hub/topic:down.>", "--to", "queue:jobs")
        publisher = self.there()
        publisher.publish("down/a", *numbers(50))
        # That is more than the bridge holds in memory.
        publisher.publish("down/large", *[bytes(1 << 20)] * 20, qos=0)
        publisher.publish("down/a", "last")
        self.waits("down", "full")
        reader = self.here("$queue/jobs")
        self.assertEqual([it for it in reader.payloads("last") if it.isdigit()], numbers(50))
        self.assertEqual(self.until("down", lambda it: it["destination"]["accepted"] >= 71)["destination"]["accepted"], 71)
        reader.connection.close()

        self.cluster.run("queue", "delete", "jobs", "--yes")
        publisher.publish("down/a", *numbers(10))
        self.waits("down", "missing")
        self.cluster.run("queue", "create", "jobs")
        self.assertEqual(self.here("$queue/jobs").payloads(9), numbers(10))
        self.assertEqual(self.line.connections, 1)

    def test_retained_values_are_copied_once_and_their_deletions_cross(self):
        self.start()
        directions = [("up", self.here, self.there), ("down", self.there, self.here)]
        for bridge, source, _ in directions:
            source().publish(f"{bridge}/old", "old", retain=True)
        readers = {bridge: destination(f"{bridge}/#") for bridge, _, destination in directions}
        self.create_both()
        for bridge, source, _ in directions:
            self.assertEqual([it.retain for it in readers[bridge].until("old")], [True])
            source().publish(f"{bridge}/new", "new", retain=True)
            self.assertEqual([it.retain for it in readers[bridge].until("new")], [True])
        self.until("up", lambda it: it["source"]["unsent"] == 0)
        connections = self.line.connections
        shut_down(*self.line.sockets)
        wait_until("both bridges reconnect", lambda: self.line.connections == connections + 2)
        for bridge, source, destination in directions:
            self.runs(bridge)
            source().publish(f"{bridge}/new", "", retain=True)
            self.assertNotIn("old", readers[bridge].payloads(""))
            late = destination(f"{bridge}/#")
            source().publish(f"{bridge}/a", "end")
            self.assertEqual(late.payloads("end"), ["old", "end"])
        self.cluster.run("mqtt", "retained", "delete", "up/old", "--yes")
        self.assertEqual(readers["up"].until("")[-1].topic, "up/old")

    def test_overlapping_bridges_do_not_loop(self):
        self.start()
        self.create("up", "--from", "topic:t.>", "--to", "hub")
        self.create("down", "--from", "hub/topic:t.>")
        here = self.here("t/#")
        there = self.there("t/#")
        seen = {here: [], there: []}
        # Each message follows every copy of the earlier ones.
        for number, publisher in enumerate([here, there] * 3):
            publisher.publish("t/a", number)
            for reader, payloads in seen.items():
                payloads += reader.payloads(number)
        self.assertEqual(seen[there], numbers(6))
        self.assertEqual(seen[here], self.after_overlap)

    def test_changed_filters_take_effect_and_deletion_drains_the_session(self):
        self.start("log_type all")
        self.create("down", "--from", "hub/topic:a.>", "--from", "hub/topic:b.*", "--prefix", "hub", "--client-id", "site")
        reader = self.here("hub/#")
        self.cluster.run("bridge", "set", "down", "--from", "hub/topic:a.>", "--from", "hub/topic:v1%2E2")
        wait_until("the bridge unsubscribes", lambda: "Sending UNSUBACK to site" in (self.folder / "mosquitto.log").read_text())
        publisher = self.there()
        for topic in ["a", "b/x", "a/x", "v1.2"]:
            publisher.publish(topic, topic)
        self.assertEqual([it.topic for it in reader.until("v1.2")], ["hub/a/x", "hub/v1.2"])

        self.line.cut()
        self.waits("down", "unreachable")
        publisher.publish("a/x", *numbers(1000))
        self.cluster.api("DELETE", "bridges/down")
        self.line.restore()
        self.assertEqual([it for it in reader.payloads(999) if it.isdigit()], numbers(1000))
        self.cluster.wait_until("the bridge is gone", lambda: not self.cluster.api("GET", "bridges")["bridges"])
        self.assertFalse(self.there(None, "site").had_session)

    def test_inbound_messages_that_can_never_be_stored_are_dead_lettered(self):
        self.start("max_packet_size 100000000", ["--max-payload=1MiB"])
        self.create("down", "--from", "hub/topic:down.>")
        reader = self.here("down/#")
        publisher = self.there()
        publisher.publish("down/a", "first", bytes(2 << 20), bytes(17 << 20))
        publisher.publish("down/" + "x" * 60000, "long topic")
        publisher.publish("down/a", "last")
        self.assertEqual(reader.payloads("last"), ["first", "last"])
        letters = self.dead_letters("down", 3)
        for reason in ["the first 1024 of its 2097152 bytes", "but the limit is", "long topic"]:
            self.assertIn(reason, letters)


class Version5(EitherVersion, Sites):
    after_overlap = numbers(6)

    def test_properties_and_the_remaining_ttl_cross(self):
        self.start()
        self.create_both()
        properties = (("content_type", "text/plain"), ("correlation_data", b"\xff"), ("response_topic", "re/1"), ("user", ("k", "v")))
        directions = [("up/a", self.here(), self.there("up/#")), ("down/a", self.there(), self.here("down/#"))]
        self.line.cut()
        self.waits("up", "unreachable")
        for topic, publisher, _ in reversed(directions):
            publisher.publish(topic, "expires", properties=(("message_expiry", 1),))
            publisher.publish(topic, "stays", properties=(*properties, ("message_expiry", 3601)))
        # Mosquitto counts whole seconds.
        self.until("up", lambda it: it["source"]["expired"] == 1 and it["source"]["oldest_age_ms"] > 3000)
        self.line.restore()
        for _, _, reader in directions:
            (message,) = reader.until("stays")
            received = {it for it in message.properties if it[0] != "user" or not it[1][0].startswith("bridge-")}
            # The client rounds the expiry up to hours.
            self.assertEqual(received, {*properties, ("message_expiry", 3600)})

    def test_oversized_messages_are_dead_lettered(self):
        self.start("max_packet_size 2000\nmessage_size_limit 1000")
        self.create("up", "--from", "topic:up.>", "--to", "hub")
        reader = self.there("up/#")
        publisher = self.here()
        publisher.publish("up/a", 0, bytes(3000), 1, 2)
        self.assertEqual(reader.payloads(2), numbers(3))
        self.assertIn("accepts at most 2000", self.dead_letters("up", 1))
        publisher.publish("up/a", bytes(1500), "last")
        self.assertEqual(reader.payloads("last"), ["last"])
        self.assertIn("has refused a message for the topic up/a", self.dead_letters("up", 2))

    def test_message_that_a_disconnect_blames_is_found_and_dead_lettered(self):
        self.line.verdict = b"\xe0\x01\x99"
        self.start()
        self.create("up", "--from", "topic:up.>", "--to", "hub")
        reader = self.there("up/#")
        self.here().publish("up/a", *range(5), "poison", *range(5, 10))
        self.assertEqual(without_repeats(reader.payloads(9)), numbers(10))
        self.assertIn("payload format invalid", self.dead_letters("up", 1))

    def test_payload_that_contradicts_its_format_is_dead_lettered(self):
        self.start()
        self.create("down", "--from", "hub/topic:down.>")
        reader = self.here("down/#")
        self.there().publish("down/a", b"\xff", "last", properties=(("payload_format", 1),))
        self.assertEqual(reader.payloads("last"), ["last"])
        self.dead_letters("down", 1)

    def test_forbidden_publish_waits_for_the_permission(self):
        (self.folder / "acl").write_text("topic read #\n")
        self.start("acl_file acl")
        self.create("up", "--from", "topic:up.>", "--to", "hub")
        reader = self.there("up/#")
        self.here().publish("up/a", *numbers(50))
        self.assertIn("up/a: not authorized", self.waits("up", "permission"))
        (self.folder / "acl").write_text("topic readwrite #\n")
        self.mosquitto.send_signal(signal.SIGHUP)
        self.assertEqual(reader.payloads(49), numbers(50))


class Version3(EitherVersion, Sites):
    remote_keys = ",mqtt-version=3.1.1"
    # Without properties, the bridge cannot recognize its own message when it comes back.
    after_overlap = list("001223445")

    def test_message_that_closes_the_connection_is_named_and_kept(self):
        self.start("max_packet_size 2000")
        self.create("up", "--from", "topic:up.>", "--to", "hub")
        publisher = self.here()
        publisher.publish("up/a", *numbers(5))
        publisher.publish("up/large", "x" * 3000)
        publisher.publish("up/a", "last")
        self.assertIn("3000 bytes for the topic up/large", self.waits("up", "configuration"))
        self.line.cut()
        self.kill_mosquitto()
        self.start_mosquitto()
        reader = self.there("up/#")
        self.line.restore()
        self.assertEqual(reader.payloads("last"), ["x" * 3000, "last"])


class Connecting(Sites):
    def assert_both_directions_work(self):
        for topic, publisher, reader in [("up/a", self.here(), self.there("up/#")), ("down/a", self.there(), self.here("down/#"))]:
            publisher.publish(topic, "hello")
            reader.until("hello")

    def test_old_broker_that_answers_gets_version_3(self):
        self.line.rejection = b"\x20\x02\x00\x01"
        self.start()
        self.create_both()
        self.assert_both_directions_work()

    def test_old_broker_that_closes_gets_version_3(self):
        self.line.rejection = b""
        self.start()
        self.create_both()
        self.assert_both_directions_work()

    def test_second_address_and_a_replaced_password_are_used(self):
        subprocess.run("mosquitto_passwd -c -b passwords site right-secret".split(), cwd=self.folder, check=True, capture_output=True)
        self.start_mosquitto("password_file passwords")
        urls = f"url=mqtt://127.0.0.1:{free_port()},url=mqtt://127.0.0.1:{self.port}"
        self.start_server(f"--remote=name=hub,{urls},user=site,password-file=hub.password")
        self.cluster.run("bridge", "create", "up", "--from", "topic:up.>", "--to", "hub")
        self.assertNotIn("hub.password", self.waits("up", "configuration"))
        (self.folder / "hub.password").write_text("wrong-secret\n")
        self.waits("up", "login")
        (self.folder / "hub.password").write_text("right-secret\n")
        self.create_both()
        self.assert_both_directions_work()
        self.assertNotIn("-secret", self.cluster["a"].log.read_text())

    def start_mosquitto_with_tls(self):
        """Returns the port that needs a client certificate."""
        subprocess.run(["bash", "-ec", CERTIFICATES], cwd=self.folder, check=True, capture_output=True)
        port = free_port()
        files = "cafile ca.crt\ncertfile broker.crt\nkeyfile broker.key"
        self.start_mosquitto(f"log_type all\nlistener {port} 127.0.0.1\n{files}\nrequire_certificate true")
        return port

    def test_tls_needs_both_certificates(self):
        url = f"url=mqtts://127.0.0.1:{self.start_mosquitto_with_tls()}"
        identity = "cert-file=site.crt,key-file=site.key"
        remotes = {"hub": f"ca-file=ca.crt,{identity}", "anonymous": "ca-file=ca.crt", "untrusted": f"ca-file=site.crt,{identity}"}
        self.start_server(*(f"--remote=name={name},{url},{keys}" for name, keys in remotes.items()))
        self.create_both()
        self.assert_both_directions_work()
        for name, reason in [("anonymous", "requires a TLS client certificate"), ("untrusted", "unknown CA")]:
            self.cluster.run("bridge", "create", name, "--from", "topic:a", "--to", name)
            self.assertIn(reason, self.waits(name, "login"))

    def test_imported_connection_takes_over_the_session_of_the_old_bridge(self):
        port = self.start_mosquitto_with_tls()
        old_port = free_port()
        (self.folder / "conf.d").mkdir()
        (self.folder / "old.conf").write_text(f"user {getpass.getuser()}\nlistener {old_port} 127.0.0.1\ninclude_dir conf.d\n")
        (self.folder / "conf.d/hub.conf").write_text(
            f"connection hub\naddress 127.0.0.1:{port}\nbridge_cafile ca.crt\nbridge_certfile site.crt\nbridge_keyfile site.key\n"
            "remote_clientid site\nremote_username site\nremote_password top-secret\n"
            'topic sensors/# out 1 "" site1/\ntopic # in 1 cloud/ site1/commands/\n'
        )
        log = self.folder / "mosquitto.log"
        with subprocess.Popen(["mosquitto", "-c", "old.conf"], cwd=self.folder, stderr=subprocess.DEVNULL) as old:
            try:
                wait_until("the old bridge subscribes", lambda: "Sending SUBACK to site" in log.read_text())
            finally:
                old.terminate()
        self.there().publish("site1/commands/lamp", "waiting")

        def run_import(*flags):
            done = self.cluster.run("mqtt", "import", "--config-file", "old.conf", "--json", *flags, cwd=self.folder, check=False)
            self.assertNotIn("top-secret", done.stdout + done.stderr)
            return done.returncode, json.loads(done.stdout)

        self.start_server()
        run_import("--dry-run")
        self.assertFalse((self.folder / "hub.password").exists())
        status, report = run_import()
        self.assertEqual((status, report["bridges"]["skipped"]), (1, 2))
        self.assertEqual((self.folder / "hub.password").stat().st_mode & 0o777, 0o600)
        self.start_server(*(f"--remote={remote['settings']}" for remote in report["remotes"]))
        commands = self.here("cloud/#")
        readings = self.there("site1/sensors/#")
        for outcome in ["created", "unchanged"]:
            status, report = run_import()
            self.assertEqual((status, report["bridges"][outcome]), (0, 2))
        self.assertEqual(commands.until("waiting")[-1].topic, "cloud/lamp")
        for topic in ["sensors", "sensors/a"]:
            self.here().publish(topic, topic)
        self.assertEqual([it.topic for it in readings.until("sensors/a")], ["site1/sensors", "site1/sensors/a"])


if __name__ == "__main__":
    unittest.main()
