"""httpx-sse, websockets and the CloudEvents SDK, each with its default settings."""

import json
import os
import signal
import threading
import unittest

import httpx
from cloudevents.core.bindings.http import HTTPMessage, from_http_event, to_binary_event, to_structured_event
from cloudevents.core.v1.event import CloudEvent
from httpx_sse import connect_sse
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

API = os.environ["RESTANTE_URL"] + "/v1"
http = httpx.Client(base_url=API)
DOCUMENT = '{\r\n  "value": 1.10,\n  "text": "a\u2028b"\n}\n'


def register(name):
    http.post("/clients", json={"name": name}).raise_for_status()


def send(name):
    http.post(f"/clients/{name}/messages", content=DOCUMENT, headers={"Content-Type": "application/json"}).raise_for_status()


def socket(name):
    return connect(f"{API.replace('http', 'ws', 1)}/clients/{name}/inbox/socket?attach=true")


def frame(connection, kind):
    while (received := json.loads(connection.recv(timeout=60)))["type"] != kind:
        pass
    return received


class Libraries(unittest.TestCase):
    def expect_close(self, connection, code, reason):
        self.assertEqual(frame(connection, "problem")["problem"]["code"], reason)
        with self.assertRaises(ConnectionClosed) as closed:
            connection.recv(timeout=60)
        self.assertEqual((closed.exception.rcvd.code, closed.exception.rcvd.reason), (code, reason))

    def test_event_stream_has_no_empty_events_and_outlasts_the_read_timeout(self):
        register("sse")
        send("sse")
        later = threading.Timer(http.timeout.read + 1, send, ["sse"])
        later.start()
        with connect_sse(http, "GET", "/clients/sse/inbox/events") as source:
            messages = (event for event in source.iter_sse() if event.event == "message")
            first = next(messages)
            second = next(messages)
        later.join()
        self.assertEqual((first.json()["payload"], first.json()["payload_json"]), (DOCUMENT, json.loads(DOCUMENT)))
        with connect_sse(http, "GET", "/clients/sse/inbox/events", headers={"Last-Event-ID": first.id}) as source:
            self.assertEqual(next(event.id for event in source.iter_sse() if event.event == "message"), second.id)

    def test_websocket_sends_receives_and_acks(self):
        register("ws")
        with socket("ws") as connection:
            connection.send(json.dumps({"type": "send", "id": 0.9936099625605437, "to": "ws", "payload": 5}))
            rejected = frame(connection, "problem")
            self.assertEqual((rejected["id"], rejected["problem"]["field"]), (0.9936099625605437, "payload"))
            connection.send(json.dumps({"type": "send", "to": "ws", "payload_json": {"a": [1]}}))
            message = frame(connection, "message")
            self.assertEqual(message["payload_json"], {"a": [1]})
            connection.send(json.dumps({"type": "ack", "id": "x", "up_to": message["offset"]}))
            self.assertEqual(frame(connection, "acked"), {"type": "acked", "id": "x", "acked": 1})

    def test_websocket_close_codes(self):
        register("closed")
        with socket("closed") as first, socket("closed") as second:
            self.expect_close(first, 4409, "epoch_mismatch")
            second.send(b"bytes")
            self.expect_close(second, 1003, "unsupported_media_type")

    def test_cloud_events_keep_their_attributes(self):
        register("events")
        attributes = {"type": "com.example.order", "source": "/shop/a%20b", "subject": "größe 7", "tenant": "acme"}
        event = CloudEvent({**attributes, "datacontenttype": "application/json"}, {"total": 1.5})
        for encode in (to_binary_event, to_structured_event):
            request = encode(event)
            http.post("/clients/events/messages", headers=request.headers, content=request.body).raise_for_status()
        messages = http.get("/clients/events/inbox").json()["messages"]
        self.assertEqual(len(messages), 2)
        for message in messages:
            received = from_http_event(HTTPMessage(message["headers"], message["payload"].encode()))
            self.assertEqual((received.get_attributes(), received.get_data()), (event.get_attributes(), event.get_data()))

    # unittest runs the tests in name order.
    def test_z_stopping_server_says_so(self):
        register("last")
        with socket("last") as connection, connect_sse(http, "GET", "/presence/events") as source:
            events = source.iter_sse()
            self.assertEqual(next(events).event, "start")
            os.kill(int(os.environ["CLUSTER_PID"]), signal.SIGTERM)
            self.assertEqual([event.json()["code"] for event in events if event.event != "presence"], ["stopping"])
            self.expect_close(connection, 1012, "stopping")


unittest.main(verbosity=2)
