"""MQTT clients with persistent sessions: `publish` runs the devices, and `collect` their subscriber."""

import json
import logging
import random
import sys
import time
from functools import partial
from pathlib import Path

import paho.mqtt.client as mqtt
from common import ERA, HOSTS, PORT, TLS, TOKEN, announce, paced, record, run

DEVICES = 8
BURST = 3


class Client(mqtt.Client):
    """Corrects paho, which after a failed reconnect resends a PUBLISH in place of its PUBREL. See use-mqtt.md."""

    def _messages_reconnect_reset_out(self):
        for message in self._out_messages.values():
            if message.state == mqtt.mqtt_ms_resend_pubrel:
                message.state = mqtt.mqtt_ms_wait_for_pubcomp
        super()._messages_reconnect_reset_out()


def session(name, transport="tcp"):
    client = Client(mqtt.CallbackAPIVersion.VERSION2, name, clean_session=False, transport=transport)
    client.tls_set_context(TLS)
    client.username_pw_set("app", TOKEN)
    return client


def serve(client, until):
    """Runs the client, and moves it to any server when its connection fails."""
    while not until():
        try:
            if client.socket() is None or client.loop() != mqtt.MQTT_ERR_SUCCESS:
                time.sleep(0.2)
                client.connect(random.choice(HOSTS), PORT, keepalive=10)
        except OSError as error:
            logging.warning("cannot connect: %r", error)


def publish(number):
    client = session(f"device-{number}", "tcp" if number < DEVICES / 2 else "websockets")
    qos = 1 + number % 2
    in_flight = {}
    client.will_set(f"status/{number}", "offline", qos=1, retain=True)
    client.on_publish = lambda _client, _data, packet, *_: record("acked", **in_flight.pop(packet))
    for count in paced(0.25):
        # paho would let a new publish overtake those that it has queued before the CONNACK.
        serve(client, until=client.is_connected)
        for n in range(BURST):
            message = announce(f"qos{qos}/device-{number}", count * BURST + n)
            in_flight[client.publish(f"readings/{number}", json.dumps(message), qos).mid] = message
        serve(client, until=lambda: not in_flight)
    client.disconnect()


def collect():
    client = session("collector")
    client.on_message = lambda _client, _data, message: record("got", **json.loads(message.payload))
    client.on_subscribe = lambda *_: Path("subscribed").touch()
    # It subscribes only once, because the session must survive everything that follows.
    if ERA == "original":
        client.on_connect = lambda *_: Path("subscribed").exists() or client.subscribe("readings/#", qos=2)
    serve(client, until=lambda: False)


if sys.argv[1] == "publish":
    run(*(partial(publish, number) for number in range(DEVICES)))
else:
    run(collect)
