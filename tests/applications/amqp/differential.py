"""Plays random valid AMQP sessions against RabbitMQ and three servers, and compares what the clients observe after each step.

    differential.py FIRST..END

It compares replies, deliveries with their properties, returns, confirms, close codes and the counts of every queue. Texts and
times are not compared. It draws nothing whose outcome is a race: a queue has one active consumer, a channel has one consumer, and
only one queue dead-letters by itself. Nor does it draw the differences that docs/how-to/move-from-rabbitmq.md lists.
"""

import datetime
import decimal
import random
import socket
import sys
import time
from collections import defaultdict
from contextlib import closing

from brokers import RabbitMQ, restante_cluster
from pamqp import body, frame, header
from pamqp.commands import Basic, Channel, Confirm, Connection, Exchange, Queue

STEPS = 80
CHANNELS = (1, 2, 3)
# The channel through which the test reads counts and waits for the broker.
PROBE = 9
KEYS = ["", "a", "b", "a.b", "a.b.c", "b.c", "a..c", ".a", "a."]
PATTERNS = ["#", "*", "a.*", "a.#", "#.c", "*.b.#", "#.b.#", "*.*", "#.#", "a.*.c", "#.*"]
VALUES = [1, 2, "1", "x", True, None]
TYPED = [-70000, 2**40, 1.5, decimal.Decimal("1.25"), bytearray(b"\xff\0"), ["a", 1], {"n": {"m": False}}, ""]


def without_times(value):
    if isinstance(value, dict):
        return {name: "time" if name == "time" else without_times(it) for name, it in sorted(value.items())}
    return [without_times(it) for it in value] if isinstance(value, list) else value


class Client:
    """A connection that records what it receives, in one list for each channel and kind of event."""

    def __init__(self, port):
        self.port = port
        self.seen = defaultdict(list)
        self.open()

    def open(self):
        self.socket = socket.create_connection(("127.0.0.1", self.port), timeout=60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        self.channels = set()
        self.unacked = {}
        self.consumers = {}
        self.socket.sendall(b"AMQP\0\0\x09\x01")
        self.read()
        self.send(0, Connection.StartOk({"capabilities": {"consumer_cancel_notify": True}}, response="\0guest\0guest"))
        self.read()
        self.send(0, Connection.TuneOk(2047, 131072, 0))
        self.call(0, Connection.Open())

    def close(self):
        self.call(0, Connection.Close(200, "", 0, 0))
        self.input.close()
        self.socket.close()

    def read(self):
        head = self.input.read(7)
        assert head, f"port {self.port} has closed the connection"
        return frame.unmarshal(head + self.input.read(int.from_bytes(head[3:], "big") + 1))[1:]

    def send(self, channel, *frames):
        if channel and channel not in self.channels:
            self.channels.add(channel)
            self.unacked[channel] = []
            self.call(channel, Channel.Open())
            self.call(channel, Confirm.Select())
        self.socket.sendall(b"".join(frame.marshal(it, channel) for it in frames))

    def call(self, channel, *frames):
        """Sends a request, and returns its reply. That of a publish is its confirm."""
        self.send(channel, *frames)
        while True:
            source, method = self.read()
            event = {"method": method.name} | {name: it for name, it in method if name not in ("reply_text", "multiple", "requeue")}
            assert not isinstance(method, Connection.Close), f"port {self.port}: {dict(method)}"
            if isinstance(method, Basic.Deliver | Basic.GetOk | Basic.Return):
                content = self.read()[1]
                payload = b""
                while len(payload) < content.body_size:
                    payload += self.read()[1].value
                event |= without_times({name: it for name, it in content.properties if it is not None}) | {"payload": payload}
                # RabbitMQ documents that a dead-letter routing key removes `CC`, as it does in Restante, but 4.2.5 keeps the
                # header. See findings/rabbitmq-dead-letter-keeps-cc.sh. The keys of `CC` are still compared in `x-death`.
                if "x-death" in event.get("headers", {}):
                    event["headers"].pop("CC", None)
            if isinstance(method, Basic.Deliver) and not method.consumer_tag.endswith("no-ack"):
                self.unacked[source].append(method.delivery_tag)
            if isinstance(method, Basic.GetOk) and not frames[0].no_ack:
                self.unacked[source].append(method.delivery_tag)
            if isinstance(method, Basic.ConsumeOk):
                self.consumers[source] = frames[0]
            if isinstance(method, Channel.Close):
                self.send(source, Channel.CloseOk())
            if isinstance(method, Channel.Close | Channel.CloseOk):
                self.channels.discard(source)
                self.unacked[source] = []
            if isinstance(method, Channel.Close | Channel.CloseOk | Basic.Cancel | Basic.CancelOk):
                self.consumers.pop(source, None)
            if source == channel and not isinstance(method, Basic.Deliver | Basic.Return | Basic.Cancel):
                return event
            self.seen[source, method.name].append(event)

    def play(self, channel, frames):
        method = frames[0]
        if isinstance(method, Connection.Close):
            self.close()
            return self.open()
        if isinstance(method, Basic.Ack | Basic.Nack | Basic.Reject):
            tag = method.delivery_tag
            multiple = getattr(method, "multiple", False)
            self.unacked[channel] = [it for it in self.unacked.get(channel, []) if it > tag or (it < tag and not multiple)]
            frames = [method, Exchange.Declare(exchange="amq.direct", passive=True)]
        if isinstance(method, Basic.Recover):
            self.unacked[channel] = []
        self.seen[channel, "reply"].append(self.call(channel, *frames))

    def is_locked_out(self, queue):
        return self.call(PROBE, Queue.Declare(queue=queue, passive=True)).get("reply_code") == 405

    def observe(self, queues):
        counts = {name: self.call(PROBE, Queue.Declare(queue=name, passive=True)) for name in queues}
        for channel in sorted(self.channels):
            self.call(channel, Exchange.Declare(exchange="amq.direct", passive=True))
        return counts | {key: list(events) for key, events in self.seen.items()}


class Session:
    """Draws the steps of one seed."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.sent = 0
        self.limited = set()
        self.has_priorities = False
        # A dead letter waits for a queue that refuses it, so a session has only one of the two.
        self.refuses = seed % 4 == 3
        self.queues = [f"q{seed}-{n}" for n in range(3)]
        self.exchanges = [f"x{seed}-{n}" for n in range(3)]
        self.declarations = {name: self.queue(name) for name in self.queues} | {it: self.exchange(it) for it in self.exchanges}
        self.bindings = [self.binding() for _ in range(8)]

    def pick(self, *choices):
        return self.random.choice(choices)

    def chance(self, probability):
        return self.random.random() < probability

    def some(self, probability, table):
        return {name: value for name, value in table.items() if self.chance(probability)}

    def queue(self, name):
        arguments = self.some(0.2, {"x-max-priority": self.pick(1, 5, 10), "x-single-active-consumer": True, "x-expires": 10**7, "x-own": 1})
        if self.refuses:
            arguments["x-overflow"] = self.pick("drop-head", "reject-publish", "reject-publish-dlx")
        elif self.chance(0.6):
            arguments["x-dead-letter-exchange"] = self.pick("", *self.exchanges)
            arguments |= self.some(0.5, {"x-dead-letter-routing-key": self.pick(*self.queues, "a", "a.b")})
        if name == self.queues[0] or "x-dead-letter-exchange" not in arguments:
            arguments |= self.some(0.2, {"x-message-ttl": self.pick(0, 10**7)})
            arguments |= self.some(0.4, {"x-max-length": self.pick(1, 2, 3)}) | self.some(0.2, {"x-max-length-bytes": 7})
        self.has_priorities |= "x-max-priority" in arguments
        self.limited |= {name for argument in arguments if argument.startswith("x-max-length")}
        return Queue.Declare(0, name, False, self.chance(0.5), self.chance(0.1), self.chance(0.15), False, arguments)

    def exchange(self, name):
        kind = self.pick("direct", "fanout", "topic", "topic", "headers")
        arguments = self.some(0.3, {"alternate-exchange": self.pick(*self.exchanges, "missing")})
        return Exchange.Declare(0, name, kind, False, self.chance(0.5), self.chance(0.15), self.chance(0.05), False, arguments)

    def binding(self):
        match = self.pick("all", "any", "all-with-x", "any-with-x")
        arguments = self.some(0.4, {"x-match": match} | {name: self.pick(*VALUES) for name in ("h", "i", "x-j")})
        source = self.pick(*self.exchanges)
        fields = {"routing_key": self.pick(*KEYS[:4], *PATTERNS), "arguments": arguments}
        if self.chance(0.75):
            return Queue, fields | {"queue": self.pick(*self.queues), "exchange": source}
        return Exchange, fields | {"destination": self.pick(*self.exchanges), "source": source}

    def publish(self):
        self.sent += 1
        exchange = self.pick("", "", *self.exchanges)
        payload = b"m%d" % self.sent
        keys = KEYS if exchange else [*self.queues, *self.queues, "missing", ""]
        headers = self.some(0.5, {name: self.pick(*VALUES) for name in ("h", "i", "x-j")})
        headers |= self.some(0.15, {"CC": [self.pick(*keys)], "BCC": [self.pick(*keys)], "amqp-types": "t", "typed": self.pick(*TYPED)})
        texts = dict.fromkeys(["content_type", "content_encoding", "correlation_id", "reply_to", "message_id", "app_id"], "text")
        properties = self.some(0.1, texts | {"expiration": "10000000", "user_id": "guest", "timestamp": datetime.datetime(2026, 1, 1)})
        properties |= self.some(0.6, {"headers": headers, "priority": self.random.randrange(12), "delivery_mode": self.pick(1, 2)})
        method = Basic.Publish(0, exchange, self.pick(*keys), self.chance(0.5))
        return [method, header.ContentHeader(0, len(payload), Basic.Properties(**properties)), body.ContentBody(payload)]

    def request(self, clients, client, channel):
        """A method that is valid after what RabbitMQ's `clients` have received."""
        queue = self.pick(*self.queues)
        exchange = self.pick(*self.exchanges)
        consumer = client.consumers.get(channel)
        if (unacked := client.unacked.get(channel)) and self.chance(0.6):
            tag = self.pick(*unacked)
            multiple = self.chance(0.3)
            requeue = self.chance(0.4)
            # If several dead letters enter a priority queue, their order depends on whether its consumer takes the first one
            # before the second arrives.
            may_nack_many = requeue or self.refuses or not self.has_priorities
            return self.pick(Basic.Ack(tag, multiple), Basic.Nack(tag, multiple and may_nack_many, requeue), Basic.Reject(tag, requeue))
        kind, fields = self.pick(*self.bindings)
        may_unbind = kind is Exchange or not client.is_locked_out(fields["queue"])
        no_ack = self.chance(0.2)
        is_exclusive = self.chance(0.15)
        others = [it for each in clients for it in each.consumers.values() if it.queue == queue]
        may_consume = not consumer and (not others or is_exclusive or others[0].exclusive)
        # RabbitMQ drops a requeued message that exceeds a limit, even if a consumer could take it.
        may_consume &= no_ack or queue not in self.limited
        tag = f"c{self.random.randrange(10**6)}{'-no-ack' * no_ack}"
        weighted = [
            (25, Basic.Get(0, queue, no_ack)),
            (10 * may_consume, Basic.Consume(0, queue, tag, False, no_ack, is_exclusive)),
            (6, Basic.Cancel(consumer.consumer_tag) if consumer else Basic.Qos(0, self.pick(0, 1, 2))),
            (8, self.declarations[self.pick(queue, exchange)]),
            (2, self.pick(self.queue(queue), self.exchange(exchange))),
            (2, Exchange.Declare(exchange=exchange, passive=True)),
            (5, kind.Bind(**fields)),
            (3 * may_unbind, kind.Unbind(**fields)),
            (1, Queue.Purge(0, queue)),
            (2, Queue.Delete(0, queue, self.chance(0.5), self.chance(0.5))),
            (1, Exchange.Delete(0, exchange, self.chance(0.5))),
            (1, Basic.Recover(True)),
            (1, Basic.Ack(10**6)),
            (2, Channel.Close(200, "", 0, 0)),
            (1, Connection.Close(200, "", 0, 0)),
        ]
        return self.random.choices([it for _, it in weighted], [weight for weight, _ in weighted])[0]

    def steps(self, clients):
        for method in [*self.declarations.values(), *(kind.Bind(**fields) for kind, fields in self.bindings[:6])]:
            yield 0, 1, [method]
        for _ in range(STEPS):
            index = self.pick(0, 0, 1)
            channel = self.pick(1, *CHANNELS)
            yield index, channel, self.publish() if self.chance(0.35) else [self.request(clients, clients[index], channel)]


def describe(part):
    if isinstance(part, body.ContentBody):
        return str(part.value)
    part = getattr(part, "properties", part)
    return f"{part.name}{ {name: value for name, value in part if value} }"


def differences(sides, session):
    """Waits until both brokers show the same. RabbitMQ goes first, and until it has no work left."""
    # Only the owner of an exclusive queue can read its counts.
    locked = [it for it in session.queues if sides[0][0].is_locked_out(it)]

    def observe(clients):
        views = [clients[0].observe([it for it in session.queues if it not in locked]), clients[1].observe(locked)]
        return {(index, key): it for index, view in enumerate(views) for key, it in view.items()}

    deadline = time.monotonic() + 5
    expected = None
    while True:
        while expected != (expected := observe(sides[0])):
            pass
        actual = observe(sides[1])
        if actual == expected or time.monotonic() > deadline:
            return [(key, expected.get(key), actual.get(key)) for key in expected | actual if expected.get(key) != actual.get(key)]
        time.sleep(0.02)


def play(seed, ports):
    """Returns whether the brokers agree."""
    session = Session(seed)
    sides = [[Client(port) for port in side] for side in ports]
    log = []
    for index, channel, frames in session.steps(sides[0]):
        log.append(f"    {index}/{channel} {' '.join(map(describe, frames))}")
        for clients in sides:
            clients[index].play(channel, frames)
        if found := differences(sides, session):
            print(f"seed {seed}: a difference after the last of these steps", *log, sep="\n")
            for key, expected, actual in found:
                print(f"  {key}\n    RabbitMQ: {expected}\n    Restante: {actual}", flush=True)
            break
        for client in sides[0] + sides[1]:
            client.seen.clear()
    for client in sides[0] + sides[1]:
        client.close()
    return not found


def main():
    seeds = range(*map(int, sys.argv[1].split("..")))
    with closing(RabbitMQ(5672)) as rabbitmq, restante_cluster(8080) as cluster:
        ports = [cluster[name].port for name in cluster.names]
        failures = sum(not play(seed, [[rabbitmq.port] * 2, random.Random(seed).sample(ports, 2)]) for seed in seeds)
    print(f"{len(seeds)} seeds of {STEPS} steps, {failures} failures")
    sys.exit(failures > 0)


if __name__ == "__main__":
    main()
