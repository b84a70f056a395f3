"""A retained topic that leads from an id, which is chosen in a transaction, to the job that was sent afterwards."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

from .. import Client, InvalidArgumentError, NotFoundError, PermissionDeniedError, PublishAck, RejectedError

MAX_AGE_DEFAULT = timedelta(days=7)
MAX_BYTES_DEFAULT = 1 << 30


class RecordTopic:
    def __init__(
        self, client: Client, name: str, max_age: timedelta = MAX_AGE_DEFAULT, max_bytes: int = MAX_BYTES_DEFAULT
    ) -> None:
        self.topic = client.topic(name)
        self._max_age = max_age
        self._max_bytes = max_bytes
        self._declared = client._connection.declarations()

    def declare(self) -> None:
        if not self._declared:
            with suppress(PermissionDeniedError):
                self.topic.retain(max_age=self._max_age, max_bytes=self._max_bytes, last_per_key=True)
            self._declared.add(self.topic.name)

    def confirm(self, publish: Callable[[], PublishAck]) -> str | None:
        """Returns why a record was not stored, or `None` if it was. Raises if that is unknown."""
        try:
            if publish().retained:
                return None
        except (RejectedError, InvalidArgumentError) as error:
            return str(error)
        self._declared.clear()
        return "the topic is not retained"

    def last(self, key: str) -> bytes | None:
        try:
            found = self.topic.last_with_key(key)
        except RejectedError as error:
            if isinstance(error, NotFoundError) or error.code == "not_retained":
                return None
            raise
        return None if found is None else found.payload
