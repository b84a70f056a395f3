"""A small MQTT 3.1.1 and 5 client that sends only what it is told to, and records what it receives."""

import io
import socket
import struct
from typing import NamedTuple

CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBSCRIBE, SUBACK, UNSUBSCRIBE, UNSUBACK = range(1, 12)
DISCONNECT = 14
ACKS = {PUBACK: "PUBACK", PUBREC: "PUBREC", PUBCOMP: "PUBCOMP", SUBACK: "SUBACK", UNSUBACK: "UNSUBACK"}
TIMEOUT_SECONDS = 30

# Each property's id and type. A type is a `struct` format, or the name of an encoding.
PROPERTIES = {
    "payload_format": (1, "B"),
    "message_expiry": (2, "I"),
    "content_type": (3, "text"),
    "response_topic": (8, "text"),
    "correlation_data": (9, "bytes"),
    "identifier": (11, "varint"),
    "session_expiry": (17, "I"),
    "will_delay": (24, "I"),
    "reason": (31, "text"),
    "receive_maximum": (33, "H"),
    "topic_alias": (35, "H"),
    "user": (38, "pair"),
    "maximum_packet_size": (39, "I"),
}
PROPERTIES_BY_ID = {number: (name, kind) for name, (number, kind) in PROPERTIES.items()}


def encode(kind, value):
    match kind:
        case "varint":
            return bytes([value]) if value < 128 else bytes([value % 128 + 128]) + encode(kind, value // 128)
        case "bytes":
            return encode("H", len(value)) + value
        case "text":
            return encode("bytes", value.encode())
        case "pair":
            return encode("text", value[0]) + encode("text", value[1])
    return struct.pack(">" + kind, value)


def decode(kind, stream):
    match kind:
        case "varint":
            byte = decode("B", stream)
            return byte if byte < 128 else byte - 128 + 128 * decode(kind, stream)
        case "bytes":
            return stream.read(decode("H", stream))
        case "text":
            return decode("bytes", stream).decode()
        case "pair":
            return decode("text", stream), decode("text", stream)
    return struct.unpack(">" + kind, stream.read(struct.calcsize(kind)))[0]


class Message(NamedTuple):
    """A received PUBLISH. `identifier` is its Subscription Identifier, or 0."""

    topic: str
    payload: bytes
    qos: int
    retain: bool
    dup: bool
    identifier: int
    properties: tuple

    @property
    def content(self):
        """What the copies of one message have in common."""
        return self.topic, self.payload


class Reply(NamedTuple):
    """Any other received packet, or the end of the connection."""

    packet: str
    values: tuple = ()


class Connection:
    """One connection. What it receives is appended to `events`.

    `withheld` has the types of the acks that it does not send. `unreleased` is the part of the session that outlives the
    connection: the QoS 2 messages that it has not completed, by packet id.
    """

    def __init__(self, address, version, events, unreleased):
        self.socket = socket.create_connection(address, TIMEOUT_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.stream = self.socket.makefile("rb")
        self.version = version
        self.events = events
        self.unreleased = unreleased
        self.withheld = ()
        self.awaited = set()  # The packets that the server owes, as (type, packet id).
        self.aliases = {}
        self.packet_id = 0
        self.open = True

    def connect(self, client_id, clean, properties, will, login=None):
        """`login` is a user name and a password."""
        flags = clean << 1
        payload = encode("text", client_id)
        if will:
            flags |= 4 | will.qos << 3 | will.retain << 5
            payload += self.encode_properties(will.properties) + encode("text", will.topic) + encode("bytes", will.payload)
        if login:
            flags |= 0xC0
            payload += encode("pair", login)
        header = encode("text", "MQTT") + bytes([self.version, flags, 0, 0])
        self.send(CONNECT, 0, header + self.encode_properties(properties) + payload)
        self.awaited.add((CONNACK, 0))

    def publish(self, topic, payload, qos=0, retain=False, properties=(), alias=0):
        """Leaves the topic out if `alias` already stands for it."""
        if alias:
            properties += (("topic_alias", alias),)
            known = self.aliases.get(alias)
            self.aliases[alias] = topic
            topic = "" if known == topic else topic
        packet_id = self.expect(PUBACK if qos == 1 else PUBREC) if qos else b""
        self.send(PUBLISH, qos << 1 | retain, encode("text", topic) + packet_id + self.encode_properties(properties) + payload)

    def subscribe(self, filters, identifier=0):
        """`filters` has pairs of a filter and its options byte."""
        properties = self.encode_properties([("identifier", identifier)] if identifier else [])
        payload = b"".join(encode("text", text) + bytes([options]) for text, options in filters)
        self.send(SUBSCRIBE, 2, self.expect(SUBACK) + properties + payload)

    def unsubscribe(self, filters):
        payload = b"".join(encode("text", text) for text in filters)
        self.send(UNSUBSCRIBE, 2, self.expect(UNSUBACK) + self.encode_properties(()) + payload)

    def disconnect(self, code, properties):
        self.send(DISCONNECT, 0, bytes([code]) + self.encode_properties(properties) if self.version == 5 else b"")

    def close(self):
        self.open = False
        self.stream.close()
        self.socket.close()

    def receive_until(self, done):
        """Handles packets until `done()` or the end of the connection. Raises `TimeoutError` if the server is silent."""
        while self.open and not done():
            try:
                first = self.stream.read(1)
            except ConnectionResetError:
                first = b""
            if first:
                self.handle(first[0] >> 4, first[0] & 15, io.BytesIO(self.stream.read(decode("varint", self.stream))))
            else:
                self.events.append(Reply("closed"))
                self.close()

    def receive_replies(self):
        self.receive_until(lambda: not self.awaited)

    def handle(self, kind, flags, body):
        if kind == PUBLISH:
            return self.handle_publish(flags, body)
        if kind == DISCONNECT:
            return self.events.append(Reply("DISCONNECT", tuple(body.read(1) or b"\0")))
        if kind == CONNACK:
            self.awaited.remove((CONNACK, 0))
            present, code = body.read(2)
            if not present:
                self.unreleased.clear()
            return self.events.append(Reply("CONNACK", (code, "session present" if present else "new session")))
        packet_id = decode("H", body)
        expected = (kind, packet_id) in self.awaited
        self.awaited.discard((kind, packet_id))
        if kind == PUBREL:
            if not expected:
                self.events.append(Reply("resent PUBREL", (self.unreleased.get(packet_id),)))
            if PUBCOMP not in self.withheld:
                self.unreleased.pop(packet_id, None)
                self.send(PUBCOMP, 0, encode("H", packet_id))
            return
        if kind in (SUBACK, UNSUBACK):
            self.decode_properties(body)
            codes = body.read()
        else:
            codes = body.read(1) or b"\0"
        self.events.append(Reply(ACKS[kind] if expected else f"unexpected {ACKS[kind]}", tuple(codes)))
        if kind == PUBREC and codes[0] < 0x80:
            self.awaited.add((PUBCOMP, packet_id))
            self.send(PUBREL, 2, encode("H", packet_id))

    def handle_publish(self, flags, body):
        topic = decode("text", body)
        qos = flags >> 1 & 3
        packet_id = decode("H", body) if qos else 0
        properties = self.decode_properties(body)
        identifier = next((value for name, value in properties if name == "identifier"), 0)
        if identifier:
            properties.remove(("identifier", identifier))
        # Only User Properties have an order. The expiry counts down, so it is rounded up to hours.
        properties = [(name, -(-value // 3600) * 3600 if name == "message_expiry" else value) for name, value in properties]
        properties.sort(key=lambda pair: pair[0])
        message = Message(topic, body.read(), qos, bool(flags & 1), bool(flags & 8), identifier, tuple(properties))
        self.events.append(message)
        if qos == 1 and PUBACK not in self.withheld:
            self.send(PUBACK, 0, encode("H", packet_id))
        if qos == 2 and PUBREC not in self.withheld:
            self.unreleased[packet_id] = message.payload[:20]
            self.awaited.add((PUBREL, packet_id))
            self.send(PUBREC, 0, encode("H", packet_id))

    def expect(self, ack):
        """Returns a new packet id, encoded, and notes that the server owes `ack` for it."""
        self.packet_id += 1
        self.awaited.add((ack, self.packet_id))
        return encode("H", self.packet_id)

    def send(self, kind, flags, body):
        if not self.open:
            return
        try:
            self.socket.sendall(bytes([kind << 4 | flags]) + encode("varint", len(body)) + body)
        except (BrokenPipeError, ConnectionResetError):
            pass  # The next read records the end of the connection.

    def encode_properties(self, properties):
        if self.version < 5:
            return b""
        encoded = b"".join(bytes([PROPERTIES[name][0]]) + encode(PROPERTIES[name][1], value) for name, value in properties)
        return encode("varint", len(encoded)) + encoded

    def decode_properties(self, body):
        stream = io.BytesIO(body.read(decode("varint", body)) if self.version == 5 else b"")
        properties = []
        while number := stream.read(1):
            name, kind = PROPERTIES_BY_ID[number[0]]
            properties.append((name, decode(kind, stream)))
        return properties
