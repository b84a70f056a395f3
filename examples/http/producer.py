#!/usr/bin/env python3
"""Send messages exactly once and read them, with nothing but `requests`. Start `restante cluster`, then run:

    python3 examples/http/producer.py http://127.0.0.1:8080 http://127.0.0.1:8081

Registers two clients and sends ten messages through a producer, each twice to imitate a retry after a lost response.
Then reads the messages at another server, prints them and acks them.
"""

import sys
import time
import uuid

import requests

SERVERS = sys.argv[1:] or ["http://127.0.0.1:8080", "http://127.0.0.1:8081", "http://127.0.0.1:8082"]


def request(method, path, first=0, **arguments):
    """Tries the servers in turn until one responds. Use only for requests that may be retried."""
    for attempt in range(60):
        base = SERVERS[(first + attempt) % len(SERVERS)]
        try:
            response = requests.request(method, f"{base}/v1{path}", timeout=30, **arguments)
        except requests.ConnectionError:
            time.sleep(0.2)
            continue
        # 503 means that nothing was done, and 504 that the outcome is unknown. Both can be retried.
        if response.status_code in (503, 504):
            time.sleep(float(response.headers.get("Retry-After", "0.2")))
            continue
        if response.status_code >= 400:
            raise SystemExit(f"{method} {path}: {response.json()['code']}: {response.json()['detail']}")
        return response.json() if response.content else None
    raise SystemExit("no server is reachable")


request("POST", "/clients", json={"name": "py-alice"})
request("POST", "/clients", json={"name": "py-bob"})

# A producer deduplicates by sequence, at any server and without a time window.
producer = request("POST", "/producers", json={"client": "py-alice", "request_id": uuid.uuid4().hex})["producer"]
for sequence in range(1, 11):
    message = {"to": "py-bob", "payload": f"message {sequence}"}
    once = request("PUT", f"/producers/{producer}/{sequence}", json=message)
    again = request("PUT", f"/producers/{producer}/{sequence}", json=message, first=1)
    assert again["duplicate"] and again["message_id"] == once["message_id"], (once, again)

# Without a producer, an idempotency key makes retries safe for a day.
key = {"Idempotency-Key": uuid.uuid4().hex}
for _ in range(2):
    request("POST", "/messages", json={"from": "py-alice", "to": "py-bob", "payload": "by key"}, headers=key)

# A raw binary payload.
raw = {"from": "py-alice", "to": "py-bob"}
request("POST", "/messages", params=raw, data=b"\x00\xff", headers={"Content-Type": "application/octet-stream"})

inbox = request("GET", "/clients/py-bob/inbox?wait=10", first=1)
for message in inbox["messages"]:
    print(f"{message['offset']:4} {message['from']}: {message.get('payload', message.get('payload_base64'))}")
done = request("POST", "/clients/py-bob/inbox/acks", json=inbox["ack"])
print(f"{len(inbox['messages'])} messages, acked up to {done['acked']}")
