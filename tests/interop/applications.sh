#!/usr/bin/env bash
# Installs the built wheels and the npm tarball into empty projects, and runs `examples/applications` through the
# leader's death. It also tests the Django backend with Django 6, which needs Python 3.12.
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
build_python_client
pack_typescript_client
need_python hatchling==1.33.0
RESTANTE_WHEEL_PROGRAM=$RESTANTE pip wheel --quiet --disable-pip-version-check --no-build-isolation \
    --wheel-dir "$work/packages" ./clients/python/server

cp -r examples/applications/* "$work"
pinned() { grep "^$1==" clients/python/requirements-dev.txt; }

# install_project FOLDER PYTHON PACKAGE...: only the wheels that were just built can satisfy `restante[server]`.
install_project() {
    local pip=(pip --python "$work/$1/.venv/bin/python" install --quiet --disable-pip-version-check --no-compile)
    "$2" -m venv --without-pip "$work/$1/.venv"
    "${pip[@]}" "$(pinned pydantic)" "${@:3}"
    "${pip[@]}" --no-index --find-links "$work/packages" 'restante[server]'
}
install_project fastapi-shop python3 fastapi==0.169.1 \
    "$(pinned gunicorn)" "$(pinned uvicorn)" "$(pinned uvicorn-worker)" &
installing=$!
stop_at_exit+=("$installing")
npm install --prefix "$work/node-worker" --loglevel error --no-audit --no-fund --prefer-offline \
    "$work"/packages/*.tgz >/dev/null
python=$(need_conda python=3.12.15 && command -v python3.12)
install_project django-site "$python" django==6.1.4 "$(pinned gunicorn)" \
    "$(pinned pytest)" "$(pinned pytest-timeout)" "$(pinned pytest-xdist)"
wait "$installing"

# The programs get this PATH and no other variable, so they find neither Rust nor the repository nor another server.
mkdir "$work/path"
ln -s "$(node --print process.execPath)" "$work/path/node"
isolated=(env -i PATH="$work/path" TMPDIR="$work")

"${isolated[@]}" RESTANTE="$work/fastapi-shop/.venv/bin/restante" PYTHONPATH="$PYTHONPATH" \
    "$cache/venv/bin/python" -B tests/interop/applications/failover.py "$work"

# The pytest plugin finds its server in the wheel.
mkdir "$work/backend"
cp -r clients/python/{pyproject.toml,tests} "$work/backend"
cp tests/harness/harness.py "$work/backend/tests"
cd "$work/backend"
"${isolated[@]}" ../django-site/.venv/bin/pytest --quiet --numprocesses 2 tests/test_django.py
