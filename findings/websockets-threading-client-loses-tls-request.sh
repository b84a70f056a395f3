#!/usr/bin/env bash
# websockets 17.4: the threading client occasionally raises TimeoutError although the server is ready, because the server
# never receives its opening request. The client reads and writes one TLS socket from two threads. It was first seen behind
# nginx 1.22, and only with TLS 1.3, where the server sends session tickets while the client writes that request.
#
# Seen with Python 3.11.7 and OpenSSL 3.0.19:
#
#     TimeoutError: timed out while waiting for handshake response
#     requests that the server never received: 1
#
# The race is rare on an idle machine, so the script keeps the cores busy, and connects until it happens, for at most ten minutes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check websockets==17.4
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem \
    -subj /CN=localhost -addext subjectAltName=DNS:localhost 2>/dev/null

cat >check.py <<'PYTHON'
import asyncio
import logging
import multiprocessing
import socket
import ssl
import sys
import time

from websockets.asyncio.server import serve
from websockets.sync.client import connect

listener = socket.create_server(("127.0.0.1", 0))
listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
received = multiprocessing.Value("i", 0)


def count_request(_connection, _request):
    received.value += 1


async def run_server():
    logging.disable()
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain("cert.pem", "key.pem")
    server = await serve(lambda peer: peer.wait_closed(), sock=listener, ssl=tls, process_request=count_request)
    await server.serve_forever()


def use_a_core():
    while True:
        pass


for target in [lambda: asyncio.run(run_server()), *[use_a_core] * (2 * multiprocessing.cpu_count())]:
    multiprocessing.get_context("fork").Process(target=target, daemon=True).start()
tls = ssl.create_default_context(cafile="cert.pem")
deadline = time.monotonic() + 600
attempts = 0
while time.monotonic() < deadline:
    attempts += 1
    try:
        with connect(f"wss://localhost:{listener.getsockname()[1]}", ssl=tls, proxy=None, open_timeout=5):
            pass
    except TimeoutError as error:
        print(f"after {attempts} connections\nTimeoutError: {error}")
        print(f"requests that the server never received: {attempts - received.value}")
        sys.exit(attempts - received.value != 1)
sys.exit(f"the behaviour has changed: all {attempts} connections opened")
PYTHON
venv/bin/python check.py
