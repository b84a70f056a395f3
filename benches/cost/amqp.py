"""A small AMQP 0-9-1 client for `shapes.py`. It writes many methods at once, so that it keeps up with the server."""

import socket
import struct

FRAME_BYTES = 131_072
PASSIVE, DURABLE, EXCLUSIVE = 1, 2, 12
# The class and method ids of what the server sends.
DELIVER, CONFIRM = (60, 60), (60, 80)
FAILURES = [(10, 50), (20, 40), (60, 120)]


def short_string(text):
    return bytes([len(text)]) + text.encode()


def long_string(data):
    return struct.pack(">I", len(data)) + data


def table(items):
    """Encodes a table of strings."""
    return long_string(b"".join(short_string(name) + b"S" + long_string(text.encode()) for name, text in items.items()))


def frame(kind, data, channel=1):
    return struct.pack(">BH", kind, channel) + long_string(data) + b"\xce"


def method(ids, fields=b"", channel=1):
    return frame(1, struct.pack(">HH", *ids) + fields, channel)


def declare(queue, flags=DURABLE, arguments=None):
    return method((50, 10), b"\0\0" + short_string(queue) + bytes([flags]) + table(arguments or {}))


def declare_exchange(name, kind):
    return method((40, 10), b"\0\0" + short_string(name) + short_string(kind) + bytes([DURABLE]) + table({}))


def bind(queue, exchange, key="", arguments=None):
    names = b"".join(map(short_string, (queue, exchange, key)))
    return method((50, 20), b"\0\0" + names + b"\0" + table(arguments or {}))


def consume(queue, no_ack=False):
    return method((60, 20), b"\0\0" + short_string(queue) + bytes([0, 2 * no_ack]) + table({}))


def get(queue):
    return method((60, 70), b"\0\0" + short_string(queue) + b"\0")


def ack(tag):
    return method((60, 80), struct.pack(">QB", tag, 0))


def reject(tag):
    return method((60, 90), struct.pack(">QB", tag, 0))


def message(key, exchange="", body=b"x" * 256, headers=None):
    """Encodes a publish whose body fits one frame."""
    properties = struct.pack(">H", 0x2000) + table(headers) if headers else b"\0\0"
    publish = method((60, 40), b"\0\0" + short_string(exchange) + short_string(key) + b"\0")
    return publish + frame(2, struct.pack(">HHQ", 60, 0, len(body)) + properties) + frame(3, body)


class Connection:
    """Counts replies, confirms and deliveries on channel 1."""

    def __init__(self, port, confirms=True):
        self.socket = socket.create_connection(("127.0.0.1", port), 120)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.send = self.socket.sendall
        self.unread = self.last_reply = b""
        # Returns the method that answers a delivery tag.
        self.settle = None
        self.replies = self.published = self.confirmed = self.received = 0
        login = table({}) + short_string("PLAIN") + long_string(b"\0guest\0guest") + short_string("en_US")
        self.call(b"AMQP\0\0\x09\x01", method((10, 11), login, 0))
        self.send(method((10, 31), struct.pack(">HIH", 1, FRAME_BYTES, 0), 0))
        self.call(method((10, 40), b"\1/\0\0", 0), method((20, 10), b"\0"))
        if confirms:
            self.call(method((85, 10), b"\0"))

    def read(self):
        """Handles the frames of one read from the socket."""
        if not (more := self.socket.recv(1 << 18)):
            raise RuntimeError("the server has closed the connection")
        data, start, answers = self.unread + more, 0, []
        while len(data) >= start + 8 and (end := start + 8 + int.from_bytes(data[start + 3 : start + 7])) <= len(data):
            if data[start] == 1:
                ids, fields = (data[start + 8], data[start + 10]), data[start + 11 : end - 1]
                if ids == DELIVER:
                    self.received += 1
                    answers += [self.settle(self.received)] if self.settle else []
                elif ids == CONFIRM:
                    self.confirmed = max(self.confirmed, int.from_bytes(fields[:8]))
                elif ids in FAILURES:
                    raise RuntimeError(f"the server has sent {ids}: {fields}")
                else:
                    self.replies += 1
                    self.last_reply = fields
            start = end
        self.unread = data[start:]
        if answers:
            self.send(b"".join(answers))

    def call(self, *requests):
        """Sends each request, and waits for its reply."""
        for request in requests:
            wanted = self.replies + 1
            self.send(request)
            while self.replies < wanted:
                self.read()

    def publish(self, messages, window=500):
        """Sends a list of messages in groups of `window`, and waits for the confirms of each group."""
        for start in range(0, len(messages), window):
            group = messages[start : start + window]
            self.send(b"".join(group))
            self.published += len(group)
            while self.confirmed < self.published:
                self.read()

    def work(self, queue, prefetch=500, settle=ack):
        self.settle = settle
        self.call(method((60, 10), struct.pack(">IHB", 0, prefetch, 0)), consume(queue))

    def receive(self, total):
        while self.received < total:
            self.read()

    def ready(self, queue):
        """The number of ready messages. The reply follows the commit of this connection's acks."""
        self.call(declare(queue, PASSIVE))
        return int.from_bytes(self.last_reply[-8:-4])
