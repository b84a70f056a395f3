"""Databases of the PostgreSQL and the PgBouncer that `tests/interop/outbox.sh` has started."""

import os
import uuid
from contextlib import ExitStack
from typing import Any

import psycopg
import pytest
from psycopg import sql

PORTS = {"direct": int(os.environ["POSTGRESQL_PORT"]), "pgbouncer": int(os.environ["PGBOUNCER_PORT"])}
# A name with characters that are special to SQL, to the drivers or to SQLAlchemy.
ODD_SCHEMA = 'Odd "50%s" :name.'

by_both_routes = pytest.mark.parametrize("route", PORTS)


class Database:
    """A new database with the schemas `acme`, `app` and `ODD_SCHEMA`. The code under test connects to `port`."""

    def __init__(self, route: str = "direct") -> None:
        self.name = "postgres"
        self.port = PORTS[route]
        self.run(f"CREATE DATABASE {(name := f'test_{uuid.uuid4().hex}')}")
        self.name = name
        for schema in ["acme", "app", ODD_SCHEMA]:
            self.run(sql.SQL("CREATE SCHEMA {}").format(sql.Identifier(schema)))

    def connect(self, port: int) -> psycopg.Connection[Any]:
        return psycopg.connect(host="127.0.0.1", port=port, user="postgres", dbname=self.name, autocommit=True)

    def run(self, statement: Any) -> list[Any]:
        """Returns the first column."""
        with self.connect(PORTS["direct"]) as connection:
            cursor = connection.execute(statement)
            return [row[0] for row in cursor] if cursor.description else []

    def outboxes(self) -> list[str]:
        """Returns the schemas that have an outbox table."""
        return sorted(self.run("SELECT schemaname FROM pg_tables WHERE tablename = 'restante_outbox'"))

    def strand(self, schema: str, source: str = "public") -> None:
        """Moves the rows to a new table in `schema`, as if release 0.3 had written them there."""
        tables = {"new": sql.Identifier(schema, "restante_outbox"), "old": sql.Identifier(source, "restante_outbox")}
        statements = "CREATE TABLE {new} (LIKE {old} INCLUDING ALL); INSERT INTO {new} TABLE {old}; DELETE FROM {old}"
        self.run(sql.SQL(statements).format(**tables))

    def leak(self, schema: str) -> None:
        """Leaves this search path on more of PgBouncer's connections than a test uses at once."""
        with ExitStack() as stack:
            for _ in range(6):
                connection = stack.enter_context(self.connect(self.port))
                stack.enter_context(connection.transaction())
                connection.execute(f"SET search_path = {schema}")
