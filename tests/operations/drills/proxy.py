"""A proxy in front of an object store that is slow, and fails requests in several ways."""

import contextlib
import random
import re
import socket
import threading
import time
from collections import Counter

REQUEST = re.compile(rb"(GET|PUT|HEAD|POST|DELETE) /\S* HTTP/1\.1\r\n")
SLOW_DOWN = b"<Error><Code>SlowDown</Code></Error>"
BUSY = b"HTTP/1.1 503 Slow Down\r\nconnection: close\r\ncontent-length: %d\r\n\r\n%s" % (len(SLOW_DOWN), SLOW_DOWN)
LATENCY_SECONDS = 0.04
FAULTS = {"none": 84, "503": 4, "lost request": 4, "lost response": 4, "cut response": 4}


class Proxy:
    def __init__(self, store_port):
        self.store_port = store_port
        # All connections share this rate.
        self.bytes_per_second = 2_000_000
        self.counts = Counter()
        self.random = random.Random(1)
        self.link = threading.Lock()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            client, _ = self.listener.accept()
            threading.Thread(target=self.serve, args=(client,), daemon=True).start()

    def chunks(self, source):
        while chunk := source.recv(16384):
            with self.link:
                time.sleep(len(chunk) / self.bytes_per_second)
            yield chunk

    def serve(self, client):
        fault = "none"

        def respond():
            with contextlib.suppress(OSError):
                for chunk in self.chunks(store):
                    if fault != "none":
                        client.sendall(chunk[:-1] if fault == "cut response" else b"")
                        break
                    client.sendall(chunk)
                client.shutdown(socket.SHUT_RDWR)

        with contextlib.suppress(OSError), client, socket.create_connection(("127.0.0.1", self.store_port)) as store:
            threading.Thread(target=respond, daemon=True).start()
            for chunk in self.chunks(client):
                if REQUEST.match(chunk):
                    time.sleep(LATENCY_SECONDS)
                    [fault] = self.random.choices(list(FAULTS), list(FAULTS.values()))
                    self.counts[fault] += 1
                if fault in ("503", "lost request"):
                    client.sendall(BUSY if fault == "503" else b"")
                    break
                store.sendall(chunk)
            store.shutdown(socket.SHUT_RDWR)
