#!/usr/bin/env bash
# Lints and builds the Python client, installs its wheel, and runs its tests, its guide and its examples on real servers.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_python -r clients/python/requirements-dev.txt

export MYPY_CACHE_DIR=$cache/mypy RUFF_NO_CACHE=true
build_python_client
cd clients/python

cargo fmt --check
sources=(. ../../examples/{python,applications} ../../tests/interop/{workers,applications})
sources+=(../../tests/applications/{fleet,wagtail} ../../benches/peers/*.py ../../benches/peers/tasks)
ruff check --quiet --config pyproject.toml "${sources[@]}"
ruff format --quiet --check --config pyproject.toml "${sources[@]}"

pip install --quiet --disable-pip-version-check --force-reinstall --no-index --no-deps "$work"/packages/*.whl

mypy --strict python tests generate_*.py
# The examples see the installed package, as a user's program does.
(cd ../../examples/python && mypy --strict .)
# These use Sentry's SDK, which must not reach the internet, and fixed ports.
offline=(tests/test_sentry.py tests/test_documentation.py)
pytest --quiet --basetemp "$work/pytest" "${offline[@]/#/--ignore=}"
need_program ip iproute2
isolated sh -ec 'ip link set lo up; pytest --quiet "$@"' - --basetemp "$work/pytest" "${offline[@]}"
