"""Only the worker's discovery imports this module."""

import os

from django.db import DEFAULT_DB_ALIAS, connections

from ..api import task

# A worker must not pass this connection on to its processes.
at_import = connections[DEFAULT_DB_ALIAS]
at_import.ensure_connection()


@task()
def use_database() -> object:
    inherited = at_import.connection is not None
    with connections[DEFAULT_DB_ALIAS].cursor() as cursor:
        cursor.execute("CREATE TEMP TABLE once_per_connection (n)")
    return {"supervisor": os.getppid(), "inherited": inherited}
