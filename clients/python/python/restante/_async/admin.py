"""Cluster administration and backups."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from .. import _native
from .._background import Connection
from .._decode import decode
from .._types import BackupSummary, Duration, Status
from .base import Handle, Source, ended
from .waiting import opening, wait


class Admin(Handle):
    """Reads the cluster's status, changes its membership and downloads backups. The changes are idempotent."""

    async def status(self, *, disk: bool = False, digest: bool = False) -> Status:
        """Returns the connected server's view. `disk` and `digest` ask for those fields; a digest reads all state."""
        return decode(Status, await self._request("status", disk, digest))

    async def add_server(self, name: str, address: str) -> None:
        """Adds the server at `host:port`. Start it with an empty data directory. It votes once it has caught up."""
        await self._request("add_server", name, address)

    async def remove_server(self, name: str, *, force: bool = False) -> None:
        """Removes a server, which then exits and keeps its data.

        Raises:
            RejectedError: The cluster could lose its quorum, and `force` is not set.
        """
        await self._request("remove_server_by_force" if force else "remove_server", name)

    async def transfer_leadership(self, name: str) -> None:
        """Makes a server the leader."""
        await self._request("transfer_leadership", name)

    async def drain_server(self, name: str) -> None:
        """Makes a server give up leadership and redirect its clients, so that it can be stopped without disruption."""
        await self._request("drain_server", name)

    async def undrain_server(self, name: str) -> None:
        """Lets a drained server serve clients and lead again."""
        await self._request("undrain_server", name)

    async def resume(self) -> None:
        """Starts the schedules, deliveries and expiry of a cluster that was restored with `--paused`. Idempotent."""
        await self._request("resume")

    async def set_inbox_quota(self, max_bytes: int, max_messages: int | None = None) -> None:
        """Replaces the cluster's limits for each inbox. An inbox with a byte limit of its own keeps it."""
        await self._request("set_inbox_quota", max_bytes, max_messages)

    @opening
    async def backup(self) -> Backup:
        """Starts a backup, for sending it somewhere other than a file. A client can run one at a time."""
        return Backup(self._connection, await wait(self._connection.native.backup()))

    async def save_backup(
        self, path: str | os.PathLike[str], progress: Callable[[int], object] | None = None
    ) -> BackupSummary:
        """Downloads a backup into a new file. If the server fails, the download restarts on another one.

        The file has the suffix `.part` until it is complete and synced, and is removed after an error or an
        interruption. `progress` is called with the number of bytes written so far.

        Raises:
            BackupError: The file exists or cannot be written, or the backup is damaged.
        """
        file = Path(path).absolute()
        steps = self._connection.native.save_backup(file.parent, file.name)
        try:
            while isinstance(step := await wait(steps.next()), int):
                if progress is not None:
                    progress(step)
        finally:
            steps.close().cancel()
        if step is None:
            raise ended()
        return decode(BackupSummary, step)


class Backup(Source[bytes]):
    """Iterates over the bytes of a backup file, which has every message that was durable when it started.

    If the server fails, receiving raises an error, and the backup must be started again.

    Attributes:
        summary: Set once the iteration has ended and the backup is validated.
    """

    _inner: _native.Stream

    def __init__(self, connection: Connection, native: _native.Stream) -> None:
        super().__init__(connection)
        self._inner = native
        self.summary: BackupSummary | None = None

    async def _next(self, timeout: Duration | None) -> bytes | None:
        chunk = await wait(self._inner.next(), timeout)
        if chunk is None or isinstance(chunk, bytes):
            return chunk
        self.summary = decode(BackupSummary, chunk)
        return None
