#!/usr/bin/env bash
# The management client of amqpstorm 3.1.4 escapes the virtual host in a path, but not the name of a queue. A name with a slash
# becomes two segments, and one with `#` is cut off there, so that the request names another queue. Both are valid names in AMQP.
#
# Output seen: GET /api/queues/%2F/orders/eu; GET /api/queues/%2F/orders
#
# Needs Python 3.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install --quiet --disable-pip-version-check --target "$work" amqpstorm==3.1.4 requests==2.34.2
python3 - <<'PYTHON'
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from amqpstorm.management import ManagementApi

requests = []


class Recorder(BaseHTTPRequestHandler):
    def do_GET(self):
        requests.append(f"GET {self.path}")
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(b"{}")


server = HTTPServer(("127.0.0.1", 0), Recorder)
threading.Thread(target=server.serve_forever, daemon=True).start()
client = ManagementApi(f"http://127.0.0.1:{server.server_port}", "guest", "guest")
for name in "orders/eu", "orders#2":
    client.queue.get(name)
print(seen := "; ".join(requests))
assert seen == "GET /api/queues/%2F/orders/eu; GET /api/queues/%2F/orders"
PYTHON
