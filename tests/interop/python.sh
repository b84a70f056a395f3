#!/usr/bin/env bash
# Lints and builds the Python client, installs its wheel, and runs its tests, its guide and its examples on real servers.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
need_python -r clients/python/requirements-dev.txt

# The crate has its own workspace and an unoptimized profile, so it shares no build with the servers.
export CARGO_TARGET_DIR=$cache/target
export MYPY_CACHE_DIR=$cache/mypy RUFF_NO_CACHE=true
cd clients/python

cargo fmt --check
ruff check --quiet --config pyproject.toml . ../../examples/python ../../benches/peers/python_sends.py
ruff format --quiet --check --config pyproject.toml . ../../examples/python ../../benches/peers/python_sends.py

# Clippy's driver lints the crate while it compiles it, which saves a second pass over the dependencies.
RUSTC_WORKSPACE_WRAPPER=$(command -v clippy-driver) \
    maturin build --quiet --locked --profile dev --compatibility linux --out "$work/wheels" -- -D warnings
pip install --quiet --disable-pip-version-check --force-reinstall --no-index "$work"/wheels/*.whl

mypy --strict python tests generate_sync.py
# The examples see the installed package, as a user's program does.
(cd ../../examples/python && mypy --strict .)
pytest --quiet --basetemp "$work/pytest"
