#!/usr/bin/env bash
# Lints and builds the Python client, installs its wheel, and runs its tests, its guide and its examples on real servers.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_program ip iproute2
need_python -r clients/python/requirements-dev.txt
build_python_client
need_python --force-reinstall --no-index --no-deps "$work"/packages/*.whl

# pytest and mypy find the harness through `pyproject.toml`.
unset PYTHONPATH
export MYPY_CACHE_DIR=$cache/mypy RUFF_NO_CACHE=true
cd clients/python

cargo fmt --check
sources=(. ../../.ci/runner ../../tests/harness ../../examples/{python,applications} ../../tests/interop/{workers,outbox,applications,drill})
sources+=(../../tests/applications/{fleet,wagtail} ../../tests/upgrade/clients ../../benches/common.py ../../benches/*/)
ruff check --quiet --config pyproject.toml "${sources[@]}"
ruff format --quiet --check --config pyproject.toml "${sources[@]}"

mypy --strict python tests generate_*.py ../../tests/harness/harness.py
# The examples see the installed package, as a user's program does.
(cd ../../examples/python && mypy --strict .)
# Sentry's SDK must not reach the internet, and the documents name fixed ports. The tests mostly wait, so there are more
# processes than cores.
isolated sh -ec 'ip link set lo up; pytest --quiet "$@"' - --basetemp "$work/pytest" --numprocesses 4 --dist loadgroup
