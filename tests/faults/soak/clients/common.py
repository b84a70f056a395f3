"""What the Python clients share: their connection, the history, and the loops that send. checker.py describes the events."""

import itertools
import json
import logging
import os
import ssl
import sys
import threading
import time

import restante

SERVERS = os.environ["RESTANTE_SERVERS"].split(",")
HOSTS = [server.partition(":")[0] for server in SERVERS]
PORT = 8080
CA, TOKEN, PROGRAM, ERA = (os.environ[name] for name in ["RESTANTE_CA", "RESTANTE_TOKEN", "PROGRAM", "ERA"])
TLS = ssl.create_default_context(cafile=CA)


def connect(**options):
    return restante.connect(tls=restante.Tls(ca=CA), **options)


def record(event, stream, n, **details):
    entry = dict(time=round(time.time(), 3), by=f"{PROGRAM}:{os.getpid()}", era=ERA, event=event, stream=stream, n=n)
    # One write, which starts with the newline so that a record that a kill cuts short cannot spoil the next one.
    with open(os.environ["HISTORY"], "ab", buffering=0) as history:
        history.write(b"\n" + json.dumps(entry | details, separators=",:").encode())


def record_delivery(delivery, stream, n, **details):
    record("got", stream, n, id=delivery.id, redelivered=delivery.redelivered, **details)


def paced(per_second):
    """Counts at no more than this rate, until the test tells the senders to stop."""
    for n in itertools.count():
        if os.path.exists(f"stop-{ERA}"):
            return
        yield n
        # All senders start at the same instants, so that their commands share log entries and a fault can aim at them.
        time.sleep(-time.time() % (1 / per_second))


def announce(name, n, **details):
    """Records that a message is about to be sent, and returns it. A restarted sender has new streams."""
    message = {"stream": f"{name}:{os.getpid()}", "n": n}
    record("send", **message, **details)
    return message


def record_outcome(message, wait):
    try:
        wait()
    except (restante.RejectedError, restante.NotSentError) as error:
        record("rejected", **message, error=repr(error))
    except Exception as error:  # Each library has its own errors. A sender that only fails counts as stalled.
        record("unknown", **message, error=repr(error))
    else:
        record("acked", **message)


def send_each(name, per_second, send):
    """Calls `send` with one message at a time. It must return only when the message has a publish ack."""
    for n in paced(per_second):
        message = announce(name, n)
        record_outcome(message, lambda message=message: send(message))


def patiently(call):
    """Repeats an idempotent call through outages."""
    while True:
        try:
            return call()
        except (restante.OutcomeUnknownError, restante.NotSentError) as error:
            logging.warning("retrying after %r", error)
            time.sleep(0.5)


def run(*functions):
    """Runs each function on a thread. An exception ends the process, which fails the test."""

    def fail(failure):
        sys.excepthook(*failure[:3])
        os._exit(1)

    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    threading.excepthook = fail
    threads = [threading.Thread(target=function) for function in functions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
