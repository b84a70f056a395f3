"""Where the outbox's table is.

Every statement names the table with its schema, because a request may have selected a tenant's schema for its
connection, and a pooler may pass that setting on to any other. In MySQL and SQLite, a schema is a database.
"""

from __future__ import annotations

import contextvars
import re
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple, TypeAlias, TypeVar

T = TypeVar("T")

Execute: TypeAlias = Callable[[str, Mapping[str, Any]], Any]
"""Runs a statement with parameters like `:name`, in which a backslash makes a colon literal. Returns the rows of a
query, or else how many rows it has matched."""

_POSTGRESQL_SCHEMAS = (
    "SELECT nspname FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace"
    " WHERE relname = :name AND has_schema_privilege(n.oid, 'USAGE')"
)


class Location(NamedTuple):
    """A table of `postgresql`, `mysql` or `sqlite`. Without a schema, the connection selects one."""

    vendor: str
    schema: str | None
    name: str

    def __str__(self) -> str:
        """The quoted name, for `Execute`."""
        mark = "`" if self.vendor == "mysql" else '"'
        parts = (mark + part.replace(mark, 2 * mark) + mark for part in (self.schema, self.name) if part)
        return ".".join(parts).replace(":", r"\:")

    def within(self, schema: str | None) -> Location:
        return self._replace(schema=schema)

    def schemas(self, execute: Execute, *, with_rows: bool = False) -> list[str]:
        """Returns the schemas that have a table of this name.

        `with_rows` may leave out the tables that are empty or unreadable. There can be one for each tenant.
        """
        if self.vendor == "sqlite":
            catalog = self._replace(name="sqlite_master")
            return [
                schema
                for _, schema, _ in execute("PRAGMA database_list", {})
                if execute(f"SELECT 1 FROM {catalog.within(schema)} WHERE name = :name", {"name": self.name})
            ]
        if self.vendor == "mysql":
            return self._query(execute, "SELECT table_schema FROM information_schema.tables WHERE table_name = :name")
        is_used = " AND has_table_privilege(c.oid, 'SELECT') AND pg_relation_size(c.oid) > 0"
        return self._query(execute, _POSTGRESQL_SCHEMAS + (is_used if with_rows else ""))

    def on_current_path(self, execute: Execute) -> str | None:
        """Returns the schema in which PostgreSQL's current `search_path` finds the table."""
        return next(iter(self._query(execute, f"{_POSTGRESQL_SCHEMAS} AND pg_table_is_visible(c.oid)")), None)

    def on_default_path(self, execute: Execute) -> str | None:
        """Like `on_current_path`, for the path of the server, the database, the role or the connection's options."""
        query = "SELECT reset_val, session_user FROM pg_catalog.pg_settings WHERE name = 'search_path'"
        ((path, user),) = execute(query, {})
        schemas = self.schemas(execute)
        for quoted, plain in re.findall(r'"((?:[^"]|"")*)"|([^\s,]+)', path):
            name: str = quoted.replace('""', '"') or plain.lower()
            if (schema := user if name == "$user" else name) in schemas:
                return str(schema)
        return None

    def _query(self, execute: Execute, query: str) -> list[str]:
        return [schema for (schema,) in execute(query, {"name": self.name})]


def outside_request(function: Callable[[], T]) -> Future[T]:
    """Calls `function` where no thread-local or context variable names a tenant."""
    thread = ThreadPoolExecutor(1)
    try:
        return thread.submit(contextvars.Context().run, function)
    finally:
        thread.shutdown(wait=False)
