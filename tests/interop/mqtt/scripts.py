"""Random scripts of valid MQTT steps, for `differential.py`.

The second level of every topic and filter is `@`. Each run replaces it with a name of its own, so that runs can share a
broker. A client named `GROUP-N` is a member of a shared subscription, and has no other subscriptions.
"""

import random
from dataclasses import dataclass, replace

from wire import PUBACK, PUBCOMP, PUBREC

STEPS = 60
HOUR = 3600
CLIENTS = ["a", "b", "c"]
MEMBERS = ["g-1", "g-2", "h-1"]
LEVELS = ["x", "y", "", "x.y", ".", "*", ">", "%", "%2E", "%2F", "$x", "é ü", "X"]


@dataclass(frozen=True)
class Publish:
    """Also describes a will. With a `count`, that many messages are sent without waiting for their acks."""

    client: str
    topic: str
    payload: bytes
    qos: int
    retain: bool
    properties: tuple
    padding: int = 0
    alias: int = 0
    count: int = 1


@dataclass(frozen=True)
class Connect:
    """Takes the session over if the client is connected. `server` is an index into the broker's addresses."""

    client: str
    version: int
    clean: bool
    server: int
    properties: tuple = ()
    will: Publish | None = None


@dataclass(frozen=True)
class Disconnect:
    client: str
    with_will: bool = False
    properties: tuple = ()


@dataclass(frozen=True)
class Drop:
    """Ends the connection without a DISCONNECT."""

    client: str


@dataclass(frozen=True)
class Filter:
    text: str
    qos: int
    no_local: bool = False
    retain_as_published: bool = False
    retain_handling: int = 0

    def options(self):
        return self.qos | self.no_local << 2 | self.retain_as_published << 3 | self.retain_handling << 4


@dataclass(frozen=True)
class Subscribe:
    client: str
    filters: tuple
    identifier: int = 0


@dataclass(frozen=True)
class Unsubscribe:
    client: str
    filters: tuple


@dataclass(frozen=True)
class Withhold:
    """The client sends no more acks of these packet types on this connection."""

    client: str
    acks: tuple


@dataclass(frozen=True)
class Session:
    """What the steps so far imply about a client's session, at any broker."""

    connect: Connect
    persistent: bool
    filters: tuple = ()  # Each that it has ever subscribed to.
    online: bool = True
    withholding: bool = False

    def setting(self, name):
        return dict(self.connect.properties).get(name, 0)

    def will_delay(self):
        return dict(self.connect.will.properties).get("will_delay", 0) if self.connect.will else 0


def is_possible(step, session):
    """Whether the step is valid MQTT in this session, and the player can tell when it has taken effect."""
    if isinstance(step, Connect):
        return True
    if not session or not session.online:
        return False
    match step:
        case Drop() | Disconnect(with_will=True):
            # Only the will shows that the broker has noticed the end of the connection.
            return session.connect.will is not None and not (session.will_delay() and session.persistent)
        case Withhold():
            # A barrier's marker would wait behind the unacked messages.
            return not session.setting("receive_maximum") and not session.withholding
    return True


def after(step, session):
    """Returns the session after the step, or `None` if it has ended."""
    match step:
        case Connect():
            persistent = "session_expiry" in dict(step.properties) if step.version == 5 else not step.clean
            return Session(step, persistent, session.filters if session and not step.clean else ())
        case Subscribe():
            return replace(session, filters=session.filters + step.filters)
        case Disconnect() | Drop():
            ends = not session.persistent or getattr(step, "properties", ())
            return None if ends else replace(session, online=False)
        case Withhold():
            return replace(session, withholding=True)
    return session


class Generator:
    """Makes the script of one seed. Each seed uses a few topics and a part of the features, so that steps interact."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.pick = self.random.choice
        self.rates = {}
        self.levels = self.random.sample(LEVELS, 2)
        self.topics = [self.new_topic() for _ in range(4)]
        self.filters = sorted({self.new_filter() for _ in range(5)} | {"+/@/+", "t/@/#"})
        self.shares = {group: Filter(f"$share/{group}/{self.pick(self.filters)}", self.qos()) for group in "gh"}
        self.versions = {client: self.pick([4, 5, 5]) for client in CLIENTS + list(self.shares)}
        self.versions |= {member: self.versions[member[0]] for member in MEMBERS}
        self.emptied = set()
        self.messages = 0

    def script(self):
        steps = []
        online = set()
        while len(steps) < STEPS:
            client = self.pick(MEMBERS if self.uses("shares", 0.2) else CLIENTS)
            if client in MEMBERS:
                steps += self.member_steps(client, client in online)
            elif client in online:
                steps.append(self.client_step(client))
            elif self.chance(0.4):
                steps.append(self.connect(client))
            else:
                continue
            online = online - {client} if isinstance(steps[-1], Disconnect | Drop) else online | {client}
        # Collect what the sessions still hold.
        return steps + [Connect(client, self.versions[client], False, 0) for client in CLIENTS]

    def client_step(self, client):
        weights = {self.publish: 10, self.subscribe: 5, self.unsubscribe: 1, self.connect: 1, self.leave: 2, self.withhold: 1}
        return self.random.choices(list(weights), list(weights.values()))[0](client)

    def member_steps(self, client, online):
        share = self.shares[client[0]]
        if not online:
            return [Connect(client, self.versions[client], True, self.random.randrange(3)), Subscribe(client, (share,))]
        return [self.pick([Subscribe(client, (share,)), Unsubscribe(client, (share.text,)), Disconnect(client)])]

    def connect(self, client):
        version = self.versions[client]
        will = self.message(client) if self.chance(0.5) else None
        properties = self.some(
            client,
            (self.chance(0.8), "session_expiry", HOUR),
            (self.uses("receive maximum", 0.4), "receive_maximum", self.pick([1, 2, 5])),
            (self.uses("maximum packet size", 0.4), "maximum_packet_size", 8000),
        )
        if will:
            delay = self.some(client, (self.uses("delay", 0.3), "will_delay", HOUR))
            will = replace(will, payload=f"will-{client}-".encode() + will.payload, properties=will.properties + delay)
        return Connect(client, version, self.chance(0.2), self.random.randrange(3), properties, will)

    def leave(self, client):
        if self.chance(0.4):
            return Drop(client)
        with_will = self.versions[client] == 5 and self.chance(0.3)
        return Disconnect(client, with_will, self.some(client, (self.chance(0.1), "session_expiry", 0)))

    def withhold(self, client):
        return Withhold(client, self.pick([(PUBACK, PUBREC), (PUBACK, PUBREC), (PUBCOMP,)]))

    def subscribe(self, client):
        version_5 = self.versions[client] == 5
        filters = [Filter(text, self.qos()) for text in self.random.sample(self.filters, self.pick([1, 1, 2]))]
        if version_5 and self.uses("options", 0.7):
            filters = [Filter(f.text, f.qos, self.chance(0.3), self.chance(0.5), self.pick([0, 1, 2])) for f in filters]
        identifier = self.pick([1, 2, 268_435_455]) if version_5 and self.uses("identifiers", 0.7) else 0
        return Subscribe(client, tuple(filters), identifier)

    def unsubscribe(self, client):
        return Unsubscribe(client, tuple(self.random.sample(self.filters, self.pick([1, 2]))))

    def publish(self, client):
        step = self.message(client)
        if self.versions[client] == 5 and self.uses("aliases", 0.6):
            step = replace(step, alias=self.pick([1, 2]))
        # A message is identified by its topic and payload, so each topic gets only one empty payload.
        if self.chance(0.12) and step.topic not in self.emptied:
            self.emptied.add(step.topic)
            return replace(step, payload=b"", retain=self.chance(0.7))
        if self.chance(0.1):
            return replace(step, padding=3 << 20 if self.chance(0.03) else 10_000)
        return replace(step, count=6) if self.chance(0.08) else step

    def message(self, client):
        self.messages += 1
        names = ["k", "content-type", "", "k"]
        user = [(self.uses("properties", 0.3), "user", (name, self.pick(["", "1", "é"]))) for name in names]
        properties = self.some(
            client,
            (self.uses("properties", 0.3), "payload_format", 1),
            (self.uses("properties", 0.3), "message_expiry", HOUR),
            (self.uses("properties", 0.3), "content_type", self.pick(["text/plain", "é"])),
            (self.uses("properties", 0.3), "response_topic", self.pick(["reply/x.y", "/", "$x/%2E"])),
            (self.uses("properties", 0.3), "correlation_data", self.pick([b"id", b"\0\xff"])),
            *user,
        )
        return Publish(client, self.pick(self.topics), b"m%d" % self.messages, self.qos(), self.uses("retain", 0.4), properties)

    def new_topic(self):
        levels = [self.pick(["t", "t", "t", "", "$app"]), "@"] + self.random.choices(self.levels, k=self.pick([0, 1, 1, 2, 3]))
        if self.chance(0.1):
            levels += self.pick([["d"] * (128 - len(levels)), ["l" * 3900]])
        return "/".join(levels)

    def new_filter(self):
        levels = ["+" if level != "@" and self.chance(0.3) else level for level in self.pick(self.topics).split("/")]
        if self.chance(0.5):
            levels = levels[: self.random.randint(2, min(len(levels), 127))] + ["#"]
        return "/".join(levels)

    def some(self, client, *candidates):
        """Returns the properties among (wanted, name, value) that are wanted, or none for MQTT 3.1.1."""
        return tuple((name, value) for wanted, name, value in candidates if wanted and self.versions[client] == 5)

    def uses(self, feature, rate):
        """Like `chance`, but always false in a third of the seeds."""
        return self.chance(self.rates.setdefault(feature, self.pick([0, rate, rate])))

    def chance(self, rate):
        return self.random.random() < rate

    def qos(self):
        return self.random.randrange(3)
