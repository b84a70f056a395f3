#!/usr/bin/env python3
"""Measures pipelined durable sends from one Python process: restante, nats-py to JetStream, pika to a quorum queue.

Each measurement starts three new servers, connects to the leader, and sends to one queue or stream with a fixed number
of sends in flight. The targets take turns in each round. See README.md.
"""

import argparse
import asyncio
import itertools
import os
import shutil
import statistics
import sys
import time
import warnings
from collections import deque
from contextlib import ExitStack, contextmanager
from importlib.metadata import version
from pathlib import Path

import nats
import pika

import restante
import restante.aio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from common import running_program, wait_until
from peers.tasks import HOME, empty_directory, restante_cluster

SERVERS = range(3)
QUEUE = "bench"
START_SECONDS_MAX = 180
NATS_PORT = 14222
NATS_ROUTE_PORT = 14232
AMQP_PORT = 15672
ERLANG_PORT = 15692
EPMD_PORT = 14369


class Meter:
    """Times the sends after a warm-up. The pipeline is full at both ends, so sends and publish acks have one rate."""

    def __init__(self, options):
        self.options = options
        self.sent = 0

    def sends(self, step=1):
        """Yields once per `step` messages to send."""
        for seconds in [self.options.warm_up, self.options.seconds]:
            wall = time.perf_counter()
            cpu = time.process_time()
            before = self.sent
            while time.perf_counter() < wall + seconds:
                for _ in range(max(1, 100 // step)):
                    self.sent += step
                    yield
        self.rate = (self.sent - before) / (time.perf_counter() - wall)
        self.cpu_microseconds = 1e6 * (time.process_time() - cpu) / (self.sent - before)

    def verify(self, stored):
        if stored != self.sent:
            raise RuntimeError(f"sent {self.sent} messages, but {stored} are stored")


@contextmanager
def servers(name):
    """Yields an empty directory and a function that starts a process. The processes are killed at the end."""
    directory = empty_directory(f"python-{name}")
    numbers = itertools.count()
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, directory / "data")

        def start(*command, **variables):
            environment = os.environ | {key: str(value) for key, value in variables.items()}
            stack.enter_context(running_program(command, directory / f"{next(numbers)}.log", env=environment))

        yield directory, start


def retry(attempt):
    """Returns the result of the first attempt that does not raise. A cluster opens its ports before it has a leader."""
    # The list counts as success even if the result is false.
    (result,) = wait_until(
        "the broker answers", lambda: [attempt()], timeout=START_SECONDS_MAX, interval=0.2, ignoring=(Exception,)
    )
    return result


def measure_restante(meter, payload, style):
    async def send_with_asyncio(settings):
        async with restante.aio.connect(cluster.servers, **settings) as client, client.producer() as producer:
            queue = client.queue(QUEUE)
            for _ in meter.sends():
                await producer.send(queue, payload)
            await producer.flush()

    with servers("restante") as (directory, _), restante_cluster(directory) as cluster:
        with restante.connect(cluster.servers, timeout=START_SECONDS_MAX) as admin:
            admin.queue(QUEUE).create(max_bytes=64 << 30)
            settings = {"preferred_server": admin.admin.status().leader, "max_in_flight": meter.options.in_flight}
            if style == "asyncio":
                asyncio.run(send_with_asyncio(settings))
            else:
                with restante.connect(cluster.servers, **settings) as client, client.producer() as producer:
                    queue = client.queue(QUEUE)
                    batch = [payload] * max(1, meter.options.in_flight // 4)
                    if style == "batch":
                        for _ in meter.sends(len(batch)):
                            producer.send_batch(queue, batch)
                    else:
                        for _ in meter.sends():
                            producer.send(queue, payload)
                    # This raises if any send has failed.
                    producer.flush()
            meter.verify(admin.queue(QUEUE).info().stats.ready)


def measure_nats(meter, payload, sync):
    async def ignore(error):
        pass

    async def connect(index):
        return await nats.connect(f"127.0.0.1:{NATS_PORT + index}", error_cb=ignore)

    async def create_stream():
        async with await connect(0) as connection:
            info = await connection.jetstream(timeout=2).add_stream(name=QUEUE, subjects=[QUEUE], num_replicas=3)
            return int(info.cluster.leader.removeprefix("n"))

    async def send(leader):
        async with await connect(leader) as connection:
            stream = connection.jetstream(publish_async_max_pending=meter.options.in_flight)
            pending = deque()
            for _ in meter.sends():
                pending.append(await stream.publish_async(QUEUE, payload))
                while pending and pending[0].done():
                    pending.popleft().result()
            await asyncio.wait_for(asyncio.gather(*pending), START_SECONDS_MAX)
            meter.verify((await stream.stream_info(QUEUE)).state.messages)

    routes = ", ".join(f"nats://127.0.0.1:{NATS_ROUTE_PORT + index}" for index in SERVERS)
    with servers("nats") as (directory, start):
        for index in SERVERS:
            (directory / f"{index}.conf").write_text(f"""
                server_name: n{index}
                listen: 127.0.0.1:{NATS_PORT + index}
                jetstream {{ store_dir: "{directory}/data/{index}", max_file_store: 20GB, sync_interval: {sync} }}
                cluster {{ name: peers, listen: 127.0.0.1:{NATS_ROUTE_PORT + index}, routes: [{routes}] }}
            """)
            start(HOME / "bin/nats-server", "-c", directory / f"{index}.conf")
        asyncio.run(send(retry(lambda: asyncio.run(create_stream()))))


def start_rabbitmq(directory, start):
    installed = HOME / "conda/rabbit"
    schedulers = -(-os.cpu_count() // len(SERVERS))
    # The settings of `rabbitmq-tuned`: the nodes share the cores.
    erlang_flags = f"-kernel inet_dist_use_interface {{127,0,0,1}} +S {schedulers}:{schedulers}"
    (directory / ".erlang.cookie").touch(0o600)
    (directory / ".erlang.cookie").write_text("PEERS")
    (directory / "plugins").write_text("[].\n")
    # A node would start the port mapper as a daemon, which would outlive this program.
    start(installed / "bin/epmd", "-address", "127.0.0.1", "-port", EPMD_PORT)
    for index in SERVERS:
        config = [
            f"listeners.tcp.1 = 127.0.0.1:{AMQP_PORT + index}",
            "log.console = true",
            "log.console.level = warning",
            "log.file = false",
            "cluster_formation.peer_discovery_backend = classic_config",
            *(f"cluster_formation.classic_config.nodes.{node + 1} = r{node}@localhost" for node in SERVERS),
        ]
        (directory / f"{index}.conf").write_text("\n".join(config) + "\n")
        start(
            installed / "lib/rabbitmq/sbin/rabbitmq-server",
            HOME=directory,
            PATH=f"{installed}/bin:{os.environ['PATH']}",
            RUNNING_UNDER_SYSTEMD="true",
            ERL_CRASH_DUMP_SECONDS=0,
            ERL_EPMD_ADDRESS="127.0.0.1",
            ERL_EPMD_PORT=EPMD_PORT,
            RABBITMQ_NODENAME=f"r{index}@localhost",
            RABBITMQ_DIST_PORT=ERLANG_PORT + index,
            RABBITMQ_CONFIG_FILE=directory / f"{index}.conf",
            RABBITMQ_ADVANCED_CONFIG_FILE=directory / "absent.config",
            RABBITMQ_CONF_ENV_FILE=directory / "absent.conf",
            RABBITMQ_ENABLED_PLUGINS_FILE=directory / "plugins",
            RABBITMQ_MNESIA_BASE=directory / f"data/{index}",
            RABBITMQ_LOG_BASE=directory / f"data/log-{index}",
            RABBITMQ_SCHEDULER_BIND_TYPE="u",
            RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=erlang_flags,
        )


def measure_rabbitmq(meter, payload):
    def node(index):
        return pika.ConnectionParameters("127.0.0.1", AMQP_PORT + index)

    def check_membership(index):
        with pika.BlockingConnection(node(index)) as connection:
            connection.channel().exchange_declare("ready", passive=index > 0, durable=True)

    def declare():
        """Returns the number of messages. The node that declares a queue leads it."""
        with pika.BlockingConnection(node(0)) as connection:
            arguments = {"x-queue-type": "quorum", "x-quorum-initial-group-size": len(SERVERS)}
            return connection.channel().queue_declare(QUEUE, durable=True, arguments=arguments).method.message_count

    # `BlockingConnection` waits for each confirm, so pipelining needs the callback API.
    sends = meter.sends()
    unconfirmed = deque()
    properties = pika.BasicProperties(delivery_mode=2)

    def fill(channel):
        while len(unconfirmed) < meter.options.in_flight and next(sends, True) is None:
            channel.basic_publish("", QUEUE, payload, properties)
            unconfirmed.append(meter.sent)
        if not unconfirmed:
            channel.connection.close()

    def on_confirm(channel, confirm):
        if not isinstance(confirm, pika.spec.Basic.Ack):
            raise RuntimeError(f"RabbitMQ answered {confirm}")
        while confirm.multiple and unconfirmed and unconfirmed[0] < confirm.delivery_tag:
            unconfirmed.popleft()
        unconfirmed.remove(confirm.delivery_tag)
        fill(channel)

    def on_channel(channel):
        channel.confirm_delivery(lambda frame: on_confirm(channel, frame.method), callback=lambda _: fill(channel))

    with servers("rabbitmq") as (directory, start):
        start_rabbitmq(directory, start)
        for index in SERVERS:
            retry(lambda index=index: check_membership(index))
        retry(declare)
        pika.SelectConnection(
            node(0),
            on_open_callback=lambda connection: connection.channel(on_open_callback=on_channel),
            on_close_callback=lambda connection, _: connection.ioloop.stop(),
        ).ioloop.start()
        retry(lambda: meter.verify(declare()))


# The function, and what a publish ack means.
TARGETS = {
    "restante": (lambda *given: measure_restante(*given, "blocking"), "synced on a majority"),
    "nats-always": (lambda *given: measure_nats(*given, "always"), "synced on a majority"),
    "restante-asyncio": (lambda *given: measure_restante(*given, "asyncio"), "synced on a majority"),
    "nats": (lambda *given: measure_nats(*given, '"2m"'), "written on a majority"),
    "restante-batch": (lambda *given: measure_restante(*given, "batch"), "synced on a majority"),
    "rabbitmq": (measure_rabbitmq, "synced on a majority"),
}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--targets", nargs="+", choices=TARGETS, default=list(TARGETS), help="what to measure")
    parser.add_argument("--rounds", type=int, default=5, help="measurements per target")
    parser.add_argument("--seconds", type=float, default=4, help="length of a measurement")
    parser.add_argument("--warm-up", type=float, default=1, help="seconds of sending before it")
    parser.add_argument("--in-flight", type=int, default=2048, help="sends without a publish ack")
    parser.add_argument("--bytes", type=int, default=256, help="size of a payload")
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "BlockingConnection is deprecated")

    meters = {target: [] for target in options.targets}
    for number in range(1, options.rounds + 1):
        for target in meters:
            # Writeback from the previous measurement must not overlap this one.
            os.sync()
            TARGETS[target][0](meter := Meter(options), os.urandom(options.bytes))
            meters[target].append(meter)
            print(f"round {number}, {target}: {meter.rate:,.0f} sends/s", file=sys.stderr)

    packages = ", ".join(f"{name} {version(name)}" for name in ["restante", "nats-py", "pika"])
    print(f"Python {sys.version.split()[0]}, {packages}")
    print(f"{options.bytes} bytes, {options.in_flight} in flight, {options.rounds} rounds of {options.seconds:g} s\n")
    print("| target | a publish ack means | median sends/s | range | client CPU per send | `restante` is |")
    print("|---|---|---|---|---|---|")
    medians = {target: statistics.median(meter.rate for meter in runs) for target, runs in meters.items()}
    for target, runs in meters.items():
        rates = [meter.rate for meter in runs]
        cpu = statistics.median(meter.cpu_microseconds for meter in runs)
        ratio = f"{medians['restante'] / medians[target]:.1f}×" if "restante" in medians else ""
        spread = f"{min(rates):,.0f} to {max(rates):,.0f}"
        print(f"| {target} | {TARGETS[target][1]} | {medians[target]:,.0f} | {spread} | {cpu:.1f} µs | {ratio} |")


if __name__ == "__main__":
    main()
