"""Brings arguments into the forms that the native module takes."""

import logging
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Protocol, TypeAlias

from ._errors import invalid
from ._types import Address, Bookmark, ConnectOptions, Duration, Start, Tls

DEFAULT_SERVERS = "127.0.0.1:8080,127.0.0.1:8081,127.0.0.1:8082"
MAX_BACKOFF_SECONDS_DEFAULT = 300.0
_ADDRESS = re.compile(r"(\[[\w:.%]+\]|[\w.-]+):(?P<port>[0-9]{1,5})")


class Addressed(Protocol):
    """An `Inbox`, a `Queue`, a `Topic` or an `Address`."""

    @property
    def address(self) -> Address: ...


Destination: TypeAlias = str | Addressed
"""A client's name, an `Inbox`, a `Queue`, a `Topic`, an `Address` or `BROADCAST`."""

Recipients: TypeAlias = Destination | Sequence[str]
"""A `Destination`, or the names of up to 64 clients, of which all get the message or none."""


def destination(to: Destination) -> tuple[str, str]:
    if isinstance(to, str):
        return "inbox", to
    address = to.address
    return address.kind, address.name


def recipients(to: Recipients) -> tuple[str, str] | list[str]:
    if isinstance(to, str):
        return "inbox", to
    address = getattr(to, "address", None)
    if address is not None:
        return address.kind, address.name
    if not isinstance(to, Iterable):
        raise TypeError(f"expected a name, a list of names, an inbox, a queue or a topic, not {type(to).__name__}")
    return list(to)


def text(name: str, value: object) -> str:
    if not isinstance(value, str):
        raise TypeError(f"argument '{name}': expected a str, not {type(value).__name__}")
    return value


def names(given: str | Iterable[str]) -> list[str]:
    """A string is one name, and not a sequence of one-letter names."""
    return [given] if isinstance(given, str) else list(given)


def seconds(duration: Duration | None) -> float | None:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def sets_only_backoff(settings: Mapping[str, Any]) -> bool:
    return settings.get("backoff") is not None and settings.get("max_backoff") is None


def warn_if_backoff_is_capped(
    queue: str, settings: Mapping[str, Any], maximum: float = MAX_BACKOFF_SECONDS_DEFAULT
) -> None:
    """A queue's `max_backoff` shortens the first delay too, which surprises a caller who has not set it."""
    if sets_only_backoff(settings) and (seconds(settings["backoff"]) or 0) > maximum:
        logging.getLogger("restante").warning(
            "queue %s: its max_backoff of %g s shortens this backoff; set max_backoff too", queue, maximum
        )


def job(name: str, given: Any, expected: str = "a job's handle, a JobRef or flow.last") -> tuple[str, int]:
    if not (hasattr(given, "queue") and hasattr(given, "id")):
        raise TypeError(f"argument '{name}': expected {expected}, not {type(given).__name__}")
    return given.queue, given.id


def job_filter(conditions: Mapping[str, Any]) -> dict[str, Any]:
    given = without_none(conditions)
    if "state" in given:
        given["state"] = names(given["state"])
        if not given["state"]:
            raise invalid("argument 'state' is empty; leave it out to match all states")
    for name in given.keys() & {"since", "until"}:
        instant(given[name], name)
    return given


def instant(time: datetime, name: str) -> datetime:
    if not isinstance(time, datetime):
        raise TypeError(f"argument '{name}': expected a datetime, not {type(time).__name__}")
    if time.utcoffset() is None:
        raise invalid(
            f"argument '{name}': {time} has no time zone; use datetime.now(UTC), or .astimezone() for local time"
        )
    return time


def start(position: Start) -> tuple[str, object]:
    if isinstance(position, str):
        return position, None
    if isinstance(position, datetime):
        return "time", instant(position, "start")
    return "bookmark" if isinstance(position, Bookmark) else "offset", position


def without_none(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}


def servers(given: str | Iterable[str] | None) -> list[str]:
    source = "argument 'servers'"
    if given is None:
        given = os.environ.get("RESTANTE_SERVERS") or DEFAULT_SERVERS
        source = "RESTANTE_SERVERS"
    if isinstance(given, bytes) or not isinstance(given, Iterable):
        raise TypeError(f"{source}: expected a str or a list of str, not {type(given).__name__}")
    addresses = [_address(address, source) for address in (given.split(",") if isinstance(given, str) else given)]
    if not addresses:
        raise invalid(f"{source}: name at least one server, as HOST:PORT")
    return addresses


def _address(address: object, source: str) -> str:
    if not isinstance(address, str):
        raise TypeError(f"{source}: expected HOST:PORT as a str, not {type(address).__name__}")
    address = address.strip()
    if (parts := _ADDRESS.fullmatch(address)) and 0 < int(parts["port"]) < 1 << 16:
        return address
    advice = "write HOST:PORT, such as 127.0.0.1:8080 or [::1]:8080"
    if "://" in address:
        advice = "write HOST:PORT without a scheme or a path, and pass tls=True for TLS"
    # A URL that was meant for another broker may have a password.
    shown = re.sub(r"(?<=://).*@", "***@", address)
    raise invalid(f"{source}: {shown!r} is not a server's address; {advice}")


def settings(
    token: str | Callable[[], str] | None,
    user: str | None,
    password: str | None,
    tls: Tls | bool | None,
    namespace: str | None,
    options: ConnectOptions,
) -> dict[str, Any]:
    if (user is None) != (password is None) or (user is not None and token is not None):
        raise invalid("give either a token, or both a user and a password")
    for name, value in {"user": user, "password": password, "token": None if callable(token) else token}.items():
        if value is not None and not (text(name, value).strip() if name == "token" else text(name, value)):
            raise invalid(f"argument '{name}' is empty")
    if not isinstance(tls, Tls | bool | None):
        raise TypeError(f"argument 'tls': expected True, False or a restante.Tls, not {type(tls).__name__}")
    security = _tls(tls)
    if security and (security.cert is None) != (security.key is None):
        raise invalid("a client certificate needs both cert and key, or RESTANTE_CERT and RESTANTE_CERT_KEY")
    credentials: object = token if user is None else (user, password)
    if credentials is None and not (isinstance(tls, Tls) and tls.cert):
        credentials = _token_from_environment()
    if isinstance(credentials, str):
        # A token that was read from a file usually ends in a newline.
        credentials = credentials.strip()
    defaults = {
        "namespace": os.environ.get("RESTANTE_NAMESPACE") or None,
        "allow_plaintext_credentials": _flag("RESTANTE_ALLOW_PLAINTEXT"),
    }
    given = {**options, "credentials": credentials, "tls": security, "namespace": namespace}
    return without_none(defaults) | without_none(given)


def _tls(given: Tls | bool | None) -> Tls | None:
    if given is False or isinstance(given, Tls):
        return given or None
    files = Tls(ca=_path("RESTANTE_CA"), cert=_path("RESTANTE_CERT"), key=_path("RESTANTE_CERT_KEY"))
    return files if given or files != Tls() or _flag("RESTANTE_TLS") else None


def _token_from_environment() -> str | Callable[[], str] | None:
    token = os.environ.get("RESTANTE_TOKEN")
    if token == "":
        raise invalid("RESTANTE_TOKEN is empty; set it to a token, or unset it")
    if token is None and (file := _path("RESTANTE_TOKEN_FILE")):
        return TokenFile(file)
    return token


class TokenFile:
    """Reads the file for each connection, because its token may be rotated."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __call__(self) -> str:
        try:
            token = self._path.read_text().strip()
        except (OSError, UnicodeDecodeError) as error:
            raise invalid(f"cannot read the file that RESTANTE_TOKEN_FILE names: {error}") from None
        if not token:
            raise invalid(f"the file that RESTANTE_TOKEN_FILE names is empty; write a token to {self._path}")
        return token


def _path(variable: str) -> Path | None:
    path = os.environ.get(variable)
    if path == "":
        raise invalid(f"{variable} is empty; set it to the path of a file, or unset it")
    return None if path is None else Path(path).absolute()


def _flag(variable: str) -> bool:
    value = os.environ.get(variable, "").lower()
    if value in ("1", "true", "t", "yes", "y", "on"):
        return True
    if value in ("", "0", "false", "f", "no", "n", "off"):
        return False
    raise invalid(f"{variable} is {value!r}; set it to true or false")
