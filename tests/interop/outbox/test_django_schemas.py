"""Django's outbox has one table, whatever schema a request uses. Each step is a new process of the project `shop`."""

import json
import os
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import pytest
from databases import ODD_SCHEMA, Database, by_both_routes

pytestmark = pytest.mark.usefixtures("restante_server")

PREAMBLE = """
import django
django.setup()
from django.core.management import call_command
from django.db import connection, transaction
from django.db.backends.signals import connection_created
from django_tasks import default_task_backend
from harness import wait_until
from restante._outbox import Relay
from shop.tasks import note

def leave_rows():
    Relay.wake = lambda _: None

def status():
    return default_task_backend.outbox_status()["default"]

def run_tasks(*ids):
    with default_task_backend.tasks.background_worker():
        wait_until("the tasks have run", lambda: all(note.get_result(id).is_finished for id in ids))
    return [note.get_result(id).return_value for id in ids]
"""


def run(database: Database, code: str, *, connection: Any = None, options: Any = None, **settings: Any) -> list[str]:
    """Returns the lines of the output."""
    settings["database"] = {"NAME": database.name, "PORT": database.port, **(connection or {})}
    settings["options"] = options or {}
    done = subprocess.run(
        [sys.executable, "-c", PREAMBLE + textwrap.dedent(code)],
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "shop.settings", "SETTINGS": json.dumps(settings)},
        cwd=Path(__file__).parent,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@by_both_routes
def test_django_tenants(route: str) -> None:
    database = Database(route)
    # Migrations need a session of their own.
    migrate = """
        from shop.models import Tenant
        call_command("migrate_schemas", shared=True, run_syncdb=True, verbosity=0)
        Tenant(schema_name="globex").save(verbosity=0)
    """
    run(database, migrate, connection={"PORT": os.environ["POSTGRESQL_PORT"]}, tenants=True)
    requests = """
        leave_rows()
        connection.set_schema("globex")
        print(note.enqueue("no transaction").id)
        connection.set_schema("globex", include_public=False)
        with transaction.atomic():
            print(note.enqueue("transaction").id)
        with transaction.atomic():
            note.enqueue("rolled back")
            transaction.set_rollback(True)
    """
    stranded = run(database, requests, tenants=True)
    assert database.outboxes() == ["public"]
    database.strand("globex")
    ids = run(database, requests, tenants=True)

    work = f"""
        assert (status().waiting, status().stranded) == (2, {{"globex": 2}})
        connection.set_schema("globex")
        assert run_tasks(*{ids}) == ["no transaction", "transaction"]
        print(status().advice)
    """
    (advice,) = run(database, work, tenants=True)
    command = advice.partition("send them with ")[2]
    assert command == "default_task_backend.outbox_recover(['globex'])"
    recover = f"""
        assert {command} == 2
        assert run_tasks(*{stranded}) == ["no transaction", "transaction"]
        wait_until("the table is empty", lambda: status().waiting == 0 and not status().advice)
    """
    run(database, recover, tenants=True)


def test_first_use_in_a_tenant_creates_the_table_in_the_shared_schema() -> None:
    database = Database()
    code = """
        connection.set_schema("acme")
        assert run_tasks(note.enqueue(1).id) == [1]
    """
    run(database, code, tenants=True, PUBLIC_SCHEMA_NAME="app", TENANT_LIMIT_SET_CALLS=True)
    assert database.outboxes() == ["app"]


@pytest.mark.parametrize("route", ["direct", "pgbouncer", "pool"])
def test_search_path_of_a_request(route: str) -> None:
    database = Database("direct" if route == "pool" else route)
    connection = {"OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}} if route == "pool" else {}
    database.leak("acme")
    request = """
        leave_rows()
        with transaction.atomic():
            connection.cursor().execute("SET search_path = acme")
            print(note.enqueue(1).id)
            assert connection.cursor().execute("SHOW search_path").fetchone() == ("acme",)
    """
    ids = run(database, request, connection=connection)
    assert database.outboxes() == ["public"]
    database.strand("acme")
    ids += run(database, request, connection=connection)
    code = f"""
        assert default_task_backend.outbox_recover(["acme"]) == 1
        assert run_tasks(*{ids}) == [1, 1]
    """
    run(database, code)


@pytest.mark.parametrize(
    ("way", "route"), [("options", "direct"), ("signal", "direct"), ("signal", "pgbouncer"), ("setting", "pgbouncer")]
)
def test_project_keeps_its_own_schema_beside_another(way: str, route: str) -> None:
    database = Database(route)
    run(database, "call_command('migrate', verbosity=0)")
    schema = ODD_SCHEMA if way == "setting" else "app"
    database.strand(schema)
    code = f"""
        leave_rows()
        def set_path(connection, **_):
            connection.cursor().execute("SET search_path = app, public")
        if {way == "signal"}:
            connection_created.connect(set_path)
        with transaction.atomic():
            connection.cursor().execute("SET LOCAL search_path = acme")
            note.enqueue(1)
    """
    connection = {"OPTIONS": {"options": "-c search_path=app,public"}} if way == "options" else {}
    run(database, code, connection=connection, options={"OUTBOX_SCHEMA": schema} if way == "setting" else {})
    quoted = schema.replace('"', '""')
    assert database.run(f'SELECT COUNT(*) FROM "{quoted}".restante_outbox') == [1]
