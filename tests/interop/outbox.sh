#!/usr/bin/env bash
# Runs the Python client's outbox on PostgreSQL, directly and through PgBouncer in transaction mode, with Django, django-tenants
# and SQLAlchemy. OUTBOX_TESTS selects some tests, as `pytest -k` does.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_postgresql pgbouncer
build_python_client
need_python --constraint clients/python/requirements-dev.txt --requirement tests/interop/outbox/requirements.txt "$work"/packages/*.whl
# pip keeps an installed package of the same version.
need_python --force-reinstall --no-index --no-deps "$work"/packages/*.whl

IFS=, read -r POSTGRESQL_PORT PGBOUNCER_PORT <<<"$(free_ports 2)"
export POSTGRESQL_PORT PGBOUNCER_PORT
data=$work/database
mkdir "$data"
# Neither server runs as root.
unprivileged=(env --chdir "$data")
if [ "$(id -u)" = 0 ]; then
    chown nobody "$data"
    unprivileged+=(setpriv --reuid nobody)
fi
"${unprivileged[@]}" initdb --no-sync --auth trust --username postgres --encoding UTF8 --locale C "$data" >/dev/null
start_program postgresql "${unprivileged[@]}" postgres -F -D "$data" -h 127.0.0.1 -p "$POSTGRESQL_PORT" -k '' \
    -c dynamic_shared_memory_type=mmap

echo '"postgres" ""' >"$data/users"
cat >"$data/pgbouncer.ini" <<END
[databases]
* = host=127.0.0.1 port=$POSTGRESQL_PORT
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = $PGBOUNCER_PORT
unix_socket_dir =
auth_type = trust
auth_file = $data/users
pool_mode = transaction
; Each transaction gets another connection, with whatever an earlier one has set there.
server_round_robin = 1
END
chmod a+r "$data/users" "$data/pgbouncer.ini"
start_program pgbouncer "${unprivileged[@]}" pgbouncer "$data/pgbouncer.ini"
# It must stop first, because PostgreSQL waits for its connections.
stop_at_exit+=("${pids[pgbouncer]}")

export TEST_POSTGRESQL=postgresql://postgres@127.0.0.1:$POSTGRESQL_PORT/postgres
wait_until python3 -c 'import psycopg, sys; psycopg.connect(sys.argv[1]).close()' "$TEST_POSTGRESQL"
wait_until is_listening "$PGBOUNCER_PORT"

pytest=(pytest --quiet --tb short --config-file clients/python/pyproject.toml --basetemp "$work/pytest" -k "${OUTBOX_TESTS:-}")
# Each file of the topic has its own databases, and the last file has the database `postgres`.
"${pytest[@]}" --numprocesses 2 --dist loadfile tests/interop/outbox/test_*.py clients/python/tests/test_sqlalchemy.py
