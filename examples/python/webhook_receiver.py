"""A webhook receiver: answers as soon as a call is durable, ignores its repetitions, and processes it in a worker.

Start `restante cluster` and install the package (`pip install ./clients/python`), then run:

    python examples/python/webhook_receiver.py 9000

Call it twice from another terminal. It processes the event once. Ctrl-C stops it.

    curl http://127.0.0.1:9000/ -H 'Webhook-Id: event-1' --json '{"type": "invoice.paid"}'

A public receiver must also verify the sender's signature. `RESTANTE_SERVERS` names other servers.
"""

import sys
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import restante

BODY_BYTES_MAX = 1 << 20

client = restante.connect()
webhooks = client.queue("python-webhooks")
webhooks.create(max_attempts=10)


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or int(length) > BODY_BYTES_MAX:
            return self.send_error(HTTPStatus.BAD_REQUEST, explain="Send a Content-Length of at most 1 MiB")
        try:
            # A sender repeats a call whose answer it has not seen. The key makes the cluster store it once.
            webhooks.send(self.rfile.read(int(length)), idempotency_key=self.headers.get("Webhook-Id"))
        except restante.RestanteError as error:
            # After any other error the sender should try again, which is safe even if the outcome is unknown.
            status = HTTPStatus.UNPROCESSABLE_ENTITY if error.code == "key_reused" else HTTPStatus.SERVICE_UNAVAILABLE
            return self.send_error(status, explain=str(error))
        self.send_response(HTTPStatus.NO_CONTENT)
        self.end_headers()


def process(job: restante.Job) -> None:
    try:
        print(f"processing {job.json()}", flush=True)
    except ValueError as error:
        job.dead_letter(error)


with client, ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1]) if sys.argv[1:] else 9000), Receiver) as server:
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(f"listening on http://127.0.0.1:{server.server_port}/", flush=True)
    webhooks.work(process, concurrency=4)
    server.shutdown()
