#!/usr/bin/env bash
# Runs one list of worker scenarios for Rust, Python, TypeScript and the CLI, and compares the two supervisors.
# SCENARIOS selects some, as `pytest -k` does. Set RUST_WORKER to use that program instead of building it.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_program pgrep procps
build_python_client
pack_typescript_client

need_python --constraint clients/python/requirements-dev.txt pytest pytest-xdist "$work"/packages/*.whl
# pip keeps an installed package of the same version.
need_python --force-reinstall --no-index --no-deps "$work"/packages/*.whl

npm install --prefix "$work" --loglevel error --no-audit --no-fund --prefer-offline "$work"/packages/*.tgz >/dev/null
cp tests/interop/workers/{worker,app}.mjs "$work"
export NODE_WORKER=$work/worker.mjs

if [ -z "${RUST_WORKER:-}" ]; then
    # This profile reuses the dependencies that `tests/slow` has built.
    cargo build --quiet --profile checked --example scenario_worker
    RUST_WORKER=$(realpath "${CARGO_TARGET_DIR:-target}/checked/examples/scenario_worker")
fi
export RUST_WORKER

# The scenarios mostly wait, so there are more processes than cores. Each has a cluster of its own.
pytest --quiet -p no:cacheprovider --tb short --numprocesses 5 --dist worksteal --basetemp "$work/pytest" \
    -k "${SCENARIOS:-}" tests/interop/workers/test_{scenarios,supervisors}.py
