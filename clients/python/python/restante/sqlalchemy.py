"""A transactional outbox for SQLAlchemy 2: a job is enqueued if and only if its transaction commits.

    outbox = Outbox(tasks, engine, Base.metadata)

    with Session(engine) as session, session.begin():
        session.add(order)
        outbox.enqueue(session, send_receipt.prepare(order.number))

The guide is docs/how-to/use-an-outbox.md.
"""

from __future__ import annotations

import asyncio
import json
import re
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any, TypeVar

import sqlalchemy as sa
from sqlalchemy.dialects.mysql import LONGTEXT
from sqlalchemy.orm import Session, scoped_session

from . import _errors
from ._outbox import Execute, OutboxStatus, RecordTopic, Relay, Table, new_row
from .tasks import Call, Task, TaskHandle, Tasks

if TYPE_CHECKING:
    # These need greenlet, which a blocking application may lack.
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

__all__ = ["Outbox", "OutboxStatus"]

R = TypeVar("R")


class Outbox:
    """A table of jobs, and the relay that sends them. Create it at module level, where the workers import it too.

    Creating it contacts neither the database nor the cluster.

    Args:
        tasks: Its client sends the jobs, and its workers send what other processes have left in the table.
        engine: A blocking or async engine for PostgreSQL, MySQL or SQLite. The relay opens one connection with the
            engine's settings, outside its pool.
        metadata: The table is added to this, so that `create_all` or Alembic creates it with the others.
        table: The name of the table.
        records: The retained topic in which `handle` finds a job for 7 days. `None` saves one write per job.
        relay: Whether this process sends jobs in the background. If not, they wait for `flush` or another process.

    Attributes:
        table: The `sqlalchemy.Table`.

    Raises:
        TypeError, InvalidArgumentError: An argument is not valid. The text names it.
    """

    def __init__(
        self,
        tasks: Tasks,
        engine: sa.Engine | AsyncEngine,
        metadata: sa.MetaData,
        *,
        table: str = "restante_outbox",
        records: str | None = "outbox.records",
        relay: bool = True,
    ) -> None:
        self._engine: sa.Engine = _checked("engine", getattr(engine, "sync_engine", engine), sa.Engine)
        _check_database(self._engine)
        self._tasks = _checked("tasks", tasks, Tasks)
        self.table = _define(table, _checked("metadata", metadata, sa.MetaData))
        self._records = None if records is None else RecordTopic(tasks.client, records)
        self._relay = Relay(tasks, self._connect, self._records)
        self._is_relaying = relay
        if relay:
            self._relay.run_in_workers()

    def enqueue(self, session: Session | scoped_session[Any] | sa.Connection, call: Call[Any]) -> str:
        """Writes a job in the current transaction or savepoint, and returns an id for `handle`.

        Neither this nor the commit waits for the cluster.

        Args:
            session: A session or a connection of the outbox's database.
            call: The result of `Task.prepare`, with any options.
        """
        target = session() if isinstance(session, scoped_session) else session
        if not isinstance(target, Session | sa.Connection):
            kind = type(target).__name__
            raise TypeError(f"argument 'session': expected a Session or a Connection, not {kind}; see also aenqueue")
        if not isinstance(call, Call):
            raise TypeError(f"argument 'call': expected the result of task.prepare(...), not {type(call).__name__}")
        id = uuid.uuid4().hex
        target.execute(self.table.insert(), new_row(id, call, {"task": call.task.name} if self._records else None))
        # These events also fire for a savepoint, or just before the commit. The relay sees only committed rows.
        event = "after_commit" if isinstance(target, Session) else "commit"
        if self._is_relaying and self._wake not in getattr(target.dispatch, event):
            sa.event.listen(target, event, self._wake)
        return id

    async def aenqueue(self, session: AsyncSession | AsyncConnection, call: Call[Any]) -> str:
        """Like `enqueue`, for asyncio."""
        return await session.run_sync(self.enqueue, call)

    def handle(self, task: Task[..., R], id: str) -> TaskHandle[R] | None:
        """Returns the handle of a job of `task`, by the id from `enqueue`. Any process may call this.

        Returns `None` until the job is in its queue, and so forever if its transaction has rolled back.

        Raises:
            InvalidArgumentError: `records` is `None`.
        """
        if self._records is None:
            raise _errors.invalid("this outbox cannot find its jobs, because its argument 'records' is None")
        # The id often comes from a URL, and may not be a valid key.
        found = self._records.last(f"enqueued:{id}") if re.fullmatch("[0-9a-f]{32}", id) else None
        if found is None or (record := json.loads(found))["task"] != task.name:
            return None
        return task.options(queue=record["queue"]).handle(record["job"])

    async def ahandle(self, task: Task[..., R], id: str) -> TaskHandle[R] | None:
        """Like `handle`, for asyncio."""
        return await asyncio.to_thread(self.handle, task, id)

    def flush(self) -> int:
        """Sends the committed jobs now, and returns their number. In async code, use `asyncio.to_thread`.

        It leaves the jobs that another relay is sending, and those that the cluster rejects.

        Raises:
            RestanteError: The cluster is not available. The jobs stay in the table.
        """
        return self._relay.flush()

    def status(self) -> OutboxStatus:
        """Counts the jobs in the table, without contacting the cluster. In async code, use `asyncio.to_thread`."""
        with self._connect() as table:
            return table.status()

    def close(self) -> None:
        """Stops this process's relay until the next commit, and waits up to 2 s for it. The exit does so too."""
        self._relay.close()

    def _wake(self, _: object) -> None:
        self._relay.wake()

    @contextmanager
    def _connect(self) -> Iterator[Table]:
        """The application's pool may be exhausted, inherited through a `fork`, or bound to its event loop."""
        engine = sa.Engine(self._engine.pool.recreate(), self._engine.dialect, self._engine.url)
        name = engine.dialect.identifier_preparer.format_table(self.table)
        with _caller(engine) as call:
            try:
                yield Table(name, lambda work: call(_transact, engine, work))
            finally:
                call(engine.dispose)


@contextmanager
def _caller(engine: sa.Engine) -> Iterator[Callable[..., Any]]:
    """Yields a function that calls blocking SQLAlchemy code. An async driver gets an event loop on this thread."""
    if not engine.dialect.is_async:
        yield lambda function, *arguments: function(*arguments)
        return
    with closing(asyncio.new_event_loop()) as loop:
        yield lambda *call: loop.run_until_complete(sa.util.greenlet_spawn(*call))


def _transact(engine: sa.Engine, work: Callable[[Execute], R]) -> R:
    def execute(statement: str, parameters: Mapping[str, Any]) -> Any:
        result = connection.execute(sa.text(statement), parameters)
        return result.all() if result.returns_rows else result.rowcount

    with engine.begin() as connection:
        return work(execute)


def _checked(name: str, value: object, kind: type[R]) -> R:
    if not isinstance(value, kind):
        raise TypeError(f"argument '{name}': expected {kind.__name__}, not {type(value).__name__}")
    return value


def _check_database(engine: sa.Engine) -> None:
    if engine.name not in ("postgresql", "mysql", "mariadb", "sqlite"):
        raise _errors.invalid(f"argument 'engine': an outbox needs PostgreSQL, MySQL or SQLite, not {engine.name}")
    if engine.name == "sqlite" and engine.url.database in (None, "", ":memory:"):
        raise _errors.invalid("argument 'engine': the relay cannot connect to a database in memory; use a file")


def _define(name: str, metadata: sa.MetaData) -> sa.Table:
    return sa.Table(
        name,
        metadata,
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), primary_key=True),
        sa.Column("uid", sa.String(40), nullable=False),
        sa.Column("queue", sa.Text, nullable=False),
        sa.Column("order_key", sa.String(32), nullable=False),
        sa.Column("entry", sa.Text().with_variant(LONGTEXT(), "mysql", "mariadb"), nullable=False),
        *(sa.Column(it, sa.BigInteger, nullable=False) for it in ["size", "created_ms", "retry_ms", "rejections"]),
        sa.Column("error", sa.Text),
        sa.Index(f"{name}_order", "order_key", "id"),
        sqlite_autoincrement=True,
    )
