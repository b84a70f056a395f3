"""Each process's native client, the threads that serve it, and its closing when the interpreter exits."""

from __future__ import annotations

import atexit
import logging
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from . import _native
from ._arguments import TokenFile
from ._errors import ForkError, invalid
from ._polling import wait

log = logging.getLogger("restante")
log.addHandler(logging.NullHandler())

# A closing client gives up after `close_timeout`, so this only bounds a longer setting.
_EXIT_SECONDS_MAX = 10.0
# A thread that is still running this long after its client has closed waits for something else, such as a database.
_CALLER_EXIT_SECONDS_MAX = 2.0


class Connection:
    """The native client of the current process. All handles refer to this, so they can be used after a fork.

    Args:
        configure: Returns the servers and the settings. It is called once now, so that a mistake raises early, and
            again at the first use in each process.
    """

    def __init__(self, configure: Callable[[], tuple[list[str], dict[str, Any]]]) -> None:
        _, settings = configure()
        _native.check_settings({name: value for name, value in settings.items() if not _is_token_function(name, value)})
        if isinstance(read_token := settings.get("credentials"), TokenFile):
            # Only now is a missing file a mistake. Later, it may be in the middle of a rotation.
            read_token()
        self._configure = configure
        # By `_native.forks()`. A lock would be inherited in any state.
        self._natives: dict[int, _native.Client] = {}
        self.closed = False
        self._declarations: list[set[str]] = []

    @property
    def native(self) -> _native.Client:
        """This process's client. Getting it does not contact the cluster."""
        return self._natives.get(_native.forks()) or self._start()

    def _start(self) -> _native.Client:
        servers, settings = self._configure()
        if _only_server is not None and servers != [_only_server]:
            raise invalid(
                f"this client would connect to {', '.join(servers)}, which is not the test's server; give it no "
                "servers, so that it reads RESTANTE_SERVERS, or mark the test with restante_other_servers"
            )
        if _is_token_function("credentials", settings.get("credentials")):
            settings["credentials"] = _token_source(settings["credentials"])
        new = _native.Client(servers, settings)
        if self.closed:
            wait(new.close())
        native = self._natives.setdefault(_native.forks(), new)
        if native is new:
            changes = native.server_changes()
            watcher = threading.Thread(target=_log_servers, args=[changes], name="restante-log", daemon=True)
            watcher.start()
            _connections.add(self)
            _watchers[watcher] = _native.forks()
        return native

    def close(self) -> _native.Operation[object] | None:
        """Starts to close this process's client, if it has one."""
        self.closed = True
        native = self._natives.get(_native.forks())
        return native and native.close()

    def forget(self, native: _native.Client) -> None:
        """Has the next use make a new client in place of one that has shut down."""
        if self._natives.get(_native.forks()) is native:
            self._natives.pop(_native.forks(), None)

    def declarations(self) -> set[str]:
        """Returns a new set for the names of what was declared in the cluster. `reset` empties it."""
        self._declarations.append(declared := set[str]())
        return declared

    def reset(self) -> None:
        """Closes this process's client without waiting. The next use makes a new one, perhaps for another cluster."""
        if native := self._natives.pop(_native.forks(), None):
            native.close().detach()
        for declared in self._declarations:
            declared.clear()


def reset_clients_of(server: str) -> None:
    """Resets the clients that would now connect to `server`. The pytest plugin gives each test another cluster."""
    for connection in list(_connections):
        if not connection.closed and connection._configure()[0] == [server]:
            connection.reset()


@contextmanager
def only_server(server: str) -> Iterator[None]:
    """Disconnects all clients, and lets them connect only to `server`. This keeps a test from a real cluster."""
    global _only_server
    _only_server = server
    try:
        for connection in list(_connections):
            if not connection.closed:
                connection.reset()
        yield
    finally:
        _only_server = None


def _is_token_function(name: str, value: object) -> bool:
    return name == "credentials" and callable(value)


_only_server: str | None = None
_connections: weakref.WeakSet[Connection] = weakref.WeakSet()
# Each with the `_native.forks()` of its process. After a fork by a C program, Python takes the parent's to be alive.
_watchers: weakref.WeakKeyDictionary[threading.Thread, int] = weakref.WeakKeyDictionary()
_callers: weakref.WeakKeyDictionary[threading.Thread, int] = weakref.WeakKeyDictionary()


def join_at_exit(thread: threading.Thread) -> None:
    """Has the process wait for a started daemon thread that ends once its client is closed.

    Closing the client makes that thread's call fail. If Python ends the thread while the native module is creating the
    exception, the process aborts.
    """
    _callers[thread] = _native.forks()


def _next(stream: _native.Stream) -> Any:
    """Returns `None` at the stream's end, and in a child process that has inherited the caller as a greenlet."""
    try:
        return wait(stream.next())
    except ForkError:
        return None


def _log_servers(changes: _native.Stream) -> None:
    """Runs until the client has shut down."""
    previous = None
    while change := _next(changes):
        if server := change[0]:
            if previous is None:
                log.info("connected to server %s at %s", server["name"], server["address"])
            else:
                log.warning("lost server %s; reconnected to %s at %s", previous, server["name"], server["address"])
            previous = server["name"]
        else:
            log.info("disconnected from server %s", previous)


def _token_source(fetch: Callable[[], str]) -> _native.TokenSource:
    """Starts a thread that calls `fetch` whenever the client needs a token."""
    source = _native.TokenSource()
    threading.Thread(target=_serve_tokens, args=[source.requests, fetch], name="restante-token", daemon=True).start()
    return source


def _serve_tokens(requests: _native.Stream, fetch: Callable[[], str]) -> None:
    while request := _next(requests):
        try:
            request.answer(True, fetch())
        except Exception as error:
            log.exception("the token function failed")
            request.answer(False, repr(error))


@atexit.register
def close_all() -> None:
    """Lets queued sends and acks reach the cluster."""
    for connection in list(_connections):
        if closing := connection.close():
            closing.detach()
    # This includes the clients that were garbage collected and are still closing.
    _join(_watchers, _EXIT_SECONDS_MAX)
    _join(_callers, _CALLER_EXIT_SECONDS_MAX)


def _join(threads: weakref.WeakKeyDictionary[threading.Thread, int], seconds_max: float) -> None:
    for thread, forks in list(threads.items()):
        if forks == _native.forks():
            thread.join(seconds_max)
