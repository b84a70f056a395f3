"""The threads that serve a client, and the closing of clients when the interpreter exits."""

import atexit
import logging
import os
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress

from . import _native
from ._errors import RestanteError
from ._polling import wait

log = logging.getLogger("restante")
log.addHandler(logging.NullHandler())

# A closing client gives up after `close_timeout`, so this only bounds a longer setting.
_EXIT_SECONDS_MAX = 10.0


class Connection:
    """A native client. All handles refer to this, so that it is closed at exit if any of them is left."""

    def __init__(self, native: _native.Client) -> None:
        self.native = native
        watcher = threading.Thread(
            target=_log_servers, args=[native.server_changes()], name="restante-log", daemon=True
        )
        watcher.start()
        _connections.add(self)
        _watchers.add(watcher)


_connections: weakref.WeakSet[Connection] = weakref.WeakSet()
_watchers: weakref.WeakSet[threading.Thread] = weakref.WeakSet()


def _log_servers(changes: _native.Stream) -> None:
    """Runs until the client has shut down."""
    previous = None
    while change := wait(changes.next()):
        if server := change[0]:
            if previous is None:
                log.info("connected to server %s at %s", server["name"], server["address"])
            else:
                log.warning("lost server %s; reconnected to %s at %s", previous, server["name"], server["address"])
            previous = server["name"]
        else:
            log.info("disconnected from server %s", previous)


def token_source(fetch: Callable[[], str]) -> _native.TokenSource:
    """Starts a thread that calls `fetch` whenever the client needs a token."""
    source = _native.TokenSource()
    threading.Thread(target=_serve_tokens, args=[source.requests, fetch], name="restante-token", daemon=True).start()
    return source


def _serve_tokens(requests: _native.Stream, fetch: Callable[[], str]) -> None:
    while request := wait(requests.next()):
        try:
            request.answer(True, fetch())
        except Exception as error:
            log.exception("the token function failed")
            request.answer(False, repr(error))


@atexit.register
def _close_all() -> None:
    """Lets queued sends and acks reach the cluster."""
    for connection in list(_connections):
        with suppress(RestanteError):
            connection.native.close().detach()
    # This includes the clients that were garbage collected and are still closing.
    for watcher in list(_watchers):
        watcher.join(_EXIT_SECONDS_MAX)


os.register_at_fork(after_in_child=_watchers.clear)
