"""Runs management tools against RabbitMQ and a secured Restante cluster, and compares what they see.

rabbitmqadmin, amqpstorm and Ansible's modules run unchanged. KEDA, Telegraf and NServiceBus do not run: this sends the requests that
their sources make, and compares the fields that they read.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

import pika
from amqpstorm.management import ApiError, ManagementApi
from brokers import RabbitMQ, api, restante_cluster

USER = "operator"
PASSWORD = "a long enough password"
LOGIN = f"{USER}:{PASSWORD}"
COUNTS = ["messages", "messages_ready", "messages_unacknowledged"]


def fields(item, *paths):
    """The values of some fields. A dot separates nested names, and a null is the same as an absent field."""

    def value(path):
        found = item
        for name in path.split("."):
            found = (found or {}).get(name)
        return found

    return {path: value(path) for path in paths}


def types(item, *paths):
    """Like `fields`, for values that differ between brokers."""
    return {path: "number" if type(it) in (int, float) else type(it).__name__ for path, it in fields(item, *paths).items()}


class Broker:
    def __init__(self, amqp_port, api_port):
        self.amqp_port = amqp_port
        self.api_port = api_port

    def call(self, method, path, body=None):
        return api(self.api_port, method, path, body, LOGIN)

    def get(self, path):
        status, body = self.call("GET", path)
        assert status == 200, f"GET {path} at port {self.api_port}: {status} {body}"
        return body

    def channel(self):
        parameters = pika.ConnectionParameters("127.0.0.1", self.amqp_port, credentials=pika.PlainCredentials(USER, PASSWORD), heartbeat=0)
        channel = pika.BlockingConnection(parameters).channel()
        channel.confirm_delivery()
        return channel


def rabbitmqadmin(broker):
    program = next(Path(os.environ["RABBITMQ_PREFIX"]).glob("lib/rabbitmq/plugins/*/priv/www/cli/rabbitmqadmin"))

    def run(*arguments):
        command = [sys.executable, program, "-H", "127.0.0.1", "-P", str(broker.api_port), "-u", USER, "-p", PASSWORD, "-f", "raw_json"]
        done = subprocess.run([*command, *arguments], capture_output=True, text=True)
        return done.returncode, json.loads(done.stdout) if done.stdout.startswith("[") else done.stdout

    yield run("declare", "exchange", "name=admin.x", "type=topic")
    yield run("declare", "queue", "name=admin.q", 'arguments={"x-max-length": 5}')
    yield run("declare", "queue", "name=admin.q", "durable=false")
    yield run("declare", "binding", "source=admin.x", "destination=admin.q", "routing_key=eu.#")
    yield run("declare", "policy", "name=admin", "pattern=^admin", 'definition={"message-ttl": 60000}', "priority=2", "apply-to=queues")
    yield run("list", "exchanges", "name", "type", "durable")[0]
    yield run("list", "bindings", "source", "destination", "routing_key", "properties_key")
    yield run("list", "policies", "name", "pattern", "apply-to", "priority", "definition")
    # RabbitMQ adds `x-queue-type` to the arguments of a classic queue.
    yield [fields(it, "name", "durable", "arguments.x-max-length") for it in run("list", "queues", "name", "durable", "arguments")[1]]
    yield run("list", "nodes")[0], [it["name"] for it in run("list", "vhosts")[1]], run("show", "overview", "rabbitmq_version")
    with tempfile.NamedTemporaryFile() as file:
        yield run("export", file.name)[0]
        exported = json.load(file)
    yield [fields(it, "name", "vhost", "durable", "auto_delete", "arguments.x-max-length") for it in exported["queues"]]
    yield exported["exchanges"], exported["bindings"], exported["policies"]
    yield run("purge", "queue", "name=admin.q"), run("purge", "queue", "name=missing")
    yield run("delete", "binding", "source=admin.x", "destination_type=queue", "destination=admin.q", "properties_key=eu.%23")
    for kind, name in [("policy", "admin"), ("queue", "admin.q"), ("queue", "admin.q"), ("exchange", "admin.x")]:
        yield run("delete", kind, f"name={name}")


def amqpstorm(broker):
    client = ManagementApi(f"http://127.0.0.1:{broker.api_port}", USER, PASSWORD)

    def status(function, *arguments, **options):
        try:
            return function(*arguments, **options)
        except ApiError as error:
            return error.error_code

    yield client.whoami()["name"], types(client.overview(), "object_totals.queues"), client.nodes()[0]["running"]
    yield client.exchange.declare("storm.x", "headers", durable=True), client.exchange.declare("storm.y", "fanout")
    for number in range(3):
        yield client.queue.declare(f"storm.{number}", durable=True, arguments={"x-queue-type": "quorum"})
    yield status(client.queue.declare, "missing", passive=True), status(client.exchange.get, "missing")
    yield client.queue.bind("storm.0", "storm.x", "eu"), client.exchange.bind("storm.y", "storm.x", "us")
    yield client.queue.bindings("storm.0"), client.exchange.bindings("storm.x")
    yield fields(client.queue.get("storm.0"), "name", "vhost", "type", "durable", "exclusive", "arguments")
    yield fields(client.exchange.get("storm.x"), "name", "type", "durable", "auto_delete", "internal", "arguments")
    yield [it["name"] for it in client.queue.list(page_size=2)], [it["name"] for it in client.queue.list(name="[.][12]$", use_regex=True)]
    yield [it["name"] for it in client.exchange.list(name="storm")]
    yield client.queue.unbind("storm.0", "storm.x", "eu"), client.exchange.unbind("storm.y", "storm.x", "us")
    yield client.queue.purge("storm.0"), client.exchange.bindings("storm.x")
    yield [status(client.queue.delete, f"storm.{number}") for number in range(4)]
    yield client.exchange.delete("storm.x"), client.exchange.delete("storm.y")


def ansible(broker):
    login = {"login_host": "127.0.0.1", "login_port": broker.api_port, "login_user": USER, "login_password": PASSWORD}
    objects = [
        ("exchange", {"name": "play.x", "exchange_type": "topic"}),
        ("queue", {"name": "play.q", "message_ttl": 60000, "max_length": 10, "dead_letter_exchange": "play.x"}),
        ("queue", {"name": "play.quorum", "arguments": {"x-queue-type": "quorum"}}),
        ("binding", {"name": "play.x", "destination": "play.q", "destination_type": "queue", "routing_key": "eu.*"}),
        ("binding", {"name": "play.x", "destination": "play.quorum", "destination_type": "queue"}),
    ]
    # The second task for each state must change nothing.
    steps = [(it, "present") for it in objects * 2] + [(it, "absent") for it in objects[::-1] + objects[:3]]
    tasks = [{f"community.rabbitmq.rabbitmq_{kind}": login | options | {"state": state}} for (kind, options), state in steps]
    with tempfile.TemporaryDirectory() as home:
        Path(home, "play.yml").write_text(json.dumps([{"hosts": "localhost", "gather_facts": False, "tasks": tasks}]))
        environment = os.environ | {"HOME": home, "LC_ALL": "C.UTF-8"}
        done = subprocess.run(["ansible-playbook", "play.yml"], cwd=home, env=environment, capture_output=True, text=True, input="")
    assert done.returncode == 0, done.stdout + done.stderr
    yield [line.split(":")[0] for line in done.stdout.splitlines() if line.startswith(("ok:", "changed:"))]


def prepare_monitoring(broker):
    """Leaves three ready messages and an unacked one in the queue `scale.0`. Returns the channel that holds it."""
    channel = broker.channel()
    channel.queue_declare("scale.0", durable=True, arguments={"x-queue-type": "quorum"})
    channel.queue_declare("scale.1", durable=True)
    for _ in range(5):
        channel.basic_publish("", "scale.0", b"job")
    channel.basic_ack(channel.basic_get("scale.0")[0].delivery_tag)
    channel.basic_qos(prefetch_count=1)
    next(channel.consume("scale.0"))
    return channel


def keda(broker):
    yield fields(broker.get("queues/%2F/scale.0"), "name", *COUNTS)
    yield types(broker.get("queues/%2F/scale.0"), "message_stats.publish_details.rate")
    page = broker.get("queues/%2F?page=1&use_regex=true&pagination=false&name=%5Escale%5C..%2A&page_size=100")
    yield page["page_count"], [fields(it, "name", *COUNTS) for it in page["items"]]
    yield broker.call("GET", "queues/%2F/missing")[0]


def telegraf(broker):
    overview = broker.get("overview")
    yield overview["queue_totals"].keys() >= set(COUNTS), fields(overview["queue_totals"], *COUNTS)
    yield fields(overview, "object_totals.queues", "object_totals.consumers", "object_totals.connections")
    yield types(overview, "message_stats.publish", "message_stats.ack", "object_totals.exchanges")
    node = broker.get("nodes")[0]
    yield types(node, "name", "running", "uptime", "mem_limit", "disk_free", "disk_free_alarm")
    yield broker.call("GET", f"nodes/{node['name']}/memory")[0]
    yield [fields(it, "name", "vhost", "durable", "auto_delete", "consumers", *COUNTS) for it in broker.get("queues")]
    yield [fields(it, "name", "vhost", "type", "durable", "internal") for it in broker.get("exchanges") if it["name"] in ("", "amq.topic")]
    yield broker.get("federation-links")


def nservicebus(broker):
    read = ["name", "type", "arguments", "policy", "delivery_limit", "effective_policy_definition"]
    yield fields(broker.get("overview"), "rabbitmq_version", "disable_stats"), types(broker.get("overview"), "product_name", "product_version")
    yield [it["state"] for it in broker.get("feature-flags") if it["name"] == "stream_queue"]
    yield fields(broker.get("queues/%2F/scale.0"), *read)


def nservicebus_policy(broker):
    policy = {"pattern": "^scale\\.0$", "apply-to": "quorum_queues", "priority": 0, "definition": {"delivery-limit": 100000}}
    yield [broker.call("PUT", "policies/%2F/nsb.scale.0.delivery-limit", policy)[0] for _ in range(2)]


def compare(tool, brokers, is_repeatable=False):
    """Returns whether the brokers agree. A read is repeated, because RabbitMQ updates its figures every 5 s."""
    deadline = time.monotonic() + 60 * is_repeatable
    while True:
        differences = [pair for pair in zip(*(list(tool(broker)) for broker in brokers), strict=True) if pair[0] != pair[1]]
        if not differences or time.monotonic() > deadline:
            break
        time.sleep(0.5)
    for expected, actual in differences:
        print(f"  RabbitMQ: {expected}\n  Restante: {actual}")
    print(f"{tool.__name__}: {len(differences)} differences", flush=True)
    return not differences


def main():
    plugins = ["rabbitmq_federation_management"]
    with closing(RabbitMQ(5672, plugins)) as rabbitmq, restante_cluster(8080, auth=True) as cluster:
        api(rabbitmq.api_port, "PUT", f"users/{USER}", {"password": PASSWORD, "tags": "administrator"})
        api(rabbitmq.api_port, "PUT", f"permissions/%2F/{USER}", dict.fromkeys(["configure", "write", "read"], ".*"))
        # The user reaches Restante as it would in a move.
        definitions = cluster.directory / "definitions.json"
        definitions.write_text(json.dumps(api(rabbitmq.api_port, "GET", "definitions")[1]))
        cluster.run("amqp", "import", definitions, check=False)
        brokers = [Broker(rabbitmq.port, rabbitmq.api_port), Broker(8080, 8081)]
        results = [compare(tool, brokers) for tool in (rabbitmqadmin, amqpstorm, ansible)]
        channels = [prepare_monitoring(broker) for broker in brokers]
        results += [compare(tool, brokers, is_repeatable=True) for tool in (keda, telegraf, nservicebus)]
        results += [compare(nservicebus_policy, brokers), compare(nservicebus, brokers, is_repeatable=True)]
        for channel in channels:
            channel.connection.close()
    sys.exit(not all(results))


main()
