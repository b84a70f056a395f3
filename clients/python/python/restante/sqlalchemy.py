"""A transactional outbox for SQLAlchemy 2: a job is enqueued if and only if its transaction commits.

    outbox = Outbox(tasks, engine, Base.metadata)

    with Session(engine) as session, session.begin():
        session.add(order)
        outbox.enqueue(session, send_receipt.prepare(order.number))

The guide is docs/how-to/use-an-outbox.md.
"""

from __future__ import annotations

import asyncio
import functools
import json
import re
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any, TypeVar

import sqlalchemy as sa
from sqlalchemy.dialects.mysql import LONGTEXT
from sqlalchemy.orm import Session, scoped_session

from . import _errors
from ._outbox import Execute, Location, OutboxStatus, RecordTopic, Relay, Table, insert, new_row, outside_request
from ._outbox.table import Transact
from .tasks import Call, Flow, Task, TaskHandle, Tasks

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
        schema: The schema of the table. Default: that of `metadata`, or else the one in which a new connection finds
            the table. The `schema_translate_map` of `engine` applies only if the table is not there. A request's
            map or `search_path` never applies.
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
        schema: str | None = None,
        records: str | None = "outbox.records",
        relay: bool = True,
    ) -> None:
        self._engine: sa.Engine = _checked("engine", getattr(engine, "sync_engine", engine), sa.Engine)
        _check_database(self._engine)
        self._tasks = _checked("tasks", tasks, Tasks)
        schema = None if schema is None else _checked("schema", schema, str)
        self.table = _define(table, schema, _checked("metadata", metadata, sa.MetaData))
        vendor = "mysql" if self._engine.name == "mariadb" else self._engine.name
        self._declared = Location(vendor, self.table.schema, table)
        self._location: Location | None = None
        self._records = None if records is None else RecordTopic(tasks.client, records)
        self._relay = Relay(tasks, self._connect, self._records, "outbox.recover")
        self._is_relaying = relay
        if relay:
            self._relay.run_in_workers()

    def enqueue(self, session: Session | scoped_session[Any] | sa.Connection, call: Call[Any]) -> str:
        """Writes a job in the current transaction or savepoint, and returns an id for `handle`.

        Neither this nor the commit waits for the cluster.

        Args:
            session: A session or a connection of the outbox's database.
            call: The result of `Task.prepare`, with any options.

        Raises:
            TypeError: `call` is a flow, or an argument has another wrong type.
            InvalidArgumentError: The outbox's table does not exist.
        """
        target = session() if isinstance(session, scoped_session) else session
        if not isinstance(target, Session | sa.Connection):
            kind = type(target).__name__
            raise TypeError(f"argument 'session': expected a Session or a Connection, not {kind}; see also aenqueue")
        if isinstance(call, Flow):
            raise TypeError("argument 'call': an outbox cannot hold a flow; enqueue a task that returns the flow")
        if not isinstance(call, Call):
            raise TypeError(f"argument 'call': expected the result of task.prepare(...), not {type(call).__name__}")
        id = uuid.uuid4().hex
        row = new_row(id, call, {"task": call.task.name} if self._records else None)
        # A session with several engines selects one by the statement.
        connection = target.connection({"clause": self.table.insert()}) if isinstance(target, Session) else target
        insert(functools.partial(_execute, connection), self._locate(connection), row)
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
        try:
            with self._connect() as table:
                status = table.status()
        except _errors.InvalidArgumentError:
            # An application of release 0.3 may have the table only in its tenants' schemas.
            with self._open() as transact:
                stranded = Table(self._declared, _with_execute(transact)).stranded()
            if not stranded:
                raise
            status = OutboxStatus(0, 0, None, stranded)
        return self._relay.with_advice(status)

    def recover(self, schemas: Iterable[str]) -> int:
        """Moves the jobs that are `stranded` in these schemas into the outbox's table, and returns their number.

        They are then sent like any others. It does not wait for the cluster, and is safe to repeat or interrupt. In
        async code, use `asyncio.to_thread`.

        Raises:
            InvalidArgumentError: The outbox's table does not exist, or one of the schemas has none. Nothing was moved.
        """
        with self._connect() as table:
            moved = table.recover(schemas)
        if self._is_relaying:
            self._relay.wake()
        return moved

    def close(self) -> None:
        """Stops this process's relay until the next commit, and waits up to 2 s for it. The exit does so too."""
        self._relay.close()

    def _wake(self, _: object) -> None:
        self._relay.wake()

    def _locate(self, connection: sa.Connection) -> Location:
        """Finds the table once, with the same result on every connection."""
        if self._location is None:
            self._location = self._declared.within(self._find_schema(connection))
        return self._location

    def _find_schema(self, connection: sa.Connection) -> str:
        execute = functools.partial(_execute, connection)
        vendor, schema, name = self._declared
        translations = self._engine.get_execution_options().get("schema_translate_map") or {}
        candidates: list[str | None] = [schema, translations[schema]] if schema in translations else [schema]
        if vendor == "sqlite" and len(candidates) == 1:
            # SQLite cannot always turn a transaction that has read into one that writes, so it is not asked first.
            return schema or "main"
        existing = self._declared.schemas(execute)
        for candidate in candidates:
            if candidate is None:
                candidate = self._search(execute) if vendor == "postgresql" else connection.dialect.default_schema_name
            if candidate and candidate in existing:
                return candidate
        place = " or ".join("the default schema" if it is None else f"schema {it!r}" for it in candidates)
        advice = "create it there, or give the Outbox the `schema` that has it. A request's schema is never used"
        raise _errors.invalid(f"there is no outbox table {name} in {place}; {advice}")

    def _search(self, execute: Execute) -> str | None:
        """Returns the schema in which a new connection to PostgreSQL finds the table.

        It opens one only if it must. A full pooler would make the caller's transaction wait for it, and may give it
        the search path of another request.
        """
        schema = self._declared.on_default_path(execute)
        if schema and (not _has_listeners(self._engine.pool) or schema == self._declared.on_current_path(execute)):
            return schema

        def ask_new_connection() -> str | None:
            with self._open() as transact:
                return _with_execute(transact)(self._declared.on_current_path)

        answer = outside_request(ask_new_connection)
        return sa.util.await_only(asyncio.wrap_future(answer)) if self._engine.dialect.is_async else answer.result()

    @contextmanager
    def _connect(self) -> Iterator[Table]:
        with self._open() as transact:
            yield Table(self._location or transact(self._locate), _with_execute(transact))

    @contextmanager
    def _open(self) -> Iterator[Callable[[Callable[[sa.Connection], Any]], Any]]:
        """Yields a function that calls its argument in a transaction, on a connection outside the application's pool.

        That pool may be exhausted, inherited through a `fork`, or bound to its event loop.
        """
        engine = sa.Engine(self._engine.pool.recreate(), self._engine.dialect, self._engine.url)
        with _caller(engine) as call:
            try:
                yield lambda work: call(_transact, engine, work)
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


def _transact(engine: sa.Engine, work: Callable[[sa.Connection], R]) -> R:
    with engine.begin() as connection:
        return work(connection)


def _with_execute(transact: Callable[..., Any]) -> Transact:
    return lambda work: transact(lambda connection: work(functools.partial(_execute, connection)))


def _execute(connection: sa.Connection, statement: str, parameters: Mapping[str, Any]) -> Any:
    """No `schema_translate_map` applies to a statement that is text."""
    result = connection.execute(sa.text(statement), parameters)
    return result.all() if result.returns_rows else result.rowcount


def _has_listeners(pool: sa.Pool) -> bool:
    """Whether the application prepares its connections, and so may set their search path."""
    modules = (getattr(it, "__module__", None) or "" for it in [*pool.dispatch.connect, *pool.dispatch.checkout])
    return any(not module.startswith("sqlalchemy.") for module in modules)


def _checked(name: str, value: object, kind: type[R]) -> R:
    if not isinstance(value, kind):
        raise TypeError(f"argument '{name}': expected {kind.__name__}, not {type(value).__name__}")
    return value


def _check_database(engine: sa.Engine) -> None:
    if engine.name not in ("postgresql", "mysql", "mariadb", "sqlite"):
        raise _errors.invalid(f"argument 'engine': an outbox needs PostgreSQL, MySQL or SQLite, not {engine.name}")
    if engine.name == "sqlite" and engine.url.database in (None, "", ":memory:"):
        raise _errors.invalid("argument 'engine': the relay cannot connect to a database in memory; use a file")


def _define(name: str, schema: str | None, metadata: sa.MetaData) -> sa.Table:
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
        schema=schema,
        sqlite_autoincrement=True,
    )
