"""The known differences between Mosquitto and Restante. docs/reference/mosquitto.md gives the reason for each."""

import re
from typing import Callable, NamedTuple

from scripts import MEMBERS, Connect, Disconnect, Drop, Subscribe, Unsubscribe
from wire import Message, Reply


class Difference(NamedTuple):
    """`name` is the row in the guide.

    `normalise(mosquitto, restante, step, session)` takes one client's events at both brokers, and its session after the
    step. It returns both lists without the difference.

    `avoid(step, session)` takes the session before the step. It is true if the brokers would have different states
    afterwards, and the step is then skipped.
    """

    name: str
    normalise: Callable | None = None
    avoid: Callable | None = None
    only_2_0: bool = False


def split(events):
    return [e for e in events if isinstance(e, Reply)], [e for e in events if isinstance(e, Message)]


def has_connected(events):
    return any(reply.packet == "CONNACK" for reply in split(events)[0])


def merge_copies(events):
    """Keeps one copy of a message per identifier, with the highest QoS, and one resent PUBREL per message."""
    replies, messages = split(events)
    resent = {reply for reply in replies if reply.packet == "resent PUBREL"}
    merged = {}
    for message in messages:
        key = message.content, message.identifier
        other = merged.get(key, message)
        merged[key] = max(other, message, key=lambda m: m.qos)._replace(retain=other.retain or message.retain)
    return [reply for reply in replies if reply not in resent] + [*resent, *merged.values()]


def overlapping_subscriptions(mosquitto, restante, step, session):
    if isinstance(step, Subscribe):
        return mosquitto, restante  # At both brokers, each filter gets its own retained messages.
    resends = any(event.dup if isinstance(event, Message) else event.packet == "resent PUBREL" for event in restante)
    # What is resent may include such retained messages, which look like copies.
    return merge_copies(mosquitto), merge_copies(restante) if resends else restante


def copies_above_receive_maximum(mosquitto, restante, step, session):
    limit = session and session.setting("receive_maximum")
    if not limit or isinstance(step, Subscribe):
        return mosquitto, restante
    replies, messages = split(mosquitto)

    def is_lowered(message):
        higher = sum(m.content == message.content and m.qos == 2 and m.identifier > message.identifier for m in messages)
        return message.qos == 2 and higher >= limit

    return replies + [m._replace(qos=1) if is_lowered(m) else m for m in messages], restante


def stored_copies_at_qos_0(mosquitto, restante, step, session):
    if not has_connected(mosquitto):
        return mosquitto, restante
    replies, messages = split(restante)
    stored = {m.content for m in messages if m.qos} - {m.content for m in split(mosquitto)[1] if not m.qos}
    pair = mosquitto, replies + [m for m in messages if m.qos or m.content not in stored]
    if any(f.retain_as_published and not f.qos for f in session.filters):
        # A copy at QoS 0 that is merged into another contributes its RETAIN flag.
        return [split(events)[0] + [m._replace(retain=False) for m in split(events)[1]] for events in pair]
    return pair


def no_matching_subscribers(mosquitto, restante, step, session):
    return [Reply("PUBACK", (0,)) if event == Reply("PUBACK", (0x10,)) else event for event in mosquitto], restante


def own_will(mosquitto, restante, step, session):
    if not has_connected(mosquitto):
        return mosquitto, restante

    def normalise(events, keep):
        wills = [m for m in split(events)[1] if m.payload.startswith(f"will-{step.client}".encode())]
        return [event for event in events if event not in wills] + [m._replace(dup=False) for m in wills if m.qos and keep]

    resumed = Reply("CONNACK", (0, "session present")) in mosquitto
    return normalise(mosquitto, keep=resumed), normalise(restante, keep=True)


def takeover_code(mosquitto, restante, step, session):
    code = Reply("DISCONNECT", (0x8E,))
    return mosquitto, [event for event in restante if event != code or code in mosquitto]


def retained_for_groups(mosquitto, restante, step, session):
    return split(mosquitto)[0] if isinstance(step, Subscribe) and step.client in MEMBERS else mosquitto, restante


def will_at_takeover(step, session):
    resumes = isinstance(step, Connect) and not step.clean and session and session.online and session.persistent
    return resumes and session.connect.will and not session.will_delay()


def delayed_will_at_session_end(step, session):
    if not session or not session.online or not session.will_delay():
        return False
    if isinstance(step, Connect):
        return step.clean or not session.persistent
    return isinstance(step, Drop) or isinstance(step, Disconnect) and step.with_will


def oversized_messages(step, session):
    return isinstance(step, Connect) and {"receive_maximum", "maximum_packet_size"} <= dict(step.properties).keys()


def shared_filter(step, session):
    return isinstance(step, Subscribe) and re.match(r"\$share/[^/]+/\$", step.filters[0].text)


def long_shared_filter(step, session):
    return isinstance(step, Subscribe | Unsubscribe) and step.client in MEMBERS and len(text_of(step.filters[0])) > 200


def text_of(filter):
    return getattr(filter, "text", filter)


def changed_options(step, session):
    return isinstance(step, Subscribe) and any(
        old.text == new.text and (old.no_local, old.retain_as_published) != (new.no_local, new.retain_as_published)
        for old in session.filters
        for new in step.filters
    )


# The normalisations apply in this order.
DIFFERENCES = [
    Difference("Overlapping subscriptions", overlapping_subscriptions),
    Difference("QoS 2 copies above the Receive Maximum", copies_above_receive_maximum),
    Difference("QoS 0 copies of a stored message", stored_copies_at_qos_0),
    Difference("No matching subscribers", no_matching_subscribers),
    Difference("A client's own will", own_will),
    Difference("Will at a takeover", avoid=will_at_takeover),
    Difference("Delayed will when the session ends", avoid=delayed_will_at_session_end),
    Difference("Receive Maximum after an oversized message", avoid=oversized_messages),
    Difference("Shared filter that starts with `$`", avoid=shared_filter),
    Difference("Length of a shared filter", avoid=long_shared_filter),
    Difference("Reason code of a takeover", takeover_code, only_2_0=True),
    Difference("Retained messages for a shared subscription", retained_for_groups, only_2_0=True),
    Difference("Subscribing again with other options", avoid=changed_options, only_2_0=True),
]
