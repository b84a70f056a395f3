"""SQLAlchemy's outbox has one table, whatever schema a request uses."""

import asyncio
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest
import sqlalchemy as sa
from databases import ODD_SCHEMA, Database, by_both_routes
from harness import wait_until
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import restante
from restante._outbox import relay, table
from restante.sqlalchemy import Outbox

TO_ACME = {"schema_translate_map": {None: "acme"}}
# The guide's settings for PgBouncer.
CONNECT_ARGUMENTS = {
    "psycopg": {"prepare_threshold": None},
    "asyncpg": {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: f"__asyncpg_{uuid.uuid4()}__",
    },
}


class Application:
    def __init__(self, route: str, client: restante.Client, stack: ExitStack) -> None:
        self.database = Database(route)
        self.tasks = restante.Tasks(client)
        self.note = self.tasks.declare("note")
        self.queue = client.queue("default")
        self.queue.create()
        self._stack = stack

    def url(self, driver: str) -> str:
        return f"postgresql+{driver}://postgres@127.0.0.1:{self.database.port}/{self.database.name}"

    def engine(self, **arguments: Any) -> sa.Engine:
        engine = sa.create_engine(self.url("psycopg"), connect_args=CONNECT_ARGUMENTS["psycopg"] | arguments)
        self._stack.callback(engine.dispose)
        return engine

    def outbox(self, engine: Any = None, **options: Any) -> Outbox:
        """Each outbox stands for another process."""
        return Outbox(self.tasks, engine or self.engine(), sa.MetaData(), **{"relay": False, **options})

    def create(self, *schemas: str) -> None:
        for schema in schemas:
            self.outbox(schema=schema).table.create(self.engine())

    def commit(self, outbox: Outbox, engine: sa.Engine, *values: object) -> list[str]:
        with engine.begin() as connection:
            return [outbox.enqueue(connection, self.note.options(key="k").prepare(value=it)) for it in values]

    def expect(self, values: list[Any]) -> None:
        wait_until(lambda: f"{self._sent()} is {values}", lambda: self._sent() == values)

    def _sent(self) -> list[Any]:
        return [job.json()["value"] for job in self.queue.peek()]


@pytest.fixture
def route() -> str:
    return "direct"


@pytest.fixture
def app(route: str, restante_client: restante.Client) -> Iterator[Application]:
    with ExitStack() as stack:
        yield Application(route, restante_client, stack)
        relay.close_all()


def set_path_on_connect(engine: sa.Engine, schema: str) -> None:
    """The recipe in SQLAlchemy's documentation."""

    @sa.event.listens_for(engine, "connect", insert=True)
    def set_search_path(connection: Any, _: object) -> None:
        connection.autocommit = True
        cursor = connection.cursor()
        cursor.execute(f"SET SESSION search_path = {schema}")
        cursor.close()
        connection.autocommit = False


@by_both_routes
def test_every_way_to_select_a_schema(app: Application) -> None:
    app.create("public", "acme")
    app.database.leak("acme")
    engine = app.engine()
    mapped = engine.execution_options(**TO_ACME)
    ways: list[tuple[sa.Engine, sa.Engine, Callable[[Session], object]]] = [
        (mapped, mapped, lambda _: None),
        (engine, mapped, lambda _: None),
        (engine, engine, lambda session: session.connection(execution_options=TO_ACME)),
        (engine, engine, lambda session: session.execute(sa.text("SET LOCAL search_path = acme"))),
        (engine, engine, lambda session: session.execute(sa.text("SET search_path = acme, public"))),
    ]
    for number, (of_outbox, of_session, select) in enumerate(ways):
        with Session(of_session) as session, session.begin():
            select(session)
            app.outbox(of_outbox).enqueue(session, app.note.prepare(value=number))
    with Session(engine, execution_options=TO_ACME) as session, session.begin():
        app.outbox(engine).enqueue(session, app.note.prepare(value=5))
    with engine.connect().execution_options(**TO_ACME) as connection:
        app.outbox(engine).enqueue(connection, app.note.prepare(value=6))
        connection.commit()
        app.outbox(engine).enqueue(connection, app.note.prepare(value="rolled back"))
    assert app.database.run("SELECT COUNT(*) FROM public.restante_outbox") == [7]
    assert app.outbox(mapped).flush() == 7
    app.expect(list(range(7)))


@by_both_routes
@pytest.mark.parametrize("driver", CONNECT_ARGUMENTS)
def test_async_drivers(app: Application, driver: str) -> None:
    app.create("public", "acme")
    app.database.leak("acme")
    engine = create_async_engine(app.url(driver), connect_args=CONNECT_ARGUMENTS[driver])
    outbox = app.outbox(engine, relay=True)

    async def main() -> None:
        # psycopg would prepare a statement at its sixth use.
        for number in range(10):
            async with AsyncSession(engine.execution_options(**TO_ACME)) as session, session.begin():
                await outbox.aenqueue(session, app.note.options(key="k").prepare(value=number))
        await engine.dispose()

    asyncio.run(main())
    app.expect(list(range(10)))
    assert outbox.status().stranded == {}


@pytest.mark.parametrize("way", ["role", "options", "event", "metadata", "argument"])
def test_application_keeps_its_own_schema_beside_another(app: Application, way: str) -> None:
    app.create("public", "acme", "app")
    if way == "role":
        app.database.run(f"ALTER ROLE postgres IN DATABASE {app.database.name} SET search_path = missing, app, public")
    engine = app.engine(options="-c search_path=APP,public") if way == "options" else app.engine()
    if way == "event":
        set_path_on_connect(engine, "app")
    metadata = sa.MetaData(schema="app" if way == "metadata" else None)
    outbox = Outbox(app.tasks, engine, metadata, schema="app" if way == "argument" else None, relay=False)
    with engine.begin() as connection:
        connection.execute(sa.text("SET LOCAL search_path = acme"))
        outbox.enqueue(connection, app.note.prepare(value=1))
    assert app.database.run("SELECT COUNT(*) FROM app.restante_outbox") == [1]
    assert (app.outbox(schema="public").flush(), outbox.flush()) == (0, 1)


def test_async_engine_that_sets_its_path_on_connect(app: Application) -> None:
    app.create("public", "app")
    engine = create_async_engine(app.url("psycopg"))
    set_path_on_connect(engine.sync_engine, "app")

    async def main() -> None:
        async with engine.begin() as connection:
            await app.outbox(engine).aenqueue(connection, app.note.prepare(value=1))
        await engine.dispose()

    asyncio.run(main())
    assert app.database.run("SELECT COUNT(*) FROM app.restante_outbox") == [1]
    assert app.outbox(engine).flush() == 1


def test_map_of_the_engine_applies_if_only_it_leads_to_a_table(app: Application) -> None:
    engine = app.engine().execution_options(**TO_ACME)
    outbox = app.outbox(engine, relay=True)
    outbox.table.metadata.create_all(engine)
    app.commit(outbox, engine.execution_options(schema_translate_map={None: "app"}), 1)
    app.expect([1])
    assert app.database.outboxes() == ["acme"]


@by_both_routes
def test_stranded_jobs_are_reported_and_recovered(
    app: Application,
    restante_worker: Callable[..., None],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    app.create("public", "app")
    outbox = app.outbox(relay=True)
    ids = app.commit(app.outbox(), app.engine(), *range(20))
    app.database.strand("acme")
    app.commit(app.outbox(), app.engine(), 20)
    app.database.strand(ODD_SCHEMA)

    app.tasks.task(name="other", queue="other")(lambda: None)
    restante_worker(app.tasks, ["other"])
    wait_until("the worker warns", lambda: f"outbox.recover({[ODD_SCHEMA, 'acme']!r})" in caplog.text)
    status = outbox.status()
    assert (status.waiting, status.stranded) == (0, {"acme": 20, ODD_SCHEMA: 1})
    with pytest.raises(restante.InvalidArgumentError, match="'typo'"):
        outbox.recover(["acme", "typo"])

    monkeypatch.setattr(table, "BATCH_ROWS", 3)
    with ThreadPoolExecutor() as threads:
        assert sum(threads.map(outbox.recover, [["acme", "public"]] * 3)) == 20
    assert outbox.recover([ODD_SCHEMA]) == 1
    app.expect(list(range(21)))
    assert outbox.status().stranded == {} and outbox.handle(app.note, ids[0])


def test_tables_of_tenants_are_no_substitute(app: Application) -> None:
    app.create("public")
    app.commit(app.outbox(), app.engine(), 1)
    app.database.strand("acme")
    app.database.run("DROP TABLE public.restante_outbox CASCADE")
    outbox = app.outbox()
    with pytest.raises(restante.InvalidArgumentError, match="no outbox table restante_outbox in the default schema"):
        app.commit(outbox, app.engine().execution_options(**TO_ACME), 2)
    assert str(outbox.status().advice).endswith("outbox.recover(['acme'])")
    app.create("public")
    assert (outbox.recover(["acme"]), outbox.flush()) == (1, 1)


def test_status_skips_tables_that_the_role_may_not_read(app: Application) -> None:
    app.create("public")
    for schema in ["acme", "app"]:
        app.commit(app.outbox(), app.engine(), 1)
        app.database.strand(schema)
    role = app.database.name
    app.database.run(f"CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA acme TO {role}")
    app.database.run(f"GRANT SELECT ON public.restante_outbox, app.restante_outbox TO {role}")
    assert app.outbox(app.engine(user=role)).status().stranded == {}
